"""What the entities of one host share, and an ordinary durable actor has for itself: clients, threads and observers."""

from __future__ import annotations

from typing import Final

from raft_actors.kv import discovery
from raft_actors.kv.durable_actors.commit.rounds import CommitRounds
from raft_actors.kv.durable_actors.monitoring.measuring import ActorObserver
from raft_actors.kv.durable_actors.scheduling.pool import WorkerPool
from raft_actors.kv.durable_actors.settings import DurableSettings


class StoreClients:
    """The connection of durable objects to their store."""

    def __init__(self, settings: DurableSettings) -> None:
        """Raises what `kv.connect` does."""
        self.store: Final = discovery.connect(settings.store, timeout_s=settings.timeout_s, allow_pickle=False)
        self.encoder: Final = discovery.connect(settings.store, allow_pickle=settings.allow_pickle)
        """A second client, which only encodes queue items, and may pickle them if the class allows that."""
        self.rounds: Final = CommitRounds(self.store)


class SharedParts:
    """The parts of one host. A durable object is an entity if it was built with them. Thread-safe."""

    def __init__(self, settings: DurableSettings) -> None:
        self.pool: Final = WorkerPool()
        """The threads for loads and commits. No method runs there, so a commit never queues behind methods."""
        self.observers: Final[list[ActorObserver]] = []
        self._settings = settings
        self._clients: list[StoreClients] = []

    def clients(self) -> StoreClients:
        """Connects at the first use, because a host may start while its store is down. Raises like `kv.connect`."""
        # Several threads may connect at once, or in an outage their timeouts would add up. All use the first result.
        if not self._clients:
            self._clients.append(StoreClients(self._settings))
        return self._clients[0]
