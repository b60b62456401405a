"""Holds the clients through which a durable object reaches its store, and sends the object's commits.

A durable actor has its own connection, and sends each commit to the store separately. The entities of one host use the
subclass `SharedConnection` instead (entities/shared_parts.py), which joins their commits into one *group commit*.
`Dependencies.connect` chooses between the two (start/dependencies.py).
"""

from __future__ import annotations

from typing import Final

from raft_actors.kv import discovery
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.store import EncodedCommit
from raft_actors.kv.protocol.results import Committed


class StoreConnection:
    """The connection of one durable actor. Objects that share a process use a subclass. Thread-safe."""

    def __init__(self, settings: DurableSettings) -> None:
        """Raises what `kv.connect` does."""
        self.store: Final = discovery.connect(settings.store, timeout_s=settings.timeout_s, allow_pickle=False)
        self.encoder: Final = discovery.connect(settings.store, allow_pickle=settings.allow_pickle)
        """A second client, which only encodes the items of `kv.enqueue`. Unlike `store`, this client may use pickle, if
        the durable class's settings allow that."""

    def commit(self, commit: EncodedCommit) -> Committed:
        """Sends a commit that a subclass may join with the commits of other objects. The result may therefore also have
        the versions of keys that those objects have written.

        Some commits are never joined, so owner.py sends them without this method: those that take the head key, barrier
        writes, and commits that have queue items or may use the overdraft."""
        return commit.send(self.store)
