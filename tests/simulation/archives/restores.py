"""Runs the product's restorer in a world, and tells the checks what it has written and which losses were asked for."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.probes import on_node
from raft_actors.archive.starting import Action, LocalData, StartPlan, Survivor
from raft_actors.cluster.nodes import RayNode
from raft_actors.cluster.restore.decision import Decision
from raft_actors.cluster.restore.own_archive import OwnArchive
from raft_actors.cluster.restore.ports import SESSION
from raft_actors.cluster.restore.probing import name_of
from raft_actors.cluster.restore.restorer import Restorer
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.entries import Configuration, Entry
from raft_actors.errors import BucketError
from raft_actors.storage.restoring import RestoreSource, member_source
from tests.simulation.archives.bucket import URI, Inspection
from tests.simulation.archives.history import History, replay
from tests.simulation.cluster.processes import VirtualClock, block_on
from tests.simulation.cluster.ray import Machine

if TYPE_CHECKING:
    from tests.simulation.archives.cluster import Cluster


PROBE_TRIES = 3


class BlockingBucket:
    """A bucket whose coroutines block their thread and never suspend, like those of a real bucket."""

    uri = URI

    def __init__(self, cluster: Cluster) -> None:
        self._connection = cluster.connect()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        async def call(*arguments: Any, **keywords: Any) -> Any:
            return block_on(partial(getattr(self._connection, name), *arguments, **keywords))

        return call


def probe_bucket(cluster: Cluster, node: RayNode) -> None:
    """One read stands for the probe's dozen calls, because all nodes of a world see the same bucket."""
    for _ in range(PROBE_TRIES - 1):
        with suppress(BucketError):
            complete(BlockingBucket(cluster).get("probe"))
            return
    with on_node(name_of(node)):
        complete(BlockingBucket(cluster).get("probe"))


class SimulatedRestorerPorts:
    def __init__(self, cluster: Cluster, machine: Machine) -> None:
        self._cluster, self._machine, self.wall_clock_us, world = cluster, machine, cluster.now_us, cluster.world
        self.clock, self.rng, self.limits = VirtualClock(world.loop), world.rng, world.options.limits

    def about_this_cluster(self) -> dict[str, str]:
        return {SESSION: self._cluster.ray.session}

    def this_node(self) -> RayNode | None:
        return self._machine.node

    def open_bucket(self, *_: object) -> BlockingBucket:
        return BlockingBucket(self._cluster)

    def probe(self, nodes: Sequence[RayNode], *_: object) -> None:
        probe_bucket(self._cluster, nodes[0])

    def any_passes(self, nodes: Sequence[RayNode], *_: object) -> bool:
        for node in nodes:
            with suppress(BucketError):
                probe_bucket(self._cluster, node)
                return True
        return False


class ObservedRestorer(Restorer):
    _own: OwnArchive

    def __init__(self, options: GroupOptions, cluster: Cluster, machine: Machine) -> None:
        super().__init__(replace(options, data_dir=str(machine.disk)), SimulatedRestorerPorts(cluster, machine))
        assert options.archive is not None
        self._cluster, self._checks = cluster, cluster.world.checks
        self._local: Sequence[LocalData] = ()
        self._survivors: Sequence[Survivor] = ()
        self._other.bucket = Inspection(cluster.world.source)
        self._checks.starts[options.archive.start_id] = cluster.stores
        cluster.world.at_end.callback(lambda: self._directory._old and self._directory._old.close())

    def preview(
        self, local: Sequence[LocalData], survivors: Sequence[Survivor] = (), *others: Any, **keywords: Any
    ) -> Decision:
        self._local, self._survivors = local, survivors
        return super().preview(local, survivors, *others, **keywords)

    def acquire_ownership(self) -> Decision:
        decision = super().acquire_ownership()
        deferral = "path unwritable" if decision.is_checked else "path unreadable"
        self._cluster.note(f"start: {decision.action.value if decision.generation else deferral}")
        return decision

    def stage(self) -> bytes:
        cluster_id = super().stage()
        cluster, plan, store = self._cluster, self._own.plan, self._cluster.store_of(cluster_id)
        assert plan.survey is not None
        if plan.action is Action.CREATE:  # from `World.source`
            store.history = store.first_history = self._staged_history()
        elif self._source is None:
            self._checks.restored(store, *plan.restored(), self._staged_history())
            for each in () if cluster.request.point else self._survivors:
                self._checks.passed_over(cluster.stores[each.cluster_id], each.last, *plan.restored())
        else:
            self._checks.recovered(store, cluster.stores[self._source.genesis.cluster_id], self._staged_history())
        if self._own.is_recovery:
            cluster.note(f"the keeper recovers from the {'survivor' if plan.survivor else 'archive'}")
        elif plan.survivor is not None:
            cluster.note("a start continues from a survivor")
        for data in () if cluster.request.point else self._local:
            cluster.note("local data quarantined" if data.has_majority else "minority quarantined")
            if data.has_majority:
                self._checks.quarantine(cluster.stores[data.cluster_id], plan.survey)
        return cluster_id

    def begin(self, cluster_id: bytes) -> None:
        request, store = self._cluster.request, self._cluster.store_of(cluster_id)
        found, checks = self._own.plan.survey, self._checks
        assert found is not None
        assert self._options.archive is not None
        goes_back = request.point is not None and not (
            found.generation and found.own.start_id == self._options.archive.start_id
        )
        replaces = request.take_over and self._own.plan.action is Action.ADOPT and not checks.knows(store)
        if replaces or (goes_back and self._own.plan.action is Action.RESTORE and not self._own.is_recovery):
            store.replaces_before = self._own.owner.generation.number
        super().begin(cluster_id)

    def _open_point(self, bucket: Bucket, plan: StartPlan) -> RestoreSource:
        def counted(entry: Entry) -> Entry:
            self._cluster.world.counts["configuration restored"] += isinstance(entry.payload, Configuration)
            return entry

        source = super()._open_point(bucket, plan)
        return source._replace(entries=map(counted, source.entries))

    def _staged_history(self) -> History:
        target = self._directory.target
        with closing(target.open(target.beside)) as storage:
            staged = member_source(target, storage)
            return replay([bytes(chunk) for chunk in staged.chunks] or None, list(staged.entries))
