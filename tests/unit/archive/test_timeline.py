"""Point-in-time restore: a time selects the last upload before it, or is rejected if that upload is gone.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns the leader of a
store that uploads there, and `path.read(time)` returns the entries that a restore to that time would get.
"""

from __future__ import annotations

import pytest

from raft_actors.archive.layout import ManifestName, Upload
from raft_actors.archive.times import format_time
from raft_actors.errors import ArchiveRejected
from tests.support import error_cases
from tests.support.archive.memory_bucket import failing
from tests.support.archive.rig import Leader, Path


def flushed(leader: Leader) -> tuple[str, list[object]]:
    """Flushes one more entry. Returns a time a little later, and the history."""
    assert leader.flush(1)
    leader.run(1)
    time = format_time(leader.path.now_us())
    leader.run(1)
    return time, list(leader.history.entries)


def test_each_time_gives_its_own_state_across_restores_to_earlier_points() -> None:
    path = Path(snapshot_segments=3)
    first = path.running()
    moments = [flushed(first) for _ in range(8)]
    second = path.running(take_over=True, point=moments[2][0])
    assert second.history.entries[: len(moments[2][1])] == moments[2][1]
    moments += [flushed(second) for _ in range(4)]
    third = second.resume()
    third.run(1)
    moments += [flushed(third) for _ in range(4)]
    assert [path.read(time) for time, _ in moments] == [entries for _, entries in moments]
    assert [span.generation.number for span in path.survey().timeline.spans()] == [1, 2, 3]


def test_a_write_that_was_not_uploaded_at_that_time_is_not_restored() -> None:
    path = Path()
    leader = path.running()
    time, entries = flushed(leader)
    leader.history.write()
    flushed(leader)
    assert path.read(time) == entries


def test_times_rise_within_a_generation_when_the_clock_falls_and_the_leader_changes() -> None:
    path = Path()
    leader = path.running()
    time, entries = flushed(leader)
    flushed(leader)
    path.clock_ahead_s = -3600
    flushed(leader)
    flushed(leader.successor())
    assert path.read(time) == entries


def test_a_time_before_the_first_upload_is_rejected_with_the_first_span() -> None:
    path = Path()
    before = format_time(path.now_us() - 1)
    path.running()
    with pytest.raises(
        ArchiveRejected, match=r"cannot be restored to .*: choose a time from 2027-01-15T08:00:00\S* on"
    ):
        path.read(before)


def test_a_gap_that_never_had_an_upload_gives_the_state_before_it() -> None:
    path = Path()
    leader = path.running()
    time, entries = flushed(leader)
    leader.history.write(5)
    leader.snapshot()
    assert path.read(time) == entries


@pytest.mark.parametrize("lost", [-3, -2, -1], ids=["the first", "the second", "the last"])
def test_a_lost_segment_never_gives_the_state_before_it(lost: int) -> None:
    path = Path()
    leader = path.running(0)
    moments = [flushed(leader) for _ in range(3)]
    name = path.names("log-")[lost]
    path.running(take_over=True, point=moments[0][0])
    del path.bucket.objects[name]
    for time, _ in moments[lost:]:
        with error_cases.NO_SUCH_POINT.raises():
            path.read(time)


def test_a_generation_whose_objects_are_all_gone_is_not_answered_by_the_generation_before() -> None:
    path = Path()
    first = path.running()
    oldest = path.survey().points[-1].name
    time, _ = flushed(path.running(take_over=True, point=oldest))
    path.running(take_over=True, point=oldest)
    path.bucket.objects = {name: data for name, data in path.bucket.objects.items() if "lives/00000002" not in name}
    with error_cases.NO_SUCH_POINT.raises():
        path.read(time)
    assert path.read(path.survey().points[-2]) == first.history.entries


def test_a_replaced_leaders_snapshot_hides_no_upload_of_its_successor() -> None:
    path = Path()
    old = path.running()
    new = old.successor()
    time, _ = flushed(new)
    lost = path.names("log-")[-1]
    old.history.entries = list(new.history.entries)
    old.snapshot()
    del path.bucket.objects[lost]
    with error_cases.NO_SUCH_POINT.raises():
        path.read(time)


def test_a_replaced_leaders_late_segment_hides_no_upload_that_was_cleaned_up() -> None:
    path = Path(retain_s=0)
    old = path.running(0)
    old.history.write()
    old.history.compact()
    assert old.flush()
    old.run(2)
    new = old.successor()
    time, _ = flushed(new)
    for _ in range(2):
        new.snapshot()
    old.history.entries = list(new.history.entries)
    assert old.flush()
    new.run(10)
    with error_cases.NO_SUCH_POINT.raises():
        path.read(time)


def test_a_snapshot_that_lags_hides_no_segment_that_went_up_before_it() -> None:
    path = Path()
    leader = path.running()
    time, _ = flushed(leader)
    found = path.survey()
    last = found.choose(None).segments[-2]
    late = ManifestName(Upload(last.generation, last.index, last.term, "0" * 16, time_us=path.now_us()), 0)
    path.bucket.objects[str(late)] = b""
    del path.bucket.objects[path.names("log-")[-1]]
    with error_cases.NO_SUCH_POINT.raises():
        path.survey().choose(time)


def test_a_snapshot_that_overtakes_the_log_gives_the_state_before_it() -> None:
    path = Path()
    leader = path.running()
    time, entries = flushed(leader)
    path.bucket.before = failing("create", "log-")
    leader.history.write(5)
    path.clock_ahead_s = path.limits.snapshot_age_s_max
    leader.run(1)
    assert len(path.names("manifest")) == 2
    assert path.read(time) == entries
