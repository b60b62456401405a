"""A finished client operation leaves no reference cycle, so its value is freed without a garbage collection.

Cycles would hold memory beyond `waiting_bytes_max`, and collections would take a sixth of a busy client's time. The
tests use `gc.DEBUG_SAVEALL` to see what only the collector can free. While `servers.holding` is set, requests wait
unanswered until the test releases them.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import tracemalloc
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raft_actors.client.futures import DecodedFuture
from raft_actors.client.operation import Operation, Request
from raft_actors.client.sender import GroupClient
from raft_actors.errors import OperationError, Timeout
from raft_actors.kv.client import Client
from raft_actors.kv.errors import VersionMismatch
from raft_actors.kv.recipes.lease import HeldLease
from raft_actors.kv.recipes.subscription import Subscription
from tests.support.client.world import FakeServers

LONG_S = 30.0
VALUE_BYTES = 100_000

Put = Callable[..., type | None]


@pytest.fixture
def store(servers: FakeServers) -> Iterator[Client]:
    with Client("garbage", timeout_s=LONG_S, make_client=lambda: GroupClient("garbage", servers)) as given:
        given.put("a", 0)
        yield given


@contextlib.contextmanager
def no_operation_in_a_cycle(store: Client) -> Iterator[None]:
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        store.close()  # or the sender thread may still hold the last operation
        gc.collect()
        assert not [type(each).__name__ for each in gc.garbage if isinstance(each, Operation | Request | DecodedFuture)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def failure_of(call: Callable[[], object]) -> type | None:
    """Returns the error's class only: `pytest.raises` keeps the error, and makes a cycle of its own."""
    try:
        call()
    except OperationError as failure:
        return type(failure)
    return None


def blocking(store: Client, **options: Any) -> type | None:
    return failure_of(lambda: store.put("a", 1, **options))


def by_future(store: Client, **options: Any) -> type | None:
    return failure_of(lambda: store.submit_put("a", 1, **options).result())


def awaited(store: Client, **options: Any) -> type | None:
    async def put() -> type | None:
        try:
            await store.aio.put("a", 1, **options)
        except OperationError as failure:
            return type(failure)
        return None

    return asyncio.run(put())


@pytest.mark.parametrize("put", [blocking, by_future, awaited])
class TestAPutLeavesNoCycle:
    @pytest.mark.long
    def test_when_it_succeeds(self, store: Client, put: Put) -> None:
        with no_operation_in_a_cycle(store):
            assert put(store) is None

    @pytest.mark.long
    def test_when_the_store_rejects_it(self, store: Client, put: Put) -> None:
        with no_operation_in_a_cycle(store):
            assert put(store, if_version=0) is VersionMismatch

    @pytest.mark.long
    def test_when_it_times_out(self, store: Client, servers: FakeServers, put: Put) -> None:
        with no_operation_in_a_cycle(store):
            servers.holding = True
            assert put(store, timeout_s=0.3) is Timeout
            servers.holding = False
            servers.release()  # an open call rightly holds its batch


def test_a_coroutine_that_waits_holds_its_value_once(store: Client) -> None:
    async def held_bytes() -> int:
        waiting = store.aio.put("a", bytes(VALUE_BYTES))
        waiting.send(None)  # up to its wait
        # The sender thread may have made a batch by now, so count only what this file and the store's encoders made.
        makers = [
            tracemalloc.Filter(True, pattern)
            for pattern in (__file__, "*/kv/protocol/values.py", "*/kv/protocol/commands.py")
        ]
        traces = tracemalloc.take_snapshot().filter_traces(makers).traces
        waiting.close()
        return sum(trace.size for trace in traces)

    tracemalloc.start()
    try:
        assert asyncio.run(held_bytes()) // VALUE_BYTES == 1
    finally:
        tracemalloc.stop()


@pytest.mark.long
def test_locks_claims_and_watches_leave_no_cycle(store: Client) -> None:
    async def main() -> None:
        async with store.aio.lock("x"), store.aio.lease(), await store.aio.queue("jobs").claim():
            await store.aio.wait_for("a")

    with no_operation_in_a_cycle(store):
        store.queue("jobs").put_nowait_batch("abc")
        with store.lock("x"), store.lease(), store.queue("jobs").claim():
            store.wait_for("a")
        store.queue("jobs").get()
        asyncio.run(main())
        gc.collect()
        assert not [each for each in gc.garbage if isinstance(each, HeldLease | Subscription)]
