"""A membership change is applied once, rejected with a specific error, or reported as unknown. The leader is faked."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from raft_actors.cluster.caller import membership
from raft_actors.cluster.caller.leader import GroupLeader
from raft_actors.cluster.caller.membership import Members
from raft_actors.cluster.caller.readiness import Readiness
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.cluster.settings.annotations import Annotations, DiskRepairs
from raft_actors.core.effects import Answer, ChangeRejected, ChangeRejection, ChangeStarted, TransferEnd, TransferEnded
from raft_actors.core.entries import Configuration
from raft_actors.core.events import (
    AddMember,
    BeginMove,
    Change,
    ChangeRequested,
    Question,
    RemoveMember,
    TransferRequested,
)
from raft_actors.core.membership import after_change
from raft_actors.core.types import LogIndex, MemberId, Term
from raft_actors.errors import MembershipError, NoLeader, TransferFailed, UnknownStore
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.protocol.application_messages import NotLeader
from tests.support import error_cases
from tests.support.core.builders import configuration, directory
from tests.support.core.several import add, add_empty_slot, promote, remove


@pytest.fixture(autouse=True)
def loading(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """The members whose servers are not ready."""
    members: set[int] = set()
    monkeypatch.setattr(Readiness, "why_not", lambda _, each, *__: "it loads" if each in members else None)
    return members


class Leader(Members, GroupLeader):
    """A group whose leader does what is asked at once, unless `going_wrong` says otherwise for the next requests.

    "lost": done, and no answer. "never": not done, and no answer. "ended": its peer has stopped. A `ChangeRejection`:
    rejected. A `Change`: somebody else makes this one first.
    """

    def __init__(self, members: Configuration) -> None:
        self._group = self.group = "g"
        self.members = members
        self.index = 5
        self.asked: list[Change] = []
        self.going_wrong: list[str | ChangeRejection | Change] = []
        self.filled: list[int] = []
        self.looks = 0

    @property
    def _leader(self) -> GroupLeader:
        return self

    def make(self, change: Change) -> None:
        following = after_change(self.members, change)
        assert isinstance(following, Configuration), following
        self.members, self.index = following, self.index + 1

    def view(self, deadline: Deadline) -> Membership:
        self.looks += 1
        members = tuple(
            MemberView(
                member_id=member.member_id,
                directory_id=None if member.is_empty else member.directory_id,
                voter=member.voter,
                lag=None if member.is_empty else 0,
                silent_ms=None if member.is_empty else self.looks,
                has_answered=not member.is_empty,
            )
            for member in self.members.members
        )
        return Membership(
            leader=MemberId(0),
            term=Term(1),
            index=LogIndex(self.index),
            committed=True,
            commit_index=LogIndex(self.index),
            members=members,
            moves=self.members.moves,
            annotations=self.members.annotations,
        )

    def ask(self, view: Membership, question: Callable[..., Question]) -> Answer | NotLeader | None:
        asked = question(question_id=1, now_ms=0)
        assert isinstance(asked, ChangeRequested)
        made_for, change = asked.made_for, asked.change
        wrong = self.going_wrong.pop(0) if self.going_wrong else None
        if wrong == "never":
            return None
        if wrong == "ended":
            return NotLeader(leader=None)
        if isinstance(wrong, ChangeRejection):
            return ChangeRejected(question_id=1, reason=wrong, leader=MemberId(0))
        if wrong is not None and wrong != "lost":
            assert not isinstance(wrong, str)
            self.make(wrong)
        if made_for != self.index:
            return ChangeRejected(question_id=1, reason=ChangeRejection.OTHER_CONFIGURATION, leader=MemberId(0))
        following = after_change(self.members, change)
        if isinstance(following, ChangeRejection):
            return ChangeRejected(question_id=1, reason=following, leader=MemberId(0))
        self.asked.append(change)
        self.make(change)
        if wrong == "lost":
            return None
        return ChangeStarted(question_id=1, index=LogIndex(self.index), term=Term(1))

    def _fill(self, member_id: MemberId, node: str | None, deadline: Deadline, on_progress: object) -> None:
        self.filled.append(member_id)

    def _stop_leading(self, member_id: MemberId, deadline: Deadline) -> None:
        """Another one leads."""


class Moving(Leader):
    """Its leadership goes to these, one after the other, whoever was meant to have it; the last keeps it."""

    def __init__(self, *leaders: int) -> None:
        super().__init__(configuration(range(4)))
        self.leaders = [*leaders]
        self.transfers = 0

    def view(self, deadline: Deadline) -> Membership:
        return replace(super().view(deadline), leader=MemberId(self.leaders[0]), term=Term(1 + self.transfers))

    def ask(self, view: Membership, question: Callable[..., Question]) -> Answer | None:
        asked = question(question_id=1, now_ms=0)
        assert isinstance(asked, TransferRequested)
        self.target = asked.to
        self.transfers += 1
        self.leaders = self.leaders[1:] or self.leaders
        return TransferEnded(question_id=self.transfers, done=True, why=TransferEnd.MOVED)


@pytest.fixture(autouse=True)
def nothing_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupLeader, "has_actors", lambda *_: False)
    for module in ("membership", "leader", "member_waits"):
        monkeypatch.setattr(f"raft_actors.cluster.caller.{module}.POLL_S", 0.001)


def three() -> Leader:
    return Leader(configuration(range(3)))


class TestOnceAndOnlyOnce:
    """An answer that is lost says nothing: one looks, and asks again only if what was wanted is not there."""

    @pytest.mark.parametrize(
        "wrong", ["lost", "never", ChangeRejection.TERM_NOT_COMMITTED, ChangeRejection.TRANSFERRING]
    )
    def test_a_member_more(self, wrong: str | ChangeRejection) -> None:
        leader = three()
        leader.going_wrong = [wrong]
        assert leader.add() == 3
        assert [member.member_id for member in leader.members.members] == [0, 1, 2, 3]
        assert leader.filled == [3]

    @pytest.mark.parametrize("wrong", ["lost", "never", "ended", ChangeRejection.CHANGE_NOT_COMMITTED])
    def test_a_member_less(self, wrong: str | ChangeRejection) -> None:
        leader = three()
        leader.going_wrong = [wrong]
        leader.remove(1)
        assert leader.members == configuration((0, 2))
        assert leader.asked == [remove(1)]

    @pytest.mark.parametrize("wrong", ["lost", "never"])
    def test_a_replacement(self, wrong: str) -> None:
        leader = three()
        leader.going_wrong = [wrong]
        leader.replace(1)
        assert leader.asked == [remove(1, keep_slot=True)]
        assert leader.filled == [1]


def test_a_replacement_lets_the_keeper_repair_disks_again() -> None:
    used_up = Annotations(disk_repairs=DiskRepairs(times_s=(1, 2, 3)))
    leader = three()
    leader.members = replace(leader.members, annotations=used_up.as_change().annotations)
    leader.replace(1)
    assert Annotations.decode(leader.members.annotations).disk_repairs == DiskRepairs()


class TestConcurrentChanges:
    def test_two_who_add_get_one_each(self) -> None:
        leader = three()
        leader.going_wrong = [add_empty_slot(3)]
        assert leader.add() == 4
        assert leader.asked == [add_empty_slot(4)]

    def test_a_removal_of_who_was_replaced_meanwhile_is_no_success(self) -> None:
        leader = three()
        leader.going_wrong = [remove(1, keep_slot=True), ChangeRejection.OTHER_CONFIGURATION]
        with pytest.raises(MembershipError, match="was replaced meanwhile, and was not removed"):
            leader.remove(1)
        assert leader.members.find(MemberId(1)) is not None

    def test_a_replacement_that_somebody_else_has_begun_is_waited_for(self) -> None:
        leader = three()
        leader.going_wrong = [remove(1, keep_slot=True)]
        leader.replace(1)
        assert (leader.asked, leader.filled) == ([], [1])

    def test_a_replacement_waits_for_the_one_before_it(self) -> None:
        """Of three one would be left, and acknowledge alone."""
        leader = three()
        leader.replace(2)
        with pytest.raises(MembershipError, match="member 2 does not vote yet"):
            leader.replace(1)
        assert leader.asked == [remove(2, keep_slot=True)]
        five = Leader(configuration(range(5)))
        five.replace(4)
        five.replace(3)
        with error_cases.TOO_FEW_LEFT.raises():
            five.replace(1)

    def test_one_of_two_can_be_replaced(self) -> None:
        pair = Leader(configuration(range(2)))
        pair.replace(1)
        assert pair.filled == [1]

    def test_a_replacement_under_way_is_not_begun_again(self) -> None:
        """The new member is being sent the log: the second call waits for it."""
        leader = Leader(configuration((0, 2), (1,)))
        leader.replace(1)
        assert (leader.asked, leader.filled) == ([], [1])


class TestLeaderTransfer:
    """A member that was told to campaign may not be the one who is elected."""

    def test_any_new_leader_is_accepted_if_no_target_is_given(self) -> None:
        group = Moving(0, 2, 3)
        assert (group.move_leader(), group.transfers) == (2, 1)

    def test_the_transfer_is_repeated_until_the_target_leads(self) -> None:
        group = Moving(0, 2, 3)
        assert (group.move_leader(3), group.transfers) == (3, 2)

    def test_the_default_target_is_a_voter_that_is_ready(self, loading: set[int]) -> None:
        group = Moving(0, 3)
        loading |= {1, 2}
        assert (group.move_leader(), group.target) == (3, directory(3))

    @pytest.mark.parametrize(
        ("call", "member_id"), [("move_leader", 3), ("move_leader", None), ("remove", 0), ("replace", 0)]
    )
    def test_a_leader_stays_while_no_successor_is_ready(
        self, call: str, member_id: int | None, loading: set[int], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(Leader, "_stop_leading", Members._stop_leading)
        group = Moving(0, 3)
        loading |= {1, 2, 3}
        with pytest.raises(TransferFailed, match=r"member 0 still leads.*member 3: it loads") as rejection:
            getattr(group, call)(member_id, timeout_s=0.01)
        assert (rejection.value.outcome, group.transfers) == ("not_done", 0)

    def test_the_replacement_of_a_leader_waits_for_a_successor_for_its_whole_timeout(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(Leader, "_stop_leading", stop_leading := Mock())
        three().replace(0, timeout_s=600)
        assert stop_leading.call_args.args[1].left_s > 500

    def test_the_transfer_fails_at_its_deadline(self) -> None:
        with pytest.raises(TransferFailed, match="to member 2 instead of member 3") as rejection:
            Moving(0, 2).move_leader(3, timeout_s=0.01)
        assert rejection.value.outcome == "not_done"

    def test_a_leader_that_steps_down_meanwhile_is_not_brought_back(self, monkeypatch: pytest.MonkeyPatch) -> None:
        group, ask = Moving(0, 1, 0), Moving.ask
        monkeypatch.setattr(Moving, "ask", lambda *args: replace(ask(*args), done=False, why=TransferEnd.STEPPED_DOWN))
        assert (group.move_leader(), group.transfers) == (1, 1)

    def test_a_leader_that_is_elected_again_is_no_successor(self) -> None:
        group = Moving(0, 0, 2)
        assert (group.move_leader(), group.transfers) == (2, 2)

    @pytest.mark.parametrize(
        ("ends", "outcome"),
        [
            ([TransferEnd.GIVEN_UP], "not_done"),
            ([TransferEnd.NOT_LEADER, TransferEnd.GIVEN_UP], "not_done"),
            ([TransferEnd.UNCONFIRMED], "unknown"),
            ([TransferEnd.STEPPED_DOWN, TransferEnd.GIVEN_UP], "unknown"),
        ],
    )
    def test_the_outcome_is_unknown_once_the_target_may_have_been_told_to_campaign(
        self, ends: list[TransferEnd], outcome: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        answers = [TransferEnded(question_id=1, done=False, why=why) for why in ends]
        monkeypatch.setattr(Moving, "ask", Mock(side_effect=answers))
        with pytest.raises(TransferFailed) as failure:
            Moving(0).move_leader(3)
        assert failure.value.outcome == outcome


class TestRejections:
    @pytest.mark.parametrize(
        ("call", "rejection"),
        [
            (lambda leader: leader.add(1), error_cases.ALREADY_MEMBER),
            (lambda leader: leader.remove(7), error_cases.NOT_MEMBER),
            (lambda leader: leader.replace(7), error_cases.NOT_MEMBER),
        ],
    )
    def test_an_invalid_change_is_rejected(
        self, call: Callable[[Leader], object], rejection: error_cases.Expected
    ) -> None:
        leader = three()
        with error_cases.raises(rejection):
            call(leader)
        assert (leader.members, leader.filled) == (configuration(range(3)), [])

    @pytest.mark.parametrize(
        ("reason", "rejection"),
        [(ChangeRejection.WOULD_STALL, error_cases.TOO_FEW_LEFT), (ChangeRejection.LAST_VOTER, error_cases.LAST_VOTER)],
    )
    def test_each_rejection_by_the_leader_raises_its_own_error(
        self, reason: ChangeRejection, rejection: error_cases.Expected
    ) -> None:
        leader = three()
        leader.going_wrong = [reason]
        with error_cases.raises(rejection):
            leader.remove(1)

    @pytest.mark.parametrize(
        ("wrong", "outcome"),
        [("never", "unknown"), ("ended", "not_done"), (ChangeRejection.CHANGE_NOT_COMMITTED, "not_done")],
    )
    def test_a_timeout_says_whether_the_change_may_still_happen(self, wrong: str, outcome: str) -> None:
        leader = three()
        leader.going_wrong = [wrong] * 10_000
        with error_cases.CHANGE_UNDER_WAY.raises() as rejection:
            leader.remove(1, timeout_s=0.02)
        assert rejection.value.outcome == outcome

    def test_a_group_has_so_many_members_at_most(self) -> None:
        leader = Leader(configuration(range(15)))
        with pytest.raises(MembershipError, match="at most 15"):
            leader.add()

    def test_a_place_that_somebody_wanted_before_is_waited_for(self) -> None:
        leader = Leader(configuration(range(3)))
        leader.make(add_empty_slot(3))
        assert leader.add(3) == 3
        assert (leader.asked, leader.filled) == ([], [3])
        leader.make(add(3))
        assert leader.add(3) == 3
        leader.make(promote(3))
        with error_cases.ALREADY_MEMBER.raises():
            leader.add(3)

    def test_the_changes_are_of_what_was_seen(self) -> None:
        leader = three()
        leader.replace(2)
        assert leader.asked == [RemoveMember(directory_id=directory(2), keep_slot=True)]
        leader = three()
        leader.add(9)
        assert leader.asked == [AddMember(member=add_empty_slot(9).member)]


class TestAMajorityThatIsLost:
    """`NoLeader` says whether the change may have been made."""

    @staticmethod
    def outcome(leader: Leader, is_lost: Callable[[], object], call: Callable[[], object]) -> str:
        view = leader.view

        def view_until_lost(deadline: Deadline) -> Membership:
            if is_lost():
                raise NoLeader("no majority")
            return view(deadline)

        leader.view = view_until_lost  # type: ignore[method-assign]
        with pytest.raises(NoLeader) as failure:
            call()
        return failure.value.outcome

    def test_before_the_request(self) -> None:
        leader = three()
        assert self.outcome(leader, lambda: True, lambda: leader.remove(1)) == "not_done"

    def test_after_the_leader_has_appended_the_change(self) -> None:
        leader = three()
        assert self.outcome(leader, lambda: leader.asked, lambda: leader.remove(1)) == "unknown"

    def test_after_a_second_leader_has_rejected_what_the_first_one_appended(self) -> None:
        """The first one may be elected again, and commit it."""
        leader = three()
        leader.make = lambda change: leader.going_wrong.append(ChangeRejection.TERM_NOT_COMMITTED)  # type: ignore[method-assign]
        assert (
            self.outcome(leader, lambda: leader.asked and not leader.going_wrong, lambda: leader.remove(1)) == "unknown"
        )

    def test_with_the_whole_group(self) -> None:
        """`UnknownStore` would say that nothing has changed."""
        leader = three()

        def look() -> None:
            if leader.asked:
                raise UnknownStore.of("g")

        assert self.outcome(leader, look, lambda: leader.remove(1)) == "unknown"

    def test_the_outcome_is_unknown_while_a_slot_is_being_filled(self) -> None:
        leader = three()
        assert (
            self.outcome(leader, lambda: True, lambda: Members._fill(leader, MemberId(1), None, Deadline(0), None))
            == "unknown"
        )

    def test_after_leadership_has_moved(self) -> None:
        leader = Moving(0, 1)
        assert self.outcome(leader, lambda: leader.transfers, leader.move_leader) == "unknown"


@pytest.mark.parametrize("member_id", [2, 3])
@pytest.mark.parametrize("call", ["remove", "replace"])
def test_a_slot_of_a_move_cannot_be_removed_or_replaced(call: str, member_id: int) -> None:
    """The keeper would complete the move, and the caller's removal would not make the group smaller."""
    leader = three()
    for change in (BeginMove(source=MemberId(2), target=MemberId(3)), add(3), promote(3)):
        leader.make(change)
    with pytest.raises(MembershipError, match="member 2 of store 'g' is moving to another machine as member 3"):
        getattr(leader, call)(member_id)
    assert leader.asked == []


class Crowded(Leader):
    """Three members on the head. Once the log has a target spread, the keeper has reached it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *workers: str | None, **options: Any) -> None:
        """`workers`: for each free machine, what its disk is lost with."""
        super().__init__(configuration(range(3)))
        nodes = [RayNode(node_id=f"w{at}", address=f"w{at}", labels={}) for at in range(len(workers))]
        reports = [
            NodeReport(node=node, found=(), problem=None, group_path="/data", ephemeral_scope=disk)
            for node, disk in zip(nodes, workers, strict=True)
        ]
        running = {"placement": None, "storage_path": None, "data_dir": None, **options}
        monkeypatch.setattr(membership, "group_options", lambda *_: running)
        monkeypatch.setattr(membership, "live_nodes", lambda: nodes)
        monkeypatch.setattr(membership, "survey_from_job", lambda *_: reports)
        monkeypatch.setattr(GroupLeader, "wake_keeper", lambda _: None)

    @property
    def target_spread(self) -> int:
        return Annotations.decode(self.members.annotations).target_spread

    def voting_peers(self, view: Membership) -> Any:
        return [{"node": f"w{at}" if 0 < at < self.target_spread else "head", "goes_with": None} for at in range(3)]


class TestRebalance:
    @pytest.mark.parametrize(("workers", "spread"), [(1, 2), (2, 3), (5, 3)])
    def test_uses_at_most_one_machine_for_each_member(
        self, monkeypatch: pytest.MonkeyPatch, workers: int, spread: int
    ) -> None:
        group = Crowded(monkeypatch, *[None] * workers)
        assert (group.rebalance(), group.target_spread) == (spread, spread)

    def test_changes_nothing_without_a_free_machine(self, monkeypatch: pytest.MonkeyPatch) -> None:
        group = Crowded(monkeypatch)
        assert (group.rebalance(), group.asked) == (1, [])

    def test_leaves_a_persistent_disk_only_if_the_group_has_an_archive(self, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(MembershipError, match="w0:/data is lost when its container stops"):
            Crowded(monkeypatch, "container").rebalance()
        assert Crowded(monkeypatch, "container", None).rebalance() == 2
        assert Crowded(monkeypatch, "container", None, storage_path="s3://b").rebalance() == 3

    def test_is_rejected_for_a_group_with_a_placement(self, monkeypatch: pytest.MonkeyPatch) -> None:
        with pytest.raises(MembershipError, match="has a placement"):
            Crowded(monkeypatch, None, placement=[{}] * 3).rebalance()


class TestAnnotations:
    def test_are_decoded_as_they_were_stored(self) -> None:
        stored = Annotations(settings={"replace_after_s": float("inf")}, target_spread=3)
        assert Annotations.decode(stored.as_change().annotations) == stored
        assert Annotations().as_change().annotations == b""

    @pytest.mark.parametrize("data", [b"", b"[]", b"3", b"{}", b'{"target_spread": "x"}', b"\xff"])
    def test_malformed_annotations_are_ignored(self, data: bytes) -> None:
        assert Annotations.decode(data) == Annotations()
