"""The archive's uploader: what it uploads and when, what a flush guarantees, and how it handles errors.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns a leader with a
real uploader. `leader.flush(n)` writes n entries and returns whether they were archived, and `path.read()` returns the
entries that a restore would get.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.uploading.inputs import EndCheck
from raft_actors.core.types import Term
from raft_actors.errors import ArchiveDamaged, BucketError
from tests.support import error_cases
from tests.support.archive import rig
from tests.support.archive.memory_bucket import failing
from tests.support.archive.rig import FakeSnapshot, History, Leader, Path


def test_a_flush_is_one_put_and_one_short_listing() -> None:
    path = Path()
    leader = path.running()
    path.bucket.calls.clear()
    assert leader.flush(1)
    assert [kind for kind, _ in path.bucket.calls] == ["create", "list"]
    assert path.read() == leader.history.entries


def test_the_log_is_uploaded_periodically_without_a_flush() -> None:
    path = Path()
    leader = path.running(0)
    for _ in range(50):
        leader.history.write()
        leader.run(1)
    leader.run(5)
    assert path.read() == leader.history.entries
    assert 10 <= len(path.names("log-")) <= 11


def test_an_idle_owner_heartbeats_and_checks_within_ten_seconds_and_uploads_nothing() -> None:
    path = Path()
    leader = path.running()
    path.bucket.calls.clear()
    leader.run(80)
    assert (
        sorted(path.bucket.calls)
        == [("list", "lives")] + [("list", "owners")] * 10 + [("put", path.names(".sign")[0])] * 10
    )


def test_an_idle_owner_makes_at_most_a_fifth_more_requests_than_its_heartbeats_and_surveys_need() -> None:
    path = Path()
    leader = path.running()
    path.bucket.calls.clear()
    leader.run(3600)
    reads_of_two = [kind for kind, _ in path.bucket.calls].count("get_many")
    assert 24 * (len(path.bucket.calls) + reads_of_two) <= 1.2 * 22_800


def test_a_backlog_is_uploaded_in_bounded_segments_without_a_pause() -> None:
    path = Path(segment_bytes_max=650)
    leader = path.running(0)
    leader.history.write(100)
    leader.run(5)
    assert len(path.names("log-")) == 10
    assert path.read() == leader.history.entries


def test_a_snapshot_is_due_when_the_log_has_outgrown_both_the_state_and_the_limit() -> None:
    path = Path(snapshot_log_bytes=5000)
    leader = path.running(0)

    def snapshots_after(size_bytes: int) -> int:
        leader.history.write(1, bytes(size_bytes))
        leader.run(6)
        return len(path.names("manifest"))

    assert snapshots_after(4000) == 1
    assert snapshots_after(4000) == 2
    assert snapshots_after(6000) == 2, "the log is above the limit, and below the state"
    assert snapshots_after(20_000) == 3


@pytest.mark.parametrize(("state_bytes", "segments"), [(1_000, 10), (1_000_000, 40), (4_000_000, 100)])
def test_a_larger_snapshot_waits_for_more_segments_within_bounds(
    state_bytes: int, segments: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rig, "CHUNK_BYTES", state_bytes)
    path = Path(snapshot_segments=10, snapshot_segments_max=100)  # a hundredth of the defaults
    leader = path.start()
    leader.history.write(1, bytes(state_bytes))
    assert leader.flush()
    while len(path.names("manifest")) == 1 and len(path.names("log-")) <= segments:
        assert leader.flush(1)
        leader.run(1)
    assert len(path.names("log-")) == segments
    assert path.read() == leader.history.entries


def test_the_segments_of_short_generations_add_up_to_a_snapshot() -> None:
    path = Path(snapshot_segments=10)
    for _ in range(4):
        leader = path.running(2, take_over=True)
    assert len(path.names("manifest")) == 2
    assert path.read() == leader.history.entries


def test_a_flush_does_not_wait_for_a_snapshot_that_is_on_its_way() -> None:
    path = Path(snapshot_log_bytes=1000)
    leader = path.running(0)
    assert leader.flush(1000)
    while not path.names("part-000005"):
        path.now_s += leader.step()
    assert leader.flush(1)
    assert not path.names("part-000008")


def test_no_segment_after_a_gap_is_uploaded_before_the_snapshot_is_complete() -> None:
    path = Path()
    leader = path.running()
    before = list(leader.history.entries)
    leader.history.write(20)
    leader.history.compact()
    path.bucket.before = failing("create", "manifest")
    assert not leader.flush(5)
    assert path.read() == before
    path.bucket.before = None
    assert leader.flush(1)
    assert path.read() == leader.history.entries
    assert leader.history.open_count == 0


def test_a_flush_returns_though_the_log_is_compacted_behind_every_snapshot() -> None:
    path = Path()
    leader = path.running()

    def outrun(kind: str, name: str) -> None:
        if "part" in name:
            leader.history.write()
            leader.history.compact()

    path.bucket.before = outrun
    index = leader.history.write()
    leader.history.compact()
    for _ in range(30):
        path.now_s += leader.step(index)
    assert leader.uploader.status.flushed_index >= index


def test_a_new_leader_continues_from_the_listing_while_the_old_one_still_uploads() -> None:
    path = Path()
    old = path.running()
    old.history.write(4)
    new = old.successor()
    new.step()
    assert old.flush()
    assert new.flush(2)
    assert len(path.names("manifest")) == 1
    assert path.read() == new.history.entries


def test_a_leader_uploads_nothing_before_it_has_committed_in_its_term() -> None:
    path = Path()
    first = path.start()
    leader = Leader(path, first.cluster_id, first.history, first.options, commits=False)
    leader.run(1)
    assert not path.names("lives")


def test_a_group_without_any_entry_rests_and_ends_in_order() -> None:
    path = Path()
    empty = History()
    empty.term = Term(-1)  # its leader's last entry is then of term 0
    first = path.start()
    leader = Leader(path, first.cluster_id, empty, first.options, commits=False)
    leader.run(1, ending=EndCheck.LISTED)
    status = leader.uploader.status
    assert (status.ended, status.snapshot_pending, status.error) == (True, False, None)


def test_a_flush_fails_if_a_successor_claims_and_lists_just_before_the_upload() -> None:
    path = Path()
    leader = path.running()

    def take_over(kind: str, name: str) -> None:
        if "log-" in name:
            path.bucket.before = None
            path.start(take_over=True, about={"session": "second"})

    path.bucket.before = take_over
    assert not leader.flush(1)
    assert str(leader.uploader.status.successor) == "owner 2 (session second)"
    assert path.read() == leader.history.entries[:-1], "a superseded owner's late upload is never read"
    path.bucket.calls.clear()
    leader.run(600)
    assert not path.bucket.calls


def test_a_new_leader_trusts_its_listing_only_after_an_ownership_check() -> None:
    path = Path()
    old = path.running()
    new = old.successor()
    new.history.entries.pop()
    new.history.write()

    def take_over(kind: str, name: str) -> None:
        if (kind, name) == ("list", "lives"):
            path.bucket.before = None
            path.start(take_over=True)

    path.bucket.before = take_over
    for _ in range(5):
        new.step(len(old.history.entries))
        assert new.uploader.status.flushed_index == 0
    assert new.uploader.status.successor is not None


def test_an_owner_that_may_not_write_still_finds_its_successor() -> None:
    path = Path()
    leader = path.running()
    path.start(take_over=True)
    path.bucket.before = failing("put")
    leader.run(10)
    assert leader.uploader.status.successor is not None


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_bucket_error_is_reported_retried_with_backoff_and_cleared(when: str) -> None:
    path = Path()
    leader = path.running()
    began_s = path.now_s
    setattr(path.bucket, when, failing())
    path.bucket.calls.clear()
    leader.history.write(3)
    leader.run(200)
    status = leader.uploader.status
    assert isinstance(status.error, BucketError)
    assert status.current_at_s <= began_s
    assert len(path.bucket.calls) < 4 * 33, "log, heartbeat, check and inspect each back off to 8 s"
    setattr(path.bucket, when, None)
    leader.run(20)
    status = leader.uploader.status
    assert (status.error, status.flushed_index) == (None, len(leader.history.entries))
    assert status.current_at_s >= path.now_s - 5


def test_a_forbidden_delete_is_named_and_delays_no_flush() -> None:
    path = Path(retain_s=0)
    leader = path.running()
    path.bucket.before = failing("delete")
    leader.snapshot()
    leader.snapshot()
    leader.run(60)
    began_s = path.now_s
    assert leader.flush(1)
    assert path.now_s == began_s
    assert "delete" in str(leader.uploader.status.error)


def test_a_stalled_snapshot_upload_closes_its_file() -> None:
    path = Path()
    leader = path.start()
    path.bucket.before = failing("create", "part")
    leader.run(200)
    assert leader.history.open_count == 1
    while leader.history.open_count and path.now_s < 400:
        path.now_s += leader.step()
    assert leader.history.open_count == 0


@pytest.mark.parametrize("lost", ["", "lives/", "owners/", "log-0000000000000004", "part"])
def test_a_running_store_replaces_what_the_bucket_has_lost(lost: str) -> None:
    path = Path()
    leader = path.running()
    complete(path.bucket.delete(path.names(lost)))
    leader.run(60)
    assert leader.uploader.status.error is None
    assert path.read() == leader.history.entries


def test_a_flush_into_an_emptied_path_returns_only_with_a_whole_archive() -> None:
    path = Path()
    leader = path.running()
    path.bucket.objects.clear()
    assert leader.flush(1)
    assert path.read() == leader.history.entries


def test_another_stores_snapshots_stay_though_its_owners_are_lost() -> None:
    path = Path()
    path.running()
    complete(path.bucket.delete(path.names("owners/")))
    before = path.names()
    assert not Leader(path, b"c" * 16, History()).flush()
    assert path.names() == before


def test_two_leaders_share_the_claim_of_an_emptied_path() -> None:
    path = Path()
    old = path.running()
    path.bucket.objects.clear()
    path.bucket.before = failing("create", ".life")
    assert not old.flush(1)
    path.bucket.before = None
    new = old.successor()
    assert new.flush(1)
    assert path.read() == new.history.entries


def test_an_emptied_path_that_another_store_has_taken_is_left_to_it() -> None:
    path = Path()
    first = path.running()
    path.bucket.objects.clear()
    second = path.running(1)
    assert not first.flush(1)
    assert error_cases.ARCHIVE_FOREIGN.matches(first.uploader.status.error)
    assert second.flush(1)
    assert path.read() == second.history.entries


@pytest.mark.parametrize(("terms_ahead", "written"), [(0, 0), (0, 20), (1, 20)])
def test_directories_rolled_back_to_an_older_copy_cannot_flush(terms_ahead: int, written: int) -> None:
    path = Path()
    first = path.running()
    backup = History(first.history.entries)
    second = first.successor()
    assert second.flush(5)
    backup.term = Term(backup.term + terms_ahead)
    fork = Leader(path, first.cluster_id, backup, first.options)
    fork.history.write(written, b"y")
    assert not fork.flush()
    assert isinstance(fork.uploader.status.error, ArchiveDamaged)
    assert path.read() == second.history.entries


def test_the_end_is_marked_only_once_all_is_flushed() -> None:
    path = Path()
    leader = path.running()
    index = leader.history.write(2)
    path.bucket.before = failing("create")
    for _ in range(10):
        path.now_s += leader.step(index, ending=EndCheck.LISTED)
    assert not leader.uploader.status.ended
    path.bucket.before = None
    leader.run(30, ending=EndCheck.LISTED)
    heartbeat = path.survey().heartbeat
    assert heartbeat is not None
    assert (heartbeat.ended, heartbeat.index) == (True, index)


def test_an_orderly_end_replaces_a_long_log_by_a_snapshot() -> None:
    path = Path(snapshot_log_bytes=1000)
    leader = path.start()
    leader.history.write(1, bytes(20_000))
    assert leader.flush()
    assert leader.flush(100)
    leader.run(10)
    assert len(path.names("manifest")) == 1
    leader.run(1, ending=EndCheck.LISTED)
    assert (len(path.names("manifest")), leader.uploader.status.snapshot_pending) == (2, False)


def test_a_new_leader_replaces_a_last_segment_that_is_damaged() -> None:
    path = Path()
    leader = path.running().successor()
    path.bucket.objects[path.names("log-")[-1]] = b"damaged"
    assert leader.flush()
    assert path.read() == leader.history.entries


def test_a_snapshot_that_cannot_be_read_gets_no_manifest_and_no_second_try(monkeypatch: pytest.MonkeyPatch) -> None:
    def damaged(_: FakeSnapshot) -> Iterator[bytes]:
        yield b"first"
        raise OSError("bad sector")

    path = Path()
    leader = path.start()
    with monkeypatch.context() as patch:
        patch.setattr(FakeSnapshot, "chunks", damaged)
        leader.run(100)
    assert (len(path.names("lives/")), leader.history.open_count) == (1, 0)
    assert "cannot read its snapshot" in str(leader.uploader.status.error)
    assert leader.flush(1)
