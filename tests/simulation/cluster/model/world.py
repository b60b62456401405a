"""What all worlds with modelled members share: the Ray cluster, a script that blocks, and the rules of a recovery."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final, Self

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper.observations import Observation
from raft_actors.cluster.keeper.records import RecoveryRecord
from raft_actors.cluster.options import GroupOptions
from raft_actors.config import ArchiveOptions
from raft_actors.storage.wal import FileStorage
from tests.simulation.cluster.model.archive import Archive
from tests.simulation.cluster.model.recovery_checks import RecoveryChecks
from tests.simulation.cluster.model.workload import Model
from tests.simulation.cluster.ports import Observer
from tests.simulation.cluster.processes import Event, Process
from tests.simulation.cluster.ray import Actor, SimulatedRay
from tests.simulation.cluster.simulation import Simulation

WITH_ARCHIVE: Final = {"archive": ArchiveOptions(storage_path="/archive"), "open_storage": FileStorage.open}
"""The options of a group with an archive."""
NEEDS_THE_HEAD: Final = (
    do.ReviewArchive
    | do.AcquireArchive
    | do.ApplyArchive
    | do.RecordGeneration
    | do.CreateMember
    | do.RecordRecovery
    | do.RecordCluster
)
"""What a replaced keeper is assumed to be unable to do in a group with an archive (ADR 49)."""


class ModelWorld(Simulation):
    """A subclass sets `options`, and defines `script` and `new_observer`."""

    options: GroupOptions
    expected_failures = ("planted",)

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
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
    """Counts the keeper's actions, and applies the rules of a recovery to them."""

    def __init__(self, world: Any) -> None:
        self.world = world
        self._recovery_checks = RecoveryChecks(world)

    def on_action(self, action: do.Action, execute: Callable[[], Observation | None]) -> Observation | None:
        world, keeper = self.world, self.keeper
        for name in (type(action).__name__, keeper.state.stage.name, keeper.state.phase):
            world.counts[name] += 1
        if keeper.is_replaced and world.options.archive is not None and isinstance(action, NEEDS_THE_HEAD):
            raise ConnectionError("planted: Ray's head does not serve a keeper that it has replaced")
        if world.is_start_waiting and isinstance(action, do.ListActors):
            keeper.request_recovery()
        self._recovery_checks.before(action, keeper.state)
        result = execute()
        self._recovery_checks.after(action, result)
        if isinstance(action, do.FinishCheck | do.Stop):
            world.check_ended.set()
        return result
