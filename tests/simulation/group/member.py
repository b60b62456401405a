"""Simulated machines whose directory can be empty, so that they wait for an invitation to the group."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from raft_actors.application.applier import Applier
from raft_actors.core.entries import Genesis
from raft_actors.core.types import DirectoryId
from raft_actors.peer.engine import PeerEngine
from raft_actors.protocol.peer_messages import decode_join
from raft_actors.simulation.member.surroundings import BaseMember, PeerCall
from raft_actors.storage.interface import Storage
from tests.simulation.group.administration import AdministeredPeer
from tests.simulation.group.application import SteppedApplication


class InvitableMember(BaseMember):
    """Opens a directory, and accepts an invitation if that is empty."""

    directory_id: DirectoryId | None = None
    """The id of the current disk, or None before it is first opened."""
    empty: Storage | None = None
    """The storage of a process that waits for an invitation."""

    def running(self) -> PeerEngine:
        """The engine of a member that must be running."""
        assert self.engine is not None, f"member {self.member_id} is down"
        return self.engine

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


class Member(InvitableMember):
    """A machine of the rig, whose processes only queue their work."""

    peer: AdministeredPeer | None = None
    application: SteppedApplication | None = None

    @property
    def engine(self) -> PeerEngine | None:
        return None if self.peer is None else self.peer.engine

    @property
    def applier(self) -> Applier | None:
        """The running application's applier."""
        return None if self.application is None else self.application.applier

    def _run_peer(self, storage: Storage) -> None:
        self.peer = self._new_peer(storage)
        self.world.observer.process_started(self.member_id, "peer")

    def _new_peer(self, storage: Storage) -> AdministeredPeer:
        return AdministeredPeer(self, storage)

    def stop(self) -> None:
        """Ends the peer's process, or the process that waits for an invitation."""
        peer, self.peer, self.empty = self.peer, None, None
        if peer is not None:
            peer.end()

    def arrives(self, call: PeerCall, content: Any) -> None:
        if self.peer is not None:
            self.peer.receive(call, content)
        elif self.empty is not None:
            self._empty_is_called(call, content)
        else:
            self.world.network.fail(call, is_callee_dead=True)

    def notified(self, method: str, content: Any) -> bool:
        if self.peer is not None:
            self.peer.notified(method, content)
        return self.peer is not None
