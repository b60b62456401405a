"""Every call ends near its timeout while the client's sender thread is stalled, blocking and with `store.aio`."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.recipes.rate_limiter import _RateLimiter
from raft_actors.kv.recipes.wait_queue import WaitQueue
from tests.support.kv.apis import Api
from tests.support.kv.waiters import LONG_S
from tests.support.kv.watched import WatchedServers

SHORT_S = 0.05
ENDED_S = 10.0
"""A call that has not ended by then waits for the sender thread."""


class Stall:
    """Makes the sender thread of `store` wait, from `begin` on."""

    def __init__(self, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._is_wanted, self._has_begun, self.is_over = threading.Event(), threading.Event(), threading.Event()
        run_once = GroupClient._run_once
        monkeypatch.setattr(GroupClient, "_run_once", lambda client: self._wait() or run_once(client))
        self.store = kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers))

    def begin(self) -> None:
        self.store._calls.timeout_s = SHORT_S  # only now, so that a busy machine cannot fail the preparation
        self._is_wanted.set()
        self.store._calls.shared.get()._wake()
        assert self._has_begun.wait(LONG_S)

    def begin_before(self, owner: type, method: str, when: Callable[..., bool] = lambda *_: True) -> None:
        original = getattr(owner, method)

        def stalling(*arguments: Any) -> Any:
            if when(*arguments):
                self.begin()
            return original(*arguments)

        self._monkeypatch.setattr(owner, method, stalling)

    def _wait(self) -> None:
        if self._is_wanted.is_set():
            self._has_begun.set()
            self.is_over.wait()


@pytest.fixture
def stall(servers: WatchedServers, clocks: object, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stall]:
    for name, module in list(sys.modules.items()):
        if name.startswith("raft_actors.") and "WAIT_GRACE_S" in vars(module):
            monkeypatch.setattr(module, "WAIT_GRACE_S", 0)
    monkeypatch.setattr("raft_actors.client.stalls.CHECK_S", 0.01)
    given = Stall(servers, monkeypatch)
    with given.store:
        yield given


def ack(api: Api, stall: Stall) -> None:
    jobs = api.store.queue("jobs")
    api.run(jobs.put, 1)
    claim = api.run(jobs.claim)
    stall.begin()
    api.run(claim.ack)


def withdrawal(api: Api, stall: Stall) -> None:
    api.run(api.store.semaphore("gpu", permits=1).acquire)
    stall.begin_before(WaitQueue, "_give_up")
    api.run(api.store.semaphore("gpu").acquire, timeout_s=SHORT_S)


def withdrawal_at_a_barrier(api: Api, stall: Stall) -> None:
    stall.begin_before(WaitQueue, "_give_up")
    api.run(api.store.barrier("all", parties=2).wait, timeout_s=SHORT_S)


def take_after_a_wait(api: Api, stall: Stall) -> None:
    limiter = api.store.rate_limiter("llm", per_s=20, burst=1)
    api.run(limiter.take)
    stall.begin_before(_RateLimiter, "_ask", lambda _, taker: taker.has_waited)
    api.run(limiter.take, timeout_s=1)


def at_once(call: Callable[[Any], Any]) -> Callable[[Api, Stall], None]:
    def stalled(api: Api, stall: Stall) -> None:
        stall.begin()
        api.run(call, api.store)

    return stalled


CALLS: dict[str, Callable[[Api, Stall], None]] = {
    **{call.__name__: call for call in (ack, withdrawal, withdrawal_at_a_barrier, take_after_a_wait)},
    "take": at_once(lambda store: store.rate_limiter("llm", per_s=1).take(timeout_s=SHORT_S)),
    "put": at_once(lambda store: store.put("k", 1)),
    "get": at_once(lambda store: store.get("k")),
    "delete_prefix": at_once(lambda store: store.delete_prefix("k")),
    "lease": at_once(lambda store: store.lease()),
    "acquire": at_once(lambda store: store.lock("x").acquire(timeout_s=SHORT_S)),
    "enqueue": at_once(lambda store: store.queue("jobs").put(1, timeout=SHORT_S)),
    "claim": at_once(lambda store: store.queue("jobs").claim()),
    "wait_for": at_once(lambda store: store.wait_for("k")),
}


@pytest.mark.parametrize("is_aio", [False, True], ids=["blocking", "aio"])
@pytest.mark.parametrize("name", CALLS)
def test_a_call_ends(stall: Stall, name: str, is_aio: bool) -> None:
    def call() -> None:
        with closing(Api(stall.store, is_aio=is_aio)) as api:
            CALLS[name](api, stall)

    with ThreadPoolExecutor(1) as thread:
        try:
            assert isinstance(thread.submit(call).exception(ENDED_S), kv.Timeout)
        finally:
            stall.is_over.set()
