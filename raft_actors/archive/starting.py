"""Decides where a starting group gets its state, from its local disks or from its archive, and acquires the archive.

For example, after a restart the local data is resumed; on a new Ray cluster the archive is restored. Either way the
start must become the *owner*, the one cluster that may write the archive, and so begins a new *generation* of uploads.
A *survey* is an analysed listing of the bucket; __init__.py has the other terms. `Starter` takes these steps:

1. Survey the archive and make a preliminary decision, so that a start that must be rejected changes nothing.
2. Wait until the current owner has shut down or is considered dead.
3. Create the next ownership marker (step B1 in owners.py).
4. Survey the archive again and make the final decision (step B2). Only this survey is sure to show every flushed write.

The result is a `StartPlan`, which raft_actors/cluster/restore carries out. Both decisions are made by `decide`, as the
table below shows. Its main question is whether the local data is outdated.

Unless the user has chosen a state, a restore continues from the source that holds most: the archive's newest restore
point, or a *survivor*, a single directory that has all of the archive's writes and more (`_best_survivor`).

A store must upload a snapshot before it serves, if it is new to its path, or begins from a chosen restore point, a
backup or one member's data (`needs_flush`). Other clients' calls wait for that upload, and may raise `NoQuorum`.

Two subclasses take the same steps in other situations: `RecoveryStarter` after a running group has lost its majority,
and `LeaderStarter` in a leader whose group runs without ownership. `read_other_archive` only reads, for a new store
that begins from another store's archive.

In this file, `found` is the survey, `found.generation` is the highest restorable generation, and `present` is the owner
with the highest marker. A *rollback* is a start that goes back to a restore point that the user chose. The archive
remembers its rollbacks, so that a job which is retried with the same arguments does not go back a second time.

Only the newest restorable generation's list of rollbacks counts. A generation serves nobody before it is restorable. So
an attempt that has acknowledged a write is remembered, and one that died earlier is made again.

`decide` chooses by this table:

    local data                                  the archive             the start
    none                                        nothing restorable      creates an empty store
    none                                        restorable              restores the archive
    of the highest restorable generation or a                           resumes the local data
      later one, with the archive's last entry
    of an earlier generation, a minority, or    restorable              quarantines the local data, and restores the
      without the archive's last entry                                    source that holds most
    unknown to the archive                      nothing restorable      keeps the local data
    unknown to the archive                      restorable              is rejected, unless `take_over` is set
    a majority                                  cannot be read          resumes the local data, without ownership

In the last case, the leader takes the steps of a start as soon as the bucket answers, and completes no flush before.
Where a start would restore the archive, the running store is superseded instead.

A survivor of the archive's own cluster is used if it passes both tests of a resume (storage/starts.py), and its log
goes beyond the archive's. One of a later generation, which never became restorable, is used if its own configuration
names its directory. That entry follows the restored log, so a new member that lacks part of that log is excluded. One
of an earlier generation is never used.

The comparison is repeated after the new marker exists, so no flushed write is lost. The survivor's last entries may be
uncommitted, so writes with an unknown outcome may take effect. If no generation is restorable, nothing limits how far a
survivor lags, and a start waits for a majority.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from random import Random
from typing import Final

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.formats import BadObject, Owner, Record, decode_record
from raft_actors.archive.layout import OWNERS, Generation, Listing, OwnerMarkerName, random_id
from raft_actors.archive.limits import LIMITS, ArchiveLimits
from raft_actors.archive.owners import (
    Ownership,
    OwnerWatch,
    Waiting,
    create_owner_marker,
    next_floor_us,
    path_owned,
    read_owner,
)
from raft_actors.archive.points import Point
from raft_actors.archive.probes import confirm_snapshots, unlisted
from raft_actors.archive.reading import OnProgress, in_batches, require_intact
from raft_actors.archive.survey import Survey, survey
from raft_actors.archive.uploading.inputs import Context
from raft_actors.config import UNNAMED_STARTS, ArchiveOptions, ArchiveSettings
from raft_actors.core.entries import Configuration
from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import (
    ArchiveDamaged,
    ArchiveInUse,
    ArchiveRejected,
    ArchiveTooOld,
    BucketError,
    RecoveryRejected,
)
from raft_actors.network.names import archive_command, shell_command

READS_MAX: Final = 5
"""The maximum attempts to read another store's archive, whose owner may delete the chosen restore point meanwhile."""
ROLLBACKS_MAX: Final = 64
"""The number of restore points that an archive remembers having gone back to."""
_NO_END: Final = EntryId(Term(2**63), LogIndex(2**63))
"""Stands for the last log entry of a start that is still running. It is later than every real entry."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalData:
    """The data directories of one cluster that a start has found on the nodes' disks."""

    cluster_id: bytes
    has_majority: bool
    last: EntryId | None = None
    """The last entry of the shortest log that could win an election. None if too few directories could be read."""
    starts: Mapping[str, EntryId] = field(default_factory=dict)
    """For the id of each start that ran on these directories: the last log entry when that start was over.

    The mapping may be incomplete in two cases. If `last` is None, any start may be missing. And if the mapping has the
    key `UNNAMED_STARTS`, starts that ran up to that key's entry may be missing.
    """
    is_being_replaced: bool = False
    """Whether this cluster has lost its majority, and a recovery has begun to replace it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Survivor:
    """One intact data directory, from which a restore could continue."""

    member_id: MemberId
    position: int
    """Identifies the directory among those that the start has found."""
    cluster_id: bytes
    settings: bytes
    configuration: Configuration
    has_joined: bool
    """Whether `configuration` names this directory. Its log then holds the whole state that its cluster began from."""
    last: EntryId
    starts: Mapping[str, EntryId]
    """For the id of each start that ran on this directory: the last log entry when that start was over."""


@dataclass(frozen=True, slots=True)
class Origin:
    """A state that will replace the archive's state: a backup, or the directory of a member that is being recovered."""

    cluster_id: bytes
    last: EntryId | None = None
    """The last entry in that member's log. None for a backup, because its user intends to return to an older state."""


class Action(Enum):
    """Where a start gets its state. Every action begins a new generation with the next owner number."""

    CREATE = "create"
    """There is no local data and nothing to restore, so the group is new."""
    RESUME = "resume"
    """Continue with the local data, whose cluster the archive already knows."""
    ADOPT = "adopt"
    """Use a state that does not come from the archive: local data that the archive does not know, or an `Origin`."""
    RESTORE = "restore"
    """Create a new cluster from a restore point, or from a `Survivor`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartPlan:
    """What a start has to do."""

    action: Action
    survey: Survey | None
    """None if the archive cannot be read, in which case the local data is resumed."""
    cluster_id: bytes | None = None
    """The cluster whose local data is resumed. All other local data is quarantined."""
    point: Point | None = None
    """The restore point to restore, if any."""
    survivor: Survivor | None = None
    """The directory that is restored instead of the newest restore point, if any."""
    continues: bool = False
    """Whether the new generation's log continues the newest restore point, and so needs no snapshot of its own.

    An older restore point cannot be continued, because a delayed delete by an earlier owner may still remove its
    objects.
    """
    is_deferred: bool = False
    """Whether the members start without ownership. Their leader then acquires ownership before it uploads anything."""
    is_repetition: bool = False
    """Whether the requested restore point is ignored, because an earlier start has already gone back to that point."""
    warnings: tuple[str, ...] = ()
    ownership: Ownership | None = None
    record: Record | None = None
    """`ownership` and `record` are both None in a preview, and if `is_deferred` is true."""

    @property
    def needs_flush(self) -> bool:
        """Whether the generation becomes restorable only with its first snapshot. It serves no caller until then."""
        return self.survey is not None and not self.continues

    def restored(self) -> tuple[Survey, Point]:
        """Returns the survey and the point of a plan to restore."""
        assert self.survey is not None, "a restore without a survey"
        assert self.point is not None, "a restore of no point"
        return self.survey, self.point

    async def begin_generation(self, cluster_id: bytes) -> None:
        """Writes the generation's record, which ties the ownership to a cluster.

        Call this before the cluster's first data directory gets its final name, and before its members run.

        Raises `ArchiveInUse`, `ArchiveDamaged` or `BucketError`. After a `BucketError` the call may be repeated.
        """
        assert self.ownership is not None, "a generation without ownership"
        assert self.record is not None, "ownership without a record"
        await self.ownership.write_record(cluster_id, self.record)


def decide(
    found: Survey,
    local: Sequence[LocalData] = (),
    survivors: Sequence[Survivor] = (),
    *,
    take_over: bool = False,
    point: str | None = None,
    replaces: Origin | None = None,
) -> StartPlan:
    """Decides between local data and the archive. The arguments are those of `Starter`.

    The first row that applies decides:

        a backup or a member's data is given (`replaces`)   ADOPT it, unless that loses data by accident
        the user has chosen a restore point                 RESTORE that point
        there is no local data                              RESTORE the newest state, or CREATE if nothing is archived
        the archive is another store's                      reject, unless `take_over`
        the local data cannot resume                        RESTORE the newest state (`_outdated` has the reasons)
        a clone of the disks may have uploaded last         reject
        the best source is the local data of a minority     RESUME, without ownership for now
        otherwise                                           RESUME, or ADOPT if the archive does not know the cluster

    The newest state is the best survivor's, or else the archive's newest point.

    Raises `ArchiveRejected`, and `RecoveryRejected` for a member that lacks flushed writes.
    """
    _reject_a_deletion(found)
    if replaces is not None:
        if not take_over:
            _reject_a_loss(found, replaces)
        return StartPlan(action=Action.ADOPT, survey=found)
    if point is not None:
        return _restore(found, point, "a restore point was chosen" if local else None)
    if not local:
        if found.generation is None:
            return StartPlan(action=Action.CREATE, survey=found)
        return _restore_newest(found, survivors, None)

    # The disks may hold several clusters' data. Prefer a cluster with a majority, and then the latest owner.
    data = max(local, key=lambda data: (data.has_majority, _number_of(found, data.cluster_id)))
    number = _number_of(found, data.cluster_id)  # 0: the archive does not know the local data's cluster
    # A running store may write a segment or a heartbeat after its path was emptied. Such objects alone do not make the
    # path another store's archive.
    is_taken = found.generation is not None and bool(found.listing.records or found.listing.manifests)
    if is_taken and number == 0 and not take_over:
        raise ArchiveRejected(
            f"{found.uri} holds the archive of another store than the one in the members' data directories: choose "
            "another storage_path, remove the local data to restore that archive, or replace the archive with "
            "archive=kv.ArchiveConfig(take_over=True)",
            name=None,
        )
    if found.generation is not None and number > 0 and (why := _outdated(found, found.generation, data, number)):
        return _restore_newest(found, survivors, why)
    if _is_last_upload_unrecorded(found, data):
        # Resuming could replace flushed writes, and restoring could quarantine the store's own newer data.
        raise ArchiveRejected(
            f"the archive at {found.uri} may have been written from a clone of the members' data directories, because "
            "no readable directory has a record of its last upload: to continue from the archive and quarantine the "
            "local data, start with restore=kv.RestoreConfig(point='newest'); to keep the local data, choose "
            "another storage_path, or delete that archive first",
            name=None,
        )
    return StartPlan(
        action=Action.RESUME if number > 0 or not data.has_majority else Action.ADOPT,
        survey=found,
        cluster_id=data.cluster_id,
        continues=found.cluster_id == data.cluster_id and found.newest is not None,
        is_deferred=not data.has_majority,  # a minority may never elect a leader, so it must not supersede an owner
    )


def _reject_a_deletion(found: Survey) -> None:
    if found.is_being_deleted:
        raise ArchiveDamaged(
            f"the deletion of the archive at {found.uri} was started and has not finished: run "
            f"{archive_command(found.uri, 'delete')} or kv.admin.delete_archive again to complete it",
            name=None,
            point=None,
        )


def _number_of(found: Survey, cluster_id: bytes) -> int:
    """Returns the highest owner number under which the path knows this cluster, or 0."""
    record = found.listing.generation_of(cluster_id)
    restorable = found.generation.number if found.generation is not None and found.cluster_id == cluster_id else 0
    return max(restorable, 0 if record is None else record.generation.number)


def _reject_a_loss(found: Survey, origin: Origin) -> None:
    """Rejects a recovery or a backup that would discard data which the user has not chosen to discard.

    A backup may come from any of the archive's generations. A recovered member must belong to the newest generation,
    and its log must contain everything that this generation has archived.
    """
    if found.generation is None:
        return
    record = found.listing.generation_of(origin.cluster_id)
    if record is None or (origin.last is not None and record.generation.number < found.generation.number):
        raise ArchiveRejected(
            f"{found.uri} holds the archive of {'a later generation of this store' if record else 'another store'}: "
            "choose another storage_path, or replace that archive with archive=kv.ArchiveConfig(take_over=True)",
            name=None,
        )
    if origin.last is None:
        return
    # A deposed leader's log may be long and still lack committed entries, so compare terms first (Raft §5.4.1).
    if origin.last.index < found.required_index or (found.newest is not None and origin.last < found.newest.last):
        raise RecoveryRejected(
            f"the member's log, which ends at index {origin.last.index}, lacks flushed writes that the archive at "
            f"{found.uri} has up to index {found.required_index}: start the store with its storage_path to restore "
            "that archive, or discard those writes with archive=kv.ArchiveConfig(take_over=True)"
        )


def _outdated(found: Survey, generation: Generation, data: LocalData, number: int) -> str | None:
    """Returns why the local data of owner `number` cannot resume, or None."""
    if number < generation.number:
        return f"the local data is from owner {number}, and owner {generation.number} has continued the store since"
    if not data.has_majority:
        return "only a minority of the members has the local data"
    if found.cluster_id != data.cluster_id or found.last_upload is None:
        return None
    writer, uploaded = found.last_upload
    if data.last is not None and (data.last < uploaded or data.last.index < found.required_index):
        return f"the local data ends at index {data.last.index}, and the archive reaches index {found.required_index}"
    # An upload that `data.starts` does not record proves a clone only if the uploader cannot have been omitted there:
    # enough directories were read, and the starts without a recorded id ended before the uploaded entry.
    knows_all_starts = data.last is not None and data.starts.get(UNNAMED_STARTS, GENESIS_ID) < uploaded
    if knows_all_starts and _is_last_upload_unrecorded(found, data):
        return f"owner {writer.number} has uploaded other writes since, from a clone of the same directories"
    return None


def _is_last_upload_unrecorded(found: Survey, data: LocalData) -> bool:
    """Whether the archive's last entry has the local cluster id, but nothing shows that it was written on these disks.

    It may then come from a clone of the disks. The entries cannot be compared directly, because the local log may have
    compacted that index. But each start runs on one set of disks. So the entry is local if the start that uploaded it
    ran on these disks, and was still running when the log reached that entry.

    For example, start `a` runs to entry 10, and the disks are cloned. The original continues under `a`, and uploads
    entry 20. The clone's `data.starts` says that `a` ended at entry 10, so entry 20 was not written on the clone.
    """
    if found.cluster_id != data.cluster_id or found.last_upload is None:
        return False
    writer, uploaded = found.last_upload
    start_id = found.generations[writer].start_id if writer in found.generations else None
    recorded_clusters = {name.generation: name.cluster_id for name in found.listing.records}
    clusters = recorded_clusters | {found.generation: found.cluster_id}
    if start_id is None or clusters.get(writer) != data.cluster_id:
        return False
    return data.starts.get(start_id, GENESIS_ID) < uploaded


def _is_behind(found: Survey, data: LocalData) -> bool:
    """Whether the archive does not know this data's cluster, or may hold writes that the data lacks."""
    number = _number_of(found, data.cluster_id)
    if number == 0 or _is_last_upload_unrecorded(found, data):
        return True
    return found.generation is not None and _outdated(found, found.generation, data, number) is not None


def _holds_more(found: Survey, survivor: Survivor) -> bool:
    """Whether the survivor is a better source than the archive's newest point.

    A survivor of the archive's own cluster must hold all that the archive has ever held. One of a later generation,
    which never became restorable, has another log. It must hold all that its generation began from: a new member that
    was still receiving that state may lack flushed writes.
    """
    if survivor.cluster_id != found.cluster_id and not survivor.has_joined:
        return False
    data = LocalData(cluster_id=survivor.cluster_id, has_majority=True, last=survivor.last, starts=survivor.starts)
    return not _is_behind(found, data) and (found.newest is None or survivor.last != found.newest.last)


def _best_survivor(found: Survey, survivors: Sequence[Survivor]) -> Survivor | None:
    """Returns the survivor that holds most, or None if none holds more than the archive."""
    ahead = (each for each in survivors if _holds_more(found, each))
    return max(ahead, key=lambda each: (_number_of(found, each.cluster_id), each.last), default=None)


def _restore_newest(found: Survey, survivors: Sequence[Survivor], why_not_local: str | None) -> StartPlan:
    """Returns the plan to restore the source that holds most."""
    if (survivor := _best_survivor(found, survivors)) is not None:
        return StartPlan(action=Action.RESTORE, survey=found, survivor=survivor)
    return _restore(found, None, why_not_local)


def _restore(found: Survey, name: str | None, why_not_local: str | None) -> StartPlan:
    """Returns the plan to restore the point with this name or time, or the newest point if `name` is None."""
    point = found.choose(name)
    warnings = [
        f"in the archive at {found.uri}, {flaw}; the restore continues, as restore point {point.name} does not need it"
        for flaw in found.flaws
    ]
    if why_not_local is not None:
        warnings.append(f"the local data is quarantined and {found.uri} is restored, because {why_not_local}")
    return StartPlan(
        action=Action.RESTORE, survey=found, point=point, continues=point == found.newest, warnings=tuple(warnings)
    )


async def read_other_archive[T](bucket: Bucket, wanted: str | None, read: Callable[[StartPlan], Awaitable[T]]) -> T:
    """Chooses a restore point of another store's archive, and returns the result of `read`. Writes nothing.

    That archive's owner may be running. If its clean-up deletes the restore point during `read`, a restore point is
    chosen again and `read` is repeated.

    Raises `ArchiveRejected`, `ArchiveDamaged`, `ArchiveTooNew`, `BucketError`.
    """

    async def choose() -> StartPlan:
        found = await survey(bucket)
        _reject_a_deletion(found)
        return _restore(found, wanted, None)

    plan = await choose()
    for _ in range(READS_MAX - 1):
        try:
            return await read(plan)
        except (ArchiveDamaged, ArchiveInUse) as rejection:
            before, plan = plan, await choose()
            if plan.point == before.point and isinstance(rejection, ArchiveDamaged):
                raise
    return await read(plan)


class Starter:
    """Takes one start through the steps at the top of this file.

    No method sleeps. After a `BucketError`, any call may be repeated.
    """

    def __init__(
        self,
        bucket: Bucket,
        options: ArchiveOptions,
        *,
        clock: Callable[[], float],
        wall_clock_us: Callable[[], int],
        rng: Random,
        local: Sequence[LocalData] = (),
        survivors: Sequence[Survivor] = (),
        take_over: bool = False,
        point: str | None = None,
        again: bool = False,
        replaces: Origin | None = None,
        on_progress: OnProgress | None = None,
        limits: ArchiveLimits = LIMITS,
    ) -> None:
        """`clock` is monotonic, in seconds. `wall_clock_us` returns the microseconds since 1970.

        `survivors`: the intact directories among the `local` data.
        `take_over`: do not wait for a running owner, and allow local data to replace another store's archive.
        `point`: the name or time of a restore point to restore, regardless of the local data.
        `again`: restore `point` even if an earlier start has gone back to it.
        `replaces`: the state from a recovery or a backup that replaces the archive's state.
        `on_progress`: receives the progress while a restore point is verified before a take-over.
        """
        self._bucket, self._options, self._clock, self._rng, self._limits = bucket, options, clock, rng, limits
        self._local, self._take_over, self._point, self._replaces = local, take_over, point, replaces
        self._survivors, self._again = survivors, again
        # This start's ownership marker, still without its number and its floor. `poll` fills them in.
        self._owner = Owner(generation=Generation(0, random_id(rng)), start_id=options.start_id, about=options.about)
        self._watch = OwnerWatch(bucket, clock, limits)
        self._wall_clock_us, self._on_progress = wall_clock_us, on_progress
        self._preview: StartPlan | None = None  # the latest preliminary decision
        self._intact: Point | None = None  # the restore point that needs no further check for damage

    async def preview(self) -> StartPlan:
        """Makes the preliminary decision, and writes nothing. Raises `ArchiveRejected`, `BucketError`."""
        self._preview = self._decide(await survey(self._bucket))
        return self._preview

    async def poll(self) -> StartPlan | Waiting:
        """Tries to acquire ownership, and returns the final plan.

        Returns `Waiting` while the current owner may still be running. The caller should then poll again in about a
        second.

        Raises `ArchiveRejected`, `BucketError`.
        """
        preview = self._preview or await self.preview()
        if preview.is_deferred:
            return preview
        assert preview.survey is not None, "only a deferred plan may lack a survey"
        owners = Listing(await self._bucket.list(OWNERS))
        present = await read_owner(self._bucket, owners.highest_owner) if owners.highest_owner else None
        if owners.highest_owner < (previewed := preview.survey.listing.highest_owner):
            await self.preview()  # either the archive was deleted, or this listing has missed an owner that may run
            return Waiting(await read_owner(self._bucket, previewed), self._limits.dead_after_s)
        if present is not None and self._is_own(present, owners):
            return await self._decide_as(present)
        if present is not None and present != preview.survey.owner:
            # The owner has changed since the preview. Decide again now, so that a rejection still writes nothing.
            self._preview = self._decide(await survey(self._bucket))
        if present is not None and self._take_over:
            await self._verify_before_superseding(present)
        if present is not None and self._waits_for(present) and (waiting := await self._watch.poll(present)):
            return waiting
        number = max(owners.highest_owner + 1, preview.survey.listing.next_number)
        floor_us = await next_floor_us(self._bucket, owners, number, self._wall_clock_us())
        owner = replace(self._owner, generation=Generation(number, self._owner.generation.id), floor_us=floor_us)
        if not await create_owner_marker(self._bucket, owner):  # another start was faster
            return Waiting(await read_owner(self._bucket, number), self._limits.dead_after_s)
        return await self._decide_as(owner)

    def without_ownership(self, error: BucketError) -> StartPlan:
        """Returns the plan for an archive that cannot be read or written. Raises `error` unless local data resumes."""
        majorities = [data.cluster_id for data in self._local if data.has_majority]
        if self._preview is None and len(majorities) == 1 and self._replaces is None and self._point is None:
            self._preview = StartPlan(action=Action.RESUME, survey=None, cluster_id=majorities[0])
        if self._preview is None or self._preview.action is not Action.RESUME:
            raise error
        warning = (
            "the archive cannot be used now, so the local data resumes; uploads begin once the archive is accessible "
            f"and has no other owner: {error}"
        )
        self._preview = replace(self._preview, is_deferred=True, warnings=(*self._preview.warnings, warning))
        return self._preview

    def _is_own(self, present: Owner, owners: Listing) -> bool:
        """Whether an earlier call created this ownership marker, and the bucket's response was lost."""
        return present.generation.id == self._owner.generation.id

    async def _verify_before_superseding(self, present: Owner) -> None:
        """Reads the chosen restore point before this start supersedes an owner that may be running.

        A listing cannot show damage inside an object. A start that would fail on such damage must not stop a running
        store first.
        """
        assert self._preview is not None, "acquiring ownership without a preview"
        found, point = self._preview.survey, self._preview.point
        if found is None or point is None or point == self._intact:
            return
        # The poll returns None if the owner has stopped. No running store is then at risk, so nothing is read.
        if await OwnerWatch(self._bucket, self._clock, self._limits).poll(present) is not None:
            await require_intact(self._bucket, found, point, self._on_progress, self._limits)
        self._intact = point

    def _waits_for(self, present: Owner) -> bool:
        """Whether this start must wait for the current owner's heartbeat to expire.

        An owner in the same Ray cluster is known to have stopped: it had this group's name, and a Ray cluster allows
        only one group of each name at a time.
        """
        is_here = present.start_id == self._owner.start_id or (present.about and present.about == self._owner.about)
        return not self._take_over and not is_here

    async def _decide_as(self, owner: Owner) -> StartPlan:
        """Makes the final decision (step B2 in owners.py).

        Only a listing that begins after the ownership marker exists is sure to show every flushed write. A listing
        that shows nothing is no evidence, so it must show an object of this start's own.
        """
        ownership = Ownership(self._bucket, owner, self._clock, self._rng, self._limits)
        try:
            found = await survey(self._bucket)
            if found.listing.highest_owner > owner.generation.number:
                raise path_owned(found.uri, await read_owner(self._bucket, found.listing.highest_owner))
            if OwnerMarkerName(owner.generation.number) not in found.listing:
                raise unlisted(found.uri)
            if found.generation is None and owner.generation.number > 1:
                await confirm_snapshots(self._bucket, found.listing)
            plan = self._decide(found)
        except ArchiveRejected, RecoveryRejected:
            await ownership.release()
            raise
        record = self._record_after(found, await self._settings_after(found), continues=plan.continues)
        record = replace(record, rollbacks=self._rollbacks_after(found, plan))
        return replace(plan, ownership=ownership, record=record)

    def _rollbacks_after(self, found: Survey, plan: StartPlan) -> tuple[str, ...]:
        """Returns the rollbacks for the new generation's record, the latest last and without duplicates.

        They are those of the restorable generation, this start's own, and those of the generation that the resumed data
        belongs to. That generation may have made a rollback, and died before it became restorable.
        """
        data_source = plan.survivor or self._replaces or plan
        cluster_id = data_source.cluster_id  # None unless the state comes from a directory or a backup
        record = None if cluster_id is None else found.listing.generation_of(cluster_id)
        resumed = found.own if record is None else found.generations.get(record.generation, found.own)
        points = [*resumed.rollbacks, *found.own.rollbacks, *filter(None, [self._point])]
        latest_first = list(dict.fromkeys(reversed(points)))
        return tuple(reversed(latest_first[:ROLLBACKS_MAX]))

    def _record_after(self, found: Survey, settings: ArchiveSettings, *, continues: bool) -> Record:
        options, latest = self._options, found.own.latest(found.listing)
        return Record(
            base=None if latest is None else latest.snapshot,
            segments=() if latest is None else latest.segments,
            continues=continues,
            start_id=options.start_id,
            # Read after the listing, so everything that the generation inherits was committed earlier.
            began_us=self._wall_clock_us(),
            settings=settings,
        )

    async def _settings_after(self, found: Survey) -> ArchiveSettings:
        """Returns the new generation's settings: the archive's, with the start's arguments applied at most once.

        For example, a start passes `retain_s=60`, and an operator later changes that to 600. A restarted keeper, a
        recovery or a leader that has lost its record then begins another generation with the original arguments, and
        must keep 600. The arguments were applied already if an earlier generation's settings have the same `given_by`.
        """
        started = found.settings.started_with(self._options)
        earlier = [each.settings for each in found.generations.values() if each.settings is not None]
        if self._options.recovers and found.settings.given_by != started.given_by:
            # Another cluster may have run for so long that the survey omits the recovered start's generations.
            sizes_bytes = {name: found.listing.objects[name].size_bytes for name in found.listing.records}
            for names in in_batches(sizes_bytes, self._limits):
                for name, data in zip(names, await self._bucket.get_many(list(map(str, names))), strict=True):
                    with suppress(BadObject, ArchiveTooOld):  # a record from before 1.0.0 is not the recovered start's
                        earlier.append(decode_record(name, data).settings)
        return found.settings if any(each.given_by == started.given_by for each in earlier) else started

    def _decide(self, found: Survey) -> StartPlan:
        local, survivors = self._local, self._survivors
        if self._point is not None and found.generation is not None and found.own.start_id == self._owner.start_id:
            return decide(found, (), survivors)  # this start has gone back, and a second time would undo flushed writes
        if self._point in found.own.rollbacks and not self._again:
            return replace(decide(found, local, survivors, take_over=self._take_over), is_repetition=True)
        if self._point is not None:
            found.reject_future(self._point, self._wall_clock_us())
        return decide(found, local, survivors, take_over=self._take_over, point=self._point, replaces=self._replaces)


class RecoveryStarter(Starter):
    """Acquires ownership for a group that has lost its majority while it was running.

    The decision is that of any start, with two exceptions. A lost majority that returns in time resumes. And the best
    survivor is restored even where a start would wait for a majority, or would reject another store's directories.
    """

    async def poll(self) -> StartPlan | Waiting:
        """Checks the restore point for damage, and then continues as `Starter.poll`.

        A recovery that would fail on the damage must not supersede the lost members, which may yet come back.
        """
        preview = self._preview or await self.preview()
        if preview.point is not None and preview.point != self._intact:
            await require_intact(self._bucket, *preview.restored(), self._on_progress, self._limits)
            self._intact = preview.point
        return await super().poll()

    def _waits_for(self, present: Owner) -> bool:
        """The lost members ran in this Ray cluster, but may still be running where Ray cannot reach them."""
        return present.start_id != self._owner.start_id

    def _decide(self, found: Survey) -> StartPlan:
        _reject_a_deletion(found)
        # `current`: clusters that have a majority on the disks, and lack nothing that the archive has.
        current = [data for data in self._local if data.has_majority and not _is_behind(found, data)]
        # If the lost majority has come back and is still current, resume it. Its replacement has served no caller: the
        # replacement serves only once it is restorable, and from then on the old cluster is no longer current.
        if returned := [data for data in current if data.is_being_replaced]:
            return decide(found, returned)
        if not current and (survivor := _best_survivor(found, self._survivors)) is not None:
            return StartPlan(action=Action.RESTORE, survey=found, survivor=survivor)
        plan = super()._decide(found)
        # A path with owners but no restorable generation belongs to a new group that has never served a caller.
        if plan.is_deferred or (plan.action is Action.CREATE and not found.listing.highest_owner):
            raise RecoveryRejected(
                f"the archive at {found.uri} holds no state of this store, so the store cannot be recovered from it: "
                "bring the lost nodes back, or recover from a member's data with "
                f"{shell_command(found.uri.rpartition('/')[2], 'recover --from ID --force-new-cluster')}"
            )
        return plan


class LeaderStarter(Starter):
    """Acquires ownership for a group that is already running.

    The leader needs this if the start could not access the archive, or if the generation's record has been deleted. The
    steps are those of any start. But the members may already have served callers, so the archive must not replace their
    data: where a start would restore, or would suspect a clone, this class raises `ArchiveInUse`.
    """

    def __init__(self, context: Context) -> None:
        # This start is still running, so it has no last entry. `joins` in source.py checks later whether this leader
        # has everything that the start uploaded.
        starts = {**(context.options.earlier_starts or {}), context.options.start_id: _NO_END}
        super().__init__(
            context.bucket,
            context.options,
            clock=context.clock,
            wall_clock_us=context.wall_clock_us,
            rng=context.rng,
            local=[LocalData(cluster_id=context.genesis.cluster_id, has_majority=True, starts=starts)],
            limits=context.limits,
        )

    def _is_own(self, present: Owner, owners: Listing) -> bool:
        """Whether this leader may use the existing marker: it created the marker itself, or the keeper or another
        leader of this start did, and died before writing the record."""
        has_record = any(name.generation == present.generation for name in owners.records)
        return present.generation.id == self._owner.generation.id or (
            present.start_id == self._owner.start_id and not has_record
        )

    def _decide(self, found: Survey) -> StartPlan:
        """The first case that applies decides:

        1. This start wrote the restorable generation, and has not replaced this leader's cluster since: resume.
        2. The archive has newer data than this leader's cluster, or may have been written from a clone: raise.
        3. Otherwise decide as any start does.
        """
        (local,), owner = self._local, found.owner
        _reject_a_deletion(found)
        # Whether the highest marker is that of the restorable generation, rather than of a later one.
        is_highest_owner = owner is not None and owner.generation == found.generation
        number = _number_of(found, local.cluster_id)
        # The start id alone does not prove case 1. This leader's cluster may have been owner 7, and its keeper may have
        # restored the archive again as owner 8: with the same start id, but as another cluster.
        is_replaced = number > 0 and found.cluster_id not in (None, local.cluster_id)
        # Which start wrote the restorable generation? Its record or heartbeat says so, and so does its marker.
        writer_ids = (found.own.start_id, owner.start_id if owner and is_highest_owner else None)
        if self._owner.start_id in writer_ids and not (is_replaced and number < found.own.generation.number):
            # This start uploaded that generation, and its record is lost. If the new record is written under the same
            # marker, the generation cannot continue itself, and needs a new snapshot.
            continues = found.newest is not None and not is_highest_owner
            return StartPlan(action=Action.RESUME, survey=found, cluster_id=local.cluster_id, continues=continues)
        if (
            found.generation is not None
            and number > 0
            and (_outdated(found, found.generation, local, number) or _is_last_upload_unrecorded(found, local))
        ):
            if found.cluster_id is None:  # that generation may be this start's own
                raise found.damaged(*found.flaws[:1])
            raise path_owned(found.uri, Owner(generation=found.generation))
        return super()._decide(found)
