"""Worlds in which a running group loses nodes, and may be recovered (ADR 51).

Each world first completes a start under faults, as any other world. Nodes then die, return or are replaced, while
starts come and go. In the end some nodes stay dead.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, replace

from raft_actors.cluster import phases
from raft_actors.cluster.annotations import Annotations
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.records import RecoveryRecord, SettingsRecord
from raft_actors.cluster.keeper.recovery import NODES_WAIT_S
from raft_actors.cluster.keeper.stages.queries import has_lost_restored_member
from raft_actors.core.entries import Genesis
from raft_actors.core.types import MemberId
from raft_actors.errors import BucketUnreachable
from raft_actors.protocol.entries import encode_configuration, encode_genesis
from tests.simulation.keeper.checks import Checks, Violation, require
from tests.simulation.keeper.cluster import Actor
from tests.simulation.keeper.shell import Shell
from tests.simulation.keeper.world import Process, World

ONLY_HERE = {
    "AskForQuorum",
    "RecordRecovery",
    "RecordSettings",
    "CONFIRMING_NO_QUORUM",
    "SearchForLostMajority",
    "SEARCHING_FOR_LOST_MAJORITY",
}
"""The actions and stages that the other worlds never reach."""
RECOVERED_S = 200.0
"""Seconds within which a group must serve again once the faults have stopped."""


@dataclass
class Surroundings:
    """What outlives each keeper."""

    record: RecoveryRecord | None = None
    settings: SettingsRecord | None = None
    changed_in: Genesis | None = None
    """The cluster whose log alone holds the world's `recover_after_s`. The keeper's arguments have an earlier value."""
    is_start_waiting: bool = False
    has_unknown_majority: bool = False
    """Whether members that the keeper's configuration does not list confirm a leader."""
    is_bucket_down: bool = False
    first_loss_s: float | None = None
    """When a node first died since the group was running."""


class RecoveryShell(Shell):
    around: Surroundings

    def execute(self, action: do.Action) -> seen.Observation | None:
        around, archive = self.around, self.cluster.archive
        match action:
            case do.AskForQuorum():
                return seen.QuorumKnown(around.has_unknown_majority or self.cluster.serving() is not None)
            case do.SearchForLostMajority():  # the model restores only the archive, which needs no first snapshot
                return seen.LostMajoritySearched(awaits_snapshot=False)
            case do.RecordRecovery(record):
                around.record = record
                return None
            case do.RecordSettings(settings):
                around.settings = settings
                return None
            case do.ReviewArchive() if around.is_bucket_down and around.record is not None:
                return seen.Failed(BucketUnreachable("planted"))
            case _:
                result = super().execute(action)
        match result:
            case seen.ActorsListed():
                return replace(
                    result,
                    recovery=around.record,
                    settings=around.settings,
                    is_recovery_requested=around.is_start_waiting,
                )
            case seen.Described(descriptions=descriptions) if (old := around.changed_in) is not None:
                change = Annotations(settings={"recover_after_s": self.options.recover_after_s or math.inf}).as_change()
                logged = encode_configuration(replace(old.configuration, annotations=change.annotations))
                for each in descriptions.values():
                    if each is not None and each["genesis"] == encode_genesis(old):
                        each["configuration"], each["configuration_index"] = logged, 1
                return result
            case seen.ArchiveAcquired(restores) if around.record is not None and archive.restorable is not None:
                return seen.ArchiveAcquired(restores, archive.restorable.hex(), "writes" if restores else None)
            case _:
                return result


class RecoveryChecks(Checks):
    """Adds the rules of a recovery, which may kill voters."""

    around: Surroundings
    recoveries: dict[Actor, int]
    """For each member's actor: the number of the recovery in which it was created. Shared by all keepers."""
    _was_requested = _had_quorum = False
    _dead: frozenset[MemberId] = frozenset()

    def before(self, action: do.Action) -> None:
        around, record = self.around, self.around.record
        for actor in self._cluster.actors.values():
            self.recoveries.setdefault(actor, 0 if record is None else record.number)
        match action:
            case do.ListActors():
                self._was_requested, self._had_quorum = around.is_start_waiting, True
                self._dead = frozenset()
            case do.AskForQuorum():
                self._had_quorum = around.has_unknown_majority or self._cluster.serving() is not None
            case do.RecordRecovery(new) if record is None or new.number != record.number:
                require(new.number == (0 if record is None else record.number) + 1, "a recovery's number is reused")
                self._begins()
            case do.RecordRecovery(new) if not new.has_old_members:
                old = [each for each in self._cluster.actors.values() if self.recoveries[each] < new.number]
                require(not old, "a member from before a recovery is kept")
            case do.CreateMember() | do.ReviewArchive() if record is not None:
                require(not record.has_old_members, "a group is started before its old members are known to be gone")
            case do.ApplyArchive() if record is not None and self._shell.state.is_restoring:
                require(record.loss, "a recovery replaces the data without recording what may be lost")
            case do.EndMember(member_id) if record is not None and self._is_old(member_id, record):
                return
            case do.Reconcile(options) if around.changed_in is not None:
                wanted_s = self._shell.options.recover_after_s or math.inf
                require(options.recover_after_s == wanted_s, "a changed setting is undone")
            case do.Stop() if record is not None:
                require(False, "the keeper gives up a recovery")
            case _:
                pass
        if not self._dead:
            self._dead = frozenset(each for each in map(MemberId, range(15)) if self._has_lost_a_node(each))
        super().before(action)

    def _is_old(self, member_id: MemberId, record: RecoveryRecord) -> bool:
        return self.recoveries.get(self._shell.handles[member_id], 0) < record.number

    def _has_lost_a_node(self, member_id: MemberId) -> bool:
        if (actor := self._cluster.actors.get(member_id)) is None:
            return True
        is_empty = actor.directory is not None and actor.directory.genesis is None
        is_away = any(not machine.node and each.member_id == member_id for machine, each in self._cluster.data())
        return actor.machine is None or bool(actor.ran_on) or (is_empty and is_away)

    def _begins(self) -> None:
        options, state, around = self._shell.options, self._shell.state, self.around
        require(options.archive is not None, "a group without an archive is recovered")
        if around.record is not None and has_lost_restored_member(state):
            return
        waits_s = [options.recover_after_s, NODES_WAIT_S if self._was_requested else None]
        require(any(waits_s), "a group is recovered although nobody has asked for that")
        require(around.first_loss_s is not None, "a group is recovered although no node has died")
        waited_s = self._shell.now_s - (around.first_loss_s or 0.0)
        require(waited_s >= min(filter(None, waits_s)), "a group is recovered without a wait for its nodes")
        require(not self._had_quorum, "a group is recovered although a majority may confirm a leader")
        # A restored cluster has a single voter, even if this keeper has not heard from it.
        found = (each.genesis for _, each in self._cluster.data() if each.genesis is not None)
        recorded = (each.configuration for each in found if each.cluster_id.hex() == self._cluster.recorded_cluster)
        configuration = state.configuration or next(recorded, None)
        voters = [line.member_id for line in configuration.voters()] if configuration else state.slots
        # A node may also die between the restore and the first run of the restored member's actor.
        down = {
            each.directory_id
            for machine in self._cluster.machines
            if not machine.node
            for each in machine.disk.values()
        }
        lines = configuration.voters() if configuration else ()
        left = set(voters) - self._dead - {line.member_id for line in lines if line.directory_id in down}
        require(2 * len(left) <= len(voters), "a group is recovered although a majority has lost no node")


class RecoveryProcess(Process):
    def __init__(self, world: RecoveryWorld, *, was_restarted: bool) -> None:
        self.shell = shell = RecoveryShell(world.cluster, world.options, world.counts, was_restarted=was_restarted)
        self.checks = checks = RecoveryChecks(world.cluster, shell, world.groups)
        shell.around = checks.around = world.around
        checks.recoveries = world.recoveries
        if world.around.changed_in is not None:
            shell.state = replace(shell.state, options=replace(world.options, recover_after_s=20.0))
        self.actions = shell.actions()


class RecoveryWorld(World):
    """`crash_at` numbers only the moments of the group's loss and recovery."""

    def __init__(self, seed: int, crash_at: int | None = None) -> None:
        super().__init__(seed)
        self._crash_later_at = crash_at
        self.around = Surroundings()
        self.recoveries: dict[Actor, int] = {}

    def run(self) -> RecoveryWorld:
        if self.options.archive is None and self.seed % 5:  # a few suffice to show that such a group only waits
            return self
        super().run()
        old = self.cluster.serving()
        if old is None or not self._serves() or len(self.groups) > 1:
            return self
        try:
            self._lose_nodes(old)
        except Violation as violation:
            trace = "\n".join(self.trace[-70:])
            raise Violation(f"RecoveryWorld({self.seed}, {self._crash_later_at}): {violation}\n{trace}") from None
        return self

    def _lose_nodes(self, old: Genesis) -> None:
        cluster, random, around = self.cluster, self.random, self.around
        if self.options.archive is not None:
            self.options = replace(self.options, recover_after_s=random.choice((None, 5.0, 40.0)))
            around.changed_in = old if self.seed % 2 else None
        self.counts.clear()
        self.moments, self.crash_at, self._old_keeper = 0, self._crash_later_at, None
        self._restart_keeper()
        self._completes()
        around.is_start_waiting = random.random() < 0.5
        self._log(f"the losses begin: recover_after_s={self.options.recover_after_s}, {around.is_start_waiting=}")
        around.first_loss_s, share = self.now_s, random.choice((0.3, 0.7, 1.0))
        for machine in cluster.live:
            if random.random() < share:
                cluster.stop(machine)
        if not cluster.live or random.random() < 0.5:
            cluster.add_machine(random.choice(cluster.machines).address if self._reuses_addresses else None)
        until_s = self.now_s + random.choice((0.0, 15.0, 50.0, 90.0))
        while self.now_s < until_s:
            self._act(is_faulty=self._is_busy() or random.random() < 0.05)
        self._log("the faults stop")
        around.has_unknown_majority = around.is_bucket_down = False
        for machine in cluster.machines:
            machine.hangs = False
        self._judge(old)

    def _is_busy(self) -> bool:
        return self.keeper.shell.state.phase in (phases.RECOVERING, phases.STARTING_MEMBERS)

    def _judge(self, old: Genesis) -> None:
        cluster, around = self.cluster, self.around
        must_recover = self.options.archive is not None and (around.is_start_waiting or self.options.recover_after_s)
        until_s = self.now_s + (RECOVERED_S if must_recover or around.record else 2 * NODES_WAIT_S)
        while self.now_s < until_s and not self._serves():
            self._act(is_faulty=False)
        state = self.keeper.shell.state
        if not self._serves():
            require(not must_recover, f"the group is not recovered: {state.phase}, {state.waiting_for}")
            require(state.phase != phases.RECOVERING, f"a recovery does not complete: {state.problem}")
            self.counts["waits for its nodes"] += 1
            return
        new, record = cluster.serving(), around.record
        assert new is not None
        if self.options.archive is None:  # empty nodes may have replaced all evidence of the old group (ADR 49)
            return
        if new.cluster_id == old.cluster_id:
            self.counts["resumed in a recovery" if record else "never stopped, or returned"] += 1
            require(record is None or record.loss is None, "a loss is reported although the old majority has resumed")
        else:
            self.counts[f"recovered {'twice' if record and record.number > 1 else 'once'}"] += 1
            require(record and (record.loss or record.number > 1), "a recovery does not say what may be lost")

    def _serves(self) -> bool:
        serving = self.cluster.serving()
        is_newest = self.options.archive is None or (serving and serving.cluster_id == self.cluster.archive.restorable)
        return bool(serving and is_newest) and self.keeper.shell.state.phase == phases.SUPERVISING

    def _fault(self) -> None:
        around = self.around
        fault = self.random.choice(("start", "majority", "bucket", *[""] * 7)) if around.first_loss_s else ""
        if not fault:
            super()._fault()
            return
        name = {"start": "is_start_waiting", "majority": "has_unknown_majority", "bucket": "is_bucket_down"}[fault]
        setattr(around, name, not getattr(around, name))
        self._log(f"fault: {name}={getattr(around, name)}")

    def _restart_keeper(self) -> None:
        self._log("the keeper is restarted")
        self.keeper = RecoveryProcess(self, was_restarted=True)

    def _act(self, *, is_faulty: bool) -> None:
        super()._act(is_faulty=is_faulty)
        if self.around.first_loss_s is not None and self.keeper.shell.is_between_checks:
            self.now_s += 2.0  # fewer checks while the keeper only waits

    def _crashes(self) -> bool:
        """Numbers the moments from the question for a quorum on. The checks before it change nothing."""
        if self.around.first_loss_s is not None and self.counts["AskForQuorum"]:
            return super()._crashes()
        return False


def crash_everywhere(seed: int) -> Counter[str]:
    """Plays the world once without a planned crash, and once more for each moment of its recovery."""
    whole = RecoveryWorld(seed).run()
    moments = range(whole.moments if whole.counts["RecordRecovery"] else 0)
    return sum((RecoveryWorld(seed, moment).run().counts for moment in moments), whole.counts)
