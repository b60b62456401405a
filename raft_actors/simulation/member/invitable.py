"""A simulated machine whose directory can be empty, so that it waits for an invitation to the group."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from raft_actors.core.entries import Genesis
from raft_actors.core.types import DirectoryId
from raft_actors.protocol.peer_messages import decode_join
from raft_actors.simulation.member.surroundings import BaseMember, PeerCall
from raft_actors.storage.interface import Storage


class InvitableMember(BaseMember):
    """Opens a directory, and accepts an invitation if that is empty."""

    directory_id: DirectoryId | None = None
    """The id of the current disk, or None before it is first opened."""
    empty: Storage | None = None
    """The storage of a process that waits for an invitation."""

    def start_on(self, storage: Storage, genesis: Genesis | None) -> None:
        """Starts a peer on this storage. An empty one gets `genesis`, or with None waits for an invitation."""
        self.directory_id = storage.recovered.incarnation.directory_id
        if storage.recovered.genesis is None:
            if genesis is None:
                self.empty = storage
                return
            storage.write_genesis(genesis)
        self._run_peer(storage)

    @abstractmethod
    def _run_peer(self, storage: Storage) -> None:
        """Starts a peer on a storage with a genesis."""

    def _empty_is_called(self, call: PeerCall, content: Any) -> None:
        """A peer that belongs to no group answers nothing, and accepts only an invitation for its own directory."""
        self.world.network.fail(call)
        storage = self.empty
        if call.method != "join" or storage is None:
            return
        join = decode_join(content)
        if join.directory_id != self.directory_id or join.genesis.group != self.world.genesis.group:
            self.world.observer.count("invitation for another directory ignored")
            return
        self.world.observer.count("directory joined")
        self.empty = None
        self.start_on(storage, join.genesis)
