"""A member under the simulator's faults: its processes are killed, paused and superseded, and its disk fails."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raft_actors.core.entries import Genesis
from raft_actors.core.types import MemberId
from raft_actors.errors import DirectoryLocked, LogDamaged, StorageFailed
from raft_actors.peer.engine import PeerEngine
from raft_actors.simulation.member.member import SimulatedMember
from raft_actors.simulation.member.surroundings import PeerCall
from raft_actors.storage.interface import Storage
from tests.simulation.group.member import CheckedMember
from tests.simulation.sim.clocks import skewed_clock
from tests.simulation.sim.disks import Disk
from tests.simulation.sim.machine import WatchedServer
from tests.simulation.sim.peer import WatchedPeer
from tests.support.storage.faulty_files import MachineStopped

if TYPE_CHECKING:
    from tests.simulation.sim.world import Simulation

HELD_MAX: Final = 64
"""The most calls that are held for a process that is down. This exceeds a call window."""


class FaultyMember(SimulatedMember, CheckedMember):
    """One machine of a simulation."""

    world: Simulation
    disk: Disk
    peer: WatchedPeer | None
    application: WatchedServer | None

    def __init__(
        self, world: Simulation, member_id: MemberId, disk: Disk, *, begins: bool, number: MemberId | None = None
    ) -> None:
        """With `begins`, an empty directory gets the genesis at once, as in a bootstrap."""
        rates = world.options.rates
        clock = skewed_clock(world.timeline, start_ms=world.rng.randint(0, 10_000), rate=rates[member_id % len(rates)])
        super().__init__(world, member_id, clock, disk, world.make_machine)
        world.observer.members[member_id] = self
        self.number = member_id if number is None else number
        self.name = f"{self.number}" + "'" * (member_id // 10)
        self._begins = begins
        self.old: WatchedPeer | None = None
        """A process that has a successor, lives on and holds the directory."""
        self.failed = False
        """Its log is damaged: it stays down."""
        self.damaged = False
        """Its disk does not hold what it promised."""
        self._held: list[tuple[PeerCall, Any]] = []

    @property
    def is_listed(self) -> bool:
        """Whether the newest committed configuration names its directory."""
        newest = self.world.checks.newest_configuration
        return self.directory_id is not None and newest.find_directory(self.directory_id) is not None

    @property
    def never_listed(self) -> bool:
        """Whether no configuration of the committed log ever named its directory."""
        return self.directory_id is not None and not self.world.checks.was_listed(self.directory_id)

    @property
    def idle(self) -> bool:
        """Whether it waits to be invited."""
        return self.empty is not None

    @property
    def engine(self) -> PeerEngine | None:
        """The running peer's engine."""
        process = self.peer or self.old
        return None if process is None else process.engine

    # -- the peer -----------------------------------------------------------------------------------------------------

    def start_peer(self, storage: Storage | None = None) -> None:
        """A new process on the disk, unless one runs or the disk is beyond use."""
        if self.peer is not None or self.empty is not None or self.failed or self.is_retired:
            return
        storage = storage or self._open()
        if storage is not None:
            self.start_on(storage, self.world.genesis if self._begins else None)

    def start_on(self, storage: Storage, genesis: Genesis | None) -> None:
        try:
            super().start_on(storage, genesis)
        except StorageFailed:
            self.disk_failed()
            return
        if self.peer is None:
            self.world.log_event(self.name, "is empty, and waits to be invited")
            receive = self._empty_is_called
        else:
            receive = self.peer.receive
        held, self._held = self._held, []
        for call, content in held:
            receive(call, content)

    def _run_peer(self, storage: Storage) -> None:
        world, found = self.world, storage.recovered
        if found.torn_bytes:
            world.count("torn tail dropped")
        if found.snapshot is not None:
            world.count("snapshot found at a start")
            if not world.checks.image_of(found.incarnation.directory_id).holds(found.snapshot.last):
                world.count("log reset by a start")
        if found.damaged_snapshots:
            world.count("damaged snapshot passed over")
        self.damaged = False  # what was damaged was of no use any more, or is as good as before
        world.log_event(
            self.name,
            f"starts, {len(found.entries)} entries behind {found.base.index}, term {found.hard_state.term}",
        )
        super()._run_peer(storage)

    def _new_peer(self, storage: Storage) -> WatchedPeer:
        return WatchedPeer(self, storage)

    def _open(self) -> Storage | None:
        world = self.world
        try:
            return self.disk.open()
        except DirectoryLocked:
            world.count("successor met the lock of an old process")
        except MachineStopped:
            self.disk.end((), power_cut=world.rng.random() < 0.5)
            world.log_event(self.name, "ends while it starts")
        except StorageFailed:
            self.disk.end((), power_cut=False)
            world.log_event(self.name, "cannot open its log")
        except LogDamaged as damage:
            world.log_event(self.name, f"fails: {damage}")
            world.count("damaged log met")
            self.disk.end((), power_cut=False)
            self.failed = self.damaged = True
            return None
        world.timeline.after(world.rng.randint(1000, 200_000), None, self.start_peer)
        return None

    def end_peer(self, how: str, *, power_cut: bool = False) -> None:
        """Kills the peer process, and fails the calls that wait for it."""
        peer = self.peer = self.peer or self.old
        self.old = None
        if peer is None:
            if power_cut or self.empty is not None:
                self.empty = None
                self.disk.end((), power_cut=power_cut)
            return
        self.world.log_event(peer.name, how)
        self.world.count("peer killed")
        self.disk.end(peer.works(), power_cut=power_cut)
        self._end_peer(peer)

    def disk_failed(self) -> None:
        """A write was rejected: the process ends, only a fresh start can tell what is on the disk."""
        self.end_peer("ends: its disk rejected a write")
        self.world.timeline.after(self.world.rng.randint(10_000, 1_000_000), None, self.start_peer)

    def wipe(self) -> None:
        """The disk is gone; a new one is put in its place, and the group is not told."""
        self.end_peer("is wiped")
        if self.directory_id is not None:
            self.world.checks.wiped(self)
        self.disk.wipe()
        self.directory_id = None
        self.failed = self.damaged = False
        self._begins = self.world.options.strangers

    def supersede(self) -> None:
        """Treats the live process as dead, as after the loss of its raylet.

        A successor takes its name, and finds the directory locked until the old process ends.
        """
        self.is_given_up()
        self.old, self.peer = self.peer, None
        self.start_peer()

    def bury(self) -> None:
        """Switches the machine off permanently, which also cancels scheduled restarts."""
        self.is_retired = True
        self.end_peer("is buried")
        self.end_server("is buried")

    def is_given_up(self) -> None:
        """Fails the calls to a process that has a successor, even if it still runs."""
        if (peer := self.peer) is None:
            return
        for call in [*(request.call for request in peer.open_requests.values()), *peer.unread_calls()]:
            if self.world.stale_handles.get((call.caller, self.number)) is not self:
                self.world.network.fail(call, is_callee_dead=True)

    # -- the application ----------------------------------------------------------------------------------------------

    def _new_server(self) -> WatchedServer:
        return WatchedServer(self)

    def end_server(self, how: str) -> None:
        """Kills the application process, which loses its state."""
        if self.application is not None:
            self.world.log_event(self.application.name, how)
        self.kill_server()

    # -- what arrives -------------------------------------------------------------------------------------------------

    def arrives(self, call: PeerCall, content: Any) -> None:
        if self.empty is None and self.peer is None and self._holds_calls():
            self._held.append((call, content))
        else:
            super().arrives(call, content)

    def _holds_calls(self) -> bool:
        """Whether a call waits for the next process, as a call to a restarting Ray actor does."""
        return self.world.options.held_calls and not self.failed and len(self._held) < HELD_MAX
