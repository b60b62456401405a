"""A member gives no stale read until it has caught up since its start, and from then on it needs no majority."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import Durations, RaftConfig, Simulation, kv, simulate
from tests.support.cluster.world import Tally

NOT_CAUGHT_UP = "has not caught up with a leader since its start"
READS: list[Callable[[kv.Client], object]] = [
    lambda store: store.get("mode"),
    lambda store: store.get_versioned("mode"),
    lambda store: store.get_many(["mode"]),
    lambda store: store.scan(),
    lambda store: list(store.scan_iter()),
    lambda store: store.count(),
]


def lose_the_majority(sim: Simulation[Any]) -> None:
    sim.sleep(1)
    sim.faults.kill(0, 1, stay_down=True)
    sim.sleep(3)


@pytest.mark.parametrize("snapshot_log_bytes", [2000, 1 << 20], ids=["old snapshot", "no snapshot"])
def test_a_restarted_survivor_raises_until_there_is_a_leader(snapshot_log_bytes: int) -> None:
    with simulate(seed=1, config=RaftConfig(snapshot_log_bytes=snapshot_log_bytes)) as sim:
        store, reader = sim.connect(), sim.connect(consistency="stale")
        store.put("deleted", bytes(3000))
        sim.sleep(1)
        store.delete("deleted")
        store.put("mode", "live")
        lose_the_majority(sim)
        sim.faults.kill(2)
        sim.sleep(5)
        for read in READS:
            with pytest.raises(kv.OperationError, match=NOT_CAUGHT_UP):
                read(reader)
        sim.faults.restart(0)
        assert dict(reader.scan(timeout_s=30)) == {"mode": "live"}


def test_a_users_state_machine_follows_the_same_rule() -> None:
    with simulate(seed=1, state_machine=Tally) as sim:
        group = sim.connect()
        group.submit(b"5")
        lose_the_majority(sim)
        assert group.query(b"", consistency="stale") == b'{"5": 1}'
        sim.faults.kill(2)
        sim.sleep(5)
        with pytest.raises(kv.OperationError, match=NOT_CAUGHT_UP):
            group.query(b"", consistency="stale")


@pytest.mark.parametrize("only", ["peer", "server"])
@pytest.mark.parametrize("mode", ["live", None], ids=["written", "never written"])
def test_a_survivor_still_answers_after_the_restart_of_one_process(only: Any, mode: str | None) -> None:
    with simulate(seed=1) as sim:
        if mode is not None:
            sim.connect().put("mode", mode)
        sim.sleep(2)
        lose_the_majority(sim)
        sim.faults.kill(2, only=only)
        reader = sim.connect(consistency="stale", timeout_s=30)
        for _ in range(50):
            assert reader.get("mode") == mode
            sim.sleep(0.1)


def test_no_member_answers_from_an_empty_state_after_all_have_restarted() -> None:
    """The new leader's first heartbeats carry the commit index 0, for as long as its slow disk writes its no-op."""
    with simulate(seed=1, durations=Durations(disk_ms=(200, 200))) as sim:
        sim.connect().put("mode", "live")
        sim.sleep(1)
        sim.faults.kill(0, 1, 2)
        reader = sim.connect(consistency="stale", timeout_s=30)
        assert {reader.get("mode") for _ in range(6)} == {"live"}


def test_during_a_replacement_the_other_members_answer_and_few_reads_wait() -> None:
    with simulate(seed=0, durations=Durations(link_mb_per_s=5)) as sim:
        store, reader, took_s = sim.connect(), sim.connect(consistency="stale"), []
        for number in range(60):
            store.put(f"blob/{number}", bytes(100_000))
        store.put("mode", "live")
        sim.sleep(2)
        replacing = sim.task(sim.membership.replace, sim.faults.pick("follower"))
        while not replacing.done():
            began_s = sim.now_s
            assert reader.get("mode") == "live"
            took_s.append(sim.now_s - began_s)
            sim.sleep(0.01)
        assert sum(each > 0.015 for each in took_s) < len(took_s) / 20
