"""Tests the limits of throughput in `Durations`."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest

from raft_actors import ConfigError, Durations, RaftConfig, analysis, simulate
from raft_actors.core.types import MemberId

VALUE = bytes(10_000)
"""At 1 MB a second, it takes 10 ms."""


@pytest.mark.parametrize(
    ("limit", "parts"), [("link_mb_per_s", ["client_network_ms", "member_network_ms"]), ("disk_mb_per_s", ["disk_ms"])]
)
def test_explain_shows_the_time_of_the_bytes_where_they_spent_it(limit: str, parts: list[str]) -> None:
    limits: dict[str, Any] = {limit: 1}
    with simulate(durations=Durations(**limits)) as sim:
        store = sim.connect()
        store.put("a", 0)
        store.put("a", VALUE)
    last = analysis.explain(sim.run).iloc[-1]
    assert list(last[parts]) == pytest.approx([12] * len(parts), abs=2)
    assert last["latency_ms"] - last[parts].sum() < 5
    assert sim.run.meta["simulation"][limit] == 1


@pytest.mark.parametrize("limit", ["link_mb_per_s", "disk_mb_per_s"])
def test_concurrent_writes_share_the_throughput(limit: str) -> None:
    limits: dict[str, Any] = {limit: 1}
    with simulate(durations=Durations(**limits)) as sim:
        stores, began_s = [sim.connect() for _ in range(10)], sim.now_s
        sim.gather(*(store.aio.put("a", VALUE) for store in stores))
        assert 0.1 < sim.now_s - began_s < 0.2


def test_a_snapshot_takes_time_to_take_and_to_restore_and_holds_up_no_caller() -> None:
    durations = Durations(snapshot_mb_per_s=0.05, restart_ms=(0, 0))
    with simulate(1, durations=durations, config=RaftConfig(snapshot_log_bytes=150_000)) as sim:
        store = sim.connect()
        store.put("a", VALUE * 10)
        for number in range(25):
            store.put("b", number, timeout_s=0.01)
            sim.sleep(0.1)
        sim.faults.kill(0)
        began_s = sim.now_s
        assert store.get("b") == 24
        assert 2 < sim.now_s - began_s < 4
    events = sim.run.events.query("kind == 'snapshot'")
    assert 2 < min(events["t_event"][["bytes" in json.loads(each) for each in events["details"]]]) / 1e9 < 2.6


def test_a_member_that_is_killed_in_a_slow_write_loses_it_and_catches_up() -> None:
    with simulate(durations=Durations(disk_mb_per_s=0.1, link_mb_per_s=1, restart_ms=(0, 0))) as sim:
        store, follower = sim.connect(), sim.faults.pick("follower")
        put = store.submit_put("a", VALUE)
        sim.sleep(0.08)
        assert not put.done()
        sim.faults.kill(follower)
        put.result()
        sim.sleep(3)
        assert len({each.engine.state.log.last for each in sim._world.members.values() if each.engine}) == 1
        assert sim._world.members[MemberId(follower)].engine is not None


@pytest.mark.parametrize("limit", ["link_mb_per_s", "disk_mb_per_s", "snapshot_mb_per_s"])
def test_a_limit_is_a_positive_number_or_none(limit: str) -> None:
    assert getattr(Durations(), limit) is None
    wrong: Any
    for wrong in 0, -1, 1e-300, math.nan, math.inf, True, "10", (1, 2):
        with pytest.raises(ConfigError, match=f"{limit}.*None for no limit"):
            Durations(**{limit: wrong})
