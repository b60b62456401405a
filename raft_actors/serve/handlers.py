"""Calling the user's handlers: plain functions in threads, coroutine functions on the replica's event loop."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final, NamedTuple, TypeAlias

Handler: TypeAlias = Callable[..., Any]


class HandlerEnd(NamedTuple):
    """How a handler has ended."""

    result: Any = None
    failure: BaseException | None = None


class Handlers:
    """The handlers of one consumer, and the slots in which they run. Only the consumer's thread uses it."""

    def __init__(
        self, by_name: Mapping[str, Handler], concurrency: int, loop: asyncio.AbstractEventLoop | None
    ) -> None:
        """`loop` runs the coroutine functions; None: the consumer's own."""
        self.by_name: Final = by_name
        self.concurrency: Final = concurrency
        self._loop = loop
        self._threads = ThreadPoolExecutor(concurrency, thread_name_prefix="raft-task")
        self._slots = asyncio.Semaphore(concurrency)
        self._acquiring = asyncio.Lock()

    @asynccontextmanager
    async def slot(self, *, is_alone: bool) -> AsyncIterator[None]:
        """Holds one slot, or all of them. Callers are served in order."""
        async with AsyncExitStack() as held:
            async with self._acquiring:
                for _ in range(self.concurrency if is_alone else 1):
                    await held.enter_async_context(self._slots)
            yield

    def call(self, name: str, args: list[Any], kwargs: dict[str, Any]) -> Future[HandlerEnd]:
        """Starts the handler. Cancelling the future cancels a coroutine; it fails for a thread that has begun."""
        handler = self.by_name[name]
        if inspect.iscoroutinefunction(handler):
            loop = self._loop or asyncio.get_running_loop()
            return asyncio.run_coroutine_threadsafe(_await(handler, args, kwargs), loop)
        return self._threads.submit(_call, handler, args, kwargs)

    def close(self) -> None:
        self._threads.shutdown(wait=False)


def _call(handler: Handler, args: list[Any], kwargs: dict[str, Any]) -> HandlerEnd:
    try:
        return HandlerEnd(handler(*args, **kwargs))
    except BaseException as failure:
        return HandlerEnd(failure=failure)


async def _await(handler: Handler, args: list[Any], kwargs: dict[str, Any]) -> HandlerEnd:
    try:
        return HandlerEnd(await handler(*args, **kwargs))
    except BaseException as failure:  # `sys.exit()` in a task would end the replica's loop
        return HandlerEnd(failure=failure)
