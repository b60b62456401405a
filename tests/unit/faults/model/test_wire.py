"""`FaultyWire` applies fault rules to calls between nodes. The caller gets exactly one outcome for each call.

The test plays both ends through `Call` (calls.py): `call.begun` holds the requests that reached the callee, and
`call.told` the outcome that reached the caller. `settle` waits for delayed messages.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from queue import Queue
from random import Random
from unittest import mock

import pytest

import raft_actors.faults.model.wire
from raft_actors.faults.model.rules import Cut, Delay, Drop, Duplicate, Message, Part, Rule, SlowDisk, Unavailable
from raft_actors.faults.model.wire import FaultyWire, size_of
from raft_actors.network.actors import DIRECT
from raft_actors.network.pending import CallLost
from raft_actors.recording.calls import CallRecords
from tests.support.peer.running import wait_for
from tests.unit.faults.model.calls import (
    DEADLINE_S,
    HERE,
    HOLD_REPLIES,
    HOLD_REQUESTS,
    LATE_REPLIES,
    LATE_REQUESTS,
    LOST_REPLIES,
    LOST_REQUESTS,
    THERE,
    TWICE,
    Call,
    settle,
)


@pytest.fixture(name="wire")
def fixture_wire(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyWire]:
    """A wire whose thread never wakes by itself, so that a missing wake-up fails the test."""
    monkeypatch.setattr(raft_actors.faults.model.wire, "IDLE_S", 10 * DEADLINE_S)
    wire = FaultyWire(HERE, Random(1))
    yield wire
    wire.close()


def threads_of(wire: FaultyWire) -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == f"faulty wire of {wire.node}"]


class TestBegin:
    """Which thread runs `begin`, the function that makes the real call, and where its exceptions go."""

    def test_without_rules_request_and_reply_pass_synchronously(self, wire: FaultyWire) -> None:
        call = Call().send(wire)
        call.begun.get_nowait().set_result(b"yes")
        assert call.told.get_nowait().result() == b"yes"
        assert call.is_silent

    @pytest.mark.parametrize("rules", [(), (LATE_REPLIES,), (HOLD_REPLIES,)], ids=["no rule", "late", "held"])
    def test_an_exception_from_an_undelayed_begin_is_raised_by_send(
        self, wire: FaultyWire, rules: tuple[Rule, ...]
    ) -> None:
        wire.set_rules(rules)
        call = Call(OSError("no more calls"))
        with pytest.raises(OSError, match="no more calls"):
            call.send(wire)
        settle(wire)
        assert call.told.empty()

    @pytest.mark.parametrize("rule", [LATE_REQUESTS, HOLD_REQUESTS], ids=["late", "held"])
    def test_an_exception_from_a_delayed_begin_becomes_the_outcome(self, wire: FaultyWire, rule: Rule) -> None:
        wire.set_rules([rule])
        rejection = OSError("no more calls")
        call = Call(rejection).send(wire)
        settle(wire)
        assert call.next_told().exception() is rejection
        call.next_begun()
        assert call.is_silent

    def test_a_delayed_request_is_sent_by_the_wires_thread(self, wire: FaultyWire) -> None:
        wire.set_rules([LATE_REQUESTS])
        made_by: Queue[threading.Thread] = Queue()

        def begin() -> Future[object]:
            made_by.put(threading.current_thread())
            return Future()

        wire.send(THERE, "append_entries", 0, begin, lambda future: None)
        assert made_by.get(timeout=DEADLINE_S) in threads_of(wire)

    def test_the_direct_wire_passes_calls_through_unchanged(self) -> None:
        call = Call().send(DIRECT)
        DIRECT.close()
        call.begun.get_nowait().set_result(b"yes")
        assert call.told.get_nowait().result() == b"yes"
        with pytest.raises(OSError, match="no more calls"):
            Call(OSError("no more calls")).send(DIRECT)


class TestLost:
    """A lost request or reply raises `CallLost`."""

    @pytest.mark.parametrize("part", Part)
    @pytest.mark.parametrize("told_ms", [0, 60_000])
    def test_it_has_one_row_even_before_it_fails(self, wire: FaultyWire, part: Part, told_ms: int) -> None:
        records, call = CallRecords(HERE, recorder := mock.Mock(now_ns=lambda: 0)), Call(b"yes")
        wire.set_rules([Drop(part=part, probability=1.0, told_ms=(told_ms, told_ms))])
        wire.send(THERE, "append_entries", 0, call.begin, *records.watch(THERE, "append_entries", 0, call.told.put))
        settle(wire)
        rows = [each.args[1] for each in recorder.record.call_args_list]
        assert [(row["outcome"], row["latency_ms"]) for row in rows] == [("dropped", told_ms)]

    def test_a_lost_request_never_reaches_the_callee(self, wire: FaultyWire) -> None:
        wire.set_rules([LOST_REQUESTS])
        call = Call(b"yes").send(wire)
        assert isinstance(call.next_told().exception(), CallLost)
        settle(wire)
        assert call.is_silent

    def test_a_lost_reply_raises_call_lost_although_the_call_ran(self, wire: FaultyWire) -> None:
        wire.set_rules([LOST_REPLIES])
        call = Call(b"yes").send(wire)
        assert call.next_begun().result() == b"yes"
        assert isinstance(call.next_told().exception(), CallLost)
        settle(wire)
        assert call.is_silent

    @pytest.mark.parametrize(
        "rule", [HOLD_REPLIES, LOST_REPLIES, Cut(src=THERE, dst=HERE), LATE_REPLIES], ids=lambda rule: str(rule.row())
    )
    def test_a_failure_of_the_callee_bypasses_the_rules_for_replies(self, wire: FaultyWire, rule: Rule) -> None:
        wire.set_rules([rule])
        call = Call().send(wire)
        failure = OSError("the actor died")
        call.begun.get_nowait().set_exception(failure)
        assert call.told.get_nowait().exception() is failure

    @pytest.mark.long
    def test_calls_lost_on_a_cut_link_do_not_delay_calls_after_the_heal(self, wire: FaultyWire) -> None:
        """As labrpc's `TestRegression1`: after twenty calls on a cut link and a heal, the callee sees only the next
        call.
        """
        wire.set_rules([Cut(src=HERE, dst=THERE), Unavailable(told_ms=(1000, 1000))])
        pending = [Call(b"yes").send(wire) for _ in range(20)]
        wire.set_rules(())
        call = Call(b"yes").send(wire)
        assert call.told.get_nowait().result() == b"yes", "delivered synchronously"
        assert all(each.is_silent for each in pending), "none was under way any more"
        assert all(isinstance(each.next_told().exception(), CallLost) for each in pending)
        assert [each.begun.qsize() for each in (*pending, call)] == [*[0] * 20, 1]

    def test_rules_match_a_reply_in_the_reverse_direction(self, wire: FaultyWire) -> None:
        wire.set_rules([Cut(src=HERE, dst=THERE, part=Part.REPLY), Delay(src=THERE, part=Part.REQUEST, ms=(50, 50))])
        assert Call(b"yes").send(wire).told.get_nowait().result() == b"yes"


class TestDuplicates:
    """A duplicate request reaches the callee again, but gives the caller no second outcome."""

    def test_the_answer_to_a_duplicate_request_is_ignored(self, wire: FaultyWire) -> None:
        """The duplicate may reach a restarted process, whose answer says nothing about the original."""
        wire.set_rules([TWICE])
        call = Call().send(wire)
        first, second = call.next_begun(), call.next_begun()
        second.set_result(b"I do not lead")
        settle(wire)
        assert call.told.empty()
        first.set_exception(OSError("the actor died"))
        assert isinstance(call.told.get_nowait().exception(), OSError)
        assert call.is_silent

    def test_no_duplicate_is_sent_after_the_call_has_ended(self, wire: FaultyWire) -> None:
        wire.set_rules([TWICE])
        call = Call(b"first", b"second").send(wire)
        assert call.next_told().result() == b"first"
        settle(wire)
        call.next_begun()
        assert call.is_silent

    def test_no_duplicate_is_sent_after_the_original_was_rejected(self, wire: FaultyWire) -> None:
        wire.set_rules([TWICE])
        rejected = OSError("no more calls")
        call = Call(rejected, b"second").send(wire)
        assert call.next_told().exception() is rejected
        settle(wire)
        call.next_begun()
        assert call.is_silent

    def test_a_duplicate_reply_is_delivered_once(self, wire: FaultyWire) -> None:
        wire.set_rules([Duplicate(src=THERE, probability=1.0, late_ms=(1, 1))])
        call = Call(b"yes").send(wire)
        assert call.next_told().result() == b"yes"
        settle(wire)
        call.next_begun()
        assert call.is_silent

    def test_a_failed_duplicate_does_not_end_the_call(self, wire: FaultyWire) -> None:
        wire.set_rules([TWICE])
        call = Call().send(wire)
        first, second = call.next_begun(), call.next_begun()
        second.set_exception(OSError("the actor died"))
        settle(wire)
        assert call.told.empty()
        first.set_result(b"first")
        assert call.told.get_nowait().result() == b"first"
        assert call.is_silent


class TestHeld:
    """Held messages can be listed, and released or dropped one by one."""

    def test_held_lists_messages_in_the_order_sent(self, wire: FaultyWire) -> None:
        wire.set_rules([HOLD_REQUESTS, Cut(src=2, dst=HERE, held=True)])
        Call().send(wire)
        answered = Call(b"yes").send(wire, 2)
        assert [held.message for held in wire.held()] == [
            Message(HERE, THERE, "append_entries", Part.REQUEST),
            Message(2, HERE, "append_entries", Part.REPLY),
        ]
        assert answered.begun.get_nowait().result() == b"yes", "it ran; its reply waits"

    def test_single_held_requests_can_be_released_or_dropped(self, wire: FaultyWire) -> None:
        wire.set_rules([HOLD_REQUESTS])
        calls = [Call(b"yes").send(wire) for _ in range(4)]
        settle(wire, HOLD_REQUESTS)
        numbers = [held.number for held in wire.held()]
        wire.end_held(numbers[2], True)
        assert calls[2].next_told().result() == b"yes"
        wire.end_held(numbers[1], False)
        assert isinstance(calls[1].next_told().exception(), CallLost)
        settle(wire, HOLD_REQUESTS)
        assert [held.number for held in wire.held()] == [numbers[0], numbers[3]]
        assert [call.begun.qsize() for call in calls] == [0, 0, 1, 0]
        settle(wire)
        assert [calls[number].next_told().result() for number in (0, 3)] == [b"yes", b"yes"]
        assert wire.held() == ()

    def test_single_held_replies_can_be_released_or_dropped(self, wire: FaultyWire) -> None:
        wire.set_rules([HOLD_REPLIES])
        calls = [Call(f"{number}".encode()).send(wire) for number in range(3)]
        settle(wire, HOLD_REPLIES)
        numbers = [held.number for held in wire.held()]
        wire.end_held(numbers[2], True)
        assert calls[2].next_told().result() == b"2"
        wire.end_held(numbers[0], False)
        assert isinstance(calls[0].next_told().exception(), CallLost)
        wire.set_rules(())
        assert calls[1].next_told().result() == b"1"

    def test_end_held_ignores_a_number_that_is_not_held(self, wire: FaultyWire) -> None:
        wire.set_rules([HOLD_REQUESTS])
        call = Call(b"yes").send(wire)
        (held,) = wire.held()
        for number in (held.number - 1, held.number + 1):
            wire.end_held(number, True)
            wire.end_held(number, False)
        settle(wire, HOLD_REQUESTS)
        assert wire.held() == (held,)
        assert call.is_silent


class TestCounts:
    """A request's size is given by its caller, and a reply's size is measured."""

    @pytest.mark.parametrize(
        ("answer", "size_bytes"),
        [
            (b"", 0),
            (b"four", 4),
            (memoryview(b"three")[1:4], 3),
            (memoryview(b"12345678").cast("I"), 8),
            ((b"head", memoryview(b"body!")), 9),
            ((b"head", (b"a", 7, b"bc")), 7),
            ((b"head", [b"behind a reference"]), 4),
            ((), 0),
            (None, 0),
            ("text", 0),
            (12345, 0),
        ],
        ids=lambda value: None if isinstance(value, int) else type(value).__name__,
    )
    def test_request_and_reply_sizes_are_counted(self, wire: FaultyWire, answer: object, size_bytes: int) -> None:
        assert size_of(answer) == size_bytes
        Call(answer).send(wire, size_bytes=11)
        requests, replies = wire.counts()
        assert (requests["src"], requests["dst"], requests["part"]) == (HERE, THERE, "request")
        assert (requests["offered"], requests["size_bytes"]) == (1, 11)
        assert (replies["src"], replies["dst"], replies["part"]) == (THERE, HERE, "reply")
        assert (replies["offered"], replies["size_bytes"]) == (1, size_bytes)

    def test_a_lost_request_is_counted_and_a_failed_call_counts_no_reply(self, wire: FaultyWire) -> None:
        wire.set_rules([LOST_REQUESTS])
        Call().send(wire, size_bytes=7).next_told()
        wire.set_rules(())
        Call().send(wire, size_bytes=5).next_begun().set_exception(OSError("the actor died"))
        (requests,) = wire.counts()
        assert (requests["offered"], requests["size_bytes"], requests["dropped"]) == (2, 12, 1)


class TestBypass:
    """A client's fast path makes its call itself while no rule matches it, and reports the call afterwards."""

    @staticmethod
    def receive(wire: FaultyWire, answer: bytes | None = b"yes", timeout_s: float = DEADLINE_S) -> bool:
        return wire.receive(THERE, "query", 7, answer, time.monotonic() + timeout_s)

    @pytest.mark.parametrize("rule", [HOLD_REQUESTS, HOLD_REPLIES, LATE_REQUESTS, LOST_REPLIES, TWICE], ids=str)
    def test_a_rule_for_either_leg_forbids_it_until_the_heal(self, wire: FaultyWire, rule: Rule) -> None:
        wire.set_rules([rule])
        assert not wire.is_clear(THERE, "query")
        wire.set_rules(())
        assert wire.is_clear(THERE, "query")

    def test_unknown_rules_forbid_it_and_other_links_rules_do_not(self, wire: FaultyWire) -> None:
        wire.wait_for_rules()
        assert not wire.is_clear(THERE, "query")
        wire.set_rules([Cut(src=HERE, dst=2), Cut(method="submit"), SlowDisk(node=THERE, sync_ms=30)])
        assert wire.is_clear(THERE, "query")

    def test_it_is_counted_without_the_wires_lock(self, wire: FaultyWire) -> None:
        with ThreadPoolExecutor(1) as pool, wire._changed:
            assert pool.submit(wire.is_clear, THERE, "query").result(DEADLINE_S)
            assert pool.submit(self.receive, wire).result(DEADLINE_S)
            assert pool.submit(self.receive, wire, None).result(DEADLINE_S)
        counted = [(row["part"], row["untouched"], row["size_bytes"]) for row in wire.counts()]
        assert counted == [("request", 2, 14), ("reply", 1, 3)]

    @pytest.mark.parametrize(("rule", "column"), [(LATE_REPLIES, "delayed"), (LOST_REPLIES, "dropped")])
    def test_a_rule_that_comes_during_the_call_applies_to_the_reply(
        self, wire: FaultyWire, rule: Rule, column: str
    ) -> None:
        wire.set_rules([rule, LOST_REQUESTS])
        assert self.receive(wire) == (column == "delayed")
        reply, request = wire.counts()
        assert (reply[column], request["untouched"], request["dropped"]) == (1, 1, 0)

    def test_a_dropped_reply_is_reported_although_the_caller_stops_waiting_first(self, wire: FaultyWire) -> None:
        wire.set_rules([Drop(src=THERE, probability=1.0, told_ms=(60_000, 60_000))])
        dropped: Queue[float] = Queue()
        assert not wire.receive(THERE, "query", 7, b"yes", time.monotonic() + 0.01, dropped.put)
        assert dropped.get(timeout=DEADLINE_S) == 60_000

    def test_a_held_reply_waits_for_the_heal_but_not_beyond_the_callers_time(self, wire: FaultyWire) -> None:
        wire.set_rules([HOLD_REPLIES])
        assert not self.receive(wire, timeout_s=0.01)
        with ThreadPoolExecutor(1) as pool:
            receiving = pool.submit(self.receive, wire)
            wait_for(lambda: len(wire.held()) == 2)
            assert not receiving.done()
            wire.set_rules(())
            assert receiving.result(DEADLINE_S)


class TestSeed:
    def test_the_same_seed_loses_the_same_calls(self, wire: FaultyWire) -> None:
        def lost(seed: str) -> list[bool]:
            wire.seed(seed)
            calls = [Call(b"yes").send(wire) for _ in range(64)]
            return [call.next_told().exception() is not None for call in calls]

        wire.set_rules([Drop(dst=THERE, probability=0.5, told_ms=(0, 0))])
        first = lost("7/0")
        assert 10 < sum(first) < 54
        assert lost("7/0") == first
        assert lost("8/0") != first


class TestThreads:
    """Callbacks run without the wire's lock, and an exception in one does not affect other calls."""

    @pytest.mark.parametrize(
        "rules",
        [(), (LATE_REQUESTS,), (LATE_REPLIES,), (LOST_REQUESTS,), (LOST_REPLIES,), (HOLD_REQUESTS,), (HOLD_REPLIES,)],
        ids=lambda rules: ", ".join(str(rule.row()) for rule in rules),
    )
    def test_a_callback_may_wait_for_another_thread_that_uses_the_wire(
        self, wire: FaultyWire, rules: tuple[Rule, ...]
    ) -> None:
        wire.set_rules(rules)
        told: Queue[object] = Queue()
        with ThreadPoolExecutor(2) as pool:

            def use_wire() -> int:
                wire.set_rules(rules)
                return len(wire.held()) + len(wire.counts())

            def begin() -> Future[object]:
                assert pool.submit(use_wire).result(DEADLINE_S) > 0
                future: Future[object] = Future()
                future.set_result(b"yes")
                return future

            def ended(future: Future[object]) -> None:
                told.put(pool.submit(use_wire).result(DEADLINE_S))

            wire.send(THERE, "append_entries", 0, begin, ended)
            wire.set_rules(rules)
            for held in wire.held():
                wire.end_held(held.number, True)
            told.get(timeout=DEADLINE_S)

    def test_a_callback_may_send_another_call(self, wire: FaultyWire) -> None:
        wire.set_rules([LATE_REQUESTS, LATE_REPLIES])
        again = Call(b"again")

        def ended(future: Future[object]) -> None:
            again.send(wire)

        wire.send(THERE, "append_entries", 0, Call(b"yes").begin, ended)
        assert again.next_told().result() == b"again"

    @pytest.mark.parametrize("rule", [LATE_REQUESTS, LATE_REPLIES, LOST_REQUESTS], ids=lambda rule: str(rule.row()))
    def test_an_exception_in_a_callback_is_logged_and_the_thread_survives(
        self, wire: FaultyWire, rule: Rule, caplog: pytest.LogCaptureFixture
    ) -> None:
        wire.set_rules([rule])

        def ended(future: Future[object]) -> None:
            raise ValueError("of the caller")

        wire.send(THERE, "append_entries", 0, Call(b"yes").begin, ended)
        settle(wire)
        assert len(threads_of(wire)) == 1
        assert "of the caller" in caplog.text

    def test_a_message_that_is_due_sooner_wakes_the_thread(self, wire: FaultyWire) -> None:
        wire.set_rules([Delay(dst=2, ms=(3_600_000, 3_600_000)), LATE_REQUESTS])
        late = Call().send(wire, 2)
        assert Call(b"yes").send(wire).next_told().result() == b"yes"
        assert late.is_silent


class TestClose:
    """A closed wire carries nothing any more."""

    def test_close_joins_the_subscriber_thread(self, wire: FaultyWire) -> None:
        """That thread calls Ray, and a call after Ray's shutdown would end the process."""
        follower = threading.Thread(target=wire.end.result)
        wire.start_subscriber(follower)
        assert follower.is_alive()
        wire.close()
        assert not follower.is_alive()

    def test_close_ends_the_thread_and_drops_messages_in_flight(self, wire: FaultyWire) -> None:
        wire.set_rules([HOLD_REQUESTS, Delay(dst=2, ms=(500, 500)), Delay(src=3, ms=(500, 500)), Cut(src=HERE, dst=4)])
        calls = [Call(b"yes").send(wire, dst) for dst in (THERE, 2, 3, 4)]
        calls[2].next_begun()
        (thread,) = threads_of(wire)
        assert not wire.closed
        wire.close()
        assert wire.closed
        assert not thread.is_alive()
        wire.set_rules(())
        for held in wire.held():
            wire.end_held(held.number, True)
        assert all(call.is_silent for call in calls)
        wire.close()

    def test_answers_after_close_are_dropped(self, wire: FaultyWire) -> None:
        calls = [Call().send(wire) for _ in range(2)]
        wire.close()
        calls[0].next_begun().set_result(b"yes")
        calls[1].next_begun().set_exception(OSError("the actor died"))
        assert all(call.is_silent for call in calls)

    @pytest.mark.parametrize("rules", [(), (LATE_REQUESTS,), (HOLD_REQUESTS,)], ids=["no rule", "late", "held"])
    def test_no_request_is_sent_after_close(self, wire: FaultyWire, rules: tuple[Rule, ...]) -> None:
        wire.set_rules(rules)
        wire.close()
        assert Call(b"yes").send(wire).is_silent
        assert wire.held() == ()

    def test_a_callback_may_close_the_wire_and_no_further_message_is_delivered(self, wire: FaultyWire) -> None:
        wire.set_rules([HOLD_REQUESTS])
        closed = threading.Event()

        def ended(future: Future[object]) -> None:
            wire.close()
            closed.set()

        wire.send(THERE, "append_entries", 0, Call(b"yes").begin, ended)
        call = Call(b"yes").send(wire)
        (thread,) = threads_of(wire)
        wire.set_rules(())  # both go at the same time
        assert closed.wait(DEADLINE_S)
        thread.join(DEADLINE_S)
        assert not thread.is_alive()
        assert call.is_silent

    def test_close_waits_for_a_running_callback(self, wire: FaultyWire, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(raft_actors.faults.model.wire, "CLOSE_S", DEADLINE_S)
        wire.set_rules([LATE_REQUESTS])
        entered, leave = threading.Event(), threading.Event()

        def ended(future: Future[object]) -> None:
            entered.set()
            leave.wait(DEADLINE_S)

        wire.send(THERE, "append_entries", 0, Call(b"yes").begin, ended)
        assert entered.wait(DEADLINE_S)
        with ThreadPoolExecutor(1) as pool:
            closing = pool.submit(wire.close)
            with pytest.raises(TimeoutError):
                closing.result(0.02)
            leave.set()
            closing.result(DEADLINE_S)
        assert threads_of(wire) == []


def test_a_slow_disk_holds_a_sync_for_its_time_but_not_beyond_the_faults_end() -> None:
    wire = FaultyWire(0, Random(0))
    try:
        wire.set_rules([SlowDisk(node=0, sync_ms=30), SlowDisk(node=1, sync_ms=3_600_000)])
        began_s = time.monotonic()
        wire.finish_sync(began_s)
        assert time.monotonic() - began_s >= 0.03
        wire.set_rules([SlowDisk(node=0, sync_ms=3_600_000, rule_id="endless")])
        sync = threading.Thread(target=wire.finish_sync, args=(began_s,), daemon=True)
        sync.start()
        wait_for(lambda: "endless" in wire.rule_counts())
        assert sync.is_alive()
        wire.set_rules(())
        sync.join(DEADLINE_S)
        assert not sync.is_alive()
    finally:
        wire.close()
