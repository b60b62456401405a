"""How an entity's object ends: its `__ray_shutdown__`, and its methods afterwards."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.durable_actors.entities import deactivation
from raft_actors.kv.testing import ManualClock
from tests.support.kv.waiters import LONG_S, until

EVENTS: list[str] = []
OBJECTS: list[Any] = []
IN_HOOK: list[Callable[[Any], object]] = []
GATE = threading.Event()


@pytest.fixture(autouse=True)
def store(kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[kv.Client]:
    monkeypatch.setattr(deactivation, "UNWIND_S", 0.05)
    for each in (EVENTS, OBJECTS, IN_HOOK, GATE):
        each.clear()
    yield kv_store
    GATE.set()
    IN_HOOK.clear()


class Counting:
    def __init__(self, user: str) -> None:
        self.user, self.count = user, 0
        EVENTS.append(f"init {user}")
        OBJECTS.append(self)
        if user == "slow":
            GATE.wait(LONG_S)

    def add(self) -> int:
        self.count += 1
        return self.count

    def add_later(self) -> None:
        kv.send(self.add, delay_s=10)

    def keep_what_cannot_be_saved(self) -> None:
        self.items = (each for each in "ab")

    def pay_after_gate(self) -> None:
        self.count -= 1
        kv.send(kv.entities(type(self), "sessions")["bob"].add)
        EVENTS.append("paying")
        GATE.wait(LONG_S)

    def close(self) -> None:
        for action in IN_HOOK.copy():
            action(self)
        EVENTS.append(f"end {self.user}")


class SyncHook(Counting):
    def __ray_shutdown__(self) -> None:
        self.close()


class AsyncHook(Counting):
    async def __ray_shutdown__(self) -> None:
        await asyncio.gather(self.close_in_thread())  # a task that refers to the object must not be cancelled

    async def close_in_thread(self) -> None:
        await asyncio.to_thread(self.close)


class SyncHookOnALoop(SyncHook):
    async def ping(self) -> None: ...


every_hook = pytest.mark.parametrize("cls", [SyncHook, AsyncHook, SyncHookOnALoop])


def sessions_of(cls: type, timeout_s: float = LONG_S) -> kv.types.Entities:
    return kv.entities(kv.durable(timeout_s=timeout_s)(type("Session", (cls,), {})), "sessions", hosts=1, live_max=1)


def get(answer: Any) -> Any:
    return answer.result(LONG_S)


def events_of(user: str) -> list[str]:
    return [event.split()[0] for event in EVENTS.copy() if event.endswith(f" {user}")]


@every_hook
def test_each_object_gets_one_hook_before_the_next_init(cls: type, store: kv.Client) -> None:
    sessions = sessions_of(cls)
    IN_HOOK.append(lambda session: session.add())
    assert [get(sessions[user].add.remote()) for user in ("ann", "bob", "ann")] == [1, 1, 2]
    with pytest.raises(kv.errors.TypeMismatch):
        get(sessions["ann"].keep_what_cannot_be_saved.remote())
    assert get(sessions["ann"].add.remote()) == 3
    sessions.stop()
    assert (events_of("ann"), events_of("bob")) == (["init", "end"] * 3, ["init", "end"])
    assert kv.read_durable(store, ".entities/sessions/ann")["count"] == 3


@every_hook
def test_an_object_whose_load_fails_gets_its_hook(cls: type) -> None:
    get(sessions_of(Counting)["ann"].add.remote())
    newer = kv.durable(version=2, migrate=lambda *_: 1 / 0)(type("Session", (cls,), {}))  # type: ignore[call-overload]
    sessions = kv.entities(newer, "sessions", replace=True)
    with pytest.raises(kv.errors.DurableActorError, match="migration has failed"):
        get(sessions["ann"].add.remote())
    until(lambda: events_of("ann") == ["init", "init", "end"])


@pytest.mark.parametrize(
    ("cls", "action"),
    [
        (SyncHook, Counting.add_later),
        (AsyncHook, Counting.add_later),
        (SyncHook, sys.exit),
        (SyncHookOnALoop, sys.exit),
    ],
)
def test_a_hook_that_raises_is_logged(cls: type, action: Any, caplog: pytest.LogCaptureFixture) -> None:
    sessions = sessions_of(cls)
    IN_HOOK.append(action)
    assert [get(sessions[user].add.remote()) for user in ("ann", "bob", "ann")] == [1, 1, 2]
    assert "Session.__ray_shutdown__ of the entity 'ann' has raised" in caplog.text
    assert not kv.admin.list_messages(kv.connect(), ".entities/sessions/")


@every_hook
def test_a_hook_that_hangs_delays_only_its_own_entity(cls: type, caplog: pytest.LogCaptureFixture) -> None:
    sessions = sessions_of(cls, timeout_s=1)
    IN_HOOK.append(lambda session: session.user == "ann" and GATE.wait(LONG_S))
    for user in ("ann", "bob"):
        get(sessions[user].add.remote())
    again = sessions["ann"].add.remote()
    assert get(sessions["bob"].add.remote()) == 2
    assert get(again) == 2
    until(lambda: "of the entity 'ann' has not ended within 1 s" in caplog.text)
    assert events_of("ann") == ["init", "init"]


@pytest.mark.parametrize("user", ["ann", "slow"], ids=["in the method", "in __init__"])
def test_a_call_that_is_open_at_a_stop_commits_nothing(user: str, store: kv.Client) -> None:
    sessions = sessions_of(SyncHook)
    IN_HOOK.append(lambda _: GATE.set())
    get(sessions["eve"].add.remote())  # so that a hook opens the gate in any case
    paying = sessions[user].pay_after_gate.remote()
    until(lambda: ("paying" if user == "ann" else "init slow") in EVENTS)
    sessions.stop()
    assert paying.future().cancelled() or isinstance(paying.future().exception(LONG_S), kv.errors.DurableActorError)
    assert not kv.admin.list_messages(store, ".entities/sessions/")
    counts = {each: kv.read_durable(store, f".entities/sessions/{each}")["count"] for each in sessions.ids()}
    assert counts == ({"ann": 0, "eve": 1} if user == "ann" else {"eve": 1})


@pytest.mark.parametrize("cls", [Counting, SyncHook, AsyncHook])
def test_a_method_of_a_dropped_object_raises_and_its_advice_works(
    cls: type, kv_clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    sessions, work = sessions_of(cls), Future[None]()
    get(sessions["ann"].add_later.remote())
    dropped = OBJECTS[0]
    for user in ("bob", "ann"):
        get(sessions[user].close.remote())
    with pytest.raises(kv.errors.DurableActorError, match=r"kv\.send\(self\.method, delay_s"):
        dropped.add()
    assert "an object of Session that was deactivated" in caplog.text
    kv_clock.advance(10)
    sessions.wait_until_delivered()
    work.add_done_callback(lambda _: get(sessions["ann"].add.remote()))
    work.set_result(None)
    assert get(sessions["ann"].add.remote()) == 3


def test_the_finalizer_of_a_dropped_object_may_invoke_its_methods() -> None:
    sessions = sessions_of(type("Finalized", (Counting,), {"__del__": lambda self: self.close()}))
    for user in ("ann", "bob"):
        get(sessions[user].add.remote())
    OBJECTS.clear()
    until(lambda: (gc.collect(), events_of("ann"))[-1] == ["init", "end"])
