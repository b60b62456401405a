"""The `Bucket` of a URI: a folder or a cloud's object store, with a deadline on every call.

Neither kind can be interrupted: a dead network mount holds a system call for ever, and obstore ignores Ctrl-C. So each
call runs in a thread of its own, which the caller may abandon.
"""

from __future__ import annotations

import importlib
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Final, Protocol, TypeVar

from raft_actors.copy.bucket import Listed
from raft_actors.copy.folder import Folder
from raft_actors.copy.location import FOLDER, parse_location
from raft_actors.errors import BucketUnreachable, ObstoreMissing

T = TypeVar("T")

TIMEOUT_S: Final = 60.0
"""Of one call. A part of a snapshot gets through in that time at 100 kB a second."""
READS_AT_ONCE: Final = 8
THREADS_MAX: Final = 32
"""Calls of one bucket that are under way, the abandoned ones included."""


class Objects(Protocol):
    """The calls of a `Bucket` as blocking functions, without a deadline."""

    uri: str

    def create(self, name: str, data: bytes) -> bool: ...
    def put(self, name: str, data: bytes) -> None: ...
    def get(self, name: str) -> bytes | None: ...
    def list(self, folder: str, start_after: str) -> Sequence[Listed]: ...
    def delete(self, names: Sequence[str]) -> None: ...


def open_bucket(
    uri: str, options: Mapping[str, str] | None = None, *, must_exist: bool = False, timeout_s: float = TIMEOUT_S
) -> RealBucket:
    """Returns the objects below a URI or in a folder, and makes no request yet.

    Args:
        uri: `s3://`, `gs://`, `az://`, `file://`, or a path, in which `~` and this process's variables are expanded.
        options: `endpoint` and `region`.
        must_exist: An absent folder raises `BucketMissing` at each call. Otherwise it is empty until a write makes it.
            A running group needs this: if a mount goes, its copy must not go on in the local folder beneath.
        timeout_s: The deadline of each call.

    Raises:
        ConfigError: The URI or an option is invalid.
        BucketError: This node lacks obstore, a variable, or usable credentials.
    """
    location = parse_location(uri, options)
    if location.scheme == FOLDER:
        return RealBucket(Folder(location.path, must_exist=must_exist), timeout_s)
    try:
        cloud = importlib.import_module("raft_actors.copy.cloud")
    except ModuleNotFoundError as absent:
        if (absent.name or "").partition(".")[0] != "obstore":
            raise
        raise ObstoreMissing(
            f"{location.uri} needs obstore: run `pip install 'raft-actors[s3]'` on every node"
        ) from None
    return RealBucket(cloud.Cloud(location, timeout_s), timeout_s)


class RealBucket:
    """A `Bucket` whose coroutines block and never suspend. Thread-safe."""

    def __init__(self, objects: Objects, timeout_s: float) -> None:
        self._objects = objects
        self._timeout_s = timeout_s
        self._threads = threading.BoundedSemaphore(THREADS_MAX)

    @property
    def uri(self) -> str:
        return self._objects.uri

    async def create(self, name: str, data: bytes) -> bool:
        return self._call(partial(self._objects.create, name, data))

    async def put(self, name: str, data: bytes) -> None:
        self._call(partial(self._objects.put, name, data))

    async def get(self, name: str) -> bytes | None:
        return self._call(partial(self._objects.get, name))

    async def get_many(self, names: Sequence[str]) -> Sequence[bytes | None]:
        found: list[bytes | None] = []
        for first in range(0, len(names), READS_AT_ONCE):
            reads = [self._begin(partial(self._objects.get, name)) for name in names[first : first + READS_AT_ONCE]]
            found += self._results(reads)
        return found

    async def list(self, folder: str = "", start_after: str = "") -> Sequence[Listed]:
        listed = self._call(partial(self._objects.list, folder.strip("/"), start_after))
        return sorted(each for each in listed if each.name > start_after)

    async def delete(self, names: Sequence[str]) -> None:
        self._call(partial(self._objects.delete, names))

    def _call(self, call: Callable[[], T]) -> T:
        return self._results([self._begin(call)])[0]

    def _begin(self, call: Callable[[], T]) -> Future[T]:
        if not self._threads.acquire(blocking=False):
            raise self._no_answer(f"to {THREADS_MAX} earlier calls")
        future: Future[T] = Future()
        # A daemon, unlike a thread of an executor, does not keep the process from ending.
        threading.Thread(target=self._run, args=(call, future), name="bucket call", daemon=True).start()
        return future

    def _run(self, call: Callable[[], T], future: Future[T]) -> None:
        try:
            try:
                result = call()
            finally:
                self._threads.release()
        except BaseException as failure:
            future.set_exception(failure)
        else:
            future.set_result(result)

    def _results(self, futures: Sequence[Future[T]]) -> Sequence[T]:
        if wait(futures, self._timeout_s).not_done:
            raise self._no_answer(f"within {self._timeout_s:g} s")
        return [future.result() for future in futures]

    def _no_answer(self, when: str) -> BucketUnreachable:
        return BucketUnreachable(f"{self.uri} gave no answer {when}: check its server and the network")
