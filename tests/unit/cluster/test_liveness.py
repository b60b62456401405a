"""`LivenessTracker` adds up a member's silence across leader changes."""

from __future__ import annotations

from dataclasses import replace

from raft_actors.cluster.keeper.plan import OWN_COUNT_MS_MIN, LivenessTracker
from raft_actors.core.types import LogIndex, MemberId, Term
from raft_actors.peer.membership import Membership, MemberView
from tests.support.storage.disks import directory_id

WHO = directory_id(2)


def member(silent_ms: int, *, has_answered: bool) -> MemberView:
    return MemberView(
        member_id=MemberId(2), directory_id=WHO, voter=True, lag=0, silent_ms=silent_ms, has_answered=has_answered
    )


def counted(liveness: LivenessTracker, now_ms: int, *members: MemberView) -> list[int | None]:
    view = Membership(
        leader=MemberId(0), term=Term(3), index=LogIndex(7), committed=True, commit_index=LogIndex(9), members=members
    )
    return [each.silent_ms for each in liveness.across_leaders(view, now_ms).members]


def test_the_count_of_one_leader_is_added_to_that_of_the_one_before() -> None:
    liveness = LivenessTracker()
    assert counted(liveness, 10_000, member(3_000, has_answered=True)) == [3_000]
    assert counted(liveness, 14_000, member(1_500, has_answered=False)) == [7_000]
    assert counted(liveness, 19_000, member(1_000, has_answered=False)) == [12_000]


def test_an_answer_to_this_leader_ends_it() -> None:
    liveness = LivenessTracker()
    counted(liveness, 10_000, member(9_000, has_answered=True))
    assert counted(liveness, 15_000, member(1_200, has_answered=True)) == [1_200]
    assert counted(liveness, 18_000, member(2_000, has_answered=False)) == [4_200], "counted from that answer on"


def test_the_time_since_a_check_that_saw_it_answer_is_no_silence() -> None:
    """Otherwise a leader that pauses for two seconds would be replaced after a `replace_after_s` of five."""
    liveness = LivenessTracker()
    counted(liveness, 10_000, member(0, has_answered=True))
    assert counted(liveness, 15_000, member(1_200, has_answered=False)) == [1_200]


def test_a_leader_of_a_moment_says_nothing_of_who_works() -> None:
    """It may have answered leaders that nobody looked at."""
    liveness = LivenessTracker()
    counted(liveness, 10_000, member(9_000, has_answered=True))
    assert counted(liveness, 12_000, member(OWN_COUNT_MS_MIN - 1, has_answered=False)) == [OWN_COUNT_MS_MIN - 1]
    assert counted(liveness, 12_001, member(OWN_COUNT_MS_MIN, has_answered=False)) == [11_001], (
        "but nothing is forgotten"
    )


def test_the_first_check_reports_the_silence_that_the_leader_measured() -> None:
    assert counted(LivenessTracker(), 10_000, member(4_000, has_answered=False)) == [4_000]


def test_a_removed_member_is_forgotten() -> None:
    liveness = LivenessTracker()
    counted(liveness, 10_000, member(9_000, has_answered=True))
    empty = replace(member(0, has_answered=False), directory_id=None, silent_ms=None, lag=None)
    assert counted(liveness, 11_000, empty) == [None]
    assert counted(liveness, 13_000, member(1_500, has_answered=False)) == [1_500]
