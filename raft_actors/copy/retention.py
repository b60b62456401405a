"""Which objects of a copy are garbage: a pure function of one survey.

The uploader deletes them only if it finds no higher owner *after* that survey. A delete may still land at any later
time. It is harmless then too, because all garbage lies behind a snapshot that was complete in the survey, and that one
goes only when a newer one is complete (hazards.md#late-delete).
"""

from __future__ import annotations

from raft_actors.copy.layout import Listing, ManifestName, Name, SignName, Upload
from raft_actors.copy.limits import CopyLimits
from raft_actors.copy.survey import Survey


def garbage(found: Survey, limits: CopyLimits) -> list[list[Name]]:
    """Returns what to delete, in batches. Manifests go first, so that no listed snapshot lacks a part."""
    listing, life, record = found.listing, found.life, found.record
    own = [snapshot for snapshot in found.own_snapshots() if listing.is_complete(snapshot)]
    if life is None or not own or found.newest is None:
        return []
    inherited = [snapshot for snapshot in record.snapshots if listing.is_complete(snapshot)]
    now_s = listing.objects.get(SignName(life), listing.objects[own[-1]]).modified_s
    kept = _kept(sorted([*inherited, *own]), listing, now_s, limits)
    uploads = {snapshot.upload for snapshot in kept}

    def is_garbage(upload: Upload) -> bool:
        # One that is not below the newest snapshot may be another leader's running upload.
        return upload not in uploads and (upload.life, upload.index) < (life, own[-1].upload.index)

    # The log behind the second newest snapshot stays, so that a damaged newest one costs no write.
    log_from = (life, own[-2].upload.index if len(own) > 1 else 0)
    previous = set(record.pieces if record.base in kept else ())

    manifests: list[Name] = [name for name in listing.manifests if is_garbage(name.upload)]
    others: list[Name] = [name for name in listing.parts if is_garbage(name.upload)]
    others += [piece for piece in listing.pieces if (piece.life, piece.index) <= log_from and piece not in previous]
    step = limits.deletes_max
    return [names[at : at + step] for names in (manifests, others) for at in range(0, len(names), step)]


def _kept(snapshots: list[ManifestName], listing: Listing, now_s: float, limits: CopyLimits) -> set[ManifestName]:
    """Returns the newest snapshots, and the newest of each recent hour. All times are the bucket's."""
    hour_now = now_s // limits.hour_s
    newest_by_hour = {listing.objects[snapshot].modified_s // limits.hour_s: snapshot for snapshot in snapshots}
    hourly = {snapshot for hour, snapshot in newest_by_hour.items() if hour >= hour_now - limits.hours_kept}
    return hourly | set(snapshots[-limits.snapshots_kept :])
