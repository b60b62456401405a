"""Special methods, loops, streams and early warnings of durable actors on real Ray."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.dag import InputNode

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import watchdog
from tests.support.addons import advised
from tests.support.addons.advised import block_until, is_reached
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, has_ended, shutting_down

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
    with pytest.raises(kv.Interrupted, match=r"mark it with @kv\.resumable"):
        take(stream, 1)
    assert not list(stream)


def stream_classes() -> tuple[type, type]:
    """Returns local classes, which are pickled by value like the classes of a user's script."""

    class Tickets(advised.Observed):
        issued = 0

        def issue(self, step: int) -> Iterator[int]:
            for number in range(8):
                self.issued += step
                yield number

        @kv.resumable
        def count(self) -> Iterator[int]:
            yield from self.issue(0)

        @staticmethod
        def static(gate: Path) -> Iterator[int]:
            yield 0
            block_until(gate)
            yield 1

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

        @kv.resumable
        async def count_slowly(self, gate: Path) -> AsyncIterator[int]:
            async for number in self.issue_slowly(0, gate):
                yield number

    return Tickets, AsyncTickets


def test_a_threaded_actor_resumes_its_loop_and_interrupts_its_stream(tmp_path: Path) -> None:
    actor, pid = create(advised.CuredTrainer, stream_classes()[0], max_concurrency=6)
    issue, gate = actor.issue.options(_generator_backpressure_num_objects=1), tmp_path / "gate"
    changing = issue.remote(1)
    assert take(changing, 3) == [0, 1, 2]
    ray.wait([changing], timeout=PATIENCE_S)  # the next item has arrived, and the stream waits for its consumer
    reading, resumable = issue.remote(0), actor.count.options(_generator_backpressure_num_objects=1).remote()
    assert [take(each, 3) for each in (reading, resumable)] == [[0, 1, 2]] * 2
    static = actor.static.remote(tmp_path / "static")
    assert take(static, 1) == [0]
    training = actor.train.remote(gate)
    eventually(lambda: is_reached(gate))
    os.kill(pid, signal.SIGKILL)
    gate.touch()
    assert get(training) == advised.Trainer().train(gate)
    assert get(list(resumable)) == [3, 4, 5, 6, 7]
    for stream in reading, changing:
        with pytest.raises(kv.Interrupted):
            get(list(stream))
    with pytest.raises(ray.exceptions.RayActorError):
        take(static, 1)
    assert get(actor.get.remote("issued")) == 4

    endless = actor.train.remote(gate, 10**9)
    eventually(lambda: len(get(actor.get.remote("epochs"))) > 6)
    assert list(range(get(actor.stop.remote()))) == get(endless)


@pytest.mark.slow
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
    resumable = actor.count_slowly.remote(gates[2])
    assert [take(each, 4) for each in (*streams, resumable)] == [[0, 1, 2, 3]] * 4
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
    assert get(list(resumable)) == [4, 5, 6, 7]
    assert_interrupted(reading)
    assert_interrupted(changing)
    assert get(actor.get.remote("issued")) == 8 + 4 + 4


@pytest.mark.parametrize("is_async", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.long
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


@pytest.mark.long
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


def operator_class(is_async: bool, farewell: Path) -> Any:
    class Operators(advised.Observed):
        def __init__(self) -> None:
            self.items: list[Any] = []

        def __iadd__(self, item: Any) -> Any:
            self.add(item)
            return self

        def __enter__(self) -> int:
            return self.add("entered")

        def __contains__(self, item: Any) -> bool:
            self.add(item)
            return True

        def __len__(self) -> int:
            return self.size()

        def __repr__(self) -> str:
            return f"{self.size():d} items"

        def __ray_shutdown__(self) -> None:
            farewell.with_suffix(".new").write_text(str(self.add("farewell")))
            farewell.with_suffix(".new").rename(farewell)

        def add(self, item: Any) -> int:
            self.items.append(item)
            return self.size()

        def size(self) -> int:
            return len(self.items)

        if is_async:

            async def idle(self) -> None:
                """Makes Ray use an event loop."""

    return Operators


@pytest.mark.long
@pytest.mark.parametrize("is_async", [pytest.param(False, marks=pytest.mark.slow), True])
def test_special_methods_are_calls_and_a_sync_method_returns_its_value_to_anyone(
    tmp_path: Path, is_async: bool
) -> None:
    actor, pid = create(operator_class(is_async, tmp_path / "farewell"))
    with pytest.raises(AttributeError):  # Ray now takes the actor's truth value
        get(actor.get.remote("missing"))
    assert get(actor.__ray_call__.remote(lambda self: (self.add(0), len(self), repr(self)))) == (1, 1, "1 items")
    assert get(actor.pid.remote()) == pid
    assert (get(actor.__iadd__.remote(1)).items, get(actor.__enter__.remote())) == ([0, 1], 3)
    os.kill(pid, signal.SIGKILL)
    assert (get(actor.__len__.remote()), get(actor.add.remote(4))) == (3, 4)
    del actor
    gc.collect()  # the traceback refers to the handle
    eventually((tmp_path / "farewell").exists)
    assert (tmp_path / "farewell").read_text() == "5"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("is_async", [False, True])
def test_each_step_of_a_compiled_graph_is_a_call(store: kv.Client, tmp_path: Path, is_async: bool) -> None:
    cls = advised.durable(operator_class(is_async, tmp_path / "farewell"), store=STORE, key=f"graph-{is_async}")
    actor = ray.remote(num_cpus=0)(cls).remote()
    with InputNode() as item:
        graph = actor.__contains__.bind(actor.add.bind(item)).experimental_compile()
    try:
        assert [get(graph.execute(item)) for item in "ab"] == [True, True]
        assert kv.read_durable(store, f"graph-{is_async}") == {"items": ["a", 1, "b", 3]}
        assert get(actor.size.remote()) == 4
    finally:
        graph.teardown()
    ray.kill(actor)
