"""Queues in the state machine: reservations for waiters, retry backoff, and deduplication keys.

A *reservation* keeps an item, or capacity for one, for the first waiter for a second, so that a dead waiter blocks the
others only briefly. `QueueStore` applies commands directly to one `KVMachine`.
"""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import ClaimLost, Full, OperationRejected, StoreFull
from raft_actors.kv.protocol.encoded import ITEM
from raft_actors.kv.protocol.names import NameKind, encode_configure
from raft_actors.kv.protocol.queues import RESERVATIONS_MAX, UNTRIED, PurgeMode, Release, Wait
from raft_actors.kv.protocol.watch import WAIT_QUEUE, reservation_news
from raft_actors.kv.server import leases
from raft_actors.kv.server.machine import DUE_WORK_MAX
from raft_actors.kv.server.queue_entries import EntryState
from raft_actors.kv.server.queues import DUE_WORK, RESERVATION_MS
from tests.support import error_cases
from tests.support.kv.queues import OVER_MS, QueueStore, enqueue_of, log_bytes_per_item, value_of

pytestmark = pytest.mark.cpu_only

FAILED = Release(is_try=True, delay_ms=None, error=b"boom")


@pytest.fixture
def store() -> QueueStore:
    return QueueStore()


def notified(store: QueueStore, waiters: list[int]) -> list[int]:
    """The positions in `waiters` of those that were notified, once for each time, in order."""
    position_of = {WAIT_QUEUE + reservation_news(waiter): position for position, waiter in enumerate(waiters)}
    changes = store.machine.watched().changes.after(min(waiters))
    return [position_of[change.key] for change in changes if change.key in position_of]


def waiter_of(store: QueueStore, process: int = 0) -> int:
    granted = store.await_capacity(process)
    assert granted is not None
    assert not granted.has_reservation
    return granted.lease_id


class TestConsumers:
    def test_one_item_wakes_the_first_waiter_only_and_is_kept_for_it(self, store: QueueStore) -> None:
        waiters = [store.wait(process) for process in range(8)]
        store.enqueue("a")
        assert notified(store, waiters) == [0]
        assert store.claim() is None
        assert store.state().items[0].tries == 0
        assert value_of(store.claim(wait=Wait(waiters[0]))) == "a"
        assert (store.state().consumers, notified(store, waiters)) == (7, [0])

    def test_each_waiter_reserves_one_item_and_others_may_claim_the_rest(self, store: QueueStore) -> None:
        waiters = [store.wait() for _ in range(16)]
        store.enqueue(*range(20))
        assert notified(store, waiters) == list(range(16))
        granted = store.claim(most=100)
        assert granted is not None
        assert granted.item_count == 4

    def test_a_dead_process_costs_one_second_and_no_try(self, store: QueueStore) -> None:
        waiters = [store.wait(process) for process in (1, 1, 2, 1)]
        store.enqueue("a", tries=1)
        assert store.machine.next_due_ms == RESERVATION_MS
        store.pass_time(RESERVATION_MS - 1)
        assert notified(store, waiters) == [0]
        store.pass_time(RESERVATION_MS)
        assert (notified(store, waiters), store.state().consumers) == ([0, 1, 3, 2], 1)
        granted = store.claim(wait=Wait(waiters[2]))
        assert (value_of(granted), granted and granted.items[0].tries) == ("a", 1)

    def test_consumers_that_are_always_late_still_get_items(self, store: QueueStore) -> None:
        """A waiter whose reservation has expired keeps its position."""
        slow, second, third = (store.wait(process) for process in range(3))
        store.enqueue("a")
        store.pass_time(RESERVATION_MS)
        assert value_of(store.claim(wait=Wait(slow))) == "a"
        second = store.wait(1, second)
        store.enqueue("b")
        assert notified(store, [second, third]) == [0]

    @pytest.mark.parametrize("how", ["gives up", "expires"])
    def test_the_reservation_of_a_waiter_that_goes_is_passed_on(self, store: QueueStore, how: str) -> None:
        first = store.wait(1)
        store.pass_time(15_000)
        second = store.wait(2)
        store.enqueue("a")
        store.release(first, UNTRIED) if how == "gives up" else store.pass_time(15_500)
        assert notified(store, [first, second]) == [0, 1]

    def test_idle_consumers_cost_an_item_no_log_bytes(self) -> None:
        assert log_bytes_per_item(100) / log_bytes_per_item(1) < 1.2

    def test_a_waiter_acknowledges_nothing(self, store: QueueStore) -> None:
        with pytest.raises(ClaimLost):
            store.acknowledge(store.wait())

    def test_a_rejected_claim_changes_nothing(self, store: QueueStore, monkeypatch: pytest.MonkeyPatch) -> None:
        store.enqueue("a", "b", tries=3)
        held, before = store.claimed(), store.snapshot()
        monkeypatch.setattr(leases, "LEASES_MAX", 1)
        with error_cases.TOO_MANY_LEASES.raises():
            store.claim(maxsize=9)
        with error_cases.SETTINGS_DIFFER.raises():
            store.claim(held, tries=4)
        assert store.snapshot() == before
        assert value_of(store.claim(held)) == "b"


class TestProducers:
    def test_free_capacity_is_reserved_for_the_first_waiter(self, store: QueueStore) -> None:
        store.enqueue("a", maxsize=1)
        waiters = [waiter_of(store) for _ in range(3)]
        assert store.take() == "a"
        assert notified(store, waiters) == [0]
        for overtaking in (0, waiters[1]):
            with pytest.raises(Full):
                store.enqueue("x", waiter=overtaking)
        store.enqueue("b", waiter=waiters[0])
        assert (store.state().producers, store.machine.gauges()["leases"]) == (2, 2)

    def test_giving_up_says_whether_the_reservation_had_come(self, store: QueueStore) -> None:
        store.enqueue("a", maxsize=1)
        first, second = waiter_of(store), waiter_of(store)
        store.take()
        assert store.await_capacity(waiter=second, goes_on=False) is None
        granted = store.await_capacity(waiter=first, goes_on=False)
        assert granted is not None
        assert granted.has_reservation

    def test_a_higher_maxsize_gives_a_bounded_number_of_reservations_at_once(self, store: QueueStore) -> None:
        store.enqueue("a", maxsize=1)
        waiters = [waiter_of(store) for _ in range(RESERVATIONS_MAX + 1)]
        store.apply(encode_configure(NameKind.QUEUE, "q", {"maxsize": 0}))
        assert notified(store, waiters) == list(range(RESERVATIONS_MAX))
        store.enqueue("b", waiter=waiters[0])
        assert notified(store, waiters)[-1] == RESERVATIONS_MAX


class TestBackoff:
    def test_the_backoff_doubles_up_to_its_maximum(self, store: QueueStore) -> None:
        store.enqueue("a", tries=9)
        for pause_s in (1, 2, 4, 8, 16, 32, 60, 60):
            store.release(store.claimed(), FAILED)
            due_ms = store.machine.now_ms + 1000 * pause_s
            assert store.machine.next_due_ms == due_ms
            store.pass_time(due_ms - 1)
            assert store.claim() is None
            store.pass_time(due_ms)
        store.release(store.claimed(), FAILED)
        assert [(item.state, item.tries, item.error) for item in store.state().items] == [("dead", 9, "boom")]
        assert store.machine.next_due_ms is None

    def test_an_expired_claim_causes_no_backoff(self, store: QueueStore) -> None:
        store.enqueue("a")
        store.claim()
        store.pass_time(OVER_MS)
        assert store.take() == "a"

    def test_an_item_that_is_due_wakes_a_waiter(self, store: QueueStore) -> None:
        waiters = [store.wait()]
        store.enqueue("a", delay_ms=500)
        assert notified(store, waiters) == []
        store.pass_time(500)
        assert notified(store, waiters) == [0]

    def test_one_entry_releases_a_bounded_number_of_delayed_items(self, store: QueueStore) -> None:
        step = DUE_WORK_MAX // DUE_WORK
        store.enqueue(*range(step + 1), delay_ms=1)
        store.pass_time(1)
        assert 0 < store.state().waiting <= step
        assert store.machine.next_due_ms == 1
        store.pass_time(2)
        assert store.state().waiting == step + 1


class TestKeys:
    def test_a_key_is_taken_while_its_item_is_unfinished(self, store: QueueStore) -> None:
        assert store.enqueue("a", "twice", key="k", maxsize=1, tries=2) == 1
        held = store.claimed()
        assert store.enqueue("claimed", key="k") == 0
        store.release(held, FAILED)
        assert (store.enqueue("delayed", key="k"), store.enqueue("a", key="k", name="other")) == (0, 1)
        store.pass_time(1000)
        store.release(store.claimed(), FAILED)
        assert store.enqueue("b", key="k") == 1
        assert store.purge(PurgeMode.RETRY_DEAD).handled == 0
        assert store.take() == "b"
        assert store.purge(PurgeMode.RETRY_DEAD).handled == 1
        assert store.enqueue("retried", key="k") == 0

    def test_an_ack_frees_key_and_capacity_for_an_enqueue_in_the_same_commit(self, store: QueueStore) -> None:
        store.enqueue("a", key="k", maxsize=1)
        held, before = store.claimed(), store.snapshot()
        with pytest.raises(Full):
            store.machine._plan([held], [enqueue_of("b"), enqueue_of("c")])
        plan = store.machine._plan([held, held], [enqueue_of("b", key="k"), enqueue_of("c", key="k")])
        assert store.snapshot() == before
        size_bytes = store.machine.size_bytes + store.machine._queues.growth_bytes(plan)
        store.machine._apply_plan(plan)
        assert (store.machine.size_bytes, store.take(), store.take()) == (size_bytes, "b", None)


def play(store: QueueStore, step: str, number: int, granted: list[int]) -> Any:
    """Returns the command's result. `granted` has all leases so far."""
    lease_id = granted[-1 - number % len(granted)]
    wait = Wait(lease_id if number % 2 else 0, bytes([number % 3]) * 8, True)
    calls = {
        "put": lambda: store.enqueue(*range(number % 3), key="k" * (number % 2), waiter=lease_id, tries=2),
        "delay": lambda: store.enqueue(number, delay_ms=400 * number),
        "claim": lambda: store.claim(most=1 + number % 3, wait=wait),
        "next": lambda: store.claim(lease_id, wait=wait),
        "room": lambda: store.await_capacity(number % 3, wait.waiter, goes_on=number > 0),
        "fail": lambda: store.release(lease_id, FAILED),
        "leave": lambda: store.release(lease_id, UNTRIED),
        "purge": lambda: store.purge(PurgeMode(number % 4)),
        "resize": lambda: store.apply(encode_configure(NameKind.QUEUE, "q", {"maxsize": number})),
        "time": lambda: store.pass_time(store.machine.now_ms + 300 * number**2),
    }
    before = store.snapshot()
    with contextlib.suppress(OperationRejected):
        return calls[step]()
    assert store.snapshot() == before


STEP_NAMES = ["put", "put", "delay", "claim", "claim", "next", "room", "fail", "leave", "purge", "resize", "time"]


@pytest.mark.long
@settings(max_examples=60)
@given(st.lists(st.tuples(st.sampled_from(STEP_NAMES), st.integers(0, 5)), min_size=20, max_size=40))
def test_no_waiter_is_passed_over_and_a_restored_member_continues_alike(steps: list[tuple[str, int]]) -> None:
    store, granted = QueueStore(), [0]
    for step, number in steps:
        copy = store.copy()
        result = play(store, step, number, granted)
        assert (play(copy, step, number, granted), copy.snapshot()) == (result, store.snapshot())
        granted += [result.lease_id] if hasattr(result, "lease_id") else []
        state, counts = store.state(), store.machine._queues._entries.counts(b"q")
        assert not counts[EntryState.CONSUMER] or counts[EntryState.CONSUMER_WITH_RESERVATION] >= state.waiting
        room = (state.maxsize or RESERVATIONS_MAX) - state.unfinished
        assert not counts[EntryState.PRODUCER] or counts[EntryState.PRODUCER_WITH_RESERVATION] >= room
    store.purge(PurgeMode.DROP_ALL)
    store.pass_time(store.machine.now_ms + 20_000)
    assert (list(store.machine._keys.walk(ITEM, None)), store.machine.next_due_ms) == ([], None)


def test_a_waiter_does_not_let_new_settings_bypass_the_quota() -> None:
    store = QueueStore(Limits(state_bytes_max=1))
    store.wait()
    with pytest.raises(StoreFull):
        store.claim(tries=3)
