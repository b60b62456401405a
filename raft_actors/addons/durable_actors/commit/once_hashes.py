"""Remembers the ids of `kv.once` calls for a day after their records are gone, so that a repeat does not run again.

The commit that removes a record adds the 8-byte hashes of its ids to a *page*, a key with a TTL. So the store removes
the hashes even if the object never commits again. Memory keeps a loaded page for a further day, and so compares no wall
clocks.
"""

from __future__ import annotations

import time
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final

from raft_actors.addons.durable_actors.commit.large_calls import HASH_BYTES, PAGE_CALLS, hash_of, hashes_in
from raft_actors.addons.durable_actors.layout import ONCE_HASHES, damaged, random_name
from raft_actors.addons.durable_actors.state.changes.chunks import split

ONCE_TTL_S: Final = 24 * 3600.0
OPEN_S: Final = 3600.0
"""Seconds for which a new page takes further hashes, each of which renews its TTL."""


class OnceHashes:
    """The pages of one object. Not thread-safe, except that `prepare` may run beside a lookup."""

    def __init__(self, stored: Mapping[str, Any]) -> None:
        """`stored`: the records' subtree, by path. Raises `ValueUnreadable`."""
        self._pages = OrderedDict[str, tuple[bytes, float]]()
        """By path, oldest first: each page's hashes, and the monotonic time until which it takes more."""
        self._newest = ""
        self._buckets = defaultdict[int, bytearray](bytearray)
        """The same hashes by their first 12 bits, oldest first. A set would take ten times the memory."""
        self.apply({path: page for path, page in stored.items() if path.startswith(ONCE_HASHES)}, open_s=0)

    def __contains__(self, call_id: str) -> bool:
        if not self._pages:
            return False
        call_hash = hash_of(call_id)
        return call_hash in self._buckets.get(_bucket_of(call_hash), b"")

    def prepare(self, call_ids: Iterable[str]) -> dict[str, bytes]:
        """Returns the pages to write for these ids, by path. Changes no memory."""
        hashes = b"".join(map(hash_of, call_ids))
        page, closed_s = self._pages.get(self._newest, (b"", 0.0))
        if 0 < len(hashes) <= PAGE_CALLS * HASH_BYTES - len(page) and time.monotonic() < closed_s:
            return {self._newest: page + hashes}
        return {ONCE_HASHES + random_name(): chunk for chunk in split(hashes)}

    def apply(self, pages: Mapping[str, bytes], open_s: float = OPEN_S) -> None:
        """Call this when the result of `prepare` is committed."""
        self._drop_expired(pages_max=len(pages) + 1)  # outpaces the new pages, and never stalls a commit
        for path, page in pages.items():
            if type(page) is not bytes or len(page) % HASH_BYTES:
                raise damaged("records")
            known, closed_s = self._pages.get(path) or (b"", time.monotonic() + open_s)
            self._pages[path] = page, closed_s
            self._newest = path
            for call_hash in hashes_in(page[len(known) :]):
                self._buckets[_bucket_of(call_hash)] += call_hash

    def _drop_expired(self, pages_max: int) -> None:
        for path, (page, closed_s) in list(islice(self._pages.items(), pages_max)):
            if time.monotonic() > closed_s + ONCE_TTL_S:
                del self._pages[path]
                for old in hashes_in(page):
                    del self._buckets[_bucket_of(old)][:HASH_BYTES]


def _bucket_of(call_hash: bytes) -> int:
    return call_hash[0] << 4 | call_hash[1] >> 4
