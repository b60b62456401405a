"""Benchmarks the latency and throughput of durable actors against plain Ray actors, measured in alternation."""

from __future__ import annotations

import asyncio
import itertools
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from statistics import median
from typing import Any, Final

import ray

from raft_actors import kv
from raft_actors.kv.durable_actors.commit.committer import GATHER_GAP_S_MAX
from raft_actors.network.actors import IN_NO_GROUP
from tests.benchmarks.figures import Figure, median_ratio, timed_ms
from tests.benchmarks.shapes.durable import actor_call

CALLS: Final = 40
"""The number of calls in one turn."""
CALLERS: Final = 64
LOAD_S: Final = 0.7
SENT_AT_ONCE: Final = 200
BLOCKING_CALLERS: Final = 16
ENTRIES: Final = 100_000
FILLED_AT_ONCE: Final = 5_000


class Plain:
    """The baseline: an actor that is not durable."""

    def __init__(self, name: str) -> None:
        self.count = 0
        self._store = kv.connect(name, timeout_s=30)
        self._version = self._store.put("head", "")

    def add(self) -> int:
        self.count += 1
        return self.count

    def add_and_put(self) -> int:
        self._store.put("count", self.add())
        return self.count

    def add_and_commit(self) -> int:
        """The least that a durable call has to write: a fence, the count, and the call's record."""
        changes = {"head": "", "count": self.add(), f"records/{self.count}": self.count}
        self._version = self._store.commit(compare=kv.version_of("head") == self._version, then=changes).versions[
            "head"
        ]
        return self.count

    def get_from_store(self) -> Any:
        return self._store.get("count")

    def store_ms(self) -> tuple[float, float]:
        """The p50 of a put and of a get in an actor's process."""
        return p50_ms(self.add_and_put), p50_ms(self.get_from_store)


class PlainAsync:
    def __init__(self) -> None:
        self.count = 0

    async def add(self) -> int:
        self.count += 1
        return self.count


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count

    def get(self) -> int:
        return self.count


class LargeCounter(Counter):
    """Has about 100 kB of attributes outside any table."""

    def __init__(self) -> None:
        super().__init__()
        self.tasks = {str(number): [number, "waiting"] for number in range(5_000)}


class SharedPuts:
    """The least that overlapping durable calls cost: one put for all that wait, with no fence, pickle or record."""

    def __init__(self, name: str) -> None:
        self._store = kv.connect(name, timeout_s=30)
        self._waiting: queue.SimpleQueue[threading.Lock] = queue.SimpleQueue()
        threading.Thread(target=self._commit, daemon=True).start()

    def add(self) -> None:
        (committed := threading.Lock()).acquire()
        self._waiting.put(committed)
        committed.acquire()

    def _commit(self) -> None:
        callers = 1
        while True:
            calls = [self._waiting.get()]
            with suppress(queue.Empty):
                while len(calls) < callers:
                    calls.append(self._waiting.get(timeout=GATHER_GAP_S_MAX))
            self._store.put("count", len(calls))
            callers = len(calls) + self._waiting.qsize()
            for committed in calls:
                committed.release()


class Entries:
    def __init__(self) -> None:
        self.entries = kv.Table()

    def fill(self, first: int, end: int) -> None:
        self.entries.update(dict.fromkeys(map(str, range(first, end)), 0))

    def change(self, number: int) -> None:
        self.entries[str(number)] += 1


def p50_ms(call: Callable[[], object]) -> float:
    return median(timed_ms(call) for _ in range(CALLS))


async def calls_per_s(actor: Any) -> float:
    began_s, count = time.monotonic(), 0

    async def caller() -> None:
        nonlocal count
        while time.monotonic() < began_s + LOAD_S:
            await actor.add.remote()
            count += 1

    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    return count / (time.monotonic() - began_s)


def sent_at_once_per_s(method: Any) -> float:
    began_s = time.monotonic()
    ray.get([method.remote() for _ in range(SENT_AT_ONCE)])
    return SENT_AT_ONCE / (time.monotonic() - began_s)


def blocking_calls_per_s(method: Any, callers: int) -> float:
    """Each caller is a thread of this process, which waits for one call before it sends the next."""

    def caller(_: int) -> int:
        count = 0
        while time.monotonic() < began_s + LOAD_S / 2:
            ray.get(method.remote())
            count += 1
        return count

    began_s = time.monotonic()
    with ThreadPoolExecutor(callers) as threads:
        return sum(threads.map(caller, range(callers))) / (time.monotonic() - began_s)


def throughput(durable: Callable[..., Any], plain: Any, least: Any, turns: int) -> list[Figure]:
    """The calls a second of a durable counter, as a share of those of the same class without the decorator."""
    default = durable(Counter, "default")
    overlapping = durable(Counter, "overlapping", max_concurrency=64)
    leased = durable(Counter, "leased", consistency="lease")
    both = durable(Counter, "both", max_concurrency=64, consistency="lease")
    large = durable(LargeCounter, "large counter", max_concurrency=64)
    at_once = f"{SENT_AT_ONCE} sent at once", sent_at_once_per_s
    many = f"{BLOCKING_CALLERS} blocking callers", partial(blocking_calls_per_s, callers=BLOCKING_CALLERS)
    one = "one blocking caller", partial(blocking_calls_per_s, callers=1)
    shapes = [
        (at_once, "add", "default", default, None),
        (at_once, "add", "max_concurrency", overlapping, 0.45),
        (at_once, "add", "max_concurrency and 100 kB of attributes", large, None),
        (at_once, "add", "only shared puts", least, None),
        (many, "add", "default", default, None),
        (many, "add", "max_concurrency", overlapping, 0.5),
        (many, "add", "only shared puts", least, None),
        (at_once, "get", "default", default, None),
        (at_once, "get", "lease", leased, 0.45),
        (at_once, "get", "lease and max_concurrency", both, None),
        (one, "get", "default", default, None),
        (one, "get", "lease", leased, 0.45),
        (one, "add", "default", default, None),
    ]
    figures = []
    for (callers, rate), method, settings, actor, at_least in shapes:
        pairs = [(rate(getattr(actor, method)), rate(getattr(plain, method))) for _ in range(turns + 1)]
        ours, theirs = zip(*pairs[1:], strict=True)  # the first turn warms up
        name = f"durable / plain, {'changing' if method == 'add' else 'reading'} calls, {callers}, {settings}"
        rates = f"({median(ours):,.0f} and {median(theirs):,.0f} calls/s)"
        figures.append(Figure(name=name, value=median_ratio(ours, theirs), unit=rates, at_least=at_least))
    return figures


def run_durable_actors(store: kv.Client, turns: int, say: Callable[[str], None]) -> list[Figure]:
    """The ratios, and the times that they are made of."""
    remote: Any = ray.remote(num_cpus=0, max_restarts=-1, max_task_retries=-1, **IN_NO_GROUP)

    def durable(cls: type, key: str, max_concurrency: int | None = None, **settings: Any) -> Any:
        actor_class = remote(kv.durable(store.group, key=key, **settings)(type(cls.__name__, (cls,), {})))
        return actor_class.options(max_concurrency=max_concurrency).remote()

    plain, plain_async = remote(Plain).remote(store.group), remote(PlainAsync).remote()
    counter, shared = durable(Counter, "counter"), durable(PlainAsync, "async")
    small, large = durable(Entries, "small"), durable(Entries, "large")
    plain_report, report = actor_call("report", None), actor_call("report", store.group)
    say(f"filling a table with {ENTRIES:,} entries")
    ray.get([large.fill.remote(first, first + FILLED_AT_ONCE) for first in range(0, ENTRIES, FILLED_AT_ONCE)])
    ray.get(small.fill.remote(0, 10))
    numbers = itertools.count(step=7919)

    def turn() -> dict[str, float]:
        put_ms, get_ms = ray.get(plain.store_ms.remote())
        return {
            "put": put_ms,
            "get": get_ms,
            "plain call": p50_ms(lambda: ray.get(plain.add.remote())),
            "plain call that puts": p50_ms(lambda: ray.get(plain.add_and_put.remote())),
            "plain call that commits": p50_ms(lambda: ray.get(plain.add_and_commit.remote())),
            "changing call": p50_ms(lambda: ray.get(counter.add.remote())),
            "plain call that gets": p50_ms(lambda: ray.get(plain.get_from_store.remote())),
            "reading call": p50_ms(lambda: ray.get(counter.get.remote())),
            "one entry of 10": p50_ms(lambda: ray.get(small.change.remote(next(numbers) % 10))),
            "one entry of 100,000": p50_ms(lambda: ray.get(large.change.remote(next(numbers) % ENTRIES))),
            "plain call that returns 2,000 dataclasses": p50_ms(lambda: plain_report("", "")),
            "call that returns 2,000 dataclasses": p50_ms(lambda: report("", "")),
            "plain async": asyncio.run(calls_per_s(plain_async)),
            "durable async": asyncio.run(calls_per_s(shared)),
        }

    say("timing single calls")
    rows = [turn() for _ in range(1 + max(1, turns // 2))][1:]  # the first turn warms up
    for actor in (plain, plain_async, counter, shared, small, large):  # idle actors take CPU time too
        ray.kill(actor)
    say("counting calls a second")
    least = remote(SharedPuts).options(max_concurrency=64).remote(store.group)

    def ratio(ours: str, *theirs: str) -> float:
        return median_ratio((row[ours] for row in rows), (sum(row[name] for name in theirs) for row in rows))

    return [
        *(
            Figure(name=name, value=median(row[name] for row in rows), unit="calls/s" if "async" in name else "ms")
            for name in rows[0]
        ),
        Figure(name="changing / plain call that puts", value=ratio("changing call", "plain call that puts")),
        Figure(
            name="plain call that commits / (plain call + put)",
            value=ratio("plain call that commits", "plain call", "put"),
        ),
        Figure(name="reading / plain call that gets", value=ratio("reading call", "plain call that gets")),
        Figure(name="changing / (plain call + put)", value=ratio("changing call", "plain call", "put"), at_most=1.25),
        Figure(name="reading / (plain call + get)", value=ratio("reading call", "plain call", "get"), at_most=1.25),
        Figure(
            name=f"durable / plain async, {CALLERS} callers", value=ratio("durable async", "plain async"), at_least=0.4
        ),
        Figure(
            name="one entry of 100,000 / of 10", value=ratio("one entry of 100,000", "one entry of 10"), at_most=1.2
        ),
        Figure(
            name="durable / plain, 2,000 dataclasses",
            value=ratio("call that returns 2,000 dataclasses", "plain call that returns 2,000 dataclasses"),
            at_most=4,
        ),
        *throughput(durable, remote(Counter).remote(), least, max(1, turns // 2)),
    ]
