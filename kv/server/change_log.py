"""A store's recent changes, which each server keeps for watchers, outside the replicated state.

See also: how users see a change, and how a gap is handled (kv/recipes/watch.py); calls and answers as bytes
          (kv/protocol/watch.py).

Only a server that has applied up to a watcher's position may judge that position (hazards.md#watch-position). A lagging
server first catches up to a read index. A position that is still above its counter comes from another life of the
store, and one older than its history is gone: in both cases the watcher starts over. A server answers "no changes" only
after a read index, every `HOLD_MS`, so that a partitioned server is not mistaken for an idle store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from raft_actors.kv.protocol.encoded import Rope
from raft_actors.kv.protocol.watch import (
    HOLD_MS,
    WAIT_QUEUE,
    Kind,
    News,
    Refusal,
    WatchCall,
    decode_call,
    encode_answer,
)

CHANGES_MAX: Final = 100_000
BYTES_MAX: Final = 16 * 1024 * 1024
"""Limit on the bytes of keys and new values in the changes that a server keeps."""
ANSWER_BYTES_MAX: Final = 1024 * 1024
"""Size limit of an answer, not counting its last change. The remaining changes come with the next answer."""


def concerns(key: bytes, prefixes: tuple[bytes, ...]) -> bool:
    """Whether the key starts with one of the prefixes. The name of a line must match exactly."""
    return key in prefixes if key[:1] == WAIT_QUEUE else key.startswith(prefixes)


class Changed(NamedTuple):
    """One write of one key."""

    number: int
    key: bytes
    before: int
    """The version that the key had; 0: it was missing."""
    kind: Kind
    stored: Rope | None
    """None: the key is gone."""
    size_bytes: int
    """Bytes of the key, and of the part of the value that no older change of it holds."""

    def as_sent(self) -> tuple[int, bytes, int, Kind, bytes | None]:
        """Returns the change as `News` lists it. The value is joined only here, because most changes are never sent."""
        value = None if self.stored is None else self.stored.join().parts[0]
        return self.number, self.key, self.before, self.kind, value


class ChangeLog:
    """All changes with a number above `complete_from`, oldest first."""

    def __init__(self, complete_from: int) -> None:
        self.complete_from = complete_from
        self._skipped = range(0)
        """Numbers from other lives of the store. A watcher at one may have seen writes that this life lacks."""
        self._changes: deque[Changed] = deque()
        self._size_bytes = 0

    def skip(self, before: int, after: int) -> None:
        """Records that write numbers jump from `before` to above `after` (docs/internals/adr/0016)."""
        if self._skipped:
            self.complete_from = max(self.complete_from, self._skipped.stop)
        self._skipped = range(before + 1, after)

    def knows(self, number: int) -> bool:
        """Whether a watcher that has seen everything up to `number` can resume with `after(number)`."""
        return self.complete_from <= number and number not in self._skipped

    def add(self, change: Changed) -> None:
        """Appends a change, and drops the oldest changes beyond the limits."""
        self._changes.append(change)
        self._size_bytes += change.size_bytes
        while len(self._changes) > CHANGES_MAX or self._size_bytes > BYTES_MAX:
            oldest = self._changes.popleft()
            self._size_bytes -= oldest.size_bytes
            self.complete_from = oldest.number

    def after(self, number: int) -> Iterator[Changed]:
        """Returns the changes above this number, oldest first."""
        newer = []
        for change in reversed(self._changes):
            if change.number <= number:
                break
            newer.append(change)
        return reversed(newer)


# -- waiting calls -----------------------------------------------------------------------------------------------------


class Watched(NamedTuple):
    """The part of a server's state from which it answers watchers."""

    write_count: int
    changes: ChangeLog


@dataclass(slots=True, eq=False)
class _Waiting:
    call: WatchCall
    reply: Callable[[bytes], None]
    until_ms: int


class Watchers:
    """The watch calls pending at one server. Used by one thread at a time."""

    def __init__(
        self, state: Callable[[], Watched], confirm: Callable[[Callable[[bool], None]], None], calls_max: int
    ) -> None:
        """`confirm` catches up to a read index, then calls its argument with True, or with False on failure."""
        self._state = state
        self._confirm = confirm
        self._calls_max = calls_max
        self._waiting: dict[bytes, _Waiting] = {}
        """The waiting call of each process."""
        self._confirming_count = 0
        """Calls that wait for a majority."""
        self._matched = 0
        """Changes up to this number have been matched against the waiting calls."""

    def __len__(self) -> int:
        return len(self._waiting)

    def watch(self, data: bytes, now_ms: int, reply: Callable[[bytes], None]) -> None:
        """Accepts a call. Replies once there are changes, or at the first `expire` after `HOLD_MS`."""
        try:
            call = decode_call(data)
        except ValueError:
            reply(encode_answer(Refusal.BUSY))
            return
        before = self._waiting.pop(call.process, None)
        if before is not None:
            before.reply(encode_answer(News(before.call.since or 0, [], False)))
        waiting = _Waiting(call, reply, now_ms + HOLD_MS)
        state = self._state()
        if len(self._waiting) + self._confirming_count >= self._calls_max:
            reply(encode_answer(Refusal.BUSY))
        elif call.is_fresh or call.since is None or call.since > state.write_count:
            self._answer_confirmed(waiting)
        elif not self._answer(waiting, state, even_nothing=False):
            self._matched = max(self._matched, call.since) if self._waiting else state.write_count
            self._waiting[call.process] = waiting

    def applied(self) -> None:
        if not self._waiting:
            return
        state = self._state()
        news = [change.key for change in state.changes.after(self._matched)]
        self._matched = state.write_count
        if news:
            for process, waiting in list(self._waiting.items()):
                prefixes = waiting.call.prefixes
                if any(concerns(key, prefixes) for key in news):
                    del self._waiting[process]
                    self._answer(waiting, state, even_nothing=True)

    def expire(self, now_ms: int) -> None:
        """Answers the calls that have waited for `HOLD_MS`, once a read index confirms that this server is current."""
        for process, waiting in list(self._waiting.items()):
            if waiting.until_ms <= now_ms:
                del self._waiting[process]
                self._answer_confirmed(waiting)

    def _answer_confirmed(self, waiting: _Waiting) -> None:
        self._confirming_count += 1
        self._confirm(partial(self._confirmed, waiting))

    def _confirmed(self, waiting: _Waiting, is_new: bool) -> None:
        self._confirming_count -= 1
        if is_new:
            self._answer(waiting, self._state(), even_nothing=True)
        else:
            waiting.reply(encode_answer(Refusal.BUSY))

    def _answer(self, waiting: _Waiting, state: Watched, *, even_nothing: bool) -> bool:
        """Replies if there are changes or a gap, and always with `even_nothing`. Returns whether it replied."""
        since = state.write_count if waiting.call.since is None else waiting.call.since
        if since > state.write_count or not state.changes.knows(since):
            waiting.reply(encode_answer(Refusal.GONE))
            return True
        changes: list[Changed] = []
        until, size_bytes, has_more = state.write_count, 0, False
        for change in state.changes.after(since):
            if concerns(change.key, waiting.call.prefixes):
                if size_bytes >= ANSWER_BYTES_MAX:
                    until, has_more = changes[-1].number, True
                    break
                changes.append(change)
                size_bytes += len(change.key) + (0 if change.stored is None else change.stored.size_bytes)
        if changes or even_nothing:
            waiting.reply(encode_answer(News(until, [change.as_sent() for change in changes], has_more)))
            return True
        return False
