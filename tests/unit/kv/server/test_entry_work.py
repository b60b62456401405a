"""Commands that combine leases, queues and transactions do bounded work per log entry.

`Store` applies commands directly to one `KVMachine`, without Raft or a client.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from raft_actors.kv.protocol import name_requests
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX, encode_put
from raft_actors.kv.protocol.leases import encode_fenced
from raft_actors.kv.protocol.names import NameKind
from raft_actors.kv.protocol.queues import RESERVATIONS_MAX, Release
from raft_actors.kv.protocol.results import decode_version
from tests.support import error_cases
from tests.support.kv.queues import QueueStore
from tests.support.kv.store import GENEROUS, Store, to_encoded

ENDS: dict[str, Callable[[QueueStore, int], object]] = {
    "ack": QueueStore.acknowledge,
    "claim": QueueStore.claim,
    "release": lambda store, claim: store.release(claim, Release(is_try=True, delay_ms=60_000)),
}


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> QueueStore:
    """A store whose entries may remove four keys of the leases that they end."""
    monkeypatch.setattr("raft_actors.kv.server.machine.LEASE_KEYS_MAX", 4)
    return QueueStore()


def claim_with_keys(store: QueueStore, key_count: int) -> int:
    store.enqueue("item")
    claim = store.claimed()
    store.put_many({f"{claim}/{number}": 1 for number in range(key_count)}, lease=claim)
    return claim


def cpu_s(call: Callable[[], object]) -> float:
    """Returns the least processor time of twenty calls."""
    times_s = []
    for _ in range(20):
        began_s = time.thread_time()
        call()
        times_s.append(time.thread_time() - began_s)
    return min(times_s)


@pytest.mark.parametrize("end", ENDS)
def test_keys_of_ended_claims_beyond_the_budget_are_removed_by_the_next_entry(store: QueueStore, end: str) -> None:
    claims = [claim_with_keys(store, 3) for _ in range(3)]
    for claim in claims:
        ENDS[end](store, claim)
    items = [("delayed", 1)] * 3 if end == "release" else []
    assert (len(store.scan()), store.renew(*claims)) == (6, claims)
    assert [(item.state, item.tries) for item in store.state().items] == items
    store.pass_time(1)
    assert store.scan() == {}
    assert [(item.state, item.tries) for item in store.state().items] == items


def test_a_claim_with_too_many_keys_does_not_free_its_lease_for_the_next(
    store: QueueStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft_actors.kv.server.leases.LEASES_MAX", 1)
    claim = claim_with_keys(store, 5)
    store.enqueue("next")
    before = store.snapshot()
    with error_cases.TOO_MANY_LEASES.raises():
        store.claim(claim)
    assert store.snapshot() == before


@pytest.mark.long
def test_a_fence_costs_the_same_however_many_keys_its_lease_has(store: QueueStore) -> None:
    def fenced_s(key_count: int) -> float:
        put = encode_put("a", to_encoded(1), limits=GENEROUS)
        commands = [encode_fenced(claim_with_keys(store, key_count), put) for _ in range(5)]
        return cpu_s(lambda: [decode_version(store.apply(command)) for command in commands])

    assert fenced_s(5_000) < 5 * fenced_s(1)


def test_a_read_at_a_point_costs_the_same_however_often_its_key_has_changed() -> None:
    def read_s(write_count: int) -> float:
        store = Store()
        version, point = store.put("hot", 0), store.machine._keys.pin()
        for number in range(write_count):
            store.put("hot", number)
        view = store.machine._keys.at(point)
        assert (stored := view.get(b"hot")) is not None
        assert stored.version == version
        return cpu_s(lambda: [view.get(b"hot") for _ in range(20)])

    assert read_s(5_000) < 10 * read_s(1)


def test_a_change_of_settings_counts_the_reservations_that_it_may_give() -> None:
    changes = name_requests.configure(NameKind.QUEUE, "q", {"maxsize": 0}), name_requests.forget(NameKind.QUEUE, "q")
    assert all(RESERVATIONS_MAX <= request.count <= CALL_KEYS_MAX for request in changes)
