"""What a change costs: another commit of this repository and the present files, in turns, on the same machine.

Here:   `run_against`, and the rows that it makes of its turns.
Never:  measuring (turn.py).

A shared machine changes its speed from one minute to the next. So the two take turns, and ratios are compared turn by
turn. CPU time for a put, summed over all processes, is steadier than rates, and single turns still differ: five are the
least that tell something.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final, TypeAlias

import click

from raft_actors.kv.cli.demo_setup import fresh_directory
from tests.benchmarks.figures import median_ratio

TURN: Final = Path(__file__).with_name("turn.py")
COLUMNS: Final = ("at a time", "measure", "base", "here", "here/base", "lowest", "highest")
TURN_TIMEOUT_S: Final = 300.0

Turn: TypeAlias = Mapping[str, Mapping[str, float]]
"""What turn.py printed: measures by name, by how many puts were under way at a time, and who kept them so."""


def run_against(base: str, turns: int, seconds: float, say: Callable[[str], object]) -> list[dict[str, Any]]:
    """Measure both, `turns` times each; one row for each measure. Raises `ClickException` for an unknown commit."""
    of_base: list[Turn] = []
    of_here: list[Turn] = []
    here = Path(__file__).resolve().parents[2]
    with checkout(here, base) as there:
        for turn in range(turns):
            pairs = [(there, of_base), (here, of_here)]
            for tree, measured in pairs if turn % 2 == 0 else reversed(pairs):
                measured.append(_turn(tree, seconds))
            say(f"turn {turn + 1} of {turns}")
    return rows(of_base, of_here)


def rows(of_base: Sequence[Turn], of_here: Sequence[Turn]) -> list[dict[str, Any]]:
    """Medians of both, and the ratio turn by turn: its median, lowest and highest."""
    found = []
    for load, measures in of_here[0].items():
        for measure in measures:
            base, here = ([turn[load][measure] for turn in turns] for turns in (of_base, of_here))
            ratios = [ours / theirs for ours, theirs in zip(here, base, strict=True)]
            numbers = (median(base), median(here), median_ratio(here, base), min(ratios), max(ratios))
            row = (load, measure, *(float(f"{number:.3g}") for number in numbers))
            found.append(dict(zip(COLUMNS, row, strict=True)))
    return found


@contextmanager
def checkout(repository: Path, commit: str) -> Iterator[Path]:
    """The files of this commit, in a folder that goes afterwards."""
    folder = fresh_directory("base")
    tree = folder / "tree"
    try:
        _git(repository, "worktree", "add", "--detach", str(tree), commit)
        yield tree
    finally:
        shutil.rmtree(folder)
        _git(repository, "worktree", "prune")


def _git(repository: Path, *words: str) -> None:
    done = subprocess.run(["git", "-C", str(repository), *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise click.ClickException(f"git {words[0]} {words[1]}: {done.stderr.strip().splitlines()[-1]}")


def _turn(tree: Path, seconds: float) -> Turn:
    data = fresh_directory("bench")
    try:
        done = subprocess.run(
            # -P: this folder holds modules of our own, which would come before those of the tree
            [sys.executable, "-P", str(TURN), str(data), str(seconds)],
            env={**os.environ, "PYTHONPATH": str(tree)},
            cwd=data,
            capture_output=True,
            text=True,
            timeout=TURN_TIMEOUT_S,
            check=False,
        )
    finally:
        shutil.rmtree(data)
    if done.returncode != 0:
        raise click.ClickException(f"the bench failed with the files in {tree}:\n{done.stderr.strip()}")
    measured: Turn = json.loads(done.stdout.splitlines()[-1])
    return measured
