"""Runs the calls of a sync entity in pool threads, and lets the host's event loop wait for them.

The path of a call is a coroutine (calls/instance.py). For a sync method it never suspends, but blocks its thread. So 64
calls that wait for one commit would keep 64 threads, and each thread would wake up only to wake the event loop.

Instead the coroutine *parks* once the method has ended: it suspends, and its thread takes other work. The commit wakes
the event loop, once for all its calls, and the loop lets each coroutine return. If the commit has failed, the coroutine
may have to load the state and run the method again, so it continues in a thread.

A call's *checkpoint* holds the changes that await the commit. Its latch `decided` opens when the checkpoint is
committed or dropped, and then resolves the futures in `decided.waiters`.
"""

from __future__ import annotations

import asyncio
import contextlib
import types
from collections.abc import Coroutine, Generator
from contextvars import copy_context
from functools import partial
from typing import Any

from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.addons.durable_actors.scheduling.pool import WorkerPool
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, resume


class Parking(Blocking):
    """The waiter of a call that a `ThreadJob` runs, and that may therefore `park`."""

    def __init__(self) -> None:
        # `Blocking` would forbid blocking calls of the store, because the event loop creates this waiter. But the call
        # runs in a pool thread.
        self.may_call_store = True


@types.coroutine
def park(checkpoint: StateCheckpoint) -> Generator[StateCheckpoint]:
    """Suspends the running `ThreadJob` until the checkpoint is committed or dropped. call_hooks.py awaits this."""
    yield checkpoint


class _Uncancellable(asyncio.Future[None]):
    """A task that is cancelled while it awaits this future gets the cancellation only when the future is done. A thread
    cannot be stopped, so a cancelled call has to keep its entity's mutex until the job has ended."""

    def cancel(self, msg: Any = None) -> bool:
        return False


class ThreadJob:
    """A coroutine that suspends only in `park`, with a context of its own.

    The event loop drives the job: `begin`, then `wait`, and again until `has_ended` (`Activation.run_in_thread`)."""

    ending: BodyEnding
    """Set when the job `has_ended`. A future would mistake some exceptions for its own state, as `CancelledError`."""

    def __init__(self, steps: Coroutine[Any, Any, Any]) -> None:
        self._steps = steps
        self._context = copy_context()
        self.has_ended = False
        self._is_cancelled = False
        self._parked_at: StateCheckpoint | None = None
        self._woken: asyncio.Future[None] | None = None

    @property
    def is_committed(self) -> bool:
        """Whether the job is parked, and its checkpoint is committed. If the rest of the coroutine does not block, the
        event loop then calls `step` itself, instead of `begin`."""
        return self._parked_at is not None and self._parked_at.is_committed is True

    def step(self) -> None:
        """Runs the coroutine in this thread, until it parks or ends."""
        self._parked_at = None
        try:
            self._parked_at = self._context.run(self._steps.send, None)
        except StopIteration as end:
            self.ending = BodyEnding(end.value)
            self.has_ended = True
        except BaseException as failure:
            self.ending = BodyEnding(failure=failure)
            self.has_ended = True

    def begin(self, pool: WorkerPool) -> asyncio.Future[None]:
        """Takes a `step` in a thread. Returns a future that is done when the job has ended, or when the checkpoint at
        which the job has parked is committed or dropped."""
        self._parked_at = None
        self._woken = _Uncancellable()
        pool.submit(partial(self._step_in_thread, self._woken))
        return self._woken

    def _step_in_thread(self, woken: asyncio.Future[None]) -> None:
        self.step()
        checkpoint = self._parked_at
        if checkpoint is not None:
            # Append before the check, so that a commit between the two lines cannot be missed.
            checkpoint.decided.waiters.append(woken)
            if not checkpoint.decided.is_open:  # the commit will resolve `woken`
                return
        with contextlib.suppress(RuntimeError):  # the host has ended, and its loop is closed
            woken.get_loop().call_soon_threadsafe(resume, woken)

    async def wait(self, woken: asyncio.Future[None]) -> None:
        """Waits for the future of `begin`. A cancellation is only noted, for `raise_if_cancelled`."""
        try:
            await woken
        except asyncio.CancelledError:
            self._is_cancelled = True

    def wake(self) -> None:
        """Ends `wait` now, although the thread may run on. The entity's deactivation calls this."""
        if self._woken is not None:
            resume(self._woken)

    def raise_if_cancelled(self) -> None:
        if self._is_cancelled:
            raise asyncio.CancelledError
