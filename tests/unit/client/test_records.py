"""The row that a client records for an operation, under a manual clock."""

from __future__ import annotations

from itertools import count
from unittest.mock import Mock

from raft_actors.client.operation import OperationReport
from raft_actors.client.operation_rows import Records, unchecked_due_at
from raft_actors.recording.schema import Row

REPORT = OperationReport(attempts=1, server=None, leader=None, term=1)


class Rows:
    """A recorder with a clock that is set by hand."""

    enabled = True

    def __init__(self) -> None:
        self.time_ns = 0
        self.rows: list[Row] = []

    def now_ns(self) -> int:
        return self.time_ns

    def flush(self) -> None: ...

    def record(self, frame: str, row: Row) -> None:
        self.rows.append(row)


def test_the_time_spent_recording_is_not_counted_as_latency() -> None:
    recorder = Rows()

    def measure(result: bytes) -> Row:
        recorder.time_ns += 14_000_000  # the time to fingerprint 1 MiB
        return {"value_size": len(result)}

    recorded = Records(recorder, "c").begin("get", dict, measure)
    assert recorded is not None
    recorder.time_ns = 5
    recorded(b"value", REPORT)
    assert [(row["t_return"], row["value_size"]) for row in recorder.rows] == [(5, 5)]


def test_a_pause_between_two_readings_of_the_clock_never_makes_a_due_time_earlier() -> None:
    """The first operation of a step would then count as due before that step."""
    now_ns = count(10**9, step=10**6).__next__  # each reading takes a millisecond
    recorder = Mock(now_ns=now_ns)
    with unchecked_due_at(1.0):
        recorded = Records(recorder, "c", Mock(now_ns=now_ns)).begin("get", dict, lambda _: {})
    assert recorded is not None
    recorded(b"value", REPORT)
    _, row = recorder.record.call_args.args
    assert 10**9 <= row["t_intended"] <= row["t_invoke"]
