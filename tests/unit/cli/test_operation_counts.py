"""The demo's live table of operations: counts by outcome, with the recent rate and latency."""

from __future__ import annotations

from raft_actors.analysis.checker.history import Call, Op, Outcome
from raft_actors.kv.cli.demo_run import operations


def put(outcome: Outcome, begin_s: int, took_ms: int) -> Call:
    begin_ns = begin_s * 10**9
    return Call(
        op_id="1",
        client="c",
        op=Op.PUT,
        key="k",
        invoked=begin_ns,
        returned=begin_ns + took_ms * 10**6,
        outcome=outcome,
    )


def test_a_row_tells_all_outcomes_and_how_fast_recent_ones_were() -> None:
    calls = [put(Outcome.OK, 1, 500), put(Outcome.OK, 11, 2), put(Outcome.OK, 12, 4), put(Outcome.UNKNOWN, 12, 900)]
    row = {"operation": "put", "ok": 3, "not done": 0, "unknown": 1}
    assert operations(calls, 10.0, 12.0) == [row | {"per second": 1, "p50 ms": 3.0}]
    assert operations(calls, 14.0, 20.0) == [row | {"per second": 0, "p50 ms": None}]
