"""The state machine's logic for durable queues: enqueue, claim, acknowledge, retry.

machine.py calls `QueueTable`, and queue_entries.py stores the data. A *claim* is a consumer's lease on items.

An item stays until its claim is acknowledged. A claim that ends otherwise returns the item to its old position, or
makes it a dead letter after its last try. So an item may be processed twice, but is never lost.

A *waiter* is a blocked consumer or producer. It may have died, so it is not handed an item, but a *reservation*: a
short-lived right to claim or add one. Each change ends with `give_reservations`, which matches the available items and
free capacity with the first waiters.

For example, consumers A and B wait, and an item arrives. A gets the reservation and a notification, and claims the
item. If A does not claim within `RESERVATION_MS`, `advance` ends the reservation, and B gets the next one.

Enqueues and acknowledgements may be part of a transaction, which must do everything or nothing. So they have two steps:
`check` changes nothing and returns a `QueuePlan`, and `apply` carries the plan out.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, takewhile
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

from raft_actors.kv.errors import CLAIM_LOST, QUEUE_FULL
from raft_actors.kv.protocol.commands import require_count
from raft_actors.kv.protocol.encoded import Field
from raft_actors.kv.protocol.names import Declared, NameKind, Settings
from raft_actors.kv.protocol.queues import (
    BACKOFF_S,
    INLINE_BYTES_MAX,
    PURGED_MAX,
    RESERVATIONS_MAX,
    TRIES,
    TRIES_MAX,
    UNTRIED,
    Dequeue,
    Enqueue,
    Granted,
    Item,
    NewItem,
    Peeked,
    Purge,
    Purged,
    PurgeMode,
    Release,
)
from raft_actors.kv.protocol.watch import DRAINED_NEWS, reservation_news
from raft_actors.kv.server.keyspace import Keyspace
from raft_actors.kv.server.leases import LeaseTable
from raft_actors.kv.server.names import NameTable, merged
from raft_actors.kv.server.queue_entries import ITEM_STATES, UNFINISHED, Entries, EntryState, QueueEntry, parse_entry

RESERVATION_MS: Final = 1_000
"""How long a reservation is kept for its waiter."""
DUE_WORK: Final = 6
"""The cost of moving one due queue entry, counted in removals of small keys."""
SCANNED_PER_MOVE: Final = 32
"""Reading this many waiters costs as much as moving one."""
ITEM_OVERHEAD_BYTES: Final = 24
"""Overhead of one item in an answer, rounded up."""


class Side(NamedTuple):
    """A queue's waiting consumers, or its waiting producers: the two states that such a waiter can be in."""

    waits: EntryState
    has_reservation: EntryState


CONSUMERS: Final = Side(EntryState.CONSUMER, EntryState.CONSUMER_WITH_RESERVATION)
PRODUCERS: Final = Side(EntryState.PRODUCER, EntryState.PRODUCER_WITH_RESERVATION)

_of_unfinished: Final = itemgetter(*UNFINISHED)
_PURGED_STATES: Final = {
    PurgeMode.RETRY_DEAD: (EntryState.DEAD,),
    PurgeMode.DROP_DEAD: (EntryState.DEAD,),
    PurgeMode.DROP_UNCLAIMED: (EntryState.DEAD, EntryState.WAITING, EntryState.DELAYED),
    PurgeMode.DROP_ALL: ITEM_STATES,
}


class QueuePlan(NamedTuple):
    """Acknowledgements and enqueues that were checked together, and cannot fail."""

    ended: dict[int, None]
    """The leases that end: acknowledged claims, and producers that have waited."""
    removed: list[QueueEntry]
    """What these leases hold, and the items that are dequeued."""
    added: list[tuple[bytes, NewItem]]
    """The items that are no duplicates, each with its queue."""
    settings: dict[bytes, Settings]
    """The settings of each queue that an enqueue names."""


class QueueTable:
    """All queues of a store. Its caller grants and ends the leases. Used by one thread at a time."""

    def __init__(self, keys: Keyspace, leases: LeaseTable) -> None:
        self._keys = keys
        self._leases = leases
        self._entries = Entries(keys)
        self._names = NameTable(keys, NameKind.QUEUE)

    # -- adding and acknowledging -------------------------------------------------------------------------------------

    def check(self, acks: Iterable[int], enqueues: Sequence[Enqueue], dequeues: Sequence[Dequeue] = ()) -> QueuePlan:
        """Plans the acknowledgements and dequeues, then the enqueues: an item that is removed frees its key and its
        capacity.

        Changes nothing. Raises `ClaimLost`, `Full`, `InvalidArgument`.
        """
        plan = QueuePlan(dict.fromkeys(acks), [], [], {})
        for lease_id in plan.ended:
            plan.removed.extend(self._claimed_by(lease_id))
            require_count(len(plan.removed))
        if dequeues:
            self._check_dequeues(plan, dequeues)
        if enqueues:
            self._check_enqueues(plan, enqueues)
        return plan

    def _check_dequeues(self, plan: QueuePlan, dequeues: Sequence[Dequeue]) -> None:
        """Adds the items with these keys to `plan.removed`. Rejects the command if the search passes too many items."""
        removed, passed_count = dict.fromkeys(plan.removed), 0
        for name, key in dequeues:
            for entry in self._entries.candidates(name, key):
                if entry.tag == key:
                    removed[entry] = None
                    break
                require_count(passed_count := passed_count + 1)
        plan.removed[:] = removed

    def _check_enqueues(self, plan: QueuePlan, enqueues: Sequence[Enqueue]) -> None:
        """Adds the enqueues to the plan, without the items that are duplicates. Raises `Full`."""
        growth = Counter[bytes]()  # by queue: the plan's net change of the number of unfinished items
        growth.subtract(entry.name for entry in plan.removed)
        taken = {(entry.name, entry.tag): False for entry in plan.removed}
        for enqueue in enqueues:
            name = enqueue.name
            settings = plan.settings[name] = merged(plan.settings.get(name) or self.settings(name), enqueue.declared)
            items = [item for item in enqueue.items if self._is_new(name, item, taken)]
            count = sum(item.error is None for item in items)  # an item with an error is loaded as a dead letter
            growth[name] += count
            waiter = None if enqueue.waiter in plan.ended else self._waiter(name, enqueue.waiter)
            if count and not enqueue.is_forced:
                self._check_capacity(name, settings.get("maxsize", 0), growth[name], waiter)
            if waiter is not None:
                plan.ended[enqueue.waiter] = None
                plan.removed.append(waiter)
            plan.added.extend((name, item) for item in items)
            require_count(len(plan.added))

    def _is_new(self, name: bytes, item: NewItem, taken: dict[tuple[bytes, bytes], bool]) -> bool:
        """Whether the item is no duplicate. Records the item's key in `taken`.

        `taken` overrides the stored index: by (queue, key), True if the plan takes the key, False if it frees the key.
        """
        if not item.key or item.error is not None:
            return True
        was_taken = taken.get((name, item.key), self._entries.is_taken(name, item.key))
        taken[name, item.key] = True
        return not was_taken

    def _check_capacity(self, name: bytes, maxsize: int, growth: int, waiter: QueueEntry | None) -> None:
        """Raises `Full`. Reserved capacity counts as used, unless this producer has had a reservation itself."""
        counts = self._entries.counts(name)
        count = _unfinished(counts) + (0 if _had_reservation(waiter, PRODUCERS) else counts[PRODUCERS.has_reservation])
        if maxsize and count + growth > maxsize:
            raise QUEUE_FULL.of(count=count, count_max=maxsize)

    def growth_bytes(self, plan: QueuePlan) -> int:
        """Returns the plan's net effect on the size of the state."""
        added = sum(new_entry(name, item, 0, 0).size_bytes(item.value) for name, item in plan.added)
        removed = sum(entry.size_bytes(self._entries.value(entry)) for entry in plan.removed)
        return added - removed + sum(self._settings_growth(*each) for each in plan.settings.items())

    def _settings_growth(self, name: bytes, settings: Settings) -> int:
        """Returns by how much storing the settings grows the state. For a queue that has items it returns 0, so that
        any consumer can drain a full store."""
        counts = self._entries.counts(name)
        return 0 if any(counts[state] for state in ITEM_STATES) else self._names.growth_bytes(name, settings)

    def apply(self, plan: QueuePlan, now_ms: int) -> None:
        """Carries out a plan. No queue may have changed since `check`."""
        for entry in plan.removed:
            self._entries.remove(entry)
        for name, settings in plan.settings.items():
            self._names.update(name, settings)
        for name, item in plan.added:
            self._entries.add(new_entry(name, item, self._keys.write_count + 1, now_ms), item.value)
        changed_queues = {entry.name: None for entry in plan.removed} | plan.settings  # an ordered set
        for name in changed_queues:
            self.give_reservations(name, now_ms)

    # -- claiming and giving back -------------------------------------------------------------------------------------

    def claimable(self, name: bytes, waiter: QueueEntry | None) -> int:
        """How many items a consumer may claim: the unreserved ones, and at least one if it had a reservation.

        Suppose that 3 items wait, all reserved for others. A consumer whose own reservation has expired may claim 1
        (`_had_reservation` counts as 1 or 0), and a newcomer may claim none.
        """
        counts = self._entries.counts(name)
        free = max(counts[EntryState.WAITING] - counts[CONSUMERS.has_reservation], _had_reservation(waiter, CONSUMERS))
        return min(free, counts[EntryState.WAITING])

    def claim(self, name: bytes, lease_id: int, count: int) -> Granted:
        """Assigns the first waiting items to this lease, and counts a try for each."""
        items, size_bytes = [], 0
        for entry in self._entries.first(name, EntryState.WAITING, count):
            _, _, number, tries, _, key, _ = entry
            claimed = QueueEntry(name, EntryState.CLAIMED, number, min(tries + 1, TRIES_MAX), 0, key)
            value = self._entries.move(entry, claimed, lease_id)
            items.append(Item(number, claimed.tries, key, b"", value))
            size_bytes += len(value) + len(key) + ITEM_OVERHEAD_BYTES
        return Granted(lease_id, False, count, items if size_bytes <= INLINE_BYTES_MAX else ())

    def release(self, keys: Iterable[bytes], release: Release, now_ms: int) -> None:
        """Handles what an ended lease held: its items return to their queue, and a waiter leaves."""
        settings: dict[bytes, Settings] = {}
        for entry in map(parse_entry, keys):
            if entry.name not in settings:
                settings[entry.name] = self.settings(entry.name)
            if entry.state == EntryState.CLAIMED:
                # `release` applies to all items (`only` is 0), or to the item with that number. The rest use up no try.
                how = release if release.only in (0, entry.number) else UNTRIED
                self._entries.move(entry, _released(entry, how, settings[entry.name], now_ms))
            else:
                self._entries.remove(entry)
        for name in settings:
            self.give_reservations(name, now_ms)

    def put_back(self, name: bytes, items: Iterable[Item], now_ms: int) -> int:
        """Adds acknowledged items again, at their old positions and regardless of `maxsize` and the quota. Skips an
        item that is still in the queue, or whose key another item has taken. Returns how many it has added."""
        added = 0
        for number, tries, key, _, value in items:
            found = (x.number for state in ITEM_STATES for x in islice(self._entries.walk(name, state, number), 1))
            if number not in found and not self._entries.is_taken(name, key):
                self._entries.add(QueueEntry(name, EntryState.WAITING, number, tries, 0, key), value)
                added += 1
        self.give_reservations(name, now_ms)
        return added

    def is_claim(self, lease_id: int) -> bool:
        """Whether the lease holds items. A waiter's lease has a key in its queue too, but holds nothing."""
        key = self._leases.any_queue_key(lease_id)
        return key is not None and parse_entry(key).state == EntryState.CLAIMED

    def _claimed_by(self, lease_id: int) -> list[QueueEntry]:
        """Returns the items of a claim. Raises `ClaimLost`: after a claim has ended, another consumer may hold them."""
        entries = list(map(parse_entry, self._leases.queue_keys(lease_id)))
        if not entries or entries[0].state != EntryState.CLAIMED:
            raise CLAIM_LOST.of()
        return entries

    # -- waiters ------------------------------------------------------------------------------------------------------

    def join(self, name: bytes, side: Side, lease_id: int, process: bytes, before: QueueEntry | None) -> None:
        """Makes the lease a waiter. If the same call has waited already, as the waiter `before`, it keeps its place."""
        entry = QueueEntry(name, side.waits, lease_id if before is None else before.number, tag=process)
        self._entries.add(entry, lease_id=lease_id)

    def leave(self, name: bytes, lease_id: int) -> QueueEntry | None:
        """Removes the lease's waiter, and returns it. Its reservation is not passed on before `give_reservations`."""
        if (waiter := self._waiter(name, lease_id)) is not None:
            self._entries.remove(waiter)
        return waiter

    def has_reservation(self, name: bytes, side: Side, lease_id: int) -> bool:
        return _had_reservation(self._waiter(name, lease_id), side)

    def _waiter(self, name: bytes, lease_id: int) -> QueueEntry | None:
        """Returns the lease's entry if the lease is a waiter of this queue. Such a lease has exactly one queue key."""
        entries = map(parse_entry, self._leases.queue_keys(lease_id)[:1])
        return next((entry for entry in entries if entry.name == name and entry.state not in ITEM_STATES), None)

    def give_reservations(self, name: bytes, now_ms: int) -> None:
        """After a change of the queue, notifies the next waiters, and the callers that wait for the queue to drain."""
        counts = self._entries.counts(name)
        if counts[EntryState.CONSUMER]:
            self._reserve_for(name, CONSUMERS, counts[EntryState.WAITING], now_ms)
        if counts[EntryState.PRODUCER]:
            maxsize = self.settings(name).get("maxsize")
            self._reserve_for(name, PRODUCERS, maxsize - _unfinished(counts) if maxsize else RESERVATIONS_MAX, now_ms)
        if not _unfinished(counts):
            self._keys.notify(DRAINED_NEWS + name)

    def _reserve_for(self, name: bytes, side: Side, supply: int, now_ms: int) -> None:
        """Gives reservations to the first waiters of one side, until they cover `supply`: the items or free places."""
        count = min(supply, RESERVATIONS_MAX) - self._entries.counts(name)[side.has_reservation]
        for waiter in self._entries.first(name, side.waits, count):
            lease_id = self._entries.lease_id(waiter)
            self._entries.move(waiter, waiter.to(side.has_reservation, now_ms + RESERVATION_MS), lease_id)
            self._keys.notify(reservation_news(lease_id))

    # -- time ---------------------------------------------------------------------------------------------------------

    @property
    def next_due_ms(self) -> int | None:
        """Log time at which the next delay or reservation ends."""
        return self._entries.next_due_ms

    def advance(self, now_ms: int, budget: int) -> int:
        """Ends the delays and reservations that are due, the longest overdue first, as far as the log entry has
        `budget` for the work. Returns the work done, in removed keys."""
        moved, moved_max = 0, budget // DUE_WORK
        changed = dict[bytes, None]()  # the queues with a moved entry, as an ordered set
        while moved < moved_max and (entry := self._entries.pop_due(now_ms)) is not None:
            if entry.state in ITEM_STATES:
                self._entries.move(entry, entry.to(EntryState.WAITING))
            else:
                moved += self._evict(entry, moved_max - moved)
            moved += 1 if entry.name in changed else 2  # each queue may give a reservation, too
            changed[entry.name] = None
        for name in changed:
            self.give_reservations(name, now_ms)
        return moved * DUE_WORK

    def _evict(self, late: QueueEntry, count_max: int) -> int:
        """Ends the unused reservation of the waiter `late`. Returns the additional cost, in moves of entries.

        The waiter's process may be dead, and each of its other waiters would then delay the queue by another
        reservation. So those waiters are removed and notified. If the process is alive, they join again.
        """
        side = CONSUMERS if late.state == CONSUMERS.has_reservation else PRODUCERS
        self._entries.move(late, late.to(EntryState.LATE), self._entries.lease_id(late))
        scanned = self._entries.counts(late.name)[side.waits]
        evicted = self._entries.first_with_tag(late.name, side.waits, late.tag, count_max)
        for waiter in evicted:
            lease_id = self._entries.lease_id(waiter)
            self._entries.remove(waiter)
            self._keys.notify(reservation_news(lease_id))
        return len(evicted) + scanned // SCANNED_PER_MOVE

    # -- purging ------------------------------------------------------------------------------------------------------

    def purge(self, purge: Purge, now_ms: int) -> Purged:
        """Retries or drops up to `PURGED_MAX` of the items numbered from `first` to `last`. The result names the number
        at which the next step continues, or 0 if none is needed.

        A dead letter whose key another item has taken is not retried.
        """
        name, mode, first, last = purge._replace(last=min(purge.last, self._keys.write_count))
        walks = (self._entries.walk(name, state, first) for state in _PURGED_STATES[mode])
        in_range = takewhile(lambda entry: entry.number <= last, heapq.merge(*walks, key=attrgetter("number")))
        entries, handled = list(islice(in_range, PURGED_MAX + 1)), 0
        for entry in entries[:PURGED_MAX]:
            if mode is not PurgeMode.RETRY_DEAD:
                self._entries.remove(entry)
            elif self._entries.is_taken(name, entry.tag):
                continue
            else:
                self._entries.move(entry, QueueEntry(name, EntryState.WAITING, entry.number, tag=entry.tag))
            handled += 1
        self.give_reservations(name, now_ms)
        return Purged(handled, entries[-1].number if len(entries) > PURGED_MAX else 0, last)

    # -- settings, and `NamedTable` -----------------------------------------------------------------------------------

    def check_declared(self, name: bytes, declared: Declared) -> None:
        """Raises `InvalidArgument`, and `StoreFull` if there is no space for a new queue."""
        if declared.settings:
            self._keys.require_capacity(self._settings_growth(name, merged(self.settings(name), declared)))

    def declare(self, name: bytes, declared: Declared) -> None:
        """Stores the settings that only the handle has. A consumer that names none creates no queue."""
        if declared.settings:
            self._names.update(name, merged(self.settings(name), declared))

    def names_in_use(self) -> Iterable[bytes]:
        return self._entries.names()

    def settings(self, name: bytes) -> Settings:
        return self._names.get(name) or {}

    def configure(self, name: bytes, changes: Settings, now_ms: int) -> None:
        self._names.update(name, changes)
        self.give_reservations(name, now_ms)

    def forget(self, name: bytes, now_ms: int) -> bool:
        was_there = self._names.remove(name)
        self.give_reservations(name, now_ms)
        return was_there

    # -- reading ------------------------------------------------------------------------------------------------------

    def gauges(self) -> dict[str, int]:
        """How many items of all queues together are in each state."""
        dead, claimed, waiting, delayed = self._entries.totals[: len(ITEM_STATES)]
        return {"queued": waiting, "delayed": delayed, "claimed": claimed, "dead_letters": dead}

    def describe(self, name: bytes, items_max: int, now_ms: int) -> Iterator[Field]:
        """Yields the fields of a `QueueState`."""
        counts = self._entries.counts(name)
        yield from (
            counts[state] for state in (EntryState.WAITING, EntryState.CLAIMED, EntryState.DEAD, EntryState.DELAYED)
        )
        yield from (counts[side.waits] + counts[side.has_reservation] for side in (CONSUMERS, PRODUCERS))
        yield self.settings(name).get("maxsize", 0)
        for entry in islice(chain.from_iterable(self._entries.walk(name, state) for state in ITEM_STATES), items_max):
            value, lease_id = self._entries.value(entry), self._entries.lease_id(entry)
            yield from (entry.number, EntryState(entry.state).name.lower(), entry.tries)
            yield value if len(value) <= INLINE_BYTES_MAX else None
            yield from (entry.tag, entry.error, max(0, entry.due_ms - now_ms), lease_id)
            yield from self._leases.holder(lease_id, now_ms) if lease_id else (0, b"")

    def claimed(self, lease_id: int, start_after: int, bytes_max: int) -> list[Item]:
        """Returns a page of a claim's items. Raises `ClaimLost`, also if they were deleted."""
        entries = [entry for entry in self._claimed_by(lease_id) if entry.number > start_after]
        if not entries:
            raise CLAIM_LOST.of()
        return list(self._items(entries, bytes_max))

    def dead_letters(self, name: bytes, start_after: int, limit: int, bytes_max: int) -> list[Item]:
        return list(self._items(islice(self._entries.walk(name, EntryState.DEAD, start_after + 1), limit), bytes_max))

    def peek(self, name: bytes, start_after: int, limit: int, bytes_max: int) -> Peeked:
        entries = list(islice(self._entries.walk(name, EntryState.WAITING, start_after + 1), limit))
        items = list(self._items(entries, bytes_max))
        return Peeked(len(items) < len(entries), items)

    def _items(self, entries: Iterable[QueueEntry], bytes_max: int) -> Iterator[Item]:
        """Yields the first entry with its value, and as many more as fit."""
        for position, entry in enumerate(entries):
            value = self._entries.value(entry)
            bytes_max -= len(value) + len(entry.tag) + len(entry.error) + ITEM_OVERHEAD_BYTES
            if bytes_max < 0 and position:
                return
            yield Item(entry.number, entry.tries, entry.tag, entry.error, value)


def new_entry(name: bytes, item: NewItem, number: int, now_ms: int) -> QueueEntry:
    """Returns the entry for an enqueued item: waiting, delayed, or a dead letter if the item comes with an error."""
    if item.error is not None:
        return QueueEntry(name, EntryState.DEAD, number, item.tries, 0, item.key, item.error)
    return _delayed_by(QueueEntry(name, EntryState.WAITING, number, item.tries, 0, item.key), item.delay_ms, now_ms)


def _released(claimed: QueueEntry, release: Release, settings: Settings, now_ms: int) -> QueueEntry:
    """Returns what a claimed item becomes when its claim ends without an acknowledgement."""
    name, _, number, tries, _, key, _ = claimed
    if release.is_try and tries >= settings.get("tries", TRIES):
        return QueueEntry(name, EntryState.DEAD, number, tries, 0, key, release.error)
    delay_ms = release.delay_ms
    if delay_ms is None:
        first_s, longest_s = settings.get("backoff_s", BACKOFF_S)
        delay_ms = round(min(first_s * 2.0 ** (tries - 1), longest_s) * 1000)
    tries = tries if release.is_try else max(0, tries - 1)  # `claim` has counted the try in advance
    return _delayed_by(QueueEntry(name, EntryState.WAITING, number, tries, 0, key), delay_ms, now_ms)


def _delayed_by(waiting: QueueEntry, delay_ms: int, now_ms: int) -> QueueEntry:
    return waiting.to(EntryState.DELAYED, now_ms + delay_ms) if delay_ms else waiting


def _unfinished(counts: Sequence[int]) -> int:
    return sum(_of_unfinished(counts))


def _had_reservation(waiter: QueueEntry | None, side: Side) -> bool:
    return waiter is not None and waiter.state in (side.has_reservation, EntryState.LATE)
