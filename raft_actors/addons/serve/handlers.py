"""Calls the user's handlers: synchronous functions in threads, and coroutines on the replica's event loop.

A handler's return value decides whether the handler is async. A decorator or a callable object hides `async def` from
`inspect`, so such a handler is called in a thread, and the awaitable that it returns is then awaited on the loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors.kv.calls import Calls
from raft_actors.kv.recipes.holder_writes import HolderWrites

Handler: TypeAlias = Callable[..., Any]


class HandlerEnd(NamedTuple):
    """The return value or the exception of a handler."""

    result: Any = None
    failure: BaseException | None = None


class HandlerCall:
    """Tracks one call of a handler until its code really stops: a cancelled coroutine may keep running. Thread-safe."""

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop, calls: Calls) -> None:
        self.name: Final = name
        self._loop, self._calls = loop, calls
        self._end: Future[HandlerEnd] = Future()
        self._end.set_running_or_notify_cancel()  # so that a wait which gives up does not cancel the future
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False
        """`_task` and `_is_cancelled` are used only on `_loop`."""

    async def wait(self, timeout_s: float | None) -> HandlerEnd | None:
        """Returns the handler's result or exception, or None if it is still running after `timeout_s` seconds."""
        if not self._end.done():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.wrap_future(self._end), timeout_s)
        return self._end.result() if self._end.done() else None

    def cancel(self) -> None:
        """Cancels an async handler, even if it has not started yet. A handler in a thread cannot be stopped."""
        self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self._task is not None and not self._is_cancelled:  # a second cancellation would interrupt its clean-up
            self._task.cancel()
        self._is_cancelled = True

    def run_in_this_thread(self, function: Callable[[], Any]) -> None:
        try:
            with HolderWrites(self._calls):
                result = function()
            if inspect.isawaitable(result):
                self.start_on_the_loop(lambda: result)
            else:
                self._end.set_result(HandlerEnd(result))
        except BaseException as failure:
            self._end.set_result(HandlerEnd(failure=failure))

    def start_on_the_loop(self, function: Callable[[], Any]) -> None:
        asyncio.run_coroutine_threadsafe(self._await(function), self._loop)

    async def _await(self, function: Callable[[], Any]) -> None:
        self._task = asyncio.current_task()
        try:
            async with HolderWrites(self._calls):
                awaitable = function()
                if self._is_cancelled:
                    # `cancel` came before this coroutine began, when there was no task to cancel yet.
                    (awaitable := asyncio.ensure_future(awaitable)).cancel()
                result = await awaitable
                while inspect.iscoroutine(result):  # an async decorator that does not await what it wraps
                    result = await result
            self._end.set_result(HandlerEnd(result))
        except BaseException as failure:  # `sys.exit()` in a task would end the replica's loop
            self._end.set_result(HandlerEnd(failure=failure))


class Handlers:
    """The handlers of one consumer, and the slots in which they run. Only the consumer's thread uses it."""

    def __init__(
        self, by_name: Mapping[str, Handler], concurrency: int, loop: asyncio.AbstractEventLoop | None
    ) -> None:
        """`loop` runs the async handlers. If it is None, they run on the consumer's own loop."""
        self.by_name: Final = by_name
        self.concurrency: Final = concurrency
        self._loop = loop
        self._threads = ThreadPoolExecutor(concurrency, thread_name_prefix="raft-task")
        self._slots = asyncio.Semaphore(concurrency)
        self._acquiring = asyncio.Lock()
        """Lets one caller at a time acquire slots, so that two callers that need all slots cannot deadlock."""

    @asynccontextmanager
    async def slot(self, *, is_alone: bool) -> AsyncIterator[None]:
        """Holds one slot, or all slots if `is_alone`. Callers are served in order."""
        async with AsyncExitStack() as held:
            async with self._acquiring:
                for _ in range(self.concurrency if is_alone else 1):
                    await held.enter_async_context(self._slots)
            yield

    def call(self, name: str, args: list[Any], kwargs: dict[str, Any], calls: Calls) -> HandlerCall:
        """Starts the handler. Its call ends once the writes that it has submitted to the store have ended."""
        handler, call = self.by_name[name], HandlerCall(name, self._loop or asyncio.get_running_loop(), calls)
        if inspect.iscoroutinefunction(handler):
            call.start_on_the_loop(lambda: handler(*args, **kwargs))
        else:
            self._threads.submit(call.run_in_this_thread, lambda: handler(*args, **kwargs))
        return call

    def close(self) -> None:
        self._threads.shutdown(wait=False)
