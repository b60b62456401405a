"""Inspects, verifies and deletes a store's archive without Ray: `inspect_archive`, `verify_archive`, `delete_archive`.

The *archive* is the log and snapshots that a store uploads to its `storage_path`. Its *owner* is the one running store
that may write it; each new owner gets the next number. A *flaw* is an object in the archive that is missing or damaged.

These public functions wrap raft_actors/archive. Its `survey` lists the bucket, and `_report` turns that `Survey` into
the public `ArchiveReport`.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from random import SystemRandom
from typing import Final

from raft_actors.archive import deleting
from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.formats import BadObject, decode_heartbeat
from raft_actors.archive.layout import HeartbeatName, OwnerMarkerName
from raft_actors.archive.owners import Waiting, read_owner
from raft_actors.archive.points import Flaw, Point
from raft_actors.archive.reading import verify
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.survey import Survey, survey
from raft_actors.archive.timeline import TimeSpan
from raft_actors.archive.times import datetime_of
from raft_actors.common.checks import checked, is_uri
from raft_actors.config import ArchiveOptions
from raft_actors.errors import ArchiveInUse, ArchiveRejected
from raft_actors.network.names import check_group, shell_command

OWNERS_MAX: Final = 20
"""The maximum number of owners in a report. An archive keeps all ownership markers, and each costs two requests."""
POLL_S: Final = 1.0
"""Seconds between two looks at the heartbeat of an owner that may still be running."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivePoint:
    """A restore point: a state of the store that can be restored."""

    name: str
    """The name to pass as `RestoreConfig.point`."""
    owner: int
    """The number of the owner that wrote the restore point."""
    index: int
    """The index of the restore point's last log entry."""
    written: datetime
    """When the restore point was uploaded, by the owner's clock."""
    size_bytes: int
    """The total size of the objects that a restore reads."""
    is_damaged: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveSpan:
    """A span of time. Any time in the span, including both ends, can be passed as `RestoreConfig.point`."""

    owner: int
    """The number of the owner at that time."""
    start: datetime
    end: datetime | None
    """None if the span reaches the present."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveOwner:
    """A start of the store that acquired ownership of the archive."""

    number: int
    about: Mapping[str, str]
    """A description of the owner's Ray cluster."""
    acquired: datetime
    """When the owner acquired ownership, by the bucket's clock."""
    last_heartbeat: datetime | None
    """When the owner wrote its last heartbeat, or None if the archive has no heartbeat of this owner."""
    ended: bool
    """Whether the last heartbeat records a clean shutdown."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveReport:
    """The contents and the condition of the archive at a store's `storage_path`. It is true only without `flaws`."""

    uri: str
    points: tuple[ArchivePoint, ...]
    """A restore point for each snapshot and for each end of the log, the newest first."""
    spans: tuple[ArchiveSpan, ...]
    """The times that can be restored, the newest first."""
    owners: tuple[ArchiveOwner, ...]
    """The last 20 owners, the newest first."""
    flaws: tuple[str, ...]
    """A sentence for each object that is missing or damaged."""
    newest: str | None
    """The name of the restore point that a start restores by default.

    None if a flaw prevents a complete restore, or if nothing has been uploaded yet.
    """
    latest_intact: str | None
    """The name of the latest restore point that needs no missing or damaged object."""
    size_bytes: int
    retain_s: float
    retain_bytes_max: int
    upload_every_s: float
    """`retain_s`, `retain_bytes_max` and `upload_every_s` are the settings in force, which the next start inherits."""

    def __bool__(self) -> bool:
        return not self.flaws


@checked()
def inspect_archive(
    name: str, storage_path: str | os.PathLike[str], *, storage_options: Mapping[str, str] | None = None
) -> ArchiveReport:
    """Lists an archive's restore points, restorable time spans and owners.

    This does not need Ray, and the store may be running. It finds missing objects. To find damaged objects too, use
    `verify_archive`.

    Args:
        name: The store's name.
        storage_path: The bucket URI or folder that was passed to `kv.start`.
        storage_options: The bucket's `endpoint` and `region`.

    Returns:
        A report with the restore points, time spans, owners and flaws.

    Raises:
        ArchiveRejected: There is no archive of this name, or this release cannot read its format.
        BucketError: The bucket or the folder cannot be read.
        ConfigError: The path or an option is invalid.
    """
    bucket = _bucket(name, storage_path, storage_options)
    found = _survey(bucket)
    return _report(bucket, found, found.flaws)


@checked()
def verify_archive(
    name: str,
    storage_path: str | os.PathLike[str],
    *,
    storage_options: Mapping[str, str] | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> ArchiveReport:
    """Like `inspect_archive`, but also reads and checks every object that a restore may need. Raises the same errors.

    Args:
        name: The store's name.
        storage_path: The bucket URI or folder that was passed to `kv.start`.
        storage_options: The bucket's `endpoint` and `region`.
        progress: Called with the bytes read so far, and the total bytes.

    Returns:
        The report. The archive is intact if `flaws` is empty.
    """
    bucket = _bucket(name, storage_path, storage_options)
    found = _survey(bucket)
    return _report(bucket, found, complete(verify(bucket, found, progress)))


@checked()
def delete_archive(
    name: str,
    storage_path: str | os.PathLike[str],
    *,
    storage_options: Mapping[str, str] | None = None,
    on_progress: Callable[[str], None] = lambda _: None,
) -> int:
    """Deletes a store's archive permanently, with all its restore points. Other files at the path are kept.

    This does not need Ray. If the store did not shut down cleanly, the call first waits for up to a minute to find out
    whether the store is still running.

    Args:
        name: The store's name.
        storage_path: The bucket URI or folder that was passed to `kv.start`.
        storage_options: The bucket's `endpoint` and `region`.
        on_progress: Called with a progress message when the wait begins.

    Returns:
        The number of deleted objects; 0 if there was no archive.

    Raises:
        ArchiveInUse: The store is running. Nothing was deleted.
        ArchiveRejected: This release cannot read the archive's format. Nothing was deleted.
        BucketError: A request failed. Call again to complete the deletion.
        ConfigError: The path or an option is invalid.
    """
    if "ray" in sys.modules:  # these calls work without Ray, and every test's store imports it
        from raft_actors.backends import backend_of  # noqa: PLC0415 - it imports Ray

        backend_of("kv.admin.delete_archive", name)  # may reject the call
    bucket = _bucket(name, storage_path, storage_options, is_read_only=False)
    announced: set[int] = set()

    async def wait(waiting: Waiting) -> None:
        if waiting.owner.generation.number not in announced:
            announced.add(waiting.owner.generation.number)
            on_progress(f"waiting to see whether {waiting.owner} still runs")
        time.sleep(min(POLL_S, waiting.left_s))

    try:
        return complete(deleting.delete_archive(bucket, wait=wait, clock=time.monotonic, rng=SystemRandom()))
    except ArchiveInUse as owned:
        raise ArchiveInUse(
            f"the archive at {bucket.uri} belongs to owner {owned.owner}, which is running: stop that store with "
            f"{shell_command(name, 'shutdown')} on its cluster, then delete the archive",
            **owned.details,
        ) from None


def _bucket(
    name: str, storage_path: str | os.PathLike[str], options: Mapping[str, str] | None, *, is_read_only: bool = True
) -> Bucket:
    path = os.fspath(storage_path)
    if not is_uri(path) and not path.startswith(("~", "$")):
        path = os.path.abspath(path)
    uri = ArchiveOptions(storage_path=path.rstrip("/") or "/").uri(check_group(name))
    return open_bucket(uri, options, is_read_only=is_read_only, any_owner=True)  # root may inspect a user's archive


def _survey(bucket: Bucket) -> Survey:
    found = complete(survey(bucket))
    if not found.listing.objects:
        raise ArchiveRejected(
            f"there is no archive at {bucket.uri}: check the path, and the store's name (--name)", points=[]
        )
    return found


def _report(bucket: Bucket, found: Survey, flaws: Sequence[Flaw]) -> ArchiveReport:
    listing, damaged = found.listing, {flaw.name for flaw in flaws}
    intact, points = found.best(without=damaged), found.points
    # The last point before a flaw may be in the middle of a log, where `points` lists none.
    if intact is not None and intact not in points:
        points = sorted([*points, intact], key=lambda point: (point.generation, point.last.index), reverse=True)
    newest, settings = found.newest, found.settings
    if found.is_being_deleted:  # a start rejects a partly deleted archive
        flaws = [
            Flaw(str(OwnerMarkerName(listing.highest_owner)), "marks an unfinished deletion: delete the archive again"),
            *flaws,
        ]
        newest = intact = None
    return ArchiveReport(
        uri=bucket.uri,
        points=tuple(_point(found, point, damaged) for point in points),
        spans=tuple(_span(span) for span in reversed(found.timeline.spans())),
        owners=tuple(
            complete(_owner(bucket, found, marker)) for marker in reversed(listing.owner_markers[-OWNERS_MAX:])
        ),
        flaws=tuple(map(str, flaws)),
        newest=None if newest is None or _point(found, newest, damaged).is_damaged else newest.name,
        latest_intact=None if intact is None else intact.name,
        size_bytes=listing.size_bytes(listing.objects),
        retain_s=settings.retain_s,
        retain_bytes_max=settings.retain_bytes_max,
        upload_every_s=settings.upload_every_s,
    )


def _span(span: TimeSpan) -> ArchiveSpan:
    end = None if span.to_us is None else datetime_of(span.to_us)
    return ArchiveSpan(owner=span.generation.number, start=datetime_of(span.from_us), end=end)


def _point(found: Survey, point: Point, damaged: set[str]) -> ArchivePoint:
    return ArchivePoint(
        name=point.name,
        owner=point.generation.number,
        index=point.last.index,
        written=datetime_of(found.written_us(point)),
        size_bytes=found.listing.size_bytes(point.objects()),
        is_damaged=not damaged.isdisjoint(map(str, point.objects())),
    )


async def _owner(bucket: Bucket, found: Survey, marker: OwnerMarkerName) -> ArchiveOwner:
    owner, objects = await read_owner(bucket, marker.number), found.listing.objects
    heartbeat, ended = HeartbeatName(owner.generation), False
    if heartbeat in objects:
        with suppress(BadObject):
            ended = decode_heartbeat(heartbeat, await bucket.get(str(heartbeat))).ended
    return ArchiveOwner(
        number=marker.number,
        about=dict(owner.about),
        acquired=_time(objects[marker].modified_s),
        last_heartbeat=_time(objects[heartbeat].modified_s) if heartbeat in objects else None,
        ended=ended,
    )


def _time(since_1970_s: float) -> datetime:
    return datetime_of(int(since_1970_s) * 10**6)
