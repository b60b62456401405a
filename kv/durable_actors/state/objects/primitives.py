"""Pickles locks, events, semaphores and queues with their flag, permits or items, and without their waiters.

After a crash the waiters are gone, and so is the code that would release what it has acquired. So a permit is saved as
free while a call or task that is still open holds it. But if a call ends without releasing its permit, the permit
is saved as acquired, because the class presumably releases it in a later call. An asyncio lock counts as a semaphore
with one permit.

For example, a semaphore has 3 permits, and a call acquires one and awaits. Dirty checks save 3 free permits while that
call is open. If the call returns without a release, the next dirty check saves 2.

The locks of `threading` are always saved as free. A `threading.Event` and a `queue.Queue` need no rule of their own,
because they consist of locks, conditions and plain values. A permit that a thread holds is saved as acquired: Python
does not show the `with` blocks of a running function.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.stored_names import new_primitive

_THREAD_LOCKS: Final[dict[type, Callable[[], object]]] = {
    type(threading.Lock()): threading.Lock,
    type(threading.RLock()): threading.RLock,
}
_CONDITIONS: Final = (asyncio.Condition, threading.Condition)


def is_held(value: Any) -> bool:
    """Whether the value is a `threading` lock or condition that this thread may hold. Only "may", because a
    `threading.Lock` does not record which thread holds it."""
    lock = cpython.lock_of(value) if issubclass(type(value), threading.Condition) else value
    return type(lock) in _THREAD_LOCKS and cpython.may_hold(lock)


class Author(Protocol):
    """The code that has made a change: a call, or the actor's background work."""

    @property
    def is_open(self) -> bool: ...

    @property
    def is_background(self) -> bool: ...


@dataclass(slots=True)
class _Permits:
    """What is known about the permits of one lock or semaphore."""

    free: int
    """The free permits at the last dirty check, including those that `with` blocks held."""
    acquired: Counter[Author] = field(default_factory=Counter)
    """How many permits each open author has taken with `acquire()`, and not released."""


class PrimitiveReducer:
    """Pickles the locks, events, semaphores and queues (the primitives) of one durable object, and follows their
    permits from one dirty check to the next."""

    def __init__(
        self,
        coroutines: Callable[[], Iterable[object]] = lambda: (),
        author: Callable[[], Author | None] = lambda: None,
        has_threads: Callable[[], bool] = lambda: False,
    ) -> None:
        """`coroutines` returns the coroutines of the actor's calls and tasks. `author` returns who has run since the
        last dirty check. `has_threads` returns whether the actor has threads of its own."""
        self._coroutines = coroutines
        self._author = author
        self._has_threads = has_threads
        self._permits = weakref.WeakKeyDictionary[Any, _Permits]()
        self._in_blocks: Counter[int] | None = None
        """The open `with` blocks, by the id of their primitive. None until this dirty check needs them."""
        self.has_met_held_lock = False
        """Whether this dirty check has met a `threading` lock or permit that an open call may hold."""

    def detach(self) -> None:
        """Drops the functions that refer to a discarded object, which has no further dirty check."""
        self._coroutines = lambda: ()
        self._author = lambda: None
        self._has_threads = lambda: False

    def begin_dirty_check(self) -> None:
        self.has_met_held_lock = False
        self._in_blocks = None

    def follows(self, primitive: object) -> bool:
        """Whether this reducer counts the primitive's permits, and so has a weak reference to it."""
        return primitive in self._permits

    def followed(self) -> list[Any]:
        """Returns the locks and semaphores that dirty checks have met."""
        return list(self._permits)

    def reduce(self, primitive: Any) -> tuple[Any, ...]:
        """Returns a reduction that builds the primitive as a restart should find it."""
        cls = type(primitive)
        if is_held(primitive):
            self.has_met_held_lock = True
        if cls in _THREAD_LOCKS:
            return _THREAD_LOCKS[cls], ()
        # The standard class that the primitive derives from. The table lists the attributes that hold its waiters.
        base = next(ancestor for ancestor in cls.__mro__ if ancestor in cpython.WAITER_ATTRIBUTES)
        state = {name: value for name, value in vars(primitive).items() if name not in cpython.WAITER_ATTRIBUTES[base]}
        if base is asyncio.Lock:
            is_free = not primitive.locked() or self._held_in_blocks(primitive) > 0
            free = 1 if is_free else 0
            state[cpython.LOCKED_ATTRIBUTE] = self._free_after_a_crash(primitive, free, at_first=1) == 0
        elif base is asyncio.Semaphore:
            # Permits that a release has given to waiters which have not woken yet.
            handed_over = cpython.permits_handed_over(primitive)
            free = state[cpython.PERMITS_ATTRIBUTE] + handed_over + self._held_in_blocks(primitive)
            state[cpython.PERMITS_ATTRIBUTE] = self._free_after_a_crash(primitive, free, at_first=free)
        elif base is threading.Semaphore:
            free = state[cpython.PERMITS_ATTRIBUTE] + self._held_in_blocks(primitive)
            self._allow_for_threads(primitive, free)
            state[cpython.PERMITS_ATTRIBUTE] = self._free_after_a_crash(primitive, free, at_first=free)
            # If more permits are saved as free than are free now, an open call or task holds the difference.
            if state[cpython.PERMITS_ATTRIBUTE] > vars(primitive)[cpython.PERMITS_ATTRIBUTE]:
                self.has_met_held_lock = True
        arguments = (cls, base, cpython.lock_of(primitive)) if base in _CONDITIONS else (cls, base)
        return new_primitive, arguments, state

    def _allow_for_threads(self, semaphore: threading.Semaphore, free: int) -> None:
        """If a thread may have taken the missing permits, lowers the last dirty check's count to `free`. Then
        `_free_after_a_crash` sees no drop, and the permits are saved as acquired."""
        author = self._author()
        is_in_a_call = author is not None and not author.is_background
        permits = self._permits.get(semaphore)
        if permits is not None and (self._has_threads() or not is_in_a_call):
            permits.free = min(permits.free, free)

    def _held_in_blocks(self, primitive: object) -> int:
        """Returns how many open `with` blocks of the actor's coroutines are on this primitive."""
        if self._in_blocks is None:
            self._in_blocks = cpython.count_with_blocks(self._coroutines())
        return self._in_blocks[id(primitive)]

    def _free_after_a_crash(self, primitive: object, free: int, *, at_first: int) -> int:
        """Returns the number of permits to save as free: `free`, and those that open calls have taken with `acquire()`.

        If `free` has changed since the last dirty check, this dirty check's author has taken or released the
        difference. For example, `free` drops from 3 to 2 while call A runs, so A has one permit. The result is 2 + 1 as
        long as A is open, and 2 once A has ended.

        `at_first`: stands for the last dirty check's count if the primitive is new."""
        permits = self._permits.setdefault(primitive, _Permits(at_first))
        author = self._author()
        if author is not None:
            permits.acquired[author] += permits.free - free
        permits.free = free
        still_held = {holder: count for holder, count in permits.acquired.items() if count > 0 and holder.is_open}
        permits.acquired = Counter(still_held)
        return free + permits.acquired.total()
