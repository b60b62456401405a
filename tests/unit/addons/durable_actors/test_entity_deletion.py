"""What a deletion of an entity does to the store, also under faults, and what `prune` counts as a change.

tests/integration/addons/test_life_cycle.py has what callers see, in memory and on Ray.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.commit import committer, staging
from raft_actors.addons.durable_actors.commit.outside import OutsideWriter
from raft_actors.addons.durable_actors.entities import deletion
from raft_actors.addons.durable_actors.entities.caller import handles
from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope
from raft_actors.addons.durable_actors.entities.task_ids import RECORD_TTL_S
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.store import EncodedCommit, time_of_day_ms
from raft_actors.kv.testing import ManualClock
from tests.support.kv.waiters import LONG_S, until

ANN = ActorKeys(".entities/sessions/ann")
GATE, ENTERED = threading.Event(), threading.Event()
IN_INIT: list[Callable[[], object]] = []


@pytest.fixture(autouse=True)
def store(kv_store: kv.Client) -> Iterator[kv.Client]:
    for each in (GATE, ENTERED, IN_INIT):
        each.clear()
    yield kv_store
    GATE.set()


@kv.durable
class Session:
    def __init__(self, user: str) -> None:
        self.user, self.count = user, 0
        while IN_INIT:
            IN_INIT.pop()()

    def add(self) -> int:
        self.count += 1
        return self.count

    def read(self) -> int:
        return self.count

    def pay(self, receiver: str = "bob") -> None:
        self.count -= 1
        kv.send(kv.entities(type(self), "sessions")[receiver].add)

    def send_delayed_read(self, receiver: str) -> None:
        kv.send(kv.entities(type(self), "sessions")[receiver].read, delay_s=100)

    def later(self, method: str, *args: Any) -> None:
        kv.send(getattr(self, method), *args, delay_s=100)

    def nightly(self) -> None:
        self.later("nightly")

    def items(self, changes: bool) -> Iterator[int]:
        yield self.add() if changes else self.read()

    def leave(self, **options: Any) -> bool:
        return kv.entities(type(self), "sessions").delete(self.user, **options)

    def expire(self, changes: bool) -> None:
        self.count += changes
        self.leave(unchanged_s=60)

    def log_out(self) -> str:
        self.pay()
        if self.user == "zoe":  # a queue item takes another kind of commit
            kv.enqueue(self, "farewells", self.user)
        self.leave()
        return "bye"

    def log_out_and_raise(self) -> None:
        raise KeyError(self.log_out())

    def log_out_after_gate(self) -> str:
        ENTERED.set()
        GATE.wait(LONG_S)
        return self.log_out()

    def log_out_in_stream(self) -> Iterator[str]:
        self.log_out()
        yield from "ab"


class AsyncSession(Session):
    async def leave_slowly(self) -> None:
        self.leave()
        ENTERED.set()
        await asyncio.to_thread(GATE.wait, LONG_S)

    def leave_in_task(self) -> None:
        async def leave() -> None:
            self.leave()
            ENTERED.set()

        self.task = asyncio.create_task(leave())


both_kinds = pytest.mark.parametrize("cls", [Session, AsyncSession])


def sessions_of(cls: type, **settings: Any) -> kv.types.Entities:
    return kv.entities(cls, "sessions", hosts=1, **settings)


def get(answer: Any) -> Any:
    return answer.result(LONG_S)


def count_of(sessions: kv.types.Entities, user: str) -> Any:
    sessions.wait_until_delivered(timeout_s=LONG_S)
    return get(sessions[user].read.remote())


def repeatable(sessions: kv.types.Entities, method: str, call_id: str = "id") -> Callable[[], Any]:
    """Returns a function that makes one more attempt of a call of Ann."""
    route: Any = sessions._route
    envelope = CallEnvelope("ann", method, time_of_day_ms(route.store) / 1000, call_id=call_id)
    return lambda: get(envelope.send(route.find(route.plan().hosts_of("ann")[-1]), ((), {}), is_stream=False))


def keys_of_ann(store: kv.Client) -> list[str]:
    return [key for key in store.scan(".durable/") if "/ann" in key or "%2Fann/" in key]


def at_the_deleting_commit(monkeypatch: pytest.MonkeyPatch, fault: Callable[[Callable[[], Any]], Any]) -> None:
    """Lets `fault` stand in for the next commit that removes Ann's manifest."""
    send, faults = EncodedCommit.send, [fault]

    def faulty_send(commit: EncodedCommit, *args: Any, **kwargs: Any) -> Any:
        if faults and commit.changes.get(ANN.manifest, True) is None:
            return faults.pop()(lambda: send(commit, *args, **kwargs))
        return send(commit, *args, **kwargs)

    monkeypatch.setattr(EncodedCommit, "send", faulty_send)


# -- from outside -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["delete", "prune", "log_out"])
def test_the_ids_outlast_a_copy_and_then_expire_and_a_later_retry_creates_nothing(
    way: str, store: kv.Client, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletion, "IDS_AT_ONCE", 2)
    sessions = sessions_of(Session)
    attempts = [repeatable(sessions, "pay", call_id) for call_id in "abcde"]
    for attempt in attempts:
        attempt()
    paid = count_of(sessions, "bob") + (way == "log_out")
    if way == "log_out":
        get(sessions["ann"].log_out.remote())
    else:
        assert sessions.delete("ann", unchanged_s=0 if way == "prune" else None)
    assert count_of(sessions, "bob") == paid
    kv.admin.copy_durable(store, ".entities/sessions/bob", ".entities/sessions/ann")
    for seconds in (0, RECORD_TTL_S):
        kv_clock.advance(seconds)
        for attempt in attempts:
            with pytest.raises(kv.Interrupted, match="may have taken effect"):
                attempt()
        sessions.delete("ann")
    assert (keys_of_ann(store), count_of(sessions, "bob")) == ([], paid)


def test_the_id_in_a_half_written_staged_change_is_kept(store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    class Paying(Session):
        @kv.once(by="order")
        def pay_once(self, order: str = "order") -> None:
            self.pay()

    def delete_instead(*_: object) -> None:
        deleter = threading.Thread(target=sessions.delete, args=("ann",), daemon=True)
        deleter.start()
        deleter.join()

    sessions = sessions_of(Paying)
    get(sessions["ann"].read.remote())
    attempt = repeatable(sessions, "pay_once")
    with monkeypatch.context() as patch:
        patch.setattr(committer, "SMALL_KEYS_MAX", 0)
        patch.setattr(staging, "COMMIT_KEYS_MAX", 1)
        patch.setattr(staging.StagingArea, "remaining_batches", lambda *_: iter([delete_instead() or {}]))  # type: ignore[func-returns-value]
        with pytest.raises(kv.Interrupted, match="was deleted during"):
            attempt()
    with pytest.raises(kv.Interrupted, match="may have taken effect"):
        attempt()
    assert count_of(sessions, "bob") == 1


@both_kinds
def test_no_call_commits_between_the_reading_of_the_ids_and_the_deletion(
    cls: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    def begin_a_call(send: Callable[[], Any]) -> Any:
        calls.append(sessions["ann"].pay.remote())
        with pytest.raises(TimeoutError):
            calls[0].result(0.1)
        return send()

    sessions, calls = sessions_of(cls), list[Any]()
    get(sessions["ann"].add.remote())
    at_the_deleting_commit(monkeypatch, begin_a_call)
    assert sessions.delete("ann")
    with pytest.raises(kv.Interrupted):
        get(calls[0])
    assert (count_of(sessions, "bob"), sessions.ids()) == (0, ["bob"])


@both_kinds
def test_a_host_that_is_not_told_interrupts_the_call_that_finds_out(cls: type, monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = sessions_of(cls)
    get(sessions["ann"].add.remote())
    monkeypatch.setattr(handles, "_notify_of_deletion", lambda *_: None)
    sessions.delete("ann")
    with pytest.raises(kv.Interrupted, match="was deleted during"):
        get(sessions["ann"].pay.remote())
    assert (sessions.ids(), get(sessions["ann"].add.remote())) == ([], 1)


def test_late_news_of_a_deletion_spares_the_new_state(monkeypatch: pytest.MonkeyPatch) -> None:
    sessions, tell, news = sessions_of(Session), handles._notify_of_deletion, list[Any]()
    get(sessions["ann"].add.remote())
    monkeypatch.setattr(handles, "_notify_of_deletion", lambda *args: news.extend(args))
    sessions.delete("ann")
    sessions["ann"].read.remote().future().exception(LONG_S)
    call = sessions["ann"].log_out_after_gate.remote()
    assert ENTERED.wait(LONG_S)
    tell(*news)
    GATE.set()
    assert get(call) == "bye"


@pytest.mark.parametrize("sender", ["ann", "bob"])
def test_a_message_that_is_deleted_while_its_entity_activates_creates_nothing(
    sender: str, store: kv.Client, kv_clock: ManualClock
) -> None:
    sessions = sessions_of(Session, idle_s=1)
    get(sessions["ann"].later.remote("add") if sender == "ann" else sessions["bob"].send_delayed_read.remote("ann"))
    IN_INIT.append(lambda: deletion.delete_from_outside(store, ".entities/sessions/ann", unchanged_s=None))
    kv_clock.advance(100 + RECORD_TTL_S)
    assert (IN_INIT, keys_of_ann(store)) == ([], [])


def test_a_deletion_lifts_the_bar_as_the_error_advises() -> None:
    sessions = sessions_of(Session)
    [actor] = sessions._route.actors.values()  # type: ignore[attr-defined]
    actor.host._activations.suspects._barred_until_s["ann"] = float("inf")
    with pytest.raises(kv.errors.DurableActorError, match="Deleting the entity"):
        get(sessions["ann"].add.remote())
    assert not sessions.delete("ann")
    assert get(sessions["ann"].add.remote()) == 1


@pytest.mark.parametrize("kv_store_options", [{"config": kv.Config(limits=kv.Limits(state_bytes_max=2**20))}])
@pytest.mark.parametrize("is_own", [False, True])
def test_a_full_store_takes_a_deletion(is_own: bool, store: kv.Client) -> None:
    sessions = sessions_of(Session)
    get(sessions["ann"].add.remote())
    for size in (50_000, 1000, 1):
        with pytest.raises(kv.StoreFull):  # noqa: PT012
            for number in range(10_000):
                store.put(f"{size}/{number}", bytes(size))
    assert get(sessions["ann"].leave.remote()) if is_own else sessions.delete("ann")
    assert sessions.ids() == []


def test_a_deletion_that_is_always_interrupted_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(_: object) -> None:
        raise kv.Conflict("a start")

    sessions = sessions_of(Session)
    get(sessions["ann"].add.remote())
    with monkeypatch.context() as patch:
        patch.setattr(OutsideWriter, "mark", interrupted)
        with pytest.raises(kv.Conflict, match="nothing was deleted: delete again"):
            sessions.delete("ann")
    assert sessions.delete("ann")


# -- by the entity itself ---------------------------------------------------------------------------------------------


@both_kinds
@pytest.mark.parametrize("fault", ["lost answer", "lost request"])
def test_a_self_deletion_settles_an_unknown_outcome(cls: type, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def lose(send: Callable[[], Any]) -> None:
        if fault == "lost answer":
            send()
        raise kv.Timeout(fault)

    sessions = sessions_of(cls)
    at_the_deleting_commit(monkeypatch, lose)
    assert get(sessions["ann"].log_out.remote()) == "bye"
    assert (count_of(sessions, "bob"), sessions.ids()) == (1, ["bob"])


@both_kinds
def test_a_self_deletion_in_an_outage_is_undone(cls: type, monkeypatch: pytest.MonkeyPatch) -> None:
    def be_down(_: object) -> None:
        raise kv.NoQuorum("down")

    sessions = sessions_of(cls)
    get(sessions["ann"].add.remote())
    at_the_deleting_commit(monkeypatch, be_down)
    with pytest.raises(kv.NoQuorum):
        get(sessions["ann"].log_out.remote())
    assert (get(sessions["ann"].add.remote()), count_of(sessions, "bob")) == (2, 0)


@both_kinds
def test_a_self_deletion_is_committed_like_any_change_of_a_stream_or_a_method_that_raises(
    cls: type, store: kv.Client
) -> None:
    sessions = sessions_of(cls)
    with pytest.raises(KeyError, match="bye"):
        get(sessions["ann"].log_out_and_raise.remote())
    assert list(map(get, sessions["eve"].log_out_in_stream.remote())) == ["a", "b"]
    assert get(sessions["zoe"].log_out.remote()) == "bye"
    assert (count_of(sessions, "bob"), sessions.ids(), store.queue("farewells").get()) == (3, ["bob"], "zoe")


@pytest.mark.parametrize("event", ["end", "cancellation", "crash"])
def test_a_self_deletion_waits_for_the_end_of_its_call(event: str) -> None:
    sessions = sessions_of(AsyncSession)
    leaving = sessions["ann"].leave_slowly.remote()
    assert ENTERED.wait(LONG_S)
    with pytest.raises(kv.Interrupted, match="is deleting itself"):
        get(sessions["ann"].add.remote())
    assert (get(sessions["ann"].read.remote()), sessions.ids()) == (1, ["ann"])
    if event == "crash":
        next(iter(sessions._route.actors.values())).restart()  # type: ignore[attr-defined]
        with pytest.raises(kv.Interrupted, match="a part of its changes"):
            get(leaving)
        assert get(sessions["ann"].read.remote()) == 1
        return
    GATE.set() if event == "end" else leaving.future().cancel()
    until(lambda: not sessions.ids())


@kv.durable(transient=["closing"])
class Room(AsyncSession):
    def __init__(self, user: str) -> None:
        super().__init__(user)
        self.members: set[str] = set()
        self.closing = asyncio.Event()

    async def join(self) -> list[str]:
        self.members.add("bob")
        return sorted(self.members)

    @kv.once(by="request")
    async def join_once(self, request: str = "request") -> list[str]:
        return await self.join()

    async def join_and_raise(self) -> None:
        raise KeyError(await self.join())

    async def join_and_wait(self) -> None:
        await self.join()
        await self.closing.wait()

    async def close(self) -> None:
        self.closing.set()
        await self.leave_slowly()

    async def close_and_call(self, method: str) -> str:
        self.leave()
        try:
            await getattr(kv.entities(Room, "sessions")[self.user], method).remote()
        except kv.Interrupted:
            return "interrupted"
        return "answered"


def begin_closing(rooms: kv.types.Entities) -> Any:
    closing = rooms["ann"].close.remote()
    assert ENTERED.wait(LONG_S)
    return closing


@pytest.mark.parametrize("method", ["join", "join_once", "join_and_raise"])
def test_a_change_during_a_self_deletion_is_no_success_and_neither_is_its_retry_or_repeat(method: str) -> None:
    rooms = sessions_of(Room)
    closing = begin_closing(rooms)
    for call_id in ("first", "first", "second"):
        with pytest.raises(kv.Interrupted, match="call again after the deletion"):
            repeatable(rooms, method, call_id)()
    GATE.set()
    get(closing)
    assert (get(rooms["ann"].join_once.remote()), rooms.ids()) == (["bob"], ["ann"])


def test_a_change_from_before_a_self_deletion_is_no_success_if_its_call_was_still_open() -> None:
    rooms = sessions_of(Room)
    get(rooms["ann"].read.remote())
    joining = rooms["ann"].join_and_wait.remote()
    get(rooms["ann"].read.remote())
    begin_closing(rooms)
    with pytest.raises(kv.Interrupted, match="is deleting itself"):
        get(joining)


def test_only_a_stream_that_reads_yields_during_a_self_deletion() -> None:
    rooms = sessions_of(Room)
    begin_closing(rooms)
    assert list(map(get, rooms["ann"].items.remote(changes=False))) == [0]
    with pytest.raises(kv.Interrupted, match="is deleting itself"):
        get(next(rooms["ann"].items.remote(changes=True)))


@pytest.mark.parametrize(("method", "outcome"), [("read", "answered"), ("join", "interrupted")])
def test_a_deleting_call_can_wait_for_another_call(method: str, outcome: str) -> None:
    rooms = sessions_of(Room)
    assert (get(rooms["ann"].close_and_call.remote(method)), rooms.ids()) == (outcome, [])


@pytest.mark.parametrize(
    ("event", "count"), [("end", 1), ("cancellation", 1), ("deployment", 1), ("outage", 2), ("forced move", 2)]
)
def test_a_message_stays_stored_until_a_self_deletion_is_committed_or_undone(
    event: str, count: int, kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def be_down(_: object) -> None:
        raise kv.NoQuorum("down")

    rooms = sessions_of(Room)
    get(rooms["ann"].add.remote())
    closing = begin_closing(rooms)
    get(rooms["ann"].read.remote())  # commits a part of `close`, which therefore never runs again
    get(rooms["bob"].pay.remote("ann"))
    kv_clock.advance(1)  # returns when the host has tried the message
    assert get(rooms["ann"].read.remote()) == 1
    if event == "outage":
        at_the_deleting_commit(monkeypatch, be_down)
    if event == "deployment":
        sessions_of(Room, replace=True)
    if event == "forced move":
        sessions_of(Room, replace=True, graceful_shutdown_timeout_s=0)
    elif event == "cancellation":
        closing.future().cancel()
    else:
        GATE.set()
    assert count_of(rooms, "ann") == count


def test_the_self_deletion_of_a_task_takes_no_later_call_along() -> None:
    sessions = sessions_of(AsyncSession)
    get(sessions["ann"].add.remote())
    get(sessions["ann"].leave_in_task.remote())
    assert ENTERED.wait(LONG_S)
    assert [get(sessions["ann"].add.remote()) for _ in range(2)] == [1, 2]


def test_a_thread_that_a_forced_move_has_left_behind_deletes_nothing(
    kv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Quick(Session):
        def log_out_after_gate(self) -> str:
            return self.log_out()

    class Slow(Session):
        def log_out_after_gate(self) -> str:
            ENTERED.set()
            GATE.wait(LONG_S)
            try:
                return str(kv.entities(Slow, "sessions").delete("ann"))
            except kv.errors.DurableActorError as failure:
                failures.append(failure)
                raise

    monkeypatch.setattr("raft_actors.addons.durable_actors.entities.host.deactivation.UNWIND_S", 0)
    sessions, failures = sessions_of(Slow), list[Exception]()
    call = sessions["ann"].log_out_after_gate.remote()
    assert ENTERED.wait(LONG_S)
    sessions_of(type("Slow", (Quick,), {}), replace=True, graceful_shutdown_timeout_s=0)
    assert [get(sessions["ann"].add.remote()), get(call)] == [1, "bye"]
    GATE.set()
    until(lambda: failures)
    assert count_of(sessions, "ann") == 1


def test_an_entity_cannot_delete_itself_in_init() -> None:
    sessions = sessions_of(Session)
    IN_INIT.append(lambda: sessions.delete("ann"))
    with pytest.raises(kv.InvalidArgument, match="in a method or a timer"):
        get(sessions["ann"].add.remote())


# -- what counts as a change ------------------------------------------------------------------------------------------


@both_kinds
@pytest.mark.parametrize(
    ("work", "is_change"),
    [
        ("a nightly timer", False),
        ("a migration", False),
        ("a stream that reads", False),
        ("a timer that adds", True),
        ("a stream that adds", True),
        ("a call that sets a timer", True),
        ("another sender's message that reads", True),
    ],
)
def test_prune_ignores_only_migrations_reading_streams_and_timers_without_a_change(
    cls: type, work: str, is_change: bool, store: kv.Client, kv_clock: ManualClock
) -> None:
    sessions = sessions_of(cls, idle_s=10)
    ann = sessions["ann"]
    get(ann.add.remote())
    if "timer" in work and "call" not in work:
        get(ann.later.remote("nightly" if "nightly" in work else "add"))
    if "message" in work:
        get(sessions["bob"].send_delayed_read.remote("ann"))
    kv_clock.advance(100)
    if "stream" in work:
        list(map(get, ann.items.remote("adds" in work)))
    if "call" in work:
        get(ann.later.remote("read"))
    if "migration" in work:
        newer = kv.durable(version=2, migrate=lambda saved, _: saved | {"count": 7})(type("Session", (cls,), {}))
        assert get(sessions_of(newer, idle_s=10, replace=True)["ann"].read.remote()) == 7
    kv_clock.advance(20)
    get(ann.read.remote())  # the next activation has to keep both times
    assert sessions.delete("ann", unchanged_s=60) != is_change


@pytest.mark.parametrize("changes", [False, True])
def test_a_timer_lets_its_own_entity_expire_unless_it_makes_a_change(changes: bool, kv_clock: ManualClock) -> None:
    sessions = sessions_of(Session)
    get(sessions["ann"].later.remote("expire", changes))
    assert not get(sessions["ann"].leave.remote(unchanged_s=60))
    kv_clock.advance(100)
    assert sessions.ids() == ["ann"] * changes


@pytest.mark.slow
def test_items_that_fit_into_a_commit_also_fit_beside_a_self_deletion(store: kv.Client) -> None:
    class Leaving(Session):
        def fill(self) -> None:
            self.entries = kv.Table({number: os.urandom(2000) for number in range(1500)})  # a key for each

        def enqueue_and_leave(self) -> None:
            for number in range(9000):
                kv.enqueue(self, "q", number)
            self.leave()

    sessions = sessions_of(Leaving)
    get(sessions["ann"].fill.remote())
    get(sessions["ann"].enqueue_and_leave.remote())
    assert (list(sessions), store.queue("q").qsize()) == ([], 9000)
    assert store.count(ANN.data) == store.count(ANN.deleted)
