"""Fake clusters that run the real archive code on an in-memory bucket, with a manual clock.

`Path` is the `storage_path`: the bucket and the clock. `Path.start` returns a `Leader`, which drives one uploader. The
cluster's state is just the list of its log entries (`History`), so a test can compare a restore with it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from raft_actors.archive.bucket import complete
from raft_actors.archive.limits import ArchiveLimits
from raft_actors.archive.points import Point
from raft_actors.archive.reading import PointReader
from raft_actors.archive.starting import LocalData, Starter, StartPlan
from raft_actors.archive.survey import Survey, survey
from raft_actors.archive.uploader import Uploader
from raft_actors.archive.uploading.inputs import Context, EndCheck
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Command, Configuration, Entry, Genesis, Member, SnapshotMeta
from raft_actors.core.types import GENESIS_ID, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.protocol.entries import read_entry
from tests.support.archive.memory_bucket import MemoryBucket
from tests.support.core.builders import encode_entry

CONFIGURATION = Configuration(members=(Member(member_id=MemberId(0), directory_id=DirectoryId(b"d" * 16), voter=True),))
CHUNK_BYTES = 200
NOW_US = 1_800_000_000_000_000


@dataclass
class FakeSnapshot:
    meta: SnapshotMeta
    state: bytes
    history: History

    def chunks(self) -> Iterator[bytes]:
        return (self.state[at : at + CHUNK_BYTES] for at in range(0, len(self.state), CHUNK_BYTES))

    def close(self) -> None:
        self.history.open_count -= 1


class History:
    """The uploader's `Source`: a log whose snapshots contain all of its entries."""

    def __init__(self, entries: Sequence[Entry] = ()) -> None:
        self.entries = list(entries)
        self.term = Term(entries[-1].term if entries else 0)
        self.base = self.snapshot_index = self.open_count = 0

    def write(self, count: int = 1, data: bytes = b"x") -> int:
        for _ in range(count):
            at = EntryId(self.term, LogIndex(len(self.entries) + 1))
            self.entries.append(Entry(id=at, payload=Command(data=data), stamp_ms=at.index))
        return len(self.entries)

    def compact(self) -> None:
        self.base = self.snapshot_index = len(self.entries)

    def committed(self) -> EntryId:
        return self.entries[-1].id if self.entries else GENESIS_ID

    def read_log(self, after: LogIndex, bytes_max: int) -> tuple[Term, Sequence[Entry]] | None:
        if after < self.base:
            return None
        count = max(1, bytes_max // self.entries[-1].size_bytes)
        return self.entries[after - 1].term if after else Term(0), self.entries[after : after + count]

    def open_snapshot(self, at_least: LogIndex) -> FakeSnapshot | None:
        if self.snapshot_index < at_least:
            self.snapshot_index = len(self.entries)
            return None
        covered = self.entries[: self.snapshot_index]
        last = covered[-1]
        meta = SnapshotMeta(
            last=last.id, stamp_ms=last.stamp_ms, configuration_id=GENESIS_ID, configuration=CONFIGURATION
        )
        self.open_count += 1
        return FakeSnapshot(meta, b"".join(map(encode_entry, covered)), self)


class Leader:
    """A cluster's leader during one term, with its uploader."""

    def __init__(
        self,
        path: Path,
        cluster_id: bytes,
        history: History,
        options: ArchiveOptions | None = None,
        *,
        commits: bool = True,
    ) -> None:
        """`options` are those of the cluster's start. The default is a start that does not own the archive."""
        self.path, self.cluster_id, self.history = path, cluster_id, history
        self.options = options or path.options()
        history.term = Term(history.term + 1)
        history.write(int(commits))
        genesis = Genesis(cluster_id=cluster_id, group="jobs", configuration=CONFIGURATION, settings=b"settings")
        context = Context(
            bucket=path.bucket,
            source=history,
            options=self.options,
            genesis=genesis,
            wall_clock_us=path.now_us,
            **path.environment,
        )
        self.uploader = Uploader(context, history.term)

    @property
    def local(self) -> list[LocalData]:
        """What a start would find on the disks if the cluster stopped now."""
        last = self.history.committed()
        starts = {**(self.options.earlier_starts or {}), self.options.start_id: last}
        return [LocalData(cluster_id=self.cluster_id, has_majority=True, last=last, starts=starts)]

    def step(self, flush_index: int = 0, *, ending: EndCheck | None = None) -> float:
        return complete(self.uploader.step(flush_index, ending=ending))

    def run(self, seconds: float, *, ending: EndCheck | None = None) -> None:
        """Steps the uploader for `seconds`, and then until no task is due."""
        until_s = self.path.now_s + seconds
        for _ in range(100_000):
            pause_s = self.step(ending=ending)
            if self.path.now_s + pause_s > until_s:
                self.path.now_s = until_s
                return
            self.path.now_s += pause_s
        raise AssertionError("the uploader never rests")

    def flush(self, count: int = 0) -> bool:
        """Writes `count` entries. Returns whether they are flushed within 3 s."""
        index, until_s = self.history.write(count), self.path.now_s + 3
        for _ in range(100_000):
            pause_s = self.step(index)
            if self.uploader.status.flushed_index >= index or self.path.now_s + pause_s > until_s:
                return self.uploader.status.flushed_index >= index
            self.path.now_s += pause_s
        raise AssertionError("the uploader never rests")

    def snapshot(self) -> None:
        """Forces a snapshot upload by compacting entries that are not archived yet, and runs the cleanup."""
        self.history.write()
        self.history.compact()
        assert self.flush(), self.uploader.status
        self.run(2)

    def successor(self) -> Leader:
        """Returns the next leader of the same cluster."""
        return Leader(self.path, self.cluster_id, History(self.history.entries), self.options)

    def end(self, ending: EndCheck = EndCheck.LISTED) -> bool:
        """Shuts the uploader down. Returns whether it has recorded the shutdown within 3 s."""
        index, until_s = len(self.history.entries), self.path.now_s + 3
        while self.path.now_s < until_s:
            self.path.now_s += min(self.step(index, ending=ending), 0.25)
            if self.uploader.status.ended:
                return True
        return False

    def clone(self) -> Leader:
        """Returns a stopped cluster on a copy of the disks. Writes to the clone do not reach the archive."""
        (local,) = self.local
        options = self.path.options(earlier_starts=local.starts)
        return Leader(self.path, self.cluster_id, History(self.history.entries), options, commits=False)

    def resume(self, **options: Any) -> Leader:
        """Restarts the cluster, and asserts that the start resumes from the disks."""
        (local,) = self.local
        start = self.path.options(earlier_starts=local.starts, **options)
        plan = self.path.plan(start, local=[local])
        assert plan.cluster_id == self.cluster_id, plan.warnings
        complete(plan.begin_generation(self.cluster_id))
        return Leader(self.path, self.cluster_id, History(self.history.entries), start)


class Path:
    def __init__(
        self,
        *,
        retain_s: float | None = None,
        retain_bytes_max: int | None = None,
        upload_every_s: float = 5,
        **limits: Any,
    ) -> None:
        self.now_s = 0.0
        self.clock_ahead_s = 0.0
        """The error of the clusters' wall clock."""
        self._given: dict[str, Any] = {
            "retain_s": retain_s,
            "retain_bytes_max": retain_bytes_max,
            "upload_every_s": upload_every_s,
        }
        self.bucket = MemoryBucket(lambda: NOW_US / 1e6 + self.now_s)
        self.rng, self.limits = Random(1), replace(ArchiveLimits(), **limits)
        self.environment: dict[str, Any] = {"clock": lambda: self.now_s, "rng": self.rng, "limits": self.limits}

    def now_us(self) -> int:
        return NOW_US + round((self.now_s + self.clock_ahead_s) * 1e6)

    def options(self, **given: Any) -> ArchiveOptions:
        """Returns the options of a new start."""
        return ArchiveOptions(
            storage_path="/archive", **{"start_id": self.rng.randbytes(8).hex(), **self._given, **given}
        )

    def starter(self, start: ArchiveOptions | None = None, **options: Any) -> Starter:
        return Starter(self.bucket, start or self.options(), wall_clock_us=self.now_us, **self.environment, **options)

    def plan(self, start: ArchiveOptions | None = None, **options: Any) -> StartPlan:
        """Polls a start once a second, until it has its plan."""
        starter = self.starter(start, **options)
        while not isinstance(plan := complete(starter.poll()), StartPlan):
            self.now_s += 1
        return plan

    def start(self, about: Mapping[str, str] | None = None, **options: Any) -> Leader:
        """Creates or restores a cluster, whose leader has not taken a step yet."""
        start = self.options(about=about or {})
        plan, cluster_id = self.plan(start, **options), self.rng.randbytes(16)
        entries = [] if plan.point is None or plan.survey is None else self.read(plan.point, plan.survey)
        complete(plan.begin_generation(cluster_id))
        return Leader(self, cluster_id, History(entries), start)

    def running(self, segments: int = 3, **options: Any) -> Leader:
        """Returns a started cluster that has uploaded this many segments of two entries, and its heartbeat."""
        leader = self.start(**options)
        for count in (0, *[2] * segments):
            assert leader.flush(count), leader.uploader.status
        leader.run(2)
        return leader

    def survey(self) -> Survey:
        return complete(survey(self.bucket))

    def read(self, point: Point | str | None = None, found: Survey | None = None) -> list[Entry]:
        """Returns the whole history at a point; by default at the newest."""
        found = found or self.survey()
        chosen = point if isinstance(point, Point) else found.choose(point)
        return complete(_history(PointReader(self.bucket, found, chosen, limits=self.limits)))

    def names(self, part: str = "") -> list[str]:
        return sorted(name for name in self.bucket.objects if part in name)


async def _history(reader: PointReader) -> list[Entry]:
    header = await reader.header()
    state, at = b"".join([chunk async for chunk in reader.chunks()]), 0
    entries = []
    while at < len(state):
        entry, at = read_entry(state, at, len(state))
        entries.append(entry)
    assert entries[-1].id == header.meta.last
    return entries + [entry async for segment in reader.entries() for entry in segment]
