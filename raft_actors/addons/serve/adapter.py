"""Implements Serve's `TaskProcessorAdapter`. Only this module imports Serve; the logic is in the other modules.

A producer uses the adapter to enqueue, inspect and cancel tasks (tasks.py). In a replica, Serve also registers the
handlers with the adapter, and starts and stops the loop that runs the tasks (consumer.py).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ray.serve import get_replica_context
from ray.serve.exceptions import RayServeException
from ray.serve.schema import TaskProcessorAdapter, TaskProcessorConfig, TaskResult

from raft_actors.addons.serve import replica
from raft_actors.addons.serve.blocking import run_blocking
from raft_actors.addons.serve.config import QueueConfig
from raft_actors.addons.serve.consumer import Consumer
from raft_actors.addons.serve.handlers import Handler, Handlers
from raft_actors.addons.serve.processing import LOG
from raft_actors.addons.serve.task_records import TaskRecord
from raft_actors.addons.serve.tasks import RUN_LIMIT, Tasks, checked_calls
from raft_actors.common.checks import TIME_LIMIT, checked
from raft_actors.kv.protocol.requests import DELAY


class Adapter(TaskProcessorAdapter):  # type: ignore[misc]  # Ray has no types
    """The adapter for `@task_consumer` that keeps tasks and results in a store.

    Select it with `adapter="raft_actors.serve.Adapter"` in a `TaskProcessorConfig`. A producer gets an adapter from
    Serve's `instantiate_adapter_from_config`. The adapter is thread-safe, and connects on first use. The `_sync`
    methods also work on an event loop, but block the loop. Every method that contacts the store may raise
    `UnknownStore` or an `OperationError`.

    Tasks begin after `__init__`, and after `reconfigure` if the deployment has a `user_config`. Serve replaces a
    replica whose loop for fetching tasks has died. To test without Ray, use the fixture `kv_store`, and
    `serve.run(Worker.bind(), _local_testing_mode=True)`. `raft-kv queue serve/NAME` counts a queue's tasks. Clearing
    that queue leaves its tasks "PENDING", so use `cancel_task_sync` instead.

    Without a time limit, a handler that hangs occupies one of its replica's `max_ongoing_requests` slots forever. A
    time limit or `cancel_task_sync` cancels an async handler. A sync one keeps running, possibly beside its retry, and
    its result is discarded. If it still runs 10 s after its time limit, Serve replaces its replica, whether or not you
    have cancelled the task.

    Each argument of a dead letter's handler is a string, cut to about 50,000 characters. Once you have fixed the cause,
    enqueue a new task with `ast.literal_eval(args)` and `ast.literal_eval(kwargs)`. That works only for plain values
    that were not cut, so pass other inputs by key or path. Do not resubmit unconditionally, or a task that always fails
    is repeated forever.

    A dead replica's attempt counts towards `max_retries`, and only one result is stored. What becomes of a task:

    - The replica dies in every attempt: it fails with `TaskFailed`. The last retry runs alone in its replica, so that
      other tasks do not fail with it.
    - A submitted write fails, and the handler has not read its future: it is retried, as if the handler had raised that
      error.
    - The result cannot be pickled, or exceeds 1 MiB: it fails at once, with `TypeMismatch` or `SizeLimitExceeded`.
    - The exception cannot be pickled: it fails with a `TaskFailed` that has its text.
    - No handler has its name, or its arguments cannot be unpickled: it fails with `TaskUnprocessable`. Its dead letter
      goes to `unprocessable_task_queue_name`, with the arguments name, id, args, message, kwargs.
    - The store is down, or not started: it waits, or keeps running if it has begun. Enqueueing raises.

    Besides its arguments and result, a pending task takes about 900 bytes of the quota, and an ended one 500. For
    millions of tasks a day, lower `result_ttl_s`.

    In a full store, enqueueing raises, but the queue still drains. A replica waits for free space for at most
    `store_full_timeout_s` (60 s), counted from its first rejected result, not for each task. After that, a task whose
    result does not fit fails with `ResultDropped`. If a failed task's exception and dead letter do not fit, the dead
    letter is dropped, and the result is a short `TaskFailed`. To lose no result, set `store_full_timeout_s` in
    `adapter_config` to the time you need to raise the quota.
    """

    def __init__(self, config: TaskProcessorConfig) -> None:
        """Checks the settings.

        Args:
            config: Serve's configuration. Its `adapter_config` is an `AdapterConfig`, or a dict of the same settings.

        Raises:
            ConfigError: A setting is unknown or out of its range.
        """
        super().__init__()
        self._tasks = Tasks(QueueConfig.of(config))
        self._handlers: dict[str, Handler] = {}
        self._concurrency = 1
        self._consumer: Consumer | None = None

    # -- in any process -----------------------------------------------------------------------------------------------

    def enqueue_task_sync(
        self, task_name: str, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> TaskResult:
        """Enqueues a task. When the call returns, the task is on the disks of a majority of the store's members.

        Args:
            task_name: The name of the handler that runs the task.
            args: The handler's positional arguments, a list or a tuple.
            kwargs: The handler's keyword arguments.
            **options: `countdown` is the number of seconds before the task may run. `time_limit` is the number of
                seconds that one run may take, and overrides the adapter's setting. `task_id` is a str that identifies
                the task in this queue; the default is a random id.

        Raises:
            AlreadyExists: The queue has a pending or finished task with this `task_id`. Nothing was enqueued.
            SizeLimitExceeded: The arguments exceed the store's size limit, by default 1 MiB.
            TypeMismatch: The arguments cannot be pickled.
            StoreFull: The store has reached its quota.
            Timeout: The task may have been enqueued. Repeat the call with the error's `task_id`, and treat
                `AlreadyExists` as success.
        """
        return self._result(*run_blocking(self._tasks.enqueue(task_name, args, kwargs, **options)))

    async def enqueue_task_async(
        self, task_name: str, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> TaskResult:
        """Like `enqueue_task_sync`."""
        return self._result(*await self._tasks.enqueue(task_name, args, kwargs, **options))

    @checked(countdown=DELAY, time_limit=RUN_LIMIT)
    def enqueue_many(
        self,
        task_name: str,
        args: Iterable[Sequence[Any]],
        kwargs: Mapping[str, Any] | None = None,
        *,
        task_ids: Sequence[str] | None = None,
        countdown: float = 0,
        time_limit: float | None = None,
    ) -> list[TaskResult]:
        """Enqueues up to 3,000 tasks of one handler in one commit: either all of them, or none.

        Args:
            task_name: The name of the handler that runs the tasks.
            args: For each task, the handler's positional arguments as a list or a tuple.
            kwargs: Keyword arguments that every task gets.
            task_ids: For each task, a str that identifies it in this queue. The default is random ids.
            countdown: Seconds before the tasks may run.
            time_limit: Seconds that one run may take. Overrides the adapter's setting.

        Returns:
            The tasks, in the order of `args`, which is also their order in the queue.

        Raises:
            AlreadyExists: The queue has a task with one of the `task_ids`. Nothing was enqueued.
            SizeLimitExceeded: One task's arguments, or all of them together, exceed the store's size limits.
            Timeout: The tasks may have been enqueued. Repeat the call with the error's `task_ids`, and treat
                `AlreadyExists` as success.

        Example:
            tasks = adapter.enqueue_many("embed", [[text] for text in texts])
        """
        calls = checked_calls(args)  # in this thread: a generator may itself call the adapter, or belong to the thread
        return run_blocking(
            self.enqueue_many_async(
                task_name, calls, kwargs, task_ids=task_ids, countdown=countdown, time_limit=time_limit
            )
        )

    async def enqueue_many_async(
        self, task_name: str, args: Iterable[Sequence[Any]], kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> list[TaskResult]:
        """Like `enqueue_many`."""
        ids, record = await self._tasks.enqueue_many(task_name, args, kwargs, **options)
        return [self._result(task_id, record) for task_id in ids]

    def get_task_status_sync(self, task_id: str) -> TaskResult:
        """Returns the task's `TaskResult`.

        Its `status` is "PENDING" until the task finishes, and then "SUCCESS", "FAILURE" or "REVOKED". Its `result` is
        the handler's return value, or the exception.

        Args:
            task_id: The `id` of a task of this adapter's queue.

        Raises:
            NotFound: No such task was enqueued in this queue, or its result has expired.
            ValueUnreadable: The result's class cannot be imported in this process.
        """
        return self._result(task_id, run_blocking(self._tasks.status(task_id)))

    async def get_task_status_async(self, task_id: str) -> TaskResult:
        """Like `get_task_status_sync`."""
        return self._result(task_id, await self._tasks.status(task_id))

    def cancel_task_sync(self, task_id: str) -> bool:
        """Permanently revokes a pending task, and deletes its arguments from the store.

        If the task is running, an async handler is cancelled within about a second. A synchronous handler runs to
        completion, and its result is discarded.

        Args:
            task_id: The `id` of a task of this adapter's queue.

        Returns:
            True if this call revoked the task. False if the task had already finished, or is unknown.
        """
        return run_blocking(self._tasks.cancel(task_id))

    async def cancel_task_async(self, task_id: str) -> bool:
        """Like `cancel_task_sync`."""
        return await self._tasks.cancel(task_id)

    def get_metrics_sync(self) -> dict[str, Any]:
        """Returns the numbers of `waiting`, `delayed` and `running` tasks, and the reports of the `consumers`.

        Each replica's report is about a second old. It has the replica's `concurrency`, its number of `running` tasks,
        and its counts of SUCCESS, FAILURE, REVOKED and RETRY.
        """
        return run_blocking(self._tasks.metrics())

    async def get_metrics_async(self) -> dict[str, Any]:
        """Like `get_metrics_sync`."""
        return await self._tasks.metrics()

    def health_check_sync(self) -> list[dict[str, Any]]:
        """Returns `{name: {"ok": "pong"}}` for each consumer of the queue that has reported within `ttl_s`."""
        return run_blocking(self.health_check_async())

    async def health_check_async(self) -> list[dict[str, Any]]:
        """Like `health_check_sync`."""
        return [{name: {"ok": "pong"}} for name in await self._tasks.consumers()]

    def _result(self, task_id: str, record: TaskRecord) -> TaskResult:
        result = record.decoded_result(self._tasks.config.adapter_config.allow_pickle)
        return TaskResult(id=task_id, status=record.status, created_at=record.created_at, result=result)

    # -- in a replica: `@task_consumer` calls these -------------------------------------------------------------------

    def initialize(self, consumer_concurrency: int = 1) -> None:
        """Stores the concurrency. Does not start a consumer, because Serve also calls this method in producers.

        Args:
            consumer_concurrency: How many tasks run at a time; Serve passes `max_ongoing_requests`.
        """
        self._concurrency = consumer_concurrency

    @checked()
    def register_task_handle(self, func: Callable[..., Any], name: str | None = None) -> None:
        """Adds a handler.

        Args:
            func: The handler. A coroutine function runs on the replica's event loop. Any other callable runs in a
                thread; if it returns an awaitable, the awaitable is awaited on the event loop.
            name: The task name that selects this handler. The default is the function's name.
        """
        self._handlers[name or func.__name__] = func

    def start_consumer(self, **kwargs: Any) -> None:
        """Starts running tasks, without waiting for the store. In a replica, tasks start after `reconfigure` has run.

        Args:
            **kwargs: Ignored. Serve's interface requires them.
        """
        if self._consumer is not None and not self._consumer.is_stopping():
            return
        loop = context = None
        with contextlib.suppress(RuntimeError):
            loop = asyncio.get_running_loop()
        with contextlib.suppress(RayServeException):
            context = get_replica_context()
        handlers = Handlers(self._handlers, self._concurrency, loop)
        self._consumer = Consumer(self._tasks, handlers, None if context is None else context.replica_tag)
        # Serve sets `servable_object` after the replica's constructor. A starting replica's first health check will
        # start the consumer (replica.py).
        is_starting = context is not None and context.servable_object is None
        if is_starting and (instance := replica.instance_of(self._handlers.values())) is not None:
            replica.attach(instance, self._consumer, loop)
        else:  # no health check will come, as in Serve's local testing mode
            self._consumer.start()

    @checked(timeout=TIME_LIMIT)
    def stop_consumer(self, timeout: float | None = 10.0) -> None:
        """Stops claiming tasks, and waits for the running tasks to finish.

        Tasks that are still running after the timeout continue for as long as the process lives.

        Args:
            timeout: Seconds to wait. None: no limit.
        """
        if self._consumer is not None:
            self._consumer.stop()
            if not self._consumer.join(timeout):
                LOG.warning(
                    "tasks are still running %g s after stop_consumer was called, and continue until the process "
                    "exits: pass a longer timeout to wait for them",
                    timeout,
                )
