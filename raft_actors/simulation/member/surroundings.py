"""What the processes of a simulated member need from outside. `World` (../world.py) provides it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from raft_actors.common.clock import Clock
from raft_actors.config import RaftConfig
from raft_actors.core.entries import Genesis
from raft_actors.core.settings import CoreSettings
from raft_actors.core.types import MemberId, RpcId
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.snapshots.files import FileOrder
from raft_actors.protocol.codec import Codec
from raft_actors.server.applier import Applier
from raft_actors.simulation.disks import DiskSyncs
from raft_actors.simulation.durations import Durations, draw_us
from raft_actors.simulation.observer import ObservedCall, Observer
from raft_actors.simulation.timeline import EventTimeline, MemberClock, SimulatedProcess


class BaseMember(ABC):
    """One machine, as its own processes and the other members see it."""

    def __init__(self, world: Surroundings, member_id: MemberId, clock: Clock) -> None:
        self.world = world
        self.clock = clock
        self.member_id = member_id
        """The machine's id for the fault rules and the observer."""
        self.number = member_id
        """The machine's id in Raft. It differs from `member_id` only on a machine that has replaced another."""

    @property
    @abstractmethod
    def engine(self) -> PeerEngine | None:
        """The running peer's engine."""

    @abstractmethod
    def arrives(self, call: PeerCall, content: Any) -> None:
        """Passes another peer's request to the process that runs now."""

    @abstractmethod
    def notified(self, method: str, content: Any) -> bool:
        """Passes a one-way message to the peer. Returns False if none runs."""


@dataclass(slots=True, eq=False)
class SimulatedCall:
    """A call of a peer or of a client, which ends once for its caller."""

    caller: SimulatedProcess | None
    """None for a client that can neither pause nor die."""
    method: str
    ended: Callable[[Any], object]
    """Takes the reply, or None if the call has failed."""
    observed: ObservedCall = field(default_factory=ObservedCall, init=False)
    is_open: bool = field(default=True, init=False)

    def end(self, outcome: str, reply: Any) -> None:
        if self.is_open:
            self.is_open = False
            self.observed.ended(outcome)
            self.ended(reply)


@dataclass(slots=True, eq=False)
class PeerCall(SimulatedCall):
    """One call between peers: a Raft RPC, the fetch of a snapshot slice, or an invitation."""

    src: MemberId
    callee: BaseMember
    rpc_id: RpcId | None = None
    """Only a Raft RPC has one."""


class PeerNetwork(Protocol):
    """Carries messages between peers. It may delay, lose or duplicate each."""

    def request(self, call: PeerCall, content: Any) -> None:
        """Carries `content` to `call.callee.arrives`."""

    def reply(self, call: PeerCall, content: Any) -> None:
        """Carries `content` to `call.ended`."""

    def fail(self, call: PeerCall, *, is_callee_dead: bool = False) -> None:
        """Carries None to `call.ended`."""

    def notify(self, src: MemberId | str, callee: BaseMember, method: str, content: Any) -> None:
        """Carries a one-way message to `callee.notified`."""


class Surroundings(ABC):
    """The surroundings of processes that only queue their work."""

    config: RaftConfig
    genesis: Genesis
    network: PeerNetwork
    observer: Observer
    rng: Random
    has_user_class = False
    """Whether the state machine is a user's class, and not the key-value store."""

    @abstractmethod
    def callee(self, process: SimulatedProcess, number: MemberId) -> BaseMember:
        """Returns the member that this process reaches when it calls `number`."""

    @abstractmethod
    def failed(self, member: BaseMember, why: str) -> None:
        """Receives an engine's decision to stop its member."""

    # -- a subclass can vary the members, and the form of their messages ----------------------------------------------

    def config_of(self, number: MemberId) -> RaftConfig:
        return self.config

    def core_settings(self) -> CoreSettings:
        return self.config.core()

    def encoded[T](self, encode: Callable[[T], bytes], message: T) -> Any:
        """Returns a message between peers in the form in which it travels."""
        return encode(message)

    def decoded[T](self, decode: Callable[[bytes], T], content: Any) -> T:
        """The inverse of `encoded`."""
        return decode(content)

    def carried[T](self, codec: Codec[T], message: T) -> T:
        """Returns the message as the other end of the socket between a peer and its server reads it."""
        return codec.decode(codec.encode(message))

    def loses_a_reference(self) -> bool:
        """Whether the snapshot slice that has just come through Ray's object store is lost."""
        return False


class TimedSurroundings(Surroundings):
    """The surroundings of processes whose work takes time."""

    timeline: EventTimeline
    durations: Durations
    syncs: DiskSyncs
    make_applier: Callable[..., Applier] = Applier

    def socket_us(self) -> int:
        """Draws the time of a message between a peer and its server."""
        return draw_us(self.rng, self.durations.socket_ms)

    def step_us(self) -> int:
        """Draws the time of a server's work on one call."""
        return draw_us(self.rng, self.durations.step_ms)

    def disk_us(self, member: BaseMember, order: FileOrder | None = None) -> int:
        """Draws the time of an operation on the member's log, or with an `order` on a snapshot file."""
        return draw_us(self.rng, self.durations.disk_ms)


class TimedMember(BaseMember):
    """A machine in `TimedSurroundings`."""

    world: TimedSurroundings
    clock: MemberClock
