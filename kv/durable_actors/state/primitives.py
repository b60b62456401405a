"""How locks, events, semaphores and queues are pickled: with their flag, permits or items, and without their waiters.

After a crash the waiters are gone, and so is the code that would release what it has acquired. So a permit is saved as
free while a call or task that is still open holds it. A permit that its call has left acquired is state: the class
hands out permits, and a later call releases this one. An asyncio lock counts as a semaphore with one permit.

The locks of `threading` are always saved as free. Its events, and `queue.Queue`, need no rule of their own, because
they consist of locks, conditions and plain values. A permit that a thread holds is saved as acquired: Python does not
show the `with` blocks of a running function.

This file reads private attributes of the standard library.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType, MethodType
from typing import Any, Final, Protocol

from raft_actors.kv.durable_actors.stored_names import new_primitive

_THREAD_LOCKS: Final[dict[type, Callable[[], object]]] = {
    type(threading.Lock()): threading.Lock,
    type(threading.RLock()): threading.RLock,
}
_UNSAVED: Final[dict[type, frozenset[str]]] = {
    asyncio.Lock: frozenset({"_loop", "_waiters"}),
    asyncio.Condition: frozenset({"_loop", "_waiters"}),
    asyncio.Event: frozenset({"_loop", "_waiters"}),
    asyncio.Semaphore: frozenset({"_loop", "_waiters"}),
    asyncio.Queue: frozenset({"_loop", "_getters", "_putters"}),
    threading.Condition: frozenset({"_waiters"}),
    threading.Semaphore: frozenset(),
}
"""The attributes of each class that keep the value which its constructor gives them."""
_CONDITIONS: Final = (asyncio.Condition, threading.Condition)
_ENTER: Final = asyncio.Lock.__aenter__.__code__
"""Locks, semaphores and conditions share this method."""


def is_primitive(kind: type) -> bool:
    return kind in _THREAD_LOCKS or issubclass(kind, tuple(_UNSAVED))


class PermitHolder(Protocol):
    """A call, or the actor's background work."""

    is_open: bool
    is_background: bool


@dataclass(slots=True)
class _Permits:
    free: int
    """At the last snapshot, including those that `with` blocks held."""
    acquired: Counter[PermitHolder] = field(default_factory=Counter)


class PrimitiveReducer:
    """Reduces the primitives of one object, and follows their permits from one snapshot to the next."""

    def __init__(
        self,
        coroutines: Callable[[], Iterable[object]] = tuple,
        author: Callable[[], PermitHolder | None] = lambda: None,
        has_threads: Callable[[], bool] = bool,
    ) -> None:
        """`coroutines` returns those of the actor's calls and tasks, and `author` who has run since the last
        snapshot."""
        self._coroutines = coroutines
        self._author = author
        self._has_threads = has_threads
        self._permits = weakref.WeakKeyDictionary[Any, _Permits]()
        self._in_blocks: Counter[int] | None = None

    def begin_snapshot(self) -> None:
        self._in_blocks = None

    def reduce(self, primitive: Any) -> tuple[Any, ...]:
        kind = type(primitive)
        if kind in _THREAD_LOCKS:
            return _THREAD_LOCKS[kind], ()
        base = next(each for each in kind.__mro__ if each in _UNSAVED)
        state = {name: value for name, value in vars(primitive).items() if name not in _UNSAVED[base]}
        if base is asyncio.Lock:
            is_free = not primitive.locked() or self._held_in_blocks(primitive) > 0
            state["_locked"] = self._free_after_a_crash(primitive, int(is_free), at_first=1) == 0
        elif base is asyncio.Semaphore:
            handed_over = sum(waiter.done() and not waiter.cancelled() for waiter in primitive._waiters or ())
            free = primitive._value + handed_over + self._held_in_blocks(primitive)
            state["_value"] = self._free_after_a_crash(primitive, free, at_first=free)
        elif base is threading.Semaphore:
            free, author = primitive._value + self._held_in_blocks(primitive), self._author()
            is_in_a_call = author is not None and not author.is_background
            if (permits := self._permits.get(primitive)) is not None and (self._has_threads() or not is_in_a_call):
                permits.free = min(permits.free, free)  # a thread may have taken the permits, so they get no holder
            state["_value"] = self._free_after_a_crash(primitive, free, at_first=free)
        return new_primitive, (kind, base, state["_lock"]) if base in _CONDITIONS else (kind, base), state

    def _held_in_blocks(self, primitive: object) -> int:
        if self._in_blocks is None:
            self._in_blocks = _count_blocks(self._coroutines())
        return self._in_blocks[id(primitive)]

    def _free_after_a_crash(self, primitive: object, free: int, *, at_first: int) -> int:
        """Adds the permits that open calls have taken with `acquire()`. What has changed since the last snapshot is
        the doing of its author."""
        permits = self._permits.setdefault(primitive, _Permits(at_first))
        if (author := self._author()) is not None:
            permits.acquired[author] += permits.free - free
        permits.free = free
        permits.acquired = Counter({each: n for each, n in permits.acquired.items() if n > 0 and each.is_open})
        return free + permits.acquired.total()


def _count_blocks(coroutines: Iterable[object]) -> Counter[int]:
    """Counts the `with` and `async with` blocks that these suspended coroutines are in, by the id of the primitive.

    A block keeps its `__aexit__` method on the stack of its coroutine, from before it awaits `__aenter__`."""
    blocks, seen, pending = Counter[int](), set[int](), list(coroutines)
    while pending:
        if id(coroutine := pending.pop()) in seen:
            continue
        seen.add(id(coroutine))
        stack = gc.get_referents(coroutine)
        if getattr(coroutine, "cr_code", None) is _ENTER:
            blocks.subtract(map(_lock_id, stack))
        for each, following in zip(stack, [*stack[1:], None], strict=False):
            if isinstance(manager := _exited_by(each, following), contextlib._GeneratorContextManagerBase):
                pending.append(manager.gen)
            elif manager is not None:
                blocks[_lock_id(manager)] += 1
            elif isinstance(each, CoroutineType | AsyncGeneratorType | GeneratorType):
                pending.append(each)
    return +blocks


def _lock_id(manager: object) -> int:
    return id(vars(manager)["_lock"] if isinstance(manager, asyncio.Condition) else manager)


def _exited_by(entry: object, following: object) -> object:
    """Returns the context manager whose `__aexit__` or `__exit__` this stack entry is. Python 3.14 keeps the function
    and its `self` as two entries."""
    if isinstance(entry, MethodType | FunctionType) and getattr(entry, "__name__", "") in ("__aexit__", "__exit__"):
        return getattr(entry, "__self__", following)
    return None
