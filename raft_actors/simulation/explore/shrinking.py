"""Shrinks a failure: tries simpler runs, and keeps each that fails in the same way.

Dropping a fault changes all later delays, so a run can pass although it still has the faults that matter. Each simpler
list therefore gets several chances: with the later faults moved up, and with other seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from raft_actors.faults.random_lists import Entry
from raft_actors.simulation.explore.trial import Ending, Trial

RUNS_MAX: Final = 400
"""The most runs for one failure."""
OTHER_SEEDS: Final = 2
LONG_S: Final = 15
"""One fault of this length often does what several did together."""


def shrink(ending: Ending, on_run: Callable[[], object]) -> Iterator[Ending]:
    """Yields ever simpler runs with the symptom of `ending`. `on_run` is called before each attempt."""
    symptom, tried = ending.symptom, set[str]()
    while True:
        for trial in _simpler_trials(ending):
            if (key := repr((trial.seed, trial.faults))) in tried:
                continue
            if len(tried) >= RUNS_MAX:
                return
            tried.add(key)
            on_run()
            if (simpler := trial.run()).symptom == symptom:
                yield (ending := simpler)
                break
        else:
            return


def _simpler_trials(ending: Ending) -> Iterator[Trial]:
    trial = ending.trial
    seeds = [trial.seed, *range(OTHER_SEEDS)]
    lists = list(_shorter_lists(trial.faults))
    return (replace(trial, seed=seed, faults=faults) for seed in seeds for faults in lists)


def _shorter_lists(faults: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Yields the boldest first."""
    if faults:
        yield []
    if len(faults) > 1:
        for start_s, length_s, *call in faults:
            yield [(start_s, length_s if call[0] == "kill" else max(length_s, LONG_S), *call)]
    for position in reversed(range(len(faults))):
        earlier, dropped, later = faults[:position], faults[position], faults[position + 1 :]
        yield [*earlier, *later]
        yield sorted([*earlier, *(_moved_up(each, dropped) for each in later)], key=lambda each: each[0])


def _moved_up(fault: Entry, dropped: Entry) -> Entry:
    """If the dropped fault had held the scenario up, the other fault now hits the same step as before."""
    return round(max(dropped[0], fault[0] - dropped[1]), 3), *fault[1:]
