"""`kv.send` and `kv.cancel_timer`, without Ray (tests/support/kv/durable.py). `rig.clock` makes the messages due.

Messages between states use `Address` in place of an entity's method; test_entities.py has the real ones.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client import shared_client
from raft_actors.kv.calls import run
from raft_actors.kv.durable_actors import copying, inspection
from raft_actors.kv.durable_actors.calls import delivery
from raft_actors.kv.durable_actors.calls.wrappers import instance_of
from raft_actors.kv.durable_actors.commit import staging
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.layout import MAIL, ActorKeys, mail_prefix, target_of_message
from raft_actors.kv.durable_actors.mail import schedule
from raft_actors.kv.durable_actors.mail.addresses import Addressed
from raft_actors.kv.durable_actors.mail.dispatcher import Dispatcher, is_waiting
from raft_actors.kv.durable_actors.mail.schedule import DueMessage, Schedule
from raft_actors.kv.durable_actors.scheduling.waiting import Blocking, Suspending, submit_once
from raft_actors.kv.testing import ManualClock, clock, memory_store
from raft_actors.network import disconnecting
from tests.support.kv.durable import (
    DurableRig,
    Exited,
    Gate,
    answer_lost,
    call,
    die,
    full,
    live,
    on_a_loop,
    passes,
    queued,
    settle,
)
from tests.support.kv.waiters import LONG_S, until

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


def deliver(actor: object, message: DueMessage) -> None:
    instance = instance_of(actor)
    assert instance is not None
    run(instance.deliver(Blocking(), message))


def waiting(store: kv.Client) -> list[DueMessage]:
    with store.watch(MAIL) as watch:
        return [DueMessage(each.key, each.version, "note") for each in itertools.islice(watch, store.count(MAIL))]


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
        assert (RUNS, store.count(MAIL)) == (["unnamed", "tea"], 0)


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
    until(lambda: not any("mail" in thread.name for thread in threading.enumerate()))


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
    (actor := diary()).later("tea", delay_s=1)
    disconnecting.run_hooks()
    [dispatcher] = rig.alarms  # a store in memory needs no Ray
    monkeypatch.setattr(dispatcher, "_needs_ray", True)
    disconnecting.run_hooks()
    assert not rig.alarms
    until(lambda: not any("mail" in thread.name for thread in threading.enumerate()))
    for connection in ("first", None, "second"):
        connections.append(connection)
        actor.cancel("another")
        assert len(rig.alarms) == (connection == "second")
    rig.clock.advance(1)
    assert actor.notes == ["tea"]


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
    delivering = asyncio.create_task(instance.deliver(Suspending(), message))
    await asyncio.to_thread(until, lambda: queued(actor) == 1 + is_queued)
    may_end.set()
    gate.open()
    await asyncio.gather(cancelling, delivering)
    assert not RUNS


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
    assert (RUNS, store.count(MAIL)) == ([], 0)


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
    assert store.count(MAIL) == 1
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
    is_changing, first_check = LiveObject.is_changing_mail, iter([True])
    monkeypatch.setattr(LiveObject, "is_changing_mail", lambda *args: next(first_check, False) or is_changing(*args))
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
    assert "has raised after a change, and will not run again" in caplog.text
    assert 'raise ValueError("a secret")' in caplog.text
    BROKEN.clear()
    rig.clock.advance(0.001)
    assert (notes(store), store.count(MAIL)) == (["overtakes", "changed", "broken"], 0)


def test_a_message_that_can_never_run_stops_no_other(rig: DurableRig, store: kv.Client) -> None:
    actor, keys = diary(), ActorKeys("it")
    store.put_many({keys.timer("damaged"): "?", keys.timer("renamed"): [0, "gone", b"", None]})
    actor.later("", method="note_unsaveable")
    actor.later("fine")
    rig.clock.advance(61)
    [dispatcher] = rig.alarms
    assert isinstance(dispatcher, Dispatcher)
    assert (notes(store), dispatcher.counts()) == (["fine"], (3, 3))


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

    monkeypatch.setattr("raft_actors.kv.durable_actors.mail.dispatcher.WATCH_AGAIN_S", 0)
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
        (lambda self: kv.send(self.note, 1, delay_s=-1), kv.InvalidArgument, "delay_s=-1"),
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
    assert store.count(MAIL) == 0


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


# -- between states ---------------------------------------------------------------------------------------------------


@dataclass
class Address(Addressed):
    name: str
    store: str = "default"

    def _address(self) -> tuple[str, str, str]:
        return self.store, self.name, "note"


def test_a_target_that_cannot_take_a_call_keeps_its_order_and_stops_no_other(rig: DurableRig, store: kv.Client) -> None:
    def start(message: DueMessage) -> Future[None]:
        target = actors[target_of_message(message.key)]  # raises while the target is missing
        return submit_once(lambda: deliver(target, message))

    actors = {"a/cy": diary(key="a/cy")}
    diary().do(lambda _: [kv.send(Address(name), text) for text in "123" for name in ("a/bob", "a/cy", "a/other")])
    dispatcher = Dispatcher(store, mail_prefix("a/"), start, lambda key: key != "a/other")
    rig.clock.advance(100)
    assert (notes(store, "a/cy"), dispatcher.counts()) == (["1", "2", "3"], (3, 3))
    actors["a/bob"] = diary(key="a/bob")
    rig.clock.advance(30)
    assert (notes(store, "a/bob"), dispatcher.counts(), store.count(MAIL)) == (["1", "2", "3"], (0, 0), 3)


def test_stuck_targets_hold_the_others_back_only_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "OPEN_MAX", 2)
    messages = Schedule()
    for version, target in enumerate("aabc"):
        messages.put(ActorKeys(target).new_message(is_own=False), version, "note", 0)
    begun = [messages.begin_next(now_ms) for now_ms in (0, 0, 0, 9_999, 10_000, 10_000)]
    assert [each and each.version for each in begun] == [0, 2, None, None, 3, None]
    messages.note_delivered("b", 10_000)  # and its removal is never reported
    assert [messages.begin_next(14_999), messages.begin_next(15_000)] == [None, begun[1]]


def test_a_timer_that_is_replaced_at_every_call_takes_no_more_memory() -> None:
    messages = Schedule()
    for version in range(100):
        messages.put(ActorKeys("it").timer("idle"), version, "note", version)
    assert len(messages._timeline) == 1


# -- deletions and copies ---------------------------------------------------------------------------------------------


def test_a_deletion_removes_the_messages_and_logs_those_of_other_senders(
    store: kv.Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "KEYS_AT_ONCE", 2)
    diary().later("own", delay_s=60)
    diary(key="ann").do(lambda _: [kv.send(Address(name), "a secret") for name in ("it", "it", "it", "it/2")])
    assert not inspection.delete_state(store, "it", unchanged_s=600)
    assert kv.delete_durable(store, "it")
    assert [target_of_message(key) for key in store.scan(MAIL)] == ["it/2"]
    assert caplog.messages == ["the deletion of 'it' has removed a message from 'ann' to note"] * 3


@pytest.mark.parametrize("is_started", [True, False])
def test_no_timer_outlives_an_interrupted_deletion(rig: DurableRig, store: kv.Client, is_started: bool) -> None:
    diary().later("old", delay_s=1)
    stop(rig)
    [message], keys = waiting(store), ActorKeys("it")
    assert is_waiting(store, message)
    store.commit(then={keys.manifest: kv.MISSING, keys.head: kv.MISSING})
    assert diary() if is_started else not is_waiting(store, message)
    assert (store.count(MAIL), is_waiting(store, message)) == (0, False)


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
    assert (notes(store), store.count(MAIL)) == ([], 0)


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
    def set_timer_after_scan(key: str, mail: Any) -> None:
        if key == "it" and next(scans) == 1:
            submit_once(lambda: target.later("of the replaced state", delay_s=1)).result(LONG_S)

    target, _, scans = diary(), diary(key="source"), itertools.count()
    monkeypatch.setattr(copying, "_require_only_own", set_timer_after_scan)
    kv.admin.copy_durable(store, "source", "it")
    assert (next(scans), store.count(MAIL)) == (3, 0)


# -- advice -----------------------------------------------------------------------------------------------------------


def test_a_timer_of_the_event_loop_gets_a_warning(store: kv.Client, caplog: pytest.LogCaptureFixture) -> None:
    class Kettle:
        async def boil(self) -> None:
            asyncio.get_running_loop().call_later(60, print)

    class Restoring(Kettle):
        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state)

    diary(Kettle), diary(Restoring, key="restoring"), diary(AsyncDiary, key="cured")
    [warning] = caplog.messages
    assert warning.startswith("Kettle.boil uses loop.call_later")
    assert "kv.send" in warning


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
