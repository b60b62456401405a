"""A drain waits for the last copy's successor, and a move waits for its target's server."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors.cluster.keeper.repairs import LAUNCH_S, LEAVE_S
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.types import MemberId
from tests.simulation.cluster.model.group import Group
from tests.simulation.cluster.model.workload import RESTORE_ERROR
from tests.simulation.cluster.model.world import WITH_ARCHIVE
from tests.simulation.cluster.ray import Machine
from tests.simulation.repairs.scenario import ZONE, Scenario
from tests.support.core.several import add_empty_slot

pytestmark = pytest.mark.cpu_only

RESTORE_S = 25.0
each_size = pytest.mark.parametrize("members", [1, 3])


def on_workers(members: int, **options: Any) -> Scenario:
    """A world with a member on each worker, and none on the head. No disk outlives its node, and no machine comes."""
    world = Scenario("a" * (members + 1), members=members, **options)
    world.autoscaler.node_type = None
    for machine in world.ray.machines:
        machine.is_persistent = False
    world.model.add_group(world.workers, world.options)
    return world


def group_of(world: Scenario) -> Group:
    (group,) = world.model.groups.values()
    return group


def drain_workers(world: Scenario, notice_s: float) -> None:
    for worker in world.workers:
        world.ray.drain(worker, notice_s)


def has_majority_moved(world: Scenario) -> bool:
    return 2 * len(world.homes()) > world.options.members


def seconds_until(world: Scenario, condition: Callable[[], object]) -> float:
    began_s = world.now_s
    assert world.wait(300, condition), world.progress
    return world.now_s - began_s


class TestTheLastCopy:
    def test_the_request_for_a_members_node_does_not_bind_its_successor(self) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            assert world.ray.keeper is not None
            world.ray.keeper.fill(0, world.workers[0].address)
            world.wait(4)
            drain_workers(world, 110)
            assert world.wait(5, lambda: has_majority_moved(world))

    @each_size
    @pytest.mark.parametrize("notice_s", [20, 110, math.inf])
    def test_it_stays_while_the_free_node_fails_its_probe(self, members: int, notice_s: float) -> None:
        @on_workers(members).play
        def _(world: Scenario) -> None:
            world.ray.machines[0].fails_probe = True
            world.ray.after(5, setattr, world.ray.machines[0], "fails_probe", False)
            drain_workers(world, notice_s)
            assert world.wait(120, lambda: has_majority_moved(world))

    @pytest.mark.parametrize("replace_after_s", [None, math.inf])
    @pytest.mark.parametrize("advice", ["fix that node", "add another one"])
    def test_the_status_says_what_blocks_a_drain(self, advice: str, replace_after_s: float | None) -> None:
        @on_workers(1, replace_after_s=replace_after_s).play
        def _(world: Scenario) -> None:
            head = world.ray.machines[0]
            head.fails_probe = True
            drain_workers(world, math.inf)
            world.wait(60)
            demand = str(world.progress["demand"])
            assert f"member 0, which the majority needs, because the node {head.address} cannot take" in demand
            assert "(EIO)" in demand
            assert advice in demand
            if advice == "fix that node":
                head.fails_probe = False
            else:
                world.ray.add()
            assert world.wait(30, lambda: has_majority_moved(world) and world.progress["demand"] is None)

    @each_size
    def test_it_stays_while_a_node_has_time_to_join(self, members: int) -> None:
        @on_workers(members).play
        def _(world: Scenario) -> None:
            for worker in world.workers:
                worker.is_persistent = True  # so the head cannot take a member
            world.wait(6)
            drain_workers(world, 110)
            world.ray.after(60, world.ray.add)
            assert world.wait(100, lambda: has_majority_moved(world))

    @pytest.mark.parametrize("notice_s", [30, 110, math.inf])
    @pytest.mark.parametrize("is_keeper_new", [False, True])
    def test_it_stays_while_its_peer_opens_its_files(self, notice_s: float, is_keeper_new: bool) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            (actor,) = world.ray.actors.values()
            actor.phase, actor.peer, actor.next_phase_s = "starting", None, world.now_s + 8
            world.ray.after(8.1, bool)  # Ray looks at the actor again
            if is_keeper_new:
                world.ray.restart_keeper()
            drain_workers(world, notice_s)
            assert world.wait(30, lambda: has_majority_moved(world))

    @pytest.mark.parametrize("notice_s", [30, 110, math.inf])
    def test_it_stays_while_a_missing_voter_may_return(self, notice_s: float) -> None:
        @on_workers(2).play
        def _(world: Scenario) -> None:
            drained, other = world.workers
            other.is_persistent = True
            world.ray.remove(other)
            world.ray.drain(drained, notice_s)
            world.ray.after(5, world.ray.boot, other, other.address)
            assert world.wait(100, lambda: has_majority_moved(world))

    def test_it_stays_while_the_new_member_of_an_empty_slot_joins(self) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            group = group_of(world)
            for member_id in (1, 2):
                group.change(group.leader, group.in_force.at, add_empty_slot(member_id))
                world.wait(0.1)
            drain_workers(world, math.inf)
            assert world.wait(60, lambda: len(world.homes()) >= 2)

    @each_size
    def test_it_leaves_just_before_the_deadline_to_flush_the_archive(self, members: int) -> None:
        @on_workers(members, **WITH_ARCHIVE).play
        def _(world: Scenario) -> None:
            world.ray.machines[0].fails_probe = True
            drain_workers(world, 110)
            assert 110 - LEAVE_S < seconds_until(world, lambda: world.has_logged("repair=evacuate")) < 109

    def test_a_member_with_a_placement_leaves_at_once(self) -> None:
        world = on_workers(1, placement=({ZONE: "a"},))
        world.ray.machines[0].fails_probe = True

        @world.play
        def _(world: Scenario) -> None:
            drain_workers(world, 110)
            assert world.wait(3, lambda: world.has_logged("repair=evacuate"))


def begin_move(world: Scenario, notice_s: float = 300, restore_s: float = RESTORE_S) -> Machine:
    """Drains the leader's node, and waits until the target has the log. Returns that node."""
    leader = group_of(world).leader
    assert leader is not None
    world.model.slow_down_restores(restore_s)
    world.ray.drain(leader.machine, notice_s)
    assert world.wait(20, lambda: "takes over" in str(world.progress["demand"]))
    return leader.machine


def has_moved(world: Scenario) -> bool:
    return not group_of(world).committed.configuration.moves


class TestTheTargetOfAMove:
    @each_size
    @pytest.mark.parametrize("notice_s", [110, math.inf])
    def test_it_votes_once_it_is_ready_and_the_status_names_it(self, members: int, notice_s: float) -> None:
        @on_workers(members).play
        def _(world: Scenario) -> None:
            begin_move(world, notice_s)
            assert f"member {members} takes over from member" in str(world.progress["demand"])
            assert not world.wait(RESTORE_S - 6, lambda: len(group_of(world).in_force.configuration.voters()) > members)
            assert 3 < seconds_until(world, lambda: has_moved(world)) < 13
            assert world.wait(10, lambda: world.progress["demand"] is None)

    def test_a_rebalance_waits_too(self) -> None:
        @Scenario("a").play
        def _(world: Scenario) -> None:
            world.model.slow_down_restores(RESTORE_S)
            world.ray.add()
            group_of(world).annotate(Annotations(target_spread=2))
            assert seconds_until(world, lambda: len({*world.homes()}) == 2) > RESTORE_S

    def test_it_votes_when_the_notice_runs_out(self) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            _, deadline_s = begin_move(world, 110, restore_s=1000).drain_s
            assert world.wait(110, lambda: has_moved(world))
            assert LAUNCH_S - 2 < deadline_s - world.now_s < LAUNCH_S

    @pytest.mark.parametrize("event", ["a voter goes silent", "the source's server crashes"])
    def test_it_votes_at_once_if_waiting_is_of_no_use(self, event: str) -> None:
        @on_workers(3).play
        def _(world: Scenario) -> None:
            drained = begin_move(world, restore_s=1000)
            actors = [world.ray.actors[MemberId(number)] for number in range(3)]
            if event == "a voter goes silent":
                next(each for each in actors if each.machine is not drained).is_paused = True
            else:
                next(each for each in actors if each.machine is drained).peer.started_s = world.now_s
            world.ray.changed()
            assert world.wait(8, lambda: has_moved(world))

    @pytest.mark.parametrize("event", ["the keeper restarts", "the source answers late"])
    def test_it_keeps_waiting(self, event: str) -> None:
        @on_workers(3).play
        def _(world: Scenario) -> None:
            begin_move(world, restore_s=60)
            if event == "the keeper restarts":
                world.ray.restart_keeper()
            else:
                world.ray.late_rate = 0.3
            assert not world.wait(40, lambda: has_moved(world))

    @pytest.mark.parametrize("is_one_silent", [False, True])
    def test_a_draining_leader_hands_over_only_to_a_member_that_is_ready(self, is_one_silent: bool) -> None:
        @on_workers(3).play
        def _(world: Scenario) -> None:
            leader = group_of(world).leader
            assert leader is not None
            world.model.slow_down_restores(RESTORE_S)
            followers = [each for each in world.ray.actors.values() if each.machine is not leader.machine]
            for actor in followers:
                actor.peer.started_s = world.now_s  # its server begins to restore
            followers[0].is_paused = is_one_silent
            for machine in world.ray.machines:
                machine.fails_probe = True  # so no move begins
            world.ray.drain(leader.machine, 110)
            assert RESTORE_S <= seconds_until(world, lambda: group_of(world).leader is not leader) < RESTORE_S + 8


def add_failing(world: Scenario) -> Machine:
    """Adds a worker on which no server can restore."""
    return world.ray.add(restore_fault_s=(0, math.inf))


def drain_onto_failing_node(world: Scenario, notice_s: float) -> Machine:
    """Drains one worker, whose member's only choice is a node on which it cannot serve. Returns that node."""
    world.ray.machines[0].fails_probe = True
    failing = add_failing(world)
    world.ray.drain(world.workers[0], notice_s)
    assert world.wait(10, lambda: any(each.machine is failing for each in world.ray.actors.values()))
    return failing


def shows_the_error(world: Scenario) -> bool:
    return RESTORE_ERROR in str(world.progress["demand"])


class TestATargetThatCannotServe:
    @each_size
    @pytest.mark.parametrize("notice_s", [110, math.inf])
    def test_another_node_is_tried_and_the_status_keeps_the_error(self, members: int, notice_s: float) -> None:
        @on_workers(members).play
        def _(world: Scenario) -> None:
            world.model.slow_down_restores(10)
            failing, free = drain_onto_failing_node(world, notice_s), world.ray.add()
            assert world.wait(15, lambda: free.disk and shows_the_error(world))
            assert failing.address in str(world.progress["demand"])
            assert world.wait(25, lambda: free in world.homes())
            assert world.wait(10, lambda: world.progress["demand"] is None)

    @pytest.mark.parametrize("advice", ["fix the cause there", "add a node"])
    def test_without_another_node_the_status_says_what_to_do(self, advice: str) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            failing = drain_onto_failing_node(world, math.inf)
            world.wait(60)
            assert shows_the_error(world)
            assert advice in str(world.progress["demand"])
            if advice == "add a node":
                world.ray.add()
            else:
                failing.restore_fault_s = 0, world.now_s
            assert world.wait(15, lambda: has_majority_moved(world))

    def test_a_slow_restore_is_no_failure(self) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            begin_move(world, math.inf, restore_s=100)
            world.ray.add()
            assert world.wait(110, lambda: has_moved(world))
            assert len(world.model.directories) == 2

    def test_if_no_node_can_serve_each_is_tried_once_and_the_data_is_saved(self) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            drain_onto_failing_node(world, 110)
            for _ in range(2):
                add_failing(world)
            assert world.wait(110 - LAUNCH_S, lambda: has_majority_moved(world))
            assert len(world.model.directories) == 4

    @pytest.mark.parametrize("joins_after_s", [0, 40, 65])
    def test_the_data_is_saved_if_no_member_starts_on_the_other_nodes(self, joins_after_s: float) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            failing = drain_onto_failing_node(world, 110)
            world.wait(joins_after_s)
            for _ in range(3):
                world.ray.add(is_broken=True)
            assert world.wait(110, lambda: world.homes() == [failing])

    def test_it_stays_if_the_data_could_not_be_copied_again_in_time(self) -> None:
        @on_workers(1).play
        def _(world: Scenario) -> None:
            group_of(world).catch_up_s = 60
            failing = drain_onto_failing_node(world, 110)
            world.ray.add()
            assert world.wait(110, lambda: world.homes() == [failing])

    def test_members_share_a_machine_rather_than_lose_the_majority(self) -> None:
        @on_workers(3).play
        def _(world: Scenario) -> None:
            for _ in range(2):
                add_failing(world)
            drain_workers(world, math.inf)
            world.wait(60)
            group = group_of(world)
            machines = [group.directories[each.directory_id].machine for each in group.committed.configuration.voters()]
            assert machines.count(world.ray.machines[0]) == 2

    def test_a_rebalance_tries_another_node_too(self) -> None:
        @Scenario("a").play
        def _(world: Scenario) -> None:
            add_failing(world)
            group_of(world).annotate(Annotations(target_spread=2))
            assert world.wait(20, lambda: shows_the_error(world))
            free = world.ray.add()
            assert world.wait(20, lambda: free in world.homes())
