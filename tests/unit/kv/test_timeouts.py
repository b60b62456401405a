"""`timeout_s=None` means no limit, and an omitted timeout means that of the client or of the lock or barrier.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). Setting `servers.holding` simulates an
outage. `await done(x)` awaits `x` only with `store.aio`.
"""

from __future__ import annotations

import copy
import math
import pickle
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import wait as wait_for_futures
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv import calls
from tests.support.kv.apis import Api, done
from tests.support.kv.waiters import LONG_S, until
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick

SHORT_S = 0.05
"""The client's timeout in these tests."""


@pytest.fixture
def thread(store: kv.Client) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as given:
        yield given
        store.close()  # or a failed test would wait for its call without a limit


def outlasts_the_timeout(call: Future[Any]) -> bool:
    """Whether the call is still running after several times `SHORT_S`."""
    return not wait_for_futures([call], timeout=4 * SHORT_S).done


async def read_in(transaction: Any) -> Any:
    return await done(transaction.get("k"))


REQUESTS: dict[str, Callable[..., Any]] = {
    "get": lambda api, **timeout: api.run(api.store.get, "k", **timeout),
    "put": lambda api, **timeout: api.run(api.store.put, "k", 2, **timeout),
    "get_many": lambda api, **timeout: api.run(api.store.get_many, ["k"], **timeout),
    "delete_prefix": lambda api, **timeout: api.run(api.store.delete_prefix, "k", **timeout),
    "transact": lambda api, **timeout: api.transact(read_in, **timeout),
    "lease": lambda api, **timeout: api.run(api.store.lease, **timeout),
    "counter": lambda api, **timeout: api.run(api.store.counter("n").add, **timeout),
    "claim": lambda api, **timeout: api.run(api.store.queue("jobs").claim, **timeout),
    "peek": lambda api, **timeout: api.run(api.store.queue("jobs").peek, **timeout),
}


@pytest.mark.long
@pytest.mark.parametrize("call", REQUESTS.values(), ids=REQUESTS)
def test_only_none_outlasts_an_outage_beyond_the_clients_timeout(
    store: kv.Client, servers: WatchedServers, api: Api, thread: ThreadPoolExecutor, call: Callable[..., Any]
) -> None:
    store.put("k", 1)
    store.queue("jobs").put_nowait_batch(["a", "b"])
    servers.holding, store._calls.timeout_s = True, SHORT_S
    with pytest.raises((kv.Timeout, kv.NoQuorum)):
        call(api)
    waiting = thread.submit(call, api, timeout_s=None)
    assert outlasts_the_timeout(waiting)
    store._calls.timeout_s = LONG_S
    servers.release_all()
    assert waiting.result(LONG_S) is not None


WAITS: dict[str, Callable[[Any], Any]] = {
    "claim": lambda store: store.queue("jobs").claim(timeout_s=None),
    "claim_many": lambda store: store.queue("jobs").claim_many(2, timeout_s=None),
    "wait_for": lambda store: store.wait_for("k", timeout_s=None),
    "acquire": lambda store: store.lock("x", timeout_s=SHORT_S).acquire(timeout_s=None),
    "acquire as in threading": lambda store: store.lock("x", timeout_s=SHORT_S).acquire(timeout=None),
}


@pytest.mark.long
@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
def test_none_waits_for_another_caller_beyond_the_clients_timeout(
    store: kv.Client, api: Api, thread: ThreadPoolExecutor, wait: Callable[[Any], Any]
) -> None:
    with store.lock("x"):
        store._calls.timeout_s = SHORT_S
        waiting = thread.submit(api.run, wait, api.store)
        assert outlasts_the_timeout(waiting)
        store._calls.timeout_s = LONG_S
    store.put("k", 1)
    store.queue("jobs").put("job")
    assert waiting.result(LONG_S)


@pytest.mark.long
def test_none_overrides_the_timeout_of_a_barrier(store: kv.Client, api: Api, thread: ThreadPoolExecutor) -> None:
    barrier = api.store.barrier("b", parties=2, timeout_s=SHORT_S)
    with pytest.raises(kv.Timeout):
        api.run(barrier.wait)
    waiting = thread.submit(api.run, barrier.wait, timeout_s=None)
    assert outlasts_the_timeout(waiting)
    assert {store.barrier("b", parties=2).wait(timeout_s=LONG_S), waiting.result(LONG_S)} == {0, 1}


def test_a_client_may_have_no_limit_and_a_call_may_still_have_one(servers: WatchedServers, store: kv.Client) -> None:
    with kv.Client("test", timeout_s=None, make_client=lambda: GroupClient("test", servers)) as patient:
        with patient.lock("x") as held:
            patient.put("k", 1, fence=held)
        servers.holding = True
        reading = patient.submit_get("k")
        until(lambda: not servers._held.empty())
        # On a slow machine the client waits longer for the held read, so this one may never leave the queue.
        with pytest.raises((kv.Timeout, kv.NoQuorum, kv.errors.Overloaded), match=f"within {SHORT_S} s"):
            patient.get("k", timeout_s=SHORT_S)
        servers.release_all()
        assert reading.result(LONG_S) == 1
        assert repr(pickle.loads(pickle.dumps(patient))) == repr(patient)


LIMITED_WAITS: dict[str, Callable[[kv.Client], Any]] = {
    "acquire": lambda store: store.lock("x").acquire(timeout_s=SHORT_S),
    "barrier": lambda store: store.barrier("b", parties=2).wait(timeout_s=SHORT_S),
    "claim": lambda store: store.queue("jobs").claim(timeout_s=SHORT_S),
    "put": lambda store: store.queue("jobs").put(1, timeout=SHORT_S),
    "join": lambda store: store.queue("jobs").join(timeout_s=SHORT_S),
    "take": lambda store: store.rate_limiter("r", per_s=1).take(timeout_s=SHORT_S),
    "wait_for": lambda store: store.wait_for("k", timeout_s=SHORT_S),
}


@pytest.mark.parametrize("wait", LIMITED_WAITS.values(), ids=LIMITED_WAITS)
def test_a_wait_with_a_limit_ends_in_an_outage_although_its_client_has_none(
    store: kv.Client,
    servers: WatchedServers,
    thread: ThreadPoolExecutor,
    monkeypatch: pytest.MonkeyPatch,
    wait: Callable[[kv.Client], Any],
) -> None:
    monkeypatch.setattr(calls, "GRACE_S", SHORT_S)
    store.put("connected", 1)
    servers.holding, store._calls.timeout_s = True, math.inf
    try:
        assert isinstance(thread.submit(wait, store).exception(LONG_S), kv.Timeout | kv.NoQuorum)
    finally:
        store._calls.timeout_s = LONG_S
        servers.release_all()


def test_use_default_survives_pickling_and_has_a_readable_repr() -> None:
    assert pickle.loads(pickle.dumps(kv.USE_DEFAULT)) is copy.deepcopy(kv.USE_DEFAULT) is kv.USE_DEFAULT
    assert repr(kv.USE_DEFAULT) == "USE_DEFAULT"
