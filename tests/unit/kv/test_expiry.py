"""Keys with `ttl_s` expire by log time, and one log entry removes only a bounded number of them.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). The second half applies commands directly to
a `KVMachine`. *Log time* is the clock that leaders stamp on log entries.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.protocol import commands, results
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX
from raft_actors.kv.server.keyspace import WORK_BYTES
from raft_actors.kv.server.machine import DUE_WORK_MAX
from tests.support.kv.clocks import Clocks
from tests.support.kv.store import GENEROUS, Store, to_encoded
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick


async def put_in_a_transaction(store: kv.Client, ttl_s: float) -> None:
    async with store.aio.transaction() as t:
        t.put("k", "v", ttl_s=ttl_s)


WRITES: dict[str, Callable[[kv.Client, Any], Any]] = {
    "put": lambda store, ttl_s: store.put("k", "v", ttl_s=ttl_s),
    "submit_put": lambda store, ttl_s: store.submit_put("k", "v", ttl_s=ttl_s).result(),
    "aio.put": lambda store, ttl_s: asyncio.run(store.aio.put("k", "v", ttl_s=ttl_s)),
    "put_many": lambda store, ttl_s: store.put_many({"k": "v"}, ttl_s=ttl_s),
    "commit": lambda store, ttl_s: store.commit(then={"k": "v"}, ttl_s=ttl_s),
    "otherwise": lambda store, ttl_s: store.commit(compare=kv.version_of("j") > 0, otherwise={"k": "v"}, ttl_s=ttl_s),
    "t.put": lambda store, ttl_s: store.transact(lambda t: t.put("k", "v", ttl_s=ttl_s)),
    "aio t.put": lambda store, ttl_s: asyncio.run(put_in_a_transaction(store, ttl_s)),
}


def keys_after(store: kv.Client, clocks: Clocks, seconds: float) -> list[str]:
    """Advances time, and returns the keys that are left."""
    clocks.pass_time(seconds, awake=False)
    store.delete("no such key")  # a write, because keys expire when a log entry is applied
    return list(store.scan())


class TestAKeyExpires:
    @pytest.mark.parametrize("write", WRITES)
    def test_a_key_outlives_its_writer_and_expires_on_time(
        self, store: kv.Client, servers: WatchedServers, clocks: Clocks, write: str
    ) -> None:
        with kv.Client("test", make_client=lambda: GroupClient("test", servers)) as writer:
            WRITES[write](writer, 60)
        assert servers.group.machines[0].next_due_ms == servers.group.stamp_ms + 60_000
        assert keys_after(store, clocks, 59.999) == ["k"]
        assert keys_after(store, clocks, 0.001) == []
        assert (servers.group.machines[0].next_due_ms, store.quota().state_bytes) == (None, 0)

    @pytest.mark.parametrize("write", WRITES)
    def test_an_invalid_ttl_is_rejected(self, store: kv.Client, write: str) -> None:
        for ttl_s in (0, -1, math.nan, math.inf, 10**400, True, "60"):
            with pytest.raises(kv.InvalidArgument, match="ttl_s"):
                WRITES[write](store, ttl_s)
        assert store.count() == 0

    @pytest.mark.parametrize("write", WRITES)
    def test_a_put_replaces_the_expiry(self, store: kv.Client, clocks: Clocks, write: str) -> None:
        for ttl_s in (None, 100):
            store.put("k", "old", ttl_s=10)
            WRITES[write](store, ttl_s)
            assert keys_after(store, clocks, 99) == ["k"]
        assert keys_after(store, clocks, 1) == []

    def test_appends_and_counters_keep_the_expiry(self, store: kv.Client, clocks: Clocks) -> None:
        store.put_many({"count": 0, "text": "long enough"}, ttl_s=10)
        keys_after(store, clocks, 9)
        store.counter("count").add(1)
        store.transact(lambda t: t.add(store.counter("count"), 1))
        store.append("text", "!")
        store.append("text", "")
        assert store.scan() == {"count": 2, "text": "long enough!"}
        assert keys_after(store, clocks, 1) == []
        store.counter("count").add(1)
        assert keys_after(store, clocks, 1000) == ["count"]

    def test_with_a_lease_the_earlier_end_counts(self, store: kv.Client, clocks: Clocks) -> None:
        with store.lease(ttl_s=60) as lease:
            store.put("early", 1, ttl_s=1, lease=lease)
            store.put("late", 1, ttl_s=100, lease=lease)
            assert keys_after(store, clocks, 1) == ["late"]
        store.put("early", 2)
        assert keys_after(store, clocks, 0) == keys_after(store, clocks, 100) == ["early"]

    def test_in_a_transaction_the_last_put_of_a_key_sets_its_expiry(self, store: kv.Client, clocks: Clocks) -> None:
        with store.transaction() as t:
            t.put("goes", 1, ttl_s=1)
            t.put("stays", 1, ttl_s=1)
            t.put("stays", 2)
        assert keys_after(store, clocks, 1) == ["stays"]

    def test_in_a_transaction_a_delete_ends_the_expiry_of_a_put(self, store: kv.Client, clocks: Clocks) -> None:
        with store.transaction() as t:
            t.put("count", 5, ttl_s=1)
            t.delete("count")
            t.add(store.counter("count"))
        assert keys_after(store, clocks, 1) == ["count"]

    def test_a_fence_guards_the_write(self, store: kv.Client, clocks: Clocks) -> None:
        with store.lock("lock") as held:
            store.put("k", 1, ttl_s=1, fence=held)
        with pytest.raises(kv.NotHeld):
            store.put("k", 2, ttl_s=100, fence=kv.types.LeaseToken("test", held.id))
        assert keys_after(store, clocks, 1) == []

    def test_a_watch_reports_the_expiry(self, store: kv.Client, clocks: Clocks) -> None:
        store.put("k", 1, ttl_s=1)
        with store.watch() as changes:
            assert next(changes).kind == "put"
            keys_after(store, clocks, 1)
            assert next(changes).kind == "expired"


def put_expiring(store: Store, values: dict[str, Any], ttl_ms: int) -> None:
    command = commands.encode_put_many({key: to_encoded(value) for key, value in values.items()}, limits=GENEROUS)
    results.decode_version(store.apply(commands.encode_expiring(ttl_ms, command)))


class TestOneEntryDoesBoundedWork:
    def test_leases_come_first_and_share_the_budget(self) -> None:
        store = Store()
        put_expiring(store, dict.fromkeys(map(str, range(CALL_KEYS_MAX))), 1)
        store.put_many(dict.fromkeys(f"leased/{number}" for number in range(99)), lease=store.grant())
        store.pass_time(60_000)
        assert store.scan("leased/") == {}
        assert len(store.machine) == CALL_KEYS_MAX - (DUE_WORK_MAX - 100)
        assert store.machine.next_due_ms == 1
        store.pass_time(60_000)
        assert len(store.machine) == 0

    @pytest.mark.long
    def test_leases_that_end_together_leave_their_keys_to_later_entries(self) -> None:
        one, other = Store(), Store()
        leases = [one.grant() for _ in range(3)]
        for lease in leases:
            one.put_many(dict.fromkeys(f"{lease}/{number}" for number in range(6000)), lease=lease)
        one.put("single", 1, lease=(single := one.grant()))
        assert [one.end(lease) for lease in (*leases[::-1], single, leases[0])] == [True, True, True, True, False]
        assert (len(one.machine), one.renew(*leases), one.machine.next_due_ms) == (12_000, leases, 0)
        other.machine.restore(map(memoryview, one.snapshot()))
        for count in (6000, 0):
            one.pass_time(1)
            other.pass_time(1)
            assert (len(one.machine), b"".join(one.snapshot())) == (count, b"".join(other.snapshot()))

    def test_a_lock_is_free_before_its_keys_are_gone(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("raft_actors.kv.server.machine.LEASE_KEYS_MAX", 1)
        with store.lock("lock") as held:
            store.put_many({"a": 1, "b": 2}, lease=held)
        assert (store.contenders(), store.count()) == ([], 2)
        with store.lock("lock", timeout_s=0):
            assert store.count() == 0

    def test_large_values_cost_more(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("raft_actors.kv.server.machine.DUE_WORK_MAX", 20)
        store = Store()
        put_expiring(store, dict.fromkeys("abcde", bytes(9 * WORK_BYTES)), 1)
        store.pass_time(1)
        assert list(store.scan()) == ["c", "d", "e"]

    def test_a_key_that_is_written_again_and_again_has_one_entry_in_the_index(self) -> None:
        store = Store()
        for ttl_ms in range(1, 100):
            put_expiring(store, {"k": 1}, ttl_ms)
        assert len(list(store.machine._keys.expiries._by_key_clock)) == 1


@pytest.mark.long
def test_a_restored_replica_continues_like_the_others() -> None:
    one, other = Store(), Store()
    for number in range(3000):
        put_expiring(one, {str(number): "x"}, 1 + number * 7 % 100)
    one.append("5", "y")
    other.machine.restore(map(memoryview, one.snapshot()))
    for stamp_ms in (0, 30, 60, 100):
        for store in (one, other):
            store.pass_time(stamp_ms)
        assert b"".join(one.snapshot()) == b"".join(other.snapshot())
        assert (one.machine.size_bytes, one.machine.next_due_ms) == (
            other.machine.size_bytes,
            other.machine.next_due_ms,
        )
    assert len(other.machine) == 0
