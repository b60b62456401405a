"""Decides when the watch hub repeats its call, in case the request or the answer was lost.

A server holds a watch call until something changes, so silence does not show a loss. But a repeat is answered at once:
with the news whose answer was lost, or with `Held`. Only if the first request was lost does the server hold the repeat.

The rule is that of all quick repeats (`repeat_wait_ms`). Without a recent loss, a call must be slower than all recent
ones of its sort, so a healthy network carries few repeats. After a loss, a few round trips are enough, and a held call
is repeated less often the longer the hub has had no news. The budget is the same too: in a crowd, only a process that
has seen a loss repeats anything, because the repeats of all would swamp a server that has just become overloaded.

A first loss after a long wait costs up to 2.25 s, and while calls are being lost, an idle waiter makes about one call a
second. A repeat has its call's number and positions, and only the first answer that ends the call counts. So no change
is skipped or delivered twice. Repeats postpone neither the hold's end nor the call's timeout, so a silent member gets
no more time.

A process's watches share one long poll to a member. After a lost message, the next 256 polls are retried sooner.
Another loss then costs a quarter of the time since the last change, but at least a few round trips and at most about
1 s.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from raft_actors.client.route import FIRST_LOSS_MS, LOSS_REMEMBERED, REPEATS_MAX, RecentPeak, repeat_wait_ms
from raft_actors.client.sender import GroupClient
from raft_actors.kv.protocol.watch import HOLD_MS, Held, News, WatchAnswer
from raft_actors.network.slots import BYTES_PER_MS, RecentTimes

OVERDUE_MS: Final = 250
"""A held call is repeated this long after even an idle store must have answered."""
QUIET_SHARE: Final = 4
QUIET_WAIT_MS_MAX: Final = (HOLD_MS + OVERDUE_MS) // 2
"""After a loss, a held call is repeated after a quarter of the time without news, but at least this often."""
CROWD_MS: Final = 4
"""The watchers of one server together send it at most one repeat in this time. More could swamp it."""


class _Request(NamedTuple):
    """One sending of a call: the first, or a repeat."""

    sent_ms: int
    may_wait: bool


class WatchRepeats:
    """What the answers to one hub's requests show. Only the hub's thread uses it."""

    def __init__(self) -> None:
        self._open: dict[int, _Request] = {}
        """The unanswered ones of the last `LOSS_REMEMBERED` requests, by number, oldest first."""
        self._number = 0
        """The number of the latest request."""
        self._overtaken_below = 0
        """An open request with a lower number seems lost, because a later one has ended."""
        self._failed_until = 0
        """Up to this request, a recent failure allows repeats even in a crowd. It may have been a loss."""
        self._began_ms = self._sent_ms = self._size_bytes = self._repeat_count = 0
        """The current call: when its first and its latest request left, their size, and its repeats so far."""
        self._maybe_held: set[int] = set()
        """The requests of the current call that have not ended."""
        self._held_below = 0
        """The latest request that was answered with `Held`."""
        self._is_held = False
        """Whether the server seems to hold the call. If not, an answer is due."""
        self._silent_count = 0
        """Repeats since the latest answer, over all calls: a server that is overloaded gets fewer and fewer."""
        self._quiet_from_ms = 0
        """When the first call began that has followed the latest news or the latest new reader."""
        self._was_idle = False
        """Whether the last call ended without a change, so that the quiet time goes on."""
        self._watcher_count = 0
        self._round_trips, self._slowest = RecentTimes(), RecentPeak()
        """The times of the requests that no server has held."""
        self._longest_hold = RecentPeak()

    def begin(self, now_ms: int, size_bytes: int, *, is_held: bool) -> int:
        """Records the first request of a call. Returns the request's number."""
        if not self._was_idle:
            self._quiet_from_ms = now_ms
        self._began_ms, self._size_bytes, self._repeat_count = now_ms, size_bytes, 0
        self._is_held, self._was_idle, self._maybe_held = is_held, False, set()
        return self._add(_Request(now_ms, is_held))

    def repeat(self, now_ms: int, *, may_wait: bool) -> int:
        """Records a repeat of the current call. Returns the request's number."""
        self._is_held = False
        self._repeat_count += 1
        self._silent_count += 1
        return self._add(_Request(now_ms, may_wait))

    def _add(self, request: _Request) -> int:
        self._number += 1
        self._sent_ms, self._open[self._number] = request.sent_ms, request
        self._maybe_held.add(self._number)
        self._open.pop(self._number - LOSS_REMEMBERED, None)
        return self._number

    def answered(self, number: int, answer: WatchAnswer, now_ms: int, *, is_awaited: bool) -> None:
        """Records the answer to a request. `is_awaited`: whether the hub still waits for that request's call."""
        if (request := self._open.pop(number, None)) is None:
            return
        self._maybe_held.discard(number)
        self._silent_count = 0
        if isinstance(answer, Held) or not request.may_wait:
            self._round_trips.add(now_ms - request.sent_ms, now_ms)
            self._slowest.add(now_ms - request.sent_ms, now_ms)
        if isinstance(answer, Held):
            self._watcher_count, self._held_below = answer.watcher_count, max(self._held_below, number)
            self._is_held |= is_awaited
            return
        self._overtaken_below = max(self._overtaken_below, number)
        if isinstance(answer, News) and is_awaited:
            self._was_idle = not answer.changes and now_ms - self._began_ms >= HOLD_MS
            if request.may_wait:
                self._longest_hold.add(now_ms - request.sent_ms, now_ms)

    def failed(self, number: int) -> bool:
        """Records that a request of the current call has failed. Returns whether that counts against the member.

        A lost request fails in the end. So a failure does not count if the member has answered a later repeat with
        `Held`, and another request may be the one that it holds.
        """
        self._maybe_held.discard(number)
        self._failed_until = number + LOSS_REMEMBERED
        if number > self._held_below or min(self._maybe_held, default=self._held_below) >= self._held_below:
            return True
        self._overtaken_below = max(self._overtaken_below, number + 1)
        return False

    def forget_open(self) -> None:
        """The hub leaves its member. An outage of that member says nothing about loss."""
        self._open.clear()

    def due_ms(self, client: GroupClient) -> float:
        """Returns when the current call is repeated; infinity if the budget is spent."""
        expects_loss = next(iter(self._open), self._overtaken_below) < self._overtaken_below
        may_lose = expects_loss or self._number < self._failed_until
        if self._silent_count >= client.repeat_budget(self._watcher_count, expects_loss=may_lose):
            return math.inf
        usual_ms = self._round_trips.median_ms if self._round_trips else FIRST_LOSS_MS // 2
        wait_ms = repeat_wait_ms(usual_ms, self._slowest.value, expects_loss=expects_loss)
        wait_ms = max(wait_ms, self._watcher_count * CROWD_MS) + self._size_bytes // BYTES_PER_MS
        wait_ms <<= max(0, self._silent_count - (REPEATS_MAX if expects_loss else 0))
        if not self._is_held:
            return self._sent_ms + wait_ms
        if expects_loss:
            held_ms = min((self._sent_ms - self._quiet_from_ms) // QUIET_SHARE, QUIET_WAIT_MS_MAX)
        else:
            held_ms = repeat_wait_ms(usual_ms, self._longest_hold.value, expects_loss=False) << self._repeat_count
        if (left_ms := self._began_ms + HOLD_MS - self._sent_ms) > 0:  # even an idle store answers then
            held_ms = min(held_ms, left_ms + max(wait_ms, OVERDUE_MS))
        return self._sent_ms + max(wait_ms, held_ms)
