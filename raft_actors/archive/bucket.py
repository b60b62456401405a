"""The storage interface that the archive needs: named objects, current listings, and create-if-absent.

The *archive* is a group's off-cluster copy of its log and snapshots. folder.py and cloud.py provide the real storage.

The calls are coroutines so that a simulation can pause or kill a process between any two calls. A real bucket blocks
instead of suspending, so `complete` can run a coroutine that uses a real bucket without an event loop.
"""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from typing import Any, Final, NamedTuple, Protocol

REQUESTS_AT_ONCE: Final = 32
"""A cloud bucket reads or deletes this many objects in the time of one request. A restore may read 10,000."""


class Listed(NamedTuple):
    """One object of a listing."""

    name: str
    size_bytes: int
    modified_s: float
    """When the object was written, in seconds since 1970 by the bucket's own clock."""


class Bucket(Protocol):
    """The objects below one path. Names are relative to the path, with `/` as the separator.

    Writes are atomic: an object is either complete or absent. An object is durable when its write returns. Every call
    returns within a bounded time, or raises `BucketError`. A write that raised may still take effect, even much later.
    """

    @property
    def uri(self) -> str:
        """The path, for messages."""

    async def create(self, name: str, data: bytes) -> bool:
        """Atomically writes the object if it does not exist yet.

        Returns False if the object exists. An earlier attempt by the same caller may have created it.
        """

    async def put(self, name: str, data: bytes) -> None:
        """Writes the object, or replaces it."""

    async def get(self, name: str) -> bytes | None:
        """Returns the object's content, or None if the bucket confirms that the object does not exist."""

    async def get_many(self, names: Sequence[str]) -> Sequence[bytes | None]:
        """Returns what `get` returns for each name. The objects are read concurrently, within one deadline."""

    async def list(self, folder: str = "", start_after: str = "") -> Sequence[Listed]:
        """Returns the objects below `folder`, at any depth, whose names sort after `start_after`, sorted by name.

        The result contains every object that existed during the whole call. It is not an atomic view: an object that is
        created or deleted during the call may or may not appear.
        """

    async def delete(self, names: Sequence[str]) -> None:
        """Deletes these objects, in any order. A missing object is not an error."""


def complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends, and returns its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise AssertionError("a real bucket never suspends")
