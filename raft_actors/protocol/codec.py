"""Three encodings on top of msgpack, whose decoders check what they read. Unlike pickle, they run no foreign code.

1. `Codec` writes a dataclass as a version byte, and then the fields as a msgpack list. For example,
   `Gap(applied_index=7)` as the second kind of a union becomes the list `[1, 7]`.
2. Byte strings, such as a batch's commands or their results, travel as one msgpack list. `join_fragments` makes the
   list, and `split_fragments` reads it.
3. A snapshot begins with a flat stream of numbers, bytes and strings, without any list. `pack_fields` yields the stream
   in chunks, and `FieldReader` reads it from chunks that may be cut anywhere.

Damaged or hostile bytes raise `Malformed`, and must not use much memory first. `require_whole` explains that danger.

In a message, a field's annotation says how the field is encoded, and which values are accepted:

- `int` (from 0 to 2**63 - 1), `bytes`, `str` and `bool`;
- a `NewType` of bytes, which is an id of 16 bytes;
- an `Enum` of ints, `X | None`, and `tuple[X, ...]`;
- a dataclass, as the list of its fields in order;
- a union of dataclasses, as one list of the position in the union and then the fields.

So the order of fields and of a union's kinds is part of the format, and changing it needs a new version. The tests
compare with golden bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from itertools import islice
from types import NoneType, UnionType
from typing import Any, Final, NewType, NoReturn, TypeAlias, Union, get_args, get_origin, get_type_hints

import msgpack
from xxhash import xxh3_64_intdigest

from raft_actors.errors import RequestRejected

ID_BYTES: Final = 16
"""Length of every id that is drawn at random: clients, epochs, directories, clusters."""
COUNT_MAX: Final = 2**63 - 1
"""The largest integer in a message."""
ITEMS_MAX: Final = 65_536
"""Most items of one list."""
TEXT_CHARS_MAX: Final = 4_096
"""The longest text, such as a reason or a hint, in a message."""
MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The size limit of a peer's message or a genesis. It is far above `append_bytes_max` plus the largest proposal."""
SHORT_BYTES_MAX: Final = 1_024
"""`require_whole` skips data up to this size. A decoder accepts no list with more elements than the data has bytes, so
forged lengths in such data can claim only a few megabytes."""


class Malformed(RequestRejected, ValueError):
    """The bytes are not a message of this version: drop and count them, and check that both sides run the same code."""


def version_mismatch(problem: str) -> Malformed:
    """Returns the error for a message that cannot be decoded, with its likely cure."""
    return Malformed(f"{problem}: check that both sides run the same version of raft-actors")


def bad_snapshot(problem: str) -> Malformed:
    """Returns the error for a snapshot that cannot be decoded, with its cure."""
    return Malformed(f"{problem}: use another snapshot or backup")


_Pack: TypeAlias = Callable[[Any], Any]
"""Turns a field's value into plain values for msgpack."""
_Unpack: TypeAlias = Callable[[Any], Any]
"""Checks what msgpack has decoded, and turns it into the field's value. Raises `Malformed`."""
_Pair: TypeAlias = tuple[_Pack, _Unpack]


def checksum_of(data: bytes | memoryview) -> int:
    """Returns the low 32 bits of the XXH3 hash, which takes a tenth of the time of a CRC-32."""
    return xxh3_64_intdigest(data) & 0xFFFF_FFFF


def require_whole(data: bytes, start: int = 0) -> None:
    """Guards against forged lengths: raises ValueError unless every msgpack list in `data[start:]` has as many elements
    as its header announces. Call it before decoding.

    msgpack allocates a list as soon as it reads the header. For example, the three bytes `dc ff ff` announce 65,535
    elements, which take half a megabyte. If the first element is such a header again, and so on, the decoder may
    allocate hundreds of megabytes before it finds that the elements are missing. This check only skips over the data,
    and so builds no list.
    """
    # The header of a list with more than 15 elements begins with 0xDC or 0xDD. Shorter lists are harmless.
    if len(data) <= SHORT_BYTES_MAX or (b"\xdd" not in data and b"\xdc" not in data):
        return
    unpacker = msgpack.Unpacker(max_buffer_size=len(data))
    unpacker.feed(memoryview(data)[start:])
    try:
        while unpacker.tell() < len(data) - start:
            unpacker.skip()
    except msgpack.UnpackException as failure:
        raise ValueError("msgpack that announces more than it holds, or nests too deeply") from failure


class Codec[T]:
    """Encodes and decodes one kind of message, `kind`, or one of a union of kinds."""

    def __init__(self, kind: Any, *, version: int) -> None:
        assert 0 < version < 256, f"a version is one byte above 0, got {version}"
        self._version = bytes([version])
        self._pack, self._unpack = _pair_for(kind)

    def encode(self, message: T) -> bytes:
        """The bytes of `message`, which is ours and therefore not checked again."""
        packed: bytes = msgpack.packb(self._pack(message))
        return self._version + packed

    def decode(self, data: bytes) -> T:
        """The message in `data`, every field checked. Raises `Malformed`, whatever the bytes are."""
        if type(data) is not bytes or data[:1] != self._version:
            raise version_mismatch(
                f"expected a message of version {self._version[0]}, but its first byte is {data[:1]!r}"
            )
        try:
            require_whole(data, 1)
            raw = msgpack.unpackb(
                memoryview(data)[1:],
                raw=False,
                max_array_len=min(ITEMS_MAX, len(data)),
                max_map_len=0,
                max_ext_len=0,
            )
        except (ValueError, msgpack.UnpackException) as failure:
            raise version_mismatch(
                f"the message's {len(data)} bytes are not msgpack ({type(failure).__name__})"
            ) from failure
        message: T = self._unpack(raw)
        return message


def _pair_for(hint: Any) -> _Pair:
    """How values of this annotation are packed, and unpacked with a check."""
    if isinstance(hint, NewType):
        return (_as_is, _unpack_id) if hint.__supertype__ is bytes else _pair_for(hint.__supertype__)
    if hint in _PLAIN:
        return _as_is, _PLAIN[hint]
    if get_origin(hint) is tuple:
        item, ellipsis = get_args(hint)
        assert ellipsis is Ellipsis, f"only tuples of any length travel, not {hint}"
        return _pair_for_tuple(*_pair_for(item))
    if get_origin(hint) in (Union, UnionType):
        kinds = [kind for kind in get_args(hint) if kind is not NoneType]
        if len(kinds) == len(get_args(hint)):
            return _pair_for_union(kinds)
        assert len(kinds) == 1, f"only one kind or None travels, not {hint}"
        return _pair_for_optional(*_pair_for(kinds[0]))
    if isinstance(hint, type) and issubclass(hint, Enum):
        return _pair_for_enum(hint)
    assert isinstance(hint, type), f"{hint} cannot travel"
    assert is_dataclass(hint), f"{hint} cannot travel"
    return _pair_for_dataclass(hint)


def _as_is(value: Any) -> Any:
    return value


def _plain(kind: type, expected: str, fits: Callable[[Any], bool] | None = None) -> _Unpack:
    """Returns an unpacker that accepts only values of exactly this type that satisfy `fits`."""

    def unpack(value: Any) -> Any:
        if type(value) is not kind or (fits is not None and not fits(value)):
            raise _unexpected(expected, value)
        return value

    return unpack


def _unpack_count(value: Any) -> int:
    """Most fields are numbers, so this takes one call where `_plain` would take two."""
    if type(value) is not int or not 0 <= value <= COUNT_MAX:
        raise _unexpected(f"a whole number from 0 to {COUNT_MAX}", value)
    return value


_unpack_id: Final = _plain(bytes, f"an id of {ID_BYTES} bytes", lambda value: len(value) == ID_BYTES)
_PLAIN: Final[dict[Any, _Unpack]] = {
    int: _unpack_count,
    bool: _plain(bool, "true or false"),
    bytes: _plain(bytes, "bytes"),
    str: _plain(str, f"at most {TEXT_CHARS_MAX} characters", lambda value: len(value) <= TEXT_CHARS_MAX),
}


def _pair_for_tuple(pack: _Pack, unpack: _Unpack) -> _Pair:
    def unpack_tuple(value: Any) -> tuple[Any, ...]:
        if type(value) is not list:
            raise _unexpected("a list", value)
        return tuple(map(unpack, value))

    def pack_tuple(items: Any) -> list[Any]:
        assert len(items) <= ITEMS_MAX, f"{len(items)} items in one list; a reader accepts at most {ITEMS_MAX}"
        return list(items) if pack is _as_is else [pack(item) for item in items]

    return pack_tuple, unpack_tuple


def _pair_for_optional(pack: _Pack, unpack: _Unpack) -> _Pair:
    return (
        _as_is if pack is _as_is else (lambda value: None if value is None else pack(value)),
        lambda value: None if value is None else unpack(value),
    )


def _pair_for_enum(kind: type[Enum]) -> _Pair:
    by_value = {member.value: member for member in kind}

    def unpack_enum(value: Any) -> Enum:
        if type(value) is not int or value not in by_value:
            raise _unexpected(f"a {kind.__name__}", value)
        return by_value[value]

    return (lambda member: member.value), unpack_enum


def _pair_for_dataclass(kind: type[Any]) -> _Pair:
    hints = get_type_hints(kind)
    names = [field.name for field in fields(kind)]
    pairs = [_pair_for(hints[name]) for name in names]
    packs = [pack for pack, _ in pairs]
    is_plain = all(pack is _as_is for pack in packs)
    # Generated as `dataclasses` generates `__init__`, because a loop over the fields takes twice as long.
    arguments = ", ".join(f"{name}=unpack_{name}(value[{number}])" for number, name in enumerate(names))
    unpacks = {f"unpack_{name}": unpack for name, (_, unpack) in zip(names, pairs, strict=True)}
    build = eval(f"lambda value: kind({arguments})", {"kind": kind, **unpacks})

    def pack_dataclass(message: Any) -> list[Any]:
        values = [getattr(message, name) for name in names]
        return values if is_plain else [pack(value) for pack, value in zip(packs, values, strict=False)]

    def unpack_dataclass(value: Any) -> Any:
        if type(value) is not list or len(value) != len(unpacks):
            raise _unexpected(f"the {len(unpacks)} fields of {kind.__name__}", value)
        return build(value)

    return pack_dataclass, unpack_dataclass


def _pair_for_union(kinds: Sequence[Any]) -> _Pair:
    pairs = [_pair_for_dataclass(kind) for kind in kinds]
    packs = {kind: (tag, pack) for tag, (kind, (pack, _)) in enumerate(zip(kinds, pairs, strict=True))}
    unpacks = [unpack for _, unpack in pairs]

    def pack_union(message: Any) -> list[Any]:
        tag, pack = packs[type(message)]
        return [tag, *pack(message)]

    def unpack_union(value: Any) -> Any:
        if type(value) is not list or not value or type(value[0]) is not int or not 0 <= value[0] < len(unpacks):
            raise _unexpected(f"one of {[kind.__name__ for kind in kinds]}", value)
        return unpacks[value[0]](value[1:])

    return pack_union, unpack_union


def _unexpected(expected: str, value: Any) -> Malformed:
    """Names the value's type and length, but not its content: user values do not belong in error messages."""
    length = f" of {len(value)}" if isinstance(value, bytes | str | list) else ""
    return version_mismatch(f"expected {expected} in a message, got {type(value).__name__}{length}")


# -- fragments: many byte strings as one ------------------------------------------------------------------------------


FRAGMENT_OVERHEAD_BYTES: Final = 5
"""Largest encoding overhead of one fragment."""
_ONLY_BYTES: Final = frozenset({bytes})
NESTING_MAX: Final = 1_024
"""The depth of nested lists at which msgpack gives up."""


def join_fragments(fragments: Sequence[bytes]) -> bytes:
    """Encodes up to `ITEMS_MAX` byte strings as one."""
    assert len(fragments) <= ITEMS_MAX, f"{len(fragments)} fragments at once; at most {ITEMS_MAX}"
    if len(fragments) == 1:  # every blocking call has one, and a packer costs more to create than to use
        return b"".join((b"\x91", bytes_head(len(fragments[0])), fragments[0]))
    return bytes(msgpack.packb(fragments))


def count_fragments(data: bytes, start: int = 0) -> int:
    """Count the fragments that fill `data` from `start` to its end. The fragments are skipped, not decoded, so their
    type is not checked. Raises `Malformed`."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(data))
    try:
        unpacker.feed(memoryview(data)[start:])
        unpacker.skip()
        if unpacker.tell() != len(data) - start:
            raise msgpack.ExtraData(None, None)
        count = _announced_count(memoryview(data)[start:])
    except (ValueError, msgpack.UnpackException) as failure:
        raise version_mismatch(
            f"{len(data) - start} bytes of a message are not a list of byte strings ({type(failure).__name__})"
        ) from failure
    if count > ITEMS_MAX:
        raise Malformed(
            f"a message holds {count} commands or queries, but at most {ITEMS_MAX} are allowed: send fewer in one call"
        )
    return count


def split_fragments(data: bytes, start: int = 0, end: int | None = None) -> list[bytes]:
    """Returns copies of the fragments that fill `data[start:end]`. Raises `Malformed`.

    Valid data is one list that holds only byte strings. Every member decodes each batch in the log, and again at each
    restart, so malformed data must not cost much more than valid data. The hooks below therefore stop the decoding as
    soon as msgpack has built a second list, a map or an extension.
    """
    view = memoryview(data)[start:end]
    if len(view) > 2 and view[0] == 0x91 and view[1] == 0xC4 and view[2] == len(view) - 3:  # one short fragment
        return [view[3:].tobytes()]
    lists: list[list[Any]] = []

    def reject_second_list(found: list[Any]) -> list[Any]:
        lists.append(found)
        return found if len(lists) == 1 else _reject_element()

    try:
        count = _announced_count(view)
        # The hooks see only finished lists, so they do not stop nested headers with forged lengths. But `max_array_len`
        # limits each header to `count` elements. If even the deepest nesting is small beside the data, skip the scan.
        forged_elements_max = count * NESTING_MAX
        if forged_elements_max > len(view) > SHORT_BYTES_MAX:
            require_whole(data[start:end])
        fragments: list[bytes] = msgpack.unpackb(
            view,
            max_array_len=min(count, ITEMS_MAX, len(view)),
            max_map_len=0,
            max_ext_len=0,
            max_str_len=0,
            list_hook=reject_second_list,
            object_hook=_reject_element,
            ext_hook=_reject_element,
        )
    except (ValueError, msgpack.UnpackException) as failure:
        raise version_mismatch(
            f"{len(view)} bytes of a message are not a list of byte strings ({type(failure).__name__})"
        ) from failure
    if type(fragments) is not list or not _ONLY_BYTES.issuperset(map(type, fragments)):
        raise version_mismatch("a message holds other values where a list of byte strings is expected")
    return fragments


def _announced_count(data: memoryview) -> int:
    """Returns the length that the header of the msgpack list at the start of `data` announces. Raises ValueError if
    `data` begins with no list."""
    match data[0] if data else 0:
        case first if 0x90 <= first <= 0x9F:  # up to 15 elements: the length is part of the first byte
            return first - 0x90
        case 0xDC:  # a 16-bit length follows
            return int.from_bytes(data[1:3], "big")
        case 0xDD:  # a 32-bit length follows
            return int.from_bytes(data[1:5], "big")
        case _:
            raise ValueError("the data does not begin with a msgpack list")


def _reject_element(*_: object) -> NoReturn:
    raise ValueError("an element of the list is not a byte string")


# -- a state as a stream of fields ------------------------------------------------------------------------------------


CHUNK_FIELDS: Final = 64
"""The most fields in one chunk. With one chunk per field, producing a snapshot would take three times as long."""
LONG_BYTES: Final = 4_096
"""A field at least this long ends its chunk, which keeps chunks short."""


def pack_fields(fields: Iterable[int | bytes | str]) -> Iterator[bytes]:
    """Yields the encoded fields, several per chunk. The stream has no lists, so it cannot have forged list lengths."""
    packer = msgpack.Packer(autoreset=False)
    count = 0
    for field in fields:
        packer.pack(field)
        count += 1
        if count == CHUNK_FIELDS or (type(field) is bytes and len(field) >= LONG_BYTES):
            yield packer.bytes()
            packer.reset()
            count = 0
    yield packer.bytes()


def pack_byte_fields(fields: list[bytes]) -> bytes:
    """Returns the bytes of `pack_fields` in one chunk, several times as fast: it packs a list, and drops the header."""
    packer = msgpack.Packer()
    packed: bytes = packer.pack(fields)
    return packed[len(packer.pack_array_header(len(fields))) :]


def bytes_head(length: int) -> bytes:
    """Returns what msgpack puts before bytes of this length, so that a long field need not be copied into a packer."""
    if length < 2**8:
        return b"\xc4" + length.to_bytes(1, "big")
    if length < 2**16:
        return b"\xc5" + length.to_bytes(2, "big")
    return b"\xc6" + length.to_bytes(4, "big")


class FieldReader:
    """Reads the fields at the beginning of a stream, one by one. `rest` then yields the raw bytes that follow them."""

    def __init__(self, chunks: Iterable[memoryview]) -> None:
        """Takes chunks as it needs them."""
        self._chunks = iter(chunks)
        self._chunk = memoryview(b"")
        self._chunk_offset = 0
        """Where in the stream the present chunk begins."""
        self._unpacker = msgpack.Unpacker(max_array_len=0, max_map_len=0, max_ext_len=0)

    def read[F: (int, bytes, str)](self, kind: type[F]) -> F:
        """Returns the next field. Raises `Malformed` if it has another type, or if the stream has ended."""
        value = self._next()
        if type(value) is not kind:
            raise bad_snapshot(
                f"the snapshot has a field of type {type(value).__name__} where {kind.__name__} is expected"
            )
        return value

    def read_byte_fields(self, most: int) -> list[bytes]:
        """Returns the next field, and those after it in the same chunk: 1 to `most`. Raises as `read(bytes)`."""
        fields = [self._next()]
        try:
            fields += islice(self._unpacker, most - 1)
        except (ValueError, msgpack.UnpackException) as broken:
            raise bad_snapshot("a field of the snapshot cannot be decoded") from broken
        if not _ONLY_BYTES.issuperset(map(type, fields)):
            raise bad_snapshot("the snapshot has a field of another type where bytes are expected")
        return fields

    def read_count(self, most: int) -> int:
        """A number from 0 to `most`. Raises `Malformed`."""
        count = self.read(int)
        if not 0 <= count <= most:
            raise bad_snapshot(f"the snapshot has the number {count} where 0 to {most} is expected")
        return count

    def require_end(self) -> None:
        """Raises `Malformed` if any bytes remain."""
        if any(map(len, self.rest())):
            raise bad_snapshot("the snapshot has extra bytes after its end")

    def rest(self) -> Iterator[memoryview]:
        """Yields the rest of the stream. No more fields may be read afterwards."""
        remainder = self._chunk[self._unpacker.tell() - self._chunk_offset :]
        if remainder:
            yield remainder
        yield from self._chunks

    def _next(self) -> Any:
        while True:
            try:
                return next(self._unpacker)
            except StopIteration:
                pass
            except (ValueError, msgpack.UnpackException) as broken:
                raise bad_snapshot("a field of the snapshot cannot be decoded") from broken
            self._chunk_offset += len(self._chunk)
            chunk = next(self._chunks, None)
            if chunk is None:
                raise bad_snapshot("the snapshot is cut off")
            self._chunk = chunk
            self._unpacker.feed(chunk)
