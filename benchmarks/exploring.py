"""How soon `explore` finds known bugs with its defaults, how far it shrinks them, and its false alarms."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from statistics import mean, median
from typing import Final
from unittest import mock

import raft_actors
from benchmarks import searches
from benchmarks.searches import BUGS
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import Results
from raft_actors import Counterexample, TimeLimitReached, kv
from raft_actors.kv.recipes import wait_queue
from raft_actors.simulation.explore import schedule, search, shrinking
from raft_actors.simulation.explore.machine_check import AppliedCommands
from raft_actors.simulation.explore.outline import Outline, first_run
from raft_actors.simulation.explore.trial import Trial
from tests.support.checkouts import BASE, HERE
from tests.support.measuring.figures import Figure
from tests.support.simulation import examples
from tests.support.simulation.crash_bugs import CRASH_BUGS, DOUBLE_PAYMENTS
from tests.support.simulation.planted_bugs import Bug, Program, Sim
from tests.support.simulation.published_bugs import PUBLISHED
from tests.support.simulation.repeating import count_repeated

CORRECTED: Final = "corrected"
"""Beside `HERE` and `BASE`: one turn with the "runs" and the "alarms" of the corrected program."""
NEEDS_STALLS: Final = "child of a finished parent"
EARLY_RUNS_MAX: Final = 30
RANDOM_RUNS: Final = 200
"""Of the default number of runs."""
RUNS_WITHOUT_STALLS: Final = 300
"""Likewise."""
EXAMPLES: Final = "examples"
"""Stands for the programs of docs/examples, among the names of the bugs."""
CRASHES: Final = "crashes"
"""Likewise, for the bugs that one crash shows."""
CRASH_SEEDS: Final = 20
CRASH_RUNS: Final = 40
EXAMPLE_RUNS: Final = 10
"""Of a search, and of its shrinking. A run of the crawler takes over a second."""


def run_explore(
    names: Sequence[str], seeds: range, clean_runs: int, base: Path | None, results: Results, say: Callable[[str], None]
) -> Iterator[Figure]:
    """Also fills `results`, bug by bug. `clean_runs` is the number of runs of each corrected program."""
    bugs = [name for name in names if name in BUGS]
    if CRASHES in names:
        yield from _crash_figures(range(seeds.start, seeds.start + CRASH_SEEDS), clean_runs, results, say)
    searches.warm_up()
    with nullcontext() if base is None else searches.in_tree(base) as search_in_base:
        for name in bugs:
            bug, found, turns = BUGS[name], list[Counterexample](), defaultdict[str, list[Turn]](list)
            for seed in seeds:
                failure, turn = searches.timed(bug.wrong, seed=seed)
                found += [] if failure is None else [failure]
                turns[HERE].append(turn)
                if search_in_base is not None:
                    turns[BASE].append(search_in_base(name, seed))
                say(f"{name}, seed {seed}: {'not found' if failure is None else failure.message.splitlines()[0]}")
            results[name] = {**turns, CORRECTED: [_corrected_turn(name, bug, seeds.start, clean_runs, say)]}
            yield from _bug_figures(name, results[name], count_repeated(name, found))
    if set(PUBLISHED) <= set(bugs):
        early = sum(median_runs(results[name][HERE]) <= EARLY_RUNS_MAX for name in PUBLISHED)
        yield Figure(name=f"published bugs: found within {EARLY_RUNS_MAX} runs at the median", value=early)
    if bugs:
        yield Figure(name="these bugs: CPU time in all, mean", value=(ours_s := cpu_s(results, bugs, HERE)), unit="s")
        if base is not None:
            ratio = ours_s / cpu_s(results, bugs, BASE)
            yield Figure(name="these bugs: the same, over that of the base", value=ratio, at_most=1.2)
    yield from _schedule_figures(bugs, seeds, results)
    if EXAMPLES in names:
        yield from _example_figures(seeds, say)


def median_runs(turns: Iterable[Turn]) -> float:
    """A search that has found nothing counts as endless."""
    return median(turn.get("runs", math.inf) for turn in turns)


def cpu_s(results: Results, names: Iterable[str], side: str) -> float:
    """The sum of the bugs' mean CPU times."""
    return sum(mean(turn["cpu_s"] for turn in results[name][side]) for name in names)


def _corrected_turn(name: str, bug: Bug, seed: int, runs: int, say: Callable[[str], None]) -> Turn:
    if (alarm := _explore(bug.corrected, seed=seed, runs=runs)) is not None:
        say(f"{name}, corrected: {alarm}")
    return {"runs": runs, "alarms": int(alarm is not None)}


def _alarm_figure(name: str, turns: Mapping[str, list[Turn]]) -> Figure:
    [turn] = turns[CORRECTED]
    return Figure(name=f"{name}: alarms in {turn['runs']} corrected runs", value=turn["alarms"], at_most=0)


def _bug_figures(name: str, turns: Mapping[str, list[Turn]], repeated_count: int) -> Iterator[Figure]:
    left, runs = [turn["faults"] for turn in turns[HERE] if "faults" in turn], median_runs(turns[HERE])
    yield Figure(name=f"{name}: found", value=len(left), unit="seeds", at_least=len(turns[HERE]))
    yield Figure(name=f"{name}: runs until found, median", value=runs if runs < math.inf else None)
    faults_max = BUGS[name].faults_max
    yield Figure(name=f"{name}: faults left, median", value=median(left) if left else None, at_most=faults_max)
    yield Figure(name=f"{name}: repeated in a new process", value=repeated_count, at_least=len(left))
    took_s = mean(turn["cpu_s"] for turn in turns[HERE])
    yield Figure(name=f"{name}: CPU time to find and shrink, mean", value=took_s, unit="s")
    yield _alarm_figure(name, turns)


def _schedule_figures(names: Sequence[str], seeds: range, results: Results) -> Iterator[Figure]:
    """What the aimed runs and the runs with stalls gain and cost."""
    without_s = {}
    for name in names:
        program, turns = BUGS[name].wrong, results[name][HERE]
        if name not in PUBLISHED:  # these need no aimed run, so those are only a cost
            ratio = median_runs(turns) / median(_random_runs_until_found(program, seed) for seed in seeds)
            yield Figure(name=f"{name}: runs, over those of random runs alone", value=ratio, at_most=2.2)
        pairs = zip(seeds, turns, strict=True)
        without_s[name] = mean(_cpu_s_without_stalls(program, seed, turn["cpu_s"]) for seed, turn in pairs)
        ratio, ratio_max = cpu_s(results, [name], HERE) / without_s[name], 0.25 if name == NEEDS_STALLS else None
        yield Figure(name=f"{name}: CPU time, over that without stalls", value=ratio, at_most=ratio_max)
    if set(names) == set(BUGS):
        del without_s[NEEDS_STALLS]
        ratio = cpu_s(results, without_s, HERE) / sum(without_s.values())
        yield Figure(name="the other bugs: CPU time, over that without stalls", value=ratio, at_most=1.2)
        yield from _deadlock_figures()


def _cpu_s_without_stalls(program: Program, seed: int, with_stalls_s: float) -> float:
    """A program without tasks gets no stalls, so its search need not be repeated."""
    calm = Trial(scenario=program.scenario, seed=0, options={"state_machine": program.state_machine})
    if not first_run(calm, AppliedCommands())[1].stall_points:
        return with_stalls_s

    def other_trials(calm: Trial, outline: Outline) -> Iterator[Trial]:
        return schedule.trials(calm, replace(outline, stall_points=[]))

    began_s = time.process_time()
    with mock.patch.object(search, "trials", other_trials):
        _explore(program, seed=seed, runs=RUNS_WITHOUT_STALLS)
    return time.process_time() - began_s


def _crash_figures(seeds: range, clean_runs: int, results: Results, say: Callable[[str], None]) -> Iterator[Figure]:
    for name, bug in CRASH_BUGS.items():
        with mock.patch.object(shrinking, "RUNS_MAX", 0):  # one kill is all that these runs have
            turns = [searches.timed(bug.wrong, seed=seed, runs=CRASH_RUNS)[1] for seed in seeds]
        runs = [turn["runs"] for turn in turns if "runs" in turn]
        say(f"{name}: found in the runs {runs}")
        results[name] = {HERE: turns, CORRECTED: [_corrected_turn(name, bug, seeds.start, clean_runs, say)]}
        yield Figure(name=f"{name}: found within {CRASH_RUNS} runs", value=len(runs), unit="seeds", at_least=len(seeds))
        runs_max = 6 if name in DOUBLE_PAYMENTS else None
        yield Figure(name=f"{name}: runs until found, at most", value=max(runs, default=None), at_most=runs_max)
        yield _alarm_figure(name, results[name])


def _example_figures(seeds: range, say: Callable[[str], None]) -> Iterator[Figure]:
    """The examples give their calls short timeouts, and their actors no restarts. So a search may end with a failure.

    It counts if that failure needs a fault, and repeats in a new process. Without a fault, an example must print what
    it prints on Ray. A Ray call outside the subset would raise `ConfigError`.
    """
    explored_count = 0
    for name in examples.SIMULATED:
        with mock.patch.object(shrinking, "RUNS_MAX", EXAMPLE_RUNS):
            ends = [_explore(examples.program_of(name), seed=seed, runs=EXAMPLE_RUNS) for seed in seeds]
        failures = [each for each in ends if each is not None]
        for failure in failures:
            say(f"{name}: {failure.message.splitlines()[2][:100]}, with {failure.faults}")
        explored_count += all(each.faults for each in failures) and count_repeated(name, failures) == len(failures)
        yield Figure(name=f"{name}: no failure in {EXAMPLE_RUNS} runs", value=ends.count(None), unit="seeds")
    yield Figure(name="programs of docs/examples that run under explore unchanged", value=explored_count, at_least=8)


def _deadlock(sim: Sim) -> None:
    def work(first: str, second: str) -> None:
        store = kv.connect("any", timeout_s=None)
        with store.lock(first):
            time.sleep(0.1)
            store.lock(second).acquire()

    sim.gather(sim.task(work, "a", "b"), sim.task(work, "b", "a"))


def _deadlock_figures() -> Iterator[Figure]:
    began_s = time.process_time()
    failure = _explore(Program(_deadlock))
    report_s = time.process_time() - began_s
    assert failure is not None
    assert isinstance(failure.__cause__, TimeLimitReached)
    began_s = time.process_time()
    silenced = mock.patch.object(wait_queue.log, "disabled", True)  # it would warn twice in each virtual minute
    with silenced, suppress(TimeLimitReached), raft_actors.simulate() as sim:
        _deadlock(sim)
    hour_s = time.process_time() - began_s
    yield Figure(name="a deadlock: CPU time until the report", value=report_s, unit="s")
    yield Figure(name="a deadlock: the same, over that of one simulated hour", value=report_s / hour_s, at_most=0.25)


def _explore(program: Program, **options: int) -> Counterexample | None:
    return searches.timed(program, **options)[0]


def _random_runs_until_found(program: Program, seed: int) -> float:
    """Counts a bug that is not found as found in the last run, which can only make these runs look better."""
    options = {"state_machine": program.state_machine}
    calm = Trial(scenario=program.scenario, seed=seed * (schedule.RUNS_MAX + 1), options=options)
    trials = islice(schedule.random_trials(calm, first_run(calm, AppliedCommands())[1]), RANDOM_RUNS)
    return next((number for number, trial in enumerate(trials, 1) if trial.run().error is not None), RANDOM_RUNS)
