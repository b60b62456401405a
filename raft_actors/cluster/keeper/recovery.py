"""The steps of a *recovery*, which kills what is left of a group that has lost its majority and starts the group again.

For example, a group with an archive loses two of its three nodes, and a retried job calls `start`. The recovery spans
several checks (check.py), which call these functions in order:

1. `watch_majority` notices the loss, waits 30 s for the nodes, and asks the members once more for a quorum.
2. `begin` records the recovery on Ray's head.
3. `end_old_members` kills the third member. Once Ray lists no member, it records that too.
4. The group starts like any stopped group (starting.py), from the archive or from the third member's log.
   `record_loss` first records which writes may be lost.
5. `search_for_replaced_majority` looks out for the two lost nodes until the recovered group has served. If they return,
   their directories hold every write, so the keeper begins another recovery, which resumes those directories.
6. `record_completion` records that the group serves again.

A keeper that crashes continues from the record. The first record precedes the first kill, and the second precedes the
first new member. So no keeper kills the new members, or keeps the old members.

With a `placement`, a recovery by `recover_after_s` waits for live nodes with the members' labels.

A recovery is safe for three more reasons:

- *No flushed write is lost.* The new start id's marker supersedes the old owner.
- *A wrong decision costs availability, not data.* Killing members changes no directory. If a majority of the
  directories is on live nodes when the archive is reviewed, the group resumes.
- *Resuming the returned directories loses no write of the recovered group*, which serves only once it is restorable.
  The next attempt acquires ownership and then lists the archive. If that shows the first snapshot, the recovered group
  resumes instead.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raft_actors.cluster.keeper import lost_majority, plan
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.records import RecoveryRecord
from raft_actors.cluster.keeper.state import Answers, GenerationState, KeeperState, LostMajority, ReplacedMajority
from raft_actors.cluster.members.actors import node_of
from raft_actors.cluster.members.placement import is_draining
from raft_actors.core.configuration import majority
from raft_actors.network.names import shell_command

HAS_RETURNED: Final = "the lost majority has returned before the previous recovery was complete"


def watch_majority(context: KeeperContext, answers: Answers) -> str | None:
    """Returns why a recovery must begin now, or None. Call it after recreating every member whose data was found."""
    state, now_s = context.state, context.now_s()
    if not (voters := lost_majority.lost_voters(state, answers)):
        state.lost_majority = None
        return None
    if state.lost_majority is None:
        context.log(lost_majority.what_happens_next(state, voters))
        if state.has_started:  # a start that finds the group from now on has not created it
            state.began = "resumed"
    since_s = now_s if state.lost_majority is None else state.lost_majority.since_s
    state.lost_majority = LostMajority(voters, since_s)
    state.extension_s = min(now_s - since_s, lost_majority.NODES_WAIT_S)
    reason = lost_majority.reason_to_recover(state, voters, now_s - since_s)
    if reason is not None and context.ports.actors.has_quorum():  # the keeper's configuration is outdated
        state.lost_majority = None
        return None
    return reason


def begin(context: KeeperContext, answers: Answers, reason: str, abandoned_cluster: str | None = None) -> None:
    """Begins a recovery by recording it. The next check acts on the record, even if the keeper crashes first."""
    state, previous = context.state, context.state.recovery
    number, spread = 1 if previous is None else previous.number + 1, spread_before_the_loss(state, answers)
    record = RecoveryRecord(number=number, reason=reason, spread=spread, abandoned_cluster=abandoned_cluster)
    if previous is not None and not previous.is_complete:  # the cluster that it has restored may still be resumed
        record = replace(record, loss=previous.loss, replaced_cluster=previous.replaced_cluster)
    state.recovery, state.lost_majority, state.has_seen_majority = record, None, False
    context.record_recovery(record)
    context.log(f"a recovery begins, because {reason}")


def spread_before_the_loss(state: KeeperState, answers: Answers) -> int:
    """Returns the number of machines that the members were on, as far as their actors show it."""
    running = {each["node"] for each in answers.descriptions.values() if each is not None}
    dead = {node_of(actor, {}) for actors in state.actors.misplaced.values() for actor in actors}
    return max(len(running | dead), 0 if state.recovery is None else state.recovery.spread)


def end_old_members(context: KeeperContext, record: RecoveryRecord) -> None:
    """Kills the listed members. Only a check that has listed no member records that the old members are gone."""
    state, old_members = context.state, sorted(context.state.actors.members)
    state.lost_majority, state.generation = None, GenerationState.SETTLED
    state.waiting_for, state.placement_risks = {}, ()
    context.surveyor.forget_delays()
    context.start_over(old_members)
    if not old_members:
        context.record_recovery(replace(record, has_old_members=False))


def cluster_being_replaced(state: KeeperState) -> str | None:
    """Returns the id of the cluster whose data an incomplete recovery has begun to replace."""
    return None if state.recovery is None or state.recovery.is_complete else state.recovery.replaced_cluster


def record_loss(context: KeeperContext, loss: str | None, cluster: str | None) -> None:
    """Records what a recovery may lose by continuing from the data of `cluster`. Does nothing in a plain start.

    `loss` is None if the local data resumes. If that data is the lost majority's own, the recorded loss is cleared.
    """
    state, record = context.state, context.state.recovery
    if record is None:
        return
    if loss is not None:
        first = record.replaced_cluster or cluster  # a second attempt may restore the first attempt's cluster
        context.record_recovery(replace(record, loss=loss, replaced_cluster=first))
    elif cluster is not None and cluster == record.replaced_cluster:
        state.began = "resumed"
        context.record_recovery(replace(record, loss=None, replaced_cluster=None))
        command = shell_command(state.options.group, "member replace ID")
        context.log(
            "the lost majority resumes, and no write is lost; if the recovery has quarantined a surviving member's "
            f"directory, that member counts as lost, and {command} replaces it at once"
        )


def search_for_replaced_majority(context: KeeperContext, answers: Answers) -> ReplacedMajority:
    """Searches the nodes for the lost members' directories, while a recovered group has only its first member.

    `OUTDATED` means that the keeper does not wait for those directories, so it is also the result without a recovery.
    """
    state, members = context.state, context.state.configured_members
    if state.recovery is None or (replaced := cluster_being_replaced(state)) is None or state.is_restorable:
        return ReplacedMajority.OUTDATED
    # The keeper has already abandoned this cluster for the returned majority, but the next attempt has resumed the
    # cluster anyway. Abandoning it again could repeat forever.
    if state.recovery.abandoned_cluster == state.cluster:
        return ReplacedMajority.OUTDATED
    description = answers.descriptions.get(members[0].member_id) if len(members) == 1 else None
    if description is None or is_draining(description["node"], state.actors.nodes):  # a drain needs a successor at once
        return ReplacedMajority.OUTDATED
    assert context.archive is not None, "only a store with an archive is recovered"
    return context.archive.search_for_replaced_majority(members[0], replaced)


def record_completion(context: KeeperContext) -> None:
    record = context.state.recovery
    if record is not None and not record.is_complete:
        context.record_recovery(replace(record, is_complete=True))


# -- a restore that fails before it is complete -----------------------------------------------------------------------


def has_lost_restored_member(state: KeeperState, answers: Answers) -> bool:
    """Whether a restored group has lost a voter that it cannot do without, before any start has returned.

    For example, the archive was restored as member 0, whose node dies before members 1 and 2 have joined.
    """
    if state.generation is not GenerationState.RESTORED:
        return False
    displaced = state.actors.displaced
    if state.configuration is None:  # the restored member has not answered yet, and all other members are newcomers
        return bool(displaced) and all(map(plan.is_empty, answers.descriptions.values()))
    voters = state.configuration.voters()
    if len(voters) > 1 and (state.recovery is not None or state.is_restorable):
        return False  # another voter may hold acknowledged writes, which only a recovery from the lost majority keeps
    lost = [member for member in voters if member.member_id in displaced or answers.is_stray(member)]
    return len(voters) - len(lost) < majority(len(voters))


def restore_again(context: KeeperContext, answers: Answers) -> None:
    """Repeats the restore or the recovery whose restored member is lost."""
    if context.state.recovery is None:
        context.report_restart("the store is restored again, because it has lost its majority")
        context.start_over(sorted(context.state.actors.members))
    else:
        begin(context, answers, "the recovered store has lost its majority before all members had joined")
