"""Ends each object that a host no longer uses, by one procedure, whatever the reason.

Suppose that the `__init__` of `sessions["ann"]` starts a sandbox process, and `__ray_shutdown__` ends that process. The
host stops using the object when the entity is deactivated (activation.py), a commit is undone, or a load fails. In each
case:

1. The object is discarded, so it commits nothing any more, and its calls and tasks are cancelled.
2. That code gets up to `UNWIND_S` to end.
3. The object becomes an *ordinary* one, which the library no longer tracks, and its `__ray_shutdown__` runs: the
   *hook*. So the hook's changes are not saved, and `kv.send` raises there.
4. From then on the object's methods raise. Otherwise a late callback could change an object that nothing saves.

The entity's next `__init__` waits for step 4, for at most the class's `timeout_s`, so that two objects do
not use one sandbox. No stored state depends on steps 2 to 4.

A sync hook runs in a thread. A hook that raises or exceeds `timeout_s` is logged. Step 4 spares `__del__`, and for a
class with `__slots__` it needs `__weakref__`. The object is then freed at once. It needs Python's cycle collector only
if an attribute refers back to it, and sometimes after an error of the store.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
import time
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any, Final

from raft_actors.addons.durable_actors.calls.methods import reject_methods
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.entities.present_call import NO_CALL, PRESENT_CALL
from raft_actors.addons.durable_actors.process.advice import log_error
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter, Latch, Suspending
from raft_actors.client.timeouts import finite_s

HOOK: Final = "__ray_shutdown__"
UNWIND_S: Final = 1.0
"""The most seconds that a hook waits for the object's cancelled code. A sync method cannot be cancelled at all."""
POLL_S: Final = 0.01


class Deactivations:
    """The objects of one host that are between steps 1 and 4. Thread-safe. The host's event loop creates it."""

    def __init__(self, cls: type, timeout_s: float, in_thread: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
        """`in_thread`: runs a job beside the event loop."""
        self.has_hook = hasattr(cls, HOOK)
        self.ended_count = 0
        """How many objects have reached step 4, after which their memory can be freed."""
        self._class_name = cls.__name__
        self._timeout_s = finite_s(timeout_s)
        self._in_thread = in_thread
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._end_latches: dict[str, Latch] = {}
        """By entity id: opens at step 4 of the entity's latest object, or after `timeout_s`. Only classes with a hook
        have entries."""
        self._tasks: set[asyncio.Task[None]] = set()

    def __contains__(self, entity_id: str) -> bool:
        """Whether the entity's next `__init__` has to wait."""
        return entity_id in self._end_latches

    def __len__(self) -> int:
        return len(self._end_latches)

    def expect(self, entity_id: str, ended: Latch) -> None:
        """Makes `wait` and `wait_for_all` include an object whose `begin` is still to come, because the entity was
        deactivated while that object was being built. Only the event loop may call this."""
        if self.has_hook:
            with self._lock:
                self._end_latches[entity_id] = ended
            self._loop.call_later(self._timeout_s, self._stop_waiting, entity_id, ended, context=Context())

    def begin(self, entity_id: str, live: LiveObject, ended: Latch, discard: Callable[[], None]) -> None:
        """Takes step 1 by calling `discard`, and has the other steps follow. `ended` opens at step 4."""
        has_hook = self.has_hook
        if has_hook:  # before step 1, which lets another thread build the next object
            with self._lock:
                self._end_latches[entity_id] = ended
        discard()

        def begin_task() -> None:
            task = self._loop.create_task(self._deactivate(entity_id, live, ended, has_hook))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        if has_hook or _has_running_code(live):
            with contextlib.suppress(RuntimeError):  # the host has ended, and its loop is closed
                # An empty context, or the task would belong to the call that happens to be running, and end with its
                # object.
                self._loop.call_soon_threadsafe(begin_task, context=Context())
                return
        # There is nothing to wait for, or no loop to wait on. So take steps 3 and 4 at once, without a hook.
        live.make_ordinary()
        self._end(entity_id, live, ended)

    async def wait(self, entity_id: str, waiter: CallWaiter) -> None:
        """Returns when the entity's last hook has ended, or after `timeout_s`."""
        ended = self._end_latches.get(entity_id)
        if ended is not None:
            await waiter.wait(ended, self._timeout_s)

    async def wait_for_all(self) -> None:
        """Returns when all hooks have ended, or after `timeout_s`."""
        await asyncio.gather(*(self.wait(entity_id, Suspending()) for entity_id in self._end_latches.copy()))

    def _stop_waiting(self, entity_id: str, ended: Latch) -> None:
        """Lets the entity's next `__init__` run. Is called at step 4 or after `timeout_s`, perhaps both. By then a
        later object of the entity may have put its own latch into `_end_latches`, and that latch stays."""
        with self._lock:
            if self._end_latches.get(entity_id) is ended:
                del self._end_latches[entity_id]
        if not ended.is_open:
            ended.open()

    async def _deactivate(self, entity_id: str, live: LiveObject, ended: Latch, has_hook: bool) -> None:
        """Takes steps 2 to 4."""
        giving_up = self._loop.call_later(self._timeout_s, self._stop_waiting, entity_id, ended)
        try:
            until_s = time.monotonic() + UNWIND_S
            while _has_running_code(live) and time.monotonic() < until_s:
                await asyncio.sleep(POLL_S)
            live.make_ordinary()
            if has_hook:
                await self._run_hook(entity_id, getattr(live.actor, HOOK))
        finally:
            giving_up.cancel()
            self._end(entity_id, live, ended)

    def _end(self, entity_id: str, live: LiveObject, ended: Latch) -> None:
        """Takes step 4."""
        reject_methods(live.actor)
        with self._lock:
            self.ended_count += 1
        self._stop_waiting(entity_id, ended)

    async def _run_hook(self, entity_id: str, hook: Callable[[], Any]) -> None:
        """A slow hook is not cancelled, because it may still end the sandbox."""
        PRESENT_CALL.set(NO_CALL)  # in a host, `kv.entities` must not start further hosts
        name = f"{self._class_name}.{HOOK} of the entity {entity_id!r}"
        slow = "%s has not ended within %g s, so the entity's next __init__ no longer waits for it"
        warning = asyncio.get_running_loop().call_later(self._timeout_s, log_error, slow, name, self._timeout_s)
        try:
            # A sync hook may block, and a decorator may have given an async hook a sync wrapper.
            result = hook() if inspect.iscoroutinefunction(hook) else await self._in_thread(hook)
            if inspect.isawaitable(result):
                await result
        except GeneratorExit:
            raise
        except BaseException as failure:  # even `SystemExit`, which would end the event loop of all neighbours
            log_error("%s has raised, and may have left its resources open: %s", name, failure, exc_info=failure)
        finally:
            warning.cancel()


def _has_running_code(live: LiveObject) -> bool:
    """Whether a method of the object is running, or an asyncio task that refers to the object."""
    return bool(live.running or live.scheduler.task_starters())
