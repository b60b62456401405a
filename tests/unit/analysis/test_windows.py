"""Each function that cuts a run into windows rejects a window that would exhaust the memory."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from raft_actors import analysis
from tests.support.analysis.runs import op, run_of


@pytest.mark.parametrize("cut", [analysis.rate, analysis.percentiles, analysis.plot_rate, analysis.plot_percentiles])
def test_a_tiny_window_is_rejected(cut: Callable[[analysis.Run, str], object]) -> None:
    with pytest.raises(analysis.ConfigError, match=r"window='1us' cuts 1\.1 s into more than 1,000,000 windows"):
        cut(run_of([op(0, 5), op(1, 100)]), "1us")


@pytest.mark.slow
def test_the_report_of_a_very_long_run_takes_longer_windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.analysis.stats.series.WINDOWS_MAX", 10)
    run = run_of([op(0, 5), op(25, 5)])
    assert "windows of about 3s" in analysis.overview(run).axes[0].get_title("left")
    analysis.write_report(run, analysis.check_run(run), tmp_path / "report.html")


def test_the_advised_window_is_accepted() -> None:
    run = run_of([op(0, 5), op(1, 100)])
    with pytest.raises(analysis.ConfigError) as raised:
        analysis.rate(run, "1ns")
    assert len(analysis.rate(run, str(raised.value).split('"')[1])) == 1100
