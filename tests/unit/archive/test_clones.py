"""A store started from cloned disks must not share its original's archive, or overwrite its writes.

`Path` simulates a storage path, with an in-memory bucket and a manual clock. `path.running()` returns the leader of a
store that uploads there, and `path.plan(local=...)` decides what a start does with local data.
"""

from __future__ import annotations

import pathlib
from dataclasses import replace

import pytest

from raft_actors.archive.bucket import complete
from raft_actors.archive.owners import Waiting
from raft_actors.archive.starting import Action
from raft_actors.config import UNNAMED_STARTS
from raft_actors.errors import ArchiveInUse, ArchiveRejected, BucketForbidden
from raft_actors.storage.starts import read_starts, record_start
from tests.support.archive.rig import Leader, Path


def forked(path: Path, *, resumes: bool = False) -> tuple[Leader, Leader]:
    """Returns an original that has flushed more, and a clone with a longer log of a later term, all compacted."""
    original = path.running()
    clone = original.clone()
    original = original.resume() if resumes else original
    assert original.flush(2)
    assert original.end()
    clone = clone.successor().successor()
    clone.history.write(50, b"other")
    clone.history.compact()
    return original, clone


@pytest.mark.parametrize("may_write", [True, False])
@pytest.mark.parametrize("is_behind", [False, True])
def test_a_clone_beside_its_original_is_rejected(is_behind: bool, may_write: bool) -> None:
    path = Path()
    original = path.running()
    starter = path.starter(local=original.clone().local)
    assert original.flush(int(is_behind))

    def forbid(kind: str, name: str) -> None:
        if not may_write and "probes" in name:
            raise BucketForbidden("read only")

    def wait() -> None:
        while isinstance(complete(starter.poll()), Waiting):
            original.run(1)

    path.bucket.before = forbid
    with pytest.raises(ArchiveInUse, match="owner 1"):
        wait()
    assert original.flush(1)


@pytest.mark.parametrize("resumes", [False, True])
def test_a_diverged_clone_is_quarantined_even_if_its_log_is_compacted(resumes: bool) -> None:
    path = Path()
    original, clone = forked(path, resumes=resumes)
    plan = path.plan(local=clone.local)
    assert (plan.action, "clone of the same directories" in plan.warnings[0]) == (Action.RESTORE, True)
    assert path.read(plan.point) == original.history.entries


def test_an_original_that_its_clone_has_superseded_is_quarantined() -> None:
    path = Path()
    original = path.running()
    clone = original.clone().resume()
    assert clone.flush(1)
    original = original.successor().successor().successor()
    original.history.write(50)
    assert path.plan(local=original.local).action is Action.RESTORE


def test_an_original_resumes_after_a_clone_that_uploaded_nothing() -> None:
    path = Path()
    original = path.running()
    original.clone().resume()
    original.history.write(3)
    leader = original.resume()
    assert leader.flush()
    assert path.read() == leader.history.entries


def test_directories_whose_starts_file_lacks_the_last_uploader_are_quarantined() -> None:
    path = Path()
    leader = path.running()
    ends = {UNNAMED_STARTS: leader.history.entries[-2].id}
    leader.history.write(50)
    (local,) = leader.local
    plan = path.plan(local=[replace(local, starts=ends | {"later": leader.history.committed()})])
    assert plan.action is Action.RESTORE


class TestDirectoriesWithoutARecordOfTheLastUpload:
    """They may be a clone, or the store itself after it has lost its STARTS files."""

    @pytest.mark.parametrize("take_over", [False, True])
    def test_directories_that_never_had_a_storage_path_are_rejected(
        self, tmp_path: pathlib.Path, take_over: bool
    ) -> None:
        path = Path()
        original, clone = forked(path)
        (local,), before = clone.local, dict(path.bucket.objects)
        assert local.last is not None
        record_start(str(tmp_path), None, local.last, {})
        found = [replace(local, starts=read_starts(str(tmp_path), local.last))]
        with pytest.raises(ArchiveRejected, match="may have been written from a clone"):
            path.plan(local=found, take_over=take_over)
        assert path.bucket.objects == before
        assert path.read() == original.history.entries

    def test_directories_stay_rejected_after_a_start_that_could_not_read_the_archive(
        self, tmp_path: pathlib.Path
    ) -> None:
        path = Path()
        (local,) = forked(path)[1].local
        assert local.last is not None
        record_start(str(tmp_path), "unchecked", local.last, {})
        with pytest.raises(ArchiveRejected, match="may have been written from a clone"):
            path.plan(local=[replace(local, starts=read_starts(str(tmp_path), local.last))])

    def test_a_minority_of_directories_resumes_only_if_it_has_the_record(self) -> None:
        path = Path()
        original, clone = forked(path)
        with pytest.raises(ArchiveRejected, match="may have been written from a clone"):
            path.plan(local=[replace(clone.local[0], last=None)])
        assert path.plan(local=[replace(original.local[0], last=None)]).action is Action.RESUME

    @pytest.mark.parametrize("keeper_has_read_them", [False, True])
    def test_a_clone_that_is_already_running_is_superseded(
        self, tmp_path: pathlib.Path, keeper_has_read_them: bool
    ) -> None:
        path = Path()
        _, clone = forked(path)
        earlier = record_start(str(tmp_path), "b", clone.history.committed(), {}) if keeper_has_read_them else None
        clone.options = path.options(earlier_starts=earlier)
        clone, before = clone.successor(), dict(path.bucket.objects)
        clone.history.compact()
        assert not clone.flush()
        assert (clone.uploader.status.successor is not None, path.bucket.objects) == (True, before)


class TestStartWithoutOwnership:
    def test_the_leader_acquires_ownership_once_the_old_owner_is_dead(self) -> None:
        path = Path()
        leader = path.running().clone().successor()
        assert not leader.flush(1)
        assert "belongs to owner 1" in str(leader.uploader.status.error)
        leader.run(40)
        assert (leader.flush(1), leader.uploader.status.owner, len(path.names("manifest"))) == (True, 2, 1)
        assert leader.successor().flush(1)
        assert not path.names("owners/00000003")

    def test_the_leader_completes_an_acquisition_that_its_keeper_began(self) -> None:
        path = Path()
        leader = path.running().resume()
        path.plan(leader.options, local=leader.local)
        assert (leader.flush(1), leader.uploader.status.owner) == (True, 3)

    def test_the_store_is_superseded_by_a_living_owner(self) -> None:
        path = Path()
        original = path.running()
        clone = original.clone().successor()
        for _ in range(70):
            original.run(1)
            clone.step(clone.history.write())
        assert str(clone.uploader.status.successor) == "owner 1"
        assert original.flush(1)

    @pytest.mark.parametrize("resumes", [False, True])
    def test_the_store_is_superseded_if_the_archive_has_writes_that_it_lacks(self, resumes: bool) -> None:
        path = Path()
        _, clone = forked(path, resumes=resumes)
        before = dict(path.bucket.objects)
        assert not clone.flush()
        assert clone.uploader.status.successor is not None
        assert path.bucket.objects == before
