"""Shrinks a failure: tries runs with fewer faults, and keeps each that fails in the same way.

Dropping a fault changes the timing of all that follows, so a run can pass although it still has the faults that matter.
A shorter list therefore gets several chances: at other times, and with other seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import Final

from raft_actors.faults.random_lists import Entry
from raft_actors.simulation.explore.trial import Trial, TrialResult

RUNS_MAX: Final = 400
"""The most runs for one failure."""
CHANCES_MIN: Final = 3
"""How often a shorter list is tried. While more faults than this are left, it gets one chance for each."""
LONG_S: Final = 15
"""One fault of this length often does what several did together."""


def shrink(result: TrialResult, length_s: float, on_run: Callable[[int], object]) -> Iterator[TrialResult]:
    """Yields ever simpler runs with the symptom of `result`.

    `length_s` is the scenario's length without faults. Before each run, `on_run` gets the number of faults so far.
    """
    symptom, tried = result.symptom, set[str]()
    while True:
        for trial in _simpler_trials(result.trial, length_s):
            if (key := repr((trial.seed, trial.faults))) in tried:
                continue
            if len(tried) >= RUNS_MAX:
                return
            tried.add(key)
            on_run(len(result.trial.faults))
            if (simpler := trial.run()).symptom == symptom:
                yield (result := simpler)
                break
        else:
            return


def _simpler_trials(trial: Trial, length_s: float) -> Iterator[Trial]:
    for chance in range(max(CHANCES_MIN, len(trial.faults))):
        for faults in _shorter_lists(trial.faults, length_s, chance):
            if len(faults) < len(trial.faults):
                yield replace(trial, seed=chance or trial.seed, faults=faults)


def _shorter_lists(faults: Sequence[Entry], length_s: float, chance: int) -> Iterator[list[Entry]]:
    """Yields no fault, each fault alone, each pair of neighbours, and then the list without each fault."""
    yield []
    for few in [*([_longer(each)] for each in faults), *map(list, pairwise(faults))]:
        start_s = few[0][0]
        if start_s < length_s:  # otherwise only the earlier faults have kept the scenario running for so long
            yield few
        rng = Random(f"{chance}/{[each[1:] for each in few]}")  # the same again if another fault is dropped meanwhile
        yield _moved(few, rng.uniform(0, length_s) - start_s)
    for position in reversed(range(len(faults))):
        earlier, (start_s, dropped_s, *_), later = faults[:position], faults[position], faults[position + 1 :]
        yield [*earlier, *later]
        if later:  # if the dropped fault had held the scenario up, the later ones now hit the same steps as before
            yield [*earlier, *_moved(later, -min(dropped_s, later[0][0] - start_s))]


def _longer(fault: Entry) -> Entry:
    start_s, length_s, method, *arguments = fault
    return start_s, length_s if method == "kill" else max(length_s, LONG_S), method, *arguments


def _moved(faults: Sequence[Entry], by_s: float) -> list[Entry]:
    return [(round(start_s + by_s, 3), *rest) for start_s, *rest in faults]
