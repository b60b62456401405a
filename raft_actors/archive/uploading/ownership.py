"""Handles two unusual situations in which the leader's upload loop finds that it does not own the archive.

A start of a group may upload only as the archive's *owner*. It becomes owner 7 by creating the *marker* object with
that number. It then writes a *record*, an object that says which Raft cluster uploads as owner 7. Normally the keeper
has both written before the members run (archive/owners.py). The two situations are:

1. The archive has no record of this start, because the bucket was unreachable at the start or was emptied since.
   `LateOwnership` then acquires ownership from within the leader.
2. The leader uploads as owner 7, and finds marker 8. `read_successor` says whether the leader has to stop.
"""

from __future__ import annotations

from contextlib import suppress

from raft_actors.archive.formats import Owner
from raft_actors.archive.layout import Generation, RecordName
from raft_actors.archive.owners import Waiting, cluster_of, read_owner
from raft_actors.archive.starting import LeaderStarter
from raft_actors.archive.uploading.inputs import Context
from raft_actors.errors import ArchiveRejected, ArchiveTooNew


class LateOwnership:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._starter: LeaderStarter | None = None
        """The attempt in progress, if any. It remembers how long the current owner's heartbeat has been silent."""

    async def acquire(self) -> RecordName:
        """Tries once to acquire ownership, without waiting. The upload loop retries. A call ends in one of four ways:

        - No other owner is running. The call writes this start's record, and returns the record's name.
        - The current owner may still be running. The call raises `ArchiveRejected`, and the next call keeps watching.
        - This group must not write to the archive. The call raises `ArchiveInUse` if another owner is running or has
          newer data, and otherwise another `ArchiveRejected`. A further call would begin a new attempt.
        - The bucket fails. The call raises `BucketError`.
        """
        cluster_id = self._context.genesis.cluster_id
        starter = self._starter = self._starter or LeaderStarter(self._context)
        try:
            plan = await starter.poll()
        except ArchiveRejected:
            self._starter = None
            raise
        if isinstance(plan, Waiting):
            raise ArchiveRejected(
                f"the archive at {self._context.bucket.uri} belongs to {plan.owner}, which may still be running: "
                "wait up to a minute, and uploads will begin if that store has stopped"
            )
        self._starter = None
        await plan.begin_generation(cluster_id)
        assert plan.ownership is not None, "a generation without ownership"
        return RecordName(plan.ownership.owner.generation, cluster_id)


async def read_successor(context: Context, number: int) -> Owner | None:
    """Returns the owner with the higher `number` if that owner supersedes this leader's group, and otherwise None.

    The higher marker may be this start's own, because its keeper or another of its leaders can acquire ownership again:

        the marker is from   the cluster in its record      result
        another start        any                            superseded
        this start           ours, or no record exists yet  None: the group continues under a higher number
        this start           another                        superseded: the keeper has restored the archive again
    """
    # If the marker's format is too new to read, only its number is known, and it counts as another start's marker.
    successor = Owner(generation=Generation(number, ""))
    with suppress(ArchiveTooNew):
        successor = await read_owner(context.bucket, number)
    is_own_start = successor.start_id == context.options.start_id
    if is_own_start and await cluster_of(context.bucket, successor.generation) in (None, context.genesis.cluster_id):
        return None
    return successor
