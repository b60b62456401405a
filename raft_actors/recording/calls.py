"""Records the duration and outcome of each RPC, if the group was started with `record_dir`.

Raft peers (peer/transport.py) and clients (client/ray_servers.py) wrap their calls with `CallRecords`. Each
call becomes a row of the table `rpcs` (schema.py).

A call that a fault drops fails only seconds later, when the run may be over. So its row is written at the drop, with
the latency that the call will have. member_calls.py adds what only a member's calls have.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from raft_actors.network.pending import CallLost, Dropped, ignore_drop
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import Row


class CallRecord:
    """Learns what happens to one call. This class ignores it all, for a run that is not recorded."""

    __slots__ = ()

    def __call__(self, outcome: str, in_ms: float = 0, /) -> None:
        """Receives the call's outcome, such as "ok", and in how many milliseconds the caller will learn of it."""

    def arrived(self, at_ns: int) -> None:
        """The request has reached the callee's machine. Only a simulation knows that."""

    def replied(self, at_ns: int, reply: bytes) -> None:
        """The callee has sent this reply. Only a simulation knows that."""

    def note_reply(self, reply: object) -> None:
        """Receives the reply. Only a member's row has its fields."""


UNRECORDED: Final = CallRecord()


def callbacks(
    record: CallRecord, ended: Callable[[Future[Any]], None]
) -> tuple[Callable[[Future[Any]], None], Dropped]:
    """Returns the callbacks `ended` and `dropped` for `Wire.send`. The first also calls the given `ended`."""
    if record is UNRECORDED:
        return ended, ignore_drop

    def on_done(future: Future[Any]) -> None:
        if (failure := future.exception()) is None:
            record.note_reply(future.result())
            record("ok")
        else:
            record("dropped" if isinstance(failure, CallLost) else "unavailable")
        ended(future)

    return on_done, partial(record, "dropped")


class CallRecords:
    """Records the calls made by `src`, a member or client named as in the other frames. Thread-safe."""

    def __init__(self, src: int | str, recorder: Recorder, deadline_ms: float = math.inf) -> None:
        """A call that is answered after `deadline_ms` is recorded as "late" instead of "ok"."""
        self.deadline_ms: Final = deadline_ms
        self.recorder: Final = recorder
        self._src = src

    def watch(
        self, dst: int, method: str, size_bytes: int, ended: Callable[[Future[Any]], None], **columns: int | None
    ) -> tuple[Callable[[Future[Any]], None], Dropped]:
        """Like `begin`, for a call with a future. Returns the result of `callbacks`."""
        return callbacks(self.begin(dst, method, size_bytes, **columns), ended)

    def begin(self, dst: int, method: str, size_bytes: int, **columns: int | None) -> CallRecord:
        """Starts timing a call. The first outcome that the result gets is recorded."""
        if not self.recorder.enabled:
            return UNRECORDED
        return RecordedCall(self, self._row(dst, method, size_bytes) | columns)

    def _row(self, dst: int, method: str, size_bytes: int) -> Row:
        return {"method": method, "src": self._src, "dst": dst, "t_sent": self.recorder.now_ns(), "bytes": size_bytes}


class RecordedCall(CallRecord):
    """Collects a call's row, and records it with the first outcome."""

    __slots__ = ("_is_open", "_records", "_row")

    def __init__(self, records: CallRecords, row: Row) -> None:
        self._records = records
        self._row = row
        self._is_open = True

    def __call__(self, outcome: str, in_ms: float = 0, /) -> None:
        if not self._is_open:
            return
        self._is_open = False
        records, row = self._records, self._row
        latency_ms = (records.recorder.now_ns() - row["t_sent"]) / 1e6 + in_ms
        outcome = "late" if outcome == "ok" and latency_ms > records.deadline_ms else outcome
        records.recorder.record("rpcs", row | {"latency_ms": latency_ms, "outcome": outcome})
