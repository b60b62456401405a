"""What Ray's head stores for a keeper: that its start is complete, its recovery, cluster and settings (ADR 51).

See also: when a recovery begins (recovery.py).

Ray restarts a keeper with its original arguments. The records add what a restarted keeper cannot learn from the members
if none of them is running. They are stored where Ray stores the arguments, and they name the keeper or its start, so a
later keeper never reads them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from hashlib import blake2b
from typing import Any

from raft_actors.cluster.options import GroupOptions
from raft_actors.network.actors import runtime_context
from raft_actors.network.ray_internals import read_from_head, write_to_head


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryRecord:
    """How far the latest recovery has come."""

    number: int
    """1 for the first recovery since the group was started."""
    reason: str
    spread: int = 0
    """The number of machines that the members were on before the loss. The keeper spreads them as widely again."""
    has_old_members: bool = True
    """Whether actors from before this recovery may exist. While they may, the keeper creates no member."""
    loss: str | None = None
    """What the recovery continues from, and what may be lost. None if the group's own data has not been replaced."""
    replaced_cluster: str | None = None
    """The id of the cluster that `loss` concerns, in hexadecimal."""
    abandoned_cluster: str | None = None
    """The cluster that the previous recovery had restored, if the lost majority returned before that cluster served."""
    is_complete: bool = False
    """Whether the group has served again. Until then, a further recovery inherits `loss` and `replaced_cluster`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsRecord:
    """The dynamic settings that the keeper has last read in the log. A recovery begins a new log without them."""

    values: Mapping[str, float]
    cluster: str
    index: int
    """The index of the configuration that held the values, in the log of `cluster`."""


def options_after(record: RecoveryRecord, options: GroupOptions) -> GroupOptions:
    """Returns the options for the archive's part of this recovery.

    A recovery is a start of its own, so that lost members which are still running are superseded. The requests of the
    original start are not repeated: its `restore_point` would undo flushed writes, and its `take_over` would stop a
    cluster that has acquired the archive since.
    """
    assert options.archive is not None, "a group without an archive is never recovered by its keeper"
    start_id = blake2b(f"{options.archive.start_id} {record.number}".encode(), digest_size=8).hexdigest()
    archive = replace(options.archive, start_id=start_id, recovers=options.archive.recovers or options.archive.start_id)
    return replace(options.without_requests(), archive=archive)


def write_start(group: str) -> None:
    """Records that this keeper's group has started. The record replaces that of an earlier keeper of the same name."""
    write_to_head(f"start:{group}", runtime_context().get_actor_id())


def has_start(group: str) -> bool:
    """Whether a process of this keeper has called `write_start`."""
    stored = read_from_head(f"start:{group}")
    return stored is not None and stored.decode() == runtime_context().get_actor_id()


def read_recovery(options: GroupOptions) -> RecoveryRecord | None:
    fields = _read(options, "recovery")
    return None if fields is None else RecoveryRecord(**fields)


def write_recovery(options: GroupOptions, record: RecoveryRecord) -> None:
    _write(options, "recovery", asdict(record))


def read_cluster(options: GroupOptions) -> str | None:
    """Returns the id of the cluster that this start has resumed or restored, in hexadecimal."""
    cluster: str | None = _read(options, "cluster")
    return cluster


def write_cluster(options: GroupOptions, cluster: str | None) -> None:
    _write(options, "cluster", cluster)


def read_settings(options: GroupOptions) -> SettingsRecord | None:
    fields = _read(options, "settings")
    return None if fields is None else SettingsRecord(**fields)


def write_settings(options: GroupOptions, record: SettingsRecord) -> None:
    _write(options, "settings", asdict(record))


def _read(options: GroupOptions, name: str) -> Any:
    if options.archive is None:
        return None
    stored = read_from_head(_key(options, name))
    return None if stored is None else json.loads(stored)


def _write(options: GroupOptions, name: str, value: object) -> None:
    write_to_head(_key(options, name), json.dumps(value))


def _key(options: GroupOptions, name: str) -> str:
    assert options.archive is not None, "only a group with an archive has records"
    return f"{name}:{options.group}:{options.archive.start_id}"
