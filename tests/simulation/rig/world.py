"""The core of the rig (rig.py): runs a group's members one event at a time, and the safety checks after each event."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from raft_actors.config import RaftConfig
from raft_actors.core.effects import Compact
from raft_actors.core.entries import Member as ConfiguredMember
from raft_actors.core.state import State
from raft_actors.core.types import MemberId, Role
from raft_actors.errors import StorageFailed
from raft_actors.kv.server.machine import KVMachine
from raft_actors.peer.engine import PeerEngine
from raft_actors.protocol.application_messages import Epoch, Restore
from raft_actors.server.settings import ApplicationSettings, SessionLimits, encode_settings
from raft_actors.simulation.member.surroundings import BaseMember, Surroundings
from raft_actors.simulation.timeline import SimulatedProcess
from raft_actors.simulation.world import genesis_of
from raft_actors.storage.interface import Storage
from tests.simulation.group.administration import AdministeredPeer
from tests.simulation.group.application import SteppedApplication
from tests.simulation.group.checks import Checks
from tests.simulation.group.member import Member
from tests.simulation.group.observer import CheckingObserver
from tests.simulation.rig.link import DirectLink
from tests.simulation.rig.network import Flight, Network, Part, place
from tests.support.server.builders import Journal
from tests.support.storage.disks import GROUP, Disks, MemoryDisks
from tests.support.storage.faulty_files import MachineStopped

STEP_MS = 10
TURNS_MAX = 20_000
"""The most messages in one `deliver_all`. More means that the members exchange messages forever."""


class ManualClock:
    """A clock that only the rig advances."""

    def __init__(self) -> None:
        self.time_ms = 10_000

    def now_ms(self) -> int:
        return self.time_ms


def machine_of(settings: bytes) -> Journal | KVMachine:
    """Returns a `Journal` of the commands, or a store if the settings are those of one."""
    return KVMachine.from_settings(settings) if settings else Journal()


class _TracingObserver(CheckingObserver):
    """Also adds the engines' notes to the trace."""

    def __init__(self, checks: Checks, log_event: Callable[[str], None]) -> None:
        super().__init__(checks)
        self.log_event = log_event

    def event_reported(self, number: MemberId, kind: str, details: dict[str, Any]) -> None:
        if kind == "role":
            follows = "" if details["leader"] in (None, number) else f" follows {details['leader']}"
            self.log_event(f"{number} {details['role']} term={details['term']}{follows} ({details['why']})")
        elif kind == "snapshot":
            self.log_event(f"{number} has {details['how']} a snapshot of {details['index']}")
        elif kind == "snapshot_failed":
            self.log_event(f"{number} gave a snapshot up: {details['why']}")
        elif kind == "state_replaced":
            self.log_event(f"{number} goes on behind the snapshot of {details['index']}")
        elif kind == "config":
            self.log_event(f"{number} configuration of {details['index']} in force")


class SteppedGroup(Surroundings):
    """Members 1 to `size`, all but the `learners` voting, started on empty disks with the same genesis.

    `spare` further slots are unused until `empty` starts a process there.
    """

    network: Network

    def __init__(
        self,
        size: int = 3,
        *,
        learners: Iterable[int] = (),
        spare: int = 0,
        seed: int = 1,
        disks: Disks | None = None,
        config: RaftConfig | None = None,
        sessions: SessionLimits | None = None,
    ) -> None:
        self.config = replace(config or RaftConfig(), standby_delay_ms=0)  # the tests move each message by hand
        self.disks: Disks = disks or MemoryDisks()
        self.rng = random.Random(seed)
        self.clock = ManualClock()
        self.network = Network()
        self.checks = Checks()
        self.observer = _TracingObserver(self.checks, self.log_event)
        self.event_log: list[str] = [f"seed {seed}"]
        self._told: dict[MemberId, tuple[int, int]] = {}
        self._beaten_ms: dict[MemberId, int] = {}
        self._links: dict[MemberId, DirectLink] = {}
        self._newest_peers: dict[MemberId, AdministeredPeer] = {}
        """The latest process of each member, which may have ended."""
        self._failures: dict[MemberId, str] = {}
        self._held_disks: set[int] = set()
        self._held_applications: set[int] = set()
        self._held_restores: set[int] = set()
        places = map(MemberId, range(1, size + spare + 1))
        self.members = self.observer.members = {number: Member(self, number, self.clock) for number in places}
        self._bootstrap({MemberId(number): number not in set(learners) for number in range(1, size + 1)}, sessions)

    def _bootstrap(self, listed: dict[MemberId, bool], sessions: SessionLimits | None) -> None:
        """Starts these members, each a voter or not, on empty disks."""
        storages = {number: self.disks.open(number) for number in listed}
        members = tuple(
            ConfiguredMember(
                member_id=number, directory_id=storages[number].recovered.incarnation.directory_id, voter=voter
            )
            for number, voter in listed.items()
        )
        settings = encode_settings(ApplicationSettings(sessions=sessions or SessionLimits(), machine=b""))
        self.genesis = genesis_of(GROUP, members, settings)
        for number, storage in storages.items():
            self._begin(self.members[number], storage)

    # -- what the members ask and tell --------------------------------------------------------------------------------

    def callee(self, process: SimulatedProcess, number: MemberId) -> Member:
        return self.members[number]

    def failed(self, member: BaseMember, why: str) -> None:
        self._failures[member.member_id] = why
        self.log_event(f"{member.member_id} failed: {why}")

    # -- inside -------------------------------------------------------------------------------------------------------

    def log_event(self, line: str) -> None:
        """Adds a line to the trace."""
        self.event_log.append(line)

    def _member(self, number: int) -> Member:
        return self.members[MemberId(number)]

    def peer(self, number: int) -> AdministeredPeer:
        """The peer process of a member that runs."""
        peer = self._member(number).peer
        assert peer is not None, f"member {number} is down"
        return peer

    def _event(self, member: Member, act: Callable[[PeerEngine], object]) -> None:
        """Runs one event at a member, then the checks, and then all work that is not held."""
        try:
            act(member.running())
            self._note_progress()
            self.checks.after_event(member)
        except AssertionError as broken:
            raise AssertionError(self._failure(str(broken))) from broken
        if member.member_id in self._failures and member.peer is not None:
            self.crash(member.member_id)
        self._work()

    def _work(self) -> None:
        for number, member in self.members.items():
            while member.peer and member.peer.log_writer.waiting and number not in self._held_disks:
                self._sync(member)
            if number not in self._held_disks:
                self._write_snapshot_files(member)
            while member.peer and self._links[number].waiting and number not in self._held_applications:
                self._event(member, lambda _, link=self._links[number]: link.deliver())
            if member.peer and member.peer.attachment.link is None and number not in self._held_applications:
                self.start_application(number)

    def _note_progress(self) -> None:
        for number, member in self.members.items():
            if member.engine is not None:
                now = (member.engine.state.commit_index, _applied_index(member))
                commit, applied = self._told.get(number, (0, 0))
                if now[0] > commit:
                    self.log_event(f"{number} commits {now[0]}")
                if now[1] > applied:
                    self.log_event(f"{number} has applied {now[1]}")
                self._told[number] = now

    def _failure(self, what: str) -> str:
        return what + "\n\nlast events:\n" + "\n".join(self.event_log[-40:])

    def state(self, number: int) -> State:
        """The core state of a member that runs."""
        return self._member(number).running().state

    def role(self, number: int) -> Role:
        """The role of a running member."""
        return self.state(number).role

    # -- processes -----------------------------------------------------------------------------------------------------

    def _begin(self, member: Member, storage: Storage) -> None:
        member.start_on(storage, self.genesis)
        self._started(member)

    def _started(self, member: Member) -> None:
        """A new peer process runs: its application attaches, and after a restart it says hello."""
        number, peer = member.member_id, self.peer(member.member_id)
        state = peer.engine.state
        self._newest_peers[number], self._links[number] = peer, DirectLink(peer)
        self._failures.pop(number, None)
        self.log_event(f"{number} starts, term={state.current_term} last={place(state.log.last)}")
        self.start_application(number)
        if state.incarnation.start_count > 1:
            peer.say_hello(other for other, there in self.members.items() if other != number and there.directory_id)

    def _end(self, number: int, how: str) -> None:
        member = self._member(number)
        self.log_event(f"{number} {how}")
        member.stop()
        if member.application is not None:
            member.application.detach()
        self._told[member.member_id] = (0, _applied_index(member))

    def crash(self, number: int) -> None:
        """SIGKILL of the peer: what was not written is lost. Its application lives on, detached."""
        self._end(number, "crashes")
        self.disks.kill(MemberId(number))

    def report_end(self, number: int) -> None:
        """The application beside this peer says that its newest process has ended, be it true or not."""
        peer = self._newest_peers[MemberId(number)]
        for other in self.members.values():
            if other is not peer.member:
                self.network.notify(peer.member.member_id, other, "peer_ended", peer.end_notice())

    def start_application(self, number: int) -> None:
        """The application attaches to its peer, from where it stands or from the snapshot that the peer names."""
        member, epoch = self._member(number), Epoch(self.rng.randbytes(16))
        member.application = application = member.application or SteppedApplication(member, machine_of)
        self.peer(number).attachment.link = link = self._links[member.member_id]

        def attach(engine: PeerEngine) -> None:
            answer = engine.attach(application.attach_request(epoch))
            application.attached(answer)
            if not isinstance(answer, Restore):
                engine.tick()  # its entries follow behind the answer
                return
            application.restore(answer.settings, link.download(answer))
            self.log_event(f"{number} restores its application from the snapshot of {answer.index}")
            if number not in self._held_restores:
                attach(engine)

        self._event(member, attach)

    # -- network ------------------------------------------------------------------------------------------------------

    def deliver_all(
        self, *, src: int | None = None, dst: int | None = None, method: str | None = None, part: str | None = None
    ) -> None:
        """Delivers the matching messages, oldest first, and those that they cause. Also ticks each member once."""
        ticked = False
        for _ in range(TURNS_MAX):
            flight = next(self.network.select(src=src, dst=dst, method=method, part=part), None)
            if flight is not None:
                self._arrive(flight)
            elif ticked:
                return
            else:
                self._tick()
            ticked = flight is None
        raise AssertionError(self._failure("the members do not come to rest"))

    def _tick(self) -> None:
        for member in self.members.values():
            if member.engine is not None:
                self._event(member, PeerEngine.tick)

    def trace_flight(self, flight: Flight, what: str = "") -> None:
        """Traces a delivered or lost message. An invitation is traced only if its target waits for one."""
        if flight.method != "join" or (flight.part is Part.REQUEST and self._member(flight.dst).empty is not None):
            self.log_event(f"{what}{flight}")

    def _arrive(self, flight: Flight) -> None:
        self.network.take(flight)
        self.trace_flight(flight)
        member, call = self._member(flight.dst), flight.call
        if call is None:
            if member.peer is not None:
                self._event(member, lambda _: member.notified(flight.method, flight.data))
        elif flight.part is Part.REPLY:
            if call.caller is member.peer:  # else the caller has ended
                self._event(member, lambda _: call.ended(flight.data))
        elif member.peer is not None:
            self._event(member, lambda _: member.arrives(call, flight.data))
        else:
            member.arrives(call, flight.data)
            if member.peer is not None:  # it has accepted an invitation
                self._started(member)

    def _write_snapshot_files(self, member: Member) -> None:
        while member.peer and member.peer.snapshot_writer.waiting:
            member.peer.snapshot_writer.begin()
            self._event(member, lambda engine, writer=member.peer.snapshot_writer: engine.filed(writer.complete()))

    def _sync(self, member: Member, count: int | None = None) -> None:
        """Makes the oldest `count` pieces of the log's work durable, by default all, and then tells the engine."""
        writer, notifications = self.peer(member.member_id).log_writer, []
        left = 0 if count is None else max(0, len(writer.waiting) - count)
        try:
            while len(writer.waiting) > left:
                writer.begin(len(writer.waiting) - left)
                work = writer.doing
                notifications.append(writer.complete())
                if isinstance(work, Compact):
                    self.log_event(f"{member.member_id} compacts its log to {work.to}")
        except MachineStopped:
            self.crash(member.member_id)
        except StorageFailed as failure:
            self.log_event(f"{member.member_id} stops itself: {failure.message}")
            self.crash(member.member_id)
        for tell in notifications:
            if member.peer is not None:
                self._event(member, tell)

    def beat(self, number: int) -> None:
        """The heartbeat of this member is due."""
        member = self._member(number)
        self._beaten_ms[member.member_id] = self.clock.time_ms
        self._event(member, PeerEngine.heartbeat_due)

    # -- time ---------------------------------------------------------------------------------------------------------

    def pass_time(self, ms: int) -> None:
        """Time passes: timers fire, heartbeats are due, deadlines are noticed, messages arrive."""
        self.run_until(lambda: False, limit_ms=ms, must=False)

    def run_until(self, reached: Callable[[], bool], *, limit_ms: int = 20_000, must: bool = True) -> None:
        """Advances time until `reached()` is true. With `must`, fails after `limit_ms`."""
        end_ms = self.clock.time_ms + limit_ms
        while not reached():
            if self.clock.time_ms >= end_ms:
                assert not must, self._failure(f"not reached within {limit_ms} ms")
                return
            self.clock.time_ms += STEP_MS
            for member in self.members.values():
                if member.engine is not None:
                    self._timers(member)
            self.deliver_all()

    def _timers(self, member: Member) -> None:
        deadline = member.running().election_timer.deadline
        if deadline is not None and deadline.at_ms <= self.clock.time_ms:
            self._event(member, PeerEngine.election_due)
        due = self._beaten_ms.get(member.member_id, 0) + self.config.heartbeat_interval_ms <= self.clock.time_ms
        if due and member.engine is not None and self.role(member.member_id) is not Role.FOLLOWER:
            self.beat(member.member_id)


def _applied_index(member: Member) -> int:
    return 0 if member.applier is None else member.applier.applied_index
