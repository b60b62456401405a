"""Updates docs/results from a file in build/results: `make results FILE=build/results/chaos.csv`.

Campaigns and benchmarks write only to build/, so a trial run changes no tracked file. This command publishes the latest
run in FILE. After a benchmark, or without FILE, it also writes the benchmark tables of the documents again.

A generated part is between the lines `<!-- measured: NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks import manual_tables
from benchmarks.rivals.comparison import own_rows, rival_rows
from benchmarks.rivals.figure import draw
from benchmarks.shapes.turns import REPOSITORY, Results, Run
from tests.support.campaigns.results import publish_campaign


class Part(NamedTuple):
    """A generated table."""

    file: str
    rows: Callable[[Results], Sequence[Mapping[str, str]]]
    is_secondary: bool = False
    """Whether another table already states the file's conditions."""


PARTS: Final = {
    "rivals": Part("rivals.json", rival_rows),
    "summary": Part("rivals.json", manual_tables.headline_rows, is_secondary=True),
    "cpu": Part("rivals.json", manual_tables.cpu_rows, is_secondary=True),
    "own": Part("rivals.json", own_rows, is_secondary=True),
    "durable": Part("durable-actors.json", manual_tables.durable_rows),
}
PUBLISHED: Final = REPOSITORY / "docs" / "results"
PUBLISHABLE: Final = tuple(dict.fromkeys(part.file for part in PARTS.values()))
DOCUMENTS: Final = (REPOSITORY / "README.md", REPOSITORY / "docs" / "performance.md")
MARKERS: Final = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def publish_benchmark(path: Path, published: Path) -> None:
    """Replaces the whole run in the folder `published`, so that no table mixes two machines or releases.

    Raises ValueError for a benchmark that no document shows.
    """
    if path.name not in PUBLISHABLE:
        raise ValueError(f"no document shows {path.name}: give {' or '.join(PUBLISHABLE)}")
    _run_in(path).write(published / path.name)


def write_documents() -> None:
    """Brings the documents and the picture up to date."""
    for document in DOCUMENTS:
        document.write_text(filled(document.read_text(), PUBLISHED))
    draw(_run_in(PUBLISHED / "rivals.json").results, PUBLISHED / "rivals.png")


def filled(text: str, folder: Path) -> str:
    """The document with its parts as the runs in `folder` give them."""
    return MARKERS.sub(lambda found: f"{found[1]}\n{_table(PARTS[found[2]], folder)}\n\n{found[3]}", text)


def _table(part: Part, folder: Path) -> str:
    run = _run_in(folder / part.file)
    if not (rows := part.rows(run.results)):
        return "The published run has not measured this."
    return markdown(rows) if part.is_secondary else f"{markdown(rows)}\n\n{run.conditions}"


def _run_in(path: Path) -> Run:
    if (run := Run.read(path)) is None:
        raise ValueError(f"{path} is missing")
    return run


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
