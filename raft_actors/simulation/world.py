"""`World`: the members of one store, with their network and disks, on one timeline."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from random import Random

from raft_actors.config import RaftConfig
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.rules import Rules
from raft_actors.core.settings import DEFAULT_RULES, CoreSettings
from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId, MemberId
from raft_actors.faults.model.plan import Plan
from raft_actors.peer.status import PeerState
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.server.machine import MachineSource
from raft_actors.simulation.client_calls import ClientCall
from raft_actors.simulation.disks import DiskSyncs
from raft_actors.simulation.durations import Durations
from raft_actors.simulation.member.member import SimulatedMember
from raft_actors.simulation.member.memory_storage import MemoryDisk
from raft_actors.simulation.member.surroundings import BaseMember, TimedSurroundings
from raft_actors.simulation.member.timed_peer import TimedPeer
from raft_actors.simulation.network import SimulatedNetwork
from raft_actors.simulation.observer import Observer
from raft_actors.simulation.timeline import EventTimeline, MemberClock, SimulatedProcess


class World(TimedSurroundings):
    """Members 0 to `members - 1`, which are down until `start`. Time passes only in `timeline.play_until`.

    Args:
        members: How many voters there are.
        seed: Decides every delay, timeout and fault.
        config: The settings of every member.
        settings: The server's encoded settings, for the genesis record.
        make_machine: Creates each server's state machine.
        durations: How long links and disks take.
        observer: Learns what happens.
        name: The store's name.
        has_user_class: Whether the state machine is a user's class, and not the key-value store.
        rules: Raft's rules, for every member.
    """

    network: SimulatedNetwork

    def __init__(
        self,
        members: int,
        seed: int,
        config: RaftConfig,
        settings: bytes,
        make_machine: MachineSource,
        durations: Durations | None = None,
        observer: Observer | None = None,
        *,
        name: str = "simulated",
        has_user_class: bool = False,
        rules: Rules = DEFAULT_RULES,
    ) -> None:
        self.config = config
        self.rules = rules
        self.make_machine = make_machine
        self.durations = durations or Durations()
        self.observer = observer or Observer()
        self.has_user_class = has_user_class
        self.rng = Random(seed if seed >= 0 else str(seed))  # Random ignores the sign of an int
        self.timeline = EventTimeline()
        self.plan = Plan()
        """The faults of the network and the disks. Call `plan_changed` after changing it."""
        self.network = SimulatedNetwork(self, self.plan)
        self.syncs = DiskSyncs(self.timeline, self.plan)
        self.members: dict[MemberId, SimulatedMember] = {}
        """The machine of each member that has one now."""
        self.retired: list[SimulatedMember] = []
        """The machines of the members that were removed or replaced, oldest first."""
        self.genesis = genesis_of(name, self._add_members(members), settings)

    def _add_members(self, count: int) -> list[Member]:
        """Fills `members`, and returns their rows in the first configuration."""
        machines = map(self.add_machine, map(MemberId, range(count)))
        return [Member(member_id=each.number, directory_id=each.disk.directory_id, voter=True) for each in machines]

    def add_machine(self, member_id: MemberId) -> SimulatedMember:
        """Gives the member a machine with an empty disk, whose processes are down."""
        disk = MemoryDisk(DirectoryId(self.rng.randbytes(DIRECTORY_ID_BYTES)))
        self.members[member_id] = SimulatedMember(self, member_id, MemberClock(self.timeline), disk, self.make_machine)
        return self.members[member_id]

    def retire(self, member_id: MemberId) -> None:
        """Switches the member's machine off permanently."""
        self.retired.append(machine := self.members.pop(member_id))
        machine.is_retired = True
        machine.kill()
        self.observer.event_reported(member_id, "state", {"state": PeerState.KILLED.value})

    def start(self) -> None:
        """Starts all members. As in a real bootstrap, the first one campaigns early."""
        for member in self.members.values():
            member.start()
            assert member.engine is not None, f"member {member.member_id} has not started"
            member.engine.schedule_first_election()

    def running_peers(self) -> dict[MemberId, TimedPeer]:
        """Returns the peers that are neither down nor paused, and so would answer a question."""
        peers = {member_id: member.peer for member_id, member in self.members.items()}
        return {member_id: peer for member_id, peer in peers.items() if peer is not None and not peer.paused}

    def plan_changed(self) -> None:
        """Releases the messages and the syncs that the new rules no longer hold up."""
        self.network.plan_changed()
        self.syncs.plan_changed()

    def call(
        self,
        label: str,
        member_id: MemberId,
        method: str,
        data: bytes,
        done: Callable[[bytes | None], object],
        *,
        operations: int = 0,
        process: SimulatedProcess | None = None,
    ) -> None:
        """Begins a client's call to a member's server.

        Args:
            label: The client's name in fault rules.
            member_id: The member.
            method: "submit", "query" or "watch".
            data: The encoded request.
            done: Gets the answer, or None if the call has failed. It is called at most once, by a later event.
            operations: How many operations the request carries, for the observer.
            process: The client's process, if that can pause or die.
        """
        ClientCall(process, method, done, self.network, label, self.callee(process, member_id)).begin(data, operations)

    def core_settings(self) -> CoreSettings:
        return replace(self.config.core(), rules=self.rules)

    def callee(self, process: SimulatedProcess | None, number: MemberId) -> SimulatedMember:
        return self.members.get(number) or next(each for each in reversed(self.retired) if each.number == number)

    def failed(self, member: BaseMember, why: str) -> None:
        self.observer.failed(member.member_id, why)
        self.callee(None, member.number).fail(why)


def genesis_of(name: str, members: Iterable[Member], settings: bytes) -> Genesis:
    """Returns the genesis record of a new store with these members."""
    rows = tuple(members)
    cluster_id = cluster_id_of(name, rows, settings)
    return Genesis(cluster_id=cluster_id, group=name, configuration=Configuration(members=rows), settings=settings)
