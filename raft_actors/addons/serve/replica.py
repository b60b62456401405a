"""Starts and stops a consumer with its Serve replica, by wrapping two of its methods.

The *consumer* is the thread that takes tasks from the store's queue and runs them (consumer.py).

Serve's adapter interface is not enough here. Serve starts an adapter before `reconfigure` has run, and never checks
the adapter's health. It stops the adapter with a call that blocks the event loop on which the async handlers run. In
Ray 2.61, `@task_consumer` also hides the class's `async def __del__` behind a plain one, which never awaits it.

However, Serve calls `check_health` once the replica is configured, and then every few seconds. It also awaits `__del__`
if that is a coroutine function. Serve looks both methods up on the instance, so they can be replaced there.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Iterable
from typing import Any

from raft_actors.addons.serve.consumer import Consumer
from raft_actors.addons.serve.handlers import Handler
from raft_actors.network.serve_internals import is_task_consumer


def instance_of(handlers: Iterable[Handler]) -> Any:
    """Returns the instance of a `@task_consumer` class whose methods these are, or None."""
    instances = (getattr(handler, "__self__", None) for handler in handlers)
    return next(filter(is_task_consumer, instances), None)


def attach(instance: Any, consumer: Consumer, loop: asyncio.AbstractEventLoop | None = None) -> None:
    """Wraps the instance's `check_health` and `__del__`. The original methods are still called.

    The first health check that passes starts the consumer. Later health checks fail if the consumer has died. The
    destructor first waits for the running tasks.

    `loop` is the replica's event loop, on which this function is called.
    """
    own_check: Any = getattr(instance, "check_health", lambda: None)
    own_destructor, loop_thread = instance.__del__, threading.current_thread()

    def check_consumer() -> None:
        consumer.start()
        consumer.require_healthy()

    async def finish_check(checking: Awaitable[object]) -> None:
        await checking
        check_consumer()

    def check_health() -> Awaitable[None] | None:
        if not inspect.isawaitable(checking := own_check()):  # an ordinary sync method, which has now passed
            check_consumer()
        elif loop is None or threading.current_thread() is loop_thread:  # `async def` behind a plain decorator
            return finish_check(checking)
        else:  # Serve can run plain methods in a thread pool, and does not await what they return there
            asyncio.run_coroutine_threadsafe(finish_check(checking), loop).result()
        return None

    async def check_health_async() -> None:
        await finish_check(own_check())

    async def destruct() -> None:
        consumer.stop()
        await asyncio.to_thread(consumer.join, None)  # Serve ends the process after graceful_shutdown_timeout_s
        if inspect.isawaitable(ending := own_destructor()):
            await ending

    instance.check_health = check_health_async if inspect.iscoroutinefunction(own_check) else check_health
    instance.__del__ = destruct
