"""Encodes and decodes the requests for leases, locks, semaphores and barriers.

As in etcd, a *lease* lasts while its holder renews it. Each lock, semaphore or barrier has a *wait queue*. A caller
that holds or waits (a *contender*) is a lease in that queue. A *fenced* command runs only while given leases hold their
locks or items. The client calls the encoders; kv/server/machine.py calls the decoders, which validate everything.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import COMMAND_MALFORMED
from raft_actors.kv.protocol.commands import (
    CALL_KEYS_MAX,
    HOLDER_BYTES_MAX,
    Opcode,
    encode_name,
    fields_of,
    head_of,
    is_count,
    require_count,
)
from raft_actors.kv.protocol.encoded import pack_many
from raft_actors.kv.protocol.names import Declared, NameKind, decode_declared, decode_name, encode_declared

BARRIER: Final = b"\xff"
"""Prefix of a barrier's wait queue. It is invalid UTF-8, so the name cannot collide with a lock's or a semaphore's."""
ADMISSION: Final = b"\xf9"
"""Prefix of the name under which one waiter is notified that it holds a permit."""
PARTY_SILENCE_MS_MAX: Final = 2_000
"""A barrier opens only with parties from which the store has had a confirmation or a renewal within this log time."""
CONTENDERS_SHOWN: Final = 3
"""How many contenders a `WaitQueueState` lists at most."""
CONTENDERS_MAX: Final = 1_000
"""The most contenders that a caller gets. An answer has one more if there are more."""
_GRANT: Final = Struct("<BQ")
"""Op, time to live in ms; then the holder's description."""
_LEASE: Final = Struct("<BQ")
"""Op, lease; for `FENCED`, the wrapped command follows."""
_FENCED_MANY: Final = Struct("<BH")
"""Op, number of leases; then the leases, 8 bytes each, and the wrapped command."""
_SPARE_FENCES: Final = 128
"""How many fences fit in the space that a log entry has beyond the largest command (`BATCH_FRAMING_BYTES`)."""
_ENTER: Final = bytes((Opcode.ENTER,))
_RENEW: Final = bytes((Opcode.RENEW,))


class ContenderRole(IntEnum):
    """What a contender waits for. The numbers are stored in the log, so their meanings must never change."""

    LOCK = 0
    """All permits of the semaphore of its name."""
    PERMIT = 1
    """One permit of a semaphore."""
    PARTY = 2
    """To pass a barrier."""


class Enter(NamedTuple):
    """A request to join a wait queue."""

    role: ContenderRole
    name: bytes
    declared: Declared
    """The settings that the caller gave, such as the number of permits (names.py)."""
    ttl_ms: int
    waits: bool
    """If False, the caller joins only if a permit is free and there is no waiter, or as the last party of a barrier."""
    holder: bytes
    """Describes the caller's process, for display."""


def admission_name(lease_id: int) -> bytes:
    return ADMISSION + lease_id.to_bytes(8, "big")


def encode_grant(ttl_ms: int, holder: bytes, *, limits: Limits) -> bytes:
    """Grants a lease, whose id is the write's number. `holder` is for display. Raises `InvalidArgument`."""
    limits.check_ttl(ttl_ms)
    return _GRANT.pack(Opcode.GRANT, ttl_ms) + holder[:HOLDER_BYTES_MAX]


def encode_enter(entry: Enter, *, limits: Limits) -> bytes:
    """Grants a lease that is a contender in a wait queue. Raises `InvalidArgument`."""
    limits.check_ttl(entry.ttl_ms)
    role, name, declared, ttl_ms, waits, holder = entry
    return _ENTER + pack_many((role, name, encode_declared(declared), ttl_ms, waits, holder[:HOLDER_BYTES_MAX]))


def encode_fenced(lease_id: int, command: bytes) -> bytes:
    """Wraps the command so that it runs only while this lease holds a permit or claims an item."""
    return _LEASE.pack(Opcode.FENCED, lease_id) + command


def encode_fenced_many(lease_ids: Sequence[int], command: bytes, *, limits: Limits) -> bytes:
    """Like `encode_fenced`, for several leases. Raises `InvalidArgument`, `SizeLimitExceeded`."""
    require_count(len(lease_ids))
    head = _FENCED_MANY.pack(Opcode.FENCED_MANY, len(lease_ids)) + Struct(f"<{len(lease_ids)}Q").pack(*lease_ids)
    if len(lease_ids) > _SPARE_FENCES:
        limits.check_batch(len(head) + len(command))
    return head + command


def encode_for_lease(op: Opcode, lease_id: int) -> bytes:
    """Encodes a request whose only argument is a lease: to end it, ask its position, or act on its claimed item."""
    return _LEASE.pack(op, lease_id)


def encode_contenders_query(wait_queue: str) -> bytes:
    """Query for the contenders of the names with this prefix. An empty prefix includes the leases that are in no wait
    queue. Raises `InvalidArgument`."""
    return bytes((Opcode.CONTENDERS,)) + (b"" if wait_queue == "" else encode_name(wait_queue))


def encode_renew(lease_ids: Iterable[int]) -> bytes:
    """Command that restarts the TTL of these leases."""
    return _RENEW + pack_many(lease_ids)


def decode_grant(command: bytes) -> tuple[int, bytes]:
    """Time to live in ms, and the holder's description."""
    _, ttl_ms = head_of(_GRANT, command)
    return ttl_ms, command[_GRANT.size : _GRANT.size + HOLDER_BYTES_MAX]


def decode_enter(command: bytes) -> Enter:
    match fields_of(command):
        case [int(role), name, data, ttl_ms, bool(waits), bytes(holder)] if (
            is_count(role) and role <= ContenderRole.PARTY and is_count(ttl_ms)
        ):
            declared = decode_declared(NameKind.BARRIER if role == ContenderRole.PARTY else NameKind.SEMAPHORE, data)
            return Enter(ContenderRole(role), decode_name(name), declared, ttl_ms, waits, holder[:HOLDER_BYTES_MAX])
        case _:
            raise COMMAND_MALFORMED.of()


def decode_fenced(command: bytes) -> tuple[int, bytes]:
    """Returns the fence's lease and the wrapped command."""
    _, lease_id = head_of(_LEASE, command)
    if command[_LEASE.size : _LEASE.size + 1] == bytes((Opcode.FENCED,)):
        raise COMMAND_MALFORMED.of()
    return int(lease_id), command[_LEASE.size :]


def decode_fenced_many(command: bytes) -> tuple[tuple[int, ...], bytes]:
    """Returns the fences' leases and the wrapped command."""
    _, count = head_of(_FENCED_MANY, command)
    if not 1 <= count <= CALL_KEYS_MAX:
        raise COMMAND_MALFORMED.of()
    head = Struct(f"<{_FENCED_MANY.size}x{count}Q")
    lease_ids, wrapped = head_of(head, command), command[head.size :]
    if not wrapped or wrapped[0] in (Opcode.FENCED, Opcode.FENCED_MANY):
        raise COMMAND_MALFORMED.of()
    return lease_ids, wrapped


def decode_for_lease(request: bytes) -> int:
    _, lease_id = head_of(_LEASE, request)
    return int(lease_id)


def decode_renew(command: bytes) -> list[int]:
    lease_ids = fields_of(command)
    if not all(map(is_count, lease_ids)):
        raise COMMAND_MALFORMED.of()
    require_count(len(lease_ids))
    return lease_ids
