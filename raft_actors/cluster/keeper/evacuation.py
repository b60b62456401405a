"""Makes members, and then the keeper itself, leave the nodes that Ray is about to stop (*draining* nodes).

For example, the spot instance of member 2 gets its notice. Member 2 keeps voting while the reconciler moves it to
another machine. If no successor can be ready in time, the reconciler puts member 2 into `state.leaving`. This file then
makes member 2 transfer leadership, close its log and exit, before the machine is switched off.

A drain may have a *deadline*, at which the node stops: after SIGTERM, that is 30 s later. The special cases of a drain:

- The store has a `placement`. The member exits within seconds, keeps its slot, and comes back with its disk.
- No machine is free, and the others are a majority. The member waits for a machine until 30 s before the deadline, then
  exits and is treated as lost. Without a deadline, it exits at once.
- No machine is free, and no majority would remain. Members share a machine, so a write may be on only one disk. They
  spread out again as machines join.
- Every member's node is draining, and no other node can take a member. The members exit 30 s before the deadline, or at
  once without a deadline. If another node is alive but unusable, `status` names it, and they wait for it until 4 s
  before any deadline.

Recorders and fault injectors end with their node.
"""

from __future__ import annotations

from raft_actors.cluster.keeper import plan, repairs
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.state import Answers, KeeperState
from raft_actors.cluster.members import placement
from raft_actors.cluster.members.descriptions import ALIVE
from raft_actors.core.types import DirectoryId, MemberId


def leave_draining_nodes(context: KeeperContext, answers: Answers) -> None:
    """Does not return if the keeper's own node is draining, and another node is not."""
    state, nodes = context.state, context.state.actors.nodes
    going, successors = plan.leaves(answers.descriptions, nodes, state.configuration)
    if going := [member_id for member_id in going if not _awaits_successor(state, answers, member_id)]:
        context.evacuate(going, successors)
    draining = [node.node_id for node in nodes if node.draining]
    if context.ports.nodes.own_id() in draining and len(draining) < len(nodes):
        context.log("the keeper restarts on another node, because Ray is draining its node")
        context.ports.nodes.leave()


def _awaits_successor(state: KeeperState, answers: Answers, member_id: MemberId) -> bool:
    """Whether this member is a voter that keeps running on its draining node while the keeper tries to move it."""
    description, nodes = answers.descriptions[member_id], state.actors.nodes
    assert description is not None, "only a member that answers can leave"
    # On a machine with another live node, Ray restarts the member there, with the same disk.
    may_move = state.options.placement is None and placement.is_draining(description["node"], nodes)
    if not may_move or not _may_be_voter(state, member_id, description["directory_id"]):
        return False
    # A peer that has only answered late must not make the others give up the majority.
    slow = [each for each, actor in answers.actor_states.items() if actor and actor.state == ALIVE]
    if answers.does_majority_run(state.configuration, slow):
        return member_id not in state.leaving
    # A majority may run again in time for a move. A member on an ephemeral disk waits as long as it can.
    stops_in_s = next(node.stops_in_s for node in nodes if node.node_id == description["node_id"])
    is_persistent = description["goes_with"] is None
    return repairs.may_await_machine(stops_in_s) if is_persistent else stops_in_s >= repairs.LEAVE_S


def _may_be_voter(state: KeeperState, member_id: MemberId, directory_id: DirectoryId | None) -> bool:
    """A peer that is still opening its files reports neither its directory nor a configuration."""
    if state.configuration is None:
        return state.is_start_recorded
    voters = state.configuration.voters()
    return any(each.member_id == member_id and directory_id in (None, each.directory_id) for each in voters)
