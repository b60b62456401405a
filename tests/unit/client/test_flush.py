"""The client batcher and the archive: `flush`, which waits until earlier writes are uploaded, and related rejections.

`Rig` connects one batcher to a group in this process, with a manual clock. Most tests hold the batcher's calls, and
play the server with `answer_all`.
"""

from __future__ import annotations

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind
from raft_actors.core.types import LogIndex
from raft_actors.errors import ClientClosed, FlushFailed, GenerationChanged, NoQuorum, Superseded, Timeout
from raft_actors.protocol import rejections
from raft_actors.protocol.client_messages import ANSWER, QUERY_ANSWER, NoArchive, Uploading, decode_query
from raft_actors.server.flushes import HOLD_MS
from tests.support import error_cases
from tests.support.client.world import Rig

SUPERSEDED = rejections.Superseded(why="owner 8 has the path")
UPLOADING = Uploading(index=LogIndex(7), cause=None)


def held_rig() -> Rig:
    rig = Rig().connected()
    rig.effect = lambda _: "hold"
    return rig


def flush(rig: Rig, timeout_ms: int = 5_000) -> int:
    return rig._begin(OperationKind.FLUSH, b"", timeout_ms)


def answer_all(rig: Rig, answer: object, after_ms: int = 0) -> None:
    rig.pass_time(after_ms)
    held, rig.held = rig.held, []
    for call in held:
        codec = ANSWER if call.kind.is_command else QUERY_ANSWER
        rig.batcher.answered(call.number, codec.encode(answer), rig.now_ms)
    rig.pump()


class TestFlush:
    def test_a_burst_of_callers_shares_a_call(self) -> None:
        rig = Rig().connected()
        numbers = [flush(rig) for _ in range(100)]
        rig.pump()
        assert [decode_query(call.data).flush_index for call in rig.calls] == [0]
        assert all(isinstance(rig.result(number), bytes) for number in numbers)

    def test_it_follows_the_writes_that_began_before_it_and_no_others(self) -> None:
        rig = held_rig()
        first, _, number = rig.submit(b"1", keys=["a"]), rig.submit(b"2", keys=["a"]), flush(rig)
        rig.pass_time(50)
        assert {call.kind for call in rig.held} == {OperationKind.COMMAND}
        rig.effect = lambda call: "hold" if b"later" in call.data else "deliver"
        rig.submit(b"later", 60_000)
        rig.deliver_held()
        rig.pass_time(50)
        assert [type(rig.result(each)) for each in (first, number)] == [bytes, bytes]
        assert not rig.batcher.generations.has_unflushed

    def test_behind_an_unfinished_write_it_fails_at_its_own_deadline(self) -> None:
        rig = held_rig()
        rig.submit(timeout_ms=60_000)
        number = flush(rig, timeout_ms=100)
        rig.pass_time(101)
        assert isinstance(rig.result(number), FlushFailed)
        assert "earlier writes did not finish within 0.1 s" in str(rig.result(number))

    def test_behind_a_write_that_has_timed_out_it_is_sent(self) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if call.kind.is_command else "deliver"
        rig.submit(timeout_ms=100)
        number = flush(rig)
        rig.pass_time(1_000)
        assert isinstance(rig.result(number), bytes)

    def test_a_retry_asks_the_new_leader_for_the_same_flush_index(self) -> None:
        rig = held_rig()
        number = flush(rig)
        answer_all(rig, UPLOADING, HOLD_MS)
        rig.group.elect(2)
        rig.effect = lambda _: "deliver"
        rig.deliver_held()
        assert isinstance(rig.result(number), bytes)
        assert (rig.calls[-1].member_id, decode_query(rig.calls[-1].data).flush_index) == (2, 7)

    def test_a_later_flush_gets_an_index_of_its_own(self) -> None:
        rig = held_rig()
        flush(rig)
        answer_all(rig, UPLOADING, HOLD_MS)
        flush(rig)
        rig.pump()
        assert [decode_query(call.data).flush_index for call in rig.held] == [7, 0]

    def test_a_timed_out_flush_names_the_cause_even_if_it_was_never_sent(self) -> None:
        rig = held_rig()
        began_ms = rig.now_ms
        numbers = [flush(rig, timeout_ms) for timeout_ms in (9_000, 6_000, 1_000)]  # too far apart for one batch
        while len(rig.outcomes) < 4:
            answer_all(rig, Uploading(index=LogIndex(7), cause="403 Forbidden"), HOLD_MS)
        assert rig.now_ms == began_ms + 9_000
        for number in numbers:
            assert isinstance(rig.result(number), FlushFailed)
            assert "403 Forbidden" in str(rig.result(number))

    def test_without_a_leader_the_bucket_is_not_blamed(self) -> None:
        rig = held_rig()
        number = flush(rig, 2_000)
        answer_all(rig, UPLOADING, HOLD_MS)
        rig.group.elect(None)
        rig.effect = lambda _: "deliver"
        rig.deliver_held()
        rig.pass_time(2_000)
        assert isinstance(rig.result(number), NoQuorum)

    def test_a_slow_bucket_does_not_make_the_group_seem_slow(self) -> None:
        rig = held_rig()
        flush(rig, 60_000)
        for _ in range(50):
            answer_all(rig, UPLOADING, HOLD_MS)
        assert {call.kind for call in rig.calls} == {OperationKind.FLUSH}, "the leader was suspected"
        assert rig.batcher._timeouts.usual_ms == 0
        assert ClientLimits().attempt_ms > HOLD_MS + 100

    def test_a_group_without_an_archive_says_so_at_once(self) -> None:
        rig = held_rig()
        number = flush(rig)
        answer_all(rig, NoArchive())
        assert error_cases.NO_STORAGE_PATH.matches(rig.result(number))


class TestSuperseded:
    @pytest.mark.parametrize("knows_leader", [True, False])
    def test_every_kind_of_operation_ends_at_once_and_definitely(self, knows_leader: bool) -> None:
        rig = held_rig() if knows_leader else Rig(effect=lambda _: "hold")
        numbers = [flush(rig), rig.submit(), rig.read(), rig.stale()]
        answer_all(rig, SUPERSEDED)
        for number in numbers:
            assert isinstance(error := rig.result(number), Superseded)
            assert (str(error), error.outcome) == (SUPERSEDED.why, "not_done")

    def test_a_write_whose_first_attempt_may_have_happened_ends_as_unknown(self) -> None:
        rig = held_rig()
        number = rig.submit()
        rig.pump()
        rig.carry(rig.held.pop(), "break")
        answer_all(rig, SUPERSEDED)
        assert (type(rig.result(number)), rig.result(number).outcome) == (Superseded, "unknown")

    def test_the_client_serves_the_group_that_has_the_name_afterwards(self) -> None:
        rig = Rig(effect=lambda _: "hold")
        rig.submit()
        answer_all(rig, SUPERSEDED)
        rig.effect = lambda _: "deliver"
        number = rig.submit()
        rig.pass_time(1_000)
        assert isinstance(rig.result(number), bytes)


class TestGroupAwaitingItsFirstSnapshot:
    @staticmethod
    def reject(rig: Rig, for_ms: int) -> None:
        """Rejects all calls for `for_ms`. Only member 1 knows the cause."""
        for _ in range(for_ms // 10):
            held, rig.held = rig.held, []
            for call in held:
                answer = rejections.AwaitingFirstSnapshot(why="no snapshot" + " (403)" * (call.member_id == 1))
                rig.batcher.answered(
                    call.number, (ANSWER if call.kind.is_command else QUERY_ANSWER).encode(answer), rig.now_ms
                )
            rig.pass_time(10)

    @pytest.mark.parametrize("knows_leader", [True, False])
    def test_operations_back_off_and_end_definitely_with_the_cause(self, knows_leader: bool) -> None:
        rig = held_rig() if knows_leader else Rig(effect=lambda _: "hold")
        kinds = (
            OperationKind.COMMAND,
            OperationKind.URGENT,
            OperationKind.READ,
            OperationKind.STALE,
            OperationKind.FLUSH,
        )
        numbers = [rig._begin(kind, b"x", 3_005) for kind in kinds]
        self.reject(rig, 3_100)
        for error in map(rig.result, numbers):
            assert (type(error), error.outcome) == (NoQuorum, "not_done")
            assert "because no snapshot (403)" in str(error)
        assert len(rig.calls) < 150

    def test_operations_succeed_once_the_snapshot_is_archived(self) -> None:
        rig = held_rig()
        numbers = [rig.submit(), rig.read(), rig.stale(), flush(rig)]
        self.reject(rig, 500)
        rig.effect = lambda _: "deliver"
        rig.deliver_held()
        rig.pass_time(1_000)
        assert all(isinstance(rig.result(number), bytes) for number in numbers)
        assert not rig.batcher.diagnosis._awaiting_first_snapshot


@pytest.mark.parametrize("knows_leader", [True, False])
def test_errors_name_a_leader_in_doubt_until_it_serves_again(knows_leader: bool) -> None:
    rig = held_rig() if knows_leader else Rig(effect=lambda _: "hold")
    numbers = [rig._begin(kind, b"x", 3_005) for kind in (OperationKind.COMMAND, OperationKind.READ)]
    for _ in range(310):
        held, rig.held = rig.held, []
        for call in held:
            codec = ANSWER if call.kind.is_command else QUERY_ANSWER
            rig.batcher.answered(call.number, codec.encode(rejections.InDoubt()), rig.now_ms)
        rig.pass_time(10)
    for error in map(rig.result, numbers):
        assert (type(error).__name__, error.outcome) == ("Overloaded", "not_done")
        assert "not deterministic" in str(error)
    assert len(rig.calls) < 150

    rig.effect = lambda _: "deliver"
    served = rig.submit()
    rig.pass_time(2_000)
    assert isinstance(rig.result(served), bytes)
    rig.effect = lambda _: "hold"
    unanswered = rig._begin(OperationKind.COMMAND, b"x", 100)
    rig.pass_time(200)
    assert "not deterministic" not in str(rig.result(unanswered))


def test_a_write_during_a_shutdown_ends_at_once_and_definitely() -> None:
    rig = held_rig()
    number = rig.submit()
    answer_all(rig, rejections.ShuttingDown())
    assert (type(rig.result(number)), rig.result(number).outcome) == (ClientClosed, "not_done")


class TestAFlushAndARestore:
    def test_a_waiting_flush_fails_even_if_its_client_wrote_nothing(self) -> None:
        group = Rig().connected().group
        rig = Rig(group, first_id=100, effect=lambda call: "hold" if call.kind is OperationKind.FLUSH else "deliver")
        number = flush(rig)
        answer_all(rig, UPLOADING, HOLD_MS)
        group.restore_from(group.save())
        rig.deliver_held()
        assert isinstance(rig.result(number), GenerationChanged)

    def test_all_pending_flushes_fail(self) -> None:
        rig = held_rig()
        first = flush(rig)
        rig.pump()
        second = flush(rig)
        rig.group.restore_from(rig.group.save())
        rig.effect = lambda _: "deliver"
        rig.deliver_held()
        rig.pass_time(1_000)
        assert [type(rig.result(number)) for number in (first, second)] == [GenerationChanged] * 2

    def test_after_a_timed_out_flush_the_next_flush_reports_the_restore(self) -> None:
        rig = held_rig()
        late = flush(rig, timeout_ms=100)
        rig.pass_time(200)
        rig.group.restore_from(rig.group.save())
        rig.effect = lambda _: "deliver"
        rig.deliver_held()
        number = flush(rig)
        rig.pass_time(1_000)
        assert (type(rig.result(late)), type(rig.result(number))) == (Timeout, GenerationChanged)

    @pytest.mark.parametrize("write", ["direct", "during the last flush"])
    def test_no_unflushed_write_is_forgotten(self, write: str) -> None:
        rig = Rig().connected()
        rig.effect = lambda call: "hold" if call.kind is OperationKind.FLUSH else "deliver"
        flush(rig)
        rig.pump()
        if write == "direct":
            rig.deliver_held()
            rig.pass_time(1_000)
            rig.submit_directly(b"lost", 5_000, is_revoked=False)
            assert rig.direct_count == 1
        else:
            rig.submit(b"lost")
            rig.pass_time(100)
            rig.deliver_held()
        rig.group.restore_from(rig.group.save())
        rig.effect = lambda _: "deliver"
        rig.read()
        rig.pass_time(1_000)
        number = flush(rig)
        rig.pass_time(1_000)
        assert isinstance(rig.result(number), GenerationChanged)
