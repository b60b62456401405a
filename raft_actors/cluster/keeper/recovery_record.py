"""The record of a group's latest recovery, which Ray's head stores for the keeper (docs/internals/adr/0051).

See also: when a recovery begins (recovery.py).

Ray restarts a keeper with its original arguments, and a recovery makes some of them wrong. The record amends those
arguments. It is stored where Ray stores them, and its key names the keeper's start, so a later keeper never reads it.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from hashlib import blake2b

from ray.experimental import internal_kv

from raft_actors.cluster.options import GroupOptions
from raft_actors.network.head import ask_head
from raft_actors.network.names import NAMESPACE


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryRecord:
    """How far the latest recovery has come."""

    number: int
    """1 for the first recovery since the group was started."""
    reason: str
    has_old_members: bool = True
    """Whether actors from before this recovery may exist. While they may, the keeper creates no member."""
    loss: str | None = None
    """What the recovery continues from, and what may be lost. None if the group's own data has not been replaced."""
    replaced_cluster: str | None = None
    """The id of the cluster that `loss` concerns, in hexadecimal."""


def options_after(record: RecoveryRecord, options: GroupOptions) -> GroupOptions:
    """Returns the options for the archive's part of this recovery.

    A recovery is a start of its own, so that lost members which are still running are superseded. The requests of the
    original start are not repeated: its `restore_point` would undo flushed writes, and its `take_over` would stop a
    cluster that has acquired the archive since.
    """
    assert options.archive is not None, "a group without an archive is never recovered by its keeper"
    start_id = blake2b(f"{options.archive.start_id} {record.number}".encode(), digest_size=8).hexdigest()
    archive = replace(options.archive, start_id=start_id)
    return replace(options, archive=archive, take_over=False, restore_point=None, restore_from=None, expected={})


def read_record(options: GroupOptions) -> RecoveryRecord | None:
    if options.archive is None:
        return None
    stored = ask_head(lambda: internal_kv._internal_kv_get(_key(options), namespace=NAMESPACE))
    return None if stored is None else RecoveryRecord(**json.loads(stored))


def write_record(options: GroupOptions, record: RecoveryRecord) -> None:
    stored = json.dumps(asdict(record))
    ask_head(lambda: internal_kv._internal_kv_put(_key(options), stored, namespace=NAMESPACE), once=True)


def _key(options: GroupOptions) -> str:
    assert options.archive is not None, "a group without an archive has no record of a recovery"
    return f"recovery:{options.group}:{options.archive.start_id}"
