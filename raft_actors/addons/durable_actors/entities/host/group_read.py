"""Reads the states of the entities that one host activates at the same time, in one query.

Suppose that Bob and Eve are activated while the query for Ann is in flight. Bob's thread waits for that query's end,
and then sends one query for Bob and Eve.

Before it sends, Bob's thread also waits briefly for a third entity. Three activations were under way when Ann's query
ended, so there are probably three callers, and Ann's caller may activate its next entity at once. `Gathering`
(commit/gathering.py) does that waiting. With a single caller, only one entity is expected, so no query waits.
"""

from __future__ import annotations

import copy
import threading
import time
from dataclasses import dataclass, field
from typing import Final

from raft_actors.addons.durable_actors.commit.gathering import Gathering
from raft_actors.addons.durable_actors.entities.host.group_commit import GAP_S_MAX
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.store import Client, Encoded, Versioned, read_ranges
from raft_actors.errors import RaftActorsError

STATES_MAX: Final = 128
WAIT_S_MAX: Final = 0.05
"""The longest wait for the previous query. In an outage that query takes a whole timeout."""


@dataclass(slots=True)
class _Query:
    """One request to the store, and its outcome. The thread of the first state sends it, and then sets `ended`."""

    states: list[ActorKeys] = field(default_factory=list)
    ended: threading.Event = field(default_factory=threading.Event)
    found: list[dict[str, Versioned[Encoded]] | None] = field(default_factory=list)
    """The stored keys of each of the `states`. None: that state has to be read alone."""
    failure: RaftActorsError | None = None


class GroupReader:
    """Joins the reads of several threads into one query. Thread-safe."""

    def __init__(self, store: Client) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._next: _Query | None = None
        """The query that further states may still join."""
        self._last_ended: threading.Event | None = None
        """The `ended` of the query that was sent last. None before the first query."""
        self._arrivals: list[None] = []
        """Has an item for each state since the last query left. `Gathering` reads the length."""
        self._gathering = Gathering(self._arrivals, self._lock, GAP_S_MAX)

    def read(self, keys: ActorKeys) -> dict[str, Versioned[Encoded]] | None:
        """Returns an entity's head key, manifest and data as of one moment, or None if the state is too large for the
        query. Blocks the thread that loads the entity, and raises the errors of a read. A load calls this through
        `read_at_once` (shared_services.py)."""
        with self._lock:
            if self._next is None or len(self._next.states) == STATES_MAX:
                self._next = _Query()
            query = self._next
            position = len(self._next.states)
            query.states.append(keys)
            self._arrivals.append(None)
            self._gathering.note_arrival()
        if position == 0:  # the first thread sends the query for all
            self._send(query)
        else:
            query.ended.wait()
        if query.failure is not None:
            # Each entity gets its own copy, because it may set the error's `outcome`: whether its call may have run.
            raise copy.copy(query.failure)
        return query.found[position]

    def _send(self, query: _Query) -> None:
        """Waits for the previous query and for further states, reads all the states, and wakes their threads."""
        if self._last_ended is not None:
            self._last_ended.wait(WAIT_S_MAX)
        with self._lock:
            self._gathering.wait()  # releases the lock while it waits, so that other threads can join the query
            self._arrivals.clear()
            if self._next is query:  # otherwise the query is full, and `read` has begun another
                self._next = None
            self._last_ended = query.ended
        query.found = [None] * len(query.states)  # after an unexpected exception, the other threads read alone
        began_s = time.monotonic()
        try:
            query.found = read_ranges(self._store, [(keys.data, keys.head, keys.manifest) for keys in query.states])
        except RaftActorsError as failure:
            query.failure = copy.copy(failure)  # without the traceback, which would lead back to `query`
        finally:
            with self._lock:
                # Tell the next query how long to wait for each further state, and how many states to expect.
                self._gathering.note_duration(time.monotonic() - began_s)
                self._gathering.expected_count = min(len(query.states) + len(self._arrivals), STATES_MAX)
            query.ended.set()
