"""Publishing a benchmark replaces its figures, hides its base, and keeps each figure's own conditions."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import publish
from benchmarks.addons.durable.actors import DURABLE
from benchmarks.addons.durable.rivals.comparison import CONTENDERS, COUNTER_SHAPES
from benchmarks.addons.durable.table import DURABLE_SHAPES, NOT_SAVED
from benchmarks.bad_networks import ROWS, TRIALS
from benchmarks.explore_tables import CORRECTED
from benchmarks.manual_tables import NETWORK_FIGURES
from benchmarks.published import read_runs
from benchmarks.rivals.figure import draw
from benchmarks.shapes.side import KINDS, PLAIN, STORE
from benchmarks.shapes.table import SHAPES
from benchmarks.shapes.turns import Results, Run
from tests.support.checkouts import BASE, HERE


def published(folder: Path, name: str, results: Results, conditions: str) -> Path:
    Run(results, conditions).write(saved := folder / "build" / f"{name}.json")
    publish.publish_benchmark(saved, folder)
    return folder / saved.name


def lines_of(part: str, folder: Path) -> list[str]:
    """Without the markers, the tables' heads and empty lines."""
    lines = publish.filled(f"<!-- measured: {part} -->\n<!-- end -->", folder).splitlines()[1:-1]
    return [line for line in lines if line and not line.startswith(("| ---", "| measure |"))]


def test_a_partial_run_replaces_its_figures_and_leaves_the_others_their_conditions(tmp_path: Path) -> None:
    def after(shapes: str, per_s: float, day: str) -> list[str]:
        published(tmp_path, "entities", {shape: {HERE: [{"per_s": per_s}]} for shape in shapes.split()}, day)
        return [line.removesuffix(" |").rpartition("| ")[2] for line in lines_of("entities", tmp_path)]

    assert after("lone new-64", 1, "Monday.") == ["1", "1", "Monday."]
    assert after("lone", 2, "Tuesday.") == ["1", "Monday.", "2", "Tuesday."]
    assert after("lone", 3, "Wednesday.") == ["1", "Monday.", "3", "Wednesday."]
    assert after("lone new-64", 4, "Friday.") == ["4", "4", "Friday."]
    assert len(read_runs(tmp_path / "entities.json")) == 1


def test_a_secondary_table_states_its_conditions_once_its_file_has_two_runs(tmp_path: Path) -> None:
    sides = {DURABLE: [{"per_s": 2.0}]}
    published(tmp_path, "durable-actors", {"count": sides, "count-restart": sides}, "Monday.")
    assert "Monday." not in lines_of("durable_costs", tmp_path)
    published(tmp_path, "durable-actors", {"count": sides}, "Tuesday.")
    assert lines_of("durable_costs", tmp_path)[-1] == "Monday."


@pytest.mark.parametrize(
    ("conditions", "shown"),
    [
        ("Five seeds. The base is 446bf3c1.", "Five seeds."),
        ("Ray 2.61.0; the base is v3.1.0.", "Ray 2.61.0."),
        ("Ray 2.61.0; the base is 0d6d9bcd; Restate 1.8.1.", "Ray 2.61.0; Restate 1.8.1."),
    ],
)
def test_the_base_is_not_published(conditions: str, shown: str, tmp_path: Path) -> None:
    ours = [{"slowest": 1.0}, {"slowest": 2.0}, {"slowest": 4.0}]
    path = published(tmp_path, "bad-networks", {"crash-600": {BASE: [{"slowest": 60}], HERE: ours}}, conditions)
    assert read_runs(path) == [Run({"crash-600": {HERE: ours}}, shown)]
    assert lines_of("bad_networks", tmp_path)[1:] == [
        "| syncs of 600 ms | longest put after the leader's crash, s | 4 |",
        shown,
    ]


def test_the_manual_asks_only_for_figures_that_the_network_trials_have() -> None:
    """A misspelt trial would silently lose its row."""
    measured = {(trial, row.figure) for row in ROWS for trial in row.trial.split() if trial in TRIALS}
    assert {(trial, figure) for *_, trial, figure in NETWORK_FIGURES} <= measured


def test_published_runs_fill_the_documents(tmp_path: Path) -> None:
    measures = {*KINDS, "cpu_us", "bytes", *(target.measure for shape in SHAPES.values() for target in shape.targets)}
    slow, fast = [dict.fromkeys(measures, 2.0)], [dict.fromkeys(measures, 3000.123456)]
    steps = {"steps": {"fill": [{"took_s": 7.0, "member_bytes": 2**31, "disk_bytes": 2**30, "host_bytes": 0}]}}
    simulated = {"elect_ms count": 100, "elect_ms p50": 800, "0.1 p99_ms": 700, "results_s": 10.0}
    experiment = {"ray": [simulated | {"results_s": 300}], "simulated": [simulated], "seeds": [simulated]}
    search = {HERE: [{"cpu_s": 1.0, "runs": 3, "faults": 1}], CORRECTED: [{"runs": 140.0, "alarms": 0}]}
    runs: dict[str, Results] = {
        "rivals": {name: {STORE: fast, PLAIN: slow} for name in SHAPES},
        "durable-actors": {name: {DURABLE: slow, NOT_SAVED: fast} for name in DURABLE_SHAPES},
        "durable-rivals": dict.fromkeys(
            COUNTER_SHAPES, dict.fromkeys(CONTENDERS, fast) | {CONTENDERS[0]: [{"per_s": 1200.0}]}
        ),
        "entities": {
            "restate": {HERE: [{"per_s": 5.0}], "Restate": [{"per_s": 10.0}], "empty Ray actor": [{"per_s": 15.0}]}
        },
        "capacity": {"list": {HERE: [{"sessions": 2, "quota_bytes": 2**20, "cpu_ms": 1}]}},
        "large-restart": steps,
        "large-replace": steps,
        "simulation": {"kills": experiment, "sweep": experiment},
        "bad-networks": {"waits-lock": {HERE: [{"slowdown": 1.5}]}},
        "explore": {"bank": search, "a crash": search},
    }
    for name, results in runs.items():
        published(tmp_path, name, results, f"The conditions of {name}.")
    readme, page = (publish.filled(document.read_text(), tmp_path) for document in publish.DOCUMENTS)
    tables = "\n".join(line for part in publish.PARTS for line in lines_of(part, tmp_path))
    assert "| 16 processes, far: `put`, per second | 3,000 | 2 | - |" in readme
    assert "| DBOS on PostgreSQL | 2.5 |" in page
    assert "| calls a second with one host | 5 |\n| calls a second of Restate, under the same load | 10 |" in page
    assert "| restart with a counter | 0.5 s |" in page
    assert "| `start` of a new store, s | 3,000 |" in page
    assert "| sessions in 1 GiB: dicts in a list | 2,000 |" in page
    assert page.count("| fill | 7 | 2.00 | 1.00 | - | - |") == 2
    assert "| until a new leader is elected, on Ray | - | 800 |" in page
    assert "| 700 | 700 (- to -) |" in page
    assert page.count("the command took 300 s on Ray, and 10 s in a simulation") == 2
    assert "| 5 % loss | six workers share a lock: slowdown | 1.5 |" in page
    assert [name for name in runs if f"The conditions of {name}." not in tables] == []
    assert "No run is published" not in readme + page + tables
    draw(runs["rivals"], tmp_path / "rivals.png")
    assert (tmp_path / "rivals.png").read_bytes().startswith(b"\x89PNG")
