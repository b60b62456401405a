"""Queues and counters in the state machine. `QueueStore` applies commands directly to one `KVMachine`.

A consumer *claims* an item under a lease, and then acknowledges it. `state()[:3]` is (waiting, claimed, dead).
"""

from __future__ import annotations

from collections import deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.kv.errors import ClaimLost, Full, LeaseEnded
from raft_actors.kv.protocol.commands import encode_add, encode_get, encode_put
from raft_actors.kv.protocol.encoded import ITEM, Encoded
from raft_actors.kv.protocol.queues import (
    PurgeMode,
    decode_items,
    decode_queue,
    encode_claimed_query,
    encode_queue_query,
)
from raft_actors.kv.protocol.results import Added, decode_added, decode_version
from raft_actors.kv.protocol.values import decode
from tests.support import error_cases
from tests.support.kv.queues import OVER_MS, QueueStore, value_of
from tests.support.kv.store import GENEROUS, Store, to_encoded


@pytest.fixture
def store() -> QueueStore:
    return QueueStore()


class TestAQueue:
    def test_items_are_claimed_in_order_and_each_once(self, store: QueueStore) -> None:
        store.enqueue("a", "b")
        store.enqueue("c")
        store.enqueue("other", name="q2")
        assert [value_of(store.claim()) for _ in range(3)] == ["a", "b", "c"]
        assert store.claim() is None
        assert value_of(store.claim(name="q2")) == "other"

    def test_an_acknowledged_item_is_gone(self, store: QueueStore) -> None:
        store.enqueue("a", "b")
        first = store.claim()
        assert first is not None
        second = store.claim(first.lease_id)
        assert value_of(second) == "b"
        assert store.state()[:3] == (0, 1, 0)
        assert second is not None
        store.acknowledge(second.lease_id)
        assert not list(store.machine._keys.walk(ITEM, None))

    def test_the_item_of_a_claim_that_ends_comes_first_again(self, store: QueueStore) -> None:
        store.enqueue("a", "b", "c")
        lost = store.claim()
        given_back = store.claim()
        assert lost is not None
        assert given_back is not None
        store.end(given_back.lease_id)
        store.pass_time(OVER_MS)
        again = store.claim()
        assert (value_of(again), again and again.items[0].tries) == ("a", 2)
        assert value_of(store.claim()) == "b"

    def test_a_late_acknowledgement_does_not_count(self, store: QueueStore) -> None:
        """A stalls, B claims, A acknowledges late, B dies: the item must not be lost."""
        store.enqueue("a", "b")
        late = store.claim()
        assert late is not None
        store.pass_time(OVER_MS)
        assert value_of(store.claim()) == "a"
        with pytest.raises(ClaimLost):
            store.acknowledge(late.lease_id)
        with pytest.raises(ClaimLost):
            store.claim(late.lease_id)
        assert store.state()[:3] == (1, 1, 0)  # and nothing was claimed
        store.pass_time(2 * OVER_MS)
        assert store.take() == "a"

    def test_a_lease_that_claims_nothing_acknowledges_nothing(self, store: QueueStore) -> None:
        store.enqueue("a")
        with pytest.raises(ClaimLost):
            store.acknowledge(store.grant())

    def test_an_item_that_used_up_its_tries_is_a_dead_letter(self, store: QueueStore) -> None:
        store.enqueue("poison", "a")
        for tries in (1, 2):
            claimed = store.claim(tries=2)
            assert (value_of(claimed), claimed and claimed.items[0].tries) == ("poison", tries)
            assert claimed is not None
            store.end(claimed.lease_id)
        assert store.take() == "a"
        assert store.claim() is None
        (dead,) = store.state().items
        assert (dead.state, dead.tries, dead.value) == ("dead", 2, to_encoded("poison"))
        store.enqueue("b", maxsize=1)  # a dead letter does not count towards maxsize
        assert store.purge(PurgeMode.RETRY_DEAD).handled == 1
        claimed = store.claim()
        assert (value_of(claimed), claimed and claimed.items[0].tries) == ("poison", 1)

    def test_purge_drops_only_the_requested_kind_of_item(self, store: QueueStore) -> None:
        store.enqueue("dead", "claimed", "a", "b")
        dead = store.claim(tries=1)
        assert dead is not None
        store.end(dead.lease_id)
        claimed = store.claim()
        assert store.purge(PurgeMode.DROP_DEAD).handled == 1
        assert store.state()[:3] == (2, 1, 0)
        assert store.purge(PurgeMode.DROP_UNCLAIMED).handled == 2
        assert store.purge(PurgeMode.DROP_UNCLAIMED).handled == 0
        assert claimed is not None
        store.acknowledge(claimed.lease_id)
        assert not list(store.machine._keys.walk(ITEM, None))

    def test_members_drop_the_same_dead_letters(self, store: QueueStore, monkeypatch: pytest.MonkeyPatch) -> None:
        """Items become dead letters out of order, while a restored member has them in key order."""
        monkeypatch.setattr("raft_actors.kv.server.queues.PURGED_MAX", 1)
        store.enqueue("a", "b")
        for claimed in reversed([store.claim(tries=1), store.claim(tries=1)]):
            assert claimed is not None
            store.end(claimed.lease_id)
        copy = store.copy()
        assert (store.purge(PurgeMode.DROP_DEAD).handled, copy.purge(PurgeMode.DROP_DEAD).handled) == (1, 1)
        assert [decode(item.value) for item in store.state().items if item.value] == ["b"]
        assert copy.snapshot() == store.snapshot()

    def test_counts_can_be_read_without_the_items(self, store: QueueStore) -> None:
        """Polling whether a queue is empty must not transfer megabytes."""
        store.enqueue("a", "b")
        state = decode_queue(store.machine.query(encode_queue_query(b"q", 0)))
        assert (state.waiting, state.items) == (2, [])
        assert len(store.state().items) == 2

    def test_a_batch_beyond_maxsize_is_rejected_as_a_whole(self, store: QueueStore) -> None:
        store.enqueue("a", maxsize=2)
        with pytest.raises(Full) as full:
            store.enqueue("b", "c", maxsize=2)
        assert (full.value.count, full.value.count_max) == (1, 2)
        store.enqueue("b", maxsize=2)
        assert (store.take(), store.take(), store.take()) == ("a", "b", None)

    def test_a_large_item_is_fetched_by_a_separate_query(self, store: QueueStore) -> None:
        """Sessions keep the results of commands, and many claims travel together."""
        store.enqueue("x" * 5000)
        claimed = store.claim()
        assert claimed is not None
        assert (claimed.item_count, claimed.items) == (1, [])
        (found,) = decode_items(store.machine.query(encode_claimed_query(claimed.lease_id, 0)))
        assert decode(Encoded(found.value)) == "x" * 5000
        store.pass_time(OVER_MS)
        with pytest.raises(ClaimLost):
            decode_items(store.machine.query(encode_claimed_query(claimed.lease_id, 0)))

    def test_clients_cannot_read_or_write_a_queues_internal_keys(self, store: QueueStore) -> None:
        store.put("a", 1)
        store.enqueue("x")
        assert store.scan() == {"a": 1}
        (key,) = store.machine._keys.order.walk_from(b"\xff")
        forged = encode_put("k", Encoded(b"\x01y"), limits=GENEROUS).replace(b"k\x01y", key + b"\x01y")
        forged = forged[:17] + len(key).to_bytes(4, "little") + forged[21:]
        with error_cases.KEY_INVALID.raises():
            decode_version(store.apply(forged))
        assert store.take() == "x"

    def test_keys_with_the_lease_of_a_claim_go_with_it(self, store: QueueStore) -> None:
        store.enqueue("a")
        claimed = store.claim()
        assert claimed is not None
        store.put("progress", 0.5, lease=claimed.lease_id)
        store.acknowledge(claimed.lease_id)
        assert store.get("progress") is None
        with pytest.raises(LeaseEnded):
            store.put("progress", 1, lease=claimed.lease_id)


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.integers(1, 3)),
        st.tuples(st.sampled_from(["claim", "done", "back", "copy", "late"]), st.integers(0, 3)),
    ),
    max_size=40,
)


@pytest.mark.long
@settings(max_examples=200)
@given(STEPS)
def test_no_item_is_lost_or_done_twice(steps: list[tuple[str, int]]) -> None:
    """Random steps against a plain model. A machine restored from a snapshot must behave the same."""
    store, numbers, waiting, claims = QueueStore(), iter(range(1000)), deque[int](), dict[int, int]()
    ended: list[int] = []
    for step, number in steps:
        if step == "put":
            values = [next(numbers) for _ in range(number)]
            store.enqueue(*values)
            waiting.extend(values)
        elif step == "claim":
            claimed = store.claim(tries=255)
            assert (claimed is None) == (not waiting)
            if claimed is not None:
                assert value_of(claimed) == waiting[0]
                claims[claimed.lease_id] = waiting.popleft()
        elif step == "copy":
            copy = store.copy()
            assert copy.snapshot() == store.snapshot()
            store = copy
        elif step == "late" and ended:
            with pytest.raises(ClaimLost):
                store.acknowledge(ended[number % len(ended)])
        elif step in ("done", "back") and claims:
            lease_id = list(claims)[number % len(claims)]
            value = claims.pop(lease_id)
            ended.append(lease_id)
            if step == "done":
                store.acknowledge(lease_id)
            else:
                store.end(lease_id)
                waiting = deque(sorted([*waiting, value]))
    assert store.state()[:3] == (len(waiting), len(claims), 0)


class TestACounter:
    def add(self, store: Store, amount: int, key: str = "n") -> Added:
        return decode_added(store.apply(encode_add(key, amount, limits=GENEROUS)))

    def test_add_changes_the_stored_int(self, store: QueueStore) -> None:
        assert self.add(store, 2) == (1, 0, 2)
        assert self.add(store, -5) == (2, 1, -3)
        assert store.get("n") == -3
        store.put("n", 40)
        assert self.add(store, 2).value == 42

    @pytest.mark.parametrize("value", ["1", 1.0, True, None, [1], {"a": 1}, (1,), 2**64])
    def test_add_rejects_a_value_that_is_not_an_int(self, store: QueueStore, value: object) -> None:
        store.put("n", value)
        with error_cases.NOT_A_NUMBER.raises():
            self.add(store, 1)
        assert store.get("n") == value

    def test_add_rejects_a_64_bit_overflow(self, store: QueueStore) -> None:
        self.add(store, 2**63 - 1)
        with error_cases.COUNTER_OVERFLOW.raises():
            self.add(store, 1)
        assert self.add(store, -1).value == 2**63 - 2

    def test_a_counter_is_an_ordinary_key(self, store: QueueStore) -> None:
        with error_cases.KEY_INVALID.raises():
            decode_added(store.apply(encode_add("n", 1, limits=GENEROUS)[:-1] + b"\xff"))
        lease = store.grant()
        store.put("n", 1, lease=lease)
        self.add(store, 1)
        assert store.get("n") == 2
        store.end(lease)
        assert store.get("n") is None
        assert store.machine.query(encode_get("n", limits=GENEROUS))
