"""A running store detects and repairs objects lost from its archive, and a shutdown leaves it restorable.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns the leader of a
store that uploads there, and `path.read()` returns the entries that a restore would get.
"""

from __future__ import annotations

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.reading import verify
from raft_actors.archive.uploading.inputs import EndCheck
from tests.support.archive.memory_bucket import failing
from tests.support.archive.rig import Leader, Path

DAY_S = 24 * 3600


def restored(path: Path) -> Leader:
    """Returns a store whose newest point needs the objects of the generation before."""
    assert path.running().end()
    return path.running()


@pytest.mark.parametrize("lost", ["lives/00000001", "manifest", "part", "log-0000000000000009"])
def test_a_loss_is_reported_within_a_minute_and_flushes_wait_for_the_repair(lost: str) -> None:
    path = Path()
    leader = restored(path)
    complete(path.bucket.delete(path.names(lost)))
    path.bucket.before = failing("create", "snapshot")
    leader.run(60)
    assert "is missing" in str(leader.uploader.status.last_loss)
    assert not leader.flush()
    path.bucket.before = None
    assert leader.flush()
    leader.run(1)
    assert (leader.uploader.status.error, path.read()) == (None, leader.history.entries)
    assert complete(verify(path.bucket, path.survey())) == []


def test_a_lost_snapshot_is_replaced_although_an_older_one_stands_in() -> None:
    path = Path(snapshot_segments=3)
    leader = path.running(4)
    name = path.names("manifest")[-1]
    del path.bucket.objects[name]
    assert path.read() == leader.history.entries
    leader.run(60)
    assert path.names("manifest")[-1] > name


def test_a_truncated_object_is_replaced() -> None:
    path = Path()
    leader = restored(path)
    path.bucket.objects[path.names("part")[0]] = b""
    leader.run(60)
    assert path.read() == leader.history.entries


@pytest.mark.parametrize("ending", list(EndCheck))
def test_the_end_is_marked_only_over_a_whole_archive(ending: EndCheck) -> None:
    path = Path()
    leader = restored(path)
    complete(path.bucket.delete(path.names("lives/00000001")))
    path.bucket.before = failing("create", "snapshot")
    assert not leader.end(ending)
    path.bucket.before = None
    assert leader.end(ending)
    assert path.read() == leader.history.entries


@pytest.mark.parametrize("kind", ["part", "manifest", "log-"])
def test_a_verified_end_finds_and_repairs_a_changed_byte(kind: str) -> None:
    path = Path()
    leader = restored(path)
    name = path.names(kind)[0]
    path.bucket.objects[name] = path.bucket.objects[name][:-1] + b"?"
    assert leader.end(EndCheck.LISTED)
    assert leader.end(EndCheck.VERIFIED)
    assert path.read() == leader.history.entries


@pytest.mark.long
def test_an_expiry_rule_of_two_days_never_reaches_the_newest_point() -> None:
    path = Path(upload_every_s=1800, heartbeat_every_s=1800, inspect_every_s=1800, survey_every_s=1800)
    leader = restored(path)
    for _ in range(7 * 4):
        leader.run(DAY_S / 4)
        bucket = path.bucket
        complete(
            bucket.delete([name for name in bucket.objects if bucket.modified_s[name] < bucket.clock() - 2 * DAY_S])
        )
        assert path.read() == leader.history.entries
    assert leader.flush(1)
    assert leader.uploader.status.successor is None


@pytest.mark.parametrize("harm", ["record", "record damaged", "marker and record", "all but the heartbeat"])
@pytest.mark.parametrize("who", ["the leader", "the next leader", "a shutdown"])
def test_a_lost_record_is_replaced_with_its_retention(harm: str, who: str) -> None:
    path = Path()
    leader = path.running().resume(retain_s=30 * DAY_S).resume()
    assert leader.flush(1)
    leader.run(2)
    marker, record, _ = sorted(path.names("owners/00000003"), key=lambda name: name.endswith(".sign"))
    lost = {
        "marker and record": [marker, record],
        "all but the heartbeat": [n for n in path.names("owners") if "sign" not in n],
    }
    complete(path.bucket.delete(lost.get(harm, [record])))
    if harm == "record damaged":
        path.bucket.objects[record] = b"damaged"
    leader = leader.successor() if who == "the next leader" else leader
    if who == "a shutdown":
        leader.end()
        assert path.survey().newest is not None or not leader.uploader.status.ended
    leader.run(60)
    assert (path.read(), path.survey().settings.retain_s) == (leader.history.entries, 30 * DAY_S)


def test_local_data_resumes_after_its_record_has_expired() -> None:
    path = Path()
    leader = path.running()
    assert leader.end()
    complete(path.bucket.delete(path.names("owners/")))
    assert leader.resume().flush(1)
