"""Alternates the turns of a durable counter and of its rivals, and makes a table of the results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

from benchmarks.addons.durable.comparison import SHORT_TURN, WARM_UP_S, rate, ratios
from benchmarks.addons.durable.rivals.counters import OURS, RIVALS
from benchmarks.addons.durable.table import DURABLE_SHAPES, NOT_SAVED, SENT_AT_ONCE
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import (
    REPOSITORY,
    Contender,
    Results,
    Run,
    Size,
    alternate,
    conditions,
    running_side,
    until_a_failure,
)
from tests.support.measuring.figures import short

COUNTER_SHAPES: Final = {
    "count": "1 writer",
    "count-200": f"{SENT_AT_ONCE} writes at once",
    "count-16": "16 writers",
    "get": "1 reader",
}
"""The shapes of table.py that are compared, each with its column's head."""
CONTENDERS: Final = (*OURS, *RIVALS, NOT_SAVED)
"""The ratios refer to the first."""


def run_counters(shapes: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """Measures all contenders."""
    results, facts = {}, [conditions(size)]
    with running_side("here", REPOSITORY, size.cpus) as side, until_a_failure(say):
        facts += side.call("start_counters")
        say("the rivals have started")
        contenders = {label: Contender(side, label, SHORT_TURN) for label in CONTENDERS}
        for number, name in enumerate(shapes, start=1):
            side.call("prepare_counters", DURABLE_SHAPES[name])
            for contender in contenders.values():
                contender.turn(WARM_UP_S)
            results[name] = alternate(contenders, size.turns, size.seconds)
            say(f"{number} of {len(shapes)}: {name}")
    return Run(results, ", ".join(facts) + ".")


def counter_rows(results: Results) -> list[dict[str, str]]:
    """One row for each contender: its calls per second, and how many times as fast it is as the default."""
    measured = {head: results[name] for name, head in COUNTER_SHAPES.items() if name in results}
    return [
        {"counter": label} | {head: _cell(turns[label], turns[CONTENDERS[0]]) for head, turns in measured.items()}
        for label in CONTENDERS
    ]


def _cell(turns: Sequence[Turn], default: Sequence[Turn]) -> str:
    times = median(ratios(turns, default))
    return f"{short(rate(turns))} ({times:.{0 if times >= 10 else 1 if times >= 1 else 2}f}×)"
