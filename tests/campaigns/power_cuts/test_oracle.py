"""Tests which recovered logs the power-cut campaign's `Oracle` accepts, without disks or processes."""

from __future__ import annotations

import pytest

from raft_actors.core.effects import Append, HardState
from raft_actors.core.entries import Entry
from raft_actors.core.types import GENESIS_ID, DirectoryId, Incarnation, Term
from raft_actors.storage.interface import Recovered
from tests.campaigns.power_cuts.oracle import BrokenPromise, Oracle
from tests.campaigns.power_cuts.workload import Pause, Write
from tests.support.storage.logs import GENESIS, append, command, vote

ID = DirectoryId(b"D" * 16)


def found(start: int, term: int, *entries: Entry, torn: int = 0, directory_id: DirectoryId = ID) -> Recovered:
    return Recovered(
        incarnation=Incarnation(directory_id=directory_id, start_count=start),
        genesis=GENESIS,
        hard_state=HardState(term=Term(term), voted_for=None),
        base=GENESIS_ID,
        entries=entries,
        snapshot=None,
        torn_bytes=torn,
        damaged_snapshots=(),
    )


def step(oracle: Oracle, *records: HardState | Append) -> None:
    """The next step is this one, whatever the random generator draws."""
    oracle._step, oracle._under_way = Write(records), records


ONE, TWO, THREE = (command(1, index) for index in (1, 2, 3))


@pytest.fixture
def oracle() -> Oracle:
    """An oracle after a start, with entry ONE acknowledged and entry TWO in progress."""
    made = Oracle()
    made.process_begins("seed")
    made._under_way = (GENESIS, vote(1))
    made.opened(found(1, 1))
    step(made, append(ONE))
    made.done()
    step(made, append(TWO))
    return made


class TestAcknowledgedWrites:
    @pytest.mark.parametrize("entries", [(ONE,), (ONE, TWO)])
    def test_a_log_with_or_without_the_unfinished_write_is_accepted(
        self, oracle: Oracle, entries: tuple[Entry, ...]
    ) -> None:
        oracle.opened(found(2, 1, *entries))

    @pytest.mark.parametrize("entries", [(), (TWO,), (ONE, THREE), (ONE, TWO, THREE)])
    def test_any_other_log_is_rejected(self, oracle: Oracle, entries: tuple[Entry, ...]) -> None:
        with pytest.raises(BrokenPromise):
            oracle.opened(found(2, 1, *entries))

    def test_a_term_that_falls_is_found(self, oracle: Oracle) -> None:
        with pytest.raises(BrokenPromise):
            oracle.opened(found(2, 0, ONE))

    def test_an_entry_that_one_start_recovered_must_stay(self, oracle: Oracle) -> None:
        oracle.opened(found(2, 1, ONE, TWO))
        oracle.process_begins("another")
        oracle._under_way = ()
        with pytest.raises(BrokenPromise):
            oracle.opened(found(3, 1, ONE))


class TestAStart:
    @pytest.mark.parametrize(("start", "directory_id"), [(1, ID), (2, DirectoryId(b"E" * 16))])
    def test_a_repeated_start_count_or_a_changed_directory_id_is_rejected(
        self, oracle: Oracle, start: int, directory_id: DirectoryId
    ) -> None:
        with pytest.raises(BrokenPromise):
            oracle.opened(found(start, 1, ONE, directory_id=directory_id))

    def test_a_torn_tail_after_a_clean_close_is_rejected(self, oracle: Oracle) -> None:
        oracle.closed()
        with pytest.raises(BrokenPromise, match="clean close"):
            oracle.opened(found(2, 1, ONE, torn=9))

    def test_an_extra_entry_after_a_clean_close_is_rejected(self, oracle: Oracle) -> None:
        oracle.closed()
        with pytest.raises(BrokenPromise):
            oracle.opened(found(2, 1, ONE, TWO))


class TestLateMessages:
    """A step that is reported after the power cut began may or may not be durable."""

    @pytest.mark.parametrize("entries", [(ONE,), (ONE, TWO), (ONE, TWO, THREE)])
    def test_a_late_write_may_be_lost(self, oracle: Oracle, entries: tuple[Entry, ...]) -> None:
        oracle.done(late=True)
        step(oracle, append(THREE))
        oracle.opened(found(2, 1, *entries))

    @pytest.mark.parametrize("entries", [(), (TWO,), (ONE, THREE)])
    def test_losing_an_earlier_acknowledged_write_is_still_rejected(
        self, oracle: Oracle, entries: tuple[Entry, ...]
    ) -> None:
        oracle.done(late=True)
        step(oracle, append(THREE))
        with pytest.raises(BrokenPromise):
            oracle.opened(found(2, 1, *entries))

    def test_a_late_start_is_not_binding(self, oracle: Oracle) -> None:
        oracle.opened(found(2, 1, ONE, TWO), late=True)
        oracle._under_way = ()
        oracle.opened(found(2, 1, ONE))

    def test_a_late_mark_or_close_is_not_binding(self, oracle: Oracle) -> None:
        oracle._step, oracle._under_way = Pause.MARK, ()
        oracle.done(late=True)
        oracle.closed(late=True)
        oracle.opened(found(2, 1, ONE, torn=3))
