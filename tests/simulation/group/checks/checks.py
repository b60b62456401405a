"""`Checks`: receives the events of a simulation, and passes them to the safety checks of this folder.

The simulation reports each start and stop of a process, each call, and each event. It reports a durable write *before*
the engine learns of it. Only what an event has changed is checked. A broken rule raises `Violation`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raft_actors.analysis.checker.search import Verdict
from raft_actors.client.operation import Result
from raft_actors.core.effects import Record
from raft_actors.core.entries import Configuration, SnapshotMeta
from raft_actors.core.messages import Envelope
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, RequestId, Role, RpcId
from raft_actors.errors import OperationError
from raft_actors.storage.log_state import LogState
from tests.simulation.group.checks import bounds
from tests.simulation.group.checks.calls import Calls
from tests.simulation.group.checks.clients import Clients
from tests.simulation.group.checks.commits import Commits
from tests.simulation.group.checks.disks import Disks, Image
from tests.simulation.group.checks.leases import Leases
from tests.simulation.group.checks.machines import Machines
from tests.simulation.group.checks.peers import Peers
from tests.simulation.group.checks.primitives import Primitives
from tests.simulation.group.checks.queues import Queues
from tests.simulation.group.checks.read_leases import ReadLeases
from tests.simulation.group.checks.snapshots import Snapshots
from tests.simulation.group.checks.tree import Node, Tree
from tests.simulation.group.checks.violation import SimMember, Violation, name_of

CHECK_EVERY = 32
"""The expensive checks of a member run once in this many of its events."""


class Checks:
    """All checks of one simulation."""

    def __init__(self) -> None:
        self._tree = Tree()
        self._disks = Disks(self._tree)
        self._commits = Commits(self._tree, self._disks)
        self._peers = Peers(self._tree, self._disks, self._commits)
        self._calls = Calls(self._tree, self._disks)
        self._machines = Machines(self._commits)
        self._snapshots = Snapshots(self._tree, self._commits, self._machines)
        self.clients = Clients(self._commits, self._machines)
        """Receives the clients' operations and results."""
        self.leases = Leases()
        """Receives the grants and expiries of leases."""
        self.read_leases = ReadLeases()
        """Learns of each grant."""
        self.queues = Queues()
        """Receives the actions of queue consumers."""
        self.primitives = Primitives()
        """The model of locks, barriers, queues and limiters. It follows the applied entries."""

    # -- processes ----------------------------------------------------------------------------------------------------

    def recovered(self, directory_id: DirectoryId, image: Image, snapshot: SnapshotMeta | None = None) -> None:
        """Reports the contents and the newest snapshot of an opened storage. Call this before `started`."""
        if snapshot is not None:
            self._snapshots.check_meta(snapshot, f"directory {name_of(directory_id)}")
        self._truncated(directory_id, self._disks.recovered(directory_id, image, snapshot))

    def started(self, member: SimMember) -> None:
        """A peer began."""
        engine = member.engine
        assert engine is not None, f"member {member.member_id} is down"
        self._calls.started(member.member_id, engine.state.member_id)
        self._peers.started(member.member_id, engine)

    def stopped(self, member: SimMember, writing: Sequence[Record] | None = None) -> None:
        """Reports that a peer has stopped. `writing` is its unfinished write group, which may or may not be durable."""
        peer = self._peers.running.pop(member.member_id, None)
        if peer is not None:
            self._disks.ended(peer.directory_id, writing)

    def wiped(self, member: SimMember) -> None:
        """Reports that the member's directory was erased."""
        if member.directory_id is not None:
            self._disks.wiped(member.directory_id)

    # -- disks --------------------------------------------------------------------------------------------------------

    def wrote(self, directory_id: DirectoryId, records: Sequence[Record]) -> None:
        """Reports a durable write group. Call this before notifying the engine."""
        self._truncated(directory_id, self._disks.wrote(directory_id, records))

    def named(self, directory_id: DirectoryId, meta: SnapshotMeta, fragments: Iterable[bytes]) -> None:
        """Reports a snapshot file that was renamed into place. Call this before notifying the engine."""
        whose = f"directory {name_of(directory_id)}"
        node = self._snapshots.check_meta(meta, whose)
        self._snapshots.check_state(meta, fragments, whose)
        self._snapshots.check_term(node, self._disks.of(directory_id).term, whose)
        self._truncated(directory_id, self._disks.named(directory_id, node))

    def maybe_named(self, directory_id: DirectoryId, meta: SnapshotMeta) -> None:
        """Reports a snapshot whose rename was interrupted by a crash or a disk error."""
        self._disks.maybe_named(directory_id, self._snapshots.check_meta(meta, f"directory {name_of(directory_id)}"))

    def snapshot_damaged(self, directory_id: DirectoryId) -> None:
        """Reports that the newest snapshot was corrupted, so the next start may use an older one."""
        self._disks.snapshot_damaged(directory_id)

    def compacted(self, directory_id: DirectoryId, to: LogIndex) -> None:
        """Reports a compaction. Call this before notifying the engine."""
        self._disks.compacted(directory_id, to)

    def put_on_disk(self, directory_id: DirectoryId, image: Image) -> None:
        """Reports that a test has replaced the disk contents of a member that is down."""
        self._disks.put(directory_id, image)

    def image_of(self, directory_id: DirectoryId) -> LogState:
        """Returns the directory's contents, according to the reports."""
        return self._disks.image_of(directory_id)

    def _truncated(self, directory_id: DirectoryId, from_index: int) -> None:
        if from_index <= len(self._commits):
            self._commits.truncated(from_index, f"directory {name_of(directory_id)}")

    # -- peers --------------------------------------------------------------------------------------------------------

    def after_event(self, member: SimMember) -> None:
        """Runs the checks after an event at this member."""
        if member.engine is not None:
            self.after_peer_event(member.member_id)
        if member.applier is not None:
            self.read_leases.applied(member.applier.applied_index)
            self.primitives.require_agreement()
            self._machines.after_event(member.member_id, member.applier)

    def after_peer_event(self, member_id: MemberId) -> None:
        """Runs the checks after an event that affected only the member's peer."""
        peer = self._peers.running[member_id]
        self._peers.after_event(peer)
        self._calls.after_event(peer)
        peer.event_count += 1
        if peer.event_count % CHECK_EVERY == 0:
            self._peers.check_thoroughly(peer)
            self._calls.check_thoroughly(peer)
            bounds.check_peer(peer.engine, peer.name, self._calls.waiting(peer.member_id))

    def called(self, member: SimMember, rpc_id: RpcId, envelope: Envelope) -> None:
        """Reports an outgoing call."""
        self._calls.called(self._peers.running[member.member_id], rpc_id, envelope)

    def call_ended(self, member: SimMember, rpc_id: RpcId) -> None:
        """Reports the end of an outgoing call. Call this once, before notifying the engine."""
        self._calls.call_ended(member.member_id, rpc_id)

    def received(self, member: SimMember, request_id: RequestId, envelope: Envelope) -> None:
        """Reports an incoming request. Call this before notifying the engine."""
        self._calls.received(member.member_id, request_id, envelope)

    def answered(self, member: SimMember, request_id: RequestId, envelope: Envelope | None) -> None:
        """Reports a reply. None means that the call fails without an answer."""
        self._calls.answered(self._peers.running[member.member_id], request_id, envelope)

    def read_confirmed(self, member: SimMember, index: int, committed: int) -> None:
        """Reports a read index. `committed` is what `committed_count` was when the read arrived (dissertation §6.4)."""
        if index < committed:
            raise Violation("no stale read", f"member {member.member_id} reads at {index}; {committed} was committed")

    def read_reached(self, member: SimMember, reached: set[DirectoryId]) -> None:
        """Reports who has heard from a leader between a read's arrival and its answer. That must be a majority.

        This finds a wrong confirmation in any world, whereas a stale index shows only beside a second leader.
        """
        voters = self._peers.running[member.member_id].engine.state.configurations.in_force.voters()
        count = sum(voter.directory_id in reached for voter in voters)
        if 2 * count <= len(voters):
            raise Violation(
                "a majority confirms a read",
                f"member {member.member_id} answers a read, and has reached {count} of {len(voters)} voters since",
            )

    @property
    def newest_configuration(self) -> Configuration:
        """The newest configuration that any member considers committed."""
        return self._commits.configuration

    def possible_configurations(self) -> list[Configuration]:
        """Returns the newest committed configuration, and each later one that could still be committed."""
        return self._commits.possible_configurations()

    def was_listed(self, directory_id: DirectoryId) -> bool:
        """Whether any configuration, committed or not, ever named this directory."""
        return self._commits.was_listed(directory_id)

    def promoted(self, directory_id: DirectoryId, term: int, index: int) -> None:
        """A leader of this term makes a voter of a directory: it has to hold what is committed, up to this index."""
        self._disks.require_promotable(directory_id, term, index)

    @property
    def committed_count(self) -> int:
        """How many entries any member has taken for committed."""
        return len(self._commits)

    # -- machines -----------------------------------------------------------------------------------------

    @property
    def known_to_differ(self) -> set[MemberId]:
        """Members whose machine a test has made wrong on purpose."""
        return self._machines.known_to_differ

    def restored(self, member: SimMember) -> None:
        """Reports that the member's application has restored a snapshot."""
        assert member.applier is not None, f"member {member.member_id} has no application"
        self._machines.restored(member.member_id, member.applier)

    def done(self, index: int, term: int, directory_id: DirectoryId, member: str) -> None:
        """Reports that this directory's application has acknowledged a batch of this entry."""
        self._commits.answered(index, term, directory_id, member)

    def unique(self, command: bytes) -> None:
        """A client sends a command whose bytes no other command has."""
        self._machines.unique(command)

    def answered_unique(self, command: bytes, answer: Result) -> None:
        """Compares the outcome of such a command with what the machines ran."""
        if not isinstance(answer, OperationError):
            self._machines.done(command, answer)
        elif answer.outcome == "not_done":
            self._machines.not_done(command)

    def ran(self, member_id: MemberId, machine: object, index: int, command: bytes, result: bytes) -> None:
        """A machine ran one command of the entry at `index`."""
        self._machines.ran(member_id, machine, index, command, result)

    # -- the end ------------------------------------------------------------------------------------------------------

    def at_rest(self, members: Sequence[SimMember]) -> None:
        """The final check, after all faults have healed: one leader, equal logs and equal state machines."""
        running = []
        for member in members:
            peer = self._peers.running.get(member.member_id)
            if peer is None:
                raise Violation("rest", f"member {member.member_id} is down")
            self._peers.check_thoroughly(peer)
            self._peers.whole_log(peer)
            running.append(peer)
        newest = max(peer.term for peer in running)
        leading = [peer.name for peer in running if peer.role is Role.LEADER and peer.term == newest]
        if len(leading) != 1:
            raise Violation("one leader", f"at rest {leading or 'nobody'} leads term {newest}")
        ends: dict[str, Node] = {peer.name: peer.log[-1] for peer in running}
        if len({id(end) for end in ends.values()}) != 1:
            raise Violation("equal logs", ", ".join(f"{name} ends at {end}" for name, end in ends.items()))
        for peer in running:
            if peer.commit_index != len(self._commits):
                raise Violation(
                    "all is committed", f"{peer.name} committed {peer.commit_index} of {len(self._commits)}"
                )
        self._machines.equal(members)

    @property
    def newest_led(self) -> int:
        """The highest term that had a leader."""
        return self._commits.newest_led

    def undisturbed(self, term: int) -> None:
        """Checks that no election followed `term` in a healthy group, despite removed members (dissertation §4.2.3)."""
        if self._commits.newest_led != term:
            raise Violation("a calm group keeps its leader", f"term {self._commits.newest_led} came after {term}")

    def verdict(self) -> list[Verdict]:
        """Checks the clients' history for linearizability."""
        return self.clients.verdict()
