"""The keeper's loop: runs one check (check.py) after the other, and tells callers how far the group is.

For example, `start` calls `progress` several times a second until the group has started. If a check fails, perhaps
because a node has died during a call, `progress` reports the error, and the next check tries again. Between two checks
the loop pauses until the next check is due, or until Ray begins to drain a node.

Ray and the clock are reached only through replaceable objects (ports.py), so the simulation runs the loop and the check
unchanged. actor.py makes the loop a Ray actor.
"""

from __future__ import annotations

import contextlib
from typing import Final

from ray.exceptions import RayError

from raft_actors.cluster import phases
from raft_actors.cluster.history import unreplaced
from raft_actors.cluster.keeper import lost_majority, plan
from raft_actors.cluster.keeper.check import run_check
from raft_actors.cluster.keeper.context import KeeperContext, StartRejected
from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.state import OwnData
from raft_actors.cluster.settings.options import GroupOptions, StartProgress
from raft_actors.common.failures import describe
from raft_actors.common.retry import Backoff
from raft_actors.core.types import MemberId
from raft_actors.errors import HeadUnreachable

ADVANCING_INTERVAL_S: Final = 0.02
"""Seconds to wait after a check in which a start has advanced. The next step is then often only a moment away."""
AWAY_INTERVAL_S: Final = 1.0
"""Longest extra pause between two checks while a member does not answer, because its node may return at any time."""
RETRY_INTERVAL_S: Final = 3.0
"""Extra pause after an attempt at a recovery has failed."""
REQUEST_TTL_S: Final = 5.0
"""Seconds after which a start's request for a recovery expires unless it is repeated."""
SHUTTING_DOWN: Final = (
    "the store is being shut down: wait for the shutdown, or shut it down again if it was interrupted"
)
CHECKING: Final = "the keeper cannot check the members"
"""The name under which `Failures` records the exceptions that end a check."""


class Supervisor:
    """Supervises one group. One thread calls `_run`, and other threads call the public methods meanwhile."""

    def __init__(self, options: GroupOptions, ports: KeeperPorts) -> None:
        self._options, self._ports = options, ports
        self._context = KeeperContext(options, ports)
        self._stop, self._wakeup = self._context.stop, ports.clock.event()

    # -- called by other threads --------------------------------------------------------------------------------------

    def progress(self) -> StartProgress:
        is_stopping = self._stop.is_set()  # first: a keeper that stops to reject the start has its rejection by then
        state, archive, failures = self._context.published, self._context.archive, self._context.failures
        health = state.health
        problem = (archive and archive.progress) or state.problem
        if not problem and state.lost_majority is not None:
            problem = lost_majority.what_happens_next(state, state.lost_majority.voters)
        waiting_for = {} if archive and archive.progress and state.configuration is None else state.waiting_for
        return {
            "started": state.phase == phases.SUPERVISING and not is_stopping,
            "phase": phases.STOPPED if is_stopping else state.phase,
            "ready": (health.running, self._options.members if health.members is None else health.members),
            "began": state.began,
            "loss": None if state.recovery is None else state.recovery.loss,
            "extension_s": 0.0 if archive is None else archive.extension.total_s + state.extension_s,
            "warnings": [*state.placement_risks, *state.location_risks, *(() if archive is None else archive.warnings)],
            "failed": [int(member_id) for member_id in health.failed],
            "stopped": [int(member_id) for member_id in health.stopped],
            "crashes": {int(member_id): why for member_id, why in health.crashes.items()},
            "failure": failures.repeated(),
            "stuck": None if is_stopping else failures.repeated(only=CHECKING),
            "failure_count": failures.count + health.failure_count,
            "advice": None if is_stopping else state.advice,
            "demand": self._context.reconciler.demand.status,
            "rounds": health.rounds,
            "rejection": None if state.rejection is None else (self._options.request(), state.rejection),
            "problem": SHUTTING_DOWN if is_stopping and state.rejection is None else problem,
            "waiting_for": {int(member_id): why for member_id, why in sorted(waiting_for.items())},
        }

    def rollbacks(self) -> list[str]:
        """Returns the times and names of the restore points to which the group has gone back."""
        return self._ports.records.read_rollbacks()

    def own_data(self) -> OwnData:
        """Prefers the recorded genesis, because Ray may since have restarted a member on another store's directory.

        A group that has not run consists of what its start has found, unless that is several stores.
        """
        state, started_as = self._context.published, self._ports.records.read_start()
        stores = unreplaced(each.genesis for each in state.found)
        found = state.found if len(stores) <= 1 and not (started_as or state.was_admitted) else ()
        ids = [*(each.directory_id for each in found), *(member.directory_id for member in state.configured_members)]
        return OwnData(
            genesis=started_as or state.genesis or (next(iter(stores), None) if found else None),
            directory_ids=frozenset(filter(None, ids)),
            has_archive=self._options.archive is not None,
        )

    def fill(self, member_id: int, node: str | None) -> str | None:
        """Asks the keeper to fill an empty slot, on `node` if given. Returns why the slot is not filled yet."""
        reconciler = self._context.reconciler
        reconciler.request_node(MemberId(member_id), node)
        self._wakeup.set()
        return reconciler.notes.get(MemberId(member_id)) or self._context.published.problem

    def request_recovery(self) -> None:
        """Says that a start is waiting for the group, which may therefore be recovered. The request soon expires."""
        self._context.recovery_requested_until_s = self._context.now_s() + REQUEST_TTL_S

    def wake(self) -> None:
        self._wakeup.set()

    def _begin_to_stop(self) -> None:
        self._stop.set()
        self._wakeup.set()

    # -- the loop -----------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        context, state, pace = self._context, self._context.state, self._ports.pace
        intervals = Backoff(ADVANCING_INTERVAL_S, pace.start_s)
        while not self._stop.wait(pace.start_s if state.has_started else intervals.next_pause()):
            self._wakeup.clear()
            waited_for = state.waiting_for
            demand = context.reconciler.demand  # a check that begins a recovery replaces the reconciler
            self._check_and_report()
            demand.end_check()
            if state.waiting_for != waited_for and state.problem is None:
                intervals.reset()
            if state.has_started:
                away_s = AWAY_INTERVAL_S if state.health.is_away or state.lost_majority else float("inf")
                self._pause(min(context.reconciler.pause_s, away_s))
            elif state.recovery is not None and state.problem is not None:
                self._stop.wait(RETRY_INTERVAL_S)
        context.reconciler.demand.withdraw()
        if context.archive is not None:
            context.archive.release()

    def _check(self) -> None:
        run_check(self._context)

    def _check_and_report(self) -> None:
        """Runs one check, and keeps its outcome for `progress`."""
        context, state = self._context, self._context.state
        try:
            self._check()
        except StartRejected as rejected:  # the rejected caller of `start`, or the next caller, kills the keeper
            state.rejection = rejected.error
        except plan.Undecided as wait:
            if str(wait) != state.problem:
                context.log(str(wait))
            self._note_incomplete_check(str(wait))
            context.failures.clear(CHECKING)
        except Exception as error:
            if not state.waiting_for and not state.actors.members:  # `status` needs a row to show the failure in
                state.waiting_for = dict.fromkeys(state.slots, plan.NOT_CREATED)
            self._note_incomplete_check(describe(error))
            context.failures.record(CHECKING, error)
        else:
            state.problem = None
            context.failures.clear(CHECKING)
        context.publish()
        if state.rejection is not None:
            self._begin_to_stop()

    def _note_incomplete_check(self, problem: str) -> None:
        self._context.state.problem, self._context.state.advice = problem, None
        self._context.surveyor.expire()  # the check may not have acted on its survey

    def _pause(self, pause_s: float) -> None:
        """Waits for the next check. A drain ends the wait, because its notice may be only a few seconds."""
        now_s, drain_s = self._context.now_s, self._ports.pace.drain_s
        until_s = now_s() + pause_s
        known = {node.node_id for node in self._context.state.actors.nodes if node.draining}
        while not self._wakeup.wait(min(drain_s, until_s - now_s())) and now_s() < until_s:
            with contextlib.suppress(HeadUnreachable, RayError):  # the next check reports such an error
                if self._ports.nodes.draining() - known:
                    return
