"""Worlds in which a running group loses nodes, and may be recovered.

Each world first completes a start under faults (world.py). Nodes then die, return or are replaced, while callers of
`start` come and go and the bucket fails. In the end some nodes stay dead. The rules for each step of a recovery are in
tests/simulation/cluster/model/recovery_checks.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from raft_actors.cluster import phases
from raft_actors.cluster.keeper.lost_majority import NODES_WAIT_S
from raft_actors.cluster.settings.annotations import Annotations
from tests.simulation.cluster.model.group import Group
from tests.simulation.cluster.ports import SimulatedKeeper
from tests.simulation.cluster.simulation import require
from tests.simulation.keeper.world import HEALED_S, StartObserver, World

ONLY_HERE: Final = {
    "actors.has_quorum",
    "records.write_recovery",
    "in end_old_members",
    "in search_for_replaced_majority",
}
"""The calls and procedures that a plain start never reaches."""
RECOVERED_S: Final = 200.0
"""Seconds within which a group must serve again once the faults have stopped."""


class RecoveryObserver(StartObserver):
    def around_call(self, call: str, arguments: Sequence[Any], execute: Callable[[], Any]) -> Any:
        world = self.world
        if call == "reconcile" and world.has_lost_nodes and not self.keeper.is_replaced:
            after_s = self.keeper.state.options.recover_after_s
            require(after_s == world.options.recover_after_s, "a changed setting is undone")
        if call == "actors.has_quorum" and world.has_unknown_majority:
            return super().around_call(call, arguments, lambda: True)
        return super().around_call(call, arguments, execute)


class RecoveryWorld(World):
    """`crash_at` counts only the crash points from the keeper's first question for a quorum on."""

    has_unknown_majority = False
    """Whether members that the keeper's configuration does not list confirm a leader."""

    @property
    def has_lost_nodes(self) -> bool:
        return self.first_loss_s < math.inf

    def new_observer(self) -> RecoveryObserver:
        return RecoveryObserver(self)

    def script(self) -> None:
        if self.options.archive is None and self.seed % 5:  # a few suffice to show that such a group only waits
            return
        super().script()
        if self.has_lost_nodes:  # the start itself has needed a recovery
            return
        if self.options.archive is not None and self.model.archive.restorable is None:
            return  # the model's leaders never acquire an archive that does not know their data
        if (old := self.model.serving()) is not None and self._serves() and len(self.new_groups) < 2:
            self.counts.clear()
            if self.options.archive is not None:
                self._set_recover_after_s(old)
            self.ray.restart_keeper()
            self.wait(HEALED_S, self._serves)
            self._lose_nodes()
            self._judge(old)

    def _set_recover_after_s(self, group: Group) -> None:
        """In every other world, only the log holds the value: the keeper's arguments have an earlier one."""
        after_s = self.rng.choice((None, 5.0, 40.0))
        self.options = self.ray.keeper_options = replace(self.options, recover_after_s=after_s)
        if self.seed % 2:
            settings = {"replace_after_s": math.inf, "recover_after_s": after_s or math.inf}
            group.annotate(Annotations(settings=settings))
            self.options = replace(self.options, **settings)
            self.ray.keeper_options = replace(self.options, recover_after_s=20.0)

    def _lose_nodes(self) -> None:
        ray, rng = self.ray, self.rng
        self.is_start_waiting = rng.random() < 0.5
        self.trace(f"the losses begin: recover_after_s={self.options.recover_after_s}, {self.is_start_waiting=}")
        self.first_loss_s, share = self.now_s, rng.choice((0.3, 0.7, 1.0))
        for machine in ray.listed:
            if rng.random() < share:
                ray.remove(machine)
        if not ray.listed or rng.random() < 0.5:
            ray.add(rng.choice(ray.machines).address if self._reuses_addresses else None)
        self.has_unknown_majority = rng.random() < 0.2
        if rng.random() < 0.25 and self.wait(60, lambda: self.recovery):  # all machines return during the recovery
            for machine in ray.machines:
                ray.after(rng.uniform(0, 5), ray.boot, machine, rng.choice((machine.address, None)))
        self.wait(rng.choice((0.0, 15.0, 50.0, 90.0)))
        self.trace("the faults stop")
        self._fault_rate, self.has_unknown_majority, self.model.archive.is_down = 0.0, False, False
        for machine in ray.listed:
            machine.answers = True
        ray.changed()

    def _judge(self, old: Group) -> None:
        is_wanted = self.is_start_waiting or self.options.recover_after_s not in (None, math.inf)
        must_recover = self.options.archive is not None and is_wanted
        if not self.wait(RECOVERED_S if must_recover or self.recovery else 2 * NODES_WAIT_S, self._serves):
            progress = self.ray.keeper.progress()
            require(not must_recover, "the group is not recovered", f"{progress}")
            require(progress["phase"] != phases.RECOVERING, "a recovery does not complete", f"{progress}")
            self.counts["waits for its nodes"] += 1
            return
        record = self.recovery
        if self.options.archive is None:  # empty nodes may have replaced all evidence of the old group
            return
        if self.model.serving() is old:
            self.counts["resumed in a recovery" if record else "never stopped, or returned"] += 1
            require(record is None or record.loss is None, "a loss is reported although the old majority has resumed")
        else:
            self.counts[f"recovered {'twice' if record and record.number > 1 else 'once'}"] += 1
            require(record and (record.loss or record.number > 1), "a recovery does not say what may be lost")

    def _serves(self) -> bool:
        serving, keeper = self.model.serving(), self.ray.keeper
        is_newest = serving is not None and self.model.archive.restorable in (None, serving.cluster_id)
        return is_newest and keeper is not None and keeper.state.phase == phases.SUPERVISING

    # -- faults -------------------------------------------------------------------------------------------------------

    def next_fault_rate(self, keeper: SimulatedKeeper) -> float:
        """Faults are rare while the keeper only waits, or no wait would ever end."""
        if not self.has_lost_nodes:
            return super().next_fault_rate(keeper)
        is_busy = keeper.state.phase in (phases.RECOVERING, phases.STARTING_MEMBERS)
        return self._fault_rate if is_busy else self._fault_rate / 20

    def is_crash_due(self) -> bool:
        return self.counts["actors.has_quorum"] > 0 and super().is_crash_due()

    def inject_fault(self) -> None:
        switches = (self, "is_start_waiting"), (self, "has_unknown_majority"), (self.model.archive, "is_down")
        if self.has_lost_nodes and self.rng.random() < 0.3:
            holder, name = self.rng.choice(switches)
            setattr(holder, name, not getattr(holder, name))
            self.trace(f"fault: {name}={getattr(holder, name)}")
        else:
            super().inject_fault()
