"""Reading an archive returns all that was uploaded, or names the damage and a usable restore point.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns the leader of a
store that uploads there, and `path.read()` returns the entries that a restore would get.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.formats import ArchivedSegment, encode_segment
from raft_actors.archive.layout import SegmentName
from raft_actors.archive.points import Flaw
from raft_actors.archive.reading import verify
from raft_actors.core.entries import Command, Entry
from raft_actors.core.types import LogIndex, Term
from raft_actors.errors import ArchiveDamaged
from tests.support.archive.memory_bucket import failing
from tests.support.archive.rig import Leader, Path


def two_generations(*, has_own_snapshot: bool) -> tuple[Path, Leader]:
    path = Path()
    first = path.running()
    first.snapshot()
    assert first.flush(2)
    second = path.running(take_over=True)
    if has_own_snapshot:
        second.snapshot()
        assert second.flush(2)
        assert second.flush(2)
        second.run(2)
    return path, second


@pytest.mark.long
@pytest.mark.parametrize("has_own_snapshot", [False, True])
@pytest.mark.parametrize("harm", ["delete", "flip", "cut", "swap"])
def test_damage_to_any_object_loses_nothing_or_is_reported(harm: str, has_own_snapshot: bool) -> None:
    path, leader = two_generations(has_own_snapshot=has_own_snapshot)
    whole, history, names = dict(path.bucket.objects), leader.history.entries, path.names()
    assert complete(verify(path.bucket, path.survey())) == []
    newest = path.survey().newest
    assert newest is not None
    needed, rejected = set(map(str, newest.objects())), set()
    for name, other in zip(names, names[1:] + names[:1], strict=True):
        data = whole[name]
        flipped = data[:-9] + bytes([data[-9] ^ 1]) + data[-8:]
        path.bucket.objects = whole | {name: {"flip": flipped, "cut": data[:-1], "swap": whole[other]}.get(harm, b"")}
        if harm == "delete":
            del path.bucket.objects[name]
        restored, rejection = attempt(path)
        if rejection is not None:
            rejected.add(name)
            assert name.startswith(rejection.name.partition("*")[0]), rejection
            assert rejection.name in [flaw.name for flaw in complete(verify(path.bucket, path.survey()))]
            assert rejection.point in str(rejection)
            restored = path.read(rejection.point)
        assert restored == (history if rejection is None else history[: len(restored)]), name
    assert needed <= rejected


def attempt(path: Path) -> tuple[list[Entry], ArchiveDamaged | None]:
    try:
        return path.read(), None
    except ArchiveDamaged as rejection:
        return [], rejection


def test_a_missing_segment_rejects_the_start_before_it_acquires_ownership() -> None:
    path = Path()
    leader = path.running()
    del path.bucket.objects[path.names("log-")[-1]]
    before = dict(path.bucket.objects)
    with pytest.raises(ArchiveDamaged, match=r"log-0+6-\* is missing.*ends at index 5") as rejection:
        path.plan(take_over=True)
    assert path.bucket.objects == before
    assert path.start(point=rejection.value.point).history.entries[:-1] == leader.history.entries[:5]


def test_an_archive_that_has_lost_all_its_data_is_not_empty() -> None:
    path = Path()
    path.running()
    complete(path.bucket.delete(path.names("lives/")))
    with pytest.raises(ArchiveDamaged, match="no other point is left"):
        path.plan()


def test_the_snapshot_before_a_lost_one_leads_to_the_same_end() -> None:
    path = Path(snapshot_segments=3)
    leader = path.running(0)
    for _ in range(11):
        assert leader.flush(1)
        leader.run(2)
    del path.bucket.objects[path.names("manifest")[-1]]
    plan = path.plan()
    assert path.read(plan.point) == leader.history.entries
    assert "manifest-* is missing" in plan.warnings[0]


@pytest.mark.parametrize("missed", ["log-0000000000000004", "log-0000000000000006", "part", "manifest", ".life"])
def test_a_listing_that_misses_a_concurrent_upload_is_no_damage(missed: str) -> None:
    path = Path()
    leader = path.running()
    path.bucket.hidden = set(path.names(missed))
    assert path.read() == leader.history.entries


def test_listings_that_are_all_torn_by_a_busy_owner_are_no_damage() -> None:
    path = Path()
    leader = path.running()

    def upload(kind: str, name: str) -> None:
        if (kind, name) == ("list", "lives"):
            assert leader.flush(1)
            assert leader.flush(1)
            path.bucket.hidden = {path.names("log-")[-2]}

    path.bucket.before = upload
    assert path.read() == leader.history.entries[:-2]


@pytest.mark.parametrize("differs", ["entry", "term"])
def test_a_segment_of_another_history_is_rejected(differs: str) -> None:
    path = Path()
    leader = path.running()
    leader.history.write(2)
    entries = leader.history.entries[6 if differs == "entry" else 7 :]
    entries[0] = replace(entries[0], payload=Command(data=b"other"))
    generation = path.survey().generation
    assert generation is not None
    name = SegmentName(generation, entries[0].index, LogIndex(9), Term(1))
    path.bucket.objects[str(name)] = encode_segment(
        name, ArchivedSegment(Term(1 if differs == "entry" else 0), entries)
    )
    with pytest.raises(ArchiveDamaged, match="another history"):
        path.read()
    assert [flaw.name for flaw in complete(verify(path.bucket, path.survey()))] == [str(name)]


def test_many_segments_are_read_in_bounded_batches_with_progress() -> None:
    path = Path(reads_max=32)
    leader = path.running(200)
    found, progress = path.survey(), []
    path.bucket.calls.clear()
    assert path.read(found=found) == leader.history.entries
    assert len(path.bucket.calls) == 1 + 1 + 7
    limits = replace(path.limits, read_bytes_max=2000)
    complete(verify(path.bucket, found, lambda read, total: progress.append((read, total)), limits))
    reads = [0, *(read for read, _ in progress)]
    assert reads[-1] == progress[0][1]
    assert all(0 < later - earlier <= 2000 for earlier, later in pairwise(reads))


def test_verifying_during_a_clean_up_finds_no_damage() -> None:
    path = Path(retain_s=0)
    leader = path.running()
    found = path.survey()
    leader.snapshot()
    leader.snapshot()
    assert not path.names("log-")
    assert complete(verify(path.bucket, found)) == []


@pytest.mark.parametrize("damaged", [-1, -2])
def test_the_advised_point_avoids_a_damaged_segment_that_was_uploaded_twice(damaged: int) -> None:
    path = Path()
    leader = path.running()
    path.bucket.after = failing("create")
    leader.step(leader.history.write())
    path.bucket.after = None
    assert leader.flush()
    path.bucket.objects[name := path.names("log-")[damaged]] = b"damaged"
    assert path.read(path.survey().damaged(Flaw(name, "is damaged")).point) == leader.history.entries[:-1]
