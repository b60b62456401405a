"""Ownership of an archive: waiting for the current owner, acquiring ownership, and checking for a successor.

The archive is the bucket to which a group uploads its log. Only one cluster, the *owner*, may write it; what one owner
uploads is a *generation*. A *flush* is a client call that returns once all earlier writes are in the archive.

Why two clusters cannot both complete a flush
---------------------------------------------
Cluster A is owner 7. It stalls for a minute, so cluster B concludes that A is dead and begins to take over as owner 8.
At about that time A wakes up, and a client of A calls flush for log entry 100. The bucket still accepts A's uploads. If
A reported success although B restored only up to entry 99, a flushed write would be lost. So the guarantee is this:
once B is the owner, A can report only entries as flushed that B has too.

The protocol prevents this by the order of two steps on each side. Each step begins after the previous one has returned.

    A, for entries that are not flushed yet (`Uploader._upload_log`, then `Uploader._check`):
        A1. Upload the segment or the snapshot that holds entry 100.
        A2. List the ownership markers (`check_owner`). Report the flush as complete only if none is higher than 7.

    B, before it restores or uploads anything (`Starter.poll`, then `Starter._decide_as`):
        B1. Create the ownership marker `owners/00000008` (`create_owner_marker`).
        B2. List the archive, and choose the state to start from by this listing, never by an earlier one.

The bucket must give two guarantees (bucket.py; probes.py tests them at a start). First, a listing contains every object
that existed from the beginning of the listing to its end. Second, if two callers create the same name, only one
succeeds. By the second guarantee no two starts have the same owner number, so of any two clusters one is A and the
other is B. By the first guarantee there are only two cases:

- A2 shows marker 8. A is superseded: the flush fails, and A rejects all callers from then on. B may or may not have
  entry 100. Both are correct, because no client was told that the entry is flushed.
- A2 does not show marker 8. Then B1 had not finished when A2 began. A1 finished before A2 began, and B2 begins after B1
  has finished. So the segment existed before B2 began, and no clean-up deletes it unless a newer snapshot holds its
  entries (retention.py). B2 finds the entry. The flush succeeds, and B has entry 100.

In short, each side writes first and reads second, so at least one side sees the other's write. Once marker 8 exists,
every check that A begins fails, and only B can flush new writes. An answer from A may still reach a client after that
moment, but only for entries that B has too. B follows A1 and A2 for its own flushes, so the same argument holds between
B and the next owner.

Both orders are necessary. If A checked before it uploaded, or if B listed before it created its marker, each could miss
the other's write.

Related cases
-------------
- No clock is involved. The wait for A's heartbeats only keeps B from superseding a healthy A by accident. If B wrongly
  concludes that A is dead, or skips the wait with `take_over=True`, A stops serving, and B restores all flushed writes.
- A uploads entry 101 after B2. The segment is stored under A's generation, and its flush fails at A2. B's generation
  record names exactly the objects that B inherits, so the late segment never becomes part of B's history.
- B crashes before its generation is restorable. B has completed no flush, so the next start restores A's generation.
- B has local data from an earlier start. B resumes that data only if B2 shows that the data is not outdated (`decide`).
- B cannot reach the bucket, and resumes its local data without ownership. B can serve callers, but it completes no
  flush until its leader has performed B1 and B2 (`LeaderStarter`).
- A elects a new Raft leader. The new leader continues as owner 7, and uploads only committed entries. It also performs
  A2 before it reports any segment that it finds in the bucket as flushed.
- A acquires a higher number itself, for example after its generation record was lost. The higher marker carries A's
  start id, so it does not supersede A. A performs B1 and B2 for that number, like any other new owner.
  A generation of the same start that belongs to another cluster does supersede A: the keeper has restored again.
- A deletes old objects. It deletes only what the newest restore point does not need (retention.py).
- The user tells B to start from an older restore point or a backup, or passes `take_over=True` with another store's
  data. B then discards flushed writes on purpose. The promise of a flush does not cover that.

What the argument assumes
-------------------------
- Markers are not deleted from outside. If someone empties the whole path, A2 fails because A's own generation record
  is missing, and A and B compete for the path again. If someone deletes only B's objects, A cannot notice B.
- A shared folder is listed afresh. On a network file system that takes a temporary file (folder.py). While the file
  system is full, A2 relies on the mount's own check for changes, which the NFS option `nocto` switches off.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Final, NamedTuple

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.formats import (
    BadObject,
    Heartbeat,
    Owner,
    Record,
    decode_heartbeat,
    decode_owner,
    decode_record,
    encode_heartbeat,
    encode_owner,
    encode_record,
)
from raft_actors.archive.layout import (
    OWNERS,
    PROBES,
    Generation,
    HeartbeatName,
    Listing,
    OwnerMarkerName,
    RecordName,
    random_id,
)
from raft_actors.archive.limits import ArchiveLimits
from raft_actors.config import ArchiveOptions
from raft_actors.errors import ArchiveDamaged, ArchiveInUse, ArchiveTooOld, BucketError, BucketForbidden, BucketFull

FLOOR_GAP_US: Final = 2**33
"""The minimum distance between the floors (`Owner.floor_us`) of two consecutive generations. With this distance, the
floors of a million generations stay below 2**53."""
_LATER_GENERATIONS_MAX: Final = 32
"""The most records that `find_generation` reads, from the newest back. A start's own record is usually the newest with
its cluster id. Any later record with that id belongs to a start on a clone of the same disks."""


async def read_owner(bucket: Bucket, number: int) -> Owner:
    """Reads an ownership marker. If the marker is missing or damaged, the result holds only the number.

    Raises `BucketError`, `ArchiveTooNew`.
    """
    name = OwnerMarkerName(number)
    try:
        return decode_owner(name, await bucket.get(str(name)))
    except BadObject:
        return Owner(generation=Generation(number, ""))


async def has_owners(bucket: Bucket) -> bool:
    """Whether any start has ever acquired ownership of this path. Raises `BucketError`."""
    return Listing(await bucket.list(OWNERS)).highest_owner > 0


async def create_owner_marker(bucket: Bucket, owner: Owner) -> bool:
    """Acquires ownership by creating the owner's marker (step B1). Returns False if another start has that number.

    After a `BucketError` the call may be repeated.
    """
    number = owner.generation.number
    if await bucket.create(str(OwnerMarkerName(number)), encode_owner(owner)):
        return True
    # The marker may be our own, from an earlier attempt whose response was lost. Its random id settles that.
    return (await read_owner(bucket, number)).generation == owner.generation


async def next_floor_us(bucket: Bucket, listing: Listing, number: int, now_us: int) -> int:
    """Returns the *floor* of owner `number`: the value above which the key versions of its generation begin.

    The floor is at least the current time, and far above the latest earlier floor. A damaged marker reads as floor 0,
    and is skipped. For example, if marker 7 is damaged, owner 8 begins at least two gaps above the floor of owner 6.
    """
    for marker in reversed(listing.owner_markers):
        if marker.number < number and (floor_us := (await read_owner(bucket, marker.number)).floor_us):
            return max(now_us, floor_us + (number - marker.number) * FLOOR_GAP_US)
    return now_us


class OwnerCheck(NamedTuple):
    successor: int | None
    """The number of a higher owner, or None if the generation still owns the archive."""
    revision: int = 0
    """The revision of the latest change of the settings by a generation that is still the owner, or 0."""


async def check_owner(bucket: Bucket, record: RecordName) -> OwnerCheck:
    """Checks for a successor to the generation of `record`, with one short listing (step A2).

    Raises `BucketError`, or `ArchiveDamaged` if the generation's record is missing. In that case the path may have been
    emptied and reused, so the absence of a higher marker proves nothing.
    """
    number = record.generation.number
    listing = Listing(await bucket.list(OWNERS, start_after=str(OwnerMarkerName(number))))
    if listing.highest_owner > number:
        return OwnerCheck(listing.highest_owner)
    if record not in listing:
        raise ArchiveDamaged(
            f"the archive at {bucket.uri} has lost {record}, the record of the running store: make sure that no "
            "lifecycle rule or other program deletes objects there",
            name=str(record),
            point=None,
        )
    change = listing.last_change(record.generation)
    return OwnerCheck(None, 0 if change is None else change.revision)


async def cluster_of(bucket: Bucket, generation: Generation) -> bytes | None:
    """Returns the cluster that the generation's record names; None if there is no record yet. Raises `BucketError`."""
    listing = Listing(await bucket.list(OWNERS, start_after=str(OwnerMarkerName(generation.number))))
    return next((name.cluster_id for name in listing.records if name.generation == generation), None)


async def find_generation(bucket: Bucket, cluster_id: bytes, options: ArchiveOptions) -> RecordName | None:
    """Returns the record of the generation that this start began, or None. Raises `ArchiveTooNew`, `BucketError`.

    The record is identified by its start id. The cluster id is not enough, because a cluster that runs on clones of the
    members' disks has the same cluster id.
    """
    names = [name for name in Listing(await bucket.list(OWNERS)).records if name.cluster_id == cluster_id]
    for name in reversed(names[-_LATER_GENERATIONS_MAX:]):
        with suppress(BadObject, ArchiveTooOld):  # a record from before 1.0.0 is not this start's
            start_id = decode_record(name, await bucket.get(str(name))).start_id
            if start_id == options.start_id:
                return name
            if start_id in (options.earlier_starts or ()):  # this record, and all below it, predate this start
                break
    return None


def path_owned(uri: str, owner: Owner) -> ArchiveInUse:
    """Returns the error for a path whose owner is still running."""
    return ArchiveInUse(
        f"the archive at {uri} belongs to {owner}, which is running: shut that store down, choose another "
        "storage_path or name, or take the archive over with archive=kv.ArchiveConfig(take_over=True)",
        owner=owner.generation.number,
        about=dict(owner.about),
    )


class Ownership:
    """The ownership that a start has acquired. It writes the heartbeats until the group's leader takes over."""

    def __init__(
        self, bucket: Bucket, owner: Owner, clock: Callable[[], float], rng: Random, limits: ArchiveLimits
    ) -> None:
        self.owner: Final = owner
        self._bucket, self._clock, self._rng, self._limits = bucket, clock, rng, limits
        self._heartbeat_s = clock()  # the ownership marker serves as the first heartbeat
        self._record: RecordName | None = None  # set at the first attempt to write the generation's record

    async def keep_alive(self) -> None:
        """Writes a heartbeat if one is due."""
        if self._clock() - self._heartbeat_s >= self._limits.heartbeat_every_s:
            await self._write_heartbeat(ended=False)

    async def release(self) -> None:
        """Records that this start has failed, so that the next start does not wait for its heartbeat to expire."""
        await self._write_heartbeat(ended=True)

    async def write_record(self, cluster_id: bytes, record: Record) -> None:
        """Writes the generation's record, then checks for a successor.

        Raises `ArchiveInUse`, `ArchiveDamaged`, `BucketError`.
        """
        name = RecordName(self.owner.generation, cluster_id)
        assert self._record in (None, name), "a generation belongs to one cluster: another needs a new owner number"
        self._record = name
        await self._bucket.create(str(name), encode_record(name, record))
        if (successor := (await check_owner(self._bucket, name)).successor) is not None:
            raise path_owned(self._bucket.uri, await read_owner(self._bucket, successor))

    async def _write_heartbeat(self, *, ended: bool) -> None:
        name = HeartbeatName(self.owner.generation)
        with suppress(BucketError):  # a lost heartbeat only changes how long other starts wait
            await self._bucket.put(
                str(name), encode_heartbeat(name, Heartbeat(nonce=random_id(self._rng), ended=ended))
            )
        self._heartbeat_s = self._clock()


@dataclass(frozen=True, slots=True)
class Waiting:
    """The result of a poll while the archive's current owner may still be running."""

    owner: Owner
    left_s: float
    """Seconds until the owner is considered dead, unless it writes another heartbeat."""


class OwnerWatch:
    """Watches the current owner's heartbeat to decide whether that owner is still running.

    The owner is dead once it has been silent for `dead_after_s` (30 s). The owner is running if it still writes a
    heartbeat after the watch has lasted that long. An earlier heartbeat only restarts the wait, so a start succeeds if
    the owner stops within the first 30 s.

    The decision takes at most twice `dead_after_s`, plus one poll. A wrong decision never loses a flushed write.
    """

    def __init__(self, bucket: Bucket, clock: Callable[[], float], limits: ArchiveLimits) -> None:
        self._bucket, self._clock, self._limits = bucket, clock, limits
        self._first_poll_s = self._last_poll_s = inf
        self._dead_at_s = inf  # when the owner is considered dead, unless its heartbeat changes
        self._seen: tuple[Generation, Heartbeat | None] | None = None  # what the last poll read

    async def poll(self, owner: Owner) -> Waiting | None:
        """Returns None if `owner` has shut down or is considered dead, and `Waiting` while that is undecided.

        Raises `ArchiveInUse` if the owner is running; also `BucketError`, `ArchiveTooNew`.
        """
        asked_s = self._clock()  # taken first: a slow read may return a heartbeat as old as the read's beginning
        heartbeat = await self._read_heartbeat(owner.generation)
        if heartbeat is not None and heartbeat.ended:
            return None
        dead_after_s = self._limits.dead_after_s
        if self._seen is None:  # the first poll: the owner's silence so far shortens the wait
            age_s = await self._age_s(owner.generation)
            if age_s >= dead_after_s:
                return None
            self._first_poll_s, self._dead_at_s = asked_s, self._clock() + dead_after_s - age_s
        elif self._seen != (owner.generation, heartbeat):  # a new heartbeat or a new owner, since the last poll
            if self._last_poll_s - self._first_poll_s >= dead_after_s:  # written after a full waiting period
                raise path_owned(self._bucket.uri, owner)
            self._dead_at_s = self._clock() + dead_after_s
        self._seen, self._last_poll_s = (owner.generation, heartbeat), asked_s
        return None if asked_s >= self._dead_at_s else Waiting(owner, max(0.0, self._dead_at_s - self._clock()))

    async def _read_heartbeat(self, generation: Generation) -> Heartbeat | None:
        if not generation.id:  # the ownership marker is damaged, so find the heartbeat by listing
            heartbeats = Listing(
                await self._bucket.list(OWNERS, start_after=str(OwnerMarkerName(generation.number)))
            ).heartbeats
            generation = heartbeats[0].generation if heartbeats else generation
        try:
            return decode_heartbeat(HeartbeatName(generation), await self._bucket.get(str(HeartbeatName(generation))))
        except BadObject:
            return None

    async def _age_s(self, generation: Generation) -> float:
        """Returns the seconds since the owner last wrote its marker, record or heartbeat; 0 if that is not known.

        The clusters share no clock, so the present time is taken from the bucket: it is the timestamp of a new object.
        """
        probe = f"{PROBES}/clock"  # a fixed name, so that failed attempts leave at most one object
        try:
            await self._bucket.put(probe, b"")
        except BucketForbidden, BucketFull:  # a start that cannot write can still watch the heartbeat
            return 0.0
        now_s = [item.modified_s for item in await self._bucket.list(PROBES) if item.name == probe]
        with suppress(BucketError):
            await self._bucket.delete([probe])
        own = await self._bucket.list(OWNERS, start_after=str(OwnerMarkerName(generation.number - 1)))
        written_s = [item.modified_s for item in own if item.name >= str(OwnerMarkerName(generation.number))]
        return max(0.0, now_s[0] - max(written_s)) if now_s and written_s else 0.0
