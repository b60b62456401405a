"""Loops, streams and early warnings of durable actors on real Ray."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.kv.durable_actors.calls import watchdog
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, has_ended, shutting_down
from tests.support.kv import advised
from tests.support.kv.advised import block_until, is_reached

pytestmark = pytest.mark.cluster

STORE = "durable-methods"


@pytest.fixture(scope="module", autouse=True)
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with shutting_down(STORE):
        yield kv.start(STORE, members=1, data_dir=module_data_dir, config=kv.Config(raft=FAST))


def get(reference: Any) -> Any:
    return ray.get(reference, timeout=PATIENCE_S)


def create(*bases: type, **options: Any) -> tuple[Any, int]:
    """Returns a durable actor and its process id."""
    actor = ray.remote(num_cpus=0, **options)(advised.durable(*bases, store=STORE)).remote()
    return actor, get(actor.pid.remote())


def take(stream: Any, count: int) -> list[Any]:
    return [get(next(stream)) for _ in range(count)]


def assert_interrupted(stream: Any) -> None:
    with pytest.raises(kv.Interrupted, match="for _ in stream: pass"):
        take(stream, 1)
    for _ in stream:
        pass


def stream_classes() -> tuple[type, type]:
    """Returns local classes, which are pickled by value like the classes of a user's script."""

    class Tickets(advised.Observed):
        issued = 0

        def issue(self, step: int) -> Iterator[int]:
            for number in range(8):
                self.issued += step
                yield number

    class AsyncTickets(Tickets):
        closed = 0

        async def issue_slowly(self, step: int, gate: Path) -> AsyncIterator[int]:
            try:
                for number in self.issue(step):
                    yield number
                    if number == 3:
                        await asyncio.to_thread(block_until, gate)
            finally:
                self.closed += step

    return Tickets, AsyncTickets


def test_a_threaded_actor_resumes_its_loop_and_interrupts_its_stream(tmp_path: Path) -> None:
    actor, pid = create(advised.CuredTrainer, stream_classes()[0], max_concurrency=4)
    issue, gate = actor.issue.options(_generator_backpressure_num_objects=1), tmp_path / "gate"
    changing = issue.remote(1)
    assert take(changing, 3) == [0, 1, 2]
    ray.wait([changing], timeout=PATIENCE_S)  # the next item has arrived, and the stream waits for its consumer
    reading = issue.remote(0)
    assert take(reading, 3) == [0, 1, 2]
    training = actor.train.remote(gate)
    eventually(lambda: is_reached(gate))
    os.kill(pid, signal.SIGKILL)
    gate.touch()
    assert get(training) == advised.Trainer().train(gate)
    assert get(list(reading)) == [3, 4, 5, 6, 7]
    assert take(changing, 1) == [3]
    assert_interrupted(changing)
    assert get(actor.get.remote("issued")) == 4

    endless = actor.train.remote(gate, 10**9)
    eventually(lambda: len(get(actor.get.remote("epochs"))) > 6)
    assert list(range(get(actor.stop.remote()))) == get(endless)


@pytest.mark.slow_cluster
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_an_actor_without_options_resumes_its_loop_and_interrupts_its_stream(tmp_path: Path, number: int) -> None:
    class Streaming(advised.CuredTrainer):
        def pop(self, gate: Path) -> Iterator[int]:
            yield self.epochs.pop()
            yield self.epochs.pop()
            block_until(gate)
            yield self.epochs.pop()

    def crash_at(gate: Path) -> None:
        eventually(lambda: is_reached(gate))
        os.kill(pid, number)
        eventually(lambda: has_ended(pid))
        gate.touch()

    (actor, pid), gates = create(Streaming), (tmp_path / "loop", tmp_path / "stream")
    training = actor.train.remote(gates[0])
    crash_at(gates[0])
    assert get(training) == advised.Trainer().train(gates[0])
    pid, stream = get(actor.pid.remote()), actor.pop.remote(gates[1])
    assert take(stream, 2) == [3, 2]
    crash_at(gates[1])
    assert_interrupted(stream)
    assert get(actor.get.remote("epochs")) == [0, 1]


def test_an_async_actor_resumes_its_calls_and_its_task_and_interrupts_its_streams(tmp_path: Path) -> None:
    actor, pid = create(advised.CuredCrawler, stream_classes()[1])
    gates = [tmp_path / str(number) for number in range(3)]
    assert get(list(actor.issue.remote(1))) == list(range(8))
    cancelled, changing, reading = streams = [actor.issue_slowly.remote(step, gates[2]) for step in (1, 1, 0)]
    assert [take(each, 4) for each in streams] == [[0, 1, 2, 3]] * 3
    ray.cancel(cancelled)
    eventually(lambda: get(actor.get.remote("closed")) == 1)
    calls = [actor.download.remote(gates[0]), actor.crawl.remote(gates[1])]
    eventually(lambda: all(map(is_reached, gates)))
    get(actor.start.remote(gates[2]))
    assert get([actor.get.remote("free"), actor.warnings.remote()]) == [0, set()]
    os.kill(pid, signal.SIGKILL)
    for gate in gates:
        gate.touch()

    async def run_plain() -> list[Any]:
        plain.start(gates[2])
        await plain.task
        return [await plain.download(gates[0]), await plain.crawl(gates[1])]

    plain = advised.Crawler()
    assert get(calls) == asyncio.run(run_plain())
    eventually(lambda: get([actor.get.remote("free"), actor.get.remote("polls")]) == [plain.free, plain.polls])
    assert get(list(reading)) == [4, 5, 6, 7]
    assert_interrupted(changing)
    assert get(actor.get.remote("issued")) == 8 + 4 + 4


@pytest.mark.parametrize("is_async", [pytest.param(False, marks=pytest.mark.slow_cluster), True])
def test_a_retried_stream_raises_if_the_state_cannot_be_loaded(tmp_path: Path, is_async: bool) -> None:
    class Unloadable:
        def __setstate__(self, state: dict[str, Any]) -> None:
            if (tmp_path / "broken").exists():
                raise kv.Conflict("the state cannot be loaded")
            vars(self).update(state)

    actor, pid = create(stream_classes()[is_async], Unloadable)
    if is_async:
        stream = actor.issue_slowly.remote(1, tmp_path / "gate")
    else:
        stream = actor.issue.options(_generator_backpressure_num_objects=1).remote(1)
    assert take(stream, 3) == [0, 1, 2]
    (tmp_path / "broken").touch()
    os.kill(pid, signal.SIGKILL)
    for each in stream, actor.issue.remote(1):
        with pytest.raises(kv.Conflict, match="cannot be loaded"):
            get(list(each))
    (tmp_path / "broken").unlink()
    assert get(actor.get.remote("issued")) in (3, 4)


def test_the_four_early_warnings_come_while_the_calls_run(tmp_path: Path) -> None:
    def logged(actor: Any) -> Any:
        return get(actor.log.remote())

    class Log:
        @staticmethod  # so it is no call, and neither waits nor commits
        def log() -> object:
            setattr(watchdog, "LONG_S", 0.4)  # noqa: B010
            return advised.warnings()

    (crawler, _), (trainer, _) = create(advised.Crawler, Log), create(advised.Trainer, Log, max_concurrency=3)
    gates = tmp_path / "crawler", tmp_path / "trainer"
    get(crawler.start.remote(gates[0]))
    calls = [crawler.crawl.remote(gates[0]), trainer.train.remote(gates[1])]
    eventually(lambda: all(map(is_reached, gates)))
    calls.append(trainer.stop.remote())
    eventually(lambda: logged(crawler) == {("crawl", "without a commit"), ("start", "nothing would restart")})
    eventually(lambda: logged(trainer) == {("train", "without a commit"), ("train", "one at a time")})
    get(crawler.pid.remote())
    assert ("crawl", "half") in logged(crawler)
    for gate in gates:
        gate.touch()
    get(calls)
