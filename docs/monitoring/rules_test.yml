# `promtool test rules rules_test.yml`
rule_files: [rules.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - {series: 'ray_raft_state_bytes{group="a",member="0"}', values: "900x40"}
      - {series: 'ray_raft_state_bytes_max{group="a",member="0"}', values: "1000x20 2000x20"}
      - {series: 'ray_raft_state_bytes{group="no quota",member="0"}', values: "900x40"}
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftStoreNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, group: a}
            exp_annotations:
              summary: "Store a uses 90% of its quota: at 100% it rejects growth."
              action: "Delete keys, items or dead letters, or raise the quota: raft-kv --name a quota SIZE."
      - {eval_time: 6m, alertname: RaftStoreNearlyFull, exp_alerts: []}
  - interval: 15s
    input_series:
      - {series: 'ray_raft_has_quorum{group="a",WorkerId="1"}', values: "1x8 0x8 _x40"}
      - {series: 'ray_raft_has_quorum{group="a",WorkerId="2"}', values: "_x20 1x40"}
    alert_rule_test:
      - {eval_time: 2m15s, alertname: RaftNoQuorum, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, group: a}
            exp_annotations:
              summary: "Store a has no quorum: nothing can be written."
              action: "raft-kv --name a status says which members are missing, and why."
      - {eval_time: 6m, alertname: RaftNoQuorum, exp_alerts: []}
  - interval: 15s
    input_series:
      - {series: 'ray_raft_up{group="a",member="1"}', values: "1x4 0x20"}
      - {series: 'ray_raft_up{group="a",member="2"}', values: "1x4 0x4 1x16"}
    alert_rule_test:
      - eval_time: 4m
        alertname: RaftMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, group: a, member: "1"}
            exp_annotations:
              summary: "Member 1 of store a does not run."
              action: "raft-kv --name a status says why. For a lost machine: member replace."
  - interval: 15s
    input_series:
      - {series: 'ray_raft_log_syncs_total{group="a",member="0"}', values: "0+150x60"}
      - {series: 'ray_raft_log_sync_seconds_total{group="a",member="0"}', values: "0+30x60"}
      - {series: 'ray_raft_log_syncs_total{group="a",member="1"}', values: "0+150x60"}
      - {series: 'ray_raft_log_sync_seconds_total{group="a",member="1"}', values: "0+1x60"}
      - {series: 'ray_raft_log_bytes{group="a",member="0"}', values: "9e8x60"}
      - {series: 'ray_raft_log_bytes{group="a",member="1"}', values: "1e6x60"}
    alert_rule_test:
      - eval_time: 12m
        alertname: RaftDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, group: a, member: "0"}
            exp_annotations:
              summary: "Member 0 of store a takes 200ms to sync its log."
              action: "Move its data_dir to a faster disk, or find who else writes there."
      - eval_time: 12m
        alertname: RaftLogGrowing
        exp_alerts:
          - exp_labels: {severity: warning, group: a, member: "0"}
            exp_annotations:
              summary: "The log of member 0 of store a has 858.3MiB: no snapshot shortens it."
              action: "raft-kv --name a status --format json shows snapshot_error. Writes are rejected at log_bytes_max."
  - interval: 15s
    input_series:
      - {series: 'ray_raft_disk_stuck_seconds{group="a",member="1"}', values: "0 10 25 40 0"}
      - {series: 'ray_raft_disk_stuck_seconds{group="a",member="2"}', values: "0 0 0 6 0"}
    alert_rule_test:
      - eval_time: 45s
        alertname: RaftDiskStuck
        exp_alerts:
          - exp_labels: {severity: warning, group: a, member: "1"}
            exp_annotations:
              summary: "A write of member 1 of store a has not returned for 40s."
              action: "Check that member's disk. raft-kv --name a status says whether the keeper replaces the member."
      - {eval_time: 1m, alertname: RaftDiskStuck, exp_alerts: []}
  - interval: 15s
    input_series:
      - {series: 'ray_raft_members{group="a"}', values: "3x20"}
      - {series: 'ray_raft_members{group="b"}', values: "3x100"}
    alert_rule_test:
      - eval_time: 13m
        alertname: RaftNotReported
        exp_alerts:
          - exp_labels: {severity: warning, group: a}
            exp_annotations:
              summary: "Nothing reports store a any more: it was shut down, or its keeper is gone."
              action: "raft-kv list shows the stores that run."
  - interval: 15s
    input_series:
      - {series: 'ray_raft_pressure{group="a",member="0",node="10.0.0.1",path="/data/a/0"}', values: "0x10 1x20 2x20"}
      - {series: 'ray_raft_pressure{group="a",member="1",node="10.0.0.2",path="/data/a/1"}', values: "0x52"}
      - {series: 'ray_raft_disk_free_bytes{group="a",member="1",node="10.0.0.2",path="/data/a/1"}', values: "4e10x52"}
      - {series: 'ray_raft_disk_total_bytes{group="a",member="1",node="10.0.0.2",path="/data/a/1"}', values: "1e12x52"}
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftFreeSpaceLow
        exp_alerts:
          - exp_labels: {severity: warning, group: a, member: "0", node: 10.0.0.1, path: /data/a/0}
            exp_annotations:
              summary: "Member 0 of store a (/data/a/0 on node 10.0.0.1) has little disk space left."
              action: "raft-kv --name a status says what is short. Delete data, or free space on that disk."
      - eval_time: 6m
        alertname: RaftFreeSpaceShort
        exp_alerts: []
      - eval_time: 12m
        alertname: RaftFreeSpaceShort
        exp_alerts:
          - exp_labels: {severity: critical, group: a, member: "0", node: 10.0.0.1, path: /data/a/0}
            exp_annotations:
              summary: "Member 0 of store a (/data/a/0 on node 10.0.0.1) has no disk space for growth."
              action: "Growth is rejected once a majority has none. Delete data, or free space on that disk."
      - eval_time: 12m
        alertname: RaftDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, group: a, member: "1", node: 10.0.0.2, path: /data/a/1}
            exp_annotations:
              summary: "The disk of member 1 of store a (/data/a/1 on node 10.0.0.2) has 4% free."
              action: "Free space on that disk, or find who else writes there."
  - interval: 15s
    input_series:
      - {series: 'ray_raft_state{group="a",member="0",what="dead_letters"}', values: "3x12 0x20"}
      - {series: 'ray_raft_state{group="b",member="0",what="queued"}', values: "900x32"}
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, group: a}
            exp_annotations:
              summary: "Store a has 3 dead letters: items that no consumer gets any more."
              action: "raft-kv --name a queue QUEUE shows their errors; --retry-dead or --drop-dead ends them."
      - {eval_time: 5m, alertname: RaftDeadLetters, exp_alerts: []}
  - interval: 15s
    input_series:
      - {series: 'ray_raft_archive_failing{group="a"}', values: "1x12 0x20"}
      - {series: 'ray_raft_archive_lag_seconds{group="a"}', values: "0+15x12 3x20"}
      - {series: 'ray_raft_archive_lag_seconds{group="b"}', values: "5x32"}
      - {series: 'ray_raft_superseded{group="a"}', values: "1x12 0x20"}
      - {series: 'ray_raft_superseded{group="b"}', values: "0x32"}
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftArchiveFailing
        exp_alerts:
          - exp_labels: {severity: warning, group: a}
            exp_annotations:
              summary: "Store a cannot upload to its storage_path: the loss of its cluster would lose the writes since."
              action: "raft-kv --name a status names the cause. Once that is fixed, the archive catches up by itself."
      - {eval_time: 5m, alertname: RaftArchiveFailing, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftArchiveLagging
        exp_alerts:
          - exp_labels: {severity: warning, group: a}
            exp_annotations:
              summary: "The archive of store a is 3m 0s behind."
              action: "raft-kv --name a status says whether uploads fail. If not, the bucket is slower than the writes."
      - {eval_time: 5m, alertname: RaftArchiveLagging, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftSuperseded
        exp_alerts:
          - exp_labels: {severity: critical, group: a}
            exp_annotations:
              summary: "Another cluster has taken the storage_path of store a, which serves no caller any more."
              action: "raft-kv --name a status names that cluster. Use the store there, and shut this one down."
      - {eval_time: 5m, alertname: RaftSuperseded, exp_alerts: []}
  - name: a durable actor crashes again and again, and then recovers
    interval: 1m
    input_series:
      - {series: 'ray_raft_durable_crash_loops{group="a"}', values: "0 1 1 1 0 0"}
      - {series: 'ray_raft_durable_crash_loops{group="b"}', values: "0 0 0 0 0 0"}
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftDurableCrashLoop
        exp_alerts:
          - exp_labels: {severity: warning, group: a}
            exp_annotations:
              summary: "A durable actor of store a has restarted at least 5 times in 10 minutes."
              action: "raft-kv --name a doctor names the actor. Look for the cause in the logs of its workers."
      - {eval_time: 5m, alertname: RaftDurableCrashLoop, exp_alerts: []}
