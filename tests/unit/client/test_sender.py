"""`GroupClient`, its sender thread and the futures that it returns.

The threads are real. `FakeServers` is a group in this process, without a network, whose state machine answers each
command with the number of commands so far.
"""

from __future__ import annotations

import asyncio
import gc
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, cast

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind, OperationReport, RawRequest, Result
from raft_actors.client.sender import GroupClient
from raft_actors.common.clock import ClientRuntime
from raft_actors.core.types import MemberId
from raft_actors.errors import ClientClosed, ConfigError, OperationError, Overloaded, Timeout
from tests.support.client.interrupts import LONG_S, at_each_line, client, ctrl_c_at_each_line, query, submit
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.peer.running import wait_for
from tests.support.server.builders import Journal


def failure(future: Future[bytes]) -> OperationError:
    error = future.exception(LONG_S)
    assert isinstance(error, OperationError)
    return error


class TestFutures:
    def test_a_future_holds_the_state_machines_result(self) -> None:
        with client(FakeServers()) as group_client:
            assert submit(group_client, b"a", LONG_S).result(LONG_S) == b"1"
            assert query(group_client, b"?", LONG_S).result(LONG_S) == b"?:a"
            assert query(group_client, b"?", LONG_S, linearizable=False).result(LONG_S) == b"?:a"

    @pytest.mark.long
    def test_pending_futures_need_no_threads(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers) as group_client:
            before = set(threading.enumerate())
            futures = [submit(group_client, b"%d" % i, LONG_S) for i in range(1_000)]
            assert set(threading.enumerate()) <= before
            assert not any(future.done() for future in futures)
        assert len(wait(futures, LONG_S).done) == 1_000

    def test_a_hint_at_an_unknown_leader_triggers_a_lookup(self) -> None:
        servers = FakeServers()
        servers.group.elect(9)
        with client(servers) as group_client:
            future = submit(group_client, b"a", LONG_S)
            assert servers.refresh_requested.wait(LONG_S)
            servers.group.elect(0)
            assert future.result(LONG_S) == b"1"

    def test_a_future_can_be_awaited(self) -> None:
        async def main() -> bytes:
            with client(FakeServers()) as group_client:
                return await asyncio.wrap_future(submit(group_client, b"a", LONG_S))

        assert asyncio.run(main()) == b"1"

    def test_a_future_cannot_be_cancelled(self) -> None:
        with client(FakeServers()) as group_client:
            future = submit(group_client, b"a", LONG_S)
            assert not future.cancel()
            assert future.result(LONG_S) == b"1"

    def test_a_future_fails_at_its_deadline(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers) as group_client:
            error = failure(submit(group_client, b"a", 0.02))
        assert isinstance(error, OperationError)

    def test_a_future_fails_at_its_deadline_if_no_server_is_found(self) -> None:
        servers = FakeServers(FakeGroup(size=0))
        with client(servers) as group_client:
            error = failure(submit(group_client, b"a", 0.02))
        assert error.outcome == "not_done"

    def test_a_waiting_operation_proceeds_as_soon_as_servers_are_found(self) -> None:
        servers = FakeServers()
        members, servers.group.members = servers.group.members, ()
        with client(servers) as group_client:
            future = submit(group_client, b"a", LONG_S)
            wait_for(lambda: not group_client._inbox)
            servers.group.members = members
            servers.changed()
            assert future.result(LONG_S / 2) == b"1"  # well before its deadline would wake the sender

    @pytest.mark.long
    def test_an_unanswered_read_raises_timeout(self) -> None:
        servers = FakeServers()
        with client(servers) as group_client:
            query(group_client, b"?", LONG_S).result(LONG_S)
            servers.answering = False
            assert isinstance(failure(query(group_client, b"?", 0.5)), Timeout)

    @pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), -float("inf"), 86_401, "5", None, True])
    def test_an_invalid_timeout_is_rejected(self, timeout_s: float) -> None:
        with client(FakeServers()) as group_client, pytest.raises(ConfigError, match="timeout_s"):
            submit(group_client, b"a", timeout_s)


class TestManyThreads:
    @pytest.mark.long
    def test_commands_from_50_threads_are_each_applied_once(self) -> None:
        group = FakeGroup()
        with client(FakeServers(group)) as group_client:

            def work(worker: int) -> None:
                for step in range(100):
                    submit(group_client, b"%d.%d" % (worker, step), LONG_S).result(LONG_S)

            threads = [threading.Thread(target=work, args=(worker,)) for worker in range(50)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(LONG_S)
        journal = group.machines[0]
        assert isinstance(journal, Journal)
        assert sorted(journal.commands) == sorted(b"%d.%d" % (w, s) for w in range(50) for s in range(100))

    def test_concurrent_commands_share_batches(self) -> None:
        group = FakeGroup()
        with client(FakeServers(group)) as group_client:
            for future in [submit(group_client, b"%d" % i, LONG_S) for i in range(500)]:
                future.result(LONG_S)
        assert len(group.batches) < 100
        assert sum(size for _, size in group.batches) >= 500


class TestReentrancy:
    def test_a_finalizer_may_call_the_client_during_another_call(self) -> None:
        """A lock that is not reentrant would deadlock here."""

        class CollectingClock(ClientRuntime):
            def now_ms(self) -> int:
                gc.collect(0)
                return super().now_ms()

        class Garbage:
            def __init__(self) -> None:
                self.itself = self

            def __del__(self) -> None:
                last_words.put(submit(group_client, b"from the grave", LONG_S))

        def leave_garbage() -> None:
            Garbage()
            last_words.put(submit(group_client, b"a", LONG_S))

        last_words: queue.SimpleQueue[Future[bytes]] = queue.SimpleQueue()
        group_client = GroupClient("test", FakeServers(), runtime=CollectingClock())
        threading.Thread(target=leave_garbage, daemon=True).start()
        assert {last_words.get(timeout=LONG_S).result(LONG_S) for _ in range(2)} == {b"1", b"2"}
        group_client.close()

    def test_a_signal_handler_may_call_and_wait_at_any_line(self) -> None:
        with client(FakeServers()) as group_client:
            numbers = iter(range(2, 1_000))

            def handler() -> None:
                assert submit(group_client, b"x", 5.0).result(5.0) == b"%d" % next(numbers)

            submit(group_client, b"x", LONG_S).result(LONG_S)
            lines = at_each_line(handler, lambda: query(group_client, b"?", LONG_S).result(LONG_S))
            assert lines > 20

    def test_the_next_call_works_after_ctrl_c_at_any_line(self) -> None:

        def ask() -> bytes:
            return query(group_client, b"?", LONG_S).result(LONG_S)

        with client(FakeServers(), ClientLimits(queries_max=2)) as group_client:
            assert ctrl_c_at_each_line(ask, ask) >= 20

    @pytest.mark.long
    def test_the_next_await_works_after_ctrl_c_at_any_line(self) -> None:
        async def ask() -> bytes:
            return await group_client.perform(RawRequest(b"?", OperationKind.READ), LONG_S)

        with client(FakeServers()) as group_client, asyncio.Runner() as runner:
            loop = runner.get_loop()
            interruptions = ctrl_c_at_each_line(
                lambda: loop.run_until_complete(ask()), lambda: loop.run_until_complete(asyncio.wait_for(ask(), 5.0))
            )
            assert interruptions >= 20


class TestRawCalls:
    """`GroupClient.call` serves code that chooses its own server, such as watches."""

    def test_a_raw_call_is_made_by_the_sender_and_answered_once(self) -> None:
        servers, answers = FakeServers(), queue.SimpleQueue[bytes | None]()
        callers: list[threading.Thread] = []

        def begin(member: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], *_: int) -> bool:
            callers.append(threading.current_thread())
            if member == 0:
                done(method.encode() + data)
            return member == 0

        servers.begin = begin  # type: ignore[method-assign]
        with client(servers) as group_client:
            group_client.call(MemberId(0), "watch", b"!", answers.put)
            assert answers.get(timeout=LONG_S) == b"watch!"
            group_client.call(MemberId(1), "watch", b"!", answers.put)
            assert answers.get(timeout=LONG_S) is None
            assert callers == [cast(Any, group_client._sender)._thread] * 2
        group_client.call(MemberId(0), "watch", b"!", answers.put)  # closed
        assert answers.get(timeout=LONG_S) is None


class TestBounds:
    def test_commands_beyond_the_limit_are_rejected_at_once(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(commands_max=3)) as group_client:
            futures = [submit(group_client, b"a", LONG_S) for _ in range(4)]
            error = failure(futures[-1])
            assert isinstance(error, Overloaded)
            assert error.outcome == "not_done"
            assert not any(future.done() for future in futures[:3])

    def test_queries_have_a_limit_of_their_own(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(commands_max=1, queries_max=1)) as group_client:
            submit(group_client, b"a", LONG_S)
            first, second = query(group_client, b"a", LONG_S), query(group_client, b"a", LONG_S)
            assert isinstance(failure(second), Overloaded)
            assert not first.done()

    def test_waiting_bytes_are_limited(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(waiting_bytes_max=10)) as group_client:
            submit(group_client, b"12345678", LONG_S)
            assert isinstance(failure(submit(group_client, b"123", LONG_S)), Overloaded)

    def test_finished_operations_free_their_capacity(self) -> None:
        with client(FakeServers(), ClientLimits(commands_max=1, waiting_bytes_max=5)) as group_client:
            for _ in range(5):
                submit(group_client, b"12345", LONG_S).result(LONG_S)


class TestClose:
    def test_close_fails_pending_operations_and_closes_the_servers(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers) as group_client:
            futures = [submit(group_client, b"a", LONG_S), query(group_client, b"?", LONG_S)]
        assert [type(failure(future)) for future in futures] == [ClientClosed] * 2
        assert servers.closed

    def test_operations_after_close_are_rejected(self) -> None:
        with client(FakeServers()) as group_client:
            pass
        error = failure(submit(group_client, b"a", LONG_S))
        assert isinstance(error, ClientClosed)
        assert error.outcome == "not_done"

    @pytest.mark.long
    def test_operations_that_race_with_close_all_finish(self) -> None:
        def submit_until_closed(group_client: GroupClient, futures: list[Future[bytes]]) -> None:
            while not group_client.closed and len(futures) < 4_000:  # closing may be slow on a busy machine
                futures.append(submit(group_client, b"a", LONG_S))

        for _ in range(20):
            futures: list[Future[bytes]] = []
            with client(FakeServers()) as group_client:
                threads = [threading.Thread(target=submit_until_closed, args=(group_client, futures)) for _ in range(4)]
                for thread in threads:
                    thread.start()
            for thread in threads:
                thread.join(LONG_S)
            assert len(wait(futures, LONG_S).done) == len(futures)

    def test_close_is_idempotent(self) -> None:
        with client(FakeServers()) as group_client:
            group_client.close()

    def test_close_in_a_callback_does_not_deadlock(self) -> None:
        with client(FakeServers()) as group_client:
            future = submit(group_client, b"a", LONG_S)
            future.add_done_callback(lambda _: group_client.close())
            future.result(LONG_S)

    @pytest.mark.parametrize("kind", [AssertionError, SystemExit])
    def test_a_crash_of_the_sender_fails_pending_operations(
        self, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
    ) -> None:
        class Broken(FakeServers):
            def begin(self, *args: object) -> bool:
                raise kind("a fault of ours")

        with client(Broken()) as group_client:
            error = failure(submit(group_client, b"a", LONG_S))
            assert isinstance(error, ClientClosed)
            assert error.outcome == "unknown"
        assert "the sender failed" in caplog.text
        assert "a fault of ours" in caplog.text


class TestObserve:
    def test_the_observer_gets_result_and_report_before_the_future_finishes(self) -> None:
        seen: list[tuple[Result, OperationReport]] = []
        with client(FakeServers()) as group_client:
            submit(group_client, b"a", LONG_S, observe=lambda *told: seen.append(told)).result(LONG_S)
        assert seen == [(b"1", OperationReport(attempts=1, server=0, leader=0, term=1))]  # type: ignore[arg-type]

    def test_the_observer_gets_failures_and_rejections(self) -> None:
        seen: list[Result] = []
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(queries_max=1)) as group_client:
            for _ in range(2):
                query(group_client, b"a", LONG_S, observe=lambda result, report: seen.append(result))
        assert [type(result) for result in seen] == [Overloaded, ClientClosed]

    @pytest.mark.parametrize("kind", [ValueError, SystemExit])
    def test_an_exception_in_the_observer_is_only_logged(
        self, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
    ) -> None:
        def broken(result: Result, report: OperationReport) -> None:
            raise kind("observer")

        with client(FakeServers()) as group_client:
            assert submit(group_client, b"a", LONG_S, observe=broken).result(LONG_S) == b"1"
            assert submit(group_client, b"b", LONG_S).result(LONG_S) == b"2"
        assert "recording an operation failed" in caplog.text
