"""Decides which message of `kv.send` is delivered next, and how long to back off after a failure.

The dispatcher (dispatcher.py) tells the `Schedule` which messages are stored, what time it is, and how each delivery
has ended. This file has no threads and no clock. All times are milliseconds since 1970.

A message's target is the actor or entity whose method the message calls. A target's due messages run one at a time, and
wait in two queues:

- Messages with a delay are ordered by their due times, and then by the order of their commits.
- Messages without a delay are ordered by their commits alone. They never wait for a time, because their senders' clocks
  may differ.

Of the first messages of the two queues, the one with the earlier time runs next. For a message without a delay, that is
the time at which it was sent. For example, a timer that was due at 10:00 runs before a message that was sent at 10:01.

Suppose that message 1 for Bob is being delivered, and message 2 is due too. The outcome decides what follows:

    the delivery of 1            message 1                                   message 2
    succeeds                     stays known until the dispatcher            is next
                                 reports that its key is removed
    fails, as its method raises  is stored again with one more attempt,      is next, and so overtakes
                                 and is due after 1 s, 2 s, ... an hour
    is cancelled at a lock       is next, after 1 s                          waits behind message 1
    fails, as Bob takes no call  is next, after 1 s, 2 s, ... 30 s           waits behind message 1

A method *is cancelled at a lock* if it waits for an `asyncio.Lock` that a suspended call or task holds (lock_waits.py).

Each known message is in one place: in `_timeline` while it waits for a time, then in a queue of its target, and in
`_delivering` during its delivery. Removing an item from a heap is slow. So a removed message stays in its heap, and is
skipped when it reaches the top.
"""

from __future__ import annotations

import heapq
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple, TypeAlias

from raft_actors.addons.durable_actors.messages.stored import StoredMessage, target_of_message

OPEN_MAX: Final = 256
"""The most deliveries at a time."""
STUCK_MS: Final = 10_000
"""After this time a delivery no longer counts towards `OPEN_MAX`, so that hanging methods do not hold up the messages
of other targets."""
RECHECK_MS: Final = 5_000
"""A message that is still stored this long after its delivery is delivered again. For example, the target has skipped a
timer because a call had just cancelled it, and the commit of that cancellation has then failed."""
FIRST_PAUSE_MS: Final = 1_000
MESSAGE_PAUSE_MS_MAX: Final = 3_600_000
TARGET_PAUSE_MS_MAX: Final = 30_000
OVERDUE_MS: Final = 60_000
"""Listings and metrics count the messages that have been due for longer than this."""

DeliveryOutcome: TypeAlias = Literal["handled", "postponed"]
"""What a target answers to a delivery. A target that cannot take the call raises instead.

- "handled": the target's next message may run. The method has returned or raised, or there was nothing to do.
- "postponed": the message stays first in line, because its method was cancelled at a lock, or because the entity's host
  no longer serves it."""


class DueMessage(NamedTuple):
    """What a target is told of a message. The target reads the arguments itself."""

    key: str
    version: int
    """The key's version in the store. A timer that is set again keeps its key, and gets a higher version."""
    method: str


class MessageCounts(NamedTuple):
    """What a host reports about its waiting messages."""

    overdue: int
    """The messages that have been due for longer than `OVERDUE_MS`."""
    failing: int
    """The messages that have run without success and will run again, or whose target could not take the last
    delivery."""


@dataclass(slots=True, eq=False)
class _Scheduled:
    """One version of a stored message."""

    message: DueMessage
    due_ms: int
    order_ms: int
    """The time that orders the message among its target's: the due time, or the end of the pause after an attempt."""
    is_delayed: bool
    """Whether the message waits for a time: it was sent with a delay, or pauses after an attempt."""
    has_attempts: bool
    """Whether the message has already run without success."""

    def __lt__(self, other: _Scheduled) -> bool:
        """A lower version means an earlier commit."""
        return self.message.version < other.message.version

    def runs_before(self, other: _Scheduled) -> bool:
        return (self.order_ms, self.message.version) < (other.order_ms, other.message.version)


def _first_time_ms(heap: Sequence[tuple[int, object]]) -> int:
    """Returns the earliest time in a heap that is not empty."""
    time_ms, _ = heap[0]
    return time_ms


def _first_stored(heap: list[tuple[int, _Scheduled]], is_stored: Callable[[_Scheduled], bool]) -> _Scheduled | None:
    """Drops the removed messages from the top of the heap, and returns the message that is then first, if any."""
    while heap:
        _, scheduled = heap[0]
        if is_stored(scheduled):
            return scheduled
        heapq.heappop(heap)
    return None


@dataclass(slots=True)
class _Target:
    """The two queues of a target with due messages."""

    delayed: list[tuple[int, _Scheduled]] = field(default_factory=list)
    """A heap of the due messages that have waited for a time, by that time and then by version."""
    undelayed: list[tuple[int, _Scheduled]] = field(default_factory=list)
    """A heap of the messages without a delay, by version alone: the first item of each pair is always 0."""
    pause_ms: int = 0
    """The present back-off, because the target could not take the last delivery. 0: the target has taken it."""

    def add(self, scheduled: _Scheduled) -> None:
        if scheduled.is_delayed:
            heapq.heappush(self.delayed, (scheduled.order_ms, scheduled))
        else:
            heapq.heappush(self.undelayed, (0, scheduled))

    def take(self, is_stored: Callable[[_Scheduled], bool]) -> _Scheduled | None:
        """Removes and returns the next message, if there is one."""
        delayed = _first_stored(self.delayed, is_stored)
        undelayed = _first_stored(self.undelayed, is_stored)
        if undelayed is not None and (delayed is None or undelayed.runs_before(delayed)):
            heapq.heappop(self.undelayed)
            return undelayed
        if delayed is not None:
            heapq.heappop(self.delayed)
        return delayed


class Schedule:
    """The waiting messages of some targets, without their arguments. Not thread-safe."""

    def __init__(self) -> None:
        self._stored: dict[str, _Scheduled] = {}
        """The stored messages, by key."""
        self._due: set[_Scheduled] = set()
        """The stored messages whose due time has passed. Only `counts` reads this."""
        self._timeline: list[tuple[int, _Scheduled]] = []
        """A heap of the messages that wait for a time, by that time."""

        # The targets with due messages. Each is ready, is paused, or has an open delivery.
        self._targets: dict[str, _Target] = {}
        self._ready_targets: deque[str] = deque()
        """The targets whose next delivery may begin now."""
        self._paused_targets: list[tuple[int, str]] = []
        """A heap of the paused targets, by the end of the pause."""
        self._delivering: dict[str, _Scheduled] = {}
        """The message that is being delivered, by target."""
        self._stuck_at_ms: OrderedDict[str, int] = OrderedDict()
        """The targets whose open deliveries count towards `OPEN_MAX`, each with the time at which it stops counting."""

    # -- what the store holds -----------------------------------------------------------------------------------------

    def put(self, key: str, version: int, stored: StoredMessage, now_ms: int, *, skips_pause: bool = False) -> None:
        """Adds a message, in place of any earlier one with this key. A message that has run without success pauses
        first, twice as long after each attempt. `skips_pause` makes such a message due now.

        The dispatcher sets `skips_pause` for the messages that a new watch finds, because a restart or a deployment may
        have fixed the method."""
        if key in self._stored and self._stored[key].message.version == version:
            return
        self.remove(key)
        # 0 means "none": a message without a delay has no due time, and one of release 2.0.0 has no `sent_ms`.
        due_ms = stored.due_ms or stored.sent_ms or now_ms
        order_ms = due_ms
        if stored.attempts:
            doublings = min(stored.attempts - 1, 32)
            pause_ms = min(FIRST_PAUSE_MS * 2**doublings, MESSAGE_PAUSE_MS_MAX)
            # `attempt_ms` may come from a clock that is ahead, so never wait longer than one pause from now.
            latest_ms = now_ms if skips_pause else now_ms + pause_ms
            order_ms = min(stored.attempt_ms + pause_ms, latest_ms)
        message = DueMessage(key, version, sys.intern(stored.method))  # many messages share one method's name
        is_delayed = bool(stored.due_ms or stored.attempts)
        has_attempts = bool(stored.attempts)
        scheduled = _Scheduled(message, due_ms, order_ms, is_delayed, has_attempts)
        self._stored[key] = scheduled
        self._wait_until(order_ms if is_delayed else 0, scheduled)
        if stored.attempts:
            self._due.add(scheduled)

    def remove(self, key: str) -> None:
        scheduled = self._stored.pop(key, None)
        if scheduled is not None:
            self._due.discard(scheduled)
        # Drop the removed messages once they fill half of the heap. An actor that replaces a timer at every call would
        # otherwise let the heap grow until those timers' due times.
        if len(self._timeline) > 2 * len(self._stored):
            self._timeline = [(time_ms, waiting) for time_ms, waiting in self._timeline if self._is_stored(waiting)]
            heapq.heapify(self._timeline)

    def versions(self) -> dict[str, int]:
        return {key: scheduled.message.version for key, scheduled in self._stored.items()}

    def _is_stored(self, scheduled: _Scheduled) -> bool:
        """Returns False if the message was removed or replaced since it was scheduled."""
        return self._stored.get(scheduled.message.key) is scheduled

    def _wait_until(self, time_ms: int, scheduled: _Scheduled) -> None:
        if self._is_stored(scheduled):
            heapq.heappush(self._timeline, (time_ms, scheduled))

    # -- deliveries ---------------------------------------------------------------------------------------------------

    def begin_next(self, now_ms: int) -> DueMessage | None:
        """Returns a message to deliver now, if there is one. The caller must report how that delivery ends."""
        self._advance(now_ms)
        while self._ready_targets and len(self._stuck_at_ms) < OPEN_MAX:
            target = self._ready_targets.popleft()
            scheduled = self._targets[target].take(self._is_stored)
            if scheduled is not None:
                self._delivering[target] = scheduled
                self._stuck_at_ms[target] = now_ms + STUCK_MS
                return scheduled.message
            del self._targets[target]
        return None

    def _advance(self, now_ms: int) -> None:
        """Moves the messages that have become due to their targets, ends the pauses that are over, and stops counting
        the deliveries that have taken `STUCK_MS`."""
        while self._timeline and _first_time_ms(self._timeline) <= now_ms:
            _, scheduled = heapq.heappop(self._timeline)
            if self._is_stored(scheduled):
                self._queue_at_target(scheduled)
        while self._paused_targets and _first_time_ms(self._paused_targets) <= now_ms:
            _, target = heapq.heappop(self._paused_targets)
            self._ready_targets.append(target)
        while self._stuck_at_ms and self._first_stuck_at_ms() <= now_ms:
            self._stuck_at_ms.popitem(last=False)

    def _queue_at_target(self, scheduled: _Scheduled) -> None:
        self._due.add(scheduled)
        target = target_of_message(scheduled.message.key)
        if target not in self._targets:
            self._targets[target] = _Target()
            self._ready_targets.append(target)
        self._targets[target].add(scheduled)

    def _first_stuck_at_ms(self) -> int:
        """Returns when the oldest delivery that counts towards `OPEN_MAX` stops counting. There must be one."""
        return next(iter(self._stuck_at_ms.values()))

    def note_handled(self, target: str, now_ms: int) -> None:
        """Notes that the target has handled the message. If the method has raised, a `put` follows with the new
        attempt. Unless a `put` or a `remove` follows within `RECHECK_MS`, the message is delivered again."""
        self._wait_until(now_ms + RECHECK_MS, self._end_delivery(target))
        self._targets[target].pause_ms = 0
        self._ready_targets.append(target)

    def note_postponed(self, target: str, now_ms: int) -> None:
        """Notes that the message stays first in line, and runs again after `FIRST_PAUSE_MS`."""
        self._targets[target].pause_ms = 0
        self._keep_place(target, now_ms + FIRST_PAUSE_MS)

    def note_target_failed(self, target: str, now_ms: int) -> None:
        """Notes that the target could not take the call, for example because it cannot load or the store is down."""
        failed = self._targets[target]
        pause_ms = 2 * failed.pause_ms if failed.pause_ms else FIRST_PAUSE_MS
        failed.pause_ms = min(pause_ms, TARGET_PAUSE_MS_MAX)
        self._keep_place(target, now_ms + failed.pause_ms)

    def _keep_place(self, target: str, until_ms: int) -> None:
        """Puts the open delivery's message back into its queue, and pauses the whole target until that time."""
        self._targets[target].add(self._end_delivery(target))
        heapq.heappush(self._paused_targets, (until_ms, target))

    def _end_delivery(self, target: str) -> _Scheduled:
        self._stuck_at_ms.pop(target, None)
        return self._delivering.pop(target)

    # -- questions ----------------------------------------------------------------------------------------------------

    def next_event_ms(self) -> int | None:
        """Returns the next time at which `begin_next` may have a message even if nothing else happens; None: never."""
        times_ms = [_first_time_ms(heap) for heap in (self._timeline, self._paused_targets) if heap]
        if self._ready_targets and self._stuck_at_ms:  # a ready target may be waiting because of `OPEN_MAX`
            times_ms.append(self._first_stuck_at_ms())
        return min(times_ms, default=None)

    def is_idle(self, now_ms: int, ignored_targets: Container[str] = ()) -> bool:
        """Whether no delivery can begin now, and none is open except to the `ignored_targets`."""
        if self._ready_targets or any(target not in ignored_targets for target in self._delivering):
            return False
        next_ms = self.next_event_ms()
        return next_ms is None or next_ms > now_ms

    def counts(self, now_ms: int) -> MessageCounts:
        failing = {scheduled for scheduled in self._due if scheduled.has_attempts}
        for key, target in self._targets.items():
            if target.pause_ms:
                queued = (scheduled for _, scheduled in (*target.delayed, *target.undelayed))
                failing |= self._due.intersection([self._delivering.get(key), *queued])
        overdue_count = sum(1 for scheduled in self._due if now_ms - scheduled.due_ms > OVERDUE_MS)
        return MessageCounts(overdue_count, len(failing))
