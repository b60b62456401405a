"""`raft-kv top` computes rates and latencies from two `Sample`s of the members' counters, built by hand here."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from raft_actors.cluster.members.actors import MemberAnswers
from raft_actors.common.process import BOUNDS_S, RequestTimes
from raft_actors.core.types import MemberId
from raft_actors.kv.cli.top import FIRST_GAUGE_INDEX, Sample, _screen, headline, live_screen, members, quantile, screen


def answers(member: int, times: RequestTimes, pid: int = 7, kind: str = "submit", **peer: Any) -> MemberAnswers:
    said: Any = {"member_id": member, "state": "running", "role": "follower", "term": 2, "node": "n", "pid": pid}
    said |= {"cpu_s": 1.0, "rss_bytes": 2**20, "log_bytes": 2**20, "last_applied": 5, "commit_index": 9}
    said |= {"stall_ms_max": 1.5, "log_syncs": 10, "log_sync_s": 1.0}
    row = {"counts": list(times.counts), "seconds": times.seconds, "operations": times.operations}
    requests = {**dict.fromkeys(("submit", "query", "lease_read"), RequestTimes().row()), kind: row}
    server: Any = {"pid": pid, "gauges": {"keys": member}, "requests": requests}
    return MemberAnswers(member_id=MemberId(member), peer=said | peer, server=server)


def test_rates_and_latencies_cover_the_time_between_the_samples() -> None:
    times = RequestTimes()
    times.add(9.0, 1000)  # before the first sample, so not counted
    before = Sample(10.0, [answers(0, times, role="leader"), answers(1, RequestTimes())])
    for _ in range(100):
        times.add(0.002, 5)
    now = Sample(12.0, [answers(0, times, role="leader", cpu_s=2.0, log_syncs=20, log_sync_s=1.05), before.rows[1]])
    head = headline(before, now)
    assert (head["leader"], head["term"], head["running"], head["keys"]) == (0, 2, "2/2", 1)
    assert head["writes_per_s"] == 250
    assert 1 < head["writes_p50_ms"] < head["writes_p99_ms"] <= 2.5
    assert head["reads_p50_ms"] is None
    assert list(head)[FIRST_GAUGE_INDEX:] == ["keys"]
    first, second = members(before, now)
    assert (first["cpu_%"], first["fsync_ms"], first["behind"]) == (50, 5.0, 4)
    assert "fsync_ms" not in second


@pytest.mark.parametrize("kind", ["query", "lease_read"])
def test_reads_of_any_consistency_are_counted(kind: str) -> None:
    times = RequestTimes()
    before = Sample(10.0, [answers(0, times, kind=kind)])
    times.add(0.002, 6)
    assert headline(before, Sample(12.0, [answers(0, times, kind=kind)]))["reads_per_s"] == 3


def test_a_p99_needs_a_hundred_requests() -> None:
    times = RequestTimes()
    before = Sample(10.0, [answers(0, times)])
    for _ in range(99):
        times.add(0.002, 5)
    head = headline(before, Sample(12.0, [answers(0, times)]))
    assert head["writes_p50_ms"] > 1
    assert head["writes_p99_ms"] is None


def test_a_restarted_process_has_no_rates_yet() -> None:
    times = RequestTimes()
    times.add(0.002, 5)
    before = Sample(0.0, [answers(0, times, pid=7)])
    silent = MemberAnswers(member_id=MemberId(1), peer=None, server=None, last_node="10.0.0.7")
    now = Sample(1.0, [answers(0, times, pid=8), silent])
    assert headline(before, now)["writes_per_s"] == 0
    first, second = members(before, now)
    assert "cpu_%" not in first
    assert second == {"member": 1, "node": "10.0.0.7", "state": "unreachable"}


def test_a_voter_without_actors_is_counted_as_down(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [answers(member, RequestTimes(), voters=[0, 1, 2]) for member in (0, 2)]
    monkeypatch.setattr("raft_actors.cluster.caller.lifecycle.member_rows", lambda _: rows)
    now = Sample.at("prod")
    before = Sample(now.at_s - 1, now.rows)
    assert headline(before, now)["running"] == "2/3"
    assert [row["state"] for row in members(before, now)] == ["running", "unreachable", "running"]


def test_a_terminal_of_80_columns_cuts_no_address_and_no_number() -> None:
    busy: dict[str, Any] = {"cpu_s": 3.06, "log_syncs": 20, "log_sync_s": 1.125, "rss_bytes": 1234 * 2**20}
    busy |= {"log_bytes": 612 * 2**20, "commit_index": 12_350, "stall_ms_max": 4321.0}
    nodes = [f"192.168.100.{member}" for member in (101, 102, 103)]
    looks = [
        Sample(at_s, [answers(member, RequestTimes(), node=node, **said) for member, node in enumerate(nodes)])
        for at_s, said in ((0.0, {}), (2.0, busy))
    ]
    console = Console(width=80)
    with console.capture() as shown:
        console.print(_screen("prod", headline(*looks), members(*looks)))
    for text in (*nodes, "follower", "103", "12.5", "1234", "12345", "4321"):
        assert text in shown.get().split()


@pytest.mark.parametrize("text", ["[bold]a[/bold]", "[/closed]", "a:smile:b", "a\\[b]"])
def test_the_display_shows_markup_and_emoji_codes_as_text(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    live = live_screen(io.StringIO())
    assert live is not None
    with live.console.capture() as shown:
        live.console.print(screen(text, [{"node": text}], text))
    assert shown.get().count(text) == 3


@pytest.mark.parametrize(
    ("counts", "share", "seconds"),
    [([], 0.5, None), ([4], 0.5, 0.0005), ([0, 2], 1.0, 0.0025), ([0] * len(BOUNDS_S) + [1], 0.99, 5.0)],
)
def test_a_quantile_lies_within_its_bucket(counts: list[int], share: float, seconds: float | None) -> None:
    padded = counts + [0] * (len(BOUNDS_S) + 1 - len(counts))
    assert quantile(padded, share) == (None if seconds is None else pytest.approx(seconds))
