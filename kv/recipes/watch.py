"""Watches: the current keys under a prefix, then every change to them, in order.

See also: waiting for news (subscription.py), asking servers (watch_hub.py), what servers keep
(kv/server/change_log.py).

A watch starts with the state at one moment. It reads the state page by page, buffers concurrent changes, and applies
them on top, up to a write number after the last page (hazards.md#paged-initial-state). Later changes follow. If the
servers have dropped some of those, the watch reads the state again and reports the differences, deleted keys included,
as ordinary changes (hazards.md#missed-delete). So a loop that ignores gaps is still correct.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, Self

from raft_actors.errors import ClientClosed
from raft_actors.kv.calls import Waiter
from raft_actors.kv.errors import ArgumentInvalid
from raft_actors.kv.protocol.commands import SCAN_LIMIT_DEFAULT
from raft_actors.kv.protocol.encoded import Encoded, Versioned
from raft_actors.kv.protocol.requests import Requests
from raft_actors.kv.protocol.values import plain
from raft_actors.kv.protocol.watch import Kind, News
from raft_actors.kv.recipes.subscription import RETRIED, Subscription

SILENCE_S: Final = 60.0
"""Seconds of silence from the store after which a watch raises `NoQuorum`."""


@dataclass(frozen=True, slots=True)
class Change:
    """A change to one key."""

    key: str
    kind: Literal["put", "deleted", "expired"]
    """A key is "expired" if its lease ran out, and "deleted" if it was removed or its lease was released."""
    value: Any
    """None: the key is gone."""
    version: int
    """The number of this write; `store.watch(since=version)` resumes after it. A key deleted during a gap has the
    number up to which the watch had reported everything before the gap."""
    previous_version: int
    """The key's version before this change; 0: it was missing, or the watch had not reported it."""
    after_gap: bool = False
    """Whether the watch may have missed changes before this one, which then shows only their net effect."""


def is_there(value: Any) -> bool:
    """The default predicate of `wait_for`."""
    return value is not None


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
            raise ArgumentInvalid(f"since={since!r:.80} must be the version of a change, or None")
        if type(silence_s) not in (int, float) or not silence_s > 0:
            raise ArgumentInvalid(f"silence_s={silence_s!r:.80} must be seconds above 0")
        self._calls = waiter.calls
        self._subscription = Subscription(waiter, encoded, math.inf, since=since, silence_s=silence_s)
        self._tracker = _ChangeTracker(waiter.calls.requests, self._subscription)
        self._ready: deque[Change] = deque()

    def close(self) -> None:
        """Stops the watch, as leaving its `with` block or garbage collection does. An iteration that is waiting in
        another thread or task ends within a second."""
        self._subscription.close()

    async def _fetch(self) -> bool:
        """Waits until a change is ready. Returns False if the watch was closed instead."""
        try:
            while not self._ready:
                self._ready.extend(await self._tracker.next())
        except ClientClosed:
            if self._subscription.is_stopped:
                return False
            raise
        return True


class Watch(_Watch):
    """An endless iterator over the changes under a prefix. Only one thread may iterate.

    Example:
        with store.watch("engines/") as changes:
            for change in changes:
                print(change.kind, change.key, change.value)
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if not self._ready and not self._calls.run(self._fetch()):
            raise StopIteration
        return self._tracker.decoded(self._ready.popleft())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncWatch(_Watch):
    """A `Watch` for a coroutine: `async for change in store.aio.watch("engines/")`."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        if not await self._fetch():
            raise StopAsyncIteration
        return self._tracker.decoded(self._ready.popleft())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


async def wait_for_value(waiter: Waiter, key: str, predicate: Callable[[Any], bool], until_s: float) -> Any:
    """Returns the key's first value that satisfies `predicate`; None stands for a missing key. Raises `Timeout`."""
    encoded = _encode_prefix(waiter.calls.requests, key)
    with Subscription(waiter, encoded, until_s, silence_s=SILENCE_S, is_one_key=True) as subscription:
        tracker = _ChangeTracker(waiter.calls.requests, subscription)
        values = [tracker.decoded(change).value for change in await tracker.next()] or [None]
        while True:
            for value in values:
                if predicate(value):
                    return value
            values = [tracker.decoded(change).value for change in await tracker.next()]


def _encode_prefix(requests: Requests, prefix: str) -> bytes:
    """Raises what a scan of this prefix would raise."""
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
        self._is_resumed = inbox.position is not None
        """Whether this watch resumes an earlier one, and so does not know which keys were reported."""
        self._needs_state = not self._is_resumed
        """Stays True until the whole state is read: a reader may give up midway and come back."""
        self._after_gap = False
        self._until = inbox.position or 0
        """Every change up to this number has been reported."""

    async def next(self) -> list[Change]:
        """Returns the next changes, with encoded values. Empty only if reading the state found nothing to report."""
        self._subscription.begin()
        while not self._needs_state:
            item = await self._subscription.receive()
            if item is None:
                self._needs_state = self._after_gap = True
                continue
            self._until = item.news.until
            if changes := [change for row in item.news.changes if (change := self._record(*row)) is not None]:
                return changes
        while (state := await self._read_state()) is None:
            pass
        self._needs_state = False
        return self._differences(*state)

    def _record(self, number: int, name: bytes, before: int, kind: Kind, value: bytes | None) -> Change | None:
        key = name.decode()
        if value is None:
            if self._reported.pop(key, None) is None and not self._is_resumed:
                return None
        else:
            self._reported[key] = number
        return Change(key, KINDS[kind], None if value is None else Encoded(value), number, before)

    async def _read_state(self) -> tuple[int, dict[str, Versioned[Encoded]]] | None:
        """Returns a write number and all watched keys as of that write; None: the caller must retry."""
        if await self._until_fresh() is None:
            return None
        prefix = self._inbox.prefix.decode()
        state: dict[str, Versioned[Encoded]] = {}
        start_after, more, limit = None, True, 1 if self._inbox.is_one_key else SCAN_LIMIT_DEFAULT
        while more:
            try:
                page = await self._subscription.call(self._requests.page(prefix, start_after, limit))
            except RETRIED:
                return None
            state.update(page.items)
            start_after, more = next(reversed(state), None), page.more and not self._inbox.is_one_key
        news = await self._until_fresh()
        if news is None:
            return None
        until = 0
        for each in news:
            until = each.until
            for number, name, _, _, value in each.changes:
                key = name.decode()
                if key in state and state[key].version >= number:
                    continue  # the scan already saw this change, or a later one
                state.pop(key, None)
                if value is not None:
                    state[key] = Versioned(Encoded(value), number)
        return until, {key: found for key, found in state.items() if self._inbox.wants(key.encode())}

    async def _until_fresh(self) -> list[News] | None:
        """Collects news until it covers every write acknowledged before this call. Returns None on a gap."""
        asked = self._inbox.refresh()
        news: list[News] = []
        while True:
            item = await self._subscription.receive()
            if item is None:
                return None
            news.append(item.news)
            if item.fresh >= asked:
                return news

    def _differences(self, until: int, state: dict[str, Versioned[Encoded]]) -> list[Change]:
        """Returns the changes from the reported state to `state`, in version order, so that any can serve as `since`.
        Deletions come first: a reader that resumes from a later change would never see them."""
        reported, self._reported = self._reported, {key: found.version for key, found in state.items()}
        reported_until, self._until = self._until, until
        changes = []
        for key in reported.keys() | state.keys():
            found, before = state.get(key), reported.get(key, 0)
            if found is None or found.version != before:
                kind: Literal["put", "deleted"] = "deleted" if found is None else "put"
                value, version = (None, reported_until) if found is None else (found.value, found.version)
                changes.append(Change(key, kind, value, version, before, self._after_gap))
        return sorted(changes, key=lambda change: (change.version, change.kind))

    def decoded(self, change: Change) -> Change:
        """Returns the change with its value decoded. Raises `ValueUnreadable`, which loses no other change."""
        if change.value is None:
            return change
        return replace(change, value=self._requests.decode_one_of(change.key, change.value))
