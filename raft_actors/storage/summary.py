"""Reads whose data a directory holds, how much, and from when, without taking its lock or replaying its log.

A survey calls these functions for each of a group's directories, which may be in use, quarantined or damaged. So they
raise nothing, and skip each file that they cannot read.
"""

from __future__ import annotations

import os
import time
from contextlib import closing, suppress
from typing import NamedTuple

from raft_actors.config import MIB
from raft_actors.core.entries import Genesis
from raft_actors.core.types import DirectoryId
from raft_actors.errors import RaftActorsError
from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.entries import decode_genesis
from raft_actors.storage.backups import BackupReader
from raft_actors.storage.custom import GENESIS_COPY
from raft_actors.storage.directory import LOCK, SEGMENT_SUFFIX, SNAPSHOT_SUFFIX, read_text
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import SCANNED_BYTES
from raft_actors.storage.log_state import ImpossibleRecord
from raft_actors.storage.records import GENESIS, decode_segment_header, last_crc, read_frame, record_offsets


class FileTotals(NamedTuple):
    """The size of a directory's files, and when the oldest and the newest were written, in seconds since 1970."""

    size_bytes: int = 0
    first_s: float = 0.0
    last_s: float = 0.0

    def __str__(self) -> str:
        first, last = (time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(each)) for each in (self.first_s, self.last_s))
        return f"{size_in_words(self.size_bytes)}, written from {first} to {last} UTC" if self.last_s else "no files"


def size_in_words(size_bytes: int) -> str:
    return f"{size_bytes:,} bytes" if size_bytes < MIB else f"{size_bytes / MIB:,.1f} MiB"


def totals_of(path: str) -> FileTotals:
    """Ignores LOCK, which is written whenever the directory is inspected."""
    files = []
    for folder, _, names in os.walk(path):
        for name in set(names) - {LOCK}:
            with suppress(OSError):
                files.append(os.lstat(os.path.join(folder, name)))
    times_s = [each.st_mtime for each in files] or [0.0]
    return FileTotals(sum(each.st_size for each in files), min(times_s), max(times_s))


def peek_genesis(path: str, directory_id: DirectoryId | None) -> Genesis | None:
    """Returns the genesis of the directory's cluster; None if it has none, or no intact copy of it.

    Skips the files of other directories, unless `directory_id` is None because IDENTITY is damaged.
    """
    with suppress(OSError, RaftActorsError, Malformed, ValueError):
        if (digits := read_text(Files(), path, GENESIS_COPY)) is not None:
            return decode_genesis(bytes.fromhex(digits))
    names = []
    with suppress(OSError):
        # Snapshots first, and then the newest segments: an older one may end with a genesis that a crash has undone.
        names = sorted(name for name in os.listdir(path) if name.endswith((SEGMENT_SUFFIX, SNAPSHOT_SUFFIX)))
    for name in reversed(names):
        read = _from_snapshot if name.endswith(SNAPSHOT_SUFFIX) else _from_segment
        with suppress(OSError, RaftActorsError, Malformed, ImpossibleRecord):
            if (found := read(os.path.join(path, name))) and directory_id in (None, found[0]):
                return found[1]
    return None


def _from_snapshot(file: str) -> tuple[DirectoryId, Genesis]:
    with closing(BackupReader(file)) as reader:
        return reader.snapshot_header.identity.directory_id, reader.snapshot_header.genesis


def _from_segment(file: str) -> tuple[DirectoryId, Genesis] | None:
    with open(file, "rb") as opened:
        data = opened.read(SCANNED_BYTES)
    for kind, at in record_offsets(data):
        if kind == GENESIS:
            header, record = read_frame(data, 0, len(data), 0), read_frame(data, at, len(data), last_crc(data[:at]))
            if header is not None and record is not None:
                return decode_segment_header(header).identity.directory_id, decode_genesis(record.body)
    return None
