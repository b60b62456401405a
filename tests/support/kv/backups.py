"""Backup files that a test makes."""

from __future__ import annotations

import shutil
from pathlib import Path

from raft_actors.application import settings as application_settings
from raft_actors.application.host import STATE_FORMAT
from raft_actors.application.settings import ApplicationSettings, SessionLimits
from raft_actors.core.entries import Configuration, Genesis, Member, SnapshotMeta
from raft_actors.core.types import GENESIS_ID, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.kv.config import Limits
from raft_actors.protocol.codec import pack_fields
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.storage.backups import BackupWriter
from raft_actors.storage.records import Identity
from raft_actors.storage.snapshots import SnapshotHeader

MEMBERS = (Member(member_id=MemberId(0), directory_id=DirectoryId(b"A" * 16), voter=True),)
HOST_PART = [STATE_FORMAT, 5, 1, bytes(16), bytes(16), 0, bytes(16), -1, 0]
"""What a member writes before its store's own part: applied up to entry 5, without sessions."""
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


OF_0_1_0, OF_0_2_0 = Path(__file__).parent / "of_0_1_0", Path(__file__).parent / "of_0_2_0"
"""The data directory of a store of one member, named prod, and its dump, as these releases wrote them."""


def copy_of(release: Path, folder: Path) -> str:
    """Returns a `data_dir` in `folder` that holds that store, with the modes that a member gives its files."""
    shutil.copytree(release / "prod", folder / "old" / "prod")
    for path in folder.glob("old/**/*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return str(folder / "old")
