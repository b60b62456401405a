"""Fetches a store's changes for all watches of a process, one call at a time, and delivers them to each watch.

See also: what a watch reports (watch.py), what servers keep, and when they answer (kv/server/change_log.py).
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

from raft_actors.client.sender import GroupClient
from raft_actors.core.types import MemberId
from raft_actors.errors import ClientClosed
from raft_actors.kv.protocol.watch import HOLD_MS, WAIT_QUEUE, News, Refusal, WatchCall, decode_answer, encode_call
from raft_actors.retry import Backoff

log = logging.getLogger(__name__)

LATE_S: Final = 2.0
"""Seconds beyond `HOLD_MS` after which a call times out."""
REMIND_S: Final = 5.0
"""Seconds between two reminders to all members to keep their change logs."""
PAUSE_S: Final = (0.02, 1.0)
"""Seconds to wait before a retry: the initial pause and the maximum."""
UNREAD_BYTES_MAX: Final = 16 * 1024 * 1024
"""Limit on the changes buffered for a slow reader. Beyond it, the hub fetches no more until the reader catches up."""
CHANGE_BYTES: Final = 200
"""Overhead of a change beyond its key and value, in bytes."""
NO_PREFIX: Final = b"\xff"
"""A prefix that matches no key, because it is invalid UTF-8."""
POLL_S: Final = 1.0
"""Seconds between two checks of the clock by a reader or by the hub's thread."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """News for one watch."""

    news: News
    size_bytes: int
    fresh: int
    """The number of the latest `WatchInbox.refresh` served: the watch now has every change from before that call."""


Item: TypeAlias = Delivery | ClientClosed | None
"""None marks a gap: the servers no longer have the changes."""


@dataclass(slots=True, eq=False)
class WatchInbox:
    """Receives the news for one watch."""

    hub: Hub
    """The hub that fills this inbox."""
    prefix: bytes
    deliver: Callable[[Item], object]
    """Passes an item to the reader. Raises RuntimeError if the reader is gone."""
    position: int | None
    """Every change up to this number has been delivered; None: the starting number is not known yet."""
    is_one_key: bool = False
    lease_id: int = 0
    """The lease that is in a wait queue. A change there concerns it only if it, or a later lease, now has a permit."""
    asked: int = 0
    """How often the reader has asked for fresh news."""
    fresh: int = 0
    """The number of the latest such request that was served."""
    delivered_bytes: int = 0
    """Counted by the hub's thread."""
    read_bytes: int = 0
    """Counted by the reader."""

    @property
    def is_full(self) -> bool:
        """Whether the reader must catch up before the hub delivers more."""
        return self.delivered_bytes - self.read_bytes > UNREAD_BYTES_MAX

    def refresh(self) -> int:
        """Requests news that covers every write acknowledged before this call. Returns the request's number."""
        self.asked += 1
        self.hub.wake()
        return self.asked

    def leave(self) -> None:
        self.hub.leave(self)

    def wants(self, key: bytes) -> bool:
        return key == self.prefix if self.is_one_key or key[:1] == WAIT_QUEUE else key.startswith(self.prefix)


@dataclass(slots=True)
class _Call:
    """The call in flight."""

    number: int
    until_s: float
    since: int | None
    is_fresh: bool
    included: dict[WatchInbox, int]
    """The inboxes that the call serves, each with its `asked` count when the call began."""
    member_count: int
    """Number of members that could be asked."""


class Hub:
    """Asks one store for the news of all its watches in this process, with one call at a time."""

    def __init__(self, client: GroupClient) -> None:
        self._client = weakref.ref(client)  # the client's own thread keeps it alive until it is closed
        self._group = client.group
        self._process = os.urandom(16)
        self._lock = threading.RLock()
        self._messages: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._inboxes: dict[WatchInbox, None] = {}
        self._call: _Call | None = None
        self._numbers = 0
        self._member_place = int.from_bytes(self._process[:2], "little")
        """Selects the member to ask. Starts at random, so that processes spread over the members."""
        self._remind_s = 0.0
        """When all members are reminded next."""
        self._reminded: set[MemberId] = set()
        """The members that have not answered their last reminder."""
        self._gone_count = 0
        """How many members in a row have answered `GONE`."""
        self._backoff = Backoff(*PAUSE_S)
        self._not_before_s = 0.0
        self._answered_s = self._polled_s = time.monotonic()
        """When a server answered last, and when this thread read the clock."""

    @property
    def silent_s(self) -> float:
        """Seconds since a server last answered."""
        return self._polled_s - self._answered_s

    def join(self, inbox: WatchInbox) -> None:
        with self._lock:
            if self._thread is None:
                self._answered_s = self._polled_s = time.monotonic()
                thread = threading.Thread(target=self._run, name=f"raft-watch-{self._group}", daemon=True)
                thread.start()
                self._thread = thread  # set after the start: if that fails, the next watch tries again
            self._inboxes[inbox] = None
        self.wake()

    def wake(self) -> None:
        """Wakes the hub's thread, because an inbox has joined, has room again, or wants fresh news."""
        self._messages.put(self._supersede)

    def leave(self, inbox: WatchInbox) -> None:
        self._inboxes.pop(inbox, None)

    # -- the hub's thread ---------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            with self._lock:
                if self._thread is not threading.current_thread():
                    return  # this thread is an orphan: Ctrl-C came before `join` recorded it
                if not self._inboxes:
                    self._thread = self._call = None
                    return
            try:
                self._step()
            except Exception:
                log.exception("group %s: a watch step failed; watching continues", self._group)
                self._failed()

    def _step(self) -> None:
        now_s = time.monotonic()
        if now_s - self._polled_s > 2 * POLL_S:  # this process stalled, which does not count as the store's silence
            self._answered_s += now_s - self._polled_s
        self._polled_s = now_s
        client = self._client()
        if client is None or client.closed:
            for inbox in list(self._inboxes):
                self._hand(inbox, ClientClosed("the store's client was closed: watch with another one"))
                self.leave(inbox)
            return
        if self._call is not None and now_s >= self._call.until_s:
            self._failed()
        if self._call is None and now_s >= self._not_before_s:
            self._begin(client, now_s)
        wake_s = self._not_before_s if self._call is None else self._call.until_s
        with contextlib.suppress(queue.Empty):
            self._messages.get(timeout=min(POLL_S, max(0.001, wake_s - now_s)))()

    def _asking(self) -> dict[WatchInbox, int]:
        """Returns the inboxes that have room, each with its count of requests for fresh news."""
        return {inbox: inbox.asked for inbox in list(self._inboxes) if not inbox.is_full}

    def _supersede(self) -> None:
        """Abandons the call in flight if it omits an inbox, or will not bring the fresh news that an inbox wants.

        A fresh call is answered at once, so it is kept. If every new watch restarted the call, a rapid series of them
        would starve all watches, and the hub would never leave a silent server.
        """
        if self._call is not None and not self._call.is_fresh:
            included = self._call.included
            if any(included.get(inbox, -1) < asked for inbox, asked in self._asking().items()):
                self._call = None

    def _begin(self, client: GroupClient, now_s: float) -> None:
        members = client.servers.members()
        included = self._asking()
        if not included:
            self._answered_s = now_s  # every inbox is full, so the silence is not the store's
        if not members or not included:
            self._not_before_s = now_s + PAUSE_S[0]
            return
        member = MemberId(members[self._member_place % len(members)])
        positions = [inbox.position for inbox in included if inbox.position is not None]
        is_fresh = any(asked > inbox.fresh for inbox, asked in included.items())
        self._numbers += 1
        number = self._numbers
        since = min(positions, default=None)
        self._call = _Call(number, now_s + HOLD_MS / 1000 + LATE_S, since, is_fresh, included, len(members))
        prefixes = tuple(sorted({inbox.prefix for inbox in included}))
        data = encode_call(WatchCall(self._process, since, is_fresh, prefixes))

        def answered(answer: bytes | None) -> None:
            self._messages.put(lambda: self._answered(number, answer))

        client.call(member, "watch", data, answered)
        if now_s >= self._remind_s:
            self._remind_s = now_s + REMIND_S
            self._remind(client, {MemberId(each) for each in members} - {member} - self._reminded)

    def _remind(self, client: GroupClient, members: set[MemberId]) -> None:
        """Sends these members a dummy call. A server keeps changes only once it has been asked, so asking all of them
        means that no change is lost when the current server fails."""
        data = encode_call(WatchCall(self._process, None, False, (NO_PREFIX,)))
        for member in members:

            def answered(_: bytes | None, member: MemberId = member) -> None:
                self._reminded.discard(member)

            self._reminded.add(member)
            client.call(member, "watch", data, answered)

    def _failed(self) -> None:
        """Ask another member, after a pause."""
        self._call = None
        self._member_place += 1
        self._not_before_s = time.monotonic() + self._backoff.next_pause()

    def _answered(self, number: int, data: bytes | None) -> None:
        call = self._call
        if call is None or call.number != number:
            return  # superseded: the next call starts from the same positions
        try:
            answer = Refusal.BUSY if data is None else decode_answer(data)
        except ValueError:
            answer = Refusal.BUSY
        if answer is Refusal.BUSY:
            self._failed()
            return
        if answer is Refusal.GONE and self._gone_count + 1 < call.member_count:
            self._call = None  # another member may have the changes: this one may have just started
            self._gone_count += 1
            self._member_place += 1
            return
        self._gone_count = 0
        self._call, self._answered_s = None, time.monotonic()
        self._backoff.reset()
        for inbox, asked in call.included.items():
            if inbox not in self._inboxes:
                continue
            if isinstance(answer, News):
                self._deliver(inbox, answer, asked if call.is_fresh and not answer.has_more else inbox.fresh)
            elif inbox.position == call.since:  # its changes are gone: the watch starts over when it reads the gap
                self.leave(inbox)
                self._hand(inbox, None)

    def _deliver(self, inbox: WatchInbox, news: News, fresh: int) -> None:
        position, is_fresh = inbox.position, fresh > inbox.fresh
        if position is None and not is_fresh:
            return
        changes = [
            row
            for row in news.changes
            if position is not None and row[0] > position and inbox.wants(row[1]) and row[2] >= inbox.lease_id
        ]
        inbox.position, inbox.fresh = max(news.until, position or 0), fresh
        if changes or is_fresh:
            size_bytes = sum(CHANGE_BYTES + len(key) + len(value or b"") for _, key, _, _, value in changes)
            inbox.delivered_bytes += size_bytes
            self._hand(inbox, Delivery(News(inbox.position, changes, has_more=False), size_bytes, fresh))

    def _hand(self, inbox: WatchInbox, item: Item) -> None:
        try:
            inbox.deliver(item)
        except RuntimeError:  # the reader's event loop is closed
            self.leave(inbox)


_hubs: weakref.WeakKeyDictionary[GroupClient, Hub] = weakref.WeakKeyDictionary()
_hubs_lock = threading.RLock()


def hub_of(client: GroupClient) -> Hub:
    with _hubs_lock:
        hub = _hubs.get(client)
        if hub is None:
            hub = _hubs[client] = Hub(client)
        return hub
