"""What a start does with the objects of `__init__`, and what a restart does with threads, tasks and their queues.

Creating a second object of a class plays a restart. Children and `ObjectRef`s need Ray, and are tested in
tests/integration/addons/test_durable_objects.py.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import gc
import importlib
import itertools
import operator
import queue
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections import OrderedDict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import pandas as pd
import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.start import holders
from raft_actors.addons.durable_actors.state.objects import kinds
from tests.support.addons.durable import DurableRig, after, live, on_a_loop, settle
from tests.support.kv.waiters import LONG_S, until

pytestmark = pytest.mark.usefixtures("rig")

SENTINEL = object()


def start(create: Callable[[Any], Any], hook: Callable[[Any], Any] | None = None, **settings: Any) -> Any:
    """Starts an actor. `create` returns the attributes of its `__init__`, and `hook` runs in its `__setstate__`."""

    class Subject:
        def __init__(self) -> None:
            vars(self).update(create(self))

        def do(self, body: Callable[[Any], Any]) -> Any:
            return body(self)

        def set(self, **attributes: Any) -> None:
            vars(self).update(attributes)

        if hook is not None:

            def __setstate__(self, state: dict[str, Any]) -> None:
                vars(self).update(state)
                hook(self)

    return kv.durable(**settings)(Subject)()


def running(target: Callable[..., Any], *args: Any) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, daemon=True)
    thread.start()
    return thread


@pytest.fixture
def block() -> Iterator[Callable[..., Any]]:
    """A function that returns when the test ends."""
    ended = threading.Event()
    yield lambda *_: ended.wait(10 * LONG_S)
    ended.set()


# -- the first start --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("hook", [None, id])
def test_the_first_start_keeps_the_objects_of_init(hook: Any) -> None:
    assert start(lambda _: {"value": [SENTINEL]}, hook).value[0] is SENTINEL


def test_the_copy_for_a_holder_keeps_aliases_and_temporary_folders() -> None:
    def create(_: Any) -> Any:
        model = SimpleNamespace(body=[0], head=[1], folder=tempfile.TemporaryDirectory())
        (free := queue.Queue[Any]()).put(model.head)
        return {"model": model, "head": model.head, "free": free, "optimizer": [model.body]}

    with pytest.raises(kv.errors.DurableActorError, match="optimizer share a list"):
        start(lambda _: {"model": (model := [0]), "optimizer": [model]}, id, transient=("optimizer",))
    actor = start(create, lambda self: self.set(optimizer=[self.model.body]), transient=("optimizer",))
    gc.collect()
    assert actor.head is actor.model.head is actor.free.get_nowait()
    assert actor.free.empty()
    assert Path(actor.model.folder.name).exists()
    actor.model.folder.cleanup()


def test_a_second_init_in_one_process_gets_the_arguments_as_they_were(store: kv.Client) -> None:
    @kv.durable
    class Keeping:
        def __init__(self, items: list[int], *, config: Any) -> None:
            self.items, self.more = items, config.items

        def add(self) -> list[int]:
            self.items.append(1)
            self.more.append(2)
            return self.items + self.more

    actor = Keeping([], config=SimpleNamespace(items=[]))
    for _ in range(3):
        assert actor.add() == [1, 2]
        kv.delete_durable(store, "it")


class Expiring(OrderedDict[str, int]):
    """Like an `ExpiringDict`: a closure refers to the object, and the pickle leaves the closure out."""

    def __init__(self, items: Any = (), registry: Any = None) -> None:
        super().__init__(items)
        self.callbacks = [] if registry is None else registry
        self.callbacks.append(lambda: list(self))

    def __reduce__(self) -> Any:
        return Expiring, (list(self.items()),)


REGISTRY: list[Any] = []
SHARED = {"limit": 1}


@pytest.mark.parametrize("primitive", [threading.Lock, threading.Event, queue.Queue])
def test_a_primitive_makes_no_load_search_the_whole_process(primitive: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a host, each search would visit all other entities."""
    monkeypatch.setattr(holders, "_search_process", search := Mock(return_value=[]))
    for _ in range(2):
        start(lambda _: {"primitive": primitive(), "items": []})
    search.assert_not_called()


FRAMES: dict[str, Callable[[], object]] = {
    "empty": pd.DataFrame,
    "columns": lambda: pd.DataFrame(columns=["a", "b"]),
    "numbers and text": lambda: pd.DataFrame({"a": [1], "b": [0.5], "c": ["x"]}),
    "from an array": lambda: pd.DataFrame(np.zeros((2, 2))),
    "nullable": lambda: pd.DataFrame({"a": [1, None]}, dtype="Int64"),
    "categories": lambda: pd.DataFrame({"a": ["x"]}, dtype="category"),
    "objects": lambda: pd.DataFrame({"a": [[1], {}]}),
    "two levels": lambda: pd.DataFrame({"a": [1], "b": ["x"], "c": [2]}).set_index(["a", "b"]),
    "in a dict": lambda: {"rows": pd.DataFrame({"a": [1]})},
    "series": pd.Series,
    "times": lambda: pd.Series([1.0], index=pd.date_range("2020", periods=1, tz="UTC")),
}


@pytest.mark.parametrize("make", FRAMES.values(), ids=list(FRAMES))
def test_a_frame_of_its_own_makes_no_load_search_the_whole_process(make: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holders, "_search_process", search := Mock(return_value=[]))
    for _ in range(2):
        start(lambda _: {"rows": make()})
    search.assert_not_called()


def test_a_transient_frame_is_no_holder_of_a_saved_frame() -> None:
    """The two share objects of pandas, such as the type of their labels."""
    for _ in range(2):
        start(lambda _: {"rows": pd.DataFrame({"a": ["x"]}), "cache": pd.DataFrame({"b": ["y"]})}, transient=("cache",))


@pytest.mark.parametrize(
    "callback_of",
    [
        lambda rows, _: rows.to_csv,
        lambda rows, _: lambda: len(rows),
        lambda rows, _: rows.attrs.update,
        lambda rows, _: rows.at[0, "b"].append,
        lambda _, array: array.fill,
        lambda _, array: partial(operator.setitem, array, 0),
    ],
)
def test_a_callback_that_holds_a_frame_or_one_of_its_parts_is_a_holder(callback_of: Any) -> None:
    callbacks = []

    def create(_: Any) -> Any:
        array = np.zeros(1)
        rows = pd.DataFrame({"a": array, "b": [[]]}, copy=False)
        callbacks.append(callback_of(rows, array))
        return {"rows": rows}

    with pytest.raises(kv.errors.DurableActorError, match="a callback share"):
        start(create)


def test_a_dead_callback_is_no_holder_while_another_thread_collects_garbage() -> None:
    """`gc.collect` does nothing during another thread's collection."""
    is_collecting, may_end = threading.Event(), threading.Event()

    class Slow:
        def __del__(self) -> None:
            is_collecting.set()
            may_end.wait(LONG_S)

    def collect_slowly() -> None:
        cycle: list[object] = [Slow()]
        cycle.append(cycle)
        del cycle
        gc.collect()

    def create(_: Any) -> Any:
        items: list[int] = []
        cycle: list[object] = [items.append]
        cycle.append(cycle)
        return {"items": items}

    def collect_then_release(collect: Callable[[], int] = gc.collect) -> None:
        collect()
        may_end.set()

    threading.Thread(target=collect_slowly, daemon=True).start()
    assert is_collecting.wait(LONG_S)
    with patch.object(gc, "collect", collect_then_release):
        start(create)
    assert may_end.is_set()


def test_a_search_lets_other_threads_finish_their_tuples() -> None:
    """`tuple(generator)` raises `SystemError` if a list of all objects has its unfinished tuple."""
    has_ended = threading.Event()

    def make_tuples() -> None:
        while not has_ended.is_set():
            tuple(time.sleep(0) for _ in range(1))  # type: ignore[func-returns-value]

    with ThreadPoolExecutor(1) as thread:
        making = thread.submit(make_tuples)
        try:
            for _ in range(3):
                start(lambda _: {"registry": SHARED})
        finally:
            has_ended.set()
        making.result()


def test_an_attributes_own_callback_is_no_holder_unless_it_is_registered_outside() -> None:
    with pytest.raises(kv.errors.DurableActorError, match="a callback share"):
        start(lambda _: {"cache": Expiring(registry=REGISTRY)})
    start(lambda _: {"cache": Expiring()}).do(lambda self: self.cache.update(a=1))
    assert start(lambda _: {"cache": Expiring()}).cache.callbacks[0]() == ["a"]


@pytest.mark.long
def test_a_holder_is_found_behind_any_number_of_objects() -> None:
    with pytest.raises(kv.errors.DurableActorError, match="index share a list"):
        start(lambda _: {"words": (words := ["a"]), "index": [[words], *zip(range(110_000))]}, transient=("index",))


def test_a_holder_in_a_thread_is_only_logged_at_a_restart(block: Any, caplog: pytest.LogCaptureFixture) -> None:
    start(lambda _: {"items": [1]})
    assert start(lambda _: {"items": (items := [0]), "thread": running(block, items)}).items == [1]
    assert "share a list with the saved attribute items" in caplog.text


# -- events, locks and queues -----------------------------------------------------------------------------------------


def primitives(_: Any = None) -> dict[str, Any]:
    lock = threading.Lock()
    return {"jobs": queue.Queue(), "go": threading.Event(), "lock": lock, "changed": threading.Condition(lock)}


@pytest.mark.long
@pytest.mark.parametrize("settings", [{}, {"hook": id}, {"version": 2, "migrate": lambda saved, _: saved}])
def test_a_restart_fills_the_queue_and_event_of_init_and_wakes_their_waiters(
    settings: Any, rig: DurableRig, caplog: pytest.LogCaptureFixture
) -> None:
    def create(_: Any) -> Any:
        made = primitives()
        jobs, go = made["jobs"], made["go"]
        threads = [running(lambda: got.append(jobs.get())), running(lambda: got.append(go.wait()))]
        until(lambda: jobs.not_empty._waiters and go._cond._waiters)
        return made | {"threads": threads}

    got: list[Any] = []
    start(primitives).do(lambda self: (self.jobs.put("a"), self.jobs.put("b"), self.go.set()))
    rig.actor = 2  # another actor first loads the state on trial
    actor = start(create, **settings)
    until(lambda: len(got) == 2)
    assert (set(got), list(actor.jobs.queue)) == ({"a", True}, ["b"])
    assert actor.changed._lock is actor.lock
    assert "share a" not in caplog.text


def test_saved_aliases_get_the_objects_of_init_too(store: kv.Client) -> None:
    made = primitives()
    start(primitives).do(lambda self: (self.jobs.put([self.jobs]), self.set(all=dict(vars(self)))))
    actor = start(lambda _: made)
    assert all(actor.all[name] is getattr(actor, name) is each for name, each in made.items())
    assert actor.jobs.get_nowait() == [made["jobs"]]
    assert kv.read_durable(store, "it")["jobs"].qsize() == 1


@pytest.mark.long
def test_what_a_new_thread_does_before_the_load_is_kept_and_a_dead_threads_item_is_not_awaited(
    rig: DurableRig, block: Any
) -> None:
    made = primitives()
    start(primitives).do(lambda self: (self.jobs.put("taken"), self.jobs.put("saved"), self.jobs.get()))
    assert start(primitives).jobs.unfinished_tasks == 2
    made["jobs"].put("from __init__")
    rig.writes.append(after(lambda: (made["go"].set(), made["jobs"].put("new"))))
    actor = start(lambda _: made | {"thread": running(block)})
    assert (actor.go.is_set(), list(actor.jobs.queue), actor.jobs.unfinished_tasks) == (True, ["saved", "new"], 2)


def test_a_thread_may_use_a_queue_without_an_atomic_block(block: Any, caplog: pytest.LogCaptureFixture) -> None:
    actor = start(lambda self: {"jobs": queue.Queue(), "count": 0, "thread": running(block, self)})
    running(actor.jobs.put, 1).join()
    actor.do(id)
    assert not caplog.text
    running(setattr, actor, "count", 1).join()
    actor.do(id)
    assert "kv.atomic" in caplog.text


# -- resources --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: [x], lambda x: (x,), lambda x: {x}, lambda x: {"a": x}])
@on_a_loop
async def test_an_attribute_with_only_resources_is_made_again(wrap: Any, store: kv.Client) -> None:
    def task() -> Any:
        return asyncio.create_task(asyncio.sleep(0))

    for _ in range(2):
        makers = (threading.Thread, ThreadPoolExecutor, threading.local, asyncio.get_running_loop, task)
        made = {make.__name__: wrap(make()) for make in makers}
        actor = start(lambda _, made=made: made | {"empty": []})  # type: ignore[misc]
        assert all(getattr(actor, name) is each for name, each in made.items())
        assert await asyncio.to_thread(kv.read_durable, store, "it") == {"empty": []}


def test_such_an_attribute_is_saved_while_it_holds_something_else() -> None:
    def restart() -> Any:
        return start(lambda _: {"pool": ThreadPoolExecutor(1)})

    for data in (None, list[int]()):
        restart().set(pool=data)
        assert restart().pool == data
    restart().set(pool=ThreadPoolExecutor(2))
    assert restart().pool._max_workers == 1
    with pytest.raises(kv.errors.TypeMismatch, match=r"Subject\.pool .*ThreadPoolExecutor"):
        restart().set(pool=[ThreadPoolExecutor(), 1])


def logged_places(caplog: pytest.LogCaptureFixture, outcome: str) -> list[str]:
    return re.findall(rf"__init__ puts in (.*), so {outcome}", caplog.text)


@pytest.mark.parametrize(
    "settings", [{}, {"hook": id}, {"allow_pickle": False}, {"version": 2, "migrate": lambda saved, _: saved}]
)
@on_a_loop
async def test_a_restart_cancels_only_the_tasks_that_the_actor_has_cancelled_in_saved_attributes(
    settings: Any, store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(name: str) -> None:
        ran.add(name)
        if name not in ("awaited", "late"):
            with contextlib.suppress(asyncio.CancelledError):  # so the task does not end as cancelled
                await asyncio.Event().wait()

    def create(_: Any) -> Any:
        names = "stopped", "awaited", "late", "dropped", "replaced", "kept"
        return {name: asyncio.create_task(work(name)) for name in names}

    def change(self: Any) -> None:
        for task in self.stopped, self.late, self.replaced, self.kept:
            task.cancel()
        replacement = asyncio.create_task(asyncio.sleep(0))
        self.set(stopped=None, awaited="its result", late=None, dropped=None, replaced=replacement)

    ran = set[str]()
    first = start(create)
    await settle()
    first.do(change)
    saved = {"stopped": None, "awaited": "its result", "late": None, "dropped": None}
    for _ in range(2):
        ran.clear()
        restarted = start(create, **settings)
        await settle()
        assert (ran, restarted.awaited) == ({"awaited", "late", "dropped", "replaced", "kept"}, "its result")
        assert await asyncio.to_thread(kv.read_durable, store, "it") == saved
        assert vars(restarted).keys() == {*saved, "replaced", "kept"}
    assert logged_places(caplog, "this start has cancelled") == ["stopped"]
    assert logged_places(caplog, "that work runs again") == ["awaited", "late", "dropped"]

    restarted.set(replaced=None)  # only an earlier process has cancelled its task
    ran.clear()
    start(create, **settings, transient=("stopped",))  # as the log advises
    await settle()
    assert {"stopped", "replaced"} <= ran


@pytest.mark.parametrize("wrap", [list, tuple, set, lambda tasks: dict(zip("abcdefghijkl", tasks, strict=True))])
@on_a_loop
async def test_a_restart_tells_the_tasks_of_a_container_apart(wrap: Any) -> None:
    def create(_: Any) -> Any:
        names = None, "named", *[None] * 10
        made[:] = [asyncio.create_task(asyncio.sleep(LONG_S), name=name) for name in names]
        return {"tasks": wrap(made)}

    made = list[Any]()
    start(create).do(lambda self: ([made[index].cancel() for index in (1, 2, 11)], self.set(tasks=[])))
    start(create)
    await settle()
    assert [index for index, task in enumerate(made) if task.cancelled()] == [1, 2, 11]


@on_a_loop
async def test_a_timeout_or_a_failed_task_group_does_not_count_as_a_cancellation() -> None:
    async def fail() -> None:
        raise KeyError

    async def in_a_group() -> None:
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())

    async def with_a_librarys_timeout() -> None:
        task: Any = asyncio.current_task()
        task.get_loop().call_soon(task.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        task.uncancel()

    def create(_: Any) -> Any:
        made[:] = map(asyncio.create_task, (asyncio.sleep(LONG_S), in_a_group(), with_a_librarys_timeout()))
        return {"tasks": list(made)}

    made = list[Any]()
    first = start(create)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(made[0], 0.001)
    await asyncio.gather(*made[1:])
    first.set(tasks=None)
    start(create)
    await settle()
    assert not any(task.cancelled() for task in made)


@pytest.mark.parametrize("through", ["gather", "gather twice", "task of __init__", "waiter, then each"])
@on_a_loop
async def test_the_actor_may_cancel_its_tasks_together(through: str) -> None:
    async def wait() -> None:
        await asyncio.gather(*made)

    def create(_: Any) -> Any:
        made[:] = [asyncio.create_task(asyncio.sleep(LONG_S)) for _ in range(2)]
        return {"tasks": list(made)} | ({"waiter": asyncio.create_task(wait())} if "__init__" in through else {})

    made = list[Any]()
    first = start(create)
    waiter = first.waiter if "__init__" in through else asyncio.create_task(wait())
    await settle()
    if "gather" in through:
        gathered: Any = asyncio.gather(*made)
        (asyncio.gather(gathered) if "twice" in through else gathered).cancel()
    else:
        for task in (waiter, *made) if "each" in through else (waiter,):
            task.cancel()
    first.set(tasks=[])
    start(create)
    await settle()
    assert [task.cancelled() for task in made] == [True, True]


@pytest.mark.parametrize("wrap", [lambda task: task, asyncio.gather])
@on_a_loop
async def test_a_cancelled_call_does_not_stop_the_task_that_it_awaits_for_later_starts(wrap: Any) -> None:
    @kv.durable
    class Door:
        def __init__(self) -> None:
            self.loading: Any = asyncio.create_task(asyncio.sleep(LONG_S))
            made.append(self.loading)

        async def enter(self) -> None:
            try:
                await wrap(self.loading)
            finally:
                self.loading = None

    made = list[Any]()
    entering = asyncio.create_task(Door().enter())
    await settle()
    asyncio.get_running_loop().call_soon(entering.cancel)  # as ray.cancel does
    await asyncio.wait([entering])
    assert Door().loading is None
    await settle()
    assert [task.cancelled() for task in made] == [True, False]


def test_a_timer_that_was_stopped_at_a_later_link_runs_again_and_the_logs_advice_keeps_it_stopped(
    store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    def create(_: Any) -> Any:
        made.append(threading.Timer(0, int))
        return {"timer": made[-1]}

    def stop_at_the_second_link(self: Any) -> None:
        self.timer.run()
        self.timer = threading.Timer(0, int)
        self.timer.cancel()
        self.timer = None

    made = list[threading.Timer]()
    start(create).do(stop_at_the_second_link)
    start(create)
    assert not made[-1].finished.is_set()
    assert re.search(r"records no cancellation.*later task or timer.*2\.0\.0.*kv\.cancel_timer", caplog.text)

    @kv.durable(key="advised")
    class Ticker:
        def __init__(self) -> None:
            self.ticks = 0
            kv.send(self.tick, delay_s=0, timer="tick")

        def tick(self) -> None:
            kv.send(self.tick, delay_s=10 * LONG_S, timer="tick")
            self.ticks += 1

        def stop(self) -> None:
            kv.cancel_timer("tick")

    ticker = Ticker()
    until(lambda: kv.read_durable(store, "advised") == {"ticks": 1})
    ticker.stop()
    Ticker()
    assert (list(kv.admin.list_messages(store, "advised")), kv.read_durable(store, "advised")) == ([], {"ticks": 1})


def test_a_restart_cancels_only_a_timer_that_was_cancelled_before_it_fired() -> None:
    def restart() -> Any:
        made.update({name: threading.Timer(0, int) for name in ("stopped", "fired", "late", "kept")})
        return start(lambda _: made)

    def change(self: Any) -> None:
        self.fired.run(), self.late.run()
        self.stopped.cancel(), self.late.cancel(), self.kept.cancel()
        self.set(history=[self.stopped], stopped=None, fired=None, late=None)

    made = dict[str, threading.Timer]()
    restart().do(change)
    for _ in range(2):
        restart()
        assert [name for name, timer in made.items() if timer.finished.is_set()] == ["stopped"]


@on_a_loop
async def test_a_timer_of_the_event_loop_must_be_transient_and_then_runs_at_every_start() -> None:
    def create(_: Any) -> Any:
        return {"timer": asyncio.get_running_loop().call_later(LONG_S, int)}

    with pytest.raises(kv.errors.TypeMismatch, match=r'transient=\("timer",\)'):
        start(create)
    start(create, transient=("timer",)).do(lambda self: (self.timer.cancel(), self.set(timer=None)))
    assert not start(create, transient=("timer",)).timer.cancelled()


@pytest.mark.parametrize("is_advised", [False, True])
@on_a_loop
async def test_an_awaited_task_fills_a_transient_attribute_again_and_the_logs_advice_works(
    is_advised: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @kv.durable(transient=("blocked", "loading") if is_advised else ("blocked",))
    class Door:
        def __init__(self) -> None:
            self.blocked, self.credit = set[str](), 0
            self.loading: Any = asyncio.create_task(self._load())

        async def _load(self) -> None:
            self.blocked.add("mallory")
            if not (is_advised and self.credit):
                self.credit += 100

        async def enter(self, user: str) -> tuple[bool, int]:
            if self.loading is not None:
                await self.loading
                self.loading = None
            return user not in self.blocked, self.credit

    assert await Door().enter("mallory") == (False, 100)
    restarted = Door()
    if not is_advised:
        await settle()
    assert await restarted.enter("mallory") == (False, 100 if is_advised else 200)
    assert logged_places(caplog, "that work runs again") == ([] if is_advised else ["loading"])


def test_dropping_a_thread_of_init_warns_and_the_advice_keeps_it_stopped(
    block: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def start_if_wanted(self: Any) -> None:
        self.thread = running(block) if self.is_wanted else None

    def advised() -> Any:
        return start(lambda _: {"is_wanted": True}, start_if_wanted, key="advised")

    assert advised().thread.is_alive()
    advised().set(is_wanted=False, thread=None)
    assert advised().thread is None
    actor = start(lambda _: {"thread": running(block)})
    assert "no longer holds" not in caplog.text
    actor.set(thread=None)
    assert re.search(r"Subject\.thread no longer holds the thread.*start the thread in __setstate__", caplog.text)


def test_an_ended_thread_holds_nothing_of_the_thread_that_has_got_its_id() -> None:
    """Otherwise a short thread during `__init__` would seem to share the state of a neighbouring entity's load."""
    ended, state = threading.Thread(), ["of this thread"]
    ended.start()
    ended.join()
    assert any(value is state for value in cpython.variables_of_thread(threading.current_thread()))
    with patch.object(ended, "_ident", threading.get_ident()):
        assert not cpython.variables_of_thread(ended)


def test_a_resource_that_an_earlier_class_has_saved_gives_way_to_that_of_init(block: Any) -> None:
    start(lambda _: {"thread": None}).set(thread=threading.Thread())
    for _ in range(2):
        assert start(lambda _: {"thread": running(block)}).thread.is_alive()


def test_a_new_key_among_the_threads_of_init_warns_and_the_advice_keeps_it(caplog: pytest.LogCaptureFixture) -> None:
    def restart() -> Any:
        return start(lambda _: {"threads": {"heartbeat": threading.Thread()}, "jobs": {}})

    restart().do(lambda self: self.jobs.update(a=threading.Thread()))
    assert (list(restart().jobs), caplog.text) == (["a"], "")
    restart().do(lambda self: self.threads.update(a=threading.Thread()))
    assert "Subject.threads has got a new key" in caplog.text


class Download(threading.Thread):
    url = ""


@pytest.mark.parametrize("container", [dict, kv.Table])
def test_a_thread_elsewhere_comes_back_as_ended(container: Any, block: Any) -> None:
    thread, pool = Download(target=block, name="download", daemon=True), ThreadPoolExecutor()
    thread.url = "a"
    thread.start()
    jobs = container({1: thread, 2: threading.Timer(1, block), 3: pool.submit(block)})
    pool.shutdown(wait=False)
    start(lambda _: {}).set(jobs=jobs)
    for _ in range(2):
        ended, timer, future = start(lambda _: {}).jobs.values()
        ended.join(), timer.cancel()
        assert (type(ended), ended.name, ended.url, ended.is_alive()) == (Download, "download", "a", False)
        assert concurrent.futures.wait([future], timeout=0).done == {future}


@on_a_loop
async def test_a_restart_names_the_attributes_whose_work_it_has_ended(
    block: Any, caplog: pytest.LogCaptureFixture
) -> None:
    poller, batcher = threading.Thread(target=block, daemon=True), asyncio.create_task(asyncio.sleep(LONG_S))
    poller.start()
    await (finished := asyncio.create_task(asyncio.sleep(0)))
    start(lambda _: {}).set(poller=poller, batcher=batcher, finished=finished)
    start(lambda _: {})
    assert sorted(re.findall(r"(\w+) was loaded as an ended", caplog.text)) == ["batcher", "poller"]


@on_a_loop
async def test_a_task_elsewhere_comes_back_with_its_ending_or_as_cancelled() -> None:
    async def fail() -> None:
        raise KeyError("a")

    bodies = asyncio.sleep(0, "result"), fail(), asyncio.sleep(0, (x for x in "unsaveable")), asyncio.sleep(LONG_S)
    tasks = [asyncio.create_task(body) for body in bodies]
    await asyncio.gather(*tasks[:3], return_exceptions=True)
    start(lambda _: {}).set(tasks=tasks)
    for _ in range(2):
        ended = start(lambda _: {}).tasks
        assert (await ended[0], ended[3].cancel(), (await asyncio.wait(ended))[1]) == ("result", False, set())
        results = await asyncio.gather(*ended, return_exceptions=True)
        assert list(map(type, results)) == [str, KeyError, asyncio.CancelledError, asyncio.CancelledError]


class Closing:
    def __del__(self) -> None:
        """Would release something."""


def test_which_objects_need_a_new_process(block: Any) -> None:
    def needs(key: str, make: Callable[[], Any]) -> bool:
        return live(start(lambda _: {key: make()}, key=key, transient=("client",))).has_resources

    assert not needs("data", lambda: [threading.Lock(), threading.Thread(), 1])
    assert needs("pool", ThreadPoolExecutor)
    assert needs("nested", lambda: [running(block), 1])
    assert needs("client", lambda: SimpleNamespace(pool=ThreadPoolExecutor()))
    assert needs("finalizer", lambda: [Closing()])


# -- the error --------------------------------------------------------------------------------------------------------


def test_one_short_error_names_all_attributes_and_its_advice_works() -> None:
    with open(__file__, "rb") as file, socket.socket() as listener, subprocess.Popen(["true"]) as process:
        made = {"file": file, "n": 0, "socket": listener, "process": process, "mixed": [threading.local(), 1]}
        with pytest.raises(kv.errors.TypeMismatch) as raised:
            start(lambda _: made)
        raised.match(r"open file.*socket\.socket.*subprocess\.Popen.*threading\.local")
        raised.match(r'transient=\("file", "socket", "process", "mixed"\).*loses the contents.*such as a port')
        assert "".join(traceback.format_exception(raised.value)).count('  File "') <= 8
        start(lambda _: made, transient=("file", "socket", "process", "mixed")).set(n=1)
        assert vars(start(lambda _: made, transient=("file", "socket", "process", "mixed"))) == made | {"n": 1}


def test_transient_is_not_advised_for_the_data_of_a_call() -> None:
    pool = ThreadPoolExecutor()
    with pytest.raises(
        kv.errors.TypeMismatch, match=r'attribute of its own.*transient=\("lazy",\).*let __setstate__ rebuild'
    ):
        start(lambda _: {}).set(job={"done": 3, "pool": pool}, lazy=pool)
    start(lambda _: {}, transient=("pool", "lazy")).set(job={"done": 3}, pool=pool, lazy=pool)
    assert start(lambda _: {}, transient=("pool", "lazy")).job == {"done": 3}


def test_the_advice_for_a_generator_keeps_its_position() -> None:
    def letters(position: int) -> Any:
        yield from "abc"[position:]

    async def pages() -> Any:
        yield

    def take(self: Any) -> Any:
        self.position += 1
        return next(self.letters)

    def create_again(self: Any) -> None:
        self.letters = letters(self.position)

    for generator in letters(0), pages(), enumerate(letters(0)):
        with pytest.raises(kv.errors.TypeMismatch, match=r"holds a generator.*transient=.*position.*__setstate__"):
            start(lambda _: {"position": 0}).do(lambda self, held=generator: self.set(letters=held))
    restarts = (start(lambda _: {"position": 0}, create_again, transient=("letters",)) for _ in range(3))
    assert [actor.do(take) for actor in restarts] == ["a", "b", "c"]


def test_a_state_that_is_no_dict_leaves_the_object_out_in_getstate() -> None:
    @kv.durable
    class Paired:
        def __init__(self, count: int, length: int) -> None:
            self.count, self.pool, self.length = count, ThreadPoolExecutor(), length

        def __getstate__(self) -> Any:
            return (self.count, self.pool)[: self.length]

        def __setstate__(self, state: Any) -> None:
            self.count = state[0]

    with pytest.raises(kv.errors.TypeMismatch, match=r"leave that object out in __getstate__$"):
        Paired(5, length=2)
    assert Paired(5, length=1).count == Paired(0, length=1).count == 5


@pytest.mark.long
def test_a_state_that_is_too_deep_is_saved_once_it_is_linked_by_ids() -> None:
    chain: Any = None
    for _ in range(100_000):
        chain = [chain]
    with pytest.raises(kv.errors.TypeMismatch, match=r"flat dict, and link them by their ids$"):
        start(lambda _: {}).do(lambda self: setattr(self, "chain", chain))
    start(lambda _: {}).set(chain={number: number - 1 for number in range(100_000)})
    assert start(lambda _: {}).chain[99_999] == 99_998


def test_the_table_of_kinds_finds_each_class_of_ours() -> None:
    """A row names its class by strings, so no import fails when the class moves."""
    ours = [(module, name) for _, module, names in kinds._ROWS if "raft_actors" in module for name in names.split()]
    assert ours
    assert all(hasattr(importlib.import_module(module), name.removesuffix("+")) for module, name in ours)


@dataclass(frozen=True)
class Limit:
    most: int = 1


class Rejection(Exception):
    pass


@pytest.mark.long
def test_another_thread_may_give_a_class_an_attribute_at_any_line() -> None:
    """Python itself does that, when it first saves an instance: it caches the names of the slots in the class."""

    class Owner:
        def __init__(self) -> None:
            self.limits, self.rejection = [Limit(number) for number in range(300)], Rejection("full")

        def add(self) -> int:
            self.limits.append(Limit())
            return len(self.limits)

    added: list[str] = []

    def change_classes(frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            if len(added) == 7:  # a prime, so that no short loop finds the same size at each step
                for cls, name in itertools.product((Limit, Rejection, Owner), added):
                    delattr(cls, name)
                added.clear()
            added.append(f"__cached_{len(added)}__")
            for cls in (Limit, Rejection, Owner):
                setattr(cls, added[-1], None)
        return change_classes if frame.f_globals["__name__"].startswith("raft_actors.") else None

    durable, earlier = kv.durable(Owner), sys.gettrace()
    sys.settrace(change_classes)
    try:
        counts = [durable().add(), durable().add()]
    finally:
        sys.settrace(earlier)
    assert counts == [301, 302]


@dataclass
class Ratio:
    value: float = field(default_factory=lambda: 1 / 0)


def test_a_trial_that_fails_after_the_last_value_advises_no_loss_of_an_innocent_attribute() -> None:
    with pytest.raises(kv.errors.TypeMismatch, match=r"ZeroDivisionError.*: look in all saved values for [^;]*$"):
        start(lambda _: {"ratio": object.__new__(Ratio), "count": 0})
    assert start(lambda _: {"ratio": Ratio(0.5), "count": 0}).ratio == Ratio(0.5)
