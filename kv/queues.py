"""Queues that lose no item: each item stays until a consumer acknowledges it (schedule 33).

Never:  the order of items, and when one is given to another consumer (queue_table.py); renewing (renewal.py).

A claim is a lease. If its process crashes, the next consumer gets the item, so an item may be processed twice. Where
that matters, write the result with `fence=claim`: the store refuses it once another consumer may have the item.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, TypeVar

from raft_actors.errors import Overloaded, Timeout, TooManyCallbacks
from raft_actors.kv.commands import Opcode
from raft_actors.kv.encoded import Encoded
from raft_actors.kv.errors import ArgumentInvalid, ClaimLost, Empty, Full, KVError
from raft_actors.kv.lease_commands import encode_for_lease
from raft_actors.kv.leases import AsyncLease, Held, Lease, Leases
from raft_actors.kv.queue_commands import (
    DROP_ALL,
    DROP_DEAD,
    RETRY_DEAD,
    TIDIED_MAX,
    Claimed,
    QueueState,
    checked_maxsize,
)
from raft_actors.kv.renewal import clock_s
from raft_actors.kv.requests import LEASE_TTL_S, LeaseToken, check_count
from raft_actors.kv.values import plain
from raft_actors.kv.waiting import (
    Answer,
    Asked,
    Handle,
    Late,
    ResultOf,
    Steps,
    awaited,
    blocking,
    gives_back,
    run_async,
)
from raft_actors.kv.watch import AsyncWatch, Line, Watch
from raft_actors.kv.watch_messages import QUEUE_NEWS, ROOM_NEWS

TRIES: Final = 5
"""How often an item is claimed before it is a dead letter."""


# -- claims ------------------------------------------------------------------------------------------------------------


class _Item(Held):
    """Base class of `Claim` and `AsyncClaim`."""

    loss_class = ClaimLost
    is_kept = False  # a consumer that raises outside a `with` block must not keep the item from others

    def __init__(self, leases: Leases, ttl_s: float, queue: str) -> None:
        super().__init__(leases, ttl_s)
        self.tries = 0
        """How often the item was claimed, this time included."""
        self.is_unreadable = False
        """Whether decoding `value` failed."""
        self._acknowledging: Future[int] | None = None
        self._queue = queue
        self._value: Encoded | None = None

    @property
    def value(self) -> Any:
        """The item's value. Every access decodes it again, a pickle too."""
        assert self._value is not None, "a claim without its item"
        return self.leases.requests.decode(self._value)

    def unused(self, lease_id: int) -> bytes:
        """Returns the command that ends an unused claim. The try counts only if the item is unreadable."""
        return super().unused(lease_id) if self.is_unreadable else encode_for_lease(Opcode.UNCLAIM, lease_id)

    def acking(self, timeout_s: float | None) -> Steps[None]:
        """Acknowledges the item. The store decides if it is too late: a claim may outlive its TTL in an outage."""
        if not self.may_last():
            raise self.lost()
        request = self.leases.requests.acknowledge(self.id)
        with self.ending():
            try:
                self._acknowledging = self.leases.calls.submit(request, timeout_s)
                yield Answer(self._acknowledging)
            except Overloaded:  # other callers' load must not cause a second delivery (schedule 25)
                request.is_urgent = True
                self._acknowledging = self.leases.calls.submit(request, timeout_s)
                yield Answer(self._acknowledging)

    def put_again(self) -> None:
        """Enqueues the item again if its acknowledgement succeeds, because no consumer received it. Does not wait."""

        def told(acknowledged: Future[int]) -> None:
            if acknowledged.exception() is None and self._value is not None:
                self.leases.calls.submit(self.leases.requests.enqueue(self._queue, [self._value], 0), None)

        if self._acknowledging is not None:
            with contextlib.suppress(TooManyCallbacks):
                self._acknowledging.add_done_callback(told)

    @contextlib.contextmanager
    def ending(self) -> Iterator[None]:
        """Wraps an acknowledgement. A renewal may report the claim as ended before the answer arrives, which is not a
        loss. Renewal stops after an unknown outcome: the item is either done or goes to another consumer."""
        self.is_given_back = True
        try:
            yield
        except KVError as failure:
            if failure.outcome == "unknown" or isinstance(failure, ClaimLost):
                self.end_here()
            else:
                self.is_given_back = False
            raise
        except BaseException:
            self.end_here()
            raise
        self.end_here()
        self.settled()


class Claim(_Item, Lease):
    """A claimed item. This process renews the claim until `ack()`, `release()`, the end of its `with` block, or the
    garbage collection of this object. A block that ends without an exception acknowledges the item."""

    def ack(self, *, timeout_s: float | None = None) -> None:
        """Removes the item as done. Raises `ClaimLost` if that is too late: another consumer may process it, too."""
        self.leases.calls.run(self.acking(timeout_s))

    def release(self) -> None:
        """Give the item back, for the next consumer."""
        self.end()

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        try:
            if failure is None and self.may_last():
                self.ack()
        finally:
            super().__exit__(kind, failure, traceback)


class AsyncClaim(_Item, AsyncLease):
    """A `Claim` for a coroutine. If it is lost, the body of its block is cancelled, which raises `ClaimLost`."""

    async def ack(self, *, timeout_s: float | None = None) -> None:
        await run_async(self.acking(timeout_s))

    async def release(self) -> None:
        """Give the item back, for the next consumer."""
        await self.end()

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        try:
            if failure is None and self.may_last():
                await self.ack()
        finally:
            await super().__aexit__(kind, failure, traceback)


C = TypeVar("C", bound=Claim | AsyncClaim)


# -- queues ------------------------------------------------------------------------------------------------------------


class _Queue(Handle):
    """Base class of `Queue` and `AsyncQueue`."""

    _watch: type[Watch | AsyncWatch]
    _kind: type[Claim | AsyncClaim]

    def __init__(self, leases: Leases, name: str, maxsize: int, tries: int) -> None:
        self._leases = leases
        self._calls = leases.calls
        self._name = plain(name)
        self._maxsize = checked_maxsize(plain(maxsize))
        self._tries = plain(tries)

    def _news(self, mark: bytes) -> contextlib.closing[Watch | AsyncWatch]:
        """Returns a watch for new items or for free room, depending on `mark`."""
        line = Line(mark + str(self._name).encode())
        return contextlib.closing(self._watch(self._calls, "", None, math.inf, line=line))

    def _patience(self, block: bool, timeout: float | None) -> tuple[bool, float]:
        """Returns whether to wait, and the deadline. Like Ray's queue, waits for ever with None, and not with 0."""
        waits = block and timeout != 0
        return waits, self._calls.until_s((math.inf if timeout is None else timeout) if waits else None)

    @gives_back
    def _claiming(
        self, kind: type[C], done: LeaseToken | None, ttl_s: float, until_s: float, *, waits: bool = True
    ) -> Steps[C | None]:
        """Claims the next item. Returns None if none arrives in time."""
        try:
            claim = yield from self._trying(kind, done, ttl_s, until_s)
        except Late:
            late = Timeout(
                "the store has not answered in time, and any item that it delivers later is given back at once: see "
                "`raft-kv status`",
                outcome="unknown",
            )
            raise self._calls.shared.explained(late) from None
        if claim is not None or not waits:
            return claim
        with self._news(QUEUE_NEWS) as news:
            while claim is None:
                try:
                    yield partial(news.run, news.turn(), until_s)
                except Timeout:
                    return None
                with contextlib.suppress(Late):  # the store answered earlier, so report that no item came in time
                    claim = yield from self._trying(kind, None, ttl_s, until_s)
        return claim

    def _trying(self, kind: type[C], done: LeaseToken | None, ttl_s: float, until_s: float) -> Steps[C | None]:
        """Claims the next item, if one is waiting."""
        claim, sent_s = kind(self._leases, ttl_s, self._name), clock_s()
        finished = LeaseToken(done.group, done.id) if isinstance(done, _Item) and done.may_last() else done  # like ack
        request = self._calls.requests.claim(self._name, ttl_s, self._tries, finished, self._leases.holder())
        claiming = self._leases.begin(request, until_s, claim)
        try:
            with done.ending() if isinstance(done, _Item) else contextlib.nullcontext():
                claimed: Claimed | None = yield Answer(claiming, until_s)
            if claimed is None:
                return None
            claim.granted(claimed.lease_id, sent_s)
            value = claimed.value
            if value is None:
                found = yield ResultOf(self._calls, self._calls.requests.claimed(claim.id))
                value = found.value
            claim.tries, claim._value = claimed.tries, value
            claim.require(claim.group)
            return claim
        except BaseException as failure:
            self._leases.forsake(claim, claiming)
            if claim.id and isinstance(failure, ClaimLost):  # the claim expired before the answer arrived
                return (yield from self._trying(kind, None, ttl_s, until_s))
            raise

    def _getting(self, block: bool, timeout: float | None = None) -> Steps[Any]:
        """Claims and acknowledges the next item, and returns its value."""
        waits, until_s = self._patience(block, timeout)
        while True:
            claim = yield from self._claiming(self._kind, None, LEASE_TTL_S, until_s, waits=waits)
            if claim is None:
                raise Empty(f"no item was in the queue {self._name!r} in time: put one, or wait for longer")
            try:
                if values := (yield from self._taking([claim])):
                    return values[0]
            finally:
                claim.forsake()  # does nothing after an acknowledgement

    def _getting_many(self, count: int) -> Steps[list[Any]]:
        """Takes `count` items and returns their values. Takes none if fewer are waiting."""
        count = plain(count)
        if type(count) is not int or count < 0:
            raise ArgumentInvalid(f"num_items={count!r:.80} must be a whole number of items to take")
        check_count(count, "items")
        claims: list[Claim | AsyncClaim] = []
        try:
            while len(claims) < count:
                claim = yield from self._claiming(self._kind, None, LEASE_TTL_S, self._calls.until_s(None), waits=False)
                if claim is None:
                    raise Empty(f"the queue {self._name!r} has {len(claims)} items, not {count}: take fewer")
                claims.append(claim)
            return (yield from self._taking(claims))
        finally:
            for each in claims:
                each.forsake()  # does nothing after an acknowledgement

    def _taking(self, claims: Sequence[Claim | AsyncClaim]) -> Steps[list[Any]]:
        """Acknowledges the claims and returns their values, except where the claim was lost or the ack refused."""
        values = []
        for claim in claims:
            try:
                values.append(claim.value)
            except BaseException:
                claim.is_unreadable = True
                raise
        taken: list[Any] = []
        for claim, value in zip(claims, values, strict=True):
            try:
                yield from claim.acking(None)
            except ClaimLost:
                continue
            except KVError as failure:
                if failure.outcome == "not_done":  # the item stays in the queue, for other consumers
                    if taken:
                        break
                    raise
                # unknown outcome: return the item, which may be gone from the queue; at worst it is delivered twice
            except BaseException:  # a cancellation, Ctrl-C, or what another signal handler raises
                for each in claims:
                    each.put_again()
                raise
            taken.append(value)
        return taken

    def _putting(
        self, items: Iterable[Any], block: bool, timeout: float | None = None, fence: LeaseToken | None = None
    ) -> Steps[None]:
        waits, until_s = self._patience(block, timeout)
        request = self._calls.requests.fenced(self._calls.requests.enqueue(self._name, items, self._maxsize), fence)
        try:
            yield ResultOf(self._calls, request)
        except Full:
            if not waits:
                raise
        else:
            return
        with self._news(ROOM_NEWS) as news:
            while True:
                try:
                    yield partial(news.run, news.turn(), until_s)
                except Timeout:
                    raise Full(f"no item left the queue {self._name!r} in time: put it again later") from None
                with contextlib.suppress(Full):
                    yield ResultOf(self._calls, request)
                    return

    def _counted(self) -> Steps[QueueState]:
        """Returns the queue's counts, without its items."""
        state: QueueState = yield ResultOf(self._calls, self._calls.requests.queue(self._name, 0))
        return state

    def _tidying(self, how: int) -> Steps[int]:
        total, is_all = 0, False
        while not is_all:  # stop at a partial batch, not an empty one: new items may keep arriving
            count: int = yield ResultOf(self._calls, self._calls.requests.tidy_queue(self._name, how))
            total, is_all = total + count, count < TIDIED_MAX
        return total

    def __repr__(self) -> str:
        return f"<kv.{type(self).__name__} {self._name!r} of group {self._leases.group!r}>"


class Queue(_Queue):
    """`store.queue("jobs")`: the interface of `ray.util.queue.Queue`, built on `claim`. The items live in the store, so
    any number of threads, tasks and actors can share the queue."""

    _watch = Watch
    _kind = Claim

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._twin = AsyncQueue(*arguments)
        self.put_async = self._twin.put
        self.get_async = self._twin.get

    def claim(
        self, *, ack: LeaseToken | None = None, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None
    ) -> Claim | None:
        """Claims the next item. Returns None if none arrives within `timeout_s`; with 0 it does not wait.

        If this process crashes, freezes or is cut off, the next consumer gets the item after `ttl_s`. ack: a claim to
        acknowledge in the same command; if that claim has ended, raises `ClaimLost` and claims nothing.
        """
        until_s = self._calls.until_s(timeout_s or None)
        return self._calls.run(self._claiming(Claim, ack, ttl_s, until_s, waits=timeout_s != 0))

    @blocking
    def put(
        self, item: Any, block: bool = True, timeout: float | None = None, *, fence: LeaseToken | None = None
    ) -> Steps[None]:
        """Appends an item. Raises `Full` if there is no room; with `block`, after waiting up to `timeout` seconds.

        fence: see `Client.put`.
        """
        return self._putting([item], block, timeout, fence)

    @blocking
    def put_nowait(self, item: Any) -> Steps[None]:
        """`put(item, block=False)`."""
        return self._putting([item], block=False)

    @blocking
    def put_nowait_batch(self, items: Iterable[Any]) -> Steps[None]:
        """Appends all items or none. Raises `Full`, and `TooManyKeys` above 10,000 items."""
        return self._putting(items, block=False)

    @blocking
    def get(self, block: bool = True, timeout: float | None = None) -> Steps[Any]:
        """Removes and returns the next item. Raises `Empty` if there is none; with `block`, after `timeout` seconds.

        The item is the caller's alone, and is lost if the caller crashes: use `claim` for work that must get done. If
        the call is cancelled while the item is being removed, the item goes to the back of the queue.
        """
        return self._getting(block, timeout)

    @blocking
    def get_nowait(self) -> Steps[Any]:
        """`get(block=False)`."""
        return self._getting(block=False)

    @blocking
    def get_nowait_batch(self, num_items: int) -> Steps[list[Any]]:
        """Removes and returns `num_items` items. Raises `Empty`, and takes none, if fewer are waiting. Returns fewer if
        a claim is lost or the store fails meanwhile; the other items stay in the queue. Raises `TooManyKeys` above
        10,000 items."""
        return self._getting_many(num_items)

    @blocking
    def state(self) -> Asked[QueueState]:
        """How many items wait, are claimed, and are dead letters; and the first 1,000 of them (see `has_more`)."""
        return self._calls.requests.queue(self._name), None

    @blocking
    def qsize(self) -> Steps[int]:
        """How many items wait."""
        return (yield from self._counted()).waiting

    size = __len__ = qsize

    @blocking
    def empty(self) -> Steps[bool]:
        """Whether no item waits."""
        return (yield from self._counted()).waiting == 0

    @blocking
    def full(self) -> Steps[bool]:
        """Whether the queue has reached `maxsize`. Claimed items and dead letters count, too."""
        state = yield from self._counted()
        return 0 < self._maxsize <= state.waiting + state.claimed + state.dead

    @blocking
    def retry_dead(self) -> Steps[int]:
        """Requeues all dead letters with their tries reset. Returns how many."""
        return self._tidying(RETRY_DEAD)

    @blocking
    def drop_dead(self) -> Steps[int]:
        """Deletes all dead letters. Returns how many."""
        return self._tidying(DROP_DEAD)

    @blocking
    def clear(self) -> Steps[int]:
        """Deletes all items that are not claimed. Returns how many."""
        return self._tidying(DROP_ALL)

    def shutdown(self, force: bool = False, grace_period_s: float = 5) -> None:
        """Does nothing: unlike Ray's queue, this queue keeps its items for the next user. `clear` deletes them."""


class AsyncQueue(_Queue):
    """`store.aio.queue("jobs")`: the same calls for coroutines."""

    _watch = AsyncWatch
    _kind = AsyncClaim

    async def claim(
        self, *, ack: LeaseToken | None = None, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None
    ) -> AsyncClaim | None:
        """Like `Queue.claim`."""
        until_s = self._calls.until_s(timeout_s or None)
        return await run_async(self._claiming(AsyncClaim, ack, ttl_s, until_s, waits=timeout_s != 0))

    put = awaited(Queue.put)
    put_nowait = awaited(Queue.put_nowait)
    put_nowait_batch = awaited(Queue.put_nowait_batch)
    get = awaited(Queue.get)
    get_nowait = awaited(Queue.get_nowait)
    get_nowait_batch = awaited(Queue.get_nowait_batch)
    state = awaited(Queue.state)
    qsize = size = awaited(Queue.qsize)
    empty = awaited(Queue.empty)
    full = awaited(Queue.full)
    retry_dead = awaited(Queue.retry_dead)
    drop_dead = awaited(Queue.drop_dead)
    clear = awaited(Queue.clear)

    async def shutdown(self, force: bool = False, grace_period_s: float = 5) -> None:
        """Like `Queue.shutdown`."""
