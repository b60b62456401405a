"""Decides which cluster a start opens if the nodes hold several, or rejects the start (terms: cluster/history.py).

For example, a store was created empty while the nodes of an earlier store with its name were away. Now the nodes hold
both. Each may be the only copy of acknowledged writes, and the terms of different logs say nothing, so a person must
choose. But a directory from before a restore is merely left unopened.

`reports` are the result of a survey: the group's directories on each live node (surveying.py).

A start opens a cluster only if no restore or recovery has replaced that cluster. If the nodes hold several such
clusters, the start raises, because neither Raft terms nor clocks show which cluster is in use. A single directory of an
unrelated store causes this error, since that directory may be the store's only copy. Two clusters of one history can
exist too, as after two restores of one backup. The keeper then ignores a cluster without a majority, but only if the
other cluster has enough voters for a majority of the largest cluster's slots. So a restored cluster that still has one
voter is neither chosen nor ignored: it may be abandoned, or hold the latest writes. The keeper repeats this check after
each survey until a majority runs, and before it acquires the archive or quarantines a directory. If the members already
run a cluster that must be ignored, the start begins again. All clusters that the archive has a record of count as one
cluster, and the archive decides among them.

A start knows only the live nodes. If an outdated cluster's majority runs before a node of the cluster in use has
joined, it serves, unless an archive says otherwise.

A restore before 4.1 proves only its direct predecessor, by the cluster id. If that link is gone, the clusters count as
unrelated, as do two attempts to begin from one `source`. That rejects a start or spares a directory, and loses nothing.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import NamedTuple

from raft_actors.cluster import history
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.plan import Undecided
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
    """Rejects a start that would have to choose, and stops its members. If they run a cluster that gives way to one
    that was found since, begins the start again, and raises `Undecided`.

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
    if state.genesis is not None and state.genesis not in candidates:
        context.start_over(state.actors.members)
        raise Undecided("a node has joined with data that replaces the members' data; starting again from that")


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

    A sibling without a majority gives way, but only to one with enough voters for a majority of the largest. Of
    unrelated stores, even a single directory counts.
    """
    data = placement.directories_with_data(reports)
    geneses = [context.state.genesis, *(found.genesis for _, found in data)]
    quarantined = [found.genesis for report in reports for found in report.quarantined]
    candidates = history.unreplaced(geneses, quarantined)
    if len(candidates) < 2 or not candidates <= history.history_of(next(iter(candidates)), geneses + quarantined):
        return candidates
    in_order = sorted(candidates, key=lambda each: each.cluster_id)
    counts = {each: _count_voters(context, each, _directories_of(each, data)) for each in in_order}
    # A cluster's own majority proves nothing: a restore has a single voter until its other members have joined.
    if max(count.found for count in counts.values()) < majority(max(count.slots for count in counts.values())):
        return candidates
    return {each for each, count in counts.items() if count.found >= majority(count.voters)}


class _VoterCount(NamedTuple):
    found: int
    voters: int
    slots: int


def _count_voters(context: KeeperContext, genesis: Genesis, held: Sequence[Held]) -> _VoterCount:
    """Counts the voters among one cluster's directories. If none can be read, goes by the genesis."""
    readable = (each for each in context.ports.nodes.read_contents(held) if isinstance(each, DirectoryContent))
    newest = max(readable, key=lambda content: content.last, default=None)
    if newest is None or (configuration := newest.configuration) is None:
        return _VoterCount(len(held), len(genesis.configuration.voters()), len(genesis.configuration.slots()))
    voters = {member.directory_id for member in configuration.voters()}
    present = voters.intersection(found.directory_id for _, found in held)
    return _VoterCount(len(present), len(voters), len(configuration.slots()))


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
