"""A step or a gap gets a warning if a stall or a slow driver, and not its fault, has made it slow.

The runs have three steps of 10 s: without a fault, with 1 % of drops, and with 10 %.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raft_actors import analysis
from raft_actors.analysis import wording
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.faults import attach_sets
from raft_actors.analysis.stats.outages import distributions
from raft_actors.faults import Plan
from raft_actors.kv.cli.demo_run import describe_run
from tests.support.analysis.runs import MS, S, event, fault, labels_of, legend_of, network_fault, op, run_of

pytestmark = pytest.mark.long

Rows = list[dict[str, Any]]


def stall(end_s: float, ms: int, process: str = "peer", member: Any = 1, cpu_ms: int = 0) -> dict[str, Any]:
    return event(end_s, member, "stall", process=process, ms=ms, cpu_ms=cpu_ms)


def blocking_driver(took_ms: dict[int, float] | None = None, slept_ms: dict[int, float] | None = None) -> Rows:
    """Ten operations are due each second. By its number, each may take longer than 5 ms, or follow a sleep."""
    rows, free_s = [], 0.0
    for number in range(300):
        begin_s = max(free_s, number / 10) + (slept_ms or {}).get(number, 0) / 1000
        ms = (took_ms or {}).get(number, 5)
        rows.append(op(begin_s, ms) | {"t_intended": number * 100 * MS})
        free_s = begin_s + ms / 1000
    return rows


def sweep(ops: Rows | None = None, events: Rows | None = None, faults: Rows | None = None) -> Run:
    steps = [(10, 20, 0.01), (20, 40, 0.1)]
    drops = [network_fault(begin, end, Plan().drop(request=share, reply=share)) for begin, end, share in steps]
    return run_of(ops or blocking_driver(), 40, events=events or [], faults=drops + (faults or []))


def warnings_of(run: Run) -> list[str]:
    return analysis.summary(run, "fault")["warning"].fillna("").tolist()


@pytest.mark.slow
def test_a_stall_disturbs_its_step_and_its_gap_in_the_table_the_figures_and_the_report() -> None:
    stalls = [stall(14.3, 2200), stall(14.2, 300, "server"), stall(16.7, 4600, "driver", None), stall(35, 900)]
    run = sweep(blocking_driver({120: 4700}), stalls)
    evidence = (
        "the driver stalled for 4.6 s at 12.1 s; the peer of member 1 stalled for 2.2 s at 12.1 s (and 1 shorter stall)"
    )
    assert warnings_of(run) == ["", "disturbed", ""]
    assert wording.table(analysis.summary(run, "fault")).endswith(f"reply=0.01 (disturbed): {evidence}.")
    assert analysis.unavailability(run)["evidence"].fillna("").tolist() == [evidence, ""]
    assert distributions(analysis.unavailability(run))["disturbed"].tolist() == [0, 1]
    axes = analysis.plot_sweep(run)
    assert "disturbed" in legend_of(axes)
    assert f"At 1 %, {evidence}." in [" ".join(text.split()) for text in labels_of(axes.child_axes[0])]
    axes = analysis.plot_rate(run)
    assert "drop 1 %\ngap 4,700 ms, disturbed" in labels_of(axes)
    assert "disturbed\nby a stall" in legend_of(axes)
    findings = " ".join(finding.text for finding in was_anything_slow(run))
    assert f"reply=0.01” were disturbed: {evidence}." in findings
    assert "4.7 s (disturbed by a stall)" in findings


@pytest.mark.parametrize(
    ("other", "evidence"),
    [
        (stall(35, 900), "the disk of member 1 stalled for 700 ms at 12.3 s"),
        (stall(13, 420), "the peer of member 1 stalled for 420 ms at 12.6 s"),
        (
            stall(13, 800, member=0),
            "the peer of member 0 stalled for 800 ms at 12.2 s; the disk of member 1 stalled for 700 ms at 12.3 s",
        ),
        (
            stall(12.4, 300),
            "the disk of member 1 stalled for 700 ms at 12.3 s; the peer of member 1 stalled for 300 ms at 12.1 s",
        ),
    ],
    ids=["alone", "its peer was stopped", "another peer was", "its peer was, but too briefly"],
)
def test_the_report_names_a_stalled_disk(other: dict[str, Any], evidence: str) -> None:
    run = sweep(blocking_driver({123: 700}), [stall(13, 700, "disk"), other])
    assert any(finding.text.endswith(f"0.01” were disturbed: {evidence}.") for finding in was_anything_slow(run))


def test_the_demo_names_a_stalled_disk_and_its_rows_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stalls = [stall(10.2, 470, "disk"), stall(10.2, 460, "disk", member=2), stall(35, 900, "disk")]
    run = sweep(events=stalls)
    attach_sets(run.ops, run)
    monkeypatch.setattr(analysis, "load_run", lambda _: run)
    for name in ("close_run", "write_report"):
        monkeypatch.setattr(analysis, name, lambda *_: None)
    monkeypatch.setattr(analysis.Run, "replay", lambda *_: None)
    lines, _ = describe_run("run", tmp_path / "report.html")
    assert [line for line in lines if "disturbed" in line] == [
        'This machine has disturbed the rows "none" and "drop request=0.01 reply=0.01": '
        "the disk of member 1 stalled for 470 ms at 9.7 s (and 1 shorter stall)."
    ]


def test_a_quiet_run_has_no_warning() -> None:
    assert warnings_of(sweep()) == ["", "", ""]
    assert "warning" not in wording.table(analysis.summary(sweep(), "fault"))


@pytest.mark.parametrize(
    ("stalled", "injected", "is_disturbed"),
    [
        (stall(14.05, 2000), fault(12, 14, "pause"), False),
        (stall(14.05, 2000), network_fault(12, 14, Plan().slow_disk(1, 1000), "1"), False),
        (stall(14.05, 2000), network_fault(12, 14, Plan().slow_disk(1, 5), "1"), True),
        (stall(14.05, 2000), fault(12, 14, "slow") | {"params": {"stop_ms": 1000}}, False),
        (stall(14.05, 2000), fault(12, 14, "slow") | {"params": {"stop_ms": 50}}, True),
        (stall(14.05, 2000, "server"), fault(12, 14, "pause") | {"target": "s1"}, False),
        (stall(14.05, 2000, cpu_ms=1900), fault(1, 2, "pause"), False),
        (stall(14.05, 260, cpu_ms=20), fault(1, 2, "pause"), True),
        (stall(14.05, 2000, member=0), fault(12, 14, "pause"), True),
        (stall(14.05, 2000), fault(12, 14, "pause") | {"params": {"only": "server"}}, True),
        (stall(14.05, 2000), fault(12, 13, "pause"), True),
        (stall(14.05, 2000), fault(12, 14, "isolate"), True),
        (stall(14.05, 2000, "driver", None, cpu_ms=1900), fault(12, 14, "pause"), True),
        (stall(13, 470, "disk"), fault(1, 2, "pause"), True),
        (stall(13, 470, "disk"), network_fault(12, 14, Plan().slow_disk(1, 500), "1"), False),
        (stall(13, 470, "disk"), network_fault(12, 14, Plan().slow_disk(1, 50), "1"), True),
        (stall(13, 470, "disk", member=0), network_fault(12, 14, Plan().slow_disk(1, 500), "1"), True),
        (stall(14.05, 2000, "disk"), fault(12, 14, "pause") | {"params": {"only": "peer"}}, False),
        (stall(14.05, 2000, "disk"), fault(12, 14, "pause") | {"params": {"only": "server"}}, True),
    ],
)
def test_a_stall_is_explained_by_its_own_work_or_by_a_fault_of_that_process_at_that_time(
    stalled: dict[str, Any], injected: dict[str, Any], is_disturbed: bool
) -> None:
    assert ("disturbed" in warnings_of(sweep(events=[stalled], faults=[injected]))) == is_disturbed


@pytest.mark.parametrize(
    ("ops", "warning"),
    [
        (blocking_driver(took_ms={110: 7000}), ""),
        (blocking_driver(slept_ms={110: 7000}), ""),
        (blocking_driver(took_ms=dict.fromkeys(range(100, 200), 120)), "driver behind"),
        (blocking_driver(slept_ms=dict.fromkeys(range(100, 200), 120)), "driver behind"),
    ],
    ids=["waits for the store", "waits for something else", "has too few calls in flight", "is too slow"],
)
def test_a_late_driver(ops: Rows, warning: str) -> None:
    assert warnings_of(sweep(ops)) == ["", warning, ""]


def test_the_report_of_an_older_run_says_that_a_member_stalled() -> None:
    run = run_of([op(1, 5)], samples=[{"time": S, "member": 0, "longest_stall_ms": 2200.0}])
    findings = was_anything_slow(replace(run, meta=run.meta | {"format": 13}))
    assert any(finding.text.startswith("A member stalled for 2.2 s") for finding in findings)


def test_each_change_of_leader_has_its_recorded_reasons() -> None:
    def role(at_s: float, member: int, name: str, term: int, why: str) -> Rows:
        return [event(at_s, member, "role", role=name, term=term, why=why)]

    def wins(at_s: float, member: int, term: int, why: str = "a majority would vote for us") -> Rows:
        rows = role(at_s - 0.01, member, "candidate", term, why) + role(at_s, member, "leader", term, "elected")
        rows.append(event(at_s, member, "leader", term=term))
        for other in {0, 1, 2} - {member}:
            rows += role(at_s + 0.5, other, "follower", term, f"term {term}")
            rows += role(at_s + 0.6, other, "follower", term, f"follows member {member}")
        return rows

    events = [*wins(1, 0, 1), *role(2.9, 1, "pre_candidate", 1, "election timeout"), *wins(3, 1, 2)]
    events += role(3.2, 0, "follower", 1, "only 1 of 3 voters answered lately")
    events += role(4.8, 2, "follower", 2, "the leader's process ended")
    events += [*role(4.9, 2, "pre_candidate", 2, "election timeout"), *wins(5, 2, 3)]
    events += [*wins(7, 0, 4, "its leader hands over"), stall(3, 900, member=0)]
    changes = analysis.leader_gaps(run_of([op(2, 1100) | {"term": 2}], events=events))
    assert changes["reason"].tolist()[1:] == [
        "member 0: only 1 of 3 voters answered lately; member 1: election timeout",
        "member 2: the leader's process ended, election timeout",
        "member 0: its leader hands over",
    ]
    assert changes["warning"][1] == "disturbed"
