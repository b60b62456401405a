"""`uploaded` and `downloaded` move one file, such as a backup, to and from a URI. They run against a local S3 endpoint.

An upload is atomic, and replaces an existing object only on request.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from raft_actors.archive import cloud, transfers
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.transfers import downloaded, uploaded
from raft_actors.errors import AlreadyExists, BucketError, BucketFull, BucketUnreachable, ConfigError
from tests.support.s3 import S3

PART_BYTES = 5 << 20
"""The smallest part that S3 accepts in a multipart upload."""
LARGE = Random(1).randbytes(PART_BYTES + 1)
SIZES = pytest.mark.parametrize("data", [b"small", LARGE], ids=["one request", "in parts"])


@pytest.fixture(autouse=True)
def no_file_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, s3: S3) -> Iterator[None]:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(transfers, "PART_BYTES", PART_BYTES)
    yield
    assert list(tmp_path.iterdir()) == []


def upload(s3: S3, data: bytes, *, replace: bool = False) -> None:
    with uploaded(f"{s3.uri}/file", s3.options, replace=replace) as file:
        Path(file).write_bytes(data)


def holds(s3: S3, data: bytes) -> bool:
    with downloaded(f"{s3.uri}/file", s3.options) as file:
        return Path(file).read_bytes() == data


@pytest.mark.parametrize("data", [b"", b"small", LARGE], ids=len)
def test_a_file_round_trips_and_is_replaced_only_on_request(s3: S3, data: bytes) -> None:
    upload(s3, data)
    with pytest.raises(AlreadyExists, match="--force"), uploaded(f"{s3.uri}/file", s3.options, replace=False):
        pytest.fail("the work is not even begun")
    assert holds(s3, data)
    assert max(size for _, _, size in s3.requests) <= PART_BYTES
    upload(s3, b"new", replace=True)
    assert holds(s3, b"new")


@pytest.mark.long
@SIZES
def test_an_object_that_appears_meanwhile_stays(s3: S3, data: bytes) -> None:
    with pytest.raises(AlreadyExists), uploaded(f"{s3.uri}/file", s3.options, replace=False) as file:  # noqa: PT012
        Path(file).write_bytes(data)
        upload(s3, b"other")
    assert holds(s3, b"other")


@pytest.mark.long
@SIZES
def test_a_failure_leaves_the_old_object(s3: S3, data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cloud, "RETRIES", 0)
    upload(s3, b"old")
    with pytest.raises(KeyboardInterrupt), uploaded(f"{s3.uri}/file", s3.options, replace=True) as file:  # noqa: PT012
        Path(file).write_bytes(data)
        raise KeyboardInterrupt
    with s3.fault("full", ("PUT",)), pytest.raises(BucketFull):
        upload(s3, data, replace=True)
    assert holds(s3, b"old")


def test_an_upload_whose_answer_was_lost_is_not_taken_for_anothers(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    create = cloud.Cloud.create
    monkeypatch.setattr(cloud.Cloud, "create", lambda *given: create(*given) and create(*given))
    upload(s3, b"ours")


def test_an_upload_respects_its_timeout(s3: S3) -> None:
    with (
        s3.fault("slow"),
        pytest.raises(BucketUnreachable),
        uploaded(f"{s3.uri}/file", s3.options, replace=True, timeout_s=0.1) as file,
    ):
        Path(file).touch()


def test_a_download_never_joins_two_contents(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    upload(s3, b"1234")
    get_range = cloud.Cloud.get_range

    def then_replaced(*given: object) -> bytes:
        part = get_range(*given)
        complete(open_bucket(s3.uri, s3.options).put("file", b"abcd"))
        return part

    monkeypatch.setattr(transfers, "PART_BYTES", 2)
    monkeypatch.setattr(cloud.Cloud, "get_range", then_replaced)
    with pytest.raises(BucketError, match="replaced meanwhile"):
        holds(s3, b"12cd")


def test_a_missing_object_or_file_name_is_reported(s3: S3) -> None:
    with pytest.raises(BucketError, match=f"no object {s3.uri}/file"):
        holds(s3, b"")
    for uri in ("s3://b", "s3://b/folder/"):
        with pytest.raises(ConfigError, match="add a file name"), downloaded(uri, None):
            pass


def test_a_local_path_is_used_without_a_copy() -> None:
    for path, file in (("a/b", "a/b"), ("-", "-"), ("file:///a%20b", "/a b")):
        with downloaded(path, None) as read, uploaded(path, None, replace=False) as written:
            assert read == written == file
