"""Calls that wait: written once, for threads and for coroutines.

Never:  what is waited for (client.py, locks.py, queues.py, watch.py).

`Steps` is a generator that yields what it waits for. Its driver sends the result back, or throws in the exception,
including a cancellation or Ctrl-C.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial, update_wrapper, wraps
from traceback import walk_tb
from typing import Any, Concatenate, Final, ParamSpec, TypeAlias, TypeVar

from raft_actors.client.futures import TURN_BYTES_MAX, DecodedFuture
from raft_actors.client.operation import Request
from raft_actors.client.records import Records
from raft_actors.client.sender import SENT, check_timeout
from raft_actors.client.shared_client import Requester, SharedClient
from raft_actors.kv.encoded import Encoded
from raft_actors.kv.errors import UseAio
from raft_actors.kv.history_rows import Ask
from raft_actors.kv.requests import Requests
from raft_actors.kv.watch_hub import LOOK_S

P = ParamSpec("P")
H = TypeVar("H", bound="Handle")
T = TypeVar("T")

WAIT_GRACE_S: Final = 5.0
"""Seconds that a blocking call waits beyond its operation's timeout. Only a bug in this library lets them run out."""

GIVEN_BACK: Final = (
    "the call was cancelled but may go on in the store: a place or an item that it gets there is given back, or is "
    "free again once its ttl_s is over"
)

# -- one function, several methods ------------------------------------------------------------------------------------


Asked: TypeAlias = tuple[Ask[T], float | None]
"""What a call asks of the store, and how many seconds that may take."""


def blocking(
    call: Callable[Concatenate[Any, P], Asked[T] | Generator[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Turns a function that returns a request or steps into a method that blocks for the result."""

    def method(self: Any, /, *args: P.args, **options: P.kwargs) -> T:
        result: T = self._calls.run(call(self, *args, **options))
        return result

    _describe(method, call, "{}")
    return method


def awaited(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Makes the coroutine twin of a `blocking` method."""
    call = inspect.unwrap(method)

    async def twin(self: Any, /, *args: P.args, **options: P.kwargs) -> T:
        asked = call(self, *args, **options)
        if isinstance(asked, tuple) and asked[0].found is None:  # the common case: saves a coroutine
            waiting = self._calls.perform(*asked)
        else:
            waiting = self._calls.run_async(asked)
        del asked, args, options  # only the command's bytes have to wait for the answer
        result: T = await waiting
        return result

    _describe(twin, call, "{}")
    return twin


def submitted(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], Future[T]]:
    """Makes the twin of a `blocking` method that returns a future instead of waiting."""
    call = inspect.unwrap(method)

    def twin(self: Any, /, *args: P.args, **options: P.kwargs) -> Future[T]:
        future: Future[T] = self._calls.submit(*call(self, *args, **options))
        return future

    _describe(twin, call, "Future[{}]")
    return twin


class Handle:
    """An object that can be pickled and sent to another process."""

    anew: Callable[[], Any]
    """Recreates the handle in the receiving process."""

    def __reduce__(self) -> tuple[Any, ...]:
        return self.anew, ()


def handle(kind: Callable[..., H]) -> Callable[[Callable[Concatenate[Any, P], Any]], Callable[Concatenate[Any, P], H]]:
    """Turns a function that returns constructor arguments into a client method that creates a `kind` handle. Unpickling
    the handle calls that method again. Decorating such a method again makes its twin for `kind`."""

    def method_of(function: Callable[Concatenate[Any, P], Any]) -> Callable[Concatenate[Any, P], H]:
        call = inspect.unwrap(function)

        def method(store: Any, /, *args: P.args, **options: P.kwargs) -> H:
            made = kind(*call(store, *args, **options))
            made.anew = partial(getattr(store, call.__name__), *args, **options)
            return made

        _describe(method, call, getattr(kind, "__name__", ""))
        return method

    return method_of


def _describe(method: Any, call: Callable[..., Any], returned: str) -> None:
    """Gives `method` the docstring and signature of `call`, for `help`, with `Asked[T]` or `Steps[T]` unwrapped."""
    signature = inspect.signature(call)
    result = str(signature.return_annotation).partition("[")[2].removesuffix("]")
    update_wrapper(method, call)
    method.__signature__ = signature.replace(return_annotation=returned.format(result))


class Calls(Requester):
    """Runs all calls of one client. Thread-safe."""

    def __init__(self, requests: Requests, shared: SharedClient, records: Records, timeout_s: float) -> None:
        super().__init__(shared, records, timeout_s)
        self.requests: Final = requests

    def seconds(self, timeout_s: float | None) -> float:
        """Returns the seconds to wait. None: the client's default; infinite: no limit. Raises `ConfigError`."""
        if timeout_s is None:
            return self.timeout_s
        if timeout_s != math.inf:
            check_timeout(timeout_s)
        return timeout_s

    def until_s(self, timeout_s: float | None) -> float:
        """Returns the deadline of a call that starts now; see `seconds`."""
        return time.monotonic() + self.seconds(timeout_s)

    def require_thread(self) -> None:
        """Raises `UseAio` if the current thread must not block."""
        if _in_event_loop() or self.shared.get().is_own_thread:
            raise UseAio(
                "a blocking call here would hold up the event loop or the client's own thread, nothing was sent: in a "
                "coroutine await the same call of store.aio, as in `await store.aio.get(...)`; elsewhere use submit_*"
            )

    def wait(self, request: Request[T], timeout_s: float | None) -> T:
        self.require_thread()
        # No variable holds the future: it would form a cycle with the traceback of its error.
        return self.submit(request, timeout_s).result(WAIT_GRACE_S + (timeout_s or self.timeout_s))

    def run(self, call: Asked[T] | Generator[Any, Any, T]) -> T:
        if isinstance(call, tuple):
            return self.wait(*call)
        self.require_thread()
        return run(call)

    async def run_async(self, call: Asked[Any] | Generator[Any, Any, Any]) -> Any:
        if not isinstance(call, tuple):
            return await run_async(call)
        request, timeout_s = call
        if request.found is not None:
            found = await self.perform(request, timeout_s, request.found)
            return {key: value async for key, value in self.decoded(found)}
        return await self.perform(request, timeout_s)

    async def decoded(self, found: Mapping[str, Encoded]) -> AsyncIterator[tuple[str, Any]]:
        """Decodes the values, and yields to the event loop after about every `TURN_BYTES_MAX` bytes."""
        size_bytes = 0
        for key, value in found.items():
            if size_bytes > TURN_BYTES_MAX:
                size_bytes = 0
                try:
                    await asyncio.sleep(0)
                except asyncio.CancelledError as cancelled:
                    cancelled.add_note(SENT)
                    raise
            size_bytes += value.size_bytes
            yield key, self.requests.decode_one_of(key, value)


def _in_event_loop() -> bool:
    """Whether blocking here would stall an event loop. Notebook cells also run in a loop, but may block."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    notebook = sys.modules.get("IPython")
    return notebook is None or notebook.get_ipython() is None


# -- steps ------------------------------------------------------------------------------------------------------------


class Late(TimeoutError):
    """An answer did not arrive in time. A separate class, because a signal handler may also raise `TimeoutError`."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A wait for the result of an operation in flight."""

    future: Future[Any]
    until_s: float = math.inf
    """The wait raises `Late` at this deadline. The operation continues."""
    look: Callable[[], object] = lambda: None
    """Called every second during the wait. An exception from it ends the wait."""


@dataclass(frozen=True, slots=True)
class ResultOf:
    """An operation to start and wait for. Like any call, it is withdrawn if cancelled before it is sent."""

    calls: Calls
    request: Request[Any]


Need: TypeAlias = Answer | ResultOf | Callable[[], Any]
"""What steps yield: an answer, a call, or a function that is called and, in a coroutine, awaited."""
Steps: TypeAlias = Generator[Need, Any, T]


def pause(seconds: float) -> Steps[None]:
    with contextlib.suppress(Late):
        yield Answer(Future(), time.monotonic() + seconds)


def gives_back(steps_of: Callable[P, Steps[T]]) -> Callable[P, Steps[T]]:
    """Marks steps that release what they acquired when they are cancelled. A note on the `CancelledError` says so, and
    replaces the note about the interrupted request."""

    @wraps(steps_of)
    def steps(*args: P.args, **options: P.kwargs) -> Steps[T]:
        try:
            return (yield from steps_of(*args, **options))
        except asyncio.CancelledError as cancelled:
            cancelled.__notes__ = [GIVEN_BACK]
            raise

    return steps


def left_s(until_s: float) -> float:
    """Returns the seconds until the deadline, but at least a millisecond: a timeout must be positive."""
    return max(0.001, until_s - time.monotonic())


def _found(need: Need) -> Any:
    if isinstance(need, ResultOf):
        return need.calls.wait(need.request, None)
    if not isinstance(need, Answer):
        return need()
    while not need.future.done():
        try:
            return need.future.result(min(LOOK_S, left_s(need.until_s)))
        except TimeoutError as late:
            if not need.future.done() and not _is_from_a_wait(late):  # a signal handler has raised it
                raise
        _look(need)
    return need.future.result()


def _is_from_a_wait(late: TimeoutError) -> bool:
    """Whether a future's wait raised this. The time cannot tell: setting the wall clock forward may end a wait."""
    *_, (frame, _) = walk_tb(late.__traceback__)
    return frame.f_globals["__name__"] in (Future.__module__, DecodedFuture.__module__)


def run(steps: Generator[Any, Any, T], find: Callable[[Any], Any] = _found) -> T:
    """Runs the steps in this thread. `find` waits for each thing that they yield."""
    try:
        need = next(steps)
        while True:
            try:
                found = find(need)
            except BaseException as failure:
                need = steps.throw(failure)
            else:
                need = steps.send(found)
    except StopIteration as end:
        result: T = end.value
        return result
    except BaseException:  # Ctrl-C between two steps: a retained traceback would keep the generator suspended
        steps.close()
        raise


async def _found_async(need: Need) -> Any:
    if isinstance(need, ResultOf):
        return await need.calls.perform(need.request, None)
    if not isinstance(need, Answer):
        return await need()
    awaited = asyncio.wrap_future(need.future)  # wrap only once: each wrapper leaves a callback on the future
    try:
        while not awaited.done():
            await asyncio.wait((awaited,), timeout=min(LOOK_S, left_s(need.until_s)))
            _look(need)
        return awaited.result()
    finally:
        awaited.cancel()  # does not cancel the operation


async def run_async(steps: Generator[Any, Any, T], find: Callable[[Any], Awaitable[Any]] = _found_async) -> T:
    try:
        need = next(steps)
        while True:
            try:
                found = await find(need)
            except BaseException as failure:
                need = steps.throw(failure)
            else:
                need = steps.send(found)
    except StopIteration as end:
        result: T = end.value
        return result
    except BaseException:  # as above
        steps.close()
        raise


def _look(answer: Answer) -> None:
    """Calls `answer.look`, and raises `Late` after the deadline, unless the answer has arrived."""
    if not answer.future.done():
        answer.look()
        if time.monotonic() >= answer.until_s:
            raise Late
