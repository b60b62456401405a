"""The snapshot manager: when a snapshot file gets its final name, one job at a time, and when the next is due.

`Bench` (snapshot_bench.py) drives the manager by hand. `taking()` starts a snapshot of the member's own application,
and `fetching()` one that a leader offers. `DUE` is the log growth that triggers a snapshot.
"""

from __future__ import annotations

import pytest

from raft_actors.config import RaftConfig
from raft_actors.core.effects import FetchSnapshot
from raft_actors.core.types import EntryId, LogIndex
from raft_actors.peer.disk.log_size import IDLE_MS, SMALL_STATE_BYTES
from raft_actors.peer.snapshots.files import FileStep, NameSnapshot
from raft_actors.peer.snapshots.job import STALL_TIMEOUT_MS
from raft_actors.peer.snapshots.manager import RETRY_MS
from tests.support.core.builders import append, entry, follower, last_of, log_of, offer, only, restored, snapshot
from tests.unit.peer.snapshot_bench import DEADLINE_MS, DUE, TEN, Bench


class TestNamingTheFile:
    """A file gets its final name only once the term that committed its entries is durable."""

    def test_naming_waits_for_log_writes_issued_before_the_first_slice(self) -> None:
        peer = follower(log=TEN, commit=8)
        bench = Bench(peer).taking()
        peer.ask(append(3, last_of(TEN), commit=8), 2)  # another term, and not durable yet
        bench.deliver_slice().written().deliver_slice(ends=True).written()
        assert not bench.named
        peer.sync()
        bench.manager.durable()
        assert bench.orders[-1] == NameSnapshot(job=bench.job)

    def test_naming_does_not_wait_for_later_log_writes(self) -> None:
        peer = follower(log=TEN, commit=8)
        bench = Bench(peer).taking().deliver_slice()
        peer.ask(append(3, last_of(TEN), commit=8), 2)
        assert peer.state.durable_seq < peer.state.write_seq
        bench.written().deliver_slice(ends=True).written()
        assert bench.named

    def test_a_fetched_snapshot_waits_for_the_write_that_the_core_names(self) -> None:
        peer = follower(log=TEN, commit=8)
        fetch = only(peer.ask(offer(2, snapshot(2, 20))), FetchSnapshot)
        assert fetch.after > peer.state.durable_seq
        bench = Bench(peer).fetching(snapshot(2, 20), after=fetch.after)
        bench.deliver_slice(ends=True, last=EntryId(2, 20)).written()
        assert not bench.named
        peer.sync()
        bench.manager.durable()
        assert bench.named

    def test_naming_waits_until_every_slice_is_written(self) -> None:
        bench = Bench().taking().deliver_slice().deliver_slice(ends=True)
        bench.manager.durable()
        assert not bench.named
        assert not bench.written().named
        assert bench.written().named

    def test_naming_is_ordered_once(self) -> None:
        bench = Bench().taking().deliver_slice(ends=True).written()
        bench.manager.durable()
        assert [type(order) for order in bench.orders].count(NameSnapshot) == 1

    def test_an_abandoned_snapshot_is_not_named(self) -> None:
        bench = Bench().taking().deliver_slice().reject().written()
        bench.manager.durable()
        assert not bench.named

    def test_a_fully_received_snapshot_does_not_time_out_on_a_slow_disk(self) -> None:
        bench = Bench().taking().deliver_slice(ends=True).poll(10 * STALL_TIMEOUT_MS).written()
        assert (bench.named, bench.abandoned_jobs) == (True, [])

    def test_the_core_learns_of_a_snapshot_only_after_naming(self) -> None:
        bench = Bench().taking().deliver_slice(ends=True)
        assert bench.filed(FileStep.WRITTEN) is None
        assert bench.filed(FileStep.NAMED) == snapshot(1, 8)
        ((kind, details),) = bench.ends
        assert (kind, details["how"], details["index"], details["bytes"]) == ("snapshot", "taken", 8, 10)


class TestAFileThatCannotBeWritten:
    @pytest.mark.parametrize("when", ["writing", "naming"])
    def test_a_write_error_is_reported_and_the_snapshot_is_retried(self, when: str) -> None:
        bench = Bench().taking().deliver_slice(ends=when == "naming")
        if when == "naming":
            bench.written()
        assert bench.filed(FileStep.ENDED, "no space left") is None
        assert bench.manager.error == "no space left"
        assert bench.ends == [("snapshot_failed", {"why": "no space left", "source": None})]
        count = len(bench.slice_requests)
        assert len(bench.poll(RETRY_MS[0]).slice_requests) == count + 1
        assert bench.complete() == snapshot(1, 8)
        assert bench.manager.error is None

    def test_reports_about_another_job_are_ignored(self) -> None:
        bench = Bench().taking().deliver_slice(ends=True)
        for step in FileStep:
            assert bench.filed(step, job=bench.job - 1) is None
        assert not bench.named
        assert bench.written().named


class TestOneAtATime:
    """The storage writes one file at a time."""

    def test_an_offer_waits_until_the_current_jobs_file_is_gone(self) -> None:
        bench = Bench().taking()
        assert bench.offered(snapshot(1, 20)) is None
        bench.reject()
        assert bench.offered(snapshot(1, 20)) is None
        bench.now_ms += RETRY_MS[0]
        assert bench.offered(snapshot(1, 20)) is None
        assert bench.ports.fetched == [], "its file is not gone yet"
        bench.filed(FileStep.ENDED)
        bench.fetching(snapshot(1, 20))

    def test_an_own_snapshot_waits_until_a_fetchs_file_is_gone(self) -> None:
        bench = Bench().fetching(snapshot(1, 20))
        bench.log_bytes = DUE
        assert bench.poll().ports.asked == []
        bench.reject().poll(RETRY_MS[0])
        assert bench.ports.asked == []
        bench.filed(FileStep.ENDED)
        assert len(bench.poll().ports.asked) == 1

    def test_further_offers_start_no_second_fetch(self) -> None:
        bench = Bench().fetching(snapshot(1, 20))
        bench.offered(snapshot(1, 20))
        bench.offered(snapshot(1, 30), source=2)
        assert len(bench.ports.fetched) == 1

    def test_a_new_leaders_offer_replaces_a_stalled_fetch(self) -> None:
        bench = Bench().fetching(snapshot(1, 20))
        bench.poll(2 * DEADLINE_MS - 1).offered(snapshot(1, 20), source=2)
        bench.poll(1).offered(snapshot(1, 20), source=1)
        assert bench.abandoned_jobs == []
        bench.offered(snapshot(1, 20), source=2)
        assert (bench.abandoned_jobs, bench.ends) == ([bench.job], []), "no failure"
        bench.filed(FileStep.ENDED)
        bench.offered(snapshot(1, 20), source=2)
        assert [to for to, _, _ in bench.ports.fetched][-1] == 2

    @pytest.mark.parametrize("how", ["our own, all of it is here", "a slice in hand", "all of it is here"])
    def test_a_job_that_is_not_stalled_is_not_abandoned_for_an_offer(self, how: str) -> None:
        bench = Bench()
        if how == "our own, all of it is here":
            bench.taking().deliver_slice(ends=True)
        else:
            bench.fetching(snapshot(1, 20)).deliver_slice(ends=how == "all of it is here", last=EntryId(1, 20))
        bench.now_ms += 3 * DEADLINE_MS
        bench.offered(snapshot(1, 20), source=2)
        assert bench.abandoned_jobs == []

    def test_an_offer_waits_after_a_failure_too(self) -> None:
        bench = Bench().fetching().fail()
        bench.offered(snapshot(1, 20))
        assert len(bench.ports.fetched) == 1
        bench.now_ms += RETRY_MS[0]
        bench.offered(snapshot(1, 20))
        assert len(bench.ports.fetched) == 2

    @pytest.mark.parametrize("index", [12, 20])
    def test_an_offer_that_a_stored_snapshot_covers_needs_no_fetch(self, index: int) -> None:
        """The core ignored the stored snapshot while it was the leader, but may need it now."""
        bench = Bench().fetching(snapshot(1, 20))
        bench.complete(last=EntryId(1, 20))
        assert bench.offered(snapshot(1, index)) == snapshot(1, 20)
        assert len(bench.ports.fetched) == 1
        bench.fetching(snapshot(1, 21))
        assert len(bench.ports.fetched) == 2

    def test_a_snapshot_found_at_startup_covers_an_offer(self) -> None:
        bench = Bench(restored(log=TEN[4:], base=EntryId(1, 4), taken=snapshot(1, 8)))
        assert bench.offered(snapshot(1, 8)) == snapshot(1, 8)


class TestHowLargeTheLogMayGrow:
    """About half of `snapshot_log_bytes` lies before the newest snapshot, and half after it."""

    def due_at(self, bench: Bench, *, since: int = 0) -> int:
        """Returns the log size at which the next snapshot is taken."""
        bench.commits(9)
        bench.log_bytes, count = since, len(bench.slice_requests)
        while len(bench.poll().slice_requests) == count:
            bench.log_bytes += 1
            assert bench.log_bytes < 2 * SMALL_STATE_BYTES, "never"
        return bench.log_bytes

    def test_log_growth_during_a_snapshot_counts_towards_the_next(self) -> None:
        bench = Bench().taking()
        bench.log_bytes += 300
        bench.complete()
        assert self.due_at(bench) == 2 * DUE

    def test_the_log_before_a_fetched_snapshot_does_not_count(self) -> None:
        bench = Bench().fetching(snapshot(1, 20))
        bench.log_bytes = 300
        bench.complete(last=EntryId(1, 20))
        bench.peer.stored(snapshot(1, 20))
        bench.peer.ask(append(1, EntryId(1, 20), [entry(1, 21)]))
        bench.commits(21)
        bench.log_bytes += DUE - 1
        assert bench.poll().ports.asked == []
        bench.log_bytes += 1
        assert len(bench.poll().ports.asked) == 1

    def test_a_compaction_does_not_delay_the_next_snapshot(self) -> None:
        bench = Bench().taking()
        bench.complete()
        bench.compacted(DUE - 100)
        assert self.due_at(bench) == 100 + DUE

    def test_a_compaction_during_a_snapshot_does_not_delay_the_next(self) -> None:
        """The disk may be slow, and the next snapshot begin before the log was cut behind the last one."""
        bench = Bench().taking()
        bench.compacted(400)
        bench.log_bytes -= 400
        bench.complete()
        assert self.due_at(bench) == DUE - 400 + DUE

    def test_the_covered_size_never_becomes_negative(self) -> None:
        bench = Bench()
        bench.compacted(10 * DUE)
        assert self.due_at(bench) == DUE

    @pytest.mark.long
    def test_a_large_state_gets_snapshots_less_often(self) -> None:
        """Otherwise snapshots would write many times what the log does."""
        bench = Bench().taking()
        bench.complete(2 * SMALL_STATE_BYTES)
        assert self.due_at(bench) == DUE + SMALL_STATE_BYTES

    def test_a_small_state_gets_snapshots_at_the_configured_size(self) -> None:
        """A small snapshot is cheap, so the log stays as small as configured."""
        bench = Bench().taking()
        bench.complete(SMALL_STATE_BYTES)
        assert self.due_at(bench) == DUE + DUE

    def test_even_a_large_state_gets_a_snapshot_before_the_log_is_full(self) -> None:
        config = RaftConfig(snapshot_log_bytes=2 * DUE, log_bytes_max=6 * DUE)
        bench = Bench(config=config).taking()
        bench.complete(2 * SMALL_STATE_BYTES)
        assert self.due_at(bench) == DUE + config.log_bytes_max // 4

    def test_a_failed_snapshot_covers_nothing(self) -> None:
        bench = Bench().taking().fail()
        bench.now_ms += RETRY_MS[0]
        assert self.due_at(bench) == DUE

    def test_after_a_restart_the_entries_after_the_snapshot_count(self) -> None:
        log = log_of(*[1] * 10)[4:]
        peer = restored(log=log, base=EntryId(1, 4), taken=snapshot(1, 8))
        behind = sum(each.size_bytes for each in log[4:])
        bench = Bench(peer, log_bytes=700)
        assert self.due_at(bench, since=700) == 700 - behind + DUE

    def test_after_a_restart_without_a_snapshot_the_whole_log_counts(self) -> None:
        assert Bench(log_bytes=DUE).poll().slice_requests, "the whole log counts"


class TestAnIdleLog:
    """A burst of writes beside a slow snapshot leaves a large log, and nothing more is written."""

    def after_a_burst(self, *, snapshot_at: int) -> Bench:
        """Ten entries in a log of five times the target, which the newest snapshot seems to cover."""
        bench = Bench().commits(snapshot_at)
        bench.log_bytes = 10 * DUE
        stored = bench.poll().complete(last=EntryId(1, snapshot_at))
        assert stored is not None
        bench.peer.stored(stored)
        bench.ports.asked.clear()
        return bench.commits(10)

    def needs_compaction(self, bench: Bench) -> bool:
        return bench.manager.log_size.needs_compaction(bench.log_bytes, bench.now_ms)

    def test_an_idle_log_with_newer_entries_gets_another_snapshot(self) -> None:
        bench = self.after_a_burst(snapshot_at=9)
        assert not bench.poll(IDLE_MS - 1).slice_requests
        assert bench.poll(1).slice_requests
        assert not self.needs_compaction(bench), "the older snapshot stays while the next one can shrink the log"

    def test_an_idle_log_is_compacted_to_a_snapshot_that_covers_all_of_it(self) -> None:
        bench = self.after_a_burst(snapshot_at=10)
        assert not self.needs_compaction(bench.poll(IDLE_MS - 1))
        assert self.needs_compaction(bench.poll(1))
        assert not bench.slice_requests

    @pytest.mark.parametrize("snapshot_at", [9, 10])
    def test_an_idle_log_of_the_target_size_is_left_alone(self, snapshot_at: int) -> None:
        bench = self.after_a_burst(snapshot_at=snapshot_at).compacted(8 * DUE)
        bench.log_bytes = 2 * DUE
        assert not bench.poll(IDLE_MS).slice_requests
        assert not self.needs_compaction(bench)

    @pytest.mark.parametrize("snapshot_at", [9, 10])
    def test_nothing_is_decided_while_a_compaction_is_running(self, snapshot_at: int) -> None:
        bench = self.after_a_burst(snapshot_at=snapshot_at)
        bench.manager.log_size.compacting(LogIndex(0))
        assert not bench.poll(10 * IDLE_MS).slice_requests
        assert not self.needs_compaction(bench)

    def test_a_write_restarts_the_idle_time(self) -> None:
        bench = self.after_a_burst(snapshot_at=9).poll(IDLE_MS - 1)
        bench.peer.ask(append(1, last_of(TEN), [entry(1, 11)]))
        assert not bench.poll(1).poll(IDLE_MS - 1).slice_requests
        assert bench.poll(1).slice_requests

    def test_a_start_keeps_the_older_snapshot_because_the_state_may_be_as_large_as_the_log(self) -> None:
        bench = Bench(restored(log=TEN[4:], base=EntryId(1, 4), taken=snapshot(1, 10)), log_bytes=10 * DUE, applied=10)
        assert not self.needs_compaction(bench.poll().poll(IDLE_MS))
