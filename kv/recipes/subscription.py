"""Lets one thread or asyncio task wait for changes in the store.

That thread or task is the *reader*. Watches read through a `Subscription`. Callers that wait for a lock, a barrier or a
queue use its subclass `Notifications`. In each process, one *hub* thread per store fetches the changes (*news*) from
the servers (watch_hub.py):

    server --> hub thread --> `WatchInbox` --> mailbox --> `Subscription.receive`, in the reader

The inbox is the hub's record of the reader, and the mailbox is the queue between the two threads. The mailbox carries
news, an error that ends the wait, or None for a *gap*: the servers have discarded changes that the reader has not seen.

Flow control keeps a slow reader's mailbox from growing without limit. The hub counts the bytes that it has delivered,
and the reader counts the bytes that it has read. While the difference is above `UNREAD_BYTES_MAX`, the inbox is *full*,
and the hub fetches nothing for this reader.
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections.abc import Callable
from typing import Final, NoReturn

from raft_actors.client.operation import Request
from raft_actors.client.shared_client import thread_guard
from raft_actors.common.clock import TimeLimit
from raft_actors.common.closing import Closing
from raft_actors.errors import ClientClosed, NoQuorum, RaftActorsError, ServiceUnavailable, Superseded, Timeout
from raft_actors.kv.calls import NEVER, POLL_S, Late, Mailbox, Waiter
from raft_actors.kv.errors import InvalidArgument
from raft_actors.kv.protocol.watch import WAIT_QUEUE, News
from raft_actors.kv.recipes.lease import HeldLease
from raft_actors.kv.recipes.watch_hub import CALL_S_MIN, Delivery, Item, WatchInbox, hub_of
from raft_actors.network.names import shell_command


class Subscription(Closing):
    """The news under a prefix, for one thread or task. No wait goes beyond the deadline."""

    def __init__(
        self,
        waiter: Waiter,
        prefix: bytes,
        deadline: TimeLimit,
        *,
        since: int | None = None,
        silence_s: float = math.inf,
        is_one_key: bool = False,
        poll_s: float = POLL_S,
    ) -> None:
        """Does not join the hub yet: `begin` does.

        `since`: the write number after which the news starts; with None, it starts at the first `inbox.refresh`.
        `silence_s`: seconds without an answer from any server after which a wait raises `NoQuorum`.
        `is_one_key`: whether `prefix` is a whole key, and matches no longer keys.
        `poll_s`: seconds between checks for events that do not wake the reader: a silent store, or a lost lease.
        """
        if thread_guard.reject is not None:
            thread_guard.reject(waiter.calls.runtime)
        self._poll_s = poll_s
        self._waiter = waiter
        self._calls = waiter.calls
        self._deadline = deadline
        self._silence_s = silence_s
        self._answer_by = NEVER
        """When `try_call` gives up: `silence_s` after the first of its requests that have had no answer."""
        self._mailbox: Mailbox[Item]
        """Created by `begin`, because it belongs to the reader's event loop, which may not run yet."""
        self.inbox: Final = WatchInbox(hub_of(self._calls.shared.get()), prefix, lambda _: None, since, is_one_key)
        self.inbox.silence_s = silence_s
        self.inbox.call_timeout_s = max(CALL_S_MIN, silence_s / 2)
        self._joined_s = 0.0
        """When the inbox last joined the hub. An earlier silence is not this reader's."""
        self._has_joined = False
        self._has_lost_client = False
        """Whether the subscription was closed because its client or store has ended, rather than by its user."""
        self._finalizer = weakref.finalize(self, self.inbox.leave)
        """Leaves the hub, once: at `close`, at garbage collection, or at process exit. It is `alive` until then."""
        self._calls.call_on_close(self._lose_client)

    def close(self) -> None:
        """Leaves the hub. A wait in another thread or task raises `ClientClosed`."""
        self._finalizer()

    def begin(self) -> None:
        """Begins a wait of the reader. Joins the hub, unless it has joined before."""
        if self.is_stopped and not self._has_joined:
            raise InvalidArgument("this watch was closed and cannot be used again: start a new one with store.watch")
        self._require_open()
        self._answer_by = NEVER  # an earlier wait may have been interrupted long ago
        if not self._has_joined:
            self._mailbox = self._waiter.mailbox()
            self.inbox.deliver = self._mailbox.put
            self._has_joined = True
            self._join()

    def _require_open(self) -> None:
        """Raises `ClientClosed` if the subscription is closed. For a caller that waits for a lock, an item or a value,
        that means a closing client or an exiting process, because no user can close such a subscription."""
        if not self._finalizer.alive:
            raise ClientClosed(
                "the store's client was closed or its process is exiting, so this call stopped waiting: to continue, "
                "get a new client with kv.connect",
                outcome="not_done",
            )

    @property
    def is_open(self) -> bool:
        return self._finalizer.alive

    @property
    def is_stopped(self) -> bool:
        """Whether the watch was closed while its client was open. That ends an iteration without an error."""
        return not (self._finalizer.alive or self._has_lost_client)

    def _join(self) -> None:
        self._joined_s = self._calls.now_s()
        self.inbox.hub.join(self.inbox)
        if not self._finalizer.alive:  # another thread closed it meanwhile
            self.inbox.leave()

    async def call[T](self, request: Request[T]) -> T:
        """Sends a request that must end by the deadline."""
        timeout_s = min(self._calls.timeout_s, min(self._deadline, self._answer_by).next_timeout_s)
        return await self._waiter.call(request, timeout_s)

    async def try_call[T](self, request: Request[T]) -> T | None:
        """Like `call`, but returns None in an outage. Raises `NoQuorum` after `silence_s` without an answer.

        The hub cannot notice that silence: a store may answer the hub's calls, and no reads.
        """
        self._answer_by = min(self._answer_by, self._calls.deadline(self._silence_s))
        try:
            result = await self.call(request)
        except ServiceUnavailable as failure:
            if not self._answer_by.has_passed:
                return None
            silence = NoQuorum(
                f"the store has not answered this watch's read of its keys for {self._silence_s:g} s: check the store "
                f"with {shell_command(self._calls.requests.group, 'status')}, and watch again, with a larger "
                "silence_s if the store is only slow"
            )
            raise self._calls.shared.explained(silence) from failure
        self._answer_by = NEVER
        return result

    async def receive(self) -> Delivery | None:
        """Returns the next news; None: there is a gap. Raises `Timeout`, `NoQuorum`, `Superseded`, `ClientClosed`."""
        while True:
            # This reader races with a thread that calls `close`. The reader sets `is_awaited`, and then checks in
            # `_next_wait_s` that the subscription is open. `close` marks the subscription as closed, and then wakes the
            # reader if `is_awaited`. So either the reader sees the close, or `close` sees the waiting reader.
            self.inbox.is_awaited = True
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
            self._require_open()  # raises if the `ClientClosed` came from `close`; else the hub's client has closed
            self._change_hub(item)
            self._join()

    async def until_fresh(self) -> list[News] | None:
        """Collects news until it covers every write acknowledged before this call. Returns None on a gap."""
        refresh_number = self.inbox.refresh()
        news: list[News] = []
        while True:
            item = await self.receive()
            if item is None:
                return None
            news.append(item.news)
            if item.refreshes_served >= refresh_number:
                return news

    def _next_wait_s(self) -> float:
        """Seconds to wait for the next item. Raises `NoQuorum` if the store is silent, `Timeout` at the deadline."""
        self._require_open()
        if self._deadline.has_passed:
            late = Timeout(
                "the change in the store that this call waited for did not happen in time: wait again, or raise "
                "timeout_s",
                outcome="not_done",
            )
            raise self._calls.shared.explained(late)
        silent_s = min(self.inbox.hub.silent_s, self._calls.now_s() - self._joined_s)
        if silent_s > self._silence_s and self._mailbox.is_empty():
            cause = f" ({pending})" if (pending := self.inbox.hub.pending) else ""
            silence = NoQuorum(
                f"the store has been silent for {silent_s:.0f} s{cause}, so this watch may be missing changes: check "
                f"the store with {shell_command(self._calls.requests.group, 'status')}, then watch again with since= "
                "set to the version of the last change"
            )
            raise self._calls.shared.explained(silence)
        return min(self._poll_s, self._deadline.left_s)

    def _accept(self, item: Delivery | None) -> Delivery | None:
        """Counts the item as read, for flow control, and wakes the hub if the inbox is no longer full."""
        if item is None:  # a gap: the hub has dropped this inbox, so join again with nothing unread and no position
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
        """Closes the subscription in such a way that its reader gets an error, not the end of an iteration."""
        if self._finalizer.alive:  # a watch that its user has closed stays stopped, and raises no error
            self._has_lost_client = True
            self.close()


class ReadSubscription(Subscription):
    """The subscription of a read, which never waits for a change. A healthy store answers each of its steps at once,
    so each step raises at the client's timeout, as any other request does."""

    async def try_call[T](self, request: Request[T]) -> T:
        return await self.call(request)

    async def until_fresh(self) -> list[News] | None:
        deadline, timeout_s = self._deadline, min(self._calls.timeout_s, self._deadline.next_timeout_s)
        self._deadline = self._calls.deadline(timeout_s)
        self.inbox.call_timeout_s = timeout_s / 2  # leaves time to ask another member if one is frozen
        try:
            return await super().until_fresh()
        except Timeout:
            raise Timeout(
                f"the store did not answer a read within {timeout_s:g} s: check the store with "
                f"{shell_command(self._calls.requests.group, 'status')}, and try again, with a larger timeout_s if "
                "the store is only slow",
                outcome="not_done",
            ) from None
        finally:
            self._deadline = deadline


class Notifications(Subscription):
    """The store's notifications that a wait queue, a barrier or a queue has changed. They carry no state: they only
    tell the reader to ask the store again."""

    def __init__(
        self,
        waiter: Waiter,
        name: bytes,
        deadline: TimeLimit,
        lease: HeldLease | None = None,
        since: int | None = None,
        check: Callable[[], object] | None = None,
    ) -> None:
        """Prepares to wait for the notifications that the store sends under `name`.

        `lease`: the waiting caller's lease. If it is lost, the wait ends with `LeaseEnded`.
        `since`: a write number that precedes every notification which the caller needs.
        `check`: called about every `POLL_S`. An exception from it ends the wait.
        """
        super().__init__(waiter, WAIT_QUEUE + name, deadline, since=since)
        self._check = check
        self._lease = lease
        self._needs_refresh = since is None
        """Whether a notification may have been missed, so that the next `wait` must return even without one."""

    async def wait(self) -> None:
        """Waits for a notification, or for a gap.

        Without `since`, the first call returns as soon as the subscription is in effect. The caller then asks the
        store, and so learns of a change that came before the subscription. The first call after a gap does the same.
        """
        self.begin()
        if self._needs_refresh:
            self._needs_refresh = False
            self.inbox.refresh()
        if await self.receive() is None:
            self._needs_refresh = True

    async def wait_and_call[T](self, request: Callable[[], Request[T]]) -> T:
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
        """Raises `end` instead of moving to a new hub: the lease or the call that was waiting ends with its client."""
        self._fail(end)
