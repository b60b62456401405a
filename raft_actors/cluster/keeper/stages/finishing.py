"""The end of every check: lets the reconciler add and remove members, and records a start that has completed.

A check that raises an exception ends in `fail` instead, and the next check tries again.

A *check* is one pass of the keeper's loop (machine.py).
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import advice, plan, recovery
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.stages import queries, recovering
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Stage
from raft_actors.errors import RaftActorsError
from raft_actors.failures import describe

SETTLING_ARCHIVE: Final = (Stage.REVIEWING_ARCHIVE, Stage.ADMITTING, Stage.ACQUIRING_ARCHIVE, Stage.APPLYING_ARCHIVE)


def begin(step: Step) -> None:
    if not step.state.has_run:
        _poll_generation(step)
    elif search := recovery.search_for_lost_majority(step.state):
        step.enter(Stage.SEARCHING_FOR_LOST_MAJORITY, search)
    else:
        _reconcile(step)


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.SEARCHING_FOR_LOST_MAJORITY, seen.LostMajoritySearched(has_returned=True):
            recovering.begin(step, recovery.HAS_RETURNED, abandoned_cluster=step.state.actors.cluster)
        case Stage.SEARCHING_FOR_LOST_MAJORITY, seen.LostMajoritySearched(awaits_snapshot=True):
            _poll_generation(step)  # to fill an empty slot now could quarantine a directory that has returned
        case Stage.SEARCHING_FOR_LOST_MAJORITY, seen.LostMajoritySearched():
            _reconcile(step)
        case Stage.RECONCILING, seen.Reconciled(leaving):
            step.state = replace(step.state, leaving=leaving)
            _poll_generation(step)
        case Stage.FINISHING, seen.GenerationPolled(is_pending):
            step.state = replace(step.state, is_pending=is_pending)
            _end_check(step)
        case Stage.FINISHING, seen.ActionsDone():
            _end_check(step)
        case Stage.REJECTING, seen.ActionsDone():
            step.state = replace(step.state, rejection=step.check.rejection)
            step.enter(Stage.IDLE, do.Stop())
        case _:
            raise step.unexpected(observation)


def _reconcile(step: Step) -> None:
    state = step.state
    spread = max(state.options.spread_before_recovery, 0 if state.recovery is None else state.recovery.spread)
    step.enter(
        Stage.RECONCILING, do.Reconcile(state.options, state.check.descriptions, queries.gone(step.state), spread)
    )


def _poll_generation(step: Step) -> None:
    state = step.state
    if state.is_pending and state.configuration is not None:
        step.actions.append(do.PollGeneration(state.configuration))
    step.enter(Stage.FINISHING)


def _end_check(step: Step) -> None:
    if step.state.has_started and not step.state.actors.is_start_recorded:
        step.actions.append(do.RecordStart())
    recovering.record_completion(step)
    step.state = replace(step.state, problem=None, advice=advice.advise(step.state))
    step.enter(Stage.IDLE, do.FinishCheck())


def fail(step: Step, error: Exception) -> None:
    """Ends the check. One of this package's own errors rejects the start if it concerns the archive's decision."""
    if step.state.has_archive and step.state.stage in SETTLING_ARCHIVE:
        if isinstance(error, RaftActorsError) and step.may_reject(error):
            step.reject(error)
            return
        step.actions.append(do.ReleaseArchive())
    step.expire_survey()
    step.state = replace(step.state, advice=None)
    if isinstance(error, plan.Undecided):
        if str(error) != step.state.problem:
            step.actions.append(do.Warn(str(error)))
        step.state = replace(step.state, problem=str(error))
        step.enter(Stage.IDLE, do.FinishCheck())
        return
    step.state = replace(step.state, problem=describe(error))
    if not step.state.waiting_for and not step.state.actors.members:  # `status` needs a row to show the failure in
        step.state = replace(step.state, waiting_for=dict.fromkeys(step.state.slots, plan.NOT_CREATED))
    step.enter(Stage.IDLE, do.FinishCheck(error))
