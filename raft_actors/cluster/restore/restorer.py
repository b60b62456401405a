"""The restorer: the actor that begins a generation and writes its first data directory (docs/internals/adr/0051).

See also: the three sources (sources.py), how a start decides (archive/starting.py), who creates a restorer
          (keeper/archive_start.py, caller/restoring.py).

Every restore takes the same steps: choose the source, acquire ownership of the archive if the group has one, `stage`
the directory under a temporary name, `begin` the generation in the archive, and `settle` the directory under its name.
The restorer dies with its creator. The next attempt removes or completes whatever it left on disk.
"""

from __future__ import annotations

import math
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from random import Random
from typing import Any, Final, TypeVar

import ray

from raft_actors.application.machine import Succession
from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.calls import TIMEOUT_S
from raft_actors.archive.owners import Ownership, Waiting, has_owners, read_owner
from raft_actors.archive.probes import on_node
from raft_actors.archive.reading import PointReader
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.starting import (
    Action,
    LocalData,
    Origin,
    RecoveryStarter,
    Starter,
    StartPlan,
    Survivor,
    read_other_archive,
)
from raft_actors.archive.survey import Survey, survey
from raft_actors.archive.times import format_time
from raft_actors.client.discovery import RunningOptions
from raft_actors.cluster.nodes import RayNode, this_node
from raft_actors.cluster.options import NEWEST, GroupOptions, StartProgress
from raft_actors.cluster.phases import STARTING_KEEPER
from raft_actors.cluster.restore.probing import CALL_S, any_passes, name_of, probe_from
from raft_actors.cluster.restore.sources import archive_source, backup_source, open_old_directory
from raft_actors.config import MIB
from raft_actors.core.entries import Command, Genesis
from raft_actors.core.types import MemberId
from raft_actors.errors import (
    AlreadyExists,
    BucketError,
    BucketForbidden,
    BucketUnreachable,
    RaftActorsError,
    RecoveryRejected,
    StorageFailed,
)
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.storage import restoring
from raft_actors.storage.inspection import (
    RESTORING_SUFFIX,
    STAGING_SUFFIX,
    delete_directory,
    holds_anything,
    member_path,
    peek_identity,
    quarantine,
)
from raft_actors.storage.restoring import RestoreSource, RestoreTarget
from raft_actors.storage.wal import FileStorage

T = TypeVar("T")

POLL_S: Final = 1.0
REPEAT_S: Final = 60.0
"""Seconds for which a step is retried after the bucket first fails to answer."""
COUNTDOWN_S: Final = 5
"""The remaining wait for the archive's current owner is reported in multiples of this many seconds."""
CHUNKS_AHEAD_MAX: Final = 2
"""Chunks of a backup that may wait to be written, so that one chunk travels while the previous one is written."""
CLOCK_US_MAX: Final = 2**52
"""Caps the wall clock at the year 2112. A generation's version floor comes from the clock and never decreases, so
without a cap, one clock that is wrong by centuries could use up all version numbers."""
SESSION: Final = "Ray session"
"""The key under which an ownership marker names the owner's Ray cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The parts of a `StartPlan` that the keeper needs."""

    action: Action
    cluster_id: bytes | None
    """The id of the cluster whose local data is resumed."""
    is_checked: bool
    """False if the archive could not be read."""
    generation: str | None
    """None if the members start without ownership of the archive."""
    needs_flush: bool
    warnings: tuple[str, ...]
    members: int
    """The number of member slots in a restored group."""
    is_new: bool = False
    """Whether the group has neither local data nor an archive of its own. It begins empty, or from `restore_from`."""
    survivor: Survivor | None = None
    """The directory that a recovery restores instead of the archive, if any."""
    source_cluster_id: bytes | None = None
    loss: str | None = None
    """`source_cluster_id` and `loss` are set if a recovery restores the group: the cluster whose state it continues,
    and a sentence on what may be lost."""


def about_this_cluster() -> dict[str, str]:
    """Describes this Ray cluster for the ownership marker, so that a rejected start can report who owns the archive."""
    context = ray.get_runtime_context()
    return {SESSION: context.get_session_name(), "head": context.gcs_address}


def _now_us() -> int:
    return min(time.time_ns() // 1000, CLOCK_US_MAX)


def _loss(plan: StartPlan) -> str:
    """Says what a recovery by this plan continues from, and what it may lose."""
    found, survivor = plan.survey, plan.survivor
    assert found is not None, "a recovery restores only after it has read the archive"
    newest = found.newest
    archived = newest and f"log entry {newest.last.index}, uploaded at {format_time(found.written_us(newest))}"
    if survivor is None:
        return (
            f"the group is recovered from its archive at {found.uri}, which ends at {archived}: all flushed writes are "
            "kept, and any write that was acknowledged after that entry is lost"
        )
    return (
        f"the group is recovered from the data of member {survivor.member_id}, which ends at log entry "
        f"{survivor.last.index}{f' (the archive ends at {archived})' if archived else ''}: all flushed writes are "
        "kept, any write that only the lost members held is lost, and writes with an unknown outcome may take effect"
    )


class Restorer:
    """Performs one restore, and holds ownership of the archive meanwhile. A creator that gives up calls `release`.

    The keeper calls `preview`, `acquire_ownership`, `stage`, `begin` and `settle`, with its own checks between them. It
    skips the steps that its decision does not need. A caller calls `open_backup` or `open_member`, and then `restore`.

    The steps block, and run one at a time. The other methods may be called while a step is running. So no method may be
    a coroutine: Ray runs all calls of an async actor in one thread.
    """

    def __init__(self, options: GroupOptions) -> None:
        self._options = options
        self._archive = options.archive and replace(options.archive, about=about_this_cluster())
        self._aim_at(MemberId(0), RESTORING_SUFFIX)
        self._source: RestoreSource | None = None
        """None for an archive, whose restore point is opened again for each attempt."""
        self._old: FileStorage | None = None
        """The member's old directory, if that is the source. It stays locked until it is quarantined."""
        self._chunks: queue.Queue[bytes | None] = queue.Queue(CHUNKS_AHEAD_MAX)
        self._starter: Starter | None = None
        self._plan: StartPlan | None = None
        """None before `acquire_ownership`, and for a group without an archive of its own."""
        self._decided: Decision | None = None
        self._activity: str | None = None
        self._call_s, self._repeat_s = TIMEOUT_S, REPEAT_S
        self._heartbeat_lock = threading.Lock()
        self._ended = threading.Event()

    @cached_property
    def _bucket(self) -> Bucket:
        """The group's own archive. Opened on first use, because Ray would wrap an error raised by the constructor."""
        assert self._archive is not None, "a bucket of a group without an archive"
        return open_bucket(
            self._archive.uri(self._options.group), self._archive.storage_options, timeout_s=self._call_s
        )

    @cached_property
    def _other_bucket(self) -> Bucket:
        """The archive to restore from: the one with this group's name under `restore_from`, or `restore_from` itself if
        only that path holds an archive."""
        source = self._options.restore_from
        assert source is not None, "a source of a group without one"
        below, itself = (
            open_bucket(uri, source.storage_options, is_read_only=True)
            for uri in (source.uri(self._options.group), source.storage_path)
        )
        with suppress(BucketForbidden):  # the credentials may cover only the path with the group's name
            if not complete(has_owners(below)) and complete(has_owners(itself)):
                return itself
        return below

    def activity(self) -> str | None:
        """Returns what the current step is doing, if the step has said so."""
        return self._activity

    # -- choosing the source, and acquiring ownership -----------------------------------------------------------------

    def probe(self, nodes: Sequence[RayNode]) -> None:
        """Probes the group's own archive from `nodes`. This actor runs on the first of them. Raises `BucketError`."""
        if self._archive is None:
            return
        self._reject_one_folder_under_two_names()
        try:
            probe_from(nodes[0], nodes[1:], self._archive, self._options.group)
        except BucketUnreachable:
            self._call_s, self._repeat_s = CALL_S, 0  # a hanging bucket must not delay resuming local data for long
            raise

    def any_passes(self, nodes: Sequence[RayNode]) -> bool:
        """Whether at least one of these other nodes can use the archive."""
        return self._archive is not None and any_passes(nodes, self._archive, self._options.group)

    def preview(
        self, local: Sequence[LocalData], survivors: Sequence[Survivor] | None = None, replaces: Origin | None = None
    ) -> Decision:
        """Returns what the start would do, without changing anything. Raises `RequestRejected` or `BucketError`.

        `survivors` is None unless the keeper is recovering the group. `replaces` is a source that a caller has chosen.
        """
        plan = None
        if self._archive is not None:
            point = None if self._has_restored(local) else self._options.own_point
            if point == NEWEST:
                local, point = (), None
            self._starter = starter = self._new_starter(local, survivors, point, replaces)
            try:
                plan = self._repeated(lambda: complete(starter.preview()))
            except BucketError as error:
                plan = starter.without_ownership(error)
        self._decided = self._decision(plan)
        return self._decided

    def acquire_ownership(self) -> Decision:
        """Waits until the archive's current owner has stopped, acquires ownership, and returns the final decision.

        If local data is resumed, the generation's record is written at once. If the archive cannot be written, local
        data is resumed without ownership. Raises the errors of `preview`, and `ArchiveInUse`.
        """
        starter = self._starter
        if starter is None:
            assert self._decided is not None, "acquire_ownership was called before preview"
            return self._decided
        try:
            self._plan = plan = self._wait_for_ownership(starter)
            if plan.ownership is not None and plan.action is Action.RESUME and plan.cluster_id is not None:
                self.begin(plan.cluster_id)
        except BucketError as error:
            self._plan = plan = starter.without_ownership(error)
        if plan.ownership is not None:
            threading.Thread(target=self._keep_alive, args=(plan.ownership,), name="heartbeats", daemon=True).start()
        self._decided = self._decision(plan)
        return self._decided

    def _wait_for_ownership(self, starter: Starter) -> StartPlan:
        while isinstance(plan := self._repeated(lambda: complete(starter.poll())), Waiting):
            left_s = COUNTDOWN_S * math.ceil(plan.left_s / COUNTDOWN_S)
            self._activity = (
                f"{self._bucket.uri} belongs to {plan.owner}; waiting up to {left_s} s to see whether that owner "
                "still runs"
            )
            self._ended.wait(POLL_S)
        return plan

    def open_backup(self, header: bytes) -> None:
        """Makes the backup with this header the source; `feed` brings its state. Raises `AlreadyExists`, and the errors
        of `acquire_ownership`."""
        target = self._target
        if peek_identity(target.path, group=target.group, member_id=target.member_id) is not None:
            raise AlreadyExists(
                f"member {target.member_id} of group {target.group!r} already has data in {target.path}: restore under "
                "another name, or delete that group with its data first",
                path=target.path,
            )
        self._acquire_for(backup_source(self._options, header, iter(self._next_chunk, None)))

    def open_member(self, member_id: MemberId) -> None:
        """Makes the member's directory the source, unless an interrupted attempt has left only the rename to be done.

        Raises the errors of `open_old_directory`, `member_source` and `acquire_ownership`.
        """
        self._aim_at(member_id, STAGING_SUFFIX)
        with self._named_failures():
            if restoring.is_ready_to_rename(self._target):
                return
        self._acquire_for(self._open_old())

    def _aim_at(self, member_id: MemberId, suffix: str) -> None:
        options = self._options
        self._target = RestoreTarget(
            path=member_path(options.data_dir, options.group, member_id),
            group=options.group,
            member_id=member_id,
            segment_bytes_max=options.config.segment_bytes,
            allow_unsafe_data_dir=options.allow_unsafe_data_dir,
            suffix=suffix,
        )

    def _open_old(self) -> RestoreSource:
        with self._named_failures():
            self._old = open_old_directory(self._options, self._target)
        return restoring.member_source(self._target, self._old)

    def _acquire_for(self, source: RestoreSource) -> None:
        self._source = source
        if self._archive is not None:
            self.probe([this_node()])
            self.preview((), replaces=Origin(source.genesis.cluster_id, source.last))
            self.acquire_ownership()

    def feed(self, chunk: bytes | None) -> bool:
        """Passes a backup's next chunk to `restore`, or None after the last one. Returns False if `restore` failed."""
        while not self._ended.is_set():
            with suppress(queue.Full):
                self._chunks.put(chunk, timeout=POLL_S)
                return True
        return False

    def _next_chunk(self) -> bytes | None:
        while not self._ended.is_set():
            with suppress(queue.Empty):
                return self._chunks.get(timeout=POLL_S)
        raise RecoveryRejected("the restore was abandoned before the whole backup had arrived: try again")

    # -- writing the directory ----------------------------------------------------------------------------------------

    def restore(self) -> Genesis:
        """Takes all remaining steps for the opened source, and returns the new genesis."""
        try:
            if self._source is not None:
                self.begin(self.stage())
            self.settle()
        except BaseException:
            self.release()
            raise
        with closing(self._target.open(self._target.path)) as storage:
            assert storage.recovered.genesis is not None, "a restored directory has a genesis"
            return storage.recovered.genesis

    def stage(self) -> bytes:
        """Writes the first member's directory under a temporary name. Returns the new cluster's id."""
        plan = self._plan
        if plan is not None and (survivor := plan.survivor) is not None:
            self._aim_at(survivor.member_id, RESTORING_SUFFIX)
            self._activity, self._source = f"copying the data of member {survivor.member_id}", self._open_old()
            if (self._source.genesis.cluster_id, self._source.last) != (survivor.cluster_id, survivor.last):
                raise RecoveryRejected(f"{self._target.path} has changed since it was compared with the archive")
        if (source := self._source) is not None:
            if plan is None or plan.survey is None:
                return self._stage(source, None)
            record, number = plan.survey.listing.generation_of(source.genesis.cluster_id), self._owner_number
            generations = 1 if record is None else number - record.generation.number
            return self._stage(source, self._succession(generations, has_survivors=True))
        if plan is None or plan.action is Action.CREATE:
            return self._read_other_archive(self._stage_other_archive)
        return self._repeated(lambda: self._stage_own_archive(plan))

    def _stage_own_archive(self, plan: StartPlan) -> bytes:
        found, point = plan.restored()
        generations = self._owner_number - point.generation.number
        succession = self._succession(generations, has_survivors=self._has_survivors(found))
        return self._stage(self._open_point(self._bucket, plan), succession)

    def _stage_other_archive(self, plan: StartPlan) -> bytes:
        """Lock holders of the group at `restore_from` hold nothing here, so no grant waits."""
        found, point = plan.restored()
        succession = self._succession(found.listing.next_number - point.generation.number, has_survivors=False)
        return self._stage(self._open_point(self._other_bucket, plan), succession)

    def _stage(self, source: RestoreSource, succession: Succession | None) -> bytes:
        commands: list[bytes] = self._options.application.first_commands(succession)
        first = Command(data=join_batches([raw_batch(commands)])) if commands else None
        with self._named_failures():
            return restoring.stage(self._target, source, first).cluster_id

    def begin(self, cluster_id: bytes) -> None:
        """Writes the generation's record, which names this cluster. Raises `ArchiveInUse` or `BucketError`."""
        if (plan := self._plan) is not None:
            self._repeated(lambda: complete(plan.begin_generation(cluster_id)))

    def settle(self) -> str | None:
        """Gives the staged directory its name. The directory there is empty, or is the source.

        Quarantines the source, and returns its new path. A start never completes the keeper's interrupted rename, so
        the keeper's source is quarantined permanently.
        """
        target, quarantined = self._target, None
        with self._named_failures():
            if (old := self._old) is not None:
                with closing(old):
                    quarantined = quarantine(
                        target.path,
                        group=target.group,
                        member_id=target.member_id,
                        directory_id=old.recovered.incarnation.directory_id,
                        permanently=target.suffix == RESTORING_SUFFIX,
                    )
            with suppress(FileNotFoundError):
                if not holds_anything(target.path):
                    delete_directory(target.path, group=target.group, member_id=target.member_id)
            restoring.settle(target)
        return quarantined

    def release(self) -> None:
        """Releases ownership of the archive, if held, so that the next start does not have to wait."""
        with self._heartbeat_lock:  # a later heartbeat would overwrite the record of the release
            self._ended.set()
            if self._plan is not None and self._plan.ownership is not None:
                complete(self._plan.ownership.release())

    # -- the keeper's interface, for callers that find a caller's restorer under the keeper's name --------------------

    def options(self) -> RunningOptions:
        return self._options.public()

    def progress(self) -> StartProgress:
        return {
            "started": False,
            "phase": STARTING_KEEPER,
            "ready": (0, self._options.members),
            "began": "resumed",
            "loss": None,
            "excused_s": 0.0,
            "warnings": [],
            "failed": [],
            "stopped": [],
            "crashes": {},
            "failure": None,
            "stuck": None,
            "failure_count": 0,
            "rounds": 0,
            "rejection": None,
            "problem": "its first directory is being restored from a backup or from a member's data",
            "waiting_for": {},
        }

    def stop(self) -> None:
        """Does nothing, because a restorer restarts no members. Exists because a shutdown calls the keeper's `stop`."""

    # -- shared by the steps ------------------------------------------------------------------------------------------

    @contextmanager
    def _named_failures(self) -> Iterator[None]:
        """Converts an OSError to a `StorageFailed` that names the path. A `RaftActorsError` passes unchanged."""
        try:
            yield
        except RaftActorsError:
            raise
        except OSError as failure:
            raise StorageFailed(
                f"writing the restored state to the directory {self._target.path} failed: "
                f"{failure.strerror or failure}; check the disk, then try again",
                path=self._target.path,
            ) from failure

    def _repeated(self, step: Callable[[], T]) -> T:
        """Runs `step`, and retries while the bucket is unreachable. The probe has just passed, so the outage is new."""
        until_s = math.inf
        while True:
            try:
                return step()
            except BucketUnreachable as failure:
                until_s = min(until_s, time.monotonic() + self._repeat_s)
                self._activity = f"trying again: {failure}"
                if time.monotonic() >= until_s or self._ended.wait(POLL_S):
                    raise

    def _new_starter(
        self,
        local: Sequence[LocalData],
        survivors: Sequence[Survivor] | None,
        point: str | None,
        replaces: Origin | None,
    ) -> Starter:
        assert self._archive is not None, "ownership requires a storage_path"
        kind = Starter if survivors is None else partial(RecoveryStarter, survivors=survivors)
        return kind(
            self._bucket,
            self._archive,
            clock=time.monotonic,
            wall_clock_us=_now_us,
            rng=Random(),
            local=local,
            take_over=self._options.take_over,
            point=point,
            replaces=replaces,
            on_progress=partial(self._report, f"verifying {self._bucket.uri}"),
        )

    def _report(self, activity: str, read_bytes: int, total_bytes: int) -> None:
        self._activity = f"{activity}: {read_bytes / MIB:.1f} of {total_bytes / MIB:.1f} MiB"

    def _has_restored(self, local: Sequence[LocalData]) -> bool:
        """Whether this keeper already restored its `restore_point` before Ray restarted it, and so must not again."""
        if self._archive is None or self._options.own_point is None or not local:
            return False
        listing = complete(survey(self._bucket)).listing
        records = filter(None, (listing.generation_of(data.cluster_id) for data in local if data.has_majority))
        owners = (complete(read_owner(self._bucket, each.generation.number)) for each in records)
        return any(owner.start_id == self._archive.start_id for owner in owners)

    def _keep_alive(self, ownership: Ownership) -> None:
        while not self._ended.wait(POLL_S):
            with self._heartbeat_lock:
                if not self._ended.is_set():
                    complete(ownership.keep_alive())

    def _reject_one_folder_under_two_names(self) -> None:
        """Compares `restore_from` and `storage_path` after resolving links, `~` and variables on this node.

        The caller of the start could compare only the unresolved paths.
        """
        self._options.reject_restore_from_own_archive(
            lambda path: os.path.realpath(os.path.expanduser(os.path.expandvars(path)))
        )

    def _read_other_archive(self, read: Callable[[StartPlan], T]) -> T:
        async def read_point(plan: StartPlan) -> T:
            return read(plan)

        wanted = None if self._options.restore_point == NEWEST else self._options.restore_point
        with on_node(name_of(this_node())):
            return self._repeated(lambda: complete(read_other_archive(self._other_bucket, wanted, read_point)))

    def _decision(self, plan: StartPlan | None) -> Decision:
        """Builds the keeper's `Decision`. `plan` is for the group's own archive, and is None if the group has none."""
        own = plan or StartPlan(action=Action.CREATE, survey=None)
        action, members, warnings = own.action, self._options.members, own.warnings
        if action is Action.CREATE and self._options.restore_from is not None:
            action = Action.RESTORE
            members, warnings = self._read_other_archive(partial(self._judge, self._other_bucket))
        elif own.survivor is not None:
            members = own.survivor.members if self._options.placement is None else members
        elif action is Action.RESTORE:
            members, warnings = self._judge(self._bucket, own)
        source_cluster_id = loss = None
        if self._is_recovery and action is Action.RESTORE and own.survey is not None:
            source_cluster_id, loss = (own.survivor or own.survey).cluster_id, _loss(own)
        return Decision(
            action=action,
            cluster_id=own.cluster_id,
            is_checked=own.survey is not None,
            generation=None if own.ownership is None else str(own.ownership.owner.generation),
            needs_flush=own.needs_flush,
            warnings=warnings,
            members=members,
            is_new=own.action is Action.CREATE,
            survivor=own.survivor,
            source_cluster_id=source_cluster_id,
            loss=loss,
        )

    @property
    def _is_recovery(self) -> bool:
        return isinstance(self._starter, RecoveryStarter)

    def _judge(self, bucket: Bucket, plan: StartPlan) -> tuple[int, tuple[str, ...]]:
        """Returns the restored group's member count and the start's warnings. Raises the errors of `judge_archive`."""
        found, point = plan.restored()
        members = len(archive_source(self._options, PointReader(bucket, found, point)).slots)
        written = format_time(found.written_us(point))
        return members, (*plan.warnings, f"restored from {found.uri}: the point {point.name}, written at {written}")

    def _open_point(self, bucket: Bucket, plan: StartPlan) -> RestoreSource:
        found, point = plan.restored()
        self._activity = activity = f"downloading {found.uri}"
        return archive_source(self._options, PointReader(bucket, found, point, partial(self._report, activity)))

    def _has_survivors(self, found: Survey) -> bool:
        """Whether lock holders of the previous generation may still be running. They stop with their Ray cluster."""
        options = self._options
        if self._is_recovery or options.take_over or options.own_point is not None or found.generation is None:
            return True
        return (
            complete(read_owner(self._bucket, found.generation.number)).about.get(SESSION)
            == about_this_cluster()[SESSION]
        )

    def _ownership(self) -> Ownership:
        assert self._plan is not None, "ownership was used before acquire_ownership"
        assert self._plan.ownership is not None, "a new cluster requires ownership of the archive"
        return self._plan.ownership

    @property
    def _owner_number(self) -> int:
        return self._ownership().owner.generation.number

    def _succession(self, generations: int, *, has_survivors: bool) -> Succession:
        """`generations` is the number of generations that have begun since the source's, including the new one."""
        floor_us = _now_us() if self._archive is None else self._ownership().owner.floor_us
        return Succession(floor_us=floor_us, generations=generations, has_survivors=has_survivors)


RayRestorer: Any = ray.remote(num_cpus=0, max_concurrency=4)(Restorer)
