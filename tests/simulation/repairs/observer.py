"""Connects one process of the keeper to a world of repairs: checks each call, and lets the keeper crash or stall."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from raft_actors.core.events import ChangeRequested
from tests.simulation.cluster.model.world import ModelObserver
from tests.simulation.cluster.simulation import require
from tests.simulation.repairs.checks import Checks

if TYPE_CHECKING:
    from tests.simulation.repairs.world import World


class RepairObserver(ModelObserver):
    def __init__(self, world: World, checks: Checks) -> None:
        super().__init__(world)
        self._checks = checks

    def around_call(self, call: str, arguments: Sequence[Any], execute: Callable[[], Any]) -> Any:
        state = self.keeper.state
        if call == "actors.refresh":
            self._checks.previous_s, self._checks.began_s = self._checks.began_s, self.world.now_s
        elif call == "actors.send_genesis" or (call == "restorers.begin" and state.actors.members):
            require(state.configuration, "the keeper creates a new, empty group")
        elif call == "restorers.create" and not self.keeper.is_replaced:
            require(not self.world.group.has_quorum, "the keeper starts a running group again")
        return super().around_call(call, arguments, execute)

    def on_call(self, moment: str, *details: Any) -> None:
        self._note_answer(moment, *details)
        super().on_call(moment, *details)
        self.world.disturb(self.keeper, moment)
        self._check_call(moment, *details)

    def _note_answer(self, *call: Any) -> None:
        checks, world = self._checks, self.world
        match call:
            case ("nodes listed",):
                checks.listed_s = world.now_s
            case "described", descriptions:
                ids = (each["directory_id"] for each in descriptions.values() if each and each["directory_id"])
                checks.described.update(world.model.directories[each] for each in ids)
                checks.after_describing(descriptions)
            case "viewed", leader:
                checks.log, checks.leader = leader.directory.group.in_force, leader.directory
            case _:
                pass

    def _check_call(self, *call: Any) -> None:
        checks, world, is_current = self._checks, self.world, not self.keeper.is_replaced
        match call:
            case "survey", nodes:
                world.probes += 1
                checks.before_probing(nodes if self.is_reconciling else ())
            case "create", member_id, pin:
                world.trace(f"keeper: creates member {member_id} with {pin}")
                if is_current and self.is_reconciling:
                    checks.before_filling(member_id, pin)
            case "evacuate", going if is_current:
                for member_id in going:
                    checks.before_evacuating(self.keeper.actors.handles[member_id])
            case ("demand",):
                checks.before_demand()
            case "end", member_id:
                world.trace(f"keeper: ends member {member_id}")
                if is_current and (actor := self.keeper.actors.handles[member_id]) not in world.old_actors:
                    checks.before_ending(actor)
            case "quarantine", _, found if self.is_reconciling:
                checks.before_quarantine(world.model.directories[found.directory_id])
            case "preflight", nodes if self.is_reconciling:
                checks.before_using_disks(map(world.ray.machine_of, nodes))
            case "close", actor if self.is_reconciling:
                checks.before_closing(actor)
            case "ask", ChangeRequested(made_for=made_for, change=change):
                checks.before_change(made_for, change)
            case _:
                pass
