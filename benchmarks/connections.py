"""Compares the callers' routes to a server in two trees, and with etcd if it is installed, in alternating turns.

The targets are against f6e76818b, release 4.0.0, whose far callers use Ray calls and a relay actor.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Final, NamedTuple

from benchmarks.against import reached, running_sides
from benchmarks.rivals.registry import RIVALS
from benchmarks.shapes.side import STORE, Turn
from benchmarks.shapes.table import Load, Shape, StoreName
from benchmarks.shapes.turns import Contender, Results, Run, Size, conditions, measure, until_a_failure
from tests.support.checkouts import BASE, HERE
from tests.support.measuring.figures import short

UNHARMED: Final = 0.85
ETCD: Final = next(rival for rival in RIVALS if rival.name == "etcd")
ETCD_SHARE: Final = 0.5
"""etcd's turns are shorter, because the base's callers leave their relay after a pause of five seconds."""


class Row(NamedTuple):
    title: str
    store: StoreName
    load: Load
    must: float = UNHARMED


ROWS: Final = {  # Neighbours share their store and their callers, which take long to start.
    "far-put": Row("a lone far caller: puts", "far", Load("put"), 1.2),
    "far-get": Row("a lone far caller: gets", "far", Load("get"), 1.4),
    "far-lease-get": Row("a lone far caller: lease gets", "far", Load("lease get"), 4),
    "far-task": Row("far tasks that connect, put once and close", "far", Load("task")),
    "far-aio-256": Row("256 far coroutines: puts", "far", Load("put", coroutines=256)),
    "far-100-kb": Row("64 far coroutines: puts of 100 kB", "far", Load("put", coroutines=64, value_bytes=100_000)),
    "far-16-put": Row("16 far processes: puts", "far", Load("put", 16), 1.4),
    "far-16-get": Row("16 far processes: gets", "far", Load("get", 16), 1.25),
    "far-16-lock": Row("16 far processes: locks", "far", Load("lock", 16), 1.4),
    "far-16-first": Row("16 far processes: puts in their first 3 s", "far", Load("put", 16, reconnects=True), 2.5),
    "near-16-put": Row("16 near processes: puts", "near", Load("put", 16)),
    "near-put": Row("a lone near caller: puts", "near", Load("put")),
    "near-get": Row("a lone near caller: gets", "near", Load("get")),
}
SHAPES: Final = {name: Shape(row.store, row.load, ()) for name, row in ROWS.items()}


def run_connections(base: str, names: Sequence[str], size: Size, say: Callable[[str], object]) -> Run:
    """Measures these `ROWS` in the working tree and in `base`, a commit or a folder with a checkout."""
    results: Results = {}
    facts = [conditions(size)]
    with running_sides(base, size.cpus) as sides, until_a_failure(say):
        stores = {label: Contender(side, STORE) for label, side in sides.items()}
        rivals = {}
        if ETCD.is_installed:
            facts.append(sides[HERE].call("start_rival", ETCD.name, ETCD.module))
            rivals[ETCD.name] = Contender(sides[HERE], ETCD.name, ETCD_SHARE)
        else:
            say(f"etcd is left out; to install it: {ETCD.install}")
        for name in names:
            results[name] = measure(name, stores if ROWS[name].load.reconnects else stores | rivals, size, say, SHAPES)
            (row,) = target_rows({name: results[name]})
            say(f"{row['callers']}: {row['times the base']} times the base, {row['times etcd']} times etcd")
    return Run(results, f"{', '.join(facts)}; the base is {base}.")


def target_rows(results: Results) -> list[dict[str, str]]:
    """One row for each load that was measured: the median rates, and the medians of the ratios within each turn."""
    rows = []
    for name, turns in results.items():
        gains, over_etcd = (_ratios(turns[HERE], turns.get(other, ())) for other in (BASE, ETCD.name))
        rows.append(
            {
                "callers": ROWS[name].title,
                **{label: _median(turns.get(label, ()), "per_s") for label in (BASE, HERE, ETCD.name)},
                "times the base": f"{median(gains):.2f}",
                "range": f"{min(gains):.2f} to {max(gains):.2f}" if len(gains) > 1 else "-",
                "must": f"{ROWS[name].must:g}",
                "reached": reached(median(gains), ROWS[name].must),
                "times etcd": f"{median(over_etcd):.2f}" if over_etcd else "-",
                "CPU µs": ", ".join(_median(turns.get(label, ()), "cpu_us") for label in (BASE, HERE, ETCD.name)),
            }
        )
    return rows


def _ratios(ours: Sequence[Turn], theirs: Sequence[Turn]) -> list[float]:
    return [our["per_s"] / their["per_s"] for our, their in zip(ours, theirs, strict=False)]


def _median(turns: Sequence[Turn], measure_name: str) -> str:
    return short(median(turn[measure_name] for turn in turns)) if turns else "-"
