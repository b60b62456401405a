"""Waits for a moment at which no stored message of `kv.send` is due, for `Entities.wait_until_delivered`.

Suppose that the method of message 1 sends message 2. One commit deletes the key of message 1 and stores message 2, so
one of the two keys exists at every moment. But a scan reads its pages at different moments. If that commit falls
between two pages, message 2 may appear in a page that was already read, and message 1 vanish from a page that is still
unread. The scan then sees neither message.

So the wait also subscribes to the writes that happen during its scan. A message that is stored at the end was either
unchanged throughout, and so is in a page, or is among those writes.

A *failed* message, whose method has raised after a change, is ignored, because it runs again only at an operator's
request. This file writes nothing.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator, Mapping
from typing import Final

from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE
from raft_actors.addons.durable_actors.messages.stored import StoredMessage, is_failed_message
from raft_actors.addons.durable_actors.store import (
    Client,
    Encoded,
    decode_listed,
    follow_writes,
    read_page,
    time_of_day_ms,
    writes_so_far,
)
from raft_actors.common.clock import TimeLimit
from raft_actors.common.retry import Backoff
from raft_actors.errors import ServiceUnavailable, Timeout

FIRST_PAUSE_S: Final = 0.01
PAUSE_S_MAX: Final = 0.5


def wait_until_none_is_due(store: Client, prefix: str, limit: TimeLimit) -> bool:
    """Returns True once a moment was seen at which no message under `prefix` was due, or False at the deadline."""
    backoff = Backoff(FIRST_PAUSE_S, PAUSE_S_MAX)
    while not limit.has_passed:
        with contextlib.suppress(ServiceUnavailable):
            if _proves_none_due(store, prefix, limit):
                return True
        time.sleep(min(backoff.next_pause(), limit.next_timeout_s))
    return False


def _proves_none_due(store: Client, prefix: str, limit: TimeLimit) -> bool:
    """Scans the messages, and then checks the writes since the scan began. Returns False if a message is due, or if the
    subscription has missed writes, in which case `writes_so_far` returns None."""
    with follow_writes(store, prefix, limit) as subscription:
        subscription.begin()
        if writes_so_far(store, subscription) is None:
            return False
        first_due_ms = math.inf
        for page in _pages(store, prefix, limit):
            first_due_ms = min(first_due_ms, _first_due_ms(page))
            if first_due_ms <= time_of_day_ms(store):
                return False
        written = writes_so_far(store, subscription)
        if written is None:
            return False
    return min(first_due_ms, _first_due_ms(written)) > time_of_day_ms(store)


def _first_due_ms(messages: Mapping[str, Encoded]) -> float:
    """Returns the earliest due time of these messages, apart from the failed ones; infinity if there is none."""
    first_due_ms = math.inf
    for key, value in messages.items():
        if not is_failed_message(key):
            message = StoredMessage.summary_of(decode_listed(value, allow_pickle=False))
            first_due_ms = min(first_due_ms, message.due_ms)
    return first_due_ms


def _pages(store: Client, prefix: str, limit: TimeLimit) -> Iterator[dict[str, Encoded]]:
    """Yields the stored messages. Raises `ServiceUnavailable` at the deadline."""
    start_after = None
    while not limit.has_passed:
        page, has_more = read_page(store, prefix, start_after, KEYS_AT_ONCE, limit.next_timeout_s)
        yield {key: found.value for key, found in page.items()}
        if not has_more:
            return
        start_after = next(reversed(page))  # the page's last key
    raise Timeout("the messages were not all read in time: wait again")
