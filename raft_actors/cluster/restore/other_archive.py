"""Reads the archive of another store, for a start with `RestoreConfig(source="s3://bucket/stores/prod")`.

`OtherArchive` finds the archive under that path, chooses the restore point, and retries during an outage of the bucket.
It takes no ownership and writes nothing, so the other store may keep running.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property

from raft_actors.archive.bucket import Bucket, complete
from raft_actors.archive.owners import has_owners
from raft_actors.archive.probes import on_node
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.starting import StartPlan, read_other_archive
from raft_actors.cluster.nodes import RayNode
from raft_actors.cluster.restore.attempt import RestoreAttempt
from raft_actors.cluster.restore.probing import name_of
from raft_actors.cluster.settings.options import NEWEST, GroupOptions
from raft_actors.errors import BucketForbidden


class OtherArchive:
    def __init__(self, options: GroupOptions, attempt: RestoreAttempt, wall_clock_us: Callable[[], int]) -> None:
        self._options, self._attempt, self._wall_clock_us = options, attempt, wall_clock_us

    @cached_property
    def bucket(self) -> Bucket:
        """The archive to restore from: the one with this group's name under `restore_from`, or `restore_from` itself if
        only that path holds an archive."""
        source = self._options.restore_from
        assert source is not None, "the store has no source to restore from"
        below, itself = (
            open_bucket(uri, source.storage_options, is_read_only=True)
            for uri in (source.uri(self._options.group), source.storage_path)
        )
        with suppress(BucketForbidden):  # the credentials may cover only the path with the group's name
            if not complete(has_owners(below)) and complete(has_owners(itself)):
                return itself
        return below

    def read[T](self, here: RayNode, use: Callable[[StartPlan], T]) -> T:
        """Chooses the restore point, and returns what `use` makes of it. Errors name the node `here`.

        `use` may be called more than once: after an outage, or if the archive's owner deletes the point meanwhile.
        """

        async def use_point(plan: StartPlan) -> T:
            found, _ = plan.restored()
            found.reject_future(wanted, self._wall_clock_us())
            return use(plan)

        wanted = None if self._options.restore_point == NEWEST else self._options.restore_point
        with on_node(name_of(here)):
            return self._attempt.with_retries(lambda: complete(read_other_archive(self.bucket, wanted, use_point)))
