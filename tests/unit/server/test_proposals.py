"""`Applier` turns clients' batches into proposals, and gives each caller exactly one correct answer.

The tests play both sides: `submit` is a client's call, `propose` takes the next proposal as the peer would, and `apply`
commits it. An *attempt* is one try of a batch, and a *copy* is a network duplicate of an attempt.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace

import pytest

from raft_actors.core.types import MemberId, WriteClass
from raft_actors.errors import ConfigError
from raft_actors.protocol.application_messages import LeadershipLost, LogFull, NotLeader, Overloaded, ProposeRejection
from raft_actors.protocol.batches import Retired, SequenceTaken, WindowExceeded, join_batches
from raft_actors.protocol.client_messages import TooLarge, Unknown
from raft_actors.server.applier import PEER_GONE, Applier
from raft_actors.server.pipeline import LARGE_BYTES
from raft_actors.server.proposals import DEADLINE, DUPLICATE, JOINED_TOO_MANY, LEADERSHIP_LOST, PEER_CHANGED, Proposal
from raft_actors.server.settings import HostLimits, SessionLimits
from tests.support.server.builders import (
    EPOCH,
    LATE_MS,
    OTHER_EPOCH,
    Journal,
    answers,
    apply,
    apply_request,
    attached_applier,
    attempt,
    batch,
    copy_of,
    done,
    entry,
    entry_of,
    fence,
    propose,
    sequences_in,
    submit,
)


class TestAnswers:
    def proposed(self, applier: Applier, *sequences: int) -> Proposal:
        for sequence in sequences:
            submit(applier, sequence, attempt(sequence))
        return propose(applier)

    def test_callers_are_answered_when_their_proposal_is_applied(self) -> None:
        applier = attached_applier()
        proposal = self.proposed(applier, 1, 2)
        assert answers(applier) == {}
        apply(applier, 1, entry_of(proposal))
        assert answers(applier) == {1: done(b"1", 1), 2: done(b"2", 1)}

    def test_the_same_batch_committed_by_another_leader_gives_no_answer(self) -> None:
        """That leader's application may be behind, and answer a read by lease without this write."""
        applier = attached_applier()
        proposal = self.proposed(applier, 1)
        apply(applier, 1, copy_of(proposal))
        assert answers(applier) == {}
        applier.proposal_rejected(proposal.number, NotLeader(leader=MemberId(2)))
        assert answers(applier) == {1: NotLeader(leader=MemberId(2))}

    def test_each_attempt_gets_the_outcome_of_the_entry_that_it_is_in_or_has_joined(self) -> None:
        """Matching by batch would be wrong: the first entry's definite rejection does not hold for the second."""
        applier = attached_applier(sessions=SessionLimits(commands_max=1))
        apply(applier, 1, entry(batch(1, opens=0)))
        submit(applier, 1, attempt(2, number=1), deadline_ms=10)
        first = propose(applier)
        submit(applier, 2, attempt(2, number=2))
        applier.expire(10)
        submit(applier, 3, attempt(2, number=3))
        second = propose(applier)
        apply(applier, 2, entry_of(first), entry(fence(3, acked_below=2)), entry_of(second))
        assert answers(applier) == {1: DEADLINE, 2: WindowExceeded(), 3: done(b"2", 4)}

    def test_results_are_matched_correctly_after_a_preface_command(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(1))
        submit(applier, 2, attempt(2))
        proposal = applier.next_proposal([b"preface"])
        assert proposal is not None
        apply(applier, 1, entry_of(proposal))
        assert answers(applier) == {1: done(b"2", 1), 2: done(b"3", 1)}

    def test_a_rejection_by_the_session_is_the_answer(self) -> None:
        applier = attached_applier()
        apply(applier, 1, entry(batch(3, opens=0, acked_below=3)))
        proposal = self.proposed(applier, 2)
        apply(applier, 2, entry_of(proposal))
        assert answers(applier) == {2: Retired()}

    def test_lost_leadership_gives_unknown(self) -> None:
        applier = attached_applier()
        proposal = self.proposed(applier, 1)
        applier.leadership_lost(LeadershipLost(epoch=EPOCH, proposals=(proposal.number,)))
        assert answers(applier) == {1: LEADERSHIP_LOST}
        apply(applier, 1, entry_of(proposal))
        assert answers(applier) == {}

    def test_news_about_another_proposal_or_epoch_is_ignored(self) -> None:
        applier = attached_applier()
        proposal = self.proposed(applier, 1)
        applier.leadership_lost(LeadershipLost(epoch=EPOCH, proposals=(proposal.number + 1,)))
        applier.leadership_lost(LeadershipLost(epoch=OTHER_EPOCH, proposals=(proposal.number,)))
        applier.proposal_rejected(proposal.number + 1, Overloaded())
        apply(applier, 1, entry_of(proposal, term=3))
        assert answers(applier) == {1: done(b"1", 1, term=3)}

    @pytest.mark.parametrize(
        "rejection", [NotLeader(leader=MemberId(2)), Overloaded(), LogFull(is_disk=False, why="a long log")]
    )
    def test_the_peers_rejection_is_the_answer(self, rejection: ProposeRejection) -> None:
        applier = attached_applier()
        proposal = self.proposed(applier, 1)
        applier.proposal_rejected(proposal.number, rejection)
        assert answers(applier) == {1: rejection}

    def test_a_new_peer_makes_proposals_unknown_and_gets_the_queued_batches(self) -> None:
        applier = attached_applier(limits=HostLimits(proposal_commands_max=1))
        first, second = self.proposed(applier, 1, 2, 3), propose(applier)
        applier.attach(OTHER_EPOCH)
        assert answers(applier) == {1: PEER_CHANGED, 2: PEER_CHANGED}
        applier.apply(apply_request(1, entry_of(first), entry_of(second), epoch=OTHER_EPOCH))
        assert answers(applier) == {}
        assert sequences_in(propose(applier)) == [3]

    def test_without_a_peer_unproposed_batches_are_definitely_rejected(self) -> None:
        applier = attached_applier(limits=HostLimits(proposal_commands_max=1))
        self.proposed(applier, 1, 2)
        applier.detach()
        submit(applier, 3, attempt(3))
        assert answers(applier) == {1: PEER_GONE, 2: NotLeader(leader=None), 3: NotLeader(leader=None)}

    def test_the_deadline_ends_both_queued_and_proposed_batches(self) -> None:
        applier = attached_applier(limits=HostLimits(proposal_commands_max=1))
        for ticket in (1, 2, 3):
            submit(applier, ticket, attempt(ticket), deadline_ms=100 * ticket)
        first, second = propose(applier), propose(applier)
        applier.expire(99)
        assert answers(applier) == {}
        applier.expire(100)
        assert answers(applier) == {1: DEADLINE}
        applier.expire(1_000)
        assert answers(applier) == {2: DEADLINE, 3: Overloaded()}
        assert applier.waiting_count == 0
        assert applier.next_proposal() is None, "what was given up before it was proposed is never proposed"
        apply(applier, 1, entry_of(first), entry_of(second))
        assert answers(applier) == {}

    def test_one_batchs_deadline_does_not_affect_others_in_its_entry(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(1), deadline_ms=10)
        submit(applier, 2, attempt(2))
        proposal = propose(applier)
        applier.expire(10)
        apply(applier, 1, entry_of(proposal))
        assert answers(applier) == {1: DEADLINE, 2: done(b"2", 1)}


class TestAnAttemptIsProposedOnce:
    def test_a_copy_of_a_waiting_attempt_shares_its_answer(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt())
        submit(applier, 2, attempt())
        proposal = propose(applier)
        submit(applier, 3, attempt())
        submit(applier, 4, attempt())
        assert applier.next_proposal() is None
        apply(applier, 1, entry_of(proposal))
        assert answers(applier) == dict.fromkeys((1, 2, 3, 4), done(b"1", 1))

    def test_other_commands_under_the_same_sequence_are_rejected(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(1, b"first"))
        submit(applier, 2, attempt(1, b"other"))
        assert answers(applier) == {2: SequenceTaken()}
        apply(applier, 1, entry_of(propose(applier)))
        assert answers(applier) == {1: done(b"1", 1)}
        assert applier.next_proposal() is None

    def test_a_copy_of_a_finished_attempt_is_unknown(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt())
        applier.proposal_rejected(propose(applier).number, NotLeader(leader=None))
        submit(applier, 2, attempt())
        assert answers(applier) == {1: NotLeader(leader=None), 2: DUPLICATE}
        assert applier.next_proposal() is None

    def test_a_copy_of_a_rejected_attempt_is_not_proposed(self) -> None:
        applier = Applier(Journal(), SessionLimits())
        submit(applier, 1, attempt())
        applier.attach(EPOCH)
        submit(applier, 2, attempt())
        assert answers(applier) == {1: NotLeader(leader=None), 2: DUPLICATE}
        assert applier.next_proposal() is None

    def test_a_copy_keeps_waiting_when_the_first_caller_gave_up(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(), deadline_ms=10)
        submit(applier, 2, attempt(), deadline_ms=20)
        applier.expire(10)
        assert answers(applier) == {1: DEADLINE}
        proposal = propose(applier)
        apply(applier, 1, entry_of(proposal))
        assert answers(applier) == {2: done(b"1", 1)}

    def test_the_next_attempt_is_proposed_and_gets_the_first_ones_result(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(number=1))
        apply(applier, 1, entry_of(propose(applier)))
        submit(applier, 2, attempt(number=2))
        apply(applier, 2, entry_of(propose(applier)))
        assert answers(applier) == {1: done(b"1", 1), 2: done(b"1", 2)}

    def test_the_number_of_remembered_attempts_is_bounded(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_remembered_max=2))
        for sequence in (1, 2, 3):
            submit(applier, sequence, attempt(sequence))
            applier.proposal_rejected(propose(applier).number, LogFull(is_disk=False, why="a long log"))
        submit(applier, 4, attempt(2))
        submit(applier, 5, attempt(1))
        assert answers(applier)[4] == DUPLICATE
        assert sequences_in(propose(applier)) == [1]


class TestARepeatJoinsItsAttempt:
    @pytest.mark.parametrize("write_class", WriteClass)
    def test_repeats_take_no_space_in_the_log_whenever_they_arrive(self, write_class: WriteClass) -> None:
        applier = attached_applier()
        first, queued, in_flight = (replace(attempt(number=number), write_class=write_class) for number in (1, 2, 3))
        submit(applier, 1, first)
        submit(applier, 2, queued)
        proposal = propose(applier)
        submit(applier, 3, in_flight)
        submit(applier, 4, in_flight)
        assert (sequences_in(proposal), applier.next_proposal()) == ([1], None)
        apply(applier, 1, entry_of(proposal))
        assert answers(applier) == dict.fromkeys((1, 2, 3, 4), done(b"1", 1))
        assert (applier.waiting_count, applier._proposals._by_batch) == (0, {})

    def test_a_repeat_beyond_the_end_of_a_full_entry_joins_too(self) -> None:
        applier = attached_applier(limits=HostLimits(proposal_commands_max=1))
        for ticket, each in enumerate((attempt(1), attempt(2), attempt(1, number=2))):
            submit(applier, ticket, each)
        assert [sequences_in(propose(applier)) for _ in range(2)] == [[1], [2]]
        assert applier.next_proposal() is None

    def test_other_commands_under_the_same_sequence_do_not_join(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(1, b"first"))
        first = propose(applier)
        submit(applier, 2, attempt(1, b"other", number=2))
        apply(applier, 1, entry_of(first), entry_of(propose(applier)))
        assert answers(applier) == {1: done(b"1", 1), 2: SequenceTaken()}

    def test_queued_attempts_each_expire_as_not_done(self) -> None:
        applier = attached_applier()
        for number in (1, 2, 3):
            submit(applier, number, attempt(number=number), deadline_ms=100 * number)
        applier.expire(200)
        apply(applier, 1, entry_of(propose(applier)))
        assert answers(applier) == {1: Overloaded(), 2: Overloaded(), 3: done(b"1", 1)}

    @pytest.mark.parametrize("end", ["deadline", "leadership", "new peer", "no peer"])
    def test_a_repeat_is_as_unknown_as_its_attempt(self, end: str) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(number=1), deadline_ms=10)
        lost = LeadershipLost(epoch=EPOCH, proposals=(propose(applier).number,))
        submit(applier, 2, attempt(number=2), deadline_ms=10)
        ends: dict[str, tuple[Callable[[], None], Unknown]] = {
            "deadline": (lambda: applier.expire(10), DEADLINE),
            "leadership": (lambda: applier.leadership_lost(lost), LEADERSHIP_LOST),
            "new peer": (lambda: applier.attach(OTHER_EPOCH), PEER_CHANGED),
            "no peer": (applier.detach, PEER_GONE),
        }
        act, answer = ends[end]
        act()
        assert answers(applier) == {1: answer, 2: answer}

    def test_a_repeat_is_remembered_from_its_answer_on(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_remembered_max=2))
        submit(applier, 1, attempt(number=1))
        proposal = propose(applier)
        submit(applier, 2, attempt(number=2))
        for sequence in (3, 4):
            submit(applier, sequence, attempt(sequence), deadline_ms=1)
        applier.expire(1)
        applier.proposal_rejected(proposal.number, NotLeader(leader=None))
        assert answers(applier)[2] == NotLeader(leader=None)
        submit(applier, 5, attempt(number=2))
        assert answers(applier) == {5: DUPLICATE}

    def test_a_repeat_joins_only_in_the_first_half_of_the_time(self) -> None:
        applier = attached_applier()
        submit(applier, 1, attempt(number=1), deadline_ms=2_000)
        propose(applier)
        applier.expire(999)
        submit(applier, 2, attempt(number=2))
        assert applier.next_proposal() is None
        applier.expire(1_000)
        submit(applier, 3, attempt(number=3))
        assert sequences_in(propose(applier)) == [1]

    def test_the_expired_repeats_of_a_stuck_entry_take_no_capacity(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_waiting_commands_max=3))
        submit(applier, 1, attempt(number=1), deadline_ms=10)
        stuck = propose(applier)
        for number in (2, 3):
            submit(applier, number, attempt(number=number), deadline_ms=10)
        applier.expire(10)
        submit(applier, 4, attempt(by="other"))
        submit(applier, 5, attempt(number=2))
        assert answers(applier) == {1: DEADLINE, 2: DEADLINE, 3: DEADLINE, 5: DUPLICATE}
        apply(applier, 1, entry_of(stuck), entry_of(propose(applier)))
        assert answers(applier) == {4: done(b"2", 2)}

    def test_repeats_leave_the_urgent_share_free(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_waiting_max=16))
        submit(applier, 1, attempt(number=1))
        propose(applier)
        for number in range(2, 17):
            submit(applier, number, attempt(number=number))
        submit(applier, 17, replace(attempt(by="u"), write_class=WriteClass.URGENT))
        assert answers(applier) == {16: Overloaded()}


class TestARepeatThatIsTooLateToJoin:
    def after_a_timeout(self, applier: Applier) -> Proposal:
        submit(applier, 1, attempt(number=1), deadline_ms=10)
        proposal = propose(applier)
        applier.expire(10)
        assert answers(applier) == {1: DEADLINE}
        return proposal

    def test_its_callers_get_the_results_of_the_first_entry_and_no_second_answer(self) -> None:
        applier = attached_applier()
        first = self.after_a_timeout(applier)
        submit(applier, 2, attempt(number=2))
        second = propose(applier)
        submit(applier, 3, attempt(number=3))  # joins the second
        apply(applier, 1, entry_of(first))
        assert answers(applier) == {2: done(b"1", 1), 3: done(b"1", 1)}
        applier.proposal_rejected(second.number, NotLeader(leader=None))
        assert (answers(applier), applier.waiting_count, applier._proposals._by_batch) == ({}, 0, {})

    def test_a_queued_repeat_needs_no_entry(self) -> None:
        applier = attached_applier()
        first = self.after_a_timeout(applier)
        submit(applier, 2, attempt(number=2))
        apply(applier, 1, entry_of(first))
        assert (answers(applier), applier.next_proposal()) == ({2: done(b"1", 1)}, None)


class TestBatchesAndBounds:
    def test_waiting_batches_share_an_entry_oldest_first(self) -> None:
        applier = attached_applier(limits=HostLimits(proposal_commands_max=2))
        for sequence in (1, 2, 3):
            submit(applier, sequence, attempt(sequence))
        assert sequences_in(propose(applier)) == [1, 2]
        assert sequences_in(propose(applier)) == [3]
        assert applier.next_proposal() is None

    def test_commands_per_entry_are_limited_and_a_larger_batch_goes_alone(self) -> None:
        applier = attached_applier(limits=HostLimits(proposal_commands_max=2))
        submit(applier, 1, attempt(1))
        submit(applier, 2, attempt(2, b"a", b"b", b"c"))
        submit(applier, 3, attempt(3))
        assert [sequences_in(propose(applier)) for _ in range(3)] == [[1], [2], [3]]

    def test_keys_per_entry_are_limited_and_a_larger_batch_goes_alone(self) -> None:
        applier = attached_applier()
        for sequence, key_count in enumerate((6_000, 4_000, 1, 20_000, 1), 1):
            submit(applier, sequence, replace(attempt(sequence), key_count=key_count))
        assert [sequences_in(propose(applier)) for _ in range(4)] == [[1, 2], [3], [4], [5]]

    def test_batches_are_proposed_unchanged(self) -> None:
        applier = attached_applier()
        given = [attempt(1), attempt(2, b"a", b"b")]
        for ticket, each in enumerate(given):
            submit(applier, ticket, each)
        assert propose(applier).data == join_batches(each.batch for each in given)

    @pytest.mark.parametrize("preface", [[], [b"preface"]])
    def test_bytes_per_entry_are_limited(self, preface: list[bytes]) -> None:
        applier = attached_applier(limits=HostLimits(proposal_bytes_max=1_000))
        for sequence in (1, 2, 3):
            submit(applier, sequence, attempt(sequence, bytes(430)))
        proposals = [applier.next_proposal(preface) for _ in range(2)]
        sizes = [len(proposal.data) for proposal in proposals if proposal is not None]
        assert all(size <= 1_000 for size in sizes)
        assert (sizes[0] > sizes[1]) == (not preface)

    def test_a_batch_that_does_not_fit_behind_the_preface_is_rejected_alone(self) -> None:
        """The peer would reject the entry as overloaded, and the client would send the same batch again and again."""
        applier = attached_applier(limits=HostLimits(proposal_bytes_max=1_000))
        submit(applier, 1, attempt(1, bytes(889)))
        submit(applier, 2, attempt(2, bytes(888)))
        proposal = applier.next_proposal([b"preface"])
        assert proposal is not None
        assert (len(proposal.data), sequences_in(proposal)) == (1_000, [0, 2])
        submit(applier, 3, attempt(3, bytes(889)))
        assert applier.next_proposal([b"preface"]) is None
        assert answers(applier) == {1: TooLarge(bytes_max=933), 3: TooLarge(bytes_max=933)}

    def test_a_batch_that_fits_into_no_entry_is_rejected(self) -> None:
        applier = attached_applier(limits=HostLimits(proposal_bytes_max=1_000))
        submit(applier, 1, attempt(1, bytes(947)))
        submit(applier, 2, attempt(2, bytes(948)))
        assert answers(applier) == {2: TooLarge(bytes_max=992)}
        assert len(propose(applier).data) == 1_000

    def test_an_expired_proposal_stays_in_flight_until_its_outcome_is_known(self) -> None:
        """Otherwise proposals would pile up at a leader without a majority."""
        applier = attached_applier(limits=HostLimits(proposals_in_flight_max=1))
        submit(applier, 1, attempt(1), deadline_ms=10)
        given_up = propose(applier)
        submit(applier, 2, attempt(2))
        applier.expire(10)
        assert answers(applier) == {1: DEADLINE}
        assert applier.next_proposal() is None
        applier.leadership_lost(LeadershipLost(epoch=EPOCH, proposals=(given_up.number,)))
        assert sequences_in(propose(applier)) == [2]

    @pytest.mark.parametrize("end", ["applied", "rejected"])
    def test_a_finished_proposal_allows_exactly_one_more(self, end: str) -> None:
        applier = attached_applier(limits=HostLimits(proposals_in_flight_max=2, proposal_commands_max=1))
        for sequence in (1, 2, 3, 4):
            submit(applier, sequence, attempt(sequence, bytes(LARGE_BYTES)))
        first, _ = propose(applier), propose(applier)
        assert applier.next_proposal() is None
        if end == "applied":
            apply(applier, 1, entry_of(first))
        else:
            applier.proposal_rejected(first.number, LogFull(is_disk=False, why="a long log"))
        propose(applier)
        assert applier.next_proposal() is None

    def test_too_many_callers_are_rejected_and_copies_unknown(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_waiting_max=1))
        submit(applier, 1, attempt(1))
        submit(applier, 2, attempt(2))
        submit(applier, 3, attempt(1))
        assert answers(applier) == {2: Overloaded(), 3: JOINED_TOO_MANY}

    def test_too_many_commands_are_rejected_until_some_have_ended(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_waiting_commands_max=3))
        submit(applier, 1, attempt(1, b"a", b"b"))
        submit(applier, 2, attempt(2, b"c", b"d"))
        assert answers(applier) == {2: Overloaded()}
        applier.proposal_rejected(propose(applier).number, LogFull(is_disk=False, why="a long log"))
        submit(applier, 3, attempt(3, b"c", b"d", b"e"))
        assert answers(applier) == {1: LogFull(is_disk=False, why="a long log")}

    def test_too_many_bytes_are_rejected_until_some_have_ended(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_waiting_bytes_max=1_000))
        submit(applier, 1, attempt(1, bytes(500)))
        submit(applier, 2, attempt(2, bytes(500)))
        assert answers(applier) == {2: Overloaded()}
        applier.proposal_rejected(propose(applier).number, LogFull(is_disk=False, why="a long log"))
        submit(applier, 3, attempt(3, bytes(500)))
        assert answers(applier) == {1: LogFull(is_disk=False, why="a long log")}

    @pytest.mark.parametrize(("name", "value"), [("proposal_commands_max", 0), ("proposals_in_flight_max", 0)])
    def test_limits_that_make_no_sense_are_rejected(self, name: str, value: int) -> None:
        with pytest.raises(ConfigError, match=name):
            HostLimits(**{name: value})


def test_an_entry_has_one_class_and_no_batch_overtakes_one_of_its_client() -> None:
    applier = attached_applier()
    for sequence, (client, write_class) in enumerate(
        (("a", "EXEMPT"), ("b", "ORDINARY"), ("b", "EXEMPT"), ("c", "EXEMPT"), ("c", "ORDINARY")), 1
    ):
        submit(applier, sequence, replace(attempt(sequence, by=client), write_class=WriteClass[write_class]))
    entries = [(each.write_class.name, sequences_in(each)) for each in (propose(applier) for _ in range(3))]
    assert entries == [("EXEMPT", [1, 4]), ("ORDINARY", [2, 5]), ("EXEMPT", [3])]


class TestUrgentBatches:
    """A lease renewal must not be delayed or rejected because of other load."""

    def test_urgent_batches_go_first_in_their_own_entry(self) -> None:
        applier = attached_applier()
        for sequence in (1, 2):
            submit(applier, sequence, attempt(sequence))
        for sequence in (3, 4):
            submit(applier, sequence, replace(attempt(sequence), write_class=WriteClass.URGENT))
        first, second = propose(applier), propose(applier)
        assert (first.write_class, sorted(sequences_in(first))) == (WriteClass.URGENT, [3, 4])
        assert (second.write_class, sequences_in(second)) == (WriteClass.ORDINARY, [1, 2])

    def test_the_last_sixteenth_of_the_capacity_is_reserved_for_urgent_batches(self) -> None:
        applier = attached_applier(limits=HostLimits(attempts_waiting_max=32))
        for sequence in range(1, 32):
            submit(applier, sequence, attempt(sequence))
        assert answers(applier) == {31: Overloaded()}
        for sequence in (32, 33):
            submit(applier, sequence, replace(attempt(sequence), write_class=WriteClass.URGENT))
        assert answers(applier) == {}
        submit(applier, 34, replace(attempt(34), write_class=WriteClass.URGENT))
        assert answers(applier) == {34: Overloaded()}


@pytest.mark.parametrize("order", list(itertools.permutations(["reject", "apply", "lose"])), ids="-".join)
def test_whatever_the_peer_says_a_caller_gets_one_answer(order: tuple[str, ...]) -> None:
    """A correct peer reports only one of these outcomes. If it reports several, the first wins."""
    applier = attached_applier()
    submit(applier, 1, attempt())
    proposal = propose(applier)
    for step in order:
        match step:
            case "reject":
                applier.proposal_rejected(proposal.number, LogFull(is_disk=False, why="a long log"))
            case "apply":
                apply(applier, 1, entry_of(proposal))
            case _:
                applier.leadership_lost(LeadershipLost(epoch=EPOCH, proposals=(proposal.number,)))
    applier.expire(LATE_MS)
    assert answers(applier) == {
        1: {"reject": LogFull(is_disk=False, why="a long log"), "apply": done(b"1", 1), "lose": LEADERSHIP_LOST}[
            order[0]
        ]
    }
    assert applier.waiting_count == 0
