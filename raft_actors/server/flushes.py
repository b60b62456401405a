"""Holds `flush` calls until the group's archive has reached their log index.

The *archive* is the bucket to which the leader uploads its log, and a client calls `flush` to wait until its writes are
there. The server (server.py) parks each such call here. The member's peer does the uploading, and reports its progress
to `update`.

For example, a write is committed as log entry 100, and its client calls `flush()`:

1. The server gets a read index, here 100. Every write that was acknowledged before the flush is at or below that index.
   A replaced leader gets no read index, and so cannot answer from an outdated commit index.
2. The peer uploads the log up to entry 100, and then checks that there is no higher owner. Only that check raises the
   peer's `flushed_index` to 100.
3. The server answers when `flushed_index` has reached the read index.

If the upload is slow, the server answers `Uploading`, and the client asks again for the same index. With a new index
each time, a flush beside a stream of writes would never catch up.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raft_actors.core.types import LogIndex
from raft_actors.protocol.application_messages import ArchiveState
from raft_actors.protocol.client_messages import NoArchive, QueryAnswer, QueryDone, Uploading
from raft_actors.protocol.codec import join_fragments
from raft_actors.protocol.rejections import AwaitingFirstSnapshot, Superseded

HOLD_MS: Final = 250
"""How long a call waits here before its client is told to ask again.

This is less than `ClientLimits.attempt_ms`, so that a client does not mistake a slow bucket for a dead leader.
"""


@dataclass(frozen=True, slots=True)
class _Waiting:
    index: LogIndex
    count: int
    until_ms: int
    answer: Callable[[QueryAnswer], object]


class Flushes:
    """The archive's state as last reported by the peer, and the waiting flushes. Used by one thread at a time."""

    def __init__(self) -> None:
        self._archive: ArchiveState | None = None
        """None if the group has no archive. A peer with an archive reports its state before the server attaches.
        """
        self._waiting: list[_Waiting] = []
        self.rejection: Superseded | AwaitingFirstSnapshot | None = None
        """The reply to every query while the archive lacks this cluster's first snapshot, or once another cluster has
        taken the archive over. Otherwise None."""

    def __len__(self) -> int:
        return len(self._waiting)

    def wait(self, index: LogIndex, count: int, until_ms: int, answer: Callable[[QueryAnswer], object]) -> bool:
        """Registers `count` flush operations that wait for `index`, which must be a confirmed read index.

        `answer` is called exactly once, at the latest by the first `expire` after `until_ms`. Returns True if the call
        has to wait, in which case the caller must ask the peer to upload.
        """
        waiting = _Waiting(index, count, until_ms, answer)
        if (outcome := self._outcome(waiting)) is None:
            self._waiting.append(waiting)
        else:
            answer(outcome)
        return outcome is None

    def update(self, archive: ArchiveState) -> None:
        """Handle the peer's report."""
        self._archive, self.rejection = archive, archive.rejection
        self._end(self._outcome)

    def expire(self, now_ms: int) -> None:
        """Answer the calls that have waited long enough. Their clients ask again, for the same index."""
        cause = None if self._archive is None else self._archive.error
        self._end(lambda each: Uploading(index=each.index, cause=cause) if each.until_ms <= now_ms else None)

    def _outcome(self, waiting: _Waiting) -> QueryAnswer | None:
        if self._archive is None:
            return NoArchive()
        if self.rejection is not None:
            return self.rejection
        if waiting.index <= self._archive.flushed_index:
            results = join_fragments([b""] * waiting.count)
            return QueryDone(results=results, failed=(), applied_index=waiting.index)
        return None

    def _end(self, outcome_of: Callable[[_Waiting], QueryAnswer | None]) -> None:
        """Answer each waiting call for which `outcome_of` returns an answer. The others keep waiting."""
        waited, self._waiting = self._waiting, []
        for waiting in waited:
            if (outcome := outcome_of(waiting)) is None:
                self._waiting.append(waiting)
            else:
                waiting.answer(outcome)
