"""Reads the states of the entities that one host activates at the same time, in one query.

Suppose that Bob and Eve are activated while the query for Ann is in flight. Bob's thread waits for that query's end,
and then sends one query for Bob and Eve. Like a group commit, that query first waits briefly for as many
activations as there were at the end of the last one (commit/gathering.py). A lone activation never waits.
"""

from __future__ import annotations

import copy
import threading
import time
from dataclasses import dataclass, field
from typing import Any, Final

from raft_actors.errors import RaftActorsError
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.commit.gathering import Gathering
from raft_actors.kv.durable_actors.entities.host.group_commit import GAP_S_MAX
from raft_actors.kv.durable_actors.layout import ActorKeys
from raft_actors.kv.durable_actors.store import read_ranges
from raft_actors.kv.protocol.encoded import Encoded, Versioned

STATES_MAX: Final = 128
WAIT_S_MAX: Final = 0.05
"""The longest wait for the previous query. In an outage that query takes a whole timeout."""


@dataclass(slots=True)
class _Query:
    states: list[ActorKeys] = field(default_factory=list)
    ended: threading.Event = field(default_factory=threading.Event)
    found: list[dict[str, Versioned[Encoded]] | None] = field(default_factory=list)
    failure: Any = None


class GroupReader:
    """Thread-safe."""

    def __init__(self, store: Client) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._next: _Query | None = None
        """The query that further states may still join."""
        self._last_ended: threading.Event | None = None
        self._arrivals: list[None] = []
        """Has an item for each state since the last query left."""
        self._gathering = Gathering(self._arrivals, self._lock, GAP_S_MAX)

    def read(self, keys: ActorKeys) -> dict[str, Versioned[Encoded]] | None:
        """Does what `StoreConnection.read_at_once` describes."""
        with self._lock:
            if self._next is None or len(self._next.states) == STATES_MAX:
                self._next = _Query()
            query, position = self._next, len(self._next.states)
            query.states.append(keys)
            self._arrivals.append(None)
            self._gathering.note_arrival()
        if position:
            query.ended.wait()
        else:
            self._send(query)
        if query.failure is not None:  # an error is copied, because its entity may change the `outcome`
            raise copy.copy(query.failure)
        return query.found[position]

    def _send(self, query: _Query) -> None:
        if self._last_ended is not None:
            self._last_ended.wait(WAIT_S_MAX)
        with self._lock:
            self._gathering.wait()
            self._arrivals.clear()
            self._next, self._last_ended = None if self._next is query else self._next, query.ended
        query.found, began_s = [None] * len(query.states), time.monotonic()
        try:
            query.found = read_ranges(self._store, [(x.data, x.head, x.manifest) for x in query.states])
        except RaftActorsError as failure:
            query.failure = copy.copy(failure)
        finally:
            with self._lock:
                self._gathering.note_duration(time.monotonic() - began_s)
                self._gathering.expected_count = min(len(query.states) + len(self._arrivals), STATES_MAX)
            query.ended.set()
