"""`store.aio`, the asyncio client: it matches the blocking client, and a cancellation says what was sent.

The servers run in this process, without a network. While `servers.holding` is set, requests wait unanswered until the
test releases them.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

import pytest

from raft_actors.client import shared_client
from raft_actors.client.futures import ITERATION_BYTES_MAX
from raft_actors.client.limits import ClientLimits
from raft_actors.client.sender import NOT_SENT, SENT, GroupClient
from raft_actors.errors import OperationError
from raft_actors.kv.calls import GIVEN_BACK
from raft_actors.kv.client import AsyncClient, Client
from raft_actors.kv.config import Limits
from raft_actors.kv.errors import TypeMismatch, VersionMismatch
from raft_actors.kv.protocol import queue_requests
from raft_actors.kv.protocol.encoded import Versioned
from raft_actors.kv.protocol.queues import INLINE_BYTES_MAX
from raft_actors.kv.server.machine import KVMachine
from tests.support import error_cases
from tests.support.client.interrupts import ctrl_c_at_each_line
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.kv.rows import Opaque, Rows
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick

LONG_S = 30.0
NOT_OPERATIONS = {
    "mark_step",
    "encode",
    "transact",
    "transaction",
    "lease",
    "lock",
    "semaphore",
    "contenders",
    "election",
    "barrier",
    "queue",
    "counter",
    "rate_limiter",
    "names",
    "end_lease",
    "watch",
    "wait_for",
    "span",
    "close",
    "group",
    "servers",
    "aio",
}
"""The public names of `Client` that are not simple store operations."""


@pytest.fixture
def servers() -> FakeServers:
    return FakeServers(FakeGroup(machine=lambda: KVMachine(Limits())))


@pytest.fixture
def store(servers: FakeServers) -> Iterator[Client]:
    with Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as given:
        yield given
    shared_client.close_all()


def calls(of: type) -> dict[str, Any]:
    return {name: call for name, call in vars(of).items() if not name.startswith("_") and name not in NOT_OPERATIONS}


def test_blocking_aio_and_submit_calls_have_the_same_parameters() -> None:
    blocking = {name: call for name, call in calls(Client).items() if not name.startswith("submit_")}
    awaited = calls(AsyncClient)
    assert len(blocking) > 8
    assert awaited.keys() == blocking.keys()
    for name, call in blocking.items():
        expected = inspect.signature(call).parameters
        assert inspect.signature(awaited[name]).parameters == expected
        assert awaited[name].__doc__ == call.__doc__
        if name not in ("scan_iter", "delete_prefix"):  # these take several requests
            assert inspect.signature(getattr(Client, f"submit_{name}")).parameters == expected


def test_each_call_does_what_its_blocking_twin_does(store: Client) -> None:
    async def main() -> None:
        aio = store.aio
        assert await aio.put("a", [1]) == 1
        assert await aio.append("a", [2]) == 2
        assert await aio.get("a") == [1, 2]
        assert await aio.get("none", 7) == 7
        assert await aio.get("a", consistency="stale") == [1, 2]
        assert await aio.get_versioned("a") == Versioned([1, 2], 2)
        assert await aio.put_many({"b": 1, "c": None}) == {"b": 3, "c": 4}
        assert await aio.get_many(["a", "c", "none"]) == {"a": [1, 2], "c": None}
        assert await aio.scan(start_after="a", limit=1) == {"b": 1}
        assert await aio.delete("a", if_version=2)
        assert not await aio.delete("a")

    asyncio.run(main())


def test_rejections_are_raised(store: Client) -> None:
    async def main() -> None:
        await store.aio.put("a", 1)
        with pytest.raises(VersionMismatch):
            await store.aio.put("a", 2, if_version=0)
        with pytest.raises(TypeMismatch):
            await store.aio.append("a", "x")
        with error_cases.KEY_INVALID.raises():
            await store.aio.get("")

    asyncio.run(main())


def test_many_values_come_whole_though_they_are_decoded_in_portions(store: Client) -> None:
    values = {f"k{number}": bytes(ITERATION_BYTES_MAX // 2) for number in range(9)}

    async def main() -> None:
        await store.aio.put_many(values)
        assert await store.aio.get_many(values) == await store.aio.scan() == values
        assert {key: value async for key, value in store.aio.scan_iter()} == values

    asyncio.run(main())


def test_a_value_is_unpickled_in_the_event_loops_thread(store: Client) -> None:
    async def main() -> None:
        await store.aio.put("a", Opaque())
        Opaque.opened_in = None
        assert await store.aio.get("a") == "opened"
        assert Opaque.opened_in == threading.current_thread().name

    asyncio.run(main())


def test_scan_iter_goes_through_all_pages_and_may_be_broken_off(store: Client, servers: FakeServers) -> None:
    store.put_many({f"k{number:02}": number for number in range(25)})

    async def main() -> None:
        assert [value async for _, value in store.aio.scan_iter("k", limit=4)] == list(range(25))
        servers.group.batches.clear()
        async for key, _ in store.aio.scan_iter("k", limit=4):
            if key == "k05":
                break
        assert len(servers.group.batches) == 2
        servers.answering = False
        pages = aiter(store.aio.scan_iter("k", limit=4))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(pages), 0.05)
        assert [key async for key, _ in pages] == []  # as any generator that has raised

    asyncio.run(main())


def test_a_withdrawn_call_is_recorded_as_not_done(servers: FakeServers) -> None:
    """A gap in the operation numbers would look like a lost row."""
    rows = Rows()
    servers.group.elect(None)

    async def main() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(store.aio.put("a", 1), 0.05)

    with Client("test", make_client=lambda: GroupClient("test", servers), record=rows) as store:
        asyncio.run(main())
    assert [(row["op"], row["key"], row["status"], row["attempts"]) for row in rows.rows] == [
        ("put", "a", "not_done", 0)
    ]


@pytest.mark.parametrize(
    "call",
    [
        lambda aio: aio.put("a", 1),
        lambda aio: aio.queue("jobs").put("a"),
        lambda aio: aio.rate_limiter("calls", per_s=1).take(),
    ],
)
def test_a_cancellation_withdraws_an_unsent_call(
    call: Callable[[AsyncClient], Awaitable[object]], store: Client, servers: FakeServers
) -> None:
    async def main() -> None:
        await store.aio.put("before", 1)
        servers.group.elect(None)
        with pytest.raises(OperationError):  # the rejection shows the client that there is no leader
            await store.aio.put("lost", 1, timeout_s=0.1)
        with pytest.raises(TimeoutError) as late:
            async with asyncio.timeout(0.05):
                await call(store.aio)
        servers.group.batches.clear()
        assert late.value.__context__ is not None
        assert late.value.__context__.__notes__ == [NOT_SENT]
        servers.group.elect(1)
        await store.aio.put("after", 1)

    asyncio.run(main())
    assert {count for _, count in servers.group.batches} == {1}


class CancelsWhenUnpickled:
    def __reduce__(self) -> tuple[Any, ...]:
        return _cancel, ()


def _cancel() -> None:
    with contextlib.suppress(RuntimeError):  # the writer opens its pickle too, outside an event loop
        task = asyncio.current_task()
        assert task is not None
        task.cancel()


def test_a_cancellation_while_many_values_are_decoded_says_that_the_call_was_sent(store: Client) -> None:
    store.put_many({"a": CancelsWhenUnpickled(), "b": bytes(2 * ITERATION_BYTES_MAX), "c": 1})

    async def main() -> None:
        with pytest.raises(asyncio.CancelledError) as cancelled:
            await store.aio.scan()
        assert cancelled.value.__notes__ == [SENT]

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize(
    "call",
    [
        lambda aio: aio.lock("x").acquire(),
        lambda aio: aio.lock("x").__aenter__(),
        lambda aio: aio.semaphore("x", permits=1).acquire(),
        lambda aio: aio.queue("x").claim(),
        lambda aio: aio.queue("x").get(),
    ],
)
def test_a_cancelled_acquire_or_claim_notes_that_it_holds_nothing(
    call: Callable[[AsyncClient], Coroutine[Any, Any, object]],
) -> None:
    servers = WatchedServers()

    async def cancelled_after(seconds: float) -> list[str]:
        waiting = asyncio.create_task(call(store.aio))
        await asyncio.sleep(seconds)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError) as cancelled:
            await waiting
        return cancelled.value.__notes__

    async def main() -> None:
        async with store.aio.lock("x"):
            assert await cancelled_after(0.05) == [GIVEN_BACK]  # cancelled while waiting in the store's queue
            servers.holding = True
            assert await cancelled_after(0.05) == [GIVEN_BACK]  # cancelled while the request is in flight
            servers.holding = False
            for _ in range(servers._held.qsize()):
                servers.release()

    with Client("test", make_client=lambda: GroupClient("test", servers)) as store:
        asyncio.run(main())


@pytest.mark.long
def test_a_cancelled_call_does_not_inherit_the_note_of_one_of_its_requests(
    store: Client, servers: FakeServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large item is fetched by a second request, after the claim."""
    ask = queue_requests.claimed

    def hold(*asked: int) -> Any:
        servers.holding = True
        return ask(*asked)

    async def main() -> None:
        waiting = asyncio.create_task(store.aio.queue("x").claim())
        while servers._held.empty():
            await asyncio.sleep(0.001)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError) as cancelled:
            await waiting
        assert cancelled.value.__notes__ == [GIVEN_BACK]
        servers.holding = False
        servers.release()

    store.queue("x").put(bytes(INLINE_BYTES_MAX + 1))
    monkeypatch.setattr(queue_requests, "claimed", hold)
    asyncio.run(main())


@pytest.mark.long
def test_ctrl_c_at_any_line_of_a_put_leaves_the_next_put_working(servers: FakeServers) -> None:
    """With a limit of three pending commands, leaked capacity shows quickly."""
    limits = ClientLimits(commands_max=3)
    with Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers, limits=limits)) as store:
        store.put("a", 0)
        numbers = itertools.count(1)
        count = ctrl_c_at_each_line(lambda: store.put("a", 1), lambda: store.put("b", next(numbers)), "/raft_actors/")
        assert store.get("b") == count > 50
