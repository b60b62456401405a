"""Generates random commands for locks, barriers, queues, rate limiters and transactions, to test against the model.

All commands use one name, so that they contend. Some deliberately refer to an ended lease, or one of the wrong kind.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any, Final

from raft_actors.kv.config import Limits
from raft_actors.kv.protocol import commands, leases, names, queues, transactions
from raft_actors.kv.protocol.commands import ConditionKind, Opcode
from raft_actors.kv.protocol.leases import ContenderRole, Enter
from raft_actors.kv.protocol.names import Declared, NameKind
from raft_actors.kv.protocol.queues import PROCESS_BYTES, NewItem, PurgeMode, Release, Wait
from raft_actors.kv.protocol.rate_limits import encode_take
from tests.support.model.keys import encoded
from tests.support.model.store import PREFIX, Model

LIMITS: Final = Limits(lease_ttl_ms_min=1_000)
NAME: Final = b"crowded"
SETTINGS: Final[dict[NameKind, dict[str, Sequence[Any]]]] = {
    NameKind.SEMAPHORE: {"permits": (1, 2, 2, 3)},
    NameKind.BARRIER: {"parties": (1, 2, 2, 3)},
    NameKind.QUEUE: {"maxsize": (0, 1, 2, 4), "tries": (1, 2, 3), "backoff_s": ((0, 0), (0.125, 0.25), (0.25, 60))},
    NameKind.RATE_LIMITER: {"per_s": (0.5, 2, 2.5, 8), "burst": (1, 2, 5)},
}


class RandomCommands:
    """Reads the model only to find leases and items that are worth naming."""

    def __init__(self, rng: random.Random, model: Model) -> None:
        self._rng = rng
        self.model = model
        self.tag_count = 0
        """The number of unique tags so far. A tag makes a command's bytes differ from those of all others."""
        self._kinds = rng.sample(list(NameKind), rng.choice((1, 1, 2, 4)))
        """A run with fewer kinds of primitives reaches deeper states."""
        weights: dict[NameKind, dict[Callable[[], bytes], int]] = {
            NameKind.SEMAPHORE: {self._acquire: 10, self._withdraw: 4, self._end: 6, self._transact: 3},
            NameKind.BARRIER: {self._arrive: 6, self._confirm: 12, self._withdraw: 3, self._end: 1},
            NameKind.QUEUE: {
                self._enqueue: 10,
                self._await_capacity: 4,
                self._claim: 14,
                self._release: 5,
                self._acknowledge: 3,
                self._transact: 3,
                self._purge: 1,
                self._end: 1,
            },
            NameKind.RATE_LIMITER: {self._take: 10},
        }
        self._makers = [make for kind in self._kinds for make, weight in weights[kind].items() for _ in range(weight)]
        self._makers += [self._renew, self._configure] * len(self._kinds)

    def draw(self) -> bytes:
        if self._rng.random() < 0.005:
            return commands.encode_skip(1, from_a_state=True, pause_ms=self._rng.choice((0, 300, 1_000)))
        return self._rng.choice(self._makers)()

    # -- arguments ----------------------------------------------------------------------------------------------------

    def _tag(self) -> bytes:
        self.tag_count += 1
        return b"#%d" % self.tag_count

    def _settings(self, kind: NameKind, share: float) -> dict[str, Any]:
        rng = self._rng
        return {setting: rng.choice(values) for setting, values in SETTINGS[kind].items() if rng.random() < share}

    def _declared(self, kind: NameKind) -> Declared:
        return Declared(self._settings(kind, 0.7), is_first_use=self._rng.random() < 0.1)

    def _ttl_ms(self) -> int:
        return self._rng.choice((1_000, 1_000, 2_000))

    def _one_of(self, lease_ids: Sequence[int]) -> int:
        """Usually returns one of `lease_ids`, and sometimes any lease, or one that has ended."""
        if not lease_ids or self._rng.random() < 0.1:
            lease_ids = [1, *self.model.shared.leases]
        return self._rng.choice(lease_ids)

    def _contender(self, *kinds: NameKind) -> int:
        return self._one_of([each.lease.id for kind in kinds for each in self.model.named(kind, NAME).contenders])

    @property
    def _queue(self) -> Any:
        return self.model.named(NameKind.QUEUE, NAME)

    def _claim_id(self) -> int:
        return self._one_of([item.claim for item in self._queue.having("claimed")])

    def _item_number(self, state: str) -> int:
        """0: all items."""
        return self._rng.choice([0, 0, *(item.number or 0 for item in self._queue.having(state))])

    def _wait(self, side: Any, *, may_wait: bool = True) -> Wait:
        rng, goes_on = self._rng, may_wait and self._rng.random() < 0.6
        if side.waiters and rng.random() < 0.6:
            waiter = rng.choice(rng.choice((side.reservations, side.waiters)) or side.waiters)
            return Wait(waiter.lease.id, waiter.process, goes_on)
        return Wait(0, bytes((rng.randrange(3),)) * PROCESS_BYTES, goes_on)

    def _items(self) -> list[NewItem]:
        rng = self._rng
        return [
            NewItem(encoded(self._tag()).data, rng.choice((b"", b"", b"a", b"b")), rng.choice((0, 0, 0, 300)))
            for _ in range(rng.choice((1, 1, 1, 2, 3)))
        ]

    # -- commands -----------------------------------------------------------------------------------------------------

    def _enter(self, role: ContenderRole, declared: Declared) -> bytes:
        entry = Enter(role, NAME, declared, self._ttl_ms(), self._rng.random() < 0.6, self._tag())
        return leases.encode_enter(entry, limits=LIMITS)

    def _acquire(self) -> bytes:
        if self._rng.random() < 0.3:
            return self._enter(ContenderRole.LOCK, Declared({}, False))
        return self._enter(ContenderRole.PERMIT, self._declared(NameKind.SEMAPHORE))

    def _arrive(self) -> bytes:
        return self._enter(ContenderRole.PARTY, self._declared(NameKind.BARRIER))

    def _confirm(self) -> bytes:
        return leases.encode_for_lease(Opcode.STANDING_V2, self._contender(NameKind.BARRIER))

    def _withdraw(self) -> bytes:
        return leases.encode_for_lease(Opcode.WITHDRAW_V2, self._contender(NameKind.SEMAPHORE, NameKind.BARRIER))

    def _end(self) -> bytes:
        return leases.encode_for_lease(Opcode.END_LEASE, self._contender(NameKind.SEMAPHORE))

    def _renew(self) -> bytes:
        return leases.encode_renew([each for each in (1, *self.model.shared.leases) if self._rng.random() < 0.5])

    def _configure(self) -> bytes:
        kind = self._rng.choice(self._kinds)
        if changes := self._settings(kind, 0.7):
            return names.encode_configure(kind, NAME.decode(), changes)
        return names.encode_forget(kind, NAME.decode())

    def _take(self) -> bytes:
        return encode_take(NAME.decode(), self._rng.choice((1, 1, 1, 2, 3)), self._declared(NameKind.RATE_LIMITER))

    def _enqueue(self) -> bytes:
        waiter = self._wait(self._queue.producers).waiter
        items = self._items()[: 1 if waiter else None]
        command = queues.Enqueue(NAME, self._declared(NameKind.QUEUE), items, waiter, self._rng.random() < 0.03)
        return queues.encode_enqueue(command, limits=LIMITS)

    def _await_capacity(self) -> bytes:
        wait = self._wait(self._queue.producers)
        return queues.encode_await_capacity(queues.AwaitCapacity(NAME, self._declared(NameKind.QUEUE), wait))

    def _claim(self) -> bytes:
        least, most = self._rng.choice(((1, 1), (1, 1), (1, 1), (1, 3), (2, 2)))
        ack = self._claim_id() if self._rng.random() < 0.15 else 0
        wait, declared = self._wait(self._queue.consumers, may_wait=least == 1), self._declared(NameKind.QUEUE)
        if self._rng.random() < 0.05 and (claimed := self._queue.having("claimed")):
            wait = wait._replace(waiter=claimed[0].claim)
        command = queues.ClaimItems(NAME, declared, self._ttl_ms(), least, most, ack, self._tag(), wait)
        return queues.encode_claim(command, limits=LIMITS)

    def _release(self) -> bytes:
        rng = self._rng
        how = Release(rng.random() < 0.7, rng.choice((0, None, None, 200)), self._tag(), self._item_number("claimed"))
        return queues.encode_release(self._claim_id(), how)

    def _acknowledge(self) -> bytes:
        return leases.encode_for_lease(Opcode.ACKNOWLEDGE, self._claim_id())

    def _purge(self) -> bytes:
        purge = queues.Purge(NAME, self._rng.choice((PurgeMode.RETRY_DEAD, PurgeMode.RETRY_DEAD, *PurgeMode)))
        if purge.mode <= PurgeMode.DROP_DEAD and (number := self._item_number("dead")):
            purge = purge._replace(first=number, last=number)
        return queues.encode_purge(purge)

    def _transact(self) -> bytes:
        rng = self._rng
        read, written, counter = (f"{PREFIX}{key}" for key in rng.sample("abc", 3))
        commit = commands.encode_commit(
            [(rng.choice((ConditionKind.VALUE_IS, *[ConditionKind.VALUE_IS_NOT] * 3)), read, encoded(1))],
            {written: rng.choice((None, encoded(1), encoded(2)))},
            {},
            leases={written: self._contender(NameKind.SEMAPHORE) if rng.random() < 0.3 else 0},
            ttls_ms={written: rng.choice((0, 100, 700))},
            limits=LIMITS,
        )
        adds = [commands.encode_add(counter, 1, limits=LIMITS)] * rng.randrange(2)
        transact = transactions.Transact(commit, adds)
        if NameKind.QUEUE in self._kinds:
            enqueue = queues.encode_enqueue(queues.Enqueue(NAME, Declared({}, False), self._items()), limits=LIMITS)
            transact = transact._replace(acks=[self._acknowledge()] * rng.randrange(2), enqueues=[enqueue])
            dequeue = queues.encode_dequeue(queues.Dequeue(NAME, rng.choice((b"a", b"b"))))
            transact = transact._replace(dequeues=[dequeue] * rng.randrange(2))
        command = transactions.encode_transact(transact, limits=LIMITS)
        fence = rng.choice((self._contender(NameKind.SEMAPHORE), self._claim_id()))
        if (draw := rng.random()) > 0.8:
            return bytes((commands.Opcode.OVERDRAW,)) + command
        if draw < 0.15:
            return leases.encode_fenced_many((fence, self._contender(NameKind.SEMAPHORE)), command, limits=LIMITS)
        return leases.encode_fenced(fence, command) if draw < 0.3 else command


class CancelledGets(RandomCommands):
    """Also puts claimed items back: soon or long after their acknowledgement, and again once they have returned."""

    _taken: tuple[int, Sequence[queues.Item]] = 0, ()

    def draw(self) -> bytes:
        claim_id, items = self._taken
        if not items or self._rng.random() < 0.1:
            claim_id = self._claim_id()
            claimed = [x for x in self._queue.having("claimed") if x.claim == claim_id]
            self._taken = claim_id, [queues.Item(x.number, x.tries - 1, x.key, b"", x.value) for x in claimed]
            if claimed:
                return leases.encode_for_lease(Opcode.ACKNOWLEDGE, claim_id)
        elif self._rng.random() < 0.2:
            return queues.encode_put_back(NAME, claim_id, items)
        return super().draw()
