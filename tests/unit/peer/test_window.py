"""`CallWindow` limits a peer's open calls to each other peer.

A call keeps its slot until it ends, is presumed lost or its target restarts, even past its deadline. If all slots are
overdue, one extra call (a *probe*) is allowed each second.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.types import LogIndex, MemberId, RpcId
from raft_actors.peer.replication.window import PROBE_INTERVAL_MS, CallKind, CallWindow
from tests.support.core.builders import append, append_reply
from tests.support.peer.window import open_calls_to

OPEN_MAX, PENDING_MAX, DEADLINE_MS = 3, 8, 1000
REPLY = append_reply(append(1), success=True)
TWO, THREE = MemberId(2), MemberId(3)


def window_with(count: int, kind: CallKind = CallKind.BEAT, *, now_ms: int = 0) -> CallWindow:
    window = CallWindow(open_max=OPEN_MAX, pending_max=PENDING_MAX, deadline_ms=DEADLINE_MS)
    for number in range(1, count + 1):
        assert window.admit(RpcId(number), TWO, kind, now_ms)
    return window


def admit(window: CallWindow, number: int, now_ms: int, *, to: MemberId = TWO, kind: CallKind = CallKind.BEAT) -> bool:
    return window.admit(RpcId(number), to, kind, now_ms)


class TestSlots:
    def test_slots_are_limited_per_target_and_kind(self) -> None:
        window = window_with(OPEN_MAX)
        assert not admit(window, 10, 0)
        assert admit(window, 11, 0, kind=CallKind.APPEND)
        assert admit(window, 12, 0, to=THREE)

    def test_the_end_of_a_call_frees_its_slot(self) -> None:
        window = window_with(OPEN_MAX)
        assert window.ended(RpcId(2))
        assert admit(window, 10, 0)
        assert not admit(window, 11, 0)

    def test_a_call_ends_once(self) -> None:
        window = window_with(1)
        assert window.ended(RpcId(1))
        assert not window.ended(RpcId(1))

    def test_a_restart_of_the_target_frees_only_its_slots(self) -> None:
        window = window_with(OPEN_MAX)
        admit(window, 10, 0, to=THREE)
        assert window.target_restarted(TWO) == [RpcId(1), RpcId(2), RpcId(3)]
        assert (open_calls_to(window, TWO), open_calls_to(window, THREE)) == (0, 1)

    def test_a_passed_deadline_frees_no_slot(self) -> None:
        window = window_with(OPEN_MAX)
        window.take_overdue(DEADLINE_MS)
        assert open_calls_to(window, TWO) == OPEN_MAX
        assert len(window) == OPEN_MAX


class TestOverdue:
    def test_a_call_is_overdue_once_at_its_deadline(self) -> None:
        window = window_with(1)
        assert window.take_overdue(DEADLINE_MS - 1) == []
        assert window.take_overdue(DEADLINE_MS) == [(RpcId(1), TWO)]
        assert window.take_overdue(DEADLINE_MS + 1) == []


class TestOvertakenCalls:
    def test_a_reply_fails_the_earlier_calls_to_its_sender_once_and_frees_their_slots(self) -> None:
        window = window_with(OPEN_MAX, CallKind.APPEND)
        admit(window, 10, 0, to=THREE)
        admit(window, 11, 50)
        admit(window, 12, 50)
        assert window.take_lost(RpcId(11), 51, REPLY) == [1, 2, 3]
        window.ended(RpcId(11))
        assert window.take_lost(RpcId(12), 51, REPLY) == []
        assert admit(window, 13, 51, kind=CallKind.APPEND)

    def test_a_call_that_is_not_slow_for_its_kind_and_size_is_still_awaited(self) -> None:
        window = window_with(2, CallKind.APPEND)
        assert window.take_lost(RpcId(2), 100, REPLY) == []
        window.ended(RpcId(2))
        window.admit(RpcId(3), TWO, CallKind.APPEND, 100, size_bytes=5_000_000)
        admit(window, 4, 500)
        assert window.take_lost(RpcId(4), 501, REPLY) == [1]

    def test_a_reply_that_has_overtaken_a_write_fails_an_earlier_heartbeat_but_no_append(self) -> None:
        window = window_with(1, CallKind.APPEND)
        admit(window, 2, 0)
        admit(window, 3, 50)
        assert window.take_lost(RpcId(3), 51, replace(REPLY, writing_after=LogIndex(0))) == [2]

    def test_open_calls_stay_bounded_if_only_heartbeats_are_answered(self) -> None:
        window = window_with(0)
        for now_ms in range(0, 500, 10):
            admit(window, now_ms, now_ms, kind=CallKind.APPEND)
            assert admit(window, now_ms + 1, now_ms)
            window.take_lost(RpcId(now_ms + 1), now_ms + 1, REPLY)
            window.ended(RpcId(now_ms + 1))
        assert len(window) == PENDING_MAX


class TestProbes:
    def test_when_all_are_overdue_one_more_goes_out_each_second(self) -> None:
        window = window_with(OPEN_MAX)
        window.take_overdue(DEADLINE_MS)
        assert admit(window, 10, DEADLINE_MS)
        assert not admit(window, 11, DEADLINE_MS)
        window.take_overdue(2 * DEADLINE_MS)
        assert not admit(window, 12, DEADLINE_MS + PROBE_INTERVAL_MS - 1)
        assert admit(window, 13, DEADLINE_MS + PROBE_INTERVAL_MS)

    def test_an_answered_probe_allows_the_next_at_once(self) -> None:
        """Lost calls keep their slots forever, and one heartbeat a second would let the follower start an election."""
        window = window_with(OPEN_MAX)
        window.take_overdue(DEADLINE_MS)
        for number in range(10, 20):
            assert admit(window, number, DEADLINE_MS + number)
            assert not admit(window, 99, DEADLINE_MS + number), "one at a time"
            window.ended(RpcId(number))

    def test_probes_stay_a_second_apart_with_short_deadlines(self) -> None:
        window = CallWindow(open_max=1, pending_max=PENDING_MAX, deadline_ms=10)
        admitted = [now_ms for now_ms in range(2500) if admit(window, now_ms, now_ms)]
        assert admitted == [0, 10, 10 + PROBE_INTERVAL_MS, 10 + 2 * PROBE_INTERVAL_MS]

    def test_no_probe_is_sent_while_a_call_is_within_its_deadline(self) -> None:
        window = window_with(OPEN_MAX - 1)
        admit(window, 10, 1)
        window.take_overdue(DEADLINE_MS)
        assert not admit(window, 11, DEADLINE_MS)

    @pytest.mark.parametrize("hours", [1, 10])
    def test_open_calls_stay_bounded_if_the_target_is_paused_for_hours(self, hours: int) -> None:
        window = window_with(OPEN_MAX)
        for second in range(1, hours * 3600, 60):
            now_ms = second * 1000 + DEADLINE_MS
            window.take_overdue(now_ms)
            admit(window, 100 + second, now_ms)
        assert len(window) == PENDING_MAX
