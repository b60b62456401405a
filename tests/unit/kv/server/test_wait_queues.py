"""Locks, semaphores and barriers in the state machine: who is admitted, and when.

`Store` applies commands directly to one `KVMachine`, without Raft or a client.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.kv.errors import GrantsPaused, LeaseEnded
from raft_actors.kv.protocol.commands import PAUSE_MS, Opcode, encode_skip
from raft_actors.kv.protocol.leases import ContenderRole, Enter, admission_name, encode_enter, encode_for_lease
from raft_actors.kv.protocol.names import NameKind, encode_configure, encode_forget
from raft_actors.kv.protocol.results import decode_contenders, decode_entered, decode_position
from raft_actors.kv.protocol.watch import WAIT_QUEUE
from raft_actors.kv.server import wait_queues
from tests.support.kv.store import GENEROUS, Store
from tests.support.kv.waiters import entry

pytestmark = pytest.mark.cpu_only

DAY_MS = 86_400_000


def enter(store: Store, wanted: Enter) -> Any:
    return decode_entered(store.apply(encode_enter(wanted, limits=GENEROUS)))


def holders(store: Store) -> list[int]:
    return [each.lease_id for each in decode_contenders(store.machine.query(bytes((Opcode.CONTENDERS,)))) if each.holds]


class Replicas(Store):
    """Also applies everything to a second machine, which is restored from its own snapshot before each entry."""

    def __init__(self) -> None:
        super().__init__()
        self.twin = Store()
        self.now_ms = 0

    def apply(self, command: bytes) -> bytes:
        self.pass_time(self.now_ms)
        result = super().apply(command)
        assert (self.twin.apply(command), self.twin.snapshot()) == (result, self.snapshot())
        return result

    def pass_time(self, stamp_ms: int) -> None:
        self.now_ms = stamp_ms
        self.twin.machine.restore(map(memoryview, self.twin.snapshot()))
        self.twin.pass_time(stamp_ms)
        super().pass_time(stamp_ms)


@dataclass
class Model:
    """A reference model of one semaphore. `holding` and `waiting` map each lease to whether it wants all permits."""

    permits: int = 1
    is_paused: bool = False
    holding: dict[int, bool] = field(default_factory=dict)
    waiting: dict[int, bool] = field(default_factory=dict)

    def has_space(self, is_lock: bool) -> bool:
        shares = len(self.holding) < self.permits and not is_lock and not any(self.holding.values())
        return not self.is_paused and (not self.holding or shares)

    def admit(self) -> None:
        for lease, is_lock in list(self.waiting.items()):
            if not self.has_space(is_lock):
                return
            self.holding[lease] = self.waiting.pop(lease)


STEPS = ["lock", "permit", "permit", "end", "withdraw", "configure", "forget", "restore", "time"]


@pytest.mark.long
@settings(max_examples=150, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 4)), min_size=10, max_size=30))
def test_a_semaphore_against_a_plain_model(steps: list[tuple[str, int]]) -> None:
    store, model = Replicas(), Model()
    for step, number in steps:
        waited, count_before = set(model.waiting), store.machine.watched().write_count
        present = [*model.holding, *model.waiting]
        lease = present[number % len(present)] if present else 0
        if step in ("lock", "permit"):
            is_lock, waits = step == "lock", number > 1
            wanted = entry("x", DAY_MS, waits=waits)._replace(
                role=ContenderRole.LOCK if is_lock else ContenderRole.PERMIT
            )
            if waits or (model.has_space(is_lock) and not model.waiting):
                model.waiting[enter(store, wanted).lease_id] = is_lock
            else:
                before = store.snapshot()
                with pytest.raises(GrantsPaused) if model.is_paused else contextlib.nullcontext():
                    assert enter(store, wanted) is None
                assert store.snapshot() == before
        elif step == "end" and lease:
            assert store.end(lease)
            del (model.holding if lease in model.holding else model.waiting)[lease]
        elif step == "withdraw" and lease:
            verdict = decode_position(store.apply(encode_for_lease(Opcode.WITHDRAW, lease)))
            assert (verdict.holds, store.renew(lease) == []) == (lease in model.holding,) * 2
            model.waiting.pop(lease, None)
        elif step == "configure":
            model.permits = number + 1
            store.apply(encode_configure(NameKind.SEMAPHORE, "x", {"permits": model.permits}))
        elif step == "forget":
            model.permits = 1
            store.apply(encode_forget(NameKind.SEMAPHORE, "x"))
        elif step == "restore" and not number:
            model = Model(model.permits, is_paused=True)
            store.apply(encode_skip(0, from_a_state=True))
        elif step == "time":
            model.is_paused = False
            store.pass_time(store.now_ms + PAUSE_MS)
        model.admit()
        assert holders(store) == list(model.holding)
        assert store.machine.gauges()["locks"] == bool(model.holding or model.waiting)
        notified = store.machine.watched().changes.keys_after(count_before)
        assert {
            each for each in waited if WAIT_QUEUE + admission_name(each) in notified
        } == waited & model.holding.keys()


def test_a_burst_of_callers_is_admitted_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_queues, "ADMITTED_PER_ENTRY", 30)
    store, twin = Store(), Store()
    for _ in range(151):
        enter(store, entry("x", permits=1))
    store.apply(encode_configure(NameKind.SEMAPHORE, "x", {"permits": 200}))
    assert enter(store, entry("x", waits=False, permits=200)) is None  # others wait
    twin.machine.restore(map(memoryview, store.snapshot()))
    for each in (store, twin):
        for count in (101, 131):
            assert (len(holders(each)), each.machine.next_due_ms) == (count, 0)
            each.pass_time(1)
        assert len(holders(each)) == 151
        assert each.machine.next_due_ms
    assert store.snapshot() == twin.snapshot()


@pytest.mark.parametrize("is_first_late", [False, True])
def test_a_withdrawal_from_a_barrier_lets_both_parties_pass_or_neither(is_first_late: bool) -> None:
    store = Replicas()

    def withdraw(lease: int) -> bool:
        return decode_position(store.apply(encode_for_lease(Opcode.WITHDRAW, lease))).holds

    first = enter(store, entry("x", parties=2)).lease_id
    if is_first_late:
        second = enter(store, entry("x", parties=2)).lease_id
        assert (withdraw(first), withdraw(second)) == (True, True)
    else:
        assert not withdraw(first)
        assert not withdraw(enter(store, entry("x", parties=2)).lease_id)
        with pytest.raises(LeaseEnded):
            withdraw(first)
    assert store.machine.gauges()["locks"] == 0


class TestASilentParty:
    """Of two parties, the second arrives and dies. The first is slow, and confirms some time later."""

    @pytest.fixture
    def store(self) -> Replicas:
        store = Replicas()
        self.slow, self.dead = (enter(store, entry("x", parties=2)).lease_id for _ in range(2))
        return store

    def passes(self, store: Store, opcode: Opcode, lease: int) -> bool:
        return decode_position(store.apply(encode_for_lease(opcode, lease))).holds

    @pytest.mark.parametrize("opcode", [Opcode.STANDING_V2, Opcode.WITHDRAW_V2])
    @pytest.mark.parametrize(("silent_ms", "opens"), [(2_000, True), (2_001, False)])
    def test_a_silent_party_counts_for_two_seconds(
        self, store: Replicas, opcode: Opcode, silent_ms: int, opens: bool
    ) -> None:
        store.pass_time(silent_ms)
        assert self.passes(store, opcode, self.slow) == opens

    def test_a_silent_party_counts_again_when_it_confirms(self, store: Replicas) -> None:
        store.pass_time(3_000)
        assert not self.passes(store, Opcode.STANDING_V2, self.slow)
        assert self.passes(store, Opcode.STANDING_V2, self.dead)

    def test_a_party_is_not_silent_while_its_lease_is_renewed(self, store: Replicas) -> None:
        store.pass_time(2_500)
        store.renew(self.dead)
        store.pass_time(3_000)
        assert self.passes(store, Opcode.STANDING_V2, self.slow)

    @pytest.mark.parametrize("opcode", [Opcode.STANDING, Opcode.WITHDRAW])
    def test_a_silent_party_still_counts_for_the_commands_of_older_logs(self, store: Replicas, opcode: Opcode) -> None:
        store.pass_time(3_000)
        assert self.passes(store, opcode, self.slow)
