"""Detects a member whose state has diverged, for example through a non-deterministic state machine, and stops it.

Every server hashes each entry *and its results* into a running state hash. A *hash point* is that hash together with
its log index. Members report their hash points to the leader. Once a majority of the voters has agreed on one, the
leader announces it to all members. For example, with the voters A, B and C at index 1,024:

    A reports x    nothing is known yet
    B reports y    the leader is *in doubt*: the reports differ, and none is agreed
    C reports x    x is agreed; B hears of that, and fails

Only a member that differs from an agreed hash point fails, because an early minority may be right. A leader in doubt
rejects proposals and reads but keeps replicating, so that a lagging member can catch up and break the tie.

A copied state is no independent evidence. If C had restored B's snapshot, C would report y too, and one wrong member
would outvote A. So each report names the member that computed the state, by the id of its data directory, and each such
member counts once. A restored state is attributed to the member that computed it until the state matches a later agreed
hash point. A hash point that all voters report is agreed regardless of its origin, since no voter is outvoted.

Members need no message and no write to choose the same indexes. A server makes a hash point every 1,024 entries
and every 3 s of log time (server/applier.py). A member adds one at the index where its server has stayed for a
second, which in an idle group is the end of the log. Only hashes of the same index are compared, so a hash point that
no other member makes is harmless. Once the end of the log is agreed, an idle group sends no more reports.

`OwnHashes` is every member's side of this, and `HashComparison` is the leader's. The peer's engine drives `HashWatch`,
which connects the two and sends the messages.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, Protocol

from raft_actors.core.configuration import majority
from raft_actors.core.effects import RoleChanged
from raft_actors.core.state import State
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Role
from raft_actors.protocol.application_messages import DIVERGED, Applied, ClusterId, HashPoint, Provenance
from raft_actors.protocol.codec import Codec
from raft_actors.protocol.rejections import InDoubt

KEPT_MAX: Final = 64
"""Most hash points kept without agreement, and most indexes compared at a time; the oldest are dropped."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HashReport:
    """The one message of this protocol: a member's report to the leader, or the leader's announcement to a member."""

    cluster_id: ClusterId
    directory_id: DirectoryId
    """The sender's directory."""
    computed_by: DirectoryId
    """The member that computed the state: the reporter, or the member whose snapshot the reporter restored."""
    agreed: bool
    """False in a report: `hash_points` are the sender's own. True in an announcement: `hash_points` are agreed."""
    hash_points: tuple[HashPoint, ...]


HASH_REPORT: Final[Codec[HashReport]] = Codec(HashReport, version=1)


class OwnHashes:
    """Checks this member's hash points against the agreed ones. At each index, either of the two may arrive first."""

    def __init__(self) -> None:
        self._awaiting_agreement: dict[LogIndex, bytes] = {}
        """The hashes that our server computed, and that we keep reporting to the leader."""
        self._agreed_hashes: dict[LogIndex, bytes] = {}
        """The hashes that the leader announced. Our server may not have reached their indexes yet."""
        self.confirmed: HashPoint | None = None
        """Our newest hash point that matched an agreed hash point."""

    def to_report(self) -> tuple[HashPoint, ...]:
        """Returns the hash points to keep reporting until they are agreed, oldest first."""
        return tuple(
            HashPoint(index=index, state_hash=state_hash)
            for index, state_hash in sorted(self._awaiting_agreement.items())
        )

    def reset(self) -> None:
        """Forget the computed hash points, because the state was replaced. Agreed hash points remain."""
        self._awaiting_agreement.clear()

    def record_computed(self, hash_point: HashPoint) -> HashPoint | None:
        """Record our own hash point. Returns the agreed hash point if it differs: this member must then fail."""
        agreed_hash = self._agreed_hashes.get(hash_point.index)
        if agreed_hash is None:
            self._awaiting_agreement[hash_point.index] = hash_point.state_hash
            _forget_oldest(self._awaiting_agreement)
        elif agreed_hash != hash_point.state_hash:
            return HashPoint(index=hash_point.index, state_hash=agreed_hash)
        elif self.confirmed is None or self.confirmed.index < hash_point.index:
            self.confirmed = hash_point  # this member lagged, and heard of the agreement first
        return None

    def record_agreed(self, hash_point: HashPoint) -> bool:
        """Record an agreed hash point. Returns False if ours differs: this member must then fail."""
        self._agreed_hashes[hash_point.index] = hash_point.state_hash
        _forget_oldest(self._agreed_hashes)
        own = self._awaiting_agreement.pop(hash_point.index, None)
        if own == hash_point.state_hash:
            self.confirmed = hash_point
        for index in [index for index in self._awaiting_agreement if index < hash_point.index]:
            del self._awaiting_agreement[index]  # in a hash chain, a match implies that all earlier points match
        return own is None or own == hash_point.state_hash

    def report_confirmed_again(self) -> None:
        """Report the last agreed hash point again: a new leader that does not know it could stay in doubt for ever."""
        if self.confirmed is not None:
            self._awaiting_agreement.setdefault(self.confirmed.index, self.confirmed.state_hash)


@dataclass(slots=True)
class HashComparison:
    """What a leader knows of all members' state hashes. Starts empty with each leadership: members report again."""

    agreed: HashPoint | None = None
    """The newest agreed hash point."""
    disputed_index: LogIndex | None = None
    """The lowest index at which reports differ and none is agreed. Any thread may read it."""
    _reports: dict[LogIndex, dict[DirectoryId, tuple[bytes, DirectoryId]]] = field(default_factory=dict)
    """The state hash and the directory that computed it, by index and reporter."""

    def add_report(
        self,
        directory: DirectoryId,
        hash_point: HashPoint,
        voters: Collection[DirectoryId],
        *,
        computed_by: DirectoryId,
    ) -> bool:
        """Record one member's state hash. Returns True if this report makes it agreed (once per index)."""
        is_decided = self.agreed is not None and hash_point.index <= self.agreed.index
        if is_decided or directory not in voters:
            return False
        at_index = self._reports.setdefault(hash_point.index, {})
        at_index[directory] = hash_point.state_hash, computed_by
        reports = [at_index[voter] for voter in voters if voter in at_index]
        # Voters whose states were computed by the same member count as one.
        independent_origins = {origin for state_hash, origin in reports if state_hash == hash_point.state_hash}
        is_unanimous = len(reports) == len(voters) and all(
            state_hash == hash_point.state_hash for state_hash, _ in reports
        )
        if len(independent_origins) >= majority(len(voters)) or is_unanimous:
            self.agreed = hash_point
            for index in [index for index in self._reports if index <= hash_point.index]:
                del self._reports[index]
        _forget_oldest(self._reports)
        self.disputed_index = min(filter(self._is_disputed, self._reports), default=None)
        return self.agreed == hash_point

    def _is_disputed(self, index: LogIndex) -> bool:
        return len({state_hash for state_hash, _ in self._reports[index].values()}) > 1

    @property
    def in_doubt(self) -> bool:
        """Reports differ at some index and none of them is agreed."""
        return self.disputed_index is not None


def _forget_oldest[T](by_index: dict[LogIndex, T]) -> None:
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
        """The member to which our server's state is attributed: this member, unless the state was restored from a
        snapshot and has matched no agreed hash point since."""
        self._restored_index = LogIndex(0)
        """The applied index with which a restored state attached; 0 for a state that was not restored. Agreement up to
        this index does not confirm that state: it may have diverged between the agreed hash point and the snapshot."""
        self._polled: HashPoint | None = None
        """Our server's state hash at the previous `poll`."""
        self._at_rest: HashPoint | None = None
        """The last state hash that became a hash point because two polls in a row found it."""

    @property
    def in_doubt(self) -> bool:
        """Whether this leader sees differing state hashes without a majority. It serves no caller until one agrees."""
        return self._state.role is Role.LEADER and self._comparison.in_doubt

    def leader_changed(self, news: RoleChanged) -> None:
        """Restart the comparison for a new leader, which does not know what was agreed."""
        if news.leader is not None:
            self._own.report_confirmed_again()
        if news.role is Role.LEADER:
            self._comparison = HashComparison()

    def divergence(self) -> str | None:
        """Returns why this leader is in doubt, for `status`; None if it is not. Any thread may call this."""
        index = self._comparison.disputed_index
        if index is None or self._state.role is not Role.LEADER:
            return None
        return f"{InDoubt.why} (found at log index {index}), so no request is served: {InDoubt.advice}"

    def attached(self, applied_index: LogIndex, provenance: Provenance | None) -> None:
        """Begin anew with a server that has attached. `provenance` says who computed its state; None means that
        the server applied every entry itself.

        The previous server's hash points are dropped, so that they are never reported as this one's work. The
        engine calls `computed` next, with the new server's hash points.
        """
        self._own.reset()
        self._polled = self._at_rest = None
        self._computed_by = self._state.directory_id if provenance is None else provenance.computed_by
        self._restored_index = LogIndex(0) if provenance is None else applied_index

    def provenance(self) -> Provenance:
        """Returns the provenance to write into a snapshot of our server's state."""
        return Provenance(computed_by=self._computed_by, agreed=self._own.confirmed)

    def computed(self, hash_points: Iterable[HashPoint]) -> None:
        """Record hash points that our server has passed; it repeats them when it attaches."""
        has_any = False
        for hash_point in hash_points:
            has_any = True
            if self._own.record_computed(hash_point) is not None:
                self._fail_as_diverged(hash_point)
                return
            self._count_as_own_if_confirmed(hash_point)
        if has_any:
            self.send_report()

    def poll(self, answer: Applied | None) -> None:
        """Make a hash point if our server has come to rest, and repeat the report, which may have been lost. Call
        this once a second, with the server's latest answer."""
        previous = self._polled
        current = None if answer is None else HashPoint(index=answer.applied_index, state_hash=answer.state_hash)
        self._polled = current
        if current is not None and current == previous and current != self._at_rest:
            self._at_rest = current
            self.computed([current])
        else:
            self.send_report()

    def send_report(self) -> None:
        """Send the leader the hash points not yet agreed."""
        hash_points = self._own.to_report()
        leader = self._state.leader_hint
        if not hash_points or leader is None:
            return
        report = self._message_with(hash_points, agreed=False)
        if leader == self._state.member_id:
            self.receive(report)
        else:
            self._ports.report_hashes(leader, report)

    def receive(self, report: HashReport) -> None:
        """Handle the leader's announcement of an agreed hash point or, as the leader, a member's report."""
        if report.agreed:
            for hash_point in report.hash_points:
                self._learn_agreement(hash_point)
        elif self._state.role is Role.LEADER:
            for hash_point in report.hash_points:
                self._compare(report, hash_point)

    def _compare(self, report: HashReport, hash_point: HashPoint) -> None:
        """The leader counts one reported hash point. If its index has the newest agreement, announces that."""
        voters = {voter.directory_id for voter in self._state.configurations.in_force.voters()}
        is_newly_agreed = self._comparison.add_report(
            report.directory_id, hash_point, voters, computed_by=report.computed_by
        )
        agreed = self._comparison.agreed
        if agreed is None or agreed.index != hash_point.index:
            return
        announcement = self._message_with((agreed,), agreed=True)
        for member in self._state.configurations.others(self._state.member_id):
            # A member that reports a hash point after its agreement has missed the announcement.
            if is_newly_agreed or member.directory_id == report.directory_id:
                self._ports.report_hashes(member.member_id, announcement)
        self._learn_agreement(agreed)

    def _learn_agreement(self, hash_point: HashPoint) -> None:
        if self._own.record_agreed(hash_point):
            self._count_as_own_if_confirmed(hash_point)
        else:
            self._fail_as_diverged(hash_point)

    def _count_as_own_if_confirmed(self, hash_point: HashPoint) -> None:
        if self._own.confirmed == hash_point and hash_point.index > self._restored_index:
            # The state is confirmed correct, so from here on it counts as this member's own computation.
            self._computed_by = self._state.directory_id

    def _message_with(self, hash_points: tuple[HashPoint, ...], *, agreed: bool) -> HashReport:
        return HashReport(
            cluster_id=ClusterId(self._state.cluster_id),
            directory_id=self._state.directory_id,
            computed_by=self._computed_by,
            agreed=agreed,
            hash_points=hash_points,
        )

    def _fail_as_diverged(self, hash_point: HashPoint) -> None:
        self._ports.failed(
            f"{DIVERGED} at index {hash_point.index}, and may be the only right one: check that the state machine's "
            "snapshot and restore keep its whole state; otherwise it is not deterministic, or this member's memory or "
            "code differs from the others'; once the class is right, replace the member"
        )
