"""Records the duration and outcome of each RPC, if the group was started with `record_dir`.

Raft peers (peer/transport.py) and clients (client/ray_servers.py) wrap their calls with `CallRecords`. Each
call becomes a row of the table `rpcs` (schema.py).

A call that a fault drops fails only seconds later, when the run may be over. So its row is written at the drop, with
the latency that the call will have. A member's call may never end, so `record_open` gives it a provisional row, which
`load_run` drops if the call has a later one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from raft_actors.network.pending import CallLost, Dropped, ignore_drop
from raft_actors.protocol.peer_messages import reply_columns, request_columns
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import Row

_RAFT_METHODS: Final = frozenset({"append_entries", "request_vote", "install_snapshot"})
"""The methods whose argument and answer are envelopes."""


class CallRecord:
    """Learns what happens to one call. This class ignores it all, for a run that is not recorded."""

    __slots__ = ()

    def __call__(self, outcome: str, in_ms: float = 0, /) -> None:
        """Receives the call's outcome, such as "ok", and in how many milliseconds the caller will learn of it."""

    def arrived(self, at_ns: int) -> None:
        """The request has reached the callee's machine. Only a simulation knows that."""

    def replied(self, at_ns: int, reply: bytes) -> None:
        """The callee has sent this reply. Only a simulation knows that."""

    def watch(self, ended: Callable[[Future[Any]], None]) -> tuple[Callable[[Future[Any]], None], Dropped]:
        """Returns the callbacks `ended` and `dropped` for `Wire.send`. The first also calls the given `ended`."""
        return ended, ignore_drop


UNRECORDED: Final = CallRecord()


class CallRecords:
    """Records the calls made by `src`, a member or client named as in the other frames. Thread-safe."""

    def __init__(self, src: int | str, recorder: Recorder, deadline_ms: float = math.inf) -> None:
        """A call that is answered after `deadline_ms` is recorded as "late" instead of "ok"."""
        self.deadline_ms: Final = deadline_ms
        self.recorder: Final = recorder
        self.unrecorded: Final[dict[CallRecord, Row]] = {}
        """The open calls to members about which the run does not know everything yet."""
        self._src = src

    def watch(
        self, dst: int, method: str, size_bytes: int, ended: Callable[[Future[Any]], None], **columns: int | None
    ) -> tuple[Callable[[Future[Any]], None], Dropped]:
        """Like `begin`, for a call with a future. Returns the result of `CallRecord.watch`."""
        return self.begin(dst, method, size_bytes, **columns).watch(ended)

    def begin(self, dst: int, method: str, size_bytes: int, **columns: int | None) -> CallRecord:
        """Starts timing a client's call. The first outcome that the result gets is recorded."""
        if not self.recorder.enabled:
            return UNRECORDED
        return _RecordedCall(self, self._row(dst, method, size_bytes) | columns)

    def begin_to_peer(self, dst: int, method: str, data: bytes) -> CallRecord:
        """Like `begin`, for a member's call. The row also gets the fields of Raft's request and reply."""
        if not self.recorder.enabled:
            return UNRECORDED
        row = self._row(dst, method, len(data))
        if method in _RAFT_METHODS:
            row |= request_columns(data)
        call = _RecordedCall(self, row)
        self.unrecorded[call] = row
        return call

    def record_open(self) -> None:
        """Gives each open call from `begin_to_peer` a row, unless it has one that is up to date."""
        for call, row in self.unrecorded.copy().items():
            self.unrecorded.pop(call, None)
            self.recorder.record("rpcs", row | {"outcome": "open"})

    def _row(self, dst: int, method: str, size_bytes: int) -> Row:
        return {"method": method, "src": self._src, "dst": dst, "t_sent": self.recorder.now_ns(), "bytes": size_bytes}


class _RecordedCall(CallRecord):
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
        records.unrecorded.pop(self, None)
        latency_ms = (records.recorder.now_ns() - row["t_sent"]) / 1e6 + in_ms
        outcome = "late" if outcome == "ok" and latency_ms > records.deadline_ms else outcome
        records.recorder.record("rpcs", row | {"latency_ms": latency_ms, "outcome": outcome})

    def arrived(self, at_ns: int) -> None:
        if "t_arrived" not in self._row:
            self._note_time("t_arrived", at_ns)

    def replied(self, at_ns: int, reply: bytes) -> None:
        self._note_time("t_replied", at_ns)
        self._note_reply(reply)

    def watch(self, ended: Callable[[Future[Any]], None]) -> tuple[Callable[[Future[Any]], None], Dropped]:
        def on_done(future: Future[Any]) -> None:
            if (failure := future.exception()) is None:
                self._note_reply(future.result())
                self("ok")
            else:
                self("dropped" if isinstance(failure, CallLost) else "unavailable")
            ended(future)

        return on_done, partial(self, "dropped")

    def _note_time(self, column: str, at_ns: int) -> None:
        if self._is_open:
            self._row[column] = max(at_ns, self._row["t_sent"])  # rows of one simulated instant are nanoseconds apart
            self._records.unrecorded[self] = self._row

    def _note_reply(self, reply: object) -> None:
        if "message" in self._row and isinstance(reply, bytes):
            self._row.pop("match_index", None)  # a duplicate of the request may have had another reply
            self._row |= reply_columns(reply)
