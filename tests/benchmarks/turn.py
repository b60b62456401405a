"""One turn of `make bench-against`: what puts cost, in a process whose store may be that of another commit.

Here:   a program that is run by its path, and prints its measures as one line of JSON; `cpu_s`, `awaited`,
        `put_loop`.
Never:  comparing (against.py); anything of the store but `kv.start`, `submit_put`, `get` and `kv.shutdown`, which every
        commit has, and `Client.aio` where it is there; modules beside this one, which another commit may lack.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from functools import partial
from statistics import median
from typing import Any, Final

import psutil
import ray

from raft_actors import kv

VALUE: Final = "x" * 100
KEYS: Final = 1_000
TIMEOUT_S: Final = 30.0
WARM_UP_S: Final = 0.5
OUTSTANDING: Final = (1, 256, 1024)
"""Puts that one thread keeps under way, as futures."""
CALLERS: Final = 256
"""Coroutines that await one put after the other."""
OBJECT_STORE_BYTES: Final = 100_000_000
RAY_CPUS: Final = 2


def main(data_dir: str, seconds: float) -> dict[str, dict[str, float]]:
    """Puts per second, median latency in ms and CPU time in us, by puts under way; and the latency of a single get."""
    start_ray()
    try:
        with kv.start("bench", data_dir=data_dir) as store:
            loads: dict[str, Callable[[float], list[float]]] = {
                str(depth): partial(_outstanding, store, depth) for depth in OUTSTANDING
            }
            loads[f"{CALLERS} awaited"] = lambda seconds: asyncio.run(put_loop(store, CALLERS, seconds))
            measured = {}
            for name, load in loads.items():
                load(WARM_UP_S)
                measured[name] = _measured(partial(load, seconds))
            _gets(store, WARM_UP_S)
            measured["1 get"] = {"p50_ms": median(_gets(store, seconds)) * 1000}
        kv.shutdown("bench")
        return measured
    finally:
        ray.shutdown()


def start_ray() -> None:
    """A Ray of this process's own, as small as the bench permits."""
    ray.init(
        address="local",
        num_cpus=RAY_CPUS,
        include_dashboard=False,
        object_store_memory=OBJECT_STORE_BYTES,
        log_to_driver=False,
        logging_level=logging.ERROR,
    )


def awaited(store: Any, operation: str, *arguments: Any) -> Awaitable[Any]:
    """`put` or `get` for a coroutine: by `Client.aio`, or with a commit that has none by a future of the client."""
    if hasattr(store, "aio"):
        return getattr(store.aio, operation)(*arguments, timeout_s=TIMEOUT_S)  # type: ignore[no-any-return]
    return asyncio.wrap_future(getattr(store, f"submit_{operation}")(*arguments, timeout_s=TIMEOUT_S))


def cpu_s() -> dict[int, float]:
    """CPU time that this process and all that it started have taken, by process: Ray's and the members', too."""
    me = psutil.Process()
    used: dict[int, float] = {}
    for process in (me, *me.children(recursive=True)):
        try:
            times = process.cpu_times()
        except psutil.NoSuchProcess:
            continue
        used[process.pid] = times.user + times.system
    return used


def _measured(work: Callable[[], list[float]]) -> dict[str, float]:
    before, began_s = cpu_s(), time.perf_counter()
    latencies_s = work()
    took_s, after = time.perf_counter() - began_s, cpu_s()
    used_s = {pid: total_s - before.get(pid, 0.0) for pid, total_s in after.items()}
    return {
        "puts_per_s": len(latencies_s) / took_s,
        "p50_ms": median(latencies_s) * 1000,
        "cpu_us_per_put": sum(used_s.values()) / len(latencies_s) * 1e6,
        "driver_cpu_us_per_put": used_s[os.getpid()] / len(latencies_s) * 1e6,
    }


def _outstanding(store: Any, depth: int, seconds: float) -> list[float]:
    """A closed loop of so many puts at a time; how long each took, in seconds."""
    under_way: deque[tuple[float, Future[int]]] = deque()
    latencies_s: list[float] = []
    until_s, number = time.perf_counter() + seconds, 0
    while under_way or time.perf_counter() < until_s:
        while len(under_way) < depth and time.perf_counter() < until_s:
            number += 1
            began_s = time.perf_counter()
            under_way.append((began_s, store.submit_put(f"bench/{number % KEYS}", VALUE, timeout_s=TIMEOUT_S)))
        if under_way:
            began_s, put = under_way.popleft()
            put.result()
            latencies_s.append(time.perf_counter() - began_s)
    return latencies_s


def _gets(store: Any, seconds: float) -> list[float]:
    """One linearizable get after the other; how long each took, in seconds."""
    latencies_s: list[float] = []
    until_s = time.perf_counter() + seconds
    while (began_s := time.perf_counter()) < until_s:
        store.get(f"bench/{len(latencies_s) % KEYS}", timeout_s=TIMEOUT_S)
        latencies_s.append(time.perf_counter() - began_s)
    return latencies_s


async def put_loop(store: Any, callers: int, seconds: float, value: str = VALUE, keys: int = KEYS) -> list[float]:
    """So many coroutines, each with one put at a time; how long each put took, in seconds."""
    latencies_s: list[float] = []
    until_s = time.perf_counter() + seconds

    async def call(caller: int) -> None:
        number = caller
        while (began_s := time.perf_counter()) < until_s:
            await awaited(store, "put", f"bench/{number % keys}", value)
            latencies_s.append(time.perf_counter() - began_s)
            number += callers

    await asyncio.gather(*map(call, range(callers)))
    return latencies_s


if __name__ == "__main__":
    sys.stdout.write(json.dumps(main(sys.argv[1], float(sys.argv[2]))) + "\n")
