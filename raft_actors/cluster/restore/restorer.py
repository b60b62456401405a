"""The restorer: a short-lived actor that acquires a group's archive, and writes a restored group's first directory.

For example, a job is retried on a new Ray cluster, whose disks are empty. The keeper creates a restorer on the node of
member 0. The restorer downloads the archive into a data directory there, and the keeper then creates the members.

The *archive* is the group's log and snapshots in a bucket. Only its current *owner*, one start of the group, may write
there. A *generation* is all that one owner writes to the archive.

Every restore takes the same steps, and `Restorer` lists them in this order:

1. Choose the source: an archive, a backup, or a member's old directory (sources.py).
2. Acquire ownership of the group's archive, if it has one (own_archive.py).
3. `stage` the new directory under a temporary name (directory.py).
4. `begin` the generation: write its *record*, which names the new cluster, to the archive.
5. `settle`: wait until the leases of durable actors on the old state have ended, and rename the directory into place.

The restorer dies with its creator, which is the keeper or a caller. The next attempt removes or completes whatever the
restorer left on disk.

The rename is the moment at which a restore takes effect. After a crash before the rename, the next start finds outdated
data or none, and restores again. If a survivor is already quarantined by then, that start completes the rename of its
copy instead. After the rename, it finds data of the highest owner, and resumes. The record precedes the rename, so no
directory has its final name while the archive does not know its cluster id. For the same reason, the record of a new
store precedes the first write to any member's log.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import ray

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.reading import PointReader
from raft_actors.archive.starting import Action, LocalData, Origin, StartPlan, Survivor
from raft_actors.client.discovery import RunningOptions
from raft_actors.cluster.nodes import RayNode
from raft_actors.cluster.phases import STARTING_KEEPER
from raft_actors.cluster.restore.attempt import RestoreAttempt
from raft_actors.cluster.restore.decision import Decision, summarize, with_point
from raft_actors.cluster.restore.directory import RestoredDirectory
from raft_actors.cluster.restore.inheritance import with_inheritance
from raft_actors.cluster.restore.other_archive import OtherArchive
from raft_actors.cluster.restore.own_archive import OwnArchive
from raft_actors.cluster.restore.ports import RestorerPorts
from raft_actors.cluster.restore.sources import BackupChunks, archive_source, backup_source, survivor_slots
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.cluster.settings.options import GroupOptions, StartProgress
from raft_actors.cluster.settings.repetition import requested_origin
from raft_actors.common.clock import ACTOR_LEASE_WAIT_S
from raft_actors.core.entries import Genesis
from raft_actors.core.types import MemberId
from raft_actors.errors import RecoveryRejected, StorageError, StorageFailed
from raft_actors.server.machine import Succession
from raft_actors.storage.inspection import RESTORING_SUFFIX, STAGING_SUFFIX
from raft_actors.storage.restoring import RestoreSource


class Restorer:
    """Performs one restore, and holds ownership of the archive meanwhile. A creator that gives up calls `release`.

    The keeper calls `preview`, `acquire_ownership`, `stage`, `begin` and `settle`, with its own checks between them. It
    skips the steps that its decision does not need. A caller calls `open_backup` or `open_member`, and then `restore`.

    The steps block, and run one at a time. The other methods may be called while a step is running. So no method may be
    a coroutine: Ray runs all calls of an async actor in one thread.
    """

    def __init__(self, options: GroupOptions, ports: RestorerPorts | None = None) -> None:
        self._options = options
        self._ports = ports = ports or RestorerPorts()
        self._attempt = attempt = RestoreAttempt(ports.clock)
        archive = options.archive and replace(options.archive, about=ports.about_this_cluster())
        self._own = None if archive is None else OwnArchive(options, archive, attempt, ports)
        """The group's own archive, at its `storage_path`. None if the group has none."""
        self._other = OtherArchive(options, attempt, ports.wall_clock_us)
        """Another store's archive. It is used only if a new group begins from `options.restore_from`."""
        self._chunks = BackupChunks(attempt)
        self._directory = RestoredDirectory(options, MemberId(0), RESTORING_SUFFIX)
        self._source: RestoreSource | None = None
        """The opened backup or member's directory. None for an archive, which is opened again for each retry."""
        self._previewed: Decision | None = None

    # -- a caller's restore: of a backup, or of a member's data -------------------------------------------------------

    def open_backup(self, header: bytes) -> None:
        """Makes the backup with this header the source; `feed` brings its state. Raises `AlreadyExists`, and the errors
        of `acquire_ownership`."""
        self._directory.require_no_data()
        self._acquire_for(backup_source(self._options, header, self._chunks))

    def open_member(self, member_id: MemberId) -> None:
        """Makes the member's directory the source, unless an interrupted attempt has left only the rename to be done.

        Raises the errors of `open_old_directory`, `member_source` and `acquire_ownership`.
        """
        self._directory = RestoredDirectory(self._options, member_id, STAGING_SUFFIX)
        if not self._directory.is_staged():
            self._acquire_for(self._directory.open_old(self._ports.clock))

    def _acquire_for(self, source: RestoreSource) -> None:
        """Takes the source that a caller has chosen, and acquires ownership of the archive if the group has one."""
        self._source = source
        if self._own is not None:
            self.probe([self._ports.this_node()])
            self.preview((), replaces=Origin(source.genesis.cluster_id, source.last))
            self.acquire_ownership()

    def restore(self) -> Genesis:
        """Takes all remaining steps for the opened source, and returns the new genesis."""
        try:
            if self._source is not None:  # otherwise an interrupted attempt has staged the directory already
                self.begin(self.stage())
            self.settle()
        except BaseException:
            self.release()
            raise
        return self._directory.read_genesis()

    # -- step 1: choose the source ------------------------------------------------------------------------------------

    def probe(self, nodes: Sequence[RayNode]) -> None:
        """Probes the group's own archive from `nodes`. This actor runs on the first of them. Raises `BucketError`."""
        if self._own is not None:
            self._own.probe(nodes)

    def any_passes(self, nodes: Sequence[RayNode]) -> bool:
        """Whether at least one of these other nodes can use the archive."""
        archive = self._options.archive
        return archive is not None and self._ports.any_passes(nodes, archive, self._options.group)

    def preview(
        self,
        local: Sequence[LocalData],
        survivors: Sequence[Survivor] = (),
        is_recovery: bool = False,
        replaces: Origin | None = None,
    ) -> Decision:
        """Returns what the start would do, without changing anything. Raises `RequestRejected` or `BucketError`.

        `local` is the data that the keeper has found on the nodes' disks, and `survivors` are its intact directories.
        `is_recovery` says that the group has lost its majority while running. `replaces` is a source that a caller has
        chosen.
        """
        if self._own is None:
            self._previewed = self._decision(StartPlan(action=Action.CREATE, survey=None))
        else:
            self._previewed = self._decision(self._own.preview(local, survivors, is_recovery, replaces))
        return self._previewed

    def _decision(self, plan: StartPlan) -> Decision:
        options, own = self._options, self._own
        decision = summarize(plan, options, is_recovery=own is not None and own.is_recovery)
        if plan.action is Action.CREATE and options.restore_from is not None:
            return self._other.read(self._ports.this_node(), partial(with_point, decision, options, self._other.bucket))
        if own is not None and plan.action is Action.RESTORE and plan.survivor is None:
            return with_point(decision, options, own.bucket, plan)
        return decision

    # -- step 2: acquire ownership ------------------------------------------------------------------------------------

    def acquire_ownership(self) -> Decision:
        """Waits for ownership, and returns the final decision. Raises the errors of `preview`, and `ArchiveInUse`."""
        assert self._previewed is not None, "acquire_ownership was called before preview"
        return self._previewed if self._own is None else self._decision(self._own.acquire_ownership())

    # -- step 3: stage the directory ----------------------------------------------------------------------------------

    def stage(self) -> bytes:
        """Writes the first member's directory under a temporary name. Returns the new cluster's id."""
        own = self._own
        if own is not None and own.plan.survivor is not None:
            return self._stage_survivor(own.plan.survivor)
        if self._source is not None:
            return self._stage_source(self._source)
        if own is None or own.plan.action is Action.CREATE:  # a new group that begins from `restore_from`
            return self._other.read(self._ports.this_node(), self._stage_other_archive)
        return self._attempt.with_retries(lambda: self._stage_own_archive(own))

    def _stage_source(self, source: RestoreSource) -> bytes:
        """Stages a backup, or a member's directory."""
        own, is_backup = self._own, source.last is None
        succession = None if own is None else own.succession_of_cluster(source.genesis.cluster_id)
        later = own.later_configurations() if own is not None and is_backup else ()
        return self._directory.stage(with_inheritance(source, self._options, later), succession)

    def _stage_survivor(self, survivor: Survivor) -> bytes:
        """Never falls back to the archive, which would drop writes without the user's consent."""
        try:
            self._source = self._open_survivor(survivor)
            return self._stage_source(self._source)
        except StorageError as failure:
            raise StorageFailed(
                f"member {survivor.member_id} has writes that the archive lacks, but its data could not be copied on "
                f"node {self._ports.this_node().address}: {failure}. Fix that, or give those writes up: start once "
                "with restore=kv.RestoreConfig(point='newest') (--restore-point newest)",
                path=self._directory.target.path,
            ) from failure

    def _open_survivor(self, survivor: Survivor) -> RestoreSource:
        self._directory = RestoredDirectory(self._options, survivor.member_id, RESTORING_SUFFIX)
        source = self._directory.open_old(self._ports.clock)
        self._attempt.activity = f"copying the data of member {survivor.member_id}"
        if (source.genesis.cluster_id, source.last) != (survivor.cluster_id, survivor.last):
            raise RecoveryRejected(f"{self._directory.target.path} has changed since it was compared with the archive")
        return source._replace(slots=survivor_slots(self._options, survivor))

    def _stage_other_archive(self, plan: StartPlan) -> bytes:
        found, point = plan.restored()
        succession = Succession(
            floor_us=self._ports.wall_clock_us() if self._own is None else self._own.owner.floor_us,
            generations=found.listing.next_number - point.generation.number,
            has_survivors=False,  # lock holders of the group at `restore_from` hold nothing here, so no grant waits
        )
        annotations = Annotations(origin=requested_origin(self._options)).as_change().annotations
        source = self._open_point(self._other.bucket, plan)._replace(annotations=annotations)
        return self._directory.stage(source, succession, forks=True)

    def _stage_own_archive(self, own: OwnArchive) -> bytes:
        succession = own.succession_of_point()
        source = with_inheritance(self._open_point(own.bucket, own.plan), self._options, own.later_configurations())
        return self._directory.stage(source, succession)

    def _open_point(self, bucket: Bucket, plan: StartPlan) -> RestoreSource:
        found, point = plan.restored()
        self._attempt.activity = activity = f"downloading {found.uri}"
        reader = PointReader(bucket, found, point, partial(self._attempt.report_bytes, activity), self._ports.limits)
        return archive_source(self._options, reader)

    # -- steps 4 and 5: begin the generation, and rename the directory ------------------------------------------------

    def begin(self, cluster_id: bytes) -> None:
        """Writes the generation's record, which names this cluster. Raises `ArchiveInUse` or `BucketError`."""
        if self._own is not None:
            self._own.begin_generation(cluster_id)

    def settle(self, left_by: MemberId | None = None) -> str | None:
        """Renames the staged directory into place. Returns where the member's old directory is quarantined, if any.

        The old group has stopped or lost its quorum by now, so it renews no lease during the wait.

        `left_by`: the member whose directory an interrupted restorer has staged, if that is the one to rename.
        """
        if left_by is not None:
            self._directory = RestoredDirectory(self._options, left_by, RESTORING_SUFFIX)
        self._ports.clock.sleep(ACTOR_LEASE_WAIT_S)
        return self._directory.rename_into_place()

    # -- calls that arrive while a step is running --------------------------------------------------------------------

    def activity(self) -> str | None:
        """Returns what the current step is doing, if the step has said so."""
        return self._attempt.activity

    def feed(self, chunk: bytes | None) -> bool:
        """Passes a backup's next chunk to `restore`, or None after the last one. Returns False if `restore` failed."""
        return self._chunks.put(chunk)

    def release(self) -> None:
        """Abandons the restore, and releases ownership of the archive so that the next start does not have to wait."""
        self._attempt.abandoned.set()
        if self._own is not None:
            self._own.release()

    # -- the keeper's interface, for callers that find a caller's restorer under the keeper's name --------------------

    def options(self) -> RunningOptions:
        return self._options.public()

    def progress(self) -> StartProgress:
        """Answers as a keeper would whose start has not got anywhere yet."""
        return {
            "started": False,
            "phase": STARTING_KEEPER,
            "ready": (0, self._options.members),
            "began": "resumed",
            "loss": None,
            "extension_s": 0.0,
            "warnings": [],
            "failed": [],
            "stopped": [],
            "crashes": {},
            "failure": None,
            "stuck": None,
            "failure_count": 0,
            "advice": None,
            "demand": None,
            "rounds": 0,
            "rejection": None,
            "problem": "its first directory is being restored from a backup or from a member's data",
            "waiting_for": {},
        }

    def stop(self) -> None:
        """Does nothing, because a restorer restarts no members. Exists because a shutdown calls the keeper's `stop`."""


RayRestorer: Any = ray.remote(num_cpus=0, max_concurrency=4)(Restorer)
