"""The tables, figures and report section on durable actors, for a run whose rows are written by hand."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raft_actors import analysis
from raft_actors.analysis.__main__ import main
from raft_actors.recording.writer import RunFacts, RunWriter

S = 1_000_000_000
KEY = "<b>$a$"
"""Neither HTML nor a formula."""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> analysis.Run:
    """Process 1 is idle from 2 s and dies at 5 s. Process 2 dies in its load. Process 3 is killed permanently."""
    with RunWriter(tmp_path_factory.mktemp("run"), RunFacts(cluster_size=1)) as writer:
        actor = {"key": KEY, "class_name": "Cart", "process": "1"}

        def event(at_s: int, kind: str, process: str, **details: Any) -> None:
            details |= actor | {"process": process, "sender": process}
            writer.record("events", {"time": at_s * S, "kind": f"actor_{kind}", "details": details})

        event(0, "start", "1")
        event(1, "loaded", "1", load_ms=900.0)
        event(5, "last_seen", "1", has_unsent_rows=False)
        event(6, "restart", "2")
        event(8, "restart", "3")
        event(9, "loaded", "3", load_ms=950.0)
        event(10, "last_seen", "3", has_unsent_rows=True)
        call = actor | {"t_start": 2 * S, "outcome": "returned", "wait_ms": 1, "pickle_ms": 0, "commit_ms": 0}
        for checkpoint in (1, 2, 3):
            writer.record(
                "calls", call | {"method": "add", "run_ms": 1, "write_behind": True, "checkpoint": checkpoint}
            )
        writer.record("calls", call | {"method": "pay", "run_ms": 9, "bytes": 1000, "checkpoint": 2})
        commit = {
            "bytes": 9000,
            "attribute": "items",
            "attributes": {"items": 8000},
            "result_bytes": 1000,
            "op_id": "x",
        }
        writer.record("commits", actor | commit | {"t_start": 2 * S, "first_checkpoint": 1, "last_checkpoint": 2})
    loaded = analysis.load_run(writer.directory)
    loaded.meta["t_end"] = 11 * S
    return loaded


def test_write_behind_calls_share_the_bytes_that_no_other_call_has_written(run: analysis.Run) -> None:
    assert list(run.calls["bytes"].fillna(-1)) == [4000, 4000, -1, 1000]
    assert list(run.calls["op_id"].fillna("-")) == ["x", "x", "-", "x"]
    assert list(run.calls["attribute"].dropna()) == ["items", "items"]


def test_a_crash_costs_the_time_from_the_last_heartbeat(run: analysis.Run) -> None:
    crashes = analysis.actor_crashes(run)[["down_ms", "load_ms", "gap_ms", "unconfirmed"]]
    assert crashes.fillna(-1).to_numpy().tolist() == [[1000, -1, 1000, 1], [2000, 950, 3000, 0]]
    assert "from 5.0 s to 6.0 s and in 2 later gaps" in run.gaps[0]


@pytest.mark.usefixtures("without_pixels")
def test_the_report_answers_three_questions(run: analysis.Run, tmp_path: Path) -> None:
    analysis.write_report(run, analysis.check_run(run), tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    assert re.findall("<h2.*?>(.*?)</h2>", page) == [
        *("Was anything lost?", "Was anything slow?", "Durable actors", "The store", "Conditions")
    ]
    assert "Possibly. No commit is recorded for 1 answered write-behind call." in page
    assert "Yes. Cart (&lt;b&gt;$a$) was down for up to 3 s after the longest of 2 crashes, at 6.0 s." in page
    assert "The slowest start took 950 ms" in page
    assert len(analysis.overview(run).axes) == 2, "the only member's leadership says nothing"
    section = page.partition("Durable actors</h2>")[2].partition("<h2>")[0]
    assert section.count("<img") == 4
    assert "Cart.pay (&lt;b&gt;$a$): 10 ms a call, 90 % running" in section
    assert "Cart.items (&lt;b&gt;$a$) wrote 8.0 kB, which is 80 %" in section
    assert "had 2 restarts, which cost 4.0 s" in section
    assert "<b>" not in page


@pytest.mark.long
def test_figures_show_ten_actors_and_the_rest(run: analysis.Run) -> None:
    """Actor N has N calls of N ms, each of which writes N bytes."""
    actors = [{"key": f"{n}", "class_name": "C", "process": f"{n}"} for n in range(1, 14) for _ in range(n)]
    call = {"method": "m", "t_start": S, "outcome": "returned", "wait_ms": 0, "pickle_ms": 0, "commit_ms": 0}
    rows = {
        "calls": [x | call | {"run_ms": int(x["key"])} for x in actors],
        "commits": [x | {"t_start": S, "bytes": int(x["key"]), "attributes": {}, "result_bytes": 0} for x in actors],
        "events": [{"time": 0, "kind": "actor_start", "details": x | {"sender": "s"}} for x in actors],
    }
    many = replace(run, **{name: analysis.frame_from_rows(name, each) for name, each in rows.items()})  # type: ignore[arg-type]
    for plot, name, note in (
        (analysis.plot_call_times, "the rest: 3 methods", "2.33 ms, 100 % running; 6 calls"),
        (analysis.plot_attribute_writes, "the rest: 3 attributes", "14 bytes: 6 writes of 2 bytes"),
        (analysis.plot_actor_crashes, "the rest: 3 actors\n0 restarts", None),
    ):
        axes = plot(many)
        assert [label.get_text() for label in axes.get_yticklabels()][10:] == [name]
        assert note is None or axes.texts[-1].get_text() == note


@pytest.mark.long
def test_the_summary_command_has_the_same_tables(run: analysis.Run) -> None:
    assert CliRunner().invoke(main, ["summary", str(run.path)]).stdout.count("durable actors: ") == 3
    document = json.loads(CliRunner().invoke(main, ["summary", str(run.path), "--format=json"]).stdout)
    assert [row["method"] for row in document["call_times"]] == ["pay", "add"]


def test_a_run_of_the_earlier_format_has_no_actors(tmp_path: Path) -> None:
    (tmp_path / "meta.json").write_text(json.dumps({"format": 10, "utc_start_ns": 0, "closed": True}))
    run = analysis.load_run(tmp_path)
    assert run.meta["complete"]
    for name in ("call_times", "attribute_writes", "actor_crashes"):
        assert getattr(analysis, name)(run).empty
        assert "nothing recorded" in getattr(analysis, f"plot_{name}")(run).texts[0].get_text()
