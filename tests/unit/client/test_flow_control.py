"""The client adapts to a server that is busy, to a network that loses calls, and to a group that is far away."""

from __future__ import annotations

import pytest

from raft_actors.client.operation import OperationKind
from raft_actors.client.route import (
    DISTANT_READS,
    DISTANT_WRITES,
    FIRST_LOSS_MS,
    HEAVY_LOSS_COUNT,
    LOSS_REMEMBERED,
    PATIENCE_MS_MAX,
    PEAK_REMEMBERED_MS,
    REPEATS_MAX,
    SPARE_REPEATS,
)
from raft_actors.protocol.client_messages import CALLER_REMEMBERED_MS
from tests.support.client.world import Rig, applied, attempt_at, submits

SOON_MS = 100
"""Well before a timeout."""


def answer_after(rig: Rig, *took_ms: int) -> Rig:
    """Makes one write for each response time. The network then holds all further calls."""
    rig.effect = lambda _: "hold"
    for each_ms in took_ms:
        rig.submit(timeout_ms=60_000)
        rig.pump()
        rig.now_ms += each_ms
        rig.deliver_held()
    rig.calls.clear()
    return rig


def after_an_overtaken_write(*, is_lost: bool = True) -> Rig:
    rig = answer_after(Rig().connected(), *[5] * 8)
    for _ in range(2):
        rig.submit()
        rig.pump()
    earlier = rig.held.pop(0)
    rig.now_ms += 5
    rig.deliver_held()
    rig.carry(earlier, "fail" if is_lost else "deliver")
    rig.pump()
    return answer_after(rig, 5)


class TestBusyServer:
    def test_a_call_may_take_twice_as_long_as_the_latest_answer(self) -> None:
        """A lookup or a probe would join the same queue, and double the server's work."""
        rig = answer_after(Rig().connected(), 4_500, 4_500)
        number = rig.submit(timeout_ms=60_000)
        rig.pass_time(100)
        rig.submit(timeout_ms=60_000)
        rig.pass_time(4_000)
        rig.submit(timeout_ms=60_000)
        rig.pass_time(4_899)
        assert [call.kind for call in rig.calls] == [OperationKind.COMMAND] * 2
        rig.group.elect(1)
        rig.effect = lambda _: "deliver"
        rig.pass_time(6_000)
        assert rig.report(number).server == 1

    @pytest.mark.parametrize("held_count", [1, 2])
    def test_the_late_answers_after_a_partition_do_not_delay_the_next_failover_for_long(self, held_count: int) -> None:
        rig = answer_after(Rig().connected())
        for _ in range(held_count):
            rig.submit(timeout_ms=60_000)
            rig.pump()
        rig.now_ms += 15_000
        rig.deliver_held()
        rig.group.elect(1)
        rig.effect = lambda call: "lose" if call.member_id == 0 else "deliver"
        number = rig.submit(timeout_ms=60_000)
        rig.pass_time(8_000 + SOON_MS)
        assert number in rig.outcomes
        assert rig.report(number).server == 1

    def test_a_slow_answer_of_long_ago_does_not_delay_a_failover(self) -> None:
        rig = answer_after(Rig().connected(), *[5] * 8, 4_000)
        rig.now_ms += PATIENCE_MS_MAX + 1
        rig.group.elect(1)
        rig.effect = lambda call: "lose" if call.member_id == 0 else "deliver"
        number = rig.submit(timeout_ms=60_000)
        rig.pass_time(2 * rig.limits.call_ms + SOON_MS)
        assert number in rig.outcomes

    def test_a_slow_answer_extends_the_calls_that_are_open(self) -> None:
        rig = answer_after(Rig().connected())
        for _ in range(2):
            rig.submit()
            rig.pass_time(175)
        rig.carry(rig.held.pop(0), "deliver")
        rig.pass_time(500)
        assert rig.calls == submits(rig)

    def test_the_quick_answers_of_followers_do_not_shorten_the_leaders_timeout(self) -> None:
        rig = answer_after(Rig().connected(), 1_000)
        rig.effect = lambda call: "hold" if call.member_id == 0 else "deliver"
        for _ in range(60):
            rig.stale()
            rig.pump()
        assert rig.batcher._timeouts.ms == rig.limits.attempt_ms
        rig.submit()
        rig.pass_time(1_999)
        assert OperationKind.CONTACT not in [call.kind for call in rig.calls]


class TestQuickRepeats:
    def test_after_a_loss_a_lone_write_is_repeated_soon_and_applied_once(self) -> None:
        rig = after_an_overtaken_write()
        number = rig.submit(b"once")
        rig.pass_time(SOON_MS)
        attempts = [attempt_at(call) for call in rig.calls]
        assert attempts == [(each, attempts[0][1]) for each in range(1, REPEATS_MAX + 2)]
        rig.deliver_held()
        assert isinstance(rig.result(number), bytes)
        assert applied(rig).count(b"once") == 1

    def test_a_server_that_stays_silent_gets_no_further_repeats_and_is_replaced(self) -> None:
        rig = after_an_overtaken_write()
        number = rig.submit()
        rig.pass_time(rig.limits.attempt_ms - 1)
        assert len(rig.calls) == 1 + REPEATS_MAX
        rig.group.elect(1)
        rig.effect = lambda _: "deliver"
        rig.pass_time(SOON_MS)
        assert rig.report(number).server == 1

    def test_the_answers_to_stale_reads_allow_no_further_repeats_of_a_write(self) -> None:
        rig = after_an_overtaken_write()
        rig.effect = lambda call: "hold" if call.kind is OperationKind.COMMAND else "deliver"
        rig.submit()
        for _ in range(60):
            rig.stale()
            rig.pass_time(5)
        assert len(submits(rig)) == 1 + REPEATS_MAX

    def test_a_flush_waits_for_its_bucket_without_quick_repeats(self) -> None:
        rig = after_an_overtaken_write()
        rig._begin(OperationKind.FLUSH, b"", 5_000)
        rig.pass_time(SOON_MS)
        assert len(rig.calls) == 1

    def test_heavy_loss_allows_more_repeats(self) -> None:
        rig = after_an_overtaken_write()
        for _ in range(HEAVY_LOSS_COUNT):
            rig.submit()
            rig.pass_time(20)
            rig.held.pop(0)
            rig.deliver_held()
        rig.calls.clear()
        rig.submit()
        rig.pass_time(rig.limits.attempt_ms)
        assert len(submits(rig)) > 2 + REPEATS_MAX

    def test_a_rejected_repeat_does_not_make_the_first_attempt_definite(self) -> None:
        rig = after_an_overtaken_write()
        effects = iter(["mute"])
        rig.effect = lambda _: next(effects, "deliver")
        number = rig.submit(b"applied", timeout_ms=SOON_MS)
        rig.pump()
        rig.group.elect(None)
        rig.pass_time(SOON_MS)
        assert (rig.report(number).attempts, rig.result(number).outcome) == (2, "unknown")

    @pytest.mark.parametrize("since", ["the answer came", "many answers", "a slow answer"])
    def test_there_is_no_quick_repeat_without_a_recent_loss_or_for_a_busy_server(self, since: str) -> None:
        rig = after_an_overtaken_write(is_lost=since != "the answer came")
        answer_after(rig, *{"many answers": [5] * LOSS_REMEMBERED, "a slow answer": [300]}.get(since, []))
        rig.submit()
        rig.pass_time(rig.limits.attempt_ms - 1)
        assert len(rig.calls) == 1

    def test_quick_reads_do_not_cause_repeats_of_slow_writes(self) -> None:
        rig = answer_after(after_an_overtaken_write(), *[SOON_MS] * 12)
        rig.effect = lambda call: "hold" if call.kind.is_command else "deliver"
        for _ in range(50):
            rig.read()
            rig.pump()
        rig.submit()
        rig.pass_time(2 * SOON_MS)
        assert len(submits(rig)) == 1

    def test_the_first_batch_of_a_session_can_still_move_to_a_new_session(self) -> None:
        rig = after_an_overtaken_write()
        rig.now_ms += rig.limits.session_idle_ms
        rig.effect = lambda call: "hold" if call.kind.is_command else "deliver"
        rig.submit()
        rig.pass_time(SOON_MS)
        assert len(submits(rig)) == 1

    def test_a_blocking_caller_leaves_the_fast_path_after_a_loss_and_returns_to_it(self) -> None:
        rig = answer_after(Rig().connected())
        rig.submit_directly(b"lost", 5_000, is_revoked=True)
        rig.held.clear()
        rig.effect = lambda _: "deliver"
        rig.pass_time(rig.limits.attempt_ms)
        assert rig.batcher.open_fast_path(rig.now_ms) is None
        answer_after(rig, *[5] * LOSS_REMEMBERED)
        assert rig.batcher.open_fast_path(rig.now_ms) is not None


class TestSpareRepeats:
    @staticmethod
    def among(caller_count: int, rig: Rig | None = None) -> Rig:
        rig = rig or Rig().connected()
        rig.group.caller_count = caller_count
        return answer_after(rig, *[5] * 8)

    @pytest.mark.parametrize(("caller_count", "calls"), [(1, 2), (SPARE_REPEATS, 2), (SPARE_REPEATS + 1, 1)])
    def test_a_first_loss_is_repeated_unless_the_server_has_a_crowd(self, caller_count: int, calls: int) -> None:
        rig = self.among(caller_count)
        rig.submit()
        rig.pass_time(FIRST_LOSS_MS - 1)
        assert len(rig.calls) == 1
        rig.pass_time(FIRST_LOSS_MS)
        assert len(rig.calls) == calls

    @pytest.mark.parametrize("caller_count", [1, 4, 64])
    def test_the_callers_divide_them(self, caller_count: int) -> None:
        rig = self.among(caller_count, after_an_overtaken_write())
        rig.submit()
        rig.pass_time(rig.limits.attempt_ms - 1)
        assert len(rig.calls) == 1 + REPEATS_MAX + SPARE_REPEATS // caller_count

    def test_they_do_not_delay_a_failover(self) -> None:
        rig = self.among(1)
        rig.group.elect(1)
        rig.effect = lambda call: "lose" if call.member_id == 0 else "deliver"
        number = rig.submit()
        rig.pass_time(rig.limits.attempt_ms)
        assert rig.report(number).server == 1

    def test_a_recent_slow_answer_delays_them(self) -> None:
        rig = answer_after(self.among(1))
        rig.submit()
        rig.pump()
        rig.now_ms += SOON_MS
        rig.deliver_held()
        for pause_ms, calls in ((0, 1), (PEAK_REMEMBERED_MS, 2)):
            rig.now_ms += pause_ms
            answer_after(rig, *[5] * 8).submit()
            rig.pass_time(SOON_MS)
            assert len(rig.calls) == calls
            rig.deliver_held()

    def test_a_client_that_the_server_has_forgotten_has_none(self) -> None:
        rig = self.among(1)
        rig.now_ms += CALLER_REMEMBERED_MS
        rig.submit()
        rig.pass_time(rig.limits.attempt_ms - 1)
        assert len(rig.calls) == 1

    def test_a_new_leaders_low_count_does_not_hide_the_crowd(self) -> None:
        rig = self.among(1, self.among(64))
        rig.submit()
        rig.pass_time(rig.limits.attempt_ms - 1)
        assert len(rig.calls) == 1

    def test_one_slow_commit_counts_once_however_often_it_was_repeated(self) -> None:
        rig = self.among(1, after_an_overtaken_write())
        rig.submit()
        rig.pass_time(300)
        rig.deliver_held()
        assert rig.batcher._timeouts.usual_ms < 300 / 4


class TestLookups:
    @staticmethod
    def with_member_1_silent(leader: int | None) -> tuple[Rig, int]:
        rig = answer_after(Rig().connected(), *[5] * 8)
        rig.group.elect(leader)
        rig.effect = lambda call: "lose" if call.member_id == 1 else "deliver"
        return rig, rig.submit(timeout_ms=600_000)

    def test_a_lookup_that_is_lost_during_an_election_does_not_hide_the_winner(self) -> None:
        rig, number = self.with_member_1_silent(None)
        rig.pump()
        rig.effect = lambda _: "deliver"
        rig.pass_time(20)
        rig.group.elect(1)
        rig.pass_time(SOON_MS)
        assert rig.report(number).server == 1

    def test_a_slow_leader_is_asked_once_for_each_timeout(self) -> None:
        rig, _ = self.with_member_1_silent(1)
        rig.pass_time(rig.limits.attempt_ms - 1)
        assert [call.member_id for call in rig.calls].count(1) == 1

    def test_a_lost_lookup_does_not_wait_as_long_as_the_last_leader_took(self) -> None:
        rig = answer_after(Rig().connected(), *[5] * 8, 1_500)
        rig.group.elect(None)
        rig.effect = lambda call: "lose" if call.member_id == 1 else "deliver"
        rig.submit(timeout_ms=60_000)
        rig.pump()
        [lookup] = [call for call in rig.calls if call.member_id == 1]
        assert lookup.due_ms - lookup.began_ms == rig.limits.attempt_ms

    @staticmethod
    def cut_off(caller_count: int, *took_ms: int) -> tuple[Rig, int]:
        """The calls to the leader get lost, and the followers answer."""
        rig = answer_after(TestSpareRepeats.among(caller_count), *took_ms)
        rig.effect = lambda call: "lose" if call.member_id == 0 else "deliver"
        return rig, rig.submit(timeout_ms=600_000)

    @pytest.mark.parametrize("cut_ms", [1_500, 2_200, 3_000, 10_000])
    def test_the_leader_is_found_within_a_second_after_a_cut(self, cut_ms: int) -> None:
        rig, number = self.cut_off(16)
        rig.pass_time(cut_ms)
        rig.effect = lambda _: "deliver"
        rig.pass_time(1_000)
        assert number in rig.outcomes

    @pytest.mark.parametrize(
        ("caller_count", "took_ms"),
        [pytest.param(64, [], id="a crowd"), pytest.param(0, [], id="no count"), pytest.param(16, [250], id="slow")],
    )
    def test_a_leader_that_may_be_busy_gets_no_extra_lookup(self, caller_count: int, took_ms: list[int]) -> None:
        rig, _ = self.cut_off(caller_count, *took_ms)
        rig.pass_time(3_500)
        lookups = [call for call in rig.calls if (call.kind, call.member_id) == (OperationKind.CONTACT, 0)]
        assert len(lookups) == rig.limits.calls_in_flight_max

    @pytest.mark.long
    def test_the_extra_lookups_are_bounded(self) -> None:
        rig, _ = self.cut_off(16)
        rig.pass_time(150_000)
        assert [call.member_id for call in rig.calls].count(0) == 1 + rig.limits.calls_overdue_max

    def test_a_frozen_member_gets_few_lookups_and_a_bounded_number(self) -> None:
        rig, _ = self.with_member_1_silent(None)
        rig.pass_time(2_000)
        assert [call.member_id for call in rig.calls].count(1) == REPEATS_MAX + rig.limits.calls_in_flight_max
        rig.pass_time(400_000)
        assert [call.member_id for call in rig.calls].count(1) == rig.limits.calls_overdue_max


@pytest.mark.parametrize(
    ("took_ms", "calls"),
    [
        pytest.param([5] * 8 + [44] * 25, DISTANT_READS, id="distant for a second"),
        pytest.param([44] * 25 + [60] + [44] * 200, 2, id="a recent queue"),
        pytest.param([44] * 25 + [60] + [44] * 250, DISTANT_READS, id="a queue of long ago"),
    ],
)
def test_distant_reads_get_more_calls_in_flight_unless_one_has_queued(took_ms: list[int], calls: int) -> None:
    rig = answer_after(Rig().connected())
    for each_ms in took_ms:
        rig.read()
        rig.pump()
        rig.now_ms += each_ms
        rig.deliver_held()
    for _ in range(10):
        rig.read()
        rig.pump()
    assert len(rig.held) == calls


@pytest.mark.parametrize(
    ("took_ms", "calls"),
    [
        pytest.param([5] * 64 + [76] * 14, DISTANT_WRITES, id="distant for a second"),
        pytest.param([5] * 64, 2, id="near"),
        pytest.param([40, 76, 120] * 8, 2, id="a queue"),
        pytest.param([500] * 12, 2, id="a long queue"),
        pytest.param([76] * 14 + [5], 2, id="near again"),
    ],
)
def test_only_steadily_slow_writes_get_more_calls_in_flight(took_ms: list[int], calls: int) -> None:
    rig = answer_after(Rig().connected(), *took_ms)
    for _ in range(10):
        rig.submit()
        rig.pump()
    assert len(rig.held) == calls


class TestShortElectionTimeout:
    @staticmethod
    def with_silent_leader(election_ms: int) -> Rig:
        rig = Rig()
        rig.group.election_ms = election_ms
        rig.submit()
        rig.pump()
        rig.calls.clear()
        rig.effect = lambda call: "hold" if call.member_id == 0 else "deliver"
        return rig

    @pytest.mark.parametrize(("election_ms", "found_ms"), [(20, 40), (50, 50), (150, 150), (400, 400), (600, 400)])
    def test_the_next_leader_is_found_after_an_election_timeout(self, election_ms: int, found_ms: int) -> None:
        rig = self.with_silent_leader(election_ms)
        number = rig.submit()
        rig.pump()
        rig.group.elect(1)
        rig.pass_time(found_ms - 1)
        assert number not in rig.outcomes
        rig.pass_time(1)
        assert rig.outcomes[number][1].server == 1

    def test_a_late_answer_does_not_delay_the_next_doubt(self) -> None:
        rig = answer_after(self.with_silent_leader(50), 2, 2, 2, 390)
        rig.effect = lambda call: "hold" if call.member_id == 0 else "deliver"
        number = rig.submit()
        rig.pump()
        rig.group.elect(1)
        rig.pass_time(50)
        assert rig.outcomes[number][1].server == 1

    def test_a_leader_that_is_only_slow_gets_no_further_call(self) -> None:
        rig = self.with_silent_leader(20)
        number = rig.submit()
        rig.pass_time(rig.limits.attempt_ms - 1)
        assert len(rig.held) == 1
        assert 10 < len(rig.calls) < 60, "the followers are asked, less and less often"
        rig.deliver_held()
        rig.pump()
        assert rig.outcomes[number][1].attempts == 1

    def test_the_fast_path_closes_for_a_while_after_it_has_given_a_call_up(self) -> None:
        rig = self.with_silent_leader(50)
        rig.submit_directly(b"x", 5_000, is_revoked=True)
        assert rig.batcher.direct_timeout_ms == 50
        rig.effect = lambda call: "deliver"
        rig.batcher.answered(rig.held[0].number, None, rig.now_ms)
        rig.pump()
        assert rig.batcher.open_fast_path(rig.now_ms) is None
        assert rig.batcher.open_fast_path(rig.now_ms + rig.limits.suspicion_ms) is not None
