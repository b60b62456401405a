"""Recreates missing members on the nodes that have their directories, once a configuration is known.

For example, member 2's machine returns under another address. The keeper asks the leader which entries member 2 has
acknowledged, surveys the nodes, verifies that the directory it finds holds those entries, and creates the member there.

A *stray* member runs on another directory than the configuration names, for example because an empty machine has taken
over the address of the member's node. The keeper kills a stray member once the member's own directory is found.

`reports` are the result of a survey: the group's directories on each live node (surveying.py).

Members are pinned by address or label, because a machine that returns has a new node id. If it has a new address too,
Ray would wait forever. The keeper kills the waiting actor only once it has found the directory that the log names, and
creates the member there. Three rules guard against an old copy, which could vote twice in one term:

- If two machines hold the directory, neither is started.
- A silent live node may hold a newer copy, so the member waits for up to 30 s.
- No directory is opened whose log ends before what a leader knows the member to have acknowledged.

A node that Ray has declared dead may only be cut off, so the old process may still run. Its peer has the start counter
`k`, and the successor at least `k + 1`.

1. The old process votes or acknowledges only what is synced to its directory.
2. The new one locks and reads the directory, and syncs its counter, before it sends anything.
3. A member that has heard of `k + 1` drops every message from `k`.

On one machine, `flock` makes the new process wait. A disk that moves is detached first, so the old process fails at its
next write. Either way, the new process reads all that `k` has promised. That does not hold for a copy, or a disk that
two machines write. The three rules detect only some such cases, so "no old copies" remains an assumption
(docs/internals/safety.md#assumptions). A user's own storage gets a label that surveys can read. Without it, a start
with the wrong `storage` would create an empty group.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft_actors.cluster.keeper import choosing, describing, starting, surveying
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.state import Answers, SearchResult
from raft_actors.cluster.members import placement
from raft_actors.cluster.members.placement import Held
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.core.entries import Member
from raft_actors.storage.inspection import DirectoryContent


def recreate_members(context: KeeperContext, answers: Answers) -> None:
    """Looks for the directories of missing and stray members. Skips empty slots, which reconciler.py fills."""
    state, surveyor = context.state, context.surveyor
    missing = {member for member in state.configured_members if member.member_id not in state.actors.complete}
    wanted = frozenset({*missing, *filter(answers.is_stray, state.configured_members)})
    surveyor.forget_all_but({member.member_id for member in wanted})
    interval_s = surveying.SURVEY_INTERVAL_S if missing else surveying.STRAYS_INTERVAL_S
    if not wanted or not surveyor.begin_if_due(wanted, interval_s):
        return

    context.reconciler.learn(answers.descriptions)  # which entries each directory must contain
    reports = surveyor.survey_again(answers)
    starting.reject_another_archive(context, placement.directories_with_data(reports))
    choosing.reject_several_stores(context, answers, reports)
    if not answers.does_majority_run(state.configuration) and (unlisted := _unlisted(context, answers, reports)):
        _take_newer_configuration(context, answers, unlisted)

    not_found = (member for member in state.configured_members if not _directories_of(member, reports))
    state.last_search = SearchResult(
        not_found=frozenset(member.directory_id for member in not_found),
        has_silent_node=not all(report.answered for report in reports),
    )
    for member in filter(answers.is_stray, state.configured_members):
        _end_stray(context, member, reports)
    for member in state.configured_members:
        if member.member_id not in state.actors.complete:
            _recreate(context, answers, member, reports)


def _unlisted(context: KeeperContext, answers: Answers, reports: Sequence[NodeReport]) -> list[Held]:
    """Returns the directories with data that the configuration does not list, and that no peer has opened."""
    known = {member.directory_id for member in context.state.configured_members}
    known_or_open = {*known, *(each["directory_id"] for each in answers.descriptions.values() if each is not None)}
    return [each for each in placement.directories_with_data(reports) if each[1].directory_id not in known_or_open]


def _take_newer_configuration(context: KeeperContext, answers: Answers, unlisted: Sequence[Held]) -> None:
    """Adopts a newer configuration from the `unlisted` directories, because the members may have moved since the known
    one. For example, a Ray cluster restarts, and the first node to join has only the directory of a member that was
    removed long ago."""
    state = context.state
    for content in context.ports.nodes.read_contents(unlisted):
        cluster, index = state.configuration_id
        if isinstance(content, DirectoryContent) and content.cluster == cluster and content.configuration_index > index:
            state.configuration, state.configuration_id = content.configuration, (cluster, content.configuration_index)
    describing.update_settings(context, answers)


def _end_stray(context: KeeperContext, member: Member, reports: Sequence[NodeReport]) -> None:
    """Kills a stray member if the member can restart on its own directory."""
    held = _directories_of(member, reports)
    if len(held) == 1 and _reason_not_to_open(context, member, held[0], reports) is None:
        text = f"member={member.member_id} is stopped, to restart where its own data directory was found"
        context.report_restart(text)
        context.end_members([member.member_id])


def _recreate(context: KeeperContext, answers: Answers, member: Member, reports: Sequence[NodeReport]) -> None:
    """Creates the member's missing actors, or notes why the member has to wait."""
    state, member_id = context.state, member.member_id
    held = _directories_of(member, reports)
    if node := _node_of_peer(context, answers, member, reports):  # only the member's server is missing
        context.create_member(member_id, context.pin_to(member_id, node, reports))
    elif not held:
        problem = next((report.problem for report in reports if report.problem is not None), "bring that node back")
        state.wait_for(member_id, f"the member's data directory is on no live node: {problem}")
    elif len(held) > 1:
        state.wait_for(member_id, placement.copied_directory(held))
    elif reason := _reason_not_to_open(context, member, held[0], reports):
        state.wait_for(member_id, reason)
    else:
        node, _ = held[0]
        context.create_member(member_id, context.pin_to(member_id, node, reports))


def _node_of_peer(
    context: KeeperContext, answers: Answers, member: Member, reports: Sequence[NodeReport]
) -> RayNode | None:
    """Returns the live node on which the member's peer has answered, unless this check has killed that peer since."""
    description = answers.descriptions.get(member.member_id)
    if description is None or member.member_id not in context.state.actors.peers:
        return None
    return next((report.node for report in reports if report.node.node_id == description["node_id"]), None)


def _reason_not_to_open(
    context: KeeperContext, member: Member, held: Held, reports: Sequence[NodeReport]
) -> str | None:
    """Reads the only directory that was found for the member, and returns why the directory may be an outdated copy.

    On such a copy, the member would have forgotten votes and entries that the other members rely on.
    """
    (content,) = context.ports.nodes.read_contents([held])
    acknowledged = context.reconciler.acknowledged.get(member.directory_id, 0)
    if not isinstance(content, str) and content.last.index < acknowledged:
        return placement.old_directory(held, content.last.index, acknowledged)
    return context.surveyor.reason_to_delay(member.member_id, reports)


def _directories_of(member: Member, reports: Sequence[NodeReport]) -> list[Held]:
    return placement.find_directory(member.directory_id, member.member_id, reports)
