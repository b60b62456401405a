"""Builds the requests of queues, and encodes their items.

queues.py has their bytes, and requests.py explains the fields of a `StoreRequest`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import partial
from typing import Any

from raft_actors.common.checks import plain
from raft_actors.kv.config import Limits
from raft_actors.kv.errors import InvalidArgument
from raft_actors.kv.protocol import commands, results
from raft_actors.kv.protocol import history_rows as rows
from raft_actors.kv.protocol import leases as lease_commands
from raft_actors.kv.protocol import queues as queue_commands
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX, Opcode
from raft_actors.kv.protocol.queues import (
    PURGED_MAX,
    TEXT_BYTES_MAX,
    AwaitCapacity,
    ClaimItems,
    Enqueue,
    Granted,
    Item,
    NewItem,
    Peeked,
    Purge,
    Purged,
    QueueState,
    Release,
)
from raft_actors.kv.protocol.requests import DELAY, Requests, StoreRequest, order_key


def new_item(requests: Requests, value: Any, key: str | None = None, delay_s: float = 0) -> NewItem:
    """An item for a queue. Raises `InvalidArgument`, and the errors of `encode`."""
    encoded_key = b"" if key is None else item_key(key)
    return NewItem(requests.encode(value).data, encoded_key, delay_ms(delay_s))


def item_key(key: str) -> bytes:
    """Encodes the `key=` of an item. Raises `InvalidArgument`."""
    try:
        return commands.encode_name(plain(key))
    except InvalidArgument:
        raise InvalidArgument(f"key={key!r:.80} must be a str of 1 to {TEXT_BYTES_MAX} bytes of UTF-8") from None


def new_items(requests: Requests, values: Iterable[Any]) -> list[NewItem]:
    if not isinstance(values, Iterable):
        raise InvalidArgument(f"a {type(values).__name__} is not a batch of items: pass a list or another iterable")
    items, size_bytes = list[NewItem](), 0
    for count, value in enumerate(values, 1):
        items.append(NewItem(data := requests.encode(value).data))
        if (size_bytes := size_bytes + len(data)) > requests.limits.batch_bytes_max or count > CALL_KEYS_MAX:
            requests.check_call(count, "items", size_bytes)
    return items


def delay_ms(delay_s: float) -> int:
    """Converts an item's delay to milliseconds. Raises `InvalidArgument`."""
    seconds: float = DELAY("delay_s", delay_s)
    return math.ceil(round(seconds * 1000, 6))  # the rounding keeps a float's error from adding a millisecond


def enqueue(limits: Limits, enqueue: Enqueue) -> StoreRequest[int]:
    """Request to append items. Its result is the number that were added."""
    data, count = queue_commands.encode_enqueue(enqueue, limits=limits), len(enqueue.items)
    keys = (order_key("queue", enqueue.name),) if count else ()
    request = StoreRequest("enqueue", data, results.decode_number, keys=keys, is_exempt=not count, count=count or 1)
    return request.about(enqueue.name, rows.enqueue_columns if count else None)


def claim(limits: Limits, claim: ClaimItems, acked_count: int) -> StoreRequest[Granted | None]:
    """`acked_count`: the number of items that it acknowledges."""
    data = queue_commands.encode_claim(claim, limits=limits)
    count = max(claim.most, acked_count)
    request = StoreRequest("claim", data, queue_commands.decode_granted, is_exempt=True, count=count)
    request.is_sheddable = not claim.ack
    return request.about(claim.name, partial(rows.grant_columns, "empty"))


def await_capacity(asked: AwaitCapacity) -> StoreRequest[Granted | None]:
    data = queue_commands.encode_await_capacity(asked)
    request = StoreRequest("await_room", data, queue_commands.decode_granted, is_exempt=True)
    return request.about(asked.name, partial(rows.grant_columns, "rejected"))


def acknowledge(lease_id: int, count: int, name: str | bytes | None) -> StoreRequest[int]:
    data = lease_commands.encode_for_lease(Opcode.ACKNOWLEDGE, lease_id)
    request = StoreRequest("ack", data, results.decode_number, is_exempt=True, count=count)
    request.is_sheddable = False  # the work is done, and would be done again
    return request.about(name, partial(rows.always, "released"))


def release(lease_id: int, release: Release, count: int, name: bytes) -> StoreRequest[bool]:
    """Request to end a claim on `count` items, or a queue's waiter. Its result: whether the lease was active."""
    data = queue_commands.encode_release(lease_id, release)
    request = StoreRequest("end_lease", data, results.decode_removed, is_urgent=True, count=count)
    return request.about(name, rows.release_columns)


def put_back(name: bytes, claim: int, items: list[Item]) -> StoreRequest[int]:
    data = queue_commands.encode_put_back(name, claim, items)
    request = StoreRequest("enqueue", data, results.decode_number, is_exempt=True, count=len(items))
    request.is_sheddable = False  # the items would be lost
    return request.about(name, rows.enqueue_columns)


def claimed(lease_id: int, start_after: int, count: int) -> StoreRequest[list[Item]]:
    query = queue_commands.encode_claimed_query(lease_id, start_after)
    return StoreRequest("claimed", query, queue_commands.decode_items, "linearizable", count=count)


def dead_letters(name: str, start_after: int, limit: int) -> StoreRequest[list[Item]]:
    query = queue_commands.encode_dead_query(commands.encode_name(name), start_after, limit)
    return StoreRequest("dead_letters", query, queue_commands.decode_items, "linearizable", count=limit).about(name)


def peek(name: str, start_after: int, limit: int) -> StoreRequest[Peeked]:
    query = queue_commands.encode_peek(commands.encode_name(name), start_after, limit)
    return StoreRequest("peek", query, queue_commands.decode_peeked, "linearizable", count=limit).about(name)


def queue(name: str, items_max: int) -> StoreRequest[QueueState]:
    query = queue_commands.encode_queue_query(commands.encode_name(name), items_max)
    return StoreRequest("queue", query, queue_commands.decode_queue, "linearizable", count=max(1, items_max)).about(
        name
    )


def purge(purge: Purge) -> StoreRequest[Purged]:
    data, count = queue_commands.encode_purge(purge), min(purge.last - purge.first + 1, PURGED_MAX)
    return StoreRequest("purge_queue", data, queue_commands.decode_purged, is_exempt=True, count=count).about(
        purge.name
    )
