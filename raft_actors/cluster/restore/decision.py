"""Tells the keeper how a group with an archive starts: it is created, resumed from its disks, or restored.

archive/starting.py makes that choice, as a `StartPlan`, inside the *restorer*: the short-lived actor that reads the
archive on a member's node. A plan holds an open bucket and cannot leave that process. So `summarize` copies what the
keeper needs into a `Decision`, with the sentences for the user on what was restored and what may be lost.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.reading import PointReader
from raft_actors.archive.starting import Action, StartPlan, Survivor
from raft_actors.archive.times import format_time
from raft_actors.cluster.restore.sources import archive_source
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.cluster.settings.repetition import origin_in, require_same_origin


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The parts of a `StartPlan` that the keeper needs."""

    action: Action
    cluster_id: bytes | None
    """The id of the cluster whose local data is resumed."""
    is_checked: bool
    """False if the archive could not be read."""
    generation: str | None
    """The name under which this start uploads to the archive. None if the start does not own the archive."""
    needs_flush: bool
    """Whether the members must upload a first snapshot before they serve any caller."""
    warnings: tuple[str, ...]
    members: int
    """The number of member slots in a restored group."""
    is_new: bool = False
    """Whether the group has neither local data nor an archive of its own. It begins empty, or from `restore_from`."""
    is_repetition: bool = False
    """Whether an earlier start has gone back to this start's `restore_point`, which therefore has no effect."""
    rollbacks: tuple[str, ...] = ()
    """The restore points to which the group has gone back. Empty until the start owns the archive."""
    survivor: Survivor | None = None
    """The directory that a recovery restores instead of the archive, if any."""
    source_cluster_id: bytes | None = None
    loss: str | None = None
    """`source_cluster_id` and `loss` are set if a recovery restores the group: the cluster whose state it continues,
    and a sentence on what may be lost."""

    @property
    def restores(self) -> bool:
        return self.action is Action.RESTORE


def summarize(plan: StartPlan, options: GroupOptions, *, is_recovery: bool) -> Decision:
    """Summarizes the plan for the group's own archive. If a restore point is restored, apply `with_point` too."""
    members = options.members
    if plan.survivor is not None and options.placement is None:
        members = plan.survivor.members
    source_cluster_id = loss = None
    if is_recovery and plan.action is Action.RESTORE and plan.survey is not None:
        restored_from = plan.survivor or plan.survey  # a member's directory, or else the archive
        source_cluster_id, loss = restored_from.cluster_id, _loss(plan)
    return Decision(
        action=plan.action,
        cluster_id=plan.cluster_id,
        is_checked=plan.survey is not None,
        generation=None if plan.ownership is None else str(plan.ownership.owner.generation),
        needs_flush=plan.needs_flush,
        warnings=plan.warnings,
        members=members,
        is_new=plan.action is Action.CREATE,
        is_repetition=plan.is_repetition,
        rollbacks=() if plan.record is None else plan.record.rollbacks,
        survivor=plan.survivor,
        source_cluster_id=source_cluster_id,
        loss=loss,
    )


def with_point(decision: Decision, options: GroupOptions, bucket: Bucket, plan: StartPlan) -> Decision:
    """Returns the decision to restore the plan's restore point, whose header gives the number of members.

    Raises the errors of `archive_source` and `require_same_origin`.
    """
    found, point = plan.restored()
    source = archive_source(options, PointReader(bucket, found, point))
    if not decision.is_new:
        require_same_origin(options, origin_in(source.genesis.configuration))
    written = format_time(found.written_us(point))
    warnings = (*plan.warnings, f"restoring from {found.uri}: the point {point.name}, written at {written}")
    return replace(decision, action=Action.RESTORE, members=len(source.slots), warnings=warnings)


def _loss(plan: StartPlan) -> str:
    """Says what a recovery by this plan continues from, and what it may lose."""
    found, survivor = plan.survey, plan.survivor
    assert found is not None, "a recovery restores only after it has read the archive"
    newest = found.newest
    archived = newest and f"log entry {newest.last.index}, uploaded at {format_time(found.written_us(newest))}"
    if survivor is None:
        return (
            f"the store is recovered from its archive at {found.uri}, which ends at {archived}: all flushed writes are "
            "kept, and any write that was acknowledged after that entry is lost"
        )
    return (
        f"the store is recovered from the data of member {survivor.member_id}, which ends at log entry "
        f"{survivor.last.index}{f' (the archive ends at {archived})' if archived else ''}: all flushed writes are "
        "kept, any write that only the lost members held is lost, and writes with an unknown outcome may take effect"
    )
