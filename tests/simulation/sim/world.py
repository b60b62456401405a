"""The Raft simulator: the product's `World` with random clients, faults and checks. One run is called a "world".

A run injects faults for a given number of events (nemesis.py), then heals everything and requires progress (rest.py).
The safety checks (../group/checks) run after every event. Options, delays, faults and operations all come from one
seed, so the seed replays a failure.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from hashlib import blake2b
from typing import Any, Final

from raft_actors.analysis.checker.history import UNSEEN, Mismatch, Op, Outcome
from raft_actors.cluster.keeper import plan
from raft_actors.config import RaftConfig
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Configuration
from raft_actors.core.entries import Member as ConfiguredMember
from raft_actors.core.events import Event
from raft_actors.core.settings import CoreSettings
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.faults.model.rules import Part
from raft_actors.kv.config import Config
from raft_actors.kv.protocol.commands import ConditionKind
from raft_actors.kv.server.machine import KVMachine
from raft_actors.peer.snapshots.files import FileOrder, NameSnapshot
from raft_actors.protocol.codec import Codec
from raft_actors.server import applier
from raft_actors.server.machine import MachineSource
from raft_actors.simulation.durations import draw_us
from raft_actors.simulation.timeline import SECOND_US, SimulatedProcess
from raft_actors.simulation.world import World
from raft_actors.storage.interface import Storage
from tests.simulation.group.checks import Checks, Violation
from tests.simulation.sim.administrator import Administrator
from tests.simulation.sim.client import ClientProcess, Heard, Wanted, request_of
from tests.simulation.sim.disks import Disk
from tests.simulation.sim.keys import Keys
from tests.simulation.sim.lease_holder import LIMITS
from tests.simulation.sim.member import FaultyMember
from tests.simulation.sim.moments import NEVER
from tests.simulation.sim.nemesis import Nemesis
from tests.simulation.sim.observer import WatchingObserver
from tests.simulation.sim.options import Options, draw, in_ms
from tests.simulation.sim.peer import WatchedPeer
from tests.simulation.sim.rest import STILL_HAPPENINGS, Rest
from tests.simulation.sim.traces import KEPT, Trace
from tests.simulation.sim.watch import Watch
from tests.support.model.commands import RandomCommands
from tests.support.storage.disks import GROUP, Disks, FaultyDisks, MemoryDisks

JUDGED_AS: Final = {"commit": Op.PUT, "scan": Op.GET}
GENERATION: Final = 10
"""The step between the ids of successive machines in one slot."""
HANDLES_KEPT: Final = 0.4
"""The share of processes that keep calling a replaced machine until they learn of its death."""
DEATH_TOLD_US: Final = 4_000_000
FAULTS_US: Final = 600 * SECOND_US
"""The time limit of the fault phase, for runs in which the faults allow hardly any events."""
NEWCOMER_S_MAX: Final = 10.0
"""Silence of a learner after which the keeper gives it up. The product waits for a minute, in which a world would do
nothing but send heartbeats."""


class WorldFailed(AssertionError):
    """A failed simulation. The message has the violation, the seed, the options and the last events."""

    def __init__(self, world: Simulation, why: BaseException) -> None:
        self.seed = world.seed
        self.rule = why.rule if isinstance(why, Violation) else type(why).__name__
        self.what = why.text if isinstance(why, Violation) else str(why)
        self.events = world.event_count
        super().__init__(
            "\n".join(
                (
                    f"seed {world.seed}, event {world.event_count}: {self.rule}: {self.what}",
                    f"again: {world.again}",
                    "",
                    "options:",
                    *world.options.lines(),
                    "",
                    "last events:",
                    *world.event_log.lines(),
                )
            )
        )


class Simulation(World):
    """One world. `run` plays it to its end, and raises `WorldFailed`."""

    members: dict[MemberId, FaultyMember]
    """The current machine of each slot, from 1."""
    observer: WatchingObserver

    def __init__(
        self,
        seed: int,
        *,
        options: Options | None = None,
        kept: int | None = KEPT,
        machine: MachineSource = KVMachine.from_settings,
    ) -> None:
        """A failure prints the last `kept` events, or all if that is None. `machine` is the state machine to run."""
        self.seed = seed
        rng = random.Random(seed)
        self.options = options = options or draw(rng)
        self._rng_state = rng.getstate()
        self.event_log = Trace(kept)
        self.watch = Watch()
        self.count = self.watch.count
        self.checks = Checks()
        self.stale_handles: dict[tuple[SimulatedProcess | None, MemberId], FaultyMember] = {}
        """The replaced machine that a process still reaches when it calls a slot."""
        self._is_halted = False
        self.event_count = 0
        """Events of the core, `core.step` calls that came from outside of it."""
        self.events_wanted = 0
        self.resting = False
        """No more faults."""
        self._halt_at = NEVER
        """The count of events at which the faults have done enough."""
        self._operations = 0
        self._client_count = 0
        self.outcomes: dict[int, Outcome] = {}
        """The outcome of each operation."""
        self.keys = Keys(self.options.keys)
        self._disks: Disks = (
            FaultyDisks(segment_bytes_max=self.options.segment_bytes_max) if self.options.files else MemoryDisks()
        )
        self._storages: dict[MemberId, Storage] = {}
        settings = Config(limits=LIMITS, sessions=options.sessions).settings()
        observer, durations = WatchingObserver(self), options.durations()
        super().__init__(options.members, seed, options.config, settings, machine, durations, observer, name=GROUP)
        self.commands: RandomCommands | None = None
        """Generates the commands for `ConcurrentCallers`."""
        if self.options.contended:
            self.checks.primitives.model.shared.counts = self.watch.counts
            self.commands = RandomCommands(self.rng, self.checks.primitives.model)
        self.zombies: list[FaultyMember] = []
        """The machines that have been replaced."""
        self.clients: list[ClientProcess] = []
        self._obey_options()
        for number, member in self.members.items():
            member.start_peer(self._storages.pop(number))
            member.start_server()
        for number in map(MemberId, range(self.options.members + 1, self.options.places + 1)):
            self.members[number] = spare = FaultyMember(self, number, Disk(self._disks, number, self.rng), begins=False)
            spare.start_peer()
            spare.start_server()
        self.clients += [ClientProcess(self, self.next_client_name()) for _ in range(self.options.clients)]
        self.nemesis = Nemesis(self)
        self.administrator = Administrator(self)

    def _add_members(self, count: int) -> list[ConfiguredMember]:
        self.rng.setstate(self._rng_state)  # else the delays would repeat the numbers that have drawn the options
        rows = []
        for number in map(MemberId, range(1, count + 1)):
            disk = Disk(self._disks, number, self.rng)
            self._storages[number] = disk.open()
            self.members[number] = FaultyMember(self, number, disk, begins=True)
            directory_id = self._storages[number].recovered.incarnation.directory_id
            is_voter = number <= count - self.options.learners
            rows.append(ConfiguredMember(member_id=number, directory_id=directory_id, voter=is_voter))
        return rows

    def _obey_options(self) -> None:
        """A profile takes the place of the options for the same messages. Together they would leave too little."""
        options, plan = self.options, self.plan
        is_unreliable = "unreliable" in options.profiles
        if options.drop and not is_unreliable:
            told_ms = (0, 2 * options.config.rpc_deadline_ms)
            plan.drop(request=options.drop, reply=options.drop, told_ms=told_ms)
        if options.duplicate:
            plan.duplicate(options.duplicate, late_ms=(0, 500))
        if options.reorder:
            plan.reorder(options.reorder, part=Part.REQUEST if "long_reordering" in options.profiles else None)
        if options.delay_ms:
            plan.delay((0, options.delay_ms), part=Part.REPLY if is_unreliable else None)
        for profile in options.profiles:
            getattr(plan, profile)()

    # -- its course ---------------------------------------------------------------------------------------------------

    def run(self, events: int) -> None:
        """Injects faults for this many events, then heals and requires progress. Raises `WorldFailed`."""
        self.events_wanted = events
        interval, applier.HASH_POINT_INTERVAL = applier.HASH_POINT_INTERVAL, self.options.compare_every  # type: ignore[misc]
        patience_s, plan.NEWCOMER_S_MAX = plan.NEWCOMER_S_MAX, NEWCOMER_S_MAX  # type: ignore[misc]
        try:
            self._run_with_faults(events)
            self._heal()
            Rest(self).demand()
            self.checks.verdict()
        except Exception as why:
            raise WorldFailed(self, why) from why
        finally:
            applier.HASH_POINT_INTERVAL = interval  # type: ignore[misc]
            plan.NEWCOMER_S_MAX = patience_s  # type: ignore[misc]

    @property
    def again(self) -> str:
        """The command that replays this simulation."""
        return f"python -m tests.simulation.sim replay {self.seed} --events {self.events_wanted}"

    def trace(self) -> str:
        """Returns a digest of the whole run. Needs `kept=None`."""
        digest = blake2b(digest_size=16)
        for line in self.event_log.lines():
            digest.update(line.encode())
        digest.update(repr(sorted(self.watch.counts.items())).encode())
        digest.update(repr(self.plan.counts()).encode())
        return digest.hexdigest()

    def play_until_halted(self, happenings_max: int) -> bool:
        """Plays the timeline until an action calls `halt`. Returns False if that takes more than this many actions."""
        self._is_halted, left = False, itertools.count(happenings_max - 1, -1)
        self.timeline.play_until(NEVER, lambda: self._is_halted or not next(left))
        return self._is_halted

    def play_for(self, delay_us: int, happenings_max: int) -> bool:
        """Like `play_until_halted`, but halts after `delay_us`."""
        self.timeline.after(delay_us, None, self.halt)
        return self.play_until_halted(happenings_max)

    def halt(self) -> None:
        """Makes `play_until_halted` return after the current action."""
        self._is_halted = True

    def _run_with_faults(self, events: int) -> None:
        self._halt_at = events
        self.timeline.after(FAULTS_US, None, self.halt)
        before = 0
        while self.event_count < events and not self.play_until_halted(STILL_HAPPENINGS):
            if self.event_count == before:
                raise Violation("the world goes on", f"nothing happens after event {self.event_count}")
            before = self.event_count
        self._halt_at = NEVER

    def _heal(self) -> None:
        """Heals all links, and resumes or restarts all processes."""
        self.log_event("", "-- everything is healed")
        self.resting = True
        self.plan.heal()
        self.plan_changed()
        for client in self.clients:
            client.resting = True
            if client.paused:
                self.timeline.resume(client)
        for member in self.everybody():
            if self.options.disk_bytes is not None:
                member.disk.enlarge()
            member.resume()
            if member.old is not None:
                member.end_peer("ends at last")
            if member not in self.zombies:
                member.start_peer()
                member.start_server()
        self.bury_zombies()

    # -- what its parts tell ------------------------------------------------------------------------------------------

    def log_event(self, who: str, what: str) -> None:
        """Adds a line to the trace."""
        self.event_log.add((self.timeline.now_us, who, what))

    def after_event(self, process: WatchedPeer, event: Event) -> None:
        """A peer has handled an event, and all that followed from it inside."""
        self.event_count += 1
        if self.event_count == self._halt_at:
            self.halt()
        self.event_log.add((self.timeline.now_us, process.name, event))
        self.checks.after_peer_event(process.member.member_id)
        state = process.engine.state
        if state.commit_index > process.commit_index:
            process.commit_index = state.commit_index
            self.watch.committed(state)
        if self.event_count >= self.nemesis.due_event:
            self.nemesis.poll()

    def failed(self, member: FaultyMember, why: str) -> None:
        raise Violation("no member fails", f"member {member.name}: {why}")

    def core_settings(self) -> CoreSettings:
        return replace(self.options.config.core(), promotion_lag_bytes=self.options.promotion_lag_bytes)

    def config_of(self, number: MemberId) -> RaftConfig:
        """Returns the member's config, which may differ from the group's in the snapshot threshold."""
        config = self.options.config
        return replace(config, snapshot_log_bytes=1 << 29) if number in self.options.hoarders else config

    def encoded(self, encode: Callable[[Any], bytes], message: Any) -> Any:
        return encode(message) if self.options.codec else message

    def decoded(self, decode: Callable[[bytes], Any], content: Any) -> Any:
        return decode(content) if self.options.codec else content

    def carried(self, codec: Codec[Any], message: Any) -> Any:
        return super().carried(codec, message) if self.options.codec else message

    def loses_a_reference(self) -> bool:
        probability = self.options.lost_reference
        return probability > 0 and not self.resting and self.rng.random() < probability

    # -- who is there -------------------------------------------------------------------------------------------------

    def everybody(self) -> list[FaultyMember]:
        """Returns all machines, including replaced ones."""
        return [*self.members.values(), *self.zombies]

    def targets(self) -> list[FaultyMember]:
        """Returns the machines that a fault may hit: all but those that wait for an invitation."""
        return [member for member in self.everybody() if not member.idle]

    def whole_members(self) -> list[FaultyMember]:
        """Members of the newest committed configuration that have their disks."""
        listed = {slot.directory_id for slot in self.checks.newest_configuration.served()}
        return [member for member in self.members.values() if member.directory_id in listed and not member.damaged]

    def has_disks(self, configuration: Configuration, *, without: DirectoryId | None = None) -> bool:
        """Whether a majority of its voters are in their places, with their disks."""
        there = {member.directory_id for member in self.members.values() if not member.damaged} - {without}
        voters = configuration.voters()
        return sum(voter.directory_id in there for voter in voters) >= majority(len(voters))

    def may_lose_a_disk(self, member: FaultyMember) -> bool:
        """Whether every configuration that could come into force would still have a majority with their disks."""
        return member.directory_id is not None and all(
            self.has_disks(each, without=member.directory_id) for each in self.checks.possible_configurations()
        )

    def replace_machine(self, old: FaultyMember) -> FaultyMember:
        """Puts a machine with an empty disk into the slot.

        The old one is not told, and some callers keep its handle.
        """
        number = old.number
        self.log_event(old.name, "has a successor")
        generation = sum(zombie.number == number for zombie in self.zombies) + 1
        member_id = MemberId(GENERATION * generation + number)
        disk = Disk(self._disks, member_id, self.rng)
        fresh = FaultyMember(self, member_id, disk, begins=self.options.strangers, number=number)
        self.members[number] = fresh
        self.zombies.append(old)
        for process in (*(member.peer for member in self.everybody()), *self.clients):
            if process is not None and process is not old.peer and self.rng.random() < HANDLES_KEPT:
                self.stale_handles[process, number] = old
                self.timeline.after(
                    self.rng.randint(0, DEATH_TOLD_US), None, self.stale_handles.pop, (process, number), None
                )
        old.is_given_up()
        fresh.start_peer()
        fresh.start_server()
        return fresh

    def bury_zombies(self) -> None:
        """Stops the replaced machines that are still in the configuration. Removed ones may keep running."""
        listed = {member.directory_id for member in self.checks.newest_configuration.served()}
        for zombie in self.zombies:
            if zombie.directory_id in listed:
                zombie.bury()

    def callee(self, process: SimulatedProcess | None, number: MemberId) -> FaultyMember:
        kept = self.stale_handles.get((process, number))
        if kept is not None and kept.peer is None:
            del self.stale_handles[process, number]  # Ray says that it died; the name is looked up again
            kept = None
        return kept or self.members[number]

    # -- what clients want --------------------------------------------------------------------------------------------

    def next_client_name(self) -> str:
        """Returns a name for a new client process."""
        self._client_count += 1
        return f"c{self._client_count}"

    def next_operation(self) -> int:
        """Number of one more operation."""
        self._operations += 1
        return self._operations

    def operation_invoked(self, client: ClientProcess, number: int, wanted: Wanted) -> None:
        """Records the start of an operation."""
        self.log_event(client.name, f"{wanted.op} {wanted.key} {wanted.value or ''}begins ({number})")
        self.keys.asked(wanted.key, is_delete=wanted.op == "delete")
        if wanted.also is not None:
            self.keys.asked(wanted.also, is_delete=False)
        if wanted.op != "stale":
            self.checks.clients.invoked(
                number,
                client=client.name,
                op=JUDGED_AS.get(wanted.op) or Op(wanted.op),
                key=wanted.key,
                at=self.timeline.now_us,
                value=UNSEEN if wanted.value is None else wanted.value,
                if_version=wanted.if_version,
                depends_on={} if wanted.depends_on is None else wanted.depends_on.versions,
                also=wanted.also,
                command=request_of(wanted) if wanted.value is not None else None,
            )

    def operation_ended(
        self,
        client: ClientProcess,
        number: int,
        wanted: Wanted,
        outcome: Outcome,
        result: Heard | None = None,
        raw: bytes | None = None,
    ) -> None:
        """Records the outcome of an operation."""
        self.log_event(client.name, f"{wanted.op} {wanted.key} ends ({number}): {outcome.value} {result!r:.80}")
        self.outcomes[number] = outcome
        self.watch.count(f"operations {outcome.value}")
        if isinstance(result, Mismatch):
            self.watch.count("conditional put rejected" if wanted.op == "put" else "commit rejected")
        elif wanted.op == "commit" and outcome is Outcome.OK:
            self.watch.count("commit done")
        if wanted.depends_on is not None and wanted.depends_on.condition[0] is ConditionKind.RANGE_IS:
            if isinstance(result, Mismatch):
                self.watch.count("scanned range had changed")
            elif outcome is Outcome.OK:
                self.watch.count("scanned range was unchanged")
        if isinstance(result, Mapping):
            for key in result:
                self.keys.asked(key, is_delete=False)
        if wanted.op == "delete" and outcome is not Outcome.UNKNOWN:
            self.keys.delete_ended(wanted.key)
        if wanted.op != "stale":
            self.checks.clients.ended(
                number,
                at=self.timeline.now_us,
                outcome=outcome,
                result=result,
                raw=raw,
            )

    # -- delays -------------------------------------------------------------------------------------------------------

    def disk_us(self, member: FaultyMember, order: FileOrder | None = None) -> int:
        options = self.options
        usual_us = options.naming_us if isinstance(order, NameSnapshot) else options.filing_us
        if order is None or self.resting:  # at rest nothing strikes a snapshot, so nothing is gained by a slow one
            usual_us = options.disk_us
        stalls = options.stall_probability and self.rng.random() < options.stall_probability
        took_us = draw_us(self.rng, in_ms(options.stall_us if stalls else usual_us))
        if took_us * 2 > options.config.check_quorum_ms * 1000:
            self.count("disk stalled for long")
        return took_us
