"""The reference model of a store, which predicts the result of each command and the state after it.

The store may reject a command, or grant a lease, only if the model does. The model changes nothing when it rejects, so
comparing the states shows that the store does not either. Plain writes are left to the linearizability checker.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import CLAIM_LOST, LEASE_ENDED, NOT_HELD, ONE_NOT_HELD, OperationRejected, Rejection
from raft_actors.kv.protocol import commands, leases, names, queues, results, transactions
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.leases import ContenderRole
from raft_actors.kv.protocol.names import NameKind
from raft_actors.kv.protocol.queues import EXPIRED, REVOKED, UNTRIED, Release
from raft_actors.kv.protocol.rate_limits import decode_take
from tests.support.model.base import Rejected, Shared, reject_if
from tests.support.model.keys import Keys
from tests.support.model.limiter import Limiter
from tests.support.model.queue import Grant, Queue
from tests.support.model.wait_queues import Barrier, Position, Semaphore, WaitQueue

PREFIX: Final = "modelled/"
"""The prefix of the keys that the model tracks."""
KINDS: Final = {
    NameKind.SEMAPHORE: Semaphore,
    NameKind.BARRIER: Barrier,
    NameKind.QUEUE: Queue,
    NameKind.RATE_LIMITER: Limiter,
}
CASES: Final = (
    *("permit granted", "try rejected", "withdrawn", "withdrawal found a grant", "permits lowered below the holders"),
    *("barrier passed", "tokens taken", "rate changed while refilling", "lease expired", "restore under holders"),
    *(
        "reservation given",
        "reservation was late",
        "items were reserved",
        "no item",
        "no room",
        "duplicate key skipped",
    ),
    *(
        "batch claimed",
        "item acknowledged",
        "try failed",
        "item returned untried",
        "dead letter",
        "dead letter retried",
    ),
    *("transaction in conflict", "transaction with a queue", "key expired"),
    *(f"rejected: {rejection}" for rejection in ("Full", "ClaimLost", "LeaseEnded", "NotHeld", "GrantsPaused")),
    *(f"rejected: {rejection}" for rejection in ("RateExceeded", "BurstExceeded", "SettingsDiffer", "SettingMissing")),
    "rejected: OneNotHeld",
)
"""The cases that random commands must reach. Without them, agreement with the model would show little."""


class Disagreement(AssertionError):
    """The store has done what the model does not allow."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule, self.text = rule, text


class Model:
    def __init__(self) -> None:
        self.shared = Shared()
        self.keys = Keys(self.shared)
        self._named: dict[tuple[NameKind, bytes], Any] = {}

    def named(self, kind: NameKind, name: bytes) -> Any:
        if (kind, name) not in self._named:
            self._named[kind, name] = KINDS[kind](self.shared)
        return self._named[kind, name]

    def all_of[T](self, kind: type[T]) -> list[T]:
        return [each for each in self._named.values() if isinstance(each, kind)]

    def begin_entry(self, stamp_ms: int) -> None:
        """Leases expire first, then delays and reservations."""
        elapsed_ms, self.shared.now_ms = stamp_ms - self.shared.now_ms, stamp_ms
        for lease in list(self.shared.leases.values()):
            if lease.deadline_ms <= stamp_ms:
                self.shared.record("lease expired", lease.holder)
                self._end(lease.id, EXPIRED)
        self._settle()
        for queue in self.all_of(Queue):
            queue.advance()
        for limiter in self.all_of(Limiter):
            limiter.advance(elapsed_ms)
        self._settle()

    def _settle(self) -> None:
        for each in (self.keys, *self.all_of(WaitQueue), *self.all_of(Queue)):
            each.settle()

    # -- judging ------------------------------------------------------------------------------------------------------

    def judge(self, command: bytes, result: bytes) -> None:
        """Applies the command that the store has applied with this result. Raises `Disagreement`."""
        command = command.removeprefix(bytes((Opcode.OVERDRAW,)))  # the model counts no bytes, so it has no quota
        opcode = Opcode(command[0])
        if opcode is Opcode.FENCED:
            opcode = Opcode(leases.decode_fenced(command)[1][0])
        elif opcode is Opcode.FENCED_MANY:
            opcode = Opcode(leases.decode_fenced_many(command)[1][0])
        if opcode not in _DECODERS:
            return
        actual: Any
        try:
            self.shared.next_id, actual = _DECODERS[opcode](result)
        except OperationRejected:
            self.shared.next_id, actual = 0, results.REJECTION_CODES[result[0]]
        try:
            expected = self._apply(command)
            agrees = actual == expected
        except Rejected as rejected:
            expected, agrees = rejected.causes, actual in rejected.causes
        if not agrees:
            is_rejection = actual is None or isinstance(actual, Rejection)
            raise Disagreement(
                "a rejection has a cause" if is_rejection else "a grant has its right",
                f"{opcode.name} {command!r:.300} at {self.shared.now_ms} ms gave {actual}, the model {expected}",
            )
        if isinstance(actual, Rejection):
            self.shared.record(f"rejected: {actual.code}")
        self._settle()

    def compare(self, query: Callable[[bytes], bytes]) -> None:
        """Compares the store's state with the model's, and learns the numbers of items. Raises `Disagreement`."""
        contenders = results.decode_contenders(query(leases.encode_contenders_query("")))
        _require_equal(
            "the holders and waiters",
            {each.lease_id: each.holds for each in contenders if each.name and self._is_contender(each.lease_id)},
            {each.lease.id: each.holds for named in self.all_of(WaitQueue) for each in named.contenders},
        )
        _require_equal("the leases", {each.lease_id for each in contenders} - set(self.shared.leases), set())
        page = results.decode_page(query(commands.encode_scan(PREFIX, limits=Limits())))
        _require_equal(
            "the keys",
            {key.encode(): found.value.data for key, found in page.items.items()},
            {key: stored.value for key, stored in self.keys.stored.items()},
        )
        for (kind, name), named in self._named.items():
            if kind is NameKind.QUEUE:
                _compare_queue(queues.decode_queue(query(queues.encode_queue_query(name))), named)
            listed = names.decode_names(kind, query(names.encode_names_query(kind, name.decode(), "", 1)))
            stored = next((each.settings for each in listed if each.name.encode() == name), {})
            _require_equal(f"the settings of {name!r}", stored, named.settings)

    def _is_contender(self, lease_id: int) -> bool:
        return any(each.lease.id == lease_id for named in self.all_of(WaitQueue) for each in named.contenders)

    # -- commands -----------------------------------------------------------------------------------------------------

    def _apply(self, command: bytes) -> Any:
        match command[0]:
            case Opcode.FENCED:
                lease_id, wrapped = leases.decode_fenced(command)
                reject_if({NOT_HELD: not self.holds(lease_id)})
                return self._apply(wrapped)
            case Opcode.FENCED_MANY:
                lease_ids, wrapped = leases.decode_fenced_many(command)
                reject_if({ONE_NOT_HELD: not all(map(self.holds, lease_ids))})
                return self._apply(wrapped)
            case Opcode.ENTER:
                entry = leases.decode_enter(command)
                kind = NameKind.BARRIER if entry.role is ContenderRole.PARTY else NameKind.SEMAPHORE
                return self.named(kind, entry.name).enter(entry)
            case Opcode.STANDING_V2 | Opcode.WITHDRAW_V2:
                return self._ask(leases.decode_for_lease(command), withdraws=command[0] == Opcode.WITHDRAW_V2)
            case Opcode.RENEW:
                return [lease_id for lease_id in leases.decode_renew(command) if not self._renew(lease_id)]
            case Opcode.END_LEASE:
                return self._end(leases.decode_for_lease(command), REVOKED)
            case Opcode.RELEASE:
                return self._end(*queues.decode_release(command))
            case Opcode.TAKE_V2:
                name, count, declared = decode_take(command)
                return self.named(NameKind.RATE_LIMITER, name).take(count, declared)
            case Opcode.CONFIGURE_V2:
                kind, name, changes = names.decode_configure(command)
                return self.named(kind, name).configure(changes)
            case Opcode.FORGET:
                return self.named(*names.decode_forget(command)).forget()
            case Opcode.SKIP:
                return self._skip(*commands.decode_skip(command)[1:])
            case Opcode.TRANSACT:
                return self._transact(transactions.decode_transact(command))
            case _:
                return self._apply_to_queue(command)

    def _apply_to_queue(self, command: bytes) -> Any:
        match command[0]:
            case Opcode.ENQUEUE:
                enqueue = queues.decode_enqueue(command)
                return self.named(NameKind.QUEUE, enqueue.name).enqueue(enqueue)
            case Opcode.PUT_BACK:
                name, claim_id, items = queues.decode_put_back(command)
                self._end(claim_id, UNTRIED)
                self._settle()
                return self.named(NameKind.QUEUE, name).put_back(items)
            case Opcode.AWAIT_CAPACITY:
                asked = queues.decode_await_capacity(command)
                return self.named(NameKind.QUEUE, asked.name).await_capacity(asked)
            case Opcode.PURGE:
                purge = queues.decode_purge(command)
                return self.named(NameKind.QUEUE, purge.name).purge(purge)
            case Opcode.CLAIM:
                claim = queues.decode_claim(command)
                queue = self.named(NameKind.QUEUE, claim.name)
                reject_if({CLAIM_LOST: claim.ack and not self._is_claim(claim.ack), **queue.rejections_of(claim)})
                self._acknowledge(claim.ack)
                if self._is_claim(claim.wait.waiter):  # it has reached its caller too late
                    self._end(claim.wait.waiter, UNTRIED)
                    self._settle()
                return queue.claim(claim)
            case _:
                lease_id = leases.decode_for_lease(command)
                reject_if({CLAIM_LOST: not self._is_claim(lease_id)})
                return self._acknowledge(lease_id)

    def holds(self, lease_id: int) -> bool:
        """Whether the lease holds a permit or claims items."""
        contenders = (semaphore.find(lease_id) for semaphore in self.all_of(Semaphore))
        return self._is_claim(lease_id) or any(each is not None and each.holds for each in contenders)

    def _is_claim(self, lease_id: int) -> bool:
        return any(queue.claimed_by(lease_id) for queue in self.all_of(Queue))

    def _ask(self, lease_id: int, *, withdraws: bool) -> Position:
        for named in self.all_of(WaitQueue):
            if (contender := named.find(lease_id)) is not None:
                return named.withdraw(contender) if withdraws else named.confirm(contender)
        raise Rejected([LEASE_ENDED])

    def _renew(self, lease_id: int) -> bool:
        if (lease := self.shared.leases.get(lease_id)) is not None:
            lease.renewed_ms = self.shared.now_ms
        return lease is not None

    def _end(self, lease_id: int, how: Release) -> bool:
        for queue in self.all_of(Queue):
            queue.release(lease_id, how)
        return self.shared.end(lease_id)

    def _acknowledge(self, lease_id: int) -> None:
        for queue in self.all_of(Queue):
            queue.acknowledge(lease_id)
        self.shared.end(lease_id)

    def _skip(self, leap: int, pause_ms: int) -> None:
        if leap:
            if any(map(self.holds, self.shared.leases)):
                self.shared.record("restore under holders")
            for lease_id in list(self.shared.leases):
                self._end(lease_id, UNTRIED)
            self.shared.paused_until_ms = self.shared.now_ms + pause_ms

    def _transact(self, transact: transactions.Transact) -> int | str:
        """Returns the first condition that does not hold, or "held"."""
        conditions, changes, _ = commands.decode_commit(transact.commit)
        if (failed := self.keys.first_failed(conditions)) is not None:
            self.shared.record("transaction in conflict")
            return failed
        acks, enqueues = list(map(leases.decode_for_lease, transact.acks)), transactions.decode_enqueues(transact)
        causes: dict[Rejection[OperationRejected], bool] = {
            LEASE_ENDED: any(each and each not in self.shared.leases for _, _, each, _ in changes),
            CLAIM_LOST: not all(map(self._is_claim, acks)),
        }
        dequeues = list(map(queues.decode_dequeue, transact.dequeues))
        assert len(enqueues) <= 1, "the model checks one enqueue in a transaction"
        for enqueue in enqueues:
            queue = self.named(NameKind.QUEUE, enqueue.name)
            done = [each for each in queue.unfinished if (enqueue.name, each.key) in dequeues]
            done += [item for lease_id in acks for item in queue.claimed_by(lease_id) if item not in done]
            try:
                queue.new_items(enqueue, done)
            except Rejected as rejected:
                causes |= dict.fromkeys(rejected.causes, True)
        reject_if(causes)
        for lease_id in acks:
            self._acknowledge(lease_id)
        for name, key in dequeues:
            self.named(NameKind.QUEUE, name).dequeue(key)
        for enqueue in enqueues:
            self.named(NameKind.QUEUE, enqueue.name).enqueue(enqueue)
        for change in changes:
            self.keys.change(change)
        for add in transact.adds:
            self.keys.add(*commands.decode_add(add))
        self.shared.record("transaction with a queue" if acks or enqueues else "transaction committed")
        return "held"


def _require_equal(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise Disagreement("the state is the model's", f"{what} are {actual}, in the model {expected}")


def _compare_queue(state: queues.QueueState, queue: Queue) -> None:
    shown = sorted(state.items, key=lambda item: item.number)
    _require_equal(
        "the items",
        [(item.value and item.value.data, item.state, item.tries) for item in shown],
        [(item.value, item.state, item.tries) for item in queue.items],
    )
    _require_equal("the waiters", (state.consumers, state.producers), (len(queue.consumers), len(queue.producers)))
    for item, real in zip(queue.items, shown, strict=True):
        item.number = real.number


# -- results, in the model's terms ------------------------------------------------------------------------------------


def _position(result: bytes) -> tuple[int, Position | None]:
    position = results.decode_entered(result)
    return (0, None) if position is None else (position.lease_id, Position(position.before_count, position.holds))


def _grant(result: bytes) -> tuple[int, Grant | None]:
    if (granted := queues.decode_granted(result)) is None:
        return 0, None
    return granted.lease_id, Grant([(item.value, item.tries) for item in granted.items], granted.has_reservation)


def _accepted(result: bytes) -> tuple[int, None]:
    if result[0] != results.OK:
        raise results.rejection_in(result)
    return 0, None


def _transacted(result: bytes) -> tuple[int, int | str]:
    failed = results.decode_committed(results.fields_of(result)[0], (), ()).failed
    return 0, "held" if failed is None else failed


_DECODERS: Final[dict[Opcode, Callable[[bytes], tuple[int, Any]]]] = {
    **dict.fromkeys((Opcode.ENTER, Opcode.STANDING_V2, Opcode.WITHDRAW_V2), _position),
    **dict.fromkeys((Opcode.CLAIM, Opcode.AWAIT_CAPACITY), _grant),
    **dict.fromkeys((Opcode.ACKNOWLEDGE, Opcode.CONFIGURE_V2, Opcode.FORGET, Opcode.SKIP), _accepted),
    **dict.fromkeys((Opcode.END_LEASE, Opcode.RELEASE), lambda result: (0, results.decode_removed(result))),
    **dict.fromkeys(
        (Opcode.ENQUEUE, Opcode.PUT_BACK, Opcode.TAKE_V2), lambda result: (0, results.decode_number(result))
    ),
    Opcode.RENEW: lambda result: (0, results.decode_ended(result)),
    Opcode.PURGE: lambda result: (0, queues.decode_purged(result).handled),
    Opcode.TRANSACT: _transacted,
}
"""For each command that the model knows: the id of the lease that its result names, and the rest of that result."""
