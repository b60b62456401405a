"""What a clean-up keeps, and when it may delete (ADR 37)."""

from __future__ import annotations

from raft_actors.copy.bucket import complete
from raft_actors.copy.reading import verify
from tests.support.copy.memory_bucket import failing
from tests.support.copy.rig import Path


def test_the_three_newest_snapshots_stay_and_the_newest_of_each_hour() -> None:
    path = Path()
    path.now_s = 3600 - 1e9 % 3600
    leader, indexes = path.running(), []
    for _ in range(2 * 30):
        leader.snapshot()
        indexes.append(len(leader.history.entries))
        path.now_s += 1798
    kept = [point.last.index for point in path.survey().points]
    assert kept == sorted({*indexes[-3:], *indexes[1::2][-25:]}, reverse=True)
    for point in path.survey().points:
        assert path.read(point) == leader.history.entries[: point.last.index]
    assert len(path.names("lives/")) == sum(len(point.objects()) for point in path.survey().points)


def test_earlier_lives_stay_until_the_present_one_has_snapshots() -> None:
    path = Path(hours_kept=-1)
    first = path.running()
    second = path.running(take_over=True)
    first.history.write(3)
    first.run(10)
    earlier = path.names("lives/00000001")
    second.run(1000)
    assert path.names("lives/00000001") == earlier
    for _ in range(3):
        second.snapshot()
    assert not path.names("lives/00000001")
    assert path.names("owners/00000001")[0] == "owners/00000001"
    assert path.read() == second.history.entries


def test_an_owner_that_has_a_successor_deletes_nothing() -> None:
    path = Path(hours_kept=-1)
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
    path = Path(hours_kept=-1, deletes_max=1)
    leader = path.running()

    def check(kind: str, name: str) -> None:
        if kind == "delete":
            assert complete(verify(path.bucket, path.survey())) == []

    path.bucket.after = check
    for _ in range(5):
        leader.snapshot()
    assert len(path.names("manifest")) == 3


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
