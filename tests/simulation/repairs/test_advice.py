"""Follows the keeper's advice for lost members, in each state of the group, until the group is whole.

The commands that stop a group run on real Ray, in tests/integration/cluster/test_advice.py.
"""

from __future__ import annotations

import math
import re
from typing import Any

import pytest

from raft_actors.cluster.caller.lifecycle import how_far, members_failed
from raft_actors.core.events import RemoveMember
from raft_actors.protocol.application_messages import MACHINE_STOPPED
from tests.simulation.cluster.model.world import WITH_ARCHIVE
from tests.simulation.repairs.bad_disks import fail_member
from tests.simulation.repairs.scenario import BY_ZONE, Scenario

pytestmark = pytest.mark.cpu_only


def lose(world: Scenario, count: int) -> tuple[str, list[str]]:
    """Ends the last machines one after the other. Returns all that a start then says, and the commands in that text."""
    world.autoscaler.node_type = None
    for machine in world.ray.machines[::-1][:count]:
        world.ray.remove(machine)
        world.wait(15)
    text = how_far(world.progress)
    return text, re.findall(r"`raft-kv --name g (.*?)`", text)


@pytest.mark.parametrize("options", [{}, {"placement": BY_ZONE}, {"replace_after_s": math.inf}], ids=str)
def test_with_a_majority_the_member_is_replaced_by_hand(options: dict[str, Any]) -> None:
    @Scenario(**options).play
    def _(world: Scenario) -> None:
        assert lose(world, 1)[1] == ["member replace 2"]
        group = world.model.serving()
        removal = RemoveMember(directory_id=group.in_force.configuration.find(2).directory_id, keep_slot=True)
        group.change(group.leader, group.in_force.at, removal)
        world.ray.keeper.fill(2, None)
        world.heal(machines=2)


@pytest.mark.parametrize("placement", [None, BY_ZONE])
@pytest.mark.parametrize("after_s", [None, 40.0, math.inf])
def test_the_keeper_promises_a_repair_exactly_if_it_makes_one(placement: Any, after_s: float | None) -> None:
    @Scenario(placement=placement, replace_after_s=after_s).play
    def _(world: Scenario) -> None:
        is_promised = "by itself once a machine is free" in lose(world, 1)[0]
        world.ray.add()
        assert world.wait(90, lambda: len(world.homes()) == 3) == is_promised


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("options", "losses", "command"),
    [
        ({}, 2, "recover --from 0 --force-new-cluster"),
        ({}, 3, "shutdown"),
        ({**WITH_ARCHIVE, "placement": BY_ZONE}, 2, "recover --from-archive"),
    ],
)
def test_without_a_majority_only_a_recovery_or_the_old_disks_are_advised(
    options: dict[str, Any], losses: int, command: str, restarts: bool
) -> None:
    @Scenario(**options).play
    def _(world: Scenario) -> None:
        lose(world, losses)
        if restarts:
            world.ray.restart_keeper()
            world.wait(15)
        text, commands = lose(world, 0)
        assert (commands, "by itself" in text, "bring the missing data back" in text) == ([command], False, True)
        for machine in world.ray.machines:
            world.ray.boot(machine, None)
        world.heal()


def test_with_an_archive_a_start_is_advised() -> None:
    @Scenario(**WITH_ARCHIVE).play
    def _(world: Scenario) -> None:
        text, commands = lose(world, 2)
        assert (commands, "start the store again" in text) == ([], True)
        world.is_start_waiting, world.autoscaler.node_type = True, {}
        world.heal()


def test_no_recovery_is_advised_for_a_member_that_is_only_silent() -> None:
    @Scenario().play
    def _(world: Scenario) -> None:
        world.ray.actors[1].is_paused = True
        text, commands = lose(world, 1)
        assert (commands, "until a majority runs" in text) == ([], True)
        world.ray.actors[1].is_paused = False
        world.ray.add()
        world.heal()


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("options", [{}, WITH_ARCHIVE], ids=["no archive", "archive"])
def test_the_data_of_members_that_their_state_machine_stopped_is_kept(options: dict[str, Any], count: int) -> None:
    @Scenario(**options).play
    def _(world: Scenario) -> None:
        reasons = dict.fromkeys(range(count), f"{MACHINE_STOPPED}7: KeyError in apply")
        for member, why in reasons.items():
            fail_member(world.ray, world.ray.actors[member].peer.directory, why)
        world.wait(15)
        advice = world.progress["advice"]
        for text in (advice, members_failed("g", reasons, reasons, advice)):
            assert re.findall(r"`raft-kv --name g (.*?)`", str(text)) == ["shutdown --no-flush"]
