"""The simulator's fault injector: starts random network, process and disk faults, and ends each after a while.

`Nemesis` has one method for each fault in `options.FAULTS` and `options.FILE_FAULTS`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raft_actors.faults.model.rules import Node, Partition, Rule
from raft_actors.simulation.observer import SnapshotStep
from raft_actors.simulation.timeline import SimulatedProcess
from tests.simulation.sim.client import ClientProcess
from tests.simulation.sim.moments import Moments
from tests.simulation.sim.snapshot_triggers import SnapshotTriggers
from tests.simulation.sim.trigger import Trigger

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember
    from tests.simulation.sim.peer import WatchedPeer
    from tests.simulation.sim.world import Simulation

OUTRUN_US: Final = 8_000_000
"""The longest isolation in `outrun`, in case no snapshot is taken."""
POSTPONED: Final = 0.8
"""The share of faults that are postponed while there is no working leader.

Without that, few simulations would get far, or ever have two leaders.
"""
ZOMBIES_MAX: Final = 5
"""The most replaced machines for one slot."""
SLOW_SYNC_MS: Final = (20, 1500)
"""From a fraction of a heartbeat interval to more than an election timeout."""
SLOW_SYNCS_MAX: Final = 3
BEFORE_KILL_US: Final = 500_000
"""Until a directory that was damaged is opened again."""


class Nemesis(Moments):
    """Injects faults until the simulation heals."""

    def __init__(self, world: Simulation) -> None:
        super().__init__(world)
        self.snapshot_triggers = SnapshotTriggers(world)
        if self._options.faults:
            self._later()

    def _later(self) -> None:
        if self._world.resting:
            return
        trigger = Trigger(self._strike, ())
        self.at_time(int(self._rng.expovariate(1 / self._options.fault_every_us)), trigger)
        self.at_event(int(self._rng.expovariate(1 / self._options.fault_every_events)), trigger)

    def _strike(self) -> None:
        if self._waits_for_a_leader() and self._rng.random() < POSTPONED:
            self._until_succeeded(self._later)
            return
        if self.snapshot_triggers.outruns and self._rng.random() < POSTPONED:
            self._save(self._leader())  # else hardly anybody would ever be outrun
            self._later()
            return
        self._begin(getattr(self, self._rng.choice(self._options.faults)))
        self._later()

    def _begin(self, fault: Callable[[], object]) -> None:
        if not self._world.resting:
            fault()

    def _member(self) -> FaultyMember:
        return self._rng.choice(self._world.targets() or list(self._world.members.values()))

    # -- network ------------------------------------------------------------------------------------------------------

    def partition(self) -> None:
        """Members and clients on two sides, sometimes three."""
        sides: list[list[Node]] = [[] for _ in range(self._rng.choice((2, 2, 2, 3)))]
        members = [int(member.member_id) for member in self._world.targets()]
        for node in (*members, *(client.name for client in self._world.clients)):
            self._rng.choice(sides).append(node)
        counts = [sum(1 for node in side if node in members) for side in sides]
        if len(sides) == 2 and counts[0] == counts[1]:
            self._world.watch.count("even-sized split")
        rules = self._split(*sides)
        self._note("partition", " | ".join(",".join(map(str, side)) for side in sides))
        self._end_later(rules)

    def _split(self, *sides: list[Node]) -> tuple[Rule, ...]:
        """Replaces the previous partition, even one of other members: two would rarely leave a majority."""
        plan = self._world.plan
        plan.remove(*(rule for rule in plan.rules if isinstance(rule, Partition)))
        return plan.partition(*sides, held=self._holds())

    def isolate(self) -> None:
        """Isolates a random member."""
        self._isolate(self._member())

    def _isolate(self, member: FaultyMember) -> None:
        self._note("isolate", str(member.member_id))
        self._end_later(self._world.plan.isolate(int(member.member_id), held=self._holds()))

    def hit_writing_leader(self) -> None:
        """Kills or cuts off a leader when it has an uncommitted entry."""
        strikes = (self.strand_leader, self.strand_leader, self.kill_leader, self.isolate_leader)
        self._at_a_write(Trigger(self._begin, (self._rng.choice(strikes),)))

    def isolate_leader(self) -> None:
        """Isolates a leader."""
        leader = self._leader()
        if leader is not None:
            self._isolate(leader)

    def strand_leader(self) -> None:
        """Partitions the leader, some clients and perhaps a follower from a majority, which elects another leader."""
        leader = self._leader()
        others = [int(member.member_id) for member in self._world.targets() if member is not leader]
        if leader is None or not others:
            return
        self._rng.shuffle(others)
        with_it = others[: self._rng.randint(0, max(0, (len(others) - 1) // 2))]
        clients = [client.name for client in self._world.clients]
        self._rng.shuffle(clients)
        split = self._rng.randint(1, len(clients) - 1) if len(clients) > 1 else self._rng.randint(0, 1)
        stranded: list[Node] = [int(leader.member_id), *with_it, *clients[:split]]
        self._note("stranded", ",".join(map(str, stranded)))
        rest: list[Node] = [*(member for member in others if member not in with_it), *clients[split:]]
        rules = self._split(stranded, rest)
        self._until_succeeded(self._end, rules)

    def leave_behind(self) -> None:
        """A member misses what the others commit; it is back at the moment when the leader is gone."""
        leader, member = self._leader(), self._member()
        if leader is None or leader is member:
            return
        self._note("left behind", str(member.member_id))
        rules = self._world.plan.isolate(int(member.member_id))
        self._after_a_while(self._bring_back, rules)

    def _bring_back(self, rules: tuple[Rule, ...]) -> None:
        self._end(rules)
        leader = self._leader()
        if leader is not None and not self._world.resting:
            if self._rng.random() < 0.5:
                self._kill(leader)
            else:
                self._end_later(self._world.plan.isolate(int(leader.member_id), held=self._holds()))

    def outrun(self) -> None:
        """A member misses so much that it needs a snapshot; perhaps the leader is gone when it has got it."""
        member = self._member()
        if member is self._leader():
            return
        self._note("outrun", str(member.member_id))
        trigger = Trigger(self._end, (self._world.plan.isolate(int(member.member_id)),))
        self.at_time(OUTRUN_US, trigger)
        self.snapshot_triggers.until_outrun(member, trigger)
        if self._rng.random() < 0.5:
            step = self._rng.choice((SnapshotStep.SERVED, SnapshotStep.FETCHED, SnapshotStep.FETCHED))
            strike = self._rng.choice((self.kill_leader, self.strand_leader, self.isolate_leader))
            self.snapshot_triggers.wait_for(step, lambda _: strike())

    def partial_partition(self) -> None:
        """Two members do not reach each other; everybody else reaches both."""
        one, other = self._member(), self._member()
        if one is not other:
            self._note("cut both ways", f"{one.member_id} {other.member_id}")
            held = self._holds()
            for src, dst in ((one, other), (other, one)):
                self._end_later(self._world.plan.cut(int(src.member_id), int(dst.member_id), held=held))

    def one_way(self) -> None:
        """From one to another, or to everybody, or from everybody to one; perhaps for one method only."""
        src: Node | None = int(self._member().member_id)
        dst: Node | None = int(self._member().member_id)
        if src == dst:
            src, dst = (None, dst) if self._rng.random() < 0.5 else (src, None)
        method = self._rng.choice((None, None, "append_entries", "request_vote"))
        self._note("cut", f"{src} -> {dst} {method or ''}")
        self._end_later(self._world.plan.cut(src, dst, held=self._holds(), method=method))

    def _holds(self) -> bool:
        return self._options.held_calls and self._rng.random() < 0.5

    def _end_later(self, rules: tuple[Rule, ...]) -> None:
        self._after_a_while(self._end, rules)

    def _end(self, rules: tuple[Rule, ...]) -> None:
        self._world.plan.remove(*rules)
        self._world.plan_changed()

    # -- processes ----------------------------------------------------------------------------------------------------

    def kill_peer(self) -> None:
        """Kills a peer, which restarts later."""
        self._kill(self._member())

    def kill_leader(self) -> None:
        """Kills a leader's peer."""
        leader = self._leader()
        if leader is not None:
            self._kill(leader)

    def strike_snapshot(self) -> None:
        """At a random step of a snapshot, kills the member's peer or application, cuts its power, or isolates it."""
        strikes = (self._kill, self._kill, self._cut_power, self._cut_power, self._kill_server, self._isolate)
        self.snapshot_triggers.wait_for(self._rng.choice(list(SnapshotStep)), self._rng.choice(strikes))

    def strike_source(self) -> None:
        """Kills or isolates a member while it sends a snapshot."""
        self.snapshot_triggers.wait_for(
            SnapshotStep.SERVED, self._rng.choice((self._kill, self._cut_power, self._isolate))
        )

    def ask_for_snapshot(self) -> None:
        """Requests a snapshot from a random member."""
        self._save(self._member())

    def _save(self, member: FaultyMember | None) -> None:
        if member is not None and member.peer is not None and not member.peer.paused:
            member.peer.save_snapshot()

    def _kill(self, member: FaultyMember) -> None:
        member.end_peer("is killed")
        self._after_a_while(member.start_peer)

    def report_end_falsely(self) -> None:
        """The server beside a leader says that its process is gone, and it is not."""
        leader = self._leader()
        if leader is not None and leader.peer is not None and leader.application is not None:
            self._note("said to have ended", str(leader.member_id))
            leader.application.report_end(leader.peer)

    def kill_server(self) -> None:
        """SIGKILL of an application."""
        self._kill_server(self._member())

    def _kill_server(self, member: FaultyMember) -> None:
        member.end_server("is killed")
        self._after_a_while(member.start_server)

    def power_cut(self) -> None:
        """Cuts the power of one machine."""
        self._cut_power(self._member())

    def power_cut_all(self) -> None:
        """Cuts the power of all machines at once."""
        for member in self._world.everybody():
            self._cut_power(member)

    def _cut_power(self, member: FaultyMember) -> None:
        member.end_server("loses its power")
        member.end_peer("loses its power", power_cut=True)
        self._after_a_while(member.start_peer)
        self._after_a_while(member.start_server)

    def pause_peer(self) -> None:
        """Pauses a peer, which gets its backlog at once when it resumes."""
        self._pause(self._member().peer)

    def pause_server(self) -> None:
        """Pauses an application."""
        self._pause(self._member().application)

    def pause_servers(self) -> None:
        """Pauses all applications at once: their peers continue, and no renewal reaches the log."""
        for member in self._world.members.values():
            self._pause(member.application)

    def pause_holder(self) -> None:
        """Pauses a leader's application, which may hold a read lease; perhaps its peer is killed meanwhile."""
        if (leader := self._leader()) is not None:
            self._pause(leader.application)
            if self._rng.random() < 0.5:
                self._kill(leader)

    def pause_client(self) -> None:
        """Pauses a client."""
        self._pause(self._rng.choice(self._world.clients))

    def _pause(self, process: SimulatedProcess | None) -> None:
        if process is not None and not process.paused:
            self._note(f"{process.name} is stopped")
            process.paused = True
            self._after_a_while(self._resume, process)

    def _resume(self, process: SimulatedProcess) -> None:
        if process.paused:
            self._note(f"{process.name} goes on")
            self._timeline.resume(process)

    def replace_client(self) -> None:
        """A client's process ends; another one begins, with another client id."""
        position = self._rng.randrange(len(self._world.clients))
        client = self._world.clients[position]
        client.end()
        self._world.clients[position] = ClientProcess(self._world, self._world.next_client_name())
        self._note(f"{client.name} ends, {self._world.clients[position].name} begins")

    # -- disks --------------------------------------------------------------------------------------------------------

    def slow_disk(self) -> None:
        """Every sync of one member takes long. The fault lasts for some syncs, however many events that is."""
        member, sync_ms = self._member(), self._rng.randint(*SLOW_SYNC_MS)
        self._note(f"the disk of {member.member_id} needs {sync_ms} ms for a sync")
        rules = self._world.plan.slow_disk(int(member.member_id), sync_ms)
        self.at_time(self._rng.randint(0, SLOW_SYNCS_MAX * sync_ms * 1000), Trigger(self._end, (rules,)))

    def fill_disk(self) -> None:
        """Another program takes all free space of one member's disk for a while."""
        member = self._member()
        if member.disk.files.counts_files:
            self._note(f"the disk of {member.member_id} is filled")
            member.disk.files.fill()
            self._after_a_while(member.disk.free)

    def wipe(self) -> None:
        """Silently replaces a disk by an empty one, provided that a majority keeps its disks."""
        member = self._member()
        if self._world.may_lose_a_disk(member):
            self._world.count("disk of a member lost" if member.is_listed else "disk of a stranger lost")
            member.wipe()
            self._after_a_while(member.start_peer)

    def replace_machine(self) -> None:
        """Replaces a machine by one with an empty disk. The old machine may keep running, pause or restart."""
        old = self._rng.choice(list(self._world.members.values()))
        many = sum(zombie.number == old.number for zombie in self._world.zombies) >= ZOMBIES_MAX
        if old.idle or many or not self._world.may_lose_a_disk(old):
            return
        self.replace(old)

    def supersede(self) -> None:
        """A process is stopped, or cut off, and taken for dead; it wakes up beside its successor, which waits for it to
        end."""
        member = self._member()
        if member.peer is not None:
            self._world.watch.count("process superseded that lives on")
            old = member.peer
            self._pause(old)
            member.supersede()
            self._after_a_while(self._resume, old)
            self._after_a_while(self._end_old, member, old)

    def _end_old(self, member: FaultyMember, old: WatchedPeer) -> None:
        if member.old is old:
            member.end_peer("ends at last")

    def replace(self, old: FaultyMember) -> None:
        """Replaces the machine, which may keep sending messages for a while."""
        self._world.watch.count("machine replaced")
        if old.peer is not None:
            self._world.watch.count("machine replaced that lives on")
        self._world.replace_machine(old)
        if self._rng.random() < 0.6:
            self._pause(old.peer)
        self._after_a_while(self._kill, old)  # it is started again after that

    def reject_write(self) -> None:
        """One of the next calls of a disk fails."""
        member = self._member()
        self._note(f"the disk of {member.member_id} will reject a call")
        member.disk.reject()

    def stop_while_opening(self) -> None:
        """A process is killed, and its successor while it reads what is there."""
        member = self._member()
        member.end_peer("is killed")
        member.disk.stop_while_opening()
        self._after_a_while(member.start_peer)

    def damage(self) -> None:
        """A bit flips in what was synced long ago; the next start finds out."""
        member = self._member()
        if self._world.may_lose_a_disk(member) and (what := member.disk.damage()) is not None:
            self._note(f"the disk of {member.member_id} is damaged: {what}")
            member.damaged = True
            self._timeline.after(self._rng.randint(0, BEFORE_KILL_US), None, self._kill, member)

    def damage_snapshot(self) -> None:
        """A bit flips in the newest snapshot of a member that is down."""
        member = self._member()
        if not self._world.may_lose_a_disk(member):
            return
        member.end_peer("is killed")
        if member.directory_id is not None and (what := member.disk.damage_snapshot()) is not None:
            self._note(f"the disk of {member.member_id} is damaged: {what}")
            member.damaged = True
            self._world.checks.snapshot_damaged(member.directory_id)
        self._after_a_while(member.start_peer)

    # -- inside -------------------------------------------------------------------------------------------------------

    def _note(self, what: str, details: str = "") -> None:
        self._world.log_event("", f"-- {what} {details}".rstrip())
