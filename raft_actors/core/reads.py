"""Linearizable reads without a log entry: the read index of dissertation §6.4 (Ruaft's verify_authority).

The leader queues a read, confirms with a round of heartbeats that it still leads, and emits `ReadConfirmed`. The state
machine answers once it has applied the log up to that index. Read leases (read_lease.py) are granted here too.

The argument. A read that arrives at leader L of term T must see every write acknowledged before it arrived.
1. L's commit index covers them once it covers the log's end at L's election: all entries committed in earlier terms
   are in L's log by then (Leader Completeness, Raft §5.4), and later ones are committed by L itself, unless
2. a newer leader committed some. Then a majority had moved to its term before they were acknowledged. So if a majority
   of the voters answers, still in T, to messages sent *after* the read arrived, no such write was acknowledged before
   the read arrived, and the commit index taken at its arrival is new enough.
Hence messages carry the number of the round (`beat`) that was current when they were sent, a read notes the next
round's number, and only answers that echo this number or a later one confirm it. An answer to an older message, held
back by the network until after the read arrived, carries an older number.

So a read waits for no disk, except in two cases. A new leader may have to commit one entry first (step 1). And appends
that wait for a follower's disk may fill all four of its threads, which leaves none for a heartbeat. That takes repeated
appends after a loss, or an `appends_in_flight_max` above its default of 3.

Stale reads ask nobody, but a member that has just started may hold nothing, or know nothing to be committed. So it
gives none until it has *caught up*: its commit index has reached that of a leader for which step 1 holds.

When the members' disks stall, a `put` waits, because a majority has to sync it. A `get` needs the followers' answers,
but by default waits for their disks only after an election or lost messages. If the followers finish no write for
`RaftConfig.check_quorum_ms`, by default 1.2 s, the leader steps down. An election needs disks too, so all calls but
stale reads then wait for the stall to end.
"""

from __future__ import annotations

from collections import deque

from raft_actors.core.effects import Effect, ReadConfirmed, ReadRejected
from raft_actors.core.entries import ENTRY_OVERHEAD_BYTES, Noop
from raft_actors.core.free_space import has_space, shortage
from raft_actors.core.read_lease import begin_read_lease
from raft_actors.core.replication import append_as_leader, broadcast, send_appends_to_all
from raft_actors.core.rules import commit_quorum_reached
from raft_actors.core.state import Leading, State, WaitingRead, WaitingReadLease, per_voter
from raft_actors.core.types import WriteClass


def request_read(state: State, read_id: int, now_ms: int, out: list[Effect]) -> None:
    """Note the read and the round it needs. Reads that arrive during a round share the next one."""
    leading = state.leading
    if leading is None or len(leading.reads) >= state.settings.reads_waiting_max:
        out.append(ReadRejected(read_id=read_id, leader=state.leader_hint))
        return
    known = state.commit_index >= leading.last_index_at_election
    read = WaitingRead(read_id=read_id, read_index=state.commit_index if known else None, beat=leading.beat + 1)
    round_under_way = bool(leading.reads) and leading.reads[0].beat <= leading.beat
    leading.reads.append(read)
    if not round_under_way:
        broadcast(state, leading, now_ms, out)


def abandon_read(state: State, read_id: int) -> None:
    """Forget a read, or a request for a read lease, whose caller no longer waits."""
    if (leading := state.leading) is not None:
        leading.reads = deque(read for read in leading.reads if read.read_id != read_id)
        if leading.read_lease is not None and leading.read_lease.read_id == read_id:
            leading.read_lease = None


def confirm_reads(state: State, leading: Leading, now_ms: int, out: list[Effect]) -> None:
    """Answer the reads whose round a commit quorum has confirmed; then start the next round, if one waits."""
    if not leading.reads:
        return
    if state.commit_index >= leading.last_index_at_election:
        beats = per_voter(state, leading, leading.beat, lambda progress: progress.acked_beat)
        confirmed = commit_quorum_reached(state.rules, beats)
        while leading.reads and leading.reads[0].beat <= confirmed:
            read = leading.reads.popleft()
            # A read that arrived before the commit index was known uses the current index: newer is always safe.
            read_index = state.commit_index if read.read_index is None else read.read_index
            out.append(ReadConfirmed(read_id=read.read_id, read_index=read_index))
    if leading.reads and leading.reads[0].beat > leading.beat:
        broadcast(state, leading, now_ms, out)


def note_caught_up(state: State, leading: Leading) -> None:
    """A leader has caught up once it knows what earlier terms have committed. following.py has a follower's rule."""
    if state.commit_index >= leading.last_index_at_election:
        state.has_caught_up = True


# -- read leases -----------------------------------------------------------------------------------------------------


def request_read_lease(state: State, read_id: int, now_ms: int, out: list[Effect]) -> None:
    """Append the empty entry that stands for a read lease."""
    leading = state.leading
    if leading is None or not _may_grant(state, leading, now_ms):
        out.append(ReadRejected(read_id=read_id, leader=state.leader_hint))
        return
    begin_read_lease(state, now_ms)
    entry_id = append_as_leader(state, leading, Noop(), now_ms, out)
    leading.read_lease = WaitingReadLease(read_id=read_id, index=entry_id.index)
    send_appends_to_all(state, leading, out)


def _may_grant(state: State, leading: Leading, now_ms: int) -> bool:
    """Whether to grant a lease: not during a leadership transfer, nor from the space reserved for deletes."""
    return (
        leading.read_lease is None
        and leading.transfer is None
        and has_space(state, WriteClass.ORDINARY, ENTRY_OVERHEAD_BYTES)
        and not shortage(state, leading, WriteClass.ORDINARY, ENTRY_OVERHEAD_BYTES, now_ms)
    )


def grant_read_lease(state: State, leading: Leading, out: list[Effect]) -> None:
    """Grant the lease once its entry is committed: only then does every later leader know of it."""
    waiting = leading.read_lease
    if waiting is not None and waiting.index <= state.commit_index:
        leading.read_lease = None
        out.append(ReadConfirmed(read_id=waiting.read_id, read_index=waiting.index))
