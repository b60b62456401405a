"""One turn of one rival: it is started, measured under each load, and ended.

Here:   `python -m tests.benchmarks.rivals.turn`, which prints what it measured as one line of JSON.
Never:  other rivals (rounds.py): each turn has a process of its own, so that one's threads and event loop, and what
        they cost, are gone when the next begins.
"""

from __future__ import annotations

import asyncio
import json
import math
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any, Final, Literal, TypeAlias

from tests.benchmarks.rivals.interface import Operations, Rival
from tests.benchmarks.rivals.registry import RIVALS
from tests.benchmarks.turn import cpu_s

KEYS: Final = 1000
FILLERS: Final = 64
"""Callers that write all keys before anything is measured."""
WARM_UP_S: Final = 0.3
READS_FOR_A_WRITE: Final = 19
"""In a mixed load."""

What: TypeAlias = Literal["put", "get", "95 % get"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """So many callers, each of which makes one call after the other."""

    what: What
    callers: int
    value_bytes: int = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """What one load came to."""

    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    """CPU time of all processes for one operation."""


def main(name: str, directory: Path, seconds: float, loads: Sequence[Load]) -> dict[str, Any]:
    """The versions, and what was measured under each load."""
    rival = next(rival for rival in RIVALS if rival.name == name)
    return asyncio.run(_turn(rival, directory, seconds, loads))


async def _turn(rival: Rival, directory: Path, seconds: float, loads: Sequence[Load]) -> dict[str, Any]:
    closed_loop = _threads if rival.blocks else _coroutines
    measured, filled_bytes = [], None
    async with import_module(f"tests.benchmarks.rivals.{rival.module}").operations(directory) as operations:
        for load in loads:
            if load.value_bytes != filled_bytes:
                filled_bytes = load.value_bytes
                await closed_loop(
                    partial(_call, operations, Load(what="put", callers=FILLERS, value_bytes=filled_bytes)),
                    FILLERS,
                    calls=KEYS,
                )
            call = partial(_call, operations, load)
            await closed_loop(call, load.callers, seconds=WARM_UP_S)
            before_s, began_s = cpu_s(), time.perf_counter()
            latencies_s = await closed_loop(call, load.callers, seconds=seconds)
            took_s, after_s = time.perf_counter() - began_s, cpu_s()
            used_s = sum(total_s - before_s.get(pid, 0.0) for pid, total_s in after_s.items())
            measured.append(asdict(summary(latencies_s, took_s, used_s)))
    return {"versions": operations.versions, "measured": measured}


def summary(latencies_s: Sequence[float], took_s: float, used_s: float) -> Measured:
    """Of calls that took so long each and `took_s` together, and used `used_s` of CPU time."""
    in_order = sorted(latencies_s)
    return Measured(
        per_s=len(in_order) / took_s,
        p50_ms=median(in_order) * 1000,
        p99_ms=in_order[math.ceil(len(in_order) * 0.99) - 1] * 1000,
        cpu_us=used_s / len(in_order) * 1e6,
    )


def _call(operations: Operations, load: Load, number: int) -> Any:
    key = f"bench/{number % KEYS}"
    if load.what == "get" or (load.what == "95 % get" and number % (READS_FOR_A_WRITE + 1)):
        return operations.get(key)
    return operations.put(key, "x" * load.value_bytes)


async def _coroutines(
    call: Callable[[int], Awaitable[Any]], callers: int, *, seconds: float = math.inf, calls: float = math.inf
) -> list[float]:
    """How long each call took, in seconds. It ends after so many seconds, or calls."""
    latencies_s: list[float] = []
    until_s = time.perf_counter() + seconds

    async def work(number: int) -> None:
        while (began_s := time.perf_counter()) < until_s and number < calls:
            await call(number)
            latencies_s.append(time.perf_counter() - began_s)
            number += callers

    await asyncio.gather(*map(work, range(callers)))
    return latencies_s


async def _threads(
    call: Callable[[int], Any], callers: int, *, seconds: float = math.inf, calls: float = math.inf
) -> list[float]:
    """The same with calls that block."""
    latencies_s: list[float] = []
    until_s = time.perf_counter() + seconds

    def work(number: int) -> None:
        while (began_s := time.perf_counter()) < until_s and number < calls:
            call(number)
            latencies_s.append(time.perf_counter() - began_s)
            number += callers

    with ThreadPoolExecutor(callers) as threads:
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(loop.run_in_executor(threads, work, number) for number in range(callers)))
    return latencies_s


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell lets jobs behind an `&` ignore it
    asked = [Load(**load) for load in json.loads(sys.argv[4])]
    sys.stdout.write(json.dumps(main(sys.argv[1], Path(sys.argv[2]), float(sys.argv[3]), asked)) + "\n")
