"""`kv.send` and `kv.cancel_timer`, without Ray (tests/support/addons/durable.py). `rig.clock` makes the messages due.

Messages between states use `Address` in place of an entity's method; test_entities.py has the real ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import pickle
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.admin import copying, inspection, repairing
from raft_actors.addons.durable_actors.commit import staging
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.layout import MESSAGES, ActorKeys, messages_prefix
from raft_actors.addons.durable_actors.messages import delivery, lock_waits, schedule
from raft_actors.addons.durable_actors.messages.addresses import Addressed
from raft_actors.addons.durable_actors.messages.dispatcher import SETTLE_POLL_S, Dispatcher, is_waiting
from raft_actors.addons.durable_actors.messages.own_messages import OwnMessages
from raft_actors.addons.durable_actors.messages.schedule import DeliveryOutcome, DueMessage, Schedule
from raft_actors.addons.durable_actors.messages.stored import (
    StoredMessage,
    new_message_key,
    target_of_message,
    timer_key,
    timer_of_message,
)
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Suspending, submit_once
from raft_actors.addons.durable_actors.store import time_of_day_ms, unreserved, watch_in_pages
from raft_actors.addons.durable_actors.wrapping.wrappers import instance_of
from raft_actors.client import shared_client
from raft_actors.kv.calls import run
from raft_actors.kv.recipes import paged_watch, watch_hub
from raft_actors.kv.recipes.subscription import Subscription
from raft_actors.kv.server import change_log
from raft_actors.kv.testing import ManualClock, clock, memory_store
from raft_actors.network import disconnecting
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    Gate,
    answer_lost,
    call,
    die,
    down,
    full,
    live,
    on_a_loop,
    passes,
    queued,
    settle,
)
from tests.support.kv.waiters import LONG_S, restore, until

RUNS: list[Any] = []
"""The arguments of each run of `note` and `try_to_note`, committed or not."""
BROKEN: set[str] = set()
"""The arguments for which `try_to_note` raises."""


@pytest.fixture(autouse=True)
def forget_runs() -> None:
    RUNS.clear()
    BROKEN.clear()


class Diary:
    def __init__(self) -> None:
        self.notes: list[Any] = []

    def do(self, action: Callable[[Any], object]) -> None:
        action(self)

    def later(self, *texts: str, method: str = "note", **options: Any) -> None:
        for text in texts:
            kv.send(getattr(self, method), text, **options)

    def cancel(self, timer: str) -> None:
        kv.cancel_timer(timer)

    def note(self, text: Any) -> None:
        RUNS.append(text)
        self.notes.append(text)

    def try_to_note(self, text: str) -> None:
        RUNS.append(text)
        if text in BROKEN:
            raise ValueError("a secret")
        self.notes.append(text)

    def note_and_raise(self, text: str) -> None:
        self.note(text)
        raise ValueError(text)

    def note_unsaveable(self, _: str) -> None:
        self.notes.append(each for each in "ab")

    def tick(self, text: str) -> None:
        self.note(text)
        kv.send(self.tick, text, delay_s=10, timer="tick")

    def count_down(self, left: int) -> None:
        self.note(left)
        if left:
            kv.send(self.count_down, left - 1)

    def stream(self) -> Any:
        yield 1

    @kv.resumable
    def loop(self) -> None:
        pass


class AsyncDiary(Diary):
    async def note_slowly(self, text: str) -> None:
        self.notes.append(text)
        await asyncio.sleep(0)
        self.notes.append(text)

    async def run(self, action: Callable[[Any], Any]) -> None:
        await action(self)


def diary(base: type = Diary, key: str = "it", **settings: Any) -> Any:
    return kv.durable(key=key, **settings)(type(base.__name__, (base,), {}))()


def notes(store: kv.Client, key: str = "it") -> list[Any]:
    return list(kv.read_durable(store, key)["notes"])


def deliver(actor: object, message: DueMessage) -> DeliveryOutcome:
    instance = instance_of(actor)
    assert instance is not None
    return run(delivery.deliver(instance, Blocking(), message))


def waiting(store: kv.Client) -> list[DueMessage]:
    with store.watch(MESSAGES) as watch:
        return [DueMessage(each.key, each.version, "note") for each in itertools.islice(watch, store.count(MESSAGES))]


def stop(rig: DurableRig) -> None:
    """Ends the dispatchers, as the end of their processes would."""
    for dispatcher in rig.alarms.copy():
        assert isinstance(dispatcher, Dispatcher)
        dispatcher.close()


both_kinds = pytest.mark.parametrize("base", [Diary, AsyncDiary])


# -- timers -----------------------------------------------------------------------------------------------------------


@both_kinds
def test_a_timer_fires_once_unless_it_is_replaced_or_cancelled(base: type) -> None:
    with memory_store(clock=(time := ManualClock())) as store:
        actor = diary(base)
        actor.later("replaced", delay_s=1, timer="tea")
        actor.later("tea", delay_s=600, timer="tea")
        actor.later("cancelled", delay_s=2, timer="a/b")
        actor.later("unnamed", delay_s=0.1)
        actor.cancel("a/b")
        actor.cancel("never set")
        time.advance(599.999)
        assert notes(store) == ["unnamed"]
        time.advance(0.001)
        assert notes(store) == ["unnamed", "tea"]
        time.advance(86_400)
        assert (RUNS, store.count(MESSAGES)) == (["unnamed", "tea"], 0)


@pytest.mark.parametrize("with_item", [False, True])
def test_due_messages_run_in_the_order_of_sending(rig: DurableRig, store: kv.Client, with_item: bool) -> None:
    def send(self: Any) -> None:
        for text, timer in [("replaced", "z"), ("1", "y"), ("2", None), ("3", "z"), ("4", "a")]:
            kv.send(self.note, text=text, timer=timer)
        if with_item:  # such a commit is a transaction
            kv.enqueue(self, "jobs", 1)

    (actor := diary()).do(send)
    rig.clock.advance(0)
    assert actor.notes == ["1", "2", "3", "4"]


def test_a_negative_delay_is_none(rig: DurableRig) -> None:
    (actor := diary()).later("first")
    actor.later("late", delay_s=-0.001, timer="tick")
    actor.later("very late", delay_s=float("-inf"))
    rig.clock.advance(0)
    assert actor.notes == ["first", "late", "very late"]


@both_kinds
def test_overdue_messages_run_in_the_order_of_their_due_times(rig: DurableRig, store: kv.Client, base: type) -> None:
    (actor := diary(base)).later("expire", delay_s=3)
    actor.later("remind", delay_s=1)
    stop(rig)
    rig.clock.advance(2)
    actor.later("bid")
    rig.clock._now_ms -= 2000
    actor.later("bid after the clock went back")
    actor.later("open", delay_s=0.5)
    rig.clock.advance(4)
    (actor := diary(base)).later("last")
    rig.clock.advance(0)
    assert notes(store) == ["open", "remind", "bid", "bid after the clock went back", "expire", "last"]


def test_the_clock_waits_for_the_next_message_while_the_loop_of_a_delivery_is_closing(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An async object without a loop gets one for each delivery. Between its stop and its close, it blocks nothing."""
    close = asyncio.SelectorEventLoop.close

    def close_slowly(loop: asyncio.SelectorEventLoop) -> None:
        time.sleep(10 * SETTLE_POLL_S)
        close(loop)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "close", close_slowly)
    (actor := diary(AsyncDiary)).later("a", "b", "c")
    rig.clock.advance(0)
    assert notes(store) == actor.notes == ["a", "b", "c"]


def test_timers_of_one_late_commit_run_in_the_order_of_their_due_times(rig: DurableRig, store: kv.Client) -> None:
    def send(self: Any) -> None:
        for number in reversed(range(300)):
            kv.send(self.note, number, delay_s=1 + number)
        rig.clock._now_ms += 301_000

    (actor := diary()).later("starts the dispatcher", delay_s=1000)
    rig.clock.advance(0)
    actor.do(send)
    until(lambda: RUNS)
    stop(rig)
    actor.cancel("waits for the open delivery")
    assert RUNS[0] == 0


def test_a_message_without_a_delay_does_not_wait_for_its_senders_clock() -> None:
    messages = Schedule()
    messages.put(new_message_key("it", is_own=False), 1, StoredMessage(0, "note", b"", "ann", sent_ms=9000), 0)
    assert messages.begin_next(0) is not None


@both_kinds
def test_the_clock_follows_chains_and_periodic_timers(rig: DurableRig, store: kv.Client, base: type) -> None:
    actor = diary(base)
    actor.count_down(2)
    rig.clock.advance(0)
    actor.tick("tick")
    rig.clock.advance(35)
    assert notes(store) == [2, 1, 0, "tick", "tick", "tick", "tick"]


def test_the_clock_gives_up_on_an_endless_chain(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "ANSWER_S", 0.05)
    (actor := diary()).do(lambda self: kv.send(self.count_down, -1))
    with pytest.raises(kv.Timeout, match="give delay_s"):
        rig.clock.advance(0)
    stop(rig)
    actor.cancel("waits for the open delivery")


def test_a_timer_fires_in_real_time(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rig, "time_of_day_ms", lambda: ManualClock()._began_ms)
    (actor := diary()).later("soon", delay_s=0.02)
    until(lambda: actor.notes == ["soon"])


def test_a_timer_survives_a_restart_and_the_constructor_sends_only_once(rig: DurableRig, store: kv.Client) -> None:
    class Greeter(Diary):
        def __init__(self) -> None:
            super().__init__()
            kv.send(self.note, "hello", delay_s=1)

        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state)
            kv.send(self.note, "loaded")

    first = diary(Greeter)
    rig.clock.advance(0)
    assert first.notes == ["loaded"]
    stop(rig)
    rig.crash(first)
    second = diary(Greeter)
    rig.clock.advance(1)
    assert second.notes == notes(store) == ["loaded", "hello"]


@pytest.mark.parametrize("fails", [False, True])
def test_the_dispatcher_starts_with_the_first_timer_and_ends_with_the_object(
    rig: DurableRig, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    monkeypatch.setattr(delivery, "log_error", lambda *_, **__: None)  # pytest would keep the traceback, and the object
    BROKEN.update(["tea"] * fails)
    actor = diary()
    actor.cancel("tea")
    assert not rig.alarms
    actor.later("tea", method="try_to_note", delay_s=1)
    rig.clock.advance(1)
    assert rig.alarms
    del actor
    until(lambda: gc.collect() >= 0 and not rig.alarms)
    until(lambda: not any("messages" in thread.name for thread in threading.enumerate()))


def test_the_dispatcher_ends_at_exit_before_its_client(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> None:
    (actor := diary()).later("tea", delay_s=1)
    hooks = [hook for hook in shared_client._exit_hooks if hook.__module__ == Dispatcher.__module__]
    monkeypatch.setattr(shared_client, "_exit_hooks", hooks)
    monkeypatch.setattr(shared_client, "close_all", lambda: actor.note(len(rig.alarms)))
    shared_client.close_at_exit()
    assert actor.notes == [0]


def test_the_dispatcher_ends_with_ray_and_returns_at_a_call_on_the_next_connection(
    rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections: list[str | None] = ["first"]
    monkeypatch.setattr(f"{Dispatcher.__module__}.connection", lambda: connections[-1])
    monkeypatch.setattr(
        disconnecting, "_HOOKS", [x for x in disconnecting._HOOKS if x.__module__ == Dispatcher.__module__]
    )
    monkeypatch.setattr(disconnecting, "_LAST_HOOKS", [])
    (actor := diary()).later("tea", delay_s=1)
    disconnecting.run_hooks()
    [dispatcher] = rig.alarms  # a store in memory needs no Ray
    monkeypatch.setattr(dispatcher._backend, "needs_ray", True)
    disconnecting.run_hooks()
    assert not rig.alarms
    until(lambda: not any("messages" in thread.name for thread in threading.enumerate()))
    for connection in ("first", None, "second"):
        connections.append(connection)
        actor.cancel("another")
        assert len(rig.alarms) == (connection == "second")
    rig.clock.advance(1)
    assert actor.notes == ["tea"]


def test_a_message_that_a_thread_sends_right_after_the_load_is_delivered(
    rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send_and_follow(messages: OwnMessages, built: Any) -> None:
        submit_once(lambda: kv.send(built.actor.note, "sent", delay_s=1)).result(LONG_S)
        follow(messages, built)

    follow = OwnMessages.follow
    monkeypatch.setattr(OwnMessages, "follow", send_and_follow)
    (actor := diary()).note("committed")
    rig.clock.advance(1)
    assert actor.notes == ["committed", "sent"]


def test_a_thread_sends_to_its_object(rig: DurableRig) -> None:
    def send(self: Any) -> None:
        kv.send(self.note, "cancelled", delay_s=1, timer="tea")
        kv.send(self.note, "sent", delay_s=1)
        with pytest.raises(kv.errors.DurableActorError, match=r"inside `with kv\.atomic"):
            kv.cancel_timer("tea")
        with kv.atomic(self):
            kv.cancel_timer("tea")

    inner = live(actor := diary()).actor
    submit_once(lambda: send(inner)).result(LONG_S)
    rig.clock.advance(1)
    assert actor.notes == ["sent"]


@on_a_loop
async def test_an_async_method_runs_alone_on_the_objects_loop(rig: DurableRig, store: kv.Client) -> None:
    async def send(self: Any) -> None:
        self.later("a", "b", method="note_slowly", delay_s=1)

    await (actor := diary(AsyncDiary)).run(send)
    rig.clock.advance(1)  # cannot wait for this loop
    await asyncio.to_thread(rig.clock.advance, 0)
    assert actor.notes == ["a", "a", "b", "b"]
    assert live(actor).scheduler.loop is asyncio.get_running_loop()


@pytest.mark.parametrize("is_queued", [True, False])
@on_a_loop
async def test_a_due_timer_does_not_run_after_an_uncommitted_cancellation(
    rig: DurableRig, store: kv.Client, is_queued: bool
) -> None:
    async def cancel(self: Any) -> None:
        kv.cancel_timer("tea")
        if not is_queued:
            await may_end.wait()

    actor, may_end = diary(AsyncDiary), asyncio.Event()
    await asyncio.to_thread(actor.later, "tea", delay_s=60, timer="tea")
    [message], instance = await asyncio.to_thread(waiting, store), instance_of(actor)
    assert instance is not None
    rig.writes.append(gate := Gate())
    cancelling = asyncio.create_task(actor.run(cancel))
    await (gate.reached() if is_queued else settle())
    delivering = asyncio.create_task(delivery.deliver(instance, Suspending(), message))
    await asyncio.to_thread(until, lambda: queued(actor) == 1 + is_queued)
    may_end.set()
    gate.open()
    await asyncio.gather(cancelling, delivering)
    assert not RUNS


# -- the timers of __init__ -------------------------------------------------------------------------------------------


def release(base: type, *messages: tuple[str, str | None]) -> Any:
    """Loads the state with a class whose `__init__` sends these messages: a method and a timer's name for each."""

    def __init__(self: Any) -> None:
        Diary.__init__(self)
        for method, timer in messages:
            kv.send(getattr(self, method), f"{method} {timer}", delay_s=10, timer=timer)

    return diary(type("Diary", (base,), {"__init__": __init__}))


@both_kinds
@pytest.mark.parametrize("is_full", [False, True])
def test_a_new_named_timer_of_init_is_set_once(
    rig: DurableRig, store: kv.Client, caplog: pytest.LogCaptureFixture, base: type, is_full: bool
) -> None:
    def run_release(*messages: tuple[str, str | None]) -> list[Any]:
        stop(rig)
        RUNS.clear()
        actor = release(base, *messages)
        store.set_quota(2**30)
        rig.clock.advance(10)
        del actor
        return RUNS.copy()

    assert run_release(("note", "old")) == ["note old"]
    store.set_quota(1 if is_full else 2**30)
    assert run_release(("note", "renamed"), ("try_to_note", "nightly")) == ["try_to_note nightly"]
    assert run_release() == []
    assert run_release(("note", "old"), ("try_to_note", "nightly")) == []
    assert not caplog.messages


def test_a_new_timer_of_init_is_not_set_while_a_message_to_its_method_waits(rig: DurableRig, store: kv.Client) -> None:
    release(Diary).tick("of a call")
    stop(rig)
    actor = release(Diary, ("tick", "new"))
    rig.clock.advance(20)
    assert actor.notes == ["of a call"] * 3


@pytest.mark.parametrize("first_timer", ["waits", "has fired", "is of a call"])
def test_a_second_timer_of_init_to_one_method_is_logged(
    first_timer: str, rig: DurableRig, caplog: pytest.LogCaptureFixture
) -> None:
    if first_timer == "is of a call":
        release(Diary).later("of a call", delay_s=10, timer="morning")
    else:
        actor = release(Diary, ("note", "morning"))
        rig.clock.advance(10 if first_timer == "has fired" else 0)
    stop(rig)
    actor = release(Diary, ("note", "morning"), ("note", "evening"))
    [warning] = caplog.messages
    assert warning.startswith("Diary.__init__ sets several timers to note (morning, evening)")
    assert "give each new timer a method of its own" in warning
    stop(rig)
    actor = release(Diary, ("note", "morning"), ("try_to_note", "evening"))
    rig.clock.advance(10)
    assert actor.notes[1:] == ["try_to_note evening"]


@pytest.mark.parametrize("is_of_release_2_1", [False, True])
def test_two_timers_that_the_state_has_got_are_not_logged(
    is_of_release_2_1: bool, rig: DurableRig, store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    release(Diary, ("note", "morning"), ("note", "evening"))
    if is_of_release_2_1:
        unreserved(store).put(key := ActorKeys("it").manifest, store.get(key) | {"sent_by_init": ("note",)})
    for _ in range(2):
        stop(rig)
        actor = release(Diary, ("note", "morning"), ("note", "evening"))
        rig.clock.advance(10)
    assert (len(actor.notes), caplog.messages) == (2, [])


def test_a_new_timer_of_init_replaces_only_a_timer_of_init(rig: DurableRig, caplog: pytest.LogCaptureFixture) -> None:
    release(Diary, ("tick", "a")).later("refund", delay_s=10, timer="b")
    stop(rig)
    actor = release(Diary, ("try_to_note", "a"), ("note_and_raise", "b"))
    rig.clock.advance(10)
    assert (actor.notes, "give the new timer another name" in caplog.text) == (["refund", "try_to_note a"], True)
    stop(rig)
    actor = release(Diary, ("note_and_raise", "c"))
    rig.clock.advance(10)
    assert actor.notes[2:] == ["note_and_raise c"]


def test_a_new_timer_of_init_is_set_once_although_the_start_dies(rig: DurableRig, store: kv.Client) -> None:
    release(Diary)
    rig.writes += [passes, die]
    with pytest.raises(Exited):
        release(Diary, ("note", "new"))
    stop(rig)
    actor = release(Diary, ("note", "new"))
    rig.clock.advance(60)
    assert actor.notes == ["note new"]


def test_a_new_unnamed_message_of_init_is_logged_until_it_gets_a_name(
    rig: DurableRig, caplog: pytest.LogCaptureFixture
) -> None:
    for messages in ([], [("note", None)], [("note", None)]):
        actor = release(Diary, *messages)
        rig.clock.advance(10)
        stop(rig)
    [warning] = caplog.messages
    assert warning.startswith("the message from Diary.__init__ to note was not sent for the existing state 'it'")
    assert ("give the message a name with timer=" in warning, RUNS) == (True, [])
    actor = release(Diary, ("note", "named"))
    rig.clock.advance(10)
    assert actor.notes == ["note named"]


def test_a_state_of_release_2_0_gets_no_timer_at_its_first_load(
    rig: DurableRig, store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    release(Diary)
    unreserved(store).put(key := ActorKeys("it").manifest, store.get(key) | {"format": 4})
    for messages in ([("note", "old")], [("note", "old")], [("note", "old"), ("try_to_note", "new")]):
        stop(rig)
        actor = release(Diary, *messages)
        rig.clock.advance(10)
    [warning] = caplog.messages
    assert ("release 2.0.0" in warning, warning.endswith("call a method that sends it")) == (True, True)
    actor.later("by a call", timer="old")
    rig.clock.advance(0)
    assert actor.notes == ["try_to_note new", "by a call"]


# -- a message that waits ---------------------------------------------------------------------------------------------


class Chat(AsyncDiary):
    def __init__(self) -> None:
        super().__init__()
        self.lock = asyncio.Lock()
        self.locks = {"unsaved": asyncio.Lock()}

    @contextlib.asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        async with self.lock:
            yield

    async def say(self, hold: str, how: str, answered: asyncio.Event) -> None:
        self.later(how, method="remind")
        self.later("later")
        if hold == "acquire of an unsaved lock":
            await self.locks["unsaved"].acquire()
            try:
                await answered.wait()
            finally:
                self.locks["unsaved"].release()
        elif hold == "acquire":
            await self.lock.acquire()
            await answered.wait()
            self.lock.release()
        else:
            async with self.lock if hold == "async with" else self.locked():
                await answered.wait()

    async def take(self, text: str) -> None:
        async with self.lock:
            self.note(text)

    async def remind(self, how: str) -> None:
        RUNS.append("began")
        if how == "after a change":
            self.note("changed")
        if how == "unsaved":
            async with self.locks[how]:
                self.note(how)
        elif how == "a generator":
            async with self.locked():
                self.note(how)
        elif how == "a group":
            async with asyncio.TaskGroup() as group:
                group.create_task(self.take(how))
        else:
            await TAKING.get(how, lambda taking: taking)(self.take(how))


TAKING: dict[str, Any] = {
    "a task": asyncio.create_task,
    "gather": asyncio.gather,
    "shield": asyncio.shield,
    "as_completed": lambda taking: next(iter(asyncio.as_completed([taking]))),
    "wait_for": lambda taking: asyncio.wait_for(taking, 600),
    "wait": lambda taking: asyncio.wait([asyncio.create_task(taking)]),
}
"""The ways in which `remind` can wait for a task that takes the lock."""


@pytest.mark.parametrize(
    ("hold", "how"),
    [
        *[("async with", how) for how in ("directly", "after a change", "a generator", "a group", *TAKING)],
        *[(hold, "directly") for hold in ("acquire", "a generator")],
        ("acquire of an unsaved lock", "unsaved"),
    ],
)
@on_a_loop
async def test_a_message_is_cancelled_at_a_lock_that_a_call_holds(
    rig: DurableRig, store: kv.Client, hold: str, how: str
) -> None:
    actor, answered = diary(Chat, transient=["locks"]), asyncio.Event()
    saying = asyncio.create_task(actor.say(hold, how, answered))
    await settle()
    await actor.run(lambda _: asyncio.sleep(0))  # commits the messages
    await asyncio.to_thread(rig.clock.advance, 1)
    has_failed = how == "after a change"
    assert (RUNS.count("began"), actor.notes) == ((1, ["changed", "later"]) if has_failed else (2, []))
    answered.set()
    await saying
    await asyncio.to_thread(rig.clock.advance, 1)
    assert actor.notes == ["changed" if has_failed else how, "later"]
    left = await asyncio.to_thread(kv.admin.list_messages, store)
    assert [each.is_failed and "at an asyncio.Lock" in str(each.last_error) for each in left] == [True] * has_failed


class DropsItsLock:
    def __init__(self) -> None:
        self.lock = asyncio.Lock()

    def __reduce__(self) -> Any:
        return DropsItsLock, ()


GLOBAL_LOCKS: dict[str, asyncio.Lock] = {}
LOCK_PLACES: dict[str, Callable[[Any], Any]] = {
    "saved": lambda self: self.saved,
    "transient": lambda self: self.lock,
    "a condition": lambda self: self.condition,
    "made on first use": lambda self: self.by_user["ann"],
    "among thousands": lambda self: self.many[-1],
    "dropped by a pickle": lambda self: self.gateway.lock,
}


class Helped(AsyncDiary):
    """Takes its locks in a helper, so that no suspended function names `acquire`."""

    TRANSIENT = ("lock", "condition", "by_user", "many")

    def __init__(self) -> None:
        super().__init__()
        self.saved = asyncio.Lock()
        self.lock = asyncio.Lock()
        self.condition = asyncio.Condition()
        self.by_user = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self.many = [asyncio.Lock() for _ in range(3000)]
        self.gateway = DropsItsLock()

    async def _enter(self, place: str) -> None:
        await LOCK_PLACES[place](self).acquire()

    async def hold(self, place: str, wait: Callable[[], Any]) -> None:
        await self._enter(place)
        await wait()
        LOCK_PLACES[place](self).release()

    async def hold_global(self, answered: asyncio.Event) -> None:
        GLOBAL_LOCKS["it"] = asyncio.Lock()
        await GLOBAL_LOCKS["it"].acquire()
        await answered.wait()
        GLOBAL_LOCKS["it"].release()

    async def take(self, place: str) -> None:
        await self.hold(place, settle)
        self.note(place)

    async def take_global(self, text: str) -> None:
        async with GLOBAL_LOCKS["it"]:
            self.note(text)

    async def take_in_two_tasks(self, place: str) -> None:
        def outlast_a_check() -> Any:
            return asyncio.sleep(5 * lock_waits.FIRST_CHECK_S)

        await asyncio.gather(self.hold(place, outlast_a_check), self.hold(place, outlast_a_check))
        self.note(place)


async def send_and_deliver(rig: DurableRig, actor: Any, method: str, text: str) -> None:
    await settle()
    await actor.run(lambda self: asyncio.sleep(0, self.later(text, method=method, timer="it")))
    await asyncio.to_thread(rig.clock.advance, 0)


@pytest.mark.parametrize("place", [*LOCK_PLACES, "global"])
@on_a_loop
async def test_a_timer_runs_after_the_call_that_has_acquired_its_lock(rig: DurableRig, place: str) -> None:
    actor, answered = diary(Helped, transient=Helped.TRANSIENT), asyncio.Event()
    is_global = place == "global"
    holding = asyncio.create_task(actor.hold_global(answered) if is_global else actor.hold(place, answered.wait))
    await send_and_deliver(rig, actor, "take_global" if is_global else "take", place)
    assert actor.notes == []
    answered.set()
    await holding
    await asyncio.to_thread(rig.clock.advance, 1)
    assert actor.notes == [place]


@pytest.mark.parametrize(
    ("place", "other"), [("saved", "global"), ("transient", "global"), ("made on first use", "transient")]
)
@on_a_loop
async def test_the_tasks_of_a_message_share_a_lock_while_a_call_holds_another(
    rig: DurableRig, place: str, other: str
) -> None:
    actor, answered = diary(Helped, transient=Helped.TRANSIENT), asyncio.Event()
    holding = asyncio.create_task(
        actor.hold_global(answered) if other == "global" else actor.hold(other, answered.wait)
    )
    await send_and_deliver(rig, actor, "take_in_two_tasks", place)
    assert actor.notes == [place]
    answered.set()
    await holding


@on_a_loop
async def test_a_message_is_cancelled_at_a_saved_lock_that_a_later_call_releases(rig: DurableRig) -> None:
    await (actor := diary(Chat)).run(lambda self: self.lock.acquire())
    await actor.run(lambda self: asyncio.sleep(0, self.later("taken", method="take")))
    await asyncio.to_thread(rig.clock.advance, 0)
    await actor.run(lambda self: asyncio.sleep(0, self.lock.release()))
    await asyncio.to_thread(rig.clock.advance, 1)
    assert actor.notes == ["taken"]


@pytest.mark.parametrize("transient", [[], ["lock"]])
@on_a_loop
async def test_a_message_waits_for_a_lock_that_a_neighbour_holds(rig: DurableRig, transient: list[str]) -> None:
    async def share(self: Any) -> None:
        self.lock = shared
        self.later("after a change", method="remind", delay_s=1)

    actor, shared, answered = diary(Chat, transient=transient), asyncio.Lock(), asyncio.Event()
    await actor.run(share)
    open_call = asyncio.create_task(actor.run(lambda _: answered.wait()))
    async with shared:
        advancing = asyncio.create_task(asyncio.to_thread(rig.clock.advance, 1))
        await asyncio.to_thread(until, lambda: RUNS)
        await asyncio.sleep(10 * lock_waits.FIRST_CHECK_S)
    await advancing
    answered.set()
    await open_call
    assert actor.notes == ["changed", "after a change"]


@on_a_loop
async def test_a_message_waits_for_a_lock_that_will_be_released_without_it(rig: DurableRig) -> None:
    class Patient(Chat):
        async def work(self, text: str) -> None:
            async def hold_briefly(lock: asyncio.Lock) -> None:
                async with lock:
                    await asyncio.sleep(0.02)

            self.note(text)
            self.waits_for_say = asyncio.create_task(self.take("after the message"))
            own = asyncio.Lock()
            await asyncio.gather(hold_briefly(own), hold_briefly(own))
            await shared.acquire()
            loop.call_later(0.02, shared.release)  # as a neighbour would
            async with shared:
                self.note("end")

        async def hold(self, answered: asyncio.Event) -> None:
            async with self.lock:
                await answered.wait()

    actor, answered, shared, loop = diary(Patient), asyncio.Event(), asyncio.Lock(), asyncio.get_running_loop()
    holding = asyncio.create_task(actor.hold(answered))
    await actor.run(lambda self: asyncio.sleep(0, self.later("begin", method="work")))
    await asyncio.to_thread(rig.clock.advance, 0)
    answered.set()
    await holding
    await actor.waits_for_say
    assert actor.notes == ["begin", "end", "after the message"]


@on_a_loop
async def test_a_message_that_a_lock_keeps_out_for_a_minute_is_logged(
    rig: DurableRig, caplog: pytest.LogCaptureFixture
) -> None:
    actor, answered = diary(Chat), asyncio.Event()
    saying = asyncio.create_task(actor.say("async with", "directly", answered))
    await settle()
    await actor.run(lambda _: asyncio.sleep(0))
    await asyncio.to_thread(rig.clock.advance, 61)
    assert "Chat.remind (message) of 'it' is over a minute late" in caplog.text
    answered.set()
    await saying


# -- an error of kv.send ----------------------------------------------------------------------------------------------

BAD_SENDS: dict[str, Callable[[Any], None]] = {
    "send": lambda self: kv.send(self.note, self.stream()),
    "cancel_timer": lambda self: kv.cancel_timer(""),
    "enqueue": lambda self: kv.enqueue(self, "jobs", self.stream()),
}


class Payer(Diary):
    def pay(self, bad: str) -> None:
        self.note("debit")
        self.later("sent before")
        BAD_SENDS[bad](self)

    def pay_or_refund(self, bad: str) -> None:
        try:
            self.pay(bad)
        except kv.errors.OperationError:
            self.note("refund")
            raise KeyError(bad) from None

    @kv.once(by="bad")
    def pay_once(self, bad: str) -> None:
        self.pay(bad)

    @kv.resumable
    def pay_in_block(self, bad: str) -> None:
        with kv.atomic(self):
            self.pay(bad)

    def pay_in_stream(self, bad: str) -> Any:
        yield self.pay(bad)


class AsyncPayer(Payer):
    async def pay_in_group(self, bad: str) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self.pay_in_async_block(bad))

    async def pay_in_async_block(self, bad: str) -> None:
        async with kv.atomic(self):
            await asyncio.sleep(0)
            self.pay(bad)


@pytest.mark.parametrize("bad", BAD_SENDS)
@pytest.mark.parametrize("method", ["pay", "pay_once", "pay_in_block", "pay_in_stream", "pay_in_async_block"])
def test_an_uncaught_error_of_a_send_undoes_the_call(rig: DurableRig, store: kv.Client, method: str, bad: str) -> None:
    actor = diary(AsyncPayer if "async" in method else Payer)
    with pytest.raises(kv.errors.OperationRejected) as raised:  # noqa: PT012
        result = call("1", getattr(actor, method), bad)
        asyncio.run(result) if "async" in method else list(result)
    assert "pay" in [entry.name for entry in raised.traceback]
    actor.note("next")
    assert (notes(store), store.count(MESSAGES)) == (["next"], 0)


def test_an_error_of_a_send_undoes_the_call_through_a_task_group(store: kv.Client) -> None:
    with pytest.raises(ExceptionGroup):
        asyncio.run(diary(AsyncPayer).pay_in_group("send"))
    assert (notes(store), store.count(MESSAGES)) == ([], 0)


def test_a_caught_error_of_a_send_or_one_before_any_change_undoes_nothing(rig: DurableRig, store: kv.Client) -> None:
    first = live(actor := diary(Payer))
    with pytest.raises(kv.InvalidArgument):
        actor.cancel("")
    with pytest.raises(KeyError):
        actor.pay_or_refund("send")
    rig.clock.advance(0)
    assert (notes(store), live(actor)) == (["debit", "refund", "sent before"], first)


def test_an_error_of_a_send_undoes_a_threads_block(store: kv.Client) -> None:
    inner = live(actor := diary(Payer)).actor
    with pytest.raises(kv.errors.TypeMismatch):
        submit_once(lambda: inner.pay_in_block("send")).result(LONG_S)
    actor.note("next")
    assert (notes(store), store.count(MESSAGES)) == (["next"], 0)


def test_an_error_of_a_send_loses_no_answered_call_with_write_behind(store: kv.Client) -> None:
    class Careless(Diary):
        def pay(self) -> None:
            self.note("debit")
            kv.send(print)

    (actor := kv.durable(key="it", write_behind_s=3600)(Careless)()).note("answered")
    with pytest.raises(kv.InvalidArgument):
        actor.pay()
    actor.later("next", delay_s=1)
    assert notes(store) == ["answered"]


@pytest.mark.parametrize("base", [Payer, AsyncPayer])
def test_a_message_whose_send_raises_is_undone_and_runs_again(rig: DurableRig, store: kv.Client, base: type) -> None:
    (actor := diary(base)).later("send", method="pay")
    actor.later("overtakes")
    rig.clock.advance(1)
    [message] = kv.admin.list_messages(store)
    assert (notes(store), message.is_failed, message.attempts) == (["overtakes"], False, 2)


# -- exactly once -----------------------------------------------------------------------------------------------------


def test_a_repeated_or_outdated_delivery_does_nothing(rig: DurableRig, store: kv.Client) -> None:
    (actor := diary()).later("old", delay_s=60, timer="tea")
    [old] = waiting(store)
    actor.later("new", delay_s=60, timer="tea")
    [new] = waiting(store)
    deliver(actor, old)
    assert not RUNS
    rig.writes.append(answer_lost)
    deliver(actor, new)
    deliver(actor, new)
    assert RUNS == notes(store) == ["new"]
    kv.delete_durable(store, "it")
    deliver(actor, new)
    assert not kv.list_durable(store)


def test_a_delivery_that_the_end_of_its_loop_interrupts_runs_again_whole(rig: DurableRig, store: kv.Client) -> None:
    class Slow(AsyncDiary):
        async def note_slowly(self, text: str) -> None:
            self.note(text)
            if len(RUNS) == 1:
                await asyncio.Event().wait()
            self.note("end")

    async def main() -> None:
        await actor.run(lambda self: asyncio.sleep(0, self.later("begin", method="note_slowly")))
        await asyncio.to_thread(until, lambda: RUNS)

    actor = diary(Slow)
    asyncio.run(main())
    rig.clock.advance(0)
    assert notes(store) == ["begin", "end"]


def test_a_rejected_commit_sends_nothing(rig: DurableRig, store: kv.Client) -> None:
    actor = diary()
    rig.writes.append(full)
    with pytest.raises(kv.StoreFull):
        actor.later("lost")
    rig.clock.advance(60)
    assert (RUNS, store.count(MESSAGES)) == ([], 0)


@pytest.mark.parametrize("base", [Diary, AsyncDiary])
@pytest.mark.parametrize("texts", [["new"], ["n"], ["a longer text", "new"]])
@pytest.mark.parametrize("cancels_first", [False, True])
def test_a_full_store_lets_a_timer_be_replaced_by_one_that_is_no_larger(
    rig: DurableRig, store: kv.Client, base: type, texts: list[str], cancels_first: bool
) -> None:
    def replace(self: Diary) -> None:
        if cancels_first:
            self.cancel("idle")
        self.later(*texts, delay_s=20, timer="idle")

    actor = diary(base)
    actor.later("old", delay_s=10, timer="idle")
    store.set_quota(1)
    call("its record needs space", actor.do, replace)
    store.set_quota(2**30)
    rig.clock.advance(20)
    assert notes(store) == texts[-1:]


@pytest.mark.parametrize(("timer", "text"), [("idle", "long"), ("id", "new"), (None, "new")])
def test_a_full_store_rejects_a_larger_timer_and_a_further_one(store: kv.Client, timer: str | None, text: str) -> None:
    actor = diary()
    actor.later("old", delay_s=10, timer="idle")
    store.set_quota(1)
    with pytest.raises(kv.StoreFull):
        actor.later(text, delay_s=10, timer=timer)


def test_the_space_of_a_timer_that_sets_itself_again_counts_once(rig: DurableRig, store: kv.Client) -> None:
    actor = diary()
    actor.later("a", method="tick", delay_s=10, timer="tick")
    store.set_quota(1)
    rig.clock.advance(10)
    assert RUNS
    assert notes(store) == []


def test_a_full_store_lets_more_timers_be_replaced_than_one_read_returns(rig: DurableRig, store: kv.Client) -> None:
    def shorten(self: Diary) -> None:
        for name in names:
            self.later("short", delay_s=10, timer=name)

    actor = diary()
    names = [str(number) for number in range(rig.limits.batch_bytes_max // 900_000 + 1)]
    for name in names:
        actor.later("x" * 900_000, delay_s=10, timer=name)
    rig.writes.append(full)
    actor.do(shorten)
    assert store.quota().state_bytes < 900_000


def test_an_outage_while_a_replaced_timer_is_measured_keeps_the_old_timer(rig: DurableRig, store: kv.Client) -> None:
    actor = diary()
    actor.later("old", delay_s=10, timer="idle")
    stop(rig)  # so that the next read is the committer's
    rig.writes.append(full)
    rig.reads.append(down)
    with pytest.raises(kv.NoQuorum) as raised:
        actor.later("new", delay_s=10, timer="idle")
    assert raised.value.outcome == "not_done"
    assert b"old" in StoredMessage.decode(store.get(timer_key("it", "idle"))).data


def test_a_staged_change_and_its_message_survive_a_crash_together(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change(self: Any) -> None:
        self.a, self.b, self.c, self.d = range(4)
        kv.send(self.note, "sent", delay_s=1)

    monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 3)
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 3)
    outcomes = set()
    for step in itertools.count():
        first = diary(key=(key := f"it {step}"))
        rig.writes += [*[passes] * step, die]
        try:
            first.do(change)
            break
        except Exited:
            stop(rig)
        second = diary(key=key)
        rig.clock.advance(1)
        outcomes.add((hasattr(second, "d"), *second.notes))
    assert outcomes == {(False,), (True, "sent")}


def test_of_two_rival_instances_one_applies_the_message(rig: DurableRig, store: kv.Client) -> None:
    (first := diary()).later("once", delay_s=60)
    rig.actor = 2
    second = diary()
    with pytest.raises(kv.errors.ActorReplaced):
        deliver(first, *waiting(store))
    rig.clock.advance(60)
    assert second.notes == notes(store) == ["once"]


def test_write_behind_waits_for_a_message_and_tells_its_changes_from_earlier_ones(
    rig: DurableRig, store: kv.Client
) -> None:
    BROKEN.add("timer")
    (actor := diary(write_behind_s=3600)).later("timer", method="try_to_note", delay_s=1)
    assert store.count(MESSAGES) == 1
    actor.note("answered")
    rig.clock.advance(1)
    BROKEN.clear()
    rig.clock.advance(1)
    assert notes(store) == ["answered", "timer"]


# -- failures ---------------------------------------------------------------------------------------------------------


@both_kinds
def test_a_message_keeps_its_place_if_the_watch_hears_of_its_commit_before_the_sender(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch, base: type
) -> None:
    """The first delivery then finds the checkpoint that has created the message still in the queue."""
    is_changing, first_check = LiveObject.is_changing_key, iter([True])
    monkeypatch.setattr(LiveObject, "is_changing_key", lambda *args: next(first_check, False) or is_changing(*args))
    actor = diary(base)
    actor.later("first", "second")
    rig.clock.advance(0)
    assert notes(store) == ["first", "second"]


@both_kinds
def test_a_method_that_raises_runs_again_only_without_a_change(
    rig: DurableRig, store: kv.Client, caplog: pytest.LogCaptureFixture, base: type
) -> None:
    BROKEN.add("broken")
    actor = diary(base)
    actor.later("broken", "overtakes", method="try_to_note")
    actor.later("changed", method="note_and_raise")
    rig.clock.advance(6.999)
    assert RUNS == ["broken", "overtakes", "changed", "broken", "broken"]
    assert "the message to try_to_note of 'it' has failed without an effect, and will run again" in caplog.text
    assert "The change stays, and the message is kept as failed" in caplog.text
    assert 'raise ValueError("a secret")' in caplog.text
    BROKEN.clear()
    rig.clock.advance(0.001)
    assert (notes(store), store.count(MESSAGES)) == (["overtakes", "changed", "broken"], 1)


@pytest.mark.parametrize(
    "error", [asyncio.CancelledError, KeyboardInterrupt, SystemExit, SystemExit(1), GeneratorExit, BaseException]
)
@both_kinds
def test_whatever_a_method_raises_later_messages_overtake_it(
    rig: DurableRig, store: kv.Client, base: type, error: Any
) -> None:
    class Stopping(base):  # type: ignore[misc]
        def stop_once(self, text: str) -> None:
            if text in BROKEN:
                raise error
            self.note(text)

    BROKEN.add("first")
    (actor := diary(Stopping)).later("first", "second", method="stop_once")
    actor.later("third")
    rig.clock.advance(0)
    [message] = kv.admin.list_messages(store, "it")
    assert (notes(store), message.is_failed, bool(message.attempts)) == (["second", "third"], False, True)
    BROKEN.clear()
    rig.clock.advance(60)
    assert notes(store) == ["second", "third", "first"]


@pytest.mark.parametrize("cancels_itself", [False, True])
@pytest.mark.parametrize("changes", [False, True])
def test_a_method_that_awaits_a_cancelled_task_stops_no_other(
    rig: DurableRig, store: kv.Client, changes: bool, cancels_itself: bool
) -> None:
    class Awaiting(AsyncDiary):
        async def await_cancelled(self, text: str) -> None:
            self.notes += [text] * changes
            task: Any = asyncio.create_task(asyncio.sleep(60))
            (asyncio.current_task() if cancels_itself else task).cancel()  # as a failed `TaskGroup` does
            await task

    (actor := diary(Awaiting)).later("changed", method="await_cancelled")
    actor.later("next")
    rig.clock.advance(3)
    [message] = kv.admin.list_messages(store)
    assert notes(store) == ["changed"] * changes + ["next"]
    assert (message.is_failed, message.attempts) == (changes, 1 if changes else 3)
    assert str(message.last_error).startswith("CancelledError (test_messages.py:")


@both_kinds
def test_a_periodic_timer_that_sends_first_outlasts_its_errors(rig: DurableRig, store: kv.Client, base: type) -> None:
    class Polling(base):  # type: ignore[misc]
        def send_last(self, text: str) -> None:
            self.note("run")
            self.try_to_note(text)
            self.later(text, method="send_last", delay_s=10, timer="last")

        def send_first(self, text: str) -> None:
            self.later(text, method="send_first", delay_s=10, timer="first")
            self.try_to_note(text)

    BROKEN.update("ab")
    (actor := diary(Polling)).later("a", method="send_last", timer="last")
    actor.later("b", method="send_first", timer="first")
    rig.clock.advance(20)
    BROKEN.clear()
    rig.clock.advance(10)
    ended, outlasted, due = kv.admin.list_messages(store, "it", with_arguments=True)
    assert notes(store) == ["run", "b"]
    assert [(x.timer, x.is_failed, x.count) for x in (ended, outlasted, due)] == [
        ("last", True, 1),
        ("first", True, 3),
        ("first", False, 1),
    ]
    assert (ended.arguments, "secret" in str(ended.last_error)) == ((("a",), {}), False)
    kv.admin.repeat_message(store, ended.target, ended.id)
    rig.clock.advance(10)
    assert notes(store) == ["run", "b", "run", "a", "b", "run", "a"]


@both_kinds
def test_a_repeat_or_a_removal_lowers_the_count_of_equal_failed_messages(
    rig: DurableRig, store: kv.Client, base: type
) -> None:
    def counts() -> list[int]:
        return sorted(each.count for each in kv.admin.list_messages(store, "it"))

    (actor := diary(base)).later("a", "a", "b", "a", method="note_and_raise")
    rig.clock.advance(86_400)
    assert (counts(), len(notes(store))) == ([1, 3], 4)
    failed = max(kv.admin.list_messages(store), key=lambda each: each.count)
    assert failed.arguments is None
    kv.admin.repeat_message(store, "it", failed.id)
    rig.clock.advance(0)
    assert (counts(), actor.notes[4:]) == ([1, 3], ["a"])  # it has failed again
    for left in ([1, 2], [1, 1], [1]):
        assert (kv.admin.remove_message(store, "it", failed.id).arguments, counts()) == ((("a",), {}), left)
    for change in (kv.admin.remove_message, kv.admin.repeat_message):
        with pytest.raises(kv.errors.NotFound, match="has no message"):
            change(store, "it", failed.id)
    kv.admin.copy_durable(store, "it", "copy")
    kv.delete_durable(store, "it")
    assert [each.target for each in kv.admin.list_messages(store)] == ["copy"]


def test_a_repeat_ends_the_pause_of_a_waiting_message(rig: DurableRig, store: kv.Client) -> None:
    BROKEN.add("a")
    (actor := diary()).later("a", method="try_to_note", delay_s=1)
    [message] = kv.admin.list_messages(store)
    with pytest.raises(kv.InvalidArgument, match="has not run yet"):
        kv.admin.repeat_message(store, "it", message.id)
    rig.clock.advance(600)
    BROKEN.clear()
    kv.admin.repeat_message(store, "it", message.id)
    rig.clock.advance(0)
    assert (actor.notes, store.count(MESSAGES)) == (["a"], 0)


@pytest.mark.parametrize("form", ["plain", "with an item", "staged", "raises", "sets its timer again"])
@both_kinds
def test_a_message_that_is_removed_while_it_runs_has_no_effect(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch, base: type, form: str
) -> None:
    class Racing(base):  # type: ignore[misc]
        def race(self, text: str) -> None:
            self.a = self.b = self.c = self.notes = [text]
            if form == "with an item":
                kv.enqueue(self, "jobs", 1)
            if form == "sets its timer again":
                self.later(text, delay_s=1, timer="tea")
            removed.append(submit_once(lambda: kv.admin.remove_message(store, "it", "s/t/tea")).result(LONG_S))
            if form == "raises":
                raise ValueError

    removed: list[kv.admin.DurableMessage] = []
    (actor := diary(Racing)).later("credit", method="race", delay_s=1, timer="tea")
    actor.later("next", delay_s=2)
    if form == "staged":
        monkeypatch.setattr(staging, "COMMIT_KEYS_MAX", 3)
    rig.clock.advance(2)
    assert ([each.arguments for each in removed], notes(store)) == ([(("credit",), {})], ["next"])
    assert store.count(MESSAGES) == 0


def test_a_removal_without_an_answer_keeps_the_arguments_in_its_error(rig: DurableRig) -> None:
    diary().later("credit", delay_s=1, timer="tea")
    rig.writes.append(answer_lost)
    with kv.connect(allow_pickle=False) as store, pytest.raises(kv.Timeout) as raised:
        kv.admin.remove_message(store, "it", "s/t/tea")
    assert pickle.loads(pickle.dumps(raised.value)).removed.arguments == (("credit",), {})


@pytest.mark.parametrize("fault", [down, answer_lost])
def test_an_outage_while_a_message_fails_keeps_the_change_and_the_failure_together(
    rig: DurableRig, store: kv.Client, fault: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Unlucky(Diary):
        def note_and_raise(self, text: str) -> None:
            (reads if fault is down else rig.writes).extend([fault] * (not RUNS))
            super().note_and_raise(text)

    def get_versioned(*args: Any, **kwargs: Any) -> Any:
        return (reads.pop() if reads else passes)(lambda: original(*args, **kwargs))

    # A fault in `rig.reads` could instead hit the scan with which the clock waits for this very delivery.
    reads, original = list[Any](), kv.Client.get_versioned
    monkeypatch.setattr(kv.Client, "get_versioned", get_versioned)
    (actor := diary(Unlucky)).later("once", method="note_and_raise")
    rig.clock.advance(60)
    assert not reads
    assert (actor.notes, notes(store)) == (["once"], ["once"])
    assert [(each.is_failed, each.count) for each in kv.admin.list_messages(store)] == [(True, 1)]


def test_failed_messages_are_listed_and_repeated_in_the_order_of_their_failure(
    rig: DurableRig, store: kv.Client
) -> None:
    actor = diary()
    actor.later(*"01234", method="note_and_raise")
    rig.clock.advance(0)
    for message in kv.admin.list_messages(store):
        kv.admin.repeat_message(store, message.target, message.id)
    rig.clock.advance(0)
    assert actor.notes == [*"01234", *"01234"]


def test_a_listing_raises_if_the_store_is_restored_between_its_pages(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repairing, "KEYS_AT_ONCE", 1)
    diary().later("a", "b", delay_s=10)
    stop(rig)
    messages = repairing.scan_messages(store, None, timeout_s=LONG_S)
    next(messages)
    restore(rig.servers, rig.servers.group.save(), pause_ms=0)
    with pytest.raises(kv.errors.GenerationChanged):
        next(messages)


def test_timers_with_one_due_time_are_listed_in_the_order_in_which_they_run(rig: DurableRig, store: kv.Client) -> None:
    actor = diary()
    for name in "cab":
        actor.later(name, delay_s=10, timer=name)
    listed = [message.timer for message in kv.admin.list_messages(store)]
    rig.clock.advance(10)
    assert listed == actor.notes


def test_a_full_store_keeps_a_failed_message_and_lets_it_be_removed(rig: DurableRig, store: kv.Client) -> None:
    class Closing(Diary):
        def close(self, _: str) -> None:
            self.notes.clear()
            raise ValueError

    BROKEN.add("raises")
    (actor := diary(Closing)).note("open")
    actor.later("raises", method="try_to_note", delay_s=1)
    actor.later("fails", method="close", delay_s=1)
    store.set_quota(1)
    rig.clock.advance(1)
    failed, raising = kv.admin.list_messages(store)
    assert (notes(store), failed.is_failed, raising.attempts) == ([], True, 1)
    assert kv.admin.remove_message(store, "it", failed.id).arguments == (("fails",), {})


def test_a_timer_stays_if_the_commit_that_moves_it_fails(rig: DurableRig, store: kv.Client) -> None:
    (actor := diary()).later("old", delay_s=10, timer="tea")
    rig.writes.extend([full, full])  # the overdraft is used up too
    with pytest.raises(kv.StoreFull):
        actor.later("new", delay_s=20, timer="tea")
    rig.clock.advance(60)
    assert notes(store) == ["old"]


def test_a_message_that_can_never_run_stops_no_other(
    rig: DurableRig, store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    actor = diary()
    unreserved(store).put_many({timer_key("it", "damaged"): "?", timer_key("it", "renamed"): [0, "gone", b"", None]})
    actor.later("", method="note_unsaveable")
    actor.later("fine")
    rig.clock.advance(61)
    [dispatcher] = rig.alarms
    assert isinstance(dispatcher, Dispatcher)
    assert (notes(store), dispatcher.counts()) == (["fine"], (3, 3))
    assert "a message to gone waits for 'it', but the class Diary has no such method" in caplog.text
    errors = {each.method: str(each.last_error) for each in kv.admin.list_messages(store)}
    assert errors["gone"] == "AttributeError: 'Diary' object has no attribute 'gone'"
    assert errors["note_unsaveable"].startswith("TypeMismatch: the attribute Diary.notes")


def test_messages_keep_their_order_in_a_full_store(rig: DurableRig, store: kv.Client) -> None:
    (actor := diary()).later("1" * 100, "2", delay_s=1)
    rig.writes += [full] * 4
    rig.clock.advance(60)
    assert (actor.notes, list(rig.writes)) == (["1" * 100, "2"], [])


def test_a_full_store_takes_a_delivery_that_frees_space(rig: DurableRig, store: kv.Client) -> None:
    (actor := diary()).later("small", delay_s=1)
    store.set_quota(1)
    rig.clock.advance(1)
    assert actor.notes == notes(store) == ["small"]


def test_a_failed_watch_begins_again(rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(*_: object) -> None:
        patch.undo()
        raise kv.Timeout("the store is silent")

    monkeypatch.setattr("raft_actors.addons.durable_actors.messages.dispatcher.WATCH_AGAIN_S", 0)
    (actor := diary()).later("cancelled", delay_s=1, timer="tea")
    actor.later("kept", delay_s=1)
    rig.clock.advance(0)
    (patch := pytest.MonkeyPatch()).setattr(Dispatcher, "_note", fail_once)
    actor.cancel("tea")
    rig.clock.advance(1)
    assert RUNS == ["kept"]


@pytest.mark.parametrize(
    ("send", "error", "text"),
    [
        (lambda self: kv.send(print), kv.InvalidArgument, "make it an entity"),
        (lambda self: kv.send(Diary().note, 1), kv.InvalidArgument, "cannot reach"),
        (lambda self: kv.send(super(type(self), self).note, 1), kv.InvalidArgument, "cannot reach"),
        (lambda self: kv.send(self.stream), kv.InvalidArgument, "generator or resumable"),
        (lambda self: kv.send(self.loop), kv.InvalidArgument, "generator or resumable"),
        (lambda self: kv.send(self.note, 1, delay_s=1e10), kv.InvalidArgument, "a hundred years"),
        (lambda self: kv.send(self.note, 1, delay_s=float("nan")), kv.InvalidArgument, "delay_s=nan"),
        (lambda self: kv.send(self.note, 1, timer=""), kv.InvalidArgument, "name of a timer"),
        (lambda self: kv.cancel_timer("é" * 101), kv.InvalidArgument, "name of a timer"),
        (lambda self: kv.send(self.note, self.stream()), kv.errors.TypeMismatch, "pass plain data"),
        (lambda self: kv.send(self.note, bytes(2**23)), kv.errors.SizeLimitExceeded, "bytes"),
        (lambda self: kv.send(Address("bob"), 1, timer="tea"), kv.InvalidArgument, "only a message to `self`"),
        (lambda self: kv.send(Address("bob", store="other"), 1), kv.InvalidArgument, "the same store"),
    ],
)
def test_a_bad_message_is_not_sent(
    store: kv.Client, send: Callable[[Any], None], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        diary().do(send)
    assert store.count(MESSAGES) == 0


def test_a_misspelt_option_is_reported_to_the_sender(store: kv.Client) -> None:
    @kv.durable
    class Kettle:
        def boil(self) -> None:
            kv.send(self.boil, delay=60)

    with pytest.raises(kv.InvalidArgument, match="unexpected keyword argument 'delay'"):
        Kettle().boil()
    with pytest.raises(kv.errors.DurableActorError, match="no such object is running"):
        Diary().later("plain")


def test_the_arguments_are_copies(rig: DurableRig) -> None:
    def send(self: Any) -> None:
        self.table = kv.Table({"a": 1})
        kv.send(self.note, (self.notes, self.table), delay_s=1)
        self.table["b"] = 2
        self.notes.append("later")

    (actor := diary()).do(send)
    rig.clock.advance(1)
    _, (sent_notes, sent_table) = actor.notes
    assert (sent_notes, dict(sent_table)) == ([], {"a": 1})


# -- reading the stored messages --------------------------------------------------------------------------------------


class PagedRead:
    """A dispatcher that reads the timers of one target, with one timer in each page. A delivery removes its timer."""

    subscription: Subscription
    dispatcher: Dispatcher

    def __init__(self, rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        self._rig = rig
        self._store = store
        self._monkeypatch = monkeypatch
        self.delivered: list[str | None] = []
        self.page_count = 0
        self.before_page: dict[int, Callable[[], object]] = {}
        """What happens before the request with this number, from 1."""
        send = Subscription.call

        async def send_later(subscription: Subscription, request: Any) -> Any:
            self.subscription = subscription
            self.page_count += 1
            self.before_page.get(self.page_count, lambda: None)()
            return await send(subscription, request)

        monkeypatch.setattr(Subscription, "call", send_later)
        monkeypatch.setattr(paged_watch, "SCAN_LIMIT_DEFAULT", 1)

    def write(self, **due_ms: int | None) -> None:
        """Sets these timers in one commit. None cancels a timer."""
        unreserved(self._store).commit(
            then={
                timer_key("it", name): kv.MISSING if due is None else StoredMessage(due, "note", b"", None).encode()
                for name, due in due_ms.items()
            }
        )

    def write_and_wait(self, **due_ms: int | None) -> None:
        """Also waits until the write is in the dispatcher's inbox."""
        inbox = self.subscription.inbox
        before = inbox.delivered_bytes
        self.write(**due_ms)
        until(lambda: inbox.delivered_bytes > before)

    def write_in_a_gap(self, **due_ms: int | None) -> None:
        with self._monkeypatch.context() as patch:
            patch.setattr(change_log, "BYTES_MAX", 0)
            self.write(**due_ms)

    def start(self) -> None:
        self.dispatcher = Dispatcher(self._store, MESSAGES, Diary, self._deliver)
        self._rig.clock.advance(0)

    def _deliver(self, message: DueMessage) -> Future[DeliveryOutcome]:
        self.delivered.append(timer_of_message(message.key))

        def remove() -> DeliveryOutcome:
            self._store.commit(then={message.key: kv.MISSING})
            return "handled"

        return submit_once(remove)


@pytest.fixture
def read(rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> PagedRead:
    return PagedRead(rig, store, monkeypatch)


@pytest.mark.parametrize("page", [3, 5])
@pytest.mark.parametrize("write", [PagedRead.write, PagedRead.write_and_wait, PagedRead.write_in_a_gap])
def test_the_writes_during_the_read_are_applied_before_the_first_delivery(
    read: PagedRead, write: Callable[..., None], page: int
) -> None:
    read.write(b=2, c=3, d=6, e=5, f=4)
    read.before_page[page] = lambda: write(read, a=1, b=None, c=7)
    read.start()
    assert read.delivered == ["a", "f", "e", "d", "c"]
    assert (read.page_count > 5) == (write is PagedRead.write_in_a_gap)


def test_writes_that_fill_the_inbox_at_each_page_do_not_restart_the_read(
    read: PagedRead, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_hub, "UNREAD_BYTES_MAX", 5)
    read.write(a=1, b=2, c=3, d=4)
    read.before_page = dict.fromkeys(range(1, 5), lambda: read.write_and_wait(a=5))
    read.start()
    assert (read.delivered, read.page_count) == (["b", "c", "d", "a"], 4)


def test_the_read_continues_at_the_page_that_has_failed(read: PagedRead) -> None:
    read.write(a=3, b=2, c=1)
    read.before_page[3] = lambda: down(print)
    read.start()
    assert (read.delivered, read.page_count) == (["c", "b", "a"], 4)


def test_a_closed_watch_reads_no_further_page(read: PagedRead, store: kv.Client) -> None:
    read.write(a=1, b=2, c=3)
    watch = watch_in_pages(store, MESSAGES)
    batches = watch.read_all()
    next(batches)
    watch.close()
    with pytest.raises(kv.errors.ClientClosed):
        next(batches)
    assert read.page_count == 1


def test_after_a_gap_known_timers_fire_and_new_ones_wait_for_the_whole_read(
    read: PagedRead, rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def let_the_known_timer_fire() -> None:
        monkeypatch.setattr(f"{Dispatcher.__module__}.time_of_day_ms", lambda _: now_ms + 10)
        until(lambda: read.delivered)

    now_ms = time_of_day_ms(store)
    read.write(known=now_ms + 10, removed=now_ms + 20)
    read.start()
    read.before_page[read.page_count + 2] = let_the_known_timer_fire
    read.write_in_a_gap(a=2, b=1, removed=None)
    rig.clock.advance(0)
    assert read.delivered == ["known", "b", "a"]
    assert read.dispatcher._schedule.versions() == {}


@pytest.mark.parametrize("target", ["a/b", "a%2Fb", "%/2F", "ä/\ud800 %"])
def test_a_key_names_its_target_whatever_is_escaped(target: str) -> None:
    assert target_of_message(timer_key(target, "a/b")) == target


# -- between states ---------------------------------------------------------------------------------------------------


@dataclass
class Address(Addressed):
    name: str
    store: str = "default"

    def _address(self) -> tuple[str, str, str]:
        return self.store, self.name, "note"


def test_a_target_that_cannot_take_a_call_keeps_its_order_and_stops_no_other(rig: DurableRig, store: kv.Client) -> None:
    def start(message: DueMessage) -> Future[DeliveryOutcome]:
        target = actors[target_of_message(message.key)]  # raises while the target is missing
        return submit_once(lambda: deliver(target, message))

    actors = {"a/cy": diary(key="a/cy")}
    diary().do(lambda _: [kv.send(Address(name), text) for text in "123" for name in ("a/bob", "a/cy", "a/other")])
    dispatcher = Dispatcher(store, messages_prefix("a/"), Diary, start, lambda key: key != "a/other")
    rig.clock.advance(100)
    assert (notes(store, "a/cy"), dispatcher.counts()) == (["1", "2", "3"], (3, 3))
    actors["a/bob"] = diary(key="a/bob")
    rig.clock.advance(30)
    assert (notes(store, "a/bob"), dispatcher.counts(), store.count(MESSAGES)) == (["1", "2", "3"], (0, 0), 3)


def test_stuck_targets_hold_the_others_back_only_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "OPEN_MAX", 2)
    messages = Schedule()
    for version, target in enumerate("aabc"):
        messages.put(new_message_key(target, is_own=False), version, StoredMessage(0, "note", b"", "ann"), 0)
    begun = [messages.begin_next(now_ms) for now_ms in (0, 0, 0, 9_999, 10_000, 10_000)]
    assert [each and each.version for each in begun] == [0, 2, None, None, 3, None]
    messages.note_handled("b", 10_000)  # and its removal is never reported
    assert [messages.begin_next(14_999), messages.begin_next(15_000)] == [None, begun[1]]


def test_a_timer_that_is_replaced_at_every_call_takes_no_more_memory() -> None:
    messages = Schedule()
    for version in range(100):
        messages.put(timer_key("it", "idle"), version, StoredMessage(version, "note", b"", None), 0)
    assert len(messages._timeline) == 1


# -- deletions and copies ---------------------------------------------------------------------------------------------


def test_a_deletion_removes_the_messages_and_logs_those_of_other_senders(
    store: kv.Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 2)
    diary().later("own", delay_s=60)
    diary(key="ann").do(lambda _: [kv.send(Address(name), "a secret") for name in ("it", "it", "it", "it/2")])
    assert kv.delete_durable(store, "it")
    assert [target_of_message(key) for key in store.scan(MESSAGES)] == ["it/2"]
    assert caplog.messages == ["the deletion of 'it' has removed a message from 'ann' to note"] * 3


@pytest.mark.parametrize("is_started", [True, False])
def test_no_timer_outlives_an_interrupted_deletion(rig: DurableRig, store: kv.Client, is_started: bool) -> None:
    diary().later("old", delay_s=1)
    stop(rig)
    [message], keys = waiting(store), ActorKeys("it")
    assert is_waiting(store, message)
    store.commit(then={keys.manifest: kv.MISSING, keys.head: kv.MISSING})
    assert diary() if is_started else not is_waiting(store, message)
    assert (store.count(MESSAGES), is_waiting(store, message)) == (0, False)


def test_a_copy_replaces_the_timers_in_their_order(rig: DurableRig, store: kv.Client) -> None:
    source, target = diary(key="source"), diary()
    source.later("1", delay_s=1, timer="z")
    source.later("2", delay_s=1, timer="a")
    target.later("replaced", delay_s=1, timer="a")
    target.later("removed", delay_s=1)
    kv.admin.copy_durable(store, "source", "it")
    rig.clock.advance(1)
    assert notes(store) == notes(store, "source") == ["1", "2"]


def test_a_copy_undoes_no_delivered_message(store: kv.Client) -> None:
    ann, bob = diary(key="ann"), diary(key="bob")
    ann.note(100), bob.note(100)
    kv.admin.copy_durable(store, "ann", "saved")
    ann.do(lambda self: (self.note(-10), kv.send(Address("bob"), 10)))
    deliver(bob, *waiting(store))
    kv.admin.copy_durable(store, "saved", "ann")
    assert (sum(notes(store, "ann")), sum(notes(store, "bob"))) == (100, 110)


def test_a_timer_that_raises_on_the_outdated_object_runs_on_the_copy(rig: DurableRig, store: kv.Client) -> None:
    class Picky(Diary):
        def check(self, _: str) -> None:
            self.notes.remove("copied")

    source, target = diary(Picky, key="source"), diary(Picky)
    source.note("copied")
    source.later("", method="check", delay_s=1)
    target.later("starts the dispatcher", delay_s=60)
    kv.admin.copy_durable(store, "source", "it")
    rig.clock.advance(1)
    assert (notes(store), store.count(MESSAGES)) == ([], 0)


@pytest.mark.parametrize("fires_first", [True, False])
def test_a_copy_has_a_timer_or_its_effect_even_if_the_timer_comes_and_goes_meanwhile(
    rig: DurableRig, store: kv.Client, monkeypatch: pytest.MonkeyPatch, fires_first: bool
) -> None:
    def read_state(*args: Any, **kwargs: Any) -> Any:
        source.later("once", delay_s=1)
        rig.clock.advance(int(fires_first))
        state = inspection.read_state(*args, **kwargs)
        source.later("after the copy")
        rig.clock.advance(1)
        return state

    source = diary(key="source")
    monkeypatch.setattr(copying, "read_state", read_state)
    kv.admin.copy_durable(store, "source", "it")
    assert notes(store) == ["once"] * fires_first
    target = diary()
    rig.clock.advance(0)
    assert target.notes == ["once"]


@pytest.mark.parametrize("receiver", ["source", "it", "it, during the copy"])
def test_a_copy_raises_while_another_senders_message_waits(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch, receiver: str
) -> None:
    def send(*_: object) -> None:
        sender.do(lambda _: kv.send(Address(receiver.partition(",")[0]), 1))

    diary(key="source").note("source")
    diary().note("target")
    sender, before = diary(key="ann"), store.count(ActorKeys("it").data)
    if "during" in receiver:
        monkeypatch.setattr(copying._Copy, "_released_head", lambda _: send() or {})  # type: ignore[func-returns-value]
    else:
        send()
    with pytest.raises(kv.errors.DurableActorError, match="a message of another sender waits") as raised:
        kv.admin.copy_durable(store, "source", "it")
    assert (raised.value.outcome, notes(store), store.count(ActorKeys("it").data)) == ("not_done", ["target"], before)


def test_the_switch_of_a_copy_removes_a_timer_that_is_set_meanwhile(
    store: kv.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_timer_after_scan(store_name: str, key: str, message: Any) -> None:
        if key == "it" and next(scans) == 1:
            submit_once(lambda: target.later("of the replaced state", delay_s=1)).result(LONG_S)

    target, _, scans = diary(), diary(key="source"), itertools.count()
    monkeypatch.setattr(copying, "_require_only_own", set_timer_after_scan)
    kv.admin.copy_durable(store, "source", "it")
    assert (next(scans), store.count(MESSAGES)) == (3, 0)


# -- advice -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("payment_id", "paid"),
    [
        pytest.param(lambda task, number, count: uuid.uuid4(), "aaaabb", id="uuid4 doubles"),
        pytest.param(lambda task, number, count: count, "aaaa", id="a counter doubles and drops"),
        pytest.param(lambda task, number, count: task, "ab", id="the task id drops"),
        pytest.param(lambda task, number, count: f"{task}/{number}", "aabb", id="the advice"),
    ],
)
def test_only_the_task_id_with_a_number_makes_each_payment_once(
    rig: DurableRig, payment_id: Callable[[str, int, int], Any], paid: str
) -> None:
    """The tasks "a" and "b" each pay twice. The payer dies before it commits "a", and Ray retries "b" first."""

    @kv.durable(key="bank")
    class Bank:
        def __init__(self) -> None:
            self.paid = ""

        @kv.once(by="payment")
        def pay(self, payment: Any) -> None:
            self.paid += RUNS[-1]

    @kv.durable
    class Payer:
        def __init__(self) -> None:
            self.count = 0

        def pay_twice(self, task: str) -> None:
            RUNS.append(task)
            for number in range(2):
                self.count += 1
                bank.pay(payment_id(task, number, self.count))
            if len(RUNS) == 1:
                rig.writes.append(die)

    bank = Bank()
    with pytest.raises(Exited):
        call("a", Payer().pay_twice, "a")
    payer = Payer()
    for task in "ba":
        call(task, payer.pay_twice, task)
    assert "".join(sorted(bank.paid)) == paid
