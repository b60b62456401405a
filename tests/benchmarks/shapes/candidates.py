"""What callers call: the store, and a plain Ray actor. A candidate is sent to each caller, which connects to it."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeAlias

import ray

from tests.benchmarks.shapes.table import Operation

TIMEOUT_S: Final = 60.0

Call: TypeAlias = Callable[[str, str], object]
"""One operation with a key and a value."""
AsyncCall: TypeAlias = Callable[[str, str], Awaitable[object]]


class Candidate(Protocol):
    """Something that is running. It is hashable and picklable."""

    def blocking(self, operation: Operation) -> Call:
        """Connect, for this operation."""

    async def awaited_put(self) -> AsyncCall:
        """Connect, for puts on the running event loop."""


@dataclass(frozen=True, slots=True)
class Store:
    """The store of this name."""

    name: str

    def blocking(self, operation: Operation) -> Call:
        store = self._connect()

        def lock(key: str, value: str) -> None:
            with store.lock(f"of {os.getpid()}", timeout_s=TIMEOUT_S):
                pass

        calls: dict[Operation, Call] = {
            "put": store.put,
            "get": lambda key, _: store.get(key),
            "lease get": lambda key, _: store.get(key, consistency="lease"),
            "lock": lock,
        }
        return calls[operation]

    async def awaited_put(self) -> AsyncCall:
        put: AsyncCall = self._connect().aio.put
        return put

    def _connect(self) -> Any:
        from raft_actors import kv  # not before: a first contact measures this import

        return kv.connect(self.name, connect_timeout_s=TIMEOUT_S, timeout_s=TIMEOUT_S)


class PlainDict:
    """What a Ray application has without a store: fast, and gone with its process."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}

    def put(self, key: str, value: str) -> None:
        """Set one key."""
        self._values[key] = value

    def get(self, key: str) -> str | None:
        """Its value."""
        return self._values.get(key)


@dataclass(frozen=True, slots=True)
class PlainActor:
    """An actor of `PlainDict`. A lock is two calls, as with any actor that hands out locks."""

    handle: Any

    def blocking(self, operation: Operation) -> Call:
        def put(key: str, value: str) -> object:
            return ray.get(self.handle.put.remote(key, value))

        if operation == "lock":
            return lambda key, value: (put(key, value), put(key, value))
        return put if operation == "put" else lambda key, _: ray.get(self.handle.get.remote(key))

    async def awaited_put(self) -> AsyncCall:
        put: AsyncCall = self.handle.put.remote
        return put
