"""The simulated machines of the rig."""

from __future__ import annotations

from typing import Any

from raft_actors.peer.engine import PeerEngine
from raft_actors.server.applier import Applier
from raft_actors.simulation.member.invitable import InvitableMember
from raft_actors.simulation.member.surroundings import PeerCall
from raft_actors.storage.interface import Storage
from tests.simulation.group.administration import AdministeredPeer
from tests.simulation.group.application import SteppedApplication


class CheckedMember(InvitableMember):
    """A member whose engine the tests read."""

    def running(self) -> PeerEngine:
        """The engine of a member that must be running."""
        assert self.engine is not None, f"member {self.member_id} is down"
        return self.engine


class Member(CheckedMember):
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
