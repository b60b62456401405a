"""`await GroupClient.perform(...)`: results, cancellation, and event loops that close while operations are pending.

The client's sender thread and the event loops are real. `FakeServers` is a group in this process, without a network.
While `servers.holding` is set, requests wait unanswered until the test releases them.
"""

from __future__ import annotations

import asyncio
import gc
import random
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

from raft_actors.client.futures import ITERATION_BYTES_MAX, ITERATION_COUNT_MAX, Deliveries
from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation, OperationKind, OperationReport, RawRequest, Result
from raft_actors.client.sender import NOT_SENT, SENT, GroupClient, Observe
from raft_actors.errors import ClientClosed, OperationError, Overloaded
from raft_actors.kv.protocol.requests import StoreRequest
from tests.support.client.interrupts import submit
from tests.support.client.world import FakeServers
from tests.support.server.builders import Journal

LONG_S = 30.0


@pytest.fixture
def servers() -> FakeServers:
    return FakeServers()


@pytest.fixture
def client(servers: FakeServers) -> Iterator[GroupClient]:
    """A client whose session is already open, so that the next command is sent at once."""
    given = GroupClient("test", servers, limits=ClientLimits(commands_max=2_000))
    submit(given, b"first", LONG_S).result(LONG_S)
    yield given
    given.close()


def put(
    client: GroupClient, command: bytes, timeout_s: float = LONG_S, observe: Observe | None = None
) -> Coroutine[Any, Any, bytes]:
    return client.perform(RawRequest(command), timeout_s, observe)


def applied(servers: FakeServers) -> list[bytes]:
    journal = servers.group.machines[0]
    assert isinstance(journal, Journal)
    return journal.commands


def holds_no_capacity(client: GroupClient) -> bool:
    pools = client._pools.values()
    return client._begun_bytes == client._over_bytes and all(pool.begun_count == pool.over_count for pool in pools)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(LONG_S):
        while not condition():
            await asyncio.sleep(0.001)


async def lose_the_leader(client: GroupClient, servers: FakeServers) -> None:
    """Leaves the group without a leader, so that the client sends no further command."""
    servers.group.elect(None)
    with pytest.raises(OperationError):  # the rejection shows the client that there is no leader
        await put(client, b"lost", timeout_s=0.1)


async def cancelled(task: asyncio.Task[bytes]) -> list[str]:
    """Cancels the task, and returns the notes of its `CancelledError`."""
    task.cancel()
    with pytest.raises(asyncio.CancelledError) as error:
        await task
    return error.value.__notes__


class TestResults:
    def test_a_result_is_decoded_in_the_coroutines_thread(self, client: GroupClient) -> None:
        async def main() -> tuple[str, str]:
            decode = lambda result: (result.decode(), threading.current_thread().name)  # noqa: E731
            return await client.perform(StoreRequest("get", b"?", decode, "linearizable"), LONG_S)

        assert asyncio.run(main()) == ("?:first", threading.current_thread().name)

    def test_results_that_arrive_together_wake_the_loop_once(
        self, client: GroupClient, servers: FakeServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def main() -> int:
            woken = 0
            loop = asyncio.get_running_loop()
            wake = loop.call_soon_threadsafe

            def counted(*arguments: Any) -> asyncio.Handle:
                nonlocal woken
                woken += 1
                return wake(*arguments)

            monkeypatch.setattr(loop, "call_soon_threadsafe", counted)
            results = await asyncio.gather(*[put(client, b"x") for _ in range(500)])
            assert sorted(map(int, results)) == list(range(2, 502))
            return woken

        servers.group.batches.clear()
        assert asyncio.run(main()) <= len(servers.group.batches) < 100

    def test_operations_begun_in_one_loop_iteration_share_one_call(
        self, client: GroupClient, servers: FakeServers
    ) -> None:
        async def main() -> None:
            for _ in range(10):
                await asyncio.gather(*[put(client, b"x") for _ in range(300)])

        servers.group.batches.clear()
        asyncio.run(main())
        assert servers.group.batches == [(0, 300)] * 10

    def test_large_results_are_delivered_over_several_loop_iterations(self) -> None:
        async def main() -> int:
            deliveries, turns = Deliveries(), 0
            results = [asyncio.get_running_loop().create_future() for _ in range(8)]
            for result in results:
                outcome = bytes(ITERATION_BYTES_MAX)
                deliveries.deliver(Operation(OperationKind.READ, b"", 1, 1, waiter=result, outcome=outcome))
            deliveries.hand_over()
            while not all(result.done() for result in results):
                turns += 1
                await asyncio.sleep(0)
            return turns

        assert asyncio.run(main()) >= 8

    def test_a_burst_of_results_is_delivered_in_parts_and_the_sender_runs_between_them(
        self, client: GroupClient
    ) -> None:
        async def resume(result: asyncio.Future[None]) -> None:
            await result
            await put(client, b"x")

        async def main() -> None:
            deliveries = Deliveries()
            results = [asyncio.get_running_loop().create_future() for _ in range(2 * ITERATION_COUNT_MAX)]
            callers_at_once = asyncio.gather(*map(resume, results))
            await asyncio.sleep(0)
            for result in results:
                deliveries.deliver(Operation(OperationKind.READ, b"", 1, 1, waiter=result, outcome=b""))
            deliveries.hand_over()
            await callers_at_once

        def turn_ended(loop: asyncio.AbstractEventLoop) -> None:
            begun_counts.append(client._pools[OperationKind.COMMAND].begun_count - before)
            GroupClient._iteration_ended(client, loop)

        begun_counts: list[int] = []
        before = client._pools[OperationKind.COMMAND].begun_count
        client._iteration_ended = turn_ended  # type: ignore[method-assign]
        asyncio.run(main())
        assert {ITERATION_COUNT_MAX, 2 * ITERATION_COUNT_MAX} <= set(begun_counts)

    def test_failures_are_raised_in_the_coroutine(self, client: GroupClient, servers: FakeServers) -> None:
        async def main() -> None:
            servers.answering = False
            with pytest.raises(OperationError) as late:
                await put(client, b"x", timeout_s=0.05)
            assert late.value.outcome == "unknown"
            waiting = asyncio.create_task(put(client, b"x"))
            await asyncio.sleep(0)
            await asyncio.to_thread(client.close)
            with pytest.raises(ClientClosed):
                await waiting
            with pytest.raises(ClientClosed):
                await put(client, b"y")

        asyncio.run(main())

    def test_a_coroutine_that_retries_in_a_tight_loop_does_not_block_results(self) -> None:
        async def insist() -> bytes:
            while True:
                try:
                    return await put(client, b"x")
                except Overloaded:
                    pass

        async def main() -> list[bytes]:
            async with asyncio.timeout(LONG_S):
                return await asyncio.gather(*[insist() for _ in range(5)])

        client = GroupClient("test", FakeServers(), limits=ClientLimits(commands_max=1))
        assert sorted(asyncio.run(main())) == [b"1", b"2", b"3", b"4", b"5"]
        client.close()

    def test_three_loops_in_three_threads_get_their_results(self, client: GroupClient) -> None:
        async def main(thread: int) -> list[bytes]:
            return await asyncio.gather(*[put(client, b"%d" % thread) for _ in range(300)])

        with ThreadPoolExecutor(3) as pool:
            results = list(pool.map(lambda thread: asyncio.run(main(thread)), range(3)))
        assert sorted(int(result) for each in results for result in each) == list(range(2, 902))

    def test_a_crash_of_the_sender_raises_client_closed(self) -> None:
        class Broken(FakeServers):
            def begin(self, *args: object) -> bool:
                raise AssertionError("a fault of ours")

        client = GroupClient("test", Broken())
        with pytest.raises(ClientClosed) as failure:
            asyncio.run(put(client, b"x"))
        assert failure.value.outcome == "unknown"
        client.close()


class TestCancellation:
    def test_an_unsent_command_is_withdrawn(self, client: GroupClient, servers: FakeServers) -> None:
        async def main() -> None:
            await lose_the_leader(client, servers)
            seen: list[Result] = []
            task = asyncio.create_task(put(client, b"withdrawn", observe=lambda result, _: seen.append(result)))
            await asyncio.sleep(0.05)
            assert await cancelled(task) == [NOT_SENT]
            servers.group.elect(1)
            await put(client, b"next")
            assert [isinstance(result, OperationError) and result.outcome for result in seen] == ["not_done"]

        asyncio.run(main())
        assert b"withdrawn" not in applied(servers)
        assert applied(servers)[-1] == b"next"

    def test_cancellation_frees_capacity_at_once(self) -> None:
        servers = FakeServers()
        servers.group.elect(None)
        client = GroupClient("test", servers, limits=ClientLimits(commands_max=3, queries_max=1, waiting_bytes_max=40))

        async def main() -> None:
            for _ in range(20):
                tasks = [asyncio.create_task(put(client, bytes(10))) for _ in range(3)]
                tasks.append(asyncio.create_task(client.perform(RawRequest(bytes(10), OperationKind.READ), LONG_S)))
                await asyncio.sleep(0)
                with pytest.raises(Overloaded):
                    await put(client, b"too many")
                rejected = asyncio.create_task(put(client, b"too many"))
                await asyncio.sleep(0)
                assert await cancelled(rejected) == [NOT_SENT]
                for task in tasks:
                    assert await cancelled(task) == [NOT_SENT]

        asyncio.run(main())
        servers.group.elect(0)
        assert submit(client, b"x", LONG_S).result(LONG_S) == b"1"
        assert holds_no_capacity(client)
        client.close()

    def test_a_withdrawn_command_frees_its_capacity_once_at_every_step_of_the_sender(self) -> None:
        """The sender once took the capacity back for a moment, in which a caller got a needless `Overloaded`."""
        servers = FakeServers()
        servers.group.elect(None)
        client = GroupClient("test", servers)
        pool = client._pools[OperationKind.COMMAND]
        used: list[tuple[int, int]] = []
        withdraw = client._batcher.withdraw

        def note_capacity(*_: object) -> None:
            used.append((pool.begun_count - pool.over_count, client._begun_bytes - client._over_bytes))

        async def main() -> None:
            task = asyncio.create_task(put(client, b"x", observe=note_capacity))
            await asyncio.sleep(0)
            assert await cancelled(task) == [NOT_SENT]
            await until(lambda: len(used) == 2)  # before the batcher ends the command, and after

        def note_and_withdraw(operations: list[Operation]) -> None:
            note_capacity()
            withdraw(operations)

        with mock.patch.object(client._batcher, "withdraw", note_and_withdraw):
            asyncio.run(main())
        assert used == [(0, 0), (0, 0)]
        client.close()

    def test_a_sent_command_still_takes_effect(self, client: GroupClient, servers: FakeServers) -> None:
        async def main() -> None:
            servers.holding = True
            task = asyncio.create_task(put(client, b"sent"))
            await until(lambda: not servers._held.empty())
            assert await cancelled(task) == [SENT]
            servers.release()
            await until(lambda: applied(servers) == [b"first", b"sent"])

        asyncio.run(main())

    def test_the_errors_note_says_correctly_whether_the_command_was_sent(
        self, client: GroupClient, servers: FakeServers
    ) -> None:
        """The loop's thread and the sender thread race for each command."""
        rng = random.Random(1)

        async def one(number: int) -> str:
            task = asyncio.create_task(put(client, b"%d" % number))
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(0)
            if number % 10 == 0:  # a busy loop could withdraw every command before the sender runs
                await asyncio.sleep(rng.random() / 1_000)
            if number % 100 == 0:
                await task
            task.cancel()
            try:
                await task
            except asyncio.CancelledError as error:
                return getattr(error, "__notes__", [NOT_SENT])[0]  # a task that never started has no note
            return SENT

        async def main() -> dict[bytes, str]:
            said: dict[bytes, str] = {}
            for begin in range(0, 3_000, 100):
                numbers = range(begin, begin + rng.randrange(1, 100))
                notes = await asyncio.gather(*[one(number) for number in numbers])
                said |= {b"%d" % number: note for number, note in zip(numbers, notes, strict=True)}
            return said

        said = asyncio.run(main())
        submit(client, b"last", LONG_S).result(LONG_S)
        sent = {command for command, note in said.items() if note == SENT}
        assert set(applied(servers)) == sent | {b"first", b"last"}
        assert len(applied(servers)) == len(sent) + 2
        assert 0 < len(sent) < len(said)

    @pytest.mark.long
    @pytest.mark.parametrize("is_sent", [True, False])
    def test_an_asyncio_timeout_has_the_note_in_its_cause(
        self, client: GroupClient, servers: FakeServers, is_sent: bool
    ) -> None:
        async def with_timeout() -> None:
            async with asyncio.timeout(0.1):
                await put(client, b"x")

        async def main() -> None:
            if is_sent:
                servers.answering = False
            else:
                await lose_the_leader(client, servers)
            for limited in (with_timeout(), asyncio.wait_for(put(client, b"y"), 0.1)):
                with pytest.raises(TimeoutError) as late:
                    await limited
                assert late.value.__context__ is not None
                assert late.value.__context__.__notes__ == [SENT if is_sent else NOT_SENT]

        asyncio.run(main())


class TestALoopThatEnds:
    def test_closing_a_loop_with_pending_operations_leaves_the_client_usable(
        self, client: GroupClient, servers: FakeServers
    ) -> None:
        loop = asyncio.new_event_loop()
        servers.holding = True
        tasks = [loop.create_task(put(client, b"x")) for _ in range(5)]
        loop.run_until_complete(until(lambda: not servers._held.empty()))
        loop.close()
        servers.holding = False
        while not servers._held.empty():
            servers.release()
        assert int(submit(client, b"y", LONG_S).result(LONG_S)) > 1
        assert not any(task.done() for task in tasks)
        assert not client._deliveries._ended
        for task in tasks:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            task.get_coro().close()
        del task, tasks
        gc.collect()

    def test_operations_cancelled_by_asyncio_run_free_their_capacity(
        self, client: GroupClient, servers: FakeServers
    ) -> None:
        reports: list[OperationReport] = []

        async def main() -> None:
            servers.holding = True
            for _ in range(5):
                task = asyncio.create_task(put(client, b"x", observe=lambda _, report: reports.append(report)))
            await asyncio.sleep(0)
            assert not task.done()

        asyncio.run(main())
        servers.holding = False
        while len(reports) < 5:
            if not servers._held.empty():
                servers.release()
        assert submit(client, b"y", LONG_S).result(LONG_S)
        assert holds_no_capacity(client)
