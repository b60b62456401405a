"""The snapshot format of the key-value state machine: packs the keys, and reads and validates a whole snapshot.

A snapshot is a flat stream of msgpack fields: limits, counters, leases and rate limiters, then each key with its
*record* (value, version, lease and expiry). `KVMachine` uses this file, and so does `raft-kv dump`.

    format          its name; in format 5 also the fields of the `KeyClock`
    header          limits, write count, log time, end of the pause, numbers of leases, limiters and keys
    each lease      id, TTL, deadline, holder, wait queue, permits, rank or flags, cohort (see `LeaseRow`)
    each limiter    name, and its packed settings, level and time
    each key        key, record (key_records.py); in ascending order

Queues and lasting settings are internal keys, so they need no section of their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, compress, pairwise
from operator import itemgetter, lt
from typing import Any, Final

from raft_actors.errors import ConfigError, IncompatibleVersion
from raft_actors.kv.config import Limits, decode_settings
from raft_actors.kv.protocol import names
from raft_actors.kv.protocol.commands import is_count
from raft_actors.kv.protocol.encoded import (
    INT64_MAX,
    INTERNAL,
    ITEM,
    KIND_BYTES,
    OVERFLOW,
    SETTINGS,
    Rope,
    pack,
    unpack,
)
from raft_actors.kv.protocol.leases import BARRIER
from raft_actors.kv.server.key_clock import STOPPED_MS_MAX, KeyClock
from raft_actors.kv.server.key_records import BODY_AT, HEAD, Block, Record, record_parts
from raft_actors.kv.server.leases import LEASES_MAX, LeaseRow
from raft_actors.kv.server.names import parse_settings
from raft_actors.kv.server.queue_entries import is_well_formed
from raft_actors.kv.server.rate_limits import LIMITERS_MAX, TokenBucket, parse_overflow
from raft_actors.protocol.codec import FieldReader, Malformed, bytes_head, pack_byte_fields
from raft_actors.server.frozen import BLOCK_KEYS_MAX

SNAPSHOT_FORMAT: Final = "raft-actors kv 5"
FORMAT_WITHOUT_CLOCK: Final = "raft-actors kv 4"
"""Of a state whose log has had no reading of the wall clock, which includes every state up to release 4.0."""
FRAGMENT_BYTES_MAX: Final = 256 * 1024
"""Most bytes of keys and records that are packed in one step."""
HOLDS_OR_CONFIRMED: Final = 1
WANTS_LOCK: Final = 2
"""The flags of a lease that is in a wait queue. Such a lease has no rank, so the rank's field stores their sum. The
first flag means "holds" at a lock or semaphore, and "has confirmed" at a barrier."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotContent:
    """The content of a snapshot of the store."""

    key_clock: KeyClock
    limits: Limits
    write_count: int
    now_ms: int
    paused_until_ms: int
    leases: list[LeaseRow]
    rates: list[tuple[bytes, TokenBucket]]
    """Rows of `RateTable`."""
    blocks: Iterator[Block]
    """Keys and records, ascending, read lazily; iteration may raise `Malformed`."""


def read_snapshot(chunks: Iterable[memoryview]) -> SnapshotContent:
    """The reverse of `KVMachine.snapshot`. Raises `Malformed`, and `IncompatibleVersion` for another machine
    version."""
    reader = FieldReader(chunks)
    snapshot_format = reader.read(str)
    if not snapshot_format.startswith("raft-actors kv "):
        raise Malformed("the header is not one of this store")
    if snapshot_format not in (SNAPSHOT_FORMAT, FORMAT_WITHOUT_CLOCK):
        raise IncompatibleVersion(
            f"the snapshot has format {snapshot_format!r} and this process knows {SNAPSHOT_FORMAT!r}: "
            "use the version of raft-actors that wrote it"
        )
    key_clock = KeyClock()
    if snapshot_format == SNAPSHOT_FORMAT:
        key_clock = KeyClock(*map(reader.read_count, (STOPPED_MS_MAX, INT64_MAX, INT64_MAX, INT64_MAX)))
    try:
        limits = decode_settings(reader.read(bytes))
    except ConfigError as broken:
        raise Malformed("the limits are invalid") from broken
    write_count, now_ms = reader.read_count(INT64_MAX), reader.read_count(INT64_MAX)
    paused_until_ms = reader.read_count(INT64_MAX)
    lease_count, rate_count = reader.read_count(LEASES_MAX), reader.read_count(LIMITERS_MAX)
    key_count = reader.read_count(write_count)  # every key took at least one write
    leases = [_read_lease(reader, write_count) for _ in range(lease_count)]
    if any(before.lease_id >= after.lease_id for before, after in pairwise(leases)):
        raise Malformed("the leases are not in order")
    return SnapshotContent(
        key_clock=key_clock,
        limits=limits,
        write_count=write_count,
        now_ms=now_ms,
        paused_until_ms=paused_until_ms,
        leases=leases,
        rates=[_read_bucket(reader) for _ in range(rate_count)],
        blocks=_read_blocks(reader, write_count, {lease.lease_id for lease in leases}, key_count),
    )


def format_fields(clock: KeyClock) -> tuple[str | int, ...]:
    """Returns a snapshot's first fields."""
    return (SNAPSHOT_FORMAT, *clock) if any(clock) else (FORMAT_WITHOUT_CLOCK,)


def lease_fields(row: LeaseRow) -> tuple[int | bytes, ...]:
    """Returns the eight fields that a snapshot stores for a lease."""
    flags = HOLDS_OR_CONFIRMED * (row.is_holder or row.is_confirmed) + WANTS_LOCK * row.wants_lock
    return *row[:4], row.wait_queue, row.permits, flags if row.wait_queue else row.rank, row.cohort


def _read_lease(reader: FieldReader, write_count: int) -> LeaseRow:
    lease = LeaseRow(
        lease_id=reader.read_count(write_count),
        ttl_ms=reader.read(int),
        deadline_ms=reader.read(int),
        holder=reader.read(bytes),
        wait_queue=reader.read(bytes),
        permits=reader.read_count(names.COUNT_MAX),
        rank=reader.read_count(names.COUNT_MAX),
        cohort=reader.read_count(write_count),
    )
    # A contender is either in a wait queue or has passed a barrier (`cohort`), never both. Any other lease leaves all
    # fields from `wait_queue` on empty.
    has_contender_fields = any(lease[4:])
    is_consistent = bool(lease.wait_queue) != bool(lease.cohort) or not has_contender_fields
    is_void_contender = not lease.ttl_ms and has_contender_fields
    if not lease.lease_id or lease.ttl_ms < 0 or lease.deadline_ms < 0 or not is_consistent or is_void_contender:
        raise Malformed("a lease is invalid")
    if not lease.wait_queue:
        return lease
    flags, lease = lease.rank, lease._replace(rank=0)
    if lease.wait_queue.startswith(BARRIER):
        return lease._replace(is_confirmed=bool(flags & HOLDS_OR_CONFIRMED))
    return lease._replace(is_holder=bool(flags & HOLDS_OR_CONFIRMED), wants_lock=bool(flags & WANTS_LOCK))


def bucket_fields(row: tuple[bytes, TokenBucket]) -> tuple[bytes, bytes]:
    name, bucket = row
    return name, pack(names.encode_settings(bucket.settings), bucket.level, bucket.at_ms)


def _read_bucket(reader: FieldReader) -> tuple[bytes, TokenBucket]:
    name, row = reader.read(bytes), reader.read(bytes)
    with suppress(ValueError):
        data, level, at_ms = unpack(row)
        settings = names.decode_settings(names.NameKind.RATE_LIMITER, data)
        if "per_s" in settings and is_count(level) and is_count(at_ms):
            return names.decode_name(name), TokenBucket(settings, level, at_ms)
    raise Malformed("a rate limiter is invalid")


def pack_keys(runs: Iterable[list[tuple[bytes, Record]]]) -> Iterator[bytes]:
    """Yields each key and its record as two fields. A *run* is a list of consecutive keys with their records.

    A small run is packed in one step. A run with long values is yielded part by part, so that no value is copied. The
    bytes are the same either way, and do not depend on where the runs end.
    """
    for run in filter(None, runs):
        fields: list[Any] = list(chain.from_iterable(run))
        if Rope not in map(type, fields) and sum(map(len, fields)) <= FRAGMENT_BYTES_MAX:
            yield pack_byte_fields(fields)
            continue
        for key, record in run:
            head, *rest = parts = record_parts(record)
            yield b"".join((bytes_head(len(key)), key, bytes_head(sum(map(len, parts))), head))
            yield from rest


def _read_blocks(reader: FieldReader, write_count: int, lease_ids: set[int], count: int) -> Iterator[Block]:
    """Reads and validates `count` keys with their records, a block at a time."""
    before = b""  # the last key of the previous block
    while count:
        fields = reader.read_byte_fields(2 * min(count, BLOCK_KEYS_MAX))
        if len(fields) % 2:  # the reader may return fewer fields, and has stopped between a key and its record
            fields.append(reader.read(bytes))
        keys = fields[::2]
        is_ascending = all(map(lt, [before, *keys], keys, strict=False))  # compares each key with its predecessor
        if not is_ascending:
            raise Malformed("the keys are not in order")
        block = _check_records(keys, fields[1::2], write_count)
        if any(lease_id not in lease_ids for _, lease_id in block.leased):
            raise Malformed("a key belongs to a lease that is not there")
        if keys[-1] >= INTERNAL:
            _check_internal_keys(block)
        yield block
        count, before = count - len(keys), keys[-1]
    reader.require_end()


def _check_records(keys: list[bytes], records: list[bytes], write_count: int) -> Block:
    """Validates the records and returns their block. Works by column, in a third of the time of a loop over keys."""
    if min(map(len, records)) < BODY_AT:
        raise Malformed("a record is cut off")
    versions, lease_ids, expiries = zip(*map(HEAD.unpack_from, records), strict=True)
    if min(versions) == 0 or max(versions) > write_count:
        raise Malformed("a version is beyond the last write")
    if not KIND_BYTES.issuperset(map(itemgetter(HEAD.size), records)):
        raise Malformed("a value is of no known kind")
    # The (key, lease) and (key, expiry) pairs whose number is not 0.
    leased = list(compress(zip(keys, lease_ids, strict=True), lease_ids))
    expiring = list(compress(zip(keys, expiries, strict=True), expiries))
    return Block(keys, records, leased, expiring)


def _check_internal_keys(block: Block) -> None:
    for key, record in zip(block.keys, block.records, strict=True):
        _, lease_id, expires_ms = HEAD.unpack_from(record)
        # Among the internal keys, all overflowed rate limiters expire, and no other key does.
        if key >= INTERNAL and bool(expires_ms) != key.startswith(OVERFLOW):
            raise Malformed("a key's expiry is invalid")
        if key.startswith(OVERFLOW):
            try:
                parse_overflow(key, record[HEAD.size :])
            except ValueError:
                raise Malformed("a rate limiter is invalid") from None
        if key.startswith(ITEM) and not is_well_formed(key, is_leased=lease_id > 0):
            raise Malformed("an item that is in no queue")
        if key.startswith(SETTINGS):
            try:
                parse_settings(key, record[HEAD.size :])
            except ValueError:
                raise Malformed("the settings of a name are invalid") from None
