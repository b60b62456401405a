"""Read leases in the Raft core. During a lease, the leader's server answers reads without asking a majority.

That server, a separate process from the core's, is the lease's *holder*. To keep its reads current, a new leader
commits nothing until the old lease has run out, and followers learn of a commit only after the holder has applied it.
The tests feed events to one core, with a manual clock.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import ProposalAppended, ProposalRejected, ReadConfirmed, ReadRejected
from raft_actors.core.entries import READ_LEASE_MS, Entry, Noop
from raft_actors.core.events import (
    FreeSpaceMeasured,
    HolderApplied,
    PeerStarted,
    ReadAbandoned,
    StepDownRequested,
    TransferRequested,
)
from raft_actors.core.messages import RequestVoteReply, TimeoutNow
from raft_actors.core.snapshotting import snapshot_of
from raft_actors.core.types import GENESIS_ID, EntryId, FreeSpace, Role
from tests.support.core.builders import (
    Peer,
    append,
    entry,
    follower,
    log_of,
    offer,
    only,
    requests,
    restored,
    snapshot,
    some,
    steady_state_leader,
    success,
)

pytestmark = pytest.mark.quick

WAIT_MS = 601
"""How long a core waits for a lease to end: the lease's 500 ms * 1.2 for clock drift, plus 1 ms for rounding."""
LEASE_ENTRY = replace(entry(1, 1, Noop()), read_lease_ms=READ_LEASE_MS)
NO_ROOM_TO_GROW = FreeSpace(ordinary_bytes=0, exempt_bytes=10**6, urgent_bytes=10**6, is_disk=True, cause="full")


def last_entry(peer: Peer) -> Entry:
    return peer.state.log.entry_at(peer.state.log.last.index)


def replicated(peer: Peer) -> int:
    """Lets the leader and member 1 store the whole log. Returns the commit index."""
    peer.sync()
    for _ in range(2):
        peer.accepted(1)
    return peer.state.commit_index


def holding() -> Peer:
    """A leader that has just granted a lease, by entry 1."""
    peer = steady_state_leader()
    peer.ask_read_lease()
    assert replicated(peer) == 1
    return peer


def elected_at_once(peer: Peer) -> Peer:
    """Lets member 2 hand leadership over, so that no time passes."""
    peer.ask(TimeoutNow(term=peer.state.current_term, last_entry=peer.state.log.last), 2)
    peer.sync()
    peer.answer(RequestVoteReply(term=peer.state.current_term, vote_granted=True), 1)
    assert peer.state.role is Role.LEADER
    return peer


def assert_commits_after(peer: Peer, wait_ms: int) -> None:
    before = peer.state.commit_index
    peer.propose()
    assert replicated(peer) == before
    peer.wait(wait_ms - 1).beat()
    assert replicated(peer) == before
    peer.wait(1).beat()
    assert peer.state.commit_index == peer.state.log.last.index


def announced(peer: Peer) -> int:
    """Returns the commit index that the leader's next heartbeat tells the followers."""
    peer.beat()
    return peer.newest_append(1).leader_commit


class TestGrant:
    def test_a_lease_is_granted_when_its_entry_is_committed(self) -> None:
        peer = steady_state_leader()
        assert not some(peer.ask_read_lease(7) + peer.sync(), ReadConfirmed)
        assert last_entry(peer).read_lease_ms == READ_LEASE_MS
        assert only(peer.accepted(1), ReadConfirmed) == ReadConfirmed(read_id=7, read_index=1)

    def test_a_follower_names_its_leader(self) -> None:
        assert follower().ask_read_lease(7) == [ReadRejected(read_id=7, leader=1)]

    def test_a_leader_that_steps_down_rejects_the_waiting_request(self) -> None:
        peer = steady_state_leader()
        peer.ask_read_lease(7)
        assert only(peer.ask(append(9)), ReadRejected).read_id == 7

    def test_one_request_waits_at_a_time(self) -> None:
        peer = steady_state_leader()
        peer.ask_read_lease(1)
        assert peer.ask_read_lease(2) == [ReadRejected(read_id=2, leader=0)]
        peer.do(ReadAbandoned(now_ms=peer.now_ms, read_id=1))
        assert not some(peer.ask_read_lease(3), ReadRejected)

    def test_a_leader_with_a_full_disk_grants_no_lease(self) -> None:
        peer = steady_state_leader()
        peer.do(FreeSpaceMeasured(now_ms=peer.now_ms, free_space=NO_ROOM_TO_GROW))
        assert peer.ask_read_lease() == [ReadRejected(read_id=1, leader=0)]

    def test_a_leader_whose_majority_has_full_disks_grants_no_lease(self) -> None:
        peer = steady_state_leader()
        for member in (1, 2):
            peer.answer(replace(success(peer.newest(member)), free_space=NO_ROOM_TO_GROW), member)
        assert peer.ask_read_lease() == [ReadRejected(read_id=1, leader=0)]

    def test_later_entries_carry_the_remaining_lease_time(self) -> None:
        peer, lease_times = holding(), []
        for wait_ms in (1, 240, 360):  # leaves 600, 360 and 0 ms of WAIT_MS; an entry carries that / 1.2
            peer.wait(wait_ms).propose()
            lease_times.append(last_entry(peer).read_lease_ms)
        assert lease_times == [READ_LEASE_MS, 300, 0]

    def test_a_snapshot_carries_the_lease_time_of_its_last_entry(self) -> None:
        taken = snapshot_of(holding().state, EntryId(1, 1))
        assert taken is not None
        assert taken.read_lease_ms == READ_LEASE_MS


class TestNextLeader:
    def test_without_read_leases_a_new_leader_commits_at_once(self) -> None:
        peer = restored(log=log_of(1, 1))
        peer.do(PeerStarted(now_ms=peer.now_ms))
        assert replicated(elected_at_once(peer)) == 3

    def test_the_wait_counts_from_the_arrival_of_the_entry(self) -> None:
        peer = follower(leader=2)
        peer.ask(append(1, GENESIS_ID, [LEASE_ENTRY]), 2)
        assert_commits_after(elected_at_once(peer.wait(100)), WAIT_MS - 100)

    def test_after_a_restart_the_wait_counts_from_the_start(self) -> None:
        peer = restored(log=[LEASE_ENTRY])
        peer.do(PeerStarted(now_ms=peer.now_ms))
        assert_commits_after(elected_at_once(peer), WAIT_MS)

    def test_the_wait_counts_from_the_start_if_only_a_snapshot_is_left(self) -> None:
        taken = replace(snapshot(1, 5), read_lease_ms=100)
        peer = restored(term=1, base=taken.last, taken=taken)
        peer.do(PeerStarted(now_ms=peer.now_ms))
        assert_commits_after(elected_at_once(peer), 121)  # 100 * 1.2 + 1

    def test_the_wait_counts_from_the_arrival_of_a_snapshot(self) -> None:
        peer, taken = follower(leader=2), replace(snapshot(1, 5), read_lease_ms=READ_LEASE_MS)
        peer.ask(offer(1, taken), 2)
        peer.stored(taken)
        assert_commits_after(elected_at_once(peer), WAIT_MS)

    def test_a_new_leaders_entries_carry_its_remaining_wait(self) -> None:
        peer = follower(leader=2)
        peer.ask(append(1, GENESIS_ID, [LEASE_ENTRY]), 2)
        assert last_entry(elected_at_once(peer.wait(241))).read_lease_ms == 300  # (WAIT_MS - 241) / 1.2

    def test_a_leaders_own_leases_do_not_prolong_its_wait(self) -> None:
        peer = follower(leader=2)
        peer.ask(append(1, GENESIS_ID, [LEASE_ENTRY]), 2)
        elected_at_once(peer).wait(300).ask_read_lease()
        assert_commits_after(peer, WAIT_MS - 300)


class TestHolderLearnsFirst:
    @pytest.fixture
    def peer(self) -> Peer:
        """It has committed entry 2, and its server has applied entry 1."""
        peer = holding()
        peer.do(HolderApplied(now_ms=peer.now_ms, index=1))
        peer.propose()
        assert replicated(peer) == 2
        return peer

    def test_a_commit_is_announced_when_the_holder_has_applied_it(self, peer: Peer) -> None:
        assert announced(peer) == 1
        peer.do(HolderApplied(now_ms=peer.now_ms, index=2))
        assert announced(peer) == 2

    def test_without_a_lease_a_lagging_server_delays_no_announcement(self) -> None:
        peer = steady_state_leader()
        peer.propose()
        assert replicated(peer) == 1
        assert peer.do(HolderApplied(now_ms=peer.now_ms, index=0)) == []
        assert announced(peer) == 1

    def test_a_silent_holder_delays_the_announcement_until_the_lease_ends(self, peer: Peer) -> None:
        assert announced(peer.wait(WAIT_MS - 1)) == 1
        peer.wait(1).beat()
        assert announced(peer) == 2

    def test_renewing_the_lease_does_not_announce_the_unapplied_entry(self, peer: Peer) -> None:
        peer.ask_read_lease()
        assert announced(peer) == 1

    def test_reelection_does_not_announce_the_unapplied_entry(self, peer: Peer) -> None:
        peer.do(StepDownRequested(now_ms=peer.now_ms, why="a test", hold_off_ms=0))
        assert announced(elected_at_once(peer)) == 1


def test_a_transfer_grants_no_lease_and_accepts_writes_until_the_lease_ends() -> None:
    peer = holding()
    assert not requests(peer.do(TransferRequested(now_ms=peer.now_ms, question_id=1, to=None)), TimeoutNow)
    assert peer.ask_read_lease() == [ReadRejected(read_id=1, leader=0)]
    assert some(peer.wait(WAIT_MS - 1).propose(), ProposalAppended)
    assert replicated(peer) == 2
    assert requests(peer.wait(1).beat(), TimeoutNow)
    assert some(peer.propose(), ProposalRejected)
