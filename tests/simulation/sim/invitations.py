"""Simulates the `join` calls with which a leader invites members that have no log yet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeAlias

from raft_actors.core.types import DirectoryId, MemberId, RpcId
from raft_actors.faults.model.rules import Message, Part
from raft_actors.protocol.peer_messages import Join, encode_join
from tests.simulation.sim.transfers import Fetch

if TYPE_CHECKING:
    from tests.simulation.sim.peer import PeerProcess

METHOD: Final = "join"


@dataclass(frozen=True, slots=True, eq=False)
class Invitation:
    """One call that invites a member."""

    to: MemberId


CallId: TypeAlias = RpcId | Fetch | Invitation
"""Identifies a call between peers: a Raft RPC, a fetch of a snapshot slice, or an invitation."""


class Invitations:
    """The open invitations of one peer process."""

    def __init__(self, process: PeerProcess) -> None:
        self._process = process
        self._open: set[Invitation] = set()

    def invite(self, to: MemberId, directory_id: DirectoryId) -> None:
        """Implements `Ports.invite`."""
        process, world, invitation = self._process, self._process.member.world, Invitation(to)
        callee = world.callee(process, to)
        self._open.add(invitation)
        world.network.send(
            Message(process.member.member_id, callee.member_id, METHOD, Part.REQUEST),
            None,
            lambda content: callee.arrives(process, invitation, content),
            encode_join(Join(directory_id=directory_id, genesis=world.genesis)),
            lambda delay_us: process.fail_call(invitation, delay_us),
        )

    def ended(self, invitation: Invitation) -> None:
        """Reports the end of the call to the engine, only once, as Ray does."""
        if invitation in self._open:
            self._open.remove(invitation)
            self._process.engine.invitations.ended(invitation.to)
