"""Benchmarks the store against a plain Ray actor and the installed rivals. The same callers use each in alternation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

from tests.benchmarks.figures import short
from tests.benchmarks.rivals.registry import RIVALS
from tests.benchmarks.shapes.side import PLAIN, STORE
from tests.benchmarks.shapes.table import SHAPES, Load
from tests.benchmarks.shapes.turns import (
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

COMPARED: Final = (
    *("far-16-put", "far-16-get", "far-16-lease-get", "far-16-lock", "near-16-put", "aio-256", "100-kb"),
    *("far-put", "far-lease-get", "near-put", "near-get", "near-lease-get"),
)
"""In the order of a document's table."""
CANDIDATES: Final = (STORE, PLAIN, *(rival.name for rival in RIVALS if rival.module is not None))
RIVALS_SHARE: Final = 0.4
"""The others' turns are shorter: far callers that pause for five seconds leave their relay."""


def run_rivals(shapes: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """Measure all that are installed."""
    results, facts, present = {}, [conditions(size)], []
    with running_side("here", REPOSITORY) as side, until_a_failure(say):
        for rival in (rival for rival in RIVALS if rival.module is not None):
            if rival.is_installed:
                facts.append(side.call("start_rival", rival.name, rival.module))
                present.append(rival)
            else:
                say(f"{rival.name} is left out; to install it: {rival.install}")
        for name in shapes:
            load = SHAPES[name].work
            assert isinstance(load, Load)
            others = [PLAIN, *(rival.name for rival in present if load.coroutines or rival.has_blocking_callers)]
            contenders = {STORE: Contender(side, STORE)} | {
                each: Contender(side, each, RIVALS_SHARE) for each in others
            }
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
        title = f"{SHAPES[name].title}, {'per second' if key == 'per_s' else 'ms'}"
        rows.append({"callers and operation": title, **{each: cells.get(each, "-") for each in candidates}})
    return rows
