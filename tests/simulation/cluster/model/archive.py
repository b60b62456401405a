"""A model of the archive and the restorer. The archive holds no data, only the cluster id of each generation.

The keeper's own `ArchiveStart` drives this restorer. Its choice between creating, resuming and restoring is a short
form of raft_actors/archive/starting.py, which the worlds in tests/simulation/archives run for real.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from raft_actors.archive.starting import Action, LocalData, Survivor
from raft_actors.cluster.nodes import RayNode
from raft_actors.cluster.restore.decision import Decision
from raft_actors.core.types import MemberId
from raft_actors.errors import ArchiveRejected, BucketUnreachable
from tests.simulation.cluster.ray import Machine

if TYPE_CHECKING:
    from tests.simulation.cluster.model.workload import Model


@dataclass
class Archive:
    needs_first_snapshot: bool
    """Whether a restored generation becomes restorable only once it has a leader, or at once."""
    generations: list[bytes] = field(default_factory=list)
    """The cluster id of each generation, oldest first."""
    restorable: bytes | None = None
    """The cluster id of the newest generation that can be restored."""
    is_down: bool = False

    def is_current(self, cluster_id: bytes) -> bool:
        """Whether this cluster may resume: no other cluster's restorable generation has superseded it."""
        return self.restorable is None or cluster_id in (self.restorable, self.generations[-1])


class ModelRestorer:
    """Has the methods that the keeper calls on the product's `Restorer`."""

    def __init__(self, model: Model, machine: Machine) -> None:
        self._model, self._archive, self._machine = model, model.archive, machine

    def probe(self, nodes: Sequence[RayNode]) -> None:
        """All nodes see the same archive."""

    def activity(self) -> None:
        """No step takes long."""

    def release(self) -> None:
        """No other Ray cluster waits for the archive."""

    def preview(self, local: Sequence[LocalData], survivors: Sequence[Survivor], is_recovery: bool) -> Decision:
        archive = self._archive
        if archive.is_down and is_recovery:
            raise BucketUnreachable("planted")
        is_foreign = local and not any(data.cluster_id in archive.generations for data in local)
        if is_foreign and archive.restorable is not None and not is_recovery:
            raise ArchiveRejected("the archive and the disks hold different stores", name=None)
        decision = Decision(
            action=Action.CREATE,
            cluster_id=None,
            is_checked=True,
            generation="1",
            needs_flush=True,
            warnings=(),
            members=0,
            archived=frozenset(archive.generations),
        )
        if resumable := [data for data in local if data.has_majority and archive.is_current(data.cluster_id)]:
            best = max(
                resumable, key=lambda data: (data.is_being_replaced, [data.cluster_id] == archive.generations[-1:])
            )
            needs_flush = best.cluster_id != archive.restorable
            decision = replace(decision, action=Action.RESUME, cluster_id=best.cluster_id, needs_flush=needs_flush)
        elif archive.restorable is None:
            decision = replace(decision, is_new=True)
        else:
            size = len(self._model.groups[archive.restorable].committed.configuration.slots())
            decision = replace(decision, action=Action.RESTORE, members=size, needs_flush=archive.needs_first_snapshot)
            decision = replace(decision, rollbacks=("an earlier restore point",))
            if is_recovery:
                decision = replace(decision, source_cluster_id=archive.restorable, loss="unflushed writes are lost")
        self._decision = decision
        return decision

    def acquire_ownership(self) -> Decision:
        if self._decision.cluster_id is not None:
            self.begin(self._decision.cluster_id)
        return self._decision

    def stage(self) -> bytes:
        model = self._model
        self._staged = model.new_directory(MemberId(0), self._machine)
        source = model.groups[self._archive.restorable]
        return model.add_restored(source, self._staged, self._decision.members).cluster_id

    def begin(self, cluster_id: bytes) -> None:
        self._archive.generations.append(cluster_id)
        if not self._decision.needs_flush:
            self._archive.restorable = cluster_id

    def settle(self) -> None:
        self._machine.disk[self._staged.member_id] = self._staged
