"""Which attributes of a durable object are saved, and which values and classes are rejected.

The tests use the in-memory store of our pytest plugin. Creating a second object of a class plays a restart.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import gc
import inspect
import io
import logging
import queue
import random
import threading
import uuid
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from unittest import mock

import cloudpickle
import numpy as np
import pytest
import ray

from raft_actors import ConfigError, kv
from raft_actors.addons.durable_actors.process.interface import LocalProcess
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.kv.testing import ManualClock
from tests.support import error_cases
from tests.support.addons import durable_errors
from tests.support.addons.durable import on_a_loop, rays_subclass
from tests.support.kv.waiters import LONG_S

pytestmark = pytest.mark.usefixtures("kv_store")


@dataclass
class Job:
    tags: Any


@kv.durable(key="it", transient=("cache",))
class Tracker:
    def __init__(self, limit: int = 1) -> None:
        self.limit = limit
        self.tasks = kv.Table[Any, Any]()
        self.finished = 0
        self.log: list[Any] = []
        self.cache: Any = None

    def finish(self, task: str) -> int:
        """Counts the task."""
        self.tasks[task] = {"state": "done"}
        self.finished += 1
        return self.finished

    def do(self, body: Callable[[Any], Any]) -> Any:
        return body(self)

    def set(self, **attributes: Any) -> None:
        vars(self).update(attributes)


EMPTY: dict[str, Any] = {"limit": 1, "tasks": {}, "finished": 0, "log": []}


def test_types_order_aliases_and_cycles_are_those_of_the_plain_class() -> None:
    def build(self: Any) -> None:
        job = Job([])
        self.by_id, self.recent = {3: job, (1, 2): None, "a": {1}}, deque([job], maxlen=2)
        self.counts, self.array = defaultdict(lambda: 7), np.zeros(20_000)
        job.tags += [job, self, self.finish, functools.partial(self.finish, "p")]

    def check(self: Any) -> None:
        job = self.by_id[3]
        assert (list(self.by_id), self.recent.maxlen, self.counts["x"]) == ([3, (1, 2), "a"], 2, 7)
        assert (self.recent[0], job.tags[0], job.tags[1]) == (job, job, self)
        assert self.recent[0] is job
        assert (job.tags[2]("a"), job.tags[3](), self.finished) == (1, 2, 2)
        self.array[0] = 1

    Tracker().do(build)
    Tracker().do(check)
    assert Tracker().do(lambda self: (self.array[0], self.finished)) == (1, 2)


def test_views_still_follow_their_array_or_dict() -> None:
    def build(self: Any) -> None:
        self.flat, self.by_name = np.zeros((2, 3), order="F"), {}
        self.column, self.names = self.flat[::-1, 1], self.by_name.keys()

    def change(self: Any) -> Any:
        self.flat[0] += 1
        self.by_name[len(self.by_name)] = None
        return self.column.tolist(), list(self.names)

    Tracker().do(build)
    assert [Tracker().do(change) for _ in range(2)] == [([0, 1], [0]), ([0, 2], [0, 1])]


@pytest.mark.parametrize("kind", ["i4", "M8[s]", "U3"])
def test_a_field_of_a_structured_array_stays_a_view(kind: str) -> None:
    rows = np.zeros(500, dtype=[("other", "f8"), ("field", kind)])
    Tracker().set(rows=rows, field=rows["field"])
    for number in (1, 2):
        Tracker().do(lambda self, number=number: self.field.fill(np.array(number).astype(kind)))
        assert Tracker().do(lambda self: self.rows["field"][-1]) == np.array(number).astype(kind)


def test_an_object_that_a_method_creates_of_its_own_class_is_an_ordinary_one() -> None:
    tracker = Tracker()
    assert tracker.do(lambda self: type(self)(5).finish("a")) == 1
    assert (tracker.finish("b"), list(Tracker().tasks)) == (1, ["b"])


@pytest.mark.long
def test_a_state_of_scalars_and_tables_is_saved_although_most_dirty_checks_skip_its_pickles() -> None:
    values = [0, False, 0.0, -0.0, None, 2**70, "text", 1, b"bytes", 2]
    for count in range(1, len(values) + 1):
        tracker = Tracker()
        tracker.set(limit=-1, log="shared", other="shared")
        for value in values[:count]:
            tracker.set(limit=value)
        loaded = Tracker()
        assert (repr(loaded.limit), loaded.log, loaded.other) == (repr(values[count - 1]), "shared", "shared")


def test_attributes_that_come_and_go_keep_their_order_and_nothing_of_ours_is_among_them() -> None:
    Tracker().do(lambda self: (delattr(self, "limit"), delattr(self, "finished"), self.set(late=1, finished=2)))
    assert Tracker().do(lambda self: list(vars(self))) == ["cache", "tasks", "log", "late", "finished"]


def test_the_saved_state_wins_except_for_transient_and_new_attributes(
    kv_store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    Tracker().set(cache="stale", token="secret")

    class Next:
        def __init__(self) -> None:
            self.limit, self.added, self.token, self.finished = 5, uuid.uuid4(), "new", 0

    def start() -> Any:
        return kv.durable(key="it", transient=("token",))(type("Tracker", (Next,), {}))()

    assert not caplog.text
    first = start()
    assert (first.limit, first.token, first.added, hasattr(first, "cache")) == (1, "new", start().added, False)
    assert "token" not in kv.read_durable(kv_store, "it")
    assert (
        "saved state 'it' of an earlier actor, and ignores the new values that __init__ gave to limit (" in caplog.text
    )


def test_getstate_setstate_and_slots_work_as_python_defines_them() -> None:
    @kv.durable
    class Indexed:
        def __init__(self) -> None:
            self.words: list[str] = []
            self.index: dict[str, int] = {}

        def __getstate__(self) -> Any:
            return (self.words,)

        def __setstate__(self, state: Any) -> None:
            self.__dict__ = {"words": state[0], "index": {word: n for n, word in enumerate(state[0])}}

        def add(self, word: str) -> None:
            self.words.append(word)

    @kv.durable
    class Slotted:
        __slots__ = ("count",)

        def add(self) -> int:
            self.count: int = getattr(self, "count", 0) + 1
            return self.count

    Indexed().add("a")
    assert Indexed().index == {"a": 0}
    assert [Slotted().add(), Slotted().add()] == [1, 2]


@dataclass(slots=True)
class SlottedCount:
    n: Any = 0

    def add(self) -> Any:
        self.n += 1
        return self.n


@pytest.mark.parametrize("form", ["own slots", "inherited slots and a dict", "Ray's subclass"])
def test_slots_are_read_and_assigned_from_outside(form: str) -> None:
    @dataclass(slots=True)
    class Count:
        n: Any = 0
        add = SlottedCount.add

    cls: Any = kv.durable(key="count")(type("Count", (SlottedCount,), {}) if "inherited" in form else Count)
    counter = rays_subclass(cls)() if form == "Ray's subclass" else cls()
    assert (counter.add(), counter.n) == (1, 1)
    counter.n = 100
    assert counter.add() == 101
    assert repr(counter).endswith("Count(n=101)")
    del counter.n
    assert not hasattr(counter, "n")
    assert cls().n == 101


def test_a_frozen_class_with_slots_stays_frozen() -> None:
    @kv.durable(key="count")
    @dataclass(slots=True, frozen=True)
    class Count:
        n: int = 0

    with pytest.raises(AttributeError, match="cannot assign"):
        (counter := Count(1)).n = 2  # type: ignore[misc]
    assert counter.n == 1


def test_the_finalizer_of_an_object_with_slots_runs_once() -> None:
    @kv.durable
    class Count(SlottedCount):
        __slots__ = ("__weakref__",)

        def __del__(self) -> None:
            finalized.append(self.n)

    finalized: list[int] = []
    Count().add()
    for _ in range(3):
        gc.collect()
    assert finalized == [1]


def test_slots_follow_the_object_that_replaces_an_undone_one() -> None:
    @kv.durable
    class Count(SlottedCount):
        def spoil(self) -> None:
            self.n = (each for each in "a")

    with pytest.raises(kv.errors.TypeMismatch):
        (counter := Count()).spoil()
    assert (counter.add(), counter.n) == (1, 1)


def test_an_object_with_slots_is_copied_and_compared_like_the_plain_one() -> None:
    @kv.durable
    class Count(SlottedCount):
        __slots__ = ("origin",)

        def __new__(cls) -> Any:
            (new := super().__new__(cls)).origin = "new"
            return new

        def __init_subclass__(cls) -> None:
            raise TypeError("this class is final")

    (counter := Count()).add()
    copied = copy.deepcopy(counter)
    assert (type(copied), copied, counter.origin) == (Count, counter, "new")
    assert (copied.add(), counter.n) == (2, 1)
    assert type(counter)().add() == 2


def test_an_exception_undoes_nothing(kv_store: kv.Client) -> None:
    with pytest.raises(StopIteration):
        Tracker().do(lambda self: (self.finish("a"), kv.enqueue(self, "q", 1), next(iter(()))))
    with pytest.raises(SystemExit):
        Tracker().do(lambda self: (self.finish("b"), exec("raise SystemExit")))
    assert (kv.read_durable(kv_store, "it")["finished"], kv_store.queue("q").qsize()) == (2, 1)


def test_the_threading_primitives_keep_their_state() -> None:
    def build(self: Any) -> None:
        self.lock, self.ready, self.jobs = threading.RLock(), threading.Event(), queue.PriorityQueue[int](3)
        self.deep = [Job(threading.Condition(self.lock)), threading.Semaphore(2)]
        self.lock.acquire(), self.ready.set(), self.jobs.put(2), self.jobs.put(1), self.deep[1].acquire()

    def check(self: Any) -> Any:
        with self.deep[0].tags:
            self.deep[0].tags.notify()
            assert self.lock._is_owned()
        return self.ready.is_set(), self.jobs.get(), self.jobs.maxsize, [self.deep[1].acquire(False) for _ in "ab"]

    Tracker().do(build)
    assert Tracker().do(check) == (True, 1, 3, [True, False])


@pytest.mark.long
def test_the_finalizer_runs_once() -> None:
    finalized = []

    @kv.durable
    class Closing:
        def __del__(self) -> None:
            finalized.append(1)

    Closing()
    gc.collect()
    assert finalized == [1]


# -- what cannot be saved ---------------------------------------------------------------------------------------------


class Unloadable:
    def __init__(self, number: int) -> None:
        self.number = number

    def __reduce__(self) -> Any:
        return Unloadable, ()


class PickyError(Exception):
    def __reduce__(self) -> Any:
        return (PickyError, ()) if self.args == ("loads",) else (int, ("no number",))


def open_a_file(self: Any) -> None:
    with open(__file__) as file:
        self.log.append(file)


BAD: dict[str, tuple[Callable[[Any], Any], error_cases.Expected, str]] = {
    "generator": (
        lambda self: self.log.append(x for x in ()),
        kv.errors.TypeMismatch,
        "Tracker.log .*attribute of its own",
    ),
    "file": (open_a_file, kv.errors.TypeMismatch, "Tracker.log .*closed file"),
    "does not load": (
        lambda self: self.set(other=Unloadable(1)),
        kv.errors.TypeMismatch,
        "Tracker.other .*loaded again",
    ),
    "entry": (lambda self: self.tasks.update(a=Unloadable(1)), kv.errors.TypeMismatch, "entry 'a' .* Tracker.tasks"),
    "no queue": (lambda self: kv.enqueue(self, "", 1), kv.InvalidArgument, ""),
    "bad delay": (lambda self: kv.enqueue(self, "q", 1, delay_s=-1), kv.InvalidArgument, ""),
    "bad delay of a message": (lambda self: kv.send(self.finish, "y", delay_s="soon"), kv.InvalidArgument, "delay_s"),
}


@pytest.mark.parametrize("name", BAD)
def test_a_value_that_cannot_be_committed_fails_its_call_with_a_clear_error_and_changes_nothing(
    name: str, kv_store: kv.Client
) -> None:
    tracker, (bad, error, words) = Tracker(), BAD[name]
    with error_cases.raises(error) as raised:
        tracker.do(lambda self: self.finish("z") and bad(self))
    assert raised.match(words or ".")
    assert raised.value.outcome == "not_done"
    assert kv.read_durable(kv_store, "it") == EMPTY
    assert tracker.do(lambda self: (len(self.tasks), self.log, self.finish("b"))) == (0, [], 1)
    assert tracker.finished == 1


class Node:
    def __init__(self, name: str) -> None:
        self.name, self.links = name, set[Node]()

    def __hash__(self) -> int:
        return hash(self.name)


def test_exceptions_and_objects_with_their_own_hash_are_loaded_on_trial_every_time() -> None:
    tracker = Tracker()
    tracker.set(node=Node("a"))
    with pytest.raises(kv.errors.TypeMismatch, match="loaded again"):
        tracker.do(lambda self: self.node.links.add(self.node))
    tracker.set(error=PickyError("loads"))
    with pytest.raises(kv.errors.TypeMismatch, match="loaded again"):
        tracker.set(error=PickyError("does not"))


class Resource:
    def __init__(self, content: Any = None) -> None:
        self.content, self.original = content, id(self)

    def __del__(self) -> None:
        if self.original != id(self):
            RELEASED_BY_COPIES.append(self.original)


RELEASED_BY_COPIES: list[int] = []


class ResourceUser(Job):
    def __setstate__(self, state: dict[str, Any]) -> None:
        assert isinstance(state["tags"], Resource)
        vars(self).update(state)


@pytest.mark.parametrize(
    "attributes",
    [
        lambda bad: {"first": io.StringIO(), "other": bad},
        lambda bad: {"first": Resource(), "other": bad},
        lambda bad: {"first": ResourceUser(Resource()), "other": bad},
        lambda bad: {"other": [Resource(), bad]},
        lambda bad: {"other": Resource(bad)},
        lambda bad: {"other": kv.Table({1: [Resource(), kv.Table({2: bad})]})},
    ],
)
def test_a_trial_load_leaves_out_only_the_objects_with_a_finalizer(attributes: Any) -> None:
    tracker = Tracker()
    with pytest.raises(kv.errors.TypeMismatch, match=r"Tracker\.other .*loaded again"):
        tracker.set(**attributes(Unloadable(1)))
    tracker.set(**attributes(Job(1)))
    assert not RELEASED_BY_COPIES


def test_a_call_may_return_anything() -> None:
    lines = (line for line in "a")
    assert Tracker().do(lambda self: (self.finish("a"), lines)) == (1, lines)
    assert Tracker().do(lambda self: (self.finish("b"), [reference := ray.ObjectRef.nil()], reference))[0] == 2


def test_large_results_expire_unless_their_method_has_once(kv_store: kv.Client, kv_clock: ManualClock) -> None:
    class Answering(Tracker):
        @kv.once(by="task")
        def publish(self, task: str) -> bytes:
            return bytes(1000)

    with mock.patch.object(LocalProcess, "call_id", return_value="a"):
        Answering().do(lambda self: self.finish("a") and bytes(2000))
        Answering().publish("a")
        kv_clock.advance(3700)
        assert [len(value) for key, value in kv_store.scan(".durable/").items() if "/r/" in key] == [1001]
        with pytest.raises(kv.Interrupted):
            Answering().finish("b")


def test_without_pickles_only_built_in_data_is_saved_and_loaded(kv_store: kv.Client) -> None:
    strict = kv.durable(key="it", allow_pickle=False)(type("Tracker", (Tracker,), {}))
    strict().do(lambda self: (self.log.append({1: {2}}), self.tasks.update(a=[1])))
    assert strict().do(lambda self: (self.log, self.tasks["a"])) == ([{1: {2}}], [1])
    with pytest.raises(kv.errors.TypeMismatch, match="allow_pickle=False"):
        strict().set(job=Job(1))
    Tracker().do(lambda self: self.tasks.update(b=Job(1)))
    with pytest.raises(kv.errors.ValueUnreadable, match="allow_pickle=True"):
        strict().do(lambda self: self.tasks["b"])
    Tracker().set(job=Job(1))
    with pytest.raises(kv.errors.DurableActorError, match="allow_pickle=True"):
        strict().finish("a")


def test_a_slow_dirty_check_is_logged_once_with_the_largest_attribute(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tracker = Tracker()
    for _ in range(10):
        tracker.set(log=list(range(100)))
    assert not caplog.text
    monkeypatch.setattr("raft_actors.addons.durable_actors.state.changes.tracker.SLOW_S", -1)
    for _ in range(20):
        tracker.finish("a")
    assert caplog.text.count("of which log is the largest") == 1


# -- objects that a load replaces -------------------------------------------------------------------------------------


class Trainer:
    def __init__(self) -> None:
        self.model = Job([0])
        self.optimizer = Job(self.model.tags)

    def step(self) -> Any:
        self.optimizer.tags[0] += 1
        return self.model.tags[0]


def test_a_transient_that_shares_an_object_with_a_saved_attribute_fails_the_first_start() -> None:
    class Connecting(Trainer):
        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state)
            self.optimizer = Job(self.model.tags)

    with pytest.raises(
        kv.errors.DurableActorError, match="attribute optimizer share a list with the saved attribute model"
    ):
        kv.durable(transient=("optimizer",))(type("Sharing", (Trainer,), {}))()
    durable = kv.durable(transient=("optimizer",))(Connecting)
    assert [durable().step(), durable().step()] == [1, 2]


@pytest.mark.long
@pytest.mark.parametrize("entry", [lambda x: x, Job, lambda x: kv.Table({1: x})])
def test_a_transient_that_shares_an_object_with_an_entry_fails_the_first_start(entry: Any) -> None:
    @kv.durable(transient=("optimizer",))
    class Sharing:
        def __init__(self) -> None:
            self.optimizer = {"weights": [0]}
            self.table = kv.Table({"w": entry(self.optimizer["weights"])})

    with pytest.raises(kv.errors.DurableActorError, match="optimizer share a list with the saved attribute table"):
        Sharing()


@pytest.mark.long
@pytest.mark.parametrize("container", [dict, kv.Table])
@pytest.mark.parametrize("kind", range(5))
def test_a_callback_that_keeps_a_part_of_an_attribute_fails_the_first_start(kind: int, container: Any) -> None:
    def enclose(events: Any) -> Any:
        return lambda: events

    @kv.durable(key="it")
    class Registering:
        def __init__(self, registry: list[Any]) -> None:
            self.deep = container({"a": Job(x := [0])})
            registry.append([x.append, x.__iadd__, enclose(x), functools.partial(len, x), lambda x=x: x][kind])

    with pytest.raises(kv.errors.DurableActorError, match="a callback share a list with the saved attribute deep"):
        Registering([])


class SelfWired:
    def __init__(self, items: list[int]) -> None:
        self.items, self.add = items, items.append

    def __reduce__(self) -> Any:
        return SelfWired, (self.items,)


@pytest.mark.long
def test_loggers_globals_arguments_and_an_objects_own_callbacks_fail_no_start() -> None:
    @kv.durable(key="it", transient=("log",))
    class Ordinary:
        def __init__(self, config: dict[str, Any]) -> None:
            def fill(count: int) -> Any:
                return count and (filled.add(count), fill(count - 1))

            filled = set[int]()
            fill(2)
            self.log = logging.getLogger("ordinary")
            self.table = kv.Table({"a": Job(self.log)})
            self.parts = [filled, config, random.choice, SelfWired([]), queue.Queue(), asyncio.Condition()]

    config = {"names": ["a"]}
    add_name = config["names"].append
    Ordinary(config)
    add_name("b")
    assert Ordinary(config).parts[:2] == [{1, 2}, {"names": ["a"]}]


def test_a_transient_view_of_a_saved_array_fails_the_first_start() -> None:
    @kv.durable(transient=("weights",))
    class Viewing:
        def __init__(self) -> None:
            self.flat = np.zeros(4)
            self.weights = self.flat[:2]

    with pytest.raises(kv.errors.DurableActorError, match="attribute weights share a ndarray"):
        Viewing()


def test_a_new_attribute_that_shares_an_object_with_a_saved_one_fails_the_start() -> None:
    kv.durable(type("Trainer", (), {"__init__": lambda self: setattr(self, "model", Job([5]))}))()
    with pytest.raises(kv.errors.DurableActorError, match="attribute optimizer share"):
        kv.durable(type("Trainer", (Trainer,), {}))()


@pytest.mark.long
@on_a_loop
async def test_a_task_thread_or_callback_that_keeps_a_replaced_object_fails_the_first_start() -> None:
    callbacks, threads, stop = list[Any](), list[threading.Thread](), threading.Event()

    async def work(jobs: Any) -> None:
        await jobs.get()

    def in_a_thread(self: Any) -> None:
        threads.append(threading.Thread(target=lambda _: stop.wait(LONG_S), args=(self.items,), name="worker"))
        threads[0].start()

    hand_overs: dict[str, Callable[[Any], Any]] = {
        "task .*work share a Queue with the saved attribute jobs": lambda self: asyncio.create_task(work(self.jobs)),
        "thread 'worker' share a list with the saved attribute items": in_a_thread,
        "a callback share a list": lambda self: callbacks.append(self.items.append),
    }

    @kv.durable(key="it")
    class Handing:
        def __init__(self, hand_over: Callable[[Any], Any]) -> None:
            self.jobs, self.items = asyncio.Queue[int](), list[int]()
            hand_over(self)

    for words, hand_over in hand_overs.items():
        with pytest.raises(kv.errors.DurableActorError, match=words):
            Handing(hand_over)
    stop.set()
    threads[0].join()


# -- tables -----------------------------------------------------------------------------------------------------------


def test_a_table_behaves_like_a_dict_across_restarts() -> None:
    tracker, rng = Tracker(), random.Random(1)
    model: dict[Any, Any] = {}

    def step(self: Tracker) -> None:
        for _ in range(rng.randrange(8)):
            key, other = rng.choices(["", "a", "a/b", "\ud800", "x" * 70_000, 1, "1", 2**70, (1, ("a",)), ()], k=2)
            match rng.randrange(14):
                case 0:
                    self.tasks = kv.Table({other: [0]})
                    model.clear()
                    model[other] = [0]
                case 1:
                    self.tasks |= {key: [1]}
                    model[key] = [1]
                case 2 if model:
                    assert self.tasks.popitem() == model.popitem()
                case 3 | 4 | 5:
                    assert self.tasks.pop(key, None) == model.pop(key, None)
                case _:
                    self.tasks.setdefault(key, []).append(2)
                    model.setdefault(key, []).append(2)
            assert (len(self.tasks), list(self.tasks), other in self.tasks) == (len(model), list(model), other in model)
        if rng.random() < 0.3:
            assert list(reversed(self.tasks)) == list(reversed(model))
            assert self.tasks == self.tasks | {} == copy.deepcopy(self.tasks) == model

    for count in range(150):
        tracker = Tracker() if count % 5 == 0 else tracker
        tracker.do(step)


@pytest.mark.parametrize("key", [True, 1.0, None, np.int64(1), (1, [2])])
def test_a_table_rejects_a_key_that_would_come_back_as_another(key: Any) -> None:
    with pytest.raises(kv.InvalidArgument, match="a str, an int or a tuple"):
        kv.Table[Any, int]()[key] = 1


def test_a_change_deep_inside_an_entry_is_saved_also_through_an_object_that_is_kept(kv_store: kv.Client) -> None:
    tracker = Tracker()
    tracker.do(lambda self: self.tasks.update(a=Job([]), b=Job([])))
    tracker.do(lambda self: (self.tasks["a"].tags.append(1), self.set(cache=self.tasks["b"])))
    tracker.finish("c")
    tracker.do(lambda self: self.cache.tags.append(2))
    assert kv.read_durable(kv_store, "it")["tasks"] == {"a": Job([1]), "b": Job([2]), "c": {"state": "done"}}


def test_entries_are_compared_for_as_long_as_something_else_refers_to_them(kv_store: kv.Client) -> None:
    def fill(self: Any) -> None:
        self.tasks.update({number: [] for number in range(300)})
        self.cache = list(self.tasks.values())
        self.tasks["cycle"] = cycle = Job([])
        cycle.tags.append(cycle)

    tracker = Tracker()
    tracker.do(fill)
    tracker.do(lambda self: [entry.append(1) for entry in self.cache] and self.cache.clear())
    assert [kv.read_durable(kv_store, "it")["tasks"][number] for number in (0, 299)] == [[1], [1]]
    with mock.patch.object(StateCodec, "encode_pieces", side_effect=AssertionError):
        tracker.set(limit=2)


def test_a_table_may_move_leave_and_return(kv_store: kv.Client) -> None:
    Tracker().do(lambda self: self.tasks.update(a=kv.Table({1: [self]}), b=[2]))
    tracker = Tracker()
    tracker.do(lambda self: self.set(cache=self.tasks, tasks=None))
    assert not [key for key in kv_store.scan(".durable/") if "/t/" in key]
    tracker.do(lambda self: self.set(log=[self.cache, self.cache]))
    assert Tracker().do(lambda self: (self.log[0] is self.log[1], self.log[0]["a"][1] == [self], self.log[1]["b"])) == (
        True,
        True,
        [2],
    )


def test_a_call_encodes_only_the_entries_that_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    tracker, encoded, encode = Tracker(), list[Any](), StateCodec.encode_pieces
    tracker.do(lambda self: self.tasks.update({n: Job([n]) for n in range(300)}))
    monkeypatch.setattr(
        StateCodec, "encode_pieces", lambda *args, **more: encoded.append(repr(args[1])) or encode(*args, **more)
    )
    tracker.do(lambda self: self.tasks[7].tags.clear())
    tracker.do(lambda self: (len(self.tasks), list(self.tasks), 8 in self.tasks))
    Tracker().do(lambda self: self.tasks.clear())
    assert encoded == ["Job(tags=[])"]


def test_a_dict_becomes_a_table_when_the_constructor_begins_to_create_one() -> None:
    def start(tasks: Any) -> Any:
        return kv.durable(type("Growing", (), {"__init__": lambda self: setattr(self, "tasks", tasks)}))()

    start({"b": 1, "a": 2})
    assert repr(start(kv.Table()).tasks) == repr(start(kv.Table()).tasks) == "Table({'b': 1, 'a': 2})"


# -- classes ----------------------------------------------------------------------------------------------------------


def test_the_decorator_leaves_the_order_of_base_classes_as_it_is() -> None:
    class Root:
        def name(self) -> str:
            return "root"

    class Other(Root):
        def __init__(self, suffix: str) -> None:
            self.suffix = suffix

        @kv.once(by="number")
        def name(self, number: int = 0) -> str:
            self.suffix += "."
            return f"other{self.suffix}"

    @kv.durable(key=lambda suffix="": f"left{suffix}")
    class Left(Root):
        pass

    class Diamond(Left, Other):
        pass

    class Cooperating(Left, Other):
        def name(self, number: int = 0) -> str:
            return super().name()

    assert (Left().name(), Cooperating("?").name(), Diamond("!").name(), Diamond("!").name()) == (
        "root",
        "other?.",
        "other!.",
        "other!.",
    )


def test_keys_come_from_arguments_or_the_class(kv_store: kv.Client) -> None:
    @kv.durable(key=lambda number: number and f"shard/{number}")
    @dataclass
    class Shard:
        number: int

        def __post_init__(self) -> None:
            self.token = uuid.uuid4()
            kv.enqueue(self, "created", self.number)

        def __call__(self) -> uuid.UUID:
            return self.token

    @kv.durable
    class Unnamed:
        pass

    assert Shard(1)() == Shard(number=1)() != Shard(2)()
    with durable_errors.ACTOR_UNNAMED.raises():
        Shard(0)()
    Unnamed()
    assert [each.key for each in kv.list_durable(kv_store)] == ["Unnamed", "shard/1", "shard/2"]
    assert kv_store.queue("created").qsize() == 2


def test_subclasses_and_mixins_are_durable_and_survive_a_pickle(kv_store: kv.Client) -> None:
    class Mixin:
        log: list[str]

        def note(self, text: str) -> None:
            self.log.append(text)

    class Twice(Mixin, Tracker):
        def finish(self, task: str) -> int:
            self.note(task)
            return super().finish(task) and super().finish(task)

    cloudpickle.loads(cloudpickle.dumps(Twice))().note("first")
    assert (Twice().finish("a"), kv.read_durable(kv_store, "it")["log"]) == (2, ["first", "a"])


def test_every_descriptor_that_ray_can_invoke_as_a_method_is_a_call() -> None:
    @kv.durable
    class Sum:
        def __init__(self) -> None:
            self.total = 0

        def add(self, amount: int) -> None:
            self.total += amount

        add_one = functools.partialmethod(add, 1)

        @functools.singledispatchmethod
        def put(self, amount: int) -> None:
            self.total += amount

        @put.register
        def _(self, amount: str) -> None:
            self.total += len(amount)

        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state)

    Sum().add_one()
    Sum().put(10)
    Sum().put("ab")
    assert Sum().total == 13
    Sum().__setstate__({"total": 5})
    assert Sum().total == 5


def test_methods_stay_functions_with_their_signatures() -> None:
    assert inspect.isfunction(Tracker.finish)
    assert (list(inspect.signature(Tracker.finish).parameters), Tracker.finish.__doc__) == (
        ["self", "task"],
        "Counts the task.",
    )


def test_an_unsupported_class_is_rejected_when_it_is_defined() -> None:
    definitions: dict[str, Callable[[], object]] = {
        "itself a container": lambda: kv.durable(type("Cache", (dict,), {})),
        "attribute of the class": lambda: type("Sharing", (Tracker,), {"more": kv.Table()}),
        "below @ray.remote": lambda: kv.durable(ray.remote(Job)),  # type: ignore[call-overload]
        "the store's name": lambda: kv.durable(store=object()),  # type: ignore[call-overload]
        "key=": lambda: kv.durable(key=""),
        "transient=": lambda: kv.durable(transient="model"),
        r"@kv\.stale": lambda: kv.durable(consistency="stale"),  # type: ignore[call-overload]
        "version=": lambda: kv.durable(version=0),
        "keep_after_start_s=": lambda: kv.durable(keep_after_start_s=-1),
        "no argument": lambda: kv.once(by="self")(lambda self, task: None),
        "one of them": lambda: kv.stale(kv.exclusive(lambda self: None)),
    }
    for words, define in definitions.items():
        with pytest.raises(ConfigError, match=words):
            define()
