"""`close()` ends a client's watches and waits, although another client of the process keeps the connection open.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). Tests with the `api` fixture run twice: with
blocking calls, and with `store.aio`.
"""

from __future__ import annotations

import gc
import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.recipes import rate_limiter
from raft_actors.kv.recipes.watch_hub import hub_of
from tests.support.kv.apis import Api
from tests.support.kv.waiters import LONG_S, until
from tests.support.kv.watched import WatchedServers


@pytest.fixture
def other(store: kv.Client, servers: WatchedServers) -> Iterator[kv.Client]:
    with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as other:
        assert other._calls.shared.get() is store._calls.shared.get()
        yield other


def in_background(call: Callable[[], Any]) -> Future[Any]:
    """Its thread is a daemon, so that a wait that never ends fails the test instead of hanging it."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as failure:
            future.set_exception(failure)

    threading.Thread(target=run, daemon=True).start()
    return future


def observe_twice(api: Api) -> None:
    leaders = api.store.election("held").observe()
    api.next(leaders)
    api.next(leaders)


WAITS: dict[str, Callable[[Api], Any]] = {
    "wait_for": lambda api: api.run(api.store.wait_for, "k", timeout_s=math.inf),
    "observe": observe_twice,
    "lock": lambda api: api.run(api.store.lock("held").acquire),
    "barrier": lambda api: api.run(api.store.barrier("x", parties=2).wait),
    "get": lambda api: api.run(api.store.queue("empty").get),
    "put": lambda api: api.run(api.store.queue("full").put, 2),
    "join": lambda api: api.run(api.store.queue("full").join),
}


@pytest.mark.parametrize("wait", WAITS)
def test_a_waiting_call_raises(store: kv.Client, other: kv.Client, api: Api, wait: str) -> None:
    other.queue("full", maxsize=1).put(1)
    hub = hub_of(other._calls.shared.get())
    with other.lock("held"):
        waiting = in_background(lambda: WAITS[wait](api))
        until(lambda: any(inbox.is_awaited for inbox in list(hub._inboxes)))
        store.close()
        assert isinstance(waiting.exception(LONG_S), kv.errors.ClientClosed)
    assert not hub._inboxes


def test_a_waiting_watch_raises(store: kv.Client, other: kv.Client, api: Api) -> None:
    changes = api.run(api.store.watch)
    waiting = in_background(lambda: api.next(changes))
    until(lambda: changes._subscription.inbox.is_awaited)
    store.close()
    assert isinstance(waiting.exception(LONG_S), kv.errors.ClientClosed)


def test_a_watch_delivers_neither_unread_nor_later_changes(store: kv.Client, other: kv.Client, api: Api) -> None:
    other.put("a", 1)
    closed, untouched = api.run(api.store.watch), other.watch("b")
    store.close()
    other.put("b", 2)
    assert next(untouched).value == 2
    for _ in range(2):
        with pytest.raises(kv.errors.ClientClosed):
            api.next(closed)


def test_a_watch_that_has_not_begun_raises(store: kv.Client, other: kv.Client) -> None:
    with closing(Api(store, is_aio=True)) as api:

        async def make() -> Any:
            return [store.aio.watch()]

        (unbegun,) = api.run(make)
        store.close()
        with pytest.raises(kv.errors.ClientClosed):
            api.next(unbegun)


def test_a_client_keeps_nothing_of_the_waits_that_have_ended(store: kv.Client) -> None:
    store.put("k", 1)
    store.wait_for("k")
    store.watch()
    gc.collect()
    assert not store._calls._on_close


@pytest.mark.long
def test_a_rate_limiter_call_queued_behind_another_client_ends_on_close(store: kv.Client, other: kv.Client) -> None:
    other.rate_limiter("x", per_s=0.001).take()
    first = in_background(other.rate_limiter("x").take)
    until(lambda: any(takers.backlog for takers in list(rate_limiter._takers.values())))
    second = in_background(store.rate_limiter("x").take)
    until(lambda: len(rate_limiter._takers[store._calls.store_key, "x"]._takers) == 2)
    store.close()
    assert isinstance(second.exception(LONG_S), kv.errors.ClientClosed)
    other.close()
    assert isinstance(first.exception(LONG_S), kv.errors.ClientClosed)
