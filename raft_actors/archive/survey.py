"""Lists an archive's bucket and works out what can be restored from it. Changes nothing.

The result, a `Survey`, is used by starts, by the uploader and by the archive commands. It names the newest restorable
*generation* (the uploads of one start of the group), the *restore points* (a snapshot plus the log segments after it),
and the *flaws* (missing or damaged objects).

A survey works from the listing and the small objects in `owners/`, so it finds missing segments and snapshot parts.
Only reading.py finds damage inside them. Nothing shows that an upload from the last second before a cluster's death has
vanished.

obstore reads any web page with the status 200, such as a proxy's, as the empty last page of a listing. So each
conclusion from an absence needs a positive answer:

- *A listing is empty, or ends after a full page.* A read of an absent name gets a bucket's error code, and a second
  listing finds no more.
- *The path has no owner.* A read of the first marker gets "no such object".
- *A start has seen all owners.* The final listing shows the start's own marker.
- *Earlier owners have left nothing to restore.* A listing shows the start's probe `lives/probe`, which sorts after all
  snapshots.
- *A running store has no successor.* The listing shows the store's own record.

Without the evidence, a start or a reader gets the error of an outage.

A listing that shows a flaw is repeated, since it may have missed an object that was being written. If the flaw remains,
a start fails, and names the best restore point that is left.

A generation's record names up to 10,000 inherited segments, and a start reads the records of all generations that still
have data. So many restarts within `retain_s` slow a large store's start.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cached_property
from typing import Final

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.formats import (
    BadObject,
    Heartbeat,
    Owner,
    decode_heartbeat,
    decode_manifest,
    decode_owner,
    decode_record,
    decode_settings,
)
from raft_actors.archive.layout import (
    GENERATIONS,
    OWNERS,
    Generation,
    HeartbeatName,
    Listing,
    ManifestName,
    OwnerMarkerName,
    RecordName,
    SegmentName,
    end_of,
    list_archive,
    log_from,
)
from raft_actors.archive.points import Flaw, GenerationObjects, Point
from raft_actors.archive.probes import unlisted
from raft_actors.archive.timeline import Timeline, TimeSpan
from raft_actors.archive.times import format_time, parse_time_us
from raft_actors.config import ArchiveSettings
from raft_actors.core.types import EntryId
from raft_actors.errors import ArchiveDamaged, ArchiveRejected
from raft_actors.network.names import archive_command

_LISTINGS_MAX: Final = 3
"""The most listings that `survey` makes while it keeps finding flaws."""
_NAMED_MAX: Final = 5
"""The maximum number of restore points that an error message lists."""
MISSING: Final = "is missing"
CLOCK_SKEW_US: Final = 5_000_000
"""How far the clock of a caller that asks for the present time may be ahead of the restoring node's clock."""


@dataclass(frozen=True, kw_only=True)
class Survey:
    """The conclusions drawn from one listing of an archive."""

    uri: str
    listing: Listing
    owner: Owner | None = None
    """The content of the highest ownership marker, if readable. That owner's generation may not be restorable yet."""
    generations: Mapping[Generation, GenerationObjects] = field(default_factory=dict)
    """The objects of each generation, the oldest first. Generations older than the oldest stored data are omitted."""
    generation: Generation | None = None
    """The surveyed generation: the highest restorable one, or the one requested. None if the path holds no data."""
    cluster_id: bytes | None = None
    """The cluster that wrote this generation, if its record or one of its snapshots says so."""
    required_index: int = 0
    """The log index that the surveyed generation is known to have archived. A complete restore must reach it."""
    unreadable: tuple[Flaw, ...] = ()
    """Flaws in the highest ownership marker, and in the surveyed generation's record, heartbeat and settings."""

    @property
    def own(self) -> GenerationObjects:
        """The objects of the surveyed generation; empty if the path holds no data."""
        return (
            GenerationObjects(generation=Generation(0, ""))
            if self.generation is None
            else self.generations[self.generation]
        )

    @property
    def heartbeat(self) -> Heartbeat | None:
        return self.own.heartbeat

    @property
    def is_being_deleted(self) -> bool:
        return self.owner is not None and self.owner.deleting

    @cached_property
    def newest(self) -> Point | None:
        """The restore point that holds everything uploaded. None if there is no data, or the archive is damaged."""
        latest = self.own.latest(self.listing)
        return latest if latest is not None and latest.last.index >= self.required_index else None

    @cached_property
    def last_upload(self) -> tuple[Generation, EntryId] | None:
        """The newest entry that the archive is known to have held, and the generation that uploaded it."""
        own, inherited = self.own, self.own.inherited
        ends = [(own.generation, end_of(segment)) for segment in own.segments]
        ends += [(own.generation, end_of(snapshot.upload)) for snapshot in own.snapshots]
        return max(ends, default=None if inherited is None else (inherited.generation, inherited.last))

    @cached_property
    def timeline(self) -> Timeline:
        return Timeline(self.listing, self._history())

    @property
    def points(self) -> list[Point]:
        """The named restore points, the newest first. The states between them can be chosen by time."""
        return self.timeline.points()

    @cached_property
    def losses(self) -> list[Flaw]:
        """The missing objects of the newest snapshot and of the log after it.

        A complete restore may still be possible from an older snapshot.
        """
        own = self.own
        announced = 0 if self.heartbeat is None else self.heartbeat.snapshot_index  # a snapshot that must exist
        losses = [flaw for snapshot in own.snapshots[-1:] for flaw in self._missing_part(snapshot)]
        if announced > max((snapshot.upload.index for snapshot in own.snapshots), default=0):
            losses.append(Flaw(f"{GENERATIONS}/{self.generation}/snapshot-{announced:016d}-*.manifest-*", MISSING))
        if self.required_index and self.newest is None:
            losses.append(self._hole())
        return losses

    @property
    def flaws(self) -> list[Flaw]:
        """Every missing or damaged object that the survey found. A restore loses nothing as long as `newest` is set."""
        older = [flaw for snapshot in self.own.snapshots[:-1] for flaw in self._missing_part(snapshot)]
        lost_record = [flaw for flaw in self.unreadable if flaw.name.endswith(".life")]
        return list(dict.fromkeys([*lost_record, *self.losses, *older, *self.unreadable]))

    @property
    def settings(self) -> ArchiveSettings:
        """The settings in force, which the next start inherits."""
        newest_first = (each.settings for each in reversed(list(self.generations.values())))
        return next(filter(None, newest_first), ArchiveSettings())

    def written_us(self, point: Point) -> int:
        """Returns when a point's last object was uploaded, in microseconds since 1970."""
        return (point.segments[-1] if point.segments else point.snapshot).time_us

    def best(self, without: Collection[str] = ()) -> Point | None:
        """Returns the latest restore point that needs none of the objects named in `without`."""
        points = (each.latest(self.listing, without) for each in reversed(self._history()))
        return next((point for point in points if point is not None), None)

    def choose(self, wanted: str | None) -> Point:
        """Returns the restore point for `wanted`: a restore point's name, a time in ISO 8601, or None for the newest.

        Raises `ArchiveRejected`, `ArchiveDamaged`.
        """
        if self.generation is None:
            raise ArchiveRejected(
                f"there is no archive to restore at {self.uri}: check the path and the store's name", points=[]
            )
        if wanted is None:
            if self.newest is None:
                raise self.damaged(*self.flaws[:3])
            return self.newest
        time_us = parse_time_us(wanted)
        if (point := self._named(wanted) if time_us is None else self.timeline.at(time_us)) is not None:
            return point
        names = [point.name for point in self.points]
        if time_us is None:
            what = f"has no restore point {wanted!r}: choose a time, or a point such as {', '.join(names[:_NAMED_MAX])}"
        else:
            what = f"cannot be restored to {format_time(time_us)}: {self._advice(time_us)}"
        raise ArchiveRejected(
            f"the archive at {self.uri} {what}; {archive_command(self.uri, 'list')} shows them all",
            points=names,
        )

    def reject_future(self, wanted: str | None, now_us: int) -> None:
        """Raises `ArchiveRejected` if `wanted` is a time that has not come yet. `choose` would return the newest state,
        which includes the accident that the user wants to undo."""
        time_us = None if wanted is None or self.generation is None else parse_time_us(wanted)
        now_us = max(now_us, self.own.latest_time_us)
        if time_us is None or time_us <= now_us + CLOCK_SKEW_US:
            return
        spans = self.timeline.spans()
        times = (
            f"a time from {format_time(spans[0].from_us)} to {format_time(spans[-1].to_us or now_us)}"
            if spans
            else None
        )
        raise ArchiveRejected(
            f"the archive at {self.uri} cannot be restored to {format_time(time_us)}, which is "
            f"{timedelta(seconds=(time_us - now_us) // 1_000_000)} in the future: check the time zone, and choose "
            f"{times or 'a point by its name'}, or 'newest'; {archive_command(self.uri, 'list')} "
            "shows the points and any gaps",
            points=[point.name for point in self.points],
        )

    def damaged(self, *flaws: Flaw) -> ArchiveDamaged:
        """Returns an error that names these flaws, and the latest restore point that does not need their objects."""
        best = self.best(without={flaw.name for flaw in flaws})
        advice = (
            "no other point is left: put the object back, or delete the archive to start empty"
            if best is None
            else f"put the object back, or choose the point {best.name}, which ends at index {best.last.index} of "
            f"owner {best.generation.number}, with restore=kv.RestoreConfig(point=...) (--restore-point)"
        )
        if best is not None and best.name in self.own.rollbacks:
            advice += " and, this once, again=True (--again)"
        return ArchiveDamaged(
            f"the archive at {self.uri} cannot be restored, because {' and '.join(map(str, flaws))}; {advice}",
            name=flaws[0].name,
            point=None if best is None else best.name,
        )

    def _advice(self, time_us: int) -> str:
        """Returns advice for a time that cannot be restored: the nearest times and restore points that can."""
        spans = self.timeline.spans()
        before = [span for span in spans if span.from_us < time_us][-1:]
        after = [span for span in spans if span.from_us > time_us][:1]
        choices = [f"a time {_describe(span)}" for span in (*before, *after)]
        earlier = [point for point in self.points if self.written_us(point) <= time_us][:1]
        choices += [f"the point {point.name}, written at {format_time(self.written_us(point))}" for point in earlier]
        return f"choose {', or '.join(choices) or 'a point by its name'}"

    def _history(self) -> list[GenerationObjects]:
        """Returns the surveyed generation and those before it, the oldest first."""
        return [
            each
            for each in self.generations.values()
            if self.generation is not None and each.generation <= self.generation
        ]

    def _named(self, name: str) -> Point | None:
        """Returns the restore point with this `Point.name`, such as "7-170-3fa9c1", or None."""
        index = name.partition("-")[2].partition("-")[0]  # "170"
        if not (index.isascii() and index.isdigit()):
            return None
        for each in self._history():
            segments = [segment for segment in each.segments if segment.index <= int(index)]
            for root in each.roots(self.listing):
                if name.endswith(root.snapshot.upload.id[:6]) and (point := root.extended(segments)).name == name:
                    return point
        return None

    def _missing_part(self, snapshot: ManifestName) -> list[Flaw]:
        """Returns the snapshot's first missing part, or an empty list."""
        return [Flaw(str(part), MISSING) for part in snapshot.parts() if part not in self.listing][:1]

    def _hole(self) -> Flaw:
        """Returns the missing object that keeps the latest restore point from reaching `required_index`."""
        own = self.own
        if (latest := own.latest(self.listing)) is not None:
            return Flaw(f"{log_from(own.generation, latest.last.index + 1)}-*", MISSING)
        # There is no restore point at all: name an inherited object that is missing, or else the missing snapshot.
        inherited = [] if own.inherited is None or own.snapshots else own.inherited.objects()
        missing = (str(name) for name in inherited if name not in self.listing)
        return Flaw(next(missing, f"{GENERATIONS}/{self.generation}/snapshot-*.manifest-*"), MISSING)


def _describe(span: TimeSpan) -> str:
    return f"from {format_time(span.from_us)} " + ("on" if span.to_us is None else f"to {format_time(span.to_us)}")


async def survey(bucket: Bucket, of: Generation | None = None, *, known: Survey | None = None) -> Survey:
    """Surveys the highest restorable generation, or the generation `of`. Raises `BucketError`, `ArchiveTooNew`.

    `known` is an earlier survey of `of`. Objects older than its newest restore point are taken from it instead of being
    listed again.

    A listing is not atomic. While the owner uploads, a listing may show segment 12 and miss segment 11, which looks
    like damage. Segment 11 existed before that listing ended, so a second listing shows it. The survey is therefore
    repeated if it finds a flaw. The repeat must reach the index that the first listing showed, but no further, because
    the repeat may miss newer uploads in the same way.
    """
    found = await _survey_once(bucket, of, known)
    for _ in range(_LISTINGS_MAX - 1):
        if not found.flaws:
            break
        before, found = found, await _survey_once(bucket, of, None)
        if found.generation == before.generation:
            found = replace(found, required_index=before.required_index)
    return found


def first_name(point: Point, generation: Generation) -> str:
    """Returns a name that sorts before all objects of `point`, and before everything `generation` uploads later."""
    # A name without its last character sorts just before that name.
    return min(log_from(generation, point.last.index + 1), *(str(name)[:-1] for name in point.objects()))


async def _survey_once(bucket: Bucket, of: Generation | None, known: Survey | None) -> Survey:
    if known is None or known.newest is None or of is None:
        listing, ended = await list_archive(bucket), {}
    else:
        listing = await list_archive(bucket, start_after=first_name(known.newest, of), known=known.listing.objects)
        ended = {generation: each for generation, each in known.generations.items() if generation < of}
    # An empty listing may be a proxy's web page. If the first marker exists, a later listing has to show an owner.
    if not listing.highest_owner and await bucket.get(str(OwnerMarkerName(1))) is not None:
        listing, ended = await list_archive(bucket), {}
        if not listing.highest_owner:
            raise unlisted(bucket.uri)
    owner, unreadable = None, []
    if listing.highest_owner:
        marker = OwnerMarkerName(listing.highest_owner)
        try:
            owner = decode_owner(marker, await bucket.get(str(marker)))
        except BadObject as why:
            unreadable.append(Flaw(str(marker), str(why)))
    generations, generation = await _read_generations(bucket, listing, of, ended)
    own = None if generation is None else generations[generation]
    return Survey(
        uri=bucket.uri,
        listing=listing,
        owner=owner,
        generations=generations,
        generation=generation,
        cluster_id=None if own is None else await _cluster_of(bucket, listing, own),
        required_index=0 if own is None else own.required_index,
        unreadable=(*(() if own is None else own.unreadable), *unreadable),
    )


async def _read_generations(
    bucket: Bucket, listing: Listing, of: Generation | None, ended: Mapping[Generation, GenerationObjects]
) -> tuple[dict[Generation, GenerationObjects], Generation | None]:
    """Returns the generations from the one with the oldest data onward, and the generation to survey.

    The generation to survey is `of`, or else the highest restorable one. `ended` holds earlier generations that have
    already been read.

    A generation is restorable once its `required_index` is above 0. A generation whose record is damaged is treated as
    restorable too, because the record may have said that it continues an earlier generation.
    """
    records = {name.generation: name for name in listing.records}
    segments: dict[Generation, Sequence[SegmentName]] = {
        generation: list(names)
        for generation, names in itertools.groupby(listing.segments, lambda name: name.generation)
    }
    snapshots = {
        generation: list(names)
        for generation, names in itertools.groupby(listing.manifests, lambda name: name.upload.generation)
    }
    oldest = min([*segments, *snapshots], default=None)
    generations: dict[Generation, GenerationObjects] = {}
    surveyed = of  # if None, the loop sets it to the first restorable generation, going from the newest to the oldest
    for generation in sorted({*listing.generations(), *filter(None, [of])}, reverse=True):
        if of is not None and generation > of:
            continue
        if surveyed in generations and (oldest is None or generation < oldest):
            break  # this generation and the earlier ones have no segment or snapshot left
        read = ended.get(generation) or await _read_generation(bucket, listing, generation, records.get(generation))
        generations[generation] = replace(
            read, snapshots=snapshots.get(generation, ()), segments=segments.get(generation, ())
        )
        has_damaged_record = read.record is None and generation in records
        if surveyed is None and (generations[generation].required_index or has_damaged_record):
            surveyed = generation
    return dict(reversed(generations.items())), surveyed


async def _read_generation(
    bucket: Bucket, listing: Listing, generation: Generation, name: RecordName | None
) -> GenerationObjects:
    """Reads a generation's record (`name`, if one is listed), its heartbeat and its latest change of the settings."""
    heartbeat_name, record, heartbeat, flaws = HeartbeatName(generation), None, None, []
    change, changed = listing.last_change(generation), None
    wanted = [str(each) for each in (name, heartbeat_name, change) if each is not None and each in listing]
    contents = dict(zip(wanted, await bucket.get_many(wanted) if wanted else (), strict=True))
    try:
        if name is None:
            raise BadObject(MISSING)
        record = decode_record(name, contents[str(name)])
    except BadObject as why:
        flaws.append(Flaw(str(name or f"{OWNERS}/{generation}-*.life"), str(why)))
    if heartbeat_name in listing:
        try:
            heartbeat = decode_heartbeat(heartbeat_name, contents[str(heartbeat_name)])
        except BadObject as why:
            flaws.append(Flaw(str(heartbeat_name), str(why)))
    if change is not None:
        try:
            changed = decode_settings(change, contents[str(change)])
        except BadObject as why:
            flaws.append(Flaw(str(change), str(why)))
    return GenerationObjects(
        generation=generation, record=record, heartbeat=heartbeat, changed_settings=changed, unreadable=tuple(flaws)
    )


async def _cluster_of(bucket: Bucket, listing: Listing, objects: GenerationObjects) -> bytes | None:
    """Returns the id of the cluster that wrote a generation, from its record or else from its newest snapshot.

    The record is the generation's oldest object, so it is the first that a bucket's expiry rule deletes.
    """
    if (record := next((name for name in listing.records if name.generation == objects.generation), None)) is not None:
        return record.cluster_id
    for name in objects.snapshots[-1:]:
        with suppress(BadObject):
            return decode_manifest(name, await bucket.get(str(name))).genesis.cluster_id
    return None
