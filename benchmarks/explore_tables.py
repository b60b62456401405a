"""The manual's tables of the benchmark `explore`. Each bug has a turn for each seed, as searches.py measures it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import mean, median
from typing import Final

from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import Results
from tests.support.checkouts import HERE

CORRECTED: Final = "corrected"
"""Beside `HERE` and `BASE`: one turn with the "runs" and the "alarms" of the corrected program."""
CRASH_RUNS: Final = 40
TITLES: Final = {
    "unfenced update": "an update under a lock has no fence",
    "resent condition": "a conditional write is sent again",
    "get, then watch": "a list is read, and only then watched",
    "not registered again": "a service does not register again",
    "stale list": "a stale read brings a removed item back",
    "pop before work": "a job leaves its queue before it is done",
    "slot leak": "a slot is released only in `finally`",
    "checked, then frozen": "a worker freezes after it has checked its lock",
    "child of a finished parent": "a job is added while its parent finishes",
    "set order in apply": "`apply` iterates over a set",
    "clock in apply": "`apply` reads the clock",
    "snapshot of live state": "`snapshot` yields from the live state",
    "retried append": "an append is retried after a timeout",
    "lock without a fence": "a short lock has no fence",
    "bank": "a bank's snapshot forgets which transfers are done",
    "help desk": "a help desk's `restore` reuses a ticket's number",
    "late acknowledgement": "a worker charges an order before it acknowledges it",
}
"""Of all bugs but those that one crash shows."""


def median_runs(turns: Iterable[Turn]) -> float:
    """A search that has found nothing counts as endless."""
    return median(turn.get("runs", math.inf) for turn in turns)


def cpu_s(results: Results, names: Iterable[str], side: str) -> float:
    """The sum of the bugs' mean CPU times."""
    return sum(mean(turn["cpu_s"] for turn in results[name][side]) for name in names)


def crash_rows(results: Results) -> list[dict[str, str]]:
    return [
        {
            "the bug": name,
            f"seeds that find it within {CRASH_RUNS} runs": _found(sides[HERE]),
            "runs until found, at most": f"{max(turn.get('runs', math.inf) for turn in sides[HERE]):g}",
            "false alarms": _alarms([sides]),
        }
        for name, sides in results.items()
        if name not in TITLES
    ]


def bug_rows(results: Results) -> list[dict[str, str]]:
    """One row for each bug, and one for all."""
    names = [name for name in TITLES if name in results]

    def row(title: str, names: Sequence[str]) -> dict[str, str]:
        turns = [turn for name in names for turn in results[name][HERE]]
        return {
            "the bug": title,
            "found within 400 runs": _found(turns),
            "runs until found, median": f"{median_runs(turns):g}",
            "faults left, median": f"{median(turn.get('faults', math.inf) for turn in turns):g}",
            "false alarms": _alarms([results[name] for name in names]),
            "CPU time to find and shrink, s": f"{cpu_s(results, names, HERE):.1f}",
        }

    return [*(row(TITLES[name], [name]) for name in names), row("**all**", names)] if names else []


def _found(turns: Sequence[Turn]) -> str:
    return f"{sum('runs' in turn for turn in turns)} of {len(turns)}"


def _alarms(bugs: Sequence[Mapping[str, Sequence[Turn]]]) -> str:
    alarms, runs = (sum(sides[CORRECTED][0][key] for sides in bugs) for key in ("alarms", "runs"))
    return f"{alarms:g} in {runs:,g} runs"
