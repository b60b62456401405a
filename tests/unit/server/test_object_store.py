"""`read_snapshot` fetches a snapshot from the peer in slices, through Ray's object store or else inline.

The object store may lose any object. `World` fakes Ray, the clock and the peer.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from ray.exceptions import GetTimeoutError, ObjectLostError, ObjectStoreFullError, RayActorError

from raft_actors.core.types import DirectoryId, EntryId, LogIndex, Term
from raft_actors.errors import SnapshotFailed, SnapshotGone
from raft_actors.network import object_store
from raft_actors.network.object_store import share, shared
from raft_actors.peer import actor as peer_actor
from raft_actors.peer.peer import Peer
from raft_actors.protocol import slices
from raft_actors.protocol.application_messages import ClusterId, Restore
from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.slices import (
    INLINE_BYTES_MAX,
    INLINE_RUN,
    SLICE,
    SLICE_REQUEST,
    SliceRequest,
    StateSlicer,
    describe,
)
from raft_actors.server import snapshot_transfer
from raft_actors.server.snapshot_download import RETRY_S, STALL_TIMEOUT_S, SnapshotDownload
from raft_actors.server.snapshot_transfer import read_snapshot

LAST = EntryId(Term(2), LogIndex(9))
RESTORE = Restore(cluster_id=ClusterId(b"cluster-01234567"), settings=b"", term=Term(2), index=LogIndex(9))
STATE = random.Random(5).randbytes(3 * INLINE_BYTES_MAX + 7)
LOST = ObjectLostError("object", "owner", "call site")


class Reference:
    """A fake object reference: holds a value, or the error that getting it raises."""

    def __init__(self, found: object) -> None:
        self.found = found


class World:
    """Ray, a clock, and a peer with one snapshot. `going_wrong`: what becomes of the next answers, in order."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.asked: list[SliceRequest] = []
        self.going_wrong: list[object] = []
        self.slice_bytes = INLINE_BYTES_MAX
        self._slicers: dict[bytes, StateSlicer] = {}
        self.read_snapshot = SimpleNamespace(remote=self._read)

    # the peer

    def _read(self, data: bytes) -> Reference:
        request = SLICE_REQUEST.decode(data)
        self.asked.append(request)
        wrong = self.going_wrong.pop(0) if self.going_wrong else None
        if wrong == "gone":
            return Reference(None)
        if isinstance(wrong, Exception):
            return Reference(wrong)
        slicer = self._slicers.setdefault(request.asker, StateSlicer(LAST, iter([STATE])))
        bytes_max = min(request.bytes_max, self.slice_bytes if request.by_reference else INLINE_BYTES_MAX)
        slice_, data = slicer.again(request.offset, bytes_max) or slicer.read(bytes_max)
        if wrong == "elsewhere":
            slice_ = describe(LAST, 1, data, ends=False)
        if wrong == "damaged":
            data = bytes([data[0] ^ 1]) + data[1:]
        if not request.by_reference:
            return Reference((SLICE.encode(slice_), data))
        return Reference((SLICE.encode(slice_), [Reference(LOST if wrong == "reference" else bytearray(data))]))

    # Ray

    def get(self, reference: Reference, *, timeout: float) -> object:
        assert timeout > 0
        if isinstance(reference.found, Exception):
            raise reference.found
        return reference.found

    def put(self, array: Any) -> Reference:
        return Reference(bytes(array))

    # time

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    world = World()
    monkeypatch.setattr(snapshot_transfer, "ray", world)
    monkeypatch.setattr(object_store, "ray", world)
    monkeypatch.setattr(snapshot_transfer, "time", world)
    return world


def read(world: World) -> bytes:
    return b"".join(read_snapshot(world, RESTORE))


class TestReading:
    def test_slices_come_through_the_object_store(self, world: World) -> None:
        world.slice_bytes = 100_000
        assert read(world) == STATE
        assert [(each.offset, each.by_reference) for each in world.asked] == [(0, True), (100_000, True)]
        assert {(each.cluster_id, each.term, each.index) for each in world.asked} == {(RESTORE.cluster_id, 2, 9)}

    def test_each_read_has_its_own_requester_id(self, world: World) -> None:
        read(world)
        askers = {each.asker for each in world.asked}
        assert len(askers) == 1
        read(world)
        assert len({each.asker for each in world.asked}) == 2

    @pytest.mark.parametrize("wrong", ["reference", LOST, GetTimeoutError("late"), RayActorError()])
    @pytest.mark.parametrize("at", [0, 1])
    def test_a_lost_slice_is_requested_again_inline(self, world: World, wrong: object, at: int) -> None:
        world.going_wrong = [None] * at + [wrong]
        world.slice_bytes = 100_000
        assert read(world) == STATE
        assert [each.by_reference for each in world.asked[: at + 2]] == [True] * (at + 1) + [False]
        assert world.asked[at].offset == world.asked[at + 1].offset == at * 100_000
        assert not any(each.by_reference for each in world.asked[at + 1 : at + 1 + INLINE_RUN])

    @pytest.mark.long
    def test_a_reference_is_tried_again_after_a_while(self, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
        """One object that is evicted must not make a large state crawl."""
        monkeypatch.setattr(slices, "INLINE_RUN", 2)
        world.slice_bytes, world.going_wrong = 10, [LOST]
        assert read(world) == STATE
        assert [each.by_reference for each in world.asked[:4]] == [True, False, False, True]

    def test_a_deleted_snapshot_raises_snapshot_gone(self, world: World) -> None:
        world.going_wrong = [None, "gone"]
        with pytest.raises(SnapshotGone):
            read(world)

    def test_a_stalled_read_fails_at_the_timeout(self, world: World) -> None:
        world.going_wrong = [LOST] * 1000
        with pytest.raises(SnapshotFailed, match="no byte"):
            read(world)
        assert STALL_TIMEOUT_S < world.now_s <= STALL_TIMEOUT_S + 2 * RETRY_S

    def test_each_slice_restarts_the_timeout(self, world: World) -> None:
        almost = [LOST] * int(STALL_TIMEOUT_S / RETRY_S - 1)
        world.going_wrong = [*almost, None, *almost]
        assert read(world) == STATE

    def test_a_slow_consumer_does_not_count_against_the_timeout(self, world: World) -> None:
        def slowly() -> Iterator[bytes]:
            for fragment in read_snapshot(world, RESTORE):
                world.now_s += 2 * STALL_TIMEOUT_S
                world.going_wrong = [LOST]
                yield fragment

        assert b"".join(slowly()) == STATE

    def test_a_slice_with_the_wrong_offset_is_rejected(self, world: World) -> None:
        world.going_wrong = ["elsewhere"]
        with pytest.raises(SnapshotFailed, match="at offset 0, but received offset 1"):
            read(world)

    def test_a_damaged_slice_is_rejected(self, world: World) -> None:
        """No damaged byte may reach the state machine."""
        world.going_wrong = ["damaged"]
        fragments = read_snapshot(world, RESTORE)
        with pytest.raises(Malformed, match="checksum"):
            next(fragments)


class TestSharing:
    def test_shared_bytes_round_trip(self, world: World) -> None:
        reference = share(b"bytes")
        assert reference is not None
        assert shared(reference, 1.0) == b"bytes"
        assert shared(b"inline", 1.0) == b"inline"

    def test_share_returns_none_if_the_object_store_is_full(
        self, world: World, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def reject(array: object) -> None:
            raise ObjectStoreFullError

        monkeypatch.setattr(world, "put", reject)
        assert share(b"bytes") is None

    @pytest.mark.parametrize("failure", [LOST, GetTimeoutError("late")])
    def test_shared_returns_none_for_a_lost_or_late_object(self, world: World, failure: Exception) -> None:
        assert shared([Reference(failure)], 1.0) is None


@pytest.mark.parametrize("is_full", [False, True])
def test_a_peer_answers_by_reference_or_else_with_a_small_slice(is_full: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def read(_: Peer, request: bytes) -> tuple[slices.Slice, bytes]:
        data = STATE if SLICE_REQUEST.decode(request).by_reference else STATE[:INLINE_BYTES_MAX]
        return describe(LAST, 0, data, ends=False), data

    monkeypatch.setattr(Peer, "read_snapshot", read)
    monkeypatch.setattr(peer_actor, "share", lambda data: None if is_full else [data])
    request = SnapshotDownload(RESTORE, DirectoryId(bytes(16)), 0.0).request()
    head, data = object.__new__(peer_actor.RayPeer).read_snapshot(SLICE_REQUEST.encode(request))
    assert data == (STATE[:INLINE_BYTES_MAX] if is_full else [STATE])
    assert SLICE.decode(head).size == (INLINE_BYTES_MAX if is_full else len(STATE))
