"""One *check*: the keeper asks every member for its state, and corrects what differs from the group's configuration.

For example, member 2's machine has returned under a new address. The check finds that member 2's actors wait for the
old address, finds member 2's data directory on the new node, and creates the actors there. supervisor.py repeats the
check every few seconds.

A check begins by listing the actors and asking the members, and derives everything else from their answers. So the
keeper may crash, or a call may raise, at any line: the next check begins from the top. The keeper follows these rules:

- The newest configuration that any member reports defines the group's members. Until a member reports one, the options
  define them (describing.py).
- If any live node has an *initialised* data directory of the group, a member is created only on the node that has its
  directory. If the directory is missing, the keeper waits: members with empty directories could form a majority that
  has forgotten all writes (first_members.py, locating.py).
- The genesis (the record of the group's first configuration) is computed from the members' answers, and is never
  random. Either all members are uninitialised, or the keeper reuses the exact record that a member already holds
  (bootstrap.py).
- A start never chooses between unrelated stores, and opens no cluster that a restore has replaced (cluster/history.py).
- If the keeper rejects the start, it does so before it creates a member, reports the reason and stops (starting.py).
- If the group has an archive, the keeper first compares the local data with the archive. It does so only while the
  group has no member actors (starting.py).
- A recovery kills what is left of a group that has lost its majority, and then starts it like any stopped group. It is
  recorded before the first member is killed, and again before the first new one is created (recovery.py).
- An empty directory replaces a member only if the log marks the member's slot as empty (reconciler.py).
- If a member's node comes back under another address, the keeper recreates the member there, because Ray would wait for
  the old address forever. A member that is only slow or paused is left alone (locating.py).
"""

from __future__ import annotations

from raft_actors.cluster.keeper import advice, bootstrap, describing, evacuation, locating, recovery, starting
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.state import Answers, GenerationState, ReplacedMajority


def run_check(context: KeeperContext) -> None:
    """Raises `StartRejected`, `Undecided` if the keeper has to wait, or the error of a call that has failed."""
    state = context.state
    _list_actors_and_records(context)
    context.publish()
    if state.recovery is not None and state.recovery.has_old_members:
        recovery.end_old_members(context, state.recovery)
        state.advice = None
    else:
        answers = describing.ask_members(context)
        context.publish()
        _correct_the_group(context, answers)
        state.advice = advice.advise(state, answers)


def _correct_the_group(context: KeeperContext, answers: Answers) -> None:
    state = context.state
    evacuation.leave_draining_nodes(context, answers)

    # A restore that has gone wrong before the group served is cleared away, and the next check tries again.
    if recovery.has_lost_restored_member(state, answers):
        recovery.restore_again(context, answers)
        return
    if state.configuration is None and state.cluster is not None and answers.superseded:
        _end_superseded_members(context, answers)
        return

    # Create every missing member whose data can be found, or the empty members of a new group.
    if state.configuration is None:
        starting.start_members(context, answers)
    else:
        locating.recreate_members(context, answers)

    # The members that are still missing may be a majority.
    if reason := recovery.watch_majority(context, answers):
        recovery.begin(context, answers, reason)
        return

    # Until a majority runs, empty members may still need the genesis. The call sets `has_seen_majority` once none does.
    if not state.has_seen_majority:
        bootstrap.initialise_empty_members(context, answers)

    # Add, move and remove members, unless an incomplete recovery may still get the lost members' data back.
    if state.has_seen_majority:
        context.publish()  # a start need not wait for the repairs
        match recovery.search_for_replaced_majority(context, answers):
            case ReplacedMajority.RETURNED:
                recovery.begin(context, answers, recovery.HAS_RETURNED, abandoned_cluster=state.cluster)
                return
            case ReplacedMajority.MAY_RETURN:
                pass  # to fill an empty slot now could quarantine a directory that has returned
            case ReplacedMajority.OUTDATED:
                context.reconcile(answers)

    _complete_the_start(context)


def _list_actors_and_records(context: KeeperContext) -> None:
    """Lists the actors before it reads the records. So if a recovery's record says that old members may exist, then
    all listed actors are old."""
    state, actors, records = context.state, context.ports.actors, context.ports.records
    actors.refresh()
    record, cluster, settings = context.read_recovery(), records.read_cluster(), records.read_settings()
    started_as = state.started_as or records.read_start()
    # The state changes only after the last read, because a failed check's state is published too.
    state.recovery, state.cluster, state.recorded_settings = record, cluster, settings
    state.started_as = started_as
    state.is_restorable = actors.archive is not None and actors.archive.pending_id is None
    state.is_recovery_requested = context.now_s() < context.recovery_requested_until_s
    context.update_actor_list()


def _end_superseded_members(context: KeeperContext, answers: Answers) -> None:
    """Ray has restarted these members on directories from before a restore, and no reconciler runs yet to end them."""
    context.end_members(answers.superseded)
    context.report_restart(f"members {answers.superseded} are stopped, because their data is outdated")
    context.surveyor.expire()


def _complete_the_start(context: KeeperContext) -> None:
    """Asks whether the archive's new generation is complete, and records a start or a recovery that has ended."""
    state = context.state
    if state.generation.is_pending and state.configuration is not None:
        assert context.archive is not None, "only a start with an archive begins a generation"
        context.archive.poll(state.configuration)
        if not context.archive.is_pending:
            state.generation = GenerationState.SETTLED
    if state.has_started and not state.is_start_recorded:
        assert state.genesis is not None, "a majority runs, so a member has reported its genesis"
        context.ports.records.write_start(state.genesis)
    if state.has_started and state.is_restorable:
        recovery.record_completion(context)
