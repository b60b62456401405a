"""The report, `raft-analysis explain` and `trace` show the causes. The campaign "perfetto" reads a real trace."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from raft_actors import simulate
from raft_actors.analysis.__main__ import main
from raft_actors.analysis.stats import trace
from raft_actors.analysis.stats.parts import CAUSES


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A put in each of five seconds. The fourth meets a slow disk."""
    with simulate(1, record_dir=str(tmp_path_factory.mktemp("runs"))) as sim:
        store = sim.connect()
        for second in range(1, 6):
            sim.sleep(second - sim.now_s)
            if second == 4:
                sim.faults.slow_disk(0, 60)
            store.put(str(second), 0)
            sim.faults.heal()
    return sim.run.path


def printed(*arguments: object) -> str:
    return CliRunner().invoke(main, list(map(str, arguments)), catch_exceptions=False).output


def test_explain_prints_the_breakdown_and_the_slowest_operations(run: Path) -> None:
    breakdown, slowest = printed("explain", run).split("The slowest operations")
    assert "cause: disk\n    disk 60 ms" in breakdown
    assert (slowest.strip().splitlines()[1].endswith(" disk"), slowest.count(CAUSES["disk"])) == (True, 1)
    assert '"cause": "disk"' in printed("explain", run, "--format=json")
    assert "no columns ['colour']" in printed("explain", run, "--by=colour")


@pytest.mark.slow
@pytest.mark.usefixtures("without_pixels")
def test_the_report_begins_with_the_causes(run: Path) -> None:
    printed("report", run)
    answers, rest = (run / "report.html").read_text().split('alt="What the latency is made of"')
    assert f"The cause: {CAUSES['disk']}." in answers
    assert CAUSES["disk"] in rest.split("<h2>The store")[0].split("The slowest operations")[1]


@pytest.mark.parametrize(("window", "keys"), [([], "345"), (["--start=4.03"], "45"), (["--end=2.5"], "12")])
def test_a_trace_has_its_window_and_the_parts_fill_each_operation(
    run: Path, window: list[str], keys: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trace, "OPERATIONS_MAX", 3)
    assert ("3 of 5 operations" in printed("trace", run, *window)) == (not window)
    _, *events = json.loads((run / "trace.json").read_text())["traceEvents"]
    assert "".join(each["args"]["key"] for each in events if "args" in each) == keys
    times = [each["ts"] for each in events if each["id2"] == events[0]["id2"]]
    assert times[::2] == times[1::2] == sorted({*times})


def test_an_empty_window_is_an_error(run: Path) -> None:
    assert "no operation in this window" in printed("trace", run, "--start=100")
