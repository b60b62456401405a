"""Times one search of `explore`. As a script, it does so with the product and the bugs of another checkout."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import raft_actors
from raft_actors import Counterexample
from tests.support.simulation import planted_bugs
from tests.support.simulation.planted_bugs import Program
from tests.support.simulation.published_bugs import PUBLISHED

BUGS: Final = PUBLISHED | planted_bugs.BUGS


def timed(program: Program, **options: int) -> tuple[Counterexample | None, dict[str, float]]:
    """Returns the failure and its figures. Without a failure, they have no "runs" and no "faults"."""
    began_s = time.process_time()
    try:
        raft_actors.explore(program.scenario, state_machine=program.state_machine, **options)  # type: ignore[arg-type]
    except Counterexample as failure:
        return failure, {"cpu_s": time.process_time() - began_s, "runs": failure.runs, "faults": len(failure.faults)}
    return None, {"cpu_s": time.process_time() - began_s}


def warm_up() -> None:
    """A process's first failure imports pandas, which no bug should pay for."""
    timed(BUGS["retried append"].wrong)


@contextmanager
def in_tree(tree: Path) -> Iterator[Callable[[str, int], dict[str, float]]]:
    """Yields a function that takes a bug's name and a seed, and returns the figures of that search in `tree`."""
    command, env = [sys.executable, "-P", __file__], os.environ | {"PYTHONPATH": str(tree.resolve())}
    with subprocess.Popen(command, cwd=tree, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as side:

        def search(name: str, seed: int) -> dict[str, float]:
            assert side.stdout is not None
            print(json.dumps([name, seed]), file=side.stdin, flush=True)
            if not (answer := side.stdout.readline()):
                raise RuntimeError(f"the search in {tree} has failed, with the error above")
            return dict(json.loads(answer))

        yield search


if __name__ == "__main__":
    warm_up()
    for name, seed in map(json.loads, sys.stdin):
        print(json.dumps(timed(BUGS[name].wrong, seed=seed)[1]), flush=True)
