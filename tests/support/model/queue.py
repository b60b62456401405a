"""The reference model of a queue, with which tests compare the store."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raft_actors.kv.errors import GRANTS_PAUSED, QUEUE_FULL, SETTINGS_DIFFER
from raft_actors.kv.protocol.names import Settings
from raft_actors.kv.protocol.queues import (
    BACKOFF_S,
    TRIES,
    WAITER_TTL_MS,
    AwaitCapacity,
    ClaimItems,
    Enqueue,
    NewItem,
    Purge,
    PurgeMode,
    Release,
    Wait,
)
from tests.support.model.base import Lease, Shared, differs, merged, reject_if

RESERVATION_MS: Final = 1_000
PURGED: Final = {
    PurgeMode.RETRY_DEAD: ("dead",),
    PurgeMode.DROP_DEAD: ("dead",),
    PurgeMode.DROP_UNCLAIMED: ("dead", "waiting", "delayed"),
    PurgeMode.DROP_ALL: ("dead", "waiting", "delayed", "claimed"),
}


class Grant(NamedTuple):
    """A new lease: a claim, with the value and the tries of each item; or a waiter."""

    items: list[tuple[bytes, int]]
    has_reservation: bool = False


@dataclass(eq=False)
class Item:
    value: bytes
    key: bytes
    tries: int
    state: str = "waiting"
    due_ms: int = 0
    claim: int = 0
    number: int | None = None
    """The store chooses it."""


@dataclass(eq=False)
class Waiter:
    lease: Lease
    process: bytes
    reservation_until_ms: int | None = None
    is_late: bool = False

    @property
    def waits(self) -> bool:
        return self.reservation_until_ms is None and not self.is_late


class WaitQueue:
    """The consumers or the producers of a queue, in order of arrival. `supply` counts items or capacity."""

    def __init__(self, shared: Shared) -> None:
        self.shared = shared
        self.waiters: list[Waiter] = []

    def __len__(self) -> int:
        return sum(not each.is_late for each in self.waiters)

    def find(self, lease_id: int) -> Waiter | None:
        return next((each for each in self.waiters if each.lease.id == lease_id), None)

    @property
    def reservations(self) -> list[Waiter]:
        return [each for each in self.waiters if each.reservation_until_ms is not None]

    def available(self, supply: float, lease_id: int) -> float:
        """Returns how much the caller may take: all that is unreserved, and one for its reservation, even if late."""
        waiter, free = self.find(lease_id), max(0, supply - len(self.reservations))
        if waiter is not None and not waiter.waits:
            return max(0, min(supply, max(1, free) if waiter.is_late else free + 1))
        return free

    def join(self, wait: Wait, holder: bytes) -> Waiter:
        """The new waiter has the position of the one that it replaces."""
        waiter, before = Waiter(self.shared.grant(WAITER_TTL_MS, holder), wait.process), self.find(wait.waiter)
        self.waiters.insert(len(self.waiters) if before is None else self.waiters.index(before), waiter)
        return waiter

    def advance(self) -> None:
        """A late waiter loses its reservation, and the other waiters of its process leave."""
        for waiter in self.reservations:
            if waiter.reservation_until_ms is not None and waiter.reservation_until_ms <= self.shared.now_ms:
                self.shared.record("reservation was late", waiter.lease.holder)
                waiter.reservation_until_ms, waiter.is_late = None, True
                self.waiters = [each for each in self.waiters if not (each.waits and each.process == waiter.process)]

    def settle(self, supply: float) -> None:
        self.waiters = [each for each in self.waiters if each.lease.id in self.shared.leases]
        for waiter in self.waiters:
            if waiter.waits and len(self.reservations) < supply:
                waiter.reservation_until_ms = self.shared.now_ms + RESERVATION_MS
                self.shared.record("reservation given", waiter.lease.holder)


class Queue:
    """Items in the order in which they were put."""

    def __init__(self, shared: Shared) -> None:
        self.shared = shared
        self.settings: dict[str, Any] = {}
        self.items: list[Item] = []
        self.consumers, self.producers = WaitQueue(shared), WaitQueue(shared)
        self._had_work = False

    def having(self, *states: str) -> list[Item]:
        return [item for item in self.items if item.state in states]

    def claimed_by(self, lease_id: int) -> list[Item]:
        return [item for item in self.having("claimed") if item.claim == lease_id]

    @property
    def unfinished(self) -> list[Item]:
        return self.having("waiting", "delayed", "claimed")

    def _room(self, settings: Settings) -> float:
        return float(settings.get("maxsize") or "inf") - len(self.unfinished)

    def advance(self) -> None:
        for item in self.having("delayed"):
            if item.due_ms <= self.shared.now_ms:
                item.state = "waiting"
        self.consumers.advance()
        self.producers.advance()

    def settle(self) -> None:
        if self._had_work and not self.unfinished:
            self.shared.record("queue drained")
        self._had_work = bool(self.unfinished)
        self.consumers.settle(len(self.having("waiting")))
        self.producers.settle(self._room(self.settings))

    def configure(self, changes: Settings) -> None:
        self.settings |= changes

    def forget(self) -> None:
        self.settings = {}

    def _delay(self, item: Item, delay_ms: int) -> None:
        item.state, item.due_ms = "delayed" if delay_ms else "waiting", self.shared.now_ms + delay_ms

    # -- producers ----------------------------------------------------------------------------------------------------

    def new_items(self, command: Enqueue, done: Sequence[Item] = ()) -> list[NewItem]:
        """Returns the items that are not duplicates. Items `done` in the same command free their keys and capacity."""
        keys, added = [each.key for each in self.unfinished if each not in done], []
        for new in command.items:
            if not new.key or new.key not in keys:
                keys.append(new.key)
                added.append(new)
        room = self._room(merged(self.settings, command.declared)) + len(done)
        is_full = len(added) > self.producers.available(room, command.waiter) and not command.is_forced
        reject_if({SETTINGS_DIFFER: differs(self.settings, command.declared), QUEUE_FULL: is_full})
        return added

    def dequeue(self, key: bytes) -> None:
        for item in self.unfinished:
            if item.key == key:
                self.items.remove(item)
                self.shared.record("item purged", item.value)

    def enqueue(self, command: Enqueue) -> int:
        """Returns how many items were added."""
        added = self.new_items(command)
        self.settings = merged(self.settings, command.declared)
        if self.producers.find(command.waiter):
            self.shared.end(command.waiter)
        for new in added:
            self.items.append(item := Item(new.value, new.key, new.tries))
            self._delay(item, new.delay_ms)
            self.shared.record("item put back" if command.is_forced else "item added", new.value)
        for new in command.items:
            if new not in added:
                self.shared.record("duplicate key skipped", new.value)
        return len(added)

    def put_back(self, items: Sequence[tuple[int, int, bytes, bytes, bytes]]) -> int:
        """Returns how many items were added."""
        count = len(self.items)
        for number, tries, key, _, value in items:
            if any(each.number == number for each in self.items):
                continue
            if key and any(each.key == key for each in self.unfinished):
                self.shared.record("duplicate key skipped", value)
                continue
            earlier = sum(each.number is not None and each.number < number for each in self.items)
            self.items.insert(earlier, Item(value, key, tries, number=number))
            self.shared.record("item put back", value)
        return len(self.items) - count

    def await_capacity(self, command: AwaitCapacity) -> Grant | None:
        reject_if({SETTINGS_DIFFER: differs(self.settings, command.declared)})
        self.settings, wait = merged(self.settings, command.declared), command.wait
        waiter = self.producers.join(wait, b"")
        self.shared.end(wait.waiter)
        self.settle()
        if waiter.waits and not wait.goes_on:
            self.shared.end(waiter.lease.id)
            self.shared.record("no room")
            return None
        return Grant([], has_reservation=not waiter.waits)

    # -- consumers ----------------------------------------------------------------------------------------------------

    def rejections_of(self, command: ClaimItems) -> dict[Any, bool]:
        return {SETTINGS_DIFFER: differs(self.settings, command.declared), GRANTS_PAUSED: self.shared.is_paused}

    def claim(self, command: ClaimItems) -> Grant | None:
        self.settings, wait = merged(self.settings, command.declared), command.wait
        waiting, grant = self.having("waiting"), None
        count = int(min(command.most, self.consumers.available(len(waiting), wait.waiter)))
        if count >= command.least:
            lease = self.shared.grant(command.ttl_ms, command.holder)
            for item in waiting[:count]:
                item.state, item.claim, item.tries = "claimed", lease.id, item.tries + 1
            self.shared.record("batch claimed" if count > 1 else "item claimed", command.holder)
            grant = Grant([(item.value, item.tries) for item in waiting[:count]])
        elif wait.goes_on:
            self.consumers.join(wait, command.holder)
            grant = Grant([])
        else:
            self.shared.record("items were reserved" if len(waiting) >= command.least else "no item", command.holder)
        self.shared.end(wait.waiter)
        return grant

    def acknowledge(self, lease_id: int) -> None:
        for item in self.claimed_by(lease_id):
            self.items.remove(item)
            self.shared.record("item acknowledged", item.value, lease_id)

    def release(self, lease_id: int, how: Release) -> None:
        first_s, longest_s = self.settings.get("backoff_s", BACKOFF_S)
        for item in self.claimed_by(lease_id):
            is_meant = how.only in (0, item.number)
            backoff_ms = round(1000 * min(longest_s, first_s * 2 ** (item.tries - 1)))
            self._delay(item, 0 if not is_meant else backoff_ms if how.delay_ms is None else how.delay_ms)
            if not (is_meant and how.is_try):
                item.tries -= 1
                self.shared.record("item returned untried", item.value)
            elif item.tries >= self.settings.get("tries", TRIES):
                item.state = "dead"
                self.shared.record("dead letter", item.value, lease_id)
            else:
                self.shared.record("try failed", item.value, lease_id)

    def purge(self, command: Purge) -> int:
        """Returns how many items were handled. A purge is of all items, or of one."""
        handled = 0
        for item in self.having(*PURGED[command.mode]):
            if command.first not in (0, item.number):
                continue
            if command.mode is not PurgeMode.RETRY_DEAD:
                self.items.remove(item)
                self.shared.record("item purged", item.value)
            elif item.key and any(other.key == item.key for other in self.unfinished):
                continue
            else:
                item.state, item.tries = "waiting", 0
                self.shared.record("dead letter retried", item.value)
            handled += 1
        return handled
