"""Deletes a whole archive: the log and snapshots that a group has uploaded to its `storage_path`.

Only an archive's *owner* may change it, and a process becomes the owner by creating an *ownership marker* (owners.py).
The deletion creates a marker that says `deleting`, and deletes that marker last. If the deletion is interrupted, a
later start sees the marker and rejects the partial archive instead of restoring it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import batched
from random import Random

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.formats import Owner
from raft_actors.archive.layout import (
    GENERATIONS,
    OWNERS,
    Generation,
    Listing,
    OwnerMarkerName,
    list_archive,
    random_id,
)
from raft_actors.archive.limits import LIMITS, ArchiveLimits
from raft_actors.archive.owners import OwnerWatch, Waiting, create_owner_marker, path_owned, read_owner
from raft_actors.archive.survey import survey


async def delete_archive(
    bucket: Bucket,
    *,
    wait: Callable[[Waiting], Awaitable[None]],
    clock: Callable[[], float],
    rng: Random,
    limits: ArchiveLimits = LIMITS,
) -> int:
    """Deletes the archive once its owner has shut down or is considered dead. Returns the number of objects deleted.

    Other files at the path are kept. `wait` is called while the owner may be running, and should pause for about a
    second.

    Raises `ArchiveInUse` or `ArchiveTooNew` before anything is deleted. After a `BucketError`, call again to complete
    the deletion.
    """
    if not (await survey(bucket)).listing.objects:
        return 0
    watch = OwnerWatch(bucket, clock, limits)
    while number := Listing(await bucket.list(OWNERS)).highest_owner:
        present = await read_owner(bucket, number)
        if present.deleting or (waiting := await watch.poll(present)) is None:
            break
        await wait(waiting)
    marker = OwnerMarkerName(number + 1)
    owner = Owner(generation=Generation(marker.number, random_id(rng)), deleting=True)
    await create_owner_marker(bucket, owner)
    names = [str(name) for name in (await list_archive(bucket)).objects if name != marker]
    # Checked after the listing: a concurrent deletion may have removed our marker, and a new store may have started
    # since.
    if (holder := await read_owner(bucket, marker.number)) != owner:
        raise path_owned(bucket.uri, holder)
    for folder in (GENERATIONS, OWNERS):
        await _delete_all(bucket, [name for name in names if name.startswith(folder)], limits)
    await bucket.delete([str(marker)])
    return len(names)


async def _delete_all(bucket: Bucket, names: Sequence[str], limits: ArchiveLimits) -> None:
    for batch in batched(names, limits.deletes_max, strict=False):
        await bucket.delete(batch)
