"""The keeper exports the members' statuses as metrics, and counters continue across a member's restart."""

from __future__ import annotations

import threading

import pytest
from ray.util.metrics import Counter, Gauge

from raft_actors.cluster.keeper import metrics
from raft_actors.cluster.keeper.actor import Keeper
from raft_actors.cluster.keeper.metrics import METRICS, MetricsExport, samples
from raft_actors.cluster.members.actors import MemberAnswers
from raft_actors.common.failures import Failures
from raft_actors.core.types import MemberId
from tests.support.cluster.metrics import answers, labels_by_name
from tests.support.cluster.options import options_of


def found(*rows: MemberAnswers) -> dict[tuple[str, ...], float]:
    return {(name, *labels.values()): value for name, labels, value in samples([*rows])}


class TestSamples:
    def test_a_group_with_a_leader_and_a_majority_has_quorum(self) -> None:
        silent = MemberAnswers(member_id=MemberId(2), peer=None, server=None)
        said = found(answers(0, "leader"), answers(1, "follower"), silent)
        assert said["raft_has_quorum",] == 1
        assert said["raft_members",] == 3
        assert [said["raft_up", member] for member in "012"] == [1, 1, 0]
        assert [said["raft_is_leader", member] for member in "01"] == [1, 0]
        assert said["raft_state", "0", "keys"] == 5

    def test_without_one_of_them_it_has_none(self) -> None:
        assert found(answers(0, "follower"), answers(1, "follower"))["raft_has_quorum",] == 0
        assert found(answers(0, "leader"), answers(1, None, "failed"))["raft_has_quorum",] == 0
        assert found()["raft_has_quorum",] == 0

    def test_two_running_voters_on_one_machine_are_shown(self) -> None:
        assert found(answers(0, "leader"), answers(1, "follower"))["raft_shared_machine",] == 0
        assert found(answers(0, "leader"), answers(1, "follower", node="10.0.0.0"))["raft_shared_machine",] == 1
        assert found(answers(0, "leader"), answers(3, "follower", node="10.0.0.0"))["raft_shared_machine",] == 0

    def test_the_archive_is_described_by_the_newest_leader(self) -> None:
        archive = {"archive_path": "s3://b/g", "archive_owner": 3, "superseded": None}
        old = answers(0, "leader", **archive, archive_lag_s=1, archive_error=None)
        new = answers(1, "leader", **archive, archive_lag_s=70, archive_error="403", term=4)
        values = {name: value for name, _, value in samples([old, new]) if "archive" in name or "superseded" in name}
        assert values == {
            "raft_archive_lag_seconds": 70,
            "raft_archive_failing": 1,
            "raft_archive_owner": 3,
            "raft_superseded": 0,
        }
        assert not [name for name, *_ in samples([answers(0, "leader")]) if "archive" in name or "superseded" in name]

    def test_buckets_count_all_that_took_no_longer(self) -> None:
        said = found(answers(0, "leader"))
        buckets = [value for name, value in said.items() if name[0] == "raft_request_seconds_bucket_total"]
        assert buckets == [0, *[2] * 11, 3]
        assert said["raft_requests_total", "0", "submit"] == 3

    def test_a_stuck_disk_is_shown(self) -> None:
        rows = [answers(number, "follower") for number in range(3)]
        rows[1].peer.update(disk_fault="stuck", disk_fault_s=12.0)
        rows[2].peer.update(disk_fault="failing", disk_fault_s=12.0)
        assert [found(*rows)["raft_disk_stuck_seconds", member] for member in "012"] == [0, 12, 0]

    def test_all_that_is_told_is_described(self) -> None:
        assert labels_by_name().keys() == METRICS.keys()


def test_counters_rise_by_what_is_new(monkeypatch: pytest.MonkeyPatch) -> None:
    risen: list[float] = []
    monkeypatch.setattr(Counter, "inc", lambda self, value, tags: risen.append(value))
    monkeypatch.setattr(Gauge, "set", lambda self, value, tags: pytest.fail("a counter"))
    export = MetricsExport("g", Failures(), list)
    for value in (100, 105, 105, 3):  # the last one is of a process that has just begun
        export.take("raft_log_syncs_total", {"member": "0"}, value)
    assert risen == [5, 3]


def test_the_export_continues_after_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[str] = []
    stop = threading.Event()

    def members_with_actors(group: str) -> list[MemberId]:
        looks.append(group)
        if len(looks) == 3:
            stop.set()
        raise RuntimeError("Ray's head is away")

    monkeypatch.setattr(metrics, "PERIOD_S", 0.001)
    monkeypatch.setattr(metrics, "members_with_actors", members_with_actors)
    MetricsExport("g", Failures(), list).run(stop)
    assert looks == ["g"] * 3


def test_repairs_before_the_first_export_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    risen: list[float] = []
    monkeypatch.setattr(Counter, "inc", lambda self, value, tags: risen.append(value))
    MetricsExport("g", Failures(), list).take("raft_repairs_total", {"kind": "move"}, 2)
    assert risen == [2]


def test_leaving_a_draining_node_is_counted_across_recoveries(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("actor.set_up_logging", "actor.Keeper._run", "ports.Actors.evacuate"):
        monkeypatch.setattr(f"raft_actors.cluster.keeper.{name}", lambda *_: None)
    monkeypatch.setattr(MetricsExport, "run", lambda *_: None)
    keeper = Keeper(options_of(3))
    keeper._thread.join()
    keeper._context.evacuate([MemberId(1)], [])
    keeper._context._begin_start(None)  # as a recovery does
    assert ("raft_repairs_total", {"kind": "evacuate"}, 1) in keeper._metrics._own_samples()


def test_a_counter_is_exported_while_it_is_zero(monkeypatch):
    """Otherwise its series would begin at 1, and Prometheus's `increase` would miss the first repair."""
    recorded = []
    monkeypatch.setattr(Counter, "_record", lambda self, value, tags: recorded.append(value))
    export = MetricsExport("g", Failures(), list)
    for total in (0, 0, 1):
        export.take("raft_repairs_total", {"kind": "replace"}, total)
    assert recorded == [0, 1]
