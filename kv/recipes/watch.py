"""Watches: iterators that yield the current keys under a prefix, and then every change to them, in order.

This implements `store.watch` and `store.wait_for`. The changes arrive through a `Subscription` (subscription.py). A
*write number* is like a revision in etcd: one counter numbers all writes, and a key's version is that number.

A watch starts with the state at one point in time. To get that state, it reads the keys page by page, buffers
concurrent changes, and applies them on top, up to a write number after the last page. Later changes follow.

If the servers have discarded changes that the watch has not seen (a gap), the watch reads the state again. It reports
the differences, including deleted keys, as ordinary changes. So a loop that ignores gaps is still correct. A watch that
resumes with `since` does not know which keys its reader has, and cannot compute those differences, so for such a watch
a gap raises `HistoryGone`.

`Watch` and `AsyncWatch` hand out the changes that `_ChangeTracker`, at the end of the file, works out, and
`PointInTimeRead` uses only its first state. `wait_for_value` is separate, and follows one key with `_ValueWait`: read
the key, subscribe, read again so that no change falls between the two, receive changes, and read a last time at the
deadline.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Literal, Self

from raft_actors.common.checks import plain
from raft_actors.common.clock import TimeLimit
from raft_actors.common.closing import Closing
from raft_actors.errors import ClientClosed, ServiceUnavailable, Timeout
from raft_actors.kv.calls import NEVER, Waiter, discard_coroutine
from raft_actors.kv.errors import HistoryGone, InvalidArgument
from raft_actors.kv.protocol.commands import SCAN_LIMIT_DEFAULT
from raft_actors.kv.protocol.encoded import Encoded, Versioned
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.protocol.values import opened
from raft_actors.kv.protocol.watch import Kind
from raft_actors.kv.recipes.subscription import ReadSubscription, Subscription

PAUSE_S: Final = 0.05
"""Seconds before `wait_for` repeats a read that has failed."""
IDLE_S: Final = 60.0
"""Seconds for which `wait_for` sleeps at a time. It has nothing to check, and thousands may wait in one process."""


@dataclass(frozen=True, slots=True)
class Change:
    """A change to one key."""

    key: str
    kind: Literal["put", "deleted", "expired"]
    """A key is "expired" if its lease ran out, and "deleted" if it was removed or its lease was released."""
    value: Any
    """The key's new value, or None if the key was deleted or has expired."""
    version: int
    """The version of this write. `store.watch(since=version)` resumes after it. For a key that was deleted during a
    gap, this is the version up to which the watch had reported everything before the gap."""
    previous_version: int
    """The key's version before this change, or 0 if the key did not exist or the watch had not reported it."""
    after_gap: bool = False
    """Whether the watch may have missed earlier changes (a gap), so that this change shows only their net effect. If
    the missed changes had no net effect, the flag is set on the first change after them."""


KINDS: Final[dict[Kind, Literal["put", "deleted", "expired"]]] = {
    Kind.PUT: "put",
    Kind.DELETED: "deleted",
    Kind.EXPIRED: "expired",
}


# -- readers -----------------------------------------------------------------------------------------------------------


class _Watch:
    """Base class of `Watch` and `AsyncWatch`."""

    def __init__(self, waiter: Waiter, prefix: str, since: int | None, silence_s: float) -> None:
        encoded, since, silence_s = _encode_prefix(waiter.calls.requests, prefix), plain(since), plain(silence_s)
        if since is not None and not (type(since) is int and 0 <= since < 2**63):
            raise InvalidArgument(
                f"since={since!r:.80} must be the version of a change (an int from 0), or None to begin with the "
                "current keys"
            )
        self._calls = waiter.calls
        self._subscription = Subscription(waiter, encoded, NEVER, since=since, silence_s=silence_s)
        self._tracker = _ChangeTracker(waiter.calls.requests, self._subscription)
        self._span = partial(waiter.calls.records.span, key=prefix, wait="watch wait")
        self._ready: deque[Change] = deque()
        """The changes that the reader has yet to take. Their values are still encoded."""
        self._initial_count: int | None = None
        """How many keys of the first state the reader has yet to take; None: the watch has not begun."""

    @property
    def synced(self) -> bool:
        """Whether the iteration has yielded every key that existed when the watch began.

        It is true from the start if there were no keys, or if `since` was given. The loop
        `while not watch.synced: next(watch)` never waits.
        """
        return self._initial_count == 0

    def close(self) -> None:
        """Stops the watch. Leaving its `with` block, or garbage collection, does the same.

        The iteration ends, even if it is waiting in another thread or task, and unread changes are dropped.
        """
        self._subscription.close()

    async def _begin(self) -> Self:
        """Reads the first state, unless that is done. Closes the watch if it fails."""
        try:
            await self._read_first_state()
        except BaseException:
            self.close()
            raise
        return self

    async def _read_first_state(self) -> None:
        if self._initial_count is None:
            with self._span("watch"):
                self._ready.extend(await self._tracker.begin())
            self._initial_count = 0 if self._tracker.is_resumed else len(self._ready)

    async def _fetch(self) -> bool:
        """Waits until a change is ready. Returns False if the watch was closed instead."""
        try:
            await self._read_first_state()
            if not self._subscription.is_open:
                self._ready.clear()
            if not self._ready:
                with self._span("next"):
                    while not self._ready:
                        self._ready.extend(await self._tracker.next())
        except ClientClosed:
            if self._subscription.is_stopped:
                return False
            raise
        return True

    def _take(self) -> Change:
        if self._initial_count:
            self._initial_count -= 1
        return self._tracker.decoded(self._ready.popleft())


class Watch(_Watch, Closing):
    """An endless iterator over the changes under a prefix, from `store.watch(prefix)`. Only one thread may iterate.

    Example:
        with store.watch("engines/") as changes:
            for change in changes:
                print(change.kind, change.key, change.value)
    """

    def __init__(self, waiter: Waiter, prefix: str, since: int | None, silence_s: float) -> None:
        super().__init__(waiter, prefix, since, silence_s)
        self._calls.run(self._begin())

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        must_fetch = not (self._ready and self._subscription.is_open)
        if must_fetch and not self._calls.run(self._fetch()):
            raise StopIteration
        return self._take()


class AsyncWatch(_Watch):
    """A `Watch` for coroutines: `async for change in store.aio.watch("engines/")`.

    The watch begins when it is awaited, entered with `async with`, or first iterated.
    """

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        if not await self._fetch():
            raise StopAsyncIteration
        return self._take()

    def __await__(self) -> Generator[Any, None, Self]:
        return self._begin().__await__()

    async def __aenter__(self) -> Self:
        return await self._begin()

    async def __aexit__(self, *_: object) -> None:
        self.close()


class PointInTimeRead(Closing):
    """Reads all keys under a prefix at one point in time. A scan, in contrast, reads each page at another time.

    The read is a context manager."""

    def __init__(self, waiter: Waiter, prefix: str) -> None:
        self._calls = waiter.calls
        self._subscription = ReadSubscription(waiter, _encode_prefix(self._calls.requests, prefix), NEVER)
        self._tracker = _ChangeTracker(self._calls.requests, self._subscription)
        try:
            self._first_state = self._calls.run(self._tracker.begin())
        except BaseException:
            self._subscription.close()
            raise
        self.write_number: Final = self._tracker.until

    def values(self) -> dict[str, Any]:
        """Returns the keys and decoded values as they were after the write `write_number`."""
        return {change.key: self._tracker.decoded(change).value for change in self._first_state}

    def encoded_after(self, write_number: int) -> dict[str, Any]:
        """Returns the keys and encoded values as they were after a later write, in version order. Call it only once.
        Raises `HistoryGone` after a gap."""
        state: dict[str, Any] = {}
        for change in (*self._first_state, *self._calls.run(self._tracker.until_now())):
            if change.version <= write_number:
                state.pop(change.key, None)
                if change.kind == "put":
                    state[change.key] = change.value
        return state

    def close(self) -> None:
        self._subscription.close()


async def wait_for_value(waiter: Waiter, key: str, predicate: Callable[[Any], bool], deadline: TimeLimit) -> Any:
    """Returns the key's first value that satisfies `predicate`; None stands for a missing key.

    The deadline ends the wait for a change, but never the wait for the store's answer. `Timeout` is raised only after a
    read that was sent after the deadline. So the store decides, and a short timeout finds any value that a timeout of 0
    would find.
    """
    requests = waiter.calls.requests
    key, decode = requests.key(key), requests.decode if requests.allow_pickle else opened
    with Subscription(waiter, key.encode(), deadline, is_one_key=True, poll_s=IDLE_S) as subscription:
        wait = _ValueWait(waiter, subscription, key, deadline)
        while True:
            for encoded in await wait.next_values():
                value = None if encoded is None else decode(encoded)
                if discard_coroutine(is_satisfied := predicate(value)):  # a coroutine is true, whatever it would return
                    raise InvalidArgument(
                        "the predicate of wait_for returned a coroutine, which is not awaited: define the predicate "
                        "without async"
                    )
                if is_satisfied:
                    return value


class _ValueWait:
    """The values that one key takes until a deadline."""

    def __init__(self, waiter: Waiter, subscription: Subscription, key: str, deadline: TimeLimit) -> None:
        self._waiter = waiter
        self._subscription = subscription
        self._key = key
        self._deadline = deadline
        self._version: int | None = None
        """The version that was read last, 0 for a missing key; None: the key has not been read."""
        self._is_following = False
        """Whether the subscription delivers every change after the last read."""
        self._is_over = False
        """Whether the last read was sent after the deadline, so that the next step is `Timeout`."""

    async def next_values(self) -> list[Encoded | None]:
        """Returns values that the key has had since the last call, perhaps none. Raises `Timeout`."""
        if self._is_over:
            raise Timeout(
                "wait_for timed out before the key had a value that satisfies the predicate: wait again, or raise "
                "timeout_s",
                outcome="not_done",
            )
        if self._version is not None:  # a value that is there already costs one read, and no subscription
            with contextlib.suppress(Timeout):
                if self._is_following:
                    return await self._receive()
                await self._follow()
        return await self._read()

    async def _follow(self) -> None:
        """Subscribes to the key. The caller must read the key next, to cover the time before the subscription."""
        self._subscription.begin()
        self._is_following = await self._subscription.until_fresh() is not None

    async def _receive(self) -> list[Encoded | None]:
        """Returns the values of the next news that are newer than the last read. After a gap, stops following."""
        if (item := await self._subscription.receive()) is None:
            self._is_following = False
            return []
        rows = [(number, value) for number, _, _, _, value in item.news.changes if number > (self._version or 0)]
        return [None if value is None else Encoded(value) for _, value in rows]

    async def _read(self) -> list[Encoded | None]:
        """Reads the key, and returns its value in a list, which is empty if the version is that of the last read.

        Retries through an outage until the deadline, and at least for the client's timeout.
        """
        calls = self._waiter.calls
        give_up = max(self._deadline, calls.deadline(calls.grace_s))
        while True:
            self._is_over = self._deadline.has_passed
            request = calls.requests.get_encoded((self._key,))
            try:
                found = (await self._waiter.call(request, min(calls.timeout_s, give_up.next_timeout_s)))[self._key]
            except ServiceUnavailable as failure:
                if calls.now_s() + PAUSE_S >= give_up.at_s:
                    failure.outcome = "not_done"
                    raise
                await self._waiter.sleep(PAUSE_S)
                continue
            before, self._version = self._version, 0 if found is None else found.version
            return [] if before == self._version else [None if found is None else found.value]


def _encode_prefix(requests: Requests, prefix: str) -> bytes:
    """Returns the prefix as bytes. Raises what a scan of this prefix would raise."""
    requests.page(prefix, None, 1)
    return str(plain(prefix)).encode()


# -- what one watch reports --------------------------------------------------------------------------------------------


class _ChangeTracker:
    """Tracks what a watch of keys has reported, and works out the next changes."""

    def __init__(self, requests: Requests, subscription: Subscription) -> None:
        inbox = subscription.inbox
        self._subscription = subscription
        self._requests = requests
        self._inbox = inbox
        self._reported: dict[str, int] = {}
        """Versions of the existing keys, as this watch has reported them."""
        self.is_resumed: Final = inbox.position is not None
        """Whether this watch resumes an earlier one, and so does not know which keys were reported."""
        self._needs_state = False
        """Whether a gap requires reading the state again. It stays set if that read is interrupted."""
        self._has_gap = False
        """Whether there was a gap, and no change has been reported since."""
        self.until = inbox.position or 0
        """Every change up to this number has been reported."""

    async def begin(self) -> list[Change]:
        """Returns the first state. A watch that resumes waits until a server has accepted its position instead."""
        self._subscription.begin()
        if not self.is_resumed:
            return await self._catch_up()
        self._inbox.refresh()
        return await self._receive()

    async def next(self) -> list[Change]:
        """Returns the next changes, with encoded values; perhaps none. Raises `HistoryGone`."""
        self._subscription.begin()
        return await (self._catch_up() if self._needs_state else self._receive())

    async def until_now(self) -> list[Change]:
        """Returns all changes up to the present, with encoded values. Raises `HistoryGone` after a gap."""
        if (fresh := await self._subscription.until_fresh()) is None:
            raise HistoryGone("the store has changed too fast to be read at one moment: try again under less load")
        return [change for news in fresh for row in news.changes if (change := self._record(*row)) is not None]

    async def _receive(self) -> list[Change]:
        if (item := await self._subscription.receive()) is None:
            self._needs_state = self._has_gap = True
            return await self._catch_up()
        self.until = max(self.until, item.news.until)
        return [change for row in item.news.changes if (change := self._record(*row)) is not None]

    async def _catch_up(self) -> list[Change]:
        """Reads the state, and returns how it differs from what was reported."""
        if self.is_resumed:
            raise HistoryGone(
                f"the watch cannot resume, because no member has the changes after version {self.until}: watch again "
                "without since=, and replace your cached state with the keys that the new watch yields first"
            )
        while (state := await self._read_state()) is None:
            pass
        changes = self._differences(*state)
        self._needs_state, self._has_gap = False, self._has_gap and not changes
        return changes

    def _record(self, number: int, name: bytes, before: int, kind: Kind, value: bytes | None) -> Change | None:
        """Notes one row of the news as reported, and returns it as a `Change`. Returns None for the deletion of a key
        that the reader was never told about. `before` is the key's previous version."""
        key = name.decode()
        if value is None:
            if self._reported.pop(key, None) is None and not self.is_resumed:
                return None
        else:
            self._reported[key] = number
        after_gap, self._has_gap = self._has_gap, False
        return Change(key, KINDS[kind], None if value is None else Encoded(value), number, before, after_gap)

    async def _read_state(self) -> tuple[int, dict[str, Versioned[Encoded]]] | None:
        """Returns a write number and all watched keys as of that write; None: the caller must retry.

        The pages are read at different times. The first `until_fresh` makes sure that the subscription delivers every
        change from before the first page on. The second collects the changes up to a write after the last page.
        Applying those changes to the pages gives the state at that one write. A full inbox is emptied between the pages
        too: otherwise many writes during a long scan would cause a gap in every attempt. Only the last change of each
        key is kept, so a key that is rewritten all the time takes no more memory than any other.
        """
        if await self._subscription.until_fresh() is None:
            return None
        prefix = self._inbox.prefix.decode()
        state: dict[str, Versioned[Encoded]] = {}
        last_changes: dict[str, tuple[int, bytes | None]] = {}
        start_after, more, until = None, True, 0
        while more:
            page = await self._subscription.try_call(self._requests.page(prefix, start_after, SCAN_LIMIT_DEFAULT))
            if page is None:
                return None
            state.update(page.items)
            start_after, more = next(reversed(state), None), page.more
            if not more or self._inbox.is_full:
                if (news := await self._subscription.until_fresh()) is None:
                    return None
                until = news[-1].until
                rows = (row for each in news for row in each.changes)
                last_changes |= {name.decode(): (number, value) for number, name, _, _, value in rows}
        for key, (number, value) in last_changes.items():
            if key in state and state[key].version >= number:
                continue  # the scan already saw this change, or a later one
            state.pop(key, None)
            if value is not None:
                state[key] = Versioned(Encoded(value), number)
        return until, state

    def _differences(self, until: int, state: dict[str, Versioned[Encoded]]) -> list[Change]:
        """Returns the changes from the reported state to `state`, which is the state at the write number `until`.

        They are in version order, so that a reader can pass the version of the last one that it took as `since`. The
        version of a deletion is unknown, because the key is just missing. Suppose that everything up to 100 was
        reported before the gap. A deletion then gets the version 100, and so comes before all puts, which are newer.
        If it came after a put at 120, a reader that resumed from 120 might never learn of the deletion.
        """
        reported, self._reported = self._reported, {key: found.version for key, found in state.items()}
        reported_until, self.until = self.until, until
        changes = []
        for key in reported.keys() | state.keys():
            found, before = state.get(key), reported.get(key, 0)
            if found is None or found.version != before:
                kind: Literal["put", "deleted"] = "deleted" if found is None else "put"
                value, version = (None, reported_until) if found is None else (found.value, found.version)
                changes.append(Change(key, kind, value, version, before, self._has_gap))
        return sorted(changes, key=lambda change: (change.version, change.kind))

    def decoded(self, change: Change) -> Change:
        """Returns the change with its value decoded. A value that cannot be decoded stays `Encoded`."""
        if change.value is None:
            return change
        return replace(change, value=self._requests.decode_one_of(change.value))
