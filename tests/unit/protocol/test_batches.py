"""The encoding of command batches: round trips, golden bytes, and `Malformed` for invalid input.

A log entry holds the batches of many clients, so one bad batch must not affect the others.
"""

from __future__ import annotations

import tracemalloc

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft_actors.protocol.batches import (
    CLIENT_ID_BYTES,
    NO_SESSION,
    Batch,
    ClientId,
    Computed,
    Outcome,
    Retired,
    SequenceTaken,
    SessionExpired,
    Unreadable,
    WindowExceeded,
    decode_batch,
    encode_batch,
    encode_outcomes,
    join_batches,
    raw_batch,
    read_head,
    split_batches,
)
from raft_actors.protocol.client_messages import (
    CONSISTENCIES,
    Attempt,
    Consistency,
    Query,
    decode_query,
    decode_submit,
    encode_query,
    encode_submit,
)
from raft_actors.protocol.codec import (
    FRAGMENT_OVERHEAD_BYTES,
    ITEMS_MAX,
    Malformed,
    count_fragments,
    join_fragments,
    split_fragments,
)

NUMBERS = st.integers(0, 2**63 - 1)
BATCHES = st.builds(
    Batch,
    client_id=st.binary(min_size=CLIENT_ID_BYTES, max_size=CLIENT_ID_BYTES).map(ClientId),
    sequence=NUMBERS,
    acked_below=NUMBERS,
    opens=st.none() | NUMBERS,
    commands=st.lists(st.binary(max_size=300), max_size=20),
)
ONE = encode_batch(
    Batch(client_id=ClientId(bytes(range(16))), sequence=3, acked_below=2, opens=1, commands=[b"a", b""])
)


class TestBatch:
    @pytest.mark.long
    @given(BATCHES)
    def test_a_batch_round_trips(self, batch: Batch) -> None:
        data = encode_batch(batch)
        assert decode_batch(data) == batch
        assert read_head(data) == (batch.client_id, batch.sequence, len(batch.commands))

    @pytest.mark.long
    @given(BATCHES)
    def test_the_encoded_size_is_within_the_declared_overhead(self, batch: Batch) -> None:
        overhead_bytes = 8 + 41 + 5  # the frame, the head, and the longest header of a msgpack list
        counted = overhead_bytes + sum(len(command) + FRAGMENT_OVERHEAD_BYTES for command in batch.commands)
        assert len(join_batches([encode_batch(batch)])) <= counted

    def test_golden_bytes(self) -> None:
        assert ONE.hex() == (
            "02000102030405060708090a0b0c0d0e0f03000000000000000200000000000000010000000000000092c40161c400"
        )

    @pytest.mark.parametrize("length", range(len(ONE)))
    def test_a_truncated_batch_is_malformed(self, length: int) -> None:
        with pytest.raises(Malformed):
            decode_batch(ONE[:length])
        with pytest.raises(Malformed):
            read_head(ONE[:length])

    def test_another_version_is_malformed(self) -> None:
        with pytest.raises(Malformed, match="version 2"):
            decode_batch(b"\x01" + ONE[1:])

    def test_trailing_bytes_are_malformed(self) -> None:
        with pytest.raises(Malformed):
            decode_batch(ONE + b"x")

    def test_an_out_of_range_sequence_number_is_malformed(self) -> None:
        with pytest.raises(Malformed):
            decode_batch(ONE[:17] + b"\xff" * 8 + ONE[25:])

    def test_a_raw_batch_has_no_session(self) -> None:
        assert decode_batch(raw_batch([b"x"])).client_id == NO_SESSION


class TestEntry:
    def test_an_entry_holds_several_batches(self) -> None:
        other = raw_batch([b"b"])
        assert split_batches(join_batches([ONE, other])) == [decode_batch(ONE), decode_batch(other)]

    def test_an_empty_entry_holds_no_batch(self) -> None:
        assert split_batches(join_batches([])) == []

    @pytest.mark.parametrize("at", range(len(ONE)))
    def test_a_damaged_batch_does_not_affect_the_others(self, at: int) -> None:
        """Each batch has its own length and checksum."""
        payload = join_batches([raw_batch([b"before"]), ONE, raw_batch([b"behind"])])
        place = payload.index(ONE) + at
        spoilt = payload[:place] + bytes([payload[place] ^ 1]) + payload[place + 1 :]
        before, broken, behind = split_batches(spoilt)
        assert broken is None
        assert before is not None
        assert behind is not None
        assert (before.commands, behind.commands) == ([b"before"], [b"behind"])

    def test_a_batch_of_another_version_does_not_affect_the_others(self) -> None:
        """A server frames a batch without decoding it."""
        batches = split_batches(join_batches([b"\x09 something else", ONE]))
        assert batches == [None, decode_batch(ONE)]

    def test_the_rest_after_a_broken_frame_is_one_unreadable_batch(self) -> None:
        payload = join_batches([ONE, ONE])
        assert split_batches(payload[:-1]) == [decode_batch(ONE), None]
        assert split_batches(payload[: len(payload) // 2 + 3]) == [decode_batch(ONE), None]

    def test_empty_frames_are_unreadable_without_being_decoded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("raft_actors.protocol.batches.decode_batch", pytest.fail)
        assert split_batches(bytes(80)) == [None] * 10

    @given(st.binary(max_size=200))
    def test_split_batches_never_raises(self, payload: bytes) -> None:
        split_batches(payload)


class TestFragments:
    """A *fragment* is one byte string in an encoded list, such as one command of a batch."""

    @pytest.mark.long
    @given(st.lists(st.binary(max_size=50), max_size=50), st.binary(max_size=5))
    def test_fragments_round_trip(self, fragments: list[bytes], before: bytes) -> None:
        assert split_fragments(before + join_fragments(fragments), len(before)) == fragments

    @pytest.mark.parametrize("length", [0, 1, 255, 256, 2**16 - 1, 2**16])
    def test_a_lone_fragment_has_the_bytes_of_msgpack_and_is_checked_like_many(self, length: int) -> None:
        data = join_fragments([fragment := bytes(length)])
        assert data == msgpack.packb([fragment])
        assert split_fragments(b"head" + data + b"tail", 4, -4) == [fragment]
        for damaged in (data[:-1], data + b"x", b"\x92" + data[1:]):
            with pytest.raises(Malformed):
                split_fragments(damaged)

    @pytest.mark.parametrize("data", [b"", msgpack.packb("text"), msgpack.packb(["text"]), msgpack.packb([1]), b"\x91"])
    def test_anything_but_a_list_of_bytes_is_malformed(self, data: bytes) -> None:
        with pytest.raises(Malformed):
            split_fragments(data)

    @pytest.mark.parametrize("count", [0, 1, 15, 16, ITEMS_MAX])
    def test_count_fragments_returns_their_number(self, count: int) -> None:
        assert count_fragments(b"head" + join_fragments([b"fragment"] * count), 4) == count

    @pytest.mark.parametrize(
        "data",
        [
            b"",
            msgpack.packb(1),
            msgpack.packb({}),
            join_fragments([b"a"]) + b"x",
            msgpack.packb([b""] * (ITEMS_MAX + 1)),
        ],
        ids=["nothing", "a number", "a map", "bytes behind them", "too many"],
    )
    def test_count_fragments_rejects_an_invalid_list(self, data: bytes) -> None:
        with pytest.raises(Malformed):
            count_fragments(data)

    @pytest.mark.parametrize("other", [[], {}, "text", msgpack.ExtType(1, b"")], ids=repr)
    def test_other_types_are_rejected_with_bounded_memory(self, other: object) -> None:
        """A server does not decode commands before it proposes them, so every member would pay for the allocation."""
        count = 5_000
        data = msgpack.packb([other] * count)
        assert count_fragments(data) == count
        tracemalloc.start()
        try:
            with pytest.raises(Malformed):
                split_fragments(data)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes < 30 * count, "an object takes 50 bytes and more"

    def test_a_list_that_declares_more_items_than_it_holds_is_malformed(self) -> None:
        with pytest.raises(Malformed):
            split_fragments(b"\xdd\x7f\xff\xff\xff" * 300)


class TestOutcomes:
    def test_golden_bytes(self) -> None:
        """Outcomes are part of the state hash, so their encoding must not change."""
        outcomes: list[Outcome] = [
            Computed(results=b"ab"),
            SessionExpired(applied_index=7),
            Retired(),
            WindowExceeded(),
            Unreadable(),
            SequenceTaken(),
        ]
        assert encode_outcomes(outcomes).hex() == (
            "0002000000000000006162010700000000000000020000000000000000030000000000000000040000000000000000"
            "050000000000000000"
        )


class TestCalls:
    @given(st.integers(0, 2**32 - 1), st.integers(0, 2**63 - 1))
    def test_a_submit_round_trips(self, timeout_ms: int, attempt: int) -> None:
        client_id, sequence, command_count = read_head(ONE)
        given = Attempt(key=(client_id, sequence, attempt), batch=ONE, command_count=command_count)
        assert decode_submit(encode_submit(ONE, timeout_ms=timeout_ms, attempt=attempt)) == (given, timeout_ms)

    def test_a_submit_with_a_truncated_batch_is_malformed(self) -> None:
        with pytest.raises(Malformed):
            decode_submit(encode_submit(ONE[:-1], timeout_ms=1, attempt=1))

    @pytest.mark.long
    @given(st.lists(st.binary(max_size=50), max_size=5), st.sampled_from(CONSISTENCIES))
    def test_a_query_round_trips(self, requests: list[bytes], consistency: Consistency) -> None:
        query = Query(timeout_ms=5, consistency=consistency, requests=requests)
        assert decode_query(encode_query(query)) == query

    @pytest.mark.parametrize("data", [b"", b"\x01", b"\x01" * 100, b"\x02", "text"])
    def test_a_call_that_does_not_begin_with_the_current_version_byte_is_malformed(self, data: bytes) -> None:
        for decode in (decode_submit, decode_query):
            with pytest.raises(Malformed):
                decode(data)
