"""The rules for recovering a group that has lost its majority, judged by the true state of the world."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from raft_actors.cluster.keeper.lost_majority import NODES_WAIT_S
from raft_actors.cluster.keeper.records import RecoveryRecord
from raft_actors.cluster.keeper.recovery import HAS_RETURNED, has_lost_restored_member
from raft_actors.cluster.keeper.state import Answers, KeeperState
from raft_actors.cluster.keeper.supervisor import REQUEST_TTL_S
from tests.simulation.cluster.model.workload import directory_of
from tests.simulation.cluster.ray import Actor
from tests.simulation.cluster.simulation import require

if TYPE_CHECKING:
    from tests.simulation.cluster.model.world import ModelWorld


class RecoveryChecks:
    """Watches one process of the keeper."""

    def __init__(self, world: ModelWorld) -> None:
        self._world, self._ray, self._model = world, world.ray, world.model
        self._check_began_s = 0.0
        self._requested_s = -math.inf
        self._may_have_quorum = True
        self._intact: list[Actor] = []
        """The actors that had lost no node when the check began."""
        self._answers = Answers()

    def before(self, call: str, arguments: Sequence[Any], state: KeeperState) -> None:
        world, record = self._world, self._world.recovery
        match call, *arguments:
            case ("actors.refresh",):
                self._check_began_s, self._may_have_quorum = world.now_s, True
                self._requested_s = world.now_s if world.is_start_waiting else self._requested_s
                self._intact = list(filter(self._is_intact, self._ray.actors.values()))
            case "records.write_recovery", new if record is None or new.number != record.number:
                require(new.number == (0 if record is None else record.number) + 1, "a recovery's number is reused")
                self._before_beginning(new, state)
            case "records.write_recovery", new if not new.has_old_members:
                require(
                    world.old_actors.isdisjoint(self._ray.actors.values()), "a member from before a recovery is kept"
                )
            case "actors.create" | "restorers.create", *_ if record is not None:
                require(not record.has_old_members, "a group is started before its old members are known to be gone")
            case "restorers.begin", _, "stage" if record is not None:
                require(record.loss, "a recovery replaces the data without recording what may be lost")
            case _:
                pass

    def after(self, call: str, arguments: Sequence[Any], result: Any) -> None:
        world = self._world
        if call == "actors.describe":
            self._answers = Answers(descriptions=result)
        elif call == "actors.has_quorum":
            self._may_have_quorum = result
        elif call == "records.write_recovery":
            (record,) = arguments
            if world.recovery is None or world.recovery.number != record.number:
                world.old_actors = set(self._ray.actors.values())
            world.recovery = record

    def _is_intact(self, actor: Actor) -> bool:
        """Whether the actor runs on its first node, and is no empty stand-in for a directory that is away."""
        if actor.machine is None or actor.ran_on:
            return False
        is_empty = (directory := directory_of(actor)) is not None and directory.group is None
        away = (each.member_id for each in self._model.data() if each.machine.node is None)
        return not (is_empty and actor.member_id in away)

    def _before_beginning(self, new: RecoveryRecord, state: KeeperState) -> None:
        world, model = self._world, self._model
        require(world.options.archive is not None, "a group without an archive is recovered")
        if new.reason == HAS_RETURNED:
            require(world.recovery and not world.recovery.is_complete, "a complete recovery is abandoned")
            return
        if world.recovery is not None and has_lost_restored_member(state, self._answers):
            return
        was_requested = self._check_began_s < self._requested_s + REQUEST_TTL_S
        wait_s = min(world.options.recover_after_s or math.inf, NODES_WAIT_S if was_requested else math.inf)
        require(wait_s < math.inf, "a group is recovered although nobody has asked for that")
        require(world.first_loss_s < math.inf, "a group is recovered although no node has died")
        require(world.now_s >= world.first_loss_s + wait_s, "a group is recovered without a wait for its nodes")
        require(not self._may_have_quorum, "a group is recovered although a majority may confirm a leader")
        # A keeper that has heard from no member knows no configuration.
        groups = (model.groups[each] for each in reversed(model.archive.generations) if each in model.groups)
        configuration = state.configuration or next((group.committed.configuration for group in groups), None)
        if configuration is None:
            require(not any(model.data()), "a group that the archive does not know is recovered")
            return  # the nodes of a new group have died before any member had the genesis
        voters = [model.directories[member.directory_id] for member in configuration.voters()]
        intact = {(actor.member_id, actor.machine) for actor in self._intact if self._is_intact(actor)}
        remaining = sum((each.member_id, each.machine) in intact for each in voters)
        require(2 * remaining <= len(voters), "a group is recovered although a majority has lost no node")
