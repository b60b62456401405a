"""Members compare state hashes to detect a diverged state machine.

The leader's `HashComparison` collects reports until a majority has *agreed*, and is *in doubt* while reports differ.
Each member's `OwnHashes` checks its own results against the agreed ones. Only a member that differs from an agreed hash
fails.
"""

from __future__ import annotations

import pytest

from raft_actors.core.types import DirectoryId, LogIndex, MemberId
from raft_actors.peer.delivery.state_hash import KEPT_MAX, HashComparison, HashReport, HashWatch, OwnHashes
from raft_actors.protocol.application_messages import ClusterId, HashPoint, Provenance
from tests.support.core.builders import directory, restored

RIGHT, WRONG = b"right", b"wrong"
FIVE = [directory(number) for number in range(1, 6)]
THREE = FIVE[:3]


def at(index: int, state_hash: bytes = RIGHT) -> HashPoint:
    return HashPoint(index=LogIndex(index), state_hash=state_hash)


def report(
    comparison: HashComparison,
    reporter: DirectoryId,
    hash_point: HashPoint,
    voters: list[DirectoryId],
    computed_by: DirectoryId | None = None,
) -> bool:
    """Reports a hash, by default computed by the reporter. Returns whether this report completed an agreement."""
    return comparison.add_report(reporter, hash_point, voters, computed_by=computed_by or reporter)


class TestAgreement:
    def test_a_majority_of_equal_reports_agrees_once(self) -> None:
        comparison = HashComparison()
        assert not report(comparison, THREE[0], at(1024), THREE)
        assert report(comparison, THREE[1], at(1024), THREE)
        assert not report(comparison, THREE[2], at(1024), THREE)

    def test_one_directory_counts_once(self) -> None:
        comparison = HashComparison()
        assert not report(comparison, FIVE[0], at(1024), FIVE)
        assert not report(comparison, FIVE[0], at(1024), FIVE)
        assert not report(comparison, FIVE[1], at(1024), FIVE)
        assert report(comparison, FIVE[2], at(1024), FIVE)

    def test_a_report_from_a_non_voter_is_ignored(self) -> None:
        comparison = HashComparison()
        report(comparison, THREE[0], at(1024), THREE)
        assert not report(comparison, directory(3, wiped=1), at(1024), THREE)
        assert not comparison.in_doubt

    def test_an_early_minority_decides_nothing(self) -> None:
        """Of five members, two are wrong and report first."""
        comparison = HashComparison()
        assert not report(comparison, FIVE[0], at(1024, WRONG), FIVE)
        assert not report(comparison, FIVE[1], at(1024, WRONG), FIVE)
        assert not report(comparison, FIVE[2], at(1024), FIVE)
        assert not report(comparison, FIVE[3], at(1024), FIVE)
        assert comparison.in_doubt
        assert report(comparison, FIVE[4], at(1024), FIVE)
        assert not comparison.in_doubt


class TestDoubt:
    def test_differing_reports_raise_doubt_until_a_majority_agrees(self) -> None:
        """Two members differ while the third lags. No member fails until the third decides."""
        comparison = HashComparison()
        report(comparison, THREE[0], at(1024), THREE)
        report(comparison, THREE[1], at(1024, WRONG), THREE)
        assert comparison.in_doubt
        assert report(comparison, THREE[2], at(1024), THREE)
        assert not comparison.in_doubt

    def test_a_missing_report_raises_no_doubt(self) -> None:
        comparison = HashComparison()
        report(comparison, THREE[0], at(1024), THREE)
        assert not comparison.in_doubt

    def test_a_late_wrong_report_raises_no_doubt(self) -> None:
        comparison = HashComparison()
        report(comparison, THREE[0], at(1024), THREE)
        report(comparison, THREE[1], at(1024), THREE)
        report(comparison, THREE[2], at(1024, WRONG), THREE)
        assert not comparison.in_doubt

    def test_a_corrected_report_ends_the_doubt(self) -> None:
        comparison = HashComparison()
        report(comparison, THREE[0], at(1024), THREE)
        report(comparison, THREE[1], at(1024, WRONG), THREE)
        assert report(comparison, THREE[1], at(1024), THREE)
        assert not comparison.in_doubt

    def test_the_number_of_open_comparisons_is_bounded(self) -> None:
        comparison = HashComparison()
        report(comparison, THREE[0], at(1), THREE)
        report(comparison, THREE[1], at(1, WRONG), THREE)
        for index in range(2, KEPT_MAX + 2):
            report(comparison, THREE[0], at(index), THREE)
        assert not comparison.in_doubt, "index 1 was given up"


class TestCopies:
    """A state restored from a snapshot counts as computed by the member that took the snapshot."""

    def test_one_wrong_member_and_its_copies_are_no_majority(self) -> None:
        """Member 1 is wrong, and member 3 restored its snapshot. They must not outvote member 2, which is right."""
        comparison = HashComparison()
        assert not report(comparison, THREE[0], at(1024, WRONG), THREE)
        assert not report(comparison, THREE[2], at(1024, WRONG), THREE, computed_by=THREE[0])
        assert not report(comparison, THREE[1], at(1024), THREE)
        assert comparison.in_doubt
        assert comparison.agreed is None

    def test_a_copy_of_a_right_state_agrees_with_another(self) -> None:
        comparison = HashComparison()
        assert not report(comparison, THREE[2], at(1024), THREE, computed_by=THREE[0])
        assert report(comparison, THREE[1], at(1024), THREE)

    def test_equal_reports_from_all_voters_agree_even_if_copied(self) -> None:
        """All continued from one snapshot. Without agreement their provenance would stay forever, and later one wrong
        member would put all in doubt."""
        comparison = HashComparison()
        assert not report(comparison, THREE[0], at(1024), THREE)
        assert not report(comparison, THREE[1], at(1024), THREE, computed_by=THREE[0])
        assert report(comparison, THREE[2], at(1024), THREE, computed_by=THREE[0])

    def test_a_copy_counts_once_beside_its_origin(self) -> None:
        comparison = HashComparison()
        assert not report(comparison, FIVE[0], at(1024), FIVE)
        assert not report(comparison, FIVE[1], at(1024), FIVE, computed_by=FIVE[0])
        assert not report(comparison, FIVE[2], at(1024), FIVE)
        assert report(comparison, FIVE[3], at(1024), FIVE)


class NoPorts:
    """A follower that knows no leader sends nothing, and one with the agreed state hash does not fail."""

    def report_hashes(self, to: MemberId, report: HashReport) -> None:
        raise AssertionError(report)

    def failed(self, why: str) -> None:
        raise AssertionError(why)


class TestACopyThatLags:
    """A member with a copied state learns of an agreement before its application reaches that index."""

    @pytest.mark.parametrize(("copied_to", "is_own"), [(1000, True), (1024, False)])
    def test_the_state_becomes_its_own_once_it_computes_an_agreed_hash(self, copied_to: int, is_own: bool) -> None:
        state, origin = restored().state, directory(9)
        watch = HashWatch(state, NoPorts())
        watch.attached(LogIndex(copied_to), Provenance(computed_by=origin, agreed=None))
        cluster_id = ClusterId(state.cluster_id)
        watch.receive(
            HashReport(
                cluster_id=cluster_id, directory_id=origin, computed_by=origin, agreed=True, hash_points=(at(1024),)
            )
        )
        assert watch.provenance().computed_by == origin
        watch.computed([at(1024)])
        assert watch.provenance().computed_by == (state.directory_id if is_own else origin)


class TestOwnHashes:
    def test_hashes_are_reported_until_they_are_agreed(self) -> None:
        own = OwnHashes()
        assert own.record_computed(at(1024)) is None
        assert own.record_computed(at(2048)) is None
        assert own.to_report() == (at(1024), at(2048))
        assert own.to_report() == (at(1024), at(2048))

    def test_agreement_ends_the_reports_up_to_it(self) -> None:
        own = OwnHashes()
        for index in (1024, 2048, 3072):
            own.record_computed(at(index))
        assert own.record_agreed(at(2048))
        assert own.to_report() == (at(3072),)

    def test_another_leader_is_told_what_was_agreed_last(self) -> None:
        own = OwnHashes()
        own.record_computed(at(1024))
        own.record_computed(at(2048))
        own.record_agreed(at(1024))
        own.report_confirmed_again()
        assert own.to_report() == (at(1024), at(2048))
        own.record_agreed(at(1024))
        assert own.to_report() == (at(2048),)

    def test_an_agreed_hash_that_was_not_computed_here_is_not_reported(self) -> None:
        own = OwnHashes()
        own.record_agreed(at(1024))
        own.report_confirmed_again()
        assert own.to_report() == ()

    def test_a_mismatch_is_detected_when_the_agreement_arrives(self) -> None:
        own = OwnHashes()
        own.record_computed(at(1024, WRONG))
        assert not own.record_agreed(at(1024))

    def test_a_mismatch_is_detected_when_the_hash_is_computed_later(self) -> None:
        """The member lagged when the others agreed."""
        own = OwnHashes()
        assert own.record_agreed(at(1024))
        assert own.record_computed(at(1024)) is None
        assert own.record_computed(at(1024, WRONG)) == at(1024)

    def test_a_member_that_lagged_tells_another_leader_what_was_agreed_too(self) -> None:
        own = OwnHashes()
        own.record_agreed(at(1024))
        own.record_agreed(at(2048))
        for index in (1024, 2048, 1024):  # its application restarts, and applies the log again
            own.record_computed(at(index))
        own.report_confirmed_again()
        assert own.to_report() == (at(2048),)

    def test_the_number_of_kept_hashes_is_bounded(self) -> None:
        own = OwnHashes()
        for index in range(1, KEPT_MAX + 11):
            own.record_computed(at(index))
        assert own.to_report() == tuple(at(index) for index in range(11, KEPT_MAX + 11))
