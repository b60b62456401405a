"""The small files in a member's data directory that say how it relates to an archive.

COUNTS says that the group can be restored from its archive, and DEPOSED that another cluster has taken the archive
over. STARTS lists the launches that have used the directory, and COPY names the archive of the last one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext

from raft_actors.core.types import EntryId
from raft_actors.errors import StorageError
from raft_actors.peer.environment import PeerOptions
from raft_actors.storage import directory, starts
from raft_actors.storage.inspection import member_path, peek_identity
from raft_actors.storage.interface import Storage
from raft_actors.storage.wal import FileStorage


class MarkerFiles:
    """The marker files of the directory that `storage` has opened. Its methods raise OSError and `StorageError`."""

    def __init__(self, options: PeerOptions, storage: Storage) -> None:
        self._options = options
        self._path = member_path(options.data_dir, options.group, options.member_id)
        self._directory_id = storage.recovered.incarnation.directory_id
        archive = options.archive
        self._generation = None if archive is None else (archive.uri(options.group), archive.generation)
        """The archive's path and the generation under which this group owns it; None without an archive."""
        self._changing: Callable[[str], AbstractContextManager[object]] = nullcontext
        """Encloses a change of the file with this name, which a file storage would otherwise undo as a loss."""
        if isinstance(storage, FileStorage):
            self._changing = storage.known_files.changing

    def record_start(self, last: EntryId) -> Mapping[str, EntryId]:
        """Note this launch in the STARTS file, and return the last log entry of each earlier launch."""
        archive = self._options.archive
        earlier = (archive and archive.earlier_starts) or {}
        if not os.path.isdir(self._path):
            return earlier
        with self._changing(starts.STARTS):
            return starts.record_start(self._path, None if archive is None else archive.start_id, last, earlier)

    def dropped_archive(self) -> str | None:
        """Returns the path of the archive that the last start had, if this one has none. Rewrites the COPY file."""
        uri = None if self._generation is None else self._generation[0]
        try:
            with self._changing(directory.COPY):
                before = directory.exchange_archive_path(self._path, uri)
        except OSError, StorageError:  # a full disk must not stop a member over a warning
            return None
        return before if uri is None else None

    def superseded_reason(self) -> str | None:
        """Returns the reason in the DEPOSED file. Removes a file about another archive or an earlier generation."""
        if not os.path.isdir(self._path):
            return None
        with self._changing(directory.SUPERSEDED):
            return directory.settle_superseded(self._path, self._generation)

    def write_superseded(self, reason: str) -> None:
        """Write the DEPOSED file, unless another directory has replaced ours: it may belong to the successor."""
        if self._generation is not None and self._is_in_place():
            with self._changing(directory.SUPERSEDED):
                directory.write_superseded(self._path, self._generation, reason)

    def restorable_id(self) -> str | None:
        """Returns the `pending_id` in the COUNTS file, or None without that file."""
        return directory.read_restorable_mark(self._path) if os.path.isdir(self._path) else None

    def write_restorable_mark(self, pending_id: str) -> None:
        """Write the COUNTS file, unless another directory has replaced ours."""
        if self._is_in_place():
            with self._changing(directory.COUNTS):
                directory.write_restorable_mark(self._path, pending_id)

    def _is_in_place(self) -> bool:
        options = self._options
        return self._directory_id == peek_identity(self._path, group=options.group, member_id=options.member_id)
