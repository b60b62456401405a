"""The archive's retention: which restore points the leader's clean-up keeps, and when it may delete.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns the leader of a
store that uploads there, and `path.read(time)` returns the entries that a restore to that time would get.
"""

from __future__ import annotations

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.limits import LIMITS
from raft_actors.archive.reading import verify
from raft_actors.archive.times import format_time
from raft_actors.errors import ArchiveRejected
from tests.support import error_cases
from tests.support.archive.memory_bucket import failing
from tests.support.archive.rig import Leader, Path

pytestmark = pytest.mark.cpu_only

HOUR_S = 3600
QUIET = {"upload_every_s": 600, "heartbeat_every_s": 600, "inspect_every_s": 600, "survey_every_s": 600}
"""Limits with which a day takes few steps."""


def now(path: Path) -> str:
    return format_time(path.now_us())


def work(leader: Leader, rounds: int, pause_s: float) -> dict[str, int]:
    """Flushes once in each round. Returns a time in each pause, with the length of the history at that time."""
    moments = {}
    for _ in range(rounds):
        assert leader.flush(1)
        leader.run(pause_s / 2)
        moments[now(leader.path)] = len(leader.history.entries)
        leader.run(pause_s / 2)
    return moments


@pytest.mark.long
def test_a_state_stays_for_a_day_after_it_was_replaced_and_then_goes() -> None:
    path = Path(snapshot_segments=3, **QUIET)
    leader = path.running(0)
    moments = list(work(leader, 40, HOUR_S).items())
    for time, length in moments[-24:]:
        assert path.read(time) == leader.history.entries[:length]
    for time, _ in moments[:12]:
        with pytest.raises(ArchiveRejected, match="choose a time from"):
            path.read(time)
    assert len(path.names("log-")) <= 24 + 3


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True], ids=["one generation", "restarts"])
@pytest.mark.parametrize("pause_s", [500, 100], ids=["an upload every 5 s", "a flush every second"])
def test_rare_snapshots_keep_every_time_that_a_snapshot_every_1000_segments_kept(pause_s: int, restarts: bool) -> None:
    """The default limits at a hundredth of their counts, so one upload here stands for 100.

    With a snapshot every 1,000 segments, release 2.0 kept a day, but at most 20,000 uploads and the 2,000 since the
    second newest snapshot.
    """
    counts = ("snapshot_segments", "snapshot_segments_max", "retained_segments_max")
    limits = {name: getattr(LIMITS, name) // 100 for name in counts}
    limits["snapshot_segments_max"] += 1  # a real store uploads another segment while it takes the snapshot
    path = Path(snapshot_bytes_per_segment=1, **limits, **QUIET)
    leader = path.start()
    assert leader.flush(2)
    kept_count = min(24 * HOUR_S // pause_s, 220)
    moments: dict[str, int] = {}
    for _ in range(11):
        moments |= work(leader, 30, pause_s)
        if restarts:
            leader = leader.resume()
            moments |= work(leader, 1, pause_s)
        found = path.survey()
        for time, length in list(moments.items())[-kept_count:]:
            assert found.choose(time).last.index == length
        # The last state of each generation stays too, with its log.
        assert restarts or len(path.names("log-")) <= 220 + 101 + 6, "only the log back to a snapshot exceeds the limit"
    assert len(path.names("manifest")) <= 4
    with error_cases.NO_SUCH_POINT.raises():
        path.read(next(iter(moments)))


@pytest.mark.long
def test_the_state_before_an_accident_stays_however_long_the_store_was_idle() -> None:
    path = Path(snapshot_segments=2, **QUIET)
    leader = path.running()
    leader.run(5 * 24 * HOUR_S)
    before, entries = now(path), list(leader.history.entries)
    leader.run(1)
    work(leader, 23, HOUR_S)
    assert path.read(before) == entries


def test_restoring_an_earlier_point_keeps_the_state_that_it_replaces() -> None:
    path = Path(snapshot_age_s_max=1e12, **QUIET)
    first = path.running()
    path.now_s += 5 * 24 * HOUR_S
    present, oldest = now(path), path.survey().points[-1]
    path.now_s += 1
    leader = path.running(point=oldest.name)
    for _ in range(3):
        leader.snapshot()
    assert path.read(present) == first.history.entries


def test_repeated_restores_of_an_earlier_point_keep_the_replaced_state() -> None:
    path = Path()
    first = path.running()
    assert first.end()
    present, oldest = path.survey().points[0], path.survey().points[-1]
    for _ in range(5):
        leader = path.running(point=oldest.name)
        leader.snapshot()
        assert leader.end()
    assert path.read(present.name) == first.history.entries


@pytest.mark.long
def test_a_start_that_names_no_retention_keeps_the_last_one() -> None:
    path = Path(**QUIET)
    leader = path.running().resume(retain_s=7 * 24 * HOUR_S)
    (time, length), *_ = work(leader, 2, 10).items()
    leader = leader.resume()
    for _ in range(4):
        leader.snapshot()
    leader.run(3 * 24 * HOUR_S)
    assert len(path.read(time)) == length
    leader.resume(retain_s=HOUR_S).run(10)
    with error_cases.NO_SUCH_POINT.raises():
        path.read(time)


def test_the_buckets_own_timestamps_decide_nothing() -> None:
    path = Path(snapshot_segments=2, **QUIET)
    leader = path.running(0)
    moments = work(leader, 12, 60)
    path.bucket.modified_s = dict.fromkeys(path.bucket.objects, 0.0)
    leader.successor().run(10)
    assert {time: len(path.read(time)) for time in moments} == moments


@pytest.mark.long
@pytest.mark.parametrize("limit", [{"retain_bytes_max": 5000}, {"retained_segments_max": 4}], ids=["bytes", "segments"])
def test_beyond_a_limit_hourly_snapshots_and_the_ends_of_generations_stay(limit: dict[str, int]) -> None:
    path = Path(snapshot_segments=2, **QUIET, **limit)
    first = path.running(0)
    work(first, 3, 60)
    end = path.survey().choose(None)
    leader = path.running(0, take_over=True)
    moments, rejected = work(leader, 6 * 6, HOUR_S / 6), 0
    for time, length in moments.items():
        try:
            assert len(path.read(time)) == length, "a removed time never gives an older state"
        except ArchiveRejected as rejection:
            if not error_cases.NO_SUCH_POINT.matches(rejection):
                raise
            rejected += 1
    assert 18 <= rejected < len(moments) - 4
    assert path.read(end.name) == first.history.entries
    found = path.survey()
    first_span_us = min(span.from_us for span in found.timeline.spans() if span.generation == found.generation)
    hourly = [
        point
        for point in found.points
        if point.generation == found.generation and found.written_us(point) < first_span_us
    ]
    assert 4 <= len(hourly) <= 7
    with pytest.raises(ArchiveRejected, match=f"or the point {hourly[0].name}, written at"):
        path.read(format_time(found.written_us(hourly[0])))


@pytest.mark.parametrize("limit", [{"retain_bytes_max": 5000}, {"retained_segments_max": 4}], ids=["bytes", "segments"])
def test_the_warning_begins_with_the_first_time_that_a_limit_makes_unrestorable(limit: dict[str, int]) -> None:
    path = Path(snapshot_segments=2, **QUIET, **limit)
    leader = path.running(0)
    (oldest,) = work(leader, 1, 60)
    for _ in range(40):
        if leader.uploader.status.retention_warning is not None:
            break
        path.read(oldest)
        work(leader, 1, 60)
    assert "reduced to at most one restore point per hour" in str(leader.uploader.status.retention_warning)
    work(leader, 4, 60)
    with error_cases.NO_SUCH_POINT.raises():
        path.read(oldest)


def test_states_that_go_by_age_cause_no_warning_also_after_retain_s_is_raised() -> None:
    path = Path(snapshot_segments=2, retain_s=100, **QUIET)
    leader = path.running(0)
    oldest, *_ = work(leader, 20, 60)
    with error_cases.NO_SUCH_POINT.raises():
        path.read(oldest)
    later = leader.resume(retain_s=HOUR_S)
    work(later, 4, 60)
    assert (leader.uploader.status.retention_warning, later.uploader.status.retention_warning) == (None, None)


def test_the_newest_snapshots_and_their_log_stay_whatever_the_clock_says() -> None:
    path = Path(snapshot_segments=3, snapshot_age_s_max=1e12)
    leader = path.running(0)
    work(leader, 20, 2)
    path.clock_ahead_s = 1e8
    leader.run(301)
    assert len(path.names("manifest")) == 3
    del path.bucket.objects[path.names("manifest")[-1]]
    assert path.read() == leader.history.entries


def test_a_generation_keeps_what_it_has_inherited_until_it_has_snapshots() -> None:
    path = Path(retain_s=0)
    path.running()
    earlier = path.names("lives/00000001")
    second = path.running(take_over=True)
    second.run(1000)
    assert path.names("lives/00000001") == earlier
    for _ in range(3):
        second.snapshot()
    assert not path.names("lives/00000001")
    assert path.names("owners/00000001")[0] == "owners/00000001"
    assert path.read() == second.history.entries


@pytest.mark.long
def test_a_series_of_very_short_generations_still_cleans_up() -> None:
    path = Path(retain_s=0, snapshot_segments=2)
    leader = path.running()
    for _ in range(20):
        leader = leader.resume()
        assert leader.flush(1)
        leader.run(0.01)
    assert len(path.names("manifest")) <= 4


def test_an_owner_that_has_a_successor_deletes_nothing() -> None:
    path = Path(retain_s=0)
    leader = path.running()
    path.bucket.before = failing("delete")
    for _ in range(4):
        leader.snapshot()
    path.bucket.before = None
    path.plan(take_over=True)
    before = path.names()
    leader.run(100)
    assert path.names() == before


def test_a_clean_up_that_stops_anywhere_leaves_whole_points() -> None:
    path = Path(retain_s=0, deletes_max=1)
    leader = path.running()

    def check(kind: str, name: str) -> None:
        if kind == "delete":
            assert complete(verify(path.bucket, path.survey())) == []

    path.bucket.after = check
    for _ in range(5):
        leader.snapshot()
    assert len(path.names("manifest")) == 3


def test_a_step_of_a_clean_up_is_one_round_trip_and_a_flush_waits_for_one_step() -> None:
    path = Path(retain_s=0)
    leader = path.running(100)
    path.bucket.before = failing("delete")
    for _ in range(3):
        leader.snapshot()
    path.bucket.before = None
    path.now_s += path.limits.retry_s_max
    old = set(path.names("log-"))
    for _ in range(20):
        index, left = leader.history.write(), len(old & set(path.names()))
        path.bucket.calls.clear()
        while leader.uploader.status.flushed_index < index:
            leader.step(index)
        kinds = [kind for kind, _ in path.bucket.calls if kind != "put"]  # a put is a heartbeat
        assert kinds.index("create") <= 1
        assert left - len(old & set(path.names())) <= 32
    assert not old & set(path.names())


def test_another_leaders_running_upload_stays_until_it_is_overtaken() -> None:
    path = Path()
    old = path.running()
    old.history.write()
    new = old.successor()
    new.history.compact()
    path.bucket.before = failing("create", "manifest")
    assert not new.flush()
    path.bucket.before = None
    parts = path.names("part")
    old.run(400)
    assert path.names("part") == parts
    new.successor().snapshot()
    assert set(path.names("part")) & set(parts) == {parts[0]}, "only the first snapshot's part is left"
