"""`simulate` accepts switches and timeouts that no real group gets. docs/raft-by-experiment.md measures them."""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors import ConfigError, FaultFailed, RaftConfig, analysis, simulate


@pytest.mark.parametrize("pre_vote", [True, False])
def test_only_without_pre_vote_does_a_returning_follower_depose_the_leader(pre_vote: bool) -> None:
    with simulate(pre_vote=pre_vote) as sim:
        sim.faults.isolate("follower")
        sim.sleep(3)
        sim.faults.heal()
        sim.sleep(5)
        sim.connect().put("a", 1)
    assert analysis.elections(sim.run)["leader"].count() == (1 if pre_vote else 2)
    assert sim.run.meta["config"]["pre_vote"] is pre_vote


def test_a_client_follows_a_short_election_timeout() -> None:
    with simulate(election_timeout_ms=(50, 100), heartbeat_interval_ms=12) as sim:
        store = sim.connect()
        store.put("a", 1)
        sim.faults.pause("leader")
        paused_s = sim.now_s
        store.put("a", 2)
        assert sim.now_s - paused_s < 0.15


def test_only_check_quorum_replaces_a_leader_that_reaches_one_follower() -> None:
    def next_leader(check_quorum: bool) -> bool:
        with simulate(5, check_quorum=check_quorum) as sim:
            hub = sim.faults.pick("follower")
            sim.faults.network("star", links=[(hub, other) for other in range(5) if other != hub])
            return sim.faults.pick("leader") == hub

    assert next_leader(check_quorum=True)
    with pytest.raises(FaultFailed, match="had no leader within 10 s"):
        next_leader(check_quorum=False)


def test_the_members_use_timeouts_that_a_real_group_rejects() -> None:
    with pytest.raises(ConfigError):
        RaftConfig(election_timeout_ms_min=40, election_timeout_ms_max=40, heartbeat_interval_ms=20)
    with simulate(election_timeout_ms=(40, 40), heartbeat_interval_ms=20) as sim:
        sim.sleep(1)
        sim.faults.isolate("leader")
        sim.sleep(1)
    assert 20 <= analysis.unavailability(sim.run)["detect_ms"].item() <= 43  # the last heartbeat may be on its way
    assert sim.run.meta["config"]["check_quorum_ms"] == 40


@pytest.mark.parametrize("switch", ["pre_vote", "check_quorum"])
def test_the_config_of_a_real_group_has_no_switch(switch: str) -> None:
    off: dict[str, Any] = {switch: False}
    with pytest.raises(TypeError, match=switch):
        RaftConfig(**off)
    assert getattr(RaftConfig().core(), switch) is True


@pytest.mark.parametrize("timeout_ms", [(300, 150), (0, 150), (150.5, 300), (150,), 150])
def test_a_timeout_that_is_no_range_of_whole_milliseconds_is_rejected(timeout_ms: Any) -> None:
    with pytest.raises(ConfigError, match="election_timeout_ms"):
        simulate(election_timeout_ms=timeout_ms)


def test_a_heartbeat_that_would_slow_log_time_is_rejected_and_the_advice_keeps_a_ttl() -> None:
    with pytest.raises(ConfigError, match="pass a heartbeat_interval_ms of at most 100, best a quarter"):
        simulate(election_timeout_ms=(100, 200))
    with simulate(election_timeout_ms=(100, 200), heartbeat_interval_ms=25) as sim:
        store = sim.connect()
        store.put("a", 1, ttl_s=2)
        sim.sleep(1.9)
        assert "a" in store
        sim.sleep(0.2)
        assert "a" not in store
