"""Records the RPCs between members: what calls.py records, and the fields of Raft's requests and replies.

A member's call may never end. So `record_open` gives it a provisional row, which `load_run` drops if the call has a
later one. This file is apart from calls.py, so that a client's process need not import Raft's messages.
"""

from __future__ import annotations

import math
from typing import Final

from raft_actors.protocol.peer_messages import reply_columns, request_columns
from raft_actors.recording.calls import UNRECORDED, CallRecord, CallRecords, RecordedCall
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import Row

_RAFT_METHODS: Final = frozenset({"append_entries", "request_vote", "install_snapshot"})
"""The methods whose argument and answer are envelopes."""


class MemberCallRecords(CallRecords):
    """Records the calls of one member. Thread-safe."""

    def __init__(self, src: int, recorder: Recorder, deadline_ms: float = math.inf) -> None:
        super().__init__(src, recorder, deadline_ms)
        self._unrecorded: dict[CallRecord, Row] = {}
        """The open calls about which the run does not know everything yet."""

    def begin_to_peer(self, dst: int, method: str, data: bytes) -> CallRecord:
        """Like `begin`, for a call with this argument."""
        if not self.recorder.enabled:
            return UNRECORDED
        row = self._row(dst, method, len(data))
        if method in _RAFT_METHODS:
            row |= request_columns(data)
        return _MemberCall(self, row, self._unrecorded)

    def record_open(self) -> None:
        """Gives each open call a row, unless it has one that is up to date."""
        for call, row in self._unrecorded.copy().items():
            self._unrecorded.pop(call, None)
            self.recorder.record("rpcs", row | {"outcome": "open"})


class _MemberCall(RecordedCall):
    """A call that lists itself in `unrecorded` while it is open and its row has news."""

    __slots__ = ("_unrecorded",)

    def __init__(self, records: CallRecords, row: Row, unrecorded: dict[CallRecord, Row]) -> None:
        super().__init__(records, row)
        self._unrecorded = unrecorded
        unrecorded[self] = row

    def __call__(self, outcome: str, in_ms: float = 0, /) -> None:
        self._unrecorded.pop(self, None)
        super().__call__(outcome, in_ms)

    def arrived(self, at_ns: int) -> None:
        if "t_arrived" not in self._row:
            self._note_time("t_arrived", at_ns)

    def replied(self, at_ns: int, reply: bytes) -> None:
        self._note_time("t_replied", at_ns)
        self.note_reply(reply)

    def _note_time(self, column: str, at_ns: int) -> None:
        if self._is_open:
            self._row[column] = max(at_ns, self._row["t_sent"])  # rows of one simulated instant are nanoseconds apart
            self._unrecorded[self] = self._row

    def note_reply(self, reply: object) -> None:
        if "message" in self._row and isinstance(reply, bytes):
            self._row.pop("match_index", None)  # a duplicate of the request may have had another reply
            self._row |= reply_columns(reply)
