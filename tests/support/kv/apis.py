"""Adapters that let one test run against both the blocking API and `store.aio`."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from raft_actors import kv
from raft_actors.kv import calls


async def done(result: Any) -> Any:
    """Returns the result of a call, whether it has blocked or has to be awaited."""
    return await result if inspect.isawaitable(result) else result


def outside(call: Callable[..., Any], *arguments: Any) -> Any:
    """Runs the call in another thread, outside this thread's open transaction and event loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.Context().run, call, *arguments).result()


class Api:
    """Makes blocking or `aio` calls from a plain function. The event loop runs only during a call."""

    def __init__(self, store: kv.Client, *, is_aio: bool) -> None:
        self.store: Any = store.aio if is_aio else store
        self._runner = asyncio.Runner() if is_aio else None

    def run(self, call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        async def main() -> Any:
            return await done(call(*arguments, **options))

        return call(*arguments, **options) if self._runner is None else self._runner.run(main())

    def next(self, items: Any) -> Any:
        return self.run(next if self._runner is None else anext, items)

    def transact(self, function: Callable[[Any], Coroutine[Any, Any, Any]], **options: Any) -> Any:
        """`function` passes the results of its calls through `done`."""
        if self._runner is None:
            return self.store.transact(lambda t: calls.run(function(t)), **options)
        return self.run(self.store.transact, function, **options)

    def block(self, function: Callable[[Any], Coroutine[Any, Any, Any]], **options: Any) -> Any:
        """Like `transact`, in the block of `transaction()`."""

        async def main() -> Any:
            async with self.store.transaction(**options) as t:
                return await function(t)

        if self._runner is not None:
            return self._runner.run(main())
        with self.store.transaction(**options) as t:
            return calls.run(function(t))

    def close(self) -> None:
        if self._runner is not None:
            self._runner.close()
