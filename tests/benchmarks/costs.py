"""How the cost of a put grows with members, with keys that are there, and with the size of the value.

Here:   `run_costs`, `draw`.
Never:  callers and single processes (processes.py).

One of the three grows at a time. The others stay as they are in a small store: 3 members, 1,000 keys, 100 bytes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any, Final

from matplotlib.figure import Figure

from raft_actors import kv
from tests.benchmarks.stores import fresh_store
from tests.benchmarks.turn import WARM_UP_S, cpu_s, put_loop

CALLERS: Final = (1, 256)
COLUMNS: Final = ("grows", "size", "p50_ms_1", "cpu_us_1", "puts_per_s_256", "cpu_us_256")
LOAD_KEYS: Final = 5_000
"""Keys in one put_many while a store is filled."""
SIZE_INCHES: Final = (11, 4)
DOTS_PER_INCH: Final = 120


@dataclass(frozen=True, slots=True, kw_only=True)
class _Store:
    members: int = 3
    keys: int = 1_000
    value_bytes: int = 100


GROWING: Final[Mapping[str, Sequence[int]]] = {
    "members": (1, 3, 5),
    "keys": (1_000, 30_000, 1_000_000),
    "value_bytes": (100, 10_000, 100_000),
}


def run_costs(seconds: float, progress: Callable[[str], None]) -> list[dict[str, Any]]:
    """One row for each size: median latency in ms, puts a second, CPU microseconds of a put over all processes."""
    rows = []
    for grows, sizes in GROWING.items():
        for size in sizes:
            progress(f"{grows} = {size:,}")
            rows.append({"grows": grows, "size": size, **_measure(replace(_Store(), **{grows: size}), seconds)})
    return rows


def _measure(wanted: _Store, seconds: float) -> dict[str, float]:
    measured = {}
    value = "x" * wanted.value_bytes
    with fresh_store("costs", members=wanted.members) as store:
        _fill(store, wanted.keys)
        for callers in CALLERS:
            asyncio.run(put_loop(store, callers, WARM_UP_S, value, wanted.keys))
            before_s, began_s = cpu_s(), time.perf_counter()
            latencies_s = asyncio.run(put_loop(store, callers, seconds, value, wanted.keys))
            took_s, after_s = time.perf_counter() - began_s, cpu_s()
            used_s = sum(total_s - before_s.get(pid, 0.0) for pid, total_s in after_s.items())
            measured[f"p50_ms_{callers}"] = round(median(latencies_s) * 1000, 2)
            measured[f"puts_per_s_{callers}"] = round(len(latencies_s) / took_s)
            measured[f"cpu_us_{callers}"] = round(used_s / len(latencies_s) * 1e6)
    return measured


def _fill(store: kv.Client, keys: int) -> None:
    """With the keys that `put_loop` writes."""
    for first in range(0, keys, LOAD_KEYS):
        numbers = range(first, min(first + LOAD_KEYS, keys))
        store.put_many({f"bench/{number}": "x" * 100 for number in numbers}, timeout_s=60)


def draw(rows: Sequence[Mapping[str, Any]], path: Path) -> None:
    """CPU time of a put as three pictures beside one another, all scales logarithmic."""
    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    titles = {"members": "members", "keys": "keys in the store", "value_bytes": "bytes of the value"}
    for axes, (grows, title) in zip(figure.subplots(1, len(titles), sharey=True), titles.items(), strict=True):
        grown = [row for row in rows if row["grows"] == grows]
        sizes = [row["size"] for row in grown]
        for callers in CALLERS:
            label = "one caller" if callers == 1 else f"{callers} callers"
            axes.plot(sizes, [row[f"cpu_us_{callers}"] for row in grown], marker="o", label=label)
        axes.set(xscale="log", yscale="log", xlabel=title)
        axes.set_xticks(sizes, [f"{size:,}" for size in sizes], minor=False)
        axes.set_xticks([], minor=True)
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.grid(axis="y", alpha=0.4)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("CPU time of one put over all processes, µs")
    figure.axes[0].legend(frameon=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=DOTS_PER_INCH)
