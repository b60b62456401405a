"""The immutable state of the keeper's state machine (docs/internals/adr/0049).

`machine.step` takes a `KeeperState` and returns the next one. A *check* is one pass of the keeper's loop (machine.py).
The `Stage` says which result the current check is waiting for.

Nothing here survives a crash: a keeper that Ray has restarted begins with `KeeperState(options=options)`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from raft_actors.cluster import phases
from raft_actors.cluster.descriptions import Descriptions
from raft_actors.cluster.keeper.observations import ActorsListed
from raft_actors.cluster.keeper.records import RecoveryRecord
from raft_actors.cluster.keeper.searching import Surveys
from raft_actors.cluster.nodes import ActorState, NodeReport
from raft_actors.cluster.options import Began, GroupOptions
from raft_actors.core.entries import Configuration
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.errors import RaftActorsError


class Stage(Enum):
    """How far the current check is, and so which observation the state machine expects next."""

    IDLE = auto()
    LISTING = auto()
    DESCRIBING = auto()
    EVACUATING = auto()

    # No member has reported a configuration.
    SEARCHING = auto()
    IDENTIFYING_DIRECTORIES = auto()
    REVIEWING_ARCHIVE = auto()
    ADMITTING = auto()
    ACQUIRING_ARCHIVE = auto()
    APPLYING_ARCHIVE = auto()
    SEARCHING_AGAIN = auto()
    COMPARING_DIRECTORIES = auto()

    # A configuration is known, and a member is missing or runs on another directory.
    ASKING_LEADER = auto()
    LOCATING = auto()
    READING_UNLISTED = auto()
    VERIFYING_STRAY = auto()
    VERIFYING_MISSING = auto()

    CREATING = auto()
    CONFIRMING_NO_QUORUM = auto()
    CONFIRMING_NO_DATA = auto()
    RECORDING_GENERATION = auto()
    SENDING_GENESIS = auto()
    SEARCHING_FOR_LOST_MAJORITY = auto()
    RECONCILING = auto()
    FINISHING = auto()
    REJECTING = auto()


class Notes:
    """What one file in stages/ remembers between its question and the answer. Each file defines its own subclass."""

    __slots__ = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """What one check has learned so far. Every check begins with none of it."""

    descriptions: Descriptions = field(default_factory=dict)
    """The peers' descriptions, without the records of superseded clusters."""
    actor_states: Mapping[MemberId, ActorState | None] = field(default_factory=dict)
    reports: Sequence[NodeReport] = ()
    """The survey that members are placed by."""
    notes: Notes | None = None
    rejection: RaftActorsError | None = None
    created: Mapping[MemberId, Mapping[str, Any]] = field(default_factory=dict)
    """The pin of each member that this check has asked to be created."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The members' condition at the last check. It is only reported; no decision depends on it."""

    running: int = 0
    members: int | None = None
    """The number of all members; None before the first check."""
    is_away: bool = False
    """Whether any member failed to answer."""
    failed: Sequence[MemberId] = ()
    stopped: Sequence[MemberId] = ()
    crashes: Mapping[MemberId, str] = field(default_factory=dict)
    failure_count: int = 0
    """The total number of exceptions that the members in `failed` have reported."""
    rounds: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class KeeperState:
    """Everything that the keeper's decisions depend on."""

    options: GroupOptions
    """The options of the start, with the dynamic settings that the log holds (annotations.py)."""
    stage: Stage = Stage.IDLE
    check: Check = field(default_factory=Check)

    actors: ActorsListed = field(default_factory=ActorsListed)
    """The last list of nodes and actors, updated with the members that the keeper has created and ended since."""
    configuration: Configuration | None = None
    """The newest configuration that any member has reported, or that a directory holds."""
    configuration_id: tuple[str, int] = "", 0
    """The cluster of `configuration` in hexadecimal, and the index of its entry."""
    settings: bytes | None = None
    """Settings from the genesis record that the members hold."""
    has_run: bool = False
    """Whether a majority of the voters has been seen running, with no member still to receive the genesis."""
    rejection: RaftActorsError | None = None

    is_restoring: bool = False
    """Whether the last decision about the archive was to restore it."""
    is_pending: bool = False
    """Whether the start must still wait for the archive's new generation."""

    created_empty: frozenset[MemberId] = frozenset()
    """The members that this keeper has created without data, until it sends a genesis. They have nothing to lose."""

    lost: Sequence[MemberId] = ()
    """The lost voters, while the group has lost its majority and could be recovered (recovery.py)."""
    lost_since_s: float = 0.0
    """When this keeper first saw that loss."""
    excused_s: float = 0.0
    """The part of the wait for the lost nodes that does not count towards a start's timeout."""

    surveys: Surveys = field(default_factory=Surveys)
    not_found: frozenset[DirectoryId] = frozenset()
    """The members' directories that the last survey looked for, and found on no node."""
    has_silent_node: bool = False
    """Whether a live node did not answer that survey."""
    leaving: frozenset[MemberId] = frozenset()
    """`Reconciled.leaving` of the previous check."""

    began: Began = "resumed"
    health: Health = field(default_factory=Health)
    waiting_for: Mapping[MemberId, str] = field(default_factory=dict)
    problem: str | None = None
    """Why the last check could not be completed."""
    advice: str | None = None
    """What a person can do about the voters without data, as of the last check (advice.py)."""
    placement_risks: Sequence[str] = ()

    @property
    def has_archive(self) -> bool:
        """Whether the start involves an archive: the group's own, or one to restore from."""
        return self.options.archive is not None or self.options.restore_from is not None

    @property
    def recovery(self) -> RecoveryRecord | None:
        """The latest recovery, which may have been completed long ago."""
        return self.actors.recovery

    @property
    def has_started(self) -> bool:
        return self.has_run and not self.is_pending

    @property
    def phase(self) -> str:
        """The keeper's phase (phases.py). It is computed from the other fields, so it cannot contradict them."""
        if self.rejection is not None:
            return phases.STOPPED
        if self.lost:
            return phases.AWAITING_NODES
        if self.recovery is not None and (self.recovery.has_old_members or self.is_pending or not self.actors.members):
            return phases.RECOVERING
        if self.has_started:
            return phases.SUPERVISING
        if not self.has_archive or self.actors.members:
            return phases.STARTING_MEMBERS
        return phases.RESTORING if self.is_restoring else phases.CHECKING_ARCHIVE

    @property
    def slots(self) -> list[MemberId]:
        """The members that should be running."""
        if self.configuration is None:
            return [MemberId(number) for number in range(self.options.members)]
        return [member.member_id for member in self.configuration.served()]
