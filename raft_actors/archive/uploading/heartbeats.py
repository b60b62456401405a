"""Writes the archive's *heartbeat*: a small object that shows that the group is alive, and how far it has uploaded.

A start on another cluster watches this object, to learn whether it may take the archive over (archive/owners.py). So
the leader's upload loop rewrites the heartbeat regularly, each time with a new random `nonce`, and sooner if its
content has changed. The last heartbeat of a clean shutdown has `ended` set, so that the next start need not wait.

A heartbeat also announces the *horizon*: the earliest time that can still be restored after old objects are deleted.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf

from raft_actors.archive.formats import Heartbeat, encode_heartbeat
from raft_actors.archive.layout import HeartbeatName, Name, RecordName, random_id
from raft_actors.archive.retention import horizon_after
from raft_actors.archive.survey import Survey
from raft_actors.archive.uploading.inputs import Context


class Heartbeats:
    def __init__(self, context: Context) -> None:
        self._context = context
        # `_next` and `_written` are kept with an empty nonce, so they differ only if there is something new to report.
        self._next = Heartbeat(nonce="")  # what the next heartbeat will say
        self._written: Heartbeat | None = None  # what the last heartbeat said
        self._written_s = -inf

    @property
    def reached_index(self) -> int:
        """The highest index that the archive is known to have reached. It does not fall when an object is lost."""
        return self._next.index

    @property
    def has_ended(self) -> bool:
        return self._written is not None and self._written.ended

    @property
    def is_horizon_announced(self) -> bool:
        """Whether the written heartbeat says which times the planned clean-up makes unrestorable."""
        return self._written is not None and self._written.horizon == self._next.horizon

    def note_survey(self, found: Survey, start_id: str) -> None:
        self._next = replace(self._next, start_id=start_id, settings=found.settings, rollbacks=found.own.rollbacks)
        self.note_reached(found.required_index, 0 if found.heartbeat is None else found.heartbeat.snapshot_index)

    def note_reached(self, index: int, snapshot_index: int = 0) -> None:
        reached = self._next
        self._next = replace(
            reached, index=max(reached.index, index), snapshot_index=max(reached.snapshot_index, snapshot_index)
        )

    def note_clean_up(self, found: Survey, batches: list[list[Name]]) -> None:
        """Prepares to announce the earliest time that can still be restored once these objects are deleted."""
        self._next = replace(self._next, horizon=max(self._next.horizon, horizon_after(found, batches)))

    def due_s(self, *, ended: bool) -> float:
        """Returns when to write the next heartbeat. `ended`: whether it would record a clean shutdown.

        - At once (`-inf`): the first heartbeat, a change of `ended`, and any news after a shutdown was recorded.
        - After a short pause: other news, such as a higher index.
        - Without news: at the regular interval, or never (`inf`) once the shutdown is recorded.
        """
        heartbeat, last = replace(self._next, ended=ended), self._written
        if last is None or heartbeat.ended != last.ended or (heartbeat.ended and heartbeat != last):
            return -inf
        if heartbeat != last:
            return self._written_s + self._context.limits.heartbeat_pause_s
        return inf if heartbeat.ended else self._written_s + self._context.limits.heartbeat_every_s

    async def write(self, record: RecordName, *, ended: bool) -> None:
        name, heartbeat = HeartbeatName(record.generation), replace(self._next, ended=ended)
        data = encode_heartbeat(name, replace(heartbeat, nonce=random_id(self._context.rng)))
        await self._context.bucket.put(str(name), data)
        self._written, self._written_s = heartbeat, self._context.clock()
