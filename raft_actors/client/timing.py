"""Measures what an operation waits for in its client, for a recorded run (`analysis.explain`).

For example, a put is sent after 1 ms, and that call is lost. The client waits for 400 ms, looks for the leader for
4 ms, and repeats the call. The put's row then has `queued_us` 1,000, `lost_us` 400,000 and `seeking_us` 4,000.

Times are taken once for each batch, on the clock of the client's runtime. No decision depends on them.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from raft_actors.protocol.client_messages import Done, QueryDone, SlowAttempt
from raft_actors.recording.schema import Row

Searches: TypeAlias = tuple[tuple[int, int], ...]
"""When the client began and ended to look for the leader, in ns; the newest search first."""


class Timing(NamedTuple):
    """What the operations that ended together have waited for."""

    first_sent_ns: int
    """When the first attempt left that was not rejected."""
    sent_ns: int
    """When the answered attempt left; without an answer, the last open attempt; without that, the time of the end."""
    answer: Done | QueryDone | None
    searches: Searches = ()
    batch: int | None = None
    batch_ahead: int | None = None

    def columns(self, invoked_ns: int) -> Row:
        """Returns the columns of `ops` for an operation that was invoked at this time."""
        answer: Done | QueryDone | SlowAttempt | None = self.answer
        lost_from_ns = self.first_sent_ns
        if isinstance(answer, Done) and (earlier := answer.earlier) is not None:
            # That attempt was slow, and not lost. So the row describes its time in the server, instead of the repeat's.
            longer_us = earlier.wait_us + earlier.apply_us - answer.wait_us - answer.apply_us
            answer, lost_from_ns = earlier, min(lost_from_ns + 1000 * longer_us, self.sent_ns)
        seeking_unsent_ns = self._seeking_ns(invoked_ns, self.first_sent_ns)
        seeking_sent_ns = self._seeking_ns(lost_from_ns, self.sent_ns)
        return {
            "batch": self.batch,
            "batch_ahead": self.batch_ahead,
            "log_index": answer.index if isinstance(answer, Done | SlowAttempt) else None,
            "queued_us": (self.first_sent_ns - invoked_ns - seeking_unsent_ns) // 1000,
            "seeking_us": (seeking_unsent_ns + seeking_sent_ns) // 1000,
            "lost_us": (self.sent_ns - lost_from_ns - seeking_sent_ns) // 1000,
            "server_wait_us": None if answer is None else answer.wait_us,
            "apply_us": None if answer is None else answer.apply_us,
        }

    def _seeking_ns(self, from_ns: int, until_ns: int) -> int:
        total_ns = 0
        for began_ns, ended_ns in self.searches:
            if ended_ns <= from_ns:
                break
            total_ns += max(0, min(ended_ns, until_ns) - max(began_ns, from_ns))
        return total_ns
