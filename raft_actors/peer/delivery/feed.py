"""Delivers committed entries to the server in order (Ruaft's apply daemon), and tracks whether it is alive.

The server can crash independently of the peer. It attaches with a random *epoch*; calls of earlier epochs are ignored.
engine.py asks `next_call` what to send. At most two calls are in flight, so that one is in transit while the other is
applied.

The feed also measures whether the server keeps up, because leases must not expire while the leader's server
cannot take their renewals (core/log_time.py). The feed notes the log's last index, say 100. When the server has applied
entry 100, `served_ms` becomes the current time, and the feed notes the log's new last index. So `served_ms` stands
still during a long backlog, and while entries cannot be committed. An idle server is probed with empty calls, so that
its `served_ms` advances too.

The server numbers its proposals (server/proposals.py). It answers "done" if the number comes back with the committed
entry, and "not done" if the peer rejects the proposal. Four orderings make these answers true:

- The peer records the number in the step that appends the entry, so every delivery names it.
- It forgets all numbers in the step that ends its leadership, before it accepts anything from another leader, and tells
  the server after its earlier deliveries. So no number is attached to an entry that another leader has written or
  committed.
- Both sides forget the numbers when the server attaches again.
- A rejection is sent in the step that rejects, and nothing was appended.

So a server answers "done" only if its own peer committed the entry as leader. Lease reads depend on that. A later
leader has that entry before its own first one, and its lease is valid only once its server has applied one of its own.
So it misses no acknowledged write. If the old server acknowledged an entry that the new leader had committed, the new
leader's server might still lag behind that entry.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raft_actors.core.entries import Entry
from raft_actors.core.log import Log
from raft_actors.core.types import LogIndex
from raft_actors.protocol.application_messages import (
    Applied,
    ApplyAnswer,
    Epoch,
    Gap,
    HashPoint,
    LeadershipLost,
    Stopped,
    WrongEpoch,
)

CALLS_MAX: Final = 2
"""Most apply calls in flight."""
CALL_ENTRIES_MAX: Final = 4096
"""Most entries in one call."""
PROBE_INTERVAL_MS: Final = 500
"""Idle time after which a leader probes its server, which could otherwise be dead unnoticed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplyCall:
    """One call that delivers committed entries to the server (`application_messages.Apply`)."""

    call_id: int
    """Distinguishes this call's answer from answers to earlier calls."""
    epoch: Epoch
    first_index: LogIndex
    entries: tuple[Entry, ...]
    proposals: dict[LogIndex, int]
    """The proposal numbers, by index, of the entries that this server proposed."""


class ServerFeed:
    """The peer's side of the server protocol."""

    def __init__(self, *, now_ms: int, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.epoch: Epoch | None = None
        """The current attachment's epoch; None while detached."""
        self.next_index = LogIndex(1)
        """The entry that goes out next."""
        self._under_way: dict[int, int] = {}
        """The start time of each call in flight, by call id."""
        self._proposals: dict[LogIndex, int] = {}
        """Numbers of the attached server's proposals appended during the current leadership, by index."""
        self._last_call_id = 0
        self._called_ms = now_ms
        """When the latest call was sent."""
        self._absent_since_ms: int | None = now_ms
        """Since when no server is attached; None while one is."""
        self._entry_due_ms: int | None = None
        """The log time at which the server next needs an entry, for example to expire a lease; None if never."""
        self.applied_index = LogIndex(0)
        self.last_answer: Applied | None = None
        """The attached server's latest answer, which has its state hash; None before the first."""
        self.state_bytes: int | None = None
        """The size of the state at `applied_index`; None if the server has not reported one."""
        self.served_ms: int | None = None
        """When the attached server last reached its target index; None if it has not yet."""
        self._target_index: LogIndex | None = None
        """The applied index at which `served_ms` next advances; None before the server's first answer."""
        self.owes_caught_up = False
        """Whether the server has yet to be told, since it attached, that its peer has caught up."""

    def absent_ms(self, now_ms: int) -> int:
        """Returns how long the server has been detached or has left a call unanswered; 0 if neither."""
        if self._absent_since_ms is not None:
            return now_ms - self._absent_since_ms
        return max((now_ms - sent_ms for sent_ms in self._under_way.values()), default=0)

    def attach(self, epoch: Epoch, applied_index: LogIndex) -> None:
        """Attach a new or returning server. Calls in flight to the previous attachment are forgotten."""
        self.epoch = epoch
        self.next_index = LogIndex(applied_index + 1)
        self._under_way.clear()
        self._proposals.clear()
        self._absent_since_ms = self._entry_due_ms = self.served_ms = self._target_index = self.state_bytes = None
        self.applied_index = applied_index
        self.last_answer = None
        self.owes_caught_up = True

    def detach(self, now_ms: int) -> None:
        """The server is gone; it comes back with another epoch."""
        if self.epoch is not None:
            self.epoch = self.served_ms = None
            self._under_way.clear()
            self._proposals.clear()
            self._absent_since_ms = now_ms

    def entry_due_ms(self, last_index: LogIndex) -> int | None:
        """Returns the log time at which the server needs another entry. None if nothing is due, or if the
        server has yet to apply the whole log; checking after that is early enough."""
        return self._entry_due_ms if self.applied_index == last_index else None

    def appended(self, index: LogIndex, proposal: int) -> None:
        """Record that this leader appended the server's proposal number `proposal` at `index`."""
        self._proposals[index] = proposal

    def leadership_ended(self) -> LeadershipLost | None:
        """Returns a notice of the server's proposals whose outcome another leader decides; None without any.

        No later apply call marks those entries as the server's proposals. So a server acknowledges only what
        its own peer committed as leader.
        """
        if self.epoch is None or not self._proposals:
            return None
        lost = LeadershipLost(epoch=self.epoch, proposals=tuple(self._proposals.values()))
        self._proposals.clear()
        return lost

    def next_call(self, log: Log, commit_index: LogIndex, now_ms: int) -> ApplyCall | None:
        """Returns the next apply call, or None if there is nothing to apply or `CALLS_MAX` calls are in flight."""
        if self.epoch is None or len(self._under_way) >= CALLS_MAX or self.next_index > commit_index:
            return None
        entries = log.read(self.next_index, commit_index, bytes_max=self._bytes_max, entries_max=CALL_ENTRIES_MAX)
        call = self._call(entries, self.epoch, now_ms)
        self.next_index = LogIndex(self.next_index + len(entries))
        return call

    def probe(self, now_ms: int) -> ApplyCall | None:
        """Returns an empty call if no call was made for `PROBE_INTERVAL_MS`; None otherwise."""
        if self.epoch is None or self._under_way or now_ms - self._called_ms < PROBE_INTERVAL_MS:
            return None
        return self._call((), self.epoch, now_ms)

    def _call(self, entries: tuple[Entry, ...], epoch: Epoch, now_ms: int) -> ApplyCall:
        self._last_call_id += 1
        self._under_way[self._last_call_id] = self._called_ms = now_ms
        first_index, end_index = self.next_index, self.next_index + len(entries)
        return ApplyCall(
            call_id=self._last_call_id,
            epoch=epoch,
            first_index=first_index,
            entries=entries,
            proposals={index: number for index, number in self._proposals.items() if first_index <= index < end_index},
        )

    def answered(
        self, call_id: int, answer: ApplyAnswer, last_index: LogIndex, now_ms: int
    ) -> tuple[HashPoint, ...] | Stopped:
        """Handle an answer. Returns its hash points, or `Stopped` if the machine raised and this member must fail.

        `last_index`: the end of the log.
        """
        if call_id not in self._under_way:
            return ()  # a stale call, such as one of an earlier epoch
        del self._under_way[call_id]
        match answer:
            case Applied(applied_index=applied_index, hash_points=hash_points, next_due_ms=due_ms):
                self.applied_index, self._entry_due_ms = max(self.applied_index, applied_index), due_ms
                self.state_bytes, self.last_answer = answer.state_bytes, answer
                self._note_progress(last_index, now_ms)
                for index in [index for index in self._proposals if index <= applied_index]:
                    del self._proposals[index]
                return hash_points
            case Gap(applied_index=applied_index):
                self._under_way.clear()  # the other calls in flight hit the same gap
                self.next_index = LogIndex(applied_index + 1)
            case WrongEpoch():
                self.detach(now_ms)
            case Stopped():
                return answer
        return ()

    def _note_progress(self, last_index: LogIndex, now_ms: int) -> None:
        if self._target_index is None or self._target_index > last_index:  # a follower's log may have been truncated
            self._target_index = last_index
        if self.applied_index >= self._target_index:
            self.served_ms, self._target_index = now_ms, last_index

    def lost(self, call_id: int, now_ms: int) -> None:
        """Handle a failed call: the server counts as dead until it attaches again."""
        if call_id in self._under_way:
            self.detach(now_ms)
