"""Commands and queries of leases and their lines, and of writes with a fence, as bytes.

See also: what they do (kv/server/machine.py, kv/server/leases.py), renewing a lease (kv/recipes/renewal.py).

Encoders refuse early what the store would refuse; decoders trust nothing, as those of commands.py and results.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import Final

from raft_actors.kv.config import Limits
from raft_actors.kv.errors import ArgumentInvalid, CommandMalformed
from raft_actors.kv.protocol.commands import (
    HOLDER_BYTES_MAX,
    NAME_BYTES_MAX,
    Opcode,
    encode_name,
    fields_of,
    head_of,
    is_count,
    require_count,
)
from raft_actors.kv.protocol.encoded import pack_many

BARRIER: Final = b"\xff"
"""Prefix of a barrier's line. It is invalid UTF-8, so the name cannot collide with a lock's or a semaphore's."""
PERMITS_MAX: Final = 1_000_000
CONTENDERS_MAX: Final = 1_000
"""The most places that a caller gets. An answer has one more if there are more."""
_GRANT: Final = Struct("<BQ")
"""Op, time to live in ms; then the holder's description."""
_LEASE: Final = Struct("<BQ")
"""Op, lease; for `FENCED`, the wrapped command follows."""
_ENTER: Final = Struct("<BQIBI")
"""Op, time to live in ms, permits, 1 to change their number, length of the line's name; then name and holder."""
_RENEW: Final = bytes((Opcode.RENEW,))


def encode_grant(ttl_ms: int, holder: bytes, *, limits: Limits) -> bytes:
    """Grants a lease, whose id is the write's number. `holder` is for display. Raises `LeaseTtlInvalid`."""
    limits.check_ttl(ttl_ms)
    return _GRANT.pack(Opcode.GRANT, ttl_ms) + holder[:HOLDER_BYTES_MAX]


def encode_enter(
    wait_queue: str,
    ttl_ms: int,
    permits: int,
    holder: bytes,
    *,
    resize: bool = False,
    is_barrier: bool = False,
    limits: Limits,
) -> bytes:
    """Grants a lease that is a place in this line. It holds a permit once fewer than `permits` places are ahead of it,
    and passes a barrier once `permits` parties are present. Raises `LeaseTtlInvalid`, `ArgumentInvalid`."""
    limits.check_ttl(ttl_ms)
    if type(permits) is not int or not 1 <= permits <= PERMITS_MAX:
        raise ArgumentInvalid(f"{permits!r} permits or parties: it must be a whole number from 1 to {PERMITS_MAX}")
    name = (BARRIER if is_barrier else b"") + encode_name(wait_queue)
    return _ENTER.pack(Opcode.ENTER, ttl_ms, permits, bool(resize), len(name)) + name + holder[:HOLDER_BYTES_MAX]


def encode_fenced(lease_id: int, command: bytes) -> bytes:
    """Wraps the command so that it runs only while this lease holds a permit or claims an item."""
    return _LEASE.pack(Opcode.FENCED, lease_id) + command


def encode_for_lease(op: Opcode, lease_id: int) -> bytes:
    """Encodes a request whose only argument is a lease: to end it, ask its position, or act on its claimed item."""
    return _LEASE.pack(op, lease_id)


def encode_contenders_query(wait_queue: str) -> bytes:
    """Query for the places in the lines with this name prefix. An empty prefix includes the leases that are in no line.
    Raises `ArgumentInvalid`."""
    return bytes((Opcode.PLACES,)) + (b"" if wait_queue == "" else encode_name(wait_queue))


def encode_renew(lease_ids: Iterable[int]) -> bytes:
    """Command that restarts the TTL of these leases."""
    return _RENEW + pack_many(lease_ids)


def decode_grant(command: bytes) -> tuple[int, bytes]:
    """Time to live in ms, and the holder's description."""
    _, ttl_ms = head_of(_GRANT, command)
    return ttl_ms, command[_GRANT.size : _GRANT.size + HOLDER_BYTES_MAX]


def decode_enter(command: bytes) -> tuple[bytes, int, int, bool, bytes]:
    """Name of the line, time to live in ms, permits, whether to change their number, and the holder's description."""
    _, ttl_ms, permits, resize, name_bytes = head_of(_ENTER, command)
    holder_at = _ENTER.size + name_bytes
    name, holder = command[_ENTER.size : holder_at], command[holder_at : holder_at + HOLDER_BYTES_MAX]
    is_name = 1 <= len(name) <= NAME_BYTES_MAX + len(BARRIER) and len(name) == name_bytes
    if not is_name or not 1 <= permits <= PERMITS_MAX or resize > 1:
        raise CommandMalformed.of()
    return name, ttl_ms, permits, bool(resize), holder


def decode_fenced(command: bytes) -> tuple[int, bytes]:
    """Returns the fence's lease and the wrapped command."""
    _, lease_id = head_of(_LEASE, command)
    if command[_LEASE.size : _LEASE.size + 1] == bytes((Opcode.FENCED,)):
        raise CommandMalformed.of()
    return int(lease_id), command[_LEASE.size :]


def decode_for_lease(request: bytes) -> int:
    _, lease_id = head_of(_LEASE, request)
    return int(lease_id)


def decode_renew(command: bytes) -> list[int]:
    lease_ids = fields_of(command)
    if not all(map(is_count, lease_ids)):
        raise CommandMalformed.of()
    require_count(len(lease_ids))
    return lease_ids
