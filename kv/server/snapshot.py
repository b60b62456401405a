"""The state of the store in a snapshot: its fields, and how they are read again.

See also: when a snapshot is made, and what becomes of one (machine.py); files (raft_actors/storage).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from raft_actors.errors import ConfigError, VersionDiffers
from raft_actors.kv.config import Limits, decode_settings
from raft_actors.kv.protocol import names
from raft_actors.kv.protocol.commands import is_count
from raft_actors.kv.protocol.encoded import INT64_MAX, INTERNAL, ITEM, SETTINGS, Rope, is_encoded, pack, unpack
from raft_actors.kv.server.leases import LEASES_MAX, LeaseRow
from raft_actors.kv.server.names import parse_settings
from raft_actors.kv.server.queue_entries import is_well_formed
from raft_actors.kv.server.rate_limits import LIMITERS_MAX, Bucket
from raft_actors.protocol.codec import FieldReader, Malformed

SNAPSHOT_FORMAT: Final = "raft-actors kv 4"


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotContent:
    """The content of a snapshot of the store."""

    limits: Limits
    write_count: int
    paused_until_ms: int
    leases: list[LeaseRow]
    rates: list[tuple[bytes, Bucket]]
    """Rows of `RateTable`."""
    items: Iterator[tuple[bytes, Rope]]
    """Keys and values, ascending, read lazily; iteration may raise `Malformed`."""


def read_snapshot(chunks: Iterable[memoryview]) -> SnapshotContent:
    """The reverse of `KVMachine.snapshot`. Raises `Malformed`, and `VersionDiffers` for another machine version."""
    reader = FieldReader(chunks)
    snapshot_format = reader.read(str)
    if not snapshot_format.startswith("raft-actors kv "):
        raise Malformed("the header is not one of this store")
    if snapshot_format != SNAPSHOT_FORMAT:
        raise VersionDiffers(
            f"the snapshot has format {snapshot_format!r} and this process knows {SNAPSHOT_FORMAT!r}: "
            "use the version of raft-actors that wrote it"
        )
    try:
        limits = decode_settings(reader.read(bytes))
    except ConfigError as broken:
        raise Malformed("the limits are invalid") from broken
    write_count, paused_until_ms = reader.read(int), reader.read_count(INT64_MAX)
    lease_count, rate_count = reader.read_count(LEASES_MAX), reader.read_count(LIMITERS_MAX)
    key_count = reader.read_count(write_count)  # every key took at least one write
    leases = [_read_lease(reader, write_count) for _ in range(lease_count)]
    if any(before.lease_id >= after.lease_id for before, after in pairwise(leases)):
        raise Malformed("the leases are not in order")
    return SnapshotContent(
        limits=limits,
        write_count=write_count,
        paused_until_ms=paused_until_ms,
        leases=leases,
        rates=[_read_bucket(reader) for _ in range(rate_count)],
        items=_read_items(reader, write_count, {lease.lease_id for lease in leases}, key_count),
    )


def _read_lease(reader: FieldReader, write_count: int) -> LeaseRow:
    lease = LeaseRow(
        reader.read_count(write_count),
        *(reader.read(int), reader.read(int), reader.read(bytes)),
        *(reader.read(bytes), reader.read_count(names.COUNT_MAX)),
        *(reader.read_count(names.COUNT_MAX), reader.read_count(write_count)),
    )
    is_consistent = bool(lease.wait_queue) != bool(lease.cohort) or not any(lease[4:])
    is_void_contender = not lease.ttl_ms and any(lease[4:])
    if not lease.lease_id or lease.ttl_ms < 0 or lease.deadline_ms < 0 or not is_consistent or is_void_contender:
        raise Malformed("a lease is invalid")
    return lease


def bucket_fields(row: tuple[bytes, Bucket]) -> tuple[bytes, bytes]:
    name, bucket = row
    return name, pack(names.encode_settings(bucket.settings), bucket.level, bucket.at_ms)


def _read_bucket(reader: FieldReader) -> tuple[bytes, Bucket]:
    name, row = reader.read(bytes), reader.read(bytes)
    with suppress(ValueError):
        data, level, at_ms = unpack(row)
        settings = names.decode_settings(names.NameKind.RATE_LIMITER, data)
        if "per_s" in settings and is_count(level) and is_count(at_ms):
            return names.decode_name(name), Bucket(settings, level, at_ms)
    raise Malformed("a rate limiter is invalid")


def _read_items(reader: FieldReader, write_count: int, lease_ids: set[int], count: int) -> Iterator[tuple[bytes, Rope]]:
    before = b""
    for _ in range(count):
        key, version, lease_id = reader.read(bytes), reader.read(int), reader.read(int)
        expires_ms, value = reader.read(int), reader.read(bytes)
        if expires_ms < 0 or (expires_ms and key >= INTERNAL):
            raise Malformed("a key's expiry is invalid")
        if lease_id and lease_id not in lease_ids:
            raise Malformed("a key belongs to a lease that is not there")
        if key <= before:
            raise Malformed("the keys are not in order")
        if not 0 < version <= write_count:
            raise Malformed("a version is beyond the last write")
        if not is_encoded(value):
            raise Malformed("a value is of no known kind")
        if key.startswith(ITEM) and not is_well_formed(key, is_leased=lease_id > 0):
            raise Malformed("an item that is in no queue")
        if key.startswith(SETTINGS):
            try:
                parse_settings(key, value)
            except ValueError:
                raise Malformed("the settings of a name are invalid") from None
        yield key, Rope.of(value, version, lease_id, expires_ms)
        before = key
    reader.require_end()
