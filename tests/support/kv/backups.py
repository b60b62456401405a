"""Builds backup files and data directories without running a store."""

from __future__ import annotations

from pathlib import Path

import msgpack

from raft_actors.core.entries import Configuration, Genesis, Member, SnapshotMeta
from raft_actors.core.types import GENESIS_ID, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.kv.config import MACHINE_VERSION, Limits
from raft_actors.protocol.codec import pack_fields
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.server import settings as application_settings
from raft_actors.server.applier import STATE_FORMAT
from raft_actors.server.settings import ApplicationSettings, SessionLimits
from raft_actors.storage.backups import BackupWriter
from raft_actors.storage.records import Identity
from raft_actors.storage.snapshots import SnapshotHeader
from raft_actors.storage.wal import FileStorage

MEMBERS = (Member(member_id=MemberId(0), directory_id=DirectoryId(b"A" * 16), voter=True),)
HOST_PART = [STATE_FORMAT, 5, 1, bytes(16), bytes(16), 0, bytes(16), -1, 0]
"""The applier's header in a snapshot: applied up to entry 5, without sessions."""
LIMITS = Limits(value_bytes_max=2048)
SESSIONS = SessionLimits(sessions_max=7)
STATE = b"".join(pack_fields([STATE_FORMAT, 5, 1]))


def settings_of(machine: bytes) -> bytes:
    return application_settings.encode_settings(ApplicationSettings(sessions=SESSIONS, machine=machine))


def saved(path: Path, settings: bytes, state: bytes = STATE, stamp_ms: int = 0) -> str:
    genesis = Genesis(
        cluster_id=cluster_id_of("old", MEMBERS, settings),
        group="old",
        configuration=Configuration(members=MEMBERS),
        settings=settings,
    )
    meta = SnapshotMeta(
        last=EntryId(Term(1), LogIndex(5)),
        stamp_ms=stamp_ms,
        configuration_id=GENESIS_ID,
        configuration=genesis.configuration,
    )
    identity = Identity(directory_id=MEMBERS[0].directory_id, group="old", member_id=MemberId(0))
    writer = BackupWriter(
        str(path / "file"), SnapshotHeader(identity=identity, genesis=genesis, meta=meta), replace=True
    )
    writer.write(state)
    writer.commit()
    return str(path / "file")


OLDER_SETTINGS = settings_of(msgpack.packb({"machine_version": MACHINE_VERSION - 1, "created_by": "0.9.1"}))
"""The settings of a store that an imaginary earlier release created."""


def older_data_dir(folder: Path) -> str:
    """Returns a `data_dir` in `folder` with a stopped store of one member, named prod, that has `OLDER_SETTINGS`."""
    data_dir = folder / "old"
    storage = FileStorage.open(
        str(data_dir / "prod" / "0"), group="prod", member_id=MemberId(0), segment_bytes_max=2**20
    )
    members = (Member(member_id=MemberId(0), directory_id=storage.recovered.incarnation.directory_id, voter=True),)
    storage.write_genesis(
        Genesis(
            cluster_id=cluster_id_of("prod", members, OLDER_SETTINGS),
            group="prod",
            configuration=Configuration(members=members),
            settings=OLDER_SETTINGS,
        )
    )
    storage.close()
    return str(data_dir)
