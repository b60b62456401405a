"""Transfers backups and dumps to and from a URI. Each is stored as one object with the same bytes as the file.

The data passes through a temporary file in a private folder under TMPDIR. A restore reads its input twice and a backup
may have to start over, so a file is simpler than a stream, and needs no more memory.
"""

from __future__ import annotations

import math
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from raft_actors.archive.calls import TIMEOUT_S, BucketCalls
from raft_actors.archive.location import FOLDER, parse_location
from raft_actors.archive.real_bucket import open_cloud
from raft_actors.common.checks import is_uri
from raft_actors.errors import AlreadyExists, BucketError, ConfigError, StorageFailed
from raft_actors.storage.protection import in_ray_session

if TYPE_CHECKING:
    from raft_actors.archive.cloud import Cloud

PART_BYTES: Final = 8 << 20
"""A file up to this size is uploaded in one request, and a larger file in parts."""
PARTS_MAX: Final = 10_000
"""S3's limit."""


def local_path(path: str) -> str | None:
    """Returns the file that a path or a file:// URI names, or None for a bucket's URI. Raises `ConfigError`."""
    if not is_uri(path):
        return path
    location = parse_location(path)
    return location.path if location.scheme == FOLDER else None


@contextmanager
def downloaded(path: str, options: Mapping[str, str] | None) -> Iterator[str]:
    """Yields a local file with the content of `path`. Raises `ConfigError`, `BucketError`, `StorageFailed`."""
    if (file := local_path(path)) is not None:
        yield file
        return
    cloud, name = _open(path, options)
    calls = BucketCalls(path, TIMEOUT_S)
    if (version := calls.run(partial(cloud.version, name))) is None:
        raise BucketError(f"there is no object {path}: correct the URI")
    with _temporary_file() as file:
        with _local_disk(), open(file, "wb") as target:
            for start in range(0, version.size_bytes, PART_BYTES):
                target.write(calls.run(partial(cloud.get_range, name, version, start, start + PART_BYTES)))
        yield file


@contextmanager
def uploaded(
    path: str,
    options: Mapping[str, str] | None,
    *,
    replace: bool,
    timeout_s: float = math.inf,
    report: Callable[[str], None] = lambda _: None,
) -> Iterator[str]:
    """Yields a local file for the `with` block to write. If the block succeeds, uploads the file to `path` atomically.

    If `path` is local, it is yielded unchanged, and the block itself must avoid overwriting it. `report` gets a line
    after each part of a large upload.

    Raises `AlreadyExists` if the object exists and `replace` is false, if possible before the block runs. Also raises
    `ConfigError`, as for a file in Ray's session folder, `BucketError` and `StorageFailed`. If two uploads of over
    8 MiB to one URI end at the same moment, both may succeed, and one overwrites the other.
    """
    if (file := local_path(path)) is not None:
        if where := in_ray_session(os.path.realpath(os.path.dirname(file))):  # the file replaces a link of its name
            raise ConfigError(
                f"{path} is {where}, so nothing was written: give a bucket's URI, or an absolute path outside that "
                "folder, such as one in your home directory"
            )
        yield file
        return
    cloud, name = _open(path, options)
    calls = BucketCalls(path, TIMEOUT_S, timeout_s)
    exists = AlreadyExists(f"{path} exists: give another name, or --force (force=True) to replace it", path=path)

    def reject_what_exists() -> None:
        if not replace and calls.run(partial(cloud.version, name)) is not None:
            raise exists

    reject_what_exists()
    with _temporary_file() as file:
        yield file
        with _local_disk(), open(file, "rb") as source:
            size_bytes = os.fstat(source.fileno()).st_size
            if size_bytes > PART_BYTES:
                upload = cloud.begin_upload(name, max(PART_BYTES, math.ceil(size_bytes / PARTS_MAX)))
                sent_bytes = 0
                while part := source.read(PART_BYTES):
                    calls.run(partial(upload.write, part))
                    sent_bytes += len(part)
                    report(f"uploading: {sent_bytes >> 20} of {size_bytes >> 20} MiB")
                reject_what_exists()  # obstore cannot make the completion of a multipart upload conditional
                calls.run(upload.complete)
            elif replace:
                calls.run(partial(cloud.put, name, source.read()))
            elif not calls.run(partial(_create, cloud, name, source.read())):
                raise exists


def _create(cloud: Cloud, name: str, data: bytes) -> bool:
    if cloud.create(name, data):
        return True
    version = cloud.version(name)  # the object may be ours, from an attempt whose response was lost
    return version is not None and version.size_bytes == len(data) and cloud.get(name) == data


def _open(uri: str, options: Mapping[str, str] | None) -> tuple[Cloud, str]:
    location = parse_location(uri, options)
    if not location.path or uri.endswith("/"):
        raise ConfigError(f"{uri} names no object: add a file name")
    folder, _, name = location.path.rpartition("/")
    return open_cloud(location._replace(path=folder), TIMEOUT_S), name


@contextmanager
def _temporary_file() -> Iterator[str]:
    with _local_disk():
        folder = tempfile.TemporaryDirectory(prefix="raft-actors-")
    with folder:
        yield os.path.join(folder.name, "object")


@contextmanager
def _local_disk() -> Iterator[None]:
    try:
        yield
    except OSError as rejection:
        raise StorageFailed(
            f"cannot use a temporary file for the transfer to or from the bucket ({rejection.strerror or rejection}): "
            "set TMPDIR to a writable folder with enough free space"
        ) from rejection
