"""Decides which old snapshots and log segments to delete from an archive. No I/O.

The uploader calls `garbage` with the time and a *survey*, the analysed listing of the bucket. A *state* is the store's
content after one upload (timeline.py). A *generation* is what one start of the group, the *owner*, has uploaded.

A state is kept for `retain_s` after it stops being the newest, whichever generation uploaded it. So a restore deletes
nothing: restoring Monday's state on Tuesday only starts that period for Tuesday's last state. If the kept states exceed
the size limits, the older ones are reduced: at most one snapshot per hour and each generation's last state remain.

A few of the newest states are always kept (`_essential`). `garbage` first collects the objects that all kept states
need, and then returns the other segments and snapshots.

The uploader deletes garbage only if it finds no higher owner *after* the survey. A delete request may still take effect
at any later time, even after a new owner has started. That is harmless: all garbage is older than the survey's newest
restore point, and no later newest restore point needs an object that old.

A clean-up takes these steps in order:

1. *List the archive*, and choose the objects. The three newest snapshots and the newest restore point stay, whatever
   the clock says.
2. *Announce a horizon* in the heartbeat: the time from which all uploads stay. Earlier times are rejected, because
   deleting one of two overlapping segments leaves no visible gap.
3. *Check that the retention is unchanged, and that there is no higher owner.*
4. *Delete*, manifests first, so that no listed snapshot lacks a part.

Steps 3 and 4 repeat for each batch of objects, with uploads and heartbeats in between. A batch is one request on S3,
and concurrent requests elsewhere, so deleting delays an upload by at most one round trip.

The limit of 22,000 segments counts the newest states, and each of those states keeps the log back to its snapshot. So
the archive holds up to about 32,000 segments, and also the log of each generation's last state within `retain_s`.

A change of the retention is confirmed like a flush. The leader writes the new settings to an object of their own, and
checks for a higher owner before the call returns. So every later owner finds the change.

Flushes wait while the leader lists the whole archive, once an hour. That takes one request for each 1,000 objects.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import batched
from math import inf
from typing import Final

from raft_actors.archive.bucket import REQUESTS_AT_ONCE
from raft_actors.archive.formats import Horizon
from raft_actors.archive.layout import Listing, Name, SegmentName, Upload
from raft_actors.archive.limits import ArchiveLimits
from raft_actors.archive.points import Point
from raft_actors.archive.survey import Survey
from raft_actors.archive.timeline import ArchivedState


class _Kept:
    """The objects that a set of states needs."""

    def __init__(self, listing: Listing) -> None:
        self.names: Final[set[Name]] = set()
        self._listing = listing
        self._states: set[ArchivedState] = set()  # with each state, also its chain of parents back to a snapshot

    def lacks(self, state: ArchivedState | None) -> tuple[list[ArchivedState], set[Name]]:
        """Returns the states and the objects that must be added in order to keep `state` restorable."""
        states: list[ArchivedState] = []
        names: set[Name] = set()
        while state is not None and state not in self._states:
            states.append(state)
            names.update(state.source.objects() if isinstance(state.source, Point) else [state.source])
            state = state.parent
        return states, names - self.names

    def add(self, wanted: Iterable[ArchivedState]) -> None:
        for state in wanted:
            states, names = self.lacks(state)
            self._states.update(states)
            self.names.update(names)

    def add_within(self, states: Sequence[ArchivedState], bytes_max: int, segments_max: int) -> list[ArchivedState]:
        """Adds states, the newest first, while they fit within both limits. Returns the states that did not fit.

        Only a state's own segment counts towards `segments_max`, and not the log from its snapshot up to that segment.
        That log may have thousands of segments, which would otherwise all be deleted for being one too many.
        """
        for count, state in enumerate(reversed(states)):
            segments_max -= isinstance(state.source, SegmentName)
            if state not in self._states:
                _, names = self.lacks(state)
                bytes_max -= self._listing.size_bytes(names)
                if min(bytes_max, segments_max) < 0:
                    return list(states[: len(states) - count])
                self.add([state])
        return []


def horizon_after(found: Survey, batches: Sequence[Sequence[Name]]) -> Horizon:
    """Returns the horizon after these objects are deleted: the time from which every upload still exists."""
    deleted, horizon = {name for batch in batches for name in batch}, found.timeline.horizon
    for state in found.timeline.states() if deleted else ():
        name = state.source.snapshot if isinstance(state.source, Point) else state.source
        if name in deleted and state.until_us < inf:
            horizon = max(horizon, Horizon(state.generation.number, int(state.until_us)))
    return horizon


def retention_warning(
    found: Survey, batches: Sequence[Sequence[Name]], now_us: int, limits: ArchiveLimits
) -> str | None:
    """Returns a warning if deleting these objects removes a state that is younger than `retain_s`."""
    horizon, settings = horizon_after(found, batches), found.settings
    if horizon == found.timeline.horizon or horizon.time_us <= now_us - settings.retain_s * 1e6:
        return None
    return (
        f"the history in the archive at {found.uri} has exceeded retain_bytes_max={settings.retain_bytes_max} or "
        f"{limits.retained_segments_max:,} uploads, so its oldest part is reduced to at most one restore point per "
        f"hour, and not every time within retain_s={settings.retain_s:g} can be restored: call start with an "
        "ArchiveConfig that has a higher retain_bytes_max or upload_every_s, or with a lower retain_s"
    )


def garbage(found: Survey, now_us: int, limits: ArchiveLimits) -> list[list[Name]]:
    """Returns the objects to delete, in batches. Manifests come first, so that no listed snapshot lacks a part."""
    listing, own, newest = found.listing, found.own, found.newest
    if newest is None or found.losses or own.settings is None:
        return []
    settings, states = own.settings, found.timeline.states()
    kept = _Kept(listing)
    kept.add(_essential(found, states, limits))
    recent = [state for state in states if state.until_us > now_us - settings.retain_s * 1e6]
    over_limit = kept.add_within(recent, settings.retain_bytes_max, limits.retained_segments_max)
    kept.add({*_hourly(over_limit, limits), *set(over_limit).intersection(found.timeline.ends())})

    def is_overtaken(upload: Upload) -> bool:
        """Whether a snapshot is older than the newest one. A later one may be another leader's upload in progress."""
        return upload.generation < own.generation or (
            upload.generation == own.generation and upload < newest.snapshot.upload
        )

    manifests: list[Name] = [name for name in listing.manifests if is_overtaken(name.upload)]
    others: list[Name] = [name for name in listing.parts if is_overtaken(name.upload)]
    others += [segment for segment in listing.segments if segment.generation <= own.generation]
    unused = [[name for name in names if name not in kept.names] for names in (manifests, others)]
    step = min(limits.deletes_max, REQUESTS_AT_ONCE)  # uploads wait for one batch
    return [list(batch) for names in unused for batch in batched(names, step, strict=False)]


def _essential(found: Survey, states: Sequence[ArchivedState], limits: ArchiveLimits) -> list[ArchivedState]:
    """Returns the states that are kept regardless of age and size.

    These are the newest snapshots, and this generation's log since its second newest snapshot. So no write is lost if
    the newest snapshot turns out to be damaged.
    """
    snapshots = [state for state in states if _is_own_snapshot(state)]
    own_indexes = [state.index for state in snapshots if state.generation == found.generation]
    from_index = own_indexes[-2] if len(own_indexes) > 1 else 0
    log = [
        state
        for state in states
        if state.generation == found.generation and state.index > from_index and not _is_own_snapshot(state)
    ]
    return [*snapshots[-limits.snapshots_kept :], *log]


def _hourly(states: Sequence[ArchivedState], limits: ArchiveLimits) -> list[ArchivedState]:
    """Returns the last snapshot of each hour."""
    by_hour = {state.since_us // (limits.hour_s * 1e6): state for state in states if _is_own_snapshot(state)}
    return list(by_hour.values())


def _is_own_snapshot(state: ArchivedState) -> bool:
    """Whether the state is a snapshot that its generation uploaded, rather than a segment or an inherited point."""
    return isinstance(state.source, Point) and state.source.snapshot.upload.generation == state.generation
