"""Updates docs/results from a file in build/results: `make results FILE=build/results/chaos.csv`.

Campaigns and benchmarks write only to build/, so a trial run changes no tracked file. This command publishes the latest
run in FILE. After a benchmark, or without FILE, it also writes the benchmark tables of the documents again.

A generated part is between the lines `<!-- measured: NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks import explore_tables, manual_tables, simulation
from benchmarks.addons.capacity import tables as capacity
from benchmarks.addons.durable.comparison import GOALS
from benchmarks.addons.entities import comparison as entities
from benchmarks.published import publish_run, read_runs
from benchmarks.rivals.comparison import own_rows, rival_rows
from benchmarks.rivals.figure import draw
from benchmarks.shapes.table import SHAPES
from benchmarks.shapes.turns import REPOSITORY, Results, Run
from tests.support.campaigns.results import publish_campaign


class Part(NamedTuple):
    """A generated table."""

    file: str
    rows: Callable[[Results], Sequence[Mapping[str, str]]]
    is_secondary: bool = False
    """Whether another table already states the file's conditions. If the file has several runs, this one does too."""
    remark: Callable[[Results], str] = lambda _: ""


PARTS: Final = {
    "rivals": Part("rivals.json", rival_rows),
    "summary": Part("rivals.json", manual_tables.headline_rows, is_secondary=True),
    "cpu": Part("rivals.json", manual_tables.cpu_rows, is_secondary=True),
    "own": Part("rivals.json", own_rows, is_secondary=True),
    "sweep": Part("simulation.json", simulation.sweep_rows, remark=manual_tables.sweep_duration),
    "kills": Part("simulation.json", manual_tables.kill_rows, remark=manual_tables.kills_duration),
    "bad_networks": Part("bad-networks.json", manual_tables.network_rows),
    "explore": Part("explore.json", explore_tables.bug_rows),
    "explore_crashes": Part("explore.json", explore_tables.crash_rows, is_secondary=True),
    "durable": Part("durable-actors.json", manual_tables.durable_call_rows),
    "durable_costs": Part("durable-actors.json", manual_tables.durable_cost_rows, is_secondary=True),
    "durable_rivals": Part("durable-rivals.json", manual_tables.durable_rival_rows),
    "entities": Part("entities.json", manual_tables.entity_rows),
    "capacity": Part("capacity.json", manual_tables.capacity_rows),
    "large_restart": Part("large-restart.json", lambda results: capacity.step_rows(results["steps"])),
    "large_replace": Part("large-replace.json", lambda results: capacity.step_rows(results["steps"])),
}
PUBLISHED: Final = REPOSITORY / "docs" / "results"
PUBLISHABLE: Final = tuple(dict.fromkeys(part.file for part in PARTS.values()))
DOCUMENTS: Final = (REPOSITORY / "README.md", REPOSITORY / "docs" / "performance.md")
MARKERS: Final = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def in_table_order(shapes: Collection[str]) -> list[str]:
    """Sorts the shapes as in their table, where neighbours share their store."""
    return [name for name in (*SHAPES, *GOALS, *entities.PARTS) if name in shapes]


def publish_benchmark(path: Path, published: Path) -> None:
    """Copies a run to the folder `published`. Raises ValueError for a benchmark that no document shows."""
    if path.name not in PUBLISHABLE or (run := Run.read(path)) is None:
        raise ValueError(f"no document shows {path.name}: give {' or '.join(PUBLISHABLE)}")
    publish_run(run, published / path.name)


def write_documents() -> None:
    """Brings the documents and the picture up to date."""
    for document in DOCUMENTS:
        document.write_text(filled(document.read_text(), PUBLISHED))
    if runs := read_runs(PUBLISHED / "rivals.json"):
        draw({shape: sides for run in runs for shape, sides in run.results.items()}, PUBLISHED / "rivals.png")


def filled(text: str, folder: Path) -> str:
    """The document with its parts as the runs in `folder` give them."""
    return MARKERS.sub(lambda found: f"{found[1]}\n{_tables(PARTS[found[2]], folder)}\n\n{found[3]}", text)


def _tables(part: Part, folder: Path) -> str:
    """One table for each run that has some of the part's rows, so that no figure stands above another's conditions."""
    runs, paragraphs = read_runs(folder / part.file), []
    for run in runs:
        if rows := part.rows(run.results):
            conditions = "" if part.is_secondary and len(runs) == 1 else run.conditions
            paragraphs += [markdown(rows), f"{conditions} {part.remark(run.results)}".strip()]
    return "\n\n".join(filter(None, paragraphs)) or "No run is published."


def markdown(rows: Sequence[Mapping[str, str]]) -> str:
    """A table whose head is the keys of the rows."""
    lines = [list(rows[0]), ["---"] * len(rows[0]), *(list(row.values()) for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


PUBLISHERS: Final = {".csv": publish_campaign, ".json": publish_benchmark}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.publish", description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, metavar="FILE")
    file = parser.parse_args().file
    if file is not None:
        if not file.is_file() or file.suffix not in PUBLISHERS:
            parser.error(f"{file} is not a result: give the file that a campaign or benchmark names at its end")
        try:
            PUBLISHERS[file.suffix](file, PUBLISHED)
        except ValueError as rejection:
            parser.error(str(rejection))
    if file is None or file.suffix == ".json":
        write_documents()


if __name__ == "__main__":
    main()
