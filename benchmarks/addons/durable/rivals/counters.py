"""The counters that are compared, and the measurement of one turn. Runs in the side's process."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Protocol

import ray

from benchmarks.addons.durable import subjects
from benchmarks.addons.durable.actors import call_actor, start_actor, start_durable
from benchmarks.addons.durable.table import (
    DEFAULT,
    NOT_SAVED,
    ONE_MEMBER,
    ONE_MEMBER_OVERLAPPING,
    ONE_MEMBER_STORE,
    OVERLAPPING,
    SETTINGS,
    DurableShape,
)
from raft_actors import kv

OURS: Final = {f"durable actor, {each}": each for each in (DEFAULT, OVERLAPPING, ONE_MEMBER, ONE_MEMBER_OVERLAPPING)}
"""The settings of each of our contenders."""
RIVALS: Final = {
    "Restate's virtual object": "restate_object",
    "DBOS on PostgreSQL": "dbos_workflow",
    "actor that writes to Redis": "redis_actor",
}
"""Each module has `started(directory)`, a context manager that gives a `Counter` and the versions."""


class Counter(Protocol):
    """A number that is kept by some system."""

    def get(self) -> int:
        """The present count."""

    def run(self, shape: DurableShape, seconds: float) -> int:
        """Makes the shape's calls for so long, and returns their number."""


@dataclass(frozen=True, slots=True)
class ActorCounter:
    """A Ray actor with the methods of `subjects.Counter`."""

    actor: Any

    def get(self) -> int:
        return int(ray.get(self.actor.get.remote()))

    def run(self, shape: DurableShape, seconds: float) -> int:
        return call_actor(getattr(self.actor, shape.method), shape.work, seconds)


class Counters:
    """All contenders. They run for the whole benchmark, so that their turns can alternate."""

    def __init__(self, store: str, directory: Path, servers: ExitStack) -> None:
        """`store`: a running store of three members. `servers` ends the rivals, whose data is beside `directory`."""
        kv.start(ONE_MEMBER_STORE, members=1, data_dir=str(directory)).close()
        self._counters: dict[str, Counter] = {NOT_SAVED: ActorCounter(start_actor(subjects.Counter))}
        for number, (label, settings) in enumerate(OURS.items()):
            actor = start_durable(subjects.Counter, f"counter-{number}", {"store": store, **SETTINGS[settings]})
            self._counters[label] = ActorCounter(actor)
        self.versions: Final[list[str]] = []
        for label, module in RIVALS.items():
            directory.with_name(module).mkdir()
            started = import_module(f"{__package__}.{module}").started(directory.with_name(module))
            self._counters[label], versions = servers.enter_context(started)
            self.versions.append(versions)
        self.shape: DurableShape | None = None

    def turn(self, candidate: str, seconds: float) -> dict[str, float]:
        """Returns the calls per second at `shape`. Fails unless each write took effect once."""
        assert self.shape is not None
        counter = self._counters[candidate]
        before, began_s = counter.get(), time.monotonic()
        calls = counter.run(self.shape, seconds)
        took_s = time.monotonic() - began_s
        added = counter.get() - before
        assert added == (calls if self.shape.method == "call" else 0), f"{candidate}: {calls} calls added {added}"
        return {"per_s": calls / took_s}
