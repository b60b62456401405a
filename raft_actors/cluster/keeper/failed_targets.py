"""Notes on which nodes the target of a move has got the log, but could not serve.

For example, member 0 is to move to node A, where its class's `restore` raises because a file is missing. The target on
A holds the data, but would answer no client. So repairs.py empties the target's slot, and fills it on node B. If no
node is left, or time runs out, a target on A is still better than none: its data outlasts the source's node.

A restarted keeper has forgotten these nodes, and may try each of them once more.

A target has *failed* if its `restore` has raised three times in a row, its process has exited three times, or its actor
cannot be created. A slow restore is no failure. After a failure:

1. If a suitable node is untried, the keeper empties the slot and fills it there.
2. Otherwise the target stays with its data, and votes 30 s before the deadline.
3. The *last try* begins when 30 s are left, plus the time that a failed target took. From then on, no target with data
   is replaced, and one that has not started returns to a node where a target got the data.

Only a learner is removed, and only while the source serves, so no acknowledged write is at risk.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from raft_actors.cluster.keeper.plan import runs_on
from raft_actors.cluster.members.actors import Actors
from raft_actors.cluster.members.descriptions import Descriptions
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.membership import Membership


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedTarget:
    """A target whose server has kept failing."""

    member_id: MemberId
    directory_id: DirectoryId
    node_id: str
    address: str
    error: str
    took_s: float
    """Seconds from the start of the target's peer until the keeper saw the failure. Copying the data took less."""


class FailedTargets:
    """The failures of the moves in progress, at most one for each move and node."""

    def __init__(self, actors: Actors) -> None:
        self._actors = actors
        self._failed: dict[tuple[MemberId, str], FailedTarget] = {}
        self._asked: set[DirectoryId] = set()

    def begin_check(self) -> None:
        self._asked.clear()

    def update(self, view: Membership, descriptions: Descriptions, ready: Collection[MemberId]) -> list[FailedTarget]:
        """Asks the servers of the targets that are not ready, once in a check. Returns the failures, oldest first."""
        targets = {move.target for move in view.moves}
        self._failed = {key: each for key, each in self._failed.items() if each.member_id in targets}
        waiting = {}
        for member in view.members:
            peer, directory_id = descriptions.get(member.member_id), member.directory_id
            if member.member_id not in targets or member.member_id in ready or member.voter or peer is None:
                continue
            if runs_on(directory_id, peer) and directory_id is not None and directory_id not in self._asked:
                self._asked.add(directory_id)
                waiting[member.member_id] = directory_id, peer
        for member_id, error in self._actors.server_failures(waiting).items() if waiting else ():
            directory_id, peer = waiting[member_id]
            before = self._failed.pop((member_id, peer["node_id"]), None)
            if error is not None:
                self._failed[member_id, peer["node_id"]] = FailedTarget(
                    member_id=member_id,
                    directory_id=directory_id,
                    node_id=peer["node_id"],
                    address=peer["node"],
                    error=error,
                    took_s=peer["uptime_s"] if before is None else before.took_s,
                )
            elif before is not None and before.directory_id != directory_id:  # a new target there has yet to fail
                self._failed[member_id, peer["node_id"]] = before
        return list(self._failed.values())
