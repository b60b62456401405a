"""`Tail`: the uploader's list of the objects that a restore from the archive would read right now.

For example, the newest restore point is a snapshot at index 100 and the log segment 101-150. The uploader adds each
new segment here, so it knows where to continue without listing the bucket. `find_changed` and `read_batch` check that
the bucket still holds those objects, because an expiry rule or a person may have deleted one.

A *generation* is what one start of the group uploads. Until a generation has its own snapshot, a restore uses objects
that it has *inherited* from an earlier generation. The generation's *record* is the object that names those.
"""

from __future__ import annotations

from collections.abc import Collection

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.formats import BadObject, decode_object
from raft_actors.archive.layout import GENERATIONS, Name, RecordName, SegmentName
from raft_actors.archive.limits import ArchiveLimits
from raft_actors.archive.points import Flaw, Point
from raft_actors.archive.reading import in_batches
from raft_actors.archive.survey import MISSING, Survey, first_name


class Tail:
    """The last archived index, and the objects that a restore of the newest restore point would read."""

    def __init__(self, found: Survey, record: RecordName, point: Point) -> None:
        listing = found.listing
        self.index = point.last.index
        self.snapshot_index = point.snapshot.upload.index
        self.snapshot_us = point.snapshot.time_us
        self.snapshot_bytes = listing.size_bytes([point.snapshot, *point.snapshot.parts()])
        self.log_bytes = listing.size_bytes(point.segments)
        self.segment_count = len(point.segments)
        self.sizes_bytes = {name: listing.objects[name].size_bytes for name in point.objects()}
        self._first_name = first_name(point, record.generation)  # a listing from here on shows all these objects
        self._needed_record = None if point.snapshot.upload.generation == record.generation else record
        """The generation's record, if a restore needs it: only the record names the objects that were inherited."""

    def append(self, segment: SegmentName, size_bytes: int) -> None:
        self.index, self.sizes_bytes[segment] = segment.index, size_bytes
        self.log_bytes += size_bytes
        self.segment_count += 1

    async def find_changed(self, bucket: Bucket) -> Flaw | None:
        """Returns an object that is missing or has changed its size, or None. Raises `BucketError`, `ArchiveTooNew`."""
        if (record := self._needed_record) is not None:
            try:
                decode_object(record, await bucket.get(str(record)))
            except BadObject as why:
                return Flaw(str(record), str(why))
        listed = {item.name: item.size_bytes for item in await bucket.list(GENERATIONS, self._first_name)}
        for name, size_bytes in self.sizes_bytes.items():
            if (listed_bytes := listed.get(str(name))) != size_bytes:
                return Flaw(str(name), MISSING if listed_bytes is None else "is damaged: its size has changed")
        return None

    async def read_batch(self, bucket: Bucket, intact: Collection[Name], limits: ArchiveLimits) -> list[Name] | Flaw:
        """Reads one batch of the objects that are not in `intact`. Returns their names, or the first flaw found.

        Raises `BucketError`, `ArchiveTooNew`.
        """
        unread = {name: size_bytes for name, size_bytes in self.sizes_bytes.items() if name not in intact}
        names = next(in_batches(unread, limits), [])
        for name, data in zip(names, await bucket.get_many([str(name) for name in names]), strict=True):
            try:
                decode_object(name, data)
            except BadObject as why:
                return Flaw(str(name), str(why))
        return names
