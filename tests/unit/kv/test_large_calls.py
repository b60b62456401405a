"""The number of keys in a batch or command is bounded, so that none blocks a server.

The client splits its batches, and the state machine rejects oversized requests. The servers run in this process.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

import pytest

from raft_actors import kv
from raft_actors.core.types import MemberId
from raft_actors.kv.protocol import commands
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX, ConditionKind, Opcode
from raft_actors.kv.protocol.leases import encode_renew
from raft_actors.kv.protocol.results import decode_version
from raft_actors.protocol.client_messages import decode_submit
from tests.support import error_cases
from tests.support.kv.clocks import Clocks
from tests.support.kv.store import GENEROUS, Store, to_encoded
from tests.support.kv.watched import WatchedServers

HOLD_S_MAX = 0.25
THIRD = dict.fromkeys((f"k{number:05}" for number in range(CALL_KEYS_MAX // 3)), 1)
TOO_MANY = dict.fromkeys((f"k{number:05}" for number in range(CALL_KEYS_MAX + 1)), to_encoded(1))

CALLS: dict[str, Callable[[kv.Client], Awaitable[object]]] = {
    "put_many": lambda store: store.aio.put_many(THIRD),
    "commit": lambda store: store.aio.commit(compare=[], then=THIRD),
    "compare": lambda store: store.aio.commit(compare=[kv.version_of(key) == 0 for key in THIRD]),
    "get_many": lambda store: store.aio.get_many(THIRD),
    "scan": lambda store: store.aio.scan("k", limit=len(THIRD)),
}


class TestBatchesAreCutByTheSumOfTheirKeys:
    @pytest.mark.long
    @pytest.mark.parametrize("call", CALLS)
    def test_concurrent_large_calls_are_split_into_batches(
        self, store: kv.Client, servers: WatchedServers, call: str
    ) -> None:
        async def together() -> None:
            await asyncio.gather(*(CALLS[call](store) for _ in range(4)))

        asyncio.run(together())
        assert max(count for _, count in servers.group.batches) <= 3

    def test_each_batch_tells_the_server_its_key_count(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        counts, submit = [], servers.group.submit

        def counted(member_id: MemberId, data: bytes) -> bytes:
            counts.append(decode_submit(data)[0].key_count)
            return submit(member_id, data)

        monkeypatch.setattr(servers.group, "submit", counted)
        store.put_many(THIRD)
        asyncio.run(store.aio.put_many(THIRD))
        assert counts == [len(THIRD)] * 2

    def test_renewals_of_many_leases_are_split(
        self, store: kv.Client, clocks: Clocks, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        for module in ("recipes.renewal", "protocol.commands"):
            monkeypatch.setattr(f"raft_actors.kv.{module}.CALL_KEYS_MAX", 2)
        clocks.store = store
        leases = [store.lease(ttl_s=5) for _ in range(5)]
        clocks.pass_time(12)
        assert all(lease.alive for lease in leases)


REQUESTS: dict[str, Callable[[], bytes]] = {
    "put_many": lambda: commands.encode_put_many(TOO_MANY, limits=GENEROUS),
    "then": lambda: commands.encode_commit([], TOO_MANY, {}, limits=GENEROUS),
    "otherwise": lambda: commands.encode_commit([], {}, TOO_MANY, limits=GENEROUS),
    "conditions": lambda: commands.encode_commit(
        [(ConditionKind.VERSION_IS, key, 0) for key in TOO_MANY], {"a": to_encoded(1)}, {}, limits=GENEROUS
    ),
    "renew": lambda: encode_renew(range(CALL_KEYS_MAX + 1)),
}


class TestTheStoreItselfRejectsTooManyKeys:
    @pytest.mark.parametrize("name", REQUESTS)
    def test_an_oversized_command_is_rejected(self, name: str) -> None:
        store = Store()
        with pytest.raises(kv.InvalidArgument, match="at most 10,000"):
            decode_version(store.apply(REQUESTS[name]()))
        assert store.machine.write_count == 0

    def test_an_oversized_query_is_rejected(self) -> None:
        with error_cases.TOO_MANY_KEYS.raises():
            decode_version(Store().machine.query(commands.encode_get_many(TOO_MANY, limits=GENEROUS)))

    @pytest.mark.parametrize("opcode", Opcode)
    def test_a_huge_request_is_rejected_without_decoding_all_its_fields(self, opcode: Opcode) -> None:
        store, request = Store(), bytes((opcode,)) + bytes(8_000_000)
        began_s = time.thread_time()
        store.apply(request)
        store.machine.query(request)
        assert time.thread_time() - began_s < 2 * HOLD_S_MAX
