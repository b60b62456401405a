"""Pickles locks, events, semaphores and queues with their flag, permits or items, and without their waiters.

After a crash the waiters are gone, and so is the code that would release what it has acquired. So a permit is saved as
free while a call or task that is still open holds it. But if a call ends without releasing its permit, the permit
is saved as acquired, because the class presumably releases it in a later call. An asyncio lock counts as a semaphore
with one permit.

A semaphore does not record who holds its permits. So each dirty check works that out, with three counts:

- *available*: the permits that the live semaphore could give out now.
- *balance*: the available permits, plus those held by `with` blocks, which show on the stacks of suspended coroutines.
  So only an explicit `acquire()` or `release()` moves the balance. If the balance has dropped since the last dirty
  check, the call that has run in between (the author) is *charged* with the difference.
- *saved*: the balance, plus the permits that are charged to calls which are still open. A restart has this many free.

For example, with a semaphore of 3 permits:

                                             available   balance   charged   saved
    call A awaits inside `async with`            2          3         -        3
    call B runs `acquire()`, and awaits          1          2        B: 1      3
    A leaves its block                           2          2        B: 1      3
    B returns without a `release()`              2          2         -        2

Suppose instead that a call C releases B's permit while B is open. The balance is 3 again, and B's charge would make 4.
So *saved* stays within the *limit*, the count that the semaphore began with, and B's charge ends. B and C then count as
having changed the state, because a retry of either would move a permit twice. A semaphore whose balance has exceeded
the limit, as a `Semaphore(0)` does, counts signals instead of permits, and has no limit. Neither has one whose first
count is unknown (`_first_limit`), because too low a limit would lose a permit.

The locks of `threading` are always saved as free. A `threading.Event` and a `queue.Queue` need no rule of their own,
because they consist of locks, conditions and plain values. A permit that a thread holds is saved as acquired: Python
does not show the `with` blocks of a running function.

The file's second duty is to notice a held `threading` lock, which could cause a deadlock (`has_met_held_lock`).

A call whose permit other code has released, like B above, raises `Interrupted` if the actor crashes before it ends.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.stored_names import LIMIT_ATTRIBUTE, new_primitive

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
    """The code that has made a change: a call, or the actor's background work, which always counts as open."""

    @property
    def is_open(self) -> bool: ...

    @property
    def is_background(self) -> bool: ...


@dataclass(slots=True)
class _Permits:
    """What is known about the permits of one lock or semaphore."""

    last_balance: int
    """The balance at the last dirty check, with which the next one compares."""
    highest_balance: int
    """The highest balance in this process."""
    limit: int | None
    """The number of permits that exist. None: that is unknown, or the semaphore counts signals."""
    charged: Counter[Author] = field(default_factory=Counter)
    """How many permits each open author has taken with `acquire()`, and has not released itself."""


def _first_limit(primitive: object, balance: int, author: Author | None) -> int | None:
    """Returns the limit of a lock or semaphore that no dirty check has met before."""
    if (bound := cpython.bound_of(primitive)) is not None:
        return bound
    # Only the check after `__init__` has no author. A call that has created the semaphore may have taken permits too.
    first_count = balance if author is None else None
    limit: int | None = vars(primitive).get(LIMIT_ATTRIBUTE, first_count)
    return limit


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
        last dirty check, or None if no call is to be charged, as during a start. `has_threads` returns whether the
        actor has threads of its own."""
        self._coroutines = coroutines
        self._author = author
        self._has_threads = has_threads
        self._permits: weakref.WeakKeyDictionary[Any, _Permits] = weakref.WeakKeyDictionary()
        self._in_blocks: Counter[int] | None = None
        """The open `with` blocks, by the id of their primitive. None until this dirty check needs them."""
        self.discharged: Final[set[Any]] = set()
        """The open calls whose permit other code has released. The dirty check takes them out, as its authors."""
        self.has_met_held_lock = False
        """Whether the latest dirty check has pickled a `threading` lock or semaphore that an open call may hold.

        This does not affect what is saved. calls/progress.py asks, through `LiveObject.has_held_lock`, before a sync
        method lets other calls run, as at a `yield`. If a lock is held, the method keeps the actor's mutex. Otherwise
        another call could take the mutex, block on the lock, and never give the mutex back."""

    def detach(self) -> None:
        """Drops the functions that refer to a discarded object, which has no further dirty check."""
        self._coroutines = lambda: ()
        self._author = lambda: None
        self._has_threads = lambda: False
        self.discharged.clear()

    def begin_dirty_check(self) -> None:
        self.has_met_held_lock = False
        self._in_blocks = None

    def follows(self, primitive: object) -> bool:
        """Whether this reducer counts the primitive's permits, and so has a weak reference to it.
        state/changes/entries.py asks, so as not to mistake that reference for one of the user's."""
        return primitive in self._permits

    def followed(self) -> list[Any]:
        """Returns the asyncio locks and the semaphores that dirty checks have met, for messages/lock_waits.py."""
        return list(self._permits)

    def reduce(self, primitive: Any) -> tuple[Any, ...]:
        """Returns a reduction (as `__reduce__` does) that builds the primitive as a restart should find it."""
        cls = type(primitive)
        if is_held(primitive):
            self.has_met_held_lock = True
        if cls in _THREAD_LOCKS:
            return _THREAD_LOCKS[cls], ()
        # The standard class that the primitive derives from. The table lists the attributes that hold its waiters.
        base = next(ancestor for ancestor in cls.__mro__ if ancestor in cpython.WAITER_ATTRIBUTES)
        state = {name: value for name, value in vars(primitive).items() if name not in cpython.WAITER_ATTRIBUTES[base]}
        if base is asyncio.Lock:
            balance = 1 if not primitive.locked() or self._held_in_blocks(primitive) > 0 else 0
            saved = self._permits_to_save(primitive, balance, initial_balance=1)
            state[cpython.LOCKED_ATTRIBUTE] = saved == 0
        elif base is asyncio.Semaphore:
            # A release gives its permit straight to a waiter. Until that waiter wakes, the permit stays in the balance.
            handed_over = cpython.permits_handed_over(primitive)
            available = state[cpython.PERMITS_ATTRIBUTE]
            balance = available + handed_over + self._held_in_blocks(primitive)
            state[cpython.PERMITS_ATTRIBUTE] = self._permits_to_save(primitive, balance, initial_balance=balance)
        elif base is threading.Semaphore:
            available = state[cpython.PERMITS_ATTRIBUTE]
            balance = available + self._held_in_blocks(primitive)
            self._ignore_drop_by_threads(primitive, balance)
            saved = self._permits_to_save(primitive, balance, initial_balance=balance)
            state[cpython.PERMITS_ATTRIBUTE] = saved
            # If more permits are saved than are available now, an open call or task holds the difference.
            if saved > vars(primitive)[cpython.PERMITS_ATTRIBUTE]:
                self.has_met_held_lock = True
        if base in (asyncio.Semaphore, threading.Semaphore):
            state.pop(LIMIT_ATTRIBUTE, None)  # so that it comes last, in a loaded semaphore as in a new one
            state[LIMIT_ATTRIBUTE] = self._permits[primitive].limit
        # At a load, `new_primitive` runs only `base.__init__`, which creates the empty lists of waiters, and takes a
        # condition's lock. `state` then replaces the other attributes.
        arguments = (cls, base, cpython.lock_of(primitive)) if base in _CONDITIONS else (cls, base)
        return new_primitive, arguments, state

    def _ignore_drop_by_threads(self, semaphore: threading.Semaphore, balance: int) -> None:
        """Keeps the author from being charged with permits that a thread may have taken.

        For example, a worker thread takes a permit while call A runs, and the balance drops from 3 to 2. The drop does
        not show who has caused it, so `_permits_to_save` would charge A. Lowering `last_balance` to 2 first hides the
        drop, and the permit is saved as acquired. A rise is not hidden, so a release still reduces A's charge."""
        author = self._author()
        is_in_a_call = author is not None and not author.is_background
        permits = self._permits.get(semaphore)
        if permits is not None and (self._has_threads() or not is_in_a_call):
            permits.last_balance = min(permits.last_balance, balance)

    def _held_in_blocks(self, primitive: object) -> int:
        """Returns how many open `with` blocks of the actor's coroutines are on this primitive."""
        if self._in_blocks is None:
            self._in_blocks = cpython.count_with_blocks(self._coroutines())
        return self._in_blocks[id(primitive)]

    def _permits_to_save(self, primitive: object, balance: int, *, initial_balance: int) -> int:
        """Charges the author with a drop of the balance, or reduces its charge after a rise. Returns the count *saved*
        of the table at the head of this file.

        `initial_balance`: the balance to compare with if no dirty check has met the primitive before. A lock begins
        with 1, so a call that creates and acquires a lock is charged. A semaphore does not record how many permits it
        began with, so its present balance is passed, and the author is not charged."""
        author = self._author()
        limit = _first_limit(primitive, initial_balance, author)
        permits = self._permits.setdefault(primitive, _Permits(initial_balance, initial_balance, limit))
        if author is not None:
            permits.charged[author] += permits.last_balance - balance
        permits.last_balance = balance
        permits.highest_balance = max(permits.highest_balance, balance)
        if permits.limit is not None and balance > permits.limit:
            permits.limit = None

        still_held = Counter[Author]()
        for holder, count in permits.charged.items():
            # Background work never ends. If calls release what it acquires, its charge would grow without a limit.
            held_count = min(count, permits.highest_balance - balance) if holder.is_background else count
            if holder.is_open and held_count > 0:
                still_held[holder] = held_count
        permits.charged = still_held
        self._end_charges_beyond_limit(permits)
        return balance + permits.charged.total()

    def _end_charges_beyond_limit(self, permits: _Permits) -> None:
        """A release does not say whose permit it returns, so the oldest charge ends first."""
        while permits.limit is not None and permits.last_balance + permits.charged.total() > permits.limit:
            holder = next(iter(permits.charged))
            permits.charged -= Counter([holder])
            if not holder.is_background:
                self.discharged.add(holder)
