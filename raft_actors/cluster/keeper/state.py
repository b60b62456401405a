"""What the keeper knows: `Answers` for the length of one check, and `KeeperState` from one check to the next.

A *check* is one pass of the keeper's loop (check.py). For example, member 2's node has died. The `Answers` of the next
check lack member 2. `KeeperState.configuration` still lists member 2, and `KeeperState.waiting_for` tells `status` why
member 2 is not running.

Nothing here survives a crash: a keeper that Ray has restarted begins with `KeeperState(options=options)`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from raft_actors.cluster import phases
from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.records import RecoveryRecord, SettingsRecord
from raft_actors.cluster.members.descriptions import ALIVE, SILENT, Descriptions
from raft_actors.cluster.nodes import ActorState, FoundDirectory, RayNode
from raft_actors.cluster.settings.options import Began, GroupOptions
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.errors import RaftActorsError
from raft_actors.peer.status import PeerState


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorList:
    """The live nodes, and the members' actors as Ray's head lists them. A member is two actors: a peer and a server."""

    nodes: Sequence[RayNode] = ()
    members: frozenset[MemberId] = frozenset()
    """Members that have at least one actor."""
    peers: frozenset[MemberId] = frozenset()
    """Members that have a usable peer."""
    complete: frozenset[MemberId] = frozenset()
    """Members that have a usable peer and a usable server."""
    misplaced: Mapping[MemberId, Sequence[ActorState]] = field(default_factory=dict)
    """Unusable actors that still hold a member's actor names, for example because their node is gone."""

    @property
    def displaced(self) -> set[MemberId]:
        """Members whose actors ran on a node that is gone, and are waiting for that node to return."""
        return {
            member_id
            for member_id, states in self.misplaced.items()
            if any(state.state != ALIVE and state.node_id is not None for state in states)
        }

    def has_outlived_a_node(self, actor: ActorState | None) -> bool:
        """Whether the actor has run on a node that is gone, so that its present disk may be another one."""
        return actor is not None and not actor.ran_on <= {node.node_id for node in self.nodes}


@dataclass(frozen=True, slots=True, kw_only=True)
class Answers:
    """What the peers have said about themselves in one check. The next check asks again."""

    descriptions: Descriptions = field(default_factory=dict)
    """None for a peer that has not answered. The genesis and configuration of superseded clusters are removed."""
    actor_states: Mapping[MemberId, ActorState | None] = field(default_factory=dict)
    """Ray's state of each peer that is silent or empty. The state is read after the descriptions, so it includes the
    process that has answered."""

    @property
    def empty(self) -> frozenset[MemberId]:
        """The members whose directory has no genesis and no log."""
        return frozenset(member_id for member_id, each in self.descriptions.items() if plan.is_empty(each))

    @property
    def superseded(self) -> list[MemberId]:
        """The members that run on the data of a cluster which a restore or a recovery has replaced."""
        return [member_id for member_id, each in self.descriptions.items() if plan.is_superseded(each)]

    def is_stray(self, member: Member) -> bool:
        """Whether the member's peer runs on another directory than the configuration names."""
        return plan.is_stray(member, self.descriptions.get(member.member_id))

    def does_majority_run(self, configuration: Configuration | None, slow: Iterable[MemberId] = ()) -> bool:
        """Whether a majority of the configuration's voters runs, each on its own directory. A member in `slow` that has
        not answered is taken to run."""
        running = {
            member_id
            for member_id, each in self.descriptions.items()
            if each and each["state"] == PeerState.RUNNING.value and not plan.is_superseded(each)
        }
        running.update(member_id for member_id in slow if self.descriptions.get(member_id) is None)
        voters = configuration.voters() if configuration else ()
        # Ids are reused, so a member may run on a directory that an earlier member with its id has left.
        own = (member for member in voters if not self.is_stray(member))
        return bool(voters) and sum(member.member_id in running for member in own) >= majority(len(voters))


class GenerationState(Enum):
    """How far the start is with its *generation*, the part of the archive that this start writes."""

    SETTLED = auto()
    """The start waits for no generation: none has begun, or the generation is complete."""
    AWAITING_SNAPSHOT = auto()
    """The group was created or resumed, and its first snapshot has yet to reach the archive."""
    RESTORING = auto()
    """The keeper has decided to restore the archive, and the first member's directory is being written."""
    RESTORED = auto()
    """The first member's directory is written. The other members have yet to join, or a snapshot to be uploaded."""

    @property
    def is_pending(self) -> bool:
        """Whether the start must wait for the generation even if a majority of the members runs."""
        return self in (GenerationState.AWAITING_SNAPSHOT, GenerationState.RESTORED)


class ReplacedMajority(Enum):
    """What has become of the lost members whose data a recovery has replaced (recovery.py)."""

    MAY_RETURN = auto()
    """The recovered group has not served yet, so the lost members' directories would still be the better data."""
    RETURNED = auto()
    """Live nodes hold a majority of those directories, and the recovered group has not served yet."""
    OUTDATED = auto()
    """The keeper waits for no such directories."""


class OwnData(NamedTuple):
    """How a deletion recognises the group's directories (caller/deletion.py)."""

    genesis: Genesis | None = None
    """The genesis of one cluster of the group's history."""
    directory_ids: frozenset[DirectoryId] = frozenset()
    """The directories that the group runs on, or was about to open."""
    has_archive: bool = False


class LostMajority(NamedTuple):
    """The voters that are lost with their nodes, and when this keeper first saw that the others are no majority."""

    voters: Sequence[MemberId]
    since_s: float


class SearchResult(NamedTuple):
    """What the last search for the configured members' directories has left open (locating.py)."""

    not_found: frozenset[DirectoryId] = frozenset()
    has_silent_node: bool = False
    """Whether a live node did not answer, and so may hold one of those directories."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The members' condition at the last check. It is only reported; no decision depends on it."""

    running: int = 0
    members: int | None = None
    """The number of all members; None before the first check."""
    is_away: bool = False
    """Whether any member failed to answer."""
    failed: Sequence[MemberId] = ()
    """The failing members that prevent the group from starting."""
    stopped: Sequence[MemberId] = ()
    """The members that report a permanent failure."""
    crashes: Mapping[MemberId, str] = field(default_factory=dict)
    """By member: how its peer or its server has crashed."""
    failure_count: int = 0
    """The total number of exceptions that the members in `failed` have reported."""
    rounds: int = 0
    """How many checks have asked the members so far."""


@dataclass(kw_only=True)
class KeeperState:
    """Only the keeper's loop assigns the fields, and never changes a field's value in place. So another thread needs no
    lock: it reads the shallow copy that the loop has last published (`KeeperContext.publish`)."""

    options: GroupOptions
    """The options of the start, with the dynamic settings that the log holds (cluster/settings/annotations.py)."""

    # -- read again at the beginning of every check
    actors: ActorList = field(default_factory=ActorList)
    """Also follows the members that the check creates and ends."""
    recovery: RecoveryRecord | None = None
    """The latest recovery, which may have been completed long ago."""
    cluster: str | None = None
    """The id of the cluster that this start has resumed or restored from its archive, in hexadecimal."""
    recorded_settings: SettingsRecord | None = None
    """The copy of the log's dynamic settings that is stored on Ray's head."""
    started_as: Genesis | None = None
    """The genesis with which Ray's head says that the group has started under this keeper, perhaps in an earlier
    process."""
    is_restorable: bool = False
    """Whether this keeper knows that the members no longer wait for their generation's first snapshot."""
    is_recovery_requested: bool = False
    """Whether a caller of `start` is waiting for a group that has lost its majority."""

    # -- learned from the members and their directories
    configuration: Configuration | None = None
    """The newest configuration that any member has reported, or that a directory holds."""
    configuration_id: tuple[str, int] = "", 0
    """The cluster of `configuration` in hexadecimal, and the index of its entry."""
    genesis: Genesis | None = None
    """The genesis that the members hold."""
    found: Sequence[FoundDirectory] = ()
    """The directories with data that the last survey has found while no configuration was known."""
    has_seen_majority: bool = False
    """Whether a majority of the voters has been seen running, with no member still to receive the genesis."""
    last_search: SearchResult = field(default_factory=SearchResult)
    lost_majority: LostMajority | None = None
    """None unless the group has lost its majority and could be recovered (lost_majority.py)."""

    # -- what this keeper has done or decided
    generation: GenerationState = GenerationState.SETTLED
    began: Began = "resumed"
    """Where the group's data has come from. `start` returns this value."""
    members_without_data: frozenset[MemberId] = frozenset()
    """The members that this keeper has created empty, until it sends a genesis. They have nothing to lose."""
    leaving: frozenset[MemberId] = frozenset()
    """The voters that should leave their draining nodes now, because no successor will be ready in time."""
    rejection: RaftActorsError | None = None
    """The error with which the keeper has rejected the start."""

    # -- only reported
    health: Health = field(default_factory=Health)
    waiting_for: Mapping[MemberId, str] = field(default_factory=dict)
    """By member: why the member is not running."""
    problem: str | None = None
    """Why the last check could not be completed."""
    advice: str | None = None
    """What a person can do about the voters without data, as of the last check (advice.py)."""
    placement_risks: Sequence[str] = ()
    """Warnings about the failures that a new group would not survive, such as two members on one machine."""
    location_risks: Sequence[str] = ()
    """Warnings about an existing group's data that the next Ray cluster may not find."""
    extension_s: float = 0.0
    """The part of the wait for lost nodes that does not count towards a start's timeout."""

    @property
    def has_archive(self) -> bool:
        """Whether the start involves an archive: the group's own, or one to restore from."""
        return self.options.archive is not None or self.options.restore_from is not None

    @property
    def is_start_recorded(self) -> bool:
        return self.started_as is not None

    @property
    def was_admitted(self) -> bool:
        """Whether the group has run under this start. Its members may have changed since, so their data is not compared
        again. A restart of the keeper proves nothing: it may have crashed before the comparison."""
        return self.has_seen_majority or self.is_start_recorded or self.recovery is not None

    @property
    def has_started(self) -> bool:
        return self.has_seen_majority and not self.generation.is_pending

    @property
    def phase(self) -> str:
        """The keeper's phase (phases.py). It is computed from the other fields, so it cannot contradict them."""
        if self.rejection is not None:
            return phases.STOPPED
        if self.lost_majority is not None:
            return phases.AWAITING_NODES
        if self.recovery and (self.recovery.has_old_members or self.generation.is_pending or not self.actors.members):
            return phases.RECOVERING
        if self.has_started:
            return phases.SUPERVISING
        if not self.has_archive or self.actors.members:
            return phases.STARTING_MEMBERS
        is_restoring = self.generation in (GenerationState.RESTORING, GenerationState.RESTORED)
        return phases.RESTORING if is_restoring else phases.CHECKING_ARCHIVE

    @property
    def configured_members(self) -> Sequence[Member]:
        """The members of the configuration, without its empty slots. Empty while no configuration is known."""
        return () if self.configuration is None else self.configuration.served()

    @property
    def slots(self) -> list[MemberId]:
        """The members that should be running."""
        if self.configuration is None:
            return [MemberId(number) for number in range(self.options.members)]
        return [member.member_id for member in self.configured_members]

    def gone(self, answers: Answers) -> frozenset[MemberId]:
        """Returns the members whose node is dead, and whose directory is on no live node.

        If a node with an empty disk has taken over the dead node's address, the member's peer runs there.
        """

        def has_lost_its_node(member: Member) -> bool:
            is_empty = member.member_id in answers.empty and answers.is_stray(member)
            has_moved = self.actors.has_outlived_a_node(answers.actor_states.get(member.member_id))
            return member.member_id not in self.actors.peers or (is_empty and has_moved)

        missing = (member for member in self.configured_members if member.directory_id in self.last_search.not_found)
        return frozenset(member.member_id for member in missing if has_lost_its_node(member))

    def wait_for(self, member_id: MemberId, why: str | None) -> None:
        """Sets the reason that `status` shows for a member that is not running. None removes the reason."""
        has_specific_reason = self.waiting_for.get(member_id) not in (None, plan.NOT_CREATED)
        if why is None:
            self.waiting_for = {each: reason for each, reason in self.waiting_for.items() if each != member_id}
        elif not (why in (SILENT, plan.NOT_CREATED) and has_specific_reason):  # a vague reason hides no specific one
            self.waiting_for = {**self.waiting_for, member_id: why}
