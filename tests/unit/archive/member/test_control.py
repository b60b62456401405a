"""A peer's archiving logic: when it starts an upload step, what it reports, and when it rejects calls.

There is no thread or bucket. The test advances a manual clock and plays the uploader: `bench.upload()` completes a
step, and `bench.fail()` fails it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.archive.member.control import (
    BACKLOG_BYTES,
    FINISH_MS,
    SLOW_MS,
    ArchiveControl,
    SupersededNotice,
    UploadOrder,
)
from raft_actors.archive.uploading.status import UploadStatus
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.config import ArchiveSettings
from raft_actors.core.entries import Command, Entry
from raft_actors.core.types import EntryId, LogIndex, MemberId, Role, Term
from raft_actors.protocol.application_messages import ArchiveState, AwaitingFirstSnapshot, ShuttingDown, Superseded
from tests.support.core.builders import restored
from tests.unit.peer.snapshot_bench import TEN

EVERY_MS = 5_000


class Bench:
    """A new leader whose log is committed and uploaded up to `first`. Records what the archiving logic sends."""

    def __init__(self, *, is_pending: bool = False) -> None:
        """With `is_pending`, the archive awaits its first snapshot, and the peer is not yet the leader."""
        self.state = restored(log=TEN).state
        self.now_ms = 0
        self.reports: list[ArchiveState] = []
        self.warnings: list[object] = []
        self.notices: list[tuple[MemberId, Callable[[bool], None]]] = []
        self.questions: list[Callable[[bool], None]] = []
        self.archive = ArchiveControl(self.state, "s3://b/g", self, 0, is_pending=is_pending)
        self.first = self.commit()
        if not is_pending:
            self.archive.role_changed(Role.LEADER, Term(9), 0)
            self.upload()

    def wake_uploader(self) -> None: ...

    def note(self, kind: str, details: dict[str, object]) -> None:
        self.warnings.append(details.get("warning"))

    def report_archive(self, archive: ArchiveState) -> None:
        self.reports.append(archive)

    def announce_superseded(self, to: MemberId, notice: SupersededNotice, ended: Callable[[bool], None]) -> None:
        self.notices.append((to, ended))

    def ask_is_restorable(self, to: MemberId, ended: Callable[[bool], None]) -> None:
        self.questions.append(ended)

    def commit(self, size_bytes: int = 1) -> LogIndex:
        log = self.state.log
        at = EntryId(log.last.term, LogIndex(log.last.index + 1))
        log.append([Entry(id=at, payload=Command(data=bytes(size_bytes)), stamp_ms=log.last_stamp_ms)])
        self.state.commit_index = at.index
        return at.index

    def begin(self) -> UploadOrder:
        order = self.archive.begin_step(self.now_ms)
        assert order is not None
        return order

    def upload(self, order: UploadOrder | None = None, due_ms: int | None = None, **progress: Any) -> None:
        order = order or self.begin()
        done = UploadStatus(flushed_index=order.wanted_index or self.state.commit_index, owner=3, ended=order.ends)
        due_ms = self.now_ms + EVERY_MS if due_ms is None else due_ms
        self.archive.stepped(replace(done, **progress), due_ms, self.now_ms)

    def fail(self) -> None:
        self.upload(flushed_index=self.archive.flushed_index, error=OSError("403"))

    def pass_time(self, ms: int) -> None:
        self.now_ms += ms
        self.archive.poll(self.now_ms)


@pytest.fixture
def bench() -> Bench:
    return Bench()


class TestWhenAStepIsDue:
    def test_small_writes_wait_for_the_interval_and_a_large_backlog_does_not(self, bench: Bench) -> None:
        bench.commit()
        bench.pass_time(100)
        assert bench.archive.due_ms() == EVERY_MS
        bench.commit(BACKLOG_BYTES)
        bench.pass_time(100)
        assert bench.archive.due_ms() == 200

    def test_a_flush_with_nothing_new_calls_no_bucket(self, bench: Bench) -> None:
        bench.archive.want(bench.first, 0)
        assert bench.archive.begin_step(0) is None

    def test_the_flushes_that_come_during_a_step_share_the_next_which_follows_at_once(self, bench: Bench) -> None:
        bench.archive.want(bench.commit(), 0)
        order = bench.begin()
        for _ in range(3):
            bench.archive.want(bench.commit(), 0)
        bench.upload(order)
        bench.upload()
        assert [report.flushed_index - bench.first for report in bench.reports] == [0, 1, 4]
        assert bench.archive.begin_step(0) is None

    def test_a_backlog_does_not_shorten_the_pause_after_a_failure(self, bench: Bench) -> None:
        bench.commit(BACKLOG_BYTES)
        bench.pass_time(0)
        bench.fail()
        bench.pass_time(100)
        assert bench.archive.due_ms() == EVERY_MS


def test_a_first_snapshot_does_not_wait_for_the_upload_interval() -> None:
    """The first step of a new store finds an empty log. Its start then waited up to 8 s for the second step."""
    bench = Bench(is_pending=True)
    bench.archive.role_changed(Role.LEADER, Term(9), 0)
    bench.upload(flushed_index=0)
    bench.commit()
    bench.pass_time(100)
    assert bench.archive.due_ms() == 100


def test_a_hanging_step_is_reported_as_an_error_until_it_ends(bench: Bench) -> None:
    bench.pass_time(EVERY_MS)
    order = bench.begin()
    bench.pass_time(SLOW_MS)
    assert "s3://b/g has not answered" in bench.reports[-1].error
    bench.upload(order)
    assert bench.reports[-1].error is None


def test_a_damaged_archive_resets_the_flushed_index(bench: Bench) -> None:
    bench.pass_time(EVERY_MS)
    bench.upload(flushed_index=0, error=OSError("it has lost its record"))
    assert bench.reports[-1].flushed_index == 0


class TestAwaitingTheFirstSnapshot:
    def test_a_leader_serves_once_a_flush_could_return(self) -> None:
        bench = Bench(is_pending=True)
        bench.archive.role_changed(Role.LEADER, Term(9), 0)
        bench.upload(flushed_index=0, error=OSError("403"), due_ms=0)
        why = "the store serves no caller until its first snapshot is uploaded to s3://b/g: wait and retry (403)"
        assert bench.archive.rejection(0) == bench.reports[-1].rejection == AwaitingFirstSnapshot(why=why)
        bench.upload()
        assert bench.archive.rejection(0) is bench.reports[-1].rejection is None

    def test_a_member_asks_each_other_one_until_one_confirms(self) -> None:
        bench = Bench(is_pending=True)
        for _ in range(2):
            bench.pass_time(100)
        assert len(bench.questions) == 2
        bench.questions[0](False)
        bench.pass_time(100)
        assert (len(bench.questions), bench.archive.is_pending) == (3, True)
        bench.questions[1](True)
        bench.pass_time(100)
        assert (len(bench.questions), bench.reports[-1].rejection) == (3, None)

    def test_only_a_member_that_serves_the_same_cluster_confirms(self, bench: Bench) -> None:
        ours = bench.state.cluster_id
        assert bench.archive.confirms(ours)
        assert not bench.archive.confirms(b"another")
        assert not Bench(is_pending=True).archive.confirms(ours)
        bench.archive.supersede("owner 8")
        assert not bench.archive.confirms(ours)


class TestSteppingDown:
    def test_a_former_leader_uploads_what_it_had_committed(self, bench: Bench) -> None:
        index = bench.commit()
        bench.archive.role_changed(Role.FOLLOWER, Term(10), 0)
        assert bench.begin().wanted_index == index

    def test_a_former_leader_uploads_no_later_entries(self, bench: Bench) -> None:
        bench.commit()
        bench.archive.role_changed(Role.FOLLOWER, Term(10), 0)
        bench.upload()
        bench.archive.want(bench.commit(), 0)
        assert bench.archive.due_ms() is None

    def test_a_former_leader_gives_up_on_a_failing_bucket_and_releases_the_log(self, bench: Bench) -> None:
        index = bench.commit()
        bench.archive.role_changed(Role.FOLLOWER, Term(10), 0)
        bench.fail()
        assert bench.archive.needed_after(index) == bench.first
        bench.pass_time(FINISH_MS)
        assert (bench.archive.due_ms(), bench.archive.needed_after(index)) == (None, index)


def test_the_lag_counts_from_when_the_archive_was_last_current(bench: Bench) -> None:
    bench.pass_time(60_000)
    assert bench.archive.row(bench.now_ms)["archive_lag_s"] == 0
    bench.commit()
    bench.fail()
    bench.pass_time(7_000)
    row = bench.archive.row(bench.now_ms)
    assert (row["archive_lag_s"], row["archive_error"], row["archive_owner"]) == (7, "403", 3)
    order, index = bench.begin(), bench.state.commit_index
    bench.commit()
    bench.pass_time(1_000)
    bench.upload(order, flushed_index=index, current_at_s=bench.now_ms / 1000 - 1)
    row = bench.archive.row(bench.now_ms)
    assert (row["archive_lag_s"], row["archive_error"]) == (1, None)


def test_a_retention_warning_is_logged_once_and_stays_in_the_status(bench: Bench) -> None:
    for warning in ("too large", "too large", None):
        bench.pass_time(EVERY_MS)
        bench.upload(retention_warning=warning)
    assert (bench.warnings, bench.archive.row(bench.now_ms)["archive_thinned"]) == (["too large"], "too large")


class TestShutdown:
    def test_no_heartbeat_follows_the_end_until_the_shutdown_lapses(self, bench: Bench) -> None:
        bench.archive.reject_writes(60_000)
        bench.archive.end(0)
        bench.upload()
        assert bench.archive.has_ended
        bench.archive.role_changed(Role.LEADER, Term(11), 0)
        assert (bench.archive.rejection(59_999), bench.archive.due_ms()) == (ShuttingDown(), 60_000)
        assert bench.archive.rejection(60_000) is None

    def test_the_end_waits_for_the_whole_log(self, bench: Bench) -> None:
        bench.commit()
        bench.state.commit_index = bench.first
        bench.archive.reject_writes(60_000)
        bench.archive.end(0)
        bench.upload(flushed_index=bench.first)
        assert not bench.archive.has_ended
        bench.state.commit_index += 1
        bench.pass_time(100)
        bench.upload()
        assert bench.archive.has_ended

    def test_an_end_that_has_failed_is_not_marked_once_writes_continue(self, bench: Bench) -> None:
        bench.archive.reject_writes(60_000)
        bench.archive.end(0)
        bench.upload(error=OSError("403"), ended=False)
        bench.pass_time(60_000)
        assert not bench.begin().ends

    def test_a_final_snapshot_continues_after_the_end_is_marked(self, bench: Bench) -> None:
        bench.archive.reject_writes(60_000)
        bench.archive.end(0)
        bench.upload(snapshot_pending=True, due_ms=0)
        assert bench.archive.has_ended
        assert bench.begin().ends


class TestSuperseded:
    def test_a_superseded_leader_rejects_calls_and_uploads_nothing(self, bench: Bench) -> None:
        bench.archive.supersede("owner 8")
        bench.archive.role_changed(Role.LEADER, Term(11), 0)
        assert bench.archive.rejection(0) == bench.reports[-1].rejection == Superseded(why="owner 8")
        assert bench.archive.due_ms() is None

    def test_the_notice_is_repeated_until_each_member_has_stored_it(self, bench: Bench) -> None:
        bench.archive.supersede("owner 8")
        bench.pass_time(1_000)
        (_, stored), (silent, failed) = bench.notices
        stored(True)
        failed(False)
        bench.pass_time(1_000)
        assert [to for to, _ in bench.notices[2:]] == [silent]


def test_a_change_of_the_settings_reaches_the_uploader_as_soon_as_it_is_committed() -> None:
    bench, change = Bench(), ArchiveSettings(retain_s=9, revision=1)
    log, configurations = bench.state.log, bench.state.configurations
    annotated = replace(configurations.in_force, annotations=Annotations(archive=change).as_change().annotations)
    entry = Entry(id=EntryId(log.last.term, LogIndex(bench.first + 1)), payload=annotated, stamp_ms=log.last_stamp_ms)
    log.append([entry])
    configurations.appended([entry])
    bench.archive.poll(0)
    assert bench.archive.begin_step(0) is None
    bench.state.commit_index = entry.index
    bench.archive.poll(0)
    order = bench.begin()
    assert order.change == change
    bench.upload(order, settings=change)
    assert bench.archive.row(0)["retain_s"] == 9
