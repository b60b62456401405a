"""The contract of `Bucket`, the archive's object store, tested on the in-memory fake, a folder and a bucket server."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.real_bucket import open_bucket
from tests.support.archive.memory_bucket import MemoryBucket


@pytest.fixture(params=["memory", "folder", pytest.param("remote", marks=pytest.mark.remote)])
def bucket(request: pytest.FixtureRequest) -> Bucket:
    if request.param == "memory":
        return MemoryBucket()
    if request.param == "folder":
        return open_bucket(str(request.getfixturevalue("tmp_path") / "run 7" / "jobs"))
    remote = request.getfixturevalue("remote")
    return open_bucket(f"{remote.uri}/run 7/jobs", remote.options)


def fill(bucket: Bucket, *names: str) -> None:
    for name in names:
        complete(bucket.put(name, name.encode()))


def names(bucket: Bucket, folder: str = "", start_after: str = "") -> list[str]:
    return [each.name for each in complete(bucket.list(folder, start_after))]


def test_an_unused_path_is_empty(bucket: Bucket) -> None:
    assert names(bucket) == names(bucket, "owners") == []
    assert complete(bucket.get("owners/1")) is None
    complete(bucket.delete(["owners/1"]))
    complete(bucket.delete([]))


@pytest.mark.parametrize("size", [0, 256, 6 << 20])
def test_create_never_replaces(bucket: Bucket, size: int) -> None:
    data = bytes(range(256)) * (size // 256)
    assert complete(bucket.create("a/b", data)) is True
    assert complete(bucket.create("a/b", data + b"other")) is False
    found = complete(bucket.get("a/b"))
    assert (type(found), found) == (bytes, data)


def test_one_of_several_simultaneous_creates_wins(bucket: Bucket) -> None:
    with ThreadPoolExecutor(4) as pool:
        won = list(pool.map(lambda number: complete(bucket.create("owners/1", bytes([number]))), range(4)))
    assert won.count(True) == 1
    assert complete(bucket.get("owners/1")) == bytes([won.index(True)])


def test_put_replaces(bucket: Bucket) -> None:
    complete(bucket.put("a", b"the longer one"))
    complete(bucket.put("a", b"new"))
    assert complete(bucket.get("a")) == b"new"
    assert [(each.name, each.size_bytes) for each in complete(bucket.list())] == [("a", 3)]


def test_a_listing_is_sorted_recursive_and_matches_whole_folder_names(bucket: Bucket) -> None:
    fill(bucket, "b/2", "b/1/é x", "bb/3", "a", "b-c")
    assert names(bucket) == ["a", "b-c", "b/1/é x", "b/2", "bb/3"]
    assert names(bucket, "b") == ["b/1/é x", "b/2"]


def test_a_listing_starts_after_a_name_that_need_not_exist(bucket: Bucket) -> None:
    fill(bucket, "owners/1", "owners/3", "owners/4", "segments/9")
    assert names(bucket, "owners", "owners/1") == names(bucket, "owners", "owners/2") == ["owners/3", "owners/4"]
    assert names(bucket, "owners", "owners/4") == []


def test_a_later_write_has_no_earlier_time(bucket: Bucket) -> None:
    fill(bucket, "a", "b")
    first, second = complete(bucket.list())
    assert first.modified_s <= second.modified_s < first.modified_s + 100


def test_get_many_keeps_the_order_and_the_gaps(bucket: Bucket) -> None:
    fill(bucket, "0", "3", "9")
    found = complete(bucket.get_many([str(number) for number in reversed(range(10))]))
    assert list(found) == [b"9", None, None, None, None, None, b"3", None, None, b"0"]


def test_delete_skips_absent_objects_and_frees_the_name(bucket: Bucket) -> None:
    fill(bucket, "a/1", "a/2", "b/1")
    complete(bucket.delete(["a/0", "a/1", "b/1"]))
    assert names(bucket) == ["a/2"]
    assert complete(bucket.create("b/1", b""))
