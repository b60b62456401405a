"""The binary encoding of the messages between Raft peers.

An `Envelope` wraps a Raft request or reply (core/messages.py) with its cluster, sender and addressee. `Hello`,
`PeerEnded` and `Join` are one-way notices. Decoders do not trust their input, and raise only `Malformed`.

An encoded envelope is `_ENVELOPE`, then the fixed fields of its message (one `_..._FORM` for each kind), and then what
has no fixed size: entries, a configuration, or a report of free space. In the forms, "head" is the magic, the version
and the kind (entries.py). core/messages.py explains the fields.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain
from struct import Struct
from struct import error as StructError
from typing import Any, Final

from raft_actors.core.entries import Genesis, SnapshotMeta
from raft_actors.core.events import HelloReceived, IncarnationEnded
from raft_actors.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Envelope,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    TimeoutNowReply,
)
from raft_actors.core.types import (
    DIRECTORY_ID_BYTES,
    DirectoryId,
    EntryId,
    FreeSpace,
    Incarnation,
    LogIndex,
    MemberId,
    Term,
)
from raft_actors.protocol.codec import MESSAGE_BYTES_MAX, Malformed
from raft_actors.protocol.entries import (
    CLUSTER_ID_BYTES,
    CODEC_VERSION,
    MAGIC,
    MessageKind,
    boolean_of,
    decode_configuration,
    decode_genesis,
    encode_configuration,
    encode_genesis,
    entry_parts,
    read_entries,
    read_head,
)

_ENVELOPE: Final = Struct("<2sBB16sI16sQI")  # head, cluster id, sender, directory id, start count, addressee
_KIND_AT: Final = 3
"""The offset of the kind in a head."""
_REQUEST_START: Final = Struct("<QQQ")  # every request begins with its term, and an entry's term and index
_REPLY_START: Final = Struct("<QB")  # the replies to PreVote, RequestVote and TimeoutNow begin with a term and a yes
_REQUEST_NAMES: Final[dict[int, str]] = {
    MessageKind.PRE_VOTE: "PreVote",
    MessageKind.REQUEST_VOTE: "RequestVote",
    MessageKind.TIMEOUT_NOW: "TimeoutNow",
    MessageKind.APPEND_ENTRIES: "AppendEntries",
    MessageKind.INSTALL_SNAPSHOT: "InstallSnapshot",
}
_NOTICE_FORM: Final = Struct("<2sBB16sI16sQ")  # head, cluster id, member id, directory id, start count
_JOIN_FORM: Final = Struct("<2sBB16s")  # head, directory id; a genesis follows
_PRE_VOTE_FORM: Final = Struct("<QQQQ")  # term, last term, last index, campaign
_PRE_VOTE_REPLY_FORM: Final = Struct("<QBQ")  # term, granted, campaign
_REQUEST_VOTE_FORM: Final = Struct("<QQQ")  # term, last term, last index
_REQUEST_VOTE_REPLY_FORM: Final = Struct("<QB")  # term, granted
_APPEND_FORM: Final = Struct("<QQQQBQqI")
"""Term, previous term, its index, leader commit, current?, beat, log time, entry count."""
_APPEND_REPLY_FORM: Final = Struct("<QBQQQBQQQBQ")
"""Term, success, request term, previous index, match; conflict?, its term and index; beat; writing?, after which."""
_INSTALL_FORM: Final = Struct("<QQQqIQQQq")
"""Term; last entry's term, index, stamp and read lease; configuration's term and index; beat; log time."""
_INSTALL_REPLY_FORM: Final = Struct("<QQQQ")  # term, request term, match, beat
_FREE_SPACE_FORM: Final = Struct("<QQQBBH")  # ordinary, exempt, urgent bytes, is disk, declined, length of the cause
"""Ends the reply of a follower that is short of free space."""
_TIMEOUT_NOW_FORM: Final = Struct("<QQQ")  # term, last term, last index
_TIMEOUT_NOW_REPLY_FORM: Final = Struct("<QB")  # term, campaigns


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """A peer sends it to all members after it (re)started; it needs no answer."""

    cluster_id: bytes
    sender: MemberId
    incarnation: Incarnation

    def as_event(self, now_ms: int) -> HelloReceived:
        return HelloReceived(
            now_ms=now_ms, cluster_id=self.cluster_id, sender=self.sender, incarnation=self.incarnation
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerEnded:
    """The server beside a peer sends it to the other peers when that peer's process is gone; it needs no answer."""

    cluster_id: bytes
    member_id: MemberId
    incarnation: Incarnation

    def as_event(self, now_ms: int) -> IncarnationEnded:
        return IncarnationEnded(
            now_ms=now_ms, cluster_id=self.cluster_id, member_id=self.member_id, incarnation=self.incarnation
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Join:
    """A leader sends it to a member that has no log yet; it needs no answer."""

    directory_id: DirectoryId
    """The addressee. Any other directory in that member's slot ignores the join."""
    genesis: Genesis


def encode_envelope(envelope: Envelope) -> bytes:
    """Encode a message and its sender as the single bytes argument of a call between peers."""
    kind, body = _encode_message(envelope.message)
    assert len(envelope.cluster_id) == CLUSTER_ID_BYTES, f"cluster id of {len(envelope.cluster_id)} bytes"
    speaker = envelope.incarnation
    assert len(speaker.directory_id) == DIRECTORY_ID_BYTES, f"directory id of {len(speaker.directory_id)} bytes"
    head = _ENVELOPE.pack(
        MAGIC,
        CODEC_VERSION,
        kind,
        envelope.cluster_id,
        envelope.sender,
        speaker.directory_id,
        speaker.start_count,
        envelope.to,
    )
    parts = [head, body]
    if isinstance(envelope.message, AppendEntries):
        parts += chain.from_iterable(map(entry_parts, envelope.message.entries))
    encoded = b"".join(parts)
    assert len(encoded) <= MESSAGE_BYTES_MAX, f"envelope of {len(encoded)} bytes, no peer would take it"
    return encoded


def request_columns(data: bytes) -> dict[str, int | str]:
    """Returns the fields that a run records of an envelope that this process has encoded, by their columns in the frame
    `rpcs`. It decodes no entries."""
    kind, at = data[_KIND_AT], _ENVELOPE.size
    term, log_term, log_index = _REQUEST_START.unpack_from(data, at)
    columns = {"message": _REQUEST_NAMES[kind], "term": term, "log_term": log_term, "log_index": log_index}
    if kind == MessageKind.APPEND_ENTRIES:
        _, _, _, columns["leader_commit"], _, _, _, columns["entries"] = _APPEND_FORM.unpack_from(data, at)
    return columns


def reply_columns(data: bytes) -> dict[str, int]:
    """Like `request_columns`, for another peer's reply. Returns no columns if it is cut off."""
    at = _ENVELOPE.size
    try:
        if data[_KIND_AT] == MessageKind.APPEND_ENTRIES_REPLY:
            term, success, _, _, match_index, *_ = _APPEND_REPLY_FORM.unpack_from(data, at)
            columns = {"reply_term": term, "accepted": bool(success)}
            return columns | {"match_index": match_index} if success else columns
        if data[_KIND_AT] == MessageKind.INSTALL_SNAPSHOT_REPLY:
            term, _, match_index, _ = _INSTALL_REPLY_FORM.unpack_from(data, at)
            return {"reply_term": term, "match_index": match_index}
        term, accepted = _REPLY_START.unpack_from(data, at)
    except IndexError, StructError:
        return {}
    return {"reply_term": term, "accepted": bool(accepted)}


def decode_envelope(data: bytes) -> Envelope:
    """The reverse of `encode_envelope`. Raises `Malformed`."""
    kind = read_head(data)
    if len(data) < _ENVELOPE.size:
        raise Malformed(f"envelope cut off: {len(data)} bytes")
    _, _, _, cluster_id, sender, directory_id, start_count, to = _ENVELOPE.unpack_from(data)
    return Envelope(
        cluster_id=cluster_id,
        sender=MemberId(sender),
        incarnation=Incarnation(directory_id=DirectoryId(directory_id), start_count=start_count),
        to=MemberId(to),
        message=_decode_message(kind, data, _ENVELOPE.size),
    )


def encode_hello(hello: Hello) -> bytes:
    return _encode_notice(MessageKind.HELLO, hello.cluster_id, hello.sender, hello.incarnation)


def decode_hello(data: bytes) -> Hello:
    """The reverse of `encode_hello`. Raises `Malformed`."""
    cluster_id, sender, incarnation = _decode_notice(MessageKind.HELLO, data)
    return Hello(cluster_id=cluster_id, sender=sender, incarnation=incarnation)


def encode_ended(ended: PeerEnded) -> bytes:
    return _encode_notice(MessageKind.ENDED, ended.cluster_id, ended.member_id, ended.incarnation)


def decode_ended(data: bytes) -> PeerEnded:
    """The reverse of `encode_ended`. Raises `Malformed`."""
    cluster_id, member_id, incarnation = _decode_notice(MessageKind.ENDED, data)
    return PeerEnded(cluster_id=cluster_id, member_id=member_id, incarnation=incarnation)


def _encode_notice(kind: MessageKind, cluster_id: bytes, member_id: MemberId, incarnation: Incarnation) -> bytes:
    assert len(cluster_id) == CLUSTER_ID_BYTES, f"cluster id of {len(cluster_id)} bytes"
    directory_id = incarnation.directory_id
    assert len(directory_id) == DIRECTORY_ID_BYTES, f"directory id of {len(directory_id)} bytes"
    return _NOTICE_FORM.pack(MAGIC, CODEC_VERSION, kind, cluster_id, member_id, directory_id, incarnation.start_count)


def _decode_notice(expected: MessageKind, data: bytes) -> tuple[bytes, MemberId, Incarnation]:
    kind = read_head(data)
    if kind != expected:
        raise Malformed(f"kind {kind} is not {expected.name}")
    _, _, _, cluster_id, member_id, directory_id, start_count = _unpack_last(_NOTICE_FORM, data, 0)
    return cluster_id, MemberId(member_id), Incarnation(directory_id=DirectoryId(directory_id), start_count=start_count)


def encode_join(join: Join) -> bytes:
    assert len(join.directory_id) == DIRECTORY_ID_BYTES, f"directory id of {len(join.directory_id)} bytes"
    return _JOIN_FORM.pack(MAGIC, CODEC_VERSION, MessageKind.JOIN, join.directory_id) + encode_genesis(join.genesis)


def decode_join(data: bytes) -> Join:
    """The reverse of `encode_join`. Raises `Malformed`."""
    kind = read_head(data)
    if kind != MessageKind.JOIN:
        raise Malformed(f"kind {kind} is not a join")
    if len(data) < _JOIN_FORM.size:
        raise Malformed(f"join cut off: {len(data)} bytes")
    _, _, _, directory_id = _JOIN_FORM.unpack_from(data)
    return Join(directory_id=DirectoryId(directory_id), genesis=decode_genesis(data[_JOIN_FORM.size :]))


def _encode_message(message: Message) -> tuple[MessageKind, bytes]:
    """The kind of the message, and its bytes up to the entries."""
    match message:
        case AppendEntries(term=term, prev_entry=prev, entries=entries, leader_commit=commit, beat=beat):
            return MessageKind.APPEND_ENTRIES, _APPEND_FORM.pack(
                term, prev.term, prev.index, commit, message.is_commit_current, beat, message.log_time_ms, len(entries)
            )
        case AppendEntriesReply(conflict=conflict):
            return MessageKind.APPEND_ENTRIES_REPLY, _APPEND_REPLY_FORM.pack(
                message.term,
                message.success,
                message.request_term,
                message.prev_index,
                message.match_index,
                conflict is not None,
                conflict.term if conflict else 0,
                conflict.index if conflict else 0,
                message.beat,
                message.writing_after is not None,
                message.writing_after or 0,
            ) + _encode_free_space(message.free_space, declined=message.declined)
        case InstallSnapshot(term=term, snapshot=meta, beat=beat):
            last, at = meta.last, meta.configuration_id
            head = _INSTALL_FORM.pack(
                term,
                last.term,
                last.index,
                meta.stamp_ms,
                meta.read_lease_ms,
                at.term,
                at.index,
                beat,
                message.log_time_ms,
            )
            return MessageKind.INSTALL_SNAPSHOT, head + encode_configuration(meta.configuration)
        case InstallSnapshotReply():
            return MessageKind.INSTALL_SNAPSHOT_REPLY, _INSTALL_REPLY_FORM.pack(
                message.term, message.request_term, message.match_index, message.beat
            ) + _encode_free_space(message.free_space, declined=False)
        case PreVote(term=term, last_entry=last, campaign=campaign):
            return MessageKind.PRE_VOTE, _PRE_VOTE_FORM.pack(term, last.term, last.index, campaign)
        case PreVoteReply(term=term, vote_granted=granted, campaign=campaign):
            return MessageKind.PRE_VOTE_REPLY, _PRE_VOTE_REPLY_FORM.pack(term, granted, campaign)
        case RequestVote(term=term, last_entry=last):
            return MessageKind.REQUEST_VOTE, _REQUEST_VOTE_FORM.pack(term, last.term, last.index)
        case RequestVoteReply(term=term, vote_granted=granted):
            return MessageKind.REQUEST_VOTE_REPLY, _REQUEST_VOTE_REPLY_FORM.pack(term, granted)
        case TimeoutNow(term=term, last_entry=last):
            return MessageKind.TIMEOUT_NOW, _TIMEOUT_NOW_FORM.pack(term, last.term, last.index)
        case TimeoutNowReply(term=term, campaigns=campaigns):
            return MessageKind.TIMEOUT_NOW_REPLY, _TIMEOUT_NOW_REPLY_FORM.pack(term, campaigns)


def _decode_message(kind: int, data: bytes, at: int) -> Message:
    match kind:
        case MessageKind.APPEND_ENTRIES:
            return _decode_append_entries(data, at)
        case MessageKind.APPEND_ENTRIES_REPLY:
            return _decode_append_entries_reply(data, at)
        case MessageKind.INSTALL_SNAPSHOT:
            return _decode_install_snapshot(data, at)
        case MessageKind.INSTALL_SNAPSHOT_REPLY:
            return _decode_install_snapshot_reply(data, at)
        case MessageKind.PRE_VOTE:
            term, last_term, last_index, campaign = _unpack_last(_PRE_VOTE_FORM, data, at)
            return PreVote(term=Term(term), last_entry=EntryId(last_term, last_index), campaign=campaign)
        case MessageKind.PRE_VOTE_REPLY:
            term, granted, campaign = _unpack_last(_PRE_VOTE_REPLY_FORM, data, at)
            return PreVoteReply(term=Term(term), vote_granted=boolean_of(granted), campaign=campaign)
        case MessageKind.REQUEST_VOTE:
            term, last_term, last_index = _unpack_last(_REQUEST_VOTE_FORM, data, at)
            return RequestVote(term=Term(term), last_entry=EntryId(last_term, last_index))
        case MessageKind.REQUEST_VOTE_REPLY:
            term, granted = _unpack_last(_REQUEST_VOTE_REPLY_FORM, data, at)
            return RequestVoteReply(term=Term(term), vote_granted=boolean_of(granted))
        case MessageKind.TIMEOUT_NOW:
            term, last_term, last_index = _unpack_last(_TIMEOUT_NOW_FORM, data, at)
            return TimeoutNow(term=Term(term), last_entry=EntryId(last_term, last_index))
        case MessageKind.TIMEOUT_NOW_REPLY:
            term, campaigns = _unpack_last(_TIMEOUT_NOW_REPLY_FORM, data, at)
            return TimeoutNowReply(term=Term(term), campaigns=boolean_of(campaigns))
        case _:
            raise Malformed(f"unknown kind of message {kind}")


def _decode_append_entries(data: bytes, at: int) -> AppendEntries:
    if len(data) - at < _APPEND_FORM.size:
        raise Malformed(f"AppendEntries cut off: {len(data) - at} bytes")
    term, prev_term, prev_index, commit, is_current, beat, log_time_ms, count = _APPEND_FORM.unpack_from(data, at)
    return AppendEntries(
        term=Term(term),
        prev_entry=EntryId(prev_term, prev_index),
        entries=read_entries(data, at + _APPEND_FORM.size, count),
        leader_commit=LogIndex(commit),
        is_commit_current=boolean_of(is_current),
        beat=beat,
        log_time_ms=log_time_ms,
    )


def _decode_append_entries_reply(data: bytes, at: int) -> AppendEntriesReply:
    form_end = at + _APPEND_REPLY_FORM.size
    *fields, is_writing, writing_after = _unpack_last(_APPEND_REPLY_FORM, data[:form_end], at)
    free_space, declined = _decode_free_space(data[form_end:])
    term, success, request_term, prev_index, match_index, conflicts, conflict_term, conflict_index, beat = fields
    if not conflicts and (conflict_term or conflict_index):
        raise Malformed("conflict fields are set in a reply without a conflict")
    if not is_writing and writing_after:
        raise Malformed("a durable index is set in a reply that has waited for the disk")
    return AppendEntriesReply(
        term=Term(term),
        success=boolean_of(success),
        request_term=Term(request_term),
        prev_index=LogIndex(prev_index),
        match_index=LogIndex(match_index),
        conflict=EntryId(conflict_term, conflict_index) if boolean_of(conflicts) else None,
        beat=beat,
        writing_after=LogIndex(writing_after) if boolean_of(is_writing) else None,
        free_space=free_space,
        declined=declined,
    )


def _decode_install_snapshot_reply(data: bytes, at: int) -> InstallSnapshotReply:
    form_end = at + _INSTALL_REPLY_FORM.size
    term, request_term, match_index, beat = _unpack_last(_INSTALL_REPLY_FORM, data[:form_end], at)
    free_space, declined = _decode_free_space(data[form_end:])
    if declined:
        raise Malformed("the reply to an offer declines entries")
    return InstallSnapshotReply(
        term=Term(term),
        request_term=Term(request_term),
        match_index=LogIndex(match_index),
        beat=beat,
        free_space=free_space,
    )


def _encode_free_space(free_space: FreeSpace | None, *, declined: bool) -> bytes:
    if free_space is None:
        assert not declined, "a follower with plenty of free space declined entries"
        return b""
    cause = free_space.cause.encode(errors="replace")
    sizes = free_space.ordinary_bytes, free_space.exempt_bytes, free_space.urgent_bytes
    return _FREE_SPACE_FORM.pack(*sizes, free_space.is_disk, declined, len(cause)) + cause


def _decode_free_space(data: bytes) -> tuple[FreeSpace | None, bool]:
    """Returns the free space at the end of a reply, and whether the reply declines entries."""
    if not data:
        return None, False
    ordinary, exempt, urgent, is_disk, declined, length = _unpack_last(
        _FREE_SPACE_FORM, data[: _FREE_SPACE_FORM.size], 0
    )
    if len(data) != _FREE_SPACE_FORM.size + length:
        raise Malformed(f"{len(data) - _FREE_SPACE_FORM.size} bytes where a cause of {length} belongs")
    try:
        cause = data[_FREE_SPACE_FORM.size :].decode()
    except UnicodeDecodeError as rejection:
        raise Malformed("a cause that is not UTF-8") from rejection
    free_space = FreeSpace(
        ordinary_bytes=ordinary, exempt_bytes=exempt, urgent_bytes=urgent, is_disk=boolean_of(is_disk), cause=cause
    )
    return free_space, boolean_of(declined)


def _decode_install_snapshot(data: bytes, at: int) -> InstallSnapshot:
    if len(data) - at < _INSTALL_FORM.size:
        raise Malformed(f"InstallSnapshot cut off: {len(data) - at} bytes")
    term, last_term, last_index, stamp_ms, read_lease_ms, *configuration_id, beat, log_time_ms = (
        _INSTALL_FORM.unpack_from(data, at)
    )
    configuration = decode_configuration(data[at + _INSTALL_FORM.size :])
    try:
        snapshot = SnapshotMeta(
            last=EntryId(last_term, last_index),
            stamp_ms=stamp_ms,
            read_lease_ms=read_lease_ms,
            configuration_id=EntryId(*configuration_id),
            configuration=configuration,
        )
    except ValueError as rejection:
        raise Malformed(f"impossible snapshot: {rejection}") from rejection
    return InstallSnapshot(term=Term(term), snapshot=snapshot, beat=beat, log_time_ms=log_time_ms)


def _unpack_last(form: Struct, data: bytes, at: int) -> tuple[Any, ...]:
    """Unpacks `form` at offset `at`. Raises `Malformed` unless the form ends exactly where `data` ends."""
    if len(data) - at != form.size:
        raise Malformed(f"{len(data) - at} bytes where {form.size} belong")
    return form.unpack_from(data, at)
