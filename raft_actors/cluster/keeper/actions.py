"""The *actions* that the keeper can take, such as creating a member's actors or searching the nodes for data.

The state machine (machine.py) does no I/O. It returns these values, and the keeper's loop (supervisor.py) executes
them.

Each docstring names the observation that the action results in (observations.py). All other actions result in
`ActionsDone`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from raft_actors.cluster.descriptions import Descriptions
from raft_actors.cluster.keeper.records import RecoveryRecord, SettingsRecord
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.cluster.options import GroupOptions
from raft_actors.cluster.placement import Held
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.types import DirectoryId, MemberId

# -- questions, which change nothing ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ListActors:
    """Ask Ray's head for the live nodes and the members' actors: `ActorsListed`."""


@dataclass(frozen=True, slots=True)
class Describe:
    """Ask each peer for its description: `Described`."""


@dataclass(frozen=True, slots=True)
class SurveyNodes:
    """Search all live nodes for the group's directories: `Surveyed`."""

    known: Sequence[NodeReport] = ()
    """Earlier reports to use instead of probing their nodes again (searching.py)."""


@dataclass(frozen=True, slots=True)
class AskIfRestarted:
    """Ask Ray whether it has restarted this keeper: `RestartKnown`."""


@dataclass(frozen=True, slots=True)
class ReadSettings:
    """Read the genesis in these directories: `SettingsRead`."""

    held: Sequence[Held]


@dataclass(frozen=True, slots=True)
class ReadContents:
    """Read the logs in these directories: `ContentsRead`."""

    held: Sequence[Held]


@dataclass(frozen=True, slots=True)
class ReadLastEntries:
    """Find where the logs in these directories end: `LastEntriesRead`."""

    held: Sequence[Held]


@dataclass(frozen=True, slots=True)
class CheckNodes:
    """Check whether new members can run on these nodes: `NodesChecked`."""

    nodes: Sequence[RayNode]


@dataclass(frozen=True, slots=True)
class AskLeader:
    """Ask the leader which entries each directory has acknowledged: `AcknowledgedKnown`."""

    descriptions: Descriptions


# -- members ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CreateMember:
    """Create the member's missing actors on the node that `pin` selects."""

    member_id: MemberId
    pin: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ExpectNewcomer:
    """Tell the reconciler that the member for an empty slot is being created on this node."""

    member_id: MemberId
    node: RayNode


@dataclass(frozen=True, slots=True)
class EndMember:
    """Kill the member's actors. Its directory stays."""

    member_id: MemberId


@dataclass(frozen=True, slots=True)
class AwaitNoMembers:
    """Wait, for a limited time, until Ray lists no actor of any member."""


@dataclass(frozen=True, slots=True)
class SendGenesis:
    """Send the genesis record to an empty member: `GenesisAnswered`."""

    member_id: MemberId
    record: bytes


@dataclass(frozen=True, slots=True)
class Evacuate:
    """Make these members leave their draining nodes. A leader transfers leadership to one of the `successors`."""

    going: Sequence[MemberId]
    successors: Sequence[DirectoryId]


@dataclass(frozen=True, slots=True)
class Reconcile:
    """Add and remove members as the log and the nodes require (reconciler.py): `Reconciled`."""

    options: GroupOptions
    descriptions: Descriptions
    gone: frozenset[MemberId]
    """The members whose node is dead, and whose directory is on no live node."""
    spread_before_recovery: int
    """The number of machines that the members were on, or 0 if the group has not been recovered."""


# -- the archive (archive_start.py) -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReviewArchive:
    """Compare the surveyed directories with the archive, and change neither: `ArchiveReviewed`."""

    reports: Sequence[NodeReport]
    replaced_cluster: str | None = None
    """The cluster that an incomplete recovery has begun to replace."""


@dataclass(frozen=True, slots=True)
class AcquireArchive:
    """Acquire ownership of the archive, and check that the review is still valid: `ArchiveAcquired`."""


@dataclass(frozen=True, slots=True)
class ApplyArchive:
    """Quarantine outdated directories, and restore the archive if that was decided: `ArchiveApplied`."""


@dataclass(frozen=True, slots=True)
class ReleaseArchive:
    """Discard the review, and release ownership if no generation has begun."""


@dataclass(frozen=True, slots=True)
class RecordGeneration:
    """Record a new, empty group in the archive: `GenerationRecorded`."""

    cluster_id: bytes


@dataclass(frozen=True, slots=True)
class RecordStart:
    """Store with Ray's head that the start is complete. Every later `ActorsListed` says so."""


@dataclass(frozen=True, slots=True)
class RecordCluster:
    """Store with Ray's head which cluster this start has resumed or restored. Every later `ActorsListed` names it."""

    cluster: str | None


@dataclass(frozen=True, slots=True)
class PollGeneration:
    """Ask the members whether the new generation is complete: `GenerationPolled`."""

    configuration: Configuration


@dataclass(frozen=True, slots=True)
class UpdateArchiveOptions:
    """Update the archive options for new peers with what the running peers know."""

    descriptions: Descriptions


# -- recovering from the loss of a majority (recovery.py) -------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AskForQuorum:
    """Ask all peers whether a majority confirms a leader: `QuorumKnown`."""


@dataclass(frozen=True, slots=True)
class SearchForLostMajority:
    """Ask the recovered member whether it awaits its first snapshot. If so, search the nodes for the directories of the
    cluster that it replaces: `LostMajoritySearched`."""

    recovered: Member
    replaced_cluster: str


@dataclass(frozen=True, slots=True)
class RecordRecovery:
    """Store this record with Ray's head. Every later `ActorsListed` holds it, also after the keeper has crashed."""

    record: RecoveryRecord


@dataclass(frozen=True, slots=True)
class RecordSettings:
    """Store the log's settings with Ray's head. Every later `ActorsListed` holds them, also after the log is lost."""

    record: SettingsRecord


# -- the keeper itself ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReportRestart:
    """Log and count that the keeper stops or recreates members' actors without a membership change."""

    reason: str


@dataclass(frozen=True, slots=True)
class Warn:
    """Log a warning. A routine event goes only to the log file, and not to the driver's terminal."""

    text: str
    is_routine: bool = False


@dataclass(frozen=True, slots=True)
class FinishCheck:
    """Record that the check is over. `failure` is the exception that has ended it, unless it only has to wait."""

    failure: Exception | None = None


@dataclass(frozen=True, slots=True)
class Stop:
    """Begin no further check. The rejected caller of `start`, or the next caller, kills the keeper."""


@dataclass(frozen=True, slots=True)
class Exit:
    """End the keeper's process. Ray starts the keeper again, on another node."""


Action: TypeAlias = (
    ListActors
    | Describe
    | SurveyNodes
    | AskIfRestarted
    | ReadSettings
    | ReadContents
    | ReadLastEntries
    | CheckNodes
    | AskLeader
    | CreateMember
    | ExpectNewcomer
    | EndMember
    | AwaitNoMembers
    | SendGenesis
    | Evacuate
    | Reconcile
    | ReviewArchive
    | AcquireArchive
    | ApplyArchive
    | ReleaseArchive
    | RecordGeneration
    | RecordStart
    | RecordCluster
    | PollGeneration
    | UpdateArchiveOptions
    | AskForQuorum
    | SearchForLostMajority
    | RecordRecovery
    | RecordSettings
    | ReportRestart
    | Warn
    | FinishCheck
    | Stop
    | Exit
)
