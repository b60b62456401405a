"""A folder used as an archive bucket: writes are durable and atomic, and a dead network mount blocks no caller.

The tests use a real temporary folder, and patch `os` functions to record or fail system calls.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raft_actors.archive import folder
from raft_actors.archive.bucket import complete
from raft_actors.archive.calls import THREADS_MAX
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.errors import BucketError, BucketForbidden, BucketFull, BucketUnreachable, BucketUnsupported


def failing(code: int) -> Callable[..., None]:
    def call(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    return call


def files_in(path: Path) -> list[str]:
    return sorted(str(each.relative_to(path)) for each in path.rglob("*"))


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Records the relevant system calls, each with its last path argument."""
    seen: list[str] = []

    def spy(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            path = os.readlink(f"/proc/self/fd/{arguments[0]}") if name == "fsync" else arguments[-1]
            short, temporary, _ = os.path.relpath(path, tmp_path).partition(folder.TEMPORARY)
            seen.append(f"{name} {short}{'*' * bool(temporary)}")
            return real(*arguments, **options)

        return call

    for name in ("fsync", "link", "rename", "unlink", "scandir"):
        monkeypatch.setattr(os, name, spy(name, getattr(os, name)))
    return seen


@pytest.mark.parametrize(("call", "naming"), [("create", "link"), ("put", "rename")])
def test_a_write_syncs_the_content_before_naming_it_and_the_folder_after(
    tmp_path: Path, calls: list[str], call: str, naming: str
) -> None:
    complete(getattr(open_bucket(f"{tmp_path}/jobs"), call)("a/b", b"x"))
    assert calls == ["fsync .", "fsync jobs", "fsync jobs/a/*", f"{naming} jobs/a/b", "unlink jobs/a/*", "fsync jobs/a"]


def test_a_create_that_finds_an_existing_object_syncs_its_folder(tmp_path: Path, calls: list[str]) -> None:
    (tmp_path / "a").touch()
    assert not complete(open_bucket(str(tmp_path)).create("a", b""))
    assert calls[-1] == "fsync ."


def test_a_listing_first_changes_the_folder_so_that_no_cache_answers(tmp_path: Path, calls: list[str]) -> None:
    (tmp_path / "owners").mkdir()
    complete(open_bucket(str(tmp_path)).list("owners"))
    assert calls == ["unlink owners/*", "scandir owners", "fsync owners"]


@pytest.mark.parametrize("code", [errno.EROFS, errno.EACCES, errno.ENOSPC])
def test_a_folder_in_which_no_file_can_be_created_can_be_listed_and_emptied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    (tmp_path / "a").touch()
    monkeypatch.setattr(folder, "_open_exclusively", failing(code))
    bucket = open_bucket(str(tmp_path))
    complete(bucket.delete([each.name for each in complete(bucket.list())]))
    assert files_in(tmp_path) == []


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (errno.ENOSPC, BucketFull),
        (errno.EDQUOT, BucketFull),
        (errno.EROFS, BucketForbidden),
        (errno.ESTALE, BucketUnreachable),
    ],
)
def test_a_failed_write_raises_a_bucket_error_and_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, error: type[BucketError]
) -> None:
    (tmp_path / "a").write_bytes(b"old")
    monkeypatch.setattr(os, "fsync", failing(code))
    bucket = open_bucket(str(tmp_path))
    for call in (bucket.put("a", b"new"), bucket.create("b", b"new")):
        with pytest.raises(error, match=os.strerror(code)):
            complete(call)
    assert (files_in(tmp_path), (tmp_path / "a").read_bytes()) == (["a"], b"old")


def test_a_file_system_without_links_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", failing(errno.ENOTSUP))
    with pytest.raises(BucketUnsupported, match="no hard links"):
        complete(open_bucket(str(tmp_path)).create("a", b""))


def test_a_file_in_place_of_the_folder_is_not_an_empty_folder(tmp_path: Path) -> None:
    (tmp_path / "jobs").touch()
    bucket = open_bucket(f"{tmp_path}/jobs")
    for call in (bucket.list(), bucket.get("a"), bucket.put("a", b"")):
        with pytest.raises(BucketError, match="correct the path"):
            complete(call)


def test_a_crashed_writers_file_is_never_listed_and_goes_after_an_hour(tmp_path: Path) -> None:
    young, old, of_nfs = (tmp_path / name for name in (f"{folder.TEMPORARY}1", f"{folder.TEMPORARY}2", ".nfs01"))
    for path in (young, old, of_nfs, tmp_path / "a"):
        path.touch()
        if path != young:
            os.utime(path, (0, 0))
    assert [each.name for each in complete(open_bucket(str(tmp_path)).list())] == ["a"]
    assert files_in(tmp_path) == [of_nfs.name, young.name, "a"]


def test_a_folder_that_must_exist_is_neither_empty_nor_made_again_when_it_is_gone(tmp_path: Path) -> None:
    bucket = open_bucket(f"{tmp_path}/jobs", must_exist=True)
    for call in (bucket.list(), bucket.get("a"), bucket.put("a/b", b""), bucket.create("a", b""), bucket.delete(["a"])):
        with pytest.raises(BucketError, match="mount its file system"):
            complete(call)
    assert files_in(tmp_path) == []
    (tmp_path / "jobs").mkdir()
    assert complete(bucket.create("a/b", b""))


def test_created_folders_are_private_and_removed_with_their_last_object(tmp_path: Path) -> None:
    (tmp_path / "theirs").mkdir()
    for path in ("theirs", "theirs/run/jobs"):
        bucket = open_bucket(f"{tmp_path}/{path}")
        complete(bucket.put("a/b", b""))
        assert {stat.S_IMODE(each.stat().st_mode) for each in tmp_path.glob("theirs/**/*")} == {0o600, 0o700}
        complete(bucket.delete(["a/b"]))
        assert files_in(tmp_path) == ["theirs"]


def test_each_node_expands_the_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert open_bucket("~/x").uri == open_bucket("$HOME/x").uri == f"{tmp_path}/x"
    for path in ("$NO_SUCH_VARIABLE/x", "/shared/$NO_SUCH_VARIABLE"):
        with pytest.raises(BucketError, match="set the environment variables"):
            open_bucket(path)


def test_a_batch_is_read_by_32_threads_at_once_and_comes_back_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    together, threads = threading.Barrier(32, timeout=10), set()

    def get(_: folder.Folder, name: str) -> bytes:
        threads.add(threading.current_thread())
        together.wait()
        return name.encode()

    monkeypatch.setattr(folder.Folder, "get", get)
    names = list(map(str, range(96)))
    assert complete(open_bucket(str(tmp_path)).get_many(names)) == [name.encode() for name in names]
    assert len(threads) == 32, "a thread for each read would cost more than the reads"


def test_a_dead_mount_times_out_and_ties_up_a_bounded_number_of_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted, before = threading.Event(), set(threading.enumerate())
    monkeypatch.setattr(folder.Folder, "get", lambda *_: mounted.wait())
    bucket = open_bucket(str(tmp_path), timeout_s=0.001)
    try:
        for _ in range(THREADS_MAX + 3):
            with pytest.raises(BucketUnreachable, match="gave no answer"):
                complete(bucket.get("a"))
        held = [thread for thread in set(threading.enumerate()) - before if thread.name == "bucket call"]
        assert [thread.daemon for thread in held] == [True] * THREADS_MAX
    finally:
        mounted.set()
    for thread in held:
        thread.join()
    mounted.clear()
    with pytest.raises(BucketUnreachable, match="within"):  # a timeout again, and no longer the thread limit
        complete(bucket.get("a"))
    mounted.set()
