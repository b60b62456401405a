# Alerts for Prometheus: `rule_files: [rules.yml]`. Each waits a while, since a new leader or a restarted member takes seconds.
groups:
  - name: raft-actors
    rules:
      - alert: RaftNoQuorum
        expr: max by (group) (ray_raft_has_quorum) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Store {{ $labels.group }} has no quorum: nothing can be written."
          action: "raft-kv --name {{ $labels.group }} status says which members are missing, and why."
      - alert: RaftMemberDown
        expr: max by (group, member) (ray_raft_up) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} of store {{ $labels.group }} does not run."
          action: "raft-kv --name {{ $labels.group }} status says why. For a lost machine: member replace."
      - alert: RaftDiskSlow
        expr: |
          sum by (group, member) (rate(ray_raft_log_sync_seconds_total[5m]))
            / sum by (group, member) (rate(ray_raft_log_syncs_total[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} of store {{ $labels.group }} takes {{ $value | humanizeDuration }} to sync its log."
          action: "Move its data_dir to a faster disk, or find who else writes there."
      - alert: RaftDiskStuck
        expr: max by (group, member) (ray_raft_disk_stuck_seconds) > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "A write of member {{ $labels.member }} of store {{ $labels.group }} has not returned for {{ $value | humanizeDuration }}."
          action: "Check that member's disk. raft-kv --name {{ $labels.group }} status says whether the keeper replaces the member."
      - alert: RaftDiskFilling
        expr: |
          min by (group, member, node, path) (ray_raft_disk_free_bytes / ray_raft_disk_total_bytes) < 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of member {{ $labels.member }} of store {{ $labels.group }} ({{ $labels.path }} on node {{ $labels.node }}) has {{ $value | humanizePercentage }} free."
          action: "Free space on that disk, or find who else writes there."
      - alert: RaftFreeSpaceLow
        expr: max by (group, member, node, path) (ray_raft_pressure) >= 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} of store {{ $labels.group }} ({{ $labels.path }} on node {{ $labels.node }}) has little disk space left."
          action: "raft-kv --name {{ $labels.group }} status says what is short. Delete data, or free space on that disk."
      - alert: RaftFreeSpaceShort
        expr: max by (group, member, node, path) (ray_raft_pressure) >= 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.member }} of store {{ $labels.group }} ({{ $labels.path }} on node {{ $labels.node }}) has no disk space for growth."
          action: "Growth is rejected once a majority has none. Delete data, or free space on that disk."
      - alert: RaftLogGrowing
        expr: max by (group, member) (ray_raft_log_bytes) > 500e6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The log of member {{ $labels.member }} of store {{ $labels.group }} has {{ $value | humanize1024 }}B: no snapshot shortens it."
          action: "raft-kv --name {{ $labels.group }} status --format json shows snapshot_error. Writes are rejected at log_bytes_max."
      - alert: RaftStoreNearlyFull
        expr: max by (group) (ray_raft_state_bytes) / max by (group) (ray_raft_state_bytes_max) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.group }} uses {{ $value | humanizePercentage }} of its quota: at 100% it rejects growth."
          action: "Delete keys, items or dead letters, or raise the quota: raft-kv --name {{ $labels.group }} quota SIZE."
      - alert: RaftNotReported
        expr: max by (group) (ray_raft_members offset 10m) unless max by (group) (ray_raft_members)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Nothing reports store {{ $labels.group }} any more: it was shut down, or its keeper is gone."
          action: "raft-kv list shows the stores that run."
      - alert: RaftDeadLetters
        expr: max by (group) (ray_raft_state{what="dead_letters"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.group }} has {{ $value }} dead letters: items that no consumer gets any more."
          action: "raft-kv --name {{ $labels.group }} queue QUEUE shows their errors; --retry-dead or --drop-dead ends them."
      - alert: RaftArchiveFailing
        expr: max by (group) (ray_raft_archive_failing) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.group }} cannot upload to its storage_path: the loss of its cluster would lose the writes since."
          action: "raft-kv --name {{ $labels.group }} status names the cause. Once that is fixed, the archive catches up by itself."
      - alert: RaftArchiveLagging
        expr: max by (group) (ray_raft_archive_lag_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The archive of store {{ $labels.group }} is {{ $value | humanizeDuration }} behind."
          action: "raft-kv --name {{ $labels.group }} status says whether uploads fail. If not, the bucket is slower than the writes."
      - alert: RaftSuperseded
        expr: max by (group) (ray_raft_superseded) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Another cluster has taken the storage_path of store {{ $labels.group }}, which serves no caller any more."
          action: "raft-kv --name {{ $labels.group }} status names that cluster. Use the store there, and shut this one down."
      - alert: RaftDurableCrashLoop
        expr: max by (group) (ray_raft_durable_crash_loops) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A durable actor of store {{ $labels.group }} has restarted at least 5 times in 10 minutes."
          action: "raft-kv --name {{ $labels.group }} doctor names the actor. Look for the cause in the logs of its workers."
