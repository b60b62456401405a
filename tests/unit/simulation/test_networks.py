"""A network covers every member, including those that join while it is in force."""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors import FaultFailed, Simulation, simulate

pytestmark = pytest.mark.long


def wan(size: int) -> list[list[int]]:
    return [[80] * size] * size


def put_s(sim: Simulation[Any]) -> float:
    store = sim.connect()
    store.put("k", 0)
    began_s = sim.now_s
    store.put("k", 1)
    return sim.now_s - began_s


@pytest.mark.parametrize(
    "round_trip_ms", [wan(5), wan(7), {(one, other): 80 for one in range(5) for other in range(one)}]
)
def test_a_network_delays_the_members_that_join(round_trip_ms: Any) -> None:
    with simulate(seed=1) as sim:
        sim.faults.network("wan", round_trip_ms=round_trip_ms)
        sim.membership.add()
        sim.membership.add()
        assert put_s(sim) > 0.08
        sim.faults.check()


def test_links_can_name_a_member_that_will_join() -> None:
    with simulate(seed=1) as sim:
        sim.faults.network("mesh", links=[(one, other) for one in range(4) for other in range(one)])
        assert sim.membership.add(timeout_s=20) == 3
        sim.faults.check()


def test_a_member_that_joins_without_a_row_fails_the_check_even_after_the_network_has_ended() -> None:
    with simulate(seed=1) as sim:
        sim.faults.network("wan", round_trip_ms=wan(3))
        sim.faults.check()
        sim.membership.add()
        sim.faults.heal()
    with pytest.raises(FaultFailed, match=r"'wan' has no row for member 3.* at least 4 rows"):
        sim.faults.check()


def test_a_member_needs_a_row_only_while_both_it_and_the_network_exist() -> None:
    with simulate(seed=1) as sim:
        sim.faults.network("wan", round_trip_ms=wan(3))
        sim.faults.heal()
        sim.membership.add()
        with pytest.raises(FaultFailed, match="no row for member 3, so no fault was added"):
            sim.faults.network("wan", round_trip_ms=wan(3))
        sim.membership.remove(3)
        sim.sleep(3)
        sim.faults.network("wan", round_trip_ms=wan(3))
        sim.faults.check()


def test_a_played_network_that_returns_needs_a_row_for_a_member_that_joined_meanwhile() -> None:
    with simulate(seed=1) as sim:
        sim.faults.play([(0, 60, "network", "wan", {"round_trip_ms": wan(3)}), (1, 20, "network", "lan")])
        sim.sleep(2)
        sim.membership.add()
        sim.faults.check()
        sim.sleep(20)
        with pytest.raises(FaultFailed, match="'wan' has no row for member 3"):
            sim.faults.check()


@pytest.mark.parametrize("pairs", [{"round_trip_ms": {(0, 1): 5, (0, 7): 5}}, {"links": [(0, 1), (0, 7)]}])
def test_a_pair_with_a_member_that_never_joins_fails_the_check(pairs: dict[str, Any]) -> None:
    with simulate(seed=1) as sim:
        sim.faults.network("wan", **pairs)
        with pytest.raises(FaultFailed, match="'wan' names member 7, which never existed"):
            sim.faults.check()
