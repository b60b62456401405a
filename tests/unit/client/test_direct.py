"""The client's fast path: a lone blocking caller makes its first attempt itself, bypassing the sender thread.

If that attempt fails, the sender takes over. Most tests run twice against a group in this process: "near" has real
sockets, as for a server on the same node, and "far" has none. While `servers.holding` is set, requests wait unanswered
until the test releases them.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import queue
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any, cast
from unittest import mock

import pytest

from raft_actors import kv
from raft_actors.client import sender
from raft_actors.client.direct import DirectAttempt
from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind, OperationReport, RawRequest, Result
from raft_actors.client.sender import GroupClient
from raft_actors.common.clock import ClientRuntime
from raft_actors.core.types import MemberId
from raft_actors.errors import ClientClosed, OperationError, Timeout
from raft_actors.protocol.client_messages import decode_query
from raft_actors.recording.recorder import RowBuffer
from raft_actors.sockets import connections, server_link
from tests.support.client.interrupts import LONG_S, at_each_line, ctrl_c_at_each_line, submit
from tests.support.client.sockets import NearServers, ready_for_exchanges
from tests.support.client.world import FakeServers, Rig
from tests.support.kv.watched import WatchedServers
from tests.support.peer.running import wait_for
from tests.support.server.builders import Journal

ATTEMPT_MS = 60_000
"""No attempt is late unless the test moves the clock."""
LIMITS = ClientLimits(attempt_ms=ATTEMPT_MS, call_ms=ATTEMPT_MS, commands_max=3)
TIMEOUT_S = 86_400.0


class SkippingClock(ClientRuntime):
    skipped_ms = 0

    def now_ms(self) -> int:
        return super().now_ms() + self.skipped_ms


class Caller:
    """A `GroupClient` whose sender never wakes by itself, and the commands submitted to it."""

    def __init__(self, servers: FakeServers) -> None:
        self.servers, self.clock = servers, SkippingClock()
        self.client = GroupClient("test", servers, limits=LIMITS, runtime=self.clock)
        self.futures: dict[bytes, Future[bytes]] = {}
        self._numbers = itertools.count()

    @property
    def applied(self) -> list[bytes]:
        return cast(Journal, self.servers.group.machines[0]).commands

    def put(self, timeout_s: float = TIMEOUT_S) -> None:
        command = b"%d" % next(self._numbers)
        self.futures[command] = future = self.client.begin_direct(RawRequest(command), timeout_s)
        future.attempt(math.inf)
        assert self.applied[int(future.result(LONG_S)) - 1] == command

    def stall_before_sending(self) -> Future[bytes]:
        """Begins a direct attempt, like a caller that then stalls just before sending."""
        future = self.client.begin_direct(RawRequest(b"x"), TIMEOUT_S)
        assert self.client._fast_path is not None
        assert cast(DirectAttempt, self.client._fast_path._state).try_acquire()
        return future

    def wait_for_fast_path(self) -> None:
        """Returns when a whole put has left the sender asleep."""

        def is_undisturbed() -> bool:
            fast_path = self.client._fast_path
            self.put()
            return fast_path is not None and self.client._fast_path is fast_path

        wait_for(is_undisturbed)
        if isinstance(self.servers, NearServers):  # an interrupt costs the connection
            ready_for_exchanges(self.servers.link)

    def expire_attempt(self) -> None:
        self.clock.skipped_ms += ATTEMPT_MS
        self.client._wake()

    def assert_each_applied_once(self) -> None:
        """Includes the commands whose callers were interrupted."""
        for command, future in self.futures.items():
            assert self.applied[int(future.result(LONG_S)) - 1] == command
        assert max(Counter(self.applied).values()) == 1


@pytest.fixture(autouse=True)
def no_idle_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "IDLE_S", TIMEOUT_S)
    monkeypatch.setattr(sender, "FIRST_LOSS_MS", ATTEMPT_MS)


@pytest.fixture(params=[NearServers, FakeServers], ids=["near", "far"])
def caller(request: pytest.FixtureRequest) -> Iterator[Caller]:
    caller = Caller(request.param())
    with closing(caller.client):
        caller.wait_for_fast_path()
        yield caller


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as threads:
        yield threads


class TestALoneCaller:
    @pytest.mark.parametrize("kind", [OperationKind.COMMAND, OperationKind.READ, OperationKind.STALE])
    def test_a_call_bypasses_the_batcher(self, caller: Caller, kind: OperationKind) -> None:
        caller.servers.group.batches.clear()
        with mock.patch.object(caller.client._batcher, "begin") as begin:
            for _ in range(30):
                future = caller.client.begin_direct(RawRequest(b"x", kind), TIMEOUT_S)
                future.attempt(math.inf)
                assert future.done()
        assert not begin.called
        asked = Counter(member for member, _ in caller.servers.group.batches)
        assert asked == ({0: 10, 1: 10, 2: 10} if kind is OperationKind.STALE else {0: 30})

    @pytest.mark.parametrize("caller", [NearServers], indirect=True)
    def test_a_call_over_a_socket_wakes_no_thread(self, caller: Caller) -> None:
        with mock.patch.object(caller.client, "_wake") as wake:
            caller.put()
        assert not wake.called

    @pytest.mark.parametrize("caller", [FakeServers], indirect=True)
    def test_the_write_of_an_exiting_worker_counts_as_unfinished_before_it_is_sent(self, caller: Caller) -> None:
        seen, begin = [], caller.servers.begin

        def noting_begin(*call: Any) -> bool:
            seen.append(caller.client.has_unfinished_writes)
            return begin(*call)

        with mock.patch.multiple(caller.servers, begin=noting_begin, reachable_at_exit=caller.servers.members):
            caller.put()
        assert seen == [True]
        caller.assert_each_applied_once()

    @pytest.mark.long
    def test_locks_and_queues_also_bypass_the_batcher(self) -> None:
        client = GroupClient("test", WatchedServers(), limits=LIMITS)
        with kv.Client("test", timeout_s=LONG_S, make_client=lambda: client) as store:

            def needs_no_batcher() -> bool:
                with mock.patch.object(client._batcher, "revoke", wraps=client._batcher.revoke) as revoke:
                    fast_path = client._fast_path
                    store.put("a", store.get("a"))
                    with store.lock("lock"):
                        store.queue("jobs").put(1)
                    store.queue("jobs").get()
                return fast_path is not None and not revoke.called

            wait_for(needs_no_batcher)

    def test_a_direct_call_is_reported_to_its_observer(self, caller: Caller) -> None:
        seen: list[tuple[Result, OperationReport]] = []
        future = caller.client.begin_direct(RawRequest(b"x"), TIMEOUT_S, lambda *ended: seen.append(ended))
        future.attempt(math.inf)
        assert seen == [(future.result(0), OperationReport(attempts=1, server=0, leader=0, term=1))]  # type: ignore[arg-type]

    def test_a_direct_call_does_not_overtake_an_earlier_future(self, caller: Caller) -> None:
        with mock.patch.object(caller.client, "_wake"):  # the sender has not got the processor yet
            submit(caller.client, b"first", TIMEOUT_S)
        caller.put()
        assert caller.applied[-2] == b"first"


class TestTheSenderTakesOver:
    def test_after_a_rejection(self, caller: Caller) -> None:
        caller.servers.group.elect(1)
        caller.put()
        caller.assert_each_applied_once()

    def test_after_a_lost_answer(self, caller: Caller) -> None:
        begin = caller.servers.begin

        def lose_the_answer(member_id: MemberId, method: str, data: bytes, done: mock.Mock, *_: int) -> bool:
            del caller.servers.begin
            return begin(member_id, method, data, lambda _: done(None))

        caller.servers.begin = lose_the_answer  # type: ignore[method-assign,assignment]
        caller.put()
        caller.assert_each_applied_once()

    def test_when_the_callers_wait_is_over(self, caller: Caller) -> None:
        caller.servers.holding = True
        future = caller.client.begin_direct(RawRequest(b"x"), TIMEOUT_S)
        future.attempt(0.01)
        caller.servers.holding = False
        while not future.done():
            with contextlib.suppress(queue.Empty):
                caller.servers._held.get(timeout=0.01)()
        assert caller.applied.count(b"x") == 1

    def test_at_the_deadline_the_attempt_is_unknown_and_is_never_applied_later(self, caller: Caller) -> None:
        caller.servers.holding = True
        future = caller.client.begin_direct(RawRequest(b"x"), ATTEMPT_MS / 1000)
        future.attempt(0.01)
        caller.expire_attempt()
        failure = future.exception(LONG_S)
        assert isinstance(failure, Timeout)
        assert failure.outcome == "unknown"
        caller.servers.holding = False
        caller.put()
        caller.servers.release()
        assert b"x" not in caller.applied

    def test_an_attempt_that_was_never_sent_ends_as_not_done(self, caller: Caller) -> None:
        future = caller.client.begin_direct(RawRequest(b"x"), 2 * ATTEMPT_MS / 1000)
        caller.servers.group.elect(None)
        future.attempt(0)
        wait_for(
            lambda: caller.client._fast_path is None and not caller.client._inbox and not caller.client._batcher._calls
        )
        caller.expire_attempt()
        caller.expire_attempt()
        assert cast(OperationError, future.exception(LONG_S)).outcome == "not_done"

    def test_close_ends_a_stalled_attempt_as_unknown(self, caller: Caller) -> None:
        future = caller.stall_before_sending()
        caller.client.close()
        failure = future.exception(LONG_S)
        assert isinstance(failure, ClientClosed)
        assert failure.outcome == "unknown"


class TestACarriedCall:
    @pytest.fixture
    def far(self) -> Iterator[Caller]:
        caller = Caller(FakeServers())
        with closing(caller.client):
            caller.wait_for_fast_path()
            yield caller

    def test_its_answer_is_accepted_after_the_caller_has_handed_it_over(self, far: Caller) -> None:
        far.servers.holding = True
        future = far.client.begin_direct(RawRequest(b"x"), TIMEOUT_S)
        future.attempt(0.01)
        wait_for(lambda: any(not call.is_direct for call in tuple(far.client._batcher._calls.values())))
        far.servers.release()
        assert far.applied[int(future.result(LONG_S)) - 1] == b"x"

    def test_a_slow_call_to_a_port_is_handed_over_and_its_answer_accepted(self, far: Caller) -> None:
        begin = far.servers.begin

        def exchange(member_id: MemberId, method: str, data: bytes, timeout_s: float) -> None:
            raise server_link.StillOpen(lambda done: begin(member_id, method, data, done))

        with mock.patch.multiple(far.servers, exchange=exchange, begin=mock.Mock(return_value=True)):
            far.put()  # a repeat would get no answer
        far.assert_each_applied_once()

    def test_the_servers_learn_of_a_silent_call_before_its_repeat(self, far: Caller) -> None:
        calls = mock.Mock()
        calls.begin.side_effect = far.servers.begin
        exchange = mock.Mock(side_effect=server_link.StillOpen(lambda done: None))
        with mock.patch.multiple(far.servers, exchange=exchange, begin=calls.begin, note_silence=calls.note_silence):
            future = far.client.begin_direct(RawRequest(b"x"), TIMEOUT_S)
            future.attempt(math.inf)
            far.expire_attempt()
            future.result(LONG_S)
        assert calls.mock_calls[0] == mock.call.note_silence(0)
        assert far.applied.count(b"x") == 1

    def test_all_attempts_at_a_query_name_one_batch_and_no_other_query_does(self, far: Caller) -> None:
        with mock.patch.object(far.servers, "begin", wraps=far.servers.begin) as begin:
            for is_rejected in (False, False, True):
                if is_rejected:
                    far.servers.group.elect(1)
                future = far.client.begin_direct(RawRequest(b"x", OperationKind.READ), TIMEOUT_S)
                future.attempt(math.inf)
                future.result(LONG_S)
        queries = [decode_query(call.args[2]) for call in begin.call_args_list]
        first, second, third, *retries = [each.batch_number for each in queries if each.requests == [b"x"]]
        assert len({0, first, second, third}) == 4
        assert set(retries) == {third}

    def test_an_answer_that_comes_during_the_hand_over_is_passed_on_once(self) -> None:
        carried, forward = sender._CarriedCall(), mock.Mock()
        carried.end(b"answer")
        carried.forward_to(forward)
        forward.assert_called_once_with(b"answer")


class TestConcurrentCallers:
    def test_a_stalled_caller_does_not_block_other_callers(self, caller: Caller) -> None:
        future = caller.stall_before_sending()
        caller.client.begin(RawRequest(b"renewal", OperationKind.URGENT), TIMEOUT_S).result(LONG_S)
        caller.put()
        caller.expire_attempt()
        assert future.result(LONG_S) == b"%d" % len(caller.applied)
        assert not caller.client._batcher._calls, "the attempt keeps its slot"

    @pytest.mark.long
    def test_each_concurrent_command_is_applied_once(self, caller: Caller, threads: ThreadPoolExecutor) -> None:
        room = threading.Semaphore(LIMITS.commands_max - 1)

        def put(_: int) -> None:
            with room:
                caller.put()

        list(threads.map(put, range(400)))
        caller.assert_each_applied_once()


class TestInterruptionAtEveryLine:
    """Interrupts a call at each line in turn. Answers are read in fragments, so that some lines find half a frame."""

    @pytest.fixture(autouse=True)
    def small_reads(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(connections, "READ_BYTES", 12)

    @pytest.mark.long
    def test_the_client_survives_ctrl_c(self, caller: Caller) -> None:
        def go_on() -> None:
            caller.put()
            caller.wait_for_fast_path()

        assert ctrl_c_at_each_line(caller.put, go_on) > 80
        caller.assert_each_applied_once()
        assert caller.applied == sorted(caller.applied, key=int), "an interrupted put came after the next one"

    @pytest.mark.parametrize("caller", [NearServers], indirect=True)
    def test_a_timeout_error_from_a_signal_handler_reaches_the_caller(self, caller: Caller) -> None:
        """`TimeoutError` is an `OSError`. Mistaken for a socket error, it would report a sent call as not sent."""
        alarm = mock.Mock(side_effect=TimeoutError)
        for line in itertools.count(1):
            with contextlib.suppress(TimeoutError):
                line_count = at_each_line(alarm, caller.put, only=line, within="raft_actors/sockets")
                assert line_count < line, "the error was swallowed"
                break
            caller.wait_for_fast_path()
        assert line > 15

    @pytest.mark.slow(except_cases=1)
    @pytest.mark.long
    def test_a_signal_handler_may_call_and_wait(self, caller: Caller) -> None:
        for line in itertools.count(1):
            if at_each_line(caller.put, caller.put, only=line) < line:
                break
            caller.wait_for_fast_path()
        assert line > 80
        caller.assert_each_applied_once()

    def test_a_signal_handler_may_record_while_a_row_is_being_recorded(self) -> None:
        rows = RowBuffer(1_000)
        line_count = at_each_line(lambda: rows.offer("ops", {}), lambda: rows.offer("ops", {}), within="recording")
        assert len(rows._waiting) == rows._count == line_count + 1


class TestNoFastPath:
    def test_for_commands_before_the_session_is_open(self) -> None:
        rig = Rig()
        rig.read()
        rig.pass_time(1_000)
        rig.submit_directly(b"x", 5_000, is_revoked=False)
        assert rig.direct_count == 0

    def test_for_commands_after_the_session_may_have_expired(self) -> None:
        rig = Rig().connected()
        rig.pass_time(rig.limits.session_idle_ms)
        rig.submit_directly(b"x", 5_000, is_revoked=False)
        assert rig.direct_count == 0

    def test_while_callers_that_were_answered_together_are_expected_back(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda _: "hold"
        rig.submit(), rig.submit()
        rig.pass_time(100)
        rig.deliver_held()
        assert rig.batcher.open_fast_path(rig.now_ms) is None
        assert rig.batcher.open_fast_path(rig.now_ms + 100) is not None
