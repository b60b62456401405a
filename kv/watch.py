"""Watches: the current keys under a prefix, then every change to them, in order.

Never:  asking servers (watch_hub.py), what servers keep, and when they answer (change_log.py).

A watch starts with the state at one moment. It reads the state page by page, buffers concurrent changes, and applies
them on top, up to a write number after the last page (schedule 30). Later changes follow. If the servers have dropped
some of those, the watch reads the state again and reports the differences, deleted keys included, as ordinary changes
(schedule 31). So a loop that ignores gaps is still correct.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import queue
import time
import weakref
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Literal, Self, TypeAlias, TypeVar

from raft_actors.client.operation import Request
from raft_actors.errors import ClientClosed, NoQuorum, Overloaded, RaftActorsError, Timeout
from raft_actors.kv.commands import SCAN_LIMIT_DEFAULT
from raft_actors.kv.encoded import Encoded, Versioned
from raft_actors.kv.errors import ArgumentInvalid
from raft_actors.kv.leases import AsyncLease, Lease
from raft_actors.kv.requests import Requests
from raft_actors.kv.results import Page
from raft_actors.kv.values import plain
from raft_actors.kv.waiting import Calls, run, run_async
from raft_actors.kv.watch_hub import LOOK_S, Heard, Item, WatchInbox, hub_of
from raft_actors.kv.watch_messages import LINE, Kind, News

T = TypeVar("T")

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


# -- what one watch reports --------------------------------------------------------------------------------------------


Steps: TypeAlias = Generator[Request[Any] | None, Any, T]
"""A generator that yields a request to get its answer, or None to get the next inbox item. This lets threads and
coroutines share the logic."""


class _Story:
    """Tracks what a watch of keys has reported, and works out the next changes."""

    def __init__(self, requests: Requests, inbox: WatchInbox) -> None:
        self._requests = requests
        self._inbox = inbox
        self._told: dict[str, int] = {}
        """Versions of the existing keys, as this watch has reported them."""
        self._is_resumed = inbox.position is not None
        """Whether this watch resumes an earlier one, and so does not know which keys were reported."""
        self._needs_state = not self._is_resumed
        """Stays True until the whole state is read: a reader may give up midway and come back."""
        self._after_gap = False
        self._until = inbox.position or 0
        """Every change up to this number has been reported."""

    def next(self) -> Steps[list[Change]]:
        """Returns the next changes, with encoded values. Empty only if reading the state found nothing to report."""
        while not self._needs_state:
            item = yield None
            if item is None:
                self._needs_state = self._after_gap = True
                continue
            self._until = item.news.until
            if told := [change for row in item.news.changes if (change := self._tell(*row)) is not None]:
                return told
        while (state := (yield from self._state())) is None:
            pass
        self._needs_state = False
        return self._differences(*state)

    def _tell(self, number: int, name: bytes, before: int, kind: Kind, value: bytes | None) -> Change | None:
        key = name.decode()
        if value is None:
            if self._told.pop(key, None) is None and not self._is_resumed:
                return None
        else:
            self._told[key] = number
        return Change(key, KINDS[kind], None if value is None else Encoded(value), number, before)

    def _state(self) -> Steps[tuple[int, dict[str, Versioned[Encoded]]] | None]:
        """Returns a write number and all watched keys as of that write; None: the caller must retry."""
        if (yield from self._until_fresh()) is None:
            return None
        prefix = self._inbox.prefix.decode()
        state: dict[str, Versioned[Encoded]] = {}
        start_after, more, limit = None, True, 1 if self._inbox.is_one_key else SCAN_LIMIT_DEFAULT
        while more:
            try:
                page: Page = yield self._requests.page(prefix, start_after, limit)
            except (Timeout, NoQuorum, Overloaded):  # the wait on the inbox raises if the outage lasts too long
                return None
            state.update(page.items)
            start_after, more = next(reversed(state), None), page.more and not self._inbox.is_one_key
        news = yield from self._until_fresh()
        if news is None:
            return None
        until = 0
        for heard in news:
            until = heard.until
            for number, name, _, _, value in heard.changes:
                key = name.decode()
                if key in state and state[key].version >= number:
                    continue  # the scan already saw this change, or a later one
                state.pop(key, None)
                if value is not None:
                    state[key] = Versioned(Encoded(value), number)
        return until, {key: found for key, found in state.items() if self._inbox.wants(key.encode())}

    def _until_fresh(self) -> Steps[list[News] | None]:
        """Collects news until it covers every write acknowledged before this call. Returns None on a gap."""
        asked = self._inbox.refresh()
        heard: list[News] = []
        while True:
            item = yield None
            if item is None:
                return None
            heard.append(item.news)
            if item.fresh >= asked:
                return heard

    def _differences(self, until: int, state: dict[str, Versioned[Encoded]]) -> list[Change]:
        """Returns the changes from the reported state to `state`, in version order, so that any can serve as `since`.
        Deletions come first: a reader that resumes from a later change would never see them."""
        told, self._told = self._told, {key: found.version for key, found in state.items()}
        told_until, self._until = self._until, until
        changes = []
        for key in told.keys() | state.keys():
            found, before = state.get(key), told.get(key, 0)
            if found is None or found.version != before:
                kind: Literal["put", "deleted"] = "deleted" if found is None else "put"
                value, version = (None, told_until) if found is None else (found.value, found.version)
                changes.append(Change(key, kind, value, version, before, self._after_gap))
        return sorted(changes, key=lambda change: (change.version, change.kind))


@dataclass(frozen=True, slots=True)
class Line:
    """What is watched in place of keys: a line, a barrier, or a queue."""

    name: bytes
    """The name under which the state machine announces changes to the line."""
    ask: Callable[[], Request[Any]] | None = None
    """Builds the request to send after each notification; None: the notification is enough."""
    accepts: Callable[[Any], bool] = bool
    """Whether an answer to that request ends the wait."""
    place: Lease | AsyncLease | None = None
    """The waiter's lease. Only changes that may concern it count, and losing it ends the wait."""


class _Turn:
    """Follows the changes in a line."""

    def __init__(self, inbox: WatchInbox, line: Line) -> None:
        self._inbox = inbox
        self._line = line
        self._asks = True

    def next(self) -> Steps[list[Any]]:
        """Waits for a change in the line (at first, for fresh news). Returns the accepted answer in a list, or []."""
        if self._asks:
            self._asks = False
            self._inbox.refresh()
        if (yield None) is None:
            self._asks = True
        if self._line.ask is None:
            return [None]
        try:
            answer = yield self._line.ask()
        except (Timeout, NoQuorum, Overloaded):
            self._asks = True
            return []
        return [answer] if self._line.accepts(answer) else []


# -- readers -----------------------------------------------------------------------------------------------------------


class _Watch:
    """Base class of `Watch` and `AsyncWatch`."""

    def __init__(
        self,
        calls: Calls,
        prefix: str,
        since: int | None,
        silence_s: float,
        deliver: Callable[[Item], object],
        *,
        is_one_key: bool = False,
        line: Line | None = None,
    ) -> None:
        prefix, since, silence_s = plain(prefix), plain(since), plain(silence_s)
        calls.requests.page(prefix, None, 1)  # validates the prefix
        if since is not None and not (type(since) is int and 0 <= since < 2**63):
            raise ArgumentInvalid(f"since={since!r:.80} must be the version of a change, or None")
        if type(silence_s) not in (int, float) or not silence_s > 0:
            raise ArgumentInvalid(f"silence_s={silence_s!r:.80} must be seconds above 0")
        self._calls = calls
        self._place = None if line is None else line.place
        self._is_of_keys = line is None
        self._inbox = WatchInbox(
            hub_of(calls.shared.get()),
            prefix.encode() if line is None else LINE + line.name,
            deliver,
            since,
            is_one_key,
            0 if self._place is None else self._place.id,
        )
        self._story: _Story | _Turn = _Story(calls.requests, self._inbox) if line is None else _Turn(self._inbox, line)
        self._silence_s = silence_s
        self._ready: deque[Change] = deque()
        self._has_joined = False
        self._has_lost_client = False
        self._leave = weakref.finalize(self, self._inbox.leave)
        """Runs at `close`, at garbage collection, and at the exit of the process."""

    def close(self) -> None:
        """Stops the watch, as leaving its `with` block or garbage collection does. An iteration that is waiting in
        another thread or task ends within a second."""
        self._leave()

    def _begin(self) -> None:
        if not (self._leave.alive or self._has_joined):
            raise ArgumentInvalid("this watch was closed: begin another one")
        self._require_open()
        if not self._has_joined:
            self._has_joined = True
            self._join()

    def _require_open(self) -> None:
        """Raises `ClientClosed`. Only the exit of the process closes the watch under a waiter for a lock, an item or a
        value, because no user has that watch."""
        if not self._leave.alive:
            raise ClientClosed(
                "the client was closed or its process is exiting, so this wait has ended", outcome="not_done"
            )

    @property
    def _is_stopped(self) -> bool:
        """Whether the watch was closed while its client was open. That ends an iteration without an error."""
        return not (self._leave.alive or self._has_lost_client)

    def _join(self) -> None:
        self._inbox.hub.join(self._inbox)
        if not self._leave.alive:  # another thread closed it meanwhile
            self._inbox.leave()

    def _read(self, item: Item) -> Heard | None:
        """Accounts for one inbox item, and returns it for the story. Rejoins the hub after a gap."""
        if isinstance(item, ClientClosed):
            self._move(item)
            item = None
        if item is None:
            self._inbox.read_bytes, self._inbox.position = self._inbox.delivered_bytes, None
            self._join()
        else:
            was_full = self._inbox.is_full
            self._inbox.read_bytes += item.size_bytes
            if was_full and not self._inbox.is_full:
                self._inbox.hub.look()
        return item

    def _move(self, end: ClientClosed) -> None:
        """Handles the closing of the process's shared `GroupClient`. Unless the user closed this watch's client, a new
        `GroupClient` takes over (after a store shutdown, for example), and the watch resumes when the store does. A
        waiter in a line has lost what it waited for, and gets the error."""
        with contextlib.suppress(RaftActorsError):
            if self._is_of_keys:
                self._inbox.hub = hub_of(self._calls.shared.get())
                return
        self._has_lost_client = True
        self.close()
        raise end

    def _opened(self, change: Change) -> Change:
        """Returns the change with its value decoded. Raises `ValueUnreadable`, which loses no other change."""
        if change.value is None:
            return change
        return replace(change, value=self._calls.requests.decode_one_of(change.key, change.value))

    def _more(self) -> Steps[list[Any]]:
        self._begin()
        return (yield from self._story.next())

    def turn(self) -> Steps[Any]:
        """Waits for news in the line until `Line.accepts` an answer, and returns that answer. Raises `Timeout`."""
        while not (found := (yield from self._more())):
            pass
        return found[0]

    def until(self, predicate: Callable[[Any], bool]) -> Steps[Any]:
        """Returns the watched key's first value that satisfies `predicate`; None stands for a missing key."""
        values = [self._opened(change).value for change in (yield from self._more())] or [None]
        while True:
            for value in values:
                if predicate(value):
                    return value
            values = [self._opened(change).value for change in (yield from self._more())]

    def _seconds(self, until_s: float) -> float:
        return max(0.001, min(self._calls.timeout_s, until_s - time.monotonic()))

    def _patience_s(self, until_s: float, *, has_items: bool) -> float:
        """How long to wait for the next item. Raises `NoQuorum` if the store is silent, `Timeout` after `until_s`."""
        self._require_open()
        if self._place is not None:
            self._place.require(self._place.group)
        now_s = time.monotonic()
        if now_s >= until_s:
            raise self._calls.shared.explained(
                Timeout("the awaited change did not happen in time: wait again, or raise timeout_s", outcome="not_done")
            )
        silent_s = self._inbox.hub.silent_s
        if silent_s > self._silence_s and not has_items:
            silence = NoQuorum(
                f"the store has been silent for {silent_s:.0f} s, so changes may be missing: see `raft-kv status`, and "
                "watch again with since= the version of the last change"
            )
            raise self._calls.shared.explained(silence)
        return min(LOOK_S, until_s - now_s)


class Watch(_Watch):
    """An endless iterator over the changes under a prefix. Only one thread may iterate."""

    def __init__(self, calls: Calls, prefix: str, since: int | None, silence_s: float, **how: Any) -> None:
        self._items: queue.SimpleQueue[Item] = queue.SimpleQueue()
        super().__init__(calls, prefix, since, silence_s, self._items.put, **how)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        while not self._ready:
            try:
                self._ready.extend(self.run(self._more(), math.inf))
            except ClientClosed:
                if self._is_stopped:
                    raise StopIteration from None
                raise
        return self._opened(self._ready.popleft())

    def run(self, steps: Steps[T], until_s: float) -> T:
        """Runs steps of this watch, with the deadline `until_s`."""
        self._calls.require_thread()
        return run(steps, partial(self._find, until_s))

    def _find(self, until_s: float, need: Request[Any] | None) -> Any:
        if need is not None:
            return self._calls.wait(need, self._seconds(until_s))
        while True:
            with contextlib.suppress(queue.Empty):
                patience_s = self._patience_s(until_s, has_items=not self._items.empty())
                return self._read(self._items.get(timeout=patience_s))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncWatch(_Watch):
    """A `Watch` for a coroutine: `async for change in store.aio.watch("engines/")`."""

    def __init__(self, calls: Calls, prefix: str, since: int | None, silence_s: float, **how: Any) -> None:
        self._items: asyncio.Queue[Item] = asyncio.Queue()
        put, loop = self._items.put_nowait, asyncio.get_running_loop()
        super().__init__(calls, prefix, since, silence_s, lambda item: loop.call_soon_threadsafe(put, item), **how)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        while not self._ready:
            try:
                self._ready.extend(await self.run(self._more(), math.inf))
            except ClientClosed:
                if self._is_stopped:
                    raise StopAsyncIteration from None
                raise
        return self._opened(self._ready.popleft())

    async def run(self, steps: Steps[T], until_s: float) -> T:
        return await run_async(steps, partial(self._find, until_s))

    async def _find(self, until_s: float, need: Request[Any] | None) -> Any:
        if need is not None:
            return await self._calls.perform(need, self._seconds(until_s))
        while True:
            patience_s = self._patience_s(until_s, has_items=not self._items.empty())
            try:
                async with asyncio.timeout(patience_s):  # `asyncio.wait_for` of Python 3.11 may lose a cancellation
                    item = await self._items.get()
            except TimeoutError:
                continue
            return self._read(item)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
