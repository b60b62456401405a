"""Queues in the state machine: which items wait, and what becomes of those that were claimed (hazards.md#lost-item).

Never:  claims, which are leases that hold the item's key (leases.py); values.

An item is stored under a key that is invalid UTF-8, so no client can name it, and snapshots hold it like any other key.
A claim that ends unacknowledged returns the item to its old position; after its last try the item becomes a dead
letter. So an item may be processed twice, but is never lost.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from raft_actors.kv.errors import Full
from raft_actors.kv.protocol.encoded import ITEM
from raft_actors.kv.protocol.queues import TRIES_MAX, Item
from raft_actors.kv.protocol.watch import QUEUE_NEWS, ROOM_NEWS
from raft_actors.kv.server.keyspace import Keyspace, counted_bytes

_LIVE, _DEAD = b"\xff", b"\xfe"
"""An item's key is `ITEM`, the queue's name, one of these marks, and the item's number of 8 bytes."""
_TAIL_BYTES: Final = 9


def is_item(key: bytes) -> bool:
    """Whether this is a well-formed key of a queue item."""
    return key[:1] == ITEM and len(key) > 1 + _TAIL_BYTES and key[-_TAIL_BYTES : 1 - _TAIL_BYTES] in (_LIVE, _DEAD)


def is_dead(key: bytes) -> bool:
    return key[-_TAIL_BYTES : 1 - _TAIL_BYTES] == _DEAD


@dataclass(slots=True)
class _Queue:
    waiting: list[int] = field(default_factory=list)
    """A heap of numbers."""
    dead: list[int] = field(default_factory=list)
    """Also a heap, so that all members drop the same items, no matter when they restored a snapshot."""
    count: int = 0
    """Number of all items, claimed ones and dead letters too."""


class QueueTable:
    """All queues of a store. Used by one thread at a time."""

    def __init__(self, keys: Keyspace) -> None:
        """Rebuilds the queues from the items in `keys`."""
        self._keys = keys
        self._queues: dict[bytes, _Queue] = {}
        for key in keys.order.walk_from(ITEM):
            name, number = parsed(key)
            queue = self._queues.setdefault(name, _Queue())
            queue.count += 1
            if is_dead(key):
                queue.dead.append(number)
            elif not keys.values[key].lease_id:
                queue.waiting.append(number)  # keys ascend, and a sorted list is a heap

    def put(self, name: bytes, values: Sequence[bytes], first: int, count_max: int) -> int:
        """Appends the values. `first`: the number of the next write. `count_max`: 0 for no bound. Raises `Full`."""
        queue = self._queues.get(name) or _Queue()
        if count_max and queue.count + len(values) > count_max:
            raise Full.of(count=queue.count, count_max=count_max)
        self._keys.require_room(sum(counted_bytes(len(_key(name, _LIVE, 0)), len(value) + 1) for value in values))
        if values:
            self._queues[name] = queue
        queue.count += len(values)
        for number, value in enumerate(values, start=first):
            self._keys.write(_key(name, _LIVE, number), value + b"\0\0", 0)
            self._offer(name, queue, number)
        return first

    def has_waiting(self, name: bytes) -> bool:
        queue = self._queues.get(name)
        return queue is not None and bool(queue.waiting)

    def claim(self, name: bytes, lease_id: int, tries_max: int) -> Item:
        """Assigns the first waiting item to this lease. If the claim ends unacknowledged and the item has been claimed
        `tries_max` times, the item becomes a dead letter."""
        number = heapq.heappop(self._queues[name].waiting)
        key = _key(name, _LIVE, number)
        item = self.item(key)
        tries = min(item.tries + 1, TRIES_MAX)
        self._keys.write(key, item.value + bytes((tries, tries_max)), lease_id)
        return item._replace(tries=tries)

    def item(self, key: bytes) -> Item:
        data = self._keys.values[key].parts[0]
        return Item(parsed(key)[1], data[-2], data[:-2])

    def done(self, key: bytes) -> None:
        """Removes an item whose claim was acknowledged."""
        name, _ = parsed(key)
        self._keys.remove(key)
        self._leave(name, 1)

    def uncount(self, key: bytes, lease_id: int) -> None:
        """Refunds the try of a claim that is about to end before its consumer has seen the item."""
        item = self.item(key)
        self._keys.write(key, item.value + bytes((item.tries - 1, TRIES_MAX)), lease_id)

    def put_back(self, key: bytes) -> None:
        """Requeues an item whose claim ended unacknowledged, or makes it a dead letter after its last try."""
        name, number = parsed(key)
        queue, data = self._queues[name], self._keys.values[key].parts[0]
        tries, tries_max = data[-2:]
        if tries < tries_max:
            self._keys.write(key, data, 0)
            self._offer(name, queue, number)
        else:
            self._keys.remove(key)
            self._keys.write(_key(name, _DEAD, number), data, 0)
            heapq.heappush(queue.dead, number)

    def retry(self, name: bytes, count_max: int) -> int:
        """Requeues up to `count_max` dead letters with their tries reset. Returns how many."""
        queue = self._queues.get(name) or _Queue()
        numbers = [heapq.heappop(queue.dead) for _ in range(min(count_max, len(queue.dead)))]
        for number in numbers:
            value = self._keys.values[_key(name, _DEAD, number)].parts[0][:-2]
            self._keys.remove(_key(name, _DEAD, number))
            self._keys.write(_key(name, _LIVE, number), value + b"\0\0", 0)
            self._offer(name, queue, number)
        return len(numbers)

    def drop(self, name: bytes, count_max: int, *, only_dead: bool) -> int:
        """Removes up to `count_max` items: dead letters, then waiting items unless `only_dead`. Returns how many."""
        queue = self._queues.get(name) or _Queue()
        dropped = [(_DEAD, heapq.heappop(queue.dead)) for _ in range(min(count_max, len(queue.dead)))]
        if not only_dead:
            count = min(count_max - len(dropped), len(queue.waiting))
            dropped += [(_LIVE, heapq.heappop(queue.waiting)) for _ in range(count)]
        for mark, number in dropped:
            self._keys.remove(_key(name, mark, number))
        if dropped:
            self._leave(name, len(dropped))
        return len(dropped)

    def counts(self, name: bytes) -> tuple[int, int, int]:
        """How many items wait, are claimed, and are dead letters."""
        queue = self._queues.get(name) or _Queue()
        waiting, dead = len(queue.waiting), len(queue.dead)
        return waiting, queue.count - waiting - dead, dead

    def totals(self) -> tuple[int, int, int]:
        """How many items of all queues together wait, are claimed, and are dead letters."""
        waiting = sum(len(queue.waiting) for queue in self._queues.values())
        dead = sum(len(queue.dead) for queue in self._queues.values())
        return waiting, sum(queue.count for queue in self._queues.values()) - waiting - dead, dead

    def _offer(self, name: bytes, queue: _Queue, number: int) -> None:
        """Makes an item claimable. Notifies consumers only if no item was waiting: their claims find the rest."""
        if not queue.waiting:
            self._keys.notify(QUEUE_NEWS + name)
        heapq.heappush(queue.waiting, number)

    def _leave(self, name: bytes, count: int) -> None:
        queue = self._queues[name]
        queue.count -= count
        if not queue.count:
            del self._queues[name]
        self._keys.notify(ROOM_NEWS + name)


def keys_of(name: bytes) -> Iterator[bytes]:
    """Yields the key prefixes of a queue's dead letters and of its other items, in that order."""
    yield ITEM + name + _DEAD
    yield ITEM + name + _LIVE


def _key(name: bytes, mark: bytes, number: int) -> bytes:
    return ITEM + name + mark + number.to_bytes(8, "big")


def parsed(key: bytes) -> tuple[bytes, int]:
    """Name of the queue and number of the item that have this key."""
    return key[1:-_TAIL_BYTES], int.from_bytes(key[1 - _TAIL_BYTES :], "big")
