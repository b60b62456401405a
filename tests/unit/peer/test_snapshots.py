"""The snapshot manager: when a snapshot starts, and how its slices are requested, retried and timed out.

`Bench` (snapshot_bench.py) drives the manager by hand. `taking()` starts a snapshot of the member's own application,
and `fetching()` one that a leader offers. `DUE` is the log growth that triggers a snapshot.
"""

from __future__ import annotations

from itertools import pairwise

import pytest

from raft_actors.core.types import EntryId
from raft_actors.peer.snapshots import NotSaved, Saved
from raft_actors.peer.snapshots.files import FileStep
from raft_actors.peer.snapshots.job import ASK_AGAIN_MS, SLICES_AHEAD_MAX, STALL_TIMEOUT_MS
from raft_actors.peer.snapshots.manager import RETRY_MS
from raft_actors.protocol.slices import INLINE_BYTES_MAX, INLINE_RUN
from tests.support.core.builders import (
    CLUSTER_ID,
    append,
    configuration,
    directory,
    entry,
    follower,
    log_of,
    restored,
    snapshot,
)
from tests.unit.peer.snapshot_bench import CONFIG, DEADLINE_MS, DUE, PROVENANCE, TEN, Bench


class TestWhenASnapshotIsDue:
    def test_a_snapshot_is_due_at_half_of_snapshot_log_bytes(self) -> None:
        bench = Bench()
        bench.log_bytes = DUE - 1
        assert not bench.poll().slice_requests
        bench.log_bytes = DUE
        assert bench.poll().slice_requests == [(0, True)]

    def test_the_request_carries_slice_size_and_provenance(self) -> None:
        (asked,) = Bench().taking().ports.asked
        assert (asked.bytes_max, asked.provenance) == (CONFIG.snapshot_slice_bytes_max, PROVENANCE)

    @pytest.mark.parametrize(("applied", "due"), [(7, True), (8, True), (9, False), (None, False)])
    def test_the_applied_index_must_be_known_to_be_committed(self, applied: int | None, due: bool) -> None:
        """After a restart, the peer's commit index may be below its application's applied index."""
        bench = Bench(applied=applied)
        bench.log_bytes = 2 * DUE
        assert bool(bench.poll().slice_requests) is due

    @pytest.mark.parametrize(("applied", "due"), [(5, False), (6, False), (7, True)])
    def test_the_applied_index_must_be_beyond_the_last_snapshot(self, applied: int, due: bool) -> None:
        peer = follower(log=TEN, commit=8)
        peer.stored(snapshot(1, 6))
        bench = Bench(peer, applied=applied)
        bench.log_bytes = 10 * DUE
        assert bool(bench.poll().slice_requests) is due

    def test_retries_after_failures_back_off_up_to_a_minute(self) -> None:
        bench, begun = Bench().taking(), []
        for _ in range(9):
            begun.append(bench.now_ms)
            bench.fail()
            count = len(bench.slice_requests)
            while len(bench.slice_requests) == count:
                bench.poll(500)
        waits = [later - earlier for earlier, later in pairwise([*begun, bench.now_ms])]
        assert waits == [1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000, 60_000]
        assert (waits[0], waits[-1]) == RETRY_MS
        bench.complete()
        bench.log_bytes += DUE
        bench.commits(9).poll().fail()
        count = len(bench.slice_requests)
        assert len(bench.poll(RETRY_MS[0] - 1).slice_requests) == count
        assert len(bench.poll(1).slice_requests) == count + 1, "a success makes the wait short again"

    def test_job_numbers_differ_between_starts(self) -> None:
        """The application may still send slices of a state that this peer's predecessor asked for."""
        jobs = {Bench(restored(1, log=TEN, start=start)).fetching().job for start in (1, 2, 3)}
        assert len(jobs) == 3


class TestExplicitRequests:
    def test_a_request_ignores_log_size_and_backoff(self) -> None:
        bench = Bench().taking().fail()
        bench.log_bytes = 0
        bench.manager.want(7, 8)
        assert len(bench.poll().slice_requests) == 2
        assert bench.ports.ended == []
        bench.complete()
        assert bench.ports.ended == [(7, Saved(index=8))]
        bench.poll(10**6)
        assert len(bench.ports.ended) == 1

    def test_a_request_that_the_newest_snapshot_covers_is_answered_at_once(self) -> None:
        bench = Bench().taking()
        bench.complete()
        bench.manager.want(7, 8)
        assert bench.ports.ended == [(7, Saved(index=8))]

    def test_a_request_waits_for_another_snapshot_if_the_running_one_is_too_old(self) -> None:
        bench = Bench().taking()
        bench.manager.want(7, 9)
        bench.commits(9).complete()
        assert bench.ports.ended == []
        bench.poll()
        bench.complete(last=EntryId(1, 9))
        assert bench.ports.ended == [(7, Saved(index=9))]

    def test_a_request_waits_until_its_index_is_applied(self) -> None:
        """A client may have its answer before the peer has the application's."""
        bench = Bench(applied=7)
        bench.manager.want(7, 8)
        assert not bench.poll().slice_requests
        bench.applied = 8
        assert bench.poll().slice_requests

    @pytest.mark.parametrize("end", ["rejected", "file", "application"])
    def test_a_failed_request_gets_the_reason(self, end: str) -> None:
        bench = Bench()
        bench.manager.want(7, 8)
        bench.manager.want(8, 8)
        bench.poll()
        if end == "rejected":
            bench.reject("it cannot")
        elif end == "file":
            bench.filed(FileStep.ENDED, "no space")
        else:
            bench.manager.server_changed(bench.now_ms)
        bench.filed(FileStep.ENDED)
        assert [number for number, _ in bench.ports.ended] == [7, 8]
        why = {"rejected": "it cannot", "file": "no space"}
        expected = NotSaved(why=why.get(end, "the server went away"))
        assert [answer for _, answer in bench.ports.ended] == [expected, expected]

    def test_a_request_fails_without_an_application(self) -> None:
        bench = Bench(applied=None)
        bench.manager.want(7, 8)
        bench.poll()
        assert [(number, type(answer)) for number, answer in bench.ports.ended] == [(7, NotSaved)]

    def test_a_fetched_snapshot_satisfies_a_request(self) -> None:
        bench = Bench().fetching(snapshot(1, 20))
        bench.manager.want(7, 9)
        bench.complete(last=EntryId(1, 20))
        assert bench.ports.ended == [(7, Saved(index=20))]

    def test_a_failed_fetch_does_not_fail_a_request(self) -> None:
        bench = Bench().fetching()
        bench.manager.want(7, 8)
        bench.fail()
        assert bench.ports.ended == []


class TestWhatASnapshotCovers:
    """A snapshot covers a committed prefix of the log. Its first slice names the last entry of that prefix."""

    def test_the_metadata_is_that_of_the_last_applied_entry(self) -> None:
        members = configuration(range(3), [3])
        peer = follower(log=(*log_of(1), entry(1, 2, members, stamp_ms=5), entry(1, 3, stamp_ms=9)), commit=3)
        meta = Bench(peer, applied=2, log_bytes=DUE).taking().complete(last=EntryId(1, 3))
        assert meta == snapshot(1, 3, members=members, placed=EntryId(1, 2), stamp_ms=9)

    @pytest.mark.parametrize(
        ("last", "why"),
        [
            (EntryId(1, 9), "held, not known to be committed"),
            (EntryId(2, 8), "another one is held there"),
            (EntryId(1, 11), "beyond the log"),
            (EntryId(0, 0), "nothing was applied"),
        ],
    )
    def test_a_snapshot_that_is_not_at_a_committed_entry_is_abandoned(self, last: EntryId, why: str) -> None:
        bench = Bench().taking().deliver_slice(last=last)
        assert (bench.stores, bench.abandoned_jobs) == ([], [bench.job]), why
        assert bench.manager.error == f"the state after {last} is of no use here"

    @pytest.mark.parametrize("index", [4, 6])
    def test_a_snapshot_no_newer_than_the_stored_one_is_abandoned(self, index: int) -> None:
        """Also where the log that is left does not say any more which configuration was in force."""
        members = configuration(range(3), [3])
        peer = follower(log=(*log_of(1, 1, 1, 1), entry(1, 5, members), *log_of(1, 1, 1, after=5)), commit=8)
        peer.stored(snapshot(1, 3))
        peer.stored(snapshot(1, 6, members=members, placed=EntryId(1, 5)))
        bench = Bench(peer).taking().deliver_slice(last=EntryId(1, index))
        assert bench.abandoned_jobs == [bench.job]

    def test_a_slice_with_another_last_entry_ends_the_job(self) -> None:
        """Slices of two snapshots must not be joined."""
        bench = Bench().taking().deliver_slice().deliver_slice(last=EntryId(1, 7))
        assert (len(bench.stores), bench.abandoned_jobs) == (1, [bench.job])

    def test_a_fetched_snapshot_must_be_the_one_offered(self) -> None:
        bench = Bench().fetching(snapshot(1, 20))
        assert bench.complete(last=EntryId(1, 20)) == snapshot(1, 20)
        bench = Bench().fetching(snapshot(1, 20)).deliver_slice(last=EntryId(1, 19))
        assert (bench.stores, bench.abandoned_jobs) == ([], [bench.job])

    @pytest.mark.parametrize("data", [b"", bytes(9), bytes(11)])
    def test_data_that_does_not_match_its_slice_header_is_not_written(self, data: bytes) -> None:
        bench = Bench().taking().deliver_slice(data=data)
        assert (bench.stores, bench.abandoned_jobs) == ([], [bench.job])

    def test_only_the_last_slice_may_be_empty(self) -> None:
        assert Bench().taking().deliver_slice(0).abandoned_jobs
        bench = Bench().taking().deliver_slice().deliver_slice(0, ends=True)
        assert (len(bench.stores), bench.abandoned_jobs) == (2, [])


class TestSlices:
    def test_the_next_slice_is_requested_while_one_is_being_written(self) -> None:
        bench = Bench().taking().deliver_slice(10)
        assert [order.slice_.offset for order in bench.stores] == [0]
        assert bench.slice_requests == [(0, True), (10, True)]

    def test_at_most_two_slices_wait_to_be_written(self) -> None:
        bench = Bench().taking()
        for _ in range(SLICES_AHEAD_MAX):
            bench.deliver_slice()
        assert len(bench.slice_requests) == SLICES_AHEAD_MAX
        assert len(bench.poll(ASK_AGAIN_MS).slice_requests) == SLICES_AHEAD_MAX
        bench.written()
        assert bench.slice_requests[-1] == (20, True)
        assert len(bench.slice_requests) == SLICES_AHEAD_MAX + 1, "one written, one more asked for"

    @pytest.mark.parametrize("how", ["twice", "before", "behind", "other job", "next job"])
    def test_an_unrequested_slice_is_ignored(self, how: str) -> None:
        bench = Bench().taking().deliver_slice(10)
        told = (list(bench.orders), list(bench.slice_requests))
        if how in ("twice", "before", "behind"):
            bench.deliver_slice(10, offset={"twice": 0, "before": 5, "behind": 20}[how])
        else:
            bench.deliver_slice(10, job=bench.job + (1 if how == "next job" else -1))
        assert (bench.orders, bench.slice_requests) == told
        bench.deliver_slice(10)
        assert [order.slice_.offset for order in bench.stores] == [0, 10]

    def test_no_slice_is_requested_or_accepted_after_the_last(self) -> None:
        bench = Bench().taking().deliver_slice(10, ends=True).deliver_slice(10, offset=10)
        bench.lose_slice().poll(STALL_TIMEOUT_MS).reject()
        assert (len(bench.stores), len(bench.slice_requests), bench.abandoned_jobs) == (1, 1, [])

    def test_slices_of_an_abandoned_job_are_ignored(self) -> None:
        bench = Bench().taking().reject().deliver_slice()
        assert (bench.stores, len(bench.slice_requests)) == ([], 1)

    def test_slices_are_fetched_from_the_member_that_offered_them(self) -> None:
        bench = Bench().fetching(snapshot(1, 20))
        bench.deliver_slice(10, last=EntryId(1, 20))
        to, _, request = bench.ports.fetched[-1]
        assert (to, request.cluster_id, request.asker) == (1, CLUSTER_ID, directory(0))
        assert (request.term, request.index, request.offset) == (1, 20, 10)


class TestLostSlices:
    """A slice in Ray's object store can be lost. It is then requested again, smaller and inline."""

    def test_after_a_loss_all_slices_are_requested_inline(self) -> None:
        bench = Bench().taking().deliver_slice(10).written().lose_slice()
        assert len(bench.poll(ASK_AGAIN_MS - 1).slice_requests) == 2
        assert bench.poll(1).slice_requests[-1] == (10, False)
        assert bench.ports.asked[-1].bytes_max == INLINE_BYTES_MAX
        assert bench.deliver_slice(10).slice_requests[-1] == (20, False)

    def test_a_lost_slice_from_another_peer_is_also_requested_inline(self) -> None:
        bench = Bench().fetching().lose_slice().poll(ASK_AGAIN_MS)
        assert [(to, request.by_reference) for to, _, request in bench.ports.fetched] == [(1, True), (1, False)]

    def test_a_loss_in_another_job_is_ignored(self) -> None:
        bench = Bench().taking()
        bench.manager.slice_lost(bench.job - 1, bench.now_ms)
        assert len(bench.poll(ASK_AGAIN_MS).slice_requests) == 1

    def test_an_answer_that_never_comes_is_asked_for_again_after_two_deadlines(self) -> None:
        bench = Bench().taking()
        assert len(bench.poll(2 * DEADLINE_MS - 1).slice_requests) == 1
        assert bench.poll(1).slice_requests[1:] == [(0, False)]

    def test_after_a_repeated_request_the_first_answer_wins(self) -> None:
        bench = Bench().taking().poll(2 * DEADLINE_MS)
        bench.deliver_slice(70_000, offset=0).deliver_slice(10, offset=0)
        assert [order.slice_.size for order in bench.stores] == [70_000]
        assert bench.slice_requests[-1] == (70_000, False)

    def test_a_large_slice_that_arrives_ends_the_doubling_of_the_inline_runs(self) -> None:
        bench = Bench().taking()
        for _ in range(3):
            bench.lose_slice().poll(ASK_AGAIN_MS)
            for _ in range(INLINE_RUN):
                bench.deliver_slice().written()
            assert bench.slice_requests[-1][1]
            bench.deliver_slice(CONFIG.snapshot_slice_bytes_max).written()


class TestLostCalls:
    """A call to the leader can be lost. That is no reason for small slices."""

    LAST = EntryId(1, 20)

    def test_an_unusually_slow_request_is_repeated_and_only_the_longest_timeout_makes_it_inline(self) -> None:
        bench = Bench().fetching().poll(20).deliver_slice(CONFIG.snapshot_slice_bytes_max, last=self.LAST).written()
        for timeout_ms in (200, 400, 800, 1600, 2000):
            count = len(bench.slice_requests)
            assert len(bench.poll(timeout_ms - 1).slice_requests) == count
            assert bench.poll(1).slice_requests[count:] == [(CONFIG.snapshot_slice_bytes_max, timeout_ms < 2000)]

    def test_on_a_narrow_link_no_large_slice_is_requested_twice_and_they_become_rarer(self) -> None:
        bench = Bench().fetching()
        for run in (INLINE_RUN, 2 * INLINE_RUN, 4 * INLINE_RUN):
            count = len(bench.slice_requests)
            bench.poll(2 * DEADLINE_MS - 1).poll(1)
            for _ in range(run):
                bench.poll(25).deliver_slice(INLINE_BYTES_MAX, last=self.LAST).written()
            bench.poll(50).deliver_slice(70_000, last=self.LAST).written()  # the rest of the slice that was too large
            assert [by_reference for _, by_reference in bench.slice_requests[count:]] == [False] * run + [True] * 2

    @pytest.mark.parametrize("after_ms", [0, 2 * DEADLINE_MS])
    def test_a_failed_call_is_repeated_by_reference_even_if_it_had_timed_out(self, after_ms: int) -> None:
        bench = Bench().fetching().poll(after_ms)
        bench.manager.call_failed(bench.job, bench.ports.fetched[0][2], bench.now_ms)
        count = len(bench.slice_requests)
        assert bench.poll(ASK_AGAIN_MS).slice_requests[count:] == [(0, True)]

    def test_the_late_failure_of_an_earlier_slice_repeats_nothing(self) -> None:
        bench = Bench().fetching().poll(500).deliver_slice(last=self.LAST)
        bench.manager.call_failed(bench.job, bench.ports.fetched[0][2], bench.now_ms)
        assert len(bench.poll(ASK_AGAIN_MS).slice_requests) == 2


class TestAbandoningAJob:
    def test_a_slow_application_is_waited_for_and_gets_few_requests(self) -> None:
        bench = Bench().taking()
        for _ in range(3_600):
            bench.poll(1_000)
        assert bench.abandoned_jobs == []
        assert len(bench.slice_requests) < 20
        assert bench.manager.awaits_server
        assert len(bench.deliver_slice(ends=True).stores) == 1
        assert not bench.manager.awaits_server

    def test_a_stalled_fetch_is_abandoned_at_the_timeout(self) -> None:
        bench = Bench().fetching()
        for _ in range(STALL_TIMEOUT_MS // 100 - 1):
            bench.poll(100)
        assert bench.abandoned_jobs == []
        assert bench.poll(100).abandoned_jobs == [bench.job]

    @pytest.mark.parametrize("progress", ["slice", "written"])
    def test_progress_restarts_the_stall_timeout(self, progress: str) -> None:
        bench = Bench().fetching(snapshot(1, 30)).deliver_slice(last=EntryId(1, 30))
        for _ in range(2):
            bench.poll(STALL_TIMEOUT_MS - 1)
            if progress == "slice":
                bench.deliver_slice(last=EntryId(1, 30))
            else:
                bench.written()
            assert bench.abandoned_jobs == []
        if progress == "slice":
            bench.written()
        assert bench.poll(STALL_TIMEOUT_MS).abandoned_jobs == [bench.job]

    def test_a_slow_disk_is_waited_for(self) -> None:
        bench = Bench().fetching(snapshot(1, 30))
        for _ in range(SLICES_AHEAD_MAX):
            bench.deliver_slice(last=EntryId(1, 30))
        assert bench.poll(10 * STALL_TIMEOUT_MS).abandoned_jobs == []
        assert bench.written().poll(STALL_TIMEOUT_MS - 1).abandoned_jobs == []

    def test_lost_slices_are_no_progress(self) -> None:
        bench = Bench().fetching()
        for _ in range(STALL_TIMEOUT_MS // ASK_AGAIN_MS):
            bench.lose_slice().poll(ASK_AGAIN_MS)
        assert bench.abandoned_jobs == [bench.job]

    def test_a_fetch_overtaken_by_entries_is_abandoned_without_an_error(self) -> None:
        """Another leader sent the entries during the transfer."""
        peer = follower(log=TEN, commit=8)
        bench = Bench(peer).fetching(snapshot(1, 9)).deliver_slice(last=EntryId(1, 9))
        peer.ask(append(1, EntryId(1, 10), commit=10))
        assert bench.poll().abandoned_jobs == [bench.job]
        assert (bench.manager.error, bench.ends) == (None, [])
        bench.filed(FileStep.ENDED)
        assert bench.offered(snapshot(1, 30)) is None
        assert bench.ports.fetched[-1][2].index == 30, "the next one may begin at once"

    def test_a_job_is_abandoned_once_when_the_application_goes_away(self) -> None:
        """A new application attaches before the file is removed, and the old application's rejection arrives late."""
        bench = Bench().taking().deliver_slice()
        for _ in range(2):
            bench.manager.server_changed(bench.now_ms)
        bench.reject().poll(STALL_TIMEOUT_MS)
        assert bench.abandoned_jobs == [bench.job]
        assert [kind for kind, _ in bench.ends] == ["snapshot_failed"]
        bench.filed(FileStep.ENDED)
        assert len(bench.poll(RETRY_MS[0]).abandoned_jobs) == 1
        assert bench.slice_requests[-1] == (0, True)

    def test_a_new_application_does_not_affect_a_fetch_or_a_complete_snapshot(self) -> None:
        fetching, whole = Bench().fetching(), Bench().taking().deliver_slice(ends=True)
        for bench in (fetching, whole):
            bench.manager.server_changed(bench.now_ms)
            assert bench.abandoned_jobs == []

    def test_progress_is_reported_as_text(self) -> None:
        bench = Bench()
        assert bench.manager.progress() is None
        bench.taking()
        assert bench.manager.progress() == "taking one, 0.0 MiB"
        bench.deliver_slice(2**20)
        assert bench.manager.progress() == "taking one at 8, 1.0 MiB"
        assert bench.reject().manager.progress() is None
        assert Bench().fetching().manager.progress() == "fetching one from member 1 at 20, 0.0 MiB"
