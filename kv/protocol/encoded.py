"""The byte formats of stored values, and of the other fields in commands, results and snapshots.

`Encoded` is a value in its stored form; values.py converts it from and to a Python object. `Rope` is how a server holds
a value that grows by appends. `pack` and `unpack` encode a *row*: a flat msgpack list of fields.

A value is one byte for its kind, then its body. The bodies of the three kinds that can be appended to are made so that
the body of `a + b` is body(a) + body(b): UTF-8 for str, the bytes themselves, and msgpack elements one after the other,
without a count, for list. So an append joins bytes and decodes nothing.

Fields are None, bool, int, str and bytes, never containers: 5 bytes of msgpack can announce a list of a million
elements, and nested announcements multiply. So the readers reject any container of more than ROW_FIELDS_MAX elements
before it is allocated; the type of each field is checked by the reader of the row. A long row travels as one bytes
field of a short row, because only the short form has a fast reader.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice
from typing import Any, Final, NoReturn, TypeAlias

import msgpack

# -- values -----------------------------------------------------------------------------------------------------------


class ValueKind(IntEnum):
    """First byte of an encoded value. The numbers are stored, so their meanings must never change."""

    OTHER = 0
    """None, bool, int, float, dict or tuple: one msgpack object."""
    STR = 1
    BYTES = 2
    LIST = 3
    OPAQUE = 4
    """Anything else: a pickle, which only a client unpickles."""


APPENDABLE: Final = frozenset({ValueKind.STR, ValueKind.BYTES, ValueKind.LIST})
"""Kinds with bodies that can be joined."""

_KINDS: Final = tuple(ValueKind)
"""The kinds by number: much quicker than `ValueKind(number)`."""
KIND_BYTES: Final = frozenset(map(int, _KINDS))
INTERNAL: Final = b"\xf8"
"""The keys from this one upwards are the store's own. They are invalid UTF-8, so no client can name, scan or watch
them; snapshots hold them like any other key."""
OVERFLOW: Final = b"\xfb"
"""First byte of the keys that hold the rate limiters which do not fit into their table (kv/server/rate_limits.py)."""
SETTINGS: Final = b"\xfe"
"""First byte of the keys that hold the settings of a name (kv/server/names.py)."""
ITEM: Final = b"\xff"
"""First byte of the keys that hold queue items (kv/server/queues.py)."""


INT64_MIN: Final = -(2**63)
INT64_MAX: Final = 2**63 - 1
_INT_BYTES_MAX: Final = 10
"""Maximum size of an encoded int."""


def is_encoded(value: object) -> bool:
    return type(value) is bytes and bool(value) and value[0] in KIND_BYTES


def int_value(number: int) -> bytes:
    """An int of 64 bits, as a client encodes it (values.py)."""
    return bytes((ValueKind.OTHER, *msgpack.packb(number)))


def int_in(data: bytes) -> int | None:
    """Decodes a 64-bit int; returns None for any other value."""
    if data[0] != ValueKind.OTHER or len(data) > _INT_BYTES_MAX:
        return None
    try:
        number = msgpack.unpackb(data[1:])
    except ValueError, msgpack.UnpackException:
        return None
    return number if type(number) is int and number <= INT64_MAX else None


@dataclass(frozen=True, slots=True, repr=False, init=False)
class Encoded:
    """A value in its stored form. `kv.decode` converts it to the Python object."""

    data: bytes

    def __init__(self, data: bytes) -> None:
        if type(data) is not bytes or not data or data[0] not in KIND_BYTES:
            raise ValueError(
                "an encoded value is bytes that start with a known kind, and this data is not: get a kv.types.Encoded "
                "from store.encode(value)"
            )
        _set_data(self, data)

    @property
    def kind(self) -> ValueKind:
        return _KINDS[self.data[0]]

    @property
    def size_bytes(self) -> int:
        """The size in bytes without the leading kind byte. `value_bytes_max` limits this size."""
        return len(self.data) - 1

    def __repr__(self) -> str:
        # Omits the data, because reprs end up in logs.
        return f"Encoded({self.kind.name}, {self.size_bytes} bytes)"


_set_data: Final = vars(Encoded)["data"].__set__
"""Sets the frozen field in half the time of `object.__setattr__`. Every value that is put or read pays for it."""


@dataclass(frozen=True, slots=True)
class Versioned[T]:
    """A value and its version, which is the number of the write that stored the value.

    Versions only increase, and no two writes have the same version.
    """

    value: T
    version: int


# -- values that grow -------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Rope:
    """One key's value. Never mutated, so that a snapshot can share it with the running machine.

    A frozen dataclass would enforce that, but takes three times as long to create: a cost per put on every member.
    """

    version: int
    size_bytes: int
    """Bytes of the body, all parts together without the kind."""
    parts: tuple[bytes, ...]
    """The fragments of the encoded value; the first starts with the kind. Each but the last is at least twice as long
    as the next, so a value of n bytes has at most about log2(n) fragments."""
    lease_id: int = 0
    """The key's lease; 0: none."""
    expires_ms: int = 0
    """The log time at which the key expires; 0: never."""

    @staticmethod
    def of(encoded: bytes, version: int, lease_id: int = 0, expires_ms: int = 0) -> Rope:
        return Rope(version, len(encoded) - 1, (encoded,), lease_id, expires_ms)

    @property
    def kind_byte(self) -> int:
        return self.parts[0][0]

    def append(self, body: bytes, version: int, lease_id: int = 0) -> Rope:
        """Returns a new value with `body` appended, and the same expiry.

        The new last part swallows each part before it that is shorter than twice its own length. For example, parts of
        100, 10 and 4 bytes become parts of 100 and 17 bytes when 3 bytes are appended. A byte is therefore copied again
        only when its part grows by half, so each byte is copied a logarithmic number of times.
        """
        if not body:
            return Rope(version, self.size_bytes, self.parts, lease_id, self.expires_ms)
        keep, end_bytes = len(self.parts), len(body)
        while keep and len(self.parts[keep - 1]) < 2 * end_bytes:
            keep -= 1
            end_bytes += len(self.parts[keep])
        end = b"".join((*self.parts[keep:], body)) if keep < len(self.parts) else body
        return Rope(version, self.size_bytes + len(body), (*self.parts[:keep], end), lease_id, self.expires_ms)

    def join(self) -> Rope:
        """The value in one part; returns itself when it is in one already."""
        if len(self.parts) == 1:
            return self
        return Rope(self.version, self.size_bytes, (b"".join(self.parts),), self.lease_id, self.expires_ms)


# -- rows of fields ---------------------------------------------------------------------------------------------------


Field: TypeAlias = bool | int | str | bytes | None

ROW_FIELDS_MAX: Final = 8
_NIL: Final = b"\xc0"
"""The field None."""


def pack(*fields: Field) -> bytes:
    """One row of at most ROW_FIELDS_MAX fields."""
    assert len(fields) <= ROW_FIELDS_MAX, f"a row of {len(fields)} fields: use pack_many"
    return bytes(msgpack.Packer().pack(fields))


def unpack(row: bytes) -> list[Any]:
    """The reverse of `pack`; anything that is no such row is a ValueError."""
    try:
        fields = msgpack.unpackb(row, max_array_len=ROW_FIELDS_MAX, max_map_len=0, max_ext_len=0)
    except (ValueError, msgpack.UnpackException) as broken:
        raise ValueError("not a row of fields") from broken
    if type(fields) is not list:
        raise ValueError("not a row of fields")
    return fields


def pack_many(fields: Iterable[Field]) -> bytes:
    """Any number of fields, one after the other."""
    return b"".join(map(msgpack.Packer().pack, fields))


def unpack_many(row: bytes, count_max: int = sys.maxsize) -> list[Any]:
    """The reverse of `pack_many`, up to `count_max` fields; anything that is no such row is a ValueError."""
    unpacker = msgpack.Unpacker(
        max_buffer_size=len(row) + len(_NIL),
        max_array_len=0,
        max_map_len=0,
        max_ext_len=0,
        list_hook=_reject_container,
        object_hook=_reject_container,
    )
    unpacker.feed(row)
    try:
        fields = list(islice(unpacker, count_max))
        if len(fields) < count_max:
            # The iteration silently drops a truncated last field. Such a field would swallow a further one.
            unpacker.feed(_NIL)
            if unpacker.unpack() is not None:
                raise ValueError("a truncated field")
    except (ValueError, msgpack.UnpackException) as broken:
        raise ValueError("not a row of fields") from broken
    return fields


def _reject_container(_: object) -> NoReturn:
    """Rejects an empty list or map, which passes the limits on lengths. A decoder could not hash such a field."""
    raise ValueError("a container")
