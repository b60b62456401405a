"""Every client call, blocking or `aio`, rejects invalid arguments with one of our errors, and changes nothing.

`CALLS` pairs each parameter with its invalid values. `store` is a real client of in-memory servers
(tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.errors import ConfigError

pytestmark = pytest.mark.quick

HALF = "\ud800"
HUGE = 10**400
NO_TEXT = (HALF, 5, None, [], b"x")
NO_NUMBER = ("x", HALF, [], -1, HUGE, 1.5)
NO_SECONDS = ("x", HALF, [], -1, HUGE)

CALLS: dict[str, tuple[tuple[Any, ...], Callable[[Any, Any], Any]]] = {
    "get": (NO_TEXT, lambda store, bad: store.get(bad)),
    "get_many": ((5, None), lambda store, bad: store.get_many(bad)),
    "get_many of a key": (NO_TEXT, lambda store, bad: store.get_many([bad])),
    "put_many": ((5, "x", []), lambda store, bad: store.put_many(bad)),
    "commit": ((5, "x", []), lambda store, bad: store.commit(then=bad)),
    "delete at a version": (NO_NUMBER, lambda store, bad: store.delete("a", if_version=bad)),
    "put with a fence": (NO_NUMBER, lambda store, bad: store.put("a", 1, fence=bad)),
    "put with the fence of an id": (
        NO_NUMBER,
        lambda store, bad: store.put("a", 1, fence=kv.types.LeaseToken("test", bad)),
    ),
    "scan": (NO_TEXT, lambda store, bad: store.scan(bad)),
    "watch": (NO_TEXT, lambda store, bad: store.watch(bad)),
    "watch since": (NO_NUMBER, lambda store, bad: store.watch(since=bad)),
    "watch for so long": (NO_SECONDS[:-1], lambda store, bad: store.watch(silence_s=bad)),
    "wait_for": (NO_TEXT, lambda store, bad: store.wait_for(bad)),
    "wait_for so long": (NO_SECONDS, lambda store, bad: store.wait_for("a", timeout_s=bad)),
    "lease": (NO_SECONDS, lambda store, bad: store.lease(ttl_s=bad)),
    "contenders": (NO_TEXT, lambda store, bad: store.contenders(bad)),
    "end_lease": (NO_NUMBER, lambda store, bad: store.end_lease(bad)),
    "lock": (NO_TEXT, lambda store, bad: store.lock(bad).acquire()),
    "lock for so long": (NO_SECONDS, lambda store, bad: store.lock("x", ttl_s=bad).acquire()),
    "semaphore": (NO_NUMBER, lambda store, bad: store.semaphore("x", permits=bad).acquire()),
    "barrier": (NO_NUMBER, lambda store, bad: store.barrier("x", parties=bad).wait()),
    "observe": (NO_TEXT, lambda store, bad: first(store.election(bad).observe())),
    "queue": (NO_TEXT, lambda store, bad: store.queue(bad).qsize()),
    "queue of a size": (NO_NUMBER, lambda store, bad: store.queue("x", bad).full()),
    "queue with tries": (NO_NUMBER, lambda store, bad: store.queue("x", tries=bad).claim()),
    "get_nowait_batch": (("x", None, -1, 1.5), lambda store, bad: store.queue("x").get_nowait_batch(bad)),
    "put_nowait_batch": ((5, None), lambda store, bad: store.queue("x").put_nowait_batch(bad)),
    "counter": (NO_TEXT, lambda store, bad: store.counter(bad).add()),
    "add": (("x", None, 1.5, HUGE), lambda store, bad: store.counter("x").add(bad)),
    "rate_limiter": (NO_TEXT, lambda store, bad: store.rate_limiter(bad, per_s=1).take()),
    "rate_limiter a second": (NO_NUMBER[:-1], lambda store, bad: store.rate_limiter("x", per_s=bad).take()),
    "take": (NO_NUMBER, lambda store, bad: store.rate_limiter("x", per_s=1).take(bad)),
    "transaction": (NO_TEXT, lambda store, bad: store.transact(reader(store, bad))),
}


def first(leaders: Any) -> Any:
    return anext(leaders) if inspect.isasyncgen(leaders) else next(leaders)


def reader(store: Any, key: Any) -> Any:
    async def read(transaction: kv.AsyncTransaction) -> Any:
        return await transaction.get(key)

    return (lambda transaction: transaction.get(key)) if isinstance(store, kv.Client) else read


@pytest.mark.parametrize("name", CALLS)
def test_an_invalid_argument_is_rejected(store: kv.Client, name: str) -> None:
    inputs, call = CALLS[name]

    async def awaited(bad: Any) -> None:
        given = call(store.aio, bad)
        if inspect.isawaitable(given):
            await given

    for bad in inputs:
        for rejected in (lambda bad=bad: call(store, bad), lambda bad=bad: asyncio.run(awaited(bad))):
            with pytest.raises((kv.OperationError, ConfigError)) as caught:
                rejected()
            assert getattr(caught.value, "outcome", "not_done") == "not_done"
    assert store.scan() == {}
    assert store.contenders() == []


def test_an_invalid_client_label_is_rejected() -> None:
    with pytest.raises(kv.InvalidArgument, match="a name"):
        kv.Client("test", label=HALF)
