"""Decides which cluster a start opens if the nodes hold several, or rejects the start (terms: cluster/history.py).

For example, a store was created empty while the nodes of an earlier store with its name were away. Now the nodes hold
both. Each may be the only copy of acknowledged writes, and the terms of different logs say nothing, so a person must
choose. But a directory from before a restore is merely left unopened.

`reports` are the result of a survey: the group's directories on each live node (surveying.py).
"""

from __future__ import annotations

from collections.abc import Sequence, Set

from raft_actors.cluster import history
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.state import Answers
from raft_actors.cluster.members import placement
from raft_actors.cluster.members.placement import Held
from raft_actors.cluster.nodes import NodeReport
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Genesis
from raft_actors.errors import ConfigError
from raft_actors.storage.inspection import DirectoryContent


def reject_several_stores(
    context: KeeperContext, answers: Answers, reports: Sequence[NodeReport], archived: Set[bytes] = frozenset()
) -> None:
    """Rejects a start that would have to choose, and stops its members.

    Call it after each survey, before a directory is opened: the second store's node may join at any time. `archived`
    are the ids of the clusters that the archive knows. They count as one, because the archive decides among them.
    """
    state = context.state
    has_archive_chosen = bool(state.actors.members) and state.cluster is not None
    if state.was_admitted or has_archive_chosen or answers.does_majority_run(state.configuration):
        return
    candidates = _candidates(context, reports)
    if len({None if each.cluster_id in archived else each for each in candidates}) > 1:
        context.end_members(state.actors.members)
        context.reject(_several_stores(state.options.group, candidates, placement.directories_with_data(reports)))


def directories_of_other_clusters(context: KeeperContext, reports: Sequence[NodeReport]) -> list[Held]:
    """Returns the unopened directories that hold another cluster than the one that the members are to run."""
    state = context.state
    if state.cluster is not None:
        chosen = {state.cluster}
    elif state.started_as is not None and state.options.archive is None:  # with an archive, it may be recovered since
        chosen = {state.started_as.cluster_id.hex()}
    else:
        chosen = {each.cluster_id.hex() for each in _candidates(context, reports)}
    return [
        (node, found)
        for node, found in placement.directories_with_data(reports)
        if found.genesis and found.genesis.cluster_id.hex() not in chosen and found.member_id not in state.actors.peers
    ]


def _candidates(context: KeeperContext, reports: Sequence[NodeReport]) -> set[Genesis]:
    """Returns the clusters that nothing has replaced, among those on the nodes and the one that members already run.

    Of siblings, one without a majority gives way. Of unrelated stores, even a single directory counts.
    """
    data = placement.directories_with_data(reports)
    geneses = [context.state.genesis, *(found.genesis for _, found in data)]
    quarantined = [found.genesis for report in reports for found in report.quarantined]
    candidates = history.unreplaced(geneses, quarantined)
    if len(candidates) < 2 or not candidates <= history.history_of(next(iter(candidates)), geneses + quarantined):
        return candidates
    in_order = sorted(candidates, key=lambda each: each.cluster_id)
    return {each for each in in_order if not _lacks_majority(context, _directories_of(each, data))} or candidates


def _lacks_majority(context: KeeperContext, held: Sequence[Held]) -> bool:
    """Whether these directories of one cluster are known to be no majority of its voters."""
    readable = (each for each in context.ports.nodes.read_contents(held) if isinstance(each, DirectoryContent))
    newest = max(readable, key=lambda content: content.last, default=None)
    if newest is None or newest.configuration is None:
        return False
    voters = {member.directory_id for member in newest.configuration.voters()}
    return len(voters.intersection(found.directory_id for _, found in held)) < majority(len(voters))


def _directories_of(genesis: Genesis, data: Sequence[Held]) -> list[Held]:
    return [(node, found) for node, found in data if found.genesis == genesis]


def _several_stores(group: str, candidates: Set[Genesis], data: Sequence[Held]) -> ConfigError:
    """Lists each store with the clusters that it has replaced, which would otherwise be the next start's candidates."""
    geneses = [found.genesis for _, found in data]
    stores = []
    for genesis in candidates:
        clusters = {genesis, *history.replaced_by(genesis, geneses)}
        directories = [placement.directory_in_words(held) for each in clusters for held in _directories_of(each, data)]
        stores.append(", ".join(sorted(directories)) or "on a node that no longer answers")
    listed = "; ".join(f"({number}) {each}" for number, each in enumerate(sorted(stores), 1))
    return ConfigError(
        f"store {group!r} was not started, because the nodes hold {len(stores)} different stores of that name: "
        f"{listed}; choose one, move the directories of the others to OTHER_DIR/{group}/ on their nodes, and start "
        "again; a start with OTHER_DIR as its data_dir opens a store that you have moved",
        stores=sorted(stores),
    )
