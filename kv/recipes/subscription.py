"""Lets one thread or asyncio task wait for changes in the store.

One *hub* thread per process fetches the changes (*news*) from the servers, and puts them into each reader's inbox
(watch_hub.py). Watches read their inbox through a `Subscription`. Callers that wait for a lock, a barrier or a queue
use `Notifications`. A *gap* means that the servers have discarded changes which the reader has not seen.
"""

from __future__ import annotations

import contextlib
import math
import time
import weakref
from collections.abc import Callable
from typing import Final, NoReturn, Self, TypeVar

from raft_actors.client.operation import Request
from raft_actors.errors import (
    ClientClosed,
    NoQuorum,
    RaftActorsError,
    ServiceUnavailable,
    Superseded,
    Timeout,
)
from raft_actors.kv.calls import POLL_S, Late, Mailbox, Waiter
from raft_actors.kv.errors import InvalidArgument
from raft_actors.kv.protocol.watch import WAIT_QUEUE, News
from raft_actors.kv.recipes.lease import HeldLease
from raft_actors.kv.recipes.watch_hub import Delivery, Item, WatchInbox, hub_of

T = TypeVar("T")


class Subscription:
    """The news under a prefix, for one thread or task. No wait goes beyond the deadline `until_s`."""

    def __init__(
        self,
        waiter: Waiter,
        prefix: bytes,
        until_s: float,
        *,
        since: int | None = None,
        silence_s: float = math.inf,
        is_one_key: bool = False,
        poll_s: float = POLL_S,
    ) -> None:
        """`poll_s`: seconds between checks for events that do not wake the reader: a silent store, or a lost lease."""
        self._poll_s = poll_s
        self._waiter = waiter
        self._calls = waiter.calls
        self._until_s = until_s
        self._silence_s = silence_s
        self._mailbox: Mailbox[Item] = waiter.mailbox()
        self.inbox: Final = WatchInbox(hub_of(self._calls.shared.get()), prefix, self._mailbox.put, since, is_one_key)
        self._has_joined = False
        self._has_lost_client = False
        self._leave = weakref.finalize(self, self.inbox.leave)
        """Runs at `close`, at garbage collection, and at the exit of the process. `alive` means still open."""
        self._calls.call_on_close(self._lose_client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Leaves the hub. A wait in another thread or task raises `ClientClosed`."""
        self._leave()

    def begin(self) -> None:
        """Joins the hub, unless it has joined before."""
        if self.is_stopped and not self._has_joined:
            raise InvalidArgument("this watch was closed and cannot be used again: start a new one with store.watch")
        self._require_open()
        if not self._has_joined:
            self._has_joined = True
            self._join()

    def _require_open(self) -> None:
        """Raises `ClientClosed` if the subscription is closed. For a caller that waits for a lock, an item or a value,
        that means a closing client or an exiting process, because no user can close such a subscription."""
        if not self._leave.alive:
            raise ClientClosed(
                "the store's client was closed or its process is exiting, so this call stopped waiting: to continue, "
                "get a new client with kv.connect",
                outcome="not_done",
            )

    @property
    def is_open(self) -> bool:
        return self._leave.alive

    @property
    def is_stopped(self) -> bool:
        """Whether the watch was closed while its client was open. That ends an iteration without an error."""
        return not (self._leave.alive or self._has_lost_client)

    def _join(self) -> None:
        self.inbox.hub.join(self.inbox)
        if not self._leave.alive:  # another thread closed it meanwhile
            self.inbox.leave()

    async def call(self, request: Request[T]) -> T:
        """Sends a request that must end by the deadline."""
        timeout_s = max(0.001, min(self._calls.timeout_s, self._until_s - time.monotonic()))
        return await self._waiter.call(request, timeout_s)

    async def receive(self) -> Delivery | None:
        """Returns the next news; None: there is a gap. Raises `Timeout`, `NoQuorum`, `Superseded`, `ClientClosed`."""
        while True:
            self.inbox.is_awaited = True  # before the check for a `close`, so that one of the two notices the other
            try:
                item = await self._mailbox.get(self._next_wait_s())
            except Late:
                continue
            finally:
                self.inbox.is_awaited = False
            if isinstance(item, Superseded):
                self._fail(item)
            if not isinstance(item, ClientClosed):
                return self._accept(item)
            self._require_open()
            self._change_hub(item)
            self._join()

    async def until_fresh(self) -> list[News] | None:
        """Collects news until it covers every write acknowledged before this call. Returns None on a gap."""
        asked = self.inbox.refresh()
        news: list[News] = []
        while True:
            item = await self.receive()
            if item is None:
                return None
            news.append(item.news)
            if item.fresh >= asked:
                return news

    def _next_wait_s(self) -> float:
        """Seconds to wait for the next item. Raises `NoQuorum` if the store is silent, `Timeout` at the deadline."""
        self._require_open()
        now_s = time.monotonic()
        if now_s >= self._until_s:
            late = Timeout(
                "the change in the store that this call waited for did not happen in time: wait again, or raise "
                "timeout_s",
                outcome="not_done",
            )
            raise self._calls.shared.explained(late)
        silent_s = self.inbox.hub.silent_s
        if silent_s > self._silence_s and self._mailbox.is_empty():
            cause = f" ({pending})" if (pending := self.inbox.hub.pending) else ""
            silence = NoQuorum(
                f"the store has been silent for {silent_s:.0f} s{cause}, so this watch may be missing changes: check "
                "the store with `raft-kv status`, then watch again with since= set to the version of the last change"
            )
            raise self._calls.shared.explained(silence)
        return min(self._poll_s, self._until_s - now_s)

    def _accept(self, item: Delivery | None) -> Delivery | None:
        """Accounts for one inbox item. Rejoins the hub after a gap."""
        if item is None:
            self.inbox.read_bytes, self.inbox.position = self.inbox.delivered_bytes, None
            self._join()
        else:
            was_full = self.inbox.is_full
            self.inbox.read_bytes += item.size_bytes
            if was_full and not self.inbox.is_full:
                self.inbox.hub.wake(self.inbox)
        return item

    def _change_hub(self, end: ClientClosed) -> None:
        """Handles the closing of the process's shared `GroupClient`. Unless the user closed this watch's client, a new
        `GroupClient` takes over (after a store shutdown, for example), and the watch resumes when the store does."""
        with contextlib.suppress(RaftActorsError):
            self.inbox.hub = hub_of(self._calls.shared.get())
            return
        self._fail(end)

    def _fail(self, end: ClientClosed | Superseded) -> NoReturn:
        self._lose_client()
        raise end

    def _lose_client(self) -> None:
        if self._leave.alive:  # a watch that its user has closed stays stopped, and raises no error
            self._has_lost_client = True
            self.close()


class Notifications(Subscription):
    """The store's notifications that a wait queue, a barrier or a queue has changed. They carry no state: they only
    tell the reader to ask the store again."""

    def __init__(
        self,
        waiter: Waiter,
        name: bytes,
        until_s: float,
        lease: HeldLease | None = None,
        since: int | None = None,
        check: Callable[[], object] | None = None,
    ) -> None:
        """`name`: the name under which the store announces the changes. `lease`: the contender that waits, whose loss
        ends the wait with `LeaseEnded`. `since`: the number of a write up to which the caller knows the state; all
        notifications for it come later. `check` is called about every `POLL_S`; an exception from it ends the wait."""
        super().__init__(waiter, WAIT_QUEUE + name, until_s, since=since)
        self._check = check
        self._lease = lease
        self._needs_refresh = since is None

    async def wait(self) -> None:
        """Waits for a notification. Without `since` the first comes without a change, so that none is missed."""
        self.begin()
        if self._needs_refresh:
            self._needs_refresh = False
            self.inbox.refresh()
        if await self.receive() is None:
            self._needs_refresh = True

    async def wait_and_call(self, request: Callable[[], Request[T]]) -> T:
        """Waits for a notification, and returns the result of a request that is sent after it."""
        while True:
            await self.wait()
            try:
                return await self.call(request())
            except ServiceUnavailable:  # the next wait for news raises if the outage lasts too long
                self._needs_refresh = True

    def _require_open(self) -> None:
        super()._require_open()
        if self._lease is not None:
            self._lease.require_alive()
        if self._check is not None:
            self._check()

    def _change_hub(self, end: ClientClosed) -> None:
        """Raises `end`: what this reader waited for is lost with its client."""
        self._fail(end)
