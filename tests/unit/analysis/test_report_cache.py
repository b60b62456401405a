"""A report computes each of its tables once, however many of its parts need that table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raft_actors import analysis
from raft_actors.analysis.stats import disturbances, gaps, outages
from tests.support.analysis.runs import S, event, fault, op, run_of, steady


@pytest.mark.long
@pytest.mark.usefixtures("without_pixels")
def test_a_report_computes_each_table_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its text, its tables and two of its figures need the faults' costs and the stalls. A run itself keeps nothing."""
    calls: Counter[str] = Counter()

    def counted(name: str, original: Callable[..., Any], *arguments: Any) -> Any:
        calls[name] += 1
        return original(*arguments)

    for module, name in ((gaps, "Gaps"), (outages, "_periods"), (disturbances, "_stalling_faults")):
        monkeypatch.setattr(module, name, partial(counted, name, getattr(module, name)))
    stall = event(3, 0, "stall", process="peer", ms=300, cpu_ms=0)
    run = run_of([*steady(0, 1), op(1, 2000), *steady(3, 4)], faults=[fault(1)], events=[stall])
    analysis.write_report(run, analysis.check_run(run), tmp_path / "report.html")
    assert calls == {"Gaps": 1, "_periods": 1, "_stalling_faults": 1}
    run.ops["status"] = run.ops["status"].mask(run.ops["t_invoke"] == S, "unknown")
    assert analysis.unavailability(run)["n_unknown"].tolist() == [1]
