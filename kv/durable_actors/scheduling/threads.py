"""Finds the threads that were given the actor, such as one whose target is a closure over `self`.

A method that runs in a thread announces itself (live.py). Any other function can change the state without a sign.
"""

from __future__ import annotations

import threading
from typing import Final

from raft_actors.kv.durable_actors.state.parts import reachable

OBJECTS_MAX: Final = 200
"""The most objects that the walk from one thread visits."""


class ActorThreads:
    """Looks at each new thread of the process once. Only the holder of the mutex polls."""

    def __init__(self, actor: object) -> None:
        self._actor = actor
        self._known = threading.enumerate()
        self.running: set[threading.Thread] = set()
        """The threads whose target, arguments or attributes refer to the actor, as of the last poll."""

    def poll(self) -> bool:
        """Returns whether such a thread is running, or was at the last poll."""
        earlier = self.running
        if (threads := threading.enumerate()) != self._known:
            new, self._known = set(threads).difference(self._known), threads
            self.running = earlier.intersection(threads).union(filter(self._has_the_actor, new))
        return bool(earlier or self.running)

    def _has_the_actor(self, thread: threading.Thread) -> bool:
        return any(each is self._actor for each in reachable([thread], limit=OBJECTS_MAX))
