"""`plan.next_steps`: how the keeper fills slots, promotes learners and stops removed members."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from raft_actors.cluster.keeper.plan import (
    NEWCOMER_S_MAX,
    SILENT_S_MAX,
    End,
    Fill,
    Seen,
    Step,
    in_words,
    lost_learners,
    lost_voters,
    next_steps,
)
from raft_actors.core.entries import Member
from raft_actors.core.events import AddMember, Annotate, BeginMove, Change, Promote, RemoveMember, RemoveSlot
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Term
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.peer.status import PeerState
from tests.support.storage.disks import directory_id

OLD, NEW = directory_id(2), directory_id(2, 1)


def voter(number: int, *, silent_ms: int = 0) -> MemberView:
    return MemberView(
        member_id=MemberId(number),
        directory_id=directory_id(number),
        voter=True,
        lag=0,
        silent_ms=silent_ms,
        has_answered=True,
    )


def learner(number: int, *, lag: int = 0, silent_ms: int = 0) -> MemberView:
    return replace(voter(number, silent_ms=silent_ms), voter=False, lag=lag, is_promotable=not lag and not silent_ms)


def empty(number: int) -> MemberView:
    return MemberView(
        member_id=MemberId(number), directory_id=None, voter=False, lag=None, silent_ms=None, has_answered=False
    )


def view(*members: MemberView, committed: bool = True) -> Membership:
    return Membership(
        leader=MemberId(0),
        term=Term(3),
        index=LogIndex(7),
        committed=committed,
        commit_index=LogIndex(1000),
        members=members,
    )


def says(
    state: PeerState | None, directory: DirectoryId | None = None, *, for_s: float = 0.0, in_the_way: bool = False
) -> Seen:
    return Seen(state=state, directory_id=directory, for_s=for_s, is_past_startup=True, in_the_way=in_the_way)


def silent(seconds: float, *, answered: bool = True) -> Seen:
    return Seen(state=None, directory_id=None, for_s=seconds, is_past_startup=answered, in_the_way=False)


def steps(membership: Membership, **seen: Seen) -> list[Step]:
    """`seen`: what the actor of a member says, as m2=...; the others run. What the second look in a row wants."""
    actors = {MemberId(int(name[1:])): each for name, each in seen.items()}
    for member in membership.members:
        if member.directory_id is not None:
            actors.setdefault(member.member_id, says(PeerState.RUNNING, member.directory_id))
    return next_steps(membership, actors, lost_before=lost_learners(membership))


THREE = view(voter(0), voter(1), voter(2))
ADD_EMPTY_SLOT = view(voter(0), voter(1), empty(2))


def test_a_group_as_its_log_wants_it_needs_nothing() -> None:
    assert steps(THREE) == []


@pytest.mark.parametrize("state", [PeerState.UNINITIALISED, PeerState.FAILED, PeerState.RECOVERING])
def test_a_configured_member_is_left_alone_in_any_state(state: PeerState) -> None:
    """Its promises count. Only a change of the log takes it out."""
    assert steps(THREE, m2=says(state, NEW)) == []


def test_no_step_is_taken_while_a_change_is_uncommitted() -> None:
    assert steps(view(voter(0), voter(1), empty(2), committed=False), m5=says(PeerState.RUNNING)) == []


class TestAnEmptySlot:
    def test_a_slot_without_actors_is_filled(self) -> None:
        assert steps(ADD_EMPTY_SLOT) == [Fill(MemberId(2))]

    def test_an_empty_directory_is_added_as_a_learner(self) -> None:
        add_learner = AddMember(member=Member(member_id=MemberId(2), directory_id=NEW, voter=False))
        assert steps(ADD_EMPTY_SLOT, m2=says(PeerState.UNINITIALISED, NEW)) == [add_learner]

    @pytest.mark.parametrize("state", [PeerState.RUNNING, PeerState.RECOVERING, PeerState.FAILED, PeerState.KILLED])
    def test_never_for_one_that_was_listed_once(self, state: PeerState) -> None:
        """It made promises that are not counted any more; they may not even be kept."""
        assert [type(step) for step in steps(ADD_EMPTY_SLOT, m2=says(state, OLD))] == [End]

    @pytest.mark.parametrize(
        ("who", "patience_s"),
        [
            (silent, SILENT_S_MAX),
            (lambda seconds: silent(seconds, answered=False), NEWCOMER_S_MAX),  # Ray may take long to start it
            (lambda seconds: says(PeerState.STARTING, for_s=seconds), NEWCOMER_S_MAX),
            (lambda seconds: says(PeerState.FAILED, for_s=seconds), NEWCOMER_S_MAX),  # no directory that it may use
        ],
        ids=["silent", "never heard of", "starting", "failed"],
    )
    def test_waits_for_whoever_is_there_but_not_for_ever(self, who: Callable[[float], Seen], patience_s: float) -> None:
        assert steps(ADD_EMPTY_SLOT, m2=who(patience_s - 0.1)) == []
        assert [type(step) for step in steps(ADD_EMPTY_SLOT, m2=who(patience_s))] == [End]

    def test_moves_where_somebody_wants_it(self) -> None:
        here = says(PeerState.UNINITIALISED, NEW, in_the_way=True)
        assert [type(step) for step in steps(ADD_EMPTY_SLOT, m2=here)] == [End]


class TestALearner:
    def test_votes_once_it_has_caught_up(self) -> None:
        assert steps(view(voter(0), voter(1), learner(2))) == [Promote(directory_id=directory_id(2))]

    def test_the_leader_decides_whether_it_has_caught_up(self) -> None:
        assert steps(view(voter(0), voter(1), replace(learner(2), is_promotable=False))) == []
        assert steps(view(voter(0), voter(1), replace(learner(2), lag=10_000))) != []

    def test_a_lost_learner_is_always_removed(self) -> None:
        """It has no vote to lose, and nobody else would ever come to its place."""
        newcomer_ms = int(NEWCOMER_S_MAX * 1000)
        late = view(voter(0), voter(1), learner(2, silent_ms=newcomer_ms - 1))
        assert steps(late) == [], "it has to be started and found first"
        gone = view(voter(0), voter(1), learner(2, silent_ms=newcomer_ms))
        assert steps(gone) == [RemoveMember(directory_id=directory_id(2), keep_slot=True)]


def test_the_actors_of_a_removed_member_are_stopped() -> None:
    found = steps(THREE, m5=says(PeerState.RUNNING, OLD))
    assert [(type(step), getattr(step, "member_id", None)) for step in found] == [(End, 5)]


def test_one_change_at_a_time() -> None:
    two = view(voter(0), voter(1), voter(2), learner(3), learner(4))
    assert len(steps(two)) == 1


class TestLostVoters:
    def test_a_voter_is_lost_after_the_given_silence(self) -> None:
        gone = view(voter(0), voter(1), voter(2, silent_ms=10_000))
        assert [member.member_id for member in lost_voters(gone, 10)] == [2]
        assert lost_voters(gone, 10.1) == []

    @pytest.mark.parametrize(
        "members",
        [
            (voter(0), voter(1, silent_ms=10_000)),
            (voter(0), voter(1, silent_ms=10_000), voter(2, silent_ms=10_000)),
            (voter(0), empty(1), voter(2, silent_ms=10_000)),
            (voter(0), learner(1, lag=10**6), voter(2, silent_ms=10_000)),
            (voter(0), voter(1), learner(2, lag=10**6), empty(3), voter(4, silent_ms=10_000)),
        ],
    )
    def test_more_than_a_minority_is_left_alone(self, members: tuple[MemberView, ...]) -> None:
        assert lost_voters(view(*members), 10) == []

    def test_a_group_of_five_may_miss_two_members(self) -> None:
        members = (voter(0), voter(1), voter(2), empty(3), voter(4, silent_ms=10_000))
        assert [member.member_id for member in lost_voters(view(*members), 10)] == [4]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (
            AddMember(member=Member(member_id=MemberId(4), directory_id=NEW, voter=False)),
            f"add directory {NEW.hex()} as",
        ),
        (Promote(directory_id=NEW), f"let directory {NEW.hex()} vote"),
        (RemoveMember(directory_id=OLD, keep_slot=True), f"remove directory {OLD.hex()}, keeping its slot"),
        (RemoveSlot(member_id=MemberId(4)), "remove the empty slot 4"),
        (BeginMove(source=MemberId(1), target=MemberId(4)), "add the empty slot 4, to take over from member 1"),
        (Annotate(annotations=b"{}"), "record the annotations"),
    ],
)
def test_a_change_in_words(change: Change, words: str) -> None:
    assert in_words(change).startswith(words)
