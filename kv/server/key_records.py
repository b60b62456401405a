"""What a server keeps for each key: its value, version, lease and expiry.

A short value is packed with those numbers into one `bytes` object. That takes 40 % less memory than an object with
fields, the garbage collector ignores it, and a snapshot stores it unchanged. A long value is a `Rope`, an object that
holds the value in parts, so that nothing copies it. keyspace.py and snapshot.py handle both through these functions.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from raft_actors.kv.protocol.encoded import Rope

Record: TypeAlias = bytes | Rope
"""`HEAD` and the encoded value, if that is shorter than `LONG_BYTES`; else a `Rope`."""

HEAD: Final = Struct("<QQQ")
"""Version, lease (0: none), the expiry in ms on the key's clock (key_clock.py; 0: none)."""
BODY_AT: Final = HEAD.size + 1
"""Where a value begins in a packed record, after the byte for its kind."""
LONG_BYTES: Final = 1024


class Block(NamedTuple):
    """Consecutive keys of a snapshot; at least one."""

    keys: list[bytes]
    records: list[bytes]
    """For each key, the joined `record_parts`."""
    leased: list[tuple[bytes, int]]
    """The keys that have a lease, each with it."""
    expiring: list[tuple[bytes, int]]
    """The keys that expire, each with its expiry."""


def make_record(value: bytes, version: int, lease_id: int = 0, expires_ms: int = 0) -> Record:
    if len(value) < LONG_BYTES:
        return HEAD.pack(version, lease_id, expires_ms) + value
    return Rope.of(value, version, lease_id, expires_ms)


def to_record(rope: Rope) -> Record:
    if rope.size_bytes + 1 < LONG_BYTES:
        return b"".join(record_parts(rope))
    return rope


def to_rope(record: Record) -> Rope:
    if isinstance(record, bytes):
        version, lease_id, expires_ms = HEAD.unpack_from(record)
        return Rope(version, len(record) - BODY_AT, (record[HEAD.size :],), lease_id, expires_ms)
    return record


def read_numbers(record: Record) -> tuple[int, int, int, int]:
    """Returns version, lease, expiry and the size of the value's body, without copying the value."""
    if isinstance(record, bytes):
        version, lease_id, expires_ms = HEAD.unpack_from(record)
        return version, lease_id, expires_ms, len(record) - BODY_AT
    return record.version, record.lease_id, record.expires_ms, record.size_bytes


def record_parts(record: Record) -> tuple[bytes, ...]:
    """Returns the record's form in a snapshot, in parts: `HEAD` and the encoded value, however long."""
    if isinstance(record, bytes):
        return (record,)
    return HEAD.pack(record.version, record.lease_id, record.expires_ms), *record.parts
