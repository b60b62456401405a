"""Writes the record of a recovery, from which a restarted keeper continues it (docs/internals/adr/0051).

A *recovery* kills what is left of a group that has lost its majority, and starts the group again.

A recovery spans several checks, which call these functions in order: `begin`, `end_old_members`, `record_loss` and
`record_completion`. Between the second and the last, the group starts like any stopped group.
"""

from __future__ import annotations

from dataclasses import replace

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper import recovery
from raft_actors.cluster.keeper.records import RecoveryRecord
from raft_actors.cluster.keeper.stages import surveying
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Stage


def begin(step: Step, reason: str, abandoned_cluster: str | None = None) -> None:
    """Only records the decision. The next check acts on the record, whether or not the keeper crashes before it."""
    before = step.state.recovery
    number, spread = 1 if before is None else before.number + 1, recovery.spread_before_the_loss(step.state)
    record = RecoveryRecord(number=number, reason=reason, spread=spread, abandoned_cluster=abandoned_cluster)
    if before is not None and not before.is_complete:  # the cluster that it has restored may still be resumed
        record = replace(record, loss=before.loss, replaced_cluster=before.replaced_cluster)
    _record(step, record)
    step.state = replace(step.state, lost=(), has_run=False)
    step.enter(Stage.FINISHING, do.Warn(f"a recovery begins, because {reason}"))


def end_old_members(step: Step, record: RecoveryRecord) -> None:
    step.state = replace(step.state, lost=(), is_pending=False, waiting_for={}, placement_risks=())
    surveying.forget_delays(step)
    if not step.state.actors.members:
        _record(step, replace(record, has_old_members=False))
    step.begin_again(sorted(step.state.actors.members))


def record_loss(step: Step, acquired: seen.ArchiveAcquired) -> None:
    """Records what a recovery may lose before it changes any directory. If the old majority resumes, nothing is."""
    if (record := step.state.recovery) is None:
        return
    if acquired.loss is not None:
        first = record.replaced_cluster or acquired.cluster  # a second attempt may restore the first one's cluster
        _record(step, replace(record, loss=acquired.loss, replaced_cluster=first))
    elif acquired.cluster is not None and acquired.cluster == record.replaced_cluster:
        _record(step, replace(record, loss=None, replaced_cluster=None))
        step.state = replace(step.state, began="resumed")
        step.actions.append(do.Warn(recovery.majority_resumes(step.options.group)))


def record_completion(step: Step) -> None:
    record = step.state.recovery
    if record is not None and not record.is_complete and step.state.has_started and step.state.actors.is_restorable:
        _record(step, replace(record, is_complete=True))


def _record(step: Step, record: RecoveryRecord) -> None:
    step.state = replace(step.state, actors=replace(step.state.actors, recovery=record))
    step.actions.append(do.RecordRecovery(record))
