"""Guarantees of docs/guide/calls.md that span several calls: API parity, timeouts, leases and ordering.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import inspect
import queue
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray.util.queue

import raft_actors
from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.recipes import renewal
from tests.support import error_cases
from tests.support.kv.clocks import Clocks
from tests.support.kv.store import Store
from tests.support.kv.waiters import LONG_S, contender_count, until
from tests.support.kv.watched import WatchedServers


def public_calls(of: type) -> dict[str, Any]:
    return {name: call for name, call in vars(of).items() if not name.startswith("_")}


def test_every_coordination_call_is_on_aio(store: kv.Client) -> None:
    names = {name for name in public_calls(kv.Client) if not name.startswith("submit_")} - {"servers", "close"}
    names -= {"mark_step"}  # it never waits, so a coroutine uses the same call
    assert len(names) > 20
    for name in sorted(names - {"transact"}):  # its function is a coroutine function there
        twins = getattr(store, name), getattr(store.aio, name)
        assert inspect.signature(twins[0]).parameters == inspect.signature(twins[1]).parameters


def test_a_client_encodes_a_value_as_it_would_store_it(store: kv.Client) -> None:
    store.put("a", store.encode({1, 2}))
    assert store.get("a") == kv.decode(store.aio.encode({1, 2})) == {1, 2}
    strict = kv.Client("test", allow_pickle=False, limits=kv.Limits(value_bytes_max=10))
    with error_cases.VALUE_NOT_NATIVE.raises():
        strict.encode({1, 2})
    with error_cases.VALUE_TOO_LARGE.raises():
        strict.encode(bytes(11))


def test_a_queue_has_the_methods_and_errors_of_rays_queue(store: kv.Client) -> None:
    def arguments(call: Any) -> list[tuple[str, Any]]:
        return [(each.name, each.default) for each in inspect.signature(call).parameters.values()]

    for name, call in public_calls(ray.util.queue.Queue).items():
        rays, ours = arguments(call)[1:], arguments(getattr(store.queue("jobs"), name))
        assert ours[: len(rays)] == rays, name
    assert all(issubclass(each, queue.Empty) for each in (kv.Empty, ray.util.queue.Empty))
    assert all(issubclass(each, queue.Full) for each in (kv.Full, ray.util.queue.Full))


def test_setup_errors_derive_from_request_rejected() -> None:
    for error in (raft_actors.UnsupportedEnvironment, raft_actors.UnknownStore, raft_actors.ConfigError):
        assert issubclass(error, raft_actors.RequestRejected)


def test_wait_for_uses_the_clients_timeout_by_default(servers: WatchedServers, store: kv.Client) -> None:
    with (
        kv.Client("test", timeout_s=0.2, make_client=lambda: GroupClient("test", servers)) as hasty,
        pytest.raises(kv.Timeout),
    ):
        hasty.wait_for("never")


@pytest.mark.long
@pytest.mark.parametrize(
    ("write", "count"),
    [
        (lambda store: store.counter("n").add(), lambda store: store.get("n")),
        (lambda store: store.queue("jobs").put("job", timeout=0.01), lambda store: store.queue("jobs").qsize()),
        (lambda store: store.transact(lambda t: t.put("n", 1)), lambda store: store.get("n")),
    ],
    ids=["counter.add", "queue.put", "transact"],
)
def test_a_write_whose_answers_are_lost_raises_timeout_and_happens_once(
    servers: WatchedServers,
    store: kv.Client,
    monkeypatch: pytest.MonkeyPatch,
    write: Callable[[kv.Client], object],
    count: Callable[[kv.Client], int],
) -> None:
    store.put("opens the session", 1)
    begin = servers.begin

    def twice_without_an_answer(member: Any, method: str, data: bytes, *_: Any, **__: Any) -> bool:
        return all(begin(member, method, data, lambda _: None) for _ in range(2))

    with monkeypatch.context() as lossy, kv.Client("test", timeout_s=1) as hasty:  # shares the store's sender
        lossy.setattr(servers, "begin", twice_without_an_answer)
        with pytest.raises(kv.Timeout) as late:
            write(hasty)
    assert (late.value.outcome, count(store)) == ("unknown", 1)


def test_a_long_lease_ends_three_percent_after_its_ttl() -> None:
    store = Store()
    store.put("a", 1, lease=store.grant(3_600_000))
    store.pass_time(3_708_000 - 1)
    assert store.get("a") == 1
    store.pass_time(3_708_000)
    assert store.get("a") is None


def test_a_barrier_ranks_by_arrival(store: kv.Client) -> None:
    barrier, waiting = store.barrier("x", parties=3), []
    with ThreadPoolExecutor(2) as threads:
        for _ in range(2):
            waiting.append(threads.submit(barrier.wait))
            until(lambda: contender_count(store) == len(waiting))
        last = barrier.wait()
        assert [*(each.result(LONG_S).rank for each in waiting), last.rank] == [0, 1, 2]


def test_reducing_the_permits_revokes_no_holder(store: kv.Client) -> None:
    held = [store.semaphore("x", permits=3).acquire() for _ in range(3)]
    store.semaphore("x").configure(permits=2)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(store.semaphore("x", permits=2).acquire)
        until(lambda: contender_count(store) == 4)
        assert all(each.alive for each in held)
        store.put("a", 1, fence=held[1])
        store.put("a", 2, fence=held[2])
        held[0].release()
        assert [place.holds for place in store.contenders("x")] == [True, True, False]
        held[1].release()
        assert waiting.result(LONG_S).alive


def test_run_raises_when_its_leader_was_replaced(store: kv.Client, clocks: Clocks) -> None:
    terms = []

    def stall(term: kv.types.Permit) -> None:
        terms.append(term)
        renewal._renewer.drop(term._held)
        clocks.pass_time(15.5, awake=False)
        store.put("a", 1)  # a write, because leases expire when a log entry is applied

    with pytest.raises(kv.LeaseEnded):
        store.election("x").run(stall)
    assert (len(terms), contender_count(store)) == (1, 0)
