"""The actors of one side of the benchmark, and the measurement of one turn. Runs in the side's process."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any, Final
from unittest import mock

import ray

from benchmarks.addons.durable.subjects import Checkpoints
from benchmarks.addons.durable.table import (
    ENTITY,
    ONE_MEMBER,
    ONE_MEMBER_STORE,
    SENT_AT_ONCE,
    SETTINGS,
    WRITE_BEHIND,
    DurableShape,
    Work,
)
from raft_actors import kv
from raft_actors.kv.protocol import commands
from raft_actors.kv.testing import memory_store

DURABLE: Final = "durable"
EVERY_CALL: Final = "checkpoint after each call"
EVERY_SECOND: Final = "checkpoint each second"
CHECKPOINT_METHODS: Final = {EVERY_CALL: "call_and_save", EVERY_SECOND: "call_and_save_if_due"}
KEY: Final = "subject"
RESTARTS_MAX: Final = 4
"""After so many restarts in a row, an actor pauses on purpose, as in a crash loop. So a new actor takes the state."""
COUNTED_CALLS: Final = 4_500
"""Enough for two compactions of a chain of diffs to be part of the mean."""
COUNTED_BYTES: Final = 30_000_000
"""The count of bytes also ends after this many."""


class SubjectActors:
    """The durable and the plain actor of the present shape. Each starts at its first turn."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._shape: DurableShape | None = None
        self._durable: Any = None
        self._plain: Any = None
        self._restarts = 0
        self._state = ExitStack()
        """Ends the durable actor and deletes its state, or stops the entity's host."""

    def prepare(self, shape: DurableShape) -> None:
        """Ends the actors that the shape cannot use, because idle actors take CPU time too."""
        last, self._shape = self._shape, shape
        if last is not None and (last.subject, last.settings) != (shape.subject, shape.settings):
            self._end_durable()
        if last is not None and last.subject != shape.subject and self._plain is not None:
            ray.kill(self._plain)
            self._plain = None

    def turn(self, candidate: str, seconds: float) -> dict[str, float]:
        """Returns the calls, or the events, per second."""
        shape = self._shape
        assert shape is not None
        if shape.work == "bytes":
            return {"bytes": _bytes_per_call(shape)}
        if shape.work == "first commit":
            return {"per_s": 1 / self._first_commit_s(shape)}
        actor = self._durable_actor(shape) if candidate == DURABLE else self._plain_actor(shape)
        if shape.work == "restart":
            return {"per_s": 1 / self._restart_s(shape)}
        if candidate == EVERY_SECOND:  # the pause since the last turn must not decide whether this turn saves
            ray.get(actor.make_checkpoint_due.remote())
        method = getattr(actor, CHECKPOINT_METHODS.get(candidate, shape.method))
        is_behind = (candidate, shape.settings) == (DURABLE, WRITE_BEHIND)
        with kv.committed(actor) if is_behind else nullcontext():  # the last commit must not slow the next turn
            began_s = time.monotonic()
            count = call_actor(method, shape.work, seconds)
            ended_s = time.monotonic()
        if shape.work == "at once":  # in a steady stream of calls, no caller waits for a last commit
            ended_s = time.monotonic()
        return {"per_s": count / (ended_s - began_s)}

    def _plain_actor(self, shape: DurableShape) -> Any:
        if self._plain is None:
            self._plain = start_actor(type(shape.subject.__name__, (shape.subject, Checkpoints), {}))
            ray.get(self._plain.fill.remote(dict))
        return self._plain

    def _durable_actor(self, shape: DurableShape) -> Any:
        if self._durable is None and shape.settings == ENTITY:
            collection = kv.entities(_durable_class(shape.subject, store=self._store), KEY, hosts=1)
            self._state.callback(collection.stop)
            self._durable = collection["only"]
        elif self._durable is None:
            self._first_commit_s(shape)
        return self._durable

    def _first_commit_s(self, shape: DurableShape) -> float:
        """Starts a new durable actor, and returns the time of the call that fills its state."""
        self._end_durable()
        if shape.settings == ONE_MEMBER:
            kv.start(ONE_MEMBER_STORE, members=1, data_dir=str(Path("data").resolve())).close()
            self._state.callback(kv.shutdown, ONE_MEMBER_STORE, delete_data=True)
        else:
            store = self._state.enter_context(kv.connect(self._store, timeout_s=60))
            self._state.callback(kv.delete_durable, store, KEY)
        self._start_durable(shape)
        self._state.callback(lambda: ray.kill(self._durable))  # a restart may have replaced the first actor
        began_s = time.monotonic()
        ray.get(self._durable.fill.remote(kv.Table))
        return time.monotonic() - began_s

    def _restart_s(self, shape: DurableShape) -> float:
        """Returns the time from a SIGKILL to the answer of the next write."""
        if self._restarts == RESTARTS_MAX:
            ray.kill(self._durable)
            self._start_durable(shape)
        self._restarts += 1
        os.kill(pid := ray.get(self._durable.pid.remote()), signal.SIGKILL)
        began_s = time.monotonic()
        ray.get(self._durable.call.remote())
        restart_s = time.monotonic() - began_s
        assert ray.get(self._durable.pid.remote()) != pid
        return restart_s

    def _start_durable(self, shape: DurableShape) -> None:
        self._durable = start_durable(shape.subject, KEY, {"store": self._store, **SETTINGS[shape.settings]})
        self._restarts = 0
        ray.get(self._durable.get.remote())

    def _end_durable(self) -> None:
        self._state.close()
        self._durable = None


def _bytes_per_call(shape: DurableShape) -> float:
    """Returns the mean size of the commits that a call sends. A store in memory makes many calls affordable."""
    encode, total_bytes, calls = commands.encode_commit, 0, 0

    def counting(*arguments: Any, **options: Any) -> bytes:
        nonlocal total_bytes
        data = encode(*arguments, **options)
        total_bytes += len(data)
        return data

    with memory_store("bytes"):
        subject = _durable_class(shape.subject, store="bytes", key=KEY)()
        subject.fill(kv.Table)
        with mock.patch.object(commands, "encode_commit", counting):
            while calls < COUNTED_CALLS and total_bytes < COUNTED_BYTES:
                subject.call()
                calls += 1
    assert total_bytes, "commits no longer pass through `encode_commit`"
    return total_bytes / calls


def start_durable(subject: type, key: str, settings: Mapping[str, object]) -> Any:
    """`settings`: the store's name, and one entry of `SETTINGS`."""
    arguments = dict(settings)
    max_concurrency = arguments.pop("max_concurrency", None)
    return start_actor(_durable_class(subject, key=key, **arguments), max_concurrency=max_concurrency)


def _durable_class(subject: type, **arguments: Any) -> Any:
    return kv.durable(**arguments)(type(subject.__name__, (subject,), {}))


def start_actor(cls: type, *arguments: object, **options: Any) -> Any:
    """Starts an actor that Ray restarts without limit."""
    return ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1)(cls).options(**options).remote(*arguments)


def call_actor(method: Any, work: Work, seconds: float) -> int:
    """Calls an actor's method for so long, and returns the number of calls."""
    if isinstance(work, int):
        return repeat(lambda: ray.get(method.remote()), work, seconds)
    return SENT_AT_ONCE * repeat(lambda: ray.get([method.remote() for _ in range(SENT_AT_ONCE)]), 1, seconds)


def repeat(step: Callable[[], object], threads: int, seconds: float) -> int:
    """Repeats the step in each thread, at least once. Returns how often the step ran in all."""
    until_s = time.monotonic() + seconds

    def caller(_: int) -> int:
        count = 0
        while not count or time.monotonic() < until_s:
            step()
            count += 1
        return count

    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(caller, range(threads)))
