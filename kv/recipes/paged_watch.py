"""A watch for a reader that keeps its own copy of millions of keys, such as a host's timers.

A `Watch` (watch.py) first collects all keys, sorts them and decodes each value, and it remembers every key. A
`PagedWatch` keeps nothing. It hands over each page of its scan at once, and between the pages the writes since the scan
began. The reader applies these *batches* in order. Its copy is right after the last batch, though not before:

- A page is a linearizable read, so the page is never older than a write that was handed over before it.
- A write may be older than a page that was handed over before it. For example, a page has version 9 of a key, and the
  write of version 7 follows. But then the write of version 9 follows too, because the last batch has all writes up to a
  moment after the last page.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from raft_actors.common.closing import Closing
from raft_actors.kv.calls import NEVER, Waiter
from raft_actors.kv.errors import HistoryGone
from raft_actors.kv.protocol.commands import SCAN_LIMIT_DEFAULT
from raft_actors.kv.protocol.encoded import Encoded, Versioned
from raft_actors.kv.protocol.watch import News
from raft_actors.kv.recipes.subscription import Subscription

Batch: TypeAlias = dict[str, Versioned[Encoded] | None]
"""Keys with their values. None: the key was removed."""

_GAP: Final = "the store has discarded changes that this watch has not seen: read all keys again"


class PagedWatch(Closing):
    """The keys under a prefix, and then their changes, for one thread.

    After a gap, a method raises `HistoryGone`, and the reader has to call `read_all` again. The methods raise
    `NoQuorum` if the store is silent for `silence_s` seconds, and `ClientClosed` once any thread has called `close`.
    """

    def __init__(self, waiter: Waiter, prefix: str, silence_s: float) -> None:
        self._calls = waiter.calls
        self._prefix = prefix
        self._subscription = Subscription(waiter, prefix.encode(), NEVER, silence_s=silence_s)

    def close(self) -> None:
        self._subscription.close()

    def read_all(self) -> Iterator[Batch]:
        """Yields batches that together give all keys as they were at one moment."""
        self._subscription.begin()
        self._writes_until_now()  # the pages cover these writes, and the subscription delivers all later ones
        start_after = None
        while self._subscription.is_open:
            request = self._calls.requests.page(self._prefix, start_after, SCAN_LIMIT_DEFAULT)
            reading = self._subscription.try_call(request)
            page = self._calls.run(reading)
            if page is None:
                yield self._writes_until_now()  # waits for the end of the outage; the earlier pages stay valid
                continue
            yield dict(page.items)
            if not page.more:
                break
            start_after = next(reversed(page.items))
            yield from self._writes_at_hand()
        yield self._writes_until_now()

    def next_writes(self) -> Batch:
        """Waits for the next writes."""
        delivery = self._calls.run(self._subscription.receive())
        if delivery is None:
            raise HistoryGone(_GAP)
        return _batch_of([delivery.news])

    def _writes_at_hand(self) -> Iterator[Batch]:
        """Yields the writes that have arrived. Unread writes would fill the inbox during a long scan, and cause a gap.
        Writes that arrive meanwhile are left for the next call, so that busy writers cannot stop the scan."""
        inbox = self._subscription.inbox
        arrived_bytes = inbox.delivered_bytes
        while inbox.read_bytes < arrived_bytes:
            yield self.next_writes()

    def _writes_until_now(self) -> Batch:
        news = self._calls.run(self._subscription.until_fresh())
        if news is None:
            raise HistoryGone(_GAP)
        return _batch_of(news)


def _batch_of(news: Iterable[News]) -> Batch:
    """Returns the last write of each key."""
    batch: Batch = {}
    for each in news:
        for version, key, _, _, value in each.changes:
            batch[key.decode()] = None if value is None else Versioned(Encoded(value), version)
    return batch
