"""The row that a client records for an operation, under a manual clock."""

from __future__ import annotations

from raft_actors.client.operation import OperationReport
from raft_actors.client.operation_rows import Records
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
