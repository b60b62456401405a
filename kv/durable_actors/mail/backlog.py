"""Waits for a moment at which no stored message under a prefix is due. It only reads.

The commit that applies a message also stores the messages that its method has sent. So a chain of messages has a stored
key at every moment until its end. But a scan reads each page at another moment, and misses a chain that moves from a
later page to an earlier one. So the wait also follows the writes during its scan, which the store reports as *news*.
docs/internals/design/entities.md has the safety argument.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from typing import Final

from raft_actors.errors import ServiceUnavailable, Timeout
from raft_actors.kv.calls import left_s
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.layout import KEYS_AT_ONCE, StoredMessage, is_failed_message
from raft_actors.kv.durable_actors.time_of_day import time_of_day_ms
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.recipes.subscription import ReadSubscription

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
    """Scans the messages, and then checks the writes since the scan began. Every stored message is in one or both."""
    with ReadSubscription(store._waiter, prefix.encode(), until_s) as subscription:
        subscription.begin()
        if store._calls.run(subscription.until_fresh()) is None:
            return False
        first_due_ms = math.inf
        for page in _pages(store, prefix, until_s):
            first_due_ms = min([first_due_ms, *(_due_ms(store, message) for message in page)])
            if first_due_ms <= time_of_day_ms(store):
                return False
        if (news := store._calls.run(subscription.until_fresh())) is None:
            return False
    last_values = {key: value for each in news for _, key, _, _, value in each.changes}
    written = (
        Encoded(value)
        for key, value in last_values.items()
        if value is not None and not is_failed_message(key.decode())
    )
    return min([first_due_ms, *(_due_ms(store, message) for message in written)]) > time_of_day_ms(store)


def _due_ms(store: Client, message: Encoded) -> int:
    return StoredMessage.summary_of(store._requests.decode_one_of(message)).due_ms


def _pages(store: Client, prefix: str, until_s: float) -> Iterator[list[Encoded]]:
    """Yields the stored messages, except the failed ones. Raises `ServiceUnavailable` at the deadline."""
    start_after = None
    while time.monotonic() < until_s:
        page = store._calls.wait(store._requests.page(prefix, start_after, KEYS_AT_ONCE), left_s(until_s))
        yield [found.value for key, found in page.items.items() if not is_failed_message(key)]
        if not page.more:
            return
        start_after = next(reversed(page.items))
    raise Timeout("the messages were not all read in time: wait again")
