"""Archiving from end to end: three peers with real threads upload to a folder whose calls can hang or fail. No Ray."""

from __future__ import annotations

import contextlib
import os
import random
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, get_type_hints

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.formats import Owner
from raft_actors.archive.layout import Generation
from raft_actors.archive.member.control import ArchiveRow
from raft_actors.archive.member.extension import ArchiveExtension
from raft_actors.archive.member.peer import ArchivingPeer
from raft_actors.archive.owners import create_owner_marker
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.survey import Survey, survey
from raft_actors.archive.uploading.snapshots import _SnapshotUpload
from raft_actors.config import ArchiveOptions
from raft_actors.core.types import EntryId, LogIndex, MemberId, Role
from raft_actors.errors import BucketError, FlushFailed, PeerFailed, SnapshotDamaged, Superseded
from raft_actors.peer.environment import Done, PeerOptions
from raft_actors.peer.maintenance import MaintainablePeer
from raft_actors.peer.snapshots.manager import RELEASE_SHARE
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import AwaitingFirstSnapshot, Epoch, ShuttingDown, Started
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.simulation.member.memory_storage import MemorySnapshot, MemoryStorage
from tests.support.peer.running import LONG_S, QUICK, Application, wait_for
from tests.support.storage.disks import GROUP, directory_id
from tests.unit.peer.node import ATTACH, ONE, Node, error_of, genesis, runtime_of, wait_for_state

CONFIG = replace(
    QUICK,
    check_quorum_ms=600_000,
    snapshot_slice_bytes_max=2**20,
    snapshot_log_bytes=2**20,
    application_absent_ms_max=600_000,
)
"""A leader stays until the test ends it."""
OWN_METHODS = ("supersede", "is_restorable", "report_hashes")


class Gate:
    """Wraps a bucket: records each call, blocks it until `is_open` is set, and raises `failure` if there is one."""

    def __init__(self, bucket: Any) -> None:
        self.bucket, self.uri = bucket, bucket.uri
        self.is_open = threading.Event()
        self.is_open.set()
        self.failure: Exception | None = None
        self.calls: list[tuple[str, str]] = []

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            self.calls.append((method, str(arguments[:1])))
            assert self.is_open.wait(LONG_S)
            if self.failure is not None:
                raise self.failure
            return getattr(self.bucket, method)(*arguments, **options)

        return call


class Member(Node):
    """A node, its `MarkerFiles`, its peer's transport, and its processes."""

    def __init__(self, group: Group, number: int) -> None:
        super().__init__(genesis(1, 2, 3))
        self.disk.directory_id = directory_id(number)
        self.group, self.id = group, MemberId(number)
        self.peer: ArchivingPeer | None = None
        self.application = Application()
        self.superseded: str | None = None
        self.counted: str | None = None
        self.earlier_starts: dict[str, EntryId] = {}

    def open_storage(self, reading: object = None) -> MemoryStorage:
        return MemoryStorage.open(self.disk, group=GROUP, member_id=self.id)

    def open_transport(self, others: tuple[MemberId, ...], hello: bytes) -> Member:
        return self

    def open_bucket(self, uri: str, options: Mapping[str, str]) -> Gate:
        return self.group.gate

    def dropped_archive(self) -> str | None:
        return None

    def record_start(self, last: object) -> dict[str, EntryId]:
        return self.earlier_starts

    def superseded_reason(self) -> str | None:
        return self.superseded

    def write_superseded(self, reason: str) -> None:
        if self.unwritable is not None:
            raise self.unwritable
        self.superseded = reason

    def restorable_id(self) -> str | None:
        return self.counted

    def write_restorable_mark(self, pending_id: str) -> None:
        self.counted = pending_id

    def call(self, to: MemberId, method: str, data: bytes, done: Done) -> None:
        peer, name = self.group.members[to].peer, method if method in OWN_METHODS else "receive"
        if method == "request_vote" and self.group.leaders():
            peer = None  # a process that stalls must not cost the test its leader
        self.group.workers.submit(lambda: done(None if peer is None else getattr(peer, name)(data)))

    def set_others(self, others: tuple[MemberId, ...]) -> None: ...

    def close(self) -> None: ...

    def start(self) -> None:
        options = replace(self.group.peer_options, member_id=self.id, archive=self.group.options)
        extension = ArchiveExtension(options, lambda *_: self, self.open_bucket)
        peer = ArchivingPeer(options, self, rng=random.Random(self.id), extension=extension)
        wait_for_state(peer, "running")
        self.peer, self.application, epoch = peer, Application(), Epoch(os.urandom(16))
        self.application.gives = runtime_of(peer).slice_arrived
        self.application.applier.attach(epoch)
        runtime_of(peer).server_attaches(replace(ATTACH, epoch=epoch), self.application)
        wait_for(lambda: self.application.ready.is_set() or not self.application.restores.empty())

    def kill(self) -> None:
        peer, self.peer = self.peer, None
        if peer is not None:
            peer.kill(LONG_S / 2)

    def write(self, command: bytes = b"x") -> LogIndex:
        started = self.peer.propose(join_batches([raw_batch([command])]), int(LONG_S * 1000))
        assert isinstance(started, Started), started
        wait_for(lambda: self.application.applier.applied_index >= started.index)
        return started.index

    def flush(self) -> None:
        """Waits until the committed log is uploaded, repeating the request as a server does."""
        index = self.peer.read(int(LONG_S * 1000)).index
        wait_for(lambda: runtime_of(self.peer).want_shipped(index) or self.reported.flushed_index >= index)

    @property
    def reported(self) -> application_messages.ArchiveState:
        return self.application.flushes._archive


class Group:
    def __init__(self, folder: Path, workers: ThreadPoolExecutor) -> None:
        self.workers = workers
        self.options = ArchiveOptions(storage_path=str(folder), upload_every_s=3600)
        self.peer_options = PeerOptions(group=GROUP, member_id=ONE, config=CONFIG)
        self.gate = Gate(open_bucket(self.options.uri(GROUP)))
        self.members = {number: Member(self, number) for number in (1, 2, 3)}

    def leaders(self) -> list[Member]:
        peers = [(each, each.peer) for each in self.members.values()]
        return [each for each, peer in peers if peer and runtime_of(peer).engine.state.role is Role.LEADER]

    def leader(self) -> Member:
        wait_for(lambda: len(self.leaders()) == 1)
        return self.leaders()[0]

    def archive(self) -> Survey:
        return complete(survey(self.gate.bucket))

    def take_over(self) -> None:
        assert complete(create_owner_marker(self.gate.bucket, Owner(generation=Generation(2, "0123456789abcdef"))))


@pytest.fixture
def unstarted(tmp_path: Path) -> Iterator[Group]:
    with ThreadPoolExecutor(8) as workers:
        group = Group(tmp_path, workers)
        try:
            yield group
        finally:
            group.gate.is_open.set()
            for member in group.members.values():
                with contextlib.suppress(PeerFailed):
                    member.kill()


@pytest.fixture
def group(unstarted: Group) -> Group:
    """A running group whose first snapshot is in the archive."""
    for member in unstarted.members.values():
        member.start()
    unstarted.leader().write()
    unstarted.leader().flush()
    return unstarted


@pytest.mark.long
def test_a_leader_reads_earlier_starts_from_its_own_directory(unstarted: Group) -> None:
    group = unstarted
    first = group.options = replace(group.options, about={"cluster": "one"})
    for member in group.members.values():
        member.start()
    group.leader().write()
    group.leader().flush()
    end = runtime_of(group.leader().peer).engine.state.log.last
    for member in group.members.values():
        member.kill()
        member.earlier_starts = {first.start_id: end}
    group.options = replace(first, start_id="second")
    for member in group.members.values():
        member.start()
    wait_for(lambda: group.archive().own.start_id == "second")


def test_a_flush_after_writes_uploads_one_segment(group: Group) -> None:
    leader = group.leader()
    before = len(group.gate.calls)
    index = [leader.write() for _ in range(5)][-1]
    leader.flush()
    assert group.archive().newest.last.index == index
    assert [method for method, _ in group.gate.calls[before:]].count("create") == 1
    assert leader.peer.status()["archive_owner"] == 1


def test_the_next_leader_continues_without_a_snapshot(group: Group) -> None:
    first = group.leader()
    first.write()
    first.kill()
    index = group.leader().write()
    group.leader().flush()
    assert (group.archive().newest.last.index, len(group.archive().listing.manifests)) == (index, 1)


def test_a_leader_that_appends_no_entry_of_its_own_uploads_too(group: Group) -> None:
    first = group.leader()
    index = first.write()
    wait_for(lambda: all(each.peer.status()["commit_index"] == index for each in group.members.values()))
    first.kill()
    group.leader().flush()
    assert group.archive().newest.last.index >= index


@pytest.mark.long
@pytest.mark.parametrize("failure", [BucketError("403 Forbidden"), KeyError("403 Forbidden")], ids=["bucket", "bug"])
def test_a_failure_is_reported_and_the_archive_catches_up_by_itself(group: Group, failure: Exception) -> None:
    leader, group.gate.failure = group.leader(), failure
    runtime_of(leader.peer).want_shipped(index := leader.write())
    wait_for(lambda: leader.reported.error)
    row = leader.peer.status()
    assert ("403 Forbidden" in row["archive_error"], row["state"], row["failure"]) == (True, "running", None)
    assert leader.reported.flushed_index < index
    group.gate.failure = None
    if isinstance(failure, KeyError):  # the pause after a bug is the longest
        leader.flush()
    wait_for(lambda: leader.reported.flushed_index == index and leader.reported.error is None)


def test_a_bucket_that_hangs_holds_back_no_write_no_compaction_and_no_kill(group: Group) -> None:
    leader, before = group.leader(), len(group.gate.calls)
    group.gate.is_open.clear()
    runtime_of(leader.peer).want_shipped(leader.write())
    wait_for(lambda: len(group.gate.calls) > before)
    first, _ = (leader.write() and leader.peer.save_snapshot(LONG_S) for _ in range(2))
    wait_for(lambda: runtime_of(leader.peer).engine.state.log.base.index == first)
    leader.kill()


def test_a_snapshot_leaves_in_memory_what_the_archive_lacks(group: Group) -> None:
    """Otherwise every snapshot of the leader would make a gap, and be uploaded."""
    leader = group.leader()
    leader.write()
    leader.flush()
    index = leader.write(bytes(CONFIG.snapshot_log_bytes // RELEASE_SHARE))
    wait_for(lambda: all(each.peer.status()["commit_index"] == index for each in group.members.values()))
    leader.peer.save_snapshot(LONG_S)
    runtime_of(leader.peer).query(lambda engine: engine.tick() or True, int(LONG_S * 1000))
    leader.flush()
    assert len(group.archive().listing.manifests) == 1
    wait_for(lambda: runtime_of(leader.peer).engine.state.log.base.index == index)


def test_a_snapshot_is_uploaded_if_unarchived_entries_were_compacted(group: Group) -> None:
    leader = group.leader()
    for _ in range(2):
        index = leader.write()
        leader.peer.save_snapshot(LONG_S)
    leader.flush()
    assert group.archive().newest.snapshot.upload.index == index


def test_an_idle_leader_replaces_a_snapshot_that_it_cannot_upload(group: Group) -> None:
    class Damaged(MemorySnapshot):
        def chunks(self) -> Iterator[bytes]:
            raise SnapshotDamaged("a flipped bit")

    leader = group.leader()
    for _ in range(2):
        index = leader.write()
        leader.peer.save_snapshot(LONG_S)
    leader.disk.snapshots[index] = Damaged(leader.disk.snapshots[index].meta, ())
    leader.flush()
    assert group.archive().newest.snapshot.upload.index == index + 1


def test_the_status_of_a_leader_has_every_field_of_the_archive(group: Group) -> None:
    only_without_an_archive = {"dropped_archive"}
    assert get_type_hints(ArchiveRow).keys() - group.leader().peer.status().keys() == only_without_an_archive


@pytest.mark.quick
def test_a_peer_without_the_extension_fails_instead_of_ignoring_its_archive(unstarted: Group) -> None:
    member = unstarted.members[1]
    member.peer = MaintainablePeer(replace(unstarted.peer_options, archive=unstarted.options), member)
    wait_for_state(member.peer, "failed")
    assert "ArchivingRayPeer" in error_of(member.peer)


@pytest.mark.quick
def test_a_leader_whose_process_ends_uploads_what_it_has_committed(group: Group) -> None:
    leader = group.leader()
    index = leader.write()
    leader.peer.__ray_shutdown__()
    assert group.archive().newest.last.index == index


@pytest.mark.quick
def test_a_shutdown_has_its_last_snapshot_uploaded(group: Group) -> None:
    leader = group.leader()
    leader.write()
    leader.flush()
    index = leader.peer.save_snapshot(LONG_S)
    wait_for(lambda: getattr(leader.peer.close_log(3600, index), "archived_snapshot_index", 0) >= index)
    assert group.archive().newest.snapshot.upload.index >= index


@pytest.mark.quick
def test_a_start_with_a_class_uploads_the_snapshot_that_it_finds(group: Group) -> None:
    """The shutdown may have failed to upload it, and a changed class must not replay the commands that it covers."""
    index = group.leader().write()
    group.leader().flush()
    for member in group.members.values():
        wait_for(lambda: member.application.applier.applied_index >= index)  # noqa: B023 - it is called at once
        member.peer.save_snapshot(LONG_S)
    for member in group.members.values():
        member.kill()
    assert group.archive().newest.snapshot.upload.index < index
    group.peer_options = replace(group.peer_options, has_user_class=True)
    for member in group.members.values():
        member.start()
    wait_for(lambda: group.archive().newest.snapshot.upload.index >= index)


class TestEnd:
    def test_end_archive_rejects_writes_uploads_the_log_and_marks_the_end(self, group: Group) -> None:
        leader = group.leader()
        follower = next(member for member in group.members.values() if member is not leader)
        index = leader.write()
        assert not follower.peer.end_archive(LONG_S, 3600)
        wait_for(lambda: leader.peer.end_archive(LONG_S, 3600))
        assert (group.archive().newest.last.index, group.archive().heartbeat.ended) == (index, True)
        assert leader.peer.propose(b"") == follower.peer.propose(b"") == ShuttingDown()

    def test_a_failed_end_archive_names_the_cause_and_writes_resume(self, group: Group) -> None:
        leader, group.gate.failure = group.leader(), BucketError("403 Forbidden")
        runtime_of(leader.peer).want_shipped(leader.write())
        wait_for(lambda: leader.reported.error)
        with pytest.raises(FlushFailed, match="403 Forbidden"):
            wait_for(lambda: leader.peer.end_archive(0.2, 0.5))
        wait_for(lambda: isinstance(leader.peer.propose(join_batches([])), Started))


class TestAwaitingTheFirstSnapshot:
    @staticmethod
    def start(group: Group, pending_id: str, *numbers: int) -> None:
        group.options = replace(group.options, pending_id=pending_id)
        for member in group.members.values():
            member.kill()
        for number in numbers:
            group.members[number].start()

    def test_the_group_serves_only_after_its_first_snapshot_and_remembers_that(self, unstarted: Group) -> None:
        group, (first, second, late) = unstarted, unstarted.members.values()
        group.gate.failure = BucketError("403 Forbidden")
        for _ in range(2):
            self.start(group, "a", 1, 2)
            wait_for(lambda: any("403 Forbidden" in each.reported.rejection.why for each in (first, second)))
            for member in (first, second):
                assert isinstance(member.peer.propose(b"", int(LONG_S * 1000)), AwaitingFirstSnapshot)
                assert (member.peer.status()["archive_pending"], member.counted) == (True, None)
        group.gate.failure = None
        wait_for(lambda: first.counted == second.counted == "a")
        assert group.archive().newest is not None
        group.gate.failure = BucketError("gone")
        self.start(group, "a", 1)
        assert first.reported.rejection is None, "the member has stored that the archive is restorable"
        late.start()
        wait_for(lambda: late.counted == "a")
        self.start(group, "b", 1)
        assert isinstance(first.reported.rejection, AwaitingFirstSnapshot), "the file is of another start"

    def test_an_unreadable_first_snapshot_is_retried(self, unstarted: Group, monkeypatch: pytest.MonkeyPatch) -> None:
        """The next snapshot needs another entry, and no caller can write one."""
        next_object, failures = _SnapshotUpload.next_object, [OSError("bad sector")]

        def fail_once(upload: _SnapshotUpload, archived_index: int) -> Any:
            if failures:
                raise failures.pop()
            return next_object(upload, archived_index)

        monkeypatch.setattr(_SnapshotUpload, "next_object", fail_once)
        self.start(unstarted, "a", 1, 2, 3)
        wait_for(lambda: unstarted.leader().counted == "a")
        assert not failures


class TestSuperseded:
    def test_every_member_learns_and_remembers_that_it_is_superseded(self, group: Group) -> None:
        leader = group.leader()
        absent = next(member for member in group.members.values() if member is not leader)
        absent.kill()
        flushed_index, index = leader.reported.flushed_index, leader.write()
        group.take_over()
        runtime_of(leader.peer).want_shipped(index)
        wait_for(lambda: sum(member.superseded is not None for member in group.members.values()) == 2)
        assert leader.reported.flushed_index <= flushed_index
        group.gate.failure = BucketError("gone")
        for member in group.members.values():
            member.kill()
        leader.start()
        assert "owner 2" in leader.reported.rejection.why, "its application knows before it is attached"
        absent.start()
        wait_for(lambda: absent.reported.rejection and absent.superseded)
        assert absent.peer.propose(b"") == leader.peer.propose(b"") == leader.reported.rejection
        assert absent.peer.status()["superseded"] == leader.superseded
        with pytest.raises(Superseded, match="owner 2"):
            absent.peer.end_archive(LONG_S, 0)
