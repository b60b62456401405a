"""Tests that the safety checks (../group/checks) detect violations of the rules on terms, logs, commits and disks.

Each test starts from a valid state, corrupts one thing, and expects a violation of one rule with `breaks`. The first
test makes sure that every rule has such a test in this folder.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from raft_actors.analysis.checker.history import Op, Outcome
from raft_actors.core.effects import Append, HardState, Record, Truncate
from raft_actors.core.entries import Command, Entry
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Role, Term
from raft_actors.storage.log_state import LogState
from tests.simulation.group.checks import Checks, checks
from tests.simulation.rig.rig import Group
from tests.simulation.sim.broken_worlds import (
    D1,
    D2,
    D3,
    D4,
    breaks,
    group_at_rest,
    run_checks,
    run_final_checks,
    second_entry,
)
from tests.support.core.builders import configuration, log_of
from tests.support.core.builders import entry as log_entry

pytestmark = pytest.mark.cpu_only


def test_every_rule_is_broken_by_some_test() -> None:
    here = Path(__file__).parent
    rules = first_arguments("Violation", (here.parent / "group" / "checks").glob("*.py"))
    assert len(rules) > 30
    assert rules - first_arguments("breaks", here.glob("test_*.py")) == set()


def first_arguments(function: str, paths: Iterable[Path]) -> set[str]:
    """Returns the literal first arguments of all calls of `function` in these files."""
    calls = [
        node
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == function
    ]
    return {str(first.value) for call in calls if isinstance(first := call.args[0], ast.Constant)}


# -- a group at rest ---------------------------------------------------------------------------------------------------


def leads(group: Group, number: int, term: int, *, voters: Iterable[int] | None = None) -> None:
    """Forces the member to be the leader of `term`, with the votes of `voters`, by default all."""
    state = group.state(number)
    for voter in group.members if voters is None else voters:
        group.checks._disks.of(group.state(voter).directory_id).votes[term] = state.directory_id
    state.current_term, state.voted_for, state.role = Term(term), state.directory_id, Role.LEADER


def acknowledge(group: Group, number: int, index: int, term: int) -> None:
    """A client's write is acknowledged at this place of the log."""
    group.checks.clients.invoked(number, client="c", op=Op.PUT, key="k", at=number)
    group.checks.clients.ended(number, at=number, outcome=Outcome.UNKNOWN, index=index, term=term)


def test_a_group_at_rest_breaks_no_rule() -> None:
    group = group_at_rest()
    for number in group.members:
        run_checks(group, number, times=2 * checks.CHECK_EVERY)
    run_final_checks(group)
    assert group.checks.verdict() == []


class TestTermsAndVotes:
    def test_detects_a_falling_term(self) -> None:
        group = group_at_rest()
        group.state(2).current_term = Term(0)
        with breaks("monotonic term"):
            run_checks(group, 2)

    @pytest.mark.parametrize("vote", [None, D2])
    def test_detects_a_second_vote_in_a_term(self, vote: DirectoryId | None) -> None:
        group = group_at_rest()
        group.state(2).voted_for = vote
        with breaks("one vote per term"):
            run_checks(group, 2)

    def test_detects_two_leaders_in_a_term(self) -> None:
        group = group_at_rest()
        group.state(2).role = Role.LEADER
        with breaks("election safety"):
            run_checks(group, 2)

    def test_detects_a_leader_without_a_committed_entry(self) -> None:
        group = group_at_rest()
        group.isolate(3)
        second_entry(group)
        group.deliver_all()
        leads(group, 3, term=2)
        with breaks("leader completeness"):
            run_checks(group, 3)

    def test_detects_a_commit_that_a_later_leader_lacks(self) -> None:
        group = group_at_rest()
        group.isolate(3)
        second_entry(group)
        group.deliver(part="request", dst=2)
        leads(group, 3, term=2)
        run_checks(group, 3)
        with breaks("leader completeness"):
            group.deliver(part="reply", dst=1)

    def test_detects_a_leader_that_changes_term_without_an_election(self) -> None:
        group = group_at_rest()
        leads(group, 2, term=2)
        run_checks(group, 2)
        group.state(1).current_term = Term(2)
        with breaks("election safety"):
            run_checks(group, 1)

    @pytest.mark.parametrize("voters", [(2,), (1,)])
    def test_detects_a_leader_with_too_few_votes(self, voters: tuple[int, ...]) -> None:
        group = group_at_rest()
        leads(group, 2, term=2, voters=(2, 3))
        run_checks(group, 2)
        leads(group, 2, term=3, voters=voters)
        with breaks("elected by voters"):
            run_checks(group, 2)

    def test_detects_a_leader_elected_by_a_non_voter(self) -> None:
        group = group_at_rest()
        group.checks._disks.of(D4).votes[2] = group.state(2).directory_id
        leads(group, 2, term=2, voters=(2,))
        with breaks("elected by voters", "1 votes of 3"):
            run_checks(group, 2)


class TestLogs:
    def test_detects_a_leader_that_truncates_its_log(self) -> None:
        group = group_at_rest()
        second_entry(group)
        group.state(1).log.truncate_from(LogIndex(2))
        with breaks("leader append-only"):
            run_checks(group, 1)

    @pytest.mark.parametrize(("number", "term", "of"), [(2, 1, 1), (1, 2, 1)])
    def test_detects_an_entry_that_no_leader_created(self, number: int, term: int, of: int) -> None:
        group = group_at_rest()
        if term == 2:
            leads(group, number, term)
            run_checks(group, number)
        group.state(number).log.append([log_entry(of, 2, stamp_ms=10**9)])
        with breaks("only a leader makes entries"):
            run_checks(group, number)

    def test_detects_a_truncated_committed_entry(self) -> None:
        group = group_at_rest()
        group.state(2).log.truncate_from(LogIndex(1))
        with breaks("committed entries stay"):
            run_checks(group, 2)

    def test_the_final_check_detects_a_modified_old_entry(self) -> None:
        group = group_at_rest()
        entries = group.state(2).log._entries
        entries[0] = replace(entries[0], payload=Command(data=bytes(len(entries[0].payload.data))))  # type: ignore[union-attr]
        run_checks(group, 2)
        with breaks("log matching"):
            run_final_checks(group)

    def test_detects_a_configuration_that_is_not_in_the_log(self) -> None:
        group = group_at_rest()
        group.state(2).configurations._history.append((LogIndex(1), configuration([1, 2])))
        group.propose(1, b"y")
        with breaks("configuration in force"):
            group.deliver_all()

    def test_detects_a_configuration_that_differs_from_the_logs(self) -> None:
        group = group_at_rest()
        group.state(2).configurations._history[0] = (LogIndex(0), configuration([1, 2]))
        with breaks("configuration in force"):
            run_checks(group, 2, times=checks.CHECK_EVERY)

    def test_detects_entries_that_a_leader_will_never_send(self) -> None:
        group = group_at_rest()
        second_entry(group)
        leading = group.state(1).leading
        assert leading is not None
        next(iter(leading.progress.values())).appends.clear()
        with breaks("sent or to be sent"):
            run_checks(group, 1, times=checks.CHECK_EVERY)

    @pytest.mark.parametrize(
        ("held", "other"),
        [
            (log_of(1), [log_entry(1, 1, Command(data=b"other"))]),
            (log_of(1, 2), log_of(2, 2)),
        ],
        ids=["another entry", "another entry before it"],
    )
    def test_detects_logs_that_differ_before_a_common_entry(
        self, held: Sequence[Entry], other: Sequence[Entry]
    ) -> None:
        checked = Checks()
        checked.wrote(D1, [Append(entries=tuple(held))])
        checked.wrote(D2, [Append(entries=tuple(held))])
        with breaks("log matching"):
            checked.wrote(D3, [Append(entries=tuple(other))])

    @pytest.mark.parametrize(
        "entries",
        [
            log_of(1, after=1),
            log_of(2, 1),
            (log_entry(1, 1, stamp_ms=5), log_entry(1, 2, stamp_ms=4)),
        ],
        ids=["a gap", "terms fall", "time falls"],
    )
    def test_detects_a_log_out_of_order(self, entries: tuple[Entry, ...]) -> None:
        with breaks("log order"):
            Checks().wrote(D1, [Append(entries=entries)])

    def test_detects_two_different_first_configurations(self) -> None:
        with breaks("one genesis"):
            Group(3).checks.started(Group(5).members[MemberId(1)])


class TestCommits:
    def test_detects_a_falling_commit_index(self) -> None:
        group = group_at_rest()
        group.state(2).commit_index = LogIndex(0)
        with breaks("monotonic commit"):
            run_checks(group, 2)

    def test_detects_a_commit_index_beyond_the_log(self) -> None:
        group = group_at_rest()
        group.state(2).commit_index = LogIndex(2)
        with breaks("commit within the log"):
            run_checks(group, 2)

    def test_detects_two_entries_committed_at_one_index(self) -> None:
        group = group_at_rest()
        group.isolate(1)
        second_entry(group)
        group.elect(2)
        group.propose(2, b"z")
        group.deliver_all()
        assert (group.log(1), group.log(2), group.commit(2)) == ("1 1", "1 2", 2)
        group.state(1).commit_index = LogIndex(2)
        with breaks("committed entries differ"):
            run_checks(group, 1)

    def test_detects_a_commit_without_a_majority(self) -> None:
        group = group_at_rest()
        second_entry(group)
        group.state(1).commit_index = LogIndex(2)
        with breaks("committed is durable"):
            run_checks(group, 1)

    def test_detects_a_majority_losing_a_committed_entry(self) -> None:
        group = group_at_rest()
        truncation: list[Record] = [Truncate(from_index=LogIndex(1))]
        group.checks.wrote(group.state(2).directory_id, truncation)
        with breaks("committed is durable"):
            group.checks.wrote(group.state(3).directory_id, truncation)

    @pytest.mark.parametrize(("index", "term"), [(1, 2), (2, 1)])
    def test_detects_an_acknowledged_write_that_is_not_committed(self, index: int, term: int) -> None:
        group = group_at_rest()
        acknowledge(group, 1, index=1, term=1)
        with breaks("acknowledged writes stay"):
            acknowledge(group, 2, index, term)

    @pytest.mark.parametrize(("number", "term"), [(2, 1), (1, 2)], ids=["a follower", "a term nobody led"])
    def test_detects_an_acknowledgement_from_a_member_that_did_not_lead(self, number: int, term: int) -> None:
        group = group_at_rest()
        group.checks.done(1, 1, group.state(1).directory_id, "application 1")
        with breaks("who committed it answers"):
            group.checks.done(1, term, group.state(number).directory_id, f"application {number}")

    def test_only_the_application_that_has_answered_may_repeat_that_beside_another_directory(self) -> None:
        group = group_at_rest()
        group.checks.done(1, 1, group.state(1).directory_id, "application 1")
        group.checks.done(1, 1, group.state(2).directory_id, "application 1")
        with breaks("who committed it answers"):
            group.checks.done(1, 1, group.state(2).directory_id, "application 2")

    def test_detects_an_old_leader_acknowledging_the_next_leaders_commit(self) -> None:
        """The next leader's application may lag, and answer a lease read without that write."""
        group = group_at_rest()
        second_entry(group)
        group.deliver(src=1, dst=2, method="append_entries")
        group.isolate(1)
        group.elect(2)
        group.propose(2, b"z")
        group.deliver_all()
        with breaks("who committed it answers"):
            group.checks.done(2, 1, group.state(1).directory_id, "application 1")

    def test_detects_a_read_index_before_a_committed_entry(self) -> None:
        group = group_at_rest()
        read = group.read(1)
        for waiting in group.state(1).leading.reads:
            object.__setattr__(waiting, "read_index", 0)
        with breaks("no stale read"):
            group.deliver_all()
        assert read.answer is None

    def test_detects_a_read_that_is_answered_before_a_majority_has_heard_from_the_leader(self) -> None:
        group = group_at_rest()
        for progress in group.state(1).leading.progress.values():
            progress.acked_beat = group.state(1).leading.beat + 1
        with breaks("a majority confirms a read"):
            group.read(1)


class TestDisks:
    def test_detects_a_falling_term_on_disk(self) -> None:
        checked = Checks()
        checked.wrote(D1, [promise(2)])
        with breaks("monotonic term"):
            checked.wrote(D1, [promise(1)])

    @pytest.mark.parametrize("vote", [None, D3])
    def test_detects_a_changed_vote_on_disk(self, vote: DirectoryId | None) -> None:
        checked = Checks()
        checked.wrote(D1, [promise(2), promise(2, D2), promise(2, D2)])
        with breaks("one vote per term"):
            checked.wrote(D1, [promise(2, vote)])

    def test_detects_a_truncation_beyond_the_end_of_the_log(self) -> None:
        checked = Checks()
        checked.wrote(D1, [Append(entries=log_of(1)), Truncate(from_index=LogIndex(1))])
        with breaks("durable log"):
            checked.wrote(D1, [Truncate(from_index=LogIndex(1))])

    @pytest.mark.parametrize(
        "image",
        [
            LogState(hard_state=HardState(term=Term(2), voted_for=D2), entries=list(log_of(1))),
            LogState(hard_state=HardState(term=Term(2), voted_for=D2), entries=list(log_of(1, 1, 2))),
            LogState(hard_state=HardState(term=Term(2), voted_for=D2), entries=list(log_of(1, 2))),
            LogState(hard_state=HardState(term=Term(2), voted_for=D3), entries=list(log_of(1, 1))),
            LogState(hard_state=HardState(term=Term(1), voted_for=None), entries=list(log_of(1, 1))),
            LogState(),
        ],
        ids=["an entry less", "an entry more", "another entry", "another vote", "an older term", "nothing"],
    )
    def test_detects_a_recovery_that_differs_from_the_durable_state(self, image: LogState) -> None:
        checked = Checks()
        checked.wrote(D1, [promise(2, D2), Append(entries=log_of(1, 1))])
        checked.recovered(D1, checked.image_of(D1))
        with breaks("recovery"):
            checked.recovered(D1, image)

    @pytest.mark.parametrize("found", [1, 3, 2])
    def test_an_interrupted_write_group_must_be_recovered_whole_or_not_at_all(self, found: int) -> None:
        group = group_at_rest()
        member, state = group.members[MemberId(2)], group.state(2)
        entries = [state.log.entry_at(LogIndex(1)), *log_of(1, 1, after=1)]
        entries[1:] = [replace(entry, stamp_ms=10**9) for entry in entries[1:]]
        group.checks.stopped(member, [Append(entries=tuple(entries[1:]))])
        image = replace(group.checks.image_of(state.directory_id), entries=entries[:found])
        if found != 2:
            group.checks.recovered(state.directory_id, image)
        else:
            with breaks("recovery"):
                group.checks.recovered(state.directory_id, image)

    def test_detects_a_write_to_a_wiped_directory(self) -> None:
        group = group_at_rest()
        directory_id = group.state(2).directory_id
        group.wipe(2)
        with breaks("wiped"):
            group.checks.wrote(directory_id, [promise(3)])

    def test_detects_the_recovery_of_a_wiped_directory(self) -> None:
        group = group_at_rest()
        directory_id = group.state(2).directory_id
        group.wipe(2)
        with breaks("wiped"):
            group.checks.recovered(directory_id, group.checks.image_of(directory_id))

    def test_detects_a_start_in_another_term_than_on_disk(self) -> None:
        group = group_at_rest()
        group.checks.started(group.members[MemberId(2)])
        group.state(2).current_term = Term(2)
        with breaks("promises are kept"):
            group.checks.started(group.members[MemberId(2)])

    def test_detects_a_start_without_a_durable_entry(self) -> None:
        group = group_at_rest()
        group.state(2).log.truncate_from(LogIndex(1))
        with breaks("promises are kept"):
            group.checks.started(group.members[MemberId(2)])

    def test_detects_a_durable_index_ahead_of_the_disk(self) -> None:
        group = group_at_rest()
        group.hold_disk(1)
        second_entry(group)
        group.state(1).durable_index = LogIndex(2)
        with breaks("durable is durable"):
            run_checks(group, 1)

    def test_detects_a_durable_index_beyond_the_log(self) -> None:
        group = group_at_rest()
        group.state(2).durable_index = LogIndex(2)
        with breaks("durable is durable"):
            run_checks(group, 2)


def promise(term: int, vote: DirectoryId | None = None) -> HardState:
    return HardState(term=Term(term), voted_for=vote)
