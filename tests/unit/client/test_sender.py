"""The sender thread and its futures: real threads against a group without a network."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind, OperationReport, RawRequest, Result
from raft_actors.client.sender import GroupClient
from raft_actors.clock import MonotonicClock
from raft_actors.core.types import MemberId
from raft_actors.errors import ClientClosed, ConfigError, OperationError, Overloaded, Timeout
from tests.support.application.builders import Journal
from tests.support.client.interrupts import LONG_S, at_each_line, client, ctrl_c_at_each_line
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.peer.running import wait_for


def failure(future: Future[bytes]) -> OperationError:
    error = future.exception(LONG_S)
    assert isinstance(error, OperationError)
    return error


class TestFutures:
    def test_have_the_machines_result(self) -> None:
        with client(FakeServers()) as given:
            assert given.submit(b"a", LONG_S).result(LONG_S) == b"1"
            assert given.query(b"?", LONG_S).result(LONG_S) == b"?:a"
            assert given.query(b"?", LONG_S, linearizable=False).result(LONG_S) == b"?:a"

    @pytest.mark.long
    def test_wait_without_threads(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers) as given:
            before = set(threading.enumerate())
            futures = [given.submit(b"%d" % i, LONG_S) for i in range(1_000)]
            assert set(threading.enumerate()) <= before
            assert not any(future.done() for future in futures)
        assert len(wait(futures, LONG_S).done) == 1_000

    def test_a_leader_that_is_named_and_not_known_is_looked_for(self) -> None:
        servers = FakeServers()
        servers.group.elect(9)
        with client(servers) as given:
            future = given.submit(b"a", LONG_S)
            assert servers.refresh_requested.wait(LONG_S)
            servers.group.elect(0)
            assert future.result(LONG_S) == b"1"

    def test_can_be_awaited(self) -> None:
        async def main() -> bytes:
            with client(FakeServers()) as given:
                return await asyncio.wrap_future(given.submit(b"a", LONG_S))

        assert asyncio.run(main()) == b"1"

    def test_cannot_be_cancelled_for_what_was_sent_may_happen(self) -> None:
        with client(FakeServers()) as given:
            future = given.submit(b"a", LONG_S)
            assert not future.cancel()
            assert future.result(LONG_S) == b"1"

    def test_end_at_their_deadline(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers) as given:
            error = failure(given.submit(b"a", 0.02))
        assert isinstance(error, OperationError)

    def test_end_at_their_deadline_though_the_servers_are_not_found(self) -> None:
        servers = FakeServers(FakeGroup(size=0))
        with client(servers) as given:
            error = failure(given.submit(b"a", 0.02))
        assert error.outcome == "not_done"

    def test_of_operations_that_came_before_the_servers_were_found_end_as_soon_as_they_are(self) -> None:
        servers = FakeServers()
        members, servers.group.members = servers.group.members, ()
        with client(servers) as given:
            future = given.submit(b"a", LONG_S)
            wait_for(lambda: not given._inbox)
            servers.group.members = members
            servers.changed()
            assert future.result(LONG_S / 2) == b"1"  # not with the next look at the clock, when its time is over

    def test_of_a_read_that_was_sent_end_unknown_at_their_deadline(self) -> None:
        servers = FakeServers()
        with client(servers) as given:
            given.query(b"?", LONG_S).result(LONG_S)
            servers.answering = False
            assert isinstance(failure(given.query(b"?", 0.5)), Timeout)

    @pytest.mark.parametrize("timeout_s", [0, -1, float("nan"), -float("inf"), 86_401, "5", None, True])
    def test_take_no_time_that_makes_no_sense(self, timeout_s: float) -> None:
        with client(FakeServers()) as given, pytest.raises(ConfigError, match="timeout_s"):
            given.submit(b"a", timeout_s)


class TestManyThreads:
    @pytest.mark.slow
    def test_50_threads_with_100_appends_each_have_all_there_once(self) -> None:
        group = FakeGroup()
        with client(FakeServers(group)) as given:

            def work(worker: int) -> None:
                for step in range(100):
                    given.submit(b"%d.%d" % (worker, step), LONG_S).result(LONG_S)

            threads = [threading.Thread(target=work, args=(worker,)) for worker in range(50)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(LONG_S)
        journal = group.machines[0]
        assert isinstance(journal, Journal)
        assert sorted(journal.commands) == sorted(b"%d.%d" % (w, s) for w in range(50) for s in range(100))

    def test_share_batches(self) -> None:
        group = FakeGroup()
        with client(FakeServers(group)) as given:
            for future in [given.submit(b"%d" % i, LONG_S) for i in range(500)]:
                future.result(LONG_S)
        assert len(group.batches) < 100
        assert sum(size for _, size in group.batches) >= 500


class TestInTheMidst:
    def test_of_a_call_what_python_collects_may_make_another_one(self) -> None:
        """As a signal handler may. A lock that is not reentrant would never be let go."""

        class CollectingClock(MonotonicClock):
            def now_ms(self) -> int:
                gc.collect(0)
                return super().now_ms()

        class Garbage:
            def __init__(self) -> None:
                self.itself = self

            def __del__(self) -> None:
                last_words.put(given.submit(b"from the grave", LONG_S))

        def leave_garbage() -> None:
            Garbage()
            last_words.put(given.submit(b"a", LONG_S))

        last_words: queue.SimpleQueue[Future[bytes]] = queue.SimpleQueue()
        given = GroupClient("test", FakeServers(), clock=CollectingClock())
        threading.Thread(target=leave_garbage, daemon=True).start()
        assert {last_words.get(timeout=LONG_S).result(LONG_S) for _ in range(2)} == {b"1", b"2"}
        given.close()

    def test_of_every_line_a_signal_handler_may_call_and_wait(self) -> None:
        with client(FakeServers()) as given:
            numbers = iter(range(2, 1_000))

            def handler() -> None:
                assert given.submit(b"x", 5.0).result(5.0) == b"%d" % next(numbers)

            given.submit(b"x", LONG_S).result(LONG_S)
            lines = at_each_line(handler, lambda: given.query(b"?", LONG_S).result(LONG_S))
            assert lines > 20

    def test_of_every_line_ctrl_c_may_come_and_the_next_call_works(self) -> None:
        """Schedule 18."""

        def ask() -> bytes:
            return given.query(b"?", LONG_S).result(LONG_S)

        with client(FakeServers(), ClientLimits(queries_max=2)) as given:
            assert ctrl_c_at_each_line(ask, ask) >= 20

    @pytest.mark.long
    def test_the_same_in_a_coroutine_whose_event_loop_continues(self) -> None:
        async def ask() -> bytes:
            return await given.perform(RawRequest(b"?", OperationKind.READ), LONG_S)

        loop = asyncio.new_event_loop()
        with client(FakeServers()) as given, contextlib.closing(loop):
            interruptions = ctrl_c_at_each_line(
                lambda: loop.run_until_complete(ask()), lambda: loop.run_until_complete(asyncio.wait_for(ask(), 5.0))
            )
            assert interruptions >= 20


class TestCallsOfOthers:
    """Of who asks servers in his own way, as watches do."""

    def test_are_made_by_the_sender_and_answered_once(self) -> None:
        servers, answers = FakeServers(), queue.SimpleQueue[bytes | None]()
        callers: list[threading.Thread] = []

        def begin(member: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], *_: int) -> bool:
            callers.append(threading.current_thread())
            if member == 0:
                done(method.encode() + data)
            return member == 0

        servers.begin = begin  # type: ignore[method-assign]
        with client(servers) as given:
            given.call(MemberId(0), "watch", b"!", answers.put)
            assert answers.get(timeout=LONG_S) == b"watch!"
            given.call(MemberId(1), "watch", b"!", answers.put)
            assert answers.get(timeout=LONG_S) is None
            assert callers == [given._thread] * 2
        given.call(MemberId(0), "watch", b"!", answers.put)  # closed
        assert answers.get(timeout=LONG_S) is None


class TestBounds:
    def test_commands_beyond_the_limit_are_rejected_at_once(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(commands_max=3)) as given:
            futures = [given.submit(b"a", LONG_S) for _ in range(4)]
            error = failure(futures[-1])
            assert isinstance(error, Overloaded)
            assert error.outcome == "not_done"
            assert not any(future.done() for future in futures[:3])

    def test_queries_have_a_limit_of_their_own(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(commands_max=1, queries_max=1)) as given:
            given.submit(b"a", LONG_S)
            first, second = given.query(b"a", LONG_S), given.query(b"a", LONG_S)
            assert isinstance(failure(second), Overloaded)
            assert not first.done()

    def test_so_have_bytes(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(waiting_bytes_max=10)) as given:
            given.submit(b"12345678", LONG_S)
            assert isinstance(failure(given.submit(b"123", LONG_S)), Overloaded)

    def test_room_comes_back_with_the_outcomes(self) -> None:
        with client(FakeServers(), ClientLimits(commands_max=1, waiting_bytes_max=5)) as given:
            for _ in range(5):
                given.submit(b"12345", LONG_S).result(LONG_S)


class TestClose:
    def test_ends_what_is_under_way_and_closes_the_servers(self) -> None:
        servers = FakeServers()
        servers.answering = False
        with client(servers) as given:
            futures = [given.submit(b"a", LONG_S), given.query(b"?", LONG_S)]
        assert [type(failure(future)) for future in futures] == [ClientClosed] * 2
        assert servers.closed

    def test_afterwards_every_operation_is_rejected(self) -> None:
        with client(FakeServers()) as given:
            pass
        error = failure(given.submit(b"a", LONG_S))
        assert isinstance(error, ClientClosed)
        assert error.outcome == "not_done"

    @pytest.mark.long
    def test_leaves_no_operation_without_an_outcome_that_comes_at_the_same_moment(self) -> None:
        def submit_until_closed(given: GroupClient, futures: list[Future[bytes]]) -> None:
            while not given.closed and len(futures) < 4_000:  # a busy machine may be long about closing
                futures.append(given.submit(b"a", LONG_S))

        for _ in range(20):
            futures: list[Future[bytes]] = []
            with client(FakeServers()) as given:
                threads = [threading.Thread(target=submit_until_closed, args=(given, futures)) for _ in range(4)]
                for thread in threads:
                    thread.start()
            for thread in threads:
                thread.join(LONG_S)
            assert len(wait(futures, LONG_S).done) == len(futures)

    def test_twice_is_once(self) -> None:
        with client(FakeServers()) as given:
            given.close()

    def test_in_a_callback_does_not_wait_for_itself(self) -> None:
        with client(FakeServers()) as given:
            future = given.submit(b"a", LONG_S)
            future.add_done_callback(lambda _: given.close())
            future.result(LONG_S)

    @pytest.mark.parametrize("kind", [AssertionError, SystemExit])
    def test_a_sender_that_failed_leaves_nobody_waiting(
        self, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
    ) -> None:
        class Broken(FakeServers):
            def begin(self, *args: object) -> bool:
                raise kind("a fault of ours")

        with client(Broken()) as given:
            error = failure(given.submit(b"a", LONG_S))
            assert isinstance(error, ClientClosed)
            assert error.outcome == "unknown"
        assert "the sender failed" in caplog.text
        assert "a fault of ours" in caplog.text


class TestObserve:
    def test_is_told_the_result_and_how_it_came_about_before_the_future_ends(self) -> None:
        seen: list[tuple[Result, OperationReport]] = []
        with client(FakeServers()) as given:
            given.submit(b"a", LONG_S, observe=lambda *told: seen.append(told)).result(LONG_S)
        assert seen == [(b"1", OperationReport(attempts=1, server=0, leader=0, term=1))]  # type: ignore[arg-type]

    def test_is_told_of_failures_and_of_rejections(self) -> None:
        seen: list[Result] = []
        servers = FakeServers()
        servers.answering = False
        with client(servers, ClientLimits(queries_max=1)) as given:
            for _ in range(2):
                given.query(b"a", LONG_S, observe=lambda result, report: seen.append(result))
        assert [type(result) for result in seen] == [Overloaded, ClientClosed]

    @pytest.mark.parametrize("kind", [ValueError, SystemExit])
    def test_its_mistakes_cost_nobody_an_answer(
        self, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
    ) -> None:
        def broken(result: Result, report: OperationReport) -> None:
            raise kind("observer")

        with client(FakeServers()) as given:
            assert given.submit(b"a", LONG_S, observe=broken).result(LONG_S) == b"1"
            assert given.submit(b"b", LONG_S).result(LONG_S) == b"2"
        assert "recording an operation failed" in caplog.text
