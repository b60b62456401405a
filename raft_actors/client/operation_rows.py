"""Logs each client operation as one table row, if the group was started with `record_dir`.

A row says what was requested, when, and with which result (table `ops` in recording/schema.py). `raft_actors.analysis`
later checks these rows for linearizability and computes latencies from them.
"""

from __future__ import annotations

import os
import secrets
import time
from collections import defaultdict
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Final, TypeAlias

from raft_actors.client.operation import OperationReport, Result
from raft_actors.errors import OperationError
from raft_actors.recording.recorder import NullRecorder, Recorder
from raft_actors.recording.schema import Row

Measure: TypeAlias = Callable[[bytes], Row]
"""Turns a result into columns of the row. Raises the rejection that the result holds, if any."""
DUE_NS: Final[ContextVar[int | None]] = ContextVar("DUE_NS", default=None)
"""When an open-loop load generator scheduled the current operation, by `time.perf_counter_ns`. Otherwise None."""
LAST_OP_ID: Final[ContextVar[str | None]] = ContextVar("LAST_OP_ID", default=None)
"""The `op_id` of the latest recorded operation of this thread or task."""


def client_name() -> str:
    """Returns the name that identifies an unlabelled client in records and to a fault injector."""
    return f"client-{os.getpid()}"


class Records:
    """Records each operation of one client. Does nothing if the client has no recorder."""

    def __init__(self, recorder: Recorder | None, label: str | None) -> None:
        self.recorder: Final = recorder or NullRecorder()
        self.label: Final = label
        self._prefix = secrets.token_hex(6)
        self._numbers: defaultdict[int, count[int]] = defaultdict(partial(count, 1))
        """Operation counters by pid, so that a fork counts separately. A gap in the numbers reveals missing rows."""

    def begin(
        self, op: str, asked: Callable[[], Row], measure: Measure
    ) -> Callable[[Result, OperationReport], None] | None:
        """Begin the record of an operation that is invoked now. Returns the callback that writes the row when the
        operation ends. If recording is off, returns None without calling `asked`."""
        if not self.recorder.enabled:
            return None
        process = os.getpid()
        t_invoke, due_ns = self.recorder.now_ns(), DUE_NS.get()
        LAST_OP_ID.set(op_id := f"{self._prefix}-{process}-{next(self._numbers[process])}")
        row = {
            "op_id": op_id,
            "client": self.label or f"client-{process}",
            "op": op,
            "t_intended": None if due_ns is None else t_invoke - (time.perf_counter_ns() - due_ns),
            "t_invoke": t_invoke,
            **asked(),
        }
        return partial(self._ended, row, measure)

    def _ended(self, row: Row, measure: Measure, result: Result, report: OperationReport) -> None:
        t_return = self.recorder.now_ns()  # first, so that the cost of recording does not count as latency
        status, error = "ok", None
        try:
            if isinstance(result, OperationError):
                raise result
            columns = measure(result)
        except OperationError as failure:
            status, error, columns = failure.outcome, failure.code, failure.columns
        row |= {
            "status": status,
            "t_return": t_return,
            "attempts": report.attempts,
            "server": report.server,
            "leader": report.leader,
            "term": report.term,
            "error": error,
            **columns,
        }
        self.recorder.record("ops", row)
