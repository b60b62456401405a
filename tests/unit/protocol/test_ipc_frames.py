"""The framing on a node's Unix sockets: golden bytes, `FrameReader` on any stream, and the socket's address."""

from __future__ import annotations

import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.frames import PAYLOAD_BYTES_MAX, FrameReader, IpcFrame, IpcKind, encode_frame

HEAD_BYTES = 13
U64_MAX = 2**64 - 1

frames = st.builds(
    IpcFrame,
    kind=st.sampled_from(IpcKind),
    number=st.integers(0, U64_MAX),
    payload=st.binary(max_size=40),
)


def encoded(frame: IpcFrame) -> bytes:
    return encode_frame(frame.kind, frame.number, frame.payload)


def head(length: int, kind: int) -> bytes:
    return length.to_bytes(4, "little") + bytes([kind]) + bytes(8)


class TestFormat:
    """Both sides may be of different versions for the moment of an upgrade: the bytes are fixed."""

    def test_golden_bytes(self) -> None:
        assert encode_frame(IpcKind.APPLY, 7, b"xy").hex() == "02000000" + "03" + "0700000000000000" + "7879"
        assert encode_frame(IpcKind.READ_ANSWER, U64_MAX, b"").hex() == "00000000" + "08" + "ff" * 8

    def test_numbers_of_kinds_never_change(self) -> None:
        assert {kind.name: kind.value for kind in IpcKind} == {
            "ATTACH": 1,
            "ATTACH_ANSWER": 2,
            "APPLY": 3,
            "APPLY_ANSWER": 4,
            "PROPOSE": 5,
            "PROPOSE_ANSWER": 6,
            "READ": 7,
            "READ_ANSWER": 8,
            "LEADERSHIP_LOST": 9,
            "ASK_SLICE": 10,
            "SLICE": 11,
            "SLICE_REJECTED": 12,
            "PROPOSE_URGENTLY": 13,
            "SUBMIT": 14,
            "QUERY": 15,
            "WATCH": 16,
            "ANSWER": 17,
            "NO_ANSWER": 18,
            "PROPOSE_EXEMPT": 19,
            "PING": 21,
            "WANT_UPLOAD": 22,
            "ARCHIVE_STATE": 23,
            "STALLED": 24,
            "STOPPED": 25,
            "HUNG_CALL": 26,
            "ROWS": 27,
            "CAUGHT_UP": 28,
        }

    def test_an_oversized_payload_fails_an_assertion(self) -> None:
        with pytest.raises(AssertionError, match="at most 67108864"):
            encode_frame(IpcKind.APPLY, 1, bytes(PAYLOAD_BYTES_MAX + 1))


class TestReader:
    @settings(max_examples=40)
    @given(sent=st.lists(frames, max_size=4), data=st.data())
    def test_frames_are_found_wherever_the_stream_is_split(self, sent: list[IpcFrame], data: st.DataObject) -> None:
        stream = b"".join(map(encoded, sent))
        cuts = data.draw(st.lists(st.integers(0, len(stream)), max_size=6).map(sorted))
        reader, found = FrameReader(), []
        for begin, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
            found += reader.feed(stream[begin:end])
        assert found == sent

    def test_a_frame_is_given_as_soon_as_its_last_byte_is_there(self) -> None:
        reader = FrameReader()
        first, second = encode_frame(IpcKind.READ, 1, b""), encode_frame(IpcKind.PROPOSE, 2, b"data")
        assert [frame.number for frame in reader.feed(first + second[:-1])] == [1]
        assert list(reader.feed(second[-1:])) == [IpcFrame(kind=IpcKind.PROPOSE, number=2, payload=b"data")]

    @given(st.binary(max_size=200))
    def test_random_bytes_give_frames_or_malformed(self, noise: bytes) -> None:
        found = []
        try:
            for frame in FrameReader().feed(noise):
                found.append(frame)
        except Malformed:
            pass
        assert noise.startswith(b"".join(map(encoded, found)))

    @pytest.mark.parametrize("kind", [0, max(IpcKind) + 1, 255])
    def test_an_unknown_kind_is_rejected_before_its_payload_comes(self, kind: int) -> None:
        with pytest.raises(Malformed, match=f"kind {kind}, length 5"):
            list(FrameReader().feed(head(5, kind)))

    def test_an_oversized_payload_is_rejected_by_its_header(self) -> None:
        assert list(FrameReader().feed(head(PAYLOAD_BYTES_MAX, IpcKind.APPLY))) == []
        with pytest.raises(Malformed, match="length 67108865"):
            list(FrameReader().feed(head(PAYLOAD_BYTES_MAX + 1, IpcKind.APPLY)))

    def test_an_answer_to_a_client_may_exceed_the_payload_limit(self) -> None:
        assert list(FrameReader().feed(head(2**32 - 1, IpcKind.ANSWER))) == []

    def test_frames_before_the_malformed_bytes_are_still_returned(self) -> None:
        stream = FrameReader().feed(encode_frame(IpcKind.READ, 1, b"") + head(0, 99))
        assert next(stream).number == 1
        with pytest.raises(Malformed):
            next(stream)

    def test_the_reader_buffers_only_the_incomplete_frame(self) -> None:
        payload_bytes = 64 * 1024
        frame = encode_frame(IpcKind.APPLY, 1, bytes(payload_bytes))
        reader, count = FrameReader(), 0
        stream = frame * 2
        tracemalloc.start()
        try:
            for _ in range(100):
                count += sum(1 for _ in reader.feed(stream[: len(frame) + HEAD_BYTES]))
                count += sum(1 for _ in reader.feed(stream[len(frame) + HEAD_BYTES :]))
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert count == 200
        assert peak_bytes < 8 * payload_bytes
