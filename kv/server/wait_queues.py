"""The wait queues of locks, semaphores and barriers in the state machine.

machine.py calls these tables to decide who holds a lock and when a barrier opens. A *contender* is a caller that holds
or waits, and is represented by a lease, so it leaves the queue if its process dies. An *entry* (`Enter`) is a request
to join. A *cohort* is the parties that pass a barrier together.

A wait queue exists while it has contenders, and keeps its number of permits or parties for that long. A number that
`configure` has set is kept until it is deleted (names.py).

For example, a semaphore with 2 permits has the contenders [41, 42, 45], of which the first two are holders. When lease
41 ends, the table *admits* 45: it makes 45 a holder, and notifies its caller. `SemaphoreTable` and `BarrierTable` have
the rules, their base class has the lists, and `WaitQueues` holds one table of each kind.

Two rules hold:

- *Holders are admitted in order, and stay holders* if permits are reduced. Each is notified alone, so a release's cost
  is constant. A lock takes all permits, so no `configure` admits a second holder.
- *An open barrier stays open.* *Withdraw* first confirms the party, so all pass or none. A confirmation counts only if
  it follows the newest arrival and its lease was renewed within 2 s, which excludes dead parties. If a party can have
  been counted, a lost lease or a cancellation has an unknown outcome.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import ClassVar, Final, NamedTuple

from raft_actors.kv.errors import LEASE_ENDED
from raft_actors.kv.protocol.leases import BARRIER, PARTY_SILENCE_MS_MAX, ContenderRole, Enter, admission_name
from raft_actors.kv.protocol.names import NameKind, Settings
from raft_actors.kv.protocol.results import Contender, WaitPosition
from raft_actors.kv.server.keyspace import Keyspace
from raft_actors.kv.server.leases import LeaseRow, LeaseTable
from raft_actors.kv.server.names import NameTable, merged

ADMITTED_PER_COMMAND: Final = 100
ADMITTED_PER_ENTRY: Final = 10_000
"""The most waiters that one command, or the start of one log entry, admits. The rest follow in later log entries."""


@dataclass(slots=True)
class _WaitQueue:
    count: int
    """The stored number of permits or parties; 0: none."""
    contenders: list[int] = field(default_factory=list)
    """Lease ids, ascending, which is the order of arrival."""
    holder_count: int = 0
    """The number of holders. They are the first contenders."""
    confirmed: set[int] = field(default_factory=set)
    """The parties that have confirmed their presence since the newest arrival."""


class WaitQueueTable(ABC):
    """What the tables of semaphores and of barriers have in common. Used by one thread at a time."""

    _kind: ClassVar[NameKind]
    _setting: ClassVar[str]
    """The name of the setting that `_WaitQueue.count` holds."""
    _name_prefix: ClassVar[bytes]
    """Precedes the names of this table in listings, notifications and snapshots."""

    def __init__(self, keys: Keyspace, leases: LeaseTable) -> None:
        self._keys = keys
        self._leases = leases
        self._lasting = NameTable(keys, self._kind)
        self._queues: dict[bytes, _WaitQueue] = {}
        self._names: dict[int, bytes] = {}
        """The wait queue of each contender."""

    def __len__(self) -> int:
        return len(self._queues)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._names

    @abstractmethod
    def is_free(self, entry: Enter) -> bool:
        """Whether this entry would not have to wait. Raises the errors of `merged`."""

    @abstractmethod
    def enter(self, lease_id: int, entry: Enter) -> None:
        """Appends the newest lease to its wait queue."""

    @abstractmethod
    def position(self, lease_id: int, now_ms: int) -> WaitPosition:
        """Raises `LeaseEnded` for a lease that is not in this table."""

    @abstractmethod
    def _count_changed(self, name: bytes, queue: _WaitQueue) -> None:
        """Puts a new number of permits or parties into effect."""

    def contender_count(self, name: bytes) -> int:
        return len(self._queues[name].contenders) if name in self._queues else 0

    def contenders(self, name: bytes, now_ms: int) -> Iterator[Contender]:
        """Yields the contenders of one name, in order."""
        for lease_id in self._queues[name].contenders if name in self._queues else ():
            at = self.position(lease_id, now_ms)
            permits = 0 if self._name_prefix else at.permits  # only barriers have a prefix, and they list no permits
            holder = self._leases.holder(lease_id, now_ms)
            yield Contender(self._name_prefix + name, permits, at.before_count, lease_id, *holder, at.holds)

    def all_contenders(self, prefix: bytes, now_ms: int) -> Iterator[Contender]:
        for name in sorted(name for name in self._queues if (self._name_prefix + name).startswith(prefix)):
            yield from self.contenders(name, now_ms)

    def _append(self, lease_id: int, name: bytes, count: int) -> _WaitQueue:
        if (queue := self._queues.get(name)) is None:
            queue = self._queues[name] = _WaitQueue(count)
        queue.count = count
        queue.contenders.append(lease_id)
        self._names[lease_id] = name
        return queue

    def _find(self, lease_id: int) -> tuple[bytes, _WaitQueue, int]:
        """Returns the contender's name, its wait queue, and how many are ahead of it. Raises `LeaseEnded`."""
        if (name := self._names.get(lease_id)) is None:
            raise LEASE_ENDED.of()
        queue = self._queues[name]
        return name, queue, bisect_left(queue.contenders, lease_id)

    def _remove(self, lease_id: int) -> tuple[bytes, _WaitQueue, int]:
        """Like `_find`, and takes the contender out."""
        name, queue, before_count = self._find(lease_id)
        del self._names[lease_id], queue.contenders[before_count]
        if not queue.contenders:
            del self._queues[name]
        return name, queue, before_count

    # -- settings (`NamedTable`) --------------------------------------------------------------------------------------

    def names_in_use(self) -> Iterable[bytes]:
        return self._queues.keys()

    def settings(self, name: bytes) -> Settings:
        if (queue := self._queues.get(name)) is None:
            return self._lasting.get(name) or {}
        return {self._setting: queue.count} if queue.count else {}

    def configure(self, name: bytes, changes: Settings, now_ms: int) -> None:
        self._lasting.update(name, changes)
        self._set_count(name, changes[self._setting])

    def forget(self, name: bytes, now_ms: int) -> bool:
        had_any = bool(self.settings(name))
        self._lasting.remove(name)
        self._set_count(name, 0)
        return had_any

    def _set_count(self, name: bytes, count: int) -> None:
        if (queue := self._queues.get(name)) is not None and queue.count != count:
            queue.count = count
            self._keys.next_number()  # a notification needs a number of its own
            self._count_changed(name, queue)


class SemaphoreTable(WaitQueueTable):
    """Locks and semaphores. Contenders become holders in order, and stay holders until their leases end.

    A lock takes all permits of the semaphore of its name, so its holder is alone whatever the settings are.
    """

    _kind, _setting, _name_prefix = NameKind.SEMAPHORE, "permits", b""

    def __init__(self, keys: Keyspace, leases: LeaseTable, rows: Iterable[LeaseRow] = ()) -> None:
        super().__init__(keys, leases)
        self._locks: set[int] = set()
        """The contenders that want all permits."""
        for row in rows:
            if row.wait_queue and not row.wait_queue.startswith(BARRIER):
                self._append(row.lease_id, row.wait_queue, row.permits).holder_count += row.is_holder
                if row.wants_lock:
                    self._locks.add(row.lease_id)
        self._backlog: set[bytes] = set()
        """The names whose first waiter could hold, but has not been admitted yet, for example because of
        `ADMITTED_PER_COMMAND`. It is derived from the state, so snapshots omit it."""
        self.resume()

    def row(self, row: LeaseRow) -> LeaseRow:
        """Completes the snapshot row of a contender."""
        name, queue, before_count = self._find(row.lease_id)
        wants_lock, is_holder = row.lease_id in self._locks, before_count < queue.holder_count
        return row._replace(wait_queue=name, permits=queue.count, wants_lock=wants_lock, is_holder=is_holder)

    def is_free(self, entry: Enter) -> bool:
        permits = self._permits(entry)
        if (queue := self._queues.get(entry.name)) is None:
            return not self._leases.is_paused
        has_waiters = queue.holder_count < len(queue.contenders)
        return not has_waiters and self._has_space(queue, permits, is_lock=entry.role is ContenderRole.LOCK)

    def enter(self, lease_id: int, entry: Enter) -> None:
        if entry.role is ContenderRole.LOCK:
            self._locks.add(lease_id)
        self._admit(entry.name, self._append(lease_id, entry.name, self._permits(entry)), newest=lease_id)

    def leave(self, lease_id: int) -> None:
        """Removes a lease that has ended, and admits the next waiters."""
        if lease_id in self._names:
            name, queue, before_count = self._remove(lease_id)
            self._locks.discard(lease_id)
            if before_count < queue.holder_count:
                queue.holder_count -= 1
                self._keys.notify(name)
            self._admit(name, queue)

    def holds(self, lease_id: int) -> bool:
        return lease_id in self._names and self.position(lease_id, 0).holds

    def position(self, lease_id: int, now_ms: int) -> WaitPosition:
        _, queue, before_count = self._find(lease_id)
        permits = 1 if lease_id in self._locks else (queue.count or 1)
        holds = before_count < queue.holder_count
        return WaitPosition(lease_id, before_count, permits, holds, pause_ms=self._leases.pause_ms(now_ms))

    def _permits(self, entry: Enter) -> int:
        permits: int = merged(self.settings(entry.name), entry.declared).get("permits", 0)
        return permits

    # -- admitting ----------------------------------------------------------------------------------------------------

    def _has_space(self, queue: _WaitQueue, permits: int, *, is_lock: bool) -> bool:
        """Whether one more contender could hold now. `is_lock`: that contender wants all permits.

        Without holders it can, unless grants are paused after a restore. Beside holders it needs a free permit, and
        neither it nor the first holder may want the lock. So `permits` of 0 (none are stored) acts like 1.
        """
        if not queue.holder_count:
            return not self._leases.is_paused
        return queue.holder_count < permits and not is_lock and queue.contenders[0] not in self._locks

    def _may_admit(self, queue: _WaitQueue) -> bool:
        """Whether there is a waiter, and the first waiter could hold now."""
        if queue.holder_count == len(queue.contenders):
            return False
        return self._has_space(queue, queue.count, is_lock=queue.contenders[queue.holder_count] in self._locks)

    def _admit(self, name: bytes, queue: _WaitQueue, count_max: int = ADMITTED_PER_COMMAND, newest: int = 0) -> int:
        """Admits the first waiters, and returns their number.

        Each is notified under its own name, so that a release does not wake all waiters. The contender `newest` needs
        no notification: its command's result tells it.
        """
        first = queue.holder_count
        self._backlog.discard(name)
        while self._may_admit(queue):
            if queue.holder_count - first == count_max:
                self._backlog.add(name)
                break
            if (lease_id := queue.contenders[queue.holder_count]) != newest:
                self._keys.notify(admission_name(lease_id))
            queue.holder_count += 1
        if queue.holder_count > first:
            self._keys.notify(name)  # for those who observe an election
        return queue.holder_count - first

    def _count_changed(self, name: bytes, queue: _WaitQueue) -> None:
        self._admit(name, queue)

    @property
    def next_due_ms(self) -> int | None:
        """0, which means at once, while the backlog needs another log entry; otherwise None."""
        return 0 if self._backlog else None

    def resume(self) -> None:
        """Rebuilds the backlog: after a snapshot was loaded, and when the pause of grants after a restore has ended."""
        self._backlog = {name for name, queue in self._queues.items() if self._may_admit(queue)}

    def admit_backlog(self) -> None:
        """Admits waiters that earlier commands and entries had no time for."""
        budget = ADMITTED_PER_ENTRY
        for name in sorted(self._backlog):
            if not budget:
                return
            self._keys.next_number()  # for the notifications (`Keyspace.notify`)
            budget -= self._admit(name, self._queues[name], budget)


class _Passed(NamedTuple):
    rank: int
    """The party's position in its cohort, from 0, in order of arrival."""
    parties: int
    cohort: int
    """The id of the cohort's newest lease, which identifies the round."""


class BarrierTable(WaitQueueTable):
    """Barriers. One lets `parties` contenders pass at once, which then leave its wait queue.

    Only parties that have confirmed their presence since the newest arrival count: otherwise a process that crashed and
    restarted would count twice until its old lease expired. A party may also die after its confirmation, while another
    party is slow to confirm. So a confirmation is valid only while the store keeps hearing from the party.
    """

    _kind, _setting, _name_prefix = NameKind.BARRIER, "parties", BARRIER

    def __init__(self, keys: Keyspace, leases: LeaseTable, rows: Iterable[LeaseRow] = ()) -> None:
        super().__init__(keys, leases)
        self._passed: dict[int, _Passed] = {}
        """The parties that have passed, by lease. Each is kept until its lease ends, because it may ask late."""
        for row in rows:
            if row.cohort:
                self._passed[row.lease_id] = _Passed(row.rank, row.permits, row.cohort)
            elif row.wait_queue.startswith(BARRIER):
                queue = self._append(row.lease_id, row.wait_queue.removeprefix(BARRIER), row.permits)
                if row.is_confirmed:
                    queue.confirmed.add(row.lease_id)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._names or lease_id in self._passed

    def is_waiting(self, lease_id: int) -> bool:
        return lease_id in self._names

    def row(self, row: LeaseRow) -> LeaseRow:
        """Completes the snapshot row of a party."""
        if (passed := self._passed.get(row.lease_id)) is not None:
            return row._replace(permits=passed.parties, rank=passed.rank, cohort=passed.cohort)
        name, queue, _ = self._find(row.lease_id)
        is_confirmed = row.lease_id in queue.confirmed
        return row._replace(wait_queue=BARRIER + name, permits=queue.count, is_confirmed=is_confirmed)

    def is_free(self, entry: Enter) -> bool:
        return self.contender_count(entry.name) + 1 >= self._parties(entry)

    def enter(self, lease_id: int, entry: Enter) -> None:
        self._count_changed(entry.name, self._append(lease_id, entry.name, self._parties(entry)))
        self.confirm(lease_id)

    def discount_silent(self, lease_id: int, now_ms: int) -> None:
        """Precedes `confirm`, and renews the party's lease. If `confirm` would open the barrier, discards the
        confirmations of parties that have gone silent, and asks for new ones."""
        if lease_id not in self._names:
            return
        self._leases.renew((lease_id,), now_ms)
        name, queue, _ = self._find(lease_id)
        confirmed_with_this_party = len(queue.confirmed) + (lease_id not in queue.confirmed)
        if confirmed_with_this_party != queue.count:
            return
        silent = {each for each in queue.confirmed if now_ms - self._leases.renewed_ms(each) > PARTY_SILENCE_MS_MAX}
        if silent:
            queue.confirmed -= silent
            self._keys.next_number()
            self._keys.notify(BARRIER + name)

    def confirm(self, lease_id: int) -> None:
        """Marks a waiting party as present, and opens the barrier if it is the last one."""
        if lease_id not in self._names:
            return
        name, queue, _ = self._find(lease_id)
        queue.confirmed.add(lease_id)
        if len(queue.confirmed) == queue.count:
            cohort, queue.confirmed = sorted(queue.confirmed), set()
            for rank in reversed(range(len(cohort))):  # a list loses its last elements fastest
                self._remove(cohort[rank])
                self._passed[cohort[rank]] = _Passed(rank, queue.count, cohort[-1])
            self._keys.next_number()
            self._keys.notify(BARRIER + name)

    def leave(self, lease_id: int) -> None:
        """Removes a lease that has ended."""
        self._passed.pop(lease_id, None)
        if lease_id in self._names:
            _, queue, _ = self._remove(lease_id)
            queue.confirmed.discard(lease_id)

    def position(self, lease_id: int, now_ms: int) -> WaitPosition:
        if (passed := self._passed.get(lease_id)) is not None:
            return WaitPosition(lease_id, passed.rank, passed.parties, holds=True, cohort=passed.cohort)
        _, queue, before_count = self._find(lease_id)
        return WaitPosition(lease_id, before_count, queue.count, holds=False, is_complete=_is_complete(queue))

    def _parties(self, entry: Enter) -> int:
        parties: int = merged(self.settings(entry.name), entry.declared, required="parties")["parties"]
        return parties

    def _count_changed(self, name: bytes, queue: _WaitQueue) -> None:
        """Discards all confirmations, and asks for new ones if enough parties have arrived."""
        queue.confirmed = set()
        if _is_complete(queue):
            self._keys.notify(BARRIER + name)


def _is_complete(queue: _WaitQueue) -> bool:
    return 0 < queue.count <= len(queue.contenders)


class WaitQueues:
    """All wait queues of a store. Used by one thread at a time."""

    def __init__(self, keys: Keyspace, leases: LeaseTable, rows: list[LeaseRow]) -> None:
        self._leases = leases
        self.semaphores: Final = SemaphoreTable(keys, leases, rows)
        self.barriers: Final = BarrierTable(keys, leases, rows)

    def for_entry(self, entry: Enter) -> WaitQueueTable:
        return self.barriers if entry.role is ContenderRole.PARTY else self.semaphores

    def position(self, lease_id: int, now_ms: int) -> WaitPosition:
        """Raises `LeaseEnded`, also for a lease that is in no wait queue."""
        return (self.barriers if lease_id in self.barriers else self.semaphores).position(lease_id, now_ms)

    def leave(self, lease_id: int) -> None:
        self.semaphores.leave(lease_id)
        self.barriers.leave(lease_id)

    def rows(self) -> list[LeaseRow]:
        """All leases as a snapshot stores them."""
        rows = self._leases.rows()
        for table in (self.semaphores, self.barriers):
            rows = [table.row(row) if row.lease_id in table else row for row in rows]
        return rows

    def contenders(self, prefix: bytes, now_ms: int, count_max: int) -> list[Contender]:
        """Lists the contenders of the names with this prefix, in order. An empty prefix adds all other leases, last."""
        found: list[Contender] = []
        for table in (self.semaphores, self.barriers):
            found += islice(table.all_contenders(prefix, now_ms), count_max - len(found))
        if not prefix:
            others = (each for each in self._leases if not (each in self.semaphores or self.barriers.is_waiting(each)))
            for lease_id in islice(others, count_max - len(found)):
                found.append(Contender(b"", 0, 0, lease_id, *self._leases.holder(lease_id, now_ms), holds=False))
        return found
