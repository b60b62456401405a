"""Detects a member whose state has diverged, for example through a non-deterministic state machine, and stops it.

The peer's engine drives `HashWatch`. An *application* is the process with a member's state machine, a *checkpoint* is
its state hash at one log index, and a *directory* id identifies a member by its disk.

Every application hashes each entry *and its results* into a state hash. Members report the state hash to the leader at
every multiple of 1,024. A value is *agreed* when a majority of the voters reports it at one index. Only members that
differ from an agreed value fail: an early minority may be right. A state restored from a snapshot is attributed to the
directory that computed it until the next agreed point, and each directory counts once. Otherwise one wrong member and
those that restored its snapshot could outvote the correct members. A value that all voters report is agreed too,
regardless of its origin, since no voter is outvoted. While reports differ and none is agreed, the leader rejects
proposals and reads but keeps replicating, so that a lagging member can catch up and break the tie.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, Protocol, TypeVar

from raft_actors.core.configuration import majority
from raft_actors.core.effects import RoleChanged
from raft_actors.core.state import State
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Role
from raft_actors.protocol.application_messages import Checkpoint, ClusterId, Provenance
from raft_actors.protocol.codec import Codec

T = TypeVar("T")

KEPT_MAX: Final = 64
"""Most checkpoints kept without agreement, and most indexes compared at a time; the oldest are dropped."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HashReport:
    """Member to leader: my state hashes that are not agreed yet. Leader to member: what is agreed."""

    cluster_id: ClusterId
    directory_id: DirectoryId
    """Directory of the member that reports."""
    computed_by: DirectoryId
    """The member that computed the state: the reporter, or the member whose snapshot the reporter restored."""
    agreed: bool
    checkpoints: tuple[Checkpoint, ...]


HASH_REPORT: Final[Codec[HashReport]] = Codec(HashReport, version=1)


class OwnHashes:
    """This member's checkpoints that are not agreed yet."""

    def __init__(self) -> None:
        self._computed: dict[LogIndex, bytes] = {}
        self._agreed: dict[LogIndex, bytes] = {}
        self.confirmed: Checkpoint | None = None
        """Our newest checkpoint that was agreed."""

    def open(self) -> tuple[Checkpoint, ...]:
        """Returns the checkpoints to keep reporting until they are agreed, oldest first."""
        return tuple(
            Checkpoint(index=index, state_hash=state_hash) for index, state_hash in sorted(self._computed.items())
        )

    def reset(self) -> None:
        """Forget the computed checkpoints, because the state was replaced. Agreed checkpoints remain."""
        self._computed.clear()

    def computed(self, checkpoint: Checkpoint) -> Checkpoint | None:
        """Record our own checkpoint. Returns the agreed checkpoint if it differs: this member must then fail."""
        agreed = self._agreed.get(checkpoint.index)
        if agreed is None:
            self._computed[checkpoint.index] = checkpoint.state_hash
            _forget_oldest(self._computed)
        elif agreed != checkpoint.state_hash:
            return Checkpoint(index=checkpoint.index, state_hash=agreed)
        elif self.confirmed is None or self.confirmed.index < checkpoint.index:
            self.confirmed = checkpoint  # this member lagged, and heard of the agreement first
        return None

    def agreed(self, checkpoint: Checkpoint) -> bool:
        """Record an agreed checkpoint. Returns False if ours differs: this member must then fail."""
        self._agreed[checkpoint.index] = checkpoint.state_hash
        _forget_oldest(self._agreed)
        own = self._computed.pop(checkpoint.index, None)
        if own == checkpoint.state_hash:
            self.confirmed = checkpoint
        for index in [index for index in self._computed if index < checkpoint.index]:
            del self._computed[index]  # in a hash chain, a match implies that all earlier points match
        return own is None or own == checkpoint.state_hash

    def reopen(self) -> None:
        """Report the last agreed checkpoint again: a new leader that does not know it could stay in doubt for ever."""
        if self.confirmed is not None:
            self._computed.setdefault(self.confirmed.index, self.confirmed.state_hash)


@dataclass(slots=True)
class HashComparison:
    """What a leader knows of all members' state hashes. Starts empty with each leadership: members report again."""

    agreed: Checkpoint | None = None
    """The newest agreed checkpoint."""
    _reports: dict[LogIndex, dict[DirectoryId, tuple[bytes, DirectoryId]]] = field(default_factory=dict)
    """The state hash and the directory that computed it, by index and reporter."""

    def report(
        self,
        directory: DirectoryId,
        checkpoint: Checkpoint,
        voters: Collection[DirectoryId],
        *,
        computed_by: DirectoryId,
    ) -> bool:
        """Record one member's state hash. Returns True if this report makes it agreed (once per index)."""
        known = self.agreed is not None and checkpoint.index <= self.agreed.index
        if known or directory not in voters:
            return False
        at_index = self._reports.setdefault(checkpoint.index, {})
        at_index[directory] = checkpoint.state_hash, computed_by
        reported = [at_index[voter] for voter in voters if voter in at_index]
        computations = {by for state_hash, by in reported if state_hash == checkpoint.state_hash}
        all_equal = len(reported) == len(voters) and all(
            state_hash == checkpoint.state_hash for state_hash, _ in reported
        )
        if len(computations) >= majority(len(voters)) or all_equal:
            self.agreed = checkpoint
            for index in [index for index in self._reports if index <= checkpoint.index]:
                del self._reports[index]
            return True
        _forget_oldest(self._reports)
        return False

    @property
    def in_doubt(self) -> bool:
        """Reports differ at some index and none of them is agreed."""
        return any(len({state_hash for state_hash, _ in at_index.values()}) > 1 for at_index in self._reports.values())


def _forget_oldest(by_index: dict[LogIndex, T]) -> None:
    while len(by_index) > KEPT_MAX:
        del by_index[min(by_index)]


class HashPorts(Protocol):
    """The actions that the comparison requests from the peer."""

    def report_hashes(self, to: MemberId, report: HashReport) -> None:
        """Send a report to a peer. It may be lost, because unconfirmed hashes are reported again."""

    def failed(self, why: str) -> None:
        """This member must stop."""


class HashWatch:
    """Reports and compares state hashes, and stops this member if its state hash differs. Never writes to the state."""

    def __init__(self, state: State, ports: HashPorts) -> None:
        self._state = state
        self._ports = ports
        self._own = OwnHashes()
        self._comparison = HashComparison()
        self._computed_by = state.directory_id
        """The member that computed our application's state, as far as it is not agreed."""
        self._copied_to = LogIndex(0)
        """The applied index of a state that was restored from a snapshot. Agreement up to this index does not confirm
        that state: it may have diverged between the agreed checkpoint and the snapshot.
        """

    @property
    def in_doubt(self) -> bool:
        """Whether this leader sees differing state hashes without a majority. It serves no caller until one agrees."""
        return self._state.role is Role.LEADER and self._comparison.in_doubt

    def leader_changed(self, news: RoleChanged) -> None:
        """Restart the comparison for a new leader, which does not know what was agreed."""
        if news.leader is not None:
            self._own.reopen()
        if news.role is Role.LEADER:
            self._comparison = HashComparison()

    def attached(self, applied_index: LogIndex, provenance: Provenance | None) -> None:
        """Record an attaching application's index and provenance; None means that it applied every entry itself.

        `computed` follows with this state's own checkpoints, so a previous state's are never reported as its work.
        """
        self._own.reset()
        self._computed_by = self._state.directory_id if provenance is None else provenance.computed_by
        self._copied_to = LogIndex(0) if provenance is None else applied_index

    def provenance(self) -> Provenance:
        """Returns the provenance to write into a snapshot of our application's state."""
        return Provenance(computed_by=self._computed_by, agreed=self._own.confirmed)

    def computed(self, checkpoints: Iterable[Checkpoint]) -> None:
        """Record checkpoints that our application has passed; it repeats them when it attaches."""
        news = False
        for checkpoint in checkpoints:
            news = True
            if self._own.computed(checkpoint) is not None:
                self._differs(checkpoint)
                return
            self._vouch_if_confirmed(checkpoint)
        if news:
            self.report()

    def report(self) -> None:
        """Send the leader the checkpoints not yet agreed. Also called periodically, because reports may be lost."""
        checkpoints = self._own.open()
        leader = self._state.leader_hint
        if not checkpoints or leader is None:
            return
        report = self._report_of(checkpoints, agreed=False)
        if leader == self._state.member_id:
            self.reported(report)
        else:
            self._ports.report_hashes(leader, report)

    def reported(self, report: HashReport) -> None:
        """A member of our cluster reports its state hashes, or the leader says what is agreed."""
        if report.agreed:
            for checkpoint in report.checkpoints:
                self._agreed(checkpoint)
        elif self._state.role is Role.LEADER:
            for checkpoint in report.checkpoints:
                self._compare(report, checkpoint)

    def _compare(self, report: HashReport, checkpoint: Checkpoint) -> None:
        voters = {voter.directory_id for voter in self._state.configurations.in_force.voters()}
        news = self._comparison.report(report.directory_id, checkpoint, voters, computed_by=report.computed_by)
        agreed = self._comparison.agreed
        if agreed is None or agreed.index != checkpoint.index:
            return
        answer = self._report_of((agreed,), agreed=True)
        for member in self._state.configurations.others(self._state.member_id):
            if news or member.directory_id == report.directory_id:  # a member that still reports missed the result
                self._ports.report_hashes(member.member_id, answer)
        self._agreed(agreed)

    def _agreed(self, checkpoint: Checkpoint) -> None:
        if self._own.agreed(checkpoint):
            self._vouch_if_confirmed(checkpoint)
        else:
            self._differs(checkpoint)

    def _vouch_if_confirmed(self, checkpoint: Checkpoint) -> None:
        if self._own.confirmed == checkpoint and checkpoint.index > self._copied_to:
            # The state is confirmed correct, so from here on it counts as this member's own computation.
            self._computed_by = self._state.directory_id

    def _report_of(self, checkpoints: tuple[Checkpoint, ...], *, agreed: bool) -> HashReport:
        return HashReport(
            cluster_id=ClusterId(self._state.cluster_id),
            directory_id=self._state.directory_id,
            computed_by=self._computed_by,
            agreed=agreed,
            checkpoints=checkpoints,
        )

    def _differs(self, checkpoint: Checkpoint) -> None:
        self._ports.failed(
            f"this member's state differs from the majority's at index {checkpoint.index}: its state machine is not "
            "deterministic, or its memory or code differs from the others'; replace the member"
        )
