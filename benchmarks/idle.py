"""Benchmarks the CPU use of an idle store of three members, against the same number of idle Ray actors.

A third set of actors shows Ray's share of the cost: one of them calls two others at the rate of a leader's heartbeats.
"""

from __future__ import annotations

import os
import threading
import time
from typing import Any, Final

import psutil
import ray

from benchmarks.shapes.side import member_kinds
from raft_actors import kv
from raft_actors.config import RaftConfig
from raft_actors.network.actors import IN_NO_GROUP
from raft_actors.peer.actor import CONCURRENCY_GROUPS
from tests.support.measuring.figures import Figure

MEMBERS: Final = 3
SETTLE_S: Final = 5.0
RATIO_MAX: Final = 2.2
MESSAGE: Final = bytes(104)
"""As long as a heartbeat."""


class Threaded:
    """An empty threaded actor, configured like a peer."""

    def pid(self) -> int:
        return os.getpid()

    @ray.method(concurrency_group="raft")
    def heartbeat(self, data: bytes) -> bytes:
        """Answer at once."""
        return data

    def lead(self, others: list[Any]) -> None:
        """Call the others from now on, once in a heartbeat interval."""

        def beat() -> None:
            while True:
                time.sleep(RaftConfig().heartbeat_interval_ms / 1000)
                for other in others:
                    other.heartbeat.remote(MESSAGE).future().add_done_callback(lambda answered: None)

        threading.Thread(target=beat, daemon=True).start()


class Awaited:
    """An empty async actor, like a server."""

    async def pid(self) -> int:
        return os.getpid()


def run_idle(store: kv.Client, seconds: float) -> list[Figure]:
    """Percent of a core for each kind of process, all measured over the same time."""
    kinds = member_kinds(kv.status(store.group))
    threaded, calling, awaited = _actors(Threaded), _actors(Threaded), _actors(Awaited)
    ray.get(calling[0].lead.remote(calling[1:]))
    groups = [[*kinds], *(ray.get([actor.pid.remote() for actor in actors]) for actors in (threaded, calling, awaited))]
    time.sleep(SETTLE_S)
    before_s = _cpu_s(groups)
    time.sleep(seconds)
    percent = {pid: (used_s - before_s[pid]) / seconds * 100 for pid, used_s in _cpu_s(groups).items()}
    by_kind = {kind: sum(percent[pid] for pid in kinds if kinds[pid] == kind) for kind in kinds.values()}
    of_store, of_threaded, of_calling, of_awaited = (sum(percent[pid] for pid in group) for group in groups)
    empty_percent, calling_percent = of_threaded + of_awaited, of_calling + of_awaited
    totals = {
        "all of the store": of_store,
        "six empty actors": empty_percent,
        "six empty actors, one calls two at each heartbeat": calling_percent,
    }
    return [
        *(Figure(name=name, value=value, unit="% of a core") for name, value in {**by_kind, **totals}.items()),
        Figure(name="the store / empty actors", value=of_store / empty_percent, at_most=RATIO_MAX),
        Figure(name="the store / empty actors that call", value=of_store / calling_percent),
    ]


def _actors(kind: type) -> list[Any]:
    """Starts one actor of this class for each member of a store."""
    groups = {"concurrency_groups": CONCURRENCY_GROUPS, "max_concurrency": 3} if kind is Threaded else {}
    made: Any = ray.remote(num_cpus=0, enable_task_events=False, **groups)(kind)
    return [made.options(**IN_NO_GROUP).remote() for _ in range(MEMBERS)]


def _cpu_s(groups: list[list[int]]) -> dict[int, float]:
    """CPU time that each of these processes has taken."""
    times = {pid: psutil.Process(pid).cpu_times() for group in groups for pid in group}
    return {pid: each.user + each.system for pid, each in times.items()}
