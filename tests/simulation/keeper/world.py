"""One seeded world: a start of a group under faults, and then without faults until the start is complete."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

from raft_actors.cluster import phases
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper import plan
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Genesis
from raft_actors.core.types import MemberId
from raft_actors.protocol.entries import cluster_id_of, encode_genesis, supersedes
from raft_actors.storage.wal import FileStorage
from tests.simulation.keeper.checks import Checks, Violation, require
from tests.simulation.keeper.cluster import Cluster, configuration_of
from tests.simulation.keeper.shell import Shell
from tests.unit.cluster.options import options_of

HEALED_S = 90.0
"""Seconds within which a start must complete once the faults have stopped."""
NEEDS_THE_HEAD = (
    do.ReviewArchive
    | do.AcquireArchive
    | do.ApplyArchive
    | do.RecordGeneration
    | do.CreateMember
    | do.RecordRecovery
    | do.RecordCluster
)
"""What a replaced keeper is assumed to be unable to do in a group with an archive (ADR 49)."""


class Process:
    """A keeper, with the checks that watch it."""

    def __init__(self, world: World, *, was_restarted: bool) -> None:
        self.shell = Shell(world.cluster, world.options, world.counts, was_restarted=was_restarted)
        self.checks = Checks(world.cluster, self.shell, world.groups)
        self.actions = self.shell.actions()


class World:
    """`crash_at` numbers the moments before and after each action; the keeper crashes at that moment."""

    def __init__(self, seed: int, crash_at: int | None = None) -> None:
        self.seed, self.crash_at = seed, crash_at
        random = self.random = Random(seed)
        self.cluster = Cluster(random)
        self.now_s, self.moments = 0.0, 0
        self.counts: Counter[str] = Counter()
        self.trace: list[str] = []
        self.groups: list[Genesis] = []
        self._majorities: set[Genesis] = set()

        members = random.choice((1, 2, 3, 3, 3, 5))
        has_archive = random.random() < 0.4
        archive = {"archive": ArchiveOptions(storage_path="/archive"), "open_storage": FileStorage.open}
        self.options = options_of(
            members,
            must_exist=random.random() < 0.1,
            expected={"members": members} if random.random() < 0.3 else {},
            **(archive if has_archive else {}),
        )
        self._faulty_actions = random.choice((15, 30, 60, 120))
        self._fault_rate = random.choice((0.0, 0.05, 0.1, 0.25))
        self._reuses_addresses = random.random() < 0.5
        """Whether another machine may get the address of a machine that is down."""
        for _ in range(random.randint(max(1, members - 1), members + 1)):
            self.cluster.add_machine()
        if random.random() < 0.5:
            self._add_stopped_group()
        self.keeper = Process(self, was_restarted=False)
        self._old_keeper: Process | None = None
        """A keeper that Ray has replaced, but whose process still finishes its check."""

    def _add_stopped_group(self) -> None:
        cluster, random = self.cluster, self.random
        directories = [cluster.new_directory(MemberId(number)) for number in range(self.options.members)]
        configuration = configuration_of(directories)
        cluster_id = cluster_id_of("g", configuration.members, b"")
        record = encode_genesis(Genesis(cluster_id=cluster_id, group="g", configuration=configuration, settings=b""))
        if self.options.archive is not None:
            cluster.archive.generations.append(cluster_id)
            cluster.archive.restorable = cluster_id
            if random.random() < 0.5:
                return  # only the archive is left
        for directory in directories:
            directory.adopt(record)
            directory.last_index = 9
            cluster.machines[directory.member_id % len(cluster.machines)].disk[directory.member_id] = directory
        if random.random() < 0.4:  # an image of a disk, or the directory of a member that was replaced
            extra = replace(random.choice(directories), is_copy=True)
            if random.random() < 0.5:
                extra = cluster.new_directory(extra.member_id)
                extra.adopt(record)
            extra.last_index = random.choice((5, 12))
            cluster.add_machine().disk[extra.member_id] = extra
        away = random.choice((0.0, 0.3, 1.0))
        for machine in cluster.machines:
            if random.random() < away:
                cluster.stop(machine)
        if not cluster.live:
            cluster.add_machine()

    def run(self) -> World:
        """Raises `Violation`, with the seed and the last events."""
        try:
            for _ in range(self._faulty_actions):
                self._act(is_faulty=True)
            self._heal()
            if not self._completes() and self._waits_for_what_does_not_exist():
                self._log("an operator shuts the group down and starts it again")
                self.counts["started again by an operator"] += 1
                self.cluster.actors.clear()
                self.cluster.recorded_cluster = None
                self.cluster.is_start_recorded = False
                self.keeper = Process(self, was_restarted=False)
                self._completes()
            outcome = self._outcome()
            require(outcome, f"the start does not complete: {self.keeper.shell.state.waiting_for}")
            self.counts[str(outcome)] += 1
        except Violation as violation:
            trace = "\n".join(self.trace[-60:])
            raise Violation(f"World({self.seed}, {self.crash_at}): {violation}\n{trace}") from None
        return self

    def _completes(self) -> bool:
        until_s = self.now_s + HEALED_S
        while self.now_s < until_s or not self.keeper.shell.is_between_checks:
            if self._outcome():
                return True
            self._act(is_faulty=False)
        return False

    # -- the keepers --------------------------------------------------------------------------------------------------

    def _act(self, *, is_faulty: bool) -> None:
        """Lets the world change, and then one keeper execute one action."""
        if is_faulty and self.random.random() < self._fault_rate:
            self._fault()
        self.cluster.run_actors(0.4)
        if self._old_keeper is not None and self.random.random() < 0.3:
            self.counts["action of a second keeper"] += 1
            if isinstance(self._execute(self._old_keeper, is_faulty=is_faulty), do.FinishCheck | None):
                self._old_keeper = None
        if not self._crashes():
            action = self._execute(self.keeper, is_faulty=is_faulty)
            if self._crashes() and isinstance(action, do.CreateMember) and self.random.random() < 0.5:
                self.cluster.actors[action.member_id].has_server = False
        self._check_groups()

    def _execute(self, process: Process, *, is_faulty: bool) -> do.Action | None:
        shell = process.shell
        shell.now_s, shell.late_answers = self.now_s, self._fault_rate if is_faulty else 0.0
        if (action := next(process.actions, None)) is None:
            return None
        name = type(action).__name__
        self._log(f"{'keeper' if process is self.keeper else 'old keeper'}: {name} {getattr(action, 'member_id', '')}")
        self.counts[name] += 1
        process.checks.before(action)
        try:
            is_local = isinstance(action, do.Warn | do.FinishCheck | do.Stop)
            if is_faulty and not is_local and self.random.random() < self._fault_rate / 8:
                raise ConnectionError("planted")
            if process is not self.keeper and self.options.archive and isinstance(action, NEEDS_THE_HEAD):
                raise ConnectionError("planted: Ray's head does not serve a keeper that it has replaced")
            shell.result = shell.execute(action) or seen.DONE
        except (ConnectionError, plan.Undecided) as error:
            self._log(f"  raises {error}")
            shell.result = seen.Failed(error)
        waits = isinstance(action, do.SurveyNodes) and any(machine.hangs for machine in self.cluster.live)
        self.now_s += 20.0 if waits else self.random.choice((0.2, 0.2, 2.0)) if name == "FinishCheck" else 0.01
        return action

    def _crashes(self) -> bool:
        self.moments += 1
        if self.moments - 1 != self.crash_at:
            return False
        self._restart_keeper()
        return True

    def _restart_keeper(self) -> None:
        self._log("the keeper is restarted")
        self.keeper = Process(self, was_restarted=True)

    # -- faults -------------------------------------------------------------------------------------------------------

    def _fault(self) -> None:
        cluster, random = self.cluster, self.random
        machine = random.choice(cluster.machines)
        fault = random.choice(("machine",) * 5 + ("hang", "hang", "join", "crash", "second keeper", "replace all"))
        self._log(f"fault: {fault} ({machine.address}, {'up' if machine.node else 'down'})")
        if fault == "crash":
            self._restart_keeper()
        elif fault == "second keeper":
            self._old_keeper = None if self.keeper.shell.is_between_checks else self.keeper
            self._restart_keeper()
        elif fault == "join":
            cluster.add_machine(machine.address if self._reuses_addresses else None)
        elif fault == "replace all":
            for each in cluster.live:
                cluster.stop(each)
                cluster.add_machine(each.address if self._reuses_addresses else None)
            self._restart_keeper()
        elif machine.node is None:
            cluster.boot(machine, random.choice((machine.address, None)))
            machine.hangs = random.random() < 0.4
        elif fault == "hang":
            machine.hangs = not machine.hangs
        elif len(cluster.live) > 1:
            cluster.stop(machine)

    def _heal(self) -> None:
        """All machines return, and an operator removes the images of disks."""
        self._log("the faults stop")
        for machine in self.cluster.machines:
            if any(each.is_copy for each in machine.disk.values()):
                self.cluster.stop(machine)
                machine.disk = {member_id: each for member_id, each in machine.disk.items() if not each.is_copy}
            machine.hangs = False
            if machine.node is None:
                self.cluster.boot(machine, self.random.choice((machine.address, None)))

    # -- the result ---------------------------------------------------------------------------------------------------

    def _check_groups(self) -> None:
        """Of the new groups that keepers have begun, at most one ever gets a majority, which could acknowledge writes.

        That does not hold if empty machines take over the addresses of machines with data, or if the members of a group
        with an archive are killed: the keeper may then have no evidence of the first group.
        """
        if len(self.groups) > 1 and not self._reuses_addresses:
            holders = Counter(each.genesis for _, each in self.cluster.data())
            self._majorities.update(each for each in self.groups if 2 * holders[each] > self.options.members)
            require(len(self._majorities) < 2, "two new groups have a majority each")

    def _outcome(self) -> str | None:
        state = self.keeper.shell.state
        if state.rejection is not None:
            return "rejected"
        if state.phase == phases.SUPERVISING and (serving := self.cluster.serving()) is not None:
            require(self.cluster.archive.restorable in (None, serving.cluster_id), "a superseded cluster is started")
            return state.began
        clusters = {each.genesis for _, each in self.cluster.data() if each.genesis}
        if sum(not any(supersedes(other, each) for other in clusters - {each}) for each in clusters) > 1:
            return "an operator must choose between unrelated clusters"
        return None

    def _waits_for_what_does_not_exist(self) -> bool:
        """Whether the keeper waits for a directory that no machine has.

        For example, a node went down after Ray had started a member there, but before the member had a directory. A
        keeper that did not create the member cannot tell that from a disk that is away, so it waits for an operator.
        """
        state = self.keeper.shell.state
        for member_id, why in state.waiting_for.items():
            line = None if state.configuration is None else state.configuration.find(member_id)
            held = [each.disk[member_id] for each in self.cluster.machines if member_id in each.disk]
            exists = any(line is None or each.directory_id == line.directory_id for each in held)
            if why == plan.DIRECTORY_AWAY and not self.keeper.shell.was_restarted and not any(self.cluster.data()):
                exists = True
            if why == plan.LOST:
                exists = any(self.cluster.data())
            if ("on no live node" in why or "bring the old directory back" in why) and not exists:
                return True
        return False

    def _log(self, text: str) -> None:
        self.trace.append(f"{self.now_s:7.2f} {text}")


def crash_everywhere(seed: int) -> Counter[str]:
    """Plays the world once without a planned crash, and once more for each moment before and after an action."""
    whole = World(seed).run()
    return sum((World(seed, moment).run().counts for moment in range(whole.moments)), whole.counts)
