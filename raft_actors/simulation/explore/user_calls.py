"""Notes the calls to the store as the user wrote them, such as `queue('todo').claim(ttl_s=5)`, with their lines.

The recorded run cannot say that: it has the protocol's operations, and no lines. So for one run, each public method of
the clients and their handles is wrapped. The other runs pay nothing, and Python's trace function stays free for a
debugger or for coverage.

A note holds only text. A reference to a claim or a watch would delay its end, and so change the run.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import re
import threading
import types
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, finalize

from raft_actors.client.shared_client import Requester
from raft_actors.cluster.caller.group import AsyncGroup, Group
from raft_actors.errors import OperationError
from raft_actors.kv import cpython
from raft_actors.kv.client import AsyncClient, Client
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.requests import LeaseToken
from raft_actors.kv.recipes.claim import BaseClaim
from raft_actors.kv.recipes.election import AsyncElection, Election
from raft_actors.kv.recipes.handle import Handle
from raft_actors.kv.recipes.lease import BaseLease
from raft_actors.kv.recipes.transaction import AsyncTransaction, Transaction
from raft_actors.kv.recipes.watch import AsyncWatch, Watch
from raft_actors.simulation.places import Place, deepest_place, is_called_by_the_store
from raft_actors.simulation.simulation import Simulation

CLIENTS: Final = (Client, AsyncClient, Group, AsyncGroup)
HANDLES: Final = (Handle, BaseLease, Election, AsyncElection, Transaction, AsyncTransaction, Watch, AsyncWatch)
SPECIAL_METHODS: Final = {
    **dict.fromkeys(("__enter__", "__aenter__"), "enter {}"),
    **dict.fromkeys(("__exit__", "__aexit__"), "exit {}"),
    **dict.fromkeys(("__next__", "__anext__"), "next({})"),
    "__await__": "{}",
    "__len__": "len({})",
}
"""How each is written, with the handle."""
LOCAL_METHODS: Final = ("encode", "mark_step")
"""They have nothing to do with the store's state."""
SHORT_CHARS_MAX: Final = 60
FULL_CHARS_MAX: Final = 10_000
"""Of one value."""

_wrapping: Final = threading.RLock()
"""The classes belong to the whole process, so searches in several threads take turns."""


class Text(NamedTuple):
    """For the message, and for the dataframe."""

    short: str
    full: str


class Moment(NamedTuple):
    """`number` orders the moments, since many share a time."""

    number: int
    time_s: float


@dataclass(slots=True)
class StoryStep:
    """A call, or something that a fault has done."""

    who: str | None
    place: Place | None
    what: Text
    is_fault: bool = False
    is_remote: bool = False
    """Whether it is an attempt of a remote function or of an actor's method. Its own calls are further steps."""
    shows_none: bool = True
    """Whether a result of None says something, as that of `get` does."""
    began: Moment = field(default=Moment(0, 0.0))
    ended: Moment | None = None
    result: Text | None = None
    error: Text | None = None


class StepLog:
    """The steps of one scenario, in the order in which they began."""

    def __init__(self, sim: Simulation[Any]) -> None:
        self._sim = sim
        self._began_us = sim._time.now_us
        self._numbers = itertools.count()
        self._is_open = True
        self._names = WeakKeyDictionary[object, str]()
        """By handle: the call that made it."""
        self._futures: dict[Future[Any], StoryStep] = {}
        self.steps: dict[int, StoryStep] = {}

    def begin(self, step: StoryStep) -> None:
        self._end_futures()
        if self._is_open:
            step.began = self._now()
            self.steps[step.began.number] = step

    @contextmanager
    def noting_calls(self) -> Iterator[None]:
        """After the block, the log stays as it is: what the end of a simulation does is no part of the scenario."""
        methods = [(kind, *each) for kind in _with_subclasses(*CLIENTS, *HANDLES) for each in _public_methods(kind)]
        self._sim._ray.run_function = self._follow_remote_call
        with _wrapping, ExitStack() as undo:
            for kind, name, method in methods:
                undo.callback(*((setattr, kind, name, method) if name in vars(kind) else (delattr, kind, name)))
                setattr(kind, name, self._wrap(name, method))
            try:
                yield
            finally:
                self._end_futures()
                self._is_open = False

    def _now(self) -> Moment:
        return Moment(next(self._numbers), (self._sim._time.now_us - self._began_us) / 1e6)

    # -- following a call ---------------------------------------------------------------------------------------------

    def _wrap(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """The wrapper is never a coroutine, because one that is passed to `gather` begins far from the user's line."""
        shows_none = not re.fullmatch(r"(\w+\[)?None]?", str(method.__annotations__.get("return", "")))

        @functools.wraps(method)
        def wrapper(receiver: Any, /, *args: Any, **options: Any) -> Any:
            call = functools.partial(method, receiver, *args, **options)
            if is_called_by_the_store(stack := cpython.stack_of_caller()):
                return call()
            records = _requester_of(receiver).records
            if records.recorder is not self._sim._recorder:
                return call()
            what = self._describe_call(receiver, name, args, options)
            step = StoryStep(records.label, deepest_place(stack), what, shows_none=shows_none and "exit__" not in name)
            if name == "__await__":
                return self.follow_async(step, types.coroutine(lambda: (yield from call()))).__await__()
            return (self.follow_async if inspect.iscoroutinefunction(method) else self.follow)(step, call)

        return wrapper

    def _follow_remote_call(self, who: str, name: str, function: Any, args: Any, options: dict[str, Any]) -> Any:
        """Notes each attempt of a remote function, a constructor or a method, at the line that defines it."""
        body = vars(function).get("__init__") if isinstance(function, type) else function
        code = getattr(body and inspect.unwrap(body), "__code__", None)
        place = code and Place(code.co_filename, code.co_firstlineno, name)
        step = StoryStep(who, place, self._describe_function(name, args, options), is_remote=True, shows_none=False)
        call = functools.partial(function, *args, **options)
        if inspect.iscoroutinefunction(function):
            return self.follow_async(step, call)
        with self._following(step):
            result = call()
        self._end(step, None if isinstance(function, type) else result)
        return result

    def follow(self, step: StoryStep, call: Callable[[], Any]) -> Any:
        with self._following(step):
            result = call()
        if isinstance(result, Future):
            self._futures[result] = step
            result.add_done_callback(self._end_futures)
        elif inspect.iscoroutine(result):  # a plain method has returned it, as `acquire` does
            self.steps.pop(step.began.number, None)
            following = self.follow_async(step, lambda: result)
            finalize(following, result.close)  # if it is cancelled before it begins, Python would warn of `result`
            return following
        elif inspect.isgenerator(result) or inspect.isasyncgen(result):
            self.steps.pop(step.began.number, None)
            return (_NotedIterator if inspect.isgenerator(result) else _NotedAsyncIterator)(self, step, result)
        else:
            self._end(step, result)
        return result

    async def follow_async(self, step: StoryStep, call: Callable[[], Awaitable[Any]]) -> Any:
        with self._following(step):
            result = await call()
        self._end(step, result)
        return result

    @contextmanager
    def _following(self, step: StoryStep) -> Iterator[None]:
        self.begin(step)
        try:
            yield
        except BaseException as error:
            self._fail(step, error)
            raise

    def _end_futures(self, *_: object) -> None:
        """Also runs before each step, since a caller that waits for a future continues before its callbacks."""
        for future in [each for each in self._futures if each.done()]:
            step = self._futures.pop(future)
            try:
                error = future.exception()
            except Exception as failure:  # the result cannot be decoded
                error = failure
            if error is None:
                self._end(step, future.result())
            else:
                self._fail(step, error)

    def _end(self, step: StoryStep, result: object) -> None:
        if not self._is_open:
            return
        step.ended = self._now()
        is_granted = isinstance(result, LeaseToken) and result.id
        if isinstance(result, HANDLES) and not is_granted:
            self._names.setdefault(result, step.what.short)
        elif result is not None or step.shows_none:
            step.result = self._describe(result)
        if isinstance(result, CLIENTS + HANDLES) and step.ended.time_s == step.began.time_s:
            del self.steps[step.began.number]  # it has only made a handle, or entered its block

    def _fail(self, step: StoryStep, error: BaseException) -> None:
        if self._is_open:
            name = type(error).__name__
            may_be_done = isinstance(error, OperationError) and error.outcome == "unknown"
            step.ended = self._now()
            step.error = Text(f"{name} (outcome unknown)" if may_be_done else name, self._describe(error).full)

    # -- in words -----------------------------------------------------------------------------------------------------

    def _describe_call(self, receiver: object, name: str, args: tuple[Any, ...], options: dict[str, Any]) -> Text:
        handle = "" if isinstance(receiver, CLIENTS) else self._describe(receiver).short
        if name in SPECIAL_METHODS:
            cause = f" after {args[0].__name__}" if args and args[0] else ""  # the exception that leaves a block
            text = SPECIAL_METHODS[name].format(handle or "the client") + cause
            return Text(text, text)
        return self._describe_function(f"{handle}.{name}" if handle else name.strip("_"), args, options)

    def _describe_function(self, method: str, args: Iterable[Any], options: dict[str, Any]) -> Text:
        values = [("", self._describe(each)) for each in args]
        values += [(f"{key}=", self._describe(each)) for key, each in options.items()]
        return Text(*(f"{method}({', '.join(key + text[form] for key, text in values)})" for form in (0, 1)))

    def _describe(self, value: object) -> Text:
        try:
            text = " ".join(map(str.strip, self._repr(value).splitlines()))
        except Exception:  # a user's `__repr__` may raise anything
            text = f"<{type(value).__name__}>"
        return Text(_cut(text, SHORT_CHARS_MAX), _cut(text, FULL_CHARS_MAX))

    def _repr(self, value: Any) -> str:
        kind = type(value).__name__.removeprefix("Async")
        if isinstance(value, BaseClaim):  # reading its `value` would tell it that the work has begun
            held = value._held
            return f"<{kind} of {', '.join(repr(held.leases.requests.decode(Encoded(i.value))) for i in held.items)}>"
        if isinstance(value, LeaseToken) and value.id:
            return f"<{kind} {value.id}>"
        if isinstance(value, HANDLES):  # one that a task has got as an argument was made by no call
            name = getattr(value, "_name", None) or getattr(value, "_key", None)
            return self._names.get(value) or f"{kind}({'' if name is None else repr(name)})"
        return value.__name__ if inspect.isroutine(value) else repr(value)


class _NotedGenerator:
    """Stands for the generator of a call such as `scan_iter`, and notes a step for each item."""

    def __init__(self, log: StepLog, made_by: StoryStep, generator: Any) -> None:
        self._log = log
        self._step = StoryStep(made_by.who, made_by.place, Text(*(f"next({each})" for each in made_by.what)))
        self._generator = generator

    def __getattr__(self, name: str) -> Any:
        return getattr(self._generator, name)


class _NotedIterator(_NotedGenerator):
    def __iter__(self) -> _NotedIterator:
        return self

    def __next__(self) -> Any:
        return self._log.follow(replace(self._step), self._generator.__next__)


class _NotedAsyncIterator(_NotedGenerator):
    def __aiter__(self) -> _NotedAsyncIterator:
        return self

    def __anext__(self) -> Any:
        return self._log.follow_async(replace(self._step), self._generator.__anext__)


def _with_subclasses(*kinds: type) -> dict[type, None]:
    """A user's own subclasses are left alone."""
    ours = [each for each in kinds if each.__module__.startswith("raft_actors.")]
    return {each: None for kind in ours for each in (kind, *_with_subclasses(*kind.__subclasses__()))}


def _public_methods(kind: type) -> Iterator[tuple[str, Callable[..., Any]]]:
    for name in dir(kind):
        is_public = not name.startswith("_") or name in SPECIAL_METHODS or name == "__contains__"
        if is_public and name not in LOCAL_METHODS and inspect.isfunction(method := inspect.getattr_static(kind, name)):
            yield name, method


def _requester_of(receiver: Any) -> Requester:
    requester: Requester
    match receiver:
        case Group() | AsyncGroup():
            requester = receiver._requester
        case BaseLease():
            requester = receiver._held.leases.calls
        case Election() | AsyncElection():
            requester = receiver._lock._calls
        case _:
            requester = receiver._calls
    return requester


def _cut(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else f"{text[: chars_max - 3]}..."
