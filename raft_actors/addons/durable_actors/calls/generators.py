"""Turns the coroutine that runs a durable actor's call into a generator, for methods that `yield`.

Every call runs as one coroutine (instance.py). But if the user's method is a generator, Ray expects a generator. So
`SyncItems` or `AsyncItems` drives the coroutine. For a method that yields "a" and returns:

    the consumer calls   the coroutine                                    the consumer gets
    `next(stream)`       starts, and suspends in `await emit("a")`        "a"
    `next(stream)`       gets a *reply* from `emit`, and ends the call    `StopIteration`

The reply is the value that the consumer sends, here None, or the exception that it throws in. A `BodyEnding` holds
either, as it holds the result or the exception of a method. Its `unwrap` returns the value or raises the exception.

Context variables say to which call the running code belongs (scheduling/scheduler.py). So the coroutine runs in a
context of its own. Otherwise the consumer's code between two items would count as part of the call.
"""

from __future__ import annotations

import contextlib
import gc
import sys
import threading
import types
from collections.abc import Coroutine, Generator
from contextvars import copy_context
from typing import Any, Final, NamedTuple

from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.common.process import start_daemon


class _Emitted(NamedTuple):
    """Marks an item for the consumer, so that it differs from a future that the coroutine awaits."""

    item: Any


@types.coroutine
def emit(item: Any) -> Generator[Any, BodyEnding, BodyEnding]:
    """Suspends the call's coroutine, and hands the item to the consumer. Returns the consumer's reply."""
    return (yield _Emitted(item))


_WAITING_IN_EMIT: Final[set[object]] = set()
"""Keeps the coroutines alive that wait in `emit`. If a consumer drops a stream, the garbage collector must close only
the generator, which then ends the call in the regular way. It must not close the call's coroutine first."""
_COLLECTING_THREADS: Final[set[int]] = set()
"""The id of the thread in which the garbage collector is running, if any."""


def _note_collection(phase: str, _: object) -> None:
    """The garbage collector calls this when it starts and when it stops."""
    if phase == "start":
        _COLLECTING_THREADS.add(threading.get_ident())
    else:
        _COLLECTING_THREADS.discard(threading.get_ident())


class _Driver:
    """Runs a call's coroutine step by step, in a context of its own."""

    def __init__(self, coroutine: Coroutine[Any, Any, BodyEnding]) -> None:
        self._coroutine = coroutine
        self._context = copy_context()
        self._has_begun = False

    def _resume_with(self, reply: BodyEnding) -> Any:
        """Resumes the coroutine with `reply` as the result of its `emit`, or starts it. Returns the next `_Emitted`,
        the call's `BodyEnding`, or what the coroutine awaits."""
        sent = reply if self._has_begun else None  # Python starts a coroutine with `send(None)`
        self._has_begun = True
        _WAITING_IN_EMIT.discard(self._coroutine)
        return self._step(BodyEnding(sent))

    def _step(self, given: BodyEnding) -> Any:
        """Sends or throws `given` into the coroutine, and runs the coroutine until it stops. Returns an `_Emitted` if
        it has an item, its `BodyEnding` if it has ended, and otherwise whatever it awaits."""
        try:
            outcome = self._context.run(given.pass_to, self._coroutine.send, self._coroutine.throw)
        except StopIteration as end:
            return end.value
        if isinstance(outcome, _Emitted):
            _WAITING_IN_EMIT.add(self._coroutine)
        return outcome


class SyncItems(_Driver):
    """Yields the items of a coroutine that suspends only in `emit`."""

    def __iter__(self) -> Generator[Any, Any, Any]:
        if _note_collection not in gc.callbacks:
            gc.callbacks.append(_note_collection)
        reply = BodyEnding()
        while True:
            outcome = self._resume_with(reply)
            if not isinstance(outcome, _Emitted):
                return outcome.unwrap()  # the call has ended
            try:
                reply = BodyEnding((yield outcome.item))
            except BaseException as failure:
                reply = BodyEnding(failure=failure)
                if sys.is_finalizing():  # no commit is possible any more, so the call ends as in a crash
                    raise
                # The garbage collector is closing this generator, and may have interrupted code that holds the actor's
                # mutex. The call needs that mutex to end, so it ends in another thread.
                if threading.get_ident() in _COLLECTING_THREADS:
                    start_daemon("kv-durable-close", self._resume_with, reply)
                    raise


class AsyncItems(_Driver):
    """Offers the items of a coroutine through the methods of an async generator. The coroutine may also await other
    things."""

    async def asend(self, value: Any) -> Any:
        return await self._next(BodyEnding(value))

    async def athrow(self, failure: BaseException) -> Any:
        return await self._next(BodyEnding(failure=failure))

    async def aclose(self) -> None:
        with contextlib.suppress(GeneratorExit, StopAsyncIteration):
            await self._next(BodyEnding(failure=GeneratorExit()))

    @types.coroutine
    def _next(self, reply: BodyEnding) -> Generator[Any, None, Any]:
        """Runs the coroutine up to its next item. Whatever else the coroutine awaits is passed up to the asyncio
        task."""
        outcome = self._resume_with(reply)
        while not isinstance(outcome, _Emitted | BodyEnding):
            try:
                given = BodyEnding((yield outcome))
            except BaseException as failure:  # the task passes on a cancellation, or the exception of what is awaited
                given = BodyEnding(failure=failure)
            outcome = self._step(given)
        if isinstance(outcome, BodyEnding):
            outcome.unwrap()  # raises the call's exception, if it has one
            raise StopAsyncIteration
        return outcome.item
