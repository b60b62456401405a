"""`PeerEngine` and snapshots: where an attaching application continues, and when a snapshot is taken or fetched."""

from __future__ import annotations

from unittest import mock

import pytest

from raft_actors.core.entries import Command
from raft_actors.core.types import EntryId, LogIndex
from raft_actors.peer.delivery.state_hash import HashReport
from raft_actors.peer.disk.log_size import IDLE_MS, LIMIT_BYTES_MIN, REPLAY_BYTES_MIN, REPLAY_COST
from raft_actors.peer.environment import Fetched, SliceLost
from raft_actors.peer.snapshots import NotSaved, Saved
from raft_actors.peer.snapshots.files import FileOrderResult, FileStep
from raft_actors.protocol.application_messages import (
    Attach,
    Attached,
    ClusterId,
    HashPoint,
    Overloaded,
    Provenance,
    Restore,
    ShuttingDown,
    Started,
)
from raft_actors.protocol.slices import describe
from tests.support.core.builders import append, directory, entry, offer, restored, snapshot, steady_state_leader
from tests.unit.peer.engine_bench import OURS, Bench
from tests.unit.peer.snapshot_bench import CONFIG, DUE, TEN

OTHERS = ClusterId(b"another cluster.")
COPIED = Provenance(computed_by=directory(2), agreed=None)


def hashes_of(member: int, hash_point: HashPoint, *, agreed: bool) -> HashReport:
    """Returns a member's report of a state hash, as computed by itself or as agreed."""
    return HashReport(
        cluster_id=OURS,
        directory_id=directory(member),
        computed_by=directory(member),
        agreed=agreed,
        hash_points=(hash_point,),
    )


@pytest.mark.parametrize("check_every_event", [True, False])
def test_check_every_event_checks_all_invariants_after_each_event(check_every_event: bool) -> None:
    """Groups with fault injection use this. Other groups check once a second."""
    bench = Bench(check_every_event=check_every_event)
    bench.engine.state.votes.add(directory(2))
    if check_every_event:
        with pytest.raises(AssertionError, match="a follower holds votes"):
            bench.engine.abandon_read(1)
    else:
        bench.engine.abandon_read(1)


class TestAttaching:
    @pytest.mark.parametrize("applied", [4, 5, 8, 12])
    def test_an_application_continues_from_the_log_if_that_reaches_back(self, applied: int) -> None:
        bench = Bench()
        answer = bench.attach(applied)
        assert isinstance(answer, Attached)
        assert (answer.first_index, bench.engine.feed.next_index) == (applied + 1, applied + 1)

    @pytest.mark.parametrize(("applied", "cluster"), [(0, OURS), (0, None), (1, OURS), (3, OURS), (9, OTHERS)])
    def test_an_application_that_the_log_cannot_continue_restores_the_snapshot(
        self, applied: int, cluster: ClusterId | None
    ) -> None:
        """The application has no state, a state from before the log's base, or the state of another cluster."""
        bench = Bench()
        expected = Restore(cluster_id=OURS, settings=b"settings", term=1, index=8)
        assert bench.attach(applied, cluster=cluster) == expected
        assert bench.engine.feed.epoch is None
        bench.engine.tick()
        assert bench.ports.applies == []

    @pytest.mark.parametrize(("applied", "cluster", "first"), [(0, None, 1), (7, OURS, 8), (7, OTHERS, 1)])
    def test_without_a_snapshot_the_application_continues_from_the_log(
        self, applied: int, cluster: ClusterId | None, first: int
    ) -> None:
        answer = Bench(restored(log=TEN)).attach(applied, cluster=cluster)
        assert isinstance(answer, Attached)
        assert answer.first_index == first

    def test_a_class_that_has_yet_to_accept_the_snapshot_tags_no_command(self) -> None:
        engine = Bench().engine
        request = Attach(
            epoch=bytes(16), cluster_id=None, applied_index=0, hash_points=(), provenance=None, machine_version=1
        )
        assert isinstance(engine.attach(request), Restore)
        assert engine.replays.version is None

    def test_an_empty_application_restores_the_snapshot_instead_of_replaying(self) -> None:
        """Even if the log still has every entry, because a restore is faster."""
        assert isinstance(Bench(restored(log=TEN, taken=snapshot(1, 8))).attach(0), Restore)


class TestAnApplicationThatFellBehind:
    """An application whose next entry has been compacted must attach again."""

    def test_an_application_below_the_logs_base_is_disconnected(self) -> None:
        bench = Bench(restored(log=TEN[:5], term=1))
        bench.attach(3)
        bench.install(1, 20)
        assert bench.engine.state.log.base == EntryId(1, 20)
        bench.engine.tick()
        assert (bench.ports.cuts, bench.engine.feed.epoch, bench.ports.applies) == (1, None, [])
        bench.engine.tick()
        assert bench.ports.cuts == 1
        assert bench.attach(3) == Restore(cluster_id=OURS, settings=b"settings", term=1, index=20)

    def test_an_application_within_the_log_stays_connected(self) -> None:
        bench = Bench()
        bench.attach(4)
        bench.commit(10)
        bench.engine.tick()
        assert bench.ports.cuts == 0
        assert bench.ports.applies[0].first_index == 5

    def test_a_follower_requests_a_tick_only_when_there_are_entries_to_apply(self) -> None:
        bench = Bench()
        bench.attach(8)
        before = bench.ports.ticks_wanted
        bench.commit(8)
        assert bench.ports.ticks_wanted == before
        bench.commit(10)
        assert (bench.ports.ticks_wanted, bench.ports.applies) == (before + 1, [])

    def test_a_snapshot_in_progress_fails_when_the_application_goes_away(self) -> None:
        bench = Bench()
        bench.attach(8)
        bench.commit(10)
        bench.engine.feed.applied_index = LogIndex(10)
        bench.engine.save_snapshot(1)
        bench.engine.tick()
        assert len(bench.ports.asked) == 1
        bench.engine.server_gone()
        assert bench.ports.ended == [(1, NotSaved(why="the server went away"))]


class TestTakingASnapshot:
    def asked(self) -> Bench:
        """Returns a bench whose log has grown enough for a snapshot."""
        bench = Bench()
        bench.attach(9)
        bench.commit(10)
        bench.engine.log_bytes = 2 * DUE
        bench.engine.tick()
        return bench

    def test_a_snapshot_is_requested_when_the_log_has_grown(self) -> None:
        assert len(self.asked().ports.asked) == 1

    def test_no_snapshot_without_an_application(self) -> None:
        bench = Bench()
        bench.attach(9)
        bench.engine.server_gone()
        bench.commit(10)
        bench.engine.log_bytes = 10 * DUE
        bench.engine.tick()
        assert bench.ports.asked == []
        bench.engine.save_snapshot(1)
        assert [type(answer) for _, answer in bench.ports.ended] == [NotSaved]

    def test_no_snapshot_while_state_hashes_disagree(self) -> None:
        """Nobody knows yet whose state is the right one."""
        bench = Bench(steady_state_leader(log=TEN))
        bench.attach(9)
        for member in (0, 1):
            hash_point = HashPoint(index=LogIndex(9), state_hash=bytes([member] * 16))
            bench.engine.hashes_reported(hashes_of(member, hash_point, agreed=False))
        assert bench.engine.state_hashes.in_doubt
        bench.engine.log_bytes = 10 * DUE
        bench.engine.save_snapshot(1)
        bench.engine.tick()
        assert bench.ports.asked == []
        assert [type(answer) for _, answer in bench.ports.ended] == [NotSaved]

    def test_save_returns_at_once_if_the_newest_snapshot_is_current(self) -> None:
        bench = Bench()
        bench.attach(8)
        bench.engine.save_snapshot(1)
        assert bench.ports.ended == [(1, Saved(index=LogIndex(8)))]

    def test_save_waits_until_all_committed_entries_are_applied(self) -> None:
        """The application may have told a client of an entry before it tells us."""
        bench = Bench()
        bench.attach(9)
        bench.commit(10)
        bench.engine.save_snapshot(1)
        bench.engine.tick()
        assert bench.ports.asked == []
        bench.engine.feed.applied_index = LogIndex(10)
        bench.engine.tick()
        assert len(bench.ports.asked) == 1

    @pytest.mark.parametrize(
        ("log_bytes", "state_bytes", "is_taken"),
        [
            (REPLAY_BYTES_MIN - 1, 0, False),
            (REPLAY_BYTES_MIN, 0, True),
            (REPLAY_BYTES_MIN, 2 * REPLAY_COST * REPLAY_BYTES_MIN, False),
        ],
    )
    def test_a_shutdown_takes_a_snapshot_only_if_that_shortens_the_next_start(
        self, log_bytes: int, state_bytes: int, is_taken: bool
    ) -> None:
        bench = Bench()
        bench.attach(9)
        bench.commit(10)
        bench.engine.log_bytes, bench.engine.snapshots.space.size_bytes = log_bytes, state_bytes
        bench.engine.save_snapshot(1, only_for_long_replay=True)
        assert [type(answer) for _, answer in bench.ports.ended] == ([] if is_taken else [NotSaved])

    def test_covered_entries_leave_memory_and_an_idle_log_is_compacted_further(self) -> None:
        bench = Bench(
            restored(log=[entry(1, at, Command(data=bytes(200))) for at in range(1, 11)], taken=snapshot(1, 8))
        )
        bench.attach(7)
        bench.commit(10)
        bench.engine.tick()
        assert (bench.engine.state.log.base.index, bench.ports.cuts) == (0, 0)
        bench.engine.feed.applied_index, bench.engine.log_bytes = LogIndex(10), 10 * DUE
        bench.engine.tick()
        assert (bench.engine.state.log.base.index, bench.ports.compactions) == (8, [])
        job = bench.ports.asked[0].job
        slice_ = describe(EntryId(1, 10), 0, b"state", ends=True)
        bench.engine.snapshots.slice_arrived(job, slice_, memoryview(b"state"), bench.at_ms)
        bench.engine.written(bench.engine.state.write_seq, 10 * DUE)
        for step in (FileStep.WRITTEN, FileStep.NAMED):
            bench.engine.filed(FileOrderResult(job=job, step=step))
        bench.engine.compacted(10 * DUE)
        bench.engine.tick()
        assert (bench.engine.state.log.base.index, bench.ports.compactions) == (10, [8])
        bench.at_ms += IDLE_MS
        bench.engine.tick()
        assert bench.ports.compactions == [8, 10]

    def test_the_log_is_compacted_up_to_the_previous_snapshot(self) -> None:
        bench = self.asked()
        job = bench.ports.asked[0].job
        slice_ = describe(EntryId(1, 9), 0, b"state", ends=True)
        bench.engine.snapshots.slice_arrived(job, slice_, memoryview(b"state"), bench.at_ms)
        bench.engine.written(bench.engine.state.write_seq, 0)
        bench.engine.filed(FileOrderResult(job=job, step=FileStep.WRITTEN))
        assert bench.ports.compactions == [], "not before it is durable"
        bench.engine.filed(FileOrderResult(job=job, step=FileStep.NAMED))
        assert bench.ports.compactions == [8]
        assert bench.engine.state.snapshot == snapshot(1, 9)

    def test_a_full_log_takes_writes_again_once_a_snapshot_covers_it(self) -> None:
        """The first snapshot does not shrink the log yet, which is kept from the previous snapshot on."""
        bench = Bench(steady_state_leader(log=TEN))
        bench.attach(9)
        bench.engine.log_bytes = LIMIT_BYTES_MIN
        bench.engine.propose(1, b"x")
        assert bench.ports.proposed == {1: Overloaded()}, "its followers have room, so one of them is to lead"
        assert bench.engine.state.leading is not None
        bench.engine.state.leading.transfer = None
        bench.engine.tick()
        job = bench.ports.asked[0].job
        slice_ = describe(EntryId(1, 9), 0, b"state", ends=True)
        bench.engine.snapshots.slice_arrived(job, slice_, memoryview(b"state"), bench.at_ms)
        for step in (FileStep.WRITTEN, FileStep.NAMED):
            bench.engine.written(bench.engine.state.write_seq, LIMIT_BYTES_MIN)
            bench.engine.filed(FileOrderResult(job=job, step=step))
        bench.engine.propose(2, b"x")
        assert isinstance(bench.ports.proposed[2], Started)

    def test_capacity_is_not_recomputed_for_each_entry_until_it_may_be_short(self) -> None:
        bench = Bench(steady_state_leader(log=TEN))
        engine = bench.engine
        engine.tick()
        with mock.patch.object(engine.capacity, "update", wraps=engine.capacity.update) as update:
            for number in range(10):
                engine.propose(number, b"x")
                engine.written(engine.state.write_seq, 100 * number)
        assert update.call_count == 0
        engine.propose(10, b"x")
        engine.written(engine.state.write_seq, LIMIT_BYTES_MIN)
        assert "no free space for more data" in (engine.capacity.warning or "")

    def test_a_follower_with_a_full_log_declines_entries_without_failing(self) -> None:
        bench = Bench(restored(log=TEN), log_bytes=2 * LIMIT_BYTES_MIN + CONFIG.uncommitted_bytes_max)
        bench.engine.tick()
        last = bench.engine.state.log.last
        bench.receive(append(1, last, [entry(1, last.index + 1)]))
        assert bench.engine.state.log.last == last
        assert "takes no entries" in (bench.engine.capacity.warning or "")

    def test_a_compaction_makes_the_log_smaller(self) -> None:
        bench = Bench()
        bench.engine.log_bytes = 500
        bench.engine.compacted(200)
        assert bench.engine.log_bytes == 200


class TestFetching:
    def test_a_snapshot_that_is_offered_is_fetched_and_taken_over(self) -> None:
        bench = Bench(restored(log=TEN[:5], term=1))
        bench.install(1, 20)
        state = bench.engine.state
        assert (state.log.base, state.snapshot, state.commit_index) == (EntryId(1, 20), snapshot(1, 20), 20)
        assert bench.ports.compactions == [20]
        bench.receive(offer(1, snapshot(1, 20)))
        assert len(bench.ports.fetched) == 1

    def test_a_fetch_is_abandoned_if_the_source_has_deleted_the_snapshot(self) -> None:
        bench = Bench(restored(log=TEN[:5], term=1))
        bench.receive(offer(1, snapshot(1, 20)))
        bench.fetched(EntryId(1, 20), SliceLost.GONE)
        assert bench.engine.snapshots.error == "the snapshot is gone, a newer one is offered"

    @pytest.mark.parametrize("what", [SliceLost.LOST, (b"no slice", memoryview(b""))])
    def test_a_lost_or_malformed_slice_is_requested_again(self, what: Fetched) -> None:
        bench = Bench(restored(log=TEN[:5], term=1))
        bench.receive(offer(1, snapshot(1, 20)))
        bench.fetched(EntryId(1, 20), what)
        bench.at_ms += 200
        bench.engine.tick()
        assert [request.by_reference for _, _, request in bench.ports.fetched] == [True, False]
        assert bench.engine.dropped["malformed"] == (what is not SliceLost.LOST)


class TestProvenance:
    """A state restored from a snapshot counts as computed by the snapshot's author, until the next agreed state hash.

    Otherwise one wrong member and its copies could outvote a correct member.
    """

    def follower(self, provenance: Provenance | None) -> Bench:
        bench = Bench(restored(log=TEN, term=1))
        bench.commit(10)
        bench.attach(8, provenance=provenance)
        return bench

    def computed(self, bench: Bench) -> HashPoint:
        hash_point = HashPoint(index=LogIndex(9), state_hash=b"c" * 16)
        bench.engine.state_hashes.computed([hash_point])
        return hash_point

    def agreed(self, bench: Bench, hash_point: HashPoint) -> None:
        bench.engine.hashes_reported(hashes_of(1, hash_point, agreed=True))

    @pytest.mark.parametrize(("provenance", "by"), [(None, 0), (COPIED, 2)])
    def test_a_hash_report_names_the_member_that_computed_the_state(
        self, provenance: Provenance | None, by: int
    ) -> None:
        bench = self.follower(provenance)
        self.computed(bench)
        assert [(each.directory_id, each.computed_by) for each in bench.ports.reports] == [
            (directory(0), directory(by))
        ]

    def test_a_snapshot_of_a_copied_state_keeps_the_provenance(self) -> None:
        bench = self.follower(COPIED)
        bench.engine.log_bytes = 2 * DUE
        bench.engine.tick()
        assert bench.ports.asked[0].provenance == COPIED

    def test_after_an_agreed_hash_the_state_counts_as_the_members_own(self) -> None:
        bench = self.follower(COPIED)
        hash_point = self.computed(bench)
        self.agreed(bench, hash_point)
        assert bench.engine.state_hashes.provenance() == Provenance(computed_by=directory(0), agreed=hash_point)

    def test_an_agreed_hash_that_the_member_has_not_computed_changes_nothing(self) -> None:
        bench = self.follower(COPIED)
        self.agreed(bench, HashPoint(index=LogIndex(9), state_hash=b"d" * 16))
        assert bench.engine.state_hashes.provenance() == COPIED

    def test_a_hash_agreed_before_the_restore_changes_nothing(self) -> None:
        bench = self.follower(None)
        hash_point = self.computed(bench)
        self.agreed(bench, hash_point)
        bench.attach(10, provenance=COPIED)
        bench.receive(append(2))  # a new leader, to which the hash is reported again
        bench.engine.state_hashes.send_report()
        self.agreed(bench, hash_point)
        assert bench.engine.state_hashes.provenance().computed_by == COPIED.computed_by

    def test_hashes_of_the_previous_state_are_not_reported_after_a_restore(self) -> None:
        bench = self.follower(None)
        self.computed(bench)
        bench.attach(10, provenance=COPIED)
        bench.ports.reports.clear()
        bench.engine.state_hashes.send_report()
        assert bench.ports.reports == []

    def test_attaching_without_provenance_makes_the_state_the_members_own(self) -> None:
        bench = self.follower(COPIED)
        bench.attach(8)
        assert bench.engine.state_hashes.provenance().computed_by == directory(0)


class TestAUsersClass:
    def test_a_start_drops_the_covered_entries_from_memory_but_not_from_the_disk(self) -> None:
        bench = Bench(has_user_class=True)
        bench.engine.tick()
        assert (bench.engine.state.log.base.index, bench.ports.compactions) == (8, [])
        assert Bench().engine.state.log.base.index == 4

    def test_a_closed_log_gets_one_empty_entry_and_no_command_until_its_time_is_over(self) -> None:
        bench = Bench(leader := steady_state_leader())
        bench.at_ms, log = leader.now_ms, leader.state.log
        last_index = log.last.index
        for _ in range(2):
            assert bench.engine.close_log(100).final_index == 0  # no follower has acknowledged the entry
        bench.engine.propose(1, b"command")
        assert bench.ports.proposed[1] == ShuttingDown()
        assert (log.last.index, log.entry_at(log.last.index).payload) == (last_index + 1, Command(data=b""))
        bench.at_ms += 100
        bench.engine.propose(2, b"command")
        assert isinstance(bench.ports.proposed[2], Started)
