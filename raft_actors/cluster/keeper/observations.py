"""What the keeper's state machine learns about the world. Each observation is the result of one action.

The keeper's loop (supervisor.py) executes an action (actions.py), and passes the result to `machine.step` as one of
these values. For example, listing the members' actors results in `ActorsListed`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias

from raft_actors.cluster.descriptions import ALIVE, Descriptions
from raft_actors.cluster.keeper.records import RecoveryRecord, SettingsRecord
from raft_actors.cluster.nodes import ActorState, NodeReport, RayNode
from raft_actors.cluster.options import GroupOptions
from raft_actors.core.types import DirectoryId, EntryId, MemberId
from raft_actors.storage.inspection import Holds


@dataclass(frozen=True, slots=True)
class ActionsDone:
    """The actions have completed and have no result. Between two checks, this observation begins the next check."""


DONE: Final = ActionsDone()


@dataclass(frozen=True, slots=True)
class Failed:
    """An action has raised `error`. The actions after it were not executed."""

    error: Exception


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorsListed:
    """The live nodes, and the members' actors as Ray's head lists them."""

    nodes: Sequence[RayNode] = ()
    own_node_id: str | None = None
    """The id of the keeper's own node."""
    members: frozenset[MemberId] = frozenset()
    """Members that have at least one actor."""
    peers: frozenset[MemberId] = frozenset()
    """Members that have a usable peer."""
    complete: frozenset[MemberId] = frozenset()
    """Members that have a usable peer and a usable server."""
    misplaced: Mapping[MemberId, Sequence[ActorState]] = field(default_factory=dict)
    """Unusable actors that still hold a member's actor names, for example because their node is gone."""
    recovery: RecoveryRecord | None = None
    """The latest recovery. It is read after the actors, so if it has old members, all these actors are old."""
    cluster: str | None = None
    """The id that `RecordCluster` has stored last."""
    settings: SettingsRecord | None = None
    """What `RecordSettings` has stored last."""
    is_start_recorded: bool = False
    """Whether any process of this keeper has executed `RecordStart`."""
    is_restorable: bool = False
    """Whether this keeper knows that the members no longer wait for their generation's first snapshot."""
    is_recovery_requested: bool = False
    """Whether a start is waiting for a group that has lost its majority."""

    @property
    def displaced(self) -> set[MemberId]:
        """Members whose actors ran on a node that is gone, and are waiting for that node to return."""
        return {
            member_id
            for member_id, states in self.misplaced.items()
            if any(state.state != ALIVE and state.node_id is not None for state in states)
        }

    def after_creating(self, member_id: MemberId, pin: Mapping[str, Any]) -> ActorsListed:
        """Returns the list as it is after `CreateMember`."""
        if any(state.pin.items() <= pin.items() for state in self.misplaced.get(member_id, ())):
            return self
        return replace(
            self.after_ending(member_id),
            members=self.members | {member_id},
            peers=self.peers | {member_id},
            complete=self.complete | {member_id},
        )

    def after_ending(self, member_id: MemberId) -> ActorsListed:
        """Returns the list as it is after `EndMember`."""
        return replace(
            self,
            members=self.members - {member_id},
            peers=self.peers - {member_id},
            complete=self.complete - {member_id},
            misplaced={each: states for each, states in self.misplaced.items() if each != member_id},
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Described:
    """The peers' own descriptions, and what Ray knows about the members' processes."""

    descriptions: Descriptions = field(default_factory=dict)
    states: Mapping[MemberId, ActorState | None] = field(default_factory=dict)
    """Ray's state of each peer that is silent or empty. It is read after the descriptions, so it includes the process
    that has answered."""
    peer_crashes: Mapping[MemberId, str] = field(default_factory=dict)
    """By member: why its peer cannot be created, or that its process keeps exiting."""
    server_crashes: Mapping[MemberId, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Surveyed:
    """The group's directories on each live node."""

    reports: Sequence[NodeReport]


@dataclass(frozen=True, slots=True)
class RestartKnown:
    """Whether Ray has restarted this keeper."""

    was_restarted: bool


@dataclass(frozen=True, slots=True)
class SettingsRead:
    """The settings in each directory that has a genesis and could be read."""

    settings: Sequence[bytes]


@dataclass(frozen=True, slots=True)
class ContentsRead:
    """For each directory: its content, or why it could not be read."""

    contents: Sequence[Holds | str]


@dataclass(frozen=True, slots=True)
class LastEntriesRead:
    """For each directory: its last log entry, or None if it could not be read."""

    lasts: Sequence[EntryId | None]


@dataclass(frozen=True, slots=True)
class NodesChecked:
    """By address: why a node cannot run a new member."""

    unfit: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class AcknowledgedKnown:
    """For each directory: the highest committed index that a leader knew it to hold."""

    indexes: Mapping[DirectoryId, int]


@dataclass(frozen=True, slots=True)
class GenesisAnswered:
    """Why the member has rejected the genesis; None if it has adopted the genesis or has not answered."""

    rejection: str | None


@dataclass(frozen=True, slots=True)
class Reconciled:
    """The voters that should leave their draining nodes now, because no successor will be ready in time."""

    leaving: frozenset[MemberId]


@dataclass(frozen=True, slots=True)
class ArchiveReviewed:
    """What the start would be if the keeper acquired ownership of the archive now."""

    reports: Sequence[NodeReport]
    """The survey, without the directories that would be quarantined."""
    restored: GroupOptions | None = None
    """The options of the group, if it would be restored."""


@dataclass(frozen=True, slots=True)
class ArchiveAcquired:
    """The reviewed decision is final, and the keeper owns the archive if the decision needs that."""

    restores: bool
    cluster: str | None = None
    """The id of the cluster whose data is resumed or restored, in hexadecimal."""
    loss: str | None = None
    """If a recovery restores the group: what it continues from, and what may be lost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveApplied:
    """The directories on the nodes agree with the archive."""

    restored: GroupOptions | None
    """The options of the group, if it has been restored."""
    is_pending: bool
    """Whether the start must still wait for the new generation."""
    cluster: str | None = None
    """The id of the cluster that the new generation belongs to, in hexadecimal; None if there is none yet."""


@dataclass(frozen=True, slots=True)
class GenerationRecorded:
    """Whether the archive has recorded the new group. False if this keeper does not own the archive."""

    is_recorded: bool


@dataclass(frozen=True, slots=True)
class GenerationPolled:
    """Whether the start must still wait for the new generation."""

    is_pending: bool


@dataclass(frozen=True, slots=True)
class QuorumKnown:
    """Whether a majority has just confirmed a leader."""

    has_quorum: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class LostMajoritySearched:
    """Whether a recovery can still be abandoned, and whether it should be."""

    awaits_snapshot: bool
    """False once the recovered member says that its generation is restorable, or superseded."""
    has_returned: bool = False
    """Whether live nodes hold a majority of the replaced cluster's directories. False unless `awaits_snapshot`."""


Observation: TypeAlias = (
    ActionsDone
    | Failed
    | ActorsListed
    | Described
    | Surveyed
    | RestartKnown
    | SettingsRead
    | ContentsRead
    | LastEntriesRead
    | NodesChecked
    | AcknowledgedKnown
    | GenesisAnswered
    | Reconciled
    | ArchiveReviewed
    | ArchiveAcquired
    | ArchiveApplied
    | GenerationRecorded
    | GenerationPolled
    | QuorumKnown
    | LostMajoritySearched
)
