"""Producers and consumers of Serve tasks on a store in memory, without Serve."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable
from typing import Any

from raft_actors import kv
from raft_actors.addons.serve.blocking import run_blocking
from raft_actors.addons.serve.config import AdapterConfig, QueueConfig
from raft_actors.addons.serve.consumer import Consumer
from raft_actors.addons.serve.handlers import Handlers
from raft_actors.addons.serve.tasks import Tasks
from raft_actors.kv import testing
from tests.support.kv.waiters import LONG_S, until

EXPIRY_S = 16
"""The time after which the claims of a dead consumer have expired."""


def behind_a_decorator(function: Callable[..., Any]) -> Callable[..., Any]:
    """Hides that the function is async, as a plain decorator does."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


class Gate:
    """A handler that runs until the test opens it, and returns its argument."""

    def __init__(self) -> None:
        self.entered: list[Any] = []
        self._opened = threading.Event()

    def __call__(self, value: Any = None) -> Any:
        self.entered.append(value)
        assert self._opened.wait(LONG_S)
        return value

    def open(self) -> None:
        self._opened.set()


class App:
    """One queue of tasks, with a producer and any number of consumers. Each of them has a client of its own."""

    def __init__(
        self, store: kv.Client, queue_name: str = "q", adapter_options: dict[str, Any] | None = None, **config: Any
    ) -> None:
        self.store = store
        self.config = QueueConfig(
            queue_name=queue_name, adapter_config=AdapterConfig(**adapter_options or {}), **config
        )
        self.tasks = Tasks(self.config)
        self.queue = store.queue(f"serve/{queue_name}")
        self._consumers: dict[Consumer, Tasks] = {}

    def enqueue(self, name: str, *args: Any, **options: Any) -> str:
        return run_blocking(self.tasks.enqueue(name, args, **options))[0]

    def cancel(self, task_id: str) -> bool:
        return run_blocking(self.tasks.cancel(task_id))

    def metrics(self) -> dict[str, Any]:
        return run_blocking(self.tasks.metrics())

    def status(self, task_id: str) -> tuple[str, Any]:
        record = run_blocking(self.tasks.status(task_id))
        return record.status, record.decoded_result(self.config.adapter_config.allow_pickle)

    def ended(self, task_id: str) -> tuple[str, Any]:
        until(lambda: self.status(task_id)[0] != "PENDING")
        return self.status(task_id)

    def arguments_in(self, queue_name: str) -> list[list[str]]:
        """The arguments of the tasks in that queue."""
        return [kv.decode(item.value)[0] for item in self.store.queue(f"serve/{queue_name}").state().items]

    def consumer(
        self, concurrency: int = 1, loop: asyncio.AbstractEventLoop | None = None, **handlers: Callable[..., Any]
    ) -> Consumer:
        """A consumer that has not started."""
        tasks = Tasks(self.config)
        consumer = Consumer(tasks, Handlers(handlers, concurrency, loop))
        self._consumers[consumer] = tasks
        return consumer

    def start(self, *arguments: Any, **handlers: Callable[..., Any]) -> Consumer:
        consumer = self.consumer(*arguments, **handlers)
        consumer.start()
        return consumer

    def crash(self, consumer: Consumer) -> None:
        """Cuts the consumer off from the store, as if its process had died."""
        testing.crash(run_blocking(self._consumers[consumer].connect()))

    def close(self) -> None:
        for consumer in self._consumers:
            consumer.stop()
        assert all(consumer.join(LONG_S) for consumer in self._consumers)
