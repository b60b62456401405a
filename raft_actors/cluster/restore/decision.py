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
from raft_actors.cluster.restore.sources import archive_source, survivor_slots
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.cluster.settings.repetition import origin_in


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
    archived: frozenset[bytes] = frozenset()
    """The ids of the clusters that have begun a generation of the archive."""
    survivor: Survivor | None = None
    """The directory that is restored instead of the archive, if any."""
    origin: str | None = None
    """The origin (repetition.py) that is stored with the survivor or restore point to restore."""
    source_cluster_id: bytes | None = None
    loss: str | None = None
    """`source_cluster_id` and `loss` are set if a recovery restores the group: the cluster whose state it continues,
    and a sentence on what may be lost."""

    @property
    def restores(self) -> bool:
        return self.action is Action.RESTORE


def summarize(plan: StartPlan, options: GroupOptions, *, is_recovery: bool) -> Decision:
    """Summarizes the plan for the group's own archive. If a restore point is restored, apply `with_point` too.

    Raises the errors of `survivor_slots`.
    """
    members = options.members if plan.survivor is None else len(survivor_slots(options, plan.survivor))
    warnings = plan.warnings
    source_cluster_id = loss = None
    if is_recovery and plan.action is Action.RESTORE and plan.survey is not None:
        restored_from = plan.survivor or plan.survey  # a member's directory, or else the archive
        source_cluster_id, loss = restored_from.cluster_id, f"the store is recovered from {_source_and_loss(plan)}"
    elif plan.survivor is not None:
        why = "no majority of the members has current data"
        warnings += (f"{why}, so the store is restored from {_source_and_loss(plan)}",)
    return Decision(
        action=plan.action,
        cluster_id=plan.cluster_id,
        is_checked=plan.survey is not None,
        generation=None if plan.ownership is None else str(plan.ownership.owner.generation),
        needs_flush=plan.needs_flush,
        warnings=warnings,
        members=members,
        is_new=plan.action is Action.CREATE,
        is_repetition=plan.is_repetition,
        rollbacks=() if plan.record is None else plan.record.rollbacks,
        archived=frozenset(each.cluster_id for each in (plan.survey.listing.records if plan.survey else ())),
        survivor=plan.survivor,
        origin=None if plan.survivor is None else origin_in(plan.survivor.configuration),
        source_cluster_id=source_cluster_id,
        loss=loss,
    )


def with_point(decision: Decision, options: GroupOptions, bucket: Bucket, plan: StartPlan) -> Decision:
    """Returns the decision to restore the plan's restore point, whose header gives the number of members.

    Raises the errors of `archive_source`.
    """
    found, point = plan.restored()
    source = archive_source(options, PointReader(bucket, found, point))
    origin = origin_in(source.genesis.configuration)
    written = format_time(found.written_us(point))
    warnings = (*plan.warnings, f"restoring from {found.uri}: the point {point.name}, written at {written}")
    return replace(decision, action=Action.RESTORE, members=len(source.slots), origin=origin, warnings=warnings)


def _source_and_loss(plan: StartPlan) -> str:
    """Says what a restore of the newest state continues from, and what it may lose."""
    found, survivor = plan.survey, plan.survivor
    assert found is not None, "a restore is planned only after the archive was read"
    newest = found.newest
    archived = newest and f"log entry {newest.last.index}, uploaded at {format_time(found.written_us(newest))}"
    if survivor is None:
        return (
            f"its archive at {found.uri}, which ends at {archived}: all flushed writes are "
            "kept, and any write that was acknowledged after that entry is lost"
        )
    return (
        f"the data of member {survivor.member_id}, which ends at log entry "
        f"{survivor.last.index}{f' (the archive ends at {archived})' if archived else ''}: all flushed writes are "
        "kept, any write that only the lost members held is lost, and writes with an unknown outcome may take effect"
    )
