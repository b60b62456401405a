"""Where the CPU time of a put goes: how much of it each process takes, and how that changes with the callers.

Here:   `run_processes`, `draw`.
Never:  steps within a process (micro.py); other commits (against.py).
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from matplotlib.figure import Figure

from raft_actors import kv
from tests.benchmarks.turn import WARM_UP_S, cpu_s, put_loop

CALLERS: Final = (1, 16, 64, 256, 1024)
COLUMNS: Final = ("process", *map(str, CALLERS))
DRIVER: Final = "the caller's: client, encoding, Ray's driver"
RAY: Final = "Ray's own"
TOTAL: Final = "all"
TOTAL_LINE: Final[Mapping[str, Any]] = {"color": "black", "linewidth": 2.5}
SIZE_INCHES: Final = (9, 5)
DOTS_PER_INCH: Final = 120


def run_processes(store: kv.Client, seconds: float) -> list[dict[str, Any]]:
    """Microseconds of CPU for a put, one row for each kind of process, one column for each number of callers."""
    kinds = kinds_of(kv.status(store.group))
    by_callers = []
    for callers in CALLERS:
        asyncio.run(put_loop(store, callers, WARM_UP_S))
        before_s = cpu_s()
        puts = len(asyncio.run(put_loop(store, callers, seconds)))
        by_callers.append(shares_us(kinds, before_s, cpu_s(), puts))
    names = [*dict.fromkeys(kinds.values()), RAY, TOTAL]
    return [
        {"process": name, **{str(callers): round(of[name]) for callers, of in zip(CALLERS, by_callers, strict=True)}}
        for name in names
    ]


def draw(rows: Sequence[Mapping[str, Any]], path: Path) -> None:
    """The same as a picture: one line for each kind of process, both scales logarithmic."""
    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    for row in rows:
        cost_us = [row[str(callers)] for callers in CALLERS]
        is_total = row["process"] == TOTAL
        axes.plot(CALLERS, cost_us, marker="o", label=row["process"], **TOTAL_LINE if is_total else {})
    axes.set(xscale="log", yscale="log", xlabel="callers at a time", title="CPU time of one put, µs")
    axes.set_xticks(CALLERS, list(map(str, CALLERS)), minor=False)
    axes.set_xticks([], minor=True)
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.grid(axis="y", alpha=0.4)
    axes.legend(frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=DOTS_PER_INCH)


def kinds_of(status: kv.Status) -> dict[int, str]:
    """What each process is, by its pid. All others are Ray's own."""
    kinds = {os.getpid(): DRIVER}
    for member in sorted(status.members, key=lambda member: member.id != status.leader):
        whose = "the leader's" if member.id == status.leader else "the followers'"
        for pid, what in ((member.server_pid, "server"), (member.pid, "peer")):
            if pid is not None:
                kinds[pid] = f"{whose} {what}{'' if member.id == status.leader else 's'}"
    return kinds


def shares_us(
    kinds: Mapping[int, str], before_s: Mapping[int, float], after_s: Mapping[int, float], puts: int
) -> dict[str, float]:
    """Microseconds for each put by kind of process, and of all."""
    shares: defaultdict[str, float] = defaultdict(float)
    for pid, total_s in after_s.items():
        used_us = (total_s - before_s.get(pid, 0.0)) * 1e6 / puts
        shares[kinds.get(pid, RAY)] += used_us
        shares[TOTAL] += used_us
    return shares
