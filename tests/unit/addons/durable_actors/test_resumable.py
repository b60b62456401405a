"""`@kv.resumable`: what a loop commits, who runs between its steps, and when it starts again.

The tests run without Ray, as those of test_concurrency.py do.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import ConfigError, kv
from raft_actors.addons.durable_actors.scheduling import mutex
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    begin,
    call,
    die,
    down,
    full,
    live,
    on_a_loop,
    passes,
    waiting,
)
from tests.support.kv.waiters import LONG_S, until

pytestmark = pytest.mark.usefixtures("rig")


@kv.durable(transient=("unsaved",))
class Trainer:
    def __init__(self) -> None:
        self.steps: list[int] = []
        self.is_stopped = False
        self.locks = [threading.Lock(), threading.RLock(), threading.Condition(), threading.Semaphore()]
        self.unsaved = threading.Lock()

    def step(self) -> None:
        with kv.atomic(self):
            self.steps.append(-1)
            with kv.atomic(self):
                self.steps[-1] = len(self.steps)

    @kv.resumable
    def train(self, count: int) -> tuple[int, list[int]]:
        """Returns the step at which this run has begun, and all steps."""
        first = len(self.steps)
        while len(self.steps) < count and not self.is_stopped:
            with contextlib.suppress(Exception):
                self.step()
        return first, self.steps

    @kv.resumable
    def resume(self, body: Callable[[Any], Any]) -> Any:
        return body(self)

    def run(self, body: Callable[[Any], Any]) -> Any:
        return body(self)

    @kv.once(by="count")
    def train_once(self, count: int) -> None:
        self.train(count)

    @kv.exclusive
    def train_alone(self, count: int) -> None:
        self.train(count)

    def stop(self) -> int:
        self.is_stopped = True
        return len(self.steps)


class AsyncTrainer(Trainer):
    @kv.resumable
    async def train_async(self, count: int) -> tuple[int, list[int]]:
        first = len(self.steps)
        while len(self.steps) < count:
            async with kv.atomic(self):
                self.step()
        return first, self.steps


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as pool:
        yield pool


@pytest.mark.parametrize("commits", range(4))
def test_a_loop_continues_at_its_last_block_and_a_finished_one_never_resumes(rig: DurableRig, commits: int) -> None:
    trainer = Trainer()
    rig.writes += [*[passes] * commits, die]
    with pytest.raises(Exited):
        call("a", trainer.train, 3)
    assert call("a", Trainer().train, 3) == (commits, [1, 2, 3])
    Trainer().run(lambda self: self.steps.clear())
    assert call("a", Trainer().train, 3) == (commits, [1, 2, 3])


@pytest.mark.parametrize(("outer", "inner"), [("run", "train"), ("resume", "train_once"), ("resume", "train_alone")])
def test_no_block_commits_inside_what_is_all_or_nothing(rig: DurableRig, outer: str, inner: str) -> None:
    trainer = Trainer()
    before = rig.write_count
    call("a", getattr(trainer, outer), lambda self: getattr(self, inner)(3))
    assert rig.write_count == before + 1


@pytest.mark.parametrize(("method", "saved"), [("resume", [1]), ("run", [])])
def test_a_sigterm_is_a_crash_and_does_not_finish_the_call(method: str, saved: list[int]) -> None:
    def terminated(self: Any) -> None:
        self.step()
        with kv.atomic(self):
            self.steps.append("half")
            raise SystemExit(1)  # as Ray's signal handler does

    with pytest.raises(SystemExit):
        call("a", getattr(Trainer(), method), terminated)
    assert call("a", getattr(Trainer(), method), lambda self: self.steps) == saved


def test_a_call_stops_the_loop_and_a_repeat_waits_for_its_end(pool: ThreadPoolExecutor) -> None:
    trainer = Trainer()
    first = pool.submit(call, "a", trainer.train, 10_000)
    until(lambda: len(trainer.steps) > 1)
    repeat, seen = pool.submit(call, "a", trainer.train, 10_000), len(trainer.steps)
    until(lambda: len(trainer.steps) > seen + 20)
    count = trainer.stop()
    assert count < 10_000
    assert first.result(LONG_S) == repeat.result(LONG_S) == (0, list(range(1, count + 1)))


@pytest.mark.parametrize("index", range(5))
def test_no_call_runs_until_the_loop_takes_its_lock_inside_the_block(
    pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, index: int
) -> None:
    def loop(self: Any) -> None:
        lock = [*self.locks, self.unsaved][index]
        with lock:
            self.step()
            until(lambda: waiting(trainer) == 1 and live(trainer).scheduler.mutex.is_contended_for_long())
            self.step()
        for _ in range(2):
            with kv.atomic(self), lock:
                self.step()

    monkeypatch.setattr(mutex, "SLOW_SYNC_S", 0.001)
    trainer = Trainer()
    looping = pool.submit(trainer.resume, loop)
    until(lambda: bool(trainer.steps))
    assert trainer.stop() == 3
    looping.result(LONG_S)
    assert caplog.text.count("Trainer.resume cannot let the waiting calls run") == 1


def test_a_rejected_step_ends_a_loop_that_catches_exceptions(rig: DurableRig, caplog: pytest.LogCaptureFixture) -> None:
    trainer = Trainer()
    rig.writes += [passes, full]
    with pytest.raises(kv.Interrupted, match=r"store is full.*call again$"):
        call("a", trainer.train, 10**9)
    assert trainer.stop() == 1
    assert "Trainer.train has ended, and does not resume" in caplog.text


def test_a_loop_resumes_although_a_full_store_had_no_space_for_its_record(rig: DurableRig) -> None:
    for _ in range(2):
        trainer = Trainer()
        rig.writes += [full, passes, die]
        with pytest.raises(Exited):
            call("a", trainer.train, 3)
    assert call("a", Trainer().train, 3) == (2, [1, 2, 3])


def test_a_loop_resumes_after_the_failure_of_another_call(pool: ThreadPoolExecutor) -> None:
    trainer = Trainer()
    looping = pool.submit(call, "a", trainer.train, 10_000)
    until(lambda: len(trainer.steps) > 1)
    with pytest.raises(kv.errors.TypeMismatch):
        trainer.run(lambda self: self.steps.append(x for x in ()))
    count = trainer.stop()
    first, steps = looping.result(LONG_S)
    assert first > 1
    assert steps == list(range(1, count + 1))


@pytest.mark.parametrize("commits", [1, 3])
@pytest.mark.parametrize("is_async", [False, True])
@on_a_loop
async def test_a_loop_outlasts_an_outage(rig: DurableRig, commits: int, is_async: bool) -> None:
    trainer = AsyncTrainer()
    rig.writes += [*[passes] * commits, down]
    result = await begin("a", trainer.train_async, 3) if is_async else call("a", trainer.train, 3)
    assert result == (commits, [1, 2, 3])


@pytest.mark.parametrize("is_large", [False, True])
def test_a_loop_resumes_with_a_copy_of_its_configuration(rig: DurableRig, is_large: bool) -> None:
    class Configured(Trainer):
        @kv.resumable
        def fit(self, config: SimpleNamespace) -> Any:
            config.count += 1
            return self.train(config.count)

    trainer, config = Configured(), SimpleNamespace(count=2, data=bytes(is_large * 2**24))
    rig.writes += [passes, down]
    with pytest.raises(kv.Interrupted) if is_large else contextlib.nullcontext():
        assert call("a", trainer.fit, config) == (1, [1, 2, 3])


def test_marks_that_contradict_are_rejected() -> None:
    async def stream(self: object, x: int) -> Any:
        await asyncio.sleep(0)
        yield x

    marks: list[Any] = [kv.exclusive, kv.once(by="x"), kv.resumable]
    for mark in marks:
        for outer, inner in (mark, kv.resumable), (kv.resumable, mark):
            with pytest.raises(ConfigError, match="cannot be combined"):
                outer(inner(lambda self, x: x))
    for mark in marks[:2]:
        for generator in stream, lambda self, x: (yield x):
            with pytest.raises(ConfigError, match="is a generator"):
                mark(generator)
