"""What must be true of the bucket at every moment, and of every store that comes out of it.

After each change of the bucket the checks restore it in memory. So each world also covers the death of all its clusters
at each of those moments.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from raft_actors.archive.bucket import complete
from raft_actors.archive.formats import decode_record
from raft_actors.archive.layout import GENERATIONS, OWNERS, Generation, Listing, ManifestName, Name, RecordName
from raft_actors.archive.points import Point
from raft_actors.archive.starting import decide
from raft_actors.archive.survey import Survey, survey
from raft_actors.core.types import EntryId
from raft_actors.errors import ArchiveDamaged
from tests.simulation.archives.bucket import Inspection, Objects
from tests.simulation.archives.history import History, history_at
from tests.simulation.cluster.simulation import require
from tests.simulation.group.checks.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.archives.world import Options


@dataclass(eq=False)
class Store:
    """What is known of the members on one set of disks. A clone is another store with the same cluster id."""

    name: str
    cluster_id: bytes
    history: History = field(default_factory=History)
    """All that they have committed, with what they began from."""
    first_history: History = field(default_factory=History)
    """What they began from."""
    replaces_before: int = 0
    """A user has asked that this store, or one that it continues, replace the owners below this number."""
    origin: bytes | None = None
    """The cluster id of the created store that it descends from; None: it was created itself."""
    above: int = 0
    """Its versions must be above this."""
    flushed: dict[int, History] = field(default_factory=dict)
    """The longest history that a flush has covered, by the owner number under which it returned."""


class Moment(NamedTuple):
    """The last microsecond of a flush. A restore to that time must give a history between the other two."""

    time_us: int
    flushed: History
    committed: History
    is_promised: bool
    """False if objects have vanished since. The restore may then be rejected."""


class Checks:
    def __init__(self, objects: Objects, options: Options, now_us: Callable[[], int], counts: Counter[str]) -> None:
        self._objects, self._options, self._limits, self._counts = objects, options, options.limits, counts
        self._bucket, self._now_us = Inspection(objects), now_us
        self.stores: list[Store] = []
        self.starts: dict[str, Mapping[bytes, Store]] = {}
        """By the id of each start: the stores on its machines, by cluster id."""
        self._writers: dict[Generation, Store] = {}
        self._histories: dict[Point, History] = {}
        self._newest: Point | None = None
        self._moments: list[Moment] = []
        self._over_limit_before_us = 0.0
        """The byte limit may have removed the times before this one, and no others."""
        self._writes: dict[int, Store] = {}
        """The store that has given each version."""
        self.has_seen_a_deletion = self.is_deleting = False
        self.loss_count = 0
        self.is_harmed = False
        """Whether objects have vanished since the archive was last seen whole."""

    def survey(self) -> Survey:
        return complete(survey(self._bucket))

    def knows(self, store: Store) -> bool:
        return Listing(complete(self._bucket.list(OWNERS))).generation_of(store.cluster_id) is not None

    def generation_of(self, store: Store) -> Generation | None:
        """Returns the highest generation that this store has begun."""
        return max((generation for generation, writer in self._writers.items() if writer is store), default=None)

    def recorded(self, name: RecordName) -> None:
        """A generation's record has been written."""
        record = decode_record(name, self._objects[str(name)][0])
        store = self.starts[record.start_id][name.cluster_id]
        # A clone may be older than its original's take-over, which has replaced the archive for both.
        twins = (each for each in (store, *self._writers.values()) if each.cluster_id == store.cluster_id)
        store.replaces_before = max(each.replaces_before for each in twins)
        require(
            self._writers.setdefault(name.generation, store) is store,
            "one cluster for each generation",
            f"{name.generation}",
        )

    def uploads(self, store: Store, generation: Generation) -> None:
        """A member of this store is about to write an object of this generation."""
        writer = self._writers.get(generation, store)
        require(
            writer is store, "one cluster for each generation", f"{store.name} writes as {generation} of {writer.name}"
        )

    def lost(self) -> None:
        """Objects have vanished."""
        self.loss_count, self.is_harmed = self.loss_count + 1, True
        self._moments = [moment._replace(is_promised=False) for moment in self._moments]

    def highest_flushed_version(self, origin: bytes) -> int:
        """Of one store's generations. Another store that takes the path continues with its own numbers."""
        generations = [store for store in self.stores if origin in (store.origin, store.cluster_id)]
        return max((each.version for store in generations for each in store.flushed.values()), default=0)

    # -- what clusters report -----------------------------------------------------------------------------------------

    def applied(self, store: Store, history: History) -> None:
        """A member of the store has this state."""
        if store.history.extends(history):
            return
        require(history.extends(store.history), "one history", f"{store.name} has {history} after {store.history}")
        store.history = history
        first = self._writes.setdefault(history.version, store)
        is_unique = first.cluster_id == store.cluster_id  # a clone has its original's counter
        require(is_unique, "numbers never repeat", f"{first.name} and {store.name} gave {history.version}")
        require(history.version > store.above, "numbers rise", f"{store.name}: {history.version} <= {store.above}")

    def flushed(self, store: Store, history: History) -> None:
        """A flush has returned. `history` was acknowledged before it was called."""
        generation = self.generation_of(store)
        require(generation, "a flush is in every later restore", f"the path has no record of {store.name}")
        assert generation is not None
        store.flushed[generation.number] = max(history, store.flushed.get(generation.number, history))
        if self.audit() is not None and self.survey().listing.highest_owner == generation.number:
            self._moments.append(Moment(self._now_us() - 1, history, store.history, not self.loss_count))

    def ended(self, store: Store, history: History, loss_count: int) -> None:
        """A shutdown has marked the orderly end. `loss_count`: as it was when that shutdown began."""
        self.flushed(store, history)
        found = self.survey()
        is_exempt = loss_count != self.loss_count or self.is_deleting or found.generation != self.generation_of(store)
        require(found.newest or is_exempt, "a shutdown leaves a whole archive", f"{found.flaws}")

    def serves(self, store: Store) -> None:
        """The first member takes callers, after a start that could use the path."""
        own, generation = self.generation_of(store), self.survey().generation
        is_restorable = own is not None and generation is not None and generation.number >= own.number
        require(
            is_restorable,
            "a generation is restorable before it serves",
            f"{store.name} serves as {own}; a restore takes {generation}",
        )

    def drilled(self, found: Survey, point: Point, history: History, before: History | None) -> None:
        """A reader has restored this point. `before`: the newest state when it began."""
        self._require_prefix(point, history)
        is_replaced = found.generation is None or self._writers[found.generation].replaces_before
        require(not before or is_replaced or history.extends(before), "a drill is current", f"{history} of {before}")

    def restored(self, store: Store, found: Survey, point: Point, history: History) -> None:
        """A start has read this point for a new store."""
        self._require_prefix(point, history)
        assert found.generation is not None
        source = self._writers[point.generation]
        store.origin = source.origin or source.cluster_id
        store.history = store.first_history = history
        store.above = self.highest_flushed_version(store.origin)
        store.replaces_before = self._writers[found.generation].replaces_before

    def passed_over(self, store: Store, last: EntryId, found: Survey, point: Point) -> None:
        """A start has restored this point, unasked, beside a directory of `store` whose log ends at `last`."""
        assert found.generation is not None
        holds_more = self._writers[found.generation] is store and last > point.last
        require(not holds_more, "a restore takes the source that holds most", f"{store.name} has {last}: {point.name}")

    def recovered(self, store: Store, source: Store, history: History) -> None:
        """A restore has read this from a member of `source`. It may end in writes that were never committed."""
        store.origin = source.origin or source.cluster_id
        store.history = store.first_history = history
        store.above = self.highest_flushed_version(store.origin)
        store.replaces_before = source.replaces_before

    def quarantine(self, store: Store, found: Survey) -> None:
        """A start has preferred the archive to a majority's directories."""
        is_its_own = found.generation is None or self._writers[found.generation] is store
        require(not is_its_own, "local data wins", f"{store.name} is quarantined, and no other store has gone on")

    def suspected(self, stores: Sequence[Store]) -> None:
        """A start has rejected these stores' directories, because a clone of them may have written the archive."""
        ids = {store.cluster_id for store in stores}
        has_clone = any(each.cluster_id in ids and each not in stores for each in self._writers.values())
        require(has_clone, "local data wins", f"{stores} is rejected, and no clone of it has used the path")

    # -- the bucket ---------------------------------------------------------------------------------------------------

    def audit(self) -> History | None:
        """Checks what a restore would give now, and every other point that is listed. Returns the former."""
        found = self.survey()
        self._counts["audits"] += 1
        if self._audit_deletion(found):
            return None
        self._note_excess(found)
        if found.generation is None:
            lost = [store.name for store in self.stores if any(each.words for each in store.flushed.values())]
            require(not lost, "a flush is in every later restore", f"a start would begin empty after flushes of {lost}")
            return None
        if self.is_harmed and found.newest is None:
            return None
        self.is_harmed = self.is_harmed and bool(found.losses)
        require(found.newest, "the archive can be restored", f"owner {found.generation.number}: {found.flaws}")
        assert found.newest is not None
        for point in found.points:
            self._history_at(found, point)
        self._count_cases(found.newest)
        history = self._history_at(found, found.newest)
        self._require_flushes(self._writers[found.generation], found.generation.number, history)
        return history

    def _note_excess(self, found: Survey) -> None:
        """Finds the newest state that exceeds the byte limit together with all later states. The objects of the newest
        restore point do not count."""
        bytes_max = self._options.retain_bytes_max
        if bytes_max is None or found.newest is None:
            return
        exempt = set(found.newest.objects())
        needed: set[Name] = set()
        for state in reversed(found.timeline.states()):
            source = state.point() if state.is_restorable else state.source
            needed.update(source.objects() if isinstance(source, Point) else [source])
            if found.listing.size_bytes(needed - exempt) > bytes_max:
                self._over_limit_before_us = max(self._over_limit_before_us, min(state.until_us, self._now_us()))
                return

    def _audit_deletion(self, found: Survey) -> bool:
        """Returns whether a deletion is under way. Until the path is empty, no start may take what is left."""
        if found.owner is not None and found.owner.deleting:
            self.has_seen_a_deletion = self.is_deleting = True
        elif self.is_deleting and not found.listing.objects:
            self.is_deleting, self._newest = False, None
            self._moments.clear()
            for store in self.stores:
                store.flushed.clear()
        if self.is_deleting:
            with contextlib.suppress(ArchiveDamaged):
                require(
                    not decide(found), "a deletion is all or nothing", f"a start would take {sorted(self._objects)}"
                )
        return self.is_deleting

    def deleted(self, name: ManifestName) -> None:
        """A whole snapshot may go only if it is not among the newest, and if it is old or not its hour's last."""
        found, limits, upload = self.survey(), self._limits, name.upload
        if self.is_deleting or self.loss_count or not all(part in found.listing for part in name.parts()):
            return
        if not any(
            each.generation == upload.generation and each.record is not None for each in found.generations.values()
        ):
            return
        newer = [other.upload for other in found.listing.manifests if other > name]
        require(len(newer) >= limits.snapshots_kept, "the newest snapshots stay", f"{name} is deleted")
        # A snapshot's time in the timeline may be a little before that in its name.
        hours = {(each.time_us - before_s * 10**6) // (limits.hour_s * 1e6) for each in newer for before_s in (0, 30)}
        is_recent = upload.time_us > self._now_us() - (self._options.retain_s - 30) * 1e6
        if is_recent and self._options.has_right_clocks:
            own_hours = {(upload.time_us - before_s * 10**6) // (limits.hour_s * 1e6) for before_s in (0, 30)}
            require(hours & own_hours, "each hour keeps a snapshot", f"{name} is deleted")

    def require_moments(self) -> None:
        """Each time at which a flush returned restores its own state, or is rejected because that state may be gone."""
        options, found = self._options, self.survey()
        if self.is_deleting or not options.has_right_clocks:
            return
        spans = found.timeline.spans()
        for moment in self._moments:
            point = found.timeline.at(moment.time_us)
            is_recent = moment.time_us > self._now_us() - options.retain_s * 1e6
            is_spanned = any(span.from_us <= moment.time_us <= (span.to_us or moment.time_us) for span in spans)
            require(is_spanned == (point is not None), "the listed spans are true", f"{moment}: {point}")
            if point is None:
                may_be_gone = not (is_recent and moment.is_promised) or moment.time_us < self._over_limit_before_us
                require(may_be_gone, "a state stays for retain_s", f"{moment} cannot be restored")
                self._counts["recent time removed" if is_recent and moment.is_promised else "old time rejected"] += 1
            else:
                history = self._history_at(found, point)
                is_right = history.extends(moment.flushed) and moment.committed.extends(history)
                require(is_right, "a time gives its own state", f"{point.name} has {history} for {moment}")
                self._counts["time of an earlier generation restored"] += point.generation != found.generation

    def _count_cases(self, newest: Point) -> None:
        before, self._newest = self._newest, newest
        if before is not None and before != newest:
            segments, upload, counts = newest.segments, newest.snapshot.upload, self._counts
            counts["snapshot behind a gap"] += (
                before.generation == upload.generation and before.last.index < upload.index
            )
            ends = [upload.index, *(segment.index for segment in segments)]
            counts["overlap restored"] += any(
                segment.first <= end for segment, end in zip(segments, ends, strict=False)
            )
            counts["point of three generations restored"] += (
                len({upload.generation, *(segment.generation for segment in segments)}) >= 3
            )

    def _require_flushes(self, heir: Store, number: int, history: History) -> None:
        """`heir` has this history as the owner `number`. It must hold all flushes that no user has given up."""
        for store in self.stores:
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
            except ArchiveDamaged as damage:
                raise Violation("every listed point restores", str(damage)) from damage
            self._require_prefix(point, history)
            self._counts["points restored in memory"] += 1
        return self._histories[point]

    def _require_prefix(self, point: Point, history: History) -> None:
        store = self._writers[point.generation]
        text = f"{point.name} has {history}, and {store.name} has committed {store.history}"
        require(store.history.extends(history), "a restore is a prefix", text)

    # -- at rest ------------------------------------------------------------------------------------------------------

    def require_bounded(self) -> None:
        """The owner has been idle for `retain_s` and has cleaned up, and nothing is on its way."""
        found, limits = self.survey(), self._limits
        listing, own = found.listing, found.own.snapshots
        newest, second = own[-1].upload, own[-2].upload if len(own) > 1 else None
        ranges = {
            (segment.generation, segment.index, segment.first) for segment in listing.segments
        }  # a retry has another time
        behind = [each for each in ranges if each[:2] > (newest.generation, newest.index)]
        inherited = () if second is not None or found.own.inherited is None else found.own.inherited.segments
        unused = [
            segment
            for segment in listing.segments
            if (segment.generation, segment.index) < (newest.generation, second.index if second else 0)
            and segment not in inherited
        ]
        uploads = {part.upload for part in listing.parts} | {manifest.upload for manifest in listing.manifests}
        needed = {point.snapshot.upload for point in found.points}
        orphans = [upload for upload in uploads - needed if upload < newest]
        # A state that a wrong clock has stamped with tomorrow's date stays until tomorrow.
        old_max = 0 if self._options.has_right_clocks else len(listing.objects)
        for what, count, count_max in (
            ("snapshots that are no point", len(orphans), 0),
            ("snapshots", len(uploads), limits.snapshots_kept + 2 + old_max),
            ("segments behind the newest snapshot", len(behind), limits.snapshot_segments),
            ("segments that no point needs", len(unused), old_max),
            ("objects of owners", sum(name.startswith(OWNERS) for name in self._objects), 3 * listing.highest_owner),
            ("other objects", len(self._objects) - len(listing.objects), 1),
        ):
            require(count <= count_max, "the archive is bounded", f"{count} {what}: {sorted(self._objects)}")

    def require_damage_is_noticed(self, rng: random.Random, count: int) -> None:
        """Loses or damages one object at a time, of an archive at rest. A restore has it all, or names a way back."""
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
            require(found.generation, "never empty in silence", what)
            try:
                history = history_at(bucket, found, found.choose(None))
            except ArchiveDamaged as rejection:
                self._counts["damage rejected"] += 1
                if rejection.point is not None:
                    history_at(bucket, found, found.choose(rejection.point))
            else:
                self._counts["damage cost nothing"] += name.startswith(GENERATIONS)
                require(history == whole, "never older in silence", f"{what}: {history} of {whole}")
