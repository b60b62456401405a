"""The worker loop of a Ray Serve task consumer: a thread in each replica that takes tasks from the store's queue.

The thread *claims* as many tasks as it has free slots, and passes each to processing.py. A claim expires if the replica
dies, and the task returns to the queue. The thread also publishes a status report for metrics and health checks.

There is one *slot* for each task that may run at a time. On the thread's event loop, `_claim` and `_report` run in a
task group, which `stop` cancels. Each claimed task runs outside that group, so a stop lets it finish.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import threading
from concurrent.futures import Future, InvalidStateError
from contextvars import Context
from typing import Final, NoReturn

from raft_actors.addons.serve.batches import ClaimedItem, TaskBatch, may_be_shared
from raft_actors.addons.serve.errors import TaskFailed
from raft_actors.addons.serve.handlers import Handlers
from raft_actors.addons.serve.processing import LOG, ClaimedTask, ConsumerContext, with_retries
from raft_actors.addons.serve.shortage import Shortage
from raft_actors.addons.serve.task_records import consumers_prefix, describe
from raft_actors.addons.serve.tasks import Tasks, queue_of
from raft_actors.common.failures import Failures
from raft_actors.errors import DaemonFailed, RaftActorsError
from raft_actors.kv.recipes.claim import AsyncBatchClaim
from raft_actors.kv.recipes.queue import AsyncQueue

WAIT_S: Final = 30.0
"""Seconds that one claim waits for a task."""
CLAIMED_AT_ONCE_MAX: Final = 32
"""A claim keeps the arguments of all its tasks in memory until the last has ended, and larger claims gain little."""
REPORT_S: Final = 1.0
"""Seconds between two reports."""
FAREWELL_S: Final = 1.0
"""Seconds that a stopping consumer tries to delete its report, which expires anyway."""
GRACE_S: Final = 10.0
"""Seconds that a handler may keep running after its time limit. After that the consumer fails, so that Serve replaces
the process. There is no other way to stop a thread."""


class Consumer:
    """Runs up to `handlers.concurrency` tasks at a time, from `start` until `stop`. Thread-safe.

    The consumer has its own event loop, so that it keeps working while the replica's loop is blocked.
    """

    def __init__(self, tasks: Tasks, handlers: Handlers, name: str | None = None) -> None:
        self._tasks = tasks
        self._config = tasks.config
        self._handlers = handlers
        name = name or f"{socket.gethostname()}-{os.getpid()}-{os.urandom(2).hex()}"
        self._report_key = consumers_prefix(self._config.queue_name) + name
        self._failures = Failures(f"queue={self._config.queue_name}")
        self._running: set[asyncio.Task[None]] = set()
        """The `ClaimedTask.process` of each task that is not over."""
        self._stop: Future[None] = Future()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=Context().run, args=(self._run,), name="raft-consumer", daemon=True)

    def start(self) -> None:
        """Starts the thread, unless it was started or stopped before. The thread waits if the store is missing."""
        if self._thread.ident is None and not self.is_stopping():
            self._thread.start()

    def stop(self) -> None:
        """Stops claiming tasks. Does not wait for the running tasks."""
        with contextlib.suppress(InvalidStateError):
            self._stop.set_result(None)

    def is_stopping(self) -> bool:
        return self._stop.done()

    def join(self, timeout_s: float | None) -> bool:
        """After `stop`, waits for the running tasks. Returns whether all of them have finished."""
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def require_healthy(self) -> None:
        """Raises `DaemonFailed` if the consumer has died. An unavailable store does not fail this check."""
        if self._failure is not None:
            raise DaemonFailed(
                f"the consumer of the queue {self._config.queue_name!r} has died, so Serve must replace its replica. "
                f"See the replica's log, and fix the cause: {describe(self._failure)}"
            ) from self._failure

    def _run(self) -> None:
        try:
            asyncio.run(self._consume_until_stopped())
        except BaseException as failure:
            self._record_death(failure)
        finally:
            self._handlers.close()

    def _record_death(self, failure: BaseException) -> None:
        LOG.error(
            "the consumer of the queue %r has died, so Serve will replace its replica: fix the error below",
            self._config.queue_name,
            exc_info=failure,
        )
        self._failure = failure

    async def _consume_until_stopped(self) -> None:
        consuming = asyncio.create_task(self._consume())
        await asyncio.wait([consuming, asyncio.wrap_future(self._stop)], return_when=asyncio.FIRST_COMPLETED)
        consuming.cancel()
        try:
            await consuming
        except asyncio.CancelledError:
            pass
        except Exception as failure:  # recorded before the wait, which may take hours
            self._record_death(failure)
        await asyncio.gather(*self._running)

    async def _consume(self) -> None:
        store = await with_retries(self._failures, "the consumer waits for its store", self._tasks.connect)
        context = ConsumerContext(
            config=self._config,
            store=store,
            handlers=self._handlers,
            failures=self._failures,
            is_stopping=self.is_stopping,
            shortage=Shortage(self._config.adapter_config.store_full_timeout_s),
        )
        queue = queue_of(store, self._config.queue_name)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._report(context))
                group.create_task(self._claim(context, queue, group))
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None
        finally:
            with contextlib.suppress(RaftActorsError):
                await store.delete(self._report_key, timeout_s=FAREWELL_S)

    async def _claim(self, context: ConsumerContext, queue: AsyncQueue, group: asyncio.TaskGroup) -> NoReturn:
        """Claims as many tasks as there are free slots, and starts them. Cancelling this coroutine interrupts the wait
        for tasks, but not a running task."""
        allow_pickle = self._config.adapter_config.allow_pickle
        occupied: set[asyncio.Task[None]] = set()  # one `_occupy_slot` for each slot in use
        singles = 0  # how many of the next claims take only one item
        while True:
            while len(occupied := {slot for slot in occupied if not slot.done()}) == self._handlers.concurrency:
                await asyncio.wait(occupied, return_when=asyncio.FIRST_COMPLETED)
            count = 1 if singles else min(self._handlers.concurrency - len(occupied), CLAIMED_AT_ONCE_MAX)
            if (claim := await self._claim_up_to(count, queue)) is None:
                continue
            if not may_be_shared(claim):  # return the items, and claim them again one by one
                singles = len(claim)
                await claim.release(count_try=False)
                continue
            singles = max(0, singles - 1)
            for item in TaskBatch(context.store, queue, claim, allow_pickle=allow_pickle).items:
                occupied.add(group.create_task(_occupy_slot(*self._start(context, item))))
            del claim, item  # an idle consumer must not keep arguments alive

    async def _claim_up_to(self, count: int, queue: AsyncQueue) -> AsyncBatchClaim | None:
        ttl_s = self._config.adapter_config.ttl_s
        return await with_retries(
            self._failures,
            "the consumer cannot claim a task",
            lambda: queue.claim_many(count, ttl_s=ttl_s, timeout_s=WAIT_S),
        )

    def _start(self, context: ConsumerContext, item: ClaimedItem) -> tuple[ClaimedTask, asyncio.Task[None]]:
        task = ClaimedTask(context, item)
        processing = asyncio.create_task(task.process())
        self._running.add(processing)
        processing.add_done_callback(self._running.discard)
        return task, processing

    async def _report(self, context: ConsumerContext) -> NoReturn:
        """Publishes the report in a key with a TTL. Rewrites the key when the report changes, and before it expires."""
        ttl_s, loop = self._config.adapter_config.ttl_s, asyncio.get_running_loop()
        written, due_s = None, 0.0
        while True:
            report = {"concurrency": self._handlers.concurrency, "running": len(self._running), **context.counts}
            if report != written or loop.time() >= due_s:
                with self._failures.attempt("the consumer cannot write its status report to the store"):
                    await context.store.put(self._report_key, report, ttl_s=ttl_s)
                    written, due_s = report, loop.time() + ttl_s / 3
            await asyncio.sleep(REPORT_S)


async def _occupy_slot(task: ClaimedTask, processing: asyncio.Task[None]) -> None:
    """Returns when the task's slot is free. Cancelling this coroutine leaves the task running.

    Raises `TaskFailed` if the handler is still running `GRACE_S` after its time limit.
    """
    await asyncio.shield(processing)
    if task.call is not None and await task.call.wait(GRACE_S) is None:
        raise TaskFailed(
            f"the handler {task.call.name!r} still runs {GRACE_S:g} s after its time_limit, and can only be stopped by "
            "replacing the replica's process: add timeouts to the handler's blocking calls"
        )
