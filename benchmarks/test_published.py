"""Publishing a benchmark replaces all its figures in the documents."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import manual_tables, publish
from benchmarks.addons.durable.actors import DURABLE
from benchmarks.addons.durable.table import DURABLE_SHAPES, NOT_SAVED
from benchmarks.rivals.figure import draw
from benchmarks.shapes.side import KINDS, PLAIN, STORE
from benchmarks.shapes.table import SHAPES
from benchmarks.shapes.turns import Results, Run


def publish_run(folder: Path, name: str, results: Results, conditions: str) -> None:
    Run(results, conditions).write(saved := folder / "build" / f"{name}.json")
    publish.publish_benchmark(saved, folder)


def lines_of(part: str, folder: Path) -> list[str]:
    """Without the markers, the table's head and empty lines."""
    lines = publish.filled(f"<!-- measured: {part} -->\n<!-- end -->", folder).splitlines()
    return [line for line in lines if line][3:-1]


def test_a_partial_run_leaves_no_figure_of_an_earlier_run(tmp_path: Path) -> None:
    publish_run(tmp_path, "durable-actors", {key: {DURABLE: [{"per_s": 1}]} for key in ("count", "get")}, "Monday.")
    publish_run(tmp_path, "durable-actors", {"count": {DURABLE: [{"per_s": 2}]}}, "Tuesday.")
    assert lines_of("durable", tmp_path) == ["| counter | default | 2 | - |", "Tuesday."]


def test_a_benchmark_that_no_document_shows_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"no document shows crowds\.json"):
        publish_run(tmp_path, "crowds", {}, "Monday.")
    assert not (tmp_path / "crowds.json").exists()


def test_published_runs_fill_the_documents(tmp_path: Path) -> None:
    measures = {*KINDS, "cpu_us", *(target.measure for shape in SHAPES.values() for target in shape.targets)}
    slow, fast = [dict.fromkeys(measures, 2.0)], [dict.fromkeys(measures, 3000.123456)]
    runs: dict[str, Results] = {
        "rivals": {name: {STORE: fast, PLAIN: slow} for name in SHAPES},
        "durable-actors": {name: {DURABLE: slow, NOT_SAVED: fast} for name in DURABLE_SHAPES},
    }
    for name, results in runs.items():
        publish_run(tmp_path, name, results, f"The conditions of {name}.")
    readme, page = (publish.filled(document.read_text(), tmp_path) for document in publish.DOCUMENTS)
    assert "| 16 processes on other nodes: `put`, per second | 3,000 | 2 | - |" in readme
    assert "| `start` of a new store, s | 3,000 |" in page
    assert "| counter | as an entity | 2 | 3,000 |" in page
    assert [page.count(f"The conditions of {name}.") for name in runs] == [1, 1]
    # A misspelt shape would silently lose its row.
    assert len(lines_of("summary", tmp_path)) == len(manual_tables.HEADLINES)
    assert len(lines_of("cpu", tmp_path)) == len(manual_tables.CPU_SHAPES)
    assert len(lines_of("durable", tmp_path)[:-1]) == len(manual_tables.DURABLE_CALLS)
    draw(runs["rivals"], tmp_path / "rivals.png")
    assert (tmp_path / "rivals.png").read_bytes().startswith(b"\x89PNG")
