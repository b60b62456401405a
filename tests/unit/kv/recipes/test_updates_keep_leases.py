"""An append or a counter's add leaves the key attached to its lease. The store's servers run in this process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.protocol.commands import Opcode, encode_add, encode_append, encode_commit
from raft_actors.kv.protocol.transactions import Transact, encode_transact
from tests.support.kv.apis import Api
from tests.support.kv.store import GENEROUS, Store, to_encoded


def add_in_a_transaction(api: Api) -> None:
    async def add(t: Any) -> None:
        t.add(api.store.counter("k"), 1)

    api.transact(add)


UPDATES: dict[str, tuple[Any, Callable[[Api], object]]] = {
    "add": (1, lambda api: api.run(api.store.counter("k").add, 1)),
    "add in a transaction": (1, add_in_a_transaction),
    "append": ("a", lambda api: api.run(api.store.append, "k", "a")),
}


@pytest.mark.parametrize("name", UPDATES)
def test_an_updated_key_goes_with_its_lease(store: kv.Client, api: Api, name: str) -> None:
    value, update = UPDATES[name]
    with store.lease() as lease:
        store.put("k", value, lease=lease)
        update(api)
        assert store.get("k") == value + value
    assert "k" not in store


def test_an_append_that_names_a_lease_moves_the_key(store: kv.Client) -> None:
    with store.lease() as second:
        with store.lease() as first:
            store.put("k", "a", lease=first)
            store.append("k", "b", lease=second)
        assert store.get("k") == "ab"
    assert "k" not in store


def test_an_update_does_not_rescue_a_key_whose_lease_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """The keys of a lease may outlast its end by some log entries, if many leases end at once."""
    monkeypatch.setattr("raft_actors.kv.server.machine.LEASE_KEYS_MAX", 1)
    store = Store()
    lease = store.grant()
    store.put_many({"n": 1, "s": "a"}, lease=lease)
    store.end(lease)
    store.machine.apply_batch(
        [encode_add("n", 1, limits=GENEROUS), encode_append("s", to_encoded("b"), limits=GENEROUS)]
    )
    assert store.scan() == {"n": 2, "s": "ab"}
    store.pass_time(1)
    assert store.scan() == {}


def test_the_commands_of_older_logs_still_take_the_key_off_its_lease() -> None:
    store = Store()
    lease = store.grant()
    store.put_many({"m": 1, "n": 1, "s": "a"}, lease=lease)
    add_m, add_n = (bytes((Opcode.ADD,)) + encode_add(key, 1, limits=GENEROUS)[1:] for key in "mn")
    store.apply(add_m)
    store.apply(encode_transact(Transact(encode_commit([], {}, {}, limits=GENEROUS), [add_n]), limits=GENEROUS))
    store.apply(bytes((Opcode.APPEND,)) + encode_append("s", to_encoded("b"), limits=GENEROUS)[1:])
    store.end(lease)
    assert store.scan() == {"m": 2, "n": 2, "s": "ab"}
