"""Remembers the calls whose results may be in Ray's object store, long after their records are gone.

When a node dies, Ray rebuilds each result that was stored there by running its call again, even days after the call was
answered. Such a call must not change the state twice, but its record has probably been removed by then
(remembered_calls.py). So an 8-byte hash of the call's id is stored too, and is kept much longer than the record. Only
calls whose results may be large need a hash, because Ray sends a small result directly to the caller.

The hashes are split into numbered *pages* of `PAGE_CALLS` hashes. Each page has its own key, so that a commit need not
write the older hashes again.

For example, a node dies with 24 unfetched results of 1 MiB. With the default `keep_bytes`, 15 are still stored, and the
other nine calls raise `Interrupted`. A stream's lost item raises that too, or Ray's
`StreamingGeneratorReplayInconsistentError`. A call that changed nothing runs again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

from raft_actors.addons.durable_actors.layout import LARGE_CALLS, Changes, damaged
from raft_actors.addons.durable_actors.store import MISSING

HASH_BYTES: Final = 8
PAGE_CALLS: Final = 128
REMOVED_AT_ONCE: Final = 64
"""The most pages that one commit removes, of the many that are surplus if the user lowers `keep_large_calls`."""


def hash_of(call_id: str) -> bytes:
    return hashlib.sha256(call_id.encode(errors="surrogatepass")).digest()[:HASH_BYTES]


def hashes_in(data: bytes) -> list[bytes]:
    """Splits a stored value into its hashes, and leaves out those that are all zeros. remembered_calls.py also uses
    this for the *fallback key*, which has the hashes of calls for which a full store took no record. Releases 1.x
    padded that key with zeros."""
    hashes = [data[start : start + HASH_BYTES] for start in range(0, len(data), HASH_BYTES)]
    return [call_hash for call_hash in hashes if any(call_hash)]


class LargeCalls:
    """Holds at least the last `keep` hashes, and less than one page more. Not thread-safe."""

    def __init__(self, stored: Mapping[str, Any], keep: int) -> None:
        """`stored`: the values under the key prefix of the actor's records, by the rest of the key. Raises
        `ValueUnreadable`."""
        self._keep = keep
        self._pages: dict[int, bytes] = {}
        """By number, oldest first. All but the last are full."""
        self._hashes: set[bytes] = set()
        try:
            self.apply({path: stored[path] for path in sorted(stored) if path.startswith(LARGE_CALLS)})
        except TypeError, ValueError:
            raise damaged("records") from None

    def __contains__(self, call_id: str) -> bool:
        return bool(self._hashes) and hash_of(call_id) in self._hashes

    def prepare(self, hashes: Iterable[bytes]) -> Changes:
        """Returns the changes that add these hashes, and remove the oldest pages beyond `keep`. Changes no memory."""
        new_hashes = [call_hash for call_hash in dict.fromkeys(hashes) if call_hash not in self._hashes]
        if not new_hashes:
            return {}
        first_number = next(iter(self._pages), 0)
        last_number = next(reversed(self._pages), 0)
        page_bytes = PAGE_CALLS * HASH_BYTES
        # The new hashes fill up the last page, and continue on new pages.
        tail = self._pages.get(last_number, b"") + b"".join(new_hashes)
        pages: dict[int, object] = {}
        for number, start in enumerate(range(0, len(tail), page_bytes), last_number):
            pages[number] = tail[start : start + page_bytes]
        surplus_pages = (len(self._hashes) + len(new_hashes) - self._keep) // PAGE_CALLS
        for number in range(first_number, first_number + min(surplus_pages, REMOVED_AT_ONCE)):
            pages[number] = MISSING  # deletes the page's key
        return {f"{LARGE_CALLS}{number:016x}": page for number, page in pages.items()}

    def apply(self, changes: Changes) -> None:
        """Call this when the result of `prepare` is committed."""
        for path, page in changes.items():
            number = int(path.removeprefix(LARGE_CALLS), 16)
            if page is MISSING:
                self._hashes.difference_update(hashes_in(self._pages.pop(number, b"")))
            else:
                self._pages[number] = page
                self._hashes.update(hashes_in(page))
