"""Waits for a moment at which no stored message under a prefix is due. It only reads.

The commit that applies a message also stores the messages that its method has sent. So a chain of messages has a stored
key at every moment until its end. But a scan reads each page at another moment, and misses a chain that moves from a
later page to an earlier one. So the wait also follows the writes during its scan.
docs/internals/design/entities.md has the safety argument.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator, Mapping
from typing import Final

from raft_actors.errors import ServiceUnavailable, Timeout
from raft_actors.kv.calls import left_s
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.layout import KEYS_AT_ONCE
from raft_actors.kv.durable_actors.messages.stored import StoredMessage, is_failed_message
from raft_actors.kv.durable_actors.store import follow_writes, read_page, time_of_day_ms, writes_so_far
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.values import decode_listed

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
    with follow_writes(store, prefix, until_s) as subscription:
        subscription.begin()
        if writes_so_far(store, subscription) is None:
            return False
        first_due_ms = math.inf
        for page in _pages(store, prefix, until_s):
            if (first_due_ms := min(first_due_ms, _first_due_ms(page))) <= time_of_day_ms(store):
                return False
        if (written := writes_so_far(store, subscription)) is None:
            return False
    return min(first_due_ms, _first_due_ms(written)) > time_of_day_ms(store)


def _first_due_ms(messages: Mapping[str, Encoded]) -> float:
    waiting = (decode_listed(value, False) for key, value in messages.items() if not is_failed_message(key))
    return min((StoredMessage.summary_of(value).due_ms for value in waiting), default=math.inf)


def _pages(store: Client, prefix: str, until_s: float) -> Iterator[dict[str, Encoded]]:
    """Yields the stored messages. Raises `ServiceUnavailable` at the deadline."""
    start_after = None
    while time.monotonic() < until_s:
        page, has_more = read_page(store, prefix, start_after, KEYS_AT_ONCE, left_s(until_s))
        yield {key: found.value for key, found in page.items()}
        if not has_more:
            return
        start_after = next(reversed(page))
    raise Timeout("the messages were not all read in time: wait again")
