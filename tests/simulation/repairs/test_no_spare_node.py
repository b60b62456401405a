"""When the keeper asks the autoscaler for a machine, and in which zone a new member runs."""

from __future__ import annotations

import math
from typing import Any

import pytest

from raft_actors.cluster.keeper import demand
from tests.simulation.cluster.model.world import WITH_ARCHIVE
from tests.simulation.repairs.scenario import BY_ZONE, ZONE, Scenario

pytestmark = pytest.mark.cpu_only


@pytest.mark.parametrize("notice_s", [5, 30, 120, math.inf])
def test_a_drain_and_then_a_death_bring_one_machine_each(notice_s: float) -> None:
    @Scenario().play
    def _(world: Scenario) -> None:
        world.ray.drain(world.workers[0], notice_s)
        assert world.wait(3, lambda: world.autoscaler.pending)
        world.heal()
        assert world.has_logged("repair=finish_move") == (notice_s == 120), "a long notice is used for a move"
        world.ray.kill(world.workers[1])
        world.heal()
        assert len(world.autoscaler.launched) == world.has_logged("has asked Ray's autoscaler") == 2


@pytest.mark.parametrize("notice_s", [0, 9, 60])
def test_the_group_spreads_again_after_losing_both_workers_one_machine_at_a_time(notice_s: float) -> None:
    @Scenario(**WITH_ARCHIVE, recover_after_s=5.0).play
    def _(world: Scenario) -> None:
        pending = set()
        world.ray.watchers.append(lambda: pending.add(len(world.autoscaler.pending)))
        for worker in world.workers:
            world.ray.drain(worker, notice_s)
        world.heal()
        assert (len(world.autoscaler.launched), max(pending)) == (2, 1)


@pytest.mark.parametrize(
    ("options", "losses"),
    [
        ({"zones": "a"}, 0),
        ({"zones": "ab"}, 0),
        ({"zones": "abcd"}, 1),
        ({"placement": BY_ZONE, "replace_after_s": 5.0}, 1),
        ({"replace_after_s": math.inf}, 1),
        ({}, 2),
    ],
    ids=["a lone head", "a small cluster", "a spare node", "a placement", "no replacement", "no majority"],
)
def test_no_machine_is_asked_for(options: dict[str, Any], losses: int) -> None:
    @Scenario(**options).play
    def _(world: Scenario) -> None:
        for worker in world.workers[:losses]:
            world.ray.kill(worker)
        assert not world.wait(90, lambda: world.autoscaler.pending or world.progress["demand"])


def test_a_late_replacement_gets_its_machine_just_in_time() -> None:
    @Scenario(replace_after_s=150.0).play
    def _(world: Scenario) -> None:
        world.ray.kill(world.workers[0])
        assert not world.wait(110, lambda: world.autoscaler.pending)
        world.heal()


@pytest.mark.parametrize("end", ["the node returns", "a node is added", "the majority is lost", "a shutdown"])
def test_an_unmet_demand_is_shown_and_outlives_a_keeper_but_not_its_cause(end: str) -> None:
    @Scenario().play
    def _(world: Scenario) -> None:
        ray, world.autoscaler.node_type = world.ray, None
        ray.remove(world.workers[0])
        world.wait(20)
        ray.restart_keeper()
        world.wait(20)
        assert len(world.autoscaler.pending) == 1
        assert "raise max_workers or add a node" in world.progress["demand"]
        {
            "the node returns": lambda: ray.boot(world.workers[0], None),
            "a node is added": ray.add,
            "the majority is lost": lambda: ray.kill(world.workers[1]),
            "a shutdown": ray.keeper._begin_to_stop,
        }[end]()
        world.wait(10)
        assert (world.autoscaler.pending, world.progress["demand"]) == ([], None)


@pytest.mark.parametrize("flaw", [{"is_persistent": False}, {"is_broken": True}], ids=str)
def test_a_free_node_that_cannot_take_the_member_does_not_hide_the_demand(flaw: dict[str, bool]) -> None:
    @Scenario().play
    def _(world: Scenario) -> None:
        unfit = world.ray.add(**flaw)
        world.ray.kill(world.workers[0])
        assert world.wait(300, lambda: f"the free node {unfit.address} cannot" in str(world.progress["demand"]))
        world.heal()
        assert len(world.autoscaler.launched) == 1


def test_a_machine_with_the_wrong_disk_is_not_followed_by_another() -> None:
    @Scenario().play
    def _(world: Scenario) -> None:
        world.autoscaler.node_type = {"is_persistent": False}
        world.ray.kill(world.workers[0])
        assert world.wait(90, lambda: "lost with its container" in str(world.progress["demand"]))
        world.ray.remove(*world.autoscaler.launched)
        assert not world.wait(demand.PAUSE_S + 30, lambda: world.autoscaler.pending)
        world.ray.add()
        world.heal()


def test_broken_machines_are_bounded_and_do_not_end_the_demand(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demand, "PAUSE_S", 20.0)

    @Scenario().play
    def _(world: Scenario) -> None:
        world.autoscaler.node_type = {"is_broken": True}
        world.ray.kill(world.workers[0])
        world.wait(1200)
        assert len(world.autoscaler.launched) == demand.USELESS_MAX
        world.autoscaler.node_type = {}
        world.ray.remove(world.autoscaler.launched[0])
        world.heal()


@pytest.mark.parametrize(("notice_s", "losses"), [(30, 1), (0, 1), (30, 2), (0, 2)])
def test_a_start_a_move_a_replacement_and_a_recovery_all_use_three_zones(notice_s: float, losses: int) -> None:
    @Scenario("aaabbcc", **WITH_ARCHIVE, recover_after_s=5.0).play
    def _(world: Scenario) -> None:
        assert world.zones() == "abc"
        for machine in world.homes()[-losses:]:
            world.ray.drain(machine, notice_s)
        world.heal()
        assert (world.zones(), world.has_logged("in the zone")) == ("abc", 0)


def test_a_group_that_was_recovered_by_hand_spreads_over_the_zones() -> None:
    @Scenario("a", spread_before_recovery=3).play
    def _(world: Scenario) -> None:
        assert world.autoscaler.pending
        for number, zone in enumerate("aabbc"):
            world.ray.add(f"10.0.0.{number}", labels={ZONE: zone})
        world.heal()
        assert world.zones() == "abc"


def test_the_keeper_warns_once_if_only_a_zone_with_a_member_has_a_free_machine() -> None:
    @Scenario("abca").play
    def _(world: Scenario) -> None:
        world.ray.drain(world.workers[1], 30)
        world.heal()
        assert (world.zones(), world.has_logged("members 0 and 3 are in the zone a")) == ("aab", 1)
