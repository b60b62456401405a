"""Builds and parses the names of the objects in an archive's bucket, and sorts a listing by kind of object.

Each start of a group becomes the archive's *owner* under the next owner number, and what it uploads is one
*generation*. __init__.py shows the names. They are a stored format and never change (docs/internals/formats.md).

The names carry the indexes, terms and upload times. One listing is therefore enough to find the restore points, the
index at which a new leader continues uploading, and the objects to delete. The upload time is in the name because the
bucket's own timestamps change when the bucket is copied.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Final, TypeAlias

from raft_actors.archive.bucket import Bucket, Listed
from raft_actors.core.types import EntryId, LogIndex, Term

OWNERS: Final = "owners"
GENERATIONS: Final = "lives"
PROBES: Final = "probes"
"""The folder for temporary objects that test the bucket or read its clock. They are not part of the archive."""


def random_id(rng: Random) -> str:
    """Returns an id for a generation or an upload: 16 hexadecimal digits."""
    return rng.randbytes(8).hex()


@dataclass(frozen=True, slots=True, order=True)
class Generation:
    """Identifies a generation: the owner number, and the random id in its ownership marker.

    If the path is emptied and reused, owner numbers repeat. The id keeps such generations apart.
    """

    number: int
    id: str

    def __str__(self) -> str:
        return f"{self.number:08d}-{self.id}"


@dataclass(frozen=True, slots=True, order=True)
class OwnerMarkerName:
    """The name of an ownership marker. The start that creates this object becomes owner `number`."""

    number: int

    def __str__(self) -> str:
        return f"{OWNERS}/{self.number:08d}"


@dataclass(frozen=True, slots=True, order=True)
class RecordName:
    """The name of a generation's record. The name ties the generation to the data directories of one cluster."""

    generation: Generation
    cluster_id: bytes

    def __str__(self) -> str:
        return f"{OWNERS}/{self.generation}-{self.cluster_id.hex()}.life"


@dataclass(frozen=True, slots=True, order=True)
class HeartbeatName:
    """The name of a generation's heartbeat."""

    generation: Generation

    def __str__(self) -> str:
        return f"{OWNERS}/{self.generation}.sign"


@dataclass(frozen=True, slots=True, order=True)
class RevisionName:
    """The name of the settings after a change that was made while the generation ran."""

    generation: Generation
    revision: int

    def __str__(self) -> str:
        return f"{OWNERS}/{self.generation}.settings-{self.revision:06d}"


@dataclass(frozen=True, slots=True, order=True)
class SegmentName:
    """The name of a segment with the committed entries from `first` to `index`. `term` is the last entry's term."""

    generation: Generation
    first: LogIndex
    index: LogIndex
    term: Term
    time_us: int = field(default=0, kw_only=True)
    """Microseconds since 1970 by the leader's clock, read after all these entries were committed."""

    def __str__(self) -> str:
        return f"{log_from(self.generation, self.first)}-{self.index:016d}-{self.term}{_suffix(self.time_us)}"


@dataclass(frozen=True, slots=True, order=True)
class Upload:
    """One upload of the snapshot at `index`.

    Two members' snapshots of the same index differ in their bytes, so a random id keeps the parts of two uploads apart.
    """

    generation: Generation
    index: LogIndex
    term: Term
    time_us: int = field(default=0, kw_only=True)
    """When the upload began, in microseconds since 1970 by the leader's clock. Orders two snapshots of one index."""
    id: str

    def __str__(self) -> str:
        return (
            f"{GENERATIONS}/{self.generation}/snapshot-{self.index:016d}-{self.term}-{self.id}{_suffix(self.time_us)}"
        )


@dataclass(frozen=True, slots=True, order=True)
class PartName:
    """The name of one chunk of a snapshot's state. Parts are numbered from 1."""

    upload: Upload
    number: int

    def __str__(self) -> str:
        return f"{self.upload}.part-{self.number:06d}"


@dataclass(frozen=True, slots=True, order=True)
class ManifestName:
    """The name of a snapshot's manifest, which is written after all parts and identifies the snapshot.

    Snapshots sort by generation, then by index.
    """

    upload: Upload
    part_count: int
    first: int = 0
    """If the snapshot follows a gap in the archived log: the first index of that gap. Otherwise 0.

    This proves that no upload between the end of the log and the snapshot has been deleted (timeline.py).
    """

    def __str__(self) -> str:
        return f"{self.upload}.manifest-{self.part_count:06d}{_suffix(self.first)}"

    @property
    def time_us(self) -> int:
        return self.upload.time_us

    def parts(self) -> list[PartName]:
        """Returns the names of the parts, in order."""
        return [PartName(self.upload, number) for number in range(1, self.part_count + 1)]


Name: TypeAlias = OwnerMarkerName | RecordName | HeartbeatName | RevisionName | SegmentName | PartName | ManifestName


def log_from(generation: Generation, first: int) -> str:
    """Returns the name prefix of the generation's segments whose first entry has the index `first`."""
    return f"{GENERATIONS}/{generation}/log-{first:016d}"


def _suffix(number: int) -> str:
    """Returns an optional number of a name, which is left out if it is 0."""
    return f"-{number:016d}" if number else ""


def end_of(stretch: SegmentName | Upload) -> EntryId:
    """Returns the last entry that a segment or a snapshot covers."""
    return EntryId(stretch.term, stretch.index)


# The names that `parse` reads. Each digit stands for the regular expression's group of that number. In all of them,
# 1 is the owner number and 2 is the generation's id.
#
#   owners/1-2-3.life                          3: cluster id
#   owners/1-2.settings-3                      3: revision
#   lives/1-2/log-3-4-5[-6]                    3: first index, 4: last index, 5: term, 6: time
#   lives/1-2/snapshot-3-4-5[-6].7-8[-9]       3: index, 4: term, 5: upload's id, 6: time, 7: "part" or "manifest",
#                                              8: part's number or count of parts, 9: `ManifestName.first`
_NUMBER: Final = r"(\d{1,19})"
_GENERATION: Final = rf"{_NUMBER}-([0-9a-f]{{16}})"
_OWNER_MARKER: Final = re.compile(rf"{OWNERS}/{_NUMBER}")
_RECORD_OR_HEARTBEAT: Final = re.compile(rf"{OWNERS}/{_GENERATION}(?:-([0-9a-f]{{32}})\.life|\.sign)")
_SETTINGS: Final = re.compile(rf"{OWNERS}/{_GENERATION}\.settings-{_NUMBER}")
_SUFFIX: Final = rf"(?:-{_NUMBER})?"
_SEGMENT: Final = re.compile(rf"{GENERATIONS}/{_GENERATION}/log-{_NUMBER}-{_NUMBER}-{_NUMBER}{_SUFFIX}")
_SNAPSHOT: Final = re.compile(
    rf"{GENERATIONS}/{_GENERATION}/snapshot-{_NUMBER}-{_NUMBER}-([0-9a-f]{{16}}){_SUFFIX}\.(part|manifest)-(\d{{6}}){_SUFFIX}"
)


def parse(text: str) -> Name | None:
    """Parses an object's name. Returns None if no object of an archive has such a name.

    Names from before 1.0.0 have no time. They are parsed too, so that such an archive is rejected, not taken for empty.
    """
    name: Name | None = None
    if found := _SEGMENT.fullmatch(text):
        generation, first, last = Generation(int(found[1]), found[2]), LogIndex(int(found[3])), LogIndex(int(found[4]))
        if 0 < first <= last:
            name = SegmentName(generation, first, last, Term(int(found[5])), time_us=int(found[6] or 0))
    elif found := _SNAPSHOT.fullmatch(text):
        generation, count = Generation(int(found[1]), found[2]), int(found[8])
        upload = Upload(generation, LogIndex(int(found[3])), Term(int(found[4])), found[5], time_us=int(found[6] or 0))
        name = PartName(upload, count) if found[7] == "part" else ManifestName(upload, count, int(found[9] or 0))
    elif found := _RECORD_OR_HEARTBEAT.fullmatch(text):
        generation = Generation(int(found[1]), found[2])
        name = RecordName(generation, bytes.fromhex(found[3])) if found[3] else HeartbeatName(generation)
    elif found := _SETTINGS.fullmatch(text):
        name = RevisionName(Generation(int(found[1]), found[2]), int(found[3]))
    elif found := _OWNER_MARKER.fullmatch(text):
        name = OwnerMarkerName(int(found[1]))
    return name if str(name) == text else None  # accept only the canonical spelling


class Listing:
    """The objects of one listing, in a sorted list for each kind. Objects with unknown names are ignored."""

    def __init__(self, listed: Iterable[Listed], known: Mapping[Name, Listed] | None = None) -> None:
        """`known` holds objects from an earlier listing that this listing has skipped."""
        self.objects: Final[dict[Name, Listed]] = dict(known or {})
        self.objects.update((name, item) for item in listed if (name := parse(item.name)) is not None)
        names = [name for name, _ in sorted(self.objects.items(), key=lambda pair: pair[1].name)]
        self.owner_markers: Final = [name for name in names if isinstance(name, OwnerMarkerName)]
        self.records: Final = [name for name in names if isinstance(name, RecordName)]
        self.heartbeats: Final = [name for name in names if isinstance(name, HeartbeatName)]
        self.settings: Final = [name for name in names if isinstance(name, RevisionName)]
        self.segments: Final = [name for name in names if isinstance(name, SegmentName)]
        self.parts: Final = [name for name in names if isinstance(name, PartName)]
        self.manifests: Final = sorted(name for name in names if isinstance(name, ManifestName))

    def __contains__(self, name: Name) -> bool:
        return name in self.objects

    @property
    def highest_owner(self) -> int:
        """The highest owner number, or 0. A generation record proves an owner even if its marker has been deleted."""
        return max(
            [
                0,
                *(marker.number for marker in self.owner_markers),
                *(record.generation.number for record in self.records),
            ]
        )

    @property
    def next_number(self) -> int:
        """An owner number above every number in the listing, including those of objects whose marker is missing."""
        return 1 + max([self.highest_owner, *(generation.number for generation in self.generations())])

    def generations(self) -> list[Generation]:
        """Returns every generation that has an object in the listing, the highest first.

        A running store may keep uploading after its path was emptied and reused. Its generation is omitted if a record
        assigns the same number to another generation.
        """
        generations = {
            name.generation for name in self.objects if isinstance(name, RecordName | HeartbeatName | SegmentName)
        }
        generations |= {manifest.upload.generation for manifest in self.manifests}
        recorded = {record.generation.number: record.generation for record in self.records}
        return sorted(
            (generation for generation in generations if recorded.get(generation.number, generation) == generation),
            reverse=True,
        )

    def generation_of(self, cluster_id: bytes) -> RecordName | None:
        """Returns the record of the highest generation that this cluster wrote, or None."""
        return next((record for record in reversed(self.records) if record.cluster_id == cluster_id), None)

    def last_change(self, generation: Generation) -> RevisionName | None:
        """Returns the generation's latest change of the settings, or None."""
        return max((name for name in self.settings if name.generation == generation), default=None)

    def size_bytes(self, names: Iterable[Name]) -> int:
        """Returns the total size of these objects, which must be listed."""
        return sum(self.objects[name].size_bytes for name in names)


async def list_archive(bucket: Bucket, *, start_after: str = "", known: Mapping[Name, Listed] | None = None) -> Listing:
    """Lists the archive's two folders, and ignores other files at the path. Raises `BucketError`.

    Segments and snapshots whose names sort at or before `start_after` are taken from `known` instead of being listed.
    """
    skipped = {name: item for name, item in (known or {}).items() if item.name <= start_after}
    return Listing([*await bucket.list(GENERATIONS, start_after), *await bucket.list(OWNERS)], skipped)
