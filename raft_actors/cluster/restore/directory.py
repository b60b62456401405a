"""The data directory that a restore writes: staged under a temporary name, then renamed into place.

In a recovery, the member's old directory is the source and occupies that place, so it is quarantined before the rename.
raft_actors/storage/restoring.py writes the files.

To *quarantine* a directory is to rename it, so that its data is kept but no member uses it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from raft_actors.cluster.clock import BlockingClock
from raft_actors.cluster.history import with_lineage
from raft_actors.cluster.restore.sources import open_old_directory
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.entries import Command, Genesis
from raft_actors.core.types import MemberId
from raft_actors.errors import AlreadyExists, RaftActorsError, StorageFailed
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.server.machine import Succession
from raft_actors.storage import restoring
from raft_actors.storage.inspection import delete_directory, holds_anything, member_path, peek_identity, quarantine
from raft_actors.storage.restoring import RestoreSource, RestoreTarget
from raft_actors.storage.wal import FileStorage


class RestoredDirectory:
    """One member's new directory. `suffix` is appended to the member's path to form the temporary name."""

    def __init__(self, options: GroupOptions, member_id: MemberId, suffix: str) -> None:
        self._options = options
        self.target = RestoreTarget(
            path=member_path(options.data_dir, options.group, member_id),
            group=options.group,
            member_id=member_id,
            segment_bytes_max=options.config.segment_bytes,
            allow_unsafe_data_dir=options.allow_unsafe_data_dir,
            suffix=suffix,
            archive=None if options.archive is None else options.archive.uri(options.group),
        )
        self._old: FileStorage | None = None
        """The member's old directory, if that is the source. It stays locked until it is quarantined."""

    def require_no_data(self) -> None:
        target = self.target
        if peek_identity(target.path, group=target.group, member_id=target.member_id) is not None:
            raise AlreadyExists(
                f"member {target.member_id} of store {target.group!r} already has data in {target.path}: restore under "
                "another name, or delete that store with its data first",
                path=target.path,
            )

    def is_staged(self) -> bool:
        """Whether an interrupted attempt has left only the rename to be done."""
        with self._named_failures():
            return restoring.is_ready_to_rename(self.target)

    def open_old(self, clock: BlockingClock) -> RestoreSource:
        """Locks the member's old directory. Raises the errors of `open_old_directory` and `member_source`."""
        with self._named_failures():
            self._old = open_old_directory(self._options, self.target, clock)
        return restoring.member_source(self.target, self._old)

    def stage(self, source: RestoreSource, succession: Succession | None, *, forks: bool = False) -> bytes:
        """Writes the directory under its temporary name, and returns the new cluster's id.

        The application may add one last entry to the restored log, for example to skip the versions that earlier
        clusters may have given out. `succession` tells the application about those clusters.

        The new cluster continues the history of its source, unless it `forks` from another store, or has another name.
        """
        predecessor = None if forks or source.genesis.group != self.target.group else source.genesis
        source = source._replace(annotations=with_lineage(source.annotations, predecessor))
        commands: list[bytes] = self._options.application.first_commands(succession)
        first = Command(data=join_batches([raw_batch(commands)])) if commands else None
        with self._named_failures():
            return restoring.stage(self.target, source, first).cluster_id

    def rename_into_place(self) -> str | None:
        """Renames the staged directory to the member's path. Returns the path of the quarantined directory, or None.

        An empty directory at the member's path is deleted first. If the member's old directory is there, as the source
        of this restore, it is quarantined first.
        """
        target, quarantined = self.target, None
        with self._named_failures():
            if (old := self._old) is not None:
                with closing(old):
                    quarantined = quarantine(
                        target.path,
                        group=target.group,
                        member_id=target.member_id,
                        directory_id=old.recovered.incarnation.directory_id,
                        successor=target.beside,
                    )
            with suppress(FileNotFoundError):
                if not holds_anything(target.path):
                    delete_directory(target.path, group=target.group, member_id=target.member_id)
            restoring.rename_into_place(target)
        return quarantined

    def read_genesis(self) -> Genesis:
        with closing(self.target.open(self.target.path)) as storage:
            assert storage.recovered.genesis is not None, "a restored directory has a genesis"
            return storage.recovered.genesis

    @contextmanager
    def _named_failures(self) -> Iterator[None]:
        """Converts an OSError to a `StorageFailed` that names the path. A `RaftActorsError` passes unchanged."""
        try:
            yield
        except RaftActorsError:
            raise
        except OSError as failure:
            raise StorageFailed(
                f"writing the restored state to the directory {self.target.path} failed: "
                f"{failure.strerror or failure}; check the disk, then try again",
                path=self.target.path,
            ) from failure
