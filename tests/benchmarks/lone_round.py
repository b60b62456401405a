"""Benchmarks the CPU time and the thread wake-ups that one put of a single caller costs each peer and server."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from raft_actors import kv
from tests.benchmarks.figures import Figure
from tests.benchmarks.shapes.side import member_kinds

PUTS: Final = 1000


def run_lone_round(store: kv.Client) -> list[Figure]:
    kinds = member_kinds(kv.status(store.group))
    for _ in range(PUTS // 10):
        store.put("key", "warms up")
    before = _scheduler_counts(kinds)
    for _ in range(PUTS):
        store.put("key", "x" * 100)
    used = _scheduler_counts(kinds) - before
    return [Figure(name=kind, value=count / PUTS, unit=unit) for (unit, kind), count in sorted(used.items())]


def _scheduler_counts(kinds: Mapping[int, str]) -> Counter[tuple[str, str]]:
    """The kernel's totals so far, by unit and kind of process."""
    counts = Counter[tuple[str, str]]()
    for pid, kind in kinds.items():
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # the thread has ended
                cpu_ns, _, runs = map(int, (thread / "schedstat").read_text().split())
                counts.update({("µs of CPU time", kind): cpu_ns // 1000, ("wake-ups", kind): runs})
    return counts
