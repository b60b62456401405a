"""Reads and writes a benchmark's file in docs/results: a list of runs, in which each shape occurs once.

A file has several runs only after a partial run, so that each figure keeps the conditions under which it was measured.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final

from benchmarks.shapes.turns import Run
from tests.support.checkouts import BASE

BASE_MENTION: Final = re.compile(r"; the base is [^;]+(?=;|\.$)| The base is .+\.$")


def read_runs(path: Path) -> list[Run]:
    """Returns the runs, oldest first, or none if there is no such file."""
    return [Run(**run) for run in json.loads(path.read_text())] if path.exists() else []


def publish_run(run: Run, path: Path) -> None:
    """Replaces the results of the run's shapes. The base is left out, because the manual describes one release."""
    results = {
        shape: {side: turns for side, turns in sides.items() if side != BASE} for shape, sides in run.results.items()
    }
    earlier = [
        Run({shape: sides for shape, sides in each.results.items() if shape not in results}, each.conditions)
        for each in read_runs(path)
    ]
    runs = [*earlier, Run(results, BASE_MENTION.sub("", run.conditions))]
    path.write_text("[" + ",\n".join(each.as_json() for each in runs if each.results) + "]\n")
