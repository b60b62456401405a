"""The client batcher: batching, finding the leader, retries, and the outcome of each operation.

`Rig` connects one batcher to a group in this process, with a manual clock. `rig.pump()` runs the batcher without
advancing time. `rig.effect` decides what the network does to each call, for example deliver, hold or lose it.
"""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors.client.batcher import GATHERED_MAX, RETURN_SHARE
from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation, OperationKind
from raft_actors.core.types import LogIndex, Term, WriteClass
from raft_actors.errors import LogFull, NoQuorum, OperationError, Overloaded, SizeLimitExceeded, Timeout
from raft_actors.protocol.application_messages import LogFull as ServerLogFull
from raft_actors.protocol.application_messages import Overloaded as ServerOverloaded
from raft_actors.protocol.batches import SequenceTaken, Unreadable
from raft_actors.protocol.client_messages import (
    ANSWER,
    QUERY_ANSWER,
    Answer,
    Done,
    QueryDone,
    TooLarge,
    Unknown,
    decode_query,
)
from raft_actors.protocol.codec import join_fragments
from tests.support.client.world import FakeGroup, Rig, applied, attempt_at, submits
from tests.support.server.builders import Journal


class TestBatches:
    def test_waiting_commands_share_one_call(self) -> None:
        rig = Rig().connected()
        numbers = [rig.submit(b"%d" % i) for i in range(50)]
        rig.pump()
        assert rig.group.batches == [(0, 50)]
        assert [rig.result(number) for number in numbers] == [b"%d" % (i + 2) for i in range(50)]

    def test_reads_share_a_call_of_their_own(self) -> None:
        rig = Rig().connected()
        numbers = [rig.read(b"%d" % i) for i in range(10)]
        rig.pump()
        assert [call.kind for call in rig.calls] == [OperationKind.READ]
        assert [rig.result(number) for number in numbers] == [b"%d:first" % i for i in range(10)]

    def test_a_batch_is_capped_by_count_and_by_bytes(self) -> None:
        rig = Rig(limits=ClientLimits(batch_count_max=4, batch_bytes_max=100)).connected()
        for command in (b"a", b"a", b"a", b"a", b"a", b"b" * 99, b"c" * 99, b"d" * 200, b"e"):
            rig.submit(command)
        rig.pump()
        assert [count for _, count in rig.group.batches] == [4, 2, 1, 1, 1]

    @pytest.mark.parametrize("limits", [ClientLimits(), ClientLimits(calls_in_flight_max=4)], ids=["default", "4"])
    def test_calls_in_flight_are_bounded_and_later_commands_share_the_next_call(self, limits: ClientLimits) -> None:
        rig = Rig(limits=limits).connected()
        rig.effect = lambda call: "hold"
        for _ in range(10):
            rig.submit()
            rig.pump()
        assert [len(attempt_at(call)[1].commands) for call in rig.held] == [1] * limits.calls_in_flight_max
        rig.effect = lambda call: "deliver"
        rig.carry(rig.held.pop(), "deliver")
        rig.pump()
        assert len(attempt_at(rig.calls[-1])[1].commands) == 10 - limits.calls_in_flight_max

    def test_a_second_call_waits_until_it_is_as_large_as_the_first_or_that_ends(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        for arriving in (5, 4, 1, 9):
            for _ in range(arriving):
                rig.submit()
            rig.pump()
        assert [len(attempt_at(call)[1].commands) for call in rig.held] == [5, 5]
        rig.carry(rig.held.pop(0), "deliver")
        rig.pump()
        assert [len(attempt_at(call)[1].commands) for call in rig.held] == [5, 9]

    def test_a_large_batch_is_sent_without_waiting_for_more_commands(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        for arriving in (GATHERED_MAX + 100, GATHERED_MAX - 1, 1):
            for _ in range(arriving):
                rig.submit()
            rig.pump()
        assert [len(attempt_at(call)[1].commands) for call in rig.held] == [GATHERED_MAX + 100, GATHERED_MAX]

    def test_a_late_answer_does_not_block_the_next_call(self) -> None:
        """The answer may be lost, while the group serves all other clients."""
        rig = Rig().connected()
        rig.effect = lambda call: "lose"
        rig.submit()
        rig.submit()
        rig.pump()
        rig.effect = lambda call: "deliver"
        number = rig.submit(timeout_ms=100)
        rig.pass_time(100)
        assert isinstance(rig.result(number), bytes)

    def test_callers_answered_together_share_the_next_batch_if_they_return_soon(self) -> None:
        rig, answer_ms = Rig(effect=lambda _: "hold"), 40
        for _ in range(20):  # the batcher learns the response time
            rig.submit()
            rig.pump()
            rig.now_ms += answer_ms
            rig.deliver_held()
        [rig.submit() for _ in range(3)]
        rig.pump()
        rig.submit()
        rig.now_ms += answer_ms
        rig.deliver_held()
        assert not rig.held, "the fourth is sent alone, and the three returning callers wait"
        [rig.submit() for _ in range(3)]
        rig.pump()
        assert [len(call.batch.operations) for call in rig.held if call.batch] == [4]
        rig.submit()
        rig.now_ms += answer_ms
        rig.deliver_held()
        rig.pass_time(answer_ms // RETURN_SHARE)
        assert [len(call.batch.operations) for call in rig.held if call.batch] == [1], "nobody came back"

    def test_a_silent_call_keeps_no_other_waiting(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if len(rig.held) == 0 else "deliver"
        for _ in range(5):
            rig.submit()
        rig.pump()
        late = rig.submit(timeout_ms=5_000)
        rig.pass_time(2 * rig.limits.attempt_ms)
        assert isinstance(rig.result(late), bytes)

    def test_reads_that_did_not_fit_in_an_answer_are_sent_again(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        numbers = [rig.read(b"%d" % i) for i in range(5)]
        while len(rig.outcomes) < 6:
            rig.pump()
            [call] = rig.held
            rig.held.clear()
            first, *_ = requests = decode_query(call.data).requests
            part = QueryDone(results=join_fragments([first, *requests[1:2]]), failed=(), applied_index=LogIndex(1))
            rig.batcher.answered(call.number, QUERY_ANSWER.encode(part), rig.now_ms)
            rig.pump()
        assert [rig.result(number) for number in numbers] == [b"%d" % i for i in range(5)]

    def test_a_store_of_another_version_is_named_as_the_cause(self) -> None:
        rig = Rig(effect=lambda call: "hold")
        number = rig.submit(timeout_ms=100)
        rig.pump()
        rig.batcher.answered(rig.held[0].number, b"\x08\x90", rig.now_ms)
        rig.pass_time(100)
        assert "run the same version" in str(rig.outcomes[number][0])

    @pytest.mark.parametrize(
        "data",
        [
            b"",
            b"\x01",
            b"\xff" * 20,
            ANSWER.encode(Done(results=join_fragments([]), index=LogIndex(9), term=Term(1))),
            ANSWER.encode(Done(results=join_fragments([b"1", b"2"]), index=LogIndex(9), term=Term(1))),
            ANSWER.encode(Done(results=b"no fragments", index=LogIndex(9), term=Term(1))),
        ],
        ids=["nothing", "cut off", "noise", "too few results", "too many", "no results"],
    )
    def test_a_malformed_answer_leaves_the_outcome_unknown(self, data: bytes) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        rig.submit(timeout_ms=300)
        rig.pump()
        rig.batcher.answered(rig.held[0].number, data, rig.now_ms)
        rig.pass_time(300)
        assert rig.result(2).outcome == "unknown"


class TestDeadlinesInABatch:
    """A timed-out command must not be applied an hour later because another command of its batch is still retried."""

    def test_deadlines_differ_by_at_most_a_second_or_a_tenth_of_the_timeout(self) -> None:
        rig = Rig(limits=ClientLimits(calls_in_flight_max=9)).connected()
        rig.effect = lambda call: "hold"
        for seconds in (1, 3_600, 2, 3_300, 4, 100):
            rig.submit(b"%d" % seconds, timeout_ms=1_000 * seconds)
        rig.pump()
        assert [attempt_at(call)[1].commands for call in rig.held] == [
            [b"1", b"2"],
            [b"3600", b"3300"],
            [b"4"],
            [b"100"],
        ]

    @pytest.mark.long
    def test_a_nearly_expired_long_timeout_does_not_extend_a_short_one(self) -> None:
        rig = Rig().connected()
        rig.group.elect(None)
        rig.submit(b"long", timeout_ms=100_000)
        rig.pass_time(95_000)  # five seconds are left
        rig.submit(b"short", timeout_ms=1_000)
        rig.submit(b"long, too", timeout_ms=9_000)
        rig.group.elect(0)
        rig.pass_time(500)
        assert [attempt_at(call)[1].commands for call in submits(rig)[-3:]] == [[b"long"], [b"short"], [b"long, too"]]

    def test_a_command_that_expires_before_its_batch_is_unknown_despite_rejections(self) -> None:
        """The batch is still retried for the other commands, and includes this one."""
        rig = Rig().connected()
        rig.group.rejection = ServerOverloaded()
        first, second = rig.submit(b"a", timeout_ms=1_000), rig.submit(b"b", timeout_ms=1_500)
        rig.pass_time(1_200)
        assert type(rig.result(first)) is Timeout
        assert rig.result(first).outcome == "unknown"
        assert second not in rig.outcomes
        rig.group.rejection = None
        rig.pass_time(299)
        assert rig.result(second) == b"3"
        assert applied(rig) == [b"first", b"a", b"b"]

    def test_a_batch_is_abandoned_only_at_its_last_deadline(self) -> None:
        rig = Rig().connected()
        rig.group.rejection = ServerOverloaded()
        first, second = rig.submit(b"a", timeout_ms=1_000), rig.submit(b"b", timeout_ms=1_500)
        rig.pass_time(1_500)
        assert [rig.result(number).outcome for number in (first, second)] == ["unknown", "not_done"]
        rig.group.rejection = None
        rig.pass_time(60_000)
        assert applied(rig) == [b"first"]


class TestFindingTheLeader:
    def test_after_a_failure_all_members_are_asked_at_once(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "break"
        rig.read()
        rig.pump()
        assert sorted(call.member_id for call in rig.calls if call.kind is OperationKind.CONTACT) == [0, 1, 2]

    def test_a_new_client_asks_one_member_at_a_time(self) -> None:
        """It may be a slow group, with many clients that all begin now."""
        rig = Rig(effect=lambda call: "hold")
        rig.read()
        rig.pass_time(399)
        assert len(rig.calls) == 1
        rig.pass_time(1)
        assert len({call.member_id for call in rig.calls}) == len(rig.calls) == 2

    def test_a_new_client_finds_the_leader_without_a_pause(self) -> None:
        for seed in range(6):
            rig = Rig(seed=seed)
            number = rig.submit()
            rig.pump()
            assert rig.result(number) == b"1"

    def test_a_new_leader_is_found_at_once(self) -> None:
        rig = Rig().connected()
        rig.group.elect(2)
        number = rig.submit()
        rig.pump()
        assert rig.result(number) == b"2"
        assert [call.member_id for call in submits(rig)] == [0, 2]
        assert rig.report(number).server == 2

    def test_without_a_leader_commands_are_not_sent_and_end_as_not_done(self) -> None:
        """A batch cannot be changed once it is sent, so commands stay unsent during an election."""
        rig = Rig().connected()
        rig.group.elect(None)
        rejected = rig.submit()
        rig.pump()
        numbers = [rig.submit(timeout_ms=1_000) for _ in range(500)]
        rig.pass_time(1_000)
        assert [len(attempt_at(call)[1].commands) for call in submits(rig)] == [1]
        assert {type(rig.result(number)) for number in numbers} == {NoQuorum}
        assert {rig.result(number).outcome for number in numbers} == {"not_done"}
        assert len(rig.calls) < 60
        rig.group.elect(1)
        rig.pass_time(200)
        assert rig.result(rejected) == b"2"

    @pytest.mark.parametrize("is_connected", [False, True], ids=["new client", "connected client"])
    @pytest.mark.parametrize("effect", ["hold", "reject"])
    def test_a_client_that_reaches_only_the_followers_is_told_whom_they_follow(
        self, effect: Any, is_connected: bool
    ) -> None:
        rig = Rig().connected() if is_connected else Rig()
        rig.effect = lambda call: effect if call.member_id == 0 else "deliver"
        for timeout_ms in (2_000, 100):
            numbers = [rig.submit(timeout_ms=timeout_ms), rig.read(timeout_ms=timeout_ms)]
            rig.pass_time(timeout_ms)
            for text in (str(rig.result(number)) for number in numbers):
                assert "Members 1 and 2 follow member 0, but that leader does not answer this process" in text
                assert "majority" not in text

    @pytest.mark.parametrize("followers", ["deliver", "hold"], ids=["followers know no leader", "followers are silent"])
    def test_an_outage_after_a_cut_is_told_as_an_outage(self, followers: Any) -> None:
        rig = Rig()
        rig.effect = lambda call: "hold" if call.member_id == 0 else "deliver"
        number = rig.submit(timeout_ms=4_000)
        rig.pass_time(2_000)
        rig.group.elect(None)
        rig.effect = lambda call: "hold" if call.member_id == 0 else followers
        rig.pass_time(2_000)
        assert "that a majority of the members is running" in str(rig.result(number))

    @pytest.mark.parametrize("followers", ["deliver", "hold"])
    @pytest.mark.parametrize("is_direct", [False, True], ids=["through the batcher", "on the fast path"])
    def test_a_silent_leader_that_has_answered_lately_may_be_overloaded(self, followers: Any, is_direct: bool) -> None:
        rig = Rig().connected()
        if is_direct:
            rig.pass_time(60_000)
            rig.submit_directly(b"x", 5_000, is_revoked=False)
            assert rig.direct_count == 1
        rig.effect = lambda call: "hold" if call.member_id == 0 else followers
        sent = rig.submit()
        rig.pass_time(1_000)
        unsent, much_later = [rig.submit(), rig.read()], rig.submit(timeout_ms=20_000)
        rig.pass_time(20_000)
        for error in map(rig.result, unsent):
            assert (type(error), error.outcome) == (NoQuorum, "not_done")
            assert f"member 0, answered {6 if is_direct else 7}.0 s ago, so it may be overloaded" in str(error)
        assert (rig.result(sent).outcome, "overloaded" in str(rig.result(sent))) == ("unknown", True)
        assert "overloaded" not in str(rig.result(much_later))

    def test_a_leader_that_has_just_answered_is_slow_although_the_followers_answer_sooner(self) -> None:
        rig = Rig().connected()
        rig.submit()
        rig.pump()  # the leader answers
        rig.effect = lambda call: "hold" if call.member_id == 0 else "deliver"
        rig.submit()
        rig.pass_time(1_000)
        number = rig.submit(timeout_ms=400)
        rig.pass_time(400)
        assert type(error := rig.result(number)) is NoQuorum
        assert "answered 1.4 s ago, but is slow. Its disk" in str(error)
        assert "does not answer" not in str(error)

    @pytest.mark.parametrize("leader", ["deliver", "hold"], ids=["it has stepped down", "its followers have left"])
    def test_a_former_leader_is_not_called_overloaded(self, leader: Any) -> None:
        rig = Rig().connected()
        rig.group.elect(None)
        rig.effect = lambda call: leader if call.member_id == 0 else "deliver"
        number = rig.submit()
        rig.pass_time(5_000)
        assert "overloaded" not in str(rig.result(number))

    def test_the_successor_of_a_hung_leader_is_found_soon(self) -> None:
        """Followers name the dead leader until the election ends, so their hints are not trusted."""
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if call.member_id == 0 else "deliver"
        rig.group.hints = {1: 0, 2: 0}
        rig.group.elect(None)
        numbers = [rig.submit(timeout_ms=10_000) for _ in range(200)]
        rig.pass_time(1_500)
        rig.group.hints = {}
        rig.group.elect(2)
        rig.pass_time(200)
        assert all(isinstance(rig.result(number), bytes) for number in numbers)
        assert len(applied(rig)) == 201

    def test_two_former_leaders_that_name_each_other_cause_no_retry_loop(self) -> None:
        rig = Rig().connected()
        rig.group.elect(None)
        rig.group.hints = {0: 1, 1: 0, 2: None}
        rig.submit(timeout_ms=1_000)
        rig.pass_time(1_000)
        assert len(submits(rig)) == 1
        assert len(rig.calls) < 60

    def test_an_overloaded_leader_is_retried_with_backoff(self) -> None:
        rig = Rig().connected()
        rig.group.rejection = ServerOverloaded()
        number = rig.submit()
        rig.pass_time(500)
        assert 3 < len(rig.calls) < 20
        rig.group.rejection = None
        rig.pass_time(200)
        assert rig.result(number) == b"2"

    def test_batches_rejected_by_a_former_leader_keep_their_order(self) -> None:
        """Otherwise two writes of one key would take effect the other way round."""
        rig = Rig(limits=ClientLimits(batch_count_max=1)).connected()
        rig.effect = lambda call: "hold"
        rig.submit(b"a")
        rig.submit(b"b")
        rig.pump()
        rig.group.elect(1)
        rig.effect = lambda call: "deliver"
        rig.submit(b"c")
        for call in reversed(rig.held):
            rig.carry(call, "deliver")
        rig.pass_time(500)
        assert applied(rig) == [b"first", b"a", b"b", b"c"]

    def test_stale_reads_need_no_leader(self) -> None:
        rig = Rig()
        rig.group.elect(None)
        numbers = [rig.stale() for _ in range(3)]
        rig.pump()
        assert [rig.result(number) for number in numbers] == [b"?:"] * 3

    def test_stale_reads_skip_a_server_with_too_many_calls_in_flight(self) -> None:
        rig = Rig(limits=ClientLimits(calls_in_flight_max=1))
        rig.stale()
        rig.effect = lambda call: "hold" if call.member_id == rig.calls[0].member_id else "deliver"
        rig.pump()
        for _ in range(4):  # one of three servers is silent; the round robin reaches it again
            number = rig.stale()
            rig.pump()
            assert rig.result(number) == b"?:"


class TestAttemptTimeouts:
    def test_the_batcher_sleeps_until_the_attempt_timeout(self) -> None:
        rig = Rig(limits=ClientLimits(calls_in_flight_max=1)).connected()
        rig.effect = lambda call: "hold"
        rig.submit()
        rig.pump()
        number = rig.submit()  # too many calls in flight: this command waits for the first answer
        rig.pump()
        assert rig.batcher.next_tick_ms(rig.now_ms) == rig.now_ms + rig.limits.attempt_ms
        rig.effect = lambda call: "deliver"
        rig.deliver_held()
        assert rig.result(number) == b"3"

    def test_after_400_ms_of_silence_the_leader_is_looked_up_and_the_batch_resent(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        number = rig.submit()
        rig.pass_time(399)
        assert len(rig.calls) == 1
        rig.group.elect(1)
        rig.effect = lambda call: "deliver"
        rig.pass_time(1)
        assert sorted(call.member_id for call in rig.calls if call.kind is OperationKind.CONTACT) == [0, 1, 2]
        (first, batch), (second, again) = map(attempt_at, submits(rig))
        assert (first, second, again) == (1, 2, batch)
        assert rig.result(number) == b"2"

    def test_a_call_that_fails_is_made_once_more_at_once(self) -> None:
        """On a network that loses one answer in ten a put took a second."""
        rig = Rig().connected()
        effects = iter(["break"])
        rig.effect = lambda call: next(effects, "deliver")
        number = rig.submit()
        rig.pump()
        assert rig.result(number) == b"2", "it was applied once, and the second call said so"
        assert [call.member_id for call in submits(rig)] == [0, 0]

    def test_a_dead_server_is_not_called_in_a_tight_loop(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "break"
        rig.submit(timeout_ms=1_000)
        rig.pass_time(1_000)
        assert len(submits(rig)) == 1
        assert len(rig.calls) < 60

    def test_a_leader_whose_answers_are_lost_is_not_called_in_a_tight_loop(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "break" if call.kind is OperationKind.COMMAND else "deliver"
        number = rig.submit(timeout_ms=1_000)
        rig.pass_time(1_000)
        assert rig.result(number).outcome == "unknown"
        assert 3 < len(submits(rig)) < 20

    def test_a_lost_read_is_retried(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if len(rig.calls) == 1 else "deliver"
        number = rig.read()
        rig.pass_time(400)
        assert rig.result(number) == b"?:first"

    def test_a_late_answer_is_still_taken(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        number = rig.submit()
        rig.pass_time(1_000)
        rig.carry(rig.held[0], "deliver")
        rig.pump()
        assert rig.result(number) == b"2"

    def test_answers_after_the_end_are_ignored_and_applied_once(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        number = rig.submit()
        rig.pass_time(1_000)
        rig.effect = lambda call: "deliver"
        rig.deliver_held()
        assert rig.result(number) == b"2"
        assert applied(rig) == [b"first", b"x"]

    def test_the_timeout_doubles_while_no_server_answers(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose"
        rig.submit(timeout_ms=60_000)
        began = rig.now_ms
        rig.pass_time(3_000)
        asked = [call for call in rig.calls if call.member_id == 1]
        assert asked[0].due_ms - began == 400 + 800
        assert max(call.due_ms - call.began_ms for call in rig.calls) == 1_600

    @pytest.mark.long
    def test_a_server_that_answers_nothing_is_asked_once_a_second_and_no_more_than_32_calls_wait_there(self) -> None:
        rig = Rig(limits=ClientLimits(calls_overdue_max=32)).connected()
        rig.effect = lambda call: "hold" if call.member_id == 0 else "deliver"
        rig.group.elect(None)
        for _ in range(200):
            rig.submit(timeout_ms=1_000)
            rig.pass_time(1_000)
        open_there = [call for call in rig.held if call.kind is OperationKind.CONTACT]
        assert 4 < len(open_there) <= 32
        assert len(rig.batcher._calls) == len(rig.held)

    def test_a_call_that_could_not_be_sent_is_not_counted_as_an_attempt(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "reject"
        number = rig.submit(timeout_ms=1_000)
        rig.pass_time(1_000)
        assert isinstance(rig.result(number), NoQuorum)
        assert rig.report(number).attempts == 0

    def test_calls_that_never_end_do_not_slow_down_a_server_that_answers_the_others(self) -> None:
        """Calls with lost answers fill the in-flight limit. Later calls must not be throttled to one a second."""
        rig = Rig().connected()
        lost = iter(["mute"] * rig.limits.calls_in_flight_max)
        rig.effect = lambda call: next(lost, "deliver") if call.kind is OperationKind.COMMAND else "deliver"
        for _ in range(rig.limits.calls_in_flight_max):
            rig.submit()
            rig.pump()
        rig.pass_time(10_000)
        for _ in range(5):
            number = rig.submit()
            rig.pass_time(20)
            assert number in rig.outcomes

    def test_leader_lookup_speeds_up_again_when_a_slow_group_recovers(self) -> None:
        """Members are asked one at a time, at intervals of the current response time."""
        rig = Rig(FakeGroup(5)).connected()
        rig.effect = lambda call: "hold"
        for _ in range(10):
            rig.submit(timeout_ms=60_000)
            rig.pass_time(4_000)
            rig.deliver_held()
        rig.effect = lambda call: "deliver"
        rig.pass_time(10_000)
        rig.group.elect(None)
        rig.submit(timeout_ms=100)
        rig.pass_time(100)
        assert not rig.batcher._timeouts.is_quick
        for leader in rig.group.members:
            rig.group.elect(leader)
            number = rig.submit()
            rig.pass_time(1_000)
            assert number in rig.outcomes


class TestOvertakenCalls:
    @staticmethod
    def with_a_held_write(command: bytes = b"held") -> tuple[Rig, int]:
        """Returns a rig whose network has held one write for 10 ms and delivers all else, and the write's number."""
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        number = rig.submit(command)
        rig.pass_time(10)
        rig.effect = lambda call: "deliver"
        return rig, number

    def test_the_batch_is_repeated_at_once_and_applied_once(self) -> None:
        rig, number = self.with_a_held_write()
        rig.submit(b"later")
        rig.pump()
        assert rig.report(number).attempts == 2
        rig.deliver_held()
        assert applied(rig) == [b"first", b"later", b"held"]

    def test_neither_its_timeout_nor_its_failure_starts_a_search_for_the_leader(self) -> None:
        rig, _ = self.with_a_held_write()
        rig.submit()
        rig.pass_time(1_000)
        rig.carry(rig.held.pop(), "fail")
        rig.submit()
        rig.pump()
        assert rig.calls == submits(rig)

    @pytest.mark.parametrize("effect", ["lose", "break"])
    def test_the_outcome_stays_unknown_if_the_repeat_is_never_sent(self, effect: str) -> None:
        rig, number = self.with_a_held_write()
        effects = iter(["deliver"])
        rig.effect = lambda call: next(effects, "reject")
        rig.submit()
        rig.pump()
        rig.carry(rig.held.pop(), effect)
        rig.pass_time(5_000)
        assert rig.result(number).outcome == "unknown"

    def test_a_write_that_a_read_overtook_must_first_time_out(self) -> None:
        rig, number = self.with_a_held_write()
        rig.read()
        rig.pass_time(rig.limits.attempt_ms - 11)
        assert number not in rig.outcomes
        rig.pass_time(1)
        assert [call.kind for call in rig.calls] == [OperationKind.COMMAND, OperationKind.READ, OperationKind.COMMAND]

    def test_stale_reads_do_not_vouch_for_a_leader(self) -> None:
        rig, _ = self.with_a_held_write()
        for _ in rig.group.members:
            rig.stale()
            rig.pump()
        rig.pass_time(rig.limits.attempt_ms)
        assert OperationKind.CONTACT in [call.kind for call in rig.calls]

    def test_a_large_call_gets_more_time(self) -> None:
        rig, number = self.with_a_held_write(bytes(500_000))
        rig.submit()
        rig.pass_time(30)
        assert number not in rig.outcomes
        rig.pass_time(30)
        assert number in rig.outcomes

    def test_lost_calls_free_their_slots_until_too_many_are_open(self) -> None:
        rig, _ = self.with_a_held_write()
        rig.effect = lambda call: "hold" if call.batch is rig.held[0].batch else "deliver"
        for _ in range(2 * rig.limits.calls_overdue_max):
            rig.submit()
            rig.pass_time(10)
        assert len(rig.held) == rig.limits.calls_overdue_max


class TestOutcomes:
    """Every operation ends as done, not done or unknown; unknown if any of its attempts was."""

    @pytest.mark.parametrize(
        ("effect", "leader", "error", "outcome"),
        [
            ("deliver", None, NoQuorum, "not_done"),  # every attempt was rejected
            ("reject", 0, NoQuorum, "not_done"),  # none could be sent
            ("lose", 0, Timeout, "unknown"),  # it may sit in a queue
            ("mute", 0, Timeout, "unknown"),  # it was applied, the answer is lost
            ("break", None, Timeout, "unknown"),  # the call was rejected, but the client saw only a failure
        ],
    )
    def test_the_error_at_the_deadline_reflects_the_attempts(
        self, effect: str, leader: int | None, error: type[OperationError], outcome: str
    ) -> None:
        rig = Rig().connected()
        rig.group.elect(leader)
        rig.effect = lambda call: effect
        number = rig.submit(timeout_ms=2_000)
        rig.pass_time(1_999)
        assert number not in rig.outcomes
        rig.pass_time(1)
        assert type(rig.result(number)) is error
        assert rig.result(number).outcome == outcome

    def test_a_later_rejection_does_not_make_an_unknown_attempt_definite(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if len(rig.calls) == 1 else "deliver"
        rig.group.rejection = ServerOverloaded()
        number = rig.submit(timeout_ms=3_000)
        rig.pass_time(3_000)
        assert rig.report(number).attempts > 3
        assert rig.result(number).outcome == "unknown"

    def test_an_unknown_answer_makes_the_outcome_unknown(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        number = rig.submit(timeout_ms=1_000)
        rig.pump()
        rig.batcher.answered(rig.held.pop().number, ANSWER.encode(Unknown(why="test")), rig.now_ms)
        rig.effect = lambda call: "reject"
        rig.pass_time(1_000)
        assert rig.result(number).outcome == "unknown"

    def test_overload_until_the_deadline_is_not_done(self) -> None:
        rig = Rig().connected()
        rig.group.rejection = ServerOverloaded()
        number = rig.submit(timeout_ms=1_000)
        rig.pass_time(1_000)
        assert type(rig.result(number)) is Overloaded
        assert rig.result(number).outcome == "not_done"

    def test_a_full_log_is_definite_at_once(self) -> None:
        rig = Rig().connected()
        rig.group.rejection = ServerLogFull(is_disk=False, why="a long log")
        number = rig.submit()
        rig.pump()
        assert type(rig.result(number)) is LogFull
        assert rig.result(number).outcome == "not_done"

    def test_a_full_log_after_a_lost_attempt_is_unknown(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if len(rig.calls) == 1 else "deliver"
        number = rig.submit(timeout_ms=1_000)
        rig.pass_time(399)
        rig.group.rejection = ServerLogFull(is_disk=False, why="a long log")
        rig.pass_time(601)
        assert type(rig.result(number)) is LogFull
        assert rig.result(number).outcome == "unknown"

    def test_a_full_log_waits_for_an_open_attempt_which_may_have_succeeded(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if len(rig.calls) == 1 else "deliver"
        number = rig.submit()
        rig.pass_time(399)
        first = rig.held.pop()
        answer = rig.group.serve(first.member_id, "submit", first.data)
        rig.group.rejection = ServerLogFull(is_disk=False, why="a long log")
        rig.pass_time(100)
        assert number not in rig.outcomes
        rig.batcher.answered(first.number, answer, rig.now_ms)
        rig.pump()
        assert rig.result(number) == b"2"

    def test_a_command_that_is_too_large_is_definite_at_once_and_says_the_limit(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        number = rig.submit(b"x" * 100)
        rig.pump()
        rig.batcher.answered(rig.held[0].number, ANSWER.encode(TooLarge(bytes_max=50)), rig.now_ms)
        rig.pump()
        assert (rig.result(number).outcome, rig.result(number).bytes_max) == ("not_done", 50)
        assert type(rig.result(number)) is SizeLimitExceeded

    @pytest.mark.parametrize("answer", [Unreadable(), SequenceTaken()])
    def test_a_batch_that_the_group_does_not_take_is_definite_at_once(self, answer: Answer) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold"
        number = rig.submit()
        rig.pump()
        rig.batcher.answered(rig.held[0].number, ANSWER.encode(answer), rig.now_ms)
        rig.pump()
        assert rig.result(number).outcome == "not_done"

    def test_a_query_at_which_the_machine_raises_is_definite_at_once(self) -> None:
        class Strict(Journal):
            def query(self, request: bytes) -> bytes:
                raise ValueError("secret")

        rig = Rig(FakeGroup(machine=Strict))
        number = rig.read()
        rig.pass_time(500)
        assert rig.result(number).outcome == "not_done"
        assert "ValueError" in str(rig.result(number))
        assert "secret" not in str(rig.result(number))

    def test_close_ends_sent_operations_as_unknown_and_unsent_ones_as_not_done(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "mute"
        sent = rig.submit()
        rig.pump()
        waiting = rig.submit()
        rig.batcher.close()
        rig.pump()
        assert rig.result(sent).outcome == "unknown"
        assert rig.result(waiting).outcome == "not_done"

    def test_the_error_names_the_attempts_and_servers(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "lose" if call.kind is OperationKind.COMMAND else "deliver"
        number = rig.submit(timeout_ms=500)
        rig.pass_time(300)
        rig.group.elect(2)
        rig.pass_time(200)
        assert "within 0.5 s (2 attempts at server 0, 2)" in str(rig.result(number))


class TestOperationsThatBeginTogether:
    @pytest.mark.parametrize("leader", [None, 0], ids=["rejected", "lost"])
    def test_each_operation_ends_at_its_own_deadline(self, leader: int | None) -> None:
        rig = Rig()
        rig.submit()
        rig.pump()
        rig.group.elect(leader)
        if leader is not None:
            rig.effect = lambda _: "lose"
        began_ms, timeouts_ms = rig.now_ms, [700, 200, 9_000, 200, 500]
        rig.batcher.begin(
            [Operation(OperationKind.COMMAND, b"x", ms, began_ms + ms, -n) for n, ms in enumerate(timeouts_ms, 1)]
        )
        for at_ms in sorted({ms - early for ms in timeouts_ms for early in (0, 1)}):
            rig.pass_time(began_ms + at_ms - rig.now_ms)
            assert {-n for n in rig.outcomes if n < 0} == {n for n, ms in enumerate(timeouts_ms, 1) if ms <= at_ms}


class TestBusyKey:
    @staticmethod
    def held_back(*writes: tuple[bytes, int]) -> tuple[Rig, list[int]]:
        """Begins these (command, timeout_ms) behind a write of their key, and answers that write."""
        rig = Rig().connected()
        rig.group.rejected_classes = {WriteClass.ORDINARY}
        rig.effect = lambda _: "hold"
        rig.submit(b"ahead", keys="k")
        rig.pump()
        numbers = [rig.submit(command, ms, "k", is_exempt=command == b"delete") for command, ms in writes]
        rig.pump()
        rig.deliver_held()
        return rig, numbers

    def test_mixed_writes_share_a_batch_in_their_order(self) -> None:
        writes = [(b"delete", 5_000), (b"put", 10_000)] * 50
        rig, _ = self.held_back(*writes)
        rig.deliver_held()
        assert applied(rig)[2:] == [command for command, _ in writes]

    @pytest.mark.parametrize(("other_ms", "is_joined"), [(11_000, True), (11_001, False), (3_600_000, False)])
    def test_a_write_outlives_its_deadline_by_at_most_ten_seconds(self, other_ms: int, is_joined: bool) -> None:
        rig, (short, other) = self.held_back((b"short", 1_000), (b"other", other_ms))
        assert len(attempt_at(rig.held[0])[1].commands) == 1 + is_joined
        rig.effect = lambda _: "fail"
        rig.pass_time(1_000)
        assert rig.result(short).outcome == "unknown"
        rig.pass_time(9_999)
        assert other not in rig.outcomes
        rig.pass_time(1)
        rig.effect = lambda _: "deliver"
        rig.pass_time(5_000)
        rig.deliver_held()
        assert b"short" not in applied(rig)

    def test_a_delete_is_sent_again_without_the_puts_that_lack_space_and_keeps_its_place(self) -> None:
        rig, (put, delete) = self.held_back((b"put", 5_000), (b"delete", 5_000))
        rig.submit(b"later", keys="k")
        rig.group.rejection = ServerLogFull(is_disk=True, why="")
        rig.deliver_held()
        assert (rig.result(put).outcome, len(rig.held)) == ("not_done", 1)
        rig.deliver_held()
        assert isinstance(rig.result(delete), bytes)
        rig.group.rejection = None
        rig.deliver_held()
        assert applied(rig)[2:] == [b"delete", b"later"]

    def test_a_delete_that_may_be_applied_is_not_sent_again_and_later_ones_go_alone(self) -> None:
        rig, (delete, _) = self.held_back((b"delete", 5_000), (b"put", 5_000))
        rig.carry(rig.held.pop(), "break")
        rig.group.rejection = ServerLogFull(is_disk=True, why="")
        rig.effect = lambda _: "deliver"
        rig.pass_time(1_000)
        assert applied(rig)[2:] == [b"delete", b"put"]
        assert rig.result(delete).outcome == "unknown"
        assert "repeat it alone" in str(rig.result(delete))
        rig.calls.clear()
        numbers = [rig.submit(keys="k", is_exempt=is_delete) for is_delete in (True, False, True)]
        rig.pass_time(100)
        assert [isinstance(rig.result(number), bytes) for number in numbers] == [True, False, True]
        assert [len(attempt_at(call)[1].commands) for call in submits(rig)] == [1, 1, 1]
