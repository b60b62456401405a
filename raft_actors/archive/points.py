"""Finds the states that can be restored from the objects in an archive's bucket. No I/O.

A *restore point* is a snapshot plus the log segments that follow it without a gap: a snapshot at index 100 and the
segments 101-150 and 151-170 restore index 170. A *generation* is what one start of the group has uploaded. Its *record*
says which earlier restore point it began from, and its *heartbeat* how far it has uploaded. survey.py builds one
`GenerationObjects` per generation from a listing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from raft_actors.archive.formats import Heartbeat, Record
from raft_actors.archive.layout import Generation, Listing, ManifestName, Name, SegmentName, Upload, end_of
from raft_actors.config import ArchiveSettings
from raft_actors.core.types import EntryId


class Flaw(NamedTuple):
    """An object that is missing or damaged."""

    name: str
    why: str

    def __str__(self) -> str:
        return f"{self.name} {self.why}"


@dataclass(frozen=True, slots=True)
class Point:
    """A restore point: a snapshot, and the log segments that follow it without a gap."""

    snapshot: ManifestName
    segments: tuple[SegmentName, ...] = ()

    @property
    def generation(self) -> Generation:
        """The generation that wrote the restore point's last entry."""
        return self._end.generation

    @property
    def last(self) -> EntryId:
        """The restore point's last entry."""
        return end_of(self._end)

    @property
    def name(self) -> str:
        """The name that users see: the owner number, the last index, and the beginning of the snapshot's id."""
        return f"{self.generation.number}-{self.last.index}-{self.snapshot.upload.id[:6]}"

    def objects(self) -> list[Name]:
        """Returns the objects that a restore reads, in order."""
        return [self.snapshot, *self.snapshot.parts(), *self.segments]

    def extended(self, segments: Iterable[SegmentName]) -> Point:
        """Returns this restore point, extended as far as `segments` reach without a gap.

        `segments` must be sorted by their first index. They may overlap, because two leaders may upload the same
        entries. For example, a snapshot at 100 and the segments 101-120, 101-150, 151-170 and 180-190 give the snapshot
        with 101-150 and 151-170.
        """
        chosen: list[SegmentName] = []
        before = index = self.last.index  # `before`: where the chosen segments end without the last one
        for segment in segments:
            if segment.first > index + 1:
                break
            if segment.index > index:
                if chosen and segment.first <= before + 1:  # this segment makes the last chosen one unnecessary
                    chosen.pop()
                else:
                    before = index
                chosen.append(segment)
                index = segment.index
        return Point(self.snapshot, (*self.segments, *chosen))

    @property
    def _end(self) -> SegmentName | Upload:
        return self.segments[-1] if self.segments else self.snapshot.upload


@dataclass(frozen=True, slots=True, kw_only=True)
class GenerationObjects:
    """The objects of one generation."""

    generation: Generation
    record: Record | None = None
    heartbeat: Heartbeat | None = None
    """`record` and `heartbeat` are each None if the object is missing or damaged."""
    changed_settings: ArchiveSettings | None = None
    """The settings after the latest change, if one was made while the generation ran."""
    snapshots: Sequence[ManifestName] = ()
    """The oldest first. Their parts may be missing."""
    segments: Sequence[SegmentName] = ()
    """Sorted by their first index."""
    unreadable: tuple[Flaw, ...] = ()
    """Flaws in the record, the heartbeat and the changed settings."""

    @property
    def start_id(self) -> str | None:
        """The start whose members wrote this generation, or None if it is not known."""
        if self.record is not None:
            return self.record.start_id
        return (self.heartbeat and self.heartbeat.start_id) or None  # a heartbeat's start id may be empty

    @property
    def settings(self) -> ArchiveSettings | None:
        """The highest revision of the settings. A delayed heartbeat may hold a lower one."""
        known = [*(each.settings for each in (self.record, self.heartbeat) if each is not None), self.changed_settings]
        return max(filter(None, known), key=lambda settings: settings.revision, default=None)

    @property
    def rollbacks(self) -> tuple[str, ...]:
        """The restore points to which this generation's start and earlier starts have taken the store back."""
        return next((each.rollbacks for each in (self.record, self.heartbeat) if each is not None), ())

    @property
    def predecessor(self) -> Point | None:
        """The restore point that was the newest when this generation began. Its objects may have been deleted since."""
        record = self.record
        return None if record is None or record.base is None else Point(record.base, record.segments)

    @property
    def inherited(self) -> Point | None:
        """The predecessor, if this generation's log continues it."""
        return self.predecessor if self.record is not None and self.record.continues else None

    @property
    def required_index(self) -> int:
        """The log index that this generation is known to have archived. The generation is restorable if above 0."""
        inherited = self.inherited
        return max(
            0 if inherited is None else inherited.last.index,
            0 if self.heartbeat is None else self.heartbeat.index,
            *(snapshot.upload.index for snapshot in self.snapshots),
            *(segment.index for segment in self.segments),
        )

    @property
    def latest_time_us(self) -> int:
        """The latest time in this generation's record and in the names of its objects."""
        times_us = [*(segment.time_us for segment in self.segments), *(name.upload.time_us for name in self.snapshots)]
        return max([0 if self.record is None else self.record.began_us, *times_us])

    def roots(self, listing: Listing, without: Collection[str] = ()) -> Iterator[Point]:
        """Yields the restore points from which this generation's segments can be replayed, the newest first.

        These are the generation's snapshots and its inherited restore point. One is skipped if any of its objects is
        not listed, or is named in `without`.
        """
        inherited = self.inherited
        for root in [*map(Point, reversed(self.snapshots)), *([] if inherited is None else [inherited])]:
            is_listed = all(name in listing for name in root.objects())
            if is_listed and not (without and any(str(name) in without for name in root.objects())):
                yield root

    def latest(self, listing: Listing, without: Collection[str] = ()) -> Point | None:
        """Returns this generation's latest restore point that needs none of the objects named in `without`."""
        root = next(self.roots(listing, without), None)
        if root is None:
            return None
        # Stop before an excluded segment even if another segment holds the same entries, because a restore point's name
        # could not say which of the two segments to read.
        excluded_ends = [segment.index for segment in self.segments if without and str(segment) in without]
        stop_index = min((index for index in excluded_ends if index > root.last.index), default=inf)
        return root.extended(segment for segment in self.segments if segment.index < stop_index)
