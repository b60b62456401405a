"""Compares two trees under many blocking callers: on Ray in alternating turns, and in simulations.

The targets are against 4b7edb7a, release 3.2.0.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median
from typing import Final, NamedTuple

from benchmarks.against import reached, running_sides
from benchmarks.bad_networks import run_bad_networks
from benchmarks.shapes.side import STORE
from benchmarks.shapes.table import Load, Shape, gain
from benchmarks.shapes.turns import Contender, Results, Run, Size, conditions, measure, until_a_failure
from tests.support.checkouts import BASE, HERE, compared_trees
from tests.support.measuring.figures import short

UNHARMED: Final = 0.88
SEEDS: Final = 2
START_TURNS: Final = 1
"""A turn of `far-16-start` starts a store and its callers, which takes half a minute."""


class Row(NamedTuple):
    title: str
    name: str
    """A name of `ON_RAY`, or else a simulated trial of crowd_trials.py."""
    must: float = UNHARMED
    aim: float | None = None
    measure: str = "per_s"
    """A `start_share` is a ratio already, and is judged by itself."""


ON_RAY: Final = {  # Neighbours share their store and their callers, which take long to start.
    "far-put": Shape("far", Load("put"), ()),
    "far-get": Shape("far", Load("get"), ()),
    "far-16-start": Shape("far", Load("put", 16, is_start=True), ()),
    **{f"far-16-{op}": Shape("far", Load(op, 16), ()) for op in ("put", "get")},
    **{f"near-16-{op}": Shape("near", Load(op, 16), ()) for op in ("mixed", "transact", "get", "put", "lock", "queue")},
    "near-16-thinking": Shape("near", Load("mixed", 16, pause_s=0.005), ()),
    "near-4-put": Shape("near", Load("put", 4), ()),
    **{f"near-{op}": Shape("near", Load(op), ()) for op in ("get", "put", "lock")},
    "aio-256": Shape("near", Load("put", coroutines=256), ()),
}
ROWS: Final = (
    Row("16 near processes: half gets and half puts", "near-16-mixed", 1.4, 2),
    Row("16 near processes: transactions", "near-16-transact", 1.25, 2),
    Row("16 near processes: gets", "near-16-get", 1.2, 2),
    Row("4 near processes: puts", "near-4-put", 1.25, 2),
    *(Row(f"16 near processes: {op}s", f"near-16-{op}", 0.9, 1.5) for op in ("put", "lock", "queue")),
    *(Row(f"a near {op}: the caller's CPU µs", f"near-{op}", 1.15, 1.5, "callers") for op in ("get", "put", "lock")),
    Row("16 far processes: first 3 s over later rate", "far-16-start", 0.6, 0.9, "start_share"),
    *(Row(f"a lone near caller: {op}s", f"near-{op}") for op in ("get", "put", "lock")),
    *(Row(f"a lone far caller: {op}s", f"far-{op}") for op in ("get", "put")),
    Row("256 coroutines: puts", "aio-256"),
    *(Row(f"16 far processes: {op}s", f"far-16-{op}") for op in ("get", "put")),
    Row("16 near processes that think for 5 ms", "near-16-thinking"),
    *(
        Row(f"simulated, {title}: {op}s", f"{name}-{op}", measure="rate")
        for title, name in (
            ("16 callers that think for 5 ms", "thinking"),
            ("an occasional caller beside 16", "occasional"),
            ("16 callers at 5 % loss", "crowd-loss"),
            ("16 callers, syncs of 30 to 50 ms", "crowd-slow-disks"),
        )
        for op in ("get", "put")
    ),
    Row("simulated, 8 callers of one lock", "crowd-one-lock", measure="rate"),
    Row("simulated, a near caller beside 8 distant ones: gets", "beside-distant", measure="rate"),
)
NAMES: Final = tuple(dict.fromkeys((*ON_RAY, *(row.name for row in ROWS))))


def run_crowds(base: str, names: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """Measures these `NAMES` in the working tree and in `base`, a commit or a folder with a checkout."""
    results: Results = {}
    sentence = f"{conditions(size)}; the base is {base}. Simulated rows have {SEEDS} seeds."
    if on_ray := [name for name in names if name in ON_RAY]:
        with running_sides(base, size.cpus) as sides, until_a_failure(say):
            contenders = {label: Contender(side, STORE) for label, side in sides.items()}
            for name in on_ray:
                turns = START_TURNS if name == "far-16-start" else size.turns
                results[name] = measure(name, contenders, replace(size, turns=turns), say, ON_RAY)
                for row in target_rows({name: results[name]}):
                    say(f"{row['callers']}: {row['result']}")
    if simulated := [name for name in names if name not in ON_RAY]:
        with compared_trees(base) as trees, until_a_failure(say):
            results |= run_bad_networks(trees, simulated, SEEDS, 0, say).results
    return Run(results, sentence)


def target_rows(results: Results) -> list[dict[str, str]]:
    """One row for each target that was measured: both medians, and the median of the ratios within each turn."""
    rows = []
    for row in (row for row in ROWS if row.name in results):
        base, here = ([turn[row.measure] for turn in results[row.name][side]] for side in (BASE, HERE))
        pairs = zip(here, base, strict=True)
        gains = here if row.measure == "start_share" else [gain(row.measure, *pair) for pair in pairs]
        rows.append(
            {
                "callers": row.title,
                BASE: short(median(base)),
                HERE: short(median(here)),
                "result": f"{median(gains):.2f}",
                "range": f"{min(gains):.2f} to {max(gains):.2f}" if len(gains) > 1 else "-",
                "must": f"{row.must:g}",
                "aim": "-" if row.aim is None else f"{row.aim:g}",
                "reached": reached(median(gains), row.must, row.aim),
            }
        )
    return rows
