"""The few facts that a keeper stores on Ray's head node: whether its start is complete, the progress of a recovery,
and the group's cluster id, settings and rollbacks.

Ray restarts a keeper with its original arguments. The records add what a restarted keeper cannot learn from the members
if none of them is running. For example, a keeper crashes while it kills the old members of a recovery, and the next
process reads that the remaining members must be killed too.

The records are stored where Ray stores the arguments, and they name the keeper or its start, so a later keeper never
reads them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from hashlib import blake2b
from typing import Any

from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.entries import Genesis
from raft_actors.network.actors import runtime_context
from raft_actors.network.ray_internals import read_from_head, write_to_head
from raft_actors.protocol.entries import decode_genesis, encode_genesis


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
    """The dynamic settings that the keeper has last read in the log. The archive may not have them yet."""

    values: Mapping[str, float]
    cluster: str
    index: int
    """The index of the configuration that held the values, in the log of `cluster`."""


def options_after(record: RecoveryRecord, options: GroupOptions) -> GroupOptions:
    """Returns the options for the archive's part of this recovery.

    A recovery is a start of its own, so that lost members which are still running are superseded. The requests of the
    original start are not repeated: its `restore_point` would undo flushed writes, and its `take_over` would stop a
    cluster that has acquired the archive since. Only `restore_from` and its point stay, because a group that is lost
    before its first upload has to be created again.
    """
    assert options.archive is not None, "a store without an archive is never recovered by its keeper"
    start_id = blake2b(f"{options.archive.start_id} {record.number}".encode(), digest_size=8).hexdigest()
    archive = replace(options.archive, start_id=start_id, recovers=options.archive.recovers or options.archive.start_id)
    point = None if options.restore_from is None else options.restore_point
    return replace(options.without_requests(), archive=archive, restore_from=options.restore_from, restore_point=point)


class RecordStore:
    """The key-value store of Ray's head."""

    def keeper_id(self) -> str:
        """Returns the id of the keeper's actor, which is the same in all of its processes."""
        return str(runtime_context().get_actor_id())

    def get(self, key: str) -> bytes | None:
        return read_from_head(key)

    def put(self, key: str, value: str) -> None:
        write_to_head(key, value)


class KeeperRecords:
    """The records of one keeper. Only a group with an archive has other records than that of its start."""

    def __init__(self, options: GroupOptions, store: RecordStore) -> None:
        self._group, self._archive, self._store = options.group, options.archive, store

    def write_start(self, genesis: Genesis) -> None:
        """Records that the group has started, as the cluster with this genesis. The record replaces that of an earlier
        keeper of the same name."""
        self._store.put(f"start:{self._group}", f"{self._store.keeper_id()} {encode_genesis(genesis).hex()}")

    def read_start(self) -> Genesis | None:
        """Returns what a process of this keeper has given to `write_start`, if any."""
        keeper_id, _, digits = (self._store.get(f"start:{self._group}") or b"").decode().rpartition(" ")
        return decode_genesis(bytes.fromhex(digits)) if keeper_id == self._store.keeper_id() else None

    def read_recovery(self) -> RecoveryRecord | None:
        fields = self._read("recovery")
        return None if fields is None else RecoveryRecord(**fields)

    def write_recovery(self, record: RecoveryRecord) -> None:
        self._write("recovery", asdict(record))

    def read_cluster(self) -> str | None:
        """Returns the id of the cluster that this start has resumed or restored, in hexadecimal."""
        cluster: str | None = self._read("cluster")
        return cluster

    def write_cluster(self, cluster: str | None) -> None:
        self._write("cluster", cluster)

    def read_settings(self) -> SettingsRecord | None:
        fields = self._read("settings")
        return None if fields is None else SettingsRecord(**fields)

    def write_settings(self, record: SettingsRecord) -> None:
        self._write("settings", asdict(record))

    def read_rollbacks(self) -> list[str]:
        """Returns the restore points to which the group has gone back, as the archive listed them at this start."""
        return self._read("rollbacks") or []

    def write_rollbacks(self, points: Sequence[str]) -> None:
        self._write("rollbacks", points)

    def _read(self, name: str) -> Any:
        stored = None if self._archive is None else self._store.get(self._key(name))
        return None if stored is None else json.loads(stored)

    def _write(self, name: str, value: object) -> None:
        self._store.put(self._key(name), json.dumps(value))

    def _key(self, name: str) -> str:
        assert self._archive is not None, "only a store with an archive has records"
        return f"{name}:{self._group}:{self._archive.start_id}"
