"""Processes one claimed task: runs it, and then finishes it or schedules a retry.

The consumer in a Ray Serve replica (consumer.py) creates one `ClaimedTask` per task. A task is a queue *item* with the
arguments, plus a *record*, a key with the status and result. A *claim* is the replica's expiring hold on the item.

One claim may hold the items of several tasks, and is then *shared* (batches.py). *Revoking* (cancelling) a task removes
its item. That ends a claim with no other item, but a shared claim continues. A write that carries the claim's *fence*
fails once the claim has ended.

`process` waits for a *slot* (the right to run one handler), reads the record, and runs the handler. The task then
succeeds, returns to the queue for a retry, or fails. A *dead letter* reports a failed task to another queue.

A single commit finishes a task: it stores the result, removes the queue item, and enqueues the dead letter if
there is one. Until that commit the item stays in the queue, so a consumer may crash at any line without losing the
task.

Three words that sound alike mean different things here:

    run       one call of the handler. The record counts the runs, and `max_retries` limits them
    try       one claim of the item. The queue counts the tries, even if the replica crashes before it writes anything
    attempt   one call of `_attempt`, which decides whether to run the handler. Nothing counts the attempts

The item leaves the claim in one of three ways (batches.py):

    remove    deletes the item, in the commit that finishes the task
    release   returns the item to the queue, but only once the other tasks of a shared claim are over
    requeue   returns the item without waiting for those tasks, as a retry needs

To *abandon* a task is to give it up without an outcome from this replica. `_abandon` chooses release or remove.

The claim is not used as an `async with` block, because the block would cancel the handler when the local clock says
that the claim has expired. Only the store decides that. A claim survives an outage of any length, so the handler keeps
running too.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple

from raft_actors.addons.serve.batches import COMMIT_S, ClaimedItem
from raft_actors.addons.serve.config import QueueConfig
from raft_actors.addons.serve.errors import TaskFailed, TaskUnprocessable
from raft_actors.addons.serve.handlers import HandlerCall, HandlerEnd, Handlers
from raft_actors.addons.serve.shortage import Shortage
from raft_actors.addons.serve.task_records import TaskRecord, describe, task_keys, text_of
from raft_actors.addons.serve.tasks import add_tasks, new_record, new_task_id
from raft_actors.common.failures import Failures
from raft_actors.common.retry import Backoff
from raft_actors.errors import OperationError, RaftActorsError, ServiceUnavailable, SizeLimitExceeded
from raft_actors.kv.client import AsyncClient
from raft_actors.kv.errors import ClaimLost, Full, LeaseEnded, NotHeld, StoreFull, ValueUnreadable, VersionMismatch
from raft_actors.kv.recipes.transaction import AsyncTransaction

LOG: Final = logging.getLogger("raft_actors.serve")

POLL_S: Final = 1.0
"""Seconds between two checks of whether a running task was cancelled."""
PAUSE_S: Final = (0.05, 5.0)
"""The first and the longest pause before a rejected call is made again."""


async def with_retries[T](failures: Failures, activity: str, call: Callable[[], Awaitable[T]]) -> T:
    """Repeats the call, with backoff, until it succeeds or raises an error that is not retryable."""
    backoff = Backoff(*PAUSE_S)
    while True:
        try:
            result = await call()
        except RaftActorsError as failure:
            if not failure.retryable:
                raise
            failures.record(activity, failure)
            await asyncio.sleep(backoff.next_pause())
        else:
            failures.clear(activity)
            return result


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerContext:
    """What the tasks of one consumer share."""

    config: QueueConfig
    store: AsyncClient
    handlers: Handlers
    failures: Failures
    is_stopping: Callable[[], bool]
    shortage: Shortage
    counts: Counter[str] = field(default_factory=Counter)
    """The number of finished tasks for each status. "RETRY" counts the runs that were followed by a retry."""


class _DeadLetter(NamedTuple):
    queue_name: str | None
    args: list[str]


class ClaimedTask:
    """A task from its claim until its item is removed or released."""

    def __init__(self, context: ConsumerContext, item: ClaimedItem) -> None:
        self._context = context
        self._config = context.config
        self._store = context.store
        self._item = item
        self._id = item.key or new_task_id()
        self._keys = task_keys(self._config.queue_name, self._id)
        """The keys at which the record may be: the current key, then the *legacy* key of development versions."""
        self._key = self._keys[0]
        """The key at which the record was last found."""
        self._record = TaskRecord(name="", created_at=time.time())
        """The task's latest record. An item that the adapter did not enqueue has no record, and is unprocessable."""
        self._version = 0
        """The version of `_record`. Each write of the record is conditional on it. 0 if the store has no record."""
        self._creation_times: set[float | None] = set()
        """The `created_at` of each record that was read under this id; None stands for a read that found no record. A
        second value means that the record has expired or was replaced."""
        self.call: HandlerCall | None = None
        """The handler's call, once it has started. If it exceeds its time limit, it may outlast `process`."""

    async def process(self) -> None:
        """Processes the task. Never raises an `Exception`, because one task must not stop the consumer."""
        try:
            if not await self._attempt(is_alone=False):
                await self._attempt(is_alone=True)
        except (LeaseEnded, NotHeld) as loss:
            await self._report_loss(loss)
        except Exception as failure:
            LOG.exception(
                "task %s could not be processed because of the error below, and goes back to its queue", self._id
            )
            await self._item.release(error=describe(failure))
        finally:
            await self._item.release()  # the last task of a batch returns the items that the others have released

    async def _report_loss(self, loss: Exception) -> None:
        """Logs that the claim was lost. A claim that ended because its task was revoked needs no warning."""
        with contextlib.suppress(RaftActorsError):
            await self._read()
        if self._record.status == "REVOKED":
            self._context.counts["REVOKED"] += 1
        else:
            LOG.warning("task %s lost its claim, and may run again: %s", self._id, loss)

    async def _attempt(self, *, is_alone: bool) -> bool:
        """Waits for a slot, reads the record, and acts on the first row that applies:

            situation                                     action
            the task was revoked or has finished          abandon, which removes the item
            the record is newer than the claim            abandon, which releases the item
            there is no record, and the claim is shared   release the item
            the consumer is stopping                      requeue the item for another replica
            there is no record, or no such handler        reject the task as unprocessable
            no run is left                                fail the task
            one run is left, and the previous crashed     return False, unless `is_alone`
            otherwise                                     run the handler

        After False, `process` attempts again *alone*, holding all of the replica's slots. Any task of a replica may
        have caused its crash. Alone, this task cannot lose its last run to a crash that another task causes.
        """
        async with self._context.handlers.slot(is_alone=is_alone):
            record = await self._retrying(self._read)
            # The runs so far. A first run that crashed is not in the record, so an earlier try counts as one run.
            runs = record.runs if self._item.tries == 1 else max(record.runs, 1)
            # Versions and fence ids come from one counter. If the fence is 50, a record at version 60 was written after
            # the claim began. Our task may have been revoked, and that record may be of a new task with the same id.
            if record.status != "PENDING" or self._version > self._item.fence.id:
                await self._abandon()
            elif not self._version and self._item.is_shared:  # the store has no record
                # Either the item never had a record, or the task was revoked and its record has expired. A shared claim
                # continues in both cases, so release the item: it is claimed again only if it still exists.
                await self._item.release(error="the item has no task record")
            elif self._context.is_stopping():
                await self._requeue(0)
            elif record.name not in self._context.handlers.by_name:
                await self._reject(f"this consumer has no handler named {record.name!r}: add one with @task_handler")
            elif runs >= self._config.runs_max:
                await self._fail(
                    TaskFailed(
                        f"the task failed because its replica was lost in run {runs}, and no retries are left: see "
                        "that replica's log for the cause, then enqueue the task again"
                    )
                )
            elif runs > 0 and not record.has_raised and runs + 1 == self._config.runs_max and not is_alone:
                # The previous run neither raised nor finished the task, so it is taken to have crashed.
                return False
            else:
                await self._run(runs + 1)
        return True

    # -- running ------------------------------------------------------------------------------------------------------

    async def _run(self, run: int) -> None:
        """Calls the handler and acts on its outcome. `run` counts from 1. To save a write, run 1 is not recorded before
        it begins."""
        if run > 1 and not await self._update(runs=run, has_raised=False):
            return await self._abandon()
        try:
            args, kwargs = self._item.value
        except ValueUnreadable as failure:
            return await self._reject(f"the task's arguments cannot be read by this consumer: {failure}")
        self.call = self._context.handlers.call(self._record.name, args, kwargs, self._store._calls)
        end = await self._wait_for(self.call)
        if end is None:
            await self._abandon()
        elif end.failure is None:
            await self._succeed(end.result)
        elif run >= self._config.runs_max:
            await self._fail(end.failure)
        else:
            await self._retry(end.failure, run)

    async def _wait_for(self, call: HandlerCall) -> HandlerEnd | None:
        """Waits for the handler, and returns its outcome. Exceeding the time limit is a failure.

        Returns None if the handler failed after the task's record had changed. The failure may then be only the
        cancellation by `_cancel_after_a_change`, and must not be stored.
        """
        limit_s, version = self._record.time_limit_s or self._config.adapter_config.time_limit, self._version
        watching = asyncio.create_task(self._cancel_after_a_change(call, version))  # an outage must not delay the limit
        try:
            end = await call.wait(limit_s)
        finally:
            watching.cancel()
        if end is None:
            call.cancel()
            overrun = (
                f"the handler {call.name!r} took longer than time_limit={limit_s:g} s: raise time_limit, or find out "
                "why the handler hangs"
            )
            end = HandlerEnd(failure=TaskFailed(overrun))
        return None if end.failure is not None and self._version != version else end

    async def _cancel_after_a_change(self, call: HandlerCall, version: int) -> None:
        """Cancels the handler once the task's record changes, which means that it was revoked or runs elsewhere."""
        while self._version == version:
            await asyncio.sleep(POLL_S)
            with contextlib.suppress(RaftActorsError):  # if the error persists, the task's final commit reports it
                await self._read()
        call.cancel()

    async def _retry(self, failure: BaseException, run: int) -> None:
        if not await self._update(runs=run, has_raised=True):
            return await self._abandon()
        pause_s, error = self._config.pause_s(run), describe(failure)
        LOG.warning("task %s (%s) failed, and runs again in %g s: %s", self._id, self._record.name, pause_s, error)
        await self._requeue(pause_s, error)
        self._context.counts["RETRY"] += 1

    async def _requeue(self, pause_s: float, error: str | None = None) -> None:
        """Returns the task to its queue, to be claimed again after `pause_s`.

        In a shared claim that takes a commit, which is repeated while the store is full or unavailable. A delayed item
        needs more space than a claimed one, so in a full store the task may spend its pause here, in its slot. After
        any other error, or if the consumer is stopping, the item is released instead.
        """
        began_s, backoff, delay_s = time.monotonic(), Backoff(*PAUSE_S), pause_s
        while True:
            try:
                return await self._item.requeue(self._keep_record, delay_s=delay_s, error=error)
            except OperationError as failure:  # the item is still in the claim, or has left it by a revocation
                if not isinstance(failure, StoreFull | ServiceUnavailable) or self._context.is_stopping():
                    return await self._item.release(delay_s=delay_s, error=error)
            await asyncio.sleep(backoff.next_pause())
            delay_s = max(0.0, began_s + pause_s - time.monotonic())

    def _keep_record(self, t: AsyncTransaction) -> None:
        """Makes the commit depend on the record, so that it does not bring back the item of a revoked task."""
        t.put(self._key, self._record.stored(), if_version=self._version)

    async def _update(self, **changes: Any) -> bool:
        """If the task is still pending, changes its record and returns True. This works even in a full store, because
        the record does not grow."""

        async def update() -> bool:
            while self._record.status == "PENDING":
                self._require_own_record()
                with contextlib.suppress(VersionMismatch):
                    record = replace(self._record, **changes)
                    self._version = await self._store.put(
                        self._key, record.stored(), if_version=self._version, fence=self._item.fence, timeout_s=COMMIT_S
                    )
                    self._record = record
                    return True
                await self._read()
            return False

        return await self._retrying(update)

    # -- ending -------------------------------------------------------------------------------------------------------

    async def _abandon(self) -> None:
        """Releases the item of a pending task, for another claim. Otherwise removes the item, and keeps the status.

        Revoking a task normally removes the item already. But a legacy key names no queue, so the item of such a task
        stays until a consumer removes it here.
        """
        await (self._item.release() if self._record.status == "PENDING" else self._finish(self._record))

    async def _succeed(self, result: Any) -> None:
        try:
            record = self._record.succeeded(result, self._store)
        except OperationError as rejection:  # a retry would repeat the work, and fail in the same way
            return await self._fail(rejection)
        await self._finish(record)

    async def _fail(self, failure: BaseException) -> None:
        LOG.error("task %s (%s) has failed", self._id, self._record.name, exc_info=failure)
        trace = text_of("".join(traceback.format_exception(failure)))
        args = [self._id, describe(failure), *self._argument_texts(), trace]
        letter = _DeadLetter(self._config.failed_task_queue_name, args)
        await self._finish(self._record.failed(failure, self._store), letter)

    async def _reject(self, reason: str) -> None:
        LOG.error("task %s is unprocessable: %s", self._id, reason)
        failure, (args, kwargs) = TaskUnprocessable(text_of(reason)), self._argument_texts()
        texts = [self._record.name, self._id, args, describe(failure), kwargs]
        letter = _DeadLetter(self._config.unprocessable_task_queue_name, texts)
        await self._finish(self._record.failed(failure, self._store), letter)

    def _argument_texts(self) -> tuple[str, str]:
        """Returns the arguments as text for a dead letter. If the item was claimed far more often than a task may run,
        the arguments are not unpickled, because unpickling them may be what crashes the replicas."""
        if self._item.tries <= 2 * self._config.runs_max:
            with contextlib.suppress(ValueUnreadable):
                match self._item.value:
                    case [args, kwargs]:
                        return text_of(args), text_of(kwargs)
                    case other:
                        return text_of([other]), "{}"
        return "<unreadable>", "<unreadable>"

    async def _finish(self, ended: TaskRecord, letter: _DeadLetter | None = None) -> None:
        """Commits the final record `ended`, the dead letter and the removal of the item.

        If the store has no space for them, the commit is repeated for as long as `Shortage` allows, provided that the
        rejection is retryable. After that the task ends with a shortened record and no dead letter. It cannot wait
        forever, because finishing tasks is what frees space.
        """

        async def finish() -> TaskRecord:
            try:
                return await self._commit_end(ended, letter)
            except (StoreFull, Full, SizeLimitExceeded) as rejection:
                if rejection.retryable and self._context.shortage.may_wait(time.monotonic()):
                    raise  # `_retrying` calls `finish` again
                LOG.error(
                    "task %s (%s) ends without its result or dead letter, which the store has no space for: %s",
                    self._id,
                    ended.name,
                    rejection,
                )
            if not self._version:  # an item that has no record frees too little space to store one
                await self._item.remove()
                return ended
            return await self._commit_end(ended.shortened())

        self._context.counts[(await self._retrying(finish)).status] += 1

    async def _commit_end(self, ended: TaskRecord, letter: _DeadLetter | None = None) -> TaskRecord:
        """Ends the task in one commit, and returns its record. A task that was revoked meanwhile stays revoked."""
        while True:
            self._require_own_record()
            if self._record.status != "PENDING":
                ended, letter = self._record, None
            with contextlib.suppress(VersionMismatch):
                await self._item.remove(partial(self._write_end, ended, letter))
                return ended
            await self._read()

    def _write_end(self, ended: TaskRecord, letter: _DeadLetter | None, t: AsyncTransaction) -> None:
        t.put(self._key, ended.stored(), if_version=self._version, ttl_s=self._config.adapter_config.result_ttl_s)
        if letter is not None and letter.queue_name:
            add_tasks(t, self._store, letter.queue_name, new_record(ended.name), {new_task_id(): [letter.args, {}]})

    def _require_own_record(self) -> None:
        """Raises `ClaimLost` if the record has expired or been replaced. A shared claim continues after a task is
        revoked, so its fence would not keep this run from overwriting a new task with the same id."""
        if len(self._creation_times) > 1:
            raise ClaimLost(
                "the task was revoked and has expired, so the result of this run is dropped: nothing needs to be done",
                outcome="not_done",
            )

    # -- the store ----------------------------------------------------------------------------------------------------

    async def _read(self) -> TaskRecord:
        """Reads the record into `_record` and `_version`. If the store has none, only `_version` changes, to 0."""
        for key in self._keys:
            if (found := await self._store.get_versioned(key)) is not None:
                self._key, self._record, self._version = key, TaskRecord.from_stored(found.value), found.version
                self._creation_times.add(self._record.created_at)
                return self._record
        self._creation_times.add(None)
        self._version = 0
        return self._record

    async def _retrying[T](self, call: Callable[[], Awaitable[T]]) -> T:
        return await with_retries(self._context.failures, "a claimed task waits for the store", call)
