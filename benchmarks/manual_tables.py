"""Chooses what the manual shows of a benchmark, whose own tables also have targets and regression checks.

Each function returns the rows of the shapes that a run has measured.
"""

from __future__ import annotations

from typing import Final

from benchmarks import against
from benchmarks.addons.durable.actors import DURABLE
from benchmarks.addons.durable.comparison import call_rows
from benchmarks.addons.durable.table import NOT_SAVED
from benchmarks.rivals.comparison import rival_rows
from benchmarks.shapes.side import KINDS, PLAIN, STORE
from benchmarks.shapes.table import SHAPES
from benchmarks.shapes.turns import Results

Rows = list[dict[str, str]]

HEADLINES: Final = ("far-16-put", "far-16-get", "aio-256", "far-put")
CPU_SHAPES: Final = ("far-put", "near-put", "near-lease-get", "far-16-put", "aio-256", "100-kb")
DURABLE_CALLS: Final = ("count", "count-16", "overlapping-16", "get", "behind", "entity")


def headline_rows(results: Results) -> Rows:
    return rival_rows(results, HEADLINES, (STORE, PLAIN, "etcd"))


def cpu_rows(results: Results) -> Rows:
    shown = {shape: results[shape] for shape in CPU_SHAPES if shape in results}
    return [
        {"callers and operation": SHAPES[row["shape"]].title} | {kind: row[kind] for kind in (*KINDS, "all")}
        for row in against.cpu_rows(shown, sides=[STORE])
    ]


def durable_rows(results: Results) -> Rows:
    return call_rows(results, DURABLE_CALLS, (DURABLE, NOT_SAVED))
