"""What a simulated member needs from its surroundings: `World`, and the `Network` that carries each `Call`."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from raft_actors.config import RaftConfig
from raft_actors.core.entries import Genesis
from raft_actors.core.types import CoreSettings, MemberId, RpcId
from tests.simulation.group.checks import Checks
from tests.simulation.group.steps import Step

if TYPE_CHECKING:
    from tests.simulation.group.member import Member
    from tests.simulation.group.peer import PeerProcess


@dataclass(slots=True, eq=False)
class Call:
    """One call between peers: a Raft RPC, the fetch of a snapshot slice, or an invitation."""

    caller: PeerProcess
    callee: Member
    method: str
    ended: Callable[[Any], object]
    """Takes the reply, or None if the call has failed."""
    rpc_id: RpcId | None = None
    """Only a Raft RPC has one."""


class Network(Protocol):
    """Carries messages between peers. It may delay, lose or duplicate each."""

    def request(self, call: Call, content: Any) -> None:
        """Carries `content` to `call.callee.arrives`."""

    def reply(self, call: Call, content: Any) -> None:
        """Carries `content` to `call.ended`."""

    def fail(self, call: Call, *, is_callee_dead: bool = False) -> None:
        """Carries None to `call.ended`."""

    def notify(self, src: MemberId | str, callee: Member, method: str, content: Any) -> None:
        """Carries a one-way message to `callee.notified`."""


class World(ABC):
    """The surroundings of a group's members: the rig's `SteppedGroup`, or the simulator's `Simulation`."""

    checks: Checks
    genesis: Genesis
    network: Network
    rng: random.Random
    uses_codec = True
    """Whether messages travel as bytes. The frozen objects themselves are faster."""

    def encoded(self, encode: Callable[[Any], bytes], message: Any) -> Any:
        """Returns the message in the form in which it travels."""
        return encode(message) if self.uses_codec else message

    def decoded(self, decode: Callable[[bytes], Any], content: Any) -> Any:
        """The inverse of `encoded`."""
        return decode(content) if self.uses_codec else content

    def carried(self, codec: Any, message: Any) -> Any:
        """Returns the message as the other end of the socket between a peer and its application reads it."""
        return codec.decode(codec.encode(message)) if self.uses_codec else message

    @abstractmethod
    def config_of(self, number: MemberId) -> RaftConfig:
        """Returns the config of the member in this slot."""

    @abstractmethod
    def core_settings(self) -> CoreSettings:
        """Returns the settings of every member's Raft core."""

    @abstractmethod
    def callee(self, process: Any, number: MemberId) -> Member:
        """Returns the member that this process reaches when it calls the slot."""

    @abstractmethod
    def noted(self, peer: PeerProcess, kind: str, details: dict[str, Any]) -> None:
        """Receives an engine's note, such as a new role or a snapshot."""

    @abstractmethod
    def failed(self, peer: PeerProcess, why: str) -> None:
        """Receives an engine's decision to stop its member."""

    # -- only the simulator overrides these ---------------------------------------------------------------------------

    def count(self, what: str) -> None:  # noqa: B027
        """Counts a rare situation."""

    def snapshot_step(self, step: Step, member: Member) -> None:  # noqa: B027
        """A snapshot is a step further at this member."""

    def loses_a_reference(self) -> bool:
        """Whether the bytes of a slice, which came through an object store, are not there any more."""
        return False
