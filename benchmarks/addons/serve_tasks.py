"""Benchmarks Serve's task consumers on the store against Ray's Celery adapter on redis: `make bench NAME=serve`.

Each side has one replica whose handler returns its argument, and all are up for the whole run. The store has three
members, which sync every write. One redis syncs every write too; the other keeps all in memory, as it does by default.
"""

from __future__ import annotations

import gc
import shutil
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any, Final

import click
import ray
import redis
from ray import serve
from ray.serve.schema import CeleryAdapterConfig, TaskProcessorConfig
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

from benchmarks.rivals import redis_server
from benchmarks.rivals.interface import program_version
from raft_actors.kv.cli.demo_setup import fresh_directory, ray_running
from tests.support.measuring.figures import Figure, machine, median_ratio, table
from tests.support.measuring.stores import fresh_store

CONCURRENCY: Final = 16
POLL_S: Final = 0.005
TURN_S_MAX: Final = 120.0
OURS: Final = "the store"


class Side:
    """One deployed consumer, and a producer in this process."""

    def __init__(self, config: TaskProcessorConfig) -> None:
        @serve.deployment(max_ongoing_requests=CONCURRENCY, ray_actor_options={"num_cpus": 0})
        @task_consumer(task_processor_config=config)
        class Echo:
            def __init__(self) -> None:
                self.is_open = threading.Event()
                self.is_open.set()

            async def set_open(self, is_open: bool) -> None:
                (self.is_open.set if is_open else self.is_open.clear)()

            @task_handler(name="echo")
            def echo(self, number: int) -> int:
                self.is_open.wait()
                return number

        self._replica = serve.run(Echo.bind(), name=config.queue_name, route_prefix=None)
        self._tasks = instantiate_adapter_from_config(config)
        self._is_celery = isinstance(config.adapter_config, CeleryAdapterConfig)

    def turn(self, count: int) -> dict[str, float]:
        """Returns tasks a second, by shape."""
        rates = {"enqueued and done at the same time": self._rate(count, lambda: self._wait(self._enqueue(count)))}
        ids: list[str] = []
        self._replica.set_open.remote(False).result()
        rates["enqueued by one thread"] = self._rate(count, lambda: ids.extend(self._enqueue(count)))
        rates["done from a backlog"] = self._rate(count, lambda: (self._replica.set_open.remote(True), self._wait(ids)))
        for number, task_id in enumerate(ids):
            result = self._result(task_id)
            # Serve 2.61 asks Celery for the result before the status, so the first SUCCESS may lack the result.
            if result is None and self._is_celery:
                result = self._result(task_id)
            assert result == number, f"task {number} of {type(self._tasks).__name__} has the result {result!r}"
        ids.clear()
        self._replica.set_open.remote(False).result()
        rates["enqueued by one thread, many at once"] = self._rate(count, lambda: ids.extend(self._enqueue_many(count)))
        self._replica.set_open.remote(True).result()
        self._wait(ids)
        return rates

    def _rate(self, count: int, work: Callable[[], object]) -> float:
        began_s = time.perf_counter()
        work()
        return count / (time.perf_counter() - began_s)

    def _enqueue(self, count: int) -> list[str]:
        return [self._tasks.enqueue_task_sync("echo", args=[number]).id for number in range(count)]

    def _enqueue_many(self, count: int) -> list[str]:
        if not hasattr(self._tasks, "enqueue_many"):  # Celery's adapter has only single calls
            return self._enqueue(count)
        return [task.id for task in self._tasks.enqueue_many("echo", [[number] for number in range(count)])]

    def _wait(self, ids: list[str]) -> None:
        """Tasks begin in order, so the last ones end last."""
        for task_id in reversed(ids[-CONCURRENCY:]):
            self._result(task_id)

    def _result(self, task_id: str) -> Any:
        until_s = time.monotonic() + TURN_S_MAX
        while (task := self._tasks.get_task_status_sync(task_id)).status != "SUCCESS":
            if time.monotonic() > until_s:
                raise click.ClickException(f"a task is still {task.status} after {TURN_S_MAX:g} s")
            time.sleep(POLL_S)
        return task.result


@contextmanager
def celery_on_redis(directory: Path, *, is_synced: bool) -> Iterator[TaskProcessorConfig]:
    directory.mkdir()
    with redis_server.started(directory) as (server, _):
        with redis.Redis(port=server.port) as client:
            client.config_set("appendonly", "yes" if is_synced else "no")
        url = f"redis://127.0.0.1:{server.port}"
        yield TaskProcessorConfig(
            queue_name=directory.name, adapter_config=CeleryAdapterConfig(broker_url=f"{url}/0", backend_url=f"{url}/1")
        )


def measure(configs: dict[str, TaskProcessorConfig], turns: int, count: int) -> dict[str, dict[str, list[float]]]:
    """Returns the rate of each turn, by shape and side."""
    sides = {name: Side(config) for name, config in configs.items()}
    for side in sides.values():
        side.turn(4 * CONCURRENCY)  # connections and threads come with the first tasks
    rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(turns):
        for name, side in sides.items():
            for shape, rate in side.turn(count).items():
                rates[shape][name].append(rate)
    return rates


def figures(rates: dict[str, dict[str, list[float]]]) -> Iterator[Figure]:
    for shape, by_side in rates.items():
        for side, values in by_side.items():
            yield Figure(name=f"tasks {shape}: {side}", value=median(values), unit="/s")
            if side != OURS:
                yield Figure(name=f"    {OURS} / that", value=median_ratio(by_side[OURS], values))


def run_serve(turns: int, count: int) -> None:
    if shutil.which("redis-server") is None:
        raise click.ClickException("redis is missing: apt-get install redis-server")
    with ExitStack() as running:
        directory = fresh_directory("serve")
        running.callback(shutil.rmtree, directory)
        running.enter_context(ray_running(None))
        own = {"store": running.enter_context(fresh_store("bench")).group}
        configs = {
            OURS: TaskProcessorConfig(queue_name="ours", adapter="raft_actors.serve.Adapter", adapter_config=own),
            "Celery, redis synced": running.enter_context(celery_on_redis(directory / "synced", is_synced=True)),
            "Celery, redis in memory": running.enter_context(celery_on_redis(directory / "memory", is_synced=False)),
        }
        serve.start(proxy_location="Disabled")
        running.callback(serve.shutdown)
        rates = measure(configs, turns, count)
        gc.collect()  # Celery's results call redis when they are collected, and try for minutes if it is gone
        versions = f"celery {version('celery')}, redis {program_version('redis-server')}"
        click.echo(
            f"{table(list(figures(rates)))}\n\n{', '.join(machine(directory, ray.__version__).values())}, {versions}"
        )
