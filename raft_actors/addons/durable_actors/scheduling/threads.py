"""Finds the user's threads that could change a durable actor's attributes without taking the actor's mutex.

For example, a method starts `Thread(target=lambda: self.items.append(1))`. If a thread runs a method of the actor, the
method's wrapper reports that (commit/live.py). But this lambda has no wrapper. So `ActorThreads` examines each new
thread of the process, and reports those whose target, arguments or attributes lead to the actor.

Each dirty check calls `poll`. While such a thread runs, commit/live.py schedules further dirty checks, which save the
thread's changes. `starters` serves the warning about a thread that outlives its call (calls/watchdog.py).

A change by a thread or by a callback of the event loop belongs to a call only if a method of the actor makes it.
`asyncio.to_thread` shows which call that is. With `run_in_executor` or `Thread`, the change belongs to every open call.

A thread's change outside `kv.atomic` causes a warning. If the thread neither runs a method nor was given `self`, its
change goes unnoticed until the next call saves it. If it resizes a container while a call pickles that container, the
call raises `TypeMismatch`.
"""

from __future__ import annotations

import threading
from typing import Final

from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.pool import outside_pools
from raft_actors.addons.durable_actors.state.objects.parts import reachable

OBJECTS_MAX: Final = 200
"""The search for the actor follows references from a `Thread` object, and gives up after this many objects."""


class ActorThreads:
    """Examines each new thread of the process once. Only the holder of the actor's mutex may call `poll`."""

    def __init__(self, actor: object) -> None:
        self._actor = actor
        self._known = threading.enumerate()
        """All threads of the process at the last poll."""
        self.running: dict[threading.Thread, ActorCall | None] = {}
        """The threads whose target, arguments or attributes refer to the actor, as of the last poll. The value is the
        call that has started the thread, or None if that is unknown."""

    def poll(self, author: ActorCall | None = None) -> bool:
        """Returns whether a thread that refers to the actor is running, or was at the last poll. `author`: the call
        that has run since the last poll, and so counts as the starter of any new thread."""
        earlier = self.running
        threads = threading.enumerate()
        if threads != self._known:
            new_threads = set(outside_pools(threads)).difference(self._known)
            self._known = threads
            running = {thread: earlier[thread] for thread in threads if thread in earlier}
            for thread in new_threads:
                if self._has_the_actor(thread):
                    running[thread] = author
            self.running = running  # replaced as a whole, because the watchdog's thread reads it
        return bool(earlier or self.running)

    def starters(self) -> list[ActorCall]:
        """Returns the calls that have started a thread which still refers to the actor. Each thread is examined again,
        because an executor's thread may have referred to the actor only during one job."""
        calls = []
        for thread, call in self.running.items():
            if call is not None and thread.is_alive() and self._has_the_actor(thread):
                calls.append(call)
        return calls

    def _has_the_actor(self, thread: threading.Thread) -> bool:
        return any(part is self._actor for part in reachable([thread], limit=OBJECTS_MAX))
