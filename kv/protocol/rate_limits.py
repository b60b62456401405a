"""Encodes and decodes the command that takes tokens from a rate limiter's token bucket.

kv/recipes/rate_limiter.py sends it, with the settings that the caller gave (`Declared`). kv/server/rate_limits.py
executes it.
"""

from __future__ import annotations

from raft_actors.kv.errors import COMMAND_MALFORMED, InvalidArgument
from raft_actors.kv.protocol.commands import Opcode, encode_name, fields_of
from raft_actors.kv.protocol.encoded import pack_many
from raft_actors.kv.protocol.names import COUNT_MAX, Declared, NameKind, decode_declared, decode_name, encode_declared


def encode_take(name: str, count: int, declared: Declared) -> bytes:
    """Takes `count` tokens if they are there. The result is the number left. Raises `InvalidArgument`."""
    if not _is_count(count):
        raise InvalidArgument(
            f"{count!r:.80} tokens cannot be taken: give a whole number from 1 to the limiter's burst"
        )
    return bytes((Opcode.TAKE_V2,)) + pack_many((encode_name(name), count, encode_declared(declared)))


def decode_take(command: bytes) -> tuple[bytes, int, Declared]:
    match fields_of(command):
        case [name, count, declared] if _is_count(count):
            return decode_name(name), count, decode_declared(NameKind.RATE_LIMITER, declared)
        case _:
            raise COMMAND_MALFORMED.of()


def _is_count(count: object) -> bool:
    return type(count) is int and 1 <= count <= COUNT_MAX
