"""`store.rate_limiter`: bursts, the order of waiters, cancelled callers and changed settings.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). The tests advance log time through
`servers.stamp_ms`. *Log time* is the clock that leaders stamp on log entries.
"""

from __future__ import annotations

import asyncio
import pickle
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv import client
from raft_actors.kv.recipes import rate_limiter
from tests.support import error_cases
from tests.support.kv.waiters import LONG_S, until
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the first waiter poll often, so that it soon notices when a test advances log time."""
    monkeypatch.setattr(rate_limiter, "ASK_AGAIN_S", 0.005)


def waiting() -> list[rate_limiter._Taker]:
    lines = [takers for (_, name), takers in list(rate_limiter._takers.items()) if name == "x"]
    return [taker for takers in lines for taker in list(takers._takers) if taker.has_waited]


async def when(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(LONG_S):
        while not condition():
            await asyncio.sleep(0.001)


def test_a_burst_passes_and_a_caller_that_cannot_be_served_in_time_is_rejected_at_once(store: kv.Client) -> None:
    limiter = store.rate_limiter("x", per_s=1 / 3600, burst=2)
    limiter.take(2, timeout_s=1e-6)
    began_s = time.monotonic()
    for timeout_s in (0, 600):
        with pytest.raises(kv.RateExceeded, match="after 3600") as rejection:
            limiter.take(timeout_s=timeout_s)
        assert not isinstance(rejection.value, TimeoutError), "no time has passed"
        with pytest.raises(kv.RateExceeded):
            asyncio.run(store.aio.rate_limiter("x").take(timeout_s=timeout_s))
    assert time.monotonic() - began_s < LONG_S
    assert not waiting()


@pytest.mark.parametrize(
    "bad", [{"per_s": 0}, {"per_s": "1"}, {"per_s": float("nan")}, {"per_s": 1e-300}, {"per_s": 1, "burst": 0}, {}]
)
def test_bad_settings_are_rejected(store: kv.Client, bad: dict[str, Any]) -> None:
    with error_cases.raises(kv.InvalidArgument if bad else error_cases.SETTING_MISSING):
        store.rate_limiter("x", **bad).take()
    with pytest.raises(kv.InvalidArgument):
        store.rate_limiter("x").configure(**bad)
    assert store.names() == []


def test_threads_and_coroutines_are_served_in_order_and_only_the_first_asks(
    store: kv.Client, servers: WatchedServers
) -> None:
    store.rate_limiter("x", per_s=1).take()
    calls = (
        lambda: store.rate_limiter("x").take(timeout_s=LONG_S),
        lambda: asyncio.run(store.aio.rate_limiter("x").take(timeout_s=LONG_S)),
    )
    # They name no rate, and the store forgets it whenever the bucket is full.
    with ThreadPoolExecutor(6) as threads:
        takes: list[Future[None]] = []
        for number in range(6):
            takes.append(threads.submit(calls[number % 2]))
            until(lambda: len(waiting()) == len(takes))
        assert [taker.may_ask for taker in waiting()] == [True] + [False] * 5
        with pytest.raises(kv.RateExceeded):
            store.rate_limiter("x").take(timeout_s=0)
        for number, take in enumerate(takes):
            servers.group.stamp_ms += 1000
            take.result(LONG_S)
            assert not any(later.done() for later in takes[number + 1 :])


@pytest.mark.long
def test_a_burst_of_callers_is_not_served_one_round_trip_after_the_other(
    store: kv.Client, servers: WatchedServers
) -> None:
    async def main() -> None:
        limiter = store.aio.rate_limiter("x", per_s=500)
        await limiter.take(500)
        takes = [asyncio.create_task(limiter.take()) for _ in range(500)]
        await when(lambda: len(waiting()) == 500)
        servers.group.batches.clear()
        servers.group.stamp_ms += 1000
        await asyncio.gather(*takes)

    asyncio.run(main())
    assert len(servers.group.batches) < 100


@pytest.mark.long
def test_callers_who_give_up_cost_the_others_nothing(store: kv.Client, servers: WatchedServers) -> None:
    """10 tokens a second, 20 calls a second, each cancelled after a second: three spans of 5 s in log time."""

    async def main() -> list[int]:
        limiter = store.aio.rate_limiter("x", per_s=10)
        takes: list[asyncio.Task[None]] = []
        passed = [0]
        for step in range(300):
            takes.append(asyncio.create_task(limiter.take()))
            if step >= 20:
                takes[step - 20].cancel()
            servers.group.stamp_ms += 50
            tokens = min(len(takes), 10 + step // 2)
            await when(lambda: sum(each.done() and not each.cancelled() for each in takes) >= tokens)  # noqa: B023
            if step % 100 == 99:
                passed.append(sum(each.done() and not each.cancelled() for each in takes))
        return passed[1:]

    assert asyncio.run(main()) == [59, 109, 159]


def test_the_tokens_of_a_cancelled_command_go_to_the_next_waiter(
    store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        limiter = store.aio.rate_limiter("x", per_s=1)
        await limiter.take()
        first, second = (asyncio.create_task(limiter.take()) for _ in range(2))
        await when(lambda: len(waiting()) == 2)
        submit = store._calls.submit

        def cancel_in_flight(*arguments: Any) -> Future[int]:
            monkeypatch.setattr(store._calls, "submit", submit)
            servers.group.stamp_ms += 1000
            first.cancel()
            return submit(*arguments)

        monkeypatch.setattr(store._calls, "submit", cancel_in_flight)
        await when(second.done)
        assert (first.cancelled(), second.result()) == (True, None)
        with pytest.raises(kv.RateExceeded):
            await limiter.take(timeout_s=0)

    asyncio.run(main())


def test_a_waiter_notices_a_change(store: kv.Client, servers: WatchedServers) -> None:
    limiter = store.rate_limiter("x", per_s=100 / 86_400, burst=10)
    limiter.take(10)
    with error_cases.SETTINGS_DIFFER.raises() as rejection:
        store.rate_limiter("x", per_s=100).take()
    assert (rejection.value.setting, rejection.value.outcome) == ("per_s", "not_done")
    with ThreadPoolExecutor(1) as threads:
        take = threads.submit(store.rate_limiter("x", per_s=100 / 86_400).take)
        until(waiting)
        store.rate_limiter("x").configure(per_s=100)
        servers.group.stamp_ms += 20
        take.result(LONG_S)
    assert limiter.settings() == {"per_s": 100, "burst": 10}
    limiter.take(timeout_s=0)  # a handle in use follows the store
    assert pickle.loads(pickle.dumps(limiter))._declared() == limiter._declared()


def test_all_names_are_listed(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "NAMES_MAX", 2)
    for name in "abcd":
        store.rate_limiter(name, per_s=1).take()
    assert store.names() == [("rate_limiter", name, {"per_s": 1}) for name in "abcd"]
    assert asyncio.run(store.aio.rate_limiter("b").delete())
    assert [named.name for named in asyncio.run(store.aio.names())] == ["a", "c", "d"]
    assert store.rate_limiter("b").settings() == {}


def test_an_empty_wait_queue_that_is_not_yet_collected_is_like_a_new_one(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the garbage collector decides when a waiter reads the settings, and a seed gives several runs."""
    monkeypatch.setattr(rate_limiter, "_takers", {})  # keeps every queue
    limiter = store.rate_limiter("x", per_s=0.001, burst=2)
    limiter.take()
    [takers] = rate_limiter._takers.values()
    unread_s, takers.backlog.read_s = takers.backlog.read_s, 1.0
    limiter.take()
    assert takers.backlog.read_s == unread_s
