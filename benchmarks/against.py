"""Benchmarks the working tree against another commit, by running each workload of shapes/ on both in alternation.

A plain Ray actor is measured on both sides as a control. Its ratio shows the noise, and is 1 on a quiet machine.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks.shapes.side import KINDS, PLAIN, STORE, Turn
from benchmarks.shapes.table import SHAPES, Load, gain
from benchmarks.shapes.turns import (
    SIDE,
    Contender,
    Results,
    Run,
    SideProcess,
    Size,
    conditions,
    in_turn,
    measure,
    running_side,
    until_a_failure,
)
from tests.support.checkouts import BASE, HERE, commit_of, compared_trees
from tests.support.measuring.figures import short

CONTROL_SHARE: Final = 0.3
HELP: Final = "help"
"""The shape that needs no Ray, and so no sides."""
HELP_COMMANDS: Final = {"help_ms": ["--help"], "start_help_ms": ["start", "--help"], "usage_error_ms": ["get"]}


def run_against(base: str, shapes: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """Measure both. `base` is a commit, or a folder with a checkout. Raises `ClickException` if it is neither."""
    results, sentence = {}, f"{conditions(size)}; the base is {base}"
    if HELP in shapes:
        results[HELP] = _measure_help(base, size.turns)
    if not (on_ray := [name for name in shapes if name != HELP]):
        return Run(results, f"{sentence}.")
    with running_sides(base, size.cpus) as sides, until_a_failure(say):
        for name in on_ray:
            contenders = {label: Contender(side, STORE) for label, side in sides.items()}
            if isinstance(SHAPES[name].work, Load):
                contenders |= {
                    f"{label} control": Contender(side, PLAIN, CONTROL_SHARE) for label, side in sides.items()
                }
            results[name] = measure(name, contenders, size, say)
            for row in gain_rows({name: results[name]}):
                say(f"{name}, {row['measure']}: {row['times better']} times better")
    return Run(results, f"{sentence}; the large store has {size.keys:,} keys, and gets one turn.")


def _measure_help(base: str, turns: int) -> dict[str, list[Turn]]:
    """Times `raft-kv` in both trees. A first turn compiles the modules, and does not count."""
    measured: dict[str, list[Turn]] = {BASE: [], HERE: []}
    with compared_trees(base) as trees:
        for number in range(1 + turns):
            for label in in_turn(list(trees), number):
                measured[label].append({name: _usage_ms(trees[label], words) for name, words in HELP_COMMANDS.items()})
    return {label: of_tree[1:] for label, of_tree in measured.items()}


def _usage_ms(tree: Path, words: Sequence[str]) -> float:
    command, began_s = [sys.executable, "-m", "raft_actors.kv", *words], time.monotonic()
    done = subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False)  # `-m` looks there first
    assert (done.stdout + done.stderr).startswith("Usage: raft-kv"), done
    return (time.monotonic() - began_s) * 1000


def gain_rows(results: Results) -> list[dict[str, str]]:
    """One row for each target: the medians of both sides, and the median of the ratios within each turn."""
    rows = []
    for name, turns in results.items():
        for target in SHAPES[name].targets:
            gains = _gains(target.measure, turns[HERE], turns[BASE])
            control = _gains(target.measure, turns.get("here control", []), turns.get("base control", []))
            rows.append(
                {
                    "shape": name,
                    "measure": target.measure,
                    **{side: short(median(turn[target.measure] for turn in turns[side])) for side in (BASE, HERE)},
                    "times better": f"{median(gains):.2f}",
                    "range": f"{min(gains):.2f} to {max(gains):.2f}" if len(gains) > 1 else "-",
                    "control": f"{median(control):.2f}" if control else "-",
                    "must": "-" if target.must is None else f"{target.must:g}",
                    "reached": reached(median(gains), target.must),
                }
            )
    return rows


def cpu_rows(results: Results, sides: Sequence[str] = (BASE, HERE)) -> list[dict[str, str]]:
    """Microseconds of CPU time for one operation, by kind of process: one row for each load and side."""
    return [
        {
            "shape": name,
            "side": side,
            **{kind: short(median(turn[kind] for turn in turns[side])) for kind in KINDS},
            "all": short(median(turn["cpu_us"] for turn in turns[side])),
        }
        for name, turns in results.items()
        if isinstance(SHAPES[name].work, Load)
        for side in sides
    ]


def _gains(name: str, here: Sequence[Turn], base: Sequence[Turn]) -> list[float]:
    return [gain(name, ours[name], theirs[name]) for ours, theirs in zip(here, base, strict=True)]


def reached(times: float, must: float | None, aim: float | None = None) -> str:
    """Which part of a target a gain of so many times has reached."""
    if must is None:
        return "-"
    return "aim" if aim is not None and times >= aim else "must" if times >= must else "MISSED"


@contextmanager
def running_sides(base: str | None, cpus: int, command: Sequence[str] = SIDE) -> Iterator[dict[str, SideProcess]]:
    """Starts a side for each tree of `compared_trees`. The base's side is named after its commit."""
    with compared_trees(base) as trees, ExitStack() as stack:
        yield {
            label: stack.enter_context(running_side(commit_of(tree) if label == BASE else label, tree, cpus, command))
            for label, tree in trees.items()
        }
