"""Runs a coroutine on behalf of a blocking caller.

Serve runs a deployment's synchronous methods on its event loop, where the store's blocking calls raise `UseAio`. The
adapter's `_sync` methods must work there, so they run the coroutine on another thread's event loop and wait for it.
"""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import Coroutine
from typing import Any

from raft_actors.common.process import start_daemon


def run_blocking[T](call: Coroutine[Any, Any, T]) -> T:
    """Returns the coroutine's result. Ctrl-C cancels it."""
    future = asyncio.run_coroutine_threadsafe(call, _loop(os.getpid()))
    try:
        return future.result()
    finally:
        future.cancel()


@functools.cache
def _loop(pid: int) -> asyncio.AbstractEventLoop:
    """Returns this process's loop. A forked child has not inherited its parent's thread, and gets its own."""
    loop = asyncio.new_event_loop()
    start_daemon("raft-task-calls", loop.run_forever)
    return loop
