"""Downloads a snapshot and the log after it (a *restore point*) from an archive, and checks archives for damage.

A restore uses `PointReader`; `verify` reads the objects of all restore points. Both start from a `Survey`, the analysed
listing of the bucket, and read many objects concurrently. The *owner* is the group that writes the archive.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import Final, TypeAlias

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.formats import (
    ArchivedSegment,
    BadObject,
    Manifest,
    decode_manifest,
    decode_object,
    decode_part,
    decode_segment,
)
from raft_actors.archive.layout import OWNERS, Listing, Name, SegmentName, end_of, list_archive
from raft_actors.archive.limits import LIMITS, ArchiveLimits
from raft_actors.archive.owners import path_owned, read_owner
from raft_actors.archive.points import Flaw, Point
from raft_actors.archive.survey import Survey
from raft_actors.core.entries import Entry
from raft_actors.core.types import EntryId

OnProgress: TypeAlias = Callable[[int, int], None]
"""Called with the number of bytes read so far, and the total number of bytes."""


class _Fetcher:
    """Reads objects in batches of bounded count and size, and reports the progress."""

    def __init__(
        self,
        bucket: Bucket,
        listing: Listing,
        names: Sequence[Name],
        on_progress: OnProgress | None,
        limits: ArchiveLimits,
    ) -> None:
        self._bucket, self._listing, self._on_progress, self._limits = bucket, listing, on_progress, limits
        self._read_bytes, self._total_bytes = 0, listing.size_bytes(names)

    async def fetch[N: Name](self, names: Sequence[N]) -> AsyncIterator[tuple[N, bytes | None]]:
        for batch in in_batches({name: self._listing.objects[name].size_bytes for name in names}, self._limits):
            contents = await self._bucket.get_many([str(name) for name in batch])
            self._read_bytes += self._listing.size_bytes(batch)
            if self._on_progress is not None:
                self._on_progress(self._read_bytes, self._total_bytes)
            for found in zip(batch, contents, strict=True):
                yield found


def in_batches[N: Name](sizes_bytes: Mapping[N, int], limits: ArchiveLimits) -> Iterator[list[N]]:
    """Splits objects into batches that are small enough to be read at once."""
    batch: list[N] = []
    batch_bytes = 0
    for name, size_bytes in sizes_bytes.items():
        if batch and (len(batch) == limits.reads_max or batch_bytes + size_bytes > limits.read_bytes_max):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(name)
        batch_bytes += size_bytes
    if batch:
        yield batch


class _Log:
    """Joins the segments that follow a snapshot, and checks that they belong to the same Raft history."""

    def __init__(self, last: EntryId) -> None:
        self._last = last  # the last entry so far
        self._recent: Sequence[Entry] = ()  # the previous segment's entries, which end with `_last`

    def extend(self, name: SegmentName, segment: ArchivedSegment) -> Sequence[Entry]:
        """Returns the entries that are new. Raises `BadObject`.

        Segments may overlap. If the log ends at 150 and the segment holds 141-170, then 10 entries are `known`. Entry
        150 must have the same term in both, and the known entries must equal those of the previous segment.
        """
        known = self._last.index + 1 - name.first
        assert 0 <= known < len(segment.entries), f"{name} does not continue {self._last}"
        term = segment.entries[known - 1].term if known else segment.previous_term
        shared = zip(reversed(self._recent), reversed(segment.entries[:known]), strict=False)
        if term != self._last.term or any(ours != theirs for ours, theirs in shared):
            raise BadObject(f"belongs to another history than the log up to index {self._last.index}")
        self._last, self._recent = end_of(name), segment.entries
        return segment.entries[known:]


class PointReader:
    """Reads one restore point of a survey.

    Each method may raise `ArchiveDamaged`, `ArchiveTooNew`, `ArchiveInUse` or `BucketError`.
    """

    def __init__(
        self,
        bucket: Bucket,
        found: Survey,
        point: Point,
        on_progress: OnProgress | None = None,
        limits: ArchiveLimits = LIMITS,
    ) -> None:
        self._bucket, self._survey, self._point = bucket, found, point
        self._fetcher: Final = _Fetcher(bucket, found.listing, point.objects()[1:], on_progress, limits)

    async def header(self) -> Manifest:
        """Returns the genesis of the cluster that took the snapshot, and the snapshot's metadata."""
        name = self._point.snapshot
        return await self._decoded(decode_manifest, name, await self._bucket.get(str(name)))

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yields the snapshot's state, in chunks of at most 4 MiB."""
        async for name, data in self._fetcher.fetch(self._point.snapshot.parts()):
            yield await self._decoded(decode_part, name, data)

    async def entries(self) -> AsyncIterator[Sequence[Entry]]:
        """Yields the entries after the snapshot, segment by segment and without duplicates."""
        log = _Log(end_of(self._point.snapshot.upload))
        async for name, data in self._fetcher.fetch(self._point.segments):
            yield await self._decoded(lambda name, data: log.extend(name, decode_segment(name, data)), name, data)

    async def _decoded[N: Name, T](self, decode: Callable[[N, bytes | None], T], name: N, data: bytes | None) -> T:
        try:
            return decode(name, data)
        except BadObject as why:
            # A later owner's clean-up may have deleted the object. Report that owner instead of damage: following the
            # advice to choose an earlier restore point would undo that owner's writes.
            number = Listing(await self._bucket.list(OWNERS)).highest_owner
            if number > self._survey.listing.highest_owner:
                raise path_owned(self._bucket.uri, await read_owner(self._bucket, number)) from why
            raise self._survey.damaged(Flaw(str(name), str(why))) from why


async def verify(
    bucket: Bucket, found: Survey, on_progress: OnProgress | None = None, limits: ArchiveLimits = LIMITS
) -> list[Flaw]:
    """Reads every object that any restore point needs, and returns all flaws. The owner may be running.

    Pass the flaws' names to `found.best` to get the latest intact restore point. Raises `ArchiveTooNew`, `BucketError`.
    """
    listing = found.listing
    needed = {name for point in found.points for name in point.objects()}.union(found.own.segments)
    needed.update(
        state.source for state in found.timeline.states() if state.parent and isinstance(state.source, SegmentName)
    )
    names: list[Name] = [*listing.owner_markers, *listing.records, *listing.heartbeats, *listing.settings]
    names += sorted(needed, key=str)
    flaws = await _flaws_in(bucket, _Fetcher(bucket, listing, names, on_progress, limits), names, found.best())
    return list(dict.fromkeys([*flaws, *found.flaws]))


async def require_intact(
    bucket: Bucket, found: Survey, point: Point, on_progress: OnProgress | None = None, limits: ArchiveLimits = LIMITS
) -> None:
    """Reads one restore point to check it for damage. The owner may be running.

    Raises `ArchiveDamaged`, `ArchiveTooNew`, `BucketError`.
    """
    names = point.objects()
    if flaws := await _flaws_in(bucket, _Fetcher(bucket, found.listing, names, on_progress, limits), names, point):
        raise found.damaged(*flaws[:3])


async def _flaws_in(bucket: Bucket, fetcher: _Fetcher, names: Sequence[Name], best: Point | None) -> list[Flaw]:
    """Decodes these objects, checks that the segments of `best` form one history, and returns the flaws."""
    to_join = set(() if best is None else best.segments)
    log = None if best is None else _Log(end_of(best.snapshot.upload))
    flaws: list[Flaw] = []
    vanished: list[Flaw] = []
    async for name, data in fetcher.fetch(names):
        try:
            if isinstance(name, SegmentName) and name in to_join and log is not None:
                log.extend(name, decode_segment(name, data))
            else:
                decode_object(name, data)
        except BadObject as why:
            (vanished if data is None else flaws).append(Flaw(str(name), str(why)))
            log = None if name in to_join else log  # after a bad segment, the later ones cannot be joined
    if vanished:  # the owner's clean-up may have removed them since the survey
        listed = {item.name for item in (await list_archive(bucket)).objects.values()}
        flaws += [flaw for flaw in vanished if flaw.name in listed]
    return flaws
