"""Read leases: for half a second the leader may answer reads without asking a majority.

The leader's server holds the lease (raft_actors/server/reads.py). reads.py grants leases. This file tracks when
they end, and which commits must wait until then. These are Raft's only rules whose safety rests on clocks. The store's
key leases share only the bound on the clocks' rates.

For example, the leader is cut off just after it has granted a lease. Its server still answers reads from its own state,
for up to half a second. A new leader may be elected meanwhile, but commits nothing until the lease has surely ended.

The argument. A server reads its clock and asks its peer. The leader appends an empty entry E, and grants the lease once
it has committed E. For `READ_LEASE_MS` from that clock reading, the server answers from a state that has applied E. It
misses nothing that any process has applied:

1. *Each member outwaits the leases in its log.* Every entry says how long the leases up to it may still run, and so
   does a snapshot. A member receives it, or finds it at its start, after it was made, and times the lease from then.
2. *No later leader commits during the lease.* It holds E (Leader Completeness, Raft §5.4), and waits before its first
   commit. Votes play no part, so elections may be as quick as they like.
3. *The holder is the first to learn of a commit.* The leader that granted the lease continues to commit, but announces
   only what the holder has applied, and lets no other server attach.

No lease is taken back: a paused holder would not notice. If no lease is asked for, every entry says 0 and nothing
waits. docs/internals/safety.md#read-leases has the full proof.

The first lease read starts the lease, and the leader renews it until 5 s after the last lease read. For a user, this
means:

- **During a read lease, failover takes up to 0.75 s longer** for all clients, because a new leader waits for that lease
  to end.
- **Only the rates of the members' clocks matter.** The default slewing of ntpd and chrony is safe, and so are a paused
  process and a suspended machine.
- **A virtual machine that is frozen from outside**, with all its clocks, may answer lease reads from an old state for
  half a second after it thaws. Writes and linearizable reads depend on no clock.
- **Without a read lease, the leader falls back to a linearizable read.** That happens just after an election, during a
  leadership transfer, on full disks, and when commits take over 0.25 s.
"""

from __future__ import annotations

from raft_actors.core.entries import READ_LEASE_MS
from raft_actors.core.state import Leading, ReadLeaseHolder, State
from raft_actors.core.types import RATE_PERCENT_MAX, LogIndex

# -- 1. each member outwaits the leases in its log -------------------------------------------------------------------


def note_read_leases(state: State, left_ms: int, now_ms: int) -> None:
    """Record that read leases may run for `left_ms` more on their holder's clock. One more millisecond covers
    rounding."""
    if left_ms:
        wait_ms = _divide_up(min(left_ms, READ_LEASE_MS) * RATE_PERCENT_MAX, 100) + 1
        state.read_leases_end_ms = max(state.read_leases_end_ms, now_ms + wait_ms)


def note_restored_read_leases(state: State, now_ms: int) -> None:
    """After a restart, time the last entry's lease from now: the disk does not record when that entry arrived."""
    note_read_leases(state, read_lease_ms_at(state, state.log.last.index), now_ms)


def read_lease_ms_at(state: State, index: LogIndex) -> int:
    """Returns the remaining lease time stored in an entry; for the log's base, the one in the newest snapshot."""
    if index > state.log.base.index:
        return state.log.entry_at(index).read_lease_ms
    return 0 if state.snapshot is None else state.snapshot.read_lease_ms


def read_leases_left_ms(state: State, now_ms: int) -> int:
    """Returns the remaining lease time to store in a new entry.

    It is time on the holder's clock, so the margins for clock drift do not add up along the log.
    """
    wait_ms = state.read_leases_end_ms - now_ms
    return min(_divide_up(wait_ms * 100, RATE_PERCENT_MAX), READ_LEASE_MS) if wait_ms > 0 else 0


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


# -- 2. no later leader commits during the lease ---------------------------------------------------------------------


def begin_read_lease_wait(state: State, leading: Leading, now_ms: int) -> None:
    """Make a new leader wait, before it commits, until the read leases of all earlier terms have ended."""
    if now_ms < state.read_leases_end_ms:
        leading.commit_not_before_ms = state.read_leases_end_ms


def end_read_lease_wait(leading: Leading, now_ms: int) -> bool:
    """Returns True once, when the leader may begin to commit."""
    if leading.commit_not_before_ms is None or now_ms < leading.commit_not_before_ms:
        return False
    leading.commit_not_before_ms = None
    return True


# -- 3. the holder is the first to learn of a commit -----------------------------------------------------------------


def begin_read_lease(state: State, now_ms: int) -> None:
    """Begin or extend the lease of our server, just before its entry is appended.

    A new holder applies that entry before it answers, and with it everything that was announced so far.
    """
    note_read_leases(state, READ_LEASE_MS, now_ms)
    applied_index = state.commit_index if state.read_lease_holder is None else state.read_lease_holder.applied_index
    state.read_lease_holder = ReadLeaseHolder(applied_index=applied_index, until_ms=state.read_leases_end_ms)


def holder_applied(state: State, index: LogIndex) -> None:
    """Record the progress of our server, if it may hold a lease."""
    if state.read_lease_holder is not None:
        state.read_lease_holder.applied_index = max(state.read_lease_holder.applied_index, index)


def is_held(state: State, now_ms: int) -> bool:
    """Whether our server may still hold a lease, even if it has disconnected or our term has changed."""
    return state.read_lease_holder is not None and now_ms < state.read_lease_holder.until_ms


def announced_commit_index(state: State) -> LogIndex:
    """Returns the commit index that other members may learn."""
    return (
        state.commit_index
        if state.read_lease_holder is None
        else min(state.commit_index, state.read_lease_holder.applied_index)
    )
