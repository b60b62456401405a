"""One Ray cluster with its disks, and the calls that its user makes: start, write, flush, shut down.

The decisions are the product's. This file makes its calls in the order of `raft_actors/cluster`, without Ray.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raft_actors.application.flushes import HOLD_MS
from raft_actors.archive.deleting import delete_archive
from raft_actors.archive.owners import Ownership, Waiting
from raft_actors.archive.reading import PointReader
from raft_actors.archive.starting import (
    Action,
    LocalData,
    Origin,
    RecoveryStarter,
    Starter,
    StartPlan,
    Survivor,
    read_other_archive,
)
from raft_actors.config import UNNAMED_STARTS, ArchiveOptions
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Command, Configuration, Entry, Genesis, SnapshotMeta
from raft_actors.core.entries import Member as Line
from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import ArchiveDamaged, ArchiveRejected, BucketError, RecoveryRejected
from raft_actors.kv.protocol.commands import encode_skip, encode_skips_beyond
from raft_actors.protocol.application_messages import ReadAt, Superseded
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.client_messages import QueryAnswer, QueryDone, Uploading
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.storage.restoring import RestoreTarget, RestoreWriter
from raft_actors.storage.starts import merge_starts
from tests.simulation.archives.bucket import EPOCH_S, URI, Connection, ReadOnly
from tests.simulation.archives.checks import Store, require
from tests.simulation.archives.history import SETTINGS, encode_write, read_point, replay
from tests.simulation.archives.members import PLACES, Members
from tests.simulation.rig.disks import GROUP, SEGMENT_BYTES_MAX, FaultyDisks
from tests.support import error_cases
from tests.support.storage.faulty_files import PATH

if TYPE_CHECKING:
    from tests.simulation.archives.world import World

T = TypeVar("T")

FLUSH_S: Final = 30.0
POLL_S: Final = 0.25
TRIES_MAX: Final = 8
"""Of one call of a start, while the bucket fails."""


@dataclass
class Directories:
    disks: FaultyDisks
    genesis: Genesis
    store: Store
    last: EntryId | None = None
    starts: dict[str, EntryId] = field(default_factory=dict)
    """These two are those of `LocalData`, as of the last time that the members stopped."""
    survivor: MemberId | None = None
    """The only one of three voters whose disk is left, if the others are lost."""

    def as_found(self) -> LocalData:
        return LocalData(
            cluster_id=self.genesis.cluster_id, has_majority=self.survivor is None, last=self.last, starts=self.starts
        )

    def as_survivor(self, last: EntryId) -> Survivor:
        """`last`: where the log on the remaining disk ends."""
        assert self.survivor is not None
        starts = {start_id: min(end, last) for start_id, end in self.starts.items()}
        return Survivor(
            member_id=self.survivor,
            position=0,
            members=len(PLACES),
            cluster_id=self.genesis.cluster_id,
            last=last,
            starts=starts,
        )


class Seed(NamedTuple):
    """What a new cluster's first directory is made from."""

    genesis: Genesis
    snapshot: SnapshotMeta | None
    chunks: list[bytes]
    entries: list[Entry]
    term: Term = Term(0)

    @property
    def last(self) -> EntryId:
        return self.entries[-1].id if self.entries else GENESIS_ID if self.snapshot is None else self.snapshot.last


class Cluster:
    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.members: Members | None = None
        """While they run."""
        self.is_serving = False
        self.rejection: Exception | None = None
        """Why the last start failed."""
        self.clock_ahead_s = 0.0
        self._session = 0
        """Counts the Ray clusters of this name."""
        self._options = ArchiveOptions(storage_path=URI)
        """Of the last start."""
        self._local: Directories | None = None
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._word_count = self._store_count = 0

    @property
    def has_path(self) -> bool:
        """Whether its members run with the path."""
        return self.members is not None and self.members.has_path

    @property
    def has_foreign_data(self) -> bool:
        """Whether its disks hold a store that the path does not know."""
        return self._local is not None and not self.world.checks.knows(self._local.store)

    @property
    def has_disks(self) -> bool:
        return self._local is not None

    @property
    def has_minority(self) -> bool:
        return self._local is not None and self._local.survivor is not None

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs a coroutine that ends when the cluster dies."""
        task = self.world.spawn(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def connect(self, member_id: MemberId | None = None) -> Connection:
        return Connection(self.world.server, partial(self.world.before_call, self, member_id))

    def _note(self, what: str) -> None:
        self.world.note(self, what)

    def now_us(self) -> int:
        return round((EPOCH_S + self.world.loop.time() + self.clock_ahead_s) * 1e6)

    # -- ends ---------------------------------------------------------------------------------------------------------

    def die(self, *, keeps_disks: bool) -> None:
        self._note("cluster died, disks kept" if keeps_disks else "cluster died, disks lost")
        self._session += 1
        for task in self._tasks:
            task.cancel()
        self._stop_members()
        if not keeps_disks:
            self._local = None

    def die_but_for_one_disk(self) -> None:
        """That of a leader which was cut off, if there is one. It needs three voters; else no disk is lost."""
        members = self.members
        has_all_voters = members is not None and members.has_all_voters()
        self.die(keeps_disks=True)
        local = self._local
        if members is not None and local is not None and has_all_voters:
            self.keep_one_disk(members.isolated or self.world.rng.choice(PLACES))

    def keep_one_disk(self, survivor: MemberId) -> None:
        assert self._local is not None
        self._local.survivor = survivor
        for number in set(PLACES) - {survivor}:
            self._local.disks.wipe(number)

    def _stop_members(self) -> None:
        if self.members is not None:
            assert self._local is not None
            self.members.settle()
            self._local = self._as_if_stopped(self._local, self.members)
            self.members.stop()
        self.members, self.is_serving = None, False

    def _as_if_stopped(self, local: Directories, members: Members) -> Directories:
        states = sorted((engine.state for _, engine in members.running()), key=lambda state: state.log.last)
        voters = {line.member_id for line in states[-1].configurations.in_force.voters()}
        ends = [state.log.last for state in states if state.member_id in voters]
        ran = {}
        if members.has_path:
            ran[members.options.start_id] = states[-1].log.last
        elif local.starts.keys() <= {UNNAMED_STARTS}:  # directories that never had a path have no STARTS file
            ran[UNNAMED_STARTS] = states[-1].log.last
        return replace(local, last=ends[majority(len(voters)) - 1], starts=merge_starts([local.starts, ran]))

    def clone_from(self, other: Cluster) -> None:
        """Replaces this cluster by one whose disks are a volume snapshot of the other's, which may be running."""
        self.die(keeps_disks=False)
        self._note("disks cloned")
        local = other._local
        assert local is not None
        if other.members is not None:
            other.members.settle()
            local = other._as_if_stopped(local, other.members)
        self._store_count += 1
        store = replace(local.store, name=f"{self.name}#{self._store_count}", flushed={})
        self.world.checks.stores.append(store)
        self._local = replace(local, disks=local.disks.cloned(), store=store)

    async def shut_down(self, *, deletes_data: bool = False) -> bool:
        """Returns whether the orderly end is in the archive. The members stop in any case."""
        loss_count = self.world.checks.loss_count
        members, loop = self.members, self.world.loop
        has_ended = False
        if members is not None and (leader := members.leading()) is not None and (archive := leader.running().archive):
            for _, engine in members.running():
                assert engine.archive is not None
                engine.archive.reject_writes(engine.now_ms() + round(2 * FLUSH_S * 1000))
            covered, until_s = members.store.history, loop.time() + FLUSH_S
            if self._read_index(members) is not None:
                archive.end(members.clock.time_ms, verifies=deletes_data)
                while archive.is_ending and loop.time() < until_s:
                    await asyncio.sleep(POLL_S)
            if has_ended := archive.has_ended:
                self.world.checks.ended(members.store, covered, loss_count)
        self._note("orderly end" if has_ended else "shutdown without a flush")
        self._stop_members()
        if has_ended and deletes_data:
            self._local = None
        return has_ended

    async def delete_archive(self) -> bool:
        """Returns whether the path is empty now."""
        world = self.world
        options: dict[str, Any] = {"clock": world.loop.time, "rng": world.rng, "limits": world.options.limits}
        try:
            await delete_archive(self.connect(), wait=lambda _: asyncio.sleep(2), **options)
        except (BucketError, ArchiveRejected) as rejection:
            self._note(f"deletion rejected: {type(rejection).__name__}")
            return False
        self._note("archive deleted")
        return True

    async def drill(self, before_reading: Callable[[], Awaitable[None]] | None = None) -> bool:
        """Reads the archive as a start with `restore_from` does. Returns whether that gave a state."""
        world = self.world
        bucket = ReadOnly(world.server, partial(world.before_call, self, None))
        began = world.checks.audit()

        async def read(plan: StartPlan) -> None:
            found, chosen = plan.restored()
            world.counts["drill read a point"] += 1
            if before_reading is not None:
                await before_reading()
            reader = PointReader(bucket, found, chosen, limits=world.options.limits)
            await reader.header()
            world.checks.drilled(found, chosen, replay(*await read_point(reader)), began)

        try:
            await _retried(partial(read_other_archive, bucket, None, read))
        except (BucketError, ArchiveRejected) as rejection:
            self.rejection = rejection
            self._note(f"drill rejected: {type(rejection).__name__}")
            return False
        self._note("drill restored")
        return True

    # -- a running store ----------------------------------------------------------------------------------------------

    def write(self, count: int = 1) -> bool:
        """Returns whether the last write was acknowledged. A leader that is cut off gets some too."""
        members = self.members
        if members is None or not self.is_serving:
            return False
        for _ in range(count):
            if members.isolated is not None and self.world.rng.random() < 0.3:
                self._propose(members, members.isolated)
            leader = members.leading()
            word = "" if leader is None else self._propose(members, leader.member_id)
        return bool(word) and members.store.history.words.endswith(f"{word} ")

    def _propose(self, members: Members, member_id: MemberId) -> str:
        self._word_count += 1
        word = f"{self.name}{self._word_count}"
        application = members.peers[member_id].application
        assert application is not None
        assert application.store is not None
        preface = [] if application.store.write_count else [encode_skip(self.now_us(), from_a_state=False)]
        members.propose_all(member_id, [*preface, encode_write(word)])
        members.settle()
        return word

    async def flush(self) -> bool:
        """Returns whether it succeeded."""
        members, loop = self.members, self.world.loop
        if members is None:
            return False
        covered, until_s = members.store.history, loop.time() + FLUSH_S
        index: LogIndex | None = None
        while self.members is members and loop.time() < until_s:
            index = index or self._read_index(members)
            answer: asyncio.Future[QueryAnswer] = loop.create_future()
            if index is not None and (leader := members.leading()) is not None:
                flushes, archive, now_ms = leader.flushes, leader.running().archive, members.clock.time_ms
                if flushes.wait(index, 1, now_ms + HOLD_MS, answer.set_result) and archive is not None:
                    archive.want(index, now_ms)
                    await asyncio.wait([answer], timeout=HOLD_MS / 1000)
                    flushes.expire(members.clock.time_ms)
                if isinstance(answer.result(), QueryDone):
                    self._note("flush returned")
                    self.world.checks.flushed(members.store, covered)
                    return True
                if not isinstance(answer.result(), Uploading):
                    self._note(f"flush rejected: {type(answer.result()).__name__}")
                    return False
            else:
                await asyncio.sleep(POLL_S)
        self._note("flush timed out")
        return False

    def _read_index(self, members: Members) -> LogIndex | None:
        if (leader := members.leading()) is None:
            return None
        read = members.read(leader.member_id)
        members.settle()
        return read.answer.index if isinstance(read.answer, ReadAt) else None

    # -- starts -------------------------------------------------------------------------------------------------------

    def start_without_path(self) -> None:
        self._note("start without the path")
        assert not self.has_minority, "it could elect no leader"
        self._local = self._local or self._create()
        self._run(self._local, None)
        self.is_serving = True

    async def start(
        self, *, take_over: bool = False, point: str | None = None, recovers: bool = False, by_keeper: bool = False
    ) -> bool:
        """Returns whether the store serves. If not, `rejection` says why. `recovers`: from the one remaining disk.
        `by_keeper`: from that disk or from the archive, as the keeper chooses."""
        assert self.members is None, f"{self.name} runs"
        self.world.trace(f"{self.name}: starts, take_over={take_over} point={point} recovers={recovers}")
        self.rejection, ownership = None, None
        try:
            self._options = self._new_options()
            survivor = self._read_survivor() if recovers or by_keeper else None
            plan = await self._plan(take_over, point, survivor, by_keeper=by_keeper)
            if by_keeper:
                survivor = survivor if plan.survivor else None
                self._note(f"the keeper recovers from the {'survivor' if survivor else 'archive'}")
            ownership = plan.ownership
            await self._carry_out(plan, take_over, point, survivor)
            await self._wait_until_restorable()
        except (BucketError, RecoveryRejected, ArchiveRejected) as rejection:
            # Only a chosen point may vanish under a start: its owner's clean-up may be under way.
            has_cause = point or self.world.checks.has_seen_a_deletion or self.world.checks.loss_count
            require(has_cause or not isinstance(rejection, ArchiveDamaged), "no damage without a cause", str(rejection))
            self.rejection = rejection
            case = error_cases.name_of(rejection, "ARCHIVE_FOREIGN", "MAYBE_A_CLONE", "NO_SUCH_POINT")
            self._note(f"start rejected: {case}")
            if case == "MAYBE_A_CLONE":
                assert self._local is not None
                self.world.checks.suspected(self._local.store)
            self._stop_members()
            if ownership is not None:
                await ownership.release()
            return False
        assert self.members is not None
        action = ("path unwritable" if plan.is_deferred else plan.action.value) if plan.survey else "path unreadable"
        self._note("start: " + ("chosen point" if point else "recovery" if recovers else action))
        store = self.members.store
        self.is_serving = True
        if plan.action is Action.RESTORE or recovers:  # what it serves must not be taken back
            self.world.checks.flushed(store, store.history)
        return True

    async def _wait_until_restorable(self) -> None:
        """Meanwhile clients that have connected by name write, and leaders restart."""
        members, world = self.members, self.world
        assert members is not None
        until_s = world.loop.time() + FLUSH_S
        while True:
            leader, before = members.leading(), members.store.history
            rejection = None if leader is None else leader.flushes.rejection
            if leader is not None and rejection is None:
                return
            if isinstance(rejection, Superseded) or world.loop.time() >= until_s:
                raise BucketError("the first snapshot did not go up")
            if leader is not None:
                self._propose(members, leader.member_id)
                require(
                    members.store.history == before,
                    "a generation is restorable before it serves",
                    f"{self.name} took a write",
                )
                world.counts["pending generation rejects a write"] += 1
            if world.rng.random() < 0.05:
                world.counts["pending leader restarted"] += 1
                members.restart_leader()
            await asyncio.sleep(POLL_S)

    def _new_options(self) -> ArchiveOptions:
        options = self.world.options
        return ArchiveOptions(
            storage_path=URI,
            upload_every_s=options.upload_every_s,
            retain_s=options.retain_s,
            retain_bytes_max=options.retain_bytes_max,
            start_id=self.world.rng.randbytes(8).hex(),
            about={"cluster": f"{self.name}{self._session}"},
        )

    async def _plan(self, take_over: bool, point: str | None, survivor: Seed | None, *, by_keeper: bool) -> StartPlan:
        world, local = self.world, self._local
        survivors = [local.as_survivor(survivor.last)] if local and survivor else []
        kind = partial(RecoveryStarter, survivors=survivors) if by_keeper else Starter
        starter = kind(
            self.connect(),
            self._options,
            clock=world.loop.time,
            wall_clock_us=self.now_us,
            rng=world.rng,
            local=[] if local is None else [local.as_found()],
            take_over=take_over,
            point=point,
            replaces=None if survivor is None or by_keeper else Origin(survivor.genesis.cluster_id, survivor.last),
            limits=world.options.limits,
        )
        if local is not None:
            world.checks.starts[self._options.start_id] = local.store
        try:
            while isinstance(plan := await _retried(starter.poll), Waiting):
                world.counts["start waited for an owner"] += 1
                await asyncio.sleep(2)
            if plan.ownership is not None and plan.action is Action.RESUME and plan.cluster_id is not None:
                await _retried(partial(plan.begin_generation, plan.cluster_id))
        except BucketError as error:
            return starter.without_ownership(error)
        return plan

    async def _carry_out(self, plan: StartPlan, take_over: bool, point: str | None, survivor: Seed | None) -> None:
        local, ownership = self._local, plan.ownership
        if survivor is not None:
            local = self._recover(plan, survivor)
        elif plan.cluster_id is None:
            assert ownership is not None
            new = self._create() if plan.action is Action.CREATE else await self._restore(plan, ownership)
            if local is not None and point is None:
                self._note("minority set aside" if self.has_minority else "local data set aside")
                assert plan.survey is not None
                if not self.has_minority:
                    self.world.checks.quarantine(local.store, plan.survey)
            local = new
        assert local is not None
        self.world.checks.starts[self._options.start_id] = local.store
        if ownership is not None and plan.action is not Action.RESUME:
            if point is not None or (take_over and plan.action is Action.ADOPT and (survivor or self.has_foreign_data)):
                local.store.replaces_before = ownership.owner.generation.number
            await _retried(partial(plan.begin_generation, local.genesis.cluster_id))
        self._local = local
        self._run(local, plan)

    def _run(self, local: Directories, plan: StartPlan | None) -> None:
        options = replace(self._options, earlier_starts=local.starts)
        self.members = Members(self, local.store, local.genesis, local.disks, plan, options)

    def _new_store(self, genesis: Genesis) -> Store:
        self._store_count += 1
        store = Store(f"{self.name}#{self._store_count}", genesis.cluster_id)
        self.world.checks.stores.append(store)
        return store

    def _create(self) -> Directories:
        disks = FaultyDisks(seed=self.world.rng.getrandbits(32))
        storages = {number: disks.open(number) for number in PLACES}
        lines = tuple(
            Line(member_id=number, directory_id=storage.recovered.incarnation.directory_id, voter=True)
            for number, storage in storages.items()
        )
        for storage in storages.values():
            storage.close()
        genesis = Genesis(
            cluster_id=cluster_id_of(GROUP, lines, SETTINGS),
            group=GROUP,
            configuration=Configuration(members=lines),
            settings=SETTINGS,
        )
        return Directories(disks, genesis, self._new_store(genesis))

    async def _restore(self, plan: StartPlan, ownership: Ownership) -> Directories:
        world, found, point = self.world, plan.survey, plan.point
        assert found is not None
        assert point is not None
        reader = PointReader(self.connect(), found, point, limits=world.options.limits)
        header = await _retried(reader.header)
        chunks, entries = await _retried(partial(read_point, reader))
        await ownership.keep_alive()
        world.counts["configuration restored"] += any(isinstance(entry.payload, Configuration) for entry in entries)
        new = self._seed(Seed(header.genesis, header.meta, chunks, entries), ownership, point.generation.number)
        world.checks.restored(new.store, found, point, replay(chunks, entries))
        return new

    def _read_survivor(self) -> Seed:
        local = self._local
        assert local is not None
        assert local.survivor is not None
        with closing(local.disks.open(local.survivor)) as storage:
            old, chunks, covered = storage.recovered, [], 0
            if old.snapshot is not None:
                with closing(storage.open_snapshot(covered := old.snapshot.last.index)) as source:
                    chunks = [bytes(chunk) for chunk in source.chunks()]
        entries = [entry for entry in old.entries if entry.index > covered]
        return Seed(local.genesis, old.snapshot, chunks, entries, old.hard_state.term)

    def _recover(self, plan: StartPlan, survivor: Seed) -> Directories:
        assert self._local is not None
        assert plan.ownership is not None
        old = self._local.store
        record = self.world.checks.survey().listing.generation_of(old.cluster_id)
        new = self._seed(
            survivor,
            plan.ownership,
            plan.ownership.owner.generation.number - 1 if record is None else record.generation.number,
        )
        self.world.checks.recovered(new.store, old, replay(survivor.chunks or None, survivor.entries))
        return new

    def _seed(self, seed: Seed, ownership: Ownership, origin: int) -> Directories:
        """`origin`: the number of the generation that the state is from."""
        disks = FaultyDisks(seed=self.world.rng.getrandbits(32))
        files = disks.files(PLACES[0])
        place = RestoreTarget(
            path=PATH,
            group=GROUP,
            member_id=PLACES[0],
            segment_bytes_max=SEGMENT_BYTES_MAX,
            allow_unsafe_data_dir=False,
            suffix="",
        )
        restoring = RestoreWriter(place, seed.genesis, PLACES, seed.snapshot, files=files)
        for chunk in seed.chunks:
            restoring.write(chunk)
        skips = encode_skips_beyond(ownership.owner.floor_us, ownership.owner.generation.number - origin, pause_ms=0)
        restoring.finish(seed.entries, seed.term, Command(data=join_batches([raw_batch(skips)])))
        return Directories(disks, restoring.genesis, self._new_store(restoring.genesis))


async def _retried(call: Callable[[], Awaitable[T]]) -> T:
    for _ in range(TRIES_MAX - 1):
        try:
            return await call()
        except BucketError:
            await asyncio.sleep(1)
    return await call()
