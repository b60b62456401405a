"""Benchmarks the store against a plain Ray actor and the installed rivals. The same callers use each in alternation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

from benchmarks.rivals.registry import RIVALS
from benchmarks.shapes.side import PLAIN, STORE
from benchmarks.shapes.table import SHAPES, Load
from benchmarks.shapes.turns import (
    REPOSITORY,
    Contender,
    Results,
    Run,
    Size,
    conditions,
    measure,
    running_side,
    until_a_failure,
)
from tests.support.measuring.figures import short

COMPARED: Final = (
    *("far-16-put", "far-16-get", "far-16-lease-get", "far-16-lock", "near-16-put", "aio-256", "100-kb"),
    *("far-put", "far-lease-get", "near-put", "near-get", "near-lease-get"),
)
"""In the order of a document's table."""
ONLY_OURS: Final = ("first-contact", "aio-1024", "slow-link", "idle", "failover", "start", "restart")
"""The shapes that the same run measures without a rival."""
CANDIDATES: Final = (STORE, PLAIN, *(rival.name for rival in RIVALS if rival.module is not None))
MEASURES: Final = {
    "per_s": "per second",
    "p50_ms": "ms",
    "total_ms": "a task in a new worker: import, `connect` and one `put`, ms",
    "core_percent": "three idle members, % of a core",
    "gap_ms": "from the SIGKILL of the leading peer to the end of the next `put`, ms",
    "start_s": "`start` of a new store, s",
    "restart_s": "a million keys: from `start` after a shutdown to the first `get`, s",
    "member_mb": "a million keys: memory of a member, MB",
}
"""The measures that the tables show, with their labels."""
RIVALS_SHARE: Final = 0.4
"""The others' turns are shorter, which keeps a run within ten minutes."""


def run_rivals(shapes: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """Measure all that are installed."""
    results, facts, present = {}, [conditions(size)], []
    with running_side("here", REPOSITORY, size.cpus) as side, until_a_failure(say):
        for rival in (rival for rival in RIVALS if rival.module is not None):
            if rival.is_installed:
                facts.append(side.call("start_rival", rival.name, rival.module))
                present.append(rival)
            else:
                say(f"{rival.name} is left out; to install it: {rival.install}")
        for name in shapes:
            load = SHAPES[name].work
            contenders = {STORE: Contender(side, STORE)}
            if name in COMPARED and isinstance(load, Load):
                others = [PLAIN, *(rival.name for rival in present if load.coroutines or rival.has_blocking_callers)]
                contenders |= {each: Contender(side, each, RIVALS_SHARE) for each in others}
            results[name] = measure(name, contenders, size, say)
            say(f"{name} is measured")
    return Run(results, ", ".join(facts) + ".")


def rival_rows(
    results: Results, shapes: Sequence[str] = COMPARED, candidates: Sequence[str] = CANDIDATES
) -> list[dict[str, str]]:
    """One row for each of these shapes that was measured: the median of each candidate, as a rate or a latency."""
    rows = []
    for name in (name for name in shapes if name in results):
        key = SHAPES[name].targets[0].measure
        cells = {each: short(median(turn[key] for turn in turns)) for each, turns in results[name].items()}
        title = f"{SHAPES[name].title}, {MEASURES[key]}"
        rows.append({"callers and operation": title, **{each: cells.get(each, "-") for each in candidates}})
    return rows


def own_rows(results: Results) -> list[dict[str, str]]:
    """One row for each measure of the shapes without a rival."""
    return [
        {
            "measure": (f"{SHAPES[name].title}, " if isinstance(SHAPES[name].work, Load) else "") + MEASURES[key],
            STORE: short(median(turn[key] for turn in results[name][STORE])),
        }
        for name in ONLY_OURS
        for key in (target.measure for target in SHAPES[name].targets)
        if name in results and key in MEASURES
    ]
