"""Tests that the simulator's checks detect invalid snapshots, compactions and restores.

Most tests start from a valid state, forge one thing, and expect a violation of one rule with `breaks`. A snapshot is
"named" when its file is renamed into place, which makes it durable.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import Reset
from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.messages import InstallSnapshot, InstallSnapshotReply
from raft_actors.core.persistence import envelope
from raft_actors.core.types import EntryId, LogIndex, MemberId, RequestId, Term
from raft_actors.storage.log_state import LogState
from tests.simulation.rig.rig import Group
from tests.simulation.sim.broken_worlds import breaks, group_at_rest, member, run_checks, run_final_checks
from tests.support.core.builders import configuration

pytestmark = pytest.mark.cpu_only


def group_with_snapshots() -> Group:
    """Member 1 leads; five entries are committed and applied by all, and it has snapshots of 3 and 5."""
    group = group_at_rest()
    for number in range(2):
        for _ in range(2):
            group.propose(1, b"x")
        group.deliver_all()
        group.beat(1)
        group.deliver_all()
        group.save(1)
        assert group.snapshots(1) == ("base=0/0 snapshot=1/3", "base=1/3 snapshot=1/5")[number]
    return group


def snapshot_of(group: Group) -> tuple[SnapshotMeta, list[bytes]]:
    """Returns the metadata and the chunks of member 1's newest snapshot."""
    storage = group.peer(1).storage
    assert storage is not None
    source = storage.open_snapshot(LogIndex(5))
    return source.meta, list(source.chunks())


def test_a_group_with_snapshots_breaks_no_rule() -> None:
    group = group_with_snapshots()
    for number in group.members:
        run_checks(group, number)
    meta, fragments = snapshot_of(group)
    group.checks.named(group.state(2).directory_id, meta, fragments)
    run_final_checks(group)


class TestSnapshotContents:
    @pytest.mark.parametrize("last", [(2, 5), (1, 6)], ids=["of another term", "not committed yet"])
    def test_detects_a_snapshot_of_an_uncommitted_entry(self, last: tuple[int, int]) -> None:
        group = group_with_snapshots()
        meta, fragments = snapshot_of(group)
        meta = replace(meta, last=EntryId(Term(last[0]), LogIndex(last[1])))
        with breaks("snapshots are of what is committed"):
            group.checks.named(group.state(2).directory_id, meta, fragments)

    @pytest.mark.parametrize(
        "wrong",
        [
            {"stamp_ms": 10**9},
            {"configuration_id": EntryId(Term(1), LogIndex(1))},
            {"configuration": configuration({1, 2})},
        ],
        ids=["its time", "the place of its configuration", "its configuration"],
    )
    def test_detects_metadata_that_differs_from_the_log(self, wrong: dict[str, object]) -> None:
        group = group_with_snapshots()
        meta, _ = snapshot_of(group)
        with breaks("a snapshot says what it is"):
            group.checks.maybe_named(group.state(2).directory_id, replace(meta, **wrong))  # type: ignore[arg-type]

    @pytest.mark.parametrize("position", [20, 30, -1], ids=["its place", "its state hash", "the machine's part"])
    def test_detects_a_corrupted_state(self, position: int) -> None:
        group = group_with_snapshots()
        meta, fragments = snapshot_of(group)
        state = bytearray(b"".join(fragments))
        state[position] ^= 1
        with breaks("a snapshot holds the state it names"):
            group.checks.named(group.state(2).directory_id, meta, [bytes(state)])

    def test_detects_a_snapshot_of_an_index_that_no_application_reached(self) -> None:
        group = group_with_snapshots()
        meta, fragments = snapshot_of(group)
        del group.checks._machines._state_hashes[5]
        with breaks("a snapshot holds the state it names", "applications none"):
            group.checks.named(group.state(2).directory_id, meta, fragments)


class TestSnapshotFiles:
    def test_detects_a_snapshot_that_is_not_newer_than_the_last(self) -> None:
        group = group_with_snapshots()
        meta, fragments = snapshot_of(group)
        with breaks("snapshots stay"):
            group.checks.named(group.state(1).directory_id, meta, fragments)

    def test_detects_a_snapshot_stored_before_its_commit_term_is_durable(self) -> None:
        group = group_with_snapshots()
        meta, fragments = snapshot_of(group)
        group.checks._disks.of(group.state(2).directory_id).term = 0
        with breaks("a name waits for the term"):
            group.checks.named(group.state(2).directory_id, meta, fragments)

    def test_a_snapshot_needs_only_the_earliest_term_in_which_its_entry_was_committed(self) -> None:
        """An old leader with a slow disk can commit an entry after a later leader has committed it too."""
        group = group_with_snapshots()
        commits, peer = group.checks._commits, group.state(2)
        end, term = len(commits), peer.current_term
        commits._terms[1:] = [term + 1] * end
        meta, fragments = snapshot_of(group)
        with breaks("a name waits for the term"):
            group.checks.named(peer.directory_id, meta, fragments)
        commits.said(commits.nodes, meta.last.index, term, peer.directory_id, "2")
        assert [commits.term_of(index) for index in (0, meta.last.index)] == [0, term]
        group.checks.named(peer.directory_id, meta, fragments)

    def test_detects_a_compaction_without_a_snapshot(self) -> None:
        group = group_with_snapshots()
        directory_id = group.state(1).directory_id
        group.checks.compacted(directory_id, LogIndex(5))
        with breaks("snapshots stay"):
            group.checks.compacted(directory_id, LogIndex(3))

    def test_detects_a_snapshot_missing_at_recovery(self) -> None:
        group = group_with_snapshots()
        group.crash(1)
        directory_id = member(group, 1).directory_id
        assert directory_id is not None
        with breaks("snapshots stay"):
            group.checks.recovered(directory_id, group.checks.image_of(directory_id), None)

    def test_detects_an_unknown_snapshot_at_recovery(self) -> None:
        group = group_with_snapshots()
        directory_id = group.state(2).directory_id
        with breaks("snapshots stay"):
            group.checks.recovered(directory_id, group.checks.image_of(directory_id), snapshot_of(group)[0])

    def test_an_interrupted_snapshot_may_be_recovered_or_not(self) -> None:
        group = group_with_snapshots()
        meta, _ = snapshot_of(group)
        for found in (meta, None):
            directory_id = group.state(2 if found else 3).directory_id
            group.checks.maybe_named(directory_id, meta)
            group.checks.recovered(directory_id, group.checks.image_of(directory_id), found)

    def test_a_damaged_snapshot_may_be_missing_at_recovery(self) -> None:
        group = group_with_snapshots()
        directory_id = group.state(1).directory_id
        image = group.checks.image_of(directory_id)
        group.checks.snapshot_damaged(directory_id)
        group.checks.recovered(directory_id, image, None)


class TestCompactedLogs:
    def test_detects_a_reset_to_a_missing_snapshot(self) -> None:
        group = group_with_snapshots()
        with breaks("durable log"):
            group.checks.wrote(group.state(2).directory_id, [Reset(base=EntryId(Term(1), LogIndex(5)))])

    def test_detects_a_reset_of_a_log_that_holds_the_entry(self) -> None:
        group = group_with_snapshots()
        with breaks("durable log"):
            group.checks.wrote(group.state(1).directory_id, [Reset(base=EntryId(Term(1), LogIndex(5)))])

    def test_detects_a_compacted_log_without_a_snapshot_at_recovery(self) -> None:
        group = group_with_snapshots()
        directory_id = group.state(2).directory_id
        whole = group.checks.image_of(directory_id)
        cut = replace(whole, base=whole.entries[0].id, entries=whole.entries[1:])
        with breaks("recovery"):
            group.checks.recovered(directory_id, cut, None)

    @pytest.mark.parametrize("base", [(1, 6), (2, 5), (0, 5)])
    def test_detects_an_uncommitted_log_base(self, base: tuple[int, int]) -> None:
        group = group_with_snapshots()
        group.state(2).log.reset(EntryId(Term(base[0]), LogIndex(base[1])), 0)
        with breaks("snapshots are of what is committed"):
            run_checks(group, 2)

    def test_detects_a_reset_that_drops_committed_entries(self) -> None:
        group = group_with_snapshots()
        group.state(2).log.reset(EntryId(Term(1), LogIndex(3)), 0)
        with breaks("committed entries stay"):
            run_checks(group, 2)

    def test_detects_a_recovery_that_drops_acknowledged_entries_for_a_snapshot(self) -> None:
        """These are the entries that a slow installation would drop."""
        group = group_with_snapshots()
        group.isolate(3)
        group.propose(1, b"y")
        group.deliver_all()
        directory_id = group.state(2).directory_id
        image = group.checks.image_of(directory_id)
        meta, _ = snapshot_of(group)
        group.checks.maybe_named(directory_id, meta)
        emptied = LogState(hard_state=image.hard_state, base=meta.last)
        with breaks("recovery"):
            group.checks.recovered(directory_id, emptied, meta)


def test_detects_a_snapshot_reply_with_too_high_a_match_index() -> None:
    group = group_with_snapshots()
    leader, follower = group.state(1), group.state(2)
    meta, _ = snapshot_of(group)
    offer = InstallSnapshot(term=Term(1), snapshot=meta, beat=1, log_time_ms=0)
    reply = InstallSnapshotReply(term=Term(1), request_term=Term(1), match_index=LogIndex(6), beat=1)
    group.checks.received(member(group, 2), RequestId(99), envelope(leader, MemberId(2), offer))
    with breaks("durable before it is said"):
        group.checks.answered(member(group, 2), RequestId(99), envelope(follower, MemberId(1), reply))


def test_detects_a_restore_with_a_wrong_state_hash() -> None:
    group = group_with_snapshots()
    _, fragments = snapshot_of(group)
    two = member(group, 2)
    two.application.restore(group.genesis.settings, map(memoryview, fragments))
    two.application.applier._state_hash.restore(bytes(16))
    with breaks("state machine safety"):
        group.checks.restored(two)
