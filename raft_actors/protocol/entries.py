"""The binary encoding of Raft log entries, of configurations (member lists), and of the genesis (the log's record 0).

The same bytes are written to disk (raft_actors/storage) and sent between peers (peer_messages.py). Fields have fixed
sizes and are little-endian.

A message between peers, and a genesis, begin with a head: magic `RA`, version, kind. An entry has no such head, and
begins with the version byte. It is always part of something larger, such as a message or a record of the log.

Every value has only one encoding, so whatever a decoder accepts encodes to the same bytes again.

Decoders do not trust their input. Anything malformed, truncated, too long or of another version raises `Malformed` and
no other exception; counts and lengths are checked against the remaining bytes before use. Encoders trust their input: a
value that does not fit is a bug.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from hashlib import blake2b
from struct import Struct
from typing import Final

from raft_actors.core.entries import Command, Configuration, Entry, Genesis, Member, Move, Noop, Payload
from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId, EntryId, MemberId
from raft_actors.protocol.codec import MESSAGE_BYTES_MAX, Malformed

CODEC_VERSION: Final = 2
"""Version of every format here and in peer_messages.py. Any other version is rejected, never guessed at."""

CHUNK_BYTES_MAX: Final = 4 * 1024 * 1024
"""Largest chunk in which a state is written and synced. Concurrent syncs of the log take 6 ms at this size."""

CLUSTER_ID_BYTES: Final = 16

MAGIC: Final = b"RA"
_HEAD: Final = Struct("<2sBB")  # magic, version, kind


class MessageKind(IntEnum):
    """Kinds of messages between peers. The numbers are on disks and wires: add, never renumber."""

    PRE_VOTE = 1
    PRE_VOTE_REPLY = 2
    REQUEST_VOTE = 3
    REQUEST_VOTE_REPLY = 4
    APPEND_ENTRIES = 5
    APPEND_ENTRIES_REPLY = 6
    INSTALL_SNAPSHOT = 7
    INSTALL_SNAPSHOT_REPLY = 8
    TIMEOUT_NOW = 9
    TIMEOUT_NOW_REPLY = 10
    HELLO = 16
    GENESIS = 17
    JOIN = 18
    ENDED = 19


_ENTRY: Final = Struct("<BBqIQQI")  # version, payload kind, stamp, read lease, term, index, payload length
_COMMAND, _NOOP, _CONFIGURATION = 1, 2, 3
_COUNT: Final = Struct("<H")
_MEMBER: Final = Struct("<I16sB")  # member id, directory id, voter
_EXTENDED: Final = 0x8000
"""Set in a configuration's member count if moves and annotations follow the members."""
_MOVE: Final = Struct("<II")
"""A move: the member id that is to be replaced, and the member id that replaces it."""
_LENGTH: Final = Struct("<I")

ENTRY_BYTES_MIN: Final = _ENTRY.size
"""Size of an encoded entry without payload."""


# -- entries ------------------------------------------------------------------------------------------------------


def entry_parts(entry: Entry) -> tuple[bytes, bytes]:
    """Returns an encoded entry in two parts: its head, and the command's data, which is not copied.

    The head is packed when the leader first sends or writes the entry. It is cached on the entry, and travels with it
    to the other members. (Two threads may pack it at once; both get the same bytes.)
    """
    payload = entry.payload
    data = payload.data if type(payload) is Command else b""
    if not entry.head:
        entry.keep_head(_pack_head(entry))
    return entry.head, data


def _pack_head(entry: Entry) -> bytes:
    """Encode everything before a command's data, or the whole entry if it holds no command."""
    payload, at = entry.payload, entry.id
    kind, length, body = _NOOP, 0, b""
    if type(payload) is Command:
        kind, length = _COMMAND, len(payload.data)
    elif type(payload) is Configuration:
        body = encode_configuration(payload)
        kind, length = _CONFIGURATION, len(body)
    return _ENTRY.pack(CODEC_VERSION, kind, entry.stamp_ms, entry.read_lease_ms, at.term, at.index, length) + body


def decode_entry(data: bytes) -> Entry:
    """The reverse of `entry_parts`. Raises `Malformed`, also when anything follows the entry."""
    entry, end = read_entry(data, 0, len(data))
    require_end(end, len(data))
    return entry


def read_entry(data: bytes, at: int, end: int) -> tuple[Entry, int]:
    """Returns the entry at offset `at`, and the offset after it. Reads nothing from `end` on.

    The entry owns its bytes: it keeps nothing of `data`, which may be a message of many megabytes.
    Raises `Malformed`.
    """
    body = at + _ENTRY.size
    if body > end:
        raise Malformed(f"entry cut off: {end - at} bytes left, its head alone takes {_ENTRY.size}")
    version, kind, stamp_ms, read_lease_ms, term, index, length = _ENTRY.unpack_from(data, at)
    if version != CODEC_VERSION:
        raise Malformed(f"entry of version {version}, this is version {CODEC_VERSION}")
    if length > end - body:
        raise Malformed(f"entry cut off: payload of {length} bytes, {end - body} left")
    payload: Payload
    entry_end = body + length
    if kind == _COMMAND:
        payload = Command(data=data[body:entry_end])
    elif kind == _NOOP:
        if length:
            raise Malformed(f"no-op with a payload of {length} bytes")
        payload = Noop()
    elif kind == _CONFIGURATION:
        payload, configuration_end = _read_configuration(data, body, entry_end)
        require_end(configuration_end, entry_end)
    else:
        raise Malformed(f"unknown kind of payload {kind}")
    entry = Entry(id=EntryId(term, index), payload=payload, stamp_ms=stamp_ms, read_lease_ms=read_lease_ms)
    # Cache the same bytes that `_pack_head` would make, so that sending or writing the entry need not pack them.
    entry.keep_head(data[at : body if kind == _COMMAND else entry_end])
    return entry, entry_end


def read_entries(data: bytes, at: int, count: int) -> tuple[Entry, ...]:
    """Read `count` entries, which must fill `data` from offset `at` to its end. Raises `Malformed`."""
    end = len(data)
    if count * ENTRY_BYTES_MIN > end - at:
        raise Malformed(f"{count} entries cut off: {end - at} bytes left")
    entries = []
    for _ in range(count):
        entry, at = read_entry(data, at, end)
        entries.append(entry)
    require_end(at, end)
    return tuple(entries)


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode the member count, then one record per member, then the moves and annotations if there are any."""
    is_extended = bool(configuration.moves or configuration.annotations)
    parts = [_COUNT.pack(len(configuration.members) | (_EXTENDED if is_extended else 0))]
    for member in configuration.members:
        assert len(member.directory_id) == DIRECTORY_ID_BYTES, f"directory id of {len(member.directory_id)} bytes"
        parts.append(_MEMBER.pack(member.member_id, member.directory_id, member.voter))
    if is_extended:
        moves = b"".join(_MOVE.pack(*move) for move in configuration.moves)
        parts += (
            _LENGTH.pack(len(moves)),
            moves,
            _LENGTH.pack(len(configuration.annotations)),
            configuration.annotations,
        )
    return b"".join(parts)


def decode_configuration(data: bytes) -> Configuration:
    """The reverse of `encode_configuration`. Raises `Malformed`."""
    configuration, end = _read_configuration(data, 0, len(data))
    require_end(end, len(data))
    return configuration


def _read_configuration(data: bytes, at: int, end: int) -> tuple[Configuration, int]:
    if end - at < _COUNT.size:
        raise Malformed("configuration cut off before its count")
    (count,) = _COUNT.unpack_from(data, at)
    is_extended, count = count & _EXTENDED, count & ~_EXTENDED
    at += _COUNT.size
    if count * _MEMBER.size > end - at:
        raise Malformed(f"configuration of {count} members cut off: {end - at} bytes left")
    members = []
    for _ in range(count):
        member_id, directory_id, voter = _MEMBER.unpack_from(data, at)
        members.append(
            Member(member_id=MemberId(member_id), directory_id=DirectoryId(directory_id), voter=boolean_of(voter))
        )
        at += _MEMBER.size
    packed_moves = annotations = b""
    if is_extended:
        packed_moves, at = _read_bytes(data, at)
        annotations, at = _read_bytes(data, at)
        if at > end or len(packed_moves) % _MOVE.size or not (packed_moves or annotations):
            raise Malformed("the moves and annotations of a configuration are cut off or missing")
    moves = tuple(Move(*pair) for pair in _MOVE.iter_unpack(packed_moves))
    try:
        return Configuration(members=tuple(members), moves=moves, annotations=annotations), at
    except ValueError as rejection:
        raise Malformed(f"impossible configuration: {rejection}") from rejection


# -- genesis ------------------------------------------------------------------------------------------------------


def cluster_id_of(group: str, members: Iterable[Member], settings: bytes) -> bytes:
    """The 16 bytes that name a cluster: a hash of what it starts with, never random.

    The same group, first members (in any order) and settings give the same id, so that two concurrent starters cannot
    make two clusters of one set of directories.
    """
    name = group.encode()
    configuration = Configuration(members=tuple(sorted(members, key=lambda member: member.member_id)))
    parts = (_LENGTH.pack(len(name)), name, encode_configuration(configuration), settings)
    return blake2b(b"".join(parts), digest_size=CLUSTER_ID_BYTES, person=b"raft-actors 1").digest()


def successor_cluster_id(old: bytes, group: str, members: Iterable[Member], settings: bytes) -> bytes:
    """The 16 bytes that name a cluster restored from the state of an older one with the id `old`.

    The id is a hash of `old` and of what the cluster starts with. Each restored directory gets a new random id, so no
    two successors have the same cluster id.
    """
    assert len(old) == CLUSTER_ID_BYTES, f"cluster id of {len(old)} bytes"
    parts = old + cluster_id_of(group, members, settings)
    return blake2b(parts, digest_size=CLUSTER_ID_BYTES, person=b"raft-actors next").digest()


def supersedes(new: Genesis, old: Genesis) -> bool:
    """Whether `new` was restored from the state of `old`, under the same group name. The two records prove it."""
    members, settings = new.configuration.members, new.settings
    return new.group == old.group and new.cluster_id == successor_cluster_id(
        old.cluster_id, new.group, members, settings
    )


def encode_genesis(genesis: Genesis) -> bytes:
    """The record at index 0 of every log of a group."""
    assert len(genesis.cluster_id) == CLUSTER_ID_BYTES, f"cluster id of {len(genesis.cluster_id)} bytes"
    name = genesis.group.encode()
    return b"".join(
        (
            _HEAD.pack(MAGIC, CODEC_VERSION, MessageKind.GENESIS),
            genesis.cluster_id,
            _LENGTH.pack(len(name)),
            name,
            encode_configuration(genesis.configuration),
            _LENGTH.pack(len(genesis.settings)),
            genesis.settings,
        )
    )


def decode_genesis(data: bytes) -> Genesis:
    """The reverse of `encode_genesis`. Raises `Malformed`. The caller must verify the cluster id."""
    kind = read_head(data)
    if kind != MessageKind.GENESIS:
        raise Malformed(f"kind {kind} is not a genesis")
    at = _HEAD.size
    cluster_id = data[at : at + CLUSTER_ID_BYTES]
    if len(cluster_id) < CLUSTER_ID_BYTES:
        raise Malformed("genesis cut off before its cluster id")
    name, at = _read_bytes(data, at + CLUSTER_ID_BYTES)
    configuration, at = _read_configuration(data, at, len(data))
    settings, at = _read_bytes(data, at)
    require_end(at, len(data))
    try:
        group = name.decode()
    except UnicodeDecodeError as rejection:
        raise Malformed("the store's name is not UTF-8") from rejection
    return Genesis(cluster_id=cluster_id, group=group, configuration=configuration, settings=settings)


# -- the small parts, most of them shared with peer_messages.py ---------------------------------------------------


def read_head(data: bytes) -> int:
    """Checks the head and the size of a message or a genesis, and returns its kind. Raises `Malformed`."""
    if type(data) is not bytes:
        raise Malformed(f"a {type(data).__name__}, not bytes")
    if len(data) > MESSAGE_BYTES_MAX:
        raise Malformed(f"message of {len(data)} bytes; at most {MESSAGE_BYTES_MAX} are taken")
    if len(data) < _HEAD.size:
        raise Malformed(f"message of {len(data)} bytes is cut off")
    magic, version, kind = _HEAD.unpack_from(data)
    if magic != MAGIC:
        raise Malformed("not a message of raft-actors")
    if version != CODEC_VERSION:
        raise Malformed(f"message of version {version}, this is version {CODEC_VERSION}")
    return int(kind)


def _read_bytes(data: bytes, at: int) -> tuple[bytes, int]:
    """Reads a length and then so many bytes. Returns those bytes, and the offset after them."""
    if len(data) - at < _LENGTH.size:
        raise Malformed("cut off before a length")
    (length,) = _LENGTH.unpack_from(data, at)
    at += _LENGTH.size
    if length > len(data) - at:
        raise Malformed(f"cut off: {length} bytes announced, {len(data) - at} left")
    return data[at : at + length], at + length


def boolean_of(value: int) -> bool:
    """A byte that is 0 or 1. Raises `Malformed`."""
    if value not in (0, 1):
        raise Malformed(f"{value} where 0 or 1 belongs")
    return value == 1


def require_end(at: int, end: int) -> None:
    """Raises `Malformed` if any bytes remain."""
    if at != end:
        raise Malformed(f"{end - at} bytes too many")
