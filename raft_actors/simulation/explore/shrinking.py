"""Shrinks a failure: tries runs with fewer faults, and keeps each that fails in the same way.

Dropping a fault changes the timing of all that follows, so a run can pass although it still has the faults that matter.
A shorter list therefore gets several chances: at other times, and with other seeds.

The faults that remain are then shortened. A report of a cut of 20 s would make a bug look rare that needs only 5 s.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import Final

from raft_actors.faults.fault_lists import NamedEntry
from raft_actors.faults.random_lists import RESTART_S, Entry
from raft_actors.simulation.explore.trial import Trial, TrialResult

RUNS_MAX: Final = 400
"""The most runs for one failure."""
CHANCES_MIN: Final = 3
"""How often a shorter list is tried. While more faults than this are left, it gets one chance for each."""
LONG_S: Final = 20
"""One fault of this length often does what several did together."""
LENGTHS_S: Final = (0.01, 0.03, 0.1, 0.3, 0.5, 1, 1.5, 2, 3, 4, 5, 6, 7, 8, 10, 12, 14, 16, 18, 20)
"""To what a fault can be shortened."""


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


def shorten(result: TrialResult) -> Iterator[TrialResult]:
    """Yields runs with the symptom of `result` and ever shorter faults. Each length is found by bisection."""
    symptom, run_count = result.symptom, 0
    for position, fault in enumerate(result.trial.faults):
        if fault[2] == "kill" and _has_length(fault):  # the shortest downtime is that of a plain kill
            faults = list(result.trial.faults)
            faults[position] = fault[0], RESTART_S, *fault[2:-1]
            if (shorter := replace(result.trial, faults=faults).run()).symptom == symptom:
                yield (result := shorter)
                continue
        lengths_s = [each for each in LENGTHS_S if each < fault[1]] if _has_length(fault) else []
        while lengths_s and run_count < RUNS_MAX:
            middle = len(lengths_s) // 2
            for faults in _with_length(result.trial.faults, position, lengths_s[middle]):
                run_count += 1
                if (shorter := replace(result.trial, faults=faults).run()).symptom == symptom:
                    yield (result := shorter)
                    del lengths_s[middle:]
                    break
            else:
                del lengths_s[: middle + 1]


def _with_length(faults: Sequence[Entry], position: int, length_s: float) -> Iterator[list[Entry]]:
    """If the fault had held the scenario up, the faults after its end have to come earlier too."""
    earlier, (start_s, old_s, *call), later = faults[:position], faults[position], faults[position + 1 :]
    yield [*earlier, (start_s, length_s, *call), *later]
    during = [each for each in later if each[0] < start_s + old_s]
    if after := later[len(during) :]:
        moved = sorted([*during, *_moved(after, length_s - old_s)], key=lambda each: each[0])
        yield [*earlier, (start_s, length_s, *call), *moved]


def _has_length(fault: Entry) -> bool:
    call = NamedEntry.of(fault)
    return call.method != "kill" or "stay_down" in call.keywords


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
    return start_s, max(length_s, LONG_S) if _has_length(fault) else length_s, method, *arguments


def _moved(faults: Sequence[Entry], by_s: float) -> list[Entry]:
    return [(round(start_s + by_s, 3), *rest) for start_s, *rest in faults]
