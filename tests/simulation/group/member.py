"""A simulated machine: starts and ends its peer process, and routes the messages that arrive."""

from __future__ import annotations

from typing import Any

from raft_actors.application.host import ApplicationHost
from raft_actors.clock import Clock
from raft_actors.core.entries import Genesis
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.engine import PeerEngine
from raft_actors.protocol.peer_messages import decode_join
from raft_actors.storage.interface import Storage
from tests.simulation.group.application import Application
from tests.simulation.group.peer import PeerProcess
from tests.simulation.group.world import Call, World


class Member:
    """One machine, with a peer and an application."""

    def __init__(self, world: World, member_id: MemberId, clock: Clock, number: MemberId | None = None) -> None:
        self.world = world
        self.clock = clock
        self.member_id = member_id
        """The id of this machine, which is never reused."""
        self.number = member_id if number is None else number
        """The slot number, by which the group knows the member."""
        self.directory_id: DirectoryId | None = None
        """The id of the current disk, or None before it is first opened."""
        self.empty: Storage | None = None
        """The storage of a process that waits for an invitation."""
        self.peer: PeerProcess | None = None
        self.application: Application | None = None

    @property
    def engine(self) -> PeerEngine | None:
        """The running peer's engine."""
        return None if self.peer is None else self.peer.engine

    @property
    def host(self) -> ApplicationHost | None:
        """The running application's host."""
        return None if self.application is None else self.application.host

    def running(self) -> PeerEngine:
        """The engine of a member that must be running."""
        assert self.engine is not None, f"member {self.member_id} is down"
        return self.engine

    # -- starts and ends ----------------------------------------------------------------------------------------------

    def start(self, storage: Storage, genesis: Genesis | None) -> None:
        """Starts a peer on this storage. An empty one gets `genesis`, or with None waits for an invitation."""
        self.directory_id = storage.recovered.incarnation.directory_id
        if storage.recovered.genesis is None:
            if genesis is None:
                self.empty = storage
                return
            storage.write_genesis(genesis)
        self._run(storage)

    def _run(self, storage: Storage) -> None:
        found = storage.recovered
        self.world.checks.recovered(found.incarnation.directory_id, found, found.snapshot)
        self.peer = self._new_peer(storage)
        self.world.checks.started(self)

    def _new_peer(self, storage: Storage) -> PeerProcess:
        return PeerProcess(self, storage)

    def stop(self) -> None:
        """Ends the peer's process, or the process that waits for an invitation."""
        peer, self.peer, self.empty = self.peer, None, None
        if peer is not None:
            peer.end()

    # -- what arrives -------------------------------------------------------------------------------------------------

    def arrives(self, call: Call, content: Any) -> None:
        """Passes another peer's request to the process that is here now."""
        if self.peer is not None:
            self.peer.receive(call, content)
        elif self.empty is not None:
            self._empty_is_called(call, content)
        else:
            self.world.network.fail(call, is_callee_dead=True)

    def _empty_is_called(self, call: Call, content: Any) -> None:
        """A peer that belongs to no group answers nothing, and accepts only an invitation for its own directory."""
        self.world.network.fail(call)
        storage = self.empty
        if call.method != "join" or storage is None:
            return
        join = decode_join(content)
        if join.directory_id != self.directory_id or join.genesis.group != self.world.genesis.group:
            self.world.count("invitation for another directory ignored")
            return
        self.world.count("directory joined")
        self.empty = None
        self.start(storage, join.genesis)

    def notified(self, method: str, content: Any) -> None:
        """Passes a one-way message to the peer, if one runs."""
        if self.peer is not None:
            self.peer.notified(method, content)
