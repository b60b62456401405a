"""Chooses which task of the upload loop runs next, and retries the tasks that fail.

Of the tasks that are due, the one that ran least recently goes first, and each task has its own backoff. So a snapshot
delays a flush by only one part, and a task that keeps failing blocks no other task.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from math import inf

from raft_actors.archive.uploading.inputs import Context
from raft_actors.common.retry import Backoff
from raft_actors.errors import ArchiveRejected, BucketError, StorageError


@dataclass(slots=True)
class _Task:
    due_s: Callable[[], float]
    run: Callable[[], Awaitable[None]]
    backoff: Backoff
    last_run: int = 0
    """The position of this task's last run among the runs of all tasks. 0 if the task has never run."""
    error: Exception | None = None
    """Why the last run failed, if it did."""
    ended_s: float = -inf
    pause_s: float = 0.0
    """How long after `ended_s` the task may run again. 0 after a success."""


class UploadScheduler:
    """While a flush or a shutdown is waiting (`is_urgent`), failed tasks are retried sooner."""

    def __init__(
        self, context: Context, tasks: Iterable[tuple[Callable[[], float], Callable[[], Awaitable[None]]]]
    ) -> None:
        """Each task is two functions. The first returns when the task is due: -inf for now, and inf for never."""
        self._context, limits = context, context.limits
        self._tasks = [_Task(due_s, run, Backoff(limits.retry_s_min, limits.retry_s_max)) for due_s, run in tasks]

    async def run_one(self, now_s: float, *, is_urgent: bool) -> None:
        if due := [task for task in self._tasks if self._ready_s(task, is_urgent=is_urgent) <= now_s]:
            await self._run(min(due, key=lambda task: task.last_run))

    def next_run_s(self, *, is_urgent: bool) -> float:
        return min(self._ready_s(task, is_urgent=is_urgent) for task in self._tasks)

    def latest_error(self) -> Exception | None:
        """Returns the latest error among the tasks that are still due."""
        now_s = self._context.clock()
        failed = [task for task in self._tasks if task.error is not None and task.due_s() <= now_s]
        return max(failed, key=lambda task: task.last_run).error if failed else None

    def _ready_s(self, task: _Task, *, is_urgent: bool) -> float:
        pause_s = min(task.pause_s, self._context.limits.flush_retry_s_max) if is_urgent else task.pause_s
        return max(task.due_s(), task.ended_s + pause_s)

    async def _run(self, task: _Task) -> None:
        task.last_run = 1 + max(other.last_run for other in self._tasks)
        try:
            await task.run()
        except (BucketError, ArchiveRejected, StorageError, OSError) as error:
            task.error, task.pause_s = error.with_traceback(None), task.backoff.next_pause()
        else:
            task.error, task.pause_s = None, 0.0
            task.backoff.reset()
        task.ended_s = self._context.clock()
