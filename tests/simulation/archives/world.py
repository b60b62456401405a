"""One world: three clusters, one bucket, one event loop in virtual time, and one seed for all choices.

A script plays the faults (random_worlds.py, stepwise.py). Then they all end, and the archive must come to rest.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeAlias

from raft_actors.archive.layout import ManifestName, PartName, RecordName, SegmentName, parse
from raft_actors.archive.limits import ArchiveLimits
from raft_actors.core.types import MemberId
from raft_actors.errors import ArchiveInUse
from tests.simulation.archives.bucket import EPOCH_S, CallEffect, Objects, Server
from tests.simulation.archives.checks import Checks
from tests.simulation.archives.cluster import Cluster
from tests.simulation.archives.members import SIZE, Peer
from tests.simulation.archives.workload import simulated_kernel
from tests.simulation.cluster.simulation import Simulation, require
from tests.support import error_cases

Script: TypeAlias = "Callable[[World], Coroutine[Any, Any, None]]"
OnCall: TypeAlias = Callable[[Cluster, MemberId | None], Awaitable[CallEffect | None]]
"""Learns of each call to the bucket, and of each step of a keeper, before it begins. It may delay either, and choose
the outcome of a call to the bucket."""

MEMORY: Final = Path("/dev/shm")
"""Holds the data directories. The worlds kill processes, but never lose a write that the kernel has accepted."""
DAMAGES: Final = 6
"""Objects of the final archive that are lost or damaged, one at a time."""
SMALL: Final = ArchiveLimits(
    segment_bytes_max=400,
    snapshot_log_bytes=1500,
    snapshot_segments=4,
    snapshot_poll_s=0.25,
    snapshot_stall_s=20,
    snapshot_age_s_max=400,
    hour_s=60,
    survey_every_s=30,
    full_survey_every_s=60,
    deletes_max=3,
    reads_max=2,
)
"""An hour takes a minute, and a few writes make a snapshot due."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    limits: ArchiveLimits = field(default=SMALL)
    upload_every_s: float = 5
    part_bytes: int = 300
    snapshot_log_bytes: int = 2**20
    """Of the members' logs. A small one is compacted before the upload gets there."""
    retain_s: float = 0
    retain_bytes_max: int | None = None
    has_right_clocks: bool = True
    has_drains: bool = False


class World(Simulation):
    def __init__(self, seed: int, options: Options | None = None) -> None:
        super().__init__(seed)
        self.options = options or Options()
        self.server = Server(self.loop, self.rng, self.counts)
        self.server.on_change = self._changed
        self.checks = Checks(self.server.objects, self.options, self.now_us, self.counts)
        self.clusters: list[Cluster] = []
        self.last_fault_s = 0.0
        self.first_snapshot_s = 0.0
        """The time that a generation's first snapshot takes to upload. A large state takes long."""
        self.source: Objects = {}
        """Another archive, which a start can name as its source. It never changes or fails."""
        self.on_call: OnCall | None = None
        self.sequels: list[asyncio.Task[None]] = []

    def play(self, script: Script) -> None:
        """Raises `WorldFailed`."""
        with tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as root, simulated_kernel(self.rng):
            self.root = Path(root)
            self.clusters = [Cluster(self, name) for name in "abc"]
            self.run_until_done(self.spawn(self._play(script)), str(self.options))

    def kill_processes(self) -> None:
        for cluster in self.clusters:
            cluster.kill_all()

    async def _play(self, script: Script) -> None:
        await script(self)
        await self._come_to_rest()

    def follow_with(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs what follows an interruption. The faults do not end before it does."""
        self.sequels.append(task := self.spawn(coroutine))
        return task

    def now_us(self) -> int:
        """The true time of day."""
        return round((EPOCH_S + self.loop.time()) * 1e6)

    def vanish(self, names: Sequence[str]) -> None:
        self.trace(f"  vanished: {names}")
        self.counts["objects vanished"] += len(names)
        self.server.vanish(names)
        self.checks.lost()

    def note(self, cluster: Cluster, what: str) -> None:
        self.counts[what] += 1
        self.trace(f"{cluster.name}: {what}")

    def note_fault(self, lasts_s: float = 0) -> None:
        """Something happens that may delay a start."""
        self.last_fault_s = max(self.last_fault_s, self.loop.time() + lasts_s)

    def trace(self, line: str) -> None:
        super().trace(line.replace(str(self.root), ""))  # the folder's name is random

    # -- the bucket ---------------------------------------------------------------------------------------------------

    async def before_step(self, cluster: Cluster, what: str) -> None:
        if self.on_call is not None:
            await self.on_call(cluster, None)
        self.trace(f"{cluster.name} keeper: {what}")

    async def before_call(self, cluster: Cluster, peer: Peer | None, what: str) -> CallEffect:
        member_id = None if peer is None else peer.member_id
        if peer is not None and peer.is_pending and isinstance(parse(what.removeprefix("create ")), ManifestName):
            await asyncio.sleep(self.first_snapshot_s)
        outcome = None if self.on_call is None else await self.on_call(cluster, member_id)
        outcome = outcome or self.server.draw_outcome()
        if outcome is not CallEffect.ANSWERED:
            self.note_fault()
        self.trace(
            f"{cluster.name}{'' if member_id is None else member_id}: {what}"
            + ("" if outcome is CallEffect.ANSWERED else f" [{outcome.value}]")
        )
        if what.startswith("create") and peer is not None:
            members = peer.group
            self.counts["upload by a replaced leader"] += members.leader() != member_id
            if isinstance(name := parse(what.removeprefix("create ")), SegmentName | PartName):
                self.checks.uploads(
                    members.store, name.generation if isinstance(name, SegmentName) else name.upload.generation
                )
        return outcome

    def _changed(self, name: str, how: str) -> None:
        self.trace(f"  {name} is {how}")
        if isinstance(parsed := parse(name), SegmentName | PartName | ManifestName):
            self.counts[f"{type(parsed).__name__.removesuffix('Name').lower()} {how}"] += 1
        try:
            if isinstance(parsed, RecordName) and how == "written":
                self.checks.recorded(parsed)
            if isinstance(parsed, ManifestName) and how == "deleted":
                self.checks.deleted(parsed)
            self.checks.audit()
            if isinstance(parsed, ManifestName | SegmentName) and how == "deleted":
                self.checks.require_moments()
        except Exception as failure:  # not into the product's call
            self.fail(failure)

    # -- the end ------------------------------------------------------------------------------------------------------

    async def _come_to_rest(self) -> None:
        self.trace("the faults end")
        self.on_call, self.server.fault_rate, self.server.latencies_s = None, 0, (0.01,)
        self.first_snapshot_s = 0
        await self.server.land_all()
        if self.checks.is_deleting:
            require(await self.clusters[0].delete_archive(), "a deletion can be completed", "without any fault")
        for cluster in self.clusters:
            if cluster.members is not None:
                cluster.members.reconnect()
        limits = self.options.limits
        await asyncio.sleep(2 * limits.heartbeat_every_s + limits.retry_s_max)
        if any(cluster.members is not None and cluster.members.is_deferred for cluster in self.clusters):
            await asyncio.sleep(3 * limits.dead_after_s)  # their leaders wait for the owner, as a start does
        if self.checks.is_harmed:
            await self._require_repair()
        self.checks.require_moments()
        owner = await self._require_one_owner()
        await self._require_catching_up(owner)
        owner.die(keeps_disks=False)
        heir = self.clusters[self.clusters.index(owner) - 1]
        heir.die(keeps_disks=False)
        require(await heir.start(), "a start succeeds", f"after a cluster's death: {heir.rejection}")
        require(heir.write() and await heir.flush(), "a start succeeds", "the restored store does not flush")

    async def _require_repair(self) -> None:
        """A running owner replaces what has vanished. Otherwise a person has to."""
        await asyncio.sleep(60)
        self.checks.audit()
        found = self.checks.survey()
        generations = [
            self.checks.generation_of(each.members.store) for each in self.clusters if each.members and each.has_path
        ]
        is_owned = any(
            generation is not None and generation.number == found.listing.highest_owner for generation in generations
        )
        require(not (is_owned and self.checks.is_harmed), "a running store repairs its archive", f"{found.flaws}")
        if self.checks.is_harmed:
            self.server.put_back()

    async def _require_one_owner(self) -> Cluster:
        """Returns the one cluster that serves. If none does, one is started."""
        known = [cluster for cluster in self.clusters if cluster.has_path and not cluster.has_foreign_data]
        serving = [cluster for cluster in known if cluster.write()]
        require(len(serving) <= 1, "one owner", f"{[cluster.name for cluster in serving]} acknowledge writes")
        for cluster in self.clusters:
            if cluster not in serving:
                self.counts["superseded store rejects writes"] += cluster in known and cluster.is_serving
                cluster.die(keeps_disks=not cluster.has_minority)
        if serving:
            return serving[0]
        cluster = self.rng.choice(self.clusters)
        if (
            not await cluster.start()
            and error_cases.ARCHIVE_FOREIGN.matches(cluster.rejection)
            and cluster.has_foreign_data
        ):
            await cluster.start(take_over=True)
        elif error_cases.MAYBE_A_CLONE.matches(cluster.rejection):
            await cluster.start(point=self.checks.survey().choose(None).name)
        require(cluster.is_serving, "a start succeeds", f"once the faults have ended: {cluster.rejection}")
        return cluster

    async def _require_catching_up(self, owner: Cluster) -> None:
        """Without a flush. Meanwhile the owner must keep its path against another start."""
        limits, members = self.options.limits, owner.members
        assert members is not None
        while not self.checks.survey().own.snapshots:
            require(owner.write(), "the archive catches up", f"{owner.name} rejects a write")
            await asyncio.sleep(self.options.upload_every_s)
            require(len(members.store.history.words) < 10_000, "the archive is bounded", "no snapshot goes up")
        owner.write()
        rival = self.clusters[self.clusters.index(owner) - 2]
        rival.die(keeps_disks=False)
        await rival.start()
        require(
            isinstance(rival.rejection, ArchiveInUse), "one owner", f"a second start ended with {rival.rejection!r}"
        )
        self.checks.require_moments()
        await asyncio.sleep(self.options.retain_s + limits.full_survey_every_s + limits.survey_every_s)
        history = self.checks.audit()
        require(history == members.store.history, "the archive catches up", f"{history} of {members.store.history}")
        names = None
        while names != (names := set(self.checks.survey().listing.objects)):  # a clean-up may be under way
            await asyncio.sleep(1)
        machines = {peer.process.machine for peer, _ in members.running()}
        require(members.has_all_voters(), "a store becomes whole", f"{owner.name} lacks a voter")
        require(len(machines) == SIZE, "a store becomes whole", f"members of {owner.name} share a machine")
        self.checks.require_bounded()
        self.checks.require_damage_is_noticed(self.rng, DAMAGES)
