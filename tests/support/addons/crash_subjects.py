"""Durable classes with scenarios, for the tests of `assert_survives_crashes`. Some lose state in a crash."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Iterator
from typing import Any

import ray

from raft_actors import kv

REAL_STORE = "crash-subjects"


@ray.remote
@kv.durable(store=REAL_STORE)
class Tracker:
    def __init__(self, total: int) -> None:
        self.total, self.done = total, list[str]()

    def finish(self, task: str) -> None:
        self.done.append(task)

    def report(self) -> tuple[list[str], int]:
        return sorted(self.done), self.total - len(self.done)


def five_calls(tracker: Any) -> Any:
    ray.get([tracker.finish.remote(task) for task in "abcd"])
    return ray.get(tracker.report.remote())


def three_steps(actor: Any) -> list[Any]:
    return [ray.get(actor.step.remote()) for _ in range(3)]


_COUNTS = {"steps": 0}


@kv.durable
class GlobalCount:
    """Commits nothing after its start."""

    def step(self) -> int:
        _COUNTS["steps"] += 1
        return _COUNTS["steps"]


@kv.durable
class GlobalSeed:
    def __init__(self) -> None:
        random.seed(1)
        self.total = 0.0

    def step(self) -> float:
        self.total += random.random()
        return self.total


@kv.durable
class OwnSeed:
    """`GlobalSeed` after the error's advice."""

    def __init__(self) -> None:
        self.random, self.total = random.Random(1), 0.0

    def step(self) -> float:
        self.total += self.random.random()
        return self.total


@kv.durable
class Slots:
    """Gives its slot back in `finally`, which a crash skips."""

    def __init__(self) -> None:
        self.free, self.has_begun, self.may_end = 1, asyncio.Event(), asyncio.Event()

    async def work(self) -> None:
        while not self.count_free():
            await asyncio.sleep(0.05)
        self.free -= 1
        try:
            self.has_begun.set()
            await self.may_end.wait()
        finally:
            self.free += 1

    async def wait_for_work(self) -> None:
        await self.has_begun.wait()

    def end_work(self) -> None:
        self.may_end.set()

    def count_free(self) -> int:
        return self.free


class RepairedSlots(Slots):
    """`Slots` after the error's advice."""

    @kv.resumable
    async def work(self) -> None:
        await super().work()

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, free=1)


def use_a_slot(slots: Any) -> Any:
    work = slots.work.remote()
    ray.get(slots.wait_for_work.remote())
    ray.get(slots.end_work.remote())
    with contextlib.suppress(kv.Interrupted):
        ray.get(work)
    return ray.get(slots.count_free.remote())


@ray.remote
@kv.durable(store=REAL_STORE, key="child")
class Child:
    def __init__(self) -> None:
        self.seen = set[int]()

    def add(self, number: int) -> list[int]:
        self.seen.add(number)
        return sorted(self.seen)


@kv.durable(store=REAL_STORE, key="parent")
class Parent:
    """Has a detached child under a fixed name, and fills a queue."""

    def __init__(self) -> None:
        self.child = Child.options(name="child", lifetime="detached", get_if_exists=True).remote()
        self.steps = 0

    def step(self) -> Any:
        self.steps += 1
        kv.enqueue(self, "steps", self.steps)
        return ray.get(self.child.add.remote(self.steps))


@kv.durable
class Training:
    """Has a loop that commits as it runs, and a child that each start makes again."""

    def __init__(self) -> None:
        self.child, self.epoch = Child.remote(), 0

    @kv.resumable
    def step(self) -> Any:
        while self.epoch < 3:
            ray.get(self.child.add.remote(self.epoch))
            with kv.atomic(self):
                self.epoch += 1
        return ray.get(self.child.add.remote(self.epoch))


@kv.durable
class Stream:
    def __init__(self) -> None:
        self.items = [1, 2, 3]

    @kv.resumable
    def read(self) -> Iterator[int]:
        for item in self.items:  # noqa: UP028 - Ray sends values into a generator, and a list takes none
            yield item

    def drain(self) -> Iterator[int]:
        while self.items:
            yield self.items.pop()


class AsyncStream(Stream):
    async def drain(self) -> AsyncIterator[int]:  # type: ignore[override]
        while self.items:
            yield self.items.pop()


def read_and_drain(stream: Any) -> list[list[int]]:
    return [[ray.get(item) for item in method.remote()] for method in (stream.read, stream.drain)]
