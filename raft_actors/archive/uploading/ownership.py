"""Lets a running leader become the archive's *owner*, and recognise a later owner that has superseded it.

Only the owner, one start of one group, may write to the archive (archive/owners.py). Usually the keeper has acquired
ownership before the members start. If the bucket was unreachable then, or was emptied since, the leader's upload loop
takes the same steps itself, with `LateOwnership`. When the loop finds an owner with a higher number, `read_successor`
says whether that is another cluster, or only this start again.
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
        """Kept between calls of `acquire` while it watches whether the current owner still runs."""

    async def acquire(self) -> RecordName:
        """Acquires ownership for a group that is already running, and returns the record of the new generation.

        Raises `ArchiveInUse` if another owner is running or has continued the archive, `ArchiveRejected` while that is
        undecided, and `BucketError`.
        """
        cluster_id = self._context.genesis.cluster_id
        starter = self._starter = self._starter or LeaderStarter(
            self._context.bucket,
            self._context.options,
            cluster_id,
            clock=self._context.clock,
            wall_clock_us=self._context.wall_clock_us,
            rng=self._context.rng,
            limits=self._context.limits,
        )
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
    """Returns the owner with this higher number, or None if that owner is this same start and cluster.

    The keeper or another leader of this start may have acquired ownership again. That supersedes the members only if
    the keeper has also restored the archive again, which creates another cluster.
    """
    successor = Owner(generation=Generation(number, ""))
    with suppress(ArchiveTooNew):
        successor = await read_owner(context.bucket, number)
    is_own_start = successor.start_id == context.options.start_id
    if is_own_start and await cluster_of(context.bucket, successor.generation) in (None, context.genesis.cluster_id):
        return None
    return successor
