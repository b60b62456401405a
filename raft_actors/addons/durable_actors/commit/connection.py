"""Holds the clients through which a durable object reaches its store.

A durable actor has a `StoreConnection` of its own, and sends each request separately. All entities of a host share one
`SharedConnection` (entities/host/shared_services.py), which batches their commits and their reads.
`Dependencies.connect` chooses between the two (start/dependencies.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.store import Encoded, Versioned, connect, unreserved


class CommitGroup(Protocol):
    """Sends the small commits of several objects together (entities/host/group_commit.py)."""

    def submit(self, committer: Any) -> None:
        """Takes over the duty to commit that `Committer`'s queue. Raises `RuntimeError` if no thread can start."""

    def note_call(self) -> None:
        """Counts a call that has begun to wait for its commit. The count decides when a group commit is sent."""


class StoreConnection:
    """The connection of one durable actor. Objects that share a process use a subclass. Thread-safe."""

    group: CommitGroup | None = None
    """None: the object sends its commits itself."""

    def __init__(self, settings: DurableSettings) -> None:
        """Raises what `kv.connect` does."""
        self.store: Final = unreserved(connect(settings.store, timeout_s=settings.timeout_s, allow_pickle=False))
        self.encoder: Final = connect(settings.store, allow_pickle=settings.allow_pickle)
        """A second client, which only encodes the items of `kv.enqueue`. Unlike `store`, this client may use pickle, if
        the durable class's settings allow that."""

    def read_at_once(self, keys: ActorKeys) -> dict[str, Versioned[Encoded]] | None:
        """Reads a state's head key, manifest and data in one atomic query, for `Loader.load_at_once`.

        Returns None if the state is too large for one query. A durable actor's connection always returns None, because
        an actor takes its head key before it reads. Raises the errors of a read."""
        return None

    def making_space[T](self, commit: Callable[[], T]) -> T:
        """Calls `commit`. If that raises `StoreFull`, a subclass may free space and call it again."""
        return commit()
