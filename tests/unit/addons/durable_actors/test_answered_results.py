"""Which stored results a host of entities deletes, and when."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.entities.caller.in_memory import MemoryHost
from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope
from raft_actors.addons.durable_actors.entities.host import answered_results
from raft_actors.addons.durable_actors.store import EncodedCommit, time_of_day_ms
from raft_actors.errors import Timeout
from raft_actors.kv.testing import ManualClock
from tests.support.kv.waiters import LONG_S, until

pytestmark = pytest.mark.usefixtures("kv_store")

SMALL, LARGE = 40_000, 1_000_000
GATE = threading.Event()
small_store = pytest.mark.parametrize(
    "kv_store_options", [{"config": kv.Config(limits=kv.Limits(state_bytes_max=2**20))}]
)


@kv.durable
class Source:
    def __init__(self, user: str) -> None:
        self.count = 0
        self.padding = os.urandom(200_000 if user == "heavy" else 0)

    def take(self, size_bytes: int) -> bytes:
        self.count += 1
        return self.count.to_bytes(size_bytes)

    def fail(self, size_bytes: int) -> None:
        raise KeyError(self.take(size_bytes))

    @kv.once(by="order")
    def take_once(self, order: str, size_bytes: int) -> bytes:
        return self.take(size_bytes)

    def grow(self, size_bytes: int, *, enqueues: bool = False) -> None:
        self.padding += os.urandom(size_bytes)
        if enqueues:
            kv.enqueue(self, "growths", size_bytes)


class AsyncSource(Source):
    async def unused(self) -> None: ...


both_kinds = pytest.mark.parametrize("cls", [Source, AsyncSource])


@pytest.fixture(autouse=True)
def gate() -> Iterator[None]:
    GATE.clear()
    yield
    GATE.set()


class Caller:
    """Calls Ann with chosen task ids, so that a test can repeat a call as Ray does."""

    def __init__(self, cls: type, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sources = kv.entities(cls, "sources", hosts=1, idle_s=10)
        route: Any = self.sources._route
        self.host, self._store = route.find(route.plan().hosts_of("ann")[-1]), route.store
        self._task_id, self._sent_s = "", dict[str, float]()
        monkeypatch.setattr(MemoryHost, "_present_task", lambda _: (self._task_id, True))

    def send(self, task_id: str, method: str, *args: Any, is_forwarded: bool = False) -> Any:
        self._task_id, sent_s = task_id, self._sent_s.setdefault(task_id, time_of_day_ms(self._store) / 1000)
        envelope = CallEnvelope("ann", method, sent_s, call_id=task_id if is_forwarded else None)
        return envelope.send(self.host, (args, {}), is_stream=False)

    def call(self, task_id: str, method: str, *args: Any, is_forwarded: bool = False) -> int:
        """Returns the count in the result."""
        return int.from_bytes(self.send(task_id, method, *args, is_forwarded=is_forwarded).result(LONG_S))

    def assert_lost(self, task_id: str) -> None:
        with pytest.raises(kv.Interrupted, match="has taken effect, but its result is not stored"):
            self.call(task_id, "take", 1)


def result_count(store: kv.Client) -> int:
    return sum("/r/" in key and key.endswith("-0") for key in store.scan(".durable/data/"))


def at_the_next_commit(monkeypatch: pytest.MonkeyPatch, fault: Callable[[Callable[[], Any]], Any]) -> None:
    """Lets `fault` stand in for the next commit that writes or removes a result."""
    send, faults = EncodedCommit.send, [fault]

    def faulty_send(commit: EncodedCommit, *args: Any, **kwargs: Any) -> Any:
        if faults and any("/r/" in key for key in commit.changes):
            return faults.pop()(lambda: send(commit, *args, **kwargs))
        return send(commit, *args, **kwargs)

    monkeypatch.setattr(EncodedCommit, "send", faulty_send)


@both_kinds
def test_only_a_small_answered_result_goes_after_a_minute(
    cls: type, kv_store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = Caller(cls, monkeypatch)
    ann.call("small", "take", SMALL)
    with pytest.raises(KeyError):
        ann.call("raised", "fail", SMALL)
    ann.call("large", "take", LARGE)
    ann.call("once", "take_once", "order", SMALL)
    ann.call("forwarded", "take", SMALL, is_forwarded=True)
    kv_clock.advance(59)  # Ann is deactivated
    head = kv_store.get_versioned(".durable/heads/.entities/sources/ann")
    assert result_count(kv_store) == 5
    kv_clock.advance(1)
    assert (result_count(kv_store), kv_store.get_versioned(".durable/heads/.entities/sources/ann")) == (3, head)
    assert len(ann.host.host._activations) == 0
    kv_clock.advance(60)
    ann.assert_lost("small")
    ann.assert_lost("raised")
    assert ann.call("large", "take", LARGE) == 3
    assert ann.call("later", "take_once", "order", SMALL) == 4
    assert [ann.call("forwarded", "take", SMALL), ann.call("new", "take", 1)] == [5, 6]


def test_a_host_deletes_by_its_own_tick(kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answered_results, "ANSWERED_S", 0)
    Caller(Source, monkeypatch).call("a", "take", SMALL)
    until(lambda: result_count(kv_store) == 0)


@both_kinds
@pytest.mark.parametrize("event", ["crash", "cancellation"])
def test_the_minute_of_a_committed_call_begins_only_with_an_answer(
    cls: type, event: str, kv_store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = Caller(cls, monkeypatch)
    at_the_next_commit(monkeypatch, lambda send: (send(), GATE.wait(LONG_S))[0])
    answer = ann.send("a", "take", SMALL)
    until(lambda: result_count(kv_store) == 1)
    kv_clock.advance(120)
    if event == "crash":
        ann.host.restart()
    else:
        answer.future().cancel()
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), ann.host.host.loop).result(LONG_S)
        GATE.set()
        assert ann.call("b", "take", 1) == 2
        kv_clock.advance(120)
        answer = ann.send("a", "take", SMALL)
    assert int.from_bytes(answer.result(LONG_S)) == 1
    kv_clock.advance(59)
    assert result_count(kv_store) == 1
    kv_clock.advance(1)
    assert result_count(kv_store) == 0


def test_a_delayed_deletion_spares_the_results_of_later_calls(
    kv_store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hold_back(send: Callable[[], Any]) -> None:
        delayed.append(send)
        raise Timeout("no answer", outcome="unknown")

    ann, delayed = Caller(Source, monkeypatch), list[Callable[[], Any]]()
    ann.call("a", "take", SMALL)
    at_the_next_commit(monkeypatch, hold_back)
    kv_clock.advance(700)  # the numbers of the records begin again
    ann.call("b", "take_once", "order", SMALL)
    delayed.pop()()
    assert result_count(kv_store) == 1


def test_a_result_beyond_the_bound_of_the_list_expires(
    kv_store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(answered_results, "RESULTS_MAX", 1)
    ann = Caller(Source, monkeypatch)
    for task_id, size_bytes in zip("abc", (SMALL, SMALL, LARGE), strict=True):
        ann.call(task_id, "take", size_bytes)
    kv_clock.advance(60)
    assert result_count(kv_store) == 2
    kv_clock.advance(540)
    assert (result_count(kv_store), len(ann.host.host._activations.shared.results._large)) == (0, 0)


@small_store
@both_kinds
def test_a_full_store_loses_the_oldest_answered_results_first(
    cls: type, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = Caller(cls, monkeypatch)
    ann.call("once", "take_once", "order", 100_000)
    ann.call("forwarded", "take", 100_000, is_forwarded=True)
    for number in range(3, 23):
        kv_clock.advance(1)
        assert ann.call(str(number), "take", 100_000 if number % 2 else SMALL) == number
    kv_clock.advance(10)
    for number in range(3, 10):
        ann.assert_lost(str(number))
    assert [ann.call(str(number), "take", 1) for number in range(15, 23)] == list(range(15, 23))
    assert [ann.call("later", "take_once", "order", 100_000), ann.call("forwarded", "take", 1)] == [1, 2]


@small_store
@pytest.mark.parametrize("commit", ["call", "queue item", "new state", "head key"])
def test_every_kind_of_commit_makes_space(commit: str, kv_store: kv.Client) -> None:
    sources = kv.entities(Source, "sources", hosts=1)
    for _ in range(9):
        sources["ann"].take.remote(100_000).result(LONG_S)
    for size in (10_000, 1) if commit == "head key" else ():
        with pytest.raises(kv.StoreFull):  # noqa: PT012
            for number in range(10_000):
                kv_store.put(f"{size}/{number}", bytes(size))
    user, size_bytes = {"new state": ("heavy", 1), "head key": ("bob", 1)}.get(commit, ("ann", 300_000))
    sources[user].grow.remote(size_bytes, enqueues=commit == "queue item").result(LONG_S)
    assert 0 < result_count(kv_store) < 9
    with pytest.raises(kv.StoreFull):
        sources["ann"].grow.remote(2**20).result(LONG_S)


@pytest.mark.slow
@small_store
@both_kinds
def test_concurrent_calls_share_the_space_that_one_of_them_frees(cls: type) -> None:
    def grow_and_take(self: Any) -> bytes:
        self.grow(1)
        return bytes(self.take(100_000))

    sources = kv.entities(type("Growing", (cls,), {"grow_and_take": grow_and_take}), "sources", hosts=1)
    for count in range(1, 11):
        answers = [sources[str(user)].grow_and_take.remote() for user in range(8)]
        assert [int.from_bytes(each.result(LONG_S)) for each in answers] == [count] * 8
