"""How soon `explore` finds unsafe rules of Raft, and its false alarms with safe ones."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from statistics import median
from typing import Any, Final

from raft_actors import Counterexample, SafetyViolation, explore
from tests.support.measuring.figures import Figure
from tests.support.simulation.changed_rules import SAFE, UNSAFE, puts_and_gets

RUNS_MAX: Final = 60
FOUND_SHARE_MIN: Final = 0.9


def run_rules(seeds: range, clean_runs: int, say: Callable[[str], None]) -> Iterator[Figure]:
    """`clean_runs` is the number of runs of each safe rule."""
    for name, options in UNSAFE.items():
        failures = [_failure(options, seed, RUNS_MAX) for seed in seeds]
        found = [each for each in failures if each is not None and isinstance(each.__cause__, SafetyViolation)]
        runs = [each.runs for each in found]
        say(f"{name}: found in the runs {runs}")
        wanted = math.ceil(FOUND_SHARE_MIN * len(seeds))
        yield Figure(name=f"{name}: found within {RUNS_MAX} runs", value=len(found), unit="seeds", at_least=wanted)
        yield Figure(name=f"{name}: runs until found, median", value=median(runs) if runs else None)
        yield Figure(
            name=f"{name}: faults left, at most", value=max((len(each.faults) for each in found), default=None)
        )
    for name, options in SAFE.items():
        if (alarm := _failure(options, seeds.start, clean_runs)) is not None:
            say(f"{name}: {alarm}")
        yield Figure(name=f"{name}: alarms in {clean_runs} runs", value=int(alarm is not None), at_most=0)


def _failure(options: Mapping[str, Any], seed: int, runs: int) -> Counterexample | None:
    try:
        explore(puts_and_gets, seed=seed, runs=runs, **options)
    except Counterexample as failure:
        return failure
    return None
