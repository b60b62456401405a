"""Opens what a peer needs on a real node: its data directory, Ray as its transport, and the archive's bucket.

Besides the log and the snapshots, the directory holds small marker files. STOPPED keeps a failed member down. COUNTS
says that the group can be restored from its archive, and DEPOSED that another cluster has taken the archive over.
STARTS lists the launches that have used the directory, and COPY names the archive of the last one.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Final

from raft_actors.core.types import DirectoryId, EntryId, MemberId
from raft_actors.errors import StorageError
from raft_actors.failures import Failures
from raft_actors.faults.model.wire import subscribe
from raft_actors.network.actors import DIRECT, was_restarted
from raft_actors.peer.environment import PeerOptions, Transport
from raft_actors.peer.transport import RayTransport
from raft_actors.preflight import require_calls
from raft_actors.process import end_process
from raft_actors.protocol import application_messages
from raft_actors.recording.calls import CallRecords
from raft_actors.storage.custom import LabelledStorage
from raft_actors.storage.directory import (
    COPY,
    COUNTS,
    SUPERSEDED,
    clear_stopped,
    exchange_archive_path,
    read_restorable_mark,
    read_stopped,
    settle_superseded,
    write_restorable_mark,
    write_stopped,
    write_superseded,
)
from raft_actors.storage.inspection import member_path, peek_identity
from raft_actors.storage.interface import Reading, Storage
from raft_actors.storage.starts import STARTS, record_start
from raft_actors.storage.wal import FileStorage, is_file_storage

if TYPE_CHECKING:
    from raft_actors.archive.bucket import Bucket

LOG: Final = logging.getLogger("raft_actors.peer")


class NodeEnvironment:
    """Implements `Environment` (environment.py), which documents each method."""

    def __init__(self, options: PeerOptions, records: CallRecords, retried: Failures) -> None:
        self._records = records
        self._retried = retried
        self._options = options
        self._wire = DIRECT
        # The archive's path and the generation under which this group owns it; None without an archive.
        self._generation = (
            None if options.archive is None else (options.archive.uri(options.group), options.archive.generation)
        )
        self._opened_id: DirectoryId | None = None
        """The id of the directory that was opened, if any. `peek` returns another id if the directory was replaced."""
        self._changing: Callable[[str], AbstractContextManager[object]] = nullcontext
        """Encloses a change of the marker file with this name. An open file storage would otherwise undo it."""
        self._path = member_path(options.data_dir, options.group, options.member_id)

    def open_storage(self, reading: Reading) -> Storage:
        require_calls()
        options = self._options
        is_ours = is_file_storage(options.open_storage)
        opening = partial(
            partial(FileStorage.open, reading=reading) if is_ours else options.open_storage,
            self._path,
            group=options.group,
            member_id=options.member_id,
            segment_bytes_max=options.config.segment_bytes,
            allow_unsafe_data_dir=options.allow_unsafe_data_dir,
        )
        storage: Storage
        if is_ours:
            storage = opening()
        else:
            os.umask(0o077)  # so that the folder and the files that the persister creates are private from the start
            with reading():  # a custom storage does not say when it only reads
                storage = LabelledStorage(
                    opening, self._path, options.group, options.member_id, options.allow_unsafe_data_dir
                )
        if isinstance(storage, FileStorage):
            self._changing = storage.known_files.changing
        self._opened_id = storage.recovered.incarnation.directory_id
        return storage

    def peek(self) -> DirectoryId | None:
        return peek_identity(self._path, group=self._options.group, member_id=self._options.member_id)

    def open_transport(self, others: tuple[MemberId, ...], hello: bytes) -> Transport:
        options = self._options
        self._wire = subscribe(options.group, options.member_id) if options.faults else DIRECT
        return RayTransport(options.group, others, hello, self._wire, self._records, self._retried)

    def finish_sync(self, began_s: float) -> None:
        self._wire.finish_sync(began_s)

    def stopped_reason(self) -> str | None:
        """A new actor, as after a shutdown, may come with new code. So it retries a state machine that has stopped."""
        reason = read_stopped(self._path) if os.path.isdir(self._path) else None
        if reason is not None and reason.startswith(application_messages.MACHINE_STOPPED) and not was_restarted():
            self.clear_stopped()
            return None
        return reason

    def write_stopped(self, reason: str) -> None:
        """Write the STOPPED file, unless another directory has replaced ours: its member may be running."""
        if self._opened_id in (None, self.peek()):  # None: opening has failed, so there is no id to compare
            write_stopped(self._path, reason)

    def clear_stopped(self) -> None:
        if os.path.isdir(self._path):
            clear_stopped(self._path)

    def open_bucket(self, uri: str, options: Mapping[str, str]) -> Bucket:
        from raft_actors.archive.real_bucket import open_bucket  # noqa: PLC0415 - only a peer with an archive loads it

        return open_bucket(uri, options, must_exist=True)

    def dropped_archive(self) -> str | None:
        uri = None if self._generation is None else self._generation[0]
        try:
            with self._changing(COPY):
                before = exchange_archive_path(self._path, uri)
        except (OSError, StorageError):  # a full disk must not stop a member over a warning
            return None
        return before if uri is None else None

    def record_start(self, last: EntryId) -> Mapping[str, EntryId]:
        archive = self._options.archive
        earlier = (archive and archive.earlier_starts) or {}
        if not os.path.isdir(self._path):
            return earlier
        with self._changing(STARTS):
            return record_start(self._path, None if archive is None else archive.start_id, last, earlier)

    def superseded_reason(self) -> str | None:
        return settle_superseded(self._path, self._generation) if os.path.isdir(self._path) else None

    def write_superseded(self, reason: str) -> None:
        """Write the DEPOSED file, unless another directory has replaced ours: it may belong to the successor."""
        if self._generation is not None and self._opened_id == self.peek():
            with self._changing(SUPERSEDED):
                write_superseded(self._path, self._generation, reason)

    def restorable_id(self) -> str | None:
        return read_restorable_mark(self._path) if os.path.isdir(self._path) else None

    def write_restorable_mark(self, pending_id: str) -> None:
        if self._opened_id == self.peek():
            with self._changing(COUNTS):
                write_restorable_mark(self._path, pending_id)

    def end_process(self, why: str) -> None:
        LOG.error(
            "store=%s member=%s exits its process so that Ray restarts it (check `raft-kv status` if this repeats): %s",
            self._options.group,
            self._options.member_id,
            why,
        )
        end_process()  # not exit_actor: Ray must restart the actor
