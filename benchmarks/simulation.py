"""Compares `raft-kv bench --simulate` with the same command on Ray: how much sooner it ends, and how well it agrees.

Each side is the whole command, timed from Python's start: until it has printed its table and its verdict, and until it
has drawn its HTML report too. The timed simulation has one seed, and so one process. A third command simulates several
seeds, for their spread.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

import click

from benchmarks.against import reached
from benchmarks.shapes.side import Turn
from benchmarks.shapes.turns import Results, Run, Size, conditions, until_a_failure
from raft_actors import Durations, analysis
from raft_actors.analysis.stats.seeds import table_of_seeds
from raft_actors.kv.cli.demo_setup import fresh_directory
from tests.support.measuring.figures import short

KILLS: Final = "kills"
SWEEP: Final = "sweep"
FIT: Final = "fit"
"""The load without faults, in a run of its own: the run to which `Durations` are fitted cannot also test them."""
PARTS: Final = (FIT, SWEEP, KILLS)
RAY: Final = "ray"
ONE_SEED: Final = "simulated"
SEEDS: Final = "seeds"
SHARES: Final = (0, 0.01, 0.05, 0.1)
SPEED_TARGETS: Final = {KILLS: (15, 30), SWEEP: (7, 15)}
"""How many times as fast as Ray the simulation must be, and should be."""
ENDS: Final = {"results_s": "the table and the verdict", "took_s": "the HTML report"}
AGREEMENT_TARGETS: Final = (0.15, 0.05)
NOT_FITTED: Final = ("restart_ms", "dead_call_ms", "link_mb_per_s", "disk_mb_per_s", "snapshot_mb_per_s")
"""The fields of `Durations` that the median of small writes without faults does not show."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Extent:
    """How much is measured."""

    kills: int = 100
    seconds: float = 20.0
    """Of each step of the sweep."""
    seeds: int = 8
    members: int = 3

    def options(self, part: str) -> list[str]:
        shares = ",".join(map(str, SHARES if part == SWEEP else SHARES[:1]))
        own = [f"--kill-leader={self.kills}"] if part == KILLS else [f"--drop={shares}", f"--seconds={self.seconds}"]
        return [*own, f"--members={self.members}"]


def run_simulation(parts: Sequence[str], extent: Extent, say: Callable[[str], object]) -> Run:
    """Each part has one turn for each side, whose numbers have names such as "gap_ms p90" and "0.05 p99_ms"."""
    results: Results = {}
    sentence = f"{conditions(Size(turns=1))}; {extent.members} members, and {extent.seeds} seeds."
    sides = {ONE_SEED: ["--simulate"], RAY: [], SEEDS: ["--simulate", f"--seeds={extent.seeds}"]}
    with until_a_failure(say):
        for part in parts:
            turns = {}
            for side, options in sides.items():
                if (part, side) != (FIT, SEEDS):
                    say(f"raft-kv bench {' '.join(words := [*extent.options(part), *options])}")
                    turns[side] = [_measure(words, say)]
                    say(f"    took {turns[side][0]['took_s']:.1f} s")
            results[part] = turns
    return Run(results, sentence)


def _measure(options: Sequence[str], say: Callable[[str], object]) -> Turn:
    runs = fresh_directory("runs")
    command = [sys.executable, "-m", "raft_actors.kv", "bench", *options, f"--record-dir={runs}", "--format=json"]
    began_s = time.monotonic()
    turn, lines = {"warnings": 0.0}, []
    try:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as done:
            for line in done.stderr or ():
                lines.append(line.rstrip())
                if "is linearizable" in line:
                    turn["results_s"] = time.monotonic() - began_s
            printed, _ = done.communicate()
        turn["took_s"] = time.monotonic() - began_s
        is_sweep = done.returncode == 0 and any(option.startswith("--drop") for option in options)
        steps = _steps(runs) if is_sweep else None
    finally:
        shutil.rmtree(runs)
    if done.returncode != 0:
        raise click.ClickException("\n".join([f"the command has exited with {done.returncode}:", *lines[-10:]]))
    for row in json.loads(steps or printed):
        name = row.pop("measure") if "measure" in row else f"{row.pop('drop'):g}"
        if warning := row.pop("evidence", None) or row.pop("disturbed", None):
            turn["warnings"] += 1
            say(f"    WARNING: {name} was disturbed: {warning}")
        turn |= {f"{name} {column}": value for column, value in row.items() if isinstance(value, int | float)}
    return turn


def _steps(runs: Path) -> str:
    """Returns a sweep's rows as JSON, with puts and gets together, and with the range of several seeds."""
    tables = [
        analysis.summary(analysis.load_run(meta.parent), "fault")
        .rename(columns={"drop_request": "drop"})
        .filter(["drop", "count", "failed_share", "p50_ms", "p90_ms", "p99_ms", "max_ms", "evidence"])
        for meta in runs.rglob("meta.json")
    ]
    return (table_of_seeds(tables) if len(tables) > 1 else tables[0]).to_json(orient="records")


def speed_rows(results: Results) -> list[dict[str, str]]:
    rows = []
    for part, end in ((part, end) for part in SPEED_TARGETS if part in results for end in ENDS):
        (ray,), (simulated,) = results[part][RAY], results[part][ONE_SEED]
        times = ray[end] / simulated[end]
        title = f"{ray['elect_ms count']:.0f} leader kills" if part == KILLS else "a sweep of four drop rates"
        rows.append(
            {
                "experiment": title,
                "from the start until": ENDS[end],
                "on Ray, s": short(ray[end]),
                "simulated, s": short(simulated[end]),
                "times as fast": f"{times:.1f}",
                "reached": reached(times, *SPEED_TARGETS[part]),
            }
        )
    return rows


def kill_rows(results: Results) -> list[dict[str, str]]:
    """Compares Ray with the median of the seeds."""
    if KILLS not in results:
        return []
    (ray,), (seeds,), rows = results[KILLS][RAY], results[KILLS][SEEDS], []
    for measure, percentile in ((x, y) for x in ("elect_ms", "gap_ms") for y in ("p50", "p90")):
        if (name := f"{measure} {percentile}") in ray and name in seeds:  # p90 needs ten kills
            off = seeds[name] / ray[name] - 1
            must, aim = AGREEMENT_TARGETS
            rows.append(
                {
                    "of the kills": f"`{measure}`, {percentile}",
                    "on Ray": short(ray[name]),
                    "simulated": with_range(seeds, name),
                    "difference": f"{100 * off:+.1f} %",
                    "reached": reached(-abs(off), -must, -aim),
                }
            )
    return rows


def sweep_rows(results: Results) -> list[dict[str, str]]:
    if SWEEP not in results:
        return []
    (ray,), (seeds,), rows = results[SWEEP][RAY], results[SWEEP][SEEDS], []
    for share in SHARES:
        row = {"dropped": f"{100 * share:g} %"}
        for percentile in ("p50", "p90", "p99"):
            name = f"{share:g} {percentile}_ms"
            row |= {f"{percentile} on Ray": cell(ray, name), f"{percentile} simulated": with_range(seeds, name)}
        rows.append(row)
    return rows


def fit_advice(results: Results) -> str:
    """Says which `Durations` would give Ray's median without faults. That median is proportional to these fields."""
    if FIT not in results:
        return ""
    ray_ms, simulated_ms = (results[FIT][side][0]["0 p50_ms"] for side in (RAY, ONE_SEED))
    factor = ray_ms / simulated_ms
    names = [field.name for field in fields(Durations) if field.name not in NOT_FITTED]
    scaled = {name: tuple(round(factor * ms, 2) for ms in getattr(Durations(), name)) for name in names}
    return (
        f"The median without faults is {short(ray_ms)} ms on Ray, and {short(simulated_ms)} ms simulated: a factor of "
        f"{factor:.2f}. These defaults would fit:\n{', '.join(map('{0[0]}={0[1]}'.format, scaled.items()))}"
    )


def cell(turn: Turn, name: str) -> str:
    return short(turn[name]) if name in turn else "-"


def with_range(seeds: Turn, name: str) -> str:
    return f"{cell(seeds, name)} ({cell(seeds, f'{name}_lowest')} to {cell(seeds, f'{name}_highest')})"
