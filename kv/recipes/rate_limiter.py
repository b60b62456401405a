"""Rate limiters. One command checks for enough tokens and takes them.

This is the client's side of `store.rate_limiter`. The token bucket itself is in the store (kv/server/rate_limits.py).

If there are too few tokens, the store rejects the command, changes nothing, and says how long to wait. So a caller that
gives up has used no tokens. While tokens are scarce, the callers in one process wait in order, and only the first of
them asks the store. There is no order between processes.

Each call of `take` is a *taker*, and `_Takers` is the local wait queue. Suppose that the bucket is empty, and that A, B
and C call `take`. A is rejected, sleeps for the time that the store has named, and asks again. B and C, which came
after that rejection, wait at their mailboxes. When A has its tokens, A wakes B, and also C if enough tokens are left
for both.

B does not ask the store, so it works out by itself whether it can be served in time. A's rejection says when A's tokens
are there, and B's come at the limiter's rate after that. Both may be outdated, for example because the limiter was
deleted, which fills it. So before B gives up, it reads the rate, and wakes A to ask again.

If A is cancelled while its repeated command is in flight, that command may still take tokens. So that they are not
wasted, B inherits the command, provided that B wants the same number of tokens.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import threading
from collections import OrderedDict
from collections.abc import Awaitable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.common.checks import WAIT, checked, plain
from raft_actors.common.clock import TimeLimit
from raft_actors.errors import OperationError, ServiceUnavailable
from raft_actors.kv.calls import NEVER, POLL_S, Late, LoopWaiter, Mailbox, StoreKey, TimedRequest, awaited, blocking
from raft_actors.kv.errors import BURST_EXCEEDED, RATE_EXCEEDED, RateExceeded
from raft_actors.kv.protocol import name_requests
from raft_actors.kv.protocol.names import RATE, NameKind, Settings, burst_of
from raft_actors.kv.protocol.requests import Fence
from raft_actors.kv.recipes.handle import AsyncWithSettings, NamedHandle, WithSettings, spanned

ASK_AGAIN_S: Final = 1.0
"""The longest pause of the first waiter, in seconds, so that it notices a change of the settings."""
SLACK_S: Final = 0.05
"""Seconds that are added to an advised wait, because the waiters ahead may wake late."""
BLOCK_TAKERS: Final = 128
"""The tokens of waiters are summed in blocks of this size, or each `take` would cost as much as the queue is long."""


@dataclass(slots=True, eq=False)
class _Taker:
    """One call of `take`."""

    count: int
    deadline: TimeLimit
    waits: bool
    """False for a timeout of 0."""
    mailbox: Mailbox[None]
    """Wakes the taker: it may ask, or should ask again, or the level that it has waited for is there."""
    number: int = -1
    """Its position in the order of arrival, once it has joined."""
    may_ask: bool = False
    """Whether the taker may send its command, rather than wait for an earlier taker."""
    has_waited: bool = False
    """Whether the taker has been rejected, or has waited for an earlier taker."""
    asking: Future[int] | None = None
    """The command in flight of a taker that has waited: its own, or one inherited from a cancelled taker."""

    asked_s: float = -math.inf
    """When the taker last sent a command of its own."""

    @property
    def block(self) -> int:
        return self.number // BLOCK_TAKERS


class _Backlog:
    """The tokens that the waiters of a process want, and when the bucket can supply them. `_Takers.lock` guards it.

    It knows nothing of other processes, which can only make a wait longer.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        """The limiter's settings: at first those of a handle, and then those that a waiter has read."""
        self.read_s = -math.inf
        """When a waiter last began to read the settings."""
        self._due_s = 0.0
        self._due_count = 0
        """The bucket holds this many tokens at `_due_s`, by the last rejection and the takes since then."""
        self._round_trip_s = 0.0
        self._blocks: dict[int, dict[int, int]] = {}
        """The tokens that each waiter wants, by its block and then by its number."""
        self._sums: dict[int, int] = {}
        """The tokens of each block."""

    def __bool__(self) -> bool:
        return bool(self._sums)

    def add(self, taker: _Taker) -> None:
        counts = self._blocks.setdefault(taker.block, {})
        counts[taker.number] = taker.count
        self._sums[taker.block] = sum(counts.values())

    def remove(self, taker: _Taker, *, is_served: bool = False) -> None:
        counts = self._blocks.get(taker.block, {})
        count = counts.pop(taker.number, 0)
        if is_served:
            self._due_count -= count
        if counts:
            self._sums[taker.block] = sum(counts.values())
        else:
            self._sums.pop(taker.block, None)
            self._blocks.pop(taker.block, None)

    def record_rejection(self, count: int, due_s: float, round_trip_s: float) -> None:
        self._due_count, self._due_s, self._round_trip_s = count, due_s, round_trip_s

    def record_tokens_left(self, count: int, now_s: float) -> None:
        """Corrects a level that is too low. Otherwise the last rejection is more exact, because it counts fractions."""
        if self._due_count + (now_s - self._due_s) * self.settings["per_s"] < count:
            self._due_count, self._due_s = count, now_s

    def least_wait_s(self, taker: _Taker, now_s: float) -> float:
        """Returns the seconds that this waiter has to wait at least, unless a waiter ahead of it is cancelled."""
        own_block = taker.block
        in_earlier_blocks = sum(count for block, count in self._sums.items() if block < own_block)
        in_own_block = sum(count for number, count in self._blocks[own_block].items() if number <= taker.number)
        return self._supply_s(in_earlier_blocks + in_own_block, now_s)

    def advised_wait_s(self, count: int, now_s: float) -> float:
        """Returns the seconds after which all waiters have been served, and the bucket holds `count` tokens."""
        count += sum(self._sums.values())
        # Each time that the bucket is full, it gains nothing until a waiter's command arrives.
        idle_s = 2 * self._round_trip_s * math.ceil(count / burst_of(self.settings))
        return max(0.0, self._supply_s(count, now_s)) + idle_s + SLACK_S

    def _supply_s(self, count: int, now_s: float) -> float:
        """Returns the seconds until the bucket has supplied `count` tokens."""
        per_s: float = self.settings["per_s"]
        # A rejection that names a longer wait than an empty bucket needs is from before a rise of the rate.
        return min(self._due_s - now_s + (count - self._due_count) / per_s, count / per_s)


class _Takers:
    """The calls of this process that want tokens of one limiter, in order of arrival. Thread-safe."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.backlog = _Backlog({})
        self._takers: OrderedDict[_Taker, None] = OrderedDict()
        self._numbers = itertools.count()
        self._is_scarce = False
        """Whether a taker has been rejected since the queue was last empty."""
        self.level_requests: OrderedDict[_Taker, float] = OrderedDict()
        """The takers that wait for the current level, each with the time of its request. Oldest first."""

    def join(self, taker: _Taker, settings: Settings) -> None:
        """Appends the taker. It may ask at once if it is alone, or if no taker has been rejected."""
        with self.lock:
            if not self._takers:  # or it would matter whether the garbage collector has freed the last empty queue
                self.backlog = _Backlog(settings)
            taker.number = next(self._numbers)
            self._takers[taker] = None
            taker.may_ask = not self._is_scarce or len(self._takers) == 1

    def record_rejection(self, taker: _Taker, due_s: float, round_trip_s: float) -> None:
        """Records that tokens are scarce. The rejected taker may ask again only if it is the first."""
        with self.lock:
            self._is_scarce = True
            self.backlog.record_rejection(taker.count, due_s, round_trip_s)
            self.backlog.add(taker)
            taker.may_ask = taker is next(iter(self._takers))
            self._report_level(taker)

    def record_success(self, taker: _Taker, tokens_left: int, now_s: float) -> None:
        """Removes a taker that has got its tokens."""
        with self.lock:
            self.leave(taker, tokens_left)
            self.backlog.record_tokens_left(tokens_left, now_s)
            self._report_level(taker)

    def request_level(self, taker: _Taker, now_s: float) -> None:
        """Has the first taker ask again. `taker` stays in `level_requests` until the store has answered."""
        with self.lock:
            if not self.level_requests:
                _wake(next(iter(self._takers)))
            self.level_requests[taker] = now_s
            self.level_requests.move_to_end(taker)

    def _report_level(self, answered: _Taker) -> None:
        """Wakes the takers that requested the level before the answered command was sent."""
        while self.level_requests and next(iter(self.level_requests.values())) <= answered.asked_s:
            _wake(self.level_requests.popitem(last=False)[0])

    def is_late(self, taker: _Taker, now_s: float) -> bool:
        """Returns whether the taker's deadline comes before its tokens. If so, its tokens delay no other waiter."""
        with self.lock:
            self.backlog.add(taker)
            wait_s = max(0.0, self.backlog.least_wait_s(taker, now_s))
            if taker.may_ask or (now_s + wait_s < taker.deadline.at_s if taker.waits else wait_s == 0):
                return False
            self.backlog.remove(taker)
            return True

    def leave(self, taker: _Taker, tokens_left: int | None = None) -> None:
        """Removes the taker, and wakes the next one and all that the remaining tokens would serve. Idempotent.

        `tokens_left` is None if the taker has got no tokens.
        """
        with self.lock:
            self.backlog.remove(taker, is_served=tokens_left is not None)
            tokens_left = tokens_left or 0
            self._takers.pop(taker, None)
            self.level_requests.pop(taker, None)
            if not self._takers:
                self._is_scarce = False
            for position, successor in enumerate(self._takers):
                tokens_left -= successor.count
                # Stop at a taker that is already awake, or that the tokens do not cover. The taker at position 0 is
                # woken even without tokens, because one taker must keep asking the store.
                if successor.may_ask or (position > 0 and tokens_left < 0):
                    return
                # Pass on the command that a cancelled taker has in flight. That case is common: the taker that asks
                # has waited longest, so it is the likeliest to be cancelled.
                if successor.count == taker.count:
                    successor.asking, taker.asking = taker.asking, None
                successor.may_ask = True  # before it wakes
                if not _wake(successor):
                    successor.may_ask = False  # the next one may ask


def _wake(taker: _Taker) -> bool:
    """Returns False if the taker's event loop is closed."""
    try:
        taker.mailbox.put(None)
    except RuntimeError:
        return False
    return True


_takers: Final[WeakValueDictionary[tuple[StoreKey, str], _Takers]] = WeakValueDictionary()
"""By store and limiter."""
os.register_at_fork(after_in_child=_takers.clear)


class _RateLimiter(NamedHandle):
    """Base class of `RateLimiter` and `AsyncRateLimiter`."""

    _kind = NameKind.RATE_LIMITER

    async def _take(self, count: int, timeout_s: float | None) -> None:
        deadline = self._calls.deadline(timeout_s)
        name_requests.take(self._name, count, self._declared())  # bad input is rejected before it waits
        await self._adopt("per_s", self._answer_s(deadline))
        taker = _Taker(plain(count), deadline, timeout_s != 0, self._waiter.mailbox())
        takers = _takers.setdefault((self._calls.store_key, self._name), _Takers())
        try:
            takers.join(taker, self._known_settings())
            takers.record_success(taker, await self._contend(taker, takers), self._calls.now_s())
        except BaseException:  # not `finally`: Ctrl-C may come within `leave`
            takers.leave(taker)
            raise

    async def _contend(self, taker: _Taker, takers: _Takers) -> int:
        """Returns once the taker has its tokens, with the number that are left."""
        while True:
            await self._wait_until_may_ask(taker, takers)
            asked_s = self._calls.now_s()
            try:
                return await self._ask(taker)
            except RateExceeded as rejection:
                self._note_settings_ok()
                now_s, wait_s = self._calls.now_s(), rejection.wait_ms / 1000
                takers.record_rejection(taker, now_s + wait_s, round_trip_s=now_s - asked_s)
                if now_s + wait_s > taker.deadline.at_s:
                    takers.leave(taker)
                    if not takers.backlog:
                        raise
                    await self._read_settings(taker, takers)
                    raise self._rejection(taker, takers, wait_s) from None
            taker.has_waited = True
            while not taker.mailbox.is_empty():  # these wake-ups are from before the answer
                await taker.mailbox.get(POLL_S)
            if taker.may_ask and not takers.level_requests:
                await self._pause(taker, min(wait_s, ASK_AGAIN_S))

    async def _pause(self, taker: _Taker, seconds: float) -> None:
        """Returns after this time, or as soon as the taker is woken."""
        with contextlib.suppress(Late):
            await taker.mailbox.get(seconds)

    async def _wait_until_may_ask(self, taker: _Taker, takers: _Takers) -> None:
        """Raises `RateExceeded` as soon as the tokens of this taker and of those ahead cannot arrive in time."""
        while not taker.may_ask:
            taker.has_waited = True
            self._calls.require_open()  # the caller ahead may use another client
            now_s = self._calls.now_s()
            if not taker.waits or takers.is_late(taker, now_s):
                await self._reject_if_late(taker, takers)
            elif taker.deadline.at_s < math.inf and now_s >= takers.backlog.read_s + POLL_S:
                await self._read_settings(taker, takers)
            else:
                await self._pause(taker, min(POLL_S, taker.deadline.next_timeout_s))

    async def _reject_if_late(self, taker: _Taker, takers: _Takers) -> None:
        """Decides by the current rate and level. If the store has not told them within `POLL_S`, the known ones count.

        A call that does not wait is rejected unless it may ask by then. If the tokens are there, that takes only as
        long as the commands of the takers ahead.
        """
        decide_by = min(self._calls.deadline(POLL_S), taker.deadline if taker.waits else NEVER)
        takers.request_level(taker, self._calls.now_s())
        await self._read_settings(taker, takers)
        while not taker.may_ask and (now_s := self._calls.now_s()) < decide_by.at_s:
            if taker in takers.level_requests:
                await self._pause(taker, decide_by.left_s)
            elif taker.waits or takers.is_late(taker, now_s):
                break
            else:
                takers.request_level(taker, now_s)
        if takers.is_late(taker, self._calls.now_s()) or not (taker.waits or taker.may_ask):
            takers.leave(taker)
            raise self._rejection(taker, takers)

    def _known_settings(self) -> Settings:
        """Returns the settings as this handle knows them, which may be out of date. If it knows no rate, the store
        rejects its command."""
        return {"per_s": 1, **self._adopted, **self._settings}

    async def _read_settings(self, taker: _Taker, takers: _Takers) -> None:
        """Updates the settings by which the waits are worked out. Without an answer in time, the known ones stay."""
        left_s = taker.deadline.left_s if taker.waits else self._calls.timeout_s
        if left_s <= 0:
            return
        takers.backlog.read_s = self._calls.now_s()
        with contextlib.suppress(ServiceUnavailable):
            stored = await self._stored_settings(min(POLL_S, left_s))
            settings = takers.backlog.settings = {**self._known_settings(), **stored}
            if taker.count > burst_of(settings):  # no wait would help
                raise BURST_EXCEEDED.of(count=taker.count, burst=burst_of(settings))

    def _rejection(self, taker: _Taker, takers: _Takers, least_s: float = 0.0) -> Exception:
        """Returns the error for a late taker. Its next `take` will be last in the queue, so all waiters count."""
        with takers.lock:
            wait_s = max(least_s, takers.backlog.advised_wait_s(taker.count, self._calls.now_s()))
        return RATE_EXCEEDED.of(wait_ms=math.ceil(wait_s * 1000))

    async def _ask(self, taker: _Taker) -> int:
        """Returns the result of an inherited command if that succeeds, and otherwise sends the taker's own command."""
        answer_s = self._answer_s(taker.deadline)
        if taker.asking is not None:
            with contextlib.suppress(OperationError, Late):  # the predecessor's failure says nothing about this call
                deadline = self._calls.deadline(self._calls.grace_s)
                return await self._result(taker, self._waiter.result(taker.asking, deadline))
        request = name_requests.take(self._name, taker.count, self._declared())
        taker.asked_s = self._calls.now_s()
        if taker.has_waited:
            taker.asking = self._calls.submit(request, answer_s)
            tokens_left = await self._result(taker, self._waiter.outcome(taker.asking, answer_s))
        else:  # a cancellation withdraws this command, unless it was sent
            tokens_left = await self._waiter.call(request, answer_s)
        self._note_settings_ok()
        return tokens_left

    async def _result(self, taker: _Taker, waiting: Awaitable[int]) -> int:
        """Waits for the command's result. After a cancellation, the command stays in `taker.asking` to be inherited."""
        try:
            tokens_left = await waiting
        except OperationError, Late:
            taker.asking = None
            raise
        taker.asking = None
        return tokens_left


class RateLimiter(_RateLimiter, WithSettings):
    """A rate limiter, from `store.rate_limiter(name)`, shared by all processes.

    It is a token bucket, which gives out at most `burst + per_s * T` tokens in any T seconds. The callers in one
    process are served in order, but a process that takes tokens in a loop can starve another. A `take` that raises
    `RateExceeded` has used no tokens. A cancelled one may have used them.

    - **A small `burst` lowers the rate**, because a full bucket gains nothing while a `take` is on its way. If a write
      takes 5 ms, the full rate needs a `burst` of about `per_s / 50`.
    - **Limiters for each user need no cleanup.** One that was never configured takes memory only while it is *active*:
      from a `take` until its bucket is full again.

    To guarantee shares, give each process its own limiter.

    Example:
        store.rate_limiter("llm", per_s=10).take()  # returns when the call may be made
    """

    @blocking
    @checked(timeout_s=WAIT)
    @spanned("rate limit")
    async def take(self, count: int = 1, *, timeout_s: float | None = None) -> None:
        """Waits until `count` tokens are available, and takes them.

        Before a caller that waits behind others raises `RateExceeded`, it reads the current settings and level. In an
        outage it waits up to 1 s for them, even with `timeout_s=0`, and then decides by what it knows.

        Args:
            count: Number of tokens, at most `burst`.
            timeout_s: Seconds to wait for the tokens, or None for no limit. With 0, the call succeeds only if they are
                available now.

        Raises:
            RateExceeded: The tokens will not be available in time, and none were taken. Raised as soon as that is
                known. The tokens of this process's earlier callers count too, also for the error's `wait_ms`.
            InvalidArgument: `count` is above `burst`; or this object's `per_s` or `burst` differs from the stored
                value; or neither the store nor this object has a `per_s`.
            StoreFull: 100,000 other limiters are active, and the store's quota has no free space for this one.
        """
        await self._take(count, timeout_s)

    @blocking
    @checked(per_s=RATE)
    async def configure(
        self,
        *,
        per_s: float | None = None,
        burst: int | None = None,
        fence: Fence = USE_DEFAULT,
        timeout_s: float | UseDefault | None = USE_DEFAULT,
    ) -> None:
        """Changes the settings for all callers. They are stored until `delete`. The change adds no tokens.

        Args:
            per_s: The new number of tokens per second.
            burst: The new maximum number of tokens that the limiter holds.
            fence: A further lock, permit or claim that must still be held, or None for no fence. See `Client.put`.
            timeout_s: Timeout in seconds, or None for no limit. Defaults to the client's timeout.
        """
        await self._configure(fence, timeout_s, per_s=per_s, burst=burst)

    @blocking
    @checked()
    def delete(
        self, *, fence: Fence = USE_DEFAULT, timeout_s: float | UseDefault | None = USE_DEFAULT
    ) -> TimedRequest[bool]:
        """Deletes the limiter from the store. The next `take` creates a full one, with its own object's settings.

        Args:
            fence: A further lock, permit or claim that must still be held, or None for no fence. See `Client.put`.
            timeout_s: Timeout in seconds, or None for no limit. Defaults to the client's timeout.

        Returns:
            Whether the store had the limiter.
        """
        return name_requests.forget(self._kind, self._name).fenced(fence), timeout_s


class AsyncRateLimiter(_RateLimiter, AsyncWithSettings):
    """A `RateLimiter` for coroutines."""

    _waiter_class = LoopWaiter
    take = awaited(RateLimiter.take)
    configure = awaited(RateLimiter.configure)
    delete = awaited(RateLimiter.delete)
