"""How soon `explore` finds planted bugs with its defaults, how far it shrinks them, and its false alarms."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from statistics import median

import raft_actors
from raft_actors import Counterexample
from tests.benchmarks.figures import Figure
from tests.benchmarks.shapes.turns import REPOSITORY
from tests.support.simulation import planted_bugs
from tests.support.simulation.planted_bugs import BUGS, Program


def run_explore(names: Sequence[str], seeds: range, clean_runs: int, say: Callable[[str], None]) -> Iterator[Figure]:
    """`clean_runs` is the number of runs of each corrected program."""
    for name in names:
        bug, found, began_s = BUGS[name], list[Counterexample](), time.process_time()
        for seed in seeds:
            if (failure := _explore(bug.wrong, seed=seed)) is not None:
                found.append(failure)
            say(f"{name}, seed {seed}: {'not found' if failure is None else failure.message.splitlines()[0]}")
        cpu_s = (time.process_time() - began_s) / len(seeds)
        runs, left = [each.runs for each in found], [len(each.faults) for each in found]
        repeated = count_repeated(name, found)
        yield Figure(name=f"{name}: found", value=len(found), unit="seeds", at_least=0.8 * len(seeds))
        yield Figure(name=f"{name}: runs until found, median", value=median(runs) if runs else None)
        yield Figure(name=f"{name}: faults left, median", value=median(left) if left else None, at_most=bug.faults_max)
        yield Figure(name=f"{name}: repeated in a new process", value=repeated, at_least=len(found))
        yield Figure(name=f"{name}: CPU time to find and shrink, mean", value=cpu_s, unit="s")
        if (alarm := _explore(bug.corrected, seed=seeds.start, runs=clean_runs)) is not None:
            say(f"{name}, corrected: {alarm}")
        yield Figure(name=f"{name}: alarms in {clean_runs} corrected runs", value=int(alarm is not None), at_most=0)


def _explore(program: Program, **options: int) -> Counterexample | None:
    try:
        raft_actors.explore(program.scenario, state_machine=program.state_machine, **options)
    except Counterexample as failure:
        return failure
    return None


def count_repeated(name: str, failures: Sequence[Counterexample]) -> int:
    """Returns how many of the failures their `code` repeats in a new process, with the same error and message."""
    done = subprocess.run(
        [sys.executable, "-m", __name__, name],
        input=json.dumps([each.code for each in failures]),
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        cwd=REPOSITORY,
    )
    return sum(again == repr(each.__cause__) for each, again in zip(failures, json.loads(done.stdout), strict=True))


def _error_of(name: str, code: str) -> str | None:
    try:
        exec(code, {**vars(planted_bugs), "scenario": BUGS[name].wrong.scenario})
    except Exception as error:
        return repr(error)
    return None


if __name__ == "__main__":
    print(json.dumps([_error_of(sys.argv[1], code) for code in json.load(sys.stdin)]))
