"""The keeper's loop: runs one check after the other, and executes the actions of the state machine (machine.py).

In one *check*, the supervisor calls `machine.step`, executes the returned actions, and passes their result back, until
the state machine is idle. It then pauses until the next check is due, or Ray begins to drain a node.

The state machine makes the decisions. Ray and the clock are reached only through replaceable objects (ports.py), so the
simulation runs this file unchanged. actor.py makes it a Ray actor.
"""

from __future__ import annotations

import contextlib
import logging
from dataclasses import replace
from typing import Any, Final

from ray.exceptions import RayError

from raft_actors.cluster import keeper, phases
from raft_actors.cluster.descriptions import Descriptions
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import machine, plan, recovery, searching
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.reconciler import Reconciler, no_repairs
from raft_actors.cluster.keeper.records import RecoveryRecord, options_after
from raft_actors.cluster.keeper.state import KeeperState, Stage
from raft_actors.cluster.options import GroupOptions, StartProgress
from raft_actors.core.types import MemberId
from raft_actors.errors import HeadUnreachable
from raft_actors.failures import Failures
from raft_actors.process import end_process
from raft_actors.retry import Backoff

LOG: Final = logging.getLogger("raft_actors.keeper")

ADVANCING_INTERVAL_S: Final = 0.02
"""Seconds to wait after a check in which a start has advanced. The next step is then often only a moment away."""
AWAY_INTERVAL_S: Final = 1.0
"""Longest extra pause between two checks while a member does not answer, because its node may return at any time."""
RETRY_INTERVAL_S: Final = 3.0
"""Extra pause after an attempt at a recovery has failed."""
REQUEST_TTL_S: Final = 5.0
"""Seconds after which a start's request for a recovery expires unless it is repeated."""
STOP_TIMEOUT_S: Final = 15.0
SHUTTING_DOWN: Final = (
    "the store is being shut down: wait for the shutdown, or shut it down again if it was interrupted"
)
CHECKING: Final = "the keeper cannot check the members"


class Supervisor:
    """Supervises one group. One thread calls `_run`, and other threads call the public methods meanwhile."""

    def __init__(self, options: GroupOptions, ports: KeeperPorts) -> None:
        self._options, self._ports = options, ports
        self._actors, self._now_s, self._pace = ports.actors, ports.clock.now_s, ports.pace
        self._state = KeeperState(options=options)
        """Replaced only by the supervision thread. The state is immutable, so other threads read it without a lock."""
        self._failures = Failures(f"store={options.group}", self._now_s)
        self._stop, self._wakeup = ports.clock.event(), ports.clock.event()
        self._recovery_number = 0
        self.repair_counts = no_repairs()
        """Shared by the reconcilers of all recoveries."""
        self._requested_until_s = float("-inf")
        self._begin_start(keeper.ArchiveStart(options, ports, self._stop) if self._state.has_archive else None)

    def _begin_start(self, archive: keeper.ArchiveStart | None) -> None:
        """Creates the parts whose knowledge concerns only one start. A recovery is a new start."""
        self._archive = archive
        self._actors.archive = None if archive is None else archive.for_peers()
        self._reconciler = Reconciler(
            self._options, self._ports, self._failures, None if archive is None else archive.why_unfit
        )
        self._reconciler.repair_counts = self.repair_counts

    # -- questions ----------------------------------------------------------------------------------------------------

    def progress(self) -> StartProgress:
        is_stopping = self._stop.is_set()  # first: a keeper that stops to reject the start has its rejection by then
        state, archive = self._state, self._archive
        health = state.health
        problem = (archive and archive.progress) or state.problem
        problem = problem or (recovery.what_happens_next(state) if state.lost else None)
        waiting_for = {} if archive and archive.progress and state.configuration is None else state.waiting_for
        return {
            "started": state.phase == phases.SUPERVISING and not is_stopping,
            "phase": phases.STOPPED if is_stopping else state.phase,
            "ready": (health.running, self._options.members if health.members is None else health.members),
            "began": state.began,
            "loss": None if state.recovery is None else state.recovery.loss,
            "excused_s": 0.0 if archive is None else archive.extension.total_s + state.excused_s,
            "warnings": [*state.placement_risks, *(() if archive is None else archive.warnings)],
            "failed": [int(member_id) for member_id in health.failed],
            "stopped": [int(member_id) for member_id in health.stopped],
            "crashes": {int(member_id): why for member_id, why in health.crashes.items()},
            "failure": self._failures.repeated(),
            "stuck": None if is_stopping else self._failures.repeated(only=CHECKING),
            "failure_count": self._failures.count + health.failure_count,
            "advice": None if is_stopping else state.advice,
            "demand": self._reconciler.demand.status,
            "rounds": health.rounds,
            "rejection": None if state.rejection is None else (self._options.request(), state.rejection),
            "problem": SHUTTING_DOWN if is_stopping and state.rejection is None else problem,
            "waiting_for": {int(member_id): why for member_id, why in sorted(waiting_for.items())},
        }

    def rollbacks(self) -> list[str]:
        """Returns the times and names of the restore points to which the group has gone back."""
        return self._ports.records.read_rollbacks()

    def fill(self, member_id: int, node: str | None) -> str | None:
        """Asks the keeper to fill an empty slot, on `node` if given. Returns why the slot is not filled yet."""
        self._reconciler.request_node(MemberId(member_id), node)
        self._wakeup.set()
        return self._reconciler.notes.get(MemberId(member_id)) or self._state.problem

    def request_recovery(self) -> None:
        """Says that a start is waiting for the group, which may therefore be recovered. The request soon expires."""
        self._requested_until_s = self._now_s() + REQUEST_TTL_S

    def wake(self) -> None:
        self._wakeup.set()

    def _begin_to_stop(self) -> None:
        self._stop.set()
        self._wakeup.set()

    # -- the supervision loop -----------------------------------------------------------------------------------------

    def _run(self) -> None:
        intervals = Backoff(ADVANCING_INTERVAL_S, self._pace.start_s)
        while not self._stop.wait(self._pace.start_s if self._state.has_started else intervals.next_pause()):
            self._wakeup.clear()
            waited_for = self._state.waiting_for
            demand = self._reconciler.demand  # a check that begins a recovery replaces the reconciler
            self._check()
            demand.end_check()
            if self._state.waiting_for != waited_for and self._state.problem is None:
                intervals.reset()
            if self._state.has_started:
                away_s = AWAY_INTERVAL_S if self._state.health.is_away or self._state.lost else float("inf")
                self._pause(min(self._reconciler.pause_s, away_s))
            elif self._state.recovery is not None and self._state.problem is not None:
                self._stop.wait(RETRY_INTERVAL_S)
        self._reconciler.demand.withdraw()
        if self._archive is not None:
            self._archive.release()

    def _pause(self, pause_s: float) -> None:
        """Waits for the next check. A drain ends the wait, because its notice may be only a few seconds."""
        until_s = self._now_s() + pause_s
        known = {node.node_id for node in self._state.actors.nodes if node.draining}
        while not self._wakeup.wait(min(self._pace.drain_s, until_s - self._now_s())) and self._now_s() < until_s:
            with contextlib.suppress(HeadUnreachable, RayError):  # the next check reports such an error
                if self._ports.nodes.draining() - known:
                    return

    def _check(self) -> None:
        """Runs the state machine until it has finished one check."""
        observation: seen.Observation = seen.DONE
        while True:
            self._state, actions = machine.step(self._state, observation, self._now_s())
            reports_failure, observation = isinstance(observation, seen.Failed), seen.DONE
            try:
                for action in actions:
                    observation = self._execute(action) or seen.DONE
            except Exception as error:
                observation = seen.Failed(error)
            if self._state.stage is Stage.IDLE and (reports_failure or not isinstance(observation, seen.Failed)):
                return

    def _execute(self, action: do.Action) -> seen.Observation | None:
        """Executes one action, and returns its result if it has one. A stopped keeper starts and moves no member."""
        nodes, records, group = self._ports.nodes, self._ports.records, self._options.group
        match action:
            case do.CreateMember() if self._stop.is_set():
                raise plan.Undecided("the store is being shut down")
            case do.Evacuate() | do.RecordRecovery() if self._stop.is_set():
                pass
            case do.Reconcile() if self._stop.is_set():
                return seen.Reconciled(frozenset())
            case do.ListActors():
                return self._list_actors()
            case do.Describe():
                return self._describe()
            case do.SurveyNodes(known):
                return seen.Surveyed(searching.survey_others(nodes.live(), known, nodes.survey))
            case do.AskIfRestarted():
                return seen.RestartKnown(self._actors.was_keeper_restarted())
            case do.ReadSettings(held):
                return seen.SettingsRead(nodes.read_settings(held))
            case do.ReadContents(held):
                return seen.ContentsRead(nodes.read_contents(held))
            case do.ReadLastEntries(held):
                contents = nodes.read_contents(held)
                return seen.LastEntriesRead([None if isinstance(each, str) else each.last for each in contents])
            case do.CheckNodes(candidates):
                return seen.NodesChecked(nodes.preflight(candidates))
            case do.AskLeader(descriptions):
                self._reconciler.learn(descriptions)
                return seen.AcknowledgedKnown(dict(self._reconciler.held))
            case do.CreateMember(member_id, pin):
                self._actors.create(member_id, pin)
            case do.ExpectNewcomer(member_id, node):
                self._reconciler.expect(member_id, node)
            case do.EndMember(member_id):
                self._actors.end(member_id)
            case do.AwaitNoMembers():
                deadline_s = self._now_s() + STOP_TIMEOUT_S
                while self._actors.any_exist() and self._now_s() < deadline_s:
                    self._stop.wait(self._pace.start_s)
            case do.SendGenesis(member_id, record):
                return seen.GenesisAnswered(self._actors.send_genesis(member_id, record))
            case do.Evacuate(going, successors):
                self._reconciler.report(
                    "evacuate", f"members {going} are restarted, because Ray is draining their nodes"
                )
                self._actors.evacuate(going, successors)
            case do.Reconcile(current, descriptions, gone, spread):
                return seen.Reconciled(self._reconciler.reconcile(current, descriptions, gone, spread))
            case do.ReviewArchive(reports, replaced_cluster):
                return self._archive_start.review(reports, replaced_cluster)
            case do.AcquireArchive():
                return self._archive_start.acquire()
            case do.ApplyArchive():
                archive = self._archive_start
                archive.apply()
                if archive.decision is not None and archive.decision.rollbacks:
                    records.write_rollbacks(archive.decision.rollbacks)
                self._actors.archive = archive.for_peers()
                return seen.ArchiveApplied(
                    restored=archive.restored, is_pending=archive.is_pending, cluster=archive.cluster
                )
            case do.ReleaseArchive():
                self._archive_start.release()
            case do.RecordGeneration(cluster_id):
                return seen.GenerationRecorded(self._archive_start.begin_new_group(cluster_id))
            case do.PollGeneration(configuration):
                self._archive_start.poll(configuration)
                return seen.GenerationPolled(self._archive_start.is_pending)
            case do.UpdateArchiveOptions(descriptions):
                self._note_if_restorable(descriptions)
                self._learn_the_earlier_starts(descriptions)
            case do.AskForQuorum():
                return seen.QuorumKnown(self._actors.membership(self._actors.members) is not None)
            case do.SearchForLostMajority(recovered, replaced_cluster):
                return self._archive_start.search_for_lost_majority(recovered, replaced_cluster)
            case do.RecordRecovery(record):
                records.write_recovery(record)
            case do.RecordSettings(settings):
                records.write_settings(settings)
            case do.RecordStart():
                records.write_start()
            case do.RecordCluster(cluster):
                records.write_cluster(cluster)
            case do.ReportRestart(reason):
                self._reconciler.report("restart", reason)
            case do.Warn(text, is_routine):
                LOG.log(logging.INFO if is_routine else logging.WARNING, "store=%s %s", group, text)
            case do.FinishCheck(failure):
                if failure is None:
                    self._failures.clear(CHECKING)
                else:
                    self._failures.record(CHECKING, failure)
            case do.Stop():
                self._begin_to_stop()
            case do.Exit():
                LOG.warning("store=%s the keeper restarts on another node, because Ray is draining its node", group)
                end_process()
        return None

    @property
    def _archive_start(self) -> keeper.ArchiveStart:
        assert self._archive is not None, "only the start of a store with an archive has actions on an archive"
        return self._archive

    def _list_actors(self) -> seen.ActorsListed:
        actors = self._actors
        actors.refresh()
        return seen.ActorsListed(
            nodes=actors.nodes,
            own_node_id=self._ports.nodes.own_id(),
            members=frozenset(actors.members),
            peers=frozenset(actors.peers),
            complete=frozenset(filter(actors.are_complete, actors.members)),
            misplaced=actors.misplaced,
            recovery=self._read_recovery(),
            cluster=self._ports.records.read_cluster(),
            settings=self._ports.records.read_settings(),
            is_start_recorded=self._state.actors.is_start_recorded or self._ports.records.has_start(),
            is_restorable=actors.archive is not None and actors.archive.pending_id is None,
            is_recovery_requested=self._now_s() < self._requested_until_s,
        )

    def _read_recovery(self) -> RecoveryRecord | None:
        record = self._ports.records.read_recovery()
        if record is not None and record.number != self._recovery_number:
            settings = self._ports.records.read_settings()
            in_force: dict[str, Any] = {} if settings is None else {**settings.values}
            options = options_after(record, replace(self._options, **in_force))
            self._archive_start.release()
            self._begin_start(keeper.ArchiveStart(options, self._ports, self._stop, is_recovery=True))
            self._recovery_number = record.number
        return record

    def _describe(self) -> seen.Described:
        descriptions = self._actors.describe()
        unsettled = [member_id for member_id, each in descriptions.items() if each is None or plan.is_empty(each)]
        return seen.Described(
            descriptions=descriptions,
            states={member_id: self._actors.state(member_id) for member_id in unsettled},
            peer_crashes=self._actors.crashed("peer"),
            server_crashes=self._actors.crashed("server"),
        )

    def _note_if_restorable(self, descriptions: Descriptions) -> None:
        """Once the generation is restorable, lets new peers serve immediately.

        Otherwise each new peer would have to learn that fact from the bucket or from a running member.
        """
        options = self._actors.archive
        if self._archive is None or options is None or options.pending_id is None:
            return
        running = [member_id for member_id, each in descriptions.items() if each and each.get("configuration")]
        if running and self._archive.is_restorable(running):
            self._actors.archive = replace(options, pending_id=None)

    def _learn_the_earlier_starts(self, descriptions: Descriptions) -> None:
        """Copies `earlier_starts` from the running peers' arguments, for use by new peers. A keeper that Ray has
        restarted lacks the value, because it has not read the data directories."""
        options = self._actors.archive
        if options is not None and options.earlier_starts is None and any(descriptions.values()):
            made_with = self._actors.archive_of_peers()
            if made_with is not None:
                self._actors.archive = replace(options, earlier_starts=made_with.earlier_starts or {})
