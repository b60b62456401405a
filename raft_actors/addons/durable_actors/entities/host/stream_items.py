"""Turns a call of an entity's generator method into an async generator, which the host's event loop can read.

`Activations.stream` chooses between the two functions. The generator of a sync class may block, so each `next` runs in
a pool thread. The generator of an async class runs on the event loop itself.

`activation.stream` is one coroutine for the whole call, which suspends at each item of the user's generator.
`SyncItems` and `AsyncItems` (calls/generators.py) drive that coroutine from one item to the next.

If the consumer leaves early, both functions close the stream, so that the call ends. Closing may raise `Deactivated`,
which says that the entity has left this host's memory under the call. No consumer is left to get that error.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from functools import partial
from typing import Any, Final

from raft_actors.addons.durable_actors.calls.generators import AsyncItems, SyncItems
from raft_actors.addons.durable_actors.entities.host.activation import Activation, Deactivated
from raft_actors.addons.durable_actors.entities.present_call import EntityCall
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Suspending
from raft_actors.addons.durable_actors.settings import Method

_END: Final = object()
"""Follows the last item of a stream."""


async def items_from_threads(
    activation: Activation, call: EntityCall, method: Method, arguments: Arguments
) -> AsyncGenerator[Any]:
    """Yields the items of a sync class's generator, each step of which runs in a pool thread."""

    def blocking_items() -> Generator[Any]:
        yield from SyncItems(activation.stream(Blocking(), call, method, arguments))

    items = blocking_items()
    lock = threading.Lock()

    async def under_lock(step: Callable[[], object]) -> object:
        """Runs one `next` or `close`. Never suspends: it is `async` only because `run_in_thread` takes a coroutine."""
        # The activation may have stopped waiting for a `next` that still runs in its thread. `close` then has to wait,
        # because Python cannot close a running generator.
        with lock:
            return step()

    try:
        while True:
            item = await activation.run_in_thread(under_lock(partial(next, items, _END)))
            if item is _END:
                return
            yield item
    finally:
        with contextlib.suppress(Deactivated):
            await activation.run_in_thread(under_lock(items.close))


async def items_on_the_loop(
    activation: Activation, call: EntityCall, method: Method, arguments: Arguments
) -> AsyncGenerator[Any]:
    """Yields the items of an async class's generator."""
    items = AsyncItems(activation.stream(Suspending(), call, method, arguments))
    with contextlib.suppress(StopAsyncIteration):
        while True:
            item = await items.asend(None)  # the next item
            try:
                yield item
            except BaseException:  # the consumer has left
                with contextlib.suppress(Deactivated):
                    await items.aclose()
                raise
