"""Deletes a stopped group's directories on all live nodes, and spares those of other stores of its name.

For example, a store is created empty while the node of an earlier store with that name is away. The node returns, and
the empty store is deleted. The earlier store's directory may be its only copy, so it stays, and the caller is told.

A directory is deleted only on evidence that it is the group's (`own_directories`). Missing evidence spares it.

Before it kills a member, the caller asks for the recorded genesis, or for what an unfinished start has found. It then
lists all directories, and deletes those of that history, the empty ones, and the damaged ones that the configuration
lists. Each node checks again that a directory is the listed one. Without an archive, a store that runs on outdated data
spares its successor, even in quarantine.
"""

from __future__ import annotations

import os
import shlex
import shutil
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from raft_actors.cluster.history import history_of, replaced_by
from raft_actors.cluster.keeper.plan import of_the_present_cluster, record_of
from raft_actors.cluster.keeper.state import OwnData
from raft_actors.cluster.members.actors import peers_of
from raft_actors.cluster.members.placement import Held, directory_in_words
from raft_actors.cluster.nodes import TASK, FoundDirectory, examine_if_possible, live_nodes, run_on, supply_nodes
from raft_actors.cluster.shipping.job_environment import environment_advice
from raft_actors.errors import DirectoryLocked, StorageError
from raft_actors.network.actors import answer_of, answers_of, begin
from raft_actors.protocol.entries import decode_genesis
from raft_actors.storage.inspection import (
    delete_directory,
    group_directories,
    is_in_place,
    is_unfinished,
    one_deletion_at_a_time,
)

DELETE_ATTEMPTS: Final = 40
RETRY_S: Final = 0.05


def ask_for_own_data(group: str, keeper: Any, timeout_s: float) -> OwnData:
    """Asks the keeper which data is the group's, and the members if the keeper does not know."""
    own: OwnData = answer_of(begin(keeper, "own_data"), timeout_s, OwnData())
    if own.genesis is None:
        described = answers_of({each: begin(peer, "describe") for each, peer in peers_of(group).items()}, timeout_s)
        with suppress(RuntimeError):  # the members run on the data of unrelated stores
            if (record := record_of(of_the_present_cluster(described))) is not None:
                return own._replace(genesis=decode_genesis(record))
    return own


def own_directories(own: OwnData, directories: Iterable[FoundDirectory]) -> set[FoundDirectory]:
    """Returns the directories that hold nothing, or a cluster of the group's history.

    A directory whose genesis is unreadable is the group's only if its id is known, or if it was never finished.

    The group may run on outdated data, because its successor's nodes were away at its start. Without an archive, the
    successor's directories are then the only copy of its writes, and are spared, even in quarantine. An
    unfinished one has never served.
    """
    directories = list(directories)
    geneses = [own.genesis, *(each.genesis for each in directories)]
    history = set() if own.genesis is None else history_of(own.genesis, geneses)
    successors = set() if own.has_archive else {each for each in history if own.genesis in replaced_by(each, geneses)}

    def is_own(found: FoundDirectory) -> bool:
        if found.genesis is None:
            return found.empty or found.directory_id in own.directory_ids or is_unfinished(found.path)
        return found.genesis in history and (found.genesis not in successors or is_unfinished(found.path))

    return set(filter(is_own, directories))


def delete_data(group: str, data_dir: str | None, own: OwnData, timeout_s: float) -> list[str]:
    """Returns a message for each directory that stays, and for each node that does not answer a step in time."""
    supply_nodes()
    nodes = {node.node_id: node for node in live_nodes()}
    asked = {node_id: run_on(node, _list_here, data_dir, group) for node_id, node in nodes.items()}
    listed: Mapping[str, list[FoundDirectory] | None] = answers_of(asked, timeout_s)
    held = [(nodes[node_id], found) for node_id, directories in listed.items() for found in directories or ()]
    chosen = own_directories(own, (found for _, found in held))
    asked = {
        node_id: run_on(nodes[node_id], _delete_here, data_dir, group, [*chosen.intersection(directories)], once=True)
        for node_id, directories in listed.items()
        if directories is not None
    }
    failures: Mapping[str, list[str] | None] = answers_of(asked, timeout_s)
    messages = [_why_spared(each, own) for each in held if each[1] not in chosen]
    for node_id, node in nodes.items():
        silent = (
            f"node {node.address} did not answer, so data may be left there: delete the store's directories on that "
            f"node by hand{environment_advice()}"
        )
        messages += [silent] if (problems := failures.get(node_id)) is None else problems
    return list(dict.fromkeys(messages))  # all Ray nodes of one machine see the same directories


def _why_spared(held: Held, own: OwnData) -> str:
    node, found = held
    why = "holds another store of this name" if found.genesis and own.genesis else "may not be this store's"
    return (
        f"{directory_in_words(held)} {why}, and was not deleted: if you do not need it, run "
        f"`rm -r {shlex.quote(found.path)}` on {node.address}"
    )


@TASK
def _list_here(data_dir: str | None, group: str) -> list[FoundDirectory]:
    return [
        examine_if_possible(path, group, member_id) for path, member_id in group_directories(data_dir, group).items()
    ]


@TASK
def _delete_here(data_dir: str | None, group: str, directories: Sequence[FoundDirectory]) -> list[str]:
    """Deletes these directories, and the group's folder if it is then empty. Returns a message for each failure."""
    with one_deletion_at_a_time(data_dir, group) as folder:
        problems = [_delete(group, found) for found in directories if os.path.lexists(found.path)]
        with suppress(OSError):
            os.rmdir(folder)
    return [problem for problem in problems if problem is not None]


def _delete(group: str, found: FoundDirectory) -> str | None:
    """Deletes a directory, or returns why not. Retries, because an exiting process may still hold a lock."""
    path, member_id = found.path, found.member_id
    for _ in range(DELETE_ATTEMPTS):
        try:
            if examine_if_possible(path, group, member_id) != found:
                return f"{path} has changed during the shutdown, and was not deleted: check it, and delete it by hand"
            if not is_in_place(path):
                shutil.rmtree(path)  # without the lock, which a removed member that hangs may hold forever
            elif not delete_directory(path, group=group, member_id=member_id):
                return (
                    f"{path} cannot be identified as the data directory of member {member_id}, and was not deleted: "
                    "check its contents, and delete it by hand"
                )
        except DirectoryLocked as rejection:
            locked = str(rejection)
            time.sleep(RETRY_S)
        except (StorageError, OSError) as rejection:
            return f"{path} could not be deleted ({rejection}): delete it by hand"
        else:
            return None
    return locked
