"""Waits for a moment at which no stored message under a prefix is due. It only reads, and holds one page at a time.

The commit that applies a message also stores the messages that its method has sent. So a chain of messages has a stored
key at every moment until its end. But a scan reads each page at another moment, and misses a chain that moves from a
later page to an earlier one. docs/internals/design/entities.md has the safety argument.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Final

from raft_actors.errors import ServiceUnavailable, Timeout
from raft_actors.kv.calls import left_s
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.layout import KEYS_AT_ONCE, StoredMessage
from raft_actors.kv.durable_actors.mail.dispatcher import time_of_day_ms

FIRST_PAUSE_S: Final = 0.01
PAUSE_S_MAX: Final = 0.5


def wait_until_none_is_due(store: Client, prefix: str, until_s: float) -> bool:
    """Returns False if no such moment was seen before `until_s`, a time of the monotonic clock."""
    pause_s = FIRST_PAUSE_S
    while time.monotonic() < until_s:
        with contextlib.suppress(ServiceUnavailable):
            if _proves_none_due(store, prefix, until_s):
                return True
        time.sleep(min(pause_s, left_s(until_s)))
        pause_s = min(2 * pause_s, PAUSE_S_MAX)
    return False


def _proves_none_due(store: Client, prefix: str, until_s: float) -> bool:
    newest = page_count = 0
    for page in _pages(store, prefix, until_s):
        if any(is_due for _, is_due in page):
            return False
        newest, page_count = max([newest, *(version for version, _ in page)]), page_count + 1
    if page_count == 1:
        return True
    # A key that is read after the count, with a version from before the count, was among the counted keys.
    stored_count = store.count(prefix, timeout_s=left_s(until_s))
    messages = (message for page in _pages(store, prefix, until_s) for message in page)
    return stored_count == sum(version <= newest and not is_due for version, is_due in messages)


def _pages(store: Client, prefix: str, until_s: float) -> Iterator[list[tuple[int, bool]]]:
    """Yields each message's version, and whether the message is due. Raises `ServiceUnavailable` at the deadline."""
    start_after = None
    while time.monotonic() < until_s:
        page = store._calls.wait(store._requests.page(prefix, start_after, KEYS_AT_ONCE), left_s(until_s))
        now_ms, decode = time_of_day_ms(store), store._requests.decode_one_of
        yield [(x.version, StoredMessage.summary_of(decode(x.value)).due_ms <= now_ms) for x in page.items.values()]
        if not page.more:
            return
        start_after = next(reversed(page.items))
    raise Timeout("the messages were not all read in time: wait again")
