"""The simulator's coverage counters: how often each rare situation has occurred.

A large campaign fails if a counter of `MUST_BE_SEEN` stays at 0, because that situation was then never tested.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raft_actors.client.operation import PendingBatch
from raft_actors.core.effects import ChangeRejection, Record, Reset, TransferEnd, Truncate
from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.events import ReplyReceived
from raft_actors.core.messages import AppendEntriesReply, Envelope, PreVote, PreVoteReply, RequestVote, RequestVoteReply
from raft_actors.core.state import State
from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, Role, Term
from raft_actors.peer.disk.capacity import Pressure
from raft_actors.protocol.batches import SessionExpired, WindowExceeded
from raft_actors.protocol.client_messages import Answer, Done, QueryAnswer
from tests.support.model.store import CASES

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember

MUST_BE_SEEN: Final = (
    "log time stood still without a server",
    "uncommitted tail truncated",
    "torn tail dropped",
    "damaged log met",
    "answer of a foreign directory ignored",
    "vote rejected for a stale log",
    "vote rejected by a leader's follower",
    "term learned in a pre-vote",
    "leader stepped down by check quorum",
    "leader given up at the news of its end",
    "read rejected",
    "commit done",
    "commit rejected",
    "scanned range was unchanged",
    "scanned range had changed",
    "lease renewed",
    "permit of a line",
    "lease lost by its holder's clock",
    "item done",
    "item lost by its holder",
    "command of a crowd not done",
    *CASES,
    "read shared a round",
    "read answered under a read lease",
    "new leader outwaited a read lease",
    "server waited for the read lease of another",
    "duplicate command answered from its session",
    "several commands applied as one batch",
    "empty batch applied",
    "batch rejected for a full window",
    "batch rejected for its session",
    "batch moved to another session",
    "message held for its write",
    "write synced by a slow disk",
    "heartbeat's reply overtook a write",
    "heartbeat's reply overtook a truncation",
    "heartbeat's reply overtook a snapshot's reset",
    "heartbeat's reply overtook a write with little free space",
    "stale acknowledgement ignored",
    "conflict hint used",
    "single-member commit",
    "even-sized split",
    "snapshot taken",
    "snapshot fetched",
    "snapshot given up",
    "snapshot failed",
    "snapshot asked for by hand",
    "snapshot found at a start",
    "log reset by a start",
    "snapshot of a changed configuration",
    "damaged snapshot passed over",
    "slice lost and asked for again",
    "transfer's source died",
    "log reset to a snapshot",
    "log compacted",
    "idle log compacted to the newest snapshot",
    "covered entries released from memory",
    "a timer fed the standbys",
    "a timer sent early heartbeats",
    "application restored from a snapshot",
    "application cut off behind a compaction",
    "state hash agreed",
    "place added",
    "directory added",
    "directory joined",
    "invitation for another directory ignored",
    "member promoted",
    "member removed",
    "leader removed itself",
    "place kept empty",
    "place removed",
    "move begun",
    "annotations changed",
    "change rolled back",
    "disk of a member lost",
    "directory set aside",
    "machine replaced that lives on",
    "successor met the lock of an old process",
    "a removed directory campaigned",
    "removed directory beside a group at rest",
    "leader stepped down without application",
    "clients learned other members",
    *(f"change rejected: {reason.value}" for reason in ChangeRejection if reason is not ChangeRejection.LAST_VOTER),
    *(f"transfer {end.value}" for end in TransferEnd),
)
"""The situations that a large campaign must reach."""

_CHECK_QUORUM: Final = "voters answered lately"
"""A part of the reason that a leader without a quorum gives for stepping down (core/election.py)."""
_APPLICATION: Final = "its server is away"
"""A part of the reason that a leader without an application gives (raft_actors/peer/engine.py)."""

Observed: TypeAlias = tuple[Term, LogIndex | None]
"""The term, and the leader's next index for the sender, before a reply is handled."""


class Watch:
    """The counters of one simulation."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()

    def count(self, what: str) -> None:
        """Counts one occurrence."""
        self.counts[what] += 1

    # -- replies ------------------------------------------------------------------------------------------------------

    def before_reply(self, state: State, event: ReplyReceived) -> Observed:
        """Captures the state that the reply may change."""
        progress = None if state.leading is None else state.leading.progress.get(event.envelope.directory_id)
        return state.current_term, None if progress is None else progress.next_index

    def after_reply(self, state: State, event: ReplyReceived, observed: Observed) -> None:
        """Counts the effects of a reply."""
        term_before, next_before = observed
        envelope = event.envelope
        match envelope.message:
            case PreVoteReply(vote_granted=counts):
                if state.current_term > term_before:
                    self.count("term learned in a pre-vote")
            case RequestVoteReply(vote_granted=counts):
                pass
            case AppendEntriesReply(success=counts) as reply:
                if counts and reply.request_term != term_before:
                    self.count("stale acknowledgement ignored")
                elif reply.conflict is not None and next_before is not None and state.leading is not None:
                    progress = state.leading.progress.get(envelope.directory_id)
                    if progress is not None and next_before - progress.next_index > 1:
                        self.count("conflict hint used")
            case _:
                counts = True
        if counts and not state.configurations.in_force.is_voter(envelope.directory_id):
            self.count("answer of a foreign directory ignored")

    def answers(self, request: Envelope, own_last: EntryId, reply: Envelope) -> None:
        """A peer answers a request."""
        message, answer = request.message, reply.message
        if not isinstance(message, RequestVote | PreVote):
            return
        assert isinstance(answer, RequestVoteReply | PreVoteReply), f"{answer} answers {message}"
        if answer.vote_granted:
            return
        if message.last_entry < own_last:
            self.count("vote rejected for a stale log")
        elif isinstance(message, PreVote) and answer.term <= message.term:
            self.count("vote rejected by a leader's follower")

    def overtook(self, pending: Sequence[Record], pressure: Pressure) -> None:
        """A heartbeat's reply leaves while these records are not durable yet."""
        if pending:
            self.count("heartbeat's reply overtook a write")
        if any(type(record) is Truncate for record in pending):
            self.count("heartbeat's reply overtook a truncation")
        if any(type(record) is Reset for record in pending):
            self.count("heartbeat's reply overtook a snapshot's reset")
        if pending and pressure is not Pressure.OK:
            self.count("heartbeat's reply overtook a write with little free space")

    # -- the rest -----------------------------------------------------------------------------------------------------

    def wrote(self, records: Sequence[Record]) -> None:
        """A write group became durable."""
        if any(type(record) is Truncate for record in records):
            self.count("uncommitted tail truncated")

    def snapshot(self, kind: str, details: dict[str, Any]) -> None:
        """A peer says what became of a snapshot."""
        if kind == "snapshot_failed":
            self.count("snapshot failed")
        elif kind == "state_replaced":
            self.count("log reset to a snapshot")
        elif details["how"] == "taken":
            self.count("snapshot taken")
        else:
            self.count("snapshot fetched")

    def snapshot_stored(self, state: State, snapshot: SnapshotMeta) -> None:
        """The core is about to hear of a durable snapshot."""
        if snapshot.configuration_id != GENESIS_ID:
            self.count("snapshot of a changed configuration")
        if snapshot.last.index > state.commit_index and state.log.matches(snapshot.last):
            self.count("snapshot of entries held and not known to be committed")  # rare: slow_installation.txt

    def committed(self, state: State) -> None:
        """A commit index rose."""
        self.count("commit index rose")
        if len(state.configurations.in_force.voters()) == 1:
            self.count("single-member commit")

    def role_changed(self, member: FaultyMember, details: dict[str, Any]) -> None:
        """A peer takes a role."""
        if details["role"] == "pre_candidate" and not member.is_listed:
            self.count("a removed directory campaigned")
        if _APPLICATION in str(details["why"]):
            self.count("leader stepped down without application")
        if _CHECK_QUORUM in str(details["why"]):
            self.count("leader stepped down by check quorum")
        elif details["role"] == "leader":
            self.count("leaders elected")
            engines = [other.engine for other in member.world.everybody() if other is not member]
            if any(engine is not None and engine.state.role is Role.LEADER for engine in engines):
                self.count("leaders elected beside another one")

    def command_answered(self, ran_at: int | None, answered_at: int) -> None:
        """A client's command was answered by the entry at `answered_at`; the machine ran it at `ran_at`."""
        if ran_at is not None and ran_at < answered_at:
            self.count("duplicate command answered from its session")

    def batch_sent(self, batch: PendingBatch) -> None:
        """A client makes an attempt at a batch."""
        if batch.session is not None and 0 < batch.attempts_in_session < batch.attempts:
            self.count("batch moved to another session")

    def batch_answered(self, command_count: int, answer: Answer | QueryAnswer) -> None:
        """A server answers an attempt at a batch of so many commands."""
        match answer:
            case Done() if command_count > 1:
                self.count("several commands applied as one batch")
            case Done() if command_count == 0:
                self.count("empty batch applied")
            case WindowExceeded():
                self.count("batch rejected for a full window")
            case SessionExpired():
                self.count("batch rejected for its session")
