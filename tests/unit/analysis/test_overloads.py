"""A run on an overloaded machine says so beside its numbers, and does not blame the network."""

from __future__ import annotations

import json
import logging
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest

from raft_actors import analysis, simulate
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.analysis.overloads import Overload, overloads
from raft_actors.analysis.plots import report
from raft_actors.analysis.stats.parts import breakdown
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import S, event, op, run_of

pytestmark = pytest.mark.cpu_only
WARNING = "overloaded, so latencies may be too high: other programs took over a third of the machine's CPU"


def overloaded(run: analysis.Run, start_s: float, end_s: float) -> analysis.Run:
    details = json.dumps({"process": "machine", "ms": round(1000 * (end_s - start_s))})
    busy = run.events.tail(1).assign(t_event=round(end_s * S), member=pd.NA, kind="stall", details=details)
    return replace(run, events=pd.concat([run.events, busy], ignore_index=True))


@pytest.fixture(scope="module")
def quiet() -> analysis.Run:
    """Requests whose tag `when` is "before", "plain", "delayed" and "killed"."""
    with simulate(seed=1) as sim:
        store = sim.connect()
        store.put("k", 0)
        sim.faults.delay((5, 5))  # stands for the waits for a core, so the tests remove its row
        for when in ("before", "plain", "delayed", "killed"):
            sim.sleep(1)
            if when == "delayed":
                sim.faults.delay((50, 50))
            if when == "killed":
                sim.faults.heal()
                sim.faults.kill("leader")
            with store.span("request", when=when):
                store.put("k", 1)
    return replace(sim.run, faults=sim.run.faults.iloc[1:])


def test_a_wait_for_a_core_is_not_blamed_on_the_network_but_injected_faults_keep_their_causes(
    quiet: analysis.Run,
) -> None:
    run = overloaded(quiet, quiet.spans["t_invoke"][1] / S - 0.5, 60)
    for frame in ("ops", "spans"):
        before, after = (analysis.explain(each, frame).tail(4) for each in (quiet, run))
        causes = list(before["cause"])
        assert [cause.split()[-1] for cause in causes] == ["network", "network", "network", "leader"]
        assert list(after["cause"]) == [causes[0], "overloaded machine", *causes[2:]]
        assert after.drop(columns="cause").equals(before.drop(columns="cause"))
    assert list(breakdown(run, "when").query("group.str.contains('plain')")["cause"]) == ["overloaded machine"] * 2


def test_a_wait_in_the_client_behind_no_batch_may_be_a_wait_for_a_core() -> None:
    timed = {"queued_us": 90_000, "seeking_us": 0, "lost_us": 0, "server_wait_us": 0, "apply_us": 0}
    busy = event(4, None, "stall", process="machine", ms=2000)
    run = run_of([op(at_s, 100, name="get") | timed for at_s in (1, 3)], events=[busy])
    assert list(analysis.explain(run)["cause"]) == ["client queue", "overloaded machine"]


def test_the_intervals_of_each_machine_are_joined() -> None:
    ends = [(2, {}), (3, {"node": "b"}), (4.1, {}), (9, {})]
    run = run_of([op(1, 5)], events=[event(s, None, "stall", process="machine", ms=2000, **of) for s, of in ends])
    assert overloads(run.events) == [(0, round(4.1 * S), None), Overload(S, 3 * S, "b"), (7 * S, 9 * S, None)]


@pytest.mark.parametrize("is_overloaded", [True, False])
def test_the_warning_is_where_the_numbers_are_read(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, is_overloaded: bool
) -> None:
    monkeypatch.setattr(report, "picture", lambda *_, **__: "")  # drawing is slow
    monkeypatch.setattr(report, "overview", lambda _: None)
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=1)) as writer:
        row = {"op_id": "a-1", "client": "a", "op": "get", "key": "k", "status": "ok", "found": False}
        writer.record("ops", row | {"t_invoke": S, "t_return": 2 * S})
        if is_overloaded:
            details = {"process": "machine", "ms": 2000, "node": "10.0.0.2"}
            writer.record("events", {"time": 3 * S, "kind": "stall", "details": details})
    with caplog.at_level(logging.WARNING, "raft_actors"):
        run = analysis.load_run(tmp_path / "run")
    assert (f"{WARNING} on node 10.0.0.2 for 2 s" in caplog.text) == is_overloaded
    assert ("on an overloaded machine" in repr(run)) == is_overloaded
    analysis.write_report(run, analysis.check_run(run), tmp_path / "report.html")
    analysis.write_comparison(run, run, tmp_path / "comparison.html")
    for page in tmp_path.glob("*.html"):
        assert ("overloaded, so latencies may be too high" in page.read_text().split("<table")[0]) == is_overloaded


@pytest.mark.parametrize(
    ("release", "is_simulated", "is_unknown"), [("4.0.0", False, True), ("4.0.0", True, False), ("4.1.0", False, False)]
)
def test_an_older_run_says_that_it_does_not_know(release: str, is_simulated: bool, is_unknown: bool) -> None:
    run = run_of([op(1, 5)])
    run.meta.update(versions={"raft_actors": release}, simulated=is_simulated, seed=1)
    assert any("does not record whether other programs" in each.text for each in was_anything_slow(run)) == is_unknown
