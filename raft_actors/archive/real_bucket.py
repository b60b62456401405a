"""Opens the storage behind a `storage_path` as a `Bucket` (bucket.py), with a deadline on every call.

For example, `open_bucket("s3://b/prod")` uses cloud.py, and `open_bucket("/mnt/share/prod")` uses folder.py. Both offer
blocking calls. `RealBucket` runs each in a thread that it can abandon (calls.py), so a dead mount hangs no caller.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol

from raft_actors.archive.bucket import REQUESTS_AT_ONCE, Listed
from raft_actors.archive.calls import TIMEOUT_S, BucketCalls
from raft_actors.archive.folder import Folder
from raft_actors.archive.location import FOLDER, Location, parse_location
from raft_actors.errors import BucketUnsupported

if TYPE_CHECKING:
    from raft_actors.archive.cloud import Cloud


class Objects(Protocol):
    """The calls of a `Bucket` as blocking functions, without a deadline."""

    uri: str
    deletes_singly: bool
    """Whether `delete` sends one request for each object, so that concurrent calls are faster."""

    def create(self, name: str, data: bytes) -> bool: ...
    def put(self, name: str, data: bytes) -> None: ...
    def get(self, name: str) -> bytes | None: ...
    def list(self, folder: str, start_after: str) -> Sequence[Listed]: ...
    def delete(self, names: Sequence[str]) -> None: ...


def open_bucket(
    uri: str,
    options: Mapping[str, str] | None = None,
    *,
    must_exist: bool = False,
    is_read_only: bool = False,
    any_owner: bool = False,
    timeout_s: float = TIMEOUT_S,
) -> RealBucket:
    """Returns the bucket for a URI or a folder. No request is sent yet.

    Args:
        uri: `s3://`, `gs://`, `az://`, `file://`, or a path, in which `~` and environment variables are expanded.
        options: `endpoint` and `region`.
        must_exist: If true, every call raises `BucketError` while the folder is missing. If false, a missing folder
            is empty, and the first write creates it. A running group sets this, so that it does not write into the
            local folder under the mount point after a file system has been unmounted.
        is_read_only: If true, listing a folder writes no temporary file there. On a network file system the listing
            may then be slightly out of date.
        any_owner: If true, a stranger may have made the folder. Only for callers that restore nothing from it.
        timeout_s: The deadline of each call, in seconds.

    Raises:
        ConfigError: The URI or an option is invalid.
        BucketError: This node lacks obstore, an environment variable in the path, or usable credentials.
    """
    location = parse_location(uri, options)
    is_folder = location.scheme == FOLDER
    objects = (
        Folder(location.path, must_exist=must_exist, is_read_only=is_read_only, any_owner=any_owner)
        if is_folder
        else open_cloud(location, timeout_s)
    )
    return RealBucket(objects, timeout_s)


def open_cloud(location: Location, timeout_s: float) -> Cloud:
    """Opens a cloud bucket. obstore is an optional dependency, so it is imported only here. Raises `BucketError`."""
    try:
        module = importlib.import_module("raft_actors.archive.cloud")
    except ModuleNotFoundError as absent:
        if (absent.name or "").partition(".")[0] != "obstore":
            raise
        raise BucketUnsupported(
            f"{location.uri} needs obstore: run `pip install 'obstore>=0.12.1,<1'` on every node"
        ) from None
    cloud: Cloud = module.Cloud(location, timeout_s)
    return cloud


class RealBucket:
    """A `Bucket` whose coroutines block and never suspend. Thread-safe."""

    def __init__(self, objects: Objects, timeout_s: float) -> None:
        self._objects = objects
        self._calls = BucketCalls(objects.uri, timeout_s)

    @property
    def uri(self) -> str:
        return self._objects.uri

    async def create(self, name: str, data: bytes) -> bool:
        return self._calls.run(partial(self._objects.create, name, data))

    async def put(self, name: str, data: bytes) -> None:
        self._calls.run(partial(self._objects.put, name, data))

    async def get(self, name: str) -> bytes | None:
        return self._calls.run(partial(self._objects.get, name))

    async def get_many(self, names: Sequence[str]) -> Sequence[bytes | None]:
        # Each thread reads several objects, because starting a thread costs more than reading a small object.
        def read_share(share: Sequence[str]) -> list[bytes | None]:
            return [self._objects.get(name) for name in share]

        shares = self._calls.run_all([partial(read_share, share) for share in _shares(names)])
        return [shares[at % REQUESTS_AT_ONCE][at // REQUESTS_AT_ONCE] for at in range(len(names))]

    async def list(self, folder: str = "", start_after: str = "") -> Sequence[Listed]:
        listed = self._calls.run(partial(self._objects.list, folder.strip("/"), start_after))
        return sorted(each for each in listed if each.name > start_after)

    async def delete(self, names: Sequence[str]) -> None:
        shares = _shares(names) if self._objects.deletes_singly else [names]
        self._calls.run_all([partial(self._objects.delete, share) for share in shares])


def _shares(names: Sequence[str]) -> list[Sequence[str]]:
    """Deals the names out to the threads of one call."""
    return [names[first::REQUESTS_AT_ONCE] for first in range(min(len(names), REQUESTS_AT_ONCE))]
