"""The application's side of snapshots: sending its state to the peer in slices, and restoring from the peer.

`run_with_actor` (running.py) runs the application without Ray. The test plays the peer, and the `ray` fixture fakes the
object store. One snapshot is one *job*.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Term
from raft_actors.errors import SnapshotFailed, SnapshotGone
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import (
    ASK_SLICE,
    SLICE_REJECTED,
    AskSlice,
    HashPoint,
    Provenance,
    Restore,
    SliceRejected,
    decode_slice,
)
from raft_actors.protocol.client_messages import Unknown
from raft_actors.protocol.codec import COUNT_MAX
from raft_actors.protocol.frames import IpcKind
from raft_actors.protocol.rejections import NotCaughtUp
from raft_actors.protocol.slices import INLINE_BYTES_MAX, SLICE, STEP_BYTES, Slice, checked
from raft_actors.server import snapshot_sender, snapshot_transfer
from raft_actors.server.applier import Applier
from raft_actors.server.settings import SessionLimits
from raft_actors.server.versions import versions_of
from tests.support.server.builders import EPOCH, Journal, apply, apply_request, entry
from tests.support.server.fake_peer import CLUSTER, LONG_S, SETTINGS, Connection, attached, until
from tests.unit.server.running import Pair, found, run_with_actor

pytestmark = pytest.mark.usefixtures("context")

BY = Provenance(computed_by=DirectoryId(b"directory-123456"), agreed=None)
RESTORE = Restore(cluster_id=CLUSTER, settings=SETTINGS, term=Term(1), index=LogIndex(2))


class Actor:
    """The peer's actor handle."""

    def __init__(self) -> None:
        self.taken: list[tuple[int, Slice, bytes]] = []
        self.take_slice = SimpleNamespace(remote=self._take)

    def _take(self, job: int, head: bytes, reference: list[bytes]) -> None:
        self.taken.append((job, SLICE.decode(head), reference[0]))


@pytest.fixture(autouse=True)
def ray(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Fakes the lookup of the peer's actor and the object store. By default both succeed."""
    ray = SimpleNamespace(actor=Actor(), looked_up=0, has_space=True, has_name=True)

    def get_actor(name: str, *, namespace: str) -> Actor:
        ray.looked_up += 1
        if not ray.has_name:
            raise ValueError(name)
        return ray.actor

    monkeypatch.setattr(snapshot_transfer, "ray", SimpleNamespace(get_actor=get_actor))
    monkeypatch.setattr(snapshot_transfer, "share", lambda data: [data] if ray.has_space else None)
    return ray


async def ask(
    peer: Connection, offset: int, bytes_max: int = COUNT_MAX, *, job: int = 1, by_reference: bool = False
) -> None:
    asked = AskSlice(job=job, offset=offset, bytes_max=bytes_max, by_reference=by_reference, provenance=BY)
    await peer.send((IpcKind.ASK_SLICE, 0, ASK_SLICE.encode(asked)))


async def take(peer: Connection, *, job: int = 1) -> tuple[Slice, bytes]:
    """The next slice from the socket."""
    frame = await peer.take(IpcKind.SLICE)
    assert frame.number == job
    slice_, data = decode_slice(frame.payload)
    return slice_, b"".join(checked(slice_, data))


async def rejected(peer: Connection) -> SliceRejected:
    return SLICE_REJECTED.decode((await peer.take(IpcKind.SLICE_REJECTED)).payload)


async def applied(pair: Pair, *commands: bytes) -> tuple[Connection, application_messages.Attach]:
    """Attaches the actor, and applies each command in its own entry."""
    peer, request = await pair.attached()
    await peer.apply(apply_request(1, *(entry(command) for command in commands), epoch=request.epoch))
    return peer, request


def state_after(*commands: bytes, provenance: Provenance = BY) -> bytes:
    applier = Applier(Journal(), SessionLimits(), versions=versions_of(Journal))
    applier.attach(EPOCH)
    apply(applier, 1, *(entry(command) for command in commands))
    return b"".join(applier.snapshot(provenance))


class TestSending:
    def test_the_state_is_sent_in_slices_over_the_socket(self) -> None:
        async def scenario(pair: Pair) -> None:
            peer, request = await applied(pair, b"x", b"y")
            state, ends = b"", False
            while not ends:
                await ask(peer, len(state), 40)
                slice_, data = await take(peer)
                assert (slice_.term, slice_.index, slice_.offset) == (1, 2, len(state))
                state, ends = state + data, slice_.ends
                # entries applied meanwhile must not appear in the snapshot
                again = apply_request(3, entry(b"later"), epoch=request.epoch)
                await peer.apply(again)
            assert state == state_after(b"x", b"y")

        run_with_actor(scenario)

    def test_slices_go_through_the_object_store_on_request(self, ray: SimpleNamespace) -> None:
        async def scenario(pair: Pair) -> None:
            large = bytes(2 * INLINE_BYTES_MAX)
            peer, _ = await applied(pair, large)
            await ask(peer, 0, INLINE_BYTES_MAX + 1, job=7, by_reference=True)
            await until(lambda: bool(ray.actor.taken))
            ((job, slice_, data),) = ray.actor.taken
            assert (job, slice_.offset, slice_.size) == (7, 0, INLINE_BYTES_MAX + 1)
            await ask(peer, INLINE_BYTES_MAX + 1, by_reference=True, job=7)
            await until(lambda: len(ray.actor.taken) == 2)
            assert data + ray.actor.taken[1][2] == state_after(large)
            assert ray.looked_up == 1, "a name is looked up once"

        run_with_actor(scenario)

    @pytest.mark.parametrize("why", ["small", "no room", "no name"])
    def test_the_socket_is_used_for_small_slices_or_without_an_object_store(
        self, ray: SimpleNamespace, why: str
    ) -> None:
        ray.has_space, ray.has_name = why != "no room", why != "no name"

        async def scenario(pair: Pair) -> None:
            peer, _ = await applied(pair, b"x" if why == "small" else bytes(2 * INLINE_BYTES_MAX))
            await ask(peer, 0, by_reference=True)
            assert (await take(peer))[0].ends
            assert ray.actor.taken == []

        run_with_actor(scenario)

    def test_a_lost_slice_is_sent_again_in_smaller_parts(self, ray: SimpleNamespace) -> None:
        async def scenario(pair: Pair) -> None:
            large = bytes(2 * INLINE_BYTES_MAX)
            peer, _ = await applied(pair, large)
            await ask(peer, 0, by_reference=True)
            await until(lambda: bool(ray.actor.taken))
            state = b""
            while len(state) < len(state_after(large)):
                await ask(peer, len(state), INLINE_BYTES_MAX)
                state += (await take(peer))[1]
            assert state == state_after(large)

        run_with_actor(scenario)

    @pytest.mark.parametrize("why", ["no state", "behind", "other job"])
    def test_a_request_for_an_unavailable_slice_is_rejected(self, why: str) -> None:
        async def scenario(pair: Pair) -> None:
            if why == "no state":
                peer = await pair.listening.accept()
                await peer.take_attach()
            else:
                peer, _ = await applied(pair, b"x")
                await ask(peer, 0, 10)
                await take(peer)
            await ask(peer, {"no state": 0, "behind": 11, "other job": 10}[why], job=2 if why == "other job" else 1)
            assert (await rejected(peer)).why == "the server has no such state"

        run_with_actor(scenario)

    @pytest.mark.parametrize("late", [False, True])
    def test_an_exception_in_the_machine_fails_only_that_snapshot(self, late: bool) -> None:
        class Secretive(Journal):
            fails = True

            def snapshot(self) -> Iterator[bytes]:
                if not self.fails:
                    return super().snapshot()
                if not late:
                    raise KeyError("secret")
                return self._fragments()

            def _fragments(self) -> Iterator[bytes]:
                yield b"x"
                raise KeyError("secret")

        async def scenario(pair: Pair) -> None:
            peer, request = await applied(pair, b"x")
            for _ in range(2):  # the failed job is forgotten
                await ask(peer, 0, job=4)
                answer = await rejected(peer)
                assert (answer.job, "secret" in answer.why) == (4, False)
            await peer.apply(apply_request(2, entry(b"y"), epoch=request.epoch))
            Secretive.fails = False
            await ask(peer, 0, job=5)
            assert (await take(peer, job=5))[1] == state_after(b"x", b"y")

        run_with_actor(scenario, Secretive)

    def test_clients_are_served_during_a_snapshot(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The event loop runs between the short steps of a snapshot."""
        # By the clock, all fragments may fit into fewer steps than the query needs iterations of the loop.
        monkeypatch.setattr(snapshot_transfer, "STEP_S", -1.0)
        monkeypatch.setattr(snapshot_transfer, "SLICE_S_MAX", LONG_S)

        class Long(Journal):
            asked = False

            def query(self, request: bytes) -> bytes:
                Long.asked = True
                return super().query(request)

            def snapshot(self) -> Iterator[bytes]:
                for _ in range(200):
                    if Long.asked:
                        return
                    yield bytes(STEP_BYTES)
                raise AssertionError("nobody was served")

        async def scenario(pair: Pair) -> None:
            peer, _ = await applied(pair, b"x")
            await ask(peer, 0)
            await until(lambda: pair.actor._ports.snapshots._giving is not None)
            assert await pair.query(b"1", consistency="stale") == found(b"1:x", applied_index=1)
            assert (await take(peer))[0].ends

        run_with_actor(scenario, Long)

    def test_a_repeated_request_is_answered_once(self) -> None:
        class Long(Journal):
            def snapshot(self) -> Iterator[bytes]:
                for _ in range(3):
                    time.sleep(2 * snapshot_transfer.STEP_S)  # so the server pauses, and sees the repeats meanwhile
                    yield bytes(STEP_BYTES)

        async def scenario(pair: Pair) -> None:
            peer, request = await applied(pair, b"x")
            asked = AskSlice(job=1, offset=0, bytes_max=10**9, by_reference=False, provenance=BY)
            await peer.send(*[(IpcKind.ASK_SLICE, 0, ASK_SLICE.encode(asked))] * 3)
            assert (await take(peer))[0].size > 3 * STEP_BYTES
            await peer.apply(apply_request(2, epoch=request.epoch))  # the next frame is its answer

        run_with_actor(scenario, Long)

    def test_a_slow_snapshot_is_sent_in_smaller_slices(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Otherwise a busy application would always miss the peer's timeout."""
        monkeypatch.setattr(snapshot_transfer, "SLICE_S_MAX", 0.0)

        class Long(Journal):
            def snapshot(self) -> Iterator[bytes]:
                return iter([bytes(STEP_BYTES)] * 3)

        async def scenario(pair: Pair) -> None:
            peer, _ = await applied(pair, b"x")
            sizes, ends = [], False
            while not ends:
                await ask(peer, sum(sizes), 10**9)
                slice_, _ = await take(peer)
                sizes.append(slice_.size)
                ends = slice_.ends
            assert len(sizes) >= 3
            assert sum(sizes) > 3 * STEP_BYTES

        run_with_actor(scenario, Long)

    def test_a_new_job_replaces_a_running_one(self) -> None:
        class Endless(Journal):
            ends = False

            def snapshot(self) -> Iterator[bytes]:
                if Endless.ends:
                    return iter([b"the end"])
                Endless.ends = True
                return itertools.repeat(b"x")

        async def scenario(pair: Pair) -> None:
            peer, _ = await applied(pair, b"x")
            await ask(peer, 0, 10**9)
            await until(lambda: pair.actor._ports.snapshots._giving is not None)
            await ask(peer, 0, 10**9, job=2)
            assert (await take(peer, job=2))[1].endswith(b"the end")

        run_with_actor(scenario, Endless)

    def test_a_restarted_peer_gets_a_fresh_snapshot(self) -> None:
        """It may reuse the job numbers of its previous process."""

        async def scenario(pair: Pair) -> None:
            peer, request = await applied(pair, b"x")
            await ask(peer, 0, 10)
            await take(peer)
            await peer.apply(apply_request(2, entry(b"y"), epoch=request.epoch))
            peer.close()
            peer, _ = await pair.attached(2)
            await ask(peer, 10)
            await rejected(peer)
            await ask(peer, 0)
            assert (await take(peer))[1] == state_after(b"x", b"y")

        run_with_actor(scenario)

    def test_a_slow_snapshot_is_logged_and_is_not_dropped_as_idle(
        self, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
    ) -> None:
        clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
        monkeypatch.setattr(snapshot_transfer, "time", clock)
        transfer = snapshot_transfer.SnapshotTransfer("g", MemberId(0))

        class Slow(Journal):
            def snapshot(self) -> Iterator[bytes]:
                for took_s in (40.0, 50.0):
                    clock.now_s += took_s
                    asyncio.get_running_loop().call_soon(transfer.expire)
                    yield bytes(1_000)

        applier = Applier(Slow(), SessionLimits())
        asked = AskSlice(job=1, offset=0, bytes_max=1_500, by_reference=False, provenance=BY)
        assert asyncio.run(transfer.export(applier, asked)) is not None
        transfer.expire()
        assert transfer.holds_state
        assert "`snapshot` took 40.0 s" in caplog.text
        assert "`snapshot` took 50.0 s" in caplog.text

    def test_an_idle_job_is_dropped(self, monkeypatch: pytest.MonkeyPatch) -> None:
        async def scenario(pair: Pair) -> None:
            peer, _ = await applied(pair, b"x")
            await ask(peer, 0, 10)
            await take(peer)
            monkeypatch.setattr(snapshot_sender, "IDLE_S_MAX", 0.0)
            await until(lambda: pair.actor._ports.snapshots._giving is None)
            await ask(peer, 10)
            await rejected(peer)

        run_with_actor(scenario)


class TestProvenance:
    """A snapshot records which member computed its state, and the last agreed state hash."""

    @pytest.mark.parametrize("agreed", [1, 2])
    def test_a_restore_keeps_the_provenance(self, agreed: int) -> None:
        provenance = Provenance(
            computed_by=BY.computed_by, agreed=HashPoint(index=LogIndex(agreed), state_hash=b"c" * 16)
        )
        applier = Applier(Journal(), SessionLimits())
        applier.restore([memoryview(state_after(b"x", b"y", provenance=provenance))])
        assert applier.provenance == provenance

    def test_an_agreed_hash_beyond_the_snapshot_is_omitted(self) -> None:
        """A restarted application may be behind the agreed hash that its peer remembers."""
        ahead = Provenance(computed_by=BY.computed_by, agreed=HashPoint(index=LogIndex(3), state_hash=b"c" * 16))
        applier = Applier(Journal(), SessionLimits())
        applier.restore([memoryview(state_after(b"x", b"y", provenance=ahead))])
        assert (applier.applied_index, applier.provenance) == (2, BY)


class TestRestoring:
    """The peer's log does not reach back to this state: it continues from a snapshot."""

    @pytest.fixture(autouse=True)
    def snapshots(self, monkeypatch: pytest.MonkeyPatch, ray: SimpleNamespace) -> list[Any]:
        """The results of successive snapshot reads: each a state or an error."""
        found: list[Any] = []

        def read(peer: Actor, restore: Restore) -> Iterator[memoryview]:
            assert (peer, restore) == (ray.actor, RESTORE)
            each = found.pop(0)
            if isinstance(each, Exception):
                raise each
            yield memoryview(each)

        monkeypatch.setattr(snapshot_transfer, "read_snapshot", read)
        return found

    @pytest.mark.long
    def test_the_actor_attaches_again_with_the_restored_state(self, snapshots: list[Any]) -> None:
        snapshots.append(state_after(b"x", b"y"))

        async def scenario(pair: Pair) -> None:
            peer = await pair.listening.accept()
            first = await peer.answer_attach(RESTORE)
            second = await peer.answer_attach(attached(2))
            assert (first.applied_index, first.cluster_id, first.provenance) == (0, None, None)
            assert (second.applied_index, second.cluster_id, second.provenance) == (2, CLUSTER, BY)
            assert first.epoch != second.epoch
            await peer.apply(apply_request(3, entry(b"z"), epoch=second.epoch))
            assert await pair.query(b"all", consistency="stale") == found(b"all:x,y,z", applied_index=3)
            assert await pair.error() is None

        run_with_actor(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize(
        "failure", [SnapshotGone("gone", file=""), SnapshotFailed("late"), b"no state at all", "no name"]
    )
    def test_after_a_failed_restore_the_actor_attaches_without_state(
        self, snapshots: list[Any], ray: SimpleNamespace, failure: object
    ) -> None:
        ray.has_name = failure != "no name"
        if ray.has_name:
            snapshots.append(failure)
        snapshots.append(state_after(b"x", b"y"))

        async def scenario(pair: Pair) -> None:
            peer = await pair.listening.accept()
            await peer.answer_attach(RESTORE)
            again = await peer.take_attach()
            assert (again.applied_index, again.cluster_id) == (0, None)
            assert await pair.error() is not None
            assert not (await pair.actor.status())["attached"]
            ray.has_name = True
            await peer.send((IpcKind.ATTACH_ANSWER, 0, application_messages.ATTACH_ANSWER.encode(RESTORE)))
            assert (await peer.take_attach()).applied_index == 2

        run_with_actor(scenario)

    @pytest.mark.long
    def test_an_outdated_state_is_dropped_and_its_waiting_callers_are_answered(self, snapshots: list[Any]) -> None:
        snapshots.extend([SnapshotFailed("late"), state_after(b"x", b"y")])

        async def scenario(pair: Pair) -> None:
            peer, _ = await applied(pair, b"other")
            submitted = pair.submit(b"a")
            await peer.take(IpcKind.PROPOSE)
            peer.close()
            assert isinstance(await submitted, Unknown)
            peer = await pair.listening.accept()
            assert (await peer.answer_attach(RESTORE)).applied_index == 1
            assert (await peer.answer_attach(RESTORE)).applied_index == 0
            await peer.answer_attach(attached(2))
            await until(lambda: pair.actor._server.applier is not None and pair.actor._server.applier.epoch is not None)
            assert await pair.query(b"all", consistency="stale") == found(b"all:x,y", applied_index=2)

        run_with_actor(scenario)

    @pytest.mark.long
    def test_clients_are_answered_meanwhile(self, snapshots: list[Any]) -> None:
        snapshots.append(SnapshotFailed("late"))

        async def scenario(pair: Pair) -> None:
            peer = await pair.listening.accept()
            await peer.answer_attach(RESTORE)
            assert await pair.submit(b"a") == application_messages.NotLeader(leader=None)
            assert await pair.query(b"1", consistency="stale") == NotCaughtUp()
            await peer.take_attach()
            await asyncio.sleep(0)

        run_with_actor(scenario)


def test_concurrent_lookups_of_the_peer_share_one_result(ray: SimpleNamespace) -> None:
    """This happens at startup, if the peer has a snapshot to restore."""

    async def look_up() -> None:
        transfer = snapshot_transfer.SnapshotTransfer("g", MemberId(0))
        assert await asyncio.gather(transfer._find_peer(), transfer._find_peer()) == [ray.actor] * 2

    asyncio.run(look_up())
    assert ray.looked_up == 1


class Raising(Journal):
    def snapshot(self) -> Iterator[bytes]:
        raise KeyError("secret")

    def restore(self, chunks: Iterator[memoryview]) -> None:
        raise KeyError("secret")


@pytest.mark.parametrize("is_users", [True, False])
def test_only_a_users_failing_snapshot_is_located_and_logged_once(
    is_users: bool, caplog: pytest.LogCaptureFixture
) -> None:
    applier = Applier(Raising(), SessionLimits(), versions=versions_of(Raising) if is_users else None)
    transfer, link = snapshot_transfer.SnapshotTransfer("g", MemberId(0)), Mock()
    for job in (1, 2):
        asked = AskSlice(job=job, offset=0, bytes_max=1_500, by_reference=False, provenance=BY)
        asyncio.run(transfer.give(applier, asked, link))
    why = link.reject_slice.call_args.args[0].why
    assert (f"`snapshot` failed with KeyError in snapshot ({__file__}:" in why, "secret" in why) == (is_users, False)
    assert caplog.text.count("KeyError: 'secret'") == is_users


def test_a_users_failing_restore_is_located_without_its_text() -> None:
    applier = Applier(Raising(), SessionLimits(), versions=versions_of(Raising))
    with pytest.raises(RuntimeError, match=r"^KeyError in restore \(.*test_snapshot_transfer.py:\d+\)$"):
        applier.restore([memoryview(state_after(b"x"))])
