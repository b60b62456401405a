"""The binary codec of log entries, the genesis record and Raft messages.

Each value has exactly one encoding, which golden bytes pin. Invalid input raises `Malformed` and nothing else.
"""

from __future__ import annotations

import gc
import pickle
import random
import struct
import tracemalloc
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.core.entries import Command, Configuration, Entry, Genesis, Member, Move, Noop, SnapshotMeta
from raft_actors.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Envelope,
    InstallSnapshot,
    InstallSnapshotReply,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    TimeoutNowReply,
)
from raft_actors.core.types import EMPTY_SLOT, EntryId, Incarnation
from raft_actors.protocol.batches import checksum_commands, join_batches, raw_batch, split_batches
from raft_actors.protocol.codec import MESSAGE_BYTES_MAX, Malformed
from raft_actors.protocol.entries import (
    CODEC_VERSION,
    cluster_id_of,
    decode_configuration,
    decode_entry,
    decode_genesis,
    encode_configuration,
    encode_genesis,
    entry_parts,
    read_entry,
    successor_cluster_id,
)
from raft_actors.protocol.frames import FrameReader, IpcKind, encode_frame
from raft_actors.protocol.peer_messages import (
    Hello,
    Join,
    PeerEnded,
    decode_ended,
    decode_envelope,
    decode_hello,
    decode_join,
    encode_ended,
    encode_envelope,
    encode_hello,
    encode_join,
)
from tests.support.core.builders import encode_entry, without_heads
from tests.support.strategies import CHARACTERS

u64 = st.integers(0, 2**64 - 1)
u32 = st.integers(0, 2**32 - 1)
ids = st.binary(min_size=16, max_size=16)
entry_ids = st.builds(EntryId, u64, u64)
members = st.lists(
    # An id of zeros marks an empty slot, which cannot be a voter.
    st.tuples(u32, ids, st.booleans()).filter(lambda each: any(each[1]) or not each[2]),
    max_size=5,
    unique_by=(lambda each: each[0], lambda each: each[1]),
)
configurations = st.builds(
    lambda members, moves, annotations: Configuration(
        members=tuple(Member(member_id=a, directory_id=b, voter=c) for a, b, c in sorted(members, key=lambda x: x[0])),
        moves=tuple(sorted(Move(a[0], b[0]) for a, b in zip(members[: 2 * moves : 2], members[1::2], strict=False))),
        annotations=annotations,
    ),
    members,
    st.integers(0, 2),
    st.binary(max_size=5),
)
payloads = st.one_of(st.builds(Command, data=st.binary(max_size=50)), st.just(Noop()), configurations)
i64 = st.integers(-(2**63), 2**63 - 1)
entries = st.builds(Entry, id=entry_ids, payload=payloads, stamp_ms=i64, read_lease_ms=u32)
messages = st.one_of(
    st.builds(PreVote, term=u64, last_entry=entry_ids, campaign=u64),
    st.builds(PreVoteReply, term=u64, vote_granted=st.booleans(), campaign=u64),
    st.builds(RequestVote, term=u64, last_entry=entry_ids),
    st.builds(TimeoutNow, term=u64, last_entry=entry_ids),
    st.builds(TimeoutNowReply, term=u64, campaigns=st.booleans()),
    st.builds(RequestVoteReply, term=u64, vote_granted=st.booleans()),
    st.builds(
        AppendEntries,
        term=u64,
        prev_entry=entry_ids,
        entries=st.lists(entries, max_size=4).map(tuple),
        leader_commit=u64,
        beat=u64,
        log_time_ms=i64,
    ),
    st.builds(
        AppendEntriesReply,
        term=u64,
        success=st.booleans(),
        request_term=u64,
        prev_index=u64,
        match_index=u64,
        conflict=st.none() | entry_ids,
        beat=u64,
        writing_after=st.none() | u64,
    ),
)
incarnations = st.builds(Incarnation, directory_id=ids, start_count=u64)
envelopes = st.builds(Envelope, cluster_id=ids, sender=u32, incarnation=incarnations, to=u32, message=messages)
geneses = st.builds(
    Genesis, cluster_id=ids, group=st.text(CHARACTERS, max_size=20), configuration=configurations, settings=st.binary()
)
hellos = st.builds(Hello, cluster_id=ids, sender=u32, incarnation=incarnations)
ends = st.builds(PeerEnded, cluster_id=ids, member_id=u32, incarnation=incarnations)

FORMS = [
    (envelopes, lambda each: encode_envelope(without_heads(each)), decode_envelope),
    (entries, lambda each: encode_entry(without_heads(each)), decode_entry),
    (geneses, encode_genesis, decode_genesis),
    (hellos, encode_hello, decode_hello),
    (ends, encode_ended, decode_ended),
    (st.builds(Join, directory_id=ids, genesis=geneses), encode_join, decode_join),
]
NAMES = ["envelope", "entry", "genesis", "hello", "ended", "join"]

SPEAKER = Incarnation(directory_id=bytes(range(16)), start_count=3)


def envelope(message) -> Envelope:
    return Envelope(cluster_id=b"C" * 16, sender=1, incarnation=SPEAKER, to=2, message=message)


def heartbeat(*carried: Entry) -> AppendEntries:
    return AppendEntries(term=5, prev_entry=EntryId(4, 9), entries=carried, leader_commit=0, beat=0, log_time_ms=0)


HEAD = "43" * 16 + "01000000" + bytes(range(16)).hex() + "0300000000000000" + "02000000"

GOLDEN = [
    (
        PreVote(term=5, last_entry=EntryId(4, 9), campaign=7),
        "52410201" + HEAD + "0500000000000000" + "0400000000000000" + "0900000000000000" + "0700000000000000",
    ),
    (
        PreVoteReply(term=5, vote_granted=True, campaign=7),
        "52410202" + HEAD + "0500000000000000" + "01" + "0700000000000000",
    ),
    (
        RequestVote(term=5, last_entry=EntryId(4, 9)),
        "52410203" + HEAD + "0500000000000000" + "0400000000000000" + "0900000000000000",
    ),
    (RequestVoteReply(term=5, vote_granted=False), "52410204" + HEAD + "0500000000000000" + "00"),
    (
        AppendEntries(
            term=5,
            prev_entry=EntryId(4, 9),
            entries=(
                Entry(id=EntryId(5, 10), payload=Noop(), stamp_ms=100),
                Entry(id=EntryId(5, 11), payload=Command(data=b"abc"), stamp_ms=101, read_lease_ms=500),
                Entry(
                    id=EntryId(5, 12),
                    payload=Configuration(members=(Member(member_id=1, directory_id=b"D" * 16, voter=True),)),
                    stamp_ms=102,
                ),
            ),
            leader_commit=8,
            is_commit_current=True,
            beat=6,
            log_time_ms=103,
        ),
        "52410205" + HEAD + "0500000000000000"
        "0400000000000000"
        "0900000000000000"
        "0800000000000000"
        "01"
        "0600000000000000"
        "6700000000000000"
        "03000000" + "0202"
        "6400000000000000"
        "00000000"
        "0500000000000000"
        "0a00000000000000"
        "00000000" + "0201"
        "6500000000000000"
        "f4010000"
        "0500000000000000"
        "0b00000000000000"
        "03000000"
        "616263" + "0203"
        "6600000000000000"
        "00000000"
        "0500000000000000"
        "0c00000000000000"
        "17000000"
        "0100"
        "01000000" + "44" * 16 + "01",
    ),
    (
        AppendEntriesReply(
            term=5, success=False, request_term=4, prev_index=9, match_index=0, conflict=EntryId(3, 7), beat=6
        ),
        "52410206" + HEAD + "0500000000000000"
        "00"
        "0400000000000000"
        "0900000000000000"
        "0000000000000000" + "01"
        "0300000000000000"
        "0700000000000000"
        "0600000000000000" + "00"
        "0000000000000000",
    ),
    (
        InstallSnapshot(
            term=5,
            snapshot=SnapshotMeta(
                last=EntryId(4, 9),
                stamp_ms=-2,
                read_lease_ms=500,
                configuration_id=EntryId(3, 7),
                configuration=Configuration(members=(Member(member_id=1, directory_id=b"D" * 16, voter=True),)),
            ),
            beat=6,
            log_time_ms=103,
        ),
        "52410207" + HEAD + "0500000000000000"
        "0400000000000000"
        "0900000000000000"
        "feffffffffffffff"
        "f4010000"
        "0300000000000000"
        "0700000000000000"
        "0600000000000000"
        "6700000000000000"
        "0100"
        "01000000" + "44" * 16 + "01",
    ),
    (
        InstallSnapshotReply(term=5, request_term=4, match_index=9, beat=6),
        "52410208" + HEAD + "0500000000000000" + "0400000000000000" + "0900000000000000" + "0600000000000000",
    ),
    (
        TimeoutNow(term=5, last_entry=EntryId(4, 9)),
        "52410209" + HEAD + "0500000000000000" + "0400000000000000" + "0900000000000000",
    ),
    (TimeoutNowReply(term=6, campaigns=True), "5241020a" + HEAD + "0600000000000000" + "01"),
]


class TestGoldenBytes:
    """These forms are on disks and wires; a change needs another version, not another expectation."""

    @pytest.mark.parametrize(("message", "golden"), GOLDEN, ids=[type(message).__name__ for message, _ in GOLDEN])
    def test_message(self, message, golden):
        assert encode_envelope(envelope(message)).hex() == golden
        assert decode_envelope(bytes.fromhex(golden)) == envelope(message)

    def test_hello(self):
        hello = Hello(cluster_id=b"C" * 16, sender=1, incarnation=SPEAKER)
        golden = "52410210" + HEAD[:-8]
        assert encode_hello(hello).hex() == golden
        assert decode_hello(bytes.fromhex(golden)) == hello

    def test_ended(self):
        ended = PeerEnded(cluster_id=b"C" * 16, member_id=1, incarnation=SPEAKER)
        golden = "52410213" + HEAD[:-8]
        assert encode_ended(ended).hex() == golden
        assert decode_ended(bytes.fromhex(golden)) == ended

    def test_genesis(self):
        configuration = Configuration(members=(Member(member_id=1, directory_id=b"D" * 16, voter=False),))
        genesis = Genesis(cluster_id=b"C" * 16, group="prod", configuration=configuration, settings=b"\x01\x02")
        golden = (
            "52410211"
            + "43" * 16
            + "04000000"
            + b"prod".hex()
            + "0100"
            + "01000000"
            + "44" * 16
            + "00"
            + "02000000"
            + "0102"
        )
        assert encode_genesis(genesis).hex() == golden
        assert decode_genesis(bytes.fromhex(golden)) == genesis

    def test_join(self):
        configuration = Configuration(members=(Member(member_id=1, directory_id=EMPTY_SLOT, voter=False),))
        genesis = Genesis(cluster_id=b"C" * 16, group="prod", configuration=configuration, settings=b"\x01\x02")
        join = Join(directory_id=b"D" * 16, genesis=genesis)
        golden = "52410212" + "44" * 16 + encode_genesis(genesis).hex()
        assert encode_join(join).hex() == golden
        assert decode_join(bytes.fromhex(golden)) == join

    def test_cluster_id(self):
        members = [Member(member_id=number, directory_id=bytes([number]) * 16, voter=True) for number in (1, 2, 3)]
        assert cluster_id_of("prod", members, b"limits").hex() == "fce53131c46420f0d3fd2b0956345fde"
        assert successor_cluster_id(b"A" * 16, "prod", members, b"limits").hex() == "90ca13812cd918b41fb482fcb7454090"


class TestAConfigurationWithMovesAndAnnotations:
    MEMBERS = "0280" + "01000000" + "44" * 16 + "01" + "03000000" + "00" * 16 + "00"
    MOVE = "08000000" + "01000000" + "03000000"
    NOTHING = "00000000"

    def test_golden_bytes(self):
        members = (
            Member(member_id=1, directory_id=b"D" * 16, voter=True),
            Member(member_id=3, directory_id=EMPTY_SLOT, voter=False),
        )
        configuration = Configuration(members=members, moves=(Move(1, 3),), annotations=b"{}")
        golden = self.MEMBERS + self.MOVE + "02000000" + b"{}".hex()
        assert encode_configuration(configuration).hex() == golden
        assert decode_configuration(bytes.fromhex(golden)) == configuration

    @pytest.mark.parametrize(
        "tail",
        [
            pytest.param("", id="only the flag"),
            pytest.param(NOTHING + NOTHING, id="a second encoding of a plain configuration"),
            pytest.param(MOVE, id="no length of the annotations"),
            pytest.param(MOVE + "02000000" + "7b", id="annotations cut off"),
            pytest.param("04000000" + "01000000" + NOTHING, id="half a move"),
            pytest.param("08000000" + "01000000" + "02000000" + NOTHING, id="an unlisted slot"),
            pytest.param("08000000" + "01000000" + "01000000" + NOTHING, id="a move to itself"),
            pytest.param(NOTHING + "00000100" + "00" * 2**16, id="too many bytes of annotations"),
        ],
    )
    def test_malformed_bytes_are_rejected(self, tail):
        with pytest.raises(Malformed):
            decode_configuration(bytes.fromhex(self.MEMBERS + tail))


class TestAnEntryOwnsItsBytes:
    """An entry's header is encoded only once, and a decoded entry does not keep its message alive."""

    ENTRY = Entry(id=EntryId(5, 11), payload=Command(data=b"abc" * 100), stamp_ms=101)

    def test_encoding_does_not_copy_a_commands_data(self):
        head, data = entry_parts(self.ENTRY)
        assert data is self.ENTRY.payload.data
        assert entry_parts(self.ENTRY)[0] is head

    def test_a_decoded_entry_keeps_its_encoded_header(self):
        """So a follower need not encode it again for its disk and its application."""
        message = encode_envelope(envelope(heartbeat(self.ENTRY)))
        (entry,) = decode_envelope(message).message.entries
        assert entry == self.ENTRY
        assert entry.head == entry_parts(self.ENTRY)[0]

    def test_a_decoded_entry_holds_no_reference_to_the_message(self):
        """100 bytes of a payload must not keep eight megabytes of a message in memory."""
        message = encode_entry(self.ENTRY) + bytes(8 << 20)
        entry, _ = read_entry(message, 0, len(message))
        assert {type(entry.head), type(entry.payload.data)} == {bytes}
        assert not any(held is message for held in gc.get_referents(entry, entry.payload))

    def test_a_changed_entry_gets_a_head_of_its_own(self):
        later = replace(self.ENTRY, stamp_ms=102)
        assert decode_entry(encode_entry(later)) == later != self.ENTRY


class TestClusterId:
    """Computed, so that the same directories make one cluster whoever starts it."""

    GROUP_MEMBERS = tuple(
        Member(member_id=number, directory_id=bytes([number]) * 16, voter=True) for number in (1, 2, 3)
    )

    def test_the_order_of_the_members_does_not_matter(self):
        assert cluster_id_of("g", self.GROUP_MEMBERS, b"") == cluster_id_of("g", reversed(self.GROUP_MEMBERS), b"")

    def test_the_name_members_and_settings_change_the_id(self):
        ids_seen = {
            cluster_id_of("g", self.GROUP_MEMBERS, b""),
            cluster_id_of("h", self.GROUP_MEMBERS, b""),
            cluster_id_of("g", self.GROUP_MEMBERS[:2], b""),
            cluster_id_of("g", self.GROUP_MEMBERS, b"x"),
            cluster_id_of("gx", self.GROUP_MEMBERS, b""),
        }
        assert len(ids_seen) == 5
        assert {len(each) for each in ids_seen} == {16}


class TestRoundTrip:
    @pytest.mark.long
    @pytest.mark.parametrize(("values", "encode", "decode"), FORMS, ids=NAMES)
    def test_every_value_round_trips(self, values, encode, decode):
        @given(values)
        @settings(max_examples=150, deadline=None, derandomize=True)
        def check(value):
            assert decode(encode(value)) == value

        check()


class TestMalformed:
    """Whatever comes in, a decoder says what it is or raises `Malformed`; and what it takes has one form only."""

    @pytest.mark.long
    @pytest.mark.parametrize(("values", "encode", "decode"), FORMS, ids=NAMES)
    def test_every_prefix_and_every_extension_is_rejected(self, values, encode, decode):
        @given(values)
        @settings(max_examples=25, deadline=None, derandomize=True)
        def check(value):
            data = encode(value)
            for size in range(len(data)):
                with pytest.raises(Malformed):
                    decode(data[:size])
            with pytest.raises(Malformed):
                decode(data + b"\0")

        check()

    @pytest.mark.long
    @pytest.mark.parametrize(("values", "encode", "decode"), FORMS, ids=NAMES)
    def test_changed_bytes_are_rejected_or_are_the_canonical_form_of_a_value(self, values, encode, decode):
        @given(values, st.integers(0, 2**32))
        @settings(max_examples=100, deadline=None, derandomize=True)
        def check(value, seed):
            rng = random.Random(seed)
            for _ in range(10):
                data = bytearray(encode(value))
                for _ in range(rng.randint(1, 4)):
                    data[rng.randrange(len(data))] = rng.choice([0, 1, 0x7F, 0xFF, rng.randrange(256)])
                try:
                    decoded = decode(bytes(data))
                except Malformed:
                    continue
                assert encode(decoded) == bytes(data)

        check()

    def test_random_bytes_are_rejected(self):
        rng = random.Random(7)
        for _ in range(3000):
            data = rng.choice([b"", b"RA\x02", b"RA\x02\x05"]) + rng.randbytes(rng.randrange(120))
            for _, encode, decode in FORMS:
                with suppress(Malformed):
                    assert encode(decode(data)) == data


class TestRejections:
    def test_another_version_is_rejected(self):
        data = bytearray(encode_hello(Hello(cluster_id=b"C" * 16, sender=1, incarnation=SPEAKER)))
        data[2] = CODEC_VERSION + 1
        with pytest.raises(Malformed, match=f"version {CODEC_VERSION + 1}"):
            decode_hello(bytes(data))

    def test_a_count_of_four_billion_entries_allocates_nothing(self):
        data = encode_envelope(envelope(heartbeat()))
        lie = data[:-4] + struct.pack("<I", 2**32 - 1)
        with pytest.raises(Malformed, match="4294967295 entries"):
            decode_envelope(lie)

    def test_a_message_beyond_the_limit_is_rejected_unread(self):
        with pytest.raises(Malformed, match="at most"):
            decode_envelope(bytes(MESSAGE_BYTES_MAX + 1))

    def test_one_kind_is_not_taken_for_another(self):
        hello = encode_hello(Hello(cluster_id=b"C" * 16, sender=1, incarnation=SPEAKER))
        for decode in (decode_envelope, decode_ended, decode_genesis, decode_join):
            with pytest.raises(Malformed):
                decode(hello)

    def test_a_pickle_is_no_message(self):
        with pytest.raises(Malformed):
            decode_envelope(pickle.dumps(envelope(GOLDEN[0][0])))

    @pytest.mark.parametrize("data", [None, "RA", 5, bytearray(b"RA\x02\x10")])
    @pytest.mark.parametrize("decode", [decode_envelope, decode_hello, decode_ended, decode_genesis, decode_join])
    def test_input_that_is_not_bytes_is_rejected(self, decode, data):
        with pytest.raises(Malformed, match="not bytes"):
            decode(data)

    def test_an_impossible_configuration_is_rejected(self):
        member_bytes = struct.pack("<I16sB", 1, b"D" * 16, 1)
        payload = struct.pack("<H", 2) + member_bytes + member_bytes
        with pytest.raises(Malformed, match="impossible configuration"):
            decode_entry(struct.pack("<BBqIQQI", CODEC_VERSION, 3, 0, 0, 1, 1, len(payload)) + payload)


def test_long_fragments_are_copied_once_on_their_way_from_a_socket_to_the_machine() -> None:
    commands = [b"\xdc" * 100_000] * 10  # the byte that begins a long list
    frame = encode_frame(IpcKind.APPLY, 1, join_batches([raw_batch(commands)]))
    parts, reader = [frame[at : at + 50_000] for at in range(0, len(frame), 50_000)], FrameReader()
    tracemalloc.start()
    try:
        ((_, _, payload),) = (whole for part in parts for whole in reader.feed(part))
        (batch,) = split_batches(payload)
        assert batch is not None
        checksum_commands(batch.commands)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert batch.commands == commands
    assert peak_bytes < 2.2 * len(frame), "the payload, and the commands"


def test_commands_that_are_cut_differently_have_different_checksums() -> None:
    batches = ([], [b""], [b"ab"], [b"a", b"b"], [b"b", b"a"], [b"ab", b""])
    assert len(set(map(checksum_commands, batches))) == len(batches)
