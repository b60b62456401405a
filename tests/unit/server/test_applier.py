"""`Applier` applies committed entries to a state machine, once and in order, and serves reads. It does no I/O.

An *epoch* identifies one attachment to the peer. `Journal` is a state machine that records its commands.
"""

from __future__ import annotations

import gc
import pickle
from collections.abc import Sequence
from weakref import ref

import pytest

from raft_actors.core.entries import Command, Configuration
from raft_actors.core.types import LogIndex
from raft_actors.protocol.application_messages import Applied, Gap, NotLeader, Overloaded, Stopped, WrongEpoch
from raft_actors.protocol.batches import Unreadable, encode_batch
from raft_actors.protocol.client_messages import Attempt, QueryDone
from raft_actors.protocol.codec import split_fragments
from raft_actors.server import applier as applier_module
from raft_actors.server.applier import PEER_GONE, STOPPED, ApplicationStopped, Applier
from raft_actors.server.reads import READ_DEADLINE
from raft_actors.server.settings import HostLimits, SessionLimits, Ticket
from tests.support.server.builders import (
    EPOCH,
    LATE_MS,
    OTHER_EPOCH,
    Committed,
    Journal,
    answers,
    apply,
    apply_request,
    attached_applier,
    attempt,
    batch,
    client,
    done,
    entry,
    entry_of,
    fence,
    found,
    noop,
    propose,
    query_answers,
    submit,
)


class TestEpochs:
    def test_nothing_is_applied_before_attaching(self) -> None:
        applier = Applier(Journal(), SessionLimits())
        assert applier.apply(apply_request(1, noop())) == WrongEpoch()

    def test_entries_of_an_earlier_epoch_are_rejected(self) -> None:
        applier = attached_applier()
        applier.attach(OTHER_EPOCH)
        assert applier.apply(apply_request(1, noop())) == WrongEpoch()
        assert isinstance(applier.apply(apply_request(1, noop(), epoch=OTHER_EPOCH)), Applied)

    def test_the_state_continues_in_the_next_epoch(self) -> None:
        applier = attached_applier(journal := Journal())
        apply(applier, 1, entry(b"a"))
        applier.attach(OTHER_EPOCH)
        applier.apply(apply_request(1, entry(b"a"), entry(b"b"), epoch=OTHER_EPOCH))
        assert journal.commands == [b"a", b"b"]

    def test_after_detaching_entries_are_rejected(self) -> None:
        applier = attached_applier()
        applier.detach()
        assert applier.apply(apply_request(1, noop())) == WrongEpoch()


class TestOrder:
    def test_a_gap_is_rejected_with_the_index_applied(self) -> None:
        applier = attached_applier()
        apply(applier, 1, noop())
        assert applier.apply(apply_request(3, noop())) == Gap(applied_index=LogIndex(1))

    def test_already_applied_entries_are_skipped(self) -> None:
        applier = attached_applier(journal := Journal())
        apply(applier, 1, entry(b"a"), entry(b"b"))
        assert apply(applier, 2, entry(b"b"), entry(b"c")).applied_index == 3
        assert journal.commands == [b"a", b"b", b"c"]

    def test_a_repetition_changes_nothing_and_gets_the_same_answer(self) -> None:
        applier = attached_applier(journal := Journal())
        first = apply(applier, 1, entry(b"a"), entry(b"b"))
        assert apply(applier, 1, entry(b"a"), entry(b"b")) == first
        assert apply(applier, 1, entry(b"a")).applied_index == 2
        assert journal.commands == [b"a", b"b"]

    def test_an_empty_request_returns_the_applied_index(self) -> None:
        applier = attached_applier()
        apply(applier, 1, noop())
        assert apply(applier, 2).applied_index == 1

    def test_reordered_calls_succeed_once_the_rejected_one_is_resent(self) -> None:
        applier = attached_applier(journal := Journal())
        assert applier.apply(apply_request(2, entry(b"b"))) == Gap(applied_index=LogIndex(0))
        apply(applier, 1, entry(b"a"))
        apply(applier, 2, entry(b"b"))
        assert journal.commands == [b"a", b"b"]

    def test_noops_and_configurations_count_and_reach_no_machine(self) -> None:
        applier = attached_applier(journal := Journal())
        configuration = Committed(Configuration(members=()))
        state_hashes = {
            applier.state_hash,
            apply(applier, 1, noop()).state_hash,
            apply(applier, 2, configuration).state_hash,
        }
        assert (applier.applied_index, journal.commands, len(state_hashes)) == (2, [], 3)

    def test_time_passes_for_sessions_in_entries_without_commands(self) -> None:
        applier = attached_applier(journal := Journal(), sessions=SessionLimits(idle_ms_max=100))
        apply(applier, 1, entry(batch(1, opens=0)), noop(stamp_ms=100), entry(batch(2), stamp_ms=100))
        assert journal.commands == [b"1"]


class TestAnUnreadableBatch:
    """A batch that is cut off, of another version, or foreign must not affect the other batches of its entry."""

    GOOD = encode_batch(batch(1, opens=0))

    @pytest.mark.parametrize("bad", [GOOD[:-1], b"\x01" + GOOD[1:], b"", b"foreign", GOOD + b"x"])
    def test_an_unreadable_batch_is_rejected_and_the_rest_of_its_entry_applied(self, bad: bytes) -> None:
        applier = attached_applier(journal := Journal())
        submit(applier, 1, attempt(1))
        submit(applier, 2, Attempt(key=(client("d"), 1, 1), batch=bad, command_count=1))
        submit(applier, 3, attempt(3))
        proposal = propose(applier)
        apply(applier, 1, entry_of(proposal))
        assert journal.commands == [b"1", b"3"]
        assert answers(applier) == {1: done(b"1", 1), 2: Unreadable(), 3: done(b"2", 1)}

    def test_an_unreadable_batch_gives_the_same_state_hash_on_every_member(self) -> None:
        foreign = Committed(Command(data=b"foreign"))
        appliers = [attached_applier(), attached_applier()]
        state_hashes = {apply(applier, 1, foreign, entry(b"a")).state_hash for applier in appliers}
        assert len(state_hashes) == 1
        assert [applier.applied_index for applier in appliers] == [2, 2]
        assert state_hashes != {apply(attached_applier(), 1, noop(), entry(b"a")).state_hash}


class TestOptionalMachineMethods:
    class Attentive(Journal):
        """A state machine with all optional methods, which records their calls."""

        def __init__(self) -> None:
            super().__init__()
            self.told: list[object] = []
            self.next_due_ms: object = None

        def begin_entry(self, index: int, stamp_ms: int) -> None:
            self.told.append((index, stamp_ms))

        def apply_batch(self, commands: Sequence[bytes]) -> list[bytes]:
            self.told.append(list(commands))
            return [b""] * len(commands)

    def test_the_machine_sees_every_entry_and_whole_batches(self) -> None:
        configuration = Committed(Configuration(members=()), stamp_ms=7)
        applier = attached_applier(machine := self.Attentive())
        two = entry(batch(1, b"a", b"b", opens=0), batch(1, b"a", b"b"), fence(2), batch(3, b"c"), stamp_ms=8)
        apply(applier, 1, noop(stamp_ms=5), configuration, two)
        assert machine.told == [(1, 5), (2, 7), (3, 8), [b"a", b"b"], [b"c"]]

    @pytest.mark.parametrize(
        ("said", "told"), [(None, None), (700, 700), (0, 0), (-1, None), (2**63, None), ("x", None)]
    )
    def test_the_machines_next_due_time_is_passed_to_the_peer(self, said: object, told: int | None) -> None:
        applier = attached_applier(machine := self.Attentive())
        machine.next_due_ms = said
        assert apply(applier, 1, noop()).next_due_ms == told

    def test_a_plain_machine_has_no_due_time(self) -> None:
        assert apply(attached_applier(), 1, noop()).next_due_ms is None


class TestTheStateHash:
    HISTORY = (entry(b"a"), noop(), entry(batch(1, opens=0), batch(1), batch(0, acked_below=1)))

    def test_the_hash_does_not_depend_on_how_entries_are_split_into_calls(self) -> None:
        at_once, one_by_one = attached_applier(), attached_applier()
        apply(at_once, 1, *self.HISTORY)
        for index, each in enumerate(self.HISTORY, start=1):
            apply(one_by_one, index, each)
        assert at_once.state_hash == one_by_one.state_hash
        assert len(at_once.state_hash) == 16

    @pytest.mark.parametrize(
        "other",
        [
            (entry(b"b"), *HISTORY[1:]),
            (entry(b"a", term=0), *HISTORY[1:]),
            (entry(b"a"), noop(stamp_ms=1), entry(batch(1, opens=0), batch(1), stamp_ms=1)),
            HISTORY[:2],
        ],
        ids=["command", "term", "stamp", "length"],
    )
    def test_the_hash_differs_for_different_histories(self, other: tuple[Committed, ...]) -> None:
        applier, differing = attached_applier(), attached_applier()
        assert apply(applier, 1, *self.HISTORY).state_hash != apply(differing, 1, *other).state_hash

    def test_the_hash_differs_if_results_differ(self) -> None:
        class Mistaken(Journal):
            def apply(self, index: int, command: bytes) -> bytes:
                return super().apply(index, command) + (b"!" if command == b"b" else b"")

        right, wrong = attached_applier(), attached_applier(Mistaken())
        assert apply(right, 1, entry(b"a")).state_hash == apply(wrong, 1, entry(b"a")).state_hash
        assert apply(right, 2, entry(b"b")).state_hash != apply(wrong, 2, entry(b"b")).state_hash
        assert apply(right, 3, entry(b"c")).state_hash != apply(wrong, 3, entry(b"c")).state_hash

    def test_the_hash_differs_if_sessions_differ(self) -> None:
        history = [entry(batch(1, opens=0, by="a")), entry(batch(1, opens=0, by="b")), entry(batch(2, by="a"))]
        roomy, narrow = attached_applier(), attached_applier(sessions=SessionLimits(sessions_max=1))
        assert apply(roomy, 1, *history).state_hash != apply(narrow, 1, *history).state_hash

    def test_the_hash_is_reported_at_every_1024th_entry_and_for_a_repeated_call(self) -> None:
        applier = attached_applier(limits=HostLimits(hash_points_max=2))
        first = apply(applier, 1, *[noop()] * 1_023)
        assert first.hash_points == ()
        second = apply(applier, 1_024, *[noop()] * 1_100)
        assert [hash_point.index for hash_point in second.hash_points] == [1_024, 2_048]
        assert apply(applier, 1_024, noop()).hash_points == second.hash_points[:1]
        apply(applier, 2_124, *[noop()] * 1_000)
        assert [hash_point.index for hash_point in applier.hash_points()] == [2_048, 3_072, applier.applied_index]
        assert applier.hash_points()[0] == second.hash_points[1]


class TestAMachineThatRaises:
    class Fragile(Journal):
        def apply(self, index: int, command: bytes) -> bytes:
            if command == b"bad":
                raise ValueError("secret value")
            return super().apply(index, command)

    def test_an_exception_stops_the_applier_and_names_the_entry_but_no_value(self) -> None:
        applier = attached_applier(self.Fragile())
        with pytest.raises(ApplicationStopped, match="entry 2") as stopped:
            applier.apply(apply_request(1, entry(b"a"), entry(b"bad"), entry(b"c")))
        assert stopped.value.index == 2
        assert "ValueError in apply" in stopped.value.why
        assert "secret" not in str(stopped.value)
        assert applier.applied_index == 1
        assert applier.stopped == Stopped(index=LogIndex(2), why=stopped.value.why)
        copy = pickle.loads(pickle.dumps(stopped.value))
        assert (str(copy), copy.index) == (str(stopped.value), 2)

    def test_a_stopped_machine_is_never_called_again(self) -> None:
        applier = attached_applier(self.Fragile())
        with pytest.raises(ApplicationStopped):
            applier.apply(apply_request(1, entry(b"bad")))
        for rejected in (
            lambda: applier.apply(apply_request(1, entry(b"a"))),
            lambda: applier.attach(OTHER_EPOCH),
            lambda: submit(applier, 1, attempt()),
            lambda: applier.read(Ticket(2), [b""], LogIndex(0), LATE_MS),
        ):
            with pytest.raises(ApplicationStopped, match="entry 1"):
                rejected()

    def test_all_waiting_callers_are_answered(self) -> None:
        applier = attached_applier(self.Fragile())
        submit(applier, 1, attempt(1, b"good"))
        good = propose(applier)
        submit(applier, 2, attempt(2, b"bad"))
        bad = propose(applier)
        submit(applier, 3, attempt(3))
        applier.read(Ticket(4), [b"q"], LogIndex(2), LATE_MS)
        with pytest.raises(ApplicationStopped):
            applier.apply(apply_request(1, entry_of(good), entry_of(bad)))
        commands, queries = applier.take_answers()
        assert dict(commands) == {1: done(b"1", 1), 2: STOPPED, 3: NotLeader(leader=None)}
        assert dict(queries) == {4: STOPPED}
        assert applier.waiting_count == 0

    def test_a_result_that_is_not_bytes_stops_the_applier(self) -> None:
        class Wordy(Journal):
            def apply(self, index: int, command: bytes) -> bytes:
                return "text"  # type: ignore[return-value]

        with pytest.raises(ApplicationStopped, match="TypeError: apply returned str, not bytes"):
            attached_applier(Wordy()).apply(apply_request(1, entry(b"a")))

    @pytest.mark.parametrize("results", [[], [b"a", b"b", b"c"], [b"a", "b"], None])
    def test_a_wrong_number_of_results_stops_the_applier(self, results: object) -> None:
        class Wordy(Journal):
            def apply_batch(self, commands: Sequence[bytes]) -> object:
                return results

        with pytest.raises(ApplicationStopped, match=r"entry 1|Error"):
            attached_applier(Wordy()).apply(apply_request(1, entry(batch(1, b"a", b"b", opens=0))))

    def test_an_exception_in_begin_entry_stops_the_applier(self) -> None:
        class Confused(Journal):
            def begin_entry(self, index: int, stamp_ms: int) -> None:
                raise ZeroDivisionError

        applier = attached_applier(Confused())
        with pytest.raises(ApplicationStopped, match="ZeroDivisionError in begin_entry"):
            applier.apply(apply_request(1, noop()))
        assert applier.stopped is not None

    def test_a_query_that_raises_ends_that_query_alone(self) -> None:
        class Picky(Journal):
            def query(self, request: bytes) -> bytes:
                if request == b"bad":
                    raise KeyError("secret")
                return super().query(request)

        applier = attached_applier(Picky())
        applier.read(Ticket(1), [b"good", b"bad", b"good"], LogIndex(0), LATE_MS)
        answer = query_answers(applier)[1]
        assert isinstance(answer, QueryDone)
        assert split_fragments(answer.results) == [b"good:", b"", b"good:"]
        (failed,) = answer.failed
        assert (failed.position, failed.why.startswith("KeyError in query"), "secret" in failed.why) == (1, True, False)


class TestReads:
    def test_a_read_waits_until_its_index_is_applied(self) -> None:
        applier = attached_applier()
        for ticket, index in ((1, 2), (2, 1), (3, 3)):
            applier.read(Ticket(ticket), [b"q"], LogIndex(index), LATE_MS)
        assert query_answers(applier) == {}
        apply(applier, 1, entry(b"a"), entry(b"b"))
        seen = found(b"q:a,b", applied_index=2)
        assert query_answers(applier) == {1: seen, 2: seen}
        apply(applier, 3, entry(b"c"))
        assert query_answers(applier) == {3: found(b"q:a,b,c", applied_index=3)}

    def test_a_read_of_an_applied_index_is_answered_at_once(self) -> None:
        applier = attached_applier()
        apply(applier, 1, entry(b"a"))
        applier.read(Ticket(1), [b"q"], LogIndex(1), LATE_MS)
        assert query_answers(applier) == {1: found(b"q:a", applied_index=1)}

    def test_the_size_of_one_answer_is_bounded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The loop would serve nobody else meanwhile, and the memory of the process would have to hold them."""
        monkeypatch.setattr(applier_module, "ANSWER_BYTES_MAX", 5)
        applier = attached_applier()
        applier.read(Ticket(1), [b"abc", b"de", b"f", b"g"], LogIndex(0), LATE_MS)
        applier.read(Ticket(2), [b"longer than that", b"f"], LogIndex(0), LATE_MS)
        assert query_answers(applier) == {
            1: found(b"abc:", b"de:", applied_index=0),
            2: found(b"longer than that:", applied_index=0),
        }

    def test_a_read_ends_at_its_deadline(self) -> None:
        applier = attached_applier()
        applier.read(Ticket(1), [b"q"], LogIndex(1), 10)
        applier.read(Ticket(2), [b"q"], LogIndex(1), 20)
        applier.expire(10)
        assert query_answers(applier) == {1: READ_DEADLINE}
        assert applier.waiting_count == 1

    def test_detaching_ends_waiting_reads_but_stale_reads_continue(self) -> None:
        applier = attached_applier()
        applier.read(Ticket(1), [b"q"], LogIndex(1), LATE_MS)
        applier.detach()
        applier.read(Ticket(2), [b"q"], LogIndex(0), LATE_MS)
        assert query_answers(applier) == {1: PEER_GONE, 2: found(b"q:", applied_index=0)}

    def test_reads_beyond_the_limit_are_rejected(self) -> None:
        applier = attached_applier(limits=HostLimits(reads_waiting_max=1))
        applier.read(Ticket(1), [b"q"], LogIndex(1), LATE_MS)
        applier.read(Ticket(2), [b"q"], LogIndex(1), LATE_MS)
        assert query_answers(applier) == {2: Overloaded()}


def test_raw_commands_share_the_log_with_sessions() -> None:
    applier = attached_applier(journal := Journal())
    apply(applier, 1, entry(b"raw", batch(1, opens=0)), entry(b"raw", batch(1)))
    assert journal.commands == [b"raw", b"1", b"raw"]


class TestMemory:
    def test_dropping_an_applier_frees_its_machine_without_the_garbage_collector(self) -> None:
        """Members run no full collections, so a reference cycle would keep a whole state in memory."""

        class Watched(Journal):
            pass

        machine = Watched()
        gone = ref(machine)
        one = Applier(machine, SessionLimits())
        one.attach(EPOCH)
        apply(one, 1, entry(batch(1, opens=0)))
        one.read(Ticket(1), [b""], LogIndex(1), 10)
        gc.disable()
        try:
            del machine, one
            assert gone() is None
        finally:
            gc.enable()
