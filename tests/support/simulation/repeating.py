"""Runs the `code` of counterexamples in a new process, to see whether it repeats their failures."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from typing import Final

from raft_actors import Counterexample
from tests.support.repository.sources import ROOT
from tests.support.simulation import examples, planted_bugs, published_bugs
from tests.support.simulation.published_bugs import PUBLISHED

BUGS: Final = PUBLISHED | planted_bugs.BUGS


def count_repeated(name: str, failures: Sequence[Counterexample]) -> int:
    """Returns how many of the failures their `code` repeats in a new process, with the same error and message."""
    done = subprocess.run(
        [sys.executable, "-m", __name__, name],
        input=json.dumps([each.code for each in failures]),
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        cwd=ROOT,
    )
    return sum(again == repr(each.__cause__) for each, again in zip(failures, json.loads(done.stdout), strict=True))


def _error_of(name: str, code: str) -> str | None:
    scenario, machine = BUGS[name].wrong if name in BUGS else examples.program_of(name)
    names = {"scenario": scenario, **({} if machine is None else {machine.__name__: machine})}
    try:
        exec(code, {**vars(planted_bugs), **vars(published_bugs), **names})
    except Exception as error:
        return repr(error.__cause__ if isinstance(error, Counterexample) else error)
    return None


if __name__ == "__main__":
    print(json.dumps([_error_of(sys.argv[1], code) for code in json.load(sys.stdin)]))
