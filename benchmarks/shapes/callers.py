"""The benchmark's callers: Ray actors that call a candidate in a closed loop, and a task that times its first put."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.shapes.candidates import TIMEOUT_S, AsyncCall, Call, Candidate
from benchmarks.shapes.table import Load, Operation

KEYS: Final = 1000
CONNECTING_S: Final = 0.15
"""Coroutines call for this long before a turn, so that all their connections are open."""


def key_of(number: int) -> str:
    """The key of the call with this number."""
    return f"bench/{number % KEYS}"


class Caller:
    """One process of a Ray program. It calls one candidate at a time, and keeps its blocking clients."""

    def __init__(self, number: int) -> None:
        self._first = number * 61
        self._loop = asyncio.new_event_loop()
        self._blocking: dict[tuple[Candidate, Operation], Call] = {}
        self._turn = AsyncExitStack()
        self._run: Callable[[float], list[float]] | None = None

    def begin_turn(self, candidate: Candidate, load: Load) -> int:
        """Get ready to `run`. Returns this process's pid."""
        value = "x" * load.value_bytes
        if load.coroutines:
            put = self._loop.run_until_complete(self._turn.enter_async_context(candidate.awaited_put()))
            self._run = lambda until_s: self._loop.run_until_complete(
                awaited_loop(put, load.coroutines, value, until_s, is_one_key=load.is_one_key)
            )
            self._run(time.monotonic() + CONNECTING_S)
        else:
            if (candidate, load.operation) not in self._blocking:
                self._blocking[candidate, load.operation] = candidate.blocking(load.operation)
            self._run = partial(
                blocking_loop, self._blocking[candidate, load.operation], self._first, value, pause_s=load.pause_s
            )
        return os.getpid()

    def run(self, from_s: float, until_s: float) -> tuple[list[float], float]:
        """Call between these monotonic times. Returns the seconds of each call, and when the last ended."""
        assert self._run is not None
        time.sleep(max(0.0, from_s - time.monotonic()))
        return self._run(until_s), time.monotonic()

    def close_clients(self) -> None:
        """Make the next turn connect to the store anew."""
        from raft_actors.client import shared_client  # not before: a first contact measures this import

        self._blocking.clear()
        shared_client.close_all()

    def end_turn(self) -> None:
        """Close what the coroutines used."""
        self._loop.run_until_complete(self._turn.aclose())


def blocking_loop(call: Call, first: int, value: str, until_s: float, pause_s: float = 0) -> list[float]:
    """One call after the other, at least one. Returns the seconds of each."""
    latencies_s: list[float] = []
    while (began_s := time.monotonic()) < until_s or not latencies_s:
        call(key_of(first + len(latencies_s)), value)
        latencies_s.append(time.monotonic() - began_s)
        if pause_s:
            time.sleep(pause_s)
    return latencies_s


async def awaited_loop(
    call: AsyncCall, coroutines: int, value: str, until_s: float, *, is_one_key: bool = False
) -> list[float]:
    """Like `blocking_loop`, in several coroutines."""
    latencies_s: list[float] = []

    async def work(number: int) -> None:
        while (began_s := time.monotonic()) < until_s or not latencies_s:
            await call(key_of(0 if is_one_key else number), value)
            latencies_s.append(time.monotonic() - began_s)
            number += coroutines

    await asyncio.gather(*map(work, range(coroutines)))
    return latencies_s


def first_contact(name: str) -> dict[str, float] | None:
    """Milliseconds of what a task does before its first put returns; None in a worker that has seen the package."""
    if "raft_actors" in sys.modules:
        return None
    began_s = time.monotonic()
    from raft_actors import kv

    connect = kv.connect
    imported_s = time.monotonic()
    store = connect(name, connect_timeout_s=TIMEOUT_S, timeout_s=TIMEOUT_S)
    connected_s = time.monotonic()
    store.put(key_of(0), "x" * 100)
    done_s = time.monotonic()
    return {
        "total_ms": (done_s - began_s) * 1000,
        "import_ms": (imported_s - began_s) * 1000,
        "connect_ms": (connected_s - imported_s) * 1000,
        "put_ms": (done_s - connected_s) * 1000,
    }
