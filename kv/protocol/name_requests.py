"""Builds the requests that change the settings of a recipe's name, and those of a rate limiter.

names.py and rate_limits.py have their bytes, and requests.py explains the fields of a `StoreRequest`.
"""

from __future__ import annotations

from functools import partial

from raft_actors.common.checks import plain
from raft_actors.kv.protocol import history_rows as rows
from raft_actors.kv.protocol import names, results
from raft_actors.kv.protocol.names import Declared, NameKind, Settings
from raft_actors.kv.protocol.queues import RESERVATIONS_MAX
from raft_actors.kv.protocol.rate_limits import encode_take
from raft_actors.kv.protocol.requests import StoreRequest, order_key


def configure(kind: NameKind, name: str, changes: Settings) -> StoreRequest[int]:
    """Request to change the settings of a name. Its `count`, like that of `forget`, is the number of waiters that
    the change may admit."""
    data, keys = names.encode_configure(kind, name, changes), (order_key("settings", name),)
    return StoreRequest("configure", data, results.decode_number, keys=keys, count=RESERVATIONS_MAX).about(name)


def forget(kind: NameKind, name: str) -> StoreRequest[bool]:
    """Request to remove the settings of a name. Its result says whether there were any."""
    data, keys = names.encode_forget(kind, name), (order_key("settings", name),)
    request = StoreRequest("forget", data, results.decode_removed, keys=keys, is_exempt=True, count=RESERVATIONS_MAX)
    return request.about(name)


def take(name: str, count: int, declared: Declared) -> StoreRequest[int]:
    """Request for tokens; its result is the number that are left."""
    data, measure = encode_take(name, plain(count), declared), partial(rows.always, "granted")
    return StoreRequest("take", data, results.decode_number, is_exempt=True).about(name, measure)
