"""The decoders reject impossible contents even if the checksum is valid. Each case was found by campaigns/fuzz.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.errors import ConfigError, LogDamaged
from raft_actors.kv.config import Limits
from raft_actors.kv.config import decode_settings as decode_limits
from raft_actors.kv.config import encode_settings as encode_limits
from raft_actors.kv.errors import ValueUnreadable
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.values import decode as decode_value
from raft_actors.protocol.application_messages import ATTACH, EXCHANGE_VERSION
from raft_actors.protocol.codec import Malformed, split_fragments
from raft_actors.protocol.entries import encode_genesis
from raft_actors.storage import records
from raft_actors.storage.directory import SEGMENT_SUFFIX
from raft_actors.storage.log_state import ImpossibleRecord
from raft_actors.storage.records import Position, RecordFrame, SegmentHeader
from tests.support.storage.faulty_files import Inode
from tests.support.storage.logs import GENESIS, OTHER, vote
from tests.support.storage.memory import measured
from tests.support.storage.on_disk import HEAD, IDENTITY, SEGMENT_BYTES_MAX, directory, names, recover, sealed
from tests.support.storage.workload import open_storage

MIB = 1 << 20
HEAD_BYTES = HEAD.size
NESTED = (b"\xdd" + (20_000).to_bytes(4, "big")) * 1_020 + b"\xc0" * 20_000
"""A list of 20,000 elements, the first of which is such a list, and so on: 25 kB that ask for 80 MB."""


class TestNestedLists:
    """msgpack allocates a list's announced length before it reads the elements."""

    @pytest.mark.parametrize(
        ("decode", "rejection"),
        [
            (lambda: ATTACH.decode(bytes((EXCHANGE_VERSION,)) + NESTED), Malformed),
            (lambda: split_fragments(NESTED), Malformed),
            (lambda: decode_value(Encoded(b"\x00" + NESTED)), ValueUnreadable),
            (lambda: decode_value(Encoded(b"\x03" + NESTED)), ValueUnreadable),
            (
                lambda: decode_value(Encoded(b"\x00\xc9" + len(NESTED).to_bytes(4, "big") + b"\x01" + NESTED)),
                ValueUnreadable,
            ),
            (lambda: decode_limits(NESTED), ConfigError),
        ],
        ids=["message", "fragments", "value", "list", "tuple", "limits"],
    )
    def test_oversized_nested_lists_are_rejected_before_allocation(
        self, decode: Callable[[], Any], rejection: type[Exception]
    ) -> None:
        def rejected() -> None:
            with pytest.raises(rejection):
                decode()

        measured(rejected, True, limit=4 * MIB)

    def test_a_long_value_with_real_lists_is_taken(self) -> None:
        value = [[list(range(300))] * 20, list(range(5_000)), ((1, 2), list(range(70_000)))]
        body = msgpack.packb(list(range(70_000)))
        assert decode_value(Encoded(b"\x00" + body)) == value[2][1]
        assert decode_value(Encoded(b"\x03" + b"".join(map(msgpack.packb, value[:2])))) == value[:2]


class TestLimits:
    """`decode_limits` checks the types of its fields."""

    @pytest.mark.parametrize("field", ["machine_version", "key_bytes_max"])
    def test_a_deeply_nested_value_in_place_of_a_number_is_rejected(self, field: str) -> None:
        knobs = {**msgpack.unpackb(encode_limits(Limits())), field: 7}
        deep = b"\x91" * 1_000 + b"\xc0"
        data = msgpack.packb(knobs).replace(msgpack.packb(field) + b"\x07", msgpack.packb(field) + deep)
        with pytest.raises(ConfigError):
            decode_limits(data)


def frame(kind: int, body: bytes, *, index: int = 0, term: int = 0) -> RecordFrame:
    """Returns a frame with a valid checksum around the given body."""
    data, _ = records.encode_frame(kind, EntryId(Term(term), LogIndex(index)), body, 0)
    read = records.read_frame(data, 0, len(data), 0)
    assert read is not None
    return read


def header(**changes: Any) -> bytes:
    facts: dict[str, Any] = {
        "identity": IDENTITY,
        "start_count": 4,
        "number": 3,
        "hard_state": vote(5, OTHER),
        "before": EntryId(Term(5), LogIndex(9)),
        "continues": Position(2, 1200, 7),
        "opening_end": 300,
    }
    return records.encode_segment_header(SegmentHeader(**{**facts, **changes}))[0]


class TestRecordsThatNoVersionWrote:
    """A record with a valid checksum and impossible contents raises `ImpossibleRecord`."""

    @pytest.mark.parametrize(
        "lie",
        [
            frame(records.HARD_STATE, bytes(17), index=1, term=3),
            frame(records.HARD_STATE, b"\0" + OTHER, term=3),
            frame(records.HARD_STATE, b"\2" + OTHER, term=3),
            frame(records.TRUNCATION, b"", index=3, term=1),
            frame(records.GENESIS, encode_genesis(GENESIS), index=1),
            frame(records.GENESIS, encode_genesis(GENESIS), term=1),
        ],
        ids=[
            "hard state with an index",
            "no vote, for somebody",
            "two votes",
            "truncation with a term",
            "genesis with an index",
            "genesis with a term",
        ],
    )
    def test_an_impossible_log_record(self, lie: RecordFrame) -> None:
        with pytest.raises(ImpossibleRecord):
            records.decode_record(lie)

    @pytest.mark.parametrize(
        ("at", "byte"),
        [(HEAD_BYTES + 40, 0), (HEAD_BYTES + 40, 2)],
        ids=["no vote, for somebody", "two votes"],
    )
    def test_an_impossible_vote_in_a_segment_header(self, at: int, byte: int) -> None:
        body = bytearray(header()[HEAD_BYTES:-4])
        body[at - HEAD_BYTES] = byte
        with pytest.raises(ImpossibleRecord):
            records.decode_segment_header(frame(records.SEGMENT_HEADER, bytes(body)))

    @pytest.mark.parametrize(
        "changes",
        [
            {"number": 0},
            {"number": 10**8},
            {"continues": Position(3, 0, 0)},
            {"continues": Position(4_278_190_082, 0, 0)},
            {"start_count": 0},
            {"start_count": 2**64 - 1},
        ],
        ids=str,
    )
    def test_impossible_numbers_in_a_segment_header(self, changes: dict[str, Any]) -> None:
        """Unchecked, some of these fail an assertion at startup, or overflow the number of the next segment."""
        data = header(**changes)
        with pytest.raises(ImpossibleRecord):
            records.decode_segment_header(frame(records.SEGMENT_HEADER, data[HEAD_BYTES:-4], index=9, term=5))

    @pytest.mark.parametrize(("index", "term"), [(1, 0), (0, 1)])
    def test_an_identity_record_with_an_index_or_term(self, index: int, term: int) -> None:
        body = records.encode_identity(IDENTITY)[HEAD_BYTES:-4]
        with pytest.raises(ImpossibleRecord):
            records.decode_identity(frame(records.IDENTITY, body, index=index, term=term))

    @pytest.mark.parametrize("version", [0, records.FORMAT_VERSION + 1])
    def test_an_unknown_format_version(self, version: int) -> None:
        body = records.encode_identity(IDENTITY)[HEAD_BYTES:-4]
        with pytest.raises(ImpossibleRecord, match="format"):
            records.decode_identity(frame(records.IDENTITY, body)._replace(version=version))
        with pytest.raises(ImpossibleRecord, match="format"):
            records.decode_segment_header(
                frame(records.SEGMENT_HEADER, header()[HEAD_BYTES:-4])._replace(version=version)
            )
        with pytest.raises(ImpossibleRecord, match="format"):
            records.decode_record(frame(records.TRUNCATION, b"", index=3)._replace(version=version))

    def test_a_group_without_a_name(self) -> None:
        body = records.encode_identity(IDENTITY)[HEAD_BYTES:-4]
        nameless = body[: -len(IDENTITY.group) - 1] + b"\0"
        with pytest.raises(ImpossibleRecord):
            records.decode_identity(frame(records.IDENTITY, nameless))


class TestAStart:
    """Whatever a log file contains, a start either succeeds or raises `LogDamaged`."""

    @pytest.mark.parametrize("at", [60, 61, 62, 63], ids=lambda at: f"byte {at}")
    def test_a_segment_with_an_impossible_predecessor_is_damage(self, at: int) -> None:
        name = [each for each in names() if each.endswith(SEGMENT_SUFFIX)][-1]
        data = bytearray(directory().cached_names[name].cache)
        # The number of the continued file stands behind ids, counters, term and vote.
        place = HEAD_BYTES + 16 + 4 + 8 + 4 + 8 + 1 + 16
        data[place + at - 60] ^= 0xFF
        directory_id = bytes(data[HEAD_BYTES : HEAD_BYTES + 16])
        with pytest.raises(LogDamaged):
            recover(sealed(bytes(data), directory_id=directory_id, segment=int(name[4:12])), name=name)

    def test_a_segment_numbered_0_is_ignored(self) -> None:
        files = directory().copy()
        files.cached_names["log-00000000.seg"] = Inode(cache=bytearray(b"anything"))
        open_storage(files, SEGMENT_BYTES_MAX)
