"""`after_change`, the pure function that applies a membership change to a configuration (dissertation §4.1).

The last tests check exhaustively that the majorities before and after any single change overlap. `configuration(voters,
learners)` builds a configuration from member ids.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations

import pytest

from raft_actors.core.configuration import majority
from raft_actors.core.effects import ChangeRejection
from raft_actors.core.entries import ANNOTATIONS_BYTES_MAX, Configuration, Member, Move
from raft_actors.core.events import AddMember, Annotate, BeginMove, Change, Promote, RemoveMember
from raft_actors.core.membership import after_change
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, MemberId
from tests.support.core.builders import configuration, directory
from tests.support.core.several import add, add_empty_slot, promote, remove, remove_slot

pytestmark = pytest.mark.quick


class TestSingleChanges:
    """A change adds, removes or promotes one member."""

    THREE = configuration((0, 1, 2), (3,))

    @pytest.mark.parametrize(
        ("wanted", "expected"),
        [
            (add(5), configuration((0, 1, 2), (3, 5))),
            (promote(3), configuration((0, 1, 2, 3))),
            (remove(3), configuration((0, 1, 2))),
            (remove(1), configuration((0, 2), (3,))),
            (add(1), ChangeRejection.ALREADY_MEMBER),
            (add(1, wiped=1), ChangeRejection.ALREADY_MEMBER),  # the old directory has to be removed first
            (AddMember(member=replace(add(5).member, directory_id=directory(1))), ChangeRejection.ALREADY_MEMBER),
            (promote(5), ChangeRejection.NOT_MEMBER),
            (promote(1), ChangeRejection.ALREADY_VOTER),
            (remove(5), ChangeRejection.NOT_MEMBER),
            (RemoveMember(directory_id=directory(1, wiped=1)), ChangeRejection.NOT_MEMBER),
        ],
    )
    def test_each_change_gives_the_expected_configuration_or_rejection(self, wanted: Change, expected: object) -> None:
        assert after_change(self.THREE, wanted) == expected

    EMPTY_SLOT_1 = Configuration(
        members=(*configuration((0,)).members, add_empty_slot(1).member, *configuration((2,), (3,)).members)
    )

    @pytest.mark.parametrize(
        ("before", "wanted", "expected"),
        [
            (THREE, remove(1, keep_slot=True), EMPTY_SLOT_1),
            (
                EMPTY_SLOT_1,
                add(1, wiped=1),
                Configuration(
                    members=(*configuration((0,)).members, add(1, wiped=1).member, *configuration((2,), (3,)).members)
                ),
            ),
            (EMPTY_SLOT_1, add_empty_slot(1), ChangeRejection.ALREADY_MEMBER),
            (EMPTY_SLOT_1, remove_slot(1), configuration((0, 2), (3,))),
            (EMPTY_SLOT_1, remove_slot(3), ChangeRejection.ALREADY_MEMBER),  # served meanwhile: its directory is named
            (EMPTY_SLOT_1, remove_slot(5), ChangeRejection.NOT_MEMBER),
            (EMPTY_SLOT_1, Promote(directory_id=EMPTY_SLOT), ChangeRejection.NOT_MEMBER),
            (EMPTY_SLOT_1, RemoveMember(directory_id=EMPTY_SLOT), ChangeRejection.NOT_MEMBER),
            (
                configuration((0,)),
                add_empty_slot(1),
                Configuration(members=(*configuration((0,)).members, add_empty_slot(1).member)),
            ),
            (THREE, add_empty_slot(1), ChangeRejection.ALREADY_MEMBER),
        ],
    )
    def test_changes_to_empty_slots(self, before: Configuration, wanted: Change, expected: object) -> None:
        """An empty slot records a missing member in the log, so that an interrupted repair can continue."""
        assert after_change(before, wanted) == expected

    def test_an_empty_slot_is_no_voter_and_several_may_be_empty(self) -> None:
        with pytest.raises(ValueError, match="empty"):
            Configuration(members=(Member(member_id=1, directory_id=EMPTY_SLOT, voter=True),))
        two = after_change(self.EMPTY_SLOT_1, add_empty_slot(5))
        assert isinstance(two, Configuration)
        assert [member.member_id for member in two.members if member.is_empty] == [1, 5]
        assert two.find_directory(EMPTY_SLOT) is None

    def test_members_stay_sorted_by_id(self) -> None:
        assert after_change(configuration((0, 2)), add(1)) == configuration((0, 2), (1,))

    def test_the_last_voter_stays(self) -> None:
        """Without a voter nothing could be committed again, however many learners there are."""
        assert after_change(configuration((1,), (2, 3)), remove(1)) is ChangeRejection.LAST_VOTER
        assert after_change(configuration((1,), (2, 3)), remove(2)) == configuration((1,), (3,))

    def test_nobody_is_added_as_a_voter(self) -> None:
        """A voter without the log stops the group when another is lost."""
        with pytest.raises(ValueError, match="add it as a learner"):
            AddMember(member=Member(member_id=5, directory_id=directory(5), voter=True))

    def test_a_change_affects_at_most_one_member(self) -> None:
        """No change demotes, renames or moves another member."""
        for wanted in (add(5), promote(3), remove(1)):
            then = after_change(self.THREE, wanted)
            assert isinstance(then, Configuration)
            assert len(set(then.members) ^ set(self.THREE.members)) <= 2
            assert (
                len(
                    {member.directory_id for member in then.members}
                    ^ {member.directory_id for member in self.THREE.members}
                )
                <= 1
            )


def move(source: int, target: int) -> BeginMove:
    return BeginMove(source=MemberId(source), target=MemberId(target))


def after(*wanted: Change) -> Configuration:
    """Returns the configuration that these changes make of three voters."""
    result = configuration((0, 1, 2))
    for change in wanted:
        following = after_change(result, change)
        assert isinstance(following, Configuration), following
        result = following
    return result


class TestMovesAndAnnotations:
    """What the keeper records in a configuration."""

    def test_a_move_adds_an_empty_slot_and_no_voter(self) -> None:
        assert after(move(1, 3)) == replace(after(add_empty_slot(3)), moves=(Move(1, 3),))
        assert after(move(2, 3), move(1, 4)).moves == ((1, 4), (2, 3))

    @pytest.mark.parametrize(
        ("wanted", "expected"),
        [
            (move(5, 4), ChangeRejection.NOT_MEMBER),
            (move(0, 2), ChangeRejection.ALREADY_MEMBER),
            (move(0, 0), ChangeRejection.ALREADY_MEMBER),
            (move(0, 3), ChangeRejection.ALREADY_MEMBER),
            (move(1, 4), ChangeRejection.ALREADY_MEMBER),
            (move(3, 4), ChangeRejection.ALREADY_MEMBER),
        ],
    )
    def test_a_move_needs_a_source_that_is_in_no_move_and_a_new_target(self, wanted: Change, expected: object) -> None:
        assert after_change(after(move(1, 3)), wanted) is expected

    @pytest.mark.parametrize(
        ("wanted", "lasts"),
        [
            ((add(3), promote(3)), True),
            ((add(3), remove(3, keep_slot=True)), True),
            ((remove(1, keep_slot=True),), True),
            ((remove(2), Annotate(annotations=b"x")), True),
            ((remove(1),), False),
            ((remove_slot(3),), False),
            ((add(3), remove(3)), False),
        ],
    )
    def test_a_move_ends_when_either_slot_is_removed(self, wanted: tuple[Change, ...], lasts: bool) -> None:
        assert after(move(1, 3), *wanted).moves == (((1, 3),) if lasts else ())

    @pytest.mark.parametrize(("preferred", "slots"), [(None, [0, 1, 2]), (1, [0, 1, 2]), (3, [0, 2, 3])])
    def test_the_two_slots_of_a_move_count_as_one(self, preferred: MemberId | None, slots: list[int]) -> None:
        assert after(move(1, 3), move(2, 4)).slots(preferred) == slots

    @pytest.mark.parametrize(
        "moves",
        [(Move(0, 4),), (Move(0, 0),), (Move(0, 1), Move(1, 2)), (Move(2, 3), Move(0, 1))],
        ids=["an unlisted slot", "a slot to itself", "a slot in two moves", "unsorted"],
    )
    def test_a_configuration_pairs_only_its_own_slots_in_order_and_each_once(self, moves: tuple[Move, ...]) -> None:
        with pytest.raises(ValueError, match="moves must be sorted, and name listed slots"):
            replace(configuration(range(4)), moves=moves)

    def test_annotations_change_nothing_else_and_outlast_other_changes(self) -> None:
        note, others = Annotate(annotations=b"note"), (move(1, 3), add(3), promote(3), remove(1))
        assert after(note, *others) == replace(after(*others), annotations=b"note")
        assert after(note, Annotate(annotations=b"")) == after()

    def test_annotations_are_bounded(self) -> None:
        with pytest.raises(ValueError, match="at most"):
            Annotate(annotations=bytes(ANNOTATIONS_BYTES_MAX + 1))


def changes(members: Configuration, strangers: range) -> Iterator[Change]:
    """Every change that a configuration may meet, sensible or not."""
    for member in members.members:
        yield Promote(directory_id=member.directory_id)
        yield RemoveMember(directory_id=member.directory_id)
        yield RemoveMember(directory_id=member.directory_id, keep_slot=True)
    for member_id in strangers:
        yield add(member_id)
        yield add_empty_slot(member_id)
        yield BeginMove(source=members.members[0].member_id, target=MemberId(member_id))
        yield promote(member_id)
        yield remove(member_id)


def majorities(members: Configuration) -> list[set[DirectoryId]]:
    """All sets of voters that are just enough."""
    voters = [voter.directory_id for voter in members.voters()]
    return [set(each) for each in combinations(voters, majority(len(voters)))]


class TestOverlappingMajorities:
    """Rule 1 of the argument in membership.py, by trying everything."""

    @pytest.mark.parametrize("size", range(1, 8))
    def test_any_majority_of_one_meets_any_majority_of_the_next(self, size: int) -> None:
        """One to seven voters, none to two learners, every change."""
        tried = 0
        for learners in range(3):
            members = configuration(range(size), range(size, size + learners))
            for change in changes(members, range(8, 10)):
                then = after_change(members, change)
                if isinstance(then, Configuration):
                    tried += 1
                    for one in majorities(members):
                        assert all(one & other for other in majorities(then)), f"{change} of {members}"
        assert tried >= 3 * size

    @pytest.mark.parametrize("size", range(1, 8))
    def test_every_accepted_change_leaves_a_valid_configuration_with_a_voter(self, size: int) -> None:
        """`Configuration` itself rejects a duplicate slot or directory."""
        for learners in range(3):
            members = configuration(range(size), range(size, size + learners))
            for change in changes(members, range(8, 10)):
                then = after_change(members, change)
                if isinstance(then, Configuration):
                    assert then.voters()
                    assert then != members

    @pytest.mark.parametrize(
        ("size", "disjoint"), [(1, False), (2, True), (3, False), (4, True), (5, False), (6, True)]
    )
    def test_majorities_after_two_different_changes_need_not_overlap(self, size: int, disjoint: bool) -> None:
        """Two changes of one configuration: why rules 2 and 3 are there. From an even number of voters, majorities of
        two successors can be apart; Ongaro's three cases have four."""
        members = configuration(range(size), (8, 9))
        then = [after_change(members, change) for change in changes(members, range(0))]
        siblings = [each for each in then if isinstance(each, Configuration) and each.voters() != members.voters()]
        apart = any(
            not one & other
            for left, right in combinations(siblings, 2)
            for one in majorities(left)
            for other in majorities(right)
        )
        assert apart is disjoint
