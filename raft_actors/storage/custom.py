"""Makes the folder of a user's own storage (a *persister*) a data directory that the other processes recognise.

The keeper finds a member's data by the directory's id, and must know whether the directory is empty. It cannot read a
persister's files. So the member locks the folder, and copies both facts into a file of its own there, the *label*:

    {"group": "tally", "member_id": 0, "directory_id": "9f...", "settings": null}

`settings` are those of the genesis, the log's first record. They are null while the persister is empty.

Each fact is durable in the persister first, then in the label, and only then does the member act on it. So a folder
without a label has announced no id, and a folder whose label says "empty" has neither voted nor acknowledged an entry.
A crash between the two writes is repaired by the next opening. A persister that holds less than its label says has lost
data, or is another persister, and is rejected.

A persister that creates no folder, such as one in memory, gets no label.

A persister raises the exceptions of its own libraries. They are translated here into those of interface.py, so that the
peer reacts as it does to the file storage:

    an error in                                    becomes           so the peer
    writing a snapshot                             SnapshotFailed    takes another snapshot later
    reading a snapshot                             SnapshotDamaged   takes another one, or else restarts
    writing or compacting the log, if an OSError   StorageFailed     restarts, and never repeats the write
    the same, if another exception                 (unchanged)       stops: that may be a bug, which would recur
    `close`                                        StorageFailed     raises it from `kill`
    measuring, or discarding a snapshot's handle   (nothing)         continues
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from raft_actors.common.failures import describe
from raft_actors.core.effects import Record
from raft_actors.core.entries import Genesis, SnapshotMeta
from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId, LogIndex, MemberId
from raft_actors.errors import (
    DirectoryLocked,
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotGone,
    StorageError,
    StorageFailed,
)
from raft_actors.protocol.entries import encode_genesis
from raft_actors.storage.directory import PERSISTER, named_os_errors, read_identity, read_text, write_text
from raft_actors.storage.files import DIRECTORY_MODE, Files, closed_after
from raft_actors.storage.interface import DiskUsage, Recovered, SnapshotSink, SnapshotSource, Storage
from raft_actors.storage.protection import (
    check_location,
    check_ours,
    check_owners,
    make_directories,
    sync_ancestors,
    with_real_parent,
)
from raft_actors.storage.snapshots import SnapshotWriter
from raft_actors.storage.wal import FileStorage

LOG: Final = logging.getLogger("raft_actors.storage")

LAST_ERROR: Final = "PERSISTER_ERROR"
"""The file with the persister's latest error, for the next process: a failed write ends this one."""
GENESIS_COPY: Final = "PERSISTER_GENESIS"
"""The file with the genesis in hexadecimal, which tells other processes whose data the folder holds (summary.py)."""
ERROR_SHOWN_S: Final = 300.0
"""Seconds for which the status shows an error of the persister."""


class Label(NamedTuple):
    """The content of the PERSISTER file. Bytes are in hexadecimal."""

    group: str
    member_id: int
    directory_id: str
    settings: str | None


def read_label(path: str) -> Label | None:
    """Returns None unless a persister has opened this folder. Raises `StorageError` and OSError."""
    if (text := read_text(Files(), path, PERSISTER)) is None:
        return None
    try:
        label = Label(**json.loads(text))
        for digits in (label.directory_id, label.settings or ""):
            bytes.fromhex(digits)
    except (ValueError, TypeError) as damage:
        raise StorageError(
            f"{os.path.join(path, PERSISTER)} is damaged: delete this file and restart the member, which then writes "
            "the file again",
            path=path,
        ) from damage
    return label


@contextmanager
def locked_folder(path: str) -> Iterator[None]:
    """Locks the folder itself, because a persister may have a file named LOCK. Raises `DirectoryLocked`."""
    files = Files()
    with closed_after(files, files.open_directory(path)) as descriptor:
        check_ours(files, descriptor, path, stat.S_ISDIR, "directory")
        if not files.lock(descriptor):
            raise DirectoryLocked(
                f"data directory {path} is in use by another process; stop that process, or wait until it exits",
                path=path,
                holder="",
            )
        yield


class PersisterErrors:
    """Translates a persister's errors, logs them, and remembers the latest for the status. Thread-safe."""

    def __init__(self, path: str, subject: str) -> None:
        """`subject` begins each log line."""
        self._path, self._subject = path, subject
        self._latest, self._latest_s = "", 0.0
        self._saving = threading.Lock()

    def load(self) -> None:
        """Reads the error that an earlier process has left."""
        with suppress(StorageError, OSError):
            self._latest_s = os.path.getmtime(os.path.join(self._path, LAST_ERROR))
            self._latest = read_text(Files(), self._path, LAST_ERROR) or ""

    @property
    def latest(self) -> str | None:
        return self._latest if self._latest and time.time() - self._latest_s < ERROR_SHOWN_S else None

    @contextmanager
    def translated(
        self, method: str, into: type[StorageError] | None, only: type[Exception] = Exception
    ) -> Iterator[None]:
        """Encloses a call of the persister. An error of the type `only` is raised as `into`; None: it is swallowed."""
        try:
            yield
        except Exception as failure:
            if into is SnapshotDamaged and isinstance(failure, SnapshotGone):  # a normal answer to a reader
                raise
            sentence = f"the persister has failed in {method}: {describe(failure)}"
            self._note(sentence, failure)
            if not isinstance(failure, only):
                raise
            if into is not None:
                raise into(sentence) from failure

    def _note(self, sentence: str, failure: Exception) -> None:
        is_new = sentence != self.latest
        self._latest, self._latest_s = sentence, time.time()
        if is_new:
            LOG.warning("%s %s", self._subject, sentence, exc_info=failure)
            with self._saving, suppress(StorageError, OSError):  # the disk may be full, or the folder missing
                write_text(Files(), self._path, LAST_ERROR, sentence)


class PersisterSink:
    """A snapshot that a persister writes."""

    def __init__(self, sink: SnapshotSink, errors: PersisterErrors) -> None:
        self._sink, self._errors = sink, errors

    def write(self, chunk: bytes | memoryview) -> None:
        with self._errors.translated("SnapshotSink.write", SnapshotFailed):
            self._sink.write(chunk)

    def commit(self, *, read_back: bool = False) -> None:
        """Only a persister that wraps the file storage can `read_back`."""
        with self._errors.translated("SnapshotSink.commit", SnapshotFailed):
            if read_back and isinstance(self._sink, SnapshotWriter):
                self._sink.commit(read_back=True)
            else:
                self._sink.commit()

    def abandon(self) -> None:
        with self._errors.translated("SnapshotSink.abandon", None):
            self._sink.abandon()


class PersisterSource:
    """A snapshot that a persister reads."""

    def __init__(self, source: SnapshotSource, errors: PersisterErrors) -> None:
        self._source, self._errors = source, errors

    @property
    def meta(self) -> SnapshotMeta:
        with self._errors.translated("SnapshotSource.meta", SnapshotDamaged):
            return self._source.meta

    def chunks(self) -> Iterator[bytes]:
        with self._errors.translated("SnapshotSource.chunks", SnapshotDamaged):
            yield from self._source.chunks()

    def close(self) -> None:
        with self._errors.translated("SnapshotSource.close", None):
            self._source.close()


class LabelledStorage:
    """An open persister, whose folder is locked and labelled, and whose errors are translated."""

    def __init__(
        self, open_storage: Callable[[], Storage], path: str, group: str, member_id: MemberId, allow_unsafe: bool
    ) -> None:
        """Raises `StorageError`, OSError, and the persister's errors. After an error, nothing is left open."""
        self._check_owners = partial(check_owners, Files(), path, allow_unsafe)
        self._path = with_real_parent(Files(), path)
        self._group, self._member_id, self._allow_unsafe = group, member_id, allow_unsafe
        self._lock = ExitStack()
        self._is_locked = False
        self._log_bytes = 0
        self.errors = PersisterErrors(self._path, f"store={group} member={member_id}")
        with ExitStack() as undo:
            undo.callback(self._lock.close)
            with named_os_errors(path):
                make_directories(Files(), os.path.dirname(self._path), self._check_owners)
                self._lock_folder()
            try:
                self._storage = open_storage()
            except DirectoryLocked:  # a persister may wrap the file storage, which locks the folder itself
                self._lock.close()
                self._is_locked = False
                self._storage = open_storage()
            undo.callback(self._storage.close)
            self._update_label(self._storage.recovered.genesis)
            undo.pop_all()
        self.errors.load()
        if not self._is_locked:  # the persister keeps nothing here
            with suppress(OSError):
                os.rmdir(os.path.dirname(self._path))

    @property
    def recovered(self) -> Recovered:
        return self._storage.recovered

    @property
    def log_bytes(self) -> int:
        with self.errors.translated("log_bytes", None):
            self._log_bytes = self._storage.log_bytes
        return self._log_bytes

    def measure(self) -> DiskUsage | None:
        usage = None
        with self.errors.translated("measure", None):
            usage = self._storage.measure()
        return usage

    @property
    def file_storage(self) -> FileStorage | None:
        """The persister, if it extends the file storage. Only then are its files checked (lost_files.py)."""
        return self._storage if isinstance(self._storage, FileStorage) else None

    def write_genesis(self, genesis: Genesis) -> None:
        with self.errors.translated("write_genesis", StorageFailed, only=OSError):
            self._storage.write_genesis(genesis)
        self._update_label(genesis)

    def write(self, records: Sequence[Record]) -> None:
        with self.errors.translated("write", StorageFailed, only=OSError):
            self._storage.write(records)

    def mark_synced(self) -> None:
        with self.errors.translated("mark_synced", StorageFailed, only=OSError):
            self._storage.mark_synced()

    def compact(self, to: LogIndex) -> None:
        with self.errors.translated("compact", StorageFailed, only=OSError):
            self._storage.compact(to)

    def begin_snapshot(self, meta: SnapshotMeta) -> SnapshotSink:
        with self.errors.translated("begin_snapshot", SnapshotFailed):
            return PersisterSink(self._storage.begin_snapshot(meta), self.errors)

    def open_snapshot(self, index: LogIndex) -> SnapshotSource:
        with self.errors.translated("open_snapshot", SnapshotDamaged):
            return PersisterSource(self._storage.open_snapshot(index), self.errors)

    def close(self) -> None:
        with self._lock, self.errors.translated("close", StorageFailed):
            self._storage.close()

    def _lock_folder(self) -> bool:
        """Also closes the folder to other users. Returns False while the persister has not created its folder."""
        if not self._is_locked and os.path.lexists(self._path):
            self._check_owners()
            check_location(Files(), self._path, self._allow_unsafe)
            self._lock.enter_context(locked_folder(self._path))
            self._is_locked = True
            os.chmod(self._path, DIRECTORY_MODE)
        return self._is_locked

    def _update_label(self, genesis: Genesis | None) -> None:
        path, directory_id = self._path, self._storage.recovered.incarnation.directory_id
        if len(directory_id) != DIRECTORY_ID_BYTES:
            raise StorageError(
                f"your storage reports a directory_id of length {len(directory_id)}: draw it once with "
                f"os.urandom({DIRECTORY_ID_BYTES}), and store it"
            )
        new = Label(
            self._group, self._member_id, directory_id.hex(), None if genesis is None else genesis.settings.hex()
        )
        with named_os_errors(path):
            file_storage_id = self._file_storage_id()
            if file_storage_id == directory_id or not self._lock_folder():  # a wrapped file storage needs no label
                return
            old = read_label(path)
            if old != new and (file_storage_id is not None or (old is not None and old.settings is not None)):
                raise StorageError(
                    f"data directory {path} has data that your storage did not find: shut the store down, and start it "
                    "with the storage that wrote the data; if this member's data is lost, replace the member",
                    path=path,
                )
            if old != new:
                sync_ancestors(Files(), path)
                write_text(Files(), path, PERSISTER, json.dumps(new._asdict()))
            if genesis is not None and read_text(Files(), path, GENESIS_COPY) is None:
                write_text(Files(), path, GENESIS_COPY, encode_genesis(genesis).hex())

    def _file_storage_id(self) -> DirectoryId | None:
        """An IDENTITY that cannot be read may be a file of the persister: RocksDB has one of that name."""
        files = Files()
        with (
            suppress(StorageError, FileNotFoundError),
            closed_after(files, files.open_directory(self._path)) as descriptor,
        ):
            if identity := read_identity(files, descriptor, self._path, self._group, self._member_id):
                return identity.directory_id
        return None


def delete_labelled(path: str) -> None:
    """Deletes a persister's folder. The label goes last, so that an interrupted deletion can be retried.

    Raises `DirectoryLocked` while the persister is open, and OSError.
    """
    with locked_folder(path):
        empty_folder(path)
        os.rmdir(path)


def empty_folder(path: str) -> None:
    """Deletes the content of a persister's folder, whose lock the caller holds. Raises OSError."""
    for entry in sorted(os.scandir(path), key=lambda entry: entry.name == PERSISTER):
        if entry.is_dir(follow_symlinks=False):
            shutil.rmtree(entry.path)
        else:
            os.unlink(entry.path)
