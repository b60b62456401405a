"""The keeper is the actor that supervises a group. It bootstraps a new group exactly once, creates each member on the
node that has the member's data, and recreates members whose actors are gone.

Never:  durable state of its own, except its records (records.py). The members' logs are the source of truth, so
        the keeper may crash and restart at any time. Nor a decision: this file executes the actions of the keeper's
        state machine (machine.py), and reports their results back to it.

The keeper also serves as the mutex for starting a group. If several processes call `start` at once, each tries to
create the keeper as a named actor, and Ray gives the name to only one actor. That actor's arguments become the group's
options, and all callers wait for it. So a caller that crashes cannot leave a group permanently half created
(hazards.md#bootstrap).
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from dataclasses import replace
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.client.discovery import RunningOptions
from raft_actors.cluster import keeper, phases
from raft_actors.cluster.actors import (
    Actors,
    ask_membership,
    kill_if_node_is_gone,
    members_with_actors,
    peers_were_made_with,
)
from raft_actors.cluster.descriptions import Descriptions
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import machine, plan, records, recovery, searching
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.metrics import MetricsExport, keeper_samples
from raft_actors.cluster.keeper.reconciler import Reconciler, make_leave, no_repairs
from raft_actors.cluster.keeper.relays import Relays
from raft_actors.cluster.keeper.state import KeeperState, Stage
from raft_actors.cluster.nodes import (
    PROBE_TIMEOUT_S,
    contents_of,
    draining_nodes,
    last_entries,
    live_nodes,
    preflight,
    settings_in,
    survey,
)
from raft_actors.cluster.options import GroupOptions, StartProgress
from raft_actors.core.types import MemberId
from raft_actors.errors import HeadUnreachable
from raft_actors.failures import Failures
from raft_actors.network.actors import (
    answer_of,
    begin,
    detached,
    find_actor,
    inherited_environment,
    this_node_id,
    was_restarted,
)
from raft_actors.network.names import faults_name, keeper_name, recorder_name, server_name
from raft_actors.process import end_process, log_to_stderr
from raft_actors.retry import Backoff

LOG: Final = logging.getLogger("raft_actors.keeper")

START_INTERVAL_S: Final = 0.2
"""Seconds between two checks while the group starts; afterwards the reconciler adds its own pause."""
ADVANCING_INTERVAL_S: Final = 0.02
"""Seconds to wait after a check in which a start has advanced. The next step is then often only a moment away."""
AWAY_INTERVAL_S: Final = 1.0
"""Longest extra pause between two checks while a member does not answer, because its node may return at any time."""
DRAIN_INTERVAL_S: Final = 1.0
"""Seconds between two questions to Ray's head about new drains."""
RETRY_INTERVAL_S: Final = 3.0
"""Extra pause after an attempt at a recovery has failed."""
REQUEST_TTL_S: Final = 5.0
"""Seconds after which a start's request for a recovery expires unless it is repeated."""
STOP_TIMEOUT_S: Final = 15.0
RECORDER_S_MAX: Final = 60.0
"""Seconds after the keeper's start at which a recorder is no longer expected."""
STOPPED_S_MAX: Final = 120.0
"""Seconds after the last call of `stop` at which a keeper kills itself. A longer shutdown calls `stop` again."""
CHANGE_TIMEOUT_S: Final = 2.0
SHUTTING_DOWN: Final = (
    "the group is being shut down: wait for the shutdown, or shut it down again if it was interrupted"
)
CHECKING: Final = "the keeper cannot check the members"


class Keeper:
    """Supervises one group in a background thread, and answers calls meanwhile."""

    def __init__(self, options: GroupOptions) -> None:
        log_to_stderr()
        self._options = options
        self._state = KeeperState(options=options)
        """Replaced only by the supervision thread. The state is immutable, so other threads read it without a lock."""
        self._actors = Actors(options)
        self._relays = Relays(options.group)
        self._failures = Failures(f"group={options.group}")
        self._stop = threading.Event()
        self._stopped_again = threading.Event()
        self._recovery_number = 0
        self._repair_counts = no_repairs()
        """Shared by the reconcilers of all recoveries."""
        self._requested_until_s = float("-inf")
        self._begin_start(keeper.ArchiveStart(options, self._stop) if self._state.has_archive else None)
        self._recorded = False
        """Whether a recorder has been seen. The caller of `start` creates the recorder after the first write."""
        self._recorder_until_s = time.monotonic() + RECORDER_S_MAX
        self._process_id = os.urandom(8).hex()
        self._wakeup = threading.Event()
        self._thread = threading.Thread(target=self._run, name="keeper", daemon=True)
        started_s = time.time()
        self._metrics = MetricsExport(
            options.group, self._failures, lambda: keeper_samples(self._state, self._repair_counts, started_s)
        )
        if self._metrics.is_read():
            self._metrics.start()
        self._thread.start()

    def _begin_start(self, archive: keeper.ArchiveStart | None) -> None:
        """Creates the parts whose knowledge concerns only one start. A recovery is a new start."""
        self._archive = archive
        self._actors.archive = None if archive is None else archive.for_peers()
        self._reconciler = Reconciler(
            self._options, self._actors, self._failures, None if archive is None else archive.why_unfit
        )
        self._reconciler.repair_counts = self._repair_counts

    # -- questions ----------------------------------------------------------------------------------------------------

    def options(self) -> RunningOptions:
        """Returns the group's options. Values from the members' logs override those given at the start."""
        state = self._state
        public = state.options.public()
        if state.configuration is not None:
            public["members"] = len(state.configuration.slots())
        public["settings"] = None if state.settings is None else state.settings.hex()
        public["has_own_packages"] = bool(inherited_environment().keys() - {"env_vars"})
        public["likely_leader"] = self._reconciler.leader
        public["recorded"] = self._recorded or time.monotonic() > self._recorder_until_s
        return public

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
            "excused_s": 0.0 if archive is None else archive.excuses.total_s + state.excused_s,
            "warnings": [*state.placement_risks, *(() if archive is None else archive.warnings)],
            "failed": [int(member_id) for member_id in health.failed],
            "stopped": [int(member_id) for member_id in health.stopped],
            "crashes": {int(member_id): why for member_id, why in health.crashes.items()},
            "failure": self._failures.repeated(),
            "stuck": None if is_stopping else self._failures.repeated(only=CHECKING),
            "failure_count": self._failures.count + health.failure_count,
            "rounds": health.rounds,
            "rejection": None if state.rejection is None else (self._options.request(), state.rejection),
            "problem": SHUTTING_DOWN if is_stopping and state.rejection is None else problem,
            "waiting_for": {int(member_id): why for member_id, why in sorted(waiting_for.items())},
        }

    def fill(self, member_id: int, node: str | None) -> str | None:
        """Asks the keeper to fill an empty slot, on `node` if given. Returns why the slot is not filled yet."""
        self._reconciler.request_node(MemberId(member_id), node)
        self._wakeup.set()
        return self._reconciler.notes.get(MemberId(member_id)) or self._state.problem

    def request_recovery(self) -> None:
        """Says that a start is waiting for the group, which may therefore be recovered. The request soon expires."""
        self._requested_until_s = time.monotonic() + REQUEST_TTL_S

    def start_relay(self, node_id: str, member_id: int) -> None:
        """Asks the relay on this node to forward requests to this member's server. Clients retry if no relay
        appears."""
        server = find_actor(server_name(self._options.group, MemberId(member_id)))
        if server is not None and not self._stop.is_set():
            self._relays.start(node_id, server)

    def relay_nodes(self) -> list[str]:
        """Returns the ids of the nodes that have a relay."""
        return self._relays.nodes()

    def wake(self) -> None:
        self._wakeup.set()

    def stop(self) -> str | None:
        """Stops recreating members, and waits for the current check to finish.

        Returns an id of this process, or None if the check does not finish in time. The caller needs the id because Ray
        may restart the keeper, and a restarted keeper is no longer stopped.

        A shutdown kills the keeper last. Until then the keeper holds the group's name, so every new start of the group
        waits. A stopped keeper that is never killed exits after `STOPPED_S_MAX`.
        """
        self._begin_to_stop()
        self._thread.join(STOP_TIMEOUT_S)
        return None if self._thread.is_alive() else self._process_id

    def _begin_to_stop(self) -> None:
        if not self._stop.is_set():
            self._stop.set()
            self._metrics.stop()
            arguments = self._options.group, self._stopped_again
            threading.Thread(target=end_forgotten, args=arguments, name="forgotten", daemon=True).start()
        self._stopped_again.set()
        self._wakeup.set()

    # -- the supervision loop -----------------------------------------------------------------------------------------

    def _run(self) -> None:
        intervals = Backoff(ADVANCING_INTERVAL_S, START_INTERVAL_S)
        while not self._stop.wait(START_INTERVAL_S if self._state.has_started else intervals.next_pause()):
            self._wakeup.clear()
            waited_for = self._state.waiting_for
            self._check()
            if self._state.waiting_for != waited_for and self._state.problem is None:
                intervals.reset()
            if self._state.has_started:
                away_s = AWAY_INTERVAL_S if self._state.health.is_away or self._state.lost else float("inf")
                self._pause(min(self._reconciler.pause_s, away_s))
            elif self._state.recovery is not None and self._state.problem is not None:
                self._stop.wait(RETRY_INTERVAL_S)
        if self._archive is not None:
            self._archive.release()

    def _pause(self, pause_s: float) -> None:
        """Waits for the next check. A drain ends the wait, because its notice may be only a few seconds."""
        until_s = time.monotonic() + pause_s
        known = {node.node_id for node in self._state.actors.nodes if node.draining}
        while not self._wakeup.wait(min(DRAIN_INTERVAL_S, until_s - time.monotonic())) and time.monotonic() < until_s:
            with contextlib.suppress(HeadUnreachable, RayError):  # the next check reports such an error
                if draining_nodes().keys() - known:
                    return

    def _check(self) -> None:
        """Runs the state machine until it has finished one check."""
        observation: seen.Observation = seen.DONE
        while True:
            self._state, actions = machine.step(self._state, observation, time.monotonic())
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
        options, group = self._options, self._options.group
        match action:
            case do.CreateMember() if self._stop.is_set():
                raise plan.Undecided("the group is being shut down")
            case do.Evacuate() | do.RecordRecovery() if self._stop.is_set():
                pass
            case do.Reconcile() if self._stop.is_set():
                return seen.Reconciled(frozenset())
            case do.ListActors():
                self._watch_other_actors()
                return self._list_actors()
            case do.Describe():
                return self._describe()
            case do.SurveyNodes(known):
                return seen.Surveyed(
                    searching.survey_others(live_nodes(), known, lambda nodes: survey(nodes, options.data_dir, group))
                )
            case do.AskIfRestarted():
                return seen.RestartKnown(was_restarted())
            case do.ReadSettings(held):
                return seen.SettingsRead(settings_in(held, group, PROBE_TIMEOUT_S))
            case do.ReadContents(held):
                return seen.ContentsRead(contents_of(held, group, PROBE_TIMEOUT_S))
            case do.ReadLastEntries(held):
                return seen.LastEntriesRead(last_entries(held, group))
            case do.CheckNodes(nodes):
                unsafe, files = options.allow_unsafe_data_dir, options.uses_files
                unfit = preflight(nodes, options.data_dir, group, allow_unsafe_data_dir=unsafe, uses_files=files)
                return seen.NodesChecked(unfit)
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
                deadline_s = time.monotonic() + STOP_TIMEOUT_S
                while members_with_actors(group) and time.monotonic() < deadline_s:
                    self._stop.wait(START_INTERVAL_S)
            case do.SendGenesis(member_id, record):
                answer = answer_of(begin(self._actors.peers[member_id], "bootstrap", record), CHANGE_TIMEOUT_S)
                return seen.GenesisAnswered(answer if isinstance(answer, str) else None)
            case do.Evacuate(going, successors):
                self._reconciler.report(
                    "evacuate", f"members {going} are restarted, because Ray is draining their nodes"
                )
                make_leave(self._actors, going, successors)
            case do.Reconcile(current, descriptions, gone, spread):
                return seen.Reconciled(self._reconciler.reconcile(current, descriptions, gone, spread))
            case do.ReviewArchive(reports, replaced_cluster):
                return self._archive_start.review(reports, replaced_cluster)
            case do.AcquireArchive():
                return self._archive_start.acquire()
            case do.ApplyArchive():
                archive = self._archive_start
                archive.apply()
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
                return seen.QuorumKnown(ask_membership(self._actors.peers) is not None)
            case do.SearchForLostMajority(recovered, replaced_cluster):
                return self._archive_start.search_for_lost_majority(recovered, replaced_cluster)
            case do.RecordRecovery(record):
                records.write_recovery(options, record)
            case do.RecordSettings(settings):
                records.write_settings(options, settings)
            case do.RecordStart():
                records.write_start(group)
            case do.RecordCluster(cluster):
                records.write_cluster(options, cluster)
            case do.ReportRestart(reason):
                self._reconciler.report("restart", reason)
            case do.Warn(text):
                LOG.warning("group=%s %s", group, text)
            case do.FinishCheck(failure):
                if failure is None:
                    self._failures.clear(CHECKING)
                else:
                    self._failures.record(CHECKING, failure)
            case do.Stop():
                self._begin_to_stop()
            case do.Exit():
                LOG.warning("group=%s the keeper restarts on another node, because Ray is draining its node", group)
                end_process()
        return None

    @property
    def _archive_start(self) -> keeper.ArchiveStart:
        assert self._archive is not None, "only the start of a group with an archive has actions on an archive"
        return self._archive

    def _watch_other_actors(self) -> None:
        if self._options.record_dir is not None and not self._recorded:
            self._recorded = find_actor(recorder_name(self._options.group)) is not None
        # If such an actor's node is gone, its driver is gone too: free the actor's name.
        for name in (recorder_name, faults_name):
            kill_if_node_is_gone(name(self._options.group))

    def _list_actors(self) -> seen.ActorsListed:
        actors = self._actors
        actors.refresh()
        return seen.ActorsListed(
            nodes=actors.nodes,
            own_node_id=this_node_id(),
            members=frozenset(actors.members),
            peers=frozenset(actors.peers),
            complete=frozenset(filter(actors.are_complete, actors.members)),
            misplaced=actors.misplaced,
            recovery=self._read_recovery(),
            cluster=records.read_cluster(self._options),
            settings=records.read_settings(self._options),
            is_start_recorded=self._state.actors.is_start_recorded or records.has_start(self._options.group),
            is_restorable=actors.archive is not None and actors.archive.pending_id is None,
            is_recovery_requested=time.monotonic() < self._requested_until_s,
        )

    def _read_recovery(self) -> records.RecoveryRecord | None:
        record = records.read_recovery(self._options)
        if record is not None and record.number != self._recovery_number:
            self._archive_start.release()
            self._begin_start(
                keeper.ArchiveStart(records.options_after(record, self._options), self._stop, is_recovery=True)
            )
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
            made_with = peers_were_made_with(self._options.group, CHANGE_TIMEOUT_S)
            if made_with is not None and made_with.archive is not None:
                self._actors.archive = replace(options, earlier_starts=made_with.archive.earlier_starts or {})


def end_forgotten(group: str, stopped_again: threading.Event) -> None:
    """Kills the group's keeper permanently if `stop` was last called `STOPPED_S_MAX` ago. The process that was shutting
    the group down must have crashed."""
    while True:
        while stopped_again.wait(STOPPED_S_MAX):
            stopped_again.clear()
        with contextlib.suppress(RayError):
            ray.kill(find_actor(keeper_name(group)), no_restart=True)


def keeper_actor_options(group: str) -> dict[str, Any]:
    return {
        # Restarts are unlimited: the keeper has no state, and needs only its arguments and the members' logs.
        **detached(keeper_name(group), max_restarts=-1),
        "max_concurrency": 4,  # calls do not wait for each other
    }
