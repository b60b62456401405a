"""What all worlds with modelled members share: the Ray cluster, a script that blocks, and the rules of a recovery."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, Self

from raft_actors.cluster.keeper.records import RecoveryRecord
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.config import ArchiveOptions
from raft_actors.storage.wal import FileStorage
from tests.simulation.cluster import calls
from tests.simulation.cluster.model.archive import Archive
from tests.simulation.cluster.model.recovery_checks import RecoveryChecks
from tests.simulation.cluster.model.workload import Model
from tests.simulation.cluster.ports import Observer
from tests.simulation.cluster.processes import Event, Process
from tests.simulation.cluster.ray import Actor, SimulatedRay
from tests.simulation.cluster.simulation import Simulation, require

WITH_ARCHIVE: Final = {"archive": ArchiveOptions(storage_path="/archive"), "open_storage": FileStorage.open}
"""The options of a group with an archive."""
NEEDS_THE_HEAD: Final = (
    "restorers.create",
    "restorers.begin",
    "actors.create",
    "records.write_recovery",
    "records.write_cluster",
)
"""What a keeper that Ray has replaced is assumed to be unable to do while it starts a group with an archive. Otherwise
it could restore the archive under its successor's members."""


def calls_crashed_before(counts: Counter[str]) -> set[str]:
    """Returns the calls, restorer's steps and moments at which the worlds with these counts had a planned crash."""
    return {name.removeprefix("planned crash at ") for name in counts if name.startswith("planned crash at ")}


class ModelWorld(Simulation):
    """A subclass sets `options`, and defines `script` and `new_observer`.

    With `crash_at`, the keeper crashes at the crash point with that number. `crash_everywhere` tries every number.
    """

    options: GroupOptions
    expected_failures = ("planted",)

    def __init__(self, seed: int, crash_at: int | None = None) -> None:
        super().__init__(seed)
        self.crash_at, self.crash_points = crash_at, 0
        self.model = Model(Archive(needs_first_snapshot=self.rng.random() < 0.5))
        self.ray = self.model.ray = SimulatedRay(self, self.model, self.new_observer)
        self.ray.watchers.append(self.model.upload)
        self.check_ended = Event()
        self.is_start_waiting = False
        """Whether a caller of `start` keeps asking the keeper to recover the group."""
        self.first_loss_s = math.inf
        """When the running group first lost a node."""
        self.recovery: RecoveryRecord | None = None
        """The record that Ray's head holds."""
        self.old_actors: set[Actor] = set()
        """The actors from before the latest recovery."""

    def script(self) -> None:
        """Plays the world's events, in a thread that may block."""
        raise NotImplementedError

    def new_observer(self) -> ModelObserver:
        raise NotImplementedError

    def run(self) -> Self:
        """Raises `WorldFailed`."""
        self.run_until_done(Process(self.ray).start_thread(self.script), repr(self))
        return self

    @classmethod
    def crash_everywhere(cls, seed: int, **options: Any) -> Counter[str]:
        """Plays the world once without a planned crash, and once more for each of its crash points."""
        whole = cls(seed, **options).run()
        runs = (cls(seed, number + 1, **options).run() for number in range(whole.crash_points))
        return sum((each.counts for each in runs), whole.counts)

    def is_crash_due(self) -> bool:
        """Called at each crash point."""
        self.crash_points += 1
        return self.crash_points == self.crash_at

    def wait(self, timeout_s: float, until: Callable[[], object] = bool) -> bool:
        """Lets the keeper work until the condition holds after one of its checks. Returns False on a timeout."""
        end_s = self.now_s + timeout_s
        while not until():
            if self.now_s >= end_s:
                return False
            self.check_ended.clear()
            self.check_ended.wait(end_s - self.now_s)
        return True


class ModelObserver(Observer):
    """Counts the keeper's calls, applies the rules of a recovery to them, and crashes the keeper where planned."""

    def __init__(self, world: Any) -> None:
        self.world = world
        self.is_reconciling = False
        self._recovery_checks = RecoveryChecks(world)

    def around_call(self, call: str, arguments: Sequence[Any], execute: Callable[[], Any]) -> Any:
        world, keeper = self.world, self.keeper
        world.counts.update((call, keeper.state.phase))
        if call == "reconcile":
            self.is_reconciling = True
            try:
                return execute()
            finally:
                self.is_reconciling = False
        step = arguments[1] if call in ("restorers.begin", "restorers.ask") else None
        require(step is None or step in calls.CHANGING_STEPS | calls.OTHER_STEPS, "calls.py lacks a step", f"{step}")
        if call in calls.CHANGING and world.is_crash_due():
            if step is not None:
                world.counts[f"planned crash at {step}"] += 1
            self._crash(call)
        if self.is_reconciling:
            return execute()
        if keeper.is_replaced and world.options.archive is not None and call in NEEDS_THE_HEAD:
            raise ConnectionError("planted: Ray's head does not serve a keeper that it has replaced")
        if world.is_start_waiting and call == "actors.refresh":
            keeper.request_recovery()
        self._recovery_checks.before(call, arguments, keeper.state)
        result = execute()
        self._recovery_checks.after(call, arguments, result)
        return result

    def on_call(self, moment: str, *details: Any) -> None:
        if moment in calls.WITHIN and self.world.is_crash_due():
            if moment == "created":
                self.world.ray.actors[details[0]].has_server = False
            elif moment == "peer left":
                for actor, node in details[0].items():
                    actor.server_stays_on = node
                self.world.ray.changed()
            self._crash(moment)

    def after_check(self, failure: Exception | None) -> None:
        world, state = self.world, self.keeper.state
        world.counts[state.phase] += 1
        require(state.rejection is None or world.recovery is None, "the keeper gives up a recovery")
        world.check_ended.set()

    def _crash(self, where: str) -> None:
        self.world.counts[f"planned crash at {where}"] += 1
        self.world.trace(f"the keeper reaches its planned crash at {where}")
        self.keeper.crash()
