"""What every procedure of a check (check.py) works with: the keeper's ports, its state, and the steps that they share.

For example, `context.end_members([2])` kills member 2's actors, and removes member 2 from `context.state.actors`.

A shutdown sets `KeeperContext.stop` from another thread, and waits until the running check has ended. From then on, the
methods here create, move and replace no member, and record no recovery.
"""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NoReturn

from raft_actors.cluster import keeper
from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.reconciler import Reconciler, no_repairs
from raft_actors.cluster.keeper.records import RecoveryRecord, options_after
from raft_actors.cluster.keeper.state import ActorList, Answers, KeeperState
from raft_actors.cluster.keeper.surveying import NodeSurveyor
from raft_actors.cluster.members import placement
from raft_actors.cluster.nodes import NodeReport, RayNode, pin_in_words
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.common.clock import TimeLimit
from raft_actors.common.failures import Failures
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.errors import ArchiveInUse, RaftActorsError

LOG: Final = logging.getLogger("raft_actors.keeper")

ENDING_S_MAX: Final = 15.0
"""Seconds that the keeper waits for Ray to free the names of killed members."""


class StartRejected(Exception):
    """Ends the check and stops the keeper. The caller of `start` raises `error`."""

    def __init__(self, error: RaftActorsError) -> None:
        super().__init__(error)
        self.error = error


class KeeperContext:
    """There is one context for each process of the keeper."""

    def __init__(self, options: GroupOptions, ports: KeeperPorts) -> None:
        self.ports, self.now_s = ports, ports.clock.now_s
        self.state = KeeperState(options=options)
        self.published = copy.copy(self.state)
        """The state as of the last `publish`. Other threads read only this copy."""
        self.surveyor = NodeSurveyor(ports, self.state)
        self.stop = ports.clock.event()
        self.failures = Failures(f"store={options.group}", self.now_s)
        self.repair_counts = no_repairs()
        """Shared by the reconcilers of all recoveries."""
        self.recovery_requested_until_s = -math.inf
        self._arguments = options
        """The options as Ray has passed them, without the settings from the log."""
        self._recovery_number = 0
        self._begin_start(keeper.ArchiveStart(options, ports, self.stop) if self.state.has_archive else None)

    def _begin_start(self, archive: keeper.ArchiveStart | None) -> None:
        """Creates the parts whose knowledge concerns only one start. A recovery is a new start."""
        self.archive = archive
        self.ports.actors.archive = None if archive is None else archive.for_peers()
        why_unfit = None if archive is None else archive.why_unfit
        self.reconciler = Reconciler(self._arguments, self.ports, self.failures, why_unfit)
        self.reconciler.repair_counts = self.repair_counts

    # -- members ------------------------------------------------------------------------------------------------------

    def update_actor_list(self) -> None:
        """Copies what the port knows of the actors into the state. Makes no call to Ray."""
        actors = self.ports.actors
        self.state.actors = ActorList(
            nodes=actors.nodes,
            members=frozenset(actors.members),
            peers=frozenset(actors.peers),
            complete=frozenset(filter(actors.are_complete, actors.members)),
            misplaced=actors.misplaced,
        )

    def pin_to(self, member_id: MemberId, node: RayNode, reports: Sequence[NodeReport]) -> Mapping[str, Any]:
        """Returns the *pin*, the actor options that tie a member to this node. `reports` describe all live nodes."""
        return placement.pin_to_directory(member_id, node, self.state.options.placement, reports)

    def create_member(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        """Creates the member's missing actors, unless its actors already wait for the node that `pin` selects."""
        if self.stop.is_set():
            raise plan.Undecided("the store is being shut down")
        state = self.state
        if not any(actor.pin.items() <= pin.items() for actor in state.actors.misplaced.get(member_id, ())):
            self.surveyor.forget_misses()  # the member may create a directory
            self.ports.actors.create(member_id, pin)
            self.update_actor_list()
            if state.is_start_recorded:
                where = pin_in_words(pin)
                self.report_restart(f"member={member_id} is created again ({where}), because its actors were gone")
        state.wait_for(member_id, plan.NOT_STARTED.format(pin_in_words(pin)))

    def end_members(self, members: Iterable[MemberId]) -> None:
        """Kills the members' actors. Their directories stay."""
        for member_id in members:
            self.ports.actors.end(member_id)
            self.update_actor_list()

    def start_over(self, members: Iterable[MemberId]) -> None:
        """Forgets the group and kills these members, so that the next check starts the group from the beginning.

        The keeper consults the archive only in a check that finds no members.
        """
        state = self.state
        state.has_seen_majority, state.members_without_data = False, frozenset()
        state.configuration, state.configuration_id, state.genesis = None, ("", 0), None
        self.surveyor.expire()
        self.end_members(members)
        limit = TimeLimit(ENDING_S_MAX, self.now_s)
        while self.ports.actors.any_exist() and not limit.has_passed:
            if self.stop.wait(self.ports.pace.start_s):
                raise plan.Undecided("the store is being shut down")

    def evacuate(self, going: Sequence[MemberId], successors: Sequence[DirectoryId]) -> None:
        """Makes these members leave their draining nodes. A leader transfers leadership to one of the `successors`."""
        if not self.stop.is_set():
            self.reconciler.report("evacuate", f"members {going} are restarted, because Ray is draining their nodes")
            self.ports.actors.evacuate(going, successors)

    def reconcile(self, answers: Answers) -> None:
        """Adds, moves and removes members as the log and the nodes require (reconciler.py)."""
        state = self.state
        if not self.stop.is_set():
            spread = max(state.options.spread_before_recovery, 0 if state.recovery is None else state.recovery.spread)
            state.leaving = self.reconciler.reconcile(state.options, answers.descriptions, state.gone(answers), spread)

    # -- recoveries ---------------------------------------------------------------------------------------------------

    def record_recovery(self, record: RecoveryRecord) -> None:
        """Stores the record with Ray's head, where the next check reads it, also after the keeper has crashed."""
        self.state.recovery = record
        if not self.stop.is_set():
            self.ports.records.write_recovery(record)

    def read_recovery(self) -> RecoveryRecord | None:
        """Returns the latest recovery. If the recovery is new to this process, replaces `archive` and `reconciler`."""
        record = self.ports.records.read_recovery()
        if record is not None and record.number != self._recovery_number:
            assert self.archive is not None, "only a store with an archive is recovered"
            settings = self.ports.records.read_settings()
            in_force: dict[str, Any] = {} if settings is None else {**settings.values}
            options = options_after(record, replace(self._arguments, **in_force))
            self.archive.release()
            self._begin_start(keeper.ArchiveStart(options, self.ports, self.stop, is_recovery=True))
            self._recovery_number = record.number
        return record

    # -- reports ------------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Shows the state to other threads. Call it only where a step has updated all of its fields: for example, a
        completed recovery's record without the list of the members looks like a recovery that is under way."""
        self.published = copy.copy(self.state)

    def reject(self, error: RaftActorsError) -> NoReturn:
        """Rejects the start. In a recovery, only the check fails and is retried, because a recovery may have no caller
        who could start again. A recovery gives up only if another cluster has taken the archive."""
        if self.state.recovery is None or isinstance(error, ArchiveInUse):
            raise StartRejected(error)
        raise error

    def report_restart(self, reason: str) -> None:
        """Logs and counts that the keeper stops or recreates members' actors without a membership change."""
        self.reconciler.report("restart", reason)

    def log(self, text: str, level: int = logging.WARNING) -> None:
        """A warning also reaches the driver's terminal. A lower level goes only to the keeper's log file."""
        LOG.log(level, "store=%s %s", self._arguments.group, text)
