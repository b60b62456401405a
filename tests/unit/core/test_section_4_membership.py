"""Membership changes at one leader (dissertation §4.1 to §4.3): when they take effect, and which are rejected.

The tests feed events to one core, member 0. `peer.accepted(n)` plays member n's acknowledgement, and `peer.sync()` the
leader's own disk.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import (
    ChangeRejection,
    CommitAdvanced,
    ConfigurationChanged,
    Dropped,
    DropReason,
    Persist,
    RoleChanged,
)
from raft_actors.core.entries import ENTRY_OVERHEAD_BYTES, Configuration, Member, Noop
from raft_actors.core.events import Change
from raft_actors.core.messages import AppendEntries, RequestVoteReply
from raft_actors.core.promotion import ROUND_MS_MAX, is_promotable
from raft_actors.core.snapshotting import snapshot_of as snapshot_of_log
from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, Role
from tests.support.core.builders import (
    SETTINGS,
    Peer,
    append,
    append_reply,
    candidate,
    configuration,
    directory,
    elected,
    follower,
    leader,
    log_of,
    only,
    requests,
    restored,
    some,
)
from tests.support.core.several import add, change, ended, promote, rejected, remove, started, transfer

pytestmark = pytest.mark.quick


LAG_BYTES = SETTINGS.promotion_lag_bytes


def ready_leader(size: int = 3, learners: tuple[int, ...] = ()) -> Peer:
    """Returns member 0 as the leader of `size` voters in term 2. Its two entries are committed on all members."""
    members = configuration(range(size), learners)
    peer = elected(restored(members=members, log=log_of(1)))
    peer.sync()
    others = [listed.member_id for listed in members.members if listed.member_id]
    for _ in range(2):
        for member in others:
            peer.accepted(member)
        peer.beat()
    for member in others:
        peer.accepted(member)
    assert peer.state.commit_index == peer.state.log.last.index == 2
    return peer


def in_force(peer: Peer) -> Configuration:
    return peer.state.configurations.in_force


class TestInForce:
    """ "The new configuration takes effect on each server as soon as it is added to that server's log" (§4.1)."""

    def test_a_change_is_in_force_as_soon_as_the_leader_appends_it(self) -> None:
        """The new majority commits the change (dissertation §4.1)."""
        peer = ready_leader()
        effects = change(peer, remove(2))
        assert (started(effects).question_id, started(effects).index, started(effects).term) == (7, 3, 2)
        assert only(effects, ConfigurationChanged).index == 3
        assert in_force(peer) == configuration((0, 1))
        assert only(effects, Persist).records[0].entries[0].payload == configuration((0, 1))
        assert peer.state.commit_index == 2

    def test_a_removal_is_sent_to_all_but_the_removed_member(self) -> None:
        sent = requests(change(ready_leader(), remove(2)), AppendEntries)
        assert {to: [entry.payload for entry in message.entries] for to, message in sent.items()} == {
            1: [configuration((0, 1))]
        }

    def test_a_change_is_committed_by_the_new_majority(self) -> None:
        """The new configuration {0, 1} needs both members."""
        peer = ready_leader()
        change(peer, remove(2))
        peer.sync()
        assert peer.state.commit_index == 2
        assert only(peer.accepted(1), CommitAdvanced).commit_index == 3

    def test_a_promoted_voter_is_needed_at_once(self) -> None:
        """With four voters, a majority is three."""
        peer = ready_leader(3, (3,))
        change(peer, promote(3))
        peer.sync()
        peer.accepted(1)
        assert peer.state.commit_index == 2
        assert only(peer.accepted(3), CommitAdvanced).commit_index == 3

    def test_a_deposed_leader_takes_its_change_back(self) -> None:
        """Dissertation §4.1: "a server must be prepared to fall back to the previous configuration"."""
        peer = ready_leader()
        change(peer, remove(2))
        effects = peer.ask(append(3, EntryId(2, 2), log_of(3, after=2)), 1)
        assert only(effects, ConfigurationChanged).index == 0
        assert in_force(peer) == configuration((0, 1, 2))

    def test_a_truncated_change_is_not_counted_by_the_next_election(self) -> None:
        peer = ready_leader()
        change(peer, remove(2))
        peer.sync()
        peer.ask(append(3, EntryId(2, 2), log_of(3, after=2)), 1)
        candidate(peer).sync()
        peer.answer(RequestVoteReply(term=4, vote_granted=True), 2)
        assert peer.state.role is Role.LEADER


class TestOneAtATime:
    """Rule 2 of the safety argument in core/membership.py."""

    @pytest.mark.parametrize("second", [add(5), promote(3), remove(1), remove(0)])
    def test_a_second_change_waits_for_the_first(self, second: Change) -> None:
        peer = ready_leader(3, (3, 4))
        change(peer, remove(4))
        peer.sync()
        before = peer.state.log.last
        assert rejected(change(peer, second)).reason is ChangeRejection.CHANGE_NOT_COMMITTED
        assert peer.state.log.last == before
        peer.accepted(1)
        started(change(peer, second))

    def test_a_change_of_the_leader_before_counts_too(self) -> None:
        """It is enough that this leader does not know the change to be committed."""
        log = (*log_of(1), replace(log_of(1, after=1)[0], payload=configuration((0, 1, 2), (3,))))
        peer = elected(restored(log=log))
        peer.sync()
        assert rejected(change(peer, add(5))).reason is ChangeRejection.CHANGE_NOT_COMMITTED
        peer.rejected(1, GENESIS_ID)
        peer.accepted(1)
        started(change(peer, add(5)))


class TestAnEntryOfTheOwnTermFirst:
    """Rule 3 of the safety argument in core/membership.py."""

    def quiet(self) -> Peer:
        """Returns a new leader that wrote no no-op, because it knows that its whole log is committed."""
        peer = elected(follower(log=log_of(1), commit=1))
        peer.sync()
        assert peer.state.log.last == EntryId(1, 1)
        return peer

    def test_a_leader_without_an_entry_of_its_term_rejects_and_writes_a_no_op(self) -> None:
        peer = self.quiet()
        effects = change(peer, add(5))
        assert rejected(effects).reason is ChangeRejection.TERM_NOT_COMMITTED
        assert peer.state.log.entry_at(2).payload == Noop()
        assert peer.state.log.last == EntryId(2, 2)

    def test_the_change_is_accepted_once_the_no_op_is_committed(self) -> None:
        peer = self.quiet()
        peer.accepted(1)  # the member's first answer ends the probing
        effects = change(peer, add(5))
        assert [entry.payload for entry in requests(effects, AppendEntries)[1].entries] == [Noop()]
        peer.sync()
        peer.accepted(1)
        started(change(peer, add(5)))

    def test_one_no_op_is_enough(self) -> None:
        peer = self.quiet()
        change(peer, add(5))
        assert not some(change(peer, add(5)), Persist)

    def test_a_pending_command_replaces_the_no_op(self) -> None:
        peer = self.quiet()
        peer.propose()
        effects = change(peer, add(5))
        assert rejected(effects).reason is ChangeRejection.TERM_NOT_COMMITTED
        assert not some(effects, Persist)

    def test_other_rejections_write_nothing(self) -> None:
        assert not some(change(self.quiet(), add(5), made_for=1), Persist)


class TestMadeForOneConfiguration:
    """A request names the configuration that it was made for, because it may arrive very late."""

    def test_a_late_duplicate_request_is_rejected(self) -> None:
        """ "Replace member 3": its second copy would remove the new directory, or remove and add forever."""
        peer = ready_leader(4)
        started(change(peer, remove(3), made_for=0))
        peer.sync()
        peer.accepted(1)
        peer.accepted(2)
        again = rejected(change(peer, remove(3), made_for=0))
        assert again.reason is ChangeRejection.OTHER_CONFIGURATION
        started(change(peer, add(3, wiped=1), made_for=3))
        peer.sync()
        peer.accepted(1)
        assert rejected(change(peer, remove(3), made_for=0)).reason is ChangeRejection.OTHER_CONFIGURATION
        assert in_force(peer).find(3) == Member(member_id=3, directory_id=directory(3, wiped=1), voter=False)

    @pytest.mark.parametrize("made_for", [1, 2, 99])
    def test_a_request_for_another_configuration_index_is_rejected(self, made_for: int) -> None:
        assert rejected(change(ready_leader(), add(5), made_for=made_for)).reason is ChangeRejection.OTHER_CONFIGURATION


class TestRejections:
    """Each is definite and changes nothing."""

    @pytest.mark.parametrize(
        ("wanted", "reason"),
        [
            (add(1), ChangeRejection.ALREADY_MEMBER),
            (add(1, wiped=1), ChangeRejection.ALREADY_MEMBER),
            (promote(5), ChangeRejection.NOT_MEMBER),
            (remove(5), ChangeRejection.NOT_MEMBER),
            (promote(1), ChangeRejection.ALREADY_VOTER),
        ],
    )
    def test_an_inapplicable_change_is_rejected(self, wanted: Change, reason: ChangeRejection) -> None:
        assert change(ready_leader(), wanted) == [rejected(change(ready_leader(), wanted))]
        assert rejected(change(ready_leader(), wanted)).reason is reason

    def test_the_last_voter_cannot_be_removed(self) -> None:
        assert rejected(change(ready_leader(1, (3,)), remove(0))).reason is ChangeRejection.LAST_VOTER

    def test_a_removal_that_leaves_no_responsive_majority_is_rejected(self) -> None:
        """With 2 silent, 1 is needed; 2 itself may go."""
        for wanted in (remove(1), remove(1, keep_slot=True)):
            peer = ready_leader()
            peer.wait(SETTINGS.election_timeout_ms_min).beat()
            peer.accepted(1)
            assert rejected(change(peer, wanted)).reason is ChangeRejection.WOULD_STALL
            started(change(peer, remove(2)))

    def test_a_new_leader_rejects_a_removal_until_the_remaining_voters_answer(self) -> None:
        """The new leader has heard only from the member to be removed, and the remaining voter may be dead."""
        peer = elected(restored(log=log_of(1)))
        peer.sync()
        peer.accepted(1)
        peer.beat()
        peer.accepted(1)
        assert peer.state.commit_index == peer.state.log.last.index
        assert rejected(change(peer, remove(1))).reason is ChangeRejection.NOT_HEARD_YET
        peer.wait(SETTINGS.election_timeout_ms_min)
        assert rejected(change(peer, remove(1))).reason is ChangeRejection.WOULD_STALL
        peer.beat()
        peer.accepted(2)
        started(change(peer, remove(1)))

    def test_a_leader_removes_itself_only_if_a_majority_of_the_others_answers(self) -> None:
        peer = ready_leader(4)
        peer.wait(SETTINGS.election_timeout_ms_min).beat()
        peer.accepted(1)
        assert rejected(change(peer, remove(0))).reason is ChangeRejection.WOULD_STALL
        peer.accepted(2)
        started(change(peer, remove(0)))

    def test_a_follower_rejects_a_change_and_names_the_leader(self) -> None:
        answer = rejected(change(follower(leader=2), add(5)))
        assert (answer.question_id, answer.reason, answer.leader) == (7, ChangeRejection.NOT_LEADER, 2)

    def test_a_change_is_rejected_during_a_leadership_transfer(self) -> None:
        peer = ready_leader()
        peer.propose()
        transfer(peer, directory(1))
        answer = rejected(change(peer, add(5)))
        assert (answer.reason, answer.leader) == (ChangeRejection.TRANSFERRING, 0)
        ended(peer.wait(SETTINGS.election_timeout_ms_min).beat())
        peer.sync()
        peer.accepted(1)
        started(change(peer, add(5)))


class TestProgress:
    """The leader tracks replication progress for exactly the current members, by directory id."""

    def test_a_new_member_starts_from_nothing(self) -> None:
        peer = ready_leader()
        effects = change(peer, add(5))
        progress = peer.state.leading.progress[directory(5)]
        assert (progress.match_index, progress.next_index, progress.probing) == (0, 3, True)
        assert requests(effects, AppendEntries)[5].prev_entry == EntryId(2, 2)

    def test_a_new_member_is_sent_the_whole_log(self) -> None:
        peer = ready_leader()
        change(peer, add(5))
        effects = peer.rejected(5, GENESIS_ID)
        assert len(requests(effects, AppendEntries)[5].entries) == 3
        peer.accepted(5)
        assert peer.state.leading.progress[directory(5)].match_index == 3

    def test_a_removed_member_is_forgotten_and_its_answers_are_dropped(self) -> None:
        peer = ready_leader()
        peer.propose()
        late = peer.newest(2)
        change(peer, remove(2))
        assert set(peer.state.leading.progress) == {directory(1)}
        assert peer.accepted(2, late) == [Dropped(sender=2, reason=DropReason.NOT_A_VOTER)]

    def test_a_new_disk_inherits_nothing(self) -> None:
        """Match 4 of the old directory would commit what the new one does not hold."""
        peer = ready_leader(4)
        for wanted in (remove(3), add(3, wiped=1)):
            started(change(peer, wanted))
            peer.sync()
            for member in (1, 2):
                peer.accepted(member)
        assert peer.state.leading.progress[directory(3, wiped=1)].match_index == 0

    def test_remaining_members_keep_their_progress(self) -> None:
        peer = ready_leader()
        before = peer.state.leading.progress[directory(1)]
        change(peer, add(5))
        assert peer.state.leading.progress[directory(1)] is before


class TestPromotion:
    """A voter that cannot follow stops the group when the next one is lost."""

    def commit(self, peer: Peer, size_bytes: int) -> LogIndex:
        """Commits one entry of this size without learner 3, and returns its index."""
        peer.propose(bytes(size_bytes - ENTRY_OVERHEAD_BYTES))
        peer.sync()
        peer.accepted(1)
        assert peer.state.commit_index == peer.state.log.last.index
        return peer.state.commit_index

    def acknowledge(self, peer: Peer, index: LogIndex) -> None:
        request = append(peer.state.current_term, peer.state.log.entry_id_at(index))
        peer.answer(append_reply(request, success=True), 3)

    def is_promotable(self, peer: Peer) -> bool:
        return is_promotable(peer.state, peer.state.leading.progress[directory(3)], peer.now_ms)

    def test_a_learner_within_the_lag_limit_is_promoted(self) -> None:
        peer = ready_leader(3, (3,))
        self.commit(peer, LAG_BYTES)
        started(change(peer, promote(3)))
        assert in_force(peer) == configuration((0, 1, 2, 3))

    def test_a_learner_that_lacks_one_larger_entry_is_rejected(self) -> None:
        peer = ready_leader(3, (3,))
        self.commit(peer, LAG_BYTES + 1)
        assert rejected(change(peer, promote(3))).reason is ChangeRejection.LAGS

    def test_uncommitted_entries_do_not_count(self) -> None:
        """They are bounded in bytes, and a group under load has always some."""
        peer = ready_leader(3, (3,))
        peer.propose(bytes(2 * LAG_BYTES))
        started(change(peer, promote(3)))

    def test_a_learner_that_lacks_compacted_entries_is_rejected(self) -> None:
        peer = ready_leader(3, (3,))
        for _ in range(2):
            index = self.commit(peer, 100)
            peer.stored(snapshot_of_log(peer.state, peer.state.log.entry_id_at(index)))
        peer.answer(append_reply(append(2, EntryId(2, 2)), success=True), 3)
        assert not self.is_promotable(peer)
        self.acknowledge(peer, peer.state.log.base.index)
        assert self.is_promotable(peer)

    @pytest.mark.parametrize(
        ("sizes", "round_ms", "is_promoted"),
        [
            pytest.param([3, 3, 3], 0, False, id="too few rounds"),
            pytest.param([3] * 5, ROUND_MS_MAX, True, id="steady"),
            pytest.param([3] * 5, ROUND_MS_MAX + 1, False, id="steady, but slow"),
            pytest.param([9, 8, 7, 6, 5, 4], 0, False, id="gaining"),
            pytest.param([9] * 5 + [8], 0, False, id="gaining again"),
            pytest.param([1, 2, 4, 8, 16, 32], 0, False, id="falling behind"),
            pytest.param([1] * 5 + [5], 0, False, id="one burst"),
        ],
    )
    def test_a_larger_lag_is_accepted_only_if_it_stays(
        self, sizes: list[int], round_ms: int, is_promoted: bool
    ) -> None:
        """The learner acknowledges each entry only after the next is committed. `sizes` are multiples of the limit."""
        peer = ready_leader(3, (3,))
        for size in sizes:
            index = self.commit(peer.wait(round_ms), size * LAG_BYTES)
            self.acknowledge(peer, LogIndex(index - 1))
        assert self.is_promotable(peer) is is_promoted

    def test_a_learner_that_has_been_silent_is_rejected(self) -> None:
        peer = ready_leader(3, (3,))
        peer.wait(SETTINGS.election_timeout_ms_min)
        assert rejected(change(peer, promote(3))).reason is ChangeRejection.LAGS
        peer.beat()
        peer.accepted(3)
        started(change(peer, promote(3)))

    def test_a_learner_that_never_answered_is_rejected(self) -> None:
        """With a short log, even an absent learner is within the lag limit."""
        peer = ready_leader()
        started(change(peer, add(5)))
        peer.sync()
        peer.accepted(1)
        assert peer.state.commit_index == 3
        assert rejected(change(peer, promote(5))).reason is ChangeRejection.LAGS
        peer.rejected(5, GENESIS_ID)
        peer.accepted(5)
        started(change(peer, promote(5)))

    def test_a_learner_that_just_restarted_is_rejected(self) -> None:
        """Its new process has confirmed nothing yet."""
        peer = ready_leader(3, (3,))
        peer.hello(3, 2)  # member 3 announces that it has restarted
        assert rejected(change(peer, promote(3))).reason is ChangeRejection.LAGS


class TestListedIsNotVoter:
    """Leader 0 is cut off with the member that it has just added."""

    def test_a_new_learner_counts_for_neither_commit_nor_check_quorum(self) -> None:
        peer = ready_leader()
        change(peer, add(3))
        peer.sync()
        peer.rejected(3, GENESIS_ID)
        peer.accepted(3)
        assert peer.state.commit_index == 2
        peer.wait(SETTINGS.check_quorum_ms + 1)
        peer.accepted(3)
        assert only(peer.beat(), RoleChanged).role is Role.FOLLOWER

    def test_a_leader_with_an_empty_log_also_needs_an_entry_of_its_term(self) -> None:
        peer = leader()
        assert rejected(change(peer, add(5))).reason is ChangeRejection.TERM_NOT_COMMITTED
