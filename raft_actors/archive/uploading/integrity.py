"""Notices, for the leader's upload loop, that the archive has lost an object which a restore would need.

For example, a bucket's expiry rule deletes the newest snapshot. There are two checks. An *inspection* lists the objects
of the newest restore point (tail.py), regularly and before a clean shutdown. A *verification* also reads them, before
the members' data is deleted.

A flaw that either finds counts as a loss only after a new *survey*, an analysed listing of the bucket, has confirmed
it. The uploader then repairs the archive with a new snapshot.

A check takes up to 11 requests on S3.

An inspection runs every 50 s. Older states that needed a lost object stay lost. So if a bucket expires objects after
two days or more, a running store loses only its older restore points, but a stopped store loses its archive.
"""

from __future__ import annotations

from math import inf

from raft_actors.archive.layout import Name
from raft_actors.archive.points import Flaw
from raft_actors.archive.survey import MISSING, Survey
from raft_actors.archive.tail import Tail
from raft_actors.archive.uploading.inputs import Context, Demand, EndCheck
from raft_actors.errors import ArchiveDamaged


class Integrity:
    def __init__(self, context: Context) -> None:
        self._context = context
        self.loss: ArchiveDamaged | None = None  # set until a new snapshot replaces the lost object
        self._damaged: Flaw | None = None  # an object of the newest restore point that is listed but unusable
        self._intact: set[Name] = set()  # objects that were read or written since the shutdown began
        self._inspected_s = -inf

    def inspect_due_s(self) -> float:
        return self._inspected_s + self._context.limits.inspect_every_s

    def is_inspected_for_shutdown(self, demand: Demand) -> bool:
        """Whether a shutdown is waiting, and an inspection has begun and finished since the shutdown began."""
        return self._inspected_s >= demand.ending_since_s  # `ending_since_s` is infinite while no shutdown waits

    async def inspect(self, tail: Tail) -> bool:
        """Returns False if an object is missing or has changed."""
        began_s = self._context.clock()
        if (flaw := await tail.find_changed(self._context.bucket)) is not None:
            self._suspect(flaw)
        self._inspected_s = began_s
        return flaw is None

    def has_unverified(self, tail: Tail | None, demand: Demand) -> bool:
        """Whether a shutdown asks for a verification, and an object of the newest restore point is still unread."""
        return demand.ending is EndCheck.VERIFIED and tail is not None and not self._intact.issuperset(tail.sizes_bytes)

    def verified_bytes(self, tail: Tail | None, demand: Demand) -> int:
        """How much of the newest restore point a shutdown's verification has found intact; 0 without one."""
        if demand.ending is not EndCheck.VERIFIED or tail is None:
            return 0
        return sum(size_bytes for name, size_bytes in tail.sizes_bytes.items() if name in self._intact)

    async def verify_batch(self, tail: Tail) -> bool:
        """Returns False if an object is missing or damaged."""
        if isinstance(read := await tail.read_batch(self._context.bucket, self._intact, self._context.limits), Flaw):
            self._suspect(read)
            return False
        self._intact.update(read)
        return True

    def note_written(self, name: Name, demand: Demand) -> None:
        if demand.ending is not None:
            self._intact.add(name)

    def _suspect(self, flaw: Flaw) -> None:
        self._damaged = None if flaw.why == MISSING else flaw  # a survey sees for itself what is missing

    def confirmed_flaw(self, found: Survey) -> Flaw | None:
        """Returns a missing or damaged object that the archive still needs, according to this survey.

        A survey finds missing objects, but cannot see damage. So the damaged object that an earlier check found is
        remembered, and is forgotten only when the newest restore point no longer includes it.
        """
        point = found.newest
        if point is None or self._damaged is None or self._damaged.name not in map(str, point.objects()):
            self._damaged = None
        return self._damaged or next(iter(found.losses), None)

    def set_loss(self, flaw: Flaw | None) -> str | None:
        """Sets or clears `loss`. Returns a description of the flaw, if there is one."""
        if flaw is None:
            self.loss = None
            return None
        what = f"in the archive at {self._context.bucket.uri}, {flaw}"
        self.loss = ArchiveDamaged(
            f"{what}; a new snapshot is being uploaded to repair the archive: check what else writes there",
            name=flaw.name,
            point=None,
        )
        return what
