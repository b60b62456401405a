"""`RayTransport` calls other peers through Ray. Its actor handles, futures and object references are fakes here."""

from __future__ import annotations

from concurrent.futures import Future
from queue import Queue
from types import SimpleNamespace

import pytest
from ray.exceptions import ActorDiedError, OutOfMemoryError

import raft_actors.network.actors
from raft_actors.common.failures import Failures
from raft_actors.core.types import EntryId, MemberId
from raft_actors.network.actors import DIRECT, FRAGMENT_BYTES
from raft_actors.peer import transport
from raft_actors.peer.environment import Fetched, SliceLost
from raft_actors.peer.transport import RayTransport, _slice_answered
from raft_actors.protocol.slices import SLICE, describe
from raft_actors.recording.member_calls import MemberCallRecords
from raft_actors.recording.recorder import NullRecorder


class TestFetchingASnapshotSlice:
    """The other peer answers with the bytes, or with an object reference that resolves to them later."""

    HEAD = SLICE.encode(describe(EntryId(1, 8), 0, b"bytes", ends=True))

    class Reference:
        def __init__(self, future: Future[object]) -> None:
            self._future = future

        def future(self) -> Future[object]:
            return self._future

    def answered(self, answer: object) -> list[Fetched]:
        told: list[Fetched] = []
        _slice_answered(told.append, answer)  # type: ignore[arg-type]
        return told

    def test_inline_bytes_are_delivered(self) -> None:
        assert self.answered((self.HEAD, b"bytes")) == [(self.HEAD, memoryview(b"bytes"))]

    def test_an_answer_of_none_means_that_the_snapshot_is_gone(self) -> None:
        assert self.answered(None) == [SliceLost.GONE]

    @pytest.mark.parametrize("death", [ActorDiedError(), OutOfMemoryError("killed")], ids=["died", "out of memory"])
    def test_a_failed_call_is_told_from_a_lost_reference(
        self, death: Exception, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        looked_up: Queue[str] = Queue()
        greeted = SimpleNamespace(remote=lambda _: SimpleNamespace(future=lambda: ended(None)))
        dead = SimpleNamespace(remote=lambda _: SimpleNamespace(future=lambda: ended(death)))
        actor = SimpleNamespace(hello=greeted, read_snapshot=dead)
        monkeypatch.setattr(transport, "find_actor", lambda name: looked_up.put(name) or actor)
        peers = RayTransport("g", (MemberId(1),), b"hello", DIRECT, MemberCallRecords(0, NullRecorder()), Failures())
        looked_up.get(timeout=20.0)
        told: Queue[Fetched] = Queue()
        while looked_up.empty():  # a handle that is of no use any more is looked up again
            peers.fetch(MemberId(1), b"request", told.put)
            assert told.get(timeout=20.0) is SliceLost.CALL_FAILED
        peers.close()

    def test_bytes_are_delivered_when_their_reference_resolves(self) -> None:
        bytes_: Future[object] = Future()
        told = self.answered((self.HEAD, [self.Reference(bytes_)]))
        assert told == []
        bytes_.set_result(bytearray(b"bytes"))
        assert told == [(self.HEAD, memoryview(b"bytes"))]

    def test_a_failed_reference_means_that_the_slice_is_lost(self) -> None:
        told = self.answered((self.HEAD, [self.Reference(ended(RuntimeError("its owner is dead")))]))
        assert told == [SliceLost.LOST]


def test_the_lookup_thread_survives_an_exception_from_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    """One thread looks for all of them. If it ended of an error, this peer would never reach anybody again."""
    greeted: Queue[bytes] = Queue()
    hello = SimpleNamespace(remote=lambda data: greeted.put(data) or SimpleNamespace(future=Future))
    answers = iter([SystemError("a bug of Ray's"), ValueError("there is none"), SimpleNamespace(hello=hello)])

    def get_actor(name: str, *, namespace: str) -> object:
        answer = next(answers)
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(raft_actors.network.actors, "ray", SimpleNamespace(get_actor=get_actor))
    monkeypatch.setattr(transport, "LOOKUP_RETRY_S", (0.001, 0.001))
    peers = RayTransport("g", (MemberId(1),), b"hello", DIRECT, MemberCallRecords(0, NullRecorder()), Failures())
    assert greeted.get(timeout=20.0) == b"hello"
    peers.close()


def test_no_argument_is_so_large_that_ray_puts_it_into_its_object_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the object store were full, heartbeats would wait behind that argument."""
    sent: Queue[tuple[bytes, ...]] = Queue()

    def remote(*data: bytes) -> object:
        sent.put(data)
        return SimpleNamespace(future=Future)

    actor = SimpleNamespace(hello=SimpleNamespace(remote=remote), append_entries=SimpleNamespace(remote=remote))
    monkeypatch.setattr(transport, "find_actor", lambda name: actor)
    peers = RayTransport("g", (MemberId(1),), b"hello", DIRECT, MemberCallRecords(0, NullRecorder()), Failures())
    assert sent.get(timeout=20.0) == (b"hello",)
    for size_bytes in (0, 1, FRAGMENT_BYTES, 5 * FRAGMENT_BYTES + 1):
        message = bytes(range(251)) * (size_bytes // 251 + 1)
        peers.call(MemberId(1), "append_entries", message[:size_bytes], lambda answer: None)
        fragments = sent.get(timeout=20.0)
        assert b"".join(fragments) == message[:size_bytes]
        assert max(map(len, fragments)) <= FRAGMENT_BYTES
    peers.close()


def ended(answer: object) -> Future[object]:
    future: Future[object] = Future()
    if isinstance(answer, Exception):
        future.set_exception(answer)
    else:
        future.set_result(answer)
    return future
