"""`Candidate`, the interface of a system under benchmark, and its implementations for the store and a plain actor."""

from __future__ import annotations

import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeAlias

import ray

from benchmarks.shapes.table import Operation

TIMEOUT_S: Final = 60.0

Call: TypeAlias = Callable[[str, str], object]
"""One operation with a key and a value."""
AsyncCall: TypeAlias = Callable[[str, str], Awaitable[object]]


class Candidate(Protocol):
    """A running system. The object is hashable, and is pickled to each caller."""

    def blocking(self, operation: Operation) -> Call:
        """Connects, and returns a function that performs this operation."""

    def awaited_put(self) -> AbstractAsyncContextManager[AsyncCall]:
        """Connect for one turn, for puts on the running event loop."""


def as_task(call: Call) -> Call:
    """Returns a function that makes the call in a Ray task, and waits for it."""

    @ray.remote(num_cpus=0)
    def task(key: str, value: str) -> None:
        call(key, value)

    return lambda key, value: ray.get(task.remote(key, value))


def by_put_and_get(operation: Operation, put: Call, get: Call) -> Call:
    """The operation of a candidate that has only these two. A lock and its release are two writes at best."""
    if operation == "lock":
        return lambda key, value: (put(key, value), put(key, value))
    return put if operation == "put" else get


@dataclass(frozen=True, slots=True)
class Store:
    """The store of this name."""

    name: str

    def blocking(self, operation: Operation) -> Call:
        if operation == "task":
            return as_task(self._put_once)
        store = self._connect()

        def lock(key: str, value: str) -> None:
            with store.lock(f"of {os.getpid()}", timeout_s=TIMEOUT_S):
                pass

        def queue(key: str, value: str) -> None:
            jobs.put(value)
            with jobs.claim(timeout_s=TIMEOUT_S):
                pass

        own_key, is_put = f"of/{os.getpid()}", itertools.cycle((False, True))
        jobs = store.queue("jobs")
        calls: dict[Operation, Call] = {
            "put": store.put,
            "get": lambda key, _: store.get(key),
            "lease get": lambda key, _: store.get(key, consistency="lease"),
            "lock": lock,
            "mixed": lambda key, value: store.put(key, value) if next(is_put) else store.get(key),
            "transact": lambda *_: store.transact(lambda t: t.put(own_key, t.get(own_key, 0) + 1)),
            "queue": queue,
        }
        return calls[operation]

    @asynccontextmanager
    async def awaited_put(self) -> AsyncIterator[AsyncCall]:
        yield self._connect().aio.put

    def _put_once(self, key: str, value: str) -> None:
        with self._connect() as store:
            store.put(key, value)

    def _connect(self) -> Any:
        from raft_actors import kv  # not before: a first contact measures this import

        return kv.connect(self.name, connect_timeout_s=TIMEOUT_S, timeout_s=TIMEOUT_S)


class PlainDict:
    """The baseline without a store: a dict in an actor."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}

    def put(self, key: str, value: str) -> None:
        """Set one key."""
        self._values[key] = value

    def get(self, key: str) -> str | None:
        return self._values.get(key)


@dataclass(frozen=True, slots=True)
class PlainActor:
    """An actor of `PlainDict`."""

    handle: Any

    def blocking(self, operation: Operation) -> Call:
        return by_put_and_get(
            operation,
            lambda key, value: ray.get(self.handle.put.remote(key, value)),
            lambda key, _: ray.get(self.handle.get.remote(key)),
        )

    @asynccontextmanager
    async def awaited_put(self) -> AsyncIterator[AsyncCall]:
        yield self.handle.put.remote
