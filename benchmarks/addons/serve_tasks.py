"""Benchmarks Serve's task consumers on the store: `make bench NAME=serve`.

The consumer has one replica, whose handler returns its argument. The store has three members, which sync every write.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from statistics import median
from typing import Any, Final

import click
from ray import serve
from ray.serve.schema import TaskProcessorConfig
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

from tests.support.measuring.figures import Figure

CONCURRENCY: Final = 16
POLL_S: Final = 0.005
TURN_S_MAX: Final = 120.0


class Tasks:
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
        self._tasks: Any = instantiate_adapter_from_config(config)

    def turn(self, count: int) -> dict[str, float]:
        """Returns tasks a second, by shape."""
        rates = {"enqueued and done at the same time": self._rate(count, lambda: self._wait(self._enqueue(count)))}
        ids: list[str] = []
        self._replica.set_open.remote(False).result()
        rates["enqueued by one thread"] = self._rate(count, lambda: ids.extend(self._enqueue(count)))
        rates["done from a backlog"] = self._rate(count, lambda: (self._replica.set_open.remote(True), self._wait(ids)))
        for number, task_id in enumerate(ids):
            result = self._result(task_id)
            assert result == number, f"task {number} has the result {result!r}"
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


def run_serve(store: str, turns: int, count: int) -> list[Figure]:
    """Returns the median rate of each shape. `store` is the name of a running store."""
    config = TaskProcessorConfig(
        queue_name="bench", adapter="raft_actors.serve.Adapter", adapter_config={"store": store}
    )
    serve.start(proxy_location="Disabled")
    try:
        tasks = Tasks(config)
        tasks.turn(4 * CONCURRENCY)  # connections and threads come with the first tasks
        rates = [tasks.turn(count) for _ in range(turns)]
    finally:
        serve.shutdown()
    return [Figure(name=f"tasks {shape}", value=median(turn[shape] for turn in rates), unit="/s") for shape in rates[0]]
