"""Limits the number of unanswered Ray calls to one actor. Each call holds a *slot* until it ends.

Raft peers (peer/window.py) and clients (client/pending_operations.py) ask `is_free` before they send.

Ray keeps a call to a stopped or unreachable process and runs it later; `ray.get(timeout=)` does not take it back. So
the end of a call frees its slot, and its deadline does not: otherwise a process that is stopped for a minute collects a
minute of messages, and runs them all when it wakes. But a lost call never ends. So when all calls are overdue, one more
goes out now and then: a *probe*.
"""

from __future__ import annotations

from typing import Generic, Protocol, TypeVar


class _HasDeadline(Protocol):
    overdue_at_ms: int


C = TypeVar("C", bound=_HasDeadline)


class Slots(Generic[C]):
    """The open calls of one kind to one actor. Used by one thread at a time."""

    def __init__(self, *, open_max: int, pending_max: int, probe_ms: int) -> None:
        """Up to `open_max` calls may be open at a time. Beyond that only probes begin, `probe_ms` apart, until
        `pending_max` calls are open."""
        self._open_max = open_max
        self._pending_max = pending_max
        self._probe_ms = probe_ms
        self._probe_at_ms = 0
        """The earliest time for the next probe; 0: as soon as all calls are overdue."""
        self.calls: dict[int, C] = {}
        """The open calls by number, oldest first. Read-only outside this class."""

    @property
    def is_full(self) -> bool:
        """Whether a further call would be a probe."""
        return len(self.calls) >= self._open_max

    @property
    def next_probe_ms(self) -> int | None:
        """When the next probe may be sent while the slots are full; None: not until a call ends."""
        if len(self.calls) >= self._pending_max:
            return None
        return max(self._probe_at_ms, *(call.overdue_at_ms for call in self.calls.values()))

    def is_free(self, now_ms: int) -> bool:
        """Whether another call may begin."""
        return not self.is_full or ((probe_ms := self.next_probe_ms) is not None and now_ms >= probe_ms)

    def take(self, number: int, call: C, now_ms: int) -> None:
        """Take a slot for a call that begins now."""
        if self.is_full:
            self._probe_at_ms = now_ms + self._probe_ms
        self.calls[number] = call

    def free(self, number: int) -> None:
        """Free an ended call's slot. The next probe need not wait, since it does not grow the actor's backlog."""
        del self.calls[number]
        self._probe_at_ms = 0
