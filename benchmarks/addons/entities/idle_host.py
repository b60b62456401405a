"""Measures what entities cost their host while nobody calls them: CPU time, and resident memory.

Both workloads use only what release 2.0.0 has, so that release can be the base.
"""

from __future__ import annotations

import itertools
import time
from typing import Any, Final

import psutil
import ray

from benchmarks.addons.entities.workloads import Session
from benchmarks.shapes.side import Turn, cpu_s
from raft_actors import kv

IDLE_COUNT: Final = 1900
MEMORY_COUNT: Final = 2000
SETTLE_S: Final = 3.0
"""Seconds after the last call by which the threads of a host's pools have ended."""
IDLE_TURN_S: Final = 5.0
"""The period of a host's slowest loop, its report. So each turn includes each loop."""


class _Host:
    """A new collection of counters with one host, which keeps its entities in memory for an hour."""

    def __init__(self, store: str, name: str) -> None:
        cls = kv.durable(store=store)(type("Session", (Session,), {}))
        self.sessions: Any = kv.entities(cls, name, hosts=1, idle_s=3600)
        self.process = psutil.Process(ray.get(self.sessions["probe"].pid.remote()))

    def create(self, count: int) -> None:
        """Sends the first calls of so many entities all at once, and returns when the host is idle again."""
        ray.get([self.sessions[str(number)].call.remote() for number in range(count)])
        time.sleep(SETTLE_S)

    def used_cpu_s(self) -> float:
        return cpu_s({self.process.pid: None})[self.process.pid]


class IdleCpu:
    """The share of one core that a host with `IDLE_COUNT` idle entities uses."""

    def __init__(self, store: str) -> None:
        self._host = _Host(store, "idle-cpu")
        self._host.create(IDLE_COUNT)

    def turn(self, candidate: str, seconds: float) -> Turn:
        before_s = self._host.used_cpu_s()
        time.sleep(IDLE_TURN_S)
        return {"cpu_percent": 100 * (self._host.used_cpu_s() - before_s) / IDLE_TURN_S}

    def close(self) -> None:
        self._host.sessions.stop()


class IdleMemory:
    """The resident memory that each of `MEMORY_COUNT` new entities adds to a new host."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._numbers = itertools.count()

    def turn(self, candidate: str, seconds: float) -> Turn:
        host = _Host(self._store, f"idle-memory-{next(self._numbers)}")
        before_bytes = host.process.memory_info().rss
        host.create(MEMORY_COUNT)
        grown_bytes = host.process.memory_info().rss - before_bytes
        host.sessions.stop()
        return {"resident_kb": grown_bytes / MEMORY_COUNT / 1000}

    def close(self) -> None:
        """Nothing outlasts a turn."""
