"""Small actor classes in the styles of real Ray programs. None has `kv.durable`, and the marks do nothing without it.

A parameter's name chooses its values (subjects.py). Methods report identity with `is`, and order by returning it.
The oracle calls a class's `_after_crash` on the plain object, for what it cannot know: which tasks `__init__` starts,
and which locks and permits belong to open calls.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import enum
import functools
import heapq
import queue
import random
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from typing import NamedTuple

import numpy as np
import pandas as pd
from ray.util.queue import _QueueActor

from raft_actors import kv

# -- sync classes -----------------------------------------------------------------------------------------------------


class Tally:
    def __init__(self, start=5):
        self.count = start

    def add(self, n):
        self.count += n
        return self.count

    def add_twice(self, n):
        return self.add(n), self.add(n)

    def get(self):
        return self.count

    @kv.stale
    def peek(self):
        return self.count


class Operators:
    """Has special methods. Those that Ray itself invokes use an ordinary method."""

    def __init__(self):
        self.items, self.entered = [], 0

    def __iadd__(self, n):
        self.items.append(n)
        return self.items

    def __enter__(self):
        self.entered += 1
        return self.entered

    def __contains__(self, n):
        return n in self.items

    def __len__(self):
        return self.size()

    def __repr__(self):
        return "Operators" + "." * self.size()

    def __ray_shutdown__(self):
        self.add(self.size())

    def add(self, n):
        self.items.append(n)

    def size(self):
        return len(self.items)

    def take(self):
        return self.items.pop()


class AsyncOperators(Operators):
    async def add_later(self, n, delay):
        await asyncio.sleep(delay)
        return self.__iadd__(n)


class Aliases:
    """One object is in two containers."""

    def __init__(self):
        self.by_name, self.in_order, self.latest = {}, [], None

    def add(self, key):
        self.latest = self.by_name[key] = {"hits": 0}
        self.in_order.append(self.latest)

    def hit(self, key):
        self.by_name[key]["hits"] += 1
        return self.in_order

    def split(self):
        self.latest = dict(self.latest or {})  # an equal value, and another object

    def is_latest(self, key):
        return self.by_name.get(key) is self.latest


class Window:
    """Flat containers, nested and shared. With the limits of tests/support/addons/diffs.py they are saved as diffs."""

    def __init__(self, table):
        self.serial = 40
        self.recent = {f"k{n}": n for n in range(40)}
        self.numbers = list(range(40))
        self.nested = {"numbers": self.numbers, "seen": set(range(40))}
        self.pairs = deque([(n, str(n)) for n in range(40)], maxlen=40)
        self.chosen, self.shelf = None, table()

    def slide(self, number):
        self.serial += 1
        del self.recent[next(iter(self.recent))]
        self.recent[f"k{self.serial}"] = number
        self.pairs.append((self.serial, number))
        self.nested["seen"] ^= {self.serial, self.serial - 40}

    def assign(self, n, number):
        self.nested["numbers"][n] = number
        return self.numbers[:4]

    def push(self, item):
        self.numbers.append(item)
        return self.numbers.pop(0)

    def change_last(self):
        if isinstance(self.numbers[-1], list):
            self.numbers[-1].append(0)

    def repeat(self, n):
        self.pairs.append(self.pairs[-n])
        return len(set(map(id, self.pairs)))

    def choose(self, n):
        was_held = any(each is self.chosen for each in self.pairs)
        self.chosen = self.pairs[-1] if n == 1 else None
        return was_held

    def shelve(self, key):
        self.shelf.clear()
        self.shelf[key] = self.numbers

    def split(self):
        self.numbers = [each for each in reversed(self.numbers) if not isinstance(each, list)]


class Node:
    def __init__(self, name, parent):
        self.name, self.parent, self.children = name, parent, []


class Tree:
    """Cycles, also through the actor itself."""

    def __init__(self):
        self.root = self.cursor = Node("root", self)

    def descend(self, key):
        self.cursor.children.append(Node(key, self.cursor))
        self.cursor = self.cursor.children[-1]

    def ascend(self):
        if self.cursor.parent is not self:
            self.cursor = self.cursor.parent
        return self.cursor.name, self.cursor is self.root, self.root.parent is self


class Dispatcher:
    """Keeps its own bound methods."""

    def __init__(self):
        self.log = []
        self.handlers = {"a": self._note, "b": functools.partial(self._note, "fixed")}

    def _note(self, *words):
        self.log.append(words)
        return len(self.log)

    def register(self, key):
        self.handlers[key] = self._note

    def send(self, key, n):
        return self.handlers[key](n)


class LruCache:
    def __init__(self, capacity=2):
        self.capacity, self.entries = capacity, OrderedDict()

    def put(self, key, item):
        self.entries[key] = item
        self.entries.move_to_end(key)
        return self.entries.popitem(last=False) if len(self.entries) > self.capacity else None

    def get(self, key):
        self.entries.move_to_end(key)
        return self.entries[key]


class Grid:
    """Keys that are no strings, in insertion order; and values that are equal but of different types."""

    def __init__(self):
        self.cells = {}

    def put(self, cell, number):
        self.cells[cell] = number

    def to_the_end(self, cell):
        self.cells[cell] = self.cells.pop(cell)

    def oldest(self):
        return next(iter(self.cells.items()), None)

    def all(self):
        return self.cells


class ReplayBuffer:
    def __init__(self):
        self.recent, self.random = deque(maxlen=3), random.Random(7)

    def add(self, item):
        self.recent.append(item)

    def rotate(self, n):
        self.recent.rotate(n)
        return self.recent

    def sample(self):
        return self.random.choice(self.recent)


class Crawler:
    def __init__(self):
        self.seen, self.groups = set(), {frozenset()}

    def visit(self, key, n):
        is_new = (key, n) not in self.seen
        self.seen.add((key, n))
        return is_new

    def close_group(self):
        self.groups.add(frozenset(self.seen))
        self.seen.clear()
        return self.groups


class Phase(enum.Enum):
    WAITING = 1
    DONE = 2


@dataclass(order=True)
class Job:
    priority: int
    name: str
    phase: Phase = field(default=Phase.WAITING, compare=False)


class Scheduler:
    def __init__(self):
        self.heap, self.jobs = [], {}

    def submit(self, key, n):
        self.jobs[key] = Job(n, key)
        heapq.heappush(self.heap, self.jobs[key])

    def run_next(self):
        job = heapq.heappop(self.heap)
        job.phase = Phase.DONE
        return job

    def done(self):
        return [name for name, job in self.jobs.items() if job.phase is Phase.DONE]


class Optimizer:
    def __init__(self, weights):
        self.weights, self.momentum = weights, np.zeros_like(weights)

    def step(self, gradient):
        self.momentum *= 0.5
        self.momentum += gradient
        self.weights -= self.momentum


class Trainer:
    """The optimizer updates the model's array in place. The array has several chunks."""

    def __init__(self):
        self.weights = np.arange(20_000, dtype=np.float64)
        self.optimizer = Optimizer(self.weights)

    def train(self, n):
        self.optimizer.step(n)
        return self.weights[:2].copy()

    def reset_one(self, n):
        self.weights[n * 6_000] = -1

    def get_weights(self):
        return self.weights


class FlatParameters:
    """The layers are views of one array."""

    def __init__(self):
        self.flat = np.zeros(6)
        self.layers = [self.flat[:4].reshape(2, 2).T, self.flat[:3:-1]]

    def step(self, n):
        self.flat += np.arange(6) * n
        return self.layers[0].tolist()

    def clip(self, n):
        self.layers[n % 2][0] = 0
        return self.flat.tolist()


class Overlaps:
    """Arrays and buffers that overlap, also read-only ones, and in a table's entry."""

    def __init__(self, table):
        self.grid, self.raw, self.shelf = np.zeros((3, 3)), bytearray(6), table()
        self.views = {"a": self.grid.diagonal(), "b": memoryview(self.raw)[1:], "c": np.frombuffer(self.raw, "i1")}
        self.shelve("a")

    def add(self, n):
        self.grid += n
        self.raw[n + 1] += 1
        for whole, _ in self.shelf.values():
            whole += n
        return self._report()

    def make_view(self, key, n):
        windows = np.lib.stride_tricks.sliding_window_view(self.grid[1], 2)
        self.views[key] = [self.grid[::-1, 1], windows, memoryview(self.raw)[::2], np.frombuffer(self.raw, "i1")[2:]][n]

    def write(self, key):
        self.views[key][1] += 1
        return self._report()

    def detach(self, key):
        self.views[key] = np.array(self.views[key])

    def shelve(self, key):
        self.shelf[key] = (whole := self.grid.copy()), whole[1:].T

    def _report(self):
        return [view.tolist() for view in self.views.values()], [
            self.shelf[key][1].copy() for key in sorted(self.shelf)
        ]


class Prices:
    """Frames that pandas derives from another, which share memory until the first write."""

    def __init__(self):
        self.frame = pd.DataFrame({"price": [1.0, 2.0, 3.0], "size": [4.0, 5.0, 6.0]})
        self.frame["a"] = self.frame["price"]
        self.derived = {"a": self.frame.dropna(), "b": self.frame["size"], "c": pd.Index(self.frame["price"])}

    def copy_column(self, key):
        self.frame[key] = self.frame["price"]

    def derive(self, key, n):
        frame = self.frame
        self.derived[key] = [frame.rename(columns=str.upper), frame.assign(n=1), frame.iloc[1:], frame["size"]][n]

    def write(self, n):
        self.frame.iloc[n % 3, n % 2] += 1
        return self.frame.copy(), [each.copy() for each in self.derived.values()]

    def write_derived(self, key):
        self.derived[key].iloc[1] += 1
        return self.frame.copy()


class Buffers:
    def __init__(self):
        self.raw, self.numbers = bytearray(), array.array("h")
        self.columns = np.asfortranarray(np.zeros((2, 3), dtype=np.int8))

    def write(self, key, n):
        self.raw += key.encode()
        self.numbers.append(n)
        self.columns[n % 2, n % 3] += 1
        return self.raw, self.numbers, self.columns


class Experience:
    """Enough buffers to be packed: tiny, equal and shared ones, views, and a large array that is a table's entry."""

    def __init__(self, table):
        self.serial, self.last, self.steps, self.saved = 0, np.zeros(600), deque(maxlen=16), table()
        self.weights = self.saved["weights"] = np.zeros(17_000)
        self.tail, self.twin = self.weights[-9000::3], np.zeros(17_000)
        self.add(16)

    def add(self, n):
        for _ in range(n):
            self.serial += 1
            before, self.last = self.last, np.full(600, self.serial // 3, dtype=float)
            frame = random.Random(self.serial).randbytes(self.serial % 5 * 200)
            self.steps.append((before, self.last, self.last[:2], np.ones(1), frame))

    def write(self, n):
        self.last += n
        self.steps[n][3][0] += 1
        self.tail[n * 900] += 1
        return [float(step[2][0] + step[3][0]) for step in self.steps], float(self.weights.sum() - self.twin.sum())

    def drop(self, n):
        for _ in range(min(4 * n, len(self.steps) - 4)):
            del self.steps[n]

    def rotate(self, n):
        self.steps.rotate(n)

    def save(self, key):
        self.saved[key] = [step[0].copy() for step in self.steps]

    def change_saved(self, key):
        if arrays := self.saved.get(key):
            arrays.append(arrays.pop(0) + 1)


class WordCounts:
    def __init__(self):
        self.counts, self.nested, self.top = defaultdict(lambda: 10), defaultdict(lambda: defaultdict(list)), Counter()

    def add(self, key, n):
        self.counts[key] += n
        self.nested[key][n].append(key)
        self.top[key] += 1
        return self.top.most_common(1)

    def look(self, key):
        return self.counts[key], list(self.counts)  # a lookup that inserts


class Index:
    """`__getstate__` in the style of Python's manual."""

    def __init__(self):
        self.words, self.lock, self.positions = [], threading.Lock(), {}

    def __getstate__(self):
        state = self.__dict__.copy()
        del state["lock"], state["positions"]
        return state

    def __setstate__(self, state):
        self.__dict__.update(state)
        self.lock, self.positions = threading.Lock(), {word: at for at, word in enumerate(self.words)}

    def add(self, key):
        with self.lock:
            self.positions[key] = len(self.words)
            self.words.append(key)

    def find(self, key):
        return self.positions.get(key)


class Packed:
    """Its state is no dict, and is false at times."""

    def __init__(self):
        self.stack = [1]

    def __getstate__(self):
        return tuple(self.stack)

    def __setstate__(self, state):
        self.stack = list(state)

    def push(self, n):
        self.stack.append(n)

    def pop(self):
        return self.stack.pop()


class Point:
    __slots__ = ("x", "y")


class Slotted:
    __slots__ = ("__moves", "point", "sometimes")

    def __init__(self):
        self.__moves, self.point = 0, Point()

    def move(self, n):
        self.__moves += 1
        self.point.x = self.sometimes = n
        return self.__moves, hasattr(self.point, "y")

    def forget(self):
        del self.sometimes


class Account:
    def __init__(self):
        self.__balance = Decimal("0.10")

    def deposit(self, n):
        self.__balance += n
        return self.__balance


class Audited:
    def __init__(self):
        super().__init__()
        self.audit, self.clock = [], datetime(2020, 2, 28)

    def deposit(self, n):
        self.clock += timedelta(days=n)
        self.audit.append(self.clock)
        return super().deposit(n), len(self.audit)


class Savings(Audited, Account):
    def deposit(self, n):
        return "savings", super().deposit(n)


class Dynamic:
    """Attributes come and go."""

    fallback = "of the class"

    def __init__(self):
        self.a = "initial"

    def set(self, key, n):
        setattr(self, key, n)

    def remove(self, key):
        delattr(self, key)

    def shadow(self, n):
        before, self.fallback = self.fallback, n
        return before

    @functools.cached_property
    def first_seen(self):
        return getattr(self, "b", None)

    def look(self):
        return self.first_seen, [name for name in vars(self) if name in "abc"]


@dataclass
class Settings:
    """The actor is a dataclass, with a check in `__setattr__`."""

    level: int = 1
    history: list = field(default_factory=list)

    def __setattr__(self, name, value):
        if name == "level" and value > 4:
            raise ValueError(f"level {value} is too high")
        object.__setattr__(self, name, value)

    def raise_by(self, n):
        self.history.append(n)
        self.level += n
        return self.level


class QuotaExceeded(Exception):
    pass


class Breaker:
    """Counts a failure, and then raises."""

    def __init__(self):
        self.failures, self.last_error = 0, None

    def attempt(self, n):
        if n % 2:
            self.failures += 1
            self.last_error = QuotaExceeded("failure", self.failures)
            raise QuotaExceeded("failure", self.failures)
        return self.failures, self.last_error

    def check(self):
        if self.failures % 2:
            raise KeyError(self.failures)


class Row(NamedTuple):
    number: int
    text: str


class Exporter:
    """Returns 300 kB from a call that changes something."""

    def __init__(self):
        self.offset = 0

    def next_batch(self, n):
        self.offset += n + 1
        return [Row(self.offset, f"{self.offset + each:06}" * 5_000) for each in range(10)]


class Consumer:
    """Changes its arguments, keeps them, and returns live objects."""

    def __init__(self):
        self.kept = []

    def take(self, items):
        self.kept.append(items.pop())
        self.kept.append(items)
        return self.kept


class Mailbox:
    def __init__(self):
        self.letters, self.lock = queue.Queue(maxsize=2), {"deep": [threading.RLock()]}

    def post(self, item):
        with self.lock["deep"][0]:
            self.letters.put_nowait(item)

    def fetch(self):
        return self.letters.get_nowait()


class Predictor:
    """`model` is transient, and cannot be pickled."""

    def __init__(self):
        self.model, self.served = (each for each in range(3)), []

    def predict(self, n):
        self.served.append(n)
        return type(self.model).__name__, self.served


class Payments:
    def __init__(self):
        self.total = 0

    @kv.once(by="key")
    def pay(self, key):
        self.total += 1
        if key == "c":
            raise QuotaExceeded(self.total)
        return self.total

    def refund(self):
        self.total -= 1
        return self.total


class Registry:
    """`table` is `dict` in the plain class, and `kv.Table` in the durable one."""

    def __init__(self, table):
        self.jobs, self.changes = table(), 0

    def put(self, name, n):
        self.changes += 1
        self.jobs[name] = Job(n, "job")

    def finish(self, name):
        self.jobs[name].phase = Phase.DONE

    def promote_all(self):
        for job in self.jobs.values():
            job.priority += 1

    def pop(self, name):
        return self.jobs.pop(name, None)

    def ensure(self, name):
        self.jobs.setdefault(name, Job(0, "default")).priority += 1
        return len(self.jobs), name in self.jobs

    def clear(self):
        self.jobs.clear()

    def start_again(self, name):
        self.jobs = type(self.jobs)()
        self.jobs[name] = Job(9, "first")

    def report(self):
        return sorted(self.jobs.items(), key=repr)


class TwoTables:
    """Tables change places, and share an attribute."""

    def __init__(self, table):
        self.current, self.previous = table(), table()

    def add(self, key, n):
        self.current.setdefault(key, []).append(n)

    def swap(self):
        self.current, self.previous = self.previous, self.current

    def retire(self):
        self.current, self.previous = type(self.current)(), self.current

    def share(self):
        self.previous = self.current

    def move(self, key):
        self.previous[key] = self.current.pop(key)

    def report(self):
        return sorted(self.current.items()), sorted(self.previous.items())


class Conversation:
    """`sequence` is `list` in the plain class, and `kv.List` in the durable one. Attributes share items and parts."""

    def __init__(self, sequence):
        self.history = sequence({"rank": n % 4, "parts": []} for n in range(10))
        self.current, self.parts = None, []

    def say(self, n):
        self.parts = []
        self.history.append({"rank": n, "parts": self.parts})

    def insert(self, n):
        self.history.insert(n, {"rank": -n, "parts": []})

    def select(self, n):
        self.current = self.history[-n]

    def stream(self, n):
        self.parts.append(n)

    def promote(self):
        self.current["rank"] += 1

    def mark(self, n):
        for message in self.history:
            message["parts"] += ["marked"] * (message["rank"] == n)

    def pop(self, n):
        return self.history.pop(n - 1)

    def trim(self):
        del self.history[:-8]

    def sort(self):
        self.history.sort(key=lambda message: message["rank"])

    def last(self, n):
        return self.history[-n:]


class Backlog:
    """A table and two lists hold the same jobs. `table` and `sequence` are as in `Registry` and `Conversation`."""

    def __init__(self, table, sequence):
        self.jobs = table({key: Job(0, key) for key in "abc"})
        self.waiting, self.log = sequence(self.jobs.values()), sequence()

    def submit(self, key, n):
        job = self.jobs[key] = Job(n, key)
        self.waiting.append(job)

    def queue_again(self, key):
        self.waiting.insert(0, self.jobs[key])

    def register_last(self):
        self.jobs[self.waiting[-1].name] = self.waiting[-1]

    def forget(self, key):
        del self.jobs[key]

    def promote(self, key):
        self.jobs[key].priority += 1

    def note(self):
        self.log.append(self.waiting[0])
        del self.log[:-2]

    def finish(self):
        if self.waiting:
            self.waiting.pop(0).phase = Phase.DONE

    def report(self):
        jobs = [*(self.jobs[key] for key in sorted(self.jobs)), *self.waiting, *self.log]
        return [(job.priority, job.phase, [job is other for other in jobs]) for job in jobs]


class Blobs:
    """One call changes more bytes than one commit of the store can hold."""

    def __init__(self):
        self.serial, self.blob = 0, b""

    def replace(self):
        self.serial += 1
        self.blob = np.arange(self.serial << 32, (self.serial << 32) + 1_150_000).tobytes()
        return self.serial

    def drop(self):
        self.blob = b""


class Bulk:
    """One call changes more entries than one commit of the store can hold. They are too large to share keys."""

    def __init__(self, table):
        self.rows, self.serial = table(), 0

    def fill(self):
        self.serial += 1
        self.rows.update(dict.fromkeys(range(self.serial, self.serial + 10_500), f"{self.serial:300}"))
        return len(self.rows)

    def clear(self):
        self.rows.clear()


# -- async classes ----------------------------------------------------------------------------------------------------


class RayQueue(_QueueActor):
    pass


class Racy:
    """Loses updates when its calls overlap, and the durable class must lose the same ones."""

    def __init__(self):
        self.value = 0

    async def add_slowly(self, delay):
        before = self.value
        await asyncio.sleep(delay)
        self.value = before + 1
        return self.value

    def double(self):
        self.value = self.value * 2 + 1
        return self.value

    @kv.stale
    def peek(self):
        return self.value


class Fetcher:
    """Changes its state before and after an await, and in `finally`."""

    def __init__(self):
        self.started, self.in_flight, self.pages = 0, 0, {}

    async def fetch(self, key, delay):
        self.started += 1
        self.in_flight += 1
        try:
            await asyncio.sleep(delay)
            if key == "c":
                raise QuotaExceeded(self.started)
            self.pages[key] = self.started
        finally:
            self.in_flight -= 1
        return self.pages

    async def status(self):
        return self.started, self.in_flight, self.pages


class Ledger:
    def __init__(self):
        self.lock, self.left, self.right = asyncio.Lock(), 10, 0

    async def transfer(self, n, delay):
        async with self.lock:
            self.left -= n
            await asyncio.sleep(delay)
            self.right += n

    async def audit(self):
        async with self.lock:
            return self.left, self.right


class HelpedLedger:
    """Takes its locks in a helper. `gate` is transient. Both locks are free after a crash."""

    def __init__(self):
        self.lock, self.gate, self.left, self.right = asyncio.Lock(), asyncio.Lock(), 10, 0

    async def _enter(self, lock):
        await lock.acquire()

    async def transfer(self, n, delay):
        await self._enter(self.lock)
        try:
            self.left -= n
            await asyncio.sleep(delay)
            self.right += n
        finally:
            self.lock.release()

    async def audit(self, delay):
        await self._enter(self.gate)
        try:
            await asyncio.sleep(delay)
            await self._enter(self.lock)
            self.lock.release()
            return self.left, self.right
        finally:
            self.gate.release()

    def _after_crash(self):
        self.lock, self.gate = asyncio.Lock(), asyncio.Lock()


class Rendezvous:
    """Counts, and then waits for other calls. The condition shares a lock."""

    def __init__(self):
        self.lock = asyncio.Lock()
        self.changed, self.arrived = asyncio.Condition(self.lock), 0

    async def arrive(self):
        async with self.lock:
            self.arrived += 1
            goal = self.arrived + self.arrived % 2
            self.changed.notify_all()
            await self.changed.wait_for(lambda: self.arrived >= goal)
            return goal

    async def wait_for_count(self, n):
        async with self.changed:
            await self.changed.wait_for(lambda: self.arrived >= n)
            return self.arrived


class Signals:
    def __init__(self):
        self.events, self.passed = defaultdict(asyncio.Event), []

    def send(self, key):
        self.events[key].set()

    def reset(self, key):
        self.events[key].clear()

    async def wait(self, key):
        await self.events[key].wait()
        self.passed.append(key)
        return self.passed


class Throttle:
    """`slots` is held only within a call, so all its permits are free after a crash."""

    def __init__(self):
        self.slots, self.done = asyncio.BoundedSemaphore(2), []

    async def work(self, key, delay):
        async with self.slots:
            await asyncio.sleep(delay)
            self.done.append(key)
            return len(self.done)

    async def work_by_hand(self, delay):
        await self.slots.acquire()
        try:
            await asyncio.sleep(delay)
            self.done.append(None)
        finally:
            self.slots.release()

    def is_busy(self):
        return self.slots.locked(), self.done

    def _after_crash(self):
        self.slots = asyncio.BoundedSemaphore(2)


class Tokens:
    """One call acquires a permit and another releases it, so the permits are state."""

    def __init__(self):
        self.tokens = asyncio.Semaphore(1)

    async def acquire(self):
        await self.tokens.acquire()

    async def release(self):
        self.tokens.release()

    def is_empty(self):
        return self.tokens.locked()


class LockService:
    """One call acquires the lock and another releases it, so a crash must not free it."""

    def __init__(self):
        self.lock, self.holder = asyncio.Lock(), None

    async def acquire(self, key):
        await self.lock.acquire()
        self.holder = key

    def release(self):
        self.lock.release()
        self.holder = None

    def _after_crash(self):
        self.lock._locked = self.holder is not None


class WorkList:
    def __init__(self):
        self.urgent, self.undo = asyncio.PriorityQueue(), asyncio.LifoQueue()

    async def put(self, n):
        await self.urgent.put(n)

    async def work(self):
        n = await self.urgent.get()
        self.undo.put_nowait(n)
        return n

    def acknowledge(self):
        n = self.undo.get_nowait()
        self.urgent.task_done()
        return n

    async def join(self):
        await self.urgent.join()
        return self.undo.qsize()


class FanOut:
    """Only child tasks change the state."""

    def __init__(self):
        self.parts = []

    async def _part(self, key, delay):
        await asyncio.sleep(delay)
        self.parts.append(key)
        return len(self.parts)

    async def gather(self, key):
        return await asyncio.gather(self._part(key, 0), self._part(key.upper(), 1))

    async def group(self, key):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._part(key, delay)) for delay in (1, 2)]
        return [task.result() for task in tasks]

    async def hurry(self, key, delay):
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(self._part(key, delay), 1.5)

    def count(self):
        return self.parts


class Pipeline:
    """A background task, which `__init__` starts, moves items from a queue to a list. `worker` is transient."""

    def __init__(self):
        self.inbox, self.results = asyncio.Queue(), []
        self._after_crash()

    def _after_crash(self):
        self.worker = asyncio.get_running_loop().create_task(self._work())

    async def _work(self):
        while True:
            self.results.append(await self.inbox.get())
            self.inbox.task_done()
            await asyncio.sleep(1)

    async def submit(self, n):
        await self.inbox.put(n)

    async def drain(self):
        await self.inbox.join()
        return self.results

    def progress(self):
        return self.results


class Jobs:
    """Keeps a table's entry across an await."""

    def __init__(self, table):
        self.jobs, self.rebuilds = table(), 0

    async def run(self, key, delay):
        job = self.jobs.setdefault(key, Job(0, key))
        await asyncio.sleep(delay)
        job.priority += 1
        return job

    def bump(self, key):
        self.jobs[key].priority += 10
        return self.jobs[key]

    def remove(self, key):
        return self.jobs.pop(key, None)

    def report(self):
        return sorted(self.jobs.items())

    async def rebuild(self, delay):
        self.rebuilds += 1
        jobs, self.jobs = self.jobs, type(self.jobs)()
        await asyncio.sleep(delay)
        self.jobs = jobs


class Bank:
    def __init__(self):
        self.left, self.right, self.fees = 10, 0, 0

    @kv.exclusive
    async def transfer(self, n, delay):
        self.left -= n
        await asyncio.sleep(delay)
        self.right += n
        return self.fees

    async def charge(self, delay):
        await asyncio.sleep(delay)
        self.fees += 1
        return self.left + self.right

    def total(self):
        return self.left, self.right, self.fees
