"""How an entity's object ends: its `__ray_shutdown__`, and its methods afterwards."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import logging
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit import live
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.committer import Committer
from raft_actors.addons.durable_actors.entities.caller.in_memory import LocalStream
from raft_actors.addons.durable_actors.entities.host import deactivation
from raft_actors.addons.durable_actors.state.changes.chunks import ChunkedValues
from raft_actors.addons.durable_actors.state.changes.diffs.tracking import ITEMS_MIN
from raft_actors.addons.durable_actors.state.changes.tracker import ChangeTracker
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.store import EncodedCommit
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


def sessions_of(cls: type, timeout_s: float = LONG_S, live_max: int = 1) -> kv.types.Entities:
    session = kv.durable(timeout_s=timeout_s)(type("Session", (cls,), {}))
    return kv.entities(session, "sessions", hosts=1, live_max=live_max)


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
    sessions = sessions_of(SyncHook, live_max=2)  # Eve's eviction would open the gate before the stop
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


# -- memory -----------------------------------------------------------------------------------------------------------

WATCHED: list[weakref.ref[Any]] = []


class Part:
    def __init__(self) -> None:
        WATCHED.append(weakref.ref(self))


class Heavy:
    def __init__(self, user: str) -> None:
        self.cache, self.part, self.numbers = Part(), Part(), [0]
        self.table = kv.Table[str, Any]({"unread": [1], "read": [Part()]})
        self.items = kv.List[Any]([[1], [2]])
        WATCHED.append(weakref.ref(self))
        if "fail in __init__" in EVENTS:
            raise KeyError(user)

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "fail in __setstate__" in EVENTS:
            raise KeyError(1)
        vars(self).update(state)

    def grow(self) -> None:
        self.numbers += range(2 * ITEMS_MIN)  # so large that it is saved as diffs

    def change(self) -> None:
        self.table["read"].append(Part())
        self.items.append([Part()])

    def fail(self) -> None:
        self.change()
        raise KeyError([1])

    def fail_plainly(self) -> None:
        raise KeyError(1)

    @kv.once(by="payment")
    def pay(self, payment: str) -> None:
        with kv.atomic(self):
            self.fail_plainly()

    def pay_inside(self) -> None:
        self.pay("inner")

    def send(self, name: str) -> None:
        kv.send(getattr(self, name))
        kv.send(self.change, delay_s=1000, timer="later")

    def keep_unsaveable(self) -> None:
        self.part = (each for each in "ab")  # type: ignore[assignment]

    def send_unsaveable(self) -> None:
        self.change()
        kv.send(self.send, (each for each in "ab"))

    @kv.resumable
    def keep_unsaveable_in_block(self) -> None:
        with kv.atomic(self):
            self.keep_unsaveable()

    def stream(self, name: str) -> Iterator[int]:
        yield 1
        getattr(self, name)()
        yield 2

    def nothing(self) -> None: ...


class HeavyOnALoop(Heavy):
    async def stream(self, name: str) -> AsyncIterator[int]:  # type: ignore[override]
        for each in super().stream(name):
            await asyncio.sleep(0)
            yield each

    async def use_tasks(self) -> None:
        async def work() -> None:
            async with kv.atomic(self), self.lock:
                self.change()

        self.lock, self.task = asyncio.Lock(), asyncio.create_task(work())
        await asyncio.wait_for(self.task, LONG_S)

    async def use_thread(self) -> None:
        await asyncio.to_thread(self.change)

    async def leave_context(self) -> None:
        OBJECTS.append(contextvars.copy_context())  # as a connection of a shared client does

    async def fail_later(self) -> None:
        await asyncio.create_task(asyncio.sleep(0))
        self.fail()

    async def keep_unsaveable_in_task(self) -> None:
        async def work() -> None:
            async with kv.atomic(self):
                self.keep_unsaveable()

        await asyncio.create_task(work())

    async def keep_unsaveable_beside_task(self) -> None:
        async def work() -> None:
            await asyncio.sleep(LONG_S)
            self.change()

        OBJECTS.append(asyncio.create_task(work()))
        OBJECTS[-1].add_done_callback(OBJECTS.remove)
        await asyncio.sleep(0)
        self.keep_unsaveable()


class HeavyWithHook(Heavy):
    def __ray_shutdown__(self) -> None:
        assert self.table["unread"] == [1]


class HeavyWithAsyncHook(HeavyOnALoop):
    async def __ray_shutdown__(self) -> None:
        assert self.table["unread"] == [1]


@pytest.fixture
def without_collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(logging.getLogger("raft_actors.kv"), "disabled", True)  # pytest would keep logged tracebacks
    monkeypatch.setattr(live, "AUTOSAVE_S", 0.01)
    WATCHED.clear()
    gc.disable()
    gc.collect(0)
    yield
    gc.enable()


def heavy_sessions(cls: type, **options: Any) -> kv.types.Entities:
    durable = kv.durable(transient=["cache"], **options)(type("Session", (cls,), {}))
    return kv.entities(durable, "sessions", hosts=1, live_max=1)


def outcome(answer: Any) -> str:
    """Does not raise the error, because this frame would then form a cycle with it."""
    return type(answer.future().exception(LONG_S)).__name__.removesuffix("NoneType")


def assert_all_freed(sessions: kv.types.Entities) -> None:
    """Has the entities evicted. Their objects must go, with their attributes and with all that holds their pickles."""
    holders = (Committer, ChangeTracker, ChunkedValues, StateCodec)
    watched = WATCHED + [weakref.ref(each) for each in gc.get_objects(0) if type(each) in holders]
    assert WATCHED
    EVENTS.clear()

    def is_freed() -> bool:
        get(sessions["other"].nothing.remote())  # an entity that was still busy is evicted by a later call
        has_checkpoint = any(type(each) is StateCheckpoint and each.changes for each in gc.get_objects(0))
        return not (has_checkpoint or any(each() for each in watched))

    until(is_freed)


USES = [
    ("change", "", ()),
    ("grow", "", ()),
    ("fail", "KeyError", ()),
    ("fail_plainly", "KeyError", ()),
    ("pay", "KeyError", ("outer",)),
    ("pay_inside", "KeyError", ()),
    ("keep_unsaveable", "TypeMismatch", ()),
    ("keep_unsaveable_in_block", "TypeMismatch", ()),
    ("send_unsaveable", "TypeMismatch", ()),
    *(("send", "", (name,)) for name in ("change", "fail", "fail_plainly", "keep_unsaveable", "send_unsaveable")),
]
ASYNC_USES = [
    ("use_tasks", "", ()),
    ("use_thread", "", ()),
    ("leave_context", "", ()),
    ("fail_later", "KeyError", ()),
    ("keep_unsaveable_in_task", "TypeMismatch", ()),
    ("keep_unsaveable_beside_task", "TypeMismatch", ()),
    ("send", "", ("fail_later",)),
]


@pytest.mark.slow(except_cases=10)
@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize(
    ("cls", "name", "error", "args"),
    [
        *((cls, *use) for cls in (Heavy, HeavyOnALoop) for use in USES),
        *((HeavyOnALoop, *use) for use in ASYNC_USES),
        *((cls, *USES[0]) for cls in (HeavyWithHook, HeavyWithAsyncHook)),
    ],
)
def test_a_dropped_object_is_freed_without_the_collector(cls: type, name: str, error: str, args: Any) -> None:
    sessions = heavy_sessions(cls)
    for user in ("ann", "bob"):
        get(sessions[user].change.remote())
    assert outcome(getattr(sessions["ann"], name).remote(*args)) == error
    until(lambda: all(x.timer or x.attempts for x in kv.admin.list_messages(kv.connect(), ".entities/sessions/")))
    assert_all_freed(sessions)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("cls", [Heavy, HeavyOnALoop])
@pytest.mark.parametrize(("name", "error"), [("change", ""), ("fail", "KeyError"), ("keep_unsaveable", "Interrupted")])
def test_an_object_is_freed_after_a_stream(cls: type, name: str, error: str) -> None:
    sessions = heavy_sessions(cls)
    assert [outcome(each) for each in sessions["ann"].stream.remote(name)] == ["", error]
    assert_all_freed(sessions)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("cls", [Heavy, HeavyOnALoop])
def test_an_object_is_freed_after_an_abandoned_stream(cls: type, monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = heavy_sessions(cls)
    monkeypatch.setattr(LocalStream, "add", lambda *_: 1 / 0)  # the consumer leaves at the first item
    assert [outcome(each) for each in sessions["ann"].stream.remote("change")] == ["ZeroDivisionError"]
    assert_all_freed(sessions)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("cls", [Heavy, HeavyOnALoop])
@pytest.mark.parametrize("step", ["__init__", "__setstate__", "migrate"])
def test_an_object_is_freed_after_a_failed_load(cls: type, step: str) -> None:
    get((sessions := heavy_sessions(cls))["ann"].change.remote())
    sessions.stop()
    EVENTS.append(f"fail in {step}")
    sessions = heavy_sessions(cls, **({"version": 2, "migrate": lambda *_: 1 / 0} if step == "migrate" else {}))
    assert outcome(sessions["ann"].change.remote()) == ("MigrationFailed" if step == "migrate" else "KeyError")
    assert_all_freed(sessions)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("cls", [Heavy, HeavyOnALoop])
@pytest.mark.parametrize("failure", [kv.errors.StoreFull, kv.errors.Conflict, RuntimeError])
def test_an_object_is_freed_after_a_failed_commit(cls: type, failure: type, monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(*_: object, **__: object) -> None:
        raise failure("rejected")

    get((sessions := heavy_sessions(cls))["ann"].change.remote())
    with monkeypatch.context() as patch:
        patch.setattr(EncodedCommit, "send", reject)
        assert outcome(sessions["ann"].change.remote()) == failure.__name__
    assert_all_freed(sessions)


@pytest.mark.usefixtures("without_collector")
def test_a_table_that_outlives_its_object_stays_readable() -> None:
    class Lender(Heavy):
        def link(self) -> None:
            self.table["owner"] = [self]

        def lend(self) -> None:
            OBJECTS.append(self.table)

    sessions = heavy_sessions(Lender)
    for user, name in [("ann", "link"), ("bob", "nothing"), ("ann", "lend")]:
        get(getattr(sessions[user], name).remote())
    lender = next(each for each in reversed(WATCHED) if isinstance(each(), Lender))
    get(sessions["bob"].nothing.remote())
    until(lambda: lender() is None)
    assert OBJECTS[0]["unread"] == [1]
    with pytest.raises(AttributeError, match="object was deactivated"):
        OBJECTS[0]["owner"][0].change()
