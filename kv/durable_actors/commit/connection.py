"""Holds the clients through which a durable object reaches its store, and sends the object's commits.

A durable actor sends each commit by itself. A subclass can be handed in (start/dependencies.py), for example to join
the commits of many entities into a group commit.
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
        """A second client, which only encodes queue items, and may pickle them if the class allows that."""

    def commit(self, commit: EncodedCommit) -> Committed:
        """Sends an ordinary commit of a state. The result may have the versions of further keys."""
        return commit.send(self.store)
