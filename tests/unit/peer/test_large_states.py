"""The distance between snapshots and the log's limit follow the state's size. The gigabytes here are only numbers."""

from __future__ import annotations

import pytest

from raft_actors.config import MIB, RaftConfig
from raft_actors.core.entries import Command
from raft_actors.core.types import EntryId, LogIndex
from raft_actors.peer.disk.capacity import Pressure
from raft_actors.peer.disk.shrinking import PAUSE_MS, ShrinkPolicy
from raft_actors.peer.snapshots.files import FileOrderResult, FileStep
from raft_actors.protocol.slices import describe
from raft_actors.storage.interface import DiskUsage
from tests.support.core.builders import entry, follower, log_of, restored, snapshot
from tests.unit.peer import snapshot_bench
from tests.unit.peer.engine_bench import Bench

GIB = 1024 * MIB
STEP_BYTES = 16 * MIB


class LargeMember:
    """A follower whose snapshots are written `speed` times as fast as its log."""

    def __init__(self, config: RaftConfig | None = None, speed: int = 2) -> None:
        self._bench = Bench(restored(log=log_of(*[1] * 200)), config=config or RaftConfig())
        self._bench.attach()
        self._bench.commit(200)
        self._speed = speed
        self._size_bytes = 0
        self._taking_bytes = 0
        self._unwritten_bytes = 0
        self.engine = self._bench.engine
        self.engine.feed.applied_index = LogIndex(200)
        self.snapshots: list[int] = []
        self.is_failing = False

    def write(self, total_bytes: int, *, grows: bool = True) -> int:
        """Writes until the log is full, at most `total_bytes`. Returns the bytes that were accepted."""
        for written_bytes in range(0, total_bytes, STEP_BYTES):
            if self.engine.capacity.pressure >= Pressure.SHORT:
                return written_bytes
            if grows:
                self._size_bytes += STEP_BYTES
            self.engine.log_bytes += STEP_BYTES
            self.engine.feed.state_bytes = self._size_bytes
            self.engine.tick()
            self._continue_snapshot()
        return total_bytes

    def _continue_snapshot(self) -> None:
        job = self.engine.snapshots._job
        if job is None:
            return
        if self.is_failing:
            self.engine.filed(FileOrderResult(job=job.number, step=FileStep.ENDED, why="no permission"))
            return
        if self._unwritten_bytes <= 0:
            self._taking_bytes = self._unwritten_bytes = self._size_bytes
        self._unwritten_bytes -= self._speed * STEP_BYTES
        if self._unwritten_bytes > 0:
            return
        self.snapshots.append(self._taking_bytes)
        job.received = self._taking_bytes - 1
        last_slice = describe(EntryId(1, len(self.snapshots)), job.received, b"x", ends=True)
        self.engine.snapshots.slice_arrived(job.number, last_slice, memoryview(b"x"), self._bench.at_ms)
        self.engine.filed(FileOrderResult(job=job.number, step=FileStep.NAMED))


@pytest.mark.parametrize("speed", [1, 4, 1000])
@pytest.mark.parametrize("filled_gib", [3, 8])
def test_filling_is_never_rejected_and_costs_two_snapshot_bytes_for_each_byte(filled_gib: int, speed: int) -> None:
    member = LargeMember(speed=speed)
    assert member.write(filled_gib * GIB) == filled_gib * GIB
    assert 0.5 < sum(member.snapshots) / (filled_gib * GIB) <= 2


def test_replacing_the_values_of_a_large_state_costs_two_snapshot_bytes_for_each_byte() -> None:
    member = LargeMember(speed=1000)
    member.write(8 * GIB)
    before = len(member.snapshots)
    assert member.write(8 * GIB, grows=False) == 8 * GIB
    assert member.snapshots[before:] == [8 * GIB] * 2


@pytest.mark.parametrize(("grows", "limit_gib"), [(False, 3), (True, 6)])
def test_failing_snapshots_fill_the_log_of_a_large_state(grows: bool, limit_gib: int) -> None:
    member = LargeMember(speed=1000)
    member.write(2 * GIB)
    member.is_failing = True
    assert member.write(20 * GIB, grows=grows) == limit_gib * GIB
    assert "no permission" in (member.engine.capacity.warning or "")


def test_a_limit_that_the_user_has_set_stays() -> None:
    member = LargeMember(RaftConfig(log_bytes_max=GIB), speed=1000)
    member.write(4 * GIB)
    member.is_failing = True
    assert member.write(4 * GIB) <= GIB


def test_the_default_limit_leaves_space_for_a_large_target() -> None:
    assert LargeMember(RaftConfig(snapshot_log_bytes=4 * GIB)).write(4 * GIB) == 4 * GIB


def test_a_restarted_member_learns_the_size_of_its_state_from_the_disk() -> None:
    bench = Bench(restored(log=log_of(*[1] * 10), taken=snapshot(1, 8)), config=RaftConfig())
    bench.attach(10)
    bench.commit(10)
    bench.engine.log_bytes = 3 * GIB
    disk = {"free_bytes": 99 * GIB, "total_bytes": 200 * GIB, "older_bytes": 0, "unfinished_bytes": 0}
    bench.engine.measured(DiskUsage(path="/data", log_bytes=3 * GIB, snapshot_bytes=7 * GIB, **disk))
    bench.engine.tick()
    assert bench.engine.capacity.pressure is Pressure.OK
    assert not bench.ports.asked


def test_a_restarted_member_has_space_for_the_entry_of_a_new_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    peer = restored(log=log_of(*[1] * 10), taken=snapshot(1, 8))
    monkeypatch.setattr(type(peer.state.log), "size_of_last", lambda _, count: count * 2 * GIB)
    bench = Bench(peer, log_bytes=4 * GIB, config=RaftConfig())
    bench.engine.tick()
    assert bench.engine.capacity.pressure is not Pressure.FULL


def test_a_snapshot_during_a_replay_counts_only_the_applied_entries() -> None:
    log = [entry(1, index, Command(data=bytes(200))) for index in range(1, 11)]
    entry_bytes = log[0].size_bytes
    bench = snapshot_bench.Bench(follower(log=log, commit=10), log_bytes=10 * entry_bytes, applied=1)
    assert not bench.poll().ports.asked
    bench.applied = 4
    bench.poll().complete(last=EntryId(1, 4))
    assert bench.manager.log_size.bytes_since_snapshot(bench.log_bytes) == 6 * entry_bytes


def emptied(*, snapshot_bytes: int, older_bytes: int, **options: bool) -> Bench:
    """A member that has just started on these files, and whose state has 1 MiB."""
    bench = Bench(config=RaftConfig(), **options)
    bench.attach(10)
    bench.commit(10)
    bench.engine.feed.state_bytes = MIB
    measure(bench, snapshot_bytes, older_bytes)
    return bench


def measure(bench: Bench, snapshot_bytes: int, older_bytes: int) -> None:
    disk = {"free_bytes": 99 * GIB, "total_bytes": 200 * GIB, "log_bytes": 0, "unfinished_bytes": 0}
    bench.engine.measured(DiskUsage(path="/data", snapshot_bytes=snapshot_bytes, older_bytes=older_bytes, **disk))


def after_a_pause(bench: Bench) -> tuple[int, list[int]]:
    """Returns how many snapshots the member has begun, and its compactions."""
    bench.at_ms += PAUSE_MS
    bench.engine.tick()
    return len(bench.ports.asked), bench.ports.compactions


@pytest.mark.parametrize(
    ("snapshot_mib", "older_mib", "steps"), [(300, 300, (1, [])), (1, 300, (0, [8])), (5, 60, (0, []))]
)
def test_only_a_store_replaces_files_that_are_far_larger_than_its_state(
    snapshot_mib: int, older_mib: int, steps: object
) -> None:
    store, users = (
        emptied(snapshot_bytes=snapshot_mib * MIB, older_bytes=older_mib * MIB, has_user_class=has_user_class)
        for has_user_class in (False, True)
    )
    store.engine.tick()
    assert not store.ports.asked + store.ports.compactions
    assert after_a_pause(store) == steps
    assert after_a_pause(store)[1] == store.ports.compactions[:1]
    assert after_a_pause(users) == (0, [])


def test_a_large_older_snapshot_stays_while_the_upload_or_a_damaged_snapshot_needs_it() -> None:
    bench = emptied(snapshot_bytes=MIB, older_bytes=300 * MIB)
    snapshots, later_ms = bench.engine.snapshots, bench.at_ms + PAUSE_MS
    assert not snapshots.take_need_to_remove_older(LogIndex(7), 0, later_ms)
    snapshots.unreadable(LogIndex(8), "a bad sector")
    assert not snapshots.take_need_to_remove_older(LogIndex(8), 0, later_ms)


def test_a_snapshot_that_sessions_make_large_is_not_taken_again_and_again() -> None:
    policy = ShrinkPolicy(RaftConfig(), now_ms=0)
    policy.usage = emptied(snapshot_bytes=300 * MIB, older_bytes=300 * MIB).engine.capacity.usage
    assert policy.needs_snapshot(MIB, None, PAUSE_MS)
    assert not policy.needs_snapshot(MIB, MIB, PAUSE_MS)
    assert not policy.take_need_to_remove_older(MIB, 32 * MIB, PAUSE_MS)
