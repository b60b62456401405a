"""The keeper's decisions, as one function from a state and an observation to the next state and actions.

Never:  I/O, a clock or a call to Ray. The shell (actor.py) executes the actions and reports what it has observed.
        Adding and removing members is in reconciler.py.
See also: the phases, the transitions and the safety argument (docs/internals/adr/0049).

The keeper works in *checks*. A check begins by listing the actors and asking the members, and derives everything else
from their answers, so the keeper may crash before or after any action. The keeper follows these rules:

- The newest configuration that any member reports defines the group's members. Until a member reports one, the options
  define them.
- If any live node has an *initialised* data directory of the group, a member is created only on the node that has its
  directory. If the directory is missing, the keeper waits: members with empty directories could form a majority that
  has forgotten all writes.
- The genesis (the record of the group's first configuration) is computed from the members' answers, and is never
  random. Either all members are uninitialised, or the keeper reuses the exact record that a member already holds.
- If the keeper rejects the start (admission.py), it does so before it creates a member, reports the reason and stops.
- If the group has an archive, the keeper first compares the local data with the archive. It does so only while the
  group has no member actors (archive_start.py).
- A recovery kills what is left of a group that has lost its majority, and then starts it like any stopped group. It is
  recorded before the first member is killed, and again before the first new one is created (docs/internals/adr/0051).
- An empty directory replaces a member only if the log marks the member's slot as empty (docs/internals/adr/0013).
- If a member's node comes back under another address, the keeper recreates the member there, because Ray would wait for
  the old address forever. A member that is only slow or paused is left alone (docs/internals/adr/0007).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from raft_actors.cluster import placement
from raft_actors.cluster.annotations import Annotations
from raft_actors.cluster.compatibility import judge_version
from raft_actors.cluster.descriptions import ALIVE, SILENT
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import admission, plan, recovery, searching
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.records import RecoveryRecord, SettingsRecord
from raft_actors.cluster.keeper.state import NEVER, Check, Health, KeeperState, Stage
from raft_actors.cluster.nodes import NodeReport, RayNode, pin_in_words, pin_to_address
from raft_actors.cluster.options import GroupOptions
from raft_actors.cluster.placement import Held
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import EntryId, MemberId
from raft_actors.errors import ArchiveInUse, RaftActorsError, RequestRejected
from raft_actors.failures import describe
from raft_actors.network.names import shell_command
from raft_actors.peer.status import PeerState
from raft_actors.protocol.entries import decode_genesis, encode_genesis
from raft_actors.storage.inspection import Holds

SURVEY_INTERVAL_S: Final = 5.0
"""Seconds between two surveys for the same missing members, unless a node joins or leaves."""
STRAYS_INTERVAL_S: Final = 30.0
"""Seconds between two searches for a member's configured directory while its peer runs on a different directory. The
interval is long because the configured directory may be permanently lost."""
SILENT_NODES_S_MAX: Final = 30.0
"""How long a member's start is delayed for nodes that do not answer. This is long enough for Ray to declare a crashed
node dead (15 s) and to probe a hanging node twice, and short enough for the default start timeout of one minute."""
SETTLING_ARCHIVE: Final = (Stage.REVIEWING_ARCHIVE, Stage.ADMITTING, Stage.ACQUIRING_ARCHIVE, Stage.APPLYING_ARCHIVE)


def step(state: KeeperState, observation: seen.Observation, now_s: float) -> tuple[KeeperState, Sequence[do.Action]]:
    """Returns the next state, and the actions to execute in order.

    The next observation is the result of the last action: `ActionsDone` if there is no action, and `Failed` if any
    action raises. The check is over when the stage is `IDLE`. `now_s` must always come from the same monotonic clock.
    """
    transition = _Transition(state, now_s)
    try:
        transition.take(observation)
    except Exception as error:  # a failed check is reported and retried
        transition.fail(error)
    return transition.state, transition.actions


def has_lost_restored_member(state: KeeperState) -> bool:
    """Whether a restored group lost a voter that it cannot do without, before any start returned. If so, it is restored
    again."""
    if not (state.is_pending and state.is_restoring):
        return False
    displaced, descriptions = state.actors.displaced, state.check.descriptions
    if state.configuration is None:  # the restored member has not answered yet, and all other members are newcomers
        return bool(displaced) and all(map(plan.is_empty, descriptions.values()))
    voters = state.configuration.voters()
    if len(voters) > 1 and (state.recovery is not None or state.actors.is_restorable):
        return False  # another voter may hold acknowledged writes, which only a recovery keeps
    lost = [
        line for line in voters if line.member_id in displaced or plan.is_stray(line, descriptions.get(line.member_id))
    ]
    return len(voters) - len(lost) < majority(len(voters))


class _Transition:
    """Builds the result of one call of `step`. Every path through `take` ends with one call of `_enter`."""

    def __init__(self, state: KeeperState, now_s: float) -> None:
        self.state = state
        self.actions: list[do.Action] = []
        self._options = state.options
        self._now_s = now_s

    def take(self, observation: seen.Observation) -> None:
        if isinstance(observation, seen.Surveyed):
            self._note_misses(observation.reports)
        match self.state.stage, observation:
            case _, seen.Failed(error):
                self.fail(error)
            case Stage.IDLE, seen.ActionsDone() if self.state.rejection is None:
                self._enter(Stage.LISTING, do.ListActors())
            case Stage.LISTING, seen.ActorsListed() as actors:
                self._set(actors=actors)
                if actors.recovery is not None and actors.recovery.has_old_members:
                    self._end_old_members(actors.recovery)
                else:
                    self._enter(Stage.DESCRIBING, do.Describe())
            case Stage.DESCRIBING, seen.Described() as described:
                self._update_view(described)
                self._evacuate()
            case Stage.EVACUATING, seen.ActionsDone():
                self._find_missing_members()

            case Stage.SEARCHING, seen.Surveyed(reports):
                self._begin(reports)
            case Stage.IDENTIFYING_DIRECTORIES, seen.ContentsRead(contents):
                self._skip_other_clusters(contents)
            case Stage.REVIEWING_ARCHIVE, seen.ArchiveReviewed() as candidate:
                self._admit(candidate)
            case Stage.ADMITTING, seen.RestartKnown(was_restarted) if was_restarted or self.state.recovery:
                self._admitted()  # the members may have changed since this keeper's start was admitted
            case Stage.ADMITTING, seen.RestartKnown(False):
                self._enter(Stage.ADMITTING, do.ReadSettings(self._candidate_data))
            case Stage.ADMITTING, seen.SettingsRead(settings):
                self._judge_version(settings)
            case Stage.ADMITTING, seen.ContentsRead(contents):
                self._judge_data(contents)
            case Stage.ADMITTING, seen.NodesChecked(unfit):
                self._judge_nodes(unfit)
            case Stage.ACQUIRING_ARCHIVE, seen.ArchiveAcquired() as acquired:
                self._set(is_restoring=acquired.restores)
                self._record_loss(acquired)
                self._enter(Stage.APPLYING_ARCHIVE, do.ApplyArchive())
            case Stage.APPLYING_ARCHIVE, seen.ArchiveApplied(restored=restored, is_pending=is_pending, cluster=cluster):
                if self._options.archive is not None:
                    self._set(actors=replace(self.state.actors, cluster=cluster))
                    self.actions.append(do.RecordCluster(cluster))
                self._set(is_pending=is_pending, began=self.state.began if restored is None else "restored")
                self._note(restored=restored)
                self._enter(Stage.SEARCHING_AGAIN, do.SurveyNodes())  # directories may have been created or moved
            case Stage.SEARCHING_AGAIN, seen.Surveyed(reports):
                self._continue_with_checked_nodes(reports)
            case Stage.COMPARING_DIRECTORIES, seen.LastEntriesRead(lasts):
                self._choose_newest(lasts)

            case Stage.ASKING_LEADER, seen.AcknowledgedKnown(indexes):
                self._note(acknowledged=indexes)
                self._enter(Stage.LOCATING, self._repeated_survey())
            case Stage.LOCATING, seen.Surveyed(reports):
                self._note(reports=reports)
                self._read_unlisted()
            case Stage.READING_UNLISTED, seen.ContentsRead(contents):
                self._take_newer_configuration(contents)
                self._note_missing_directories()
            case Stage.VERIFYING_STRAY, seen.LastEntriesRead([last]):
                self._end_stray(last)
            case Stage.VERIFYING_MISSING, seen.LastEntriesRead([last]):
                line, *others = self.state.check.lines
                self._create_at(line.member_id, self._home_of(line, last))
                self._recreate_missing(others)

            case Stage.CREATING, seen.ActionsDone():
                for member_id, pin in self.state.check.created.items():  # only now have the actions been executed
                    self._wait_for(member_id, plan.NOT_STARTED.format(pin_in_words(pin)))
                self._watch_majority()
            case Stage.CONFIRMING_NO_QUORUM, seen.QuorumKnown(True):
                self._set(lost=())  # the keeper's configuration is outdated
                self._bootstrap()
            case Stage.CONFIRMING_NO_QUORUM, seen.QuorumKnown(False):
                self._begin_recovery(self.state.check.recovery_reason)
            case Stage.CONFIRMING_NO_DATA, seen.Surveyed(reports):
                self._create_group(reports)
            case Stage.RECORDING_GENERATION, seen.GenerationRecorded(True):
                self._send_new_genesis()
            case Stage.RECORDING_GENERATION, seen.GenerationRecorded(False):
                self._begin_again(self.state.check.descriptions)
            case Stage.SENDING_GENESIS, seen.GenesisAnswered(rejection):
                member_id, *waiting = self.state.check.recipients
                self._wait_for(member_id, plan.RECEIVING if rejection is None else rejection)
                self._send_to(waiting)
            case Stage.SEARCHING_FOR_LOST_MAJORITY, seen.LostMajoritySearched(has_returned=True):
                self._begin_recovery(recovery.HAS_RETURNED, abandoned_cluster=self.state.actors.cluster)
            case Stage.SEARCHING_FOR_LOST_MAJORITY, seen.LostMajoritySearched(awaits_snapshot=True):
                self._poll_generation()  # to fill an empty slot now could quarantine a directory that has returned
            case Stage.SEARCHING_FOR_LOST_MAJORITY, seen.LostMajoritySearched():
                self._reconcile()
            case Stage.RECONCILING, seen.Reconciled(leaving):
                self._set(leaving=leaving)
                self._poll_generation()
            case Stage.FINISHING, seen.GenerationPolled(is_pending):
                self._set(is_pending=is_pending)
                self._end_check()
            case Stage.FINISHING, seen.ActionsDone():
                self._end_check()
            case Stage.REJECTING, seen.ActionsDone():
                self._set(rejection=self.state.check.rejection)
                self._enter(Stage.IDLE, do.Stop())
            case stage, _:
                raise AssertionError(f"the keeper does not expect {type(observation).__name__} in stage {stage.name}")

    def fail(self, error: Exception) -> None:
        """Ends the check. One of this package's own errors rejects the start if it concerns the archive's decision."""
        if self.state.has_archive and self.state.stage in SETTLING_ARCHIVE:
            if isinstance(error, RaftActorsError) and self._may_reject(error):
                self._reject(error)
                return
            self.actions.append(do.ReleaseArchive())
        if isinstance(error, plan.Undecided):
            if str(error) != self.state.problem:
                self.actions.append(do.Warn(str(error)))
            self._set(problem=str(error), surveyed=NEVER)
            self._enter(Stage.IDLE, do.FinishCheck())
            return
        self._set(problem=describe(error), surveyed=NEVER)
        if not self.state.waiting_for and not self.state.actors.members:  # `status` needs a row to show the failure in
            self._set(waiting_for=dict.fromkeys(self.state.slots, plan.NOT_CREATED))
        self._enter(Stage.IDLE, do.FinishCheck(error))

    # -- the beginning and the end of every check ---------------------------------------------------------------------

    def _update_view(self, described: seen.Described) -> None:
        descriptions = plan.of_the_present_cluster(described.descriptions, self.state.actors.cluster)
        self._note(descriptions=descriptions, actor_states=described.states)
        self._update_configuration()
        self._update_settings()
        if (record := plan.record_of(descriptions)) is not None:
            self._set(settings=decode_genesis(record).settings)
        slots = self.state.slots
        if self.state.configuration is not None:  # stop waiting for members that were removed or are being replaced
            self._set(waiting_for={each: why for each, why in self.state.waiting_for.items() if each in slots})
        else:
            slots = plan.presumed_members(self.state.actors.members, self._options.members)
            waits = self.state.waiting_for.items()
            self._set(waiting_for={each: why for each, why in waits if each in slots or why != plan.NOT_CREATED})
        for member_id in slots:
            actor = described.states.get(member_id)
            state = None if actor is None else actor.state
            why = plan.why_waited_for(descriptions[member_id], state) if member_id in descriptions else plan.NOT_CREATED
            self._wait_for(member_id, why)
        self._set(health=self._health(described))

    def _update_configuration(self) -> None:
        """Takes the newest configuration of the members that answer, unless it is older than the known one.

        A learner that has just joined, or a removed member, knows only an old configuration. But the known one may have
        been truncated, so a running majority is believed.
        """
        descriptions = self.state.check.descriptions
        configuration, record = plan.newest_configuration(descriptions), plan.record_of(descriptions)
        if configuration is None or record is None:
            return
        cluster = decode_genesis(record).cluster_id.hex()
        index = max(each.get("configuration_index") or 0 for each in descriptions.values() if each and each["genesis"])
        known_cluster, known_index = self.state.configuration_id
        if cluster != known_cluster or index >= known_index or self._does_majority_run(configuration):
            self._set(configuration=configuration, configuration_id=(cluster, index))

    def _update_settings(self) -> None:
        """Takes the dynamic settings from the log, and from their record where the log is lost, new or lagging."""
        configuration, record = self.state.configuration, self.state.actors.settings
        cluster, index = self.state.configuration_id
        values: dict[str, Any] = {} if record is None else {**record.values}
        is_lagging = record is not None and record.cluster == cluster and index < record.index
        if configuration is not None and (not is_lagging or self._does_majority_run(configuration)):
            values.update(Annotations.decode(configuration.annotations).settings)
            current = SettingsRecord(values=values, cluster=cluster, index=index)
            if values and current != record and self._options.archive is not None:
                self._set(actors=replace(self.state.actors, settings=current))
                self.actions.append(do.RecordSettings(current))
        if any(getattr(self.state.options, name) != value for name, value in values.items()):
            self._set(options=replace(self.state.options, **values))

    def _health(self, described: seen.Described) -> Health:
        descriptions, configuration, slots = self.state.check.descriptions, self.state.configuration, self.state.slots
        if configuration is None:
            slots = plan.presumed_members({*descriptions, *described.peer_crashes}, self._options.members)
        members = slots if configuration is None else [line.member_id for line in configuration.members]
        states = [each["state"] for each in map(descriptions.get, members) if each]
        peers = {each: f"its peer {why}" for each, why in described.peer_crashes.items() if each in slots}
        servers = {each: f"its server {why}" for each, why in described.server_crashes.items() if each in slots}
        failed = plan.blocking_failures(descriptions, peers, configuration, self._options.members)
        return Health(
            running=states.count(PeerState.RUNNING.value),
            members=len(members),
            is_away=any(descriptions.get(member_id) is None for member_id in slots),
            failed=failed,
            stopped=[member_id for member_id, each in descriptions.items() if each and each.get("permanently")],
            crashes=servers | peers,
            failure_count=sum(each.get("failure_count", 0) for each in map(descriptions.get, failed) if each),
            rounds=self.state.health.rounds + 1,
        )

    def _evacuate(self) -> None:
        """Moves off nodes that Ray is draining: first the members on them, then the keeper if its own node is
        draining."""
        actors, descriptions = self.state.actors, self.state.check.descriptions
        if self._options.archive is not None:
            self.actions.append(do.UpdateArchiveOptions(descriptions))
        going, successors = plan.leaves(descriptions, actors.nodes, self.state.configuration)
        if going := [member_id for member_id in going if not self._awaits_successor(member_id)]:
            self.actions.append(do.Evacuate(going, successors))
        draining = [node.node_id for node in actors.nodes if node.draining]
        if actors.own_node_id in draining and len(draining) < len(actors.nodes):
            self.actions.append(do.Exit())
        self._enter(Stage.EVACUATING)

    def _awaits_successor(self, member_id: MemberId) -> bool:
        """Whether this member is a voter that keeps running on its draining node while the keeper tries to move it."""
        configuration, nodes = self.state.configuration, self.state.actors.nodes
        description = self.state.check.descriptions[member_id]
        # A peer that has only answered late must not make the others give up the majority.
        slow = [each for each, actor in self.state.check.actor_states.items() if actor and actor.state == ALIVE]
        if configuration is None or description is None or not self._does_majority_run(configuration, slow):
            return False
        is_voter = any(line.directory_id == description["directory_id"] for line in configuration.voters())
        # On a machine with another live node, Ray restarts the member there, with the same disk.
        may_move = self._options.placement is None and placement.is_draining(description["node"], nodes)
        return is_voter and may_move and member_id not in self.state.leaving

    def _find_missing_members(self) -> None:
        outdated = [member_id for member_id, each in self.state.check.descriptions.items() if plan.is_superseded(each)]
        if has_lost_restored_member(self.state) and self.state.recovery is not None:
            self._begin_recovery("the recovered group has lost its majority before all members had joined")
        elif has_lost_restored_member(self.state):
            self.actions.append(do.ReportRestart("the group is restored again, because it has lost its majority"))
            self._begin_again(sorted(self.state.actors.members))
        elif self.state.configuration is None and self.state.actors.cluster is not None and outdated:
            self._end(outdated)  # Ray has restarted them on old directories, and no reconciler runs yet to end them
            self.actions.append(do.ReportRestart(f"members {outdated} are stopped, because their data is outdated"))
            self._set(surveyed=NEVER)
            self._enter(Stage.FINISHING)
        elif self.state.configuration is None:
            self._search()
        else:
            self._locate()

    def _finish(self) -> None:
        if not self.state.has_run:
            self._poll_generation()
        elif search := recovery.search_for_lost_majority(self.state):
            self._enter(Stage.SEARCHING_FOR_LOST_MAJORITY, search)
        else:
            self._reconcile()

    def _reconcile(self) -> None:
        state = self.state
        spread = 0 if state.recovery is None else state.recovery.spread
        self._enter(Stage.RECONCILING, do.Reconcile(state.options, state.check.descriptions, self._gone(), spread))

    def _gone(self) -> frozenset[MemberId]:
        """Returns the members whose node is dead, and whose directory is on no live node.

        If a node with an empty disk has taken over the dead node's address, the member's peer runs there.
        """
        actors, check = self.state.actors, self.state.check
        alive = {node.node_id for node in actors.nodes}

        def has_lost_its_node(line: Member) -> bool:
            actor = check.actor_states.get(line.member_id)
            is_empty = plan.is_empty(check.descriptions.get(line.member_id)) and line in self._strays()
            return line.member_id not in actors.peers or (is_empty and actor is not None and not actor.ran_on <= alive)

        lines = () if self.state.configuration is None else self._served
        missing = (line for line in lines if line.directory_id in self.state.not_found)
        return frozenset(line.member_id for line in missing if has_lost_its_node(line))

    def _poll_generation(self) -> None:
        state = self.state
        if state.is_pending and state.configuration is not None:
            self.actions.append(do.PollGeneration(state.configuration))
        self._enter(Stage.FINISHING)

    def _end_check(self) -> None:
        if self.state.has_started and not self.state.actors.is_start_recorded:
            self.actions.append(do.RecordStart())
        record = self.state.recovery
        if record is not None and not record.is_complete and self.state.has_started and self.state.actors.is_restorable:
            self._record(replace(record, is_complete=True))
        self._set(problem=None)
        self._enter(Stage.IDLE, do.FinishCheck())

    def _begin_again(self, members: Iterable[MemberId]) -> None:
        """Kills the members of a group whose start has not completed, so that the next check starts from the beginning.

        The keeper consults the archive only in a check that finds no members.
        """
        self._set(configuration=None, configuration_id=("", 0))
        self._set(settings=None, has_run=False, surveyed=NEVER, created_empty=frozenset())
        self._end(members)
        self._enter(Stage.FINISHING, do.AwaitNoMembers())

    # -- recovering from the loss of a majority -----------------------------------------------------------------------

    def _watch_majority(self) -> None:
        """Runs after the keeper has recreated every member whose directory it could find."""
        lost = recovery.lost_majority(self.state, self._gone())
        is_new = bool(lost and not self.state.lost)
        self._set(lost=lost)
        if is_new:  # a start that finds the group from now on has not created it
            self._set(lost_since_s=self._now_s, began="resumed" if self.state.has_started else self.state.began)
            self.actions.append(do.Warn(recovery.what_happens_next(self.state)))
        if lost:
            lost_for_s = self._now_s - self.state.lost_since_s
            self._set(excused_s=min(lost_for_s, recovery.NODES_WAIT_S))
            if reason := recovery.reason_to_begin(self.state, lost_for_s):
                self._note(recovery_reason=reason)
                self._enter(Stage.CONFIRMING_NO_QUORUM, do.AskForQuorum())
                return
        self._bootstrap()

    def _begin_recovery(self, reason: str, abandoned_cluster: str | None = None) -> None:
        """Only records the decision. The next check acts on the record, whether or not the keeper crashes before it."""
        before = self.state.recovery
        number, spread = 1 if before is None else before.number + 1, recovery.spread_before_the_loss(self.state)
        record = RecoveryRecord(number=number, reason=reason, spread=spread, abandoned_cluster=abandoned_cluster)
        if before is not None and not before.is_complete:  # the cluster that it has restored may still be resumed
            record = replace(record, loss=before.loss, replaced_cluster=before.replaced_cluster)
        self._record(record)
        self._set(lost=(), has_run=False)
        self._enter(Stage.FINISHING, do.Warn(f"a recovery begins, because {reason}"))

    def _end_old_members(self, record: RecoveryRecord) -> None:
        self._set(lost=(), is_pending=False, waiting_for={}, doubted={}, placement_risks=())
        if not self.state.actors.members:
            self._record(replace(record, has_old_members=False))
        self._begin_again(sorted(self.state.actors.members))

    def _record_loss(self, acquired: seen.ArchiveAcquired) -> None:
        """Records what a recovery may lose before it changes any directory. If the old majority resumes, nothing is."""
        if (record := self.state.recovery) is None:
            return
        if acquired.loss is not None:
            first = record.replaced_cluster or acquired.cluster  # a second attempt may restore the first one's cluster
            self._record(replace(record, loss=acquired.loss, replaced_cluster=first))
        elif acquired.cluster is not None and acquired.cluster == record.replaced_cluster:
            self._record(replace(record, loss=None, replaced_cluster=None))
            self._set(began="resumed")
            self.actions.append(do.Warn(recovery.majority_resumes(self._options.group)))

    def _record(self, record: RecoveryRecord) -> None:
        self._set(actors=replace(self.state.actors, recovery=record))
        self.actions.append(do.RecordRecovery(record))

    def _may_reject(self, error: RaftActorsError) -> bool:
        """A recovery keeps trying, because it may have no caller, unless another cluster has taken the archive."""
        return self.state.recovery is None or isinstance(error, ArchiveInUse)

    # -- while no configuration is known: admitting the start ---------------------------------------------------------

    def _search(self) -> None:
        """Looks for directories while no genesis is known. A directory that no peer has opened may contain one."""
        missing = frozenset(self.state.slots) - self.state.actors.complete
        if not missing or self._was_just_surveyed((missing, self._empty_members)):
            self._enter(Stage.CREATING)
        else:  # a start without members is admitted, and compared with the archive, only by fresh reports
            self._enter(Stage.SEARCHING, self._repeated_survey() if self.state.actors.members else do.SurveyNodes())

    def _begin(self, reports: Sequence[NodeReport]) -> None:
        plan.require_enough_answers(reports)
        self._note(reports=reports)
        if self.state.actors.members:
            self._identify_directories()
        elif self.state.has_archive:
            self._set(is_pending=False, is_restoring=False)
            self._enter(Stage.REVIEWING_ARCHIVE, do.ReviewArchive(reports, recovery.cluster_being_replaced(self.state)))
        else:
            self._admit(seen.ArchiveReviewed(reports))

    def _admit(self, candidate: seen.ArchiveReviewed) -> None:
        """Begins to check the directories to be opened, or the nodes of a group that is to be created or restored."""
        self._note(candidate=candidate)
        if self._options.recovers_by_itself and self._options.archive is None:
            self._reject(admission.nothing_to_recover_from(self._options))
        elif self._candidate_data:
            self._enter(Stage.ADMITTING, do.AskIfRestarted())
        elif self._options.must_exist and candidate.restored is None:
            self._reject(admission.nothing_to_resume(self._options, candidate.reports))
        else:
            self._enter(Stage.ADMITTING, do.CheckNodes(list(self._candidate_nodes.values())))

    def _judge_version(self, settings: Sequence[bytes]) -> None:
        if rejection := judge_version(self._candidate_options, settings):
            self._reject(rejection)
        elif self._options.expected:
            self._enter(Stage.ADMITTING, do.ReadContents(self._candidate_data))
        else:
            self._admitted()

    def _judge_data(self, contents: Sequence[Holds | str]) -> None:
        by_id = {found.directory_id: holds for (_, found), holds in zip(self._candidate_data, contents, strict=True)}
        verdict = admission.judge_data(self._candidate_options, by_id)
        if isinstance(verdict, RequestRejected):
            self._reject(verdict)
        elif verdict is None:
            self._admitted()
        else:
            for member_id in self.state.slots:
                self._wait_for(member_id, verdict)
            self._enter(Stage.CREATING, *([do.ReleaseArchive()] if self.state.has_archive else []))

    def _judge_nodes(self, unfit: Mapping[str, str]) -> None:
        if unfit:
            self._reject(admission.unfit_nodes(self._options.group, self._candidate_nodes, unfit))
        else:
            self._admitted()

    def _admitted(self) -> None:
        if self.state.has_archive:
            self._enter(Stage.ACQUIRING_ARCHIVE, do.AcquireArchive())
        else:
            self._choose_directories()

    def _continue_with_checked_nodes(self, reports: Sequence[NodeReport]) -> None:
        """Skips nodes that have joined since the first survey, because they were not compared with the archive."""
        plan.require_enough_answers(reports)
        checked = [report.node for report in self.state.check.reports]
        self._note(reports=[report for report in reports if report.node in checked])
        if not self.state.check.reports:
            raise plan.Undecided("all nodes that were compared with the archive have left; checking the new nodes")
        if len(self.state.check.reports) < len(checked):  # the reconciler can also use a dead node's replacement
            self._note(restored=None)
        self._choose_directories()

    @property
    def _candidate(self) -> seen.ArchiveReviewed:
        assert self.state.check.candidate is not None, "only a start that is being admitted is judged"
        return self.state.check.candidate

    @property
    def _candidate_options(self) -> GroupOptions:
        return self._candidate.restored or self._options

    @property
    def _candidate_data(self) -> list[Held]:
        return placement.directories_with_data(self._candidate.reports)

    @property
    def _candidate_nodes(self) -> dict[MemberId, RayNode]:
        return admission.first_nodes(self._candidate_options, self._candidate.reports)

    # -- while no configuration is known: creating the first members --------------------------------------------------

    def _identify_directories(self) -> None:
        """Reads the directories that may be opened. Their nodes may have joined after the archive was reviewed."""
        if self.state.actors.cluster is not None and self._unopened_data:
            self._enter(Stage.IDENTIFYING_DIRECTORIES, do.ReadContents(self._unopened_data))
        else:
            self._choose_directories()

    def _skip_other_clusters(self, contents: Sequence[Holds | str]) -> None:
        present = None, self.state.actors.cluster
        read = zip(self._unopened_data, contents, strict=True)
        outdated = [held for held, holds in read if isinstance(holds, Holds) and holds.cluster not in present]
        for _, found in outdated:
            self._wait_for(found.member_id, plan.DIRECTORY_AWAY)
        self._note(reports=placement.without(self.state.check.reports, outdated), has_outdated_data=bool(outdated))
        self._choose_directories()

    @property
    def _unopened_data(self) -> list[Held]:
        held = placement.directories_with_data(self.state.check.reports)
        return [each for each in held if each[1].member_id not in self.state.actors.peers]

    def _choose_directories(self) -> None:
        """Reads the directories of each member that has several, and then creates the members."""
        for member_id, held in self._undecided_directories().items():
            if copies := placement.copies_among(held):
                self._wait_for(member_id, placement.copied_directory(self._options.group, member_id, copies))
            else:
                self._enter(Stage.COMPARING_DIRECTORIES, do.ReadLastEntries(held))
                return
        self._create_first_members()

    def _undecided_directories(self) -> dict[MemberId, list[Held]]:
        _, several = placement.directories_by_member(self.state.check.reports)
        decided = {*self.state.actors.peers, *self.state.check.newest}
        return {member_id: held for member_id, held in several.items() if member_id not in decided}

    def _choose_newest(self, lasts: Sequence[EntryId | None]) -> None:
        """Chooses the directory whose last log entry is the newest.

        A wrong choice is harmless. The directory is then not in the configuration, so it is part of no quorum, and
        `_end_stray` switches to the directory that the members' logs name.
        """
        undecided = self._undecided_directories().items()
        member_id, held = next(each for each in undecided if not placement.copies_among(each[1]))
        readable = [(last, at) for at, last in enumerate(lasts) if last is not None]
        if not readable:
            raise RuntimeError(placement.several_directories(member_id, held))
        self._note(newest={**self.state.check.newest, member_id: held[max(readable)[1]]})
        self._choose_directories()

    def _create_first_members(self) -> None:
        check = self.state.check
        one, several = placement.directories_by_member(check.reports)
        found = {**one, **check.newest}
        has_data = any(each.directory_id is not None and not each.empty for _, each in found.values())
        for member_id, (node, directory) in sorted(found.items()):
            # An interrupted start leaves empty directories anywhere. The data's configuration says which are needed.
            if member_id not in self.state.actors.complete and not (directory.empty and has_data):
                self._note_creation(member_id, is_empty=directory.empty)
                self._create_at(member_id, self._doubt(member_id) or node)
        # A recovery may leave the first member on any node, so the reconciler places the others around it.
        if check.restored is not None and self.state.actors.members and self.state.recovery is None:
            self._start_newcomers(check.restored)
        away = self.state.actors.displaced - {*found, *several} - self.state.created_empty
        for member_id in away:
            self._wait_for(member_id, plan.DIRECTORY_AWAY)
        # A directory that is away, or that no peer has reported as empty, may contain the genesis.
        if not away and not check.has_outdated_data and {*found, *several} <= self._empty_members:
            for member_id in self.state.slots:
                if member_id not in self.state.actors.complete:
                    self._note_creation(member_id, is_empty=True)
                    self._create(member_id, self._pin_of_new_member(member_id))
        self._enter(Stage.CREATING)

    def _pin_of_new_member(self, member_id: MemberId) -> Mapping[str, Any]:
        """Prefers a machine without a member, because nodes may have come or gone since the others were created."""
        check = self.state.check
        pins = [*check.created.values(), *(actor.pin for actor in check.actor_states.values() if actor is not None)]
        free = [
            each for each in check.reports if each.answered and not any(placement.takes(each.node, pin) for pin in pins)
        ]
        if free and self._options.placement is None:
            return pin_to_address(min((each.node for each in free), key=placement.preference).address)
        return placement.first_pin(member_id, self._options.placement, check.reports)

    def _note_creation(self, member_id: MemberId, *, is_empty: bool) -> None:
        """Remembers a new member without data, so that the start does not wait for its node if that node dies."""
        if not is_empty:
            self._set(created_empty=self.state.created_empty - {member_id})
        elif member_id not in self.state.actors.peers:
            self._set(created_empty=self.state.created_empty | {member_id})

    def _start_newcomers(self, restored: GroupOptions) -> None:
        """Creates the actors for a restored group's empty slots now, so that they start in parallel with the first
        member."""
        reports = self.state.check.reports
        for member_id, node in admission.first_nodes(restored, reports).items():
            if member_id not in self.state.actors.members:
                self.actions.append(do.ExpectNewcomer(member_id, node))
                self._create(member_id, placement.first_pin(member_id, restored.placement, reports))

    @property
    def _empty_members(self) -> frozenset[MemberId]:
        return frozenset(member_id for member_id, each in self.state.check.descriptions.items() if plan.is_empty(each))

    # -- once a configuration is known: recreating members where their data is ----------------------------------------

    def _locate(self) -> None:
        """Looks for the directories of missing and stray members. Skips empty slots, which reconciler.py fills."""
        missing = {line for line in self._served if line.member_id not in self.state.actors.complete}
        wanted = frozenset({*missing, *self._strays()})
        ids = {line.member_id for line in wanted}
        self._set(doubted={member_id: since_s for member_id, since_s in self.state.doubted.items() if member_id in ids})
        if not wanted:
            self._set(search_target=None)
        if not wanted or self._was_just_surveyed(wanted, SURVEY_INTERVAL_S if missing else STRAYS_INTERVAL_S):
            self._enter(Stage.CREATING)
        else:  # learn which entries each directory must contain, so that `_home_of` can detect outdated copies
            self._enter(Stage.ASKING_LEADER, do.AskLeader(self.state.check.descriptions))

    def _read_unlisted(self) -> None:
        """Reads the directories that the configuration does not list, if its voters are no majority.

        The members may have moved since that configuration. For example, a Ray cluster restarts, and the first node to
        join has only the directory of a member that was removed long ago.
        """
        descriptions, configuration = self.state.check.descriptions, self.state.configuration
        known = {line.directory_id for line in self._served}
        known_or_open = {*known, *(each["directory_id"] for each in descriptions.values() if each is not None)}
        held = placement.directories_with_data(self.state.check.reports)
        unlisted = [each for each in held if each[1].directory_id not in known_or_open]
        if unlisted and not self._does_majority_run(configuration):
            self._enter(Stage.READING_UNLISTED, do.ReadContents(unlisted))
        else:
            self._note_missing_directories()

    def _take_newer_configuration(self, contents: Sequence[Holds | str]) -> None:
        for holds in contents:
            cluster, index = self.state.configuration_id
            if isinstance(holds, Holds) and holds.cluster == cluster and holds.configuration_index > index:
                self._set(configuration=holds.configuration, configuration_id=(cluster, holds.configuration_index))
        self._update_settings()

    def _note_missing_directories(self) -> None:
        self._set(not_found=frozenset(line.directory_id for line in self._served if not self._directories_of(line)))
        self._set(has_silent_node=not all(report.answered for report in self.state.check.reports))
        self._end_strays(self._strays())

    def _end_strays(self, strays: Sequence[Member]) -> None:
        """Verifies the configured directory of each member that runs on another directory."""
        for at, line in enumerate(strays):
            if len(held := self._directories_of(line)) == 1:
                self._note(lines=strays[at:])
                self._enter(Stage.VERIFYING_STRAY, do.ReadLastEntries(held))
                return
        self._recreate_missing(self._served)

    def _end_stray(self, last: EntryId | None) -> None:
        line, *others = self.state.check.lines
        if isinstance(self._home_of(line, last), RayNode):
            text = f"member={line.member_id} is stopped, to restart where its own data directory was found"
            self.actions.append(do.ReportRestart(text))
            self._end([line.member_id])
        self._end_strays(others)

    def _recreate_missing(self, lines: Sequence[Member]) -> None:
        check = self.state.check
        nodes = {report.node.node_id: report.node for report in check.reports}
        for at, line in enumerate(lines):
            if line.member_id in self.state.actors.complete:
                continue
            peer = check.descriptions.get(line.member_id) if line.member_id in self.state.actors.peers else None
            held = self._directories_of(line)
            if peer is not None and peer["node_id"] in nodes:  # only its application is missing
                self._create_at(line.member_id, nodes[peer["node_id"]])
            elif len(held) == 1:
                self._note(lines=lines[at:])
                self._enter(Stage.VERIFYING_MISSING, do.ReadLastEntries(held))
                return
            elif held:
                self._wait_for(line.member_id, placement.copied_directory(self._options.group, line.member_id, held))
            else:
                self._wait_for(line.member_id, self._why_not_found(line.member_id))
        self._enter(Stage.CREATING)

    def _why_not_found(self, member_id: MemberId) -> str:
        problems = (report.problem for report in self.state.check.reports if report.problem is not None)
        silent = next(problems, "bring that node back")
        command = shell_command(self._options.group, f"member replace {member_id}")
        advice = f"the member's data directory is on no live node: {silent}, or replace the member with {command}"
        is_automatic = self._options.placement is None and self._options.replace_after_s != math.inf
        return f"{advice}; the keeper replaces it by itself once a machine is free" if is_automatic else advice

    def _home_of(self, line: Member, last: EntryId | None) -> RayNode | str:
        """Returns the node with the only directory that was found for this member, or the reason why the member cannot
        start there. `last` is the last entry in that directory."""
        (held,) = self._directories_of(line)
        acknowledged = self.state.check.acknowledged.get(line.directory_id, 0)
        if last is not None and last.index < acknowledged:
            return placement.old_directory(self._options.group, line.member_id, held, last.index, acknowledged)
        return self._doubt(line.member_id) or held[0]

    def _directories_of(self, line: Member) -> list[Held]:
        return placement.find_directory(line.directory_id, line.member_id, self.state.check.reports)

    def _strays(self) -> list[Member]:
        return [line for line in self._served if plan.is_stray(line, self.state.check.descriptions.get(line.member_id))]

    @property
    def _served(self) -> Sequence[Member]:
        assert self.state.configuration is not None, "members are located only by a configuration"
        return self.state.configuration.served()

    # -- the genesis --------------------------------------------------------------------------------------------------

    def _bootstrap(self) -> None:
        """Sends the genesis to the uninitialised members that it names.

        The genesis is new if all members are uninitialised. Otherwise it is the existing record (hazards.md#bootstrap).
        """
        state, descriptions = self.state, self.state.check.descriptions
        if state.has_run:
            self._finish()
        elif (record := plan.record_of(descriptions)) is not None:
            self._send_genesis(record)
        elif state.configuration is None and plan.are_all_empty(descriptions, self._options.members):
            self._confirm_no_data()
        else:
            self._finish()

    def _confirm_no_data(self) -> None:
        lost = self._were_elsewhere()
        for member_id in self.state.check.descriptions if lost else ():
            self._wait_for(member_id, plan.LOST)
        if lost and self._was_just_surveyed(plan.LOST):
            self._finish()
        else:  # a group is created only by fresh reports, and never if it is lost
            self._enter(Stage.CONFIRMING_NO_DATA, self._repeated_survey() if lost else do.SurveyNodes())

    def _were_elsewhere(self) -> bool:
        """Whether the group has run before, although all members are empty now.

        This happens when nodes with empty disks take over the labels or addresses of the old nodes. The old disks may
        still return. Either an earlier process of this keeper has recorded the start. Or every member ran on a node
        that is now gone: a group must have existed then, because a group is created as soon as all members run.
        """
        alive = {node.node_id for node in self.state.actors.nodes}
        states = map(self.state.check.actor_states.get, self.state.check.descriptions)
        have_all_moved = all(state is not None and state.ran_on - alive for state in states)
        return self.state.actors.is_start_recorded or have_all_moved

    def _create_group(self, reports: Sequence[NodeReport]) -> None:
        """Makes the empty members a new group, unless the group has data or once had data.

        `reports` is the last survey before a group is created. If a node has joined with existing data, that data must
        be opened instead. Killing an empty member is safe, because it has not yet voted or acknowledged anything.
        """
        plan.require_enough_answers(reports)
        self._note(reports=reports)
        descriptions = self.state.check.descriptions
        mine = {each["directory_id"] for each in descriptions.values() if each is not None}
        others = (each for report in reports for each in report.found if each.directory_id not in mine)
        full = {each.member_id for each in others if not each.empty}
        if full and self.state.has_archive:
            # Ownership of the archive was acquired for a new group. The existing data needs its own comparison with the
            # archive, so start again.
            self._begin_again(descriptions)
        elif full or self._were_elsewhere():
            self._end(sorted(full.intersection(descriptions)))
            self._finish()
        elif self._options.must_exist:  # what looked like existing data was an empty folder, such as a new volume
            self._end(descriptions)
            self._reject(admission.nothing_to_resume(self._options, reports))
        elif self.state.has_archive:
            self._enter(Stage.RECORDING_GENERATION, do.RecordGeneration(self._new_genesis().cluster_id))
        else:
            self._send_new_genesis()

    def _new_genesis(self) -> Genesis:
        options = self._options
        return plan.new_genesis(options.group, options.settings, self.state.check.descriptions, options.members)

    def _send_new_genesis(self) -> None:
        check, record = self.state.check, encode_genesis(self._new_genesis())
        has_archive = self._options.archive is not None
        risks = placement.placement_risks(check.descriptions, check.reports, has_archive=has_archive)
        self._set(began="created", placement_risks=risks)
        self.actions.append(do.Warn(f"created, with {self._options.members} members"))
        self._send_genesis(record)

    def _send_genesis(self, record: bytes) -> None:
        named, strangers = plan.empty_ones(record, self.state.check.descriptions)
        # A member in an empty slot is about to join, so skip it.
        for member_id in set(strangers).intersection(self.state.slots):
            command = shell_command(self._options.group, f"member replace {member_id}")
            self._wait_for(member_id, plan.NOT_NAMED.format(command))
        self._set(has_run=not named and self._does_majority_run(self.state.configuration))
        self._set(created_empty=frozenset())
        self._note(record=record)
        self._send_to(named)

    def _send_to(self, recipients: Sequence[MemberId]) -> None:
        if recipients:
            self._note(recipients=recipients)
            self._enter(Stage.SENDING_GENESIS, do.SendGenesis(recipients[0], self.state.check.record))
        else:
            self._finish()

    def _does_majority_run(self, configuration: Configuration | None, slow: Iterable[MemberId] = ()) -> bool:
        """A member in `slow` that has not answered is taken to run."""
        running = {
            member_id
            for member_id, each in self.state.check.descriptions.items()
            if each and each["state"] == PeerState.RUNNING.value and not plan.is_superseded(each)
        }
        running.update(member_id for member_id in slow if self.state.check.descriptions.get(member_id) is None)
        voters = configuration.voters() if configuration else ()
        # Ids are reused, so a member may run on a directory that an earlier member with its id has left.
        own = (line for line in voters if not plan.is_stray(line, self.state.check.descriptions.get(line.member_id)))
        return bool(voters) and sum(line.member_id in running for line in own) >= majority(len(voters))

    # -- shared by all stages -----------------------------------------------------------------------------------------

    def _doubt(self, member_id: MemberId) -> str | None:
        """Returns a reason to delay opening the only directory that was found for a member.

        The directory may be an outdated copy, while the current directory is on a live node that did not answer.
        Returns None if all nodes answered, or if the member has waited for `SILENT_NODES_S_MAX`.
        """
        silent = next((report.problem for report in self.state.check.reports if not report.answered), None)
        if silent is None:
            return None
        self._set(doubted={member_id: self.state.surveyed[1], **self.state.doubted})
        if self._now_s < self.state.doubted[member_id] + SILENT_NODES_S_MAX:
            return (
                "the member's data directory was found, but a newer one may be on a node that does not answer "
                f"({silent}): check that node, or wait up to {SILENT_NODES_S_MAX:.0f} s until the member starts "
                "without it"
            )
        self.actions.append(
            do.Warn(
                f"member={member_id} starts on the data directory that was found, although a newer one may be on a "
                f"node that does not answer ({silent}): if that node has one, replace the member"
            )
        )
        return None

    def _was_just_surveyed(self, about: object, interval_s: float = SURVEY_INTERVAL_S) -> bool:
        """Whether a survey for the same reason and the same nodes ran within `interval_s`. If not, records the current
        time, because the caller is about to ask for one."""
        reason = about, frozenset(node.node_id for node in self.state.actors.nodes)
        before, at_s = self.state.surveyed
        if reason == before and self._now_s < at_s + interval_s:
            return True
        if about != self.state.search_target:
            self._set(search_target=about, misses={})
        self._set(surveyed=(reason, self._now_s))
        return False

    def _repeated_survey(self) -> do.SurveyNodes:
        return do.SurveyNodes(searching.reusable(self.state.misses, self.state.surveyed[1]))

    def _note_misses(self, reports: Sequence[NodeReport]) -> None:
        """Remembers the healthy nodes that have neither a member nor a directory that may be a member's."""
        state = self.state
        occupied = {each["node_id"] for each in state.check.descriptions.values() if each is not None}
        listed = None if state.configuration is None else {None, *(line.directory_id for line in self._served)}

        def is_fruitless(report: NodeReport) -> bool:
            has_directory = any(listed is None or found.directory_id in listed for found in report.found)
            return report.problem is None and report.node.node_id not in occupied and not has_directory

        self._set(misses=searching.misses_after(state.misses, filter(is_fruitless, reports), state.surveyed[1]))

    def _create_at(self, member_id: MemberId, home: RayNode | str) -> None:
        """Creates the member on the node that has its directory, or waits if `home` is a reason to."""
        if isinstance(home, RayNode):
            nodes = [report.node for report in self.state.check.reports]
            self._create(member_id, placement.pin_of(member_id, home, self._options.placement, nodes))
        else:
            self._wait_for(member_id, home)

    def _create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        self._note(created={**self.state.check.created, member_id: pin})
        before = self.state.actors
        self._set(actors=before.after_creating(member_id, pin))
        self.actions.append(do.CreateMember(member_id, pin))
        if self.state.actors != before:  # otherwise the actors exist, and still wait for their node
            self._set(misses={})  # the member may create a directory
            if before.is_start_recorded:
                reason = f"member={member_id} is created again ({pin_in_words(pin)}), because its actors were gone"
                self.actions.append(do.ReportRestart(reason))

    def _end(self, members: Iterable[MemberId]) -> None:
        for member_id in members:
            self._set(actors=self.state.actors.after_ending(member_id))
            self.actions.append(do.EndMember(member_id))

    def _reject(self, error: RaftActorsError) -> None:
        """The state shows the rejection only after the earlier actions, because a caller that sees it kills the
        keeper."""
        if not self._may_reject(error):
            raise error
        self._note(rejection=error)
        self._enter(Stage.REJECTING)

    def _wait_for(self, member_id: MemberId, why: str | None) -> None:
        waiting_for = self.state.waiting_for
        if why is None:
            self._set(waiting_for={each: reason for each, reason in waiting_for.items() if each != member_id})
        elif why not in (SILENT, plan.NOT_CREATED) or waiting_for.get(member_id) in (None, plan.NOT_CREATED):
            self._set(waiting_for={**waiting_for, member_id: why})  # otherwise the existing reason is more specific

    def _enter(self, stage: Stage, *actions: do.Action) -> None:
        self._set(stage=stage, check=Check() if stage is Stage.IDLE else self.state.check)
        self.actions += actions

    def _set(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)

    def _note(self, **changes: Any) -> None:
        self._set(check=replace(self.state.check, **changes))
