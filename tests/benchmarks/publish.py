"""Copies a benchmark's run to docs/results, and writes the tables of the README and the manual from there.

A generated part is between the lines `<!-- measured: NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.benchmarks import bad_networks, explore_tables, simulation
from tests.benchmarks.against import HERE, cpu_rows
from tests.benchmarks.capacity import tables as capacity
from tests.benchmarks.durable.actors import DURABLE, EVERY_CALL
from tests.benchmarks.durable.comparison import GOALS, call_rows, cost_rows, rate
from tests.benchmarks.durable.rivals.comparison import counter_rows
from tests.benchmarks.durable.table import DURABLE_SHAPES, NOT_SAVED, DurableShape
from tests.benchmarks.entities import comparison as entities
from tests.benchmarks.figures import short
from tests.benchmarks.rivals.comparison import own_rows, rival_rows
from tests.benchmarks.rivals.figure import draw
from tests.benchmarks.shapes.side import KINDS, PLAIN, STORE, Turn
from tests.benchmarks.shapes.table import SHAPES
from tests.benchmarks.shapes.turns import REPOSITORY, Results, Run

PUBLISHED: Final = REPOSITORY / "docs" / "results"
PUBLISHABLE: Final = (
    "rivals.json",
    "durable-actors.json",
    "durable-rivals.json",
    "entities.json",
    "capacity.json",
    "large-restart.json",
    "large-replace.json",
    "simulation.json",
    "bad-networks.json",
    "explore.json",
)
DOCUMENTS: Final = tuple(REPOSITORY / name for name in ("README.md", "docs/choosing.md", "docs/performance.md"))
PART: Final = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
IN_THE_SUMMARY: Final = ("far-16-put", "far-16-lease-get", "aio-256", "far-put")
CPU_SHAPES: Final = ("far-put", "near-put", "near-lease-get", "far-16-put", "near-16-put", "aio-256", "100-kb")
PICTURE: Final = "![Operations per second of each candidate under four loads](results/rivals.png)"
DURABLE_IN_THE_SUMMARY: Final = ("count", "behind", "dict")


def in_table_order(shapes: Collection[str]) -> list[str]:
    """Sorts the shapes as in their table, where neighbours share their store."""
    return [name for name in (*SHAPES, *GOALS, *entities.PARTS) if name in shapes]


def publish_benchmark(path: Path, published: Path) -> None:
    """Copies a run to the folder `published`, and keeps the earlier results and conditions of shapes that it lacks.

    Raises ValueError for a benchmark that no document shows.
    """
    if path.name not in PUBLISHABLE or (run := Run.read(path)) is None:
        raise ValueError(f"no document shows {path.name}: give {' or '.join(PUBLISHABLE)}")
    results = earlier.results | run.results if (earlier := Run.read(published / path.name)) else run.results
    shapes = dict.fromkeys([*in_table_order(results), *results])  # the capacity benchmarks keep their own order
    conditions = run.conditions
    if earlier is not None and len(results) > len(run.results):
        addition = f" Measured again: {', '.join(f'`--shape={shape}`' for shape in run.results)}. {run.conditions}"
        conditions = earlier.conditions.removesuffix(addition) + addition
    Run({shape: results[shape] for shape in shapes}, conditions).write(published / path.name)


def write_documents() -> None:
    """Bring the documents and the picture up to date."""
    for document in DOCUMENTS:
        document.write_text(filled(document.read_text(), PUBLISHED))
    if (rivals := Run.read(PUBLISHED / "rivals.json")) is not None:
        draw(rivals.results, PUBLISHED / "rivals.png")


def filled(text: str, folder: Path) -> str:
    """The document with its parts as the runs in `folder` give them."""
    parts = {}
    if (rivals := Run.read(folder / "rivals.json")) is not None:
        parts["summary"] = markdown(rival_rows(rivals.results, IN_THE_SUMMARY, (STORE, PLAIN, "etcd")))
        parts["rivals"] = f"{PICTURE}\n\n{markdown(rival_rows(rivals.results))}\n\n{rivals.conditions}"
        parts["own"] = markdown(own_rows(rivals.results))
        parts["cpu"] = markdown(_cpu(rivals))
    if (durable := Run.read(folder / "durable-actors.json")) is not None:
        parts["durable"] = f"{markdown(call_rows(durable.results))}\n\n{durable.conditions}"
        parts["durable_costs"] = markdown(cost_rows(durable.results))
    if (counters := Run.read(folder / "durable-rivals.json")) is not None:
        parts["durable_rivals"] = f"{markdown(counter_rows(counters.results))}\n\n{counters.conditions}"
    if (hosts := Run.read(folder / "entities.json")) is not None:
        parts["entities"] = f"{markdown(entities.result_rows(hosts.results))}\n\n{hosts.conditions}"
    if (sessions := Run.read(folder / "capacity.json")) is not None:
        parts["capacity"] = f"{markdown(capacity.result_rows(sessions.results))}\n\n{sessions.conditions}"
    for name in ("restart", "replace"):
        if (large := Run.read(folder / f"large-{name}.json")) is not None:
            parts[f"large_{name}"] = f"{markdown(capacity.step_rows(large.results['steps']))}\n\n{large.conditions}"
    if (simulated := Run.read(folder / "simulation.json")) is not None:
        speed, kills = (rows(simulated.results) for rows in (simulation.speed_rows, simulation.kill_rows))
        parts["simulation_speed"] = f"{markdown(simulation.without_targets(speed))}\n\n{simulated.conditions}"
        parts["simulation_kills"] = markdown(simulation.without_targets(kills))
        parts["simulation_sweep"] = markdown(simulation.sweep_rows(simulated.results))
    if (networks := Run.read(folder / "bad-networks.json")) is not None:
        table = markdown(simulation.without_targets(bad_networks.target_rows(networks.results)))
        parts["bad_networks"] = f"{table}\n\n{networks.conditions}"
    if (explored := Run.read(folder / "explore.json")) is not None:
        parts["explore_crashes"] = markdown(explore_tables.crash_rows(explored.results))
        parts["explore"] = f"{markdown(explore_tables.bug_rows(explored.results))}\n\n{explored.conditions}"
    if durable is not None and counters is not None and hosts is not None:
        parts["durable_summary"] = markdown(_durable_summary(durable.results, counters.results, hosts.results))
    return PART.sub(lambda part: f"{part[1]}\n{parts.get(part[2], 'No run is published.')}\n\n{part[3]}", text)


def _durable_summary(durable: Results, counters: Results, hosts: Results) -> list[dict[str, str]]:
    """A short table of calls per second. The cells of a row come from one run."""

    def row(load: str, turns: Mapping[str, Sequence[Turn]], *contenders: str | None) -> dict[str, str]:
        cells = [short(rate(turns[each])) if each in turns else "-" for each in contenders]
        return dict(zip(("load", "raft-actors", "plain actor", EVERY_CALL, "Restate"), (load, *cells), strict=True))

    def title(shape: DurableShape) -> str:
        return shape.title if shape.settings == "default" else f"{shape.title}, {shape.settings}"

    concurrent, restate = "durable actor, `max_concurrency=64`", "Restate's virtual object"
    return [
        *(
            row(title(DURABLE_SHAPES[x]), durable[x], DURABLE, NOT_SAVED, EVERY_CALL, None)
            for x in DURABLE_IN_THE_SUMMARY
        ),
        row("counter, 16 callers, `max_concurrency=64`", counters["count-16"], concurrent, NOT_SAVED, None, restate),
        row(
            "1,000 entities in one host, 64 calls in flight",
            hosts["restate"],
            HERE,
            entities.PLAIN,
            None,
            entities.RESTATE,
        ),
    ]


def _cpu(run: Run) -> list[dict[str, str]]:
    rows = cpu_rows({name: run.results[name] for name in CPU_SHAPES if name in run.results}, sides=[STORE])
    return [
        {"callers and operation": SHAPES[row["shape"]].title} | {kind: row[kind] for kind in (*KINDS, "all")}
        for row in rows
    ]


def markdown(rows: Sequence[Mapping[str, str]]) -> str:
    """A table whose head is the keys of the rows; nothing without rows."""
    lines = [list(rows[0]), ["---"] * len(rows[0]), *(list(row.values()) for row in rows)] if rows else []
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
