"""Helpers with which the Raft rules change persistent state (term, vote, log) and send messages.

Raft requires that this state is "updated on stable storage before responding to RPCs" (Fig. 2). Each helper changes the
state in memory at once and emits a numbered `Persist` effect; the disk completes the write later. Each message names
the write that it must wait for (`after`), and outbox.py holds it until then.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft_actors.core.effects import (
    Append,
    CommitAdvanced,
    ConfigurationChanged,
    Effect,
    HardState,
    Persist,
    Record,
    Reset,
    SendReply,
    SendRequest,
    Truncate,
)
from raft_actors.core.entries import Entry, SnapshotMeta
from raft_actors.core.messages import Envelope, Message, Reply, Request, overtakes_write
from raft_actors.core.state import PendingWrite, State
from raft_actors.core.types import LogIndex, MemberId, RequestId, RpcId, WriteSeq

# -- term, vote and log ----------------------------------------------------------------------------------------------


def _persist(state: State, record: Record, out: list[Effect]) -> None:
    """Issue one write. Whatever is sent from here on with `after=state.write_seq` waits for it."""
    state.write_seq = WriteSeq(state.write_seq + 1)
    out.append(Persist(seq=state.write_seq, records=(record,)))


def persist_hard_state(state: State, out: list[Effect]) -> None:
    """Write the present term and vote."""
    _persist(state, HardState(term=state.current_term, voted_for=state.voted_for), out)
    state.hard_state_seq = state.write_seq


def append_to_log(state: State, entries: Sequence[Entry], out: list[Effect]) -> None:
    """Append in memory, issue the write, and put any configuration among the entries in force."""
    state.log.append(entries)
    _persist(state, Append(entries=tuple(entries)), out)
    state.pending_writes.append(PendingWrite(seq=state.write_seq, last_index=entries[-1].index))
    state.declined_bytes = 0
    if state.free_space is not None:
        state.free_space = state.free_space.after(state.log.size_of_last(len(entries)))
    if state.configurations.appended(entries):
        out.append(ConfigurationChanged(index=state.configurations.in_force_index))


def truncate_log(state: State, from_index: LogIndex, out: list[Effect]) -> None:
    """Truncate in memory, issue the write, and roll back any truncated configuration.

    The truncated indexes stop counting as durable, even when an older write in flight completes: its bytes may reach
    the disk, but they are not those of the current log (the ABA problem of asynchronous appends).
    """
    assert from_index > state.commit_index, f"truncating {from_index}, committed is {state.commit_index}"
    state.log.truncate_from(from_index)
    _persist(state, Truncate(from_index=from_index), out)
    kept = LogIndex(from_index - 1)
    state.durable_index = min(state.durable_index, kept)
    for pending in state.pending_writes:
        pending.last_index = min(pending.last_index, kept)
    if state.configurations.truncated(from_index):
        out.append(ConfigurationChanged(index=state.configurations.in_force_index))


def reset_log(state: State, snapshot: SnapshotMeta, out: list[Effect]) -> None:
    """Reset the log to a snapshot, and put the snapshot's configuration in force (Raft Fig. 13, 7. and 8.).

    The snapshot's file is durable, and recovery would reset the log to it anyway. So the log is durable up to the
    snapshot now, and no older write in flight changes that.
    """
    state.log.reset(snapshot.last, snapshot.stamp_ms)
    _persist(state, Reset(base=snapshot.last), out)
    state.declined_bytes = 0
    state.durable_index = snapshot.last.index
    for pending in state.pending_writes:
        pending.last_index = snapshot.last.index
    if state.configurations.reset(snapshot.configuration_id.index, snapshot.configuration):
        out.append(ConfigurationChanged(index=state.configurations.in_force_index))


def write_done(state: State, seq: WriteSeq) -> None:
    """The disk has finished everything up to `seq`."""
    assert state.durable_seq <= seq <= state.write_seq, (
        f"disk reports write {seq}; done were {state.durable_seq}, issued {state.write_seq}"
    )
    state.durable_seq = seq
    while state.pending_writes and state.pending_writes[0].seq <= seq:
        state.durable_index = state.pending_writes.popleft().last_index


def commit(state: State, index: LogIndex, out: list[Effect]) -> None:
    """Entries up to `index` are committed; the commit index never goes back (Raft Fig. 2)."""
    if index > state.commit_index:
        state.commit_index = index
        out.append(CommitAdvanced(commit_index=index))


# -- messages --------------------------------------------------------------------------------------------------------


def envelope(state: State, to: MemberId, message: Message) -> Envelope:
    """Wrap a message in an envelope from this peer."""
    return Envelope(
        cluster_id=state.cluster_id,
        sender=state.member_id,
        incarnation=state.incarnation,
        to=to,
        message=message,
    )


def send_request(state: State, to: MemberId, message: Request, out: list[Effect], *, after: WriteSeq) -> RpcId:
    """Send a request to a peer; effects.py says what `after` must be."""
    state.last_rpc_id = RpcId(state.last_rpc_id + 1)
    out.append(SendRequest(rpc_id=state.last_rpc_id, envelope=envelope(state, to, message), after=after))
    return state.last_rpc_id


def send_reply(state: State, request_id: RequestId, to: MemberId, message: Reply, out: list[Effect]) -> None:
    """Answer a request. The answer leaves once all that it promises is durable (effects.py)."""
    after = state.hard_state_seq if overtakes_write(message) else state.write_seq
    out.append(SendReply(request_id=request_id, envelope=envelope(state, to, message), after=after))
