"""What must be true of the bucket at every moment, and of every store that comes out of it.

After each change of the bucket the checks restore it in memory. So each world also covers the death of all its clusters
at each of those moments.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from dataclasses import dataclass, field

from raft_actors.copy.beginning import decide
from raft_actors.copy.bucket import complete
from raft_actors.copy.layout import LIVES, OWNERS, Life, Listing, ManifestName, RecordName
from raft_actors.copy.limits import CopyLimits
from raft_actors.copy.survey import Point, Survey, survey
from raft_actors.errors import CopyDamaged
from tests.simulation.copies.bucket import Inspection, Objects
from tests.simulation.copies.history import History, history_at
from tests.simulation.sim.checks.violation import Violation


def require(holds: object, rule: str, text: str) -> None:
    if not holds:
        raise Violation(rule, text)


@dataclass(eq=False)
class Store:
    """What is known of the members that share one cluster id."""

    name: str
    cluster_id: bytes
    history: History = field(default_factory=History)
    """All that they have committed, with what they began from."""
    replaces_before: int = 0
    """A user has asked that this store, or one that it continues, replace the owners below this number."""
    origin: bytes | None = None
    """The cluster id of the created store that it descends from; None: it was created itself."""
    above: int = 0
    """Its versions must be above this."""
    flushed: dict[int, History] = field(default_factory=dict)
    """The longest history that a flush has covered, by the owner number under which it returned."""


class Checks:
    def __init__(self, objects: Objects, limits: CopyLimits, counts: Counter[str]) -> None:
        self._objects, self._limits, self._counts = objects, limits, counts
        self._bucket = Inspection(objects)
        self.stores: dict[bytes, Store] = {}
        self._histories: dict[Point, History] = {}
        self._newest: Point | None = None
        self._snapshots: dict[ManifestName, float] = {}
        """When each snapshot of the life that counted was written, also if it is gone."""
        self._writes: dict[int, str] = {}
        """The store that has given each version."""
        self.has_seen_a_deletion = self.is_deleting = False

    def survey(self) -> Survey:
        return complete(survey(self._bucket))

    def record_of(self, store: Store) -> RecordName | None:
        return Listing(complete(self._bucket.list(OWNERS))).life_of(store.cluster_id)

    def store_of(self, listing: Listing, life: Life) -> Store:
        records = [record for record in listing.records if record.life == life]
        require(len(records) == 1, "one cluster for each life", f"{life} has the records {records}")
        return self.stores[records[0].cluster_id]

    def highest_flushed_version(self, origin: bytes) -> int:
        """Of one store's lives. Another store that takes the path goes on with its own numbers (ADR 39)."""
        lives = [store for store in self.stores.values() if origin in (store.origin, store.cluster_id)]
        return max((each.version for store in lives for each in store.flushed.values()), default=0)

    # -- what clusters report -----------------------------------------------------------------------------------------

    def applied(self, store: Store, history: History) -> None:
        """A member of the store has this state."""
        if store.history.extends(history):
            return
        require(history.extends(store.history), "one history", f"{store.name} has {history} after {store.history}")
        store.history = history
        first = self._writes.setdefault(history.version, store.name)
        require(first == store.name, "numbers never repeat", f"{first} and {store.name} gave {history.version}")
        require(history.version > store.above, "numbers rise", f"{store.name}: {history.version} <= {store.above}")

    def flushed(self, store: Store, history: History) -> None:
        """A flush has returned. `history` was acknowledged before it was called."""
        record = self.record_of(store)
        require(record, "a flush is in every later restore", f"the path has no record of {store.name}")
        assert record is not None
        number = record.life.number
        store.flushed[number] = max(history, store.flushed.get(number, history))
        self.audit()

    def serves(self, store: Store) -> None:
        """The first member takes callers, after a start that could read the path."""
        record, life = self.record_of(store), self.survey().life
        counts = record is not None and life is not None and life.number >= record.life.number
        require(counts, "a life counts before it serves", f"{store.name} serves as {record}; a restore takes {life}")

    def restored(self, store: Store, found: Survey, point: Point, history: History) -> None:
        """A start has read this point for a new store."""
        self._require_prefix(found, point, history)
        assert found.life is not None
        source = self.store_of(found.listing, point.life)
        store.origin = source.origin or source.cluster_id
        store.history, store.above = history, self.highest_flushed_version(store.origin)
        store.replaces_before = self.store_of(found.listing, found.life).replaces_before

    def recovered(self, store: Store, source: Store, history: History) -> None:
        """A recovery has read this from a member of `source`. It may end in writes that were never committed."""
        store.origin = source.origin or source.cluster_id
        store.history, store.above = history, self.highest_flushed_version(store.origin)
        store.replaces_before = source.replaces_before

    def set_aside(self, store: Store, found: Survey) -> None:
        """A start has preferred the copy to a majority's directories."""
        is_its_own = found.life is None or self.store_of(found.listing, found.life) is store
        require(not is_its_own, "local data wins", f"{store.name} is set aside, and no other store has gone on")

    # -- the bucket ---------------------------------------------------------------------------------------------------

    def audit(self) -> History | None:
        """Checks what a restore would give now, and every other point that is listed. Returns the former."""
        found = self.survey()
        self._counts["audits"] += 1
        if self._audit_deletion(found):
            return None
        if found.life is None:
            lost = [store.name for store in self.stores.values() if any(each.words for each in store.flushed.values())]
            require(not lost, "a flush is in every later restore", f"a start would begin empty after flushes of {lost}")
            return None
        require(found.newest, "the copy can be restored", f"owner {found.life.number}: {found.flaws}")
        assert found.newest is not None
        for point in found.points:
            self._history_at(found, point)
        self._count_cases(found.newest)
        self._snapshots |= {name: found.listing.objects[name].modified_s for name in found.own_snapshots()}
        history = self._history_at(found, found.newest)
        self._require_flushes(self.store_of(found.listing, found.life), found.life.number, history)
        return history

    def _audit_deletion(self, found: Survey) -> bool:
        """Returns whether a deletion is under way. Until the path is empty, no start may take what is left."""
        if found.owner is not None and found.owner.deleting:
            self.has_seen_a_deletion = self.is_deleting = True
        elif self.is_deleting and not found.listing.objects:
            self.is_deleting, self._newest = False, None
            self._snapshots.clear()
            for store in self.stores.values():
                store.flushed.clear()
        if self.is_deleting:
            with contextlib.suppress(CopyDamaged):
                require(
                    not decide(found), "a deletion is all or nothing", f"a start would take {sorted(self._objects)}"
                )
        return self.is_deleting

    def deleted(self, name: ManifestName, now_s: float) -> None:
        """A whole snapshot of the present life may go only if it is neither among the newest, nor its hour's last."""
        found, limits = self.survey(), self._limits
        if (
            self.is_deleting
            or name.upload.life != found.life
            or not all(part in found.listing for part in name.parts())
        ):
            return
        hour = self._snapshots[name] // limits.hour_s
        newer_hours = [written_s // limits.hour_s for other, written_s in self._snapshots.items() if other > name]
        require(len(newer_hours) >= limits.snapshots_kept, "the newest snapshots stay", f"{name} is deleted")
        older_hours = [self._snapshots[other] // limits.hour_s for other in found.own_snapshots() if other < name]
        self._counts["hourly snapshot kept"] += any(older < hour for older in older_hours)
        is_recent = hour > now_s // limits.hour_s - limits.hours_kept
        require(hour in newer_hours or not is_recent, "each hour keeps a snapshot", f"{name} is deleted")

    def _count_cases(self, newest: Point) -> None:
        before, self._newest = self._newest, newest
        if before is not None and before != newest:
            pieces, upload, counts = newest.pieces, newest.snapshot.upload, self._counts
            counts["snapshot behind a gap"] += before.life == upload.life and before.last.index < upload.index
            ends = [upload.index, *(piece.index for piece in pieces)]
            counts["overlap restored"] += any(piece.first <= end for piece, end in zip(pieces, ends, strict=False))
            counts["point of three lives restored"] += len({upload.life, *(piece.life for piece in pieces)}) >= 3

    def _require_flushes(self, heir: Store, number: int, history: History) -> None:
        """`heir` has this history as the owner `number`. It must hold all flushes that no user has given up."""
        for store in self.stores.values():
            for flushed_by, covered in store.flushed.items():
                is_held = history.extends(covered) and (flushed_by <= number or not covered.words)
                require(
                    is_held or flushed_by < heir.replaces_before,
                    "a flush is in every later restore",
                    f"{store.name} flushed {covered} as owner {flushed_by}; {heir.name} has {history} as {number}",
                )

    def _history_at(self, found: Survey, point: Point) -> History:
        if point not in self._histories:
            try:
                history = self._histories[point] = history_at(self._bucket, found, point)
            except CopyDamaged as damage:
                raise Violation("every listed point restores", str(damage)) from damage
            self._require_prefix(found, point, history)
            self._counts["points restored in memory"] += 1
        return self._histories[point]

    def _require_prefix(self, found: Survey, point: Point, history: History) -> None:
        store = self.store_of(found.listing, point.life)
        text = f"{point.name} has {history}, and {store.name} has committed {store.history}"
        require(store.history.extends(history), "a restore is a prefix", text)

    # -- at rest ------------------------------------------------------------------------------------------------------

    def require_bounded(self) -> None:
        """The owner has cleaned up, and nothing is on its way."""
        found, limits = self.survey(), self._limits
        listing, own = found.listing, found.own_snapshots()
        newest, second = own[-1].upload, own[-2].upload if len(own) > 1 else None
        behind = [piece for piece in listing.pieces if (piece.life, piece.index) > (newest.life, newest.index)]
        unused = [
            piece
            for piece in listing.pieces
            if (piece.life, piece.index) <= (newest.life, second.index if second else 0)
            and not (piece in found.record.pieces and found.record.base in listing.manifests)
        ]
        uploads = {part.upload for part in listing.parts} | {manifest.upload for manifest in listing.manifests}
        needed = {point.snapshot.upload for point in found.points}
        orphans = [upload for upload in uploads - needed if (upload.life, upload.index) < (newest.life, newest.index)]
        for what, count, count_max in (
            ("snapshots that are no point", len(orphans), 0),
            ("snapshots", len(uploads), limits.snapshots_kept + limits.hours_kept + 1),
            ("pieces behind the newest snapshot", len(behind), limits.snapshot_pieces),
            ("pieces that no point needs", len(unused), 0),
            ("objects of owners", sum(name.startswith(OWNERS) for name in self._objects), 3 * listing.highest_owner),
            ("other objects", len(self._objects) - len(listing.objects), 1),
        ):
            require(count <= count_max, "the copy is bounded", f"{count} {what}: {sorted(self._objects)}")

    def require_damage_is_noticed(self, rng: random.Random, count: int) -> None:
        """Loses or damages one object at a time, of a copy at rest. A restore has it all, or names a way back."""
        whole = self.audit()
        for name in rng.sample(sorted(self._objects), min(count, len(self._objects))):
            objects = dict(self._objects)
            data, written_s = objects.pop(name)
            if is_flipped := data and rng.random() < 0.4:
                at = rng.randrange(len(data))
                objects[name] = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], written_s
            what = f"{name} is {'damaged' if is_flipped else 'missing'}"
            bucket = Inspection(objects)
            found = complete(survey(bucket))
            require(found.life, "never empty in silence", what)
            try:
                history = history_at(bucket, found, found.choose(None))
            except CopyDamaged as refusal:
                self._counts["damage refused"] += 1
                if refusal.point is not None:
                    history_at(bucket, found, found.choose(refusal.point))
            else:
                self._counts["damage cost nothing"] += name.startswith(LIVES)
                require(history == whole, "never older in silence", f"{what}: {history} of {whole}")
