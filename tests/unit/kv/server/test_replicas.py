"""A replica restored from a snapshot behaves exactly like one that applied the whole log.

Two `KVMachine`s get the same random commands, some of them corrupted, and one is restored before every entry. The work
budgets per entry are made small, so that most snapshots contain unfinished work.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import HistoryGone, OperationRejected
from raft_actors.kv.protocol import commands, leases, names, queues, results, transactions
from raft_actors.kv.protocol.commands import ConditionKind, Opcode
from raft_actors.kv.protocol.encoded import Encoded, pack, pack_many, unpack_many
from raft_actors.kv.protocol.leases import ContenderRole, Enter
from raft_actors.kv.protocol.names import Declared, NameKind
from raft_actors.kv.protocol.queues import NewItem, PurgeMode
from raft_actors.kv.protocol.rate_limits import encode_take
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.server.wait_queues import SemaphoreTable
from tests.support.kv.queues import QueueStore
from tests.support.kv.store import GENEROUS, Store, to_encoded

pytestmark = pytest.mark.cpu_only

BUDGETS = {
    "leases.LEASE_KEYS_MAX": 11,
    "machine.LEASE_KEYS_MAX": 2,
    "machine.DUE_WORK_MAX": 12,
    "leases.LEASES_MAX": 16,
    "keyspace.STEP_WORK_MAX": 2,
    "queues.PURGED_MAX": 2,
    "queues.RESERVATIONS_MAX": 2,
    "rate_limits.FORGOTTEN_MAX": 1,
    "wait_queues.ADMITTED_PER_ENTRY": 1,
}
SETTINGS: dict[NameKind, dict[str, list[Any]]] = {
    NameKind.SEMAPHORE: {"permits": [1, 3, 5]},
    NameKind.BARRIER: {"parties": [1, 2, 3]},
    NameKind.QUEUE: {"maxsize": [0, 1, 4], "tries": [1, 3], "backoff_s": [(0, 0), (0.5, 2)]},
    NameKind.RATE_LIMITER: {"per_s": [0.5, 2, 2.0], "burst": [1, 3]},
}
ODD_FIELDS: tuple[Any, ...] = (None, True, -1, 0, 2**63 - 1, 2**64 - 1, 0.5, "text", b"", b"\xff", b"\xfe", [], {})
COMMON = (Opcode.ENTER, Opcode.ENQUEUE, Opcode.CLAIM, Opcode.PUT, Opcode.AWAIT_CAPACITY, Opcode.RELEASE)
OPCODES = (*Opcode, *COMMON * 3)


class Traffic:
    """Makes requests that mostly name keys and leases of the machine."""

    def __init__(self, seed: int, machine: KVMachine) -> None:
        self._rng = random.Random(seed)
        self._machine = machine
        self.pick = self._rng.choice

    def request(self) -> bytes:
        request = self._well_formed(self.pick(OPCODES))
        return self._damaged(request) if self._rng.random() < 0.1 else request

    def _damaged(self, request: bytes) -> bytes:
        at = self._rng.randrange(len(request))
        if self._flag():
            return request[:at] + self._rng.randbytes(self.pick((0, 1))) + self.pick((request[at + 1 :], b""))
        try:
            fields = unpack_many(request[1:]) or [None]
        except ValueError:  # a fixed header, and mostly a key at the end
            return request[:-2] + self._stored_key()
        fields[at % len(fields)] = self.pick((*ODD_FIELDS, self._stored_key()))
        return request[:1] + pack_many(fields)

    def _well_formed(self, opcode: Opcode) -> bytes:
        pick, key, name, lease_id, limits = self.pick, self._key(), self.pick("mn"), self._lease_id(), GENEROUS
        kind, ttl_ms, owner = pick(list(NameKind)), pick((5_000, 20_000)), pick((0, lease_id))
        wait = queues.Wait(pick((0, 0, lease_id)), bytes((pick((1, 2)),)) * 8, pick((True, True, False)))
        values = {self._key(): self._value() for _ in range(3)}
        match opcode:
            case Opcode.APPEND | Opcode.ADD | Opcode.TAKE | Opcode.CONFIGURE:
                return bytes((opcode,)) + self._well_formed(Opcode[f"{opcode.name}_V2"])[1:]
            case Opcode.PUT:
                return commands.encode_put(key, self._value(), lease_id=owner, limits=limits)
            case Opcode.APPEND_V2:
                return commands.encode_append(key, self._value(), lease_id=owner, limits=limits)
            case Opcode.DELETE:
                return commands.encode_delete(key, if_version=pick((None, 1)), limits=limits)
            case Opcode.PUT_MANY:
                return commands.encode_put_many(values, lease_id=owner, limits=limits)
            case Opcode.SKIP:
                return commands.encode_skip(1, from_a_state=self._rng.random() < 0.3, pause_ms=pick((0, 3_000)))
            case Opcode.CLOCK:
                wall_ms = self._machine.now_ms + pick((0, 500, 5_000))
                return commands.encode_clock(commands.ClockReading(pick((0, 1, 2)), wall_ms, wall_ms))
            case Opcode.COMMIT:
                conditions = [(ConditionKind.VERSION_AT_LEAST, key, pick((0, 0, 1)))]
                then, ttls_ms = {**values, self._key(): None}, {key: pick((0, 700))}
                owners = dict.fromkeys(values, owner)
                return commands.encode_commit(conditions, then, {}, leases=owners, ttls_ms=ttls_ms, limits=limits)
            case Opcode.TRANSACT:
                kinds = pick((Opcode.ADD, Opcode.ADD_V2)), Opcode.ACKNOWLEDGE, Opcode.ENQUEUE, Opcode.DEQUEUE
                further = ([self._well_formed(each) for _ in range(pick((0, 0, 1, 2)))] for each in kinds)
                transact = transactions.Transact(self._well_formed(Opcode.COMMIT), *further)
                return transactions.encode_transact(transact, limits=limits)
            case Opcode.OVERDRAW:
                return bytes((opcode,)) + self._well_formed(pick((Opcode.COMMIT, Opcode.TRANSACT)))
            case Opcode.READ_AT:
                read = self._well_formed(pick((Opcode.SCAN, Opcode.GET_MANY)))
                return transactions.encode_read_at(
                    transactions.PointQuery(None, read, self._well_formed(Opcode.COMMIT))
                )
            case Opcode.ADD_V2:  # of any stored key, as a faulty client could
                return commands.encode_add("k", 1, limits=limits)[:-1] + pick((key.encode(), self._stored_key()))
            case Opcode.EXPIRING:
                wrapped = self._well_formed(pick((Opcode.PUT, Opcode.PUT_MANY)))
                return commands.encode_expiring(pick((1, 900, 9_000)), wrapped)
            case Opcode.DELETE_PREFIX:
                return commands.encode_delete_prefix(key[0], limits=limits)
            case Opcode.COUNT:
                return commands.encode_count(key[0], limits=limits)
            case Opcode.MEASURE:
                return commands.encode_measure([key[0], key], pick((None, key)), limits=limits)
            case Opcode.EXPIRIES:
                return commands.encode_expiries(key[0], pick((None, key)), limits=limits)
            case Opcode.SCAN_MANY:
                return commands.encode_scan_many([(key[0], *values), (key,)], limits=limits)
            case Opcode.QUOTA:
                return commands.encode_quota(pick((1, self._machine.size_bytes + 500, 10**6, 10**6)))
            case Opcode.GET:
                return commands.encode_get(key, limits=limits)
            case Opcode.GET_MANY:
                return commands.encode_get_many(values, limits=limits)
            case Opcode.SCAN:
                return commands.encode_scan(pick(("", key[0])), limits=limits)
            case Opcode.GRANT:
                return leases.encode_grant(ttl_ms, b"me", limits=limits)
            case Opcode.RENEW:
                return leases.encode_renew((lease_id, self._lease_id()))
            case Opcode.END_LEASE | Opcode.WITHDRAW | Opcode.STANDING | Opcode.ACKNOWLEDGE:
                return leases.encode_for_lease(opcode, lease_id)
            case Opcode.WITHDRAW_V2 | Opcode.STANDING_V2:
                return leases.encode_for_lease(opcode, lease_id)
            case Opcode.ENTER:
                role = pick((*ContenderRole, ContenderRole.PERMIT))
                declared = self._declared(NameKind.BARRIER if role is ContenderRole.PARTY else NameKind.SEMAPHORE)
                entry = Enter(role, name.encode(), declared, ttl_ms, wait.goes_on, b"me")
                return leases.encode_enter(entry, limits=limits)
            case Opcode.CONTENDERS:
                return leases.encode_contenders_query(pick(("", name)))
            case Opcode.FENCED:
                return leases.encode_fenced(lease_id, self._well_formed(pick(OPCODES)))
            case Opcode.FENCED_MANY:
                lease_ids = (lease_id, pick((lease_id, self._lease_id())))
                return leases.encode_fenced_many(lease_ids, self._well_formed(pick(OPCODES)), limits=limits)
            case Opcode.ENQUEUE:
                items = [self._item() for _ in range(pick((0, 1, 1, 3)))]
                enqueue = queues.Enqueue(name.encode(), self._declared(), items, wait.waiter, self._rng.random() < 0.1)
                return queues.encode_enqueue(enqueue, limits=limits)
            case Opcode.PUT_BACK:
                number = self._machine.write_count + 1 - self._rng.randrange(20)
                item = queues.Item(number, 0, pick((b"", b"k")), b"", b"\x01x")
                return queues.encode_put_back(name.encode(), lease_id, [item] * pick((1, 2)))
            case Opcode.DEQUEUE:
                return queues.encode_dequeue(queues.Dequeue(name.encode(), pick((b"k", b"l"))))
            case Opcode.CLAIM:
                most, ack = pick((1, 3)), pick((0, 0, self._lease_id()))
                claim = queues.ClaimItems(name.encode(), self._declared(), ttl_ms, 1, most, ack, b"me", wait)
                return queues.encode_claim(claim, limits=limits)
            case Opcode.AWAIT_CAPACITY:
                return queues.encode_await_capacity(queues.AwaitCapacity(name.encode(), self._declared(), wait))
            case Opcode.RELEASE:
                return queues.encode_release(lease_id, queues.Release(self._flag(), pick((None, 0, 800)), b"boom"))
            case Opcode.PURGE:
                return queues.encode_purge(queues.Purge(name.encode(), pick(list(PurgeMode))))
            case Opcode.QUEUE:
                return queues.encode_queue_query(name.encode())
            case Opcode.CLAIMED:
                return queues.encode_claimed_query(lease_id, 0)
            case Opcode.DEAD_LETTERS:
                return queues.encode_dead_query(name.encode(), 0, 10)
            case Opcode.PEEK:
                return queues.encode_peek(name.encode(), 0, 10)
            case Opcode.TAKE_V2:
                return encode_take(name, pick((1, 2)), self._declared(NameKind.RATE_LIMITER))
            case Opcode.CONFIGURE_V2:
                return names.encode_configure(kind, name, self._declared(kind).settings)
            case Opcode.FORGET:
                return names.encode_forget(kind, name)
            case Opcode.NAMES:
                return names.encode_names_query(kind, "", "", 10)

    def _flag(self) -> bool:
        return self._rng.random() < 0.5

    def _key(self) -> str:
        return self.pick("ab") + self.pick("0123456")

    def _stored_key(self) -> bytes:
        return self.pick([b"a0", *self._machine._keys.order])

    def _value(self) -> Encoded:
        return to_encoded(self.pick((1, 2, "x", "y" * 50)))

    def _lease_id(self) -> int:
        return self.pick([1, *self._machine._leases])

    def _item(self) -> NewItem:
        key, delay_ms, error = self.pick((b"", b"", b"k", b"l")), self.pick((0, 0, 600)), self.pick((*[None] * 7, b""))
        return NewItem(self._value().data, key, delay_ms, self.pick((0, 0, 255)), error)

    def _declared(self, kind: NameKind = NameKind.QUEUE) -> Declared:
        settings = {name: self.pick(values) for name, values in SETTINGS[kind].items() if self._rng.random() < 0.7}
        return Declared(settings, self._rng.random() < 0.1)


def snapshot_of(machine: KVMachine) -> bytes:
    return b"".join(machine.snapshot())


def is_rejection(result: bytes) -> bool:
    try:
        results.fields_of(result)
    except OperationRejected:
        return True
    except ValueError:  # a result of another form
        pass
    return False


@pytest.fixture(autouse=True)
def _small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, budget in BUDGETS.items():
        monkeypatch.setattr(f"raft_actors.kv.server.{name}", budget)
    monkeypatch.setattr(SemaphoreTable._admit, "__defaults__", (1, 0))  # `ADMITTED_PER_COMMAND`


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_a_restored_replica_continues_like_one_that_applied_the_log(seed: int) -> None:
    steady, restored, stamp_ms = KVMachine(Limits()), KVMachine(Limits()), 0
    traffic = Traffic(seed, steady)
    for index in range(1, 200):
        restored.restore(map(memoryview, steady.snapshot()))
        assert (restored.next_due_ms, restored.size_bytes) == (steady.next_due_ms, steady.size_bytes)
        assert restored.gauges() == steady.gauges()
        stamp_ms += traffic.pick((0, 1, 100, 100, 500, 1_000, 3_000))
        for machine in (steady, restored):
            machine.begin_entry(index, stamp_ms)
        for _ in range(traffic.pick((0, 2, 8))):
            request, before = traffic.request(), snapshot_of(steady)
            assert restored.query(request) == steady.query(request), request
            result = steady.apply(index, request)
            assert restored.apply(index, request) == result, request
            assert not is_rejection(result) or snapshot_of(steady) == before, request
        assert snapshot_of(restored) == snapshot_of(steady)

    for index in range(200, 400):  # everything that is due gets done
        if (due_ms := steady.next_due_ms) is not None:
            steady.begin_entry(index, stamp_ms := max(stamp_ms, due_ms))
    assert (steady.next_due_ms, len(steady._leases)) == (None, 0)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_a_read_point_gives_the_same_data_until_its_history_is_dropped(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft_actors.kv.server.past.BYTES_MAX", 20_000)
    machine, compared_count = KVMachine(Limits()), 0
    traffic, pages = Traffic(seed, machine), dict[int, bytes]()
    scan, compare = commands.encode_scan(limits=GENEROUS), commands.encode_commit([], {}, {}, limits=GENEROUS)

    def read(point: int | None) -> transactions.PointRead[bytes]:
        query = transactions.encode_read_at(transactions.PointQuery(point, scan, compare))
        return transactions.decode_point_read(machine.query(query))

    for index in range(1, 1_000):
        machine.begin_entry(index, index * 100)
        machine.apply(index, traffic.request())
        pages[read(None).point] = machine.query(scan)
        for point in (min(pages), traffic.pick(list(pages))):
            try:
                assert read(point).found == pages[point]
                compared_count += 1
            except HistoryGone:
                pages = {later: page for later, page in pages.items() if later > point}
    assert compared_count > 1_000


def test_waiters_that_leave_before_they_are_admitted_leave_nothing_due() -> None:
    store, restored = Store(), KVMachine(Limits())
    entry = Enter(ContenderRole.PERMIT, b"m", Declared({"permits": 1}, False), 5_000, True, b"")
    for _ in range(3):
        store.apply(leases.encode_enter(entry, limits=GENEROUS))
    store.apply(names.encode_configure(NameKind.SEMAPHORE, "m", {"permits": 3}))
    assert store.machine.next_due_ms == 0
    store.end(max(store.machine._leases))
    restored.restore(map(memoryview, store.snapshot()))
    assert store.machine.next_due_ms == restored.next_due_ms == 5_150


def test_no_request_can_reach_an_internal_key() -> None:
    store = QueueStore()
    store.enqueue(1)
    key = max(store.machine._keys.order)
    assert is_rejection(store.apply(commands.encode_add("k", 1, limits=GENEROUS)[:-1] + key))
    assert is_rejection(store.machine.query(bytes((Opcode.GET,)) + key))
    assert is_rejection(store.machine.query(bytes((Opcode.SCAN,)) + pack(key[:1], None, 1)))
