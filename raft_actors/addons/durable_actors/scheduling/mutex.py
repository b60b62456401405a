"""The mutex that lets one method of a durable actor run at a time, so that each change belongs to a known call.

Both threads and coroutines wait for the mutex, and neither `threading.Lock` nor `asyncio.Lock` can serve both. So each
of them adds a ticket to one queue, and the first ticket holds the mutex. A waiting call also watches the holder: if a
method keeps the others waiting for seconds, a warning names the method and says how to change it.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import Final

from raft_actors.addons.durable_actors.process.advice import RESUME_A_LOOP, warn_once
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter, Latch
from raft_actors.kv.errors import UseAio

SLOW_S: Final = 10.0
"""Seconds for which the holder of the mutex may keep other calls waiting before a warning is logged."""
SLOW_SYNC_S: Final = 1.0
"""The shorter limit for a sync actor with `max_concurrency`. In the plain class its methods would run side by side, so
the user does not expect any wait."""


@dataclass(slots=True, eq=False)
class _Ticket:
    """A place in the mutex's queue. `name` and `call`: as in `BodyMutex.acquire`."""

    name: str
    call: ActorCall | None
    granted: Latch | None = None
    """Opens when this ticket gets the mutex. None: the mutex was free, so the ticket never waited."""
    blocks_since_s: float | None = None
    """Since when this ticket has held the mutex while others wait."""


class BodyMutex:
    """A first-come, first-served mutex for threads and coroutines, under which the *bodies* of the user's methods run.
    Thread-safe."""

    def __init__(self, *, is_used_on_a_loop: bool) -> None:
        """`is_used_on_a_loop`: whether the durable class is async, so that its calls run on an event loop."""
        self._is_used_on_a_loop = is_used_on_a_loop
        self._lock = threading.Lock()
        self._tickets: list[_Ticket] = []  # an empty deque would take 760 bytes, and each entity has two mutexes

    def try_acquire(self, name: str, call: ActorCall | None = None) -> bool:
        with self._lock:
            if self._tickets:
                return False
            self._tickets.append(_Ticket(name, call))
            return True

    async def acquire(self, waiter: CallWaiter, name: str, call: ActorCall | None = None) -> None:
        """Waits for the mutex. `name`: what a warning calls the code that acquires it. `call`: that code's call, if
        any.

        Raises `UseAio` if sync code would have to wait in an async object's event loop, which the holder may need."""
        if self.try_acquire(name, call):
            return
        # Sync code has a `Blocking` waiter, whose `may_call_store` is false in the thread of an event loop.
        would_block_the_loop = self._is_used_on_a_loop and isinstance(waiter, Blocking) and not waiter.may_call_store
        if would_block_the_loop:
            raise UseAio(
                f"{name} would block the event loop on which another call of this object runs, and nothing was done: "
                "await that call first, or make this method `async def`"
            )
        granted = Latch()
        ticket = _Ticket(name, call, granted)
        try:
            with self._lock:
                self._tickets.append(ticket)
                if len(self._tickets) == 1:
                    return  # the holder has left since `try_acquire`
            while not granted.is_open:
                next_check_s = self.check_holder(call)
                await waiter.wait(granted, next_check_s)
        except BaseException:
            self._leave(ticket)
            raise

    def release(self) -> None:
        self._leave(self._tickets[0])

    def _leave(self, ticket: _Ticket) -> None:
        """Removes a ticket, whether it holds the mutex or waits. If it held the mutex, the next ticket gets the
        mutex."""
        with self._lock:
            held_mutex = self._tickets[0] is ticket
            self._tickets.remove(ticket)
            if not held_mutex or not self._tickets:
                return
            successor = self._tickets[0]
            successor.blocks_since_s = time.monotonic() if len(self._tickets) > 1 else None
        assert successor.granted is not None, "it arrived while the mutex was held"
        successor.granted.open()

    @property
    def has_waiters(self) -> bool:
        return len(self._tickets) > 1

    def is_contended_for_long(self) -> bool:
        """Whether the holder has kept others waiting for `SLOW_SYNC_S`. Only the holder may call this.
        calls/progress.py then warns of a method that cannot release the mutex because a `threading` lock is held."""
        since_s = self._tickets[0].blocks_since_s
        return since_s is not None and time.monotonic() - since_s >= SLOW_SYNC_S

    def check_holder(self, waiting: ActorCall | None = None) -> float:
        """Warns once if the holder has kept others waiting for too long. Returns the seconds until the next check.
        `waiting`: the call that waits for the mutex, if the waiting code is a call.

        There are two warnings. In a sync actor with threads, a waiting call explains after 1 s (`SLOW_SYNC_S`) that
        sync methods run one at a time. After 10 s (`SLOW_S`), any waiting code warns of a possible deadlock."""
        with self._lock:
            if not self._tickets:
                return SLOW_S
            holder = self._tickets[0]
            now_s = time.monotonic()
            if holder.blocks_since_s is None:
                holder.blocks_since_s = now_s
            blocked_s = now_s - holder.blocks_since_s
        if holder.call is not None and holder.call.warn_if_slow is not None:
            return SLOW_S  # the holder delivers a message, and messages/blocked_calls.py has its own warning
        # In an actor without an event loop, a call waits here only if the actor runs its calls in several threads.
        is_threaded = waiting is not None and not self._is_used_on_a_loop
        if is_threaded:
            if blocked_s < SLOW_SYNC_S:
                return SLOW_SYNC_S - blocked_s
            if holder.call is not None:
                _warn_of_sync_method(holder.call)
        if blocked_s < SLOW_S:
            check_every_s = SLOW_SYNC_S if is_threaded else SLOW_S  # the next holder may need the first warning
            return min(SLOW_S - blocked_s, check_every_s)
        warn_once(
            "%s has kept the other calls of its durable actor waiting for %g s, because it runs alone: if it waits "
            "for one of them or for their lock, make it an `async def` method without @kv.exclusive or @kv.once; "
            "if it waits for a thread, that thread must not use kv.atomic, kv.enqueue or a @kv.once method",
            holder.name,
            SLOW_S,
        )
        return SLOW_S


def _warn_of_sync_method(call: ActorCall) -> None:
    """Warns of a slow sync method. The advice would not fit a holder that is no method, a method that has asked to run
    alone (`kv.exclusive`, `kv.once`), or a `kv.resumable` loop with `kv.atomic` blocks, which lets other calls run."""
    if call.method is None or call.method.is_all_or_nothing or call.commits_in_steps:
        return
    warn_once(
        "%s has kept other calls waiting for %g s, because the sync methods of a durable actor run one at a time, even "
        "with max_concurrency: make the method `async def`, with `await asyncio.to_thread(...)` for slow work, and an "
        "asyncio event, lock or queue for a wait%s",
        call.name,
        SLOW_SYNC_S,
        f". If it is a loop, leave it sync, {RESUME_A_LOOP}" if call.method.can_be_resumable else "",
    )
