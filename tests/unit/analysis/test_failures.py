"""A failure ranks as slower than every answer, and printed tables tell that from too little data."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

import pandas as pd
import pytest

from raft_actors import analysis, kv, simulate
from raft_actors.analysis import wording
from raft_actors.analysis.plots import page


@pytest.fixture(scope="module")
def run() -> analysis.Run:
    """Of 200 requests with one put each, 10 time out."""
    with simulate(seed=1) as sim:
        store = sim.connect("caller")
        for number in range(200):
            if number == 100:
                sim.faults.isolate("caller")
            if number == 110:
                sim.faults.heal()
            with suppress(kv.OperationError), store.span("request"):
                store.put("k", number, timeout_s=0.5)
    return sim.run


def printed(table: pd.DataFrame) -> dict[str, str]:
    """Returns the first row as a terminal shows it, after checking that a page shows the same."""
    names, cells, *_ = (line.split() for line in wording.table(table).replace(" %", "%").splitlines())
    on_page = re.findall("<td[^>]*>([^<]*)", page.table("", table).replace(" %", "%"))
    assert on_page[: len(cells)] == cells
    return dict(zip(names, cells, strict=True))


@pytest.mark.parametrize("frame", ["ops", "spans"])
def test_all_functions_agree_on_the_percentiles(run: analysis.Run, frame: str) -> None:
    rows, names = getattr(run, frame), ["p50_ms", "p90_ms", "p99_ms"]
    found = analysis.summary(rows)[names].fillna(-1).iloc[0].tolist()
    assert 0 < found[0] < found[1]
    assert found[2] == -1
    assert analysis.percentiles(rows, "1h")[names].fillna(-1).iloc[0].tolist() == found
    assert analysis.compare(rows, rows, quantiles=[0.5, 0.9, 0.99])["one_ms"].fillna(-1).tolist() == found


def test_a_table_tells_failures_from_too_little_data(run: analysis.Run) -> None:
    answered, names = run.ops.query("status == 'ok'")[:50], ["failed_share", "p99_ms"]
    assert printed(analysis.summary(run)[names])["p99_ms"] == "failed"
    assert printed(analysis.percentiles(run, "1h")[names])["p99_ms"] == "failed"
    assert printed(analysis.summary(answered)[names])["p99_ms"] == "-"
    compared = printed(analysis.compare(answered, run.ops, quantiles=[0.99]).filter(regex="_ms|share"))
    assert (compared["one_ms"], compared["other_ms"]) == ("-", "failed")


@pytest.mark.slow
def test_each_table_of_the_report_ranks_failures(run: analysis.Run, tmp_path: Path) -> None:
    analysis.write_report(run, analysis.check_run(run), tmp_path / "report.html")
    sections = {each.partition("<")[0]: each for each in (tmp_path / "report.html").read_text().split("<h3>")}
    for title in ("Spans", "Operations of your program", "Operations by the faults in force", "Operations by phase"):
        assert '<td data-value="Infinity">failed</td>' in sections[title].partition("</table>")[0], title
