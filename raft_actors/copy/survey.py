"""Lists a copy, and finds the life that counts, its points of return, and what is missing. It changes nothing.

See also: damage within an object, which only reading finds (reading.py).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from raft_actors.copy.bucket import Bucket
from raft_actors.copy.formats import BadObject, Owner, Record, Sign, decode_owner, decode_record, decode_sign
from raft_actors.copy.layout import (
    LIVES,
    OWNERS,
    ClaimName,
    Life,
    Listing,
    ManifestName,
    Name,
    PieceName,
    SignName,
    Upload,
    end_of,
)
from raft_actors.core.types import EntryId
from raft_actors.errors import CopyDamaged, CopyForeign, NoSuchPoint

_LISTINGS_MAX: Final = 3
_EARLIER_LIVES_MAX: Final = 32
"""How far a survey searches behind a life whose record is lost."""


class Flaw(NamedTuple):
    """An object that is missing or damaged."""

    name: str
    why: str

    def __str__(self) -> str:
        return f"{self.name} {self.why}"


@dataclass(frozen=True, slots=True)
class Point:
    """A point of return: a snapshot, and the pieces of the log that lead on from it without a hole."""

    snapshot: ManifestName
    pieces: tuple[PieceName, ...] = ()

    @property
    def life(self) -> Life:
        """The life that wrote its last entry."""
        return self._end.life

    @property
    def last(self) -> EntryId:
        """Its last entry."""
        return end_of(self._end)

    @property
    def name(self) -> str:
        """What a user chooses it by: the owner number, the last index, and the start of its snapshot's id."""
        return f"{self.life.number}-{self.last.index}-{self.snapshot.upload.id[:6]}"

    def objects(self) -> list[Name]:
        """Returns the objects that a restore reads, in order."""
        return [self.snapshot, *self.snapshot.parts(), *self.pieces]

    @property
    def _end(self) -> PieceName | Upload:
        return self.pieces[-1] if self.pieces else self.snapshot.upload


def _age_order(point: Point) -> tuple[Life, int, ManifestName]:
    """The life comes first, because one that began from an earlier point has lower indexes."""
    return point.life, point.last.index, point.snapshot


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """What one listing says about a copy."""

    uri: str
    listing: Listing
    owner: Owner | None = None
    """The highest claim, if it can be read. Its life may not count yet."""
    life: Life | None = None
    """The highest life that counts, or the one that was asked for. None: the path holds no data."""
    record: Record = field(default_factory=Record)
    """That life's record."""
    sign: Sign | None = None
    """That life's sign."""
    required_index: int = 0
    """The index that this life's copy is known to have reached."""
    unreadable: tuple[Flaw, ...] = ()
    """Those of claim, record and sign that are missing or damaged."""

    @property
    def newest(self) -> Point | None:
        """The point that holds all that was uploaded. None: there is no data, or the copy is damaged."""
        best = self.best()
        return best if best is not None and self._is_current(best) and best.last.index >= self.required_index else None

    @property
    def points(self) -> list[Point]:
        """The points of return, the newest first: the log's end, that of the life before, and each snapshot."""
        points = {Point(route.snapshot) for route in self._routes()} | {self.best(), self._previous()}
        return sorted((point for point in points if point is not None), key=_age_order, reverse=True)

    @property
    def flaws(self) -> list[Flaw]:
        """What the listing shows to be wrong. A restore loses nothing if `newest` is there."""
        flaws = list(self.unreadable)
        own = self.own_snapshots()
        for snapshot in own:
            flaws[:0] = [Flaw(str(part), "is missing") for part in snapshot.parts() if part not in self.listing][:1]
        signed = 0 if self.sign is None else self.sign.snapshot_index
        if signed > max((snapshot.upload.index for snapshot in own), default=0):
            flaws.append(Flaw(f"{LIVES}/{self.life}/snapshot-{signed:016d}-*.manifest-*", "is missing"))
        if self.required_index and self.newest is None:
            flaws += self._holes()
        return flaws

    def as_record(self, *, continues: bool) -> Record:
        """Returns the record of a life that follows this survey."""
        best = self.best()
        return Record(
            snapshots=tuple(sorted({point.snapshot for point in self.points})),
            base=None if best is None else best.snapshot,
            pieces=() if best is None else best.pieces,
            continues=continues,
        )

    def written_s(self, point: Point) -> float:
        """Returns when a point's last object was written, in seconds since 1970 by the bucket's clock."""
        return self.listing.objects[point.pieces[-1] if point.pieces else point.snapshot].modified_s

    def own_snapshots(self) -> list[ManifestName]:
        """Returns the manifests of the life that counts, the oldest first; their parts may be missing."""
        return [snapshot for snapshot in self.listing.manifests if snapshot.upload.life == self.life]

    def own_pieces(self) -> list[PieceName]:
        """Returns the pieces of the life that counts, by their first index."""
        return [piece for piece in self.listing.pieces if piece.life == self.life]

    def best(self, without: Collection[str] = ()) -> Point | None:
        """Returns the latest point that needs none of these objects."""
        return max(self._routes(without), key=_age_order, default=None)

    def choose(self, name: str | None) -> Point:
        """Returns the point of this name, or the newest. Raises `NoSuchPoint`, `CopyDamaged`."""
        if name is None and self.life is not None:
            if (newest := self.newest) is None:
                raise self.damaged(*self.flaws[:3])
            return newest
        for route in self._routes():
            for count in range(len(route.pieces) + 1):
                if (point := Point(route.snapshot, route.pieces[:count])).name == name:
                    return point
        names = [point.name for point in self.points]
        raise NoSuchPoint(
            f"the copy at {self.uri} has no point {name!r}: choose one of {', '.join(names)}"
            if names
            else f"there is no copy to restore at {self.uri}: check the path and the name",
            points=names,
        )

    def damaged(self, *flaws: Flaw) -> CopyDamaged:
        """Returns the refusal that names these flaws, and the best point that needs none of their objects."""
        best = self.best(without={flaw.name for flaw in flaws})
        advice = (
            "no other point is left: put the object back, or delete the copy to begin empty"
            if best is None
            else f"put the object back, or choose the point {best.name}, which ends at index {best.last.index} of "
            f"owner {best.life.number}, with restore_point= (--restore-point)"
        )
        return CopyDamaged(
            f"the copy at {self.uri} cannot be restored, because {' and '.join(map(str, flaws))}; {advice}",
            name=flaws[0].name,
            point=None if best is None else best.name,
        )

    def refuse_foreign(self) -> None:
        """Raises `CopyForeign` if the path holds other files. A later release may add names in a copy's own folders."""
        tolerated = (f"{OWNERS}/", f"{LIVES}/") if self.listing.highest_owner else ()
        if foreign := [name for name in self.listing.unknown if not name.startswith(tolerated)]:
            raise CopyForeign(
                f"{self.uri} holds files that are no part of a copy, such as {foreign[0]!r}: move them away, or choose "
                "another storage_path or name",
                name=foreign[0],
            )

    def _routes(self, without: Collection[str] = ()) -> Iterator[Point]:
        """Yields each usable snapshot with all the log that follows it."""
        pieces = [piece for piece in self.own_pieces() if str(piece) not in without]
        for snapshot in self.own_snapshots():
            if self._is_usable(snapshot, without):
                yield Point(snapshot, _cover(pieces, snapshot.upload.index))
        if (previous := self._previous(without)) is not None:
            goes_on = self.record.continues and previous.pieces == self.record.pieces
            yield Point(previous.snapshot, previous.pieces + (_cover(pieces, previous.last.index) if goes_on else ()))
        for snapshot in self.record.snapshots:
            if snapshot != self.record.base and self._is_usable(snapshot, without):
                yield Point(snapshot)

    def _previous(self, without: Collection[str] = ()) -> Point | None:
        """Returns the point that the record names, up to its first missing piece."""
        base, pieces = self.record.base, self.record.pieces
        if base is None or not self._is_usable(base, without):
            return None
        lost = (at for at, piece in enumerate(pieces) if piece not in self.listing or str(piece) in without)
        return Point(base, pieces[: next(lost, len(pieces))])

    def _is_usable(self, snapshot: ManifestName, without: Collection[str]) -> bool:
        return self.listing.is_complete(snapshot) and not any(name.startswith(str(snapshot.upload)) for name in without)

    def _is_current(self, point: Point) -> bool:
        """Whether the point lies in the history of the life that counts."""
        record = self.record
        is_base = record.continues and (point.snapshot, point.pieces) == (record.base, record.pieces)
        return is_base or point.life == self.life

    def _holes(self) -> list[Flaw]:
        """Names what keeps the best point from being the newest."""
        best, base = self.best(), self.record.base
        if best is not None and self._is_current(best):
            return [Flaw(f"{LIVES}/{self.life}/log-{best.last.index + 1:016d}-*", "is missing")]
        inherited = Point(base, self.record.pieces).objects() if base is not None and self.record.continues else []
        missing = [str(name) for name in inherited if name not in self.listing and not self.own_snapshots()]
        return [Flaw(missing[0] if missing else f"{LIVES}/{self.life}/snapshot-*.manifest-*", "is missing")]


def _cover(pieces: Sequence[PieceName], index: int) -> tuple[PieceName, ...]:
    """Returns few pieces that lead on from `index` as far as possible. `pieces` are sorted by their first index."""
    chosen: list[PieceName] = []
    before = index  # where the cover ends without its last piece
    for piece in pieces:
        if piece.first > index + 1:
            break
        if piece.index > index:
            if chosen and piece.first <= before + 1:
                chosen.pop()
            else:
                before = index
            chosen.append(piece)
            index = piece.index
    return tuple(chosen)


async def survey(bucket: Bucket, of: Life | None = None) -> Survey:
    """Surveys the highest life that counts, or the life `of`. Raises `BucketError`, `CopyNewer`.

    A listing beside a running upload may show an object and miss an earlier one. That one was there before the listing
    ended, so the next listing must reach as far as the first one showed, and no further.
    """
    found = await _survey_once(bucket, of)
    for _ in range(_LISTINGS_MAX - 1):
        if not found.flaws:
            break
        before, found = found, await _survey_once(bucket, of)
        if found.life == before.life:
            found = replace(found, required_index=before.required_index)
    return found


async def _survey_once(bucket: Bucket, of: Life | None) -> Survey:
    listing = Listing(await bucket.list())
    found = Survey(uri=bucket.uri, listing=listing)
    if listing.highest_owner:
        claim = ClaimName(listing.highest_owner)
        try:
            found = replace(found, owner=decode_owner(claim, await bucket.get(str(claim))))
        except BadObject as why:
            found = replace(found, unreadable=(Flaw(str(claim), str(why)),))
    if of is not None:
        return await _survey_life(bucket, found, of)
    return await _first_that_counts(bucket, found, listing.lives())


async def _first_that_counts(bucket: Bucket, found: Survey, lives: Sequence[Life]) -> Survey:
    """A life counts once its copy has reached an index. One whose record is damaged may have, by that record."""
    for at, life in enumerate(lives):
        counted = await _survey_life(bucket, found, life)
        lost = [flaw for flaw in counted.unreadable if flaw.name.endswith(".life")]
        if counted.required_index or (lost and any(name.life == life for name in found.listing.records)):
            if lost:  # the points of the life before can still be chosen
                before = await _first_that_counts(bucket, found, lives[at + 1 :][:_EARLIER_LIVES_MAX])
                return replace(counted, record=before.as_record(continues=False))
            return counted
    return found


async def _survey_life(bucket: Bucket, found: Survey, life: Life) -> Survey:
    """Adds a life, its record and sign, and the index that all of them show it to have reached."""
    found, flaws = replace(found, life=life), []
    name = next((name for name in found.listing.records if name.life == life), None)
    try:
        if name is None:
            raise BadObject("is missing")
        found = replace(found, record=decode_record(name, await bucket.get(str(name))))
    except BadObject as why:
        flaws.append(Flaw(str(name or f"{OWNERS}/{life}-*.life"), str(why)))
    if (sign := SignName(life)) in found.listing:
        try:
            found = replace(found, sign=decode_sign(sign, await bucket.get(str(sign))))
        except BadObject as why:
            flaws.append(Flaw(str(sign), str(why)))

    record = found.record
    ends = [*_indexes(found.own_snapshots(), found.own_pieces()), 0 if found.sign is None else found.sign.index]
    if record.base is not None and record.continues:
        ends += _indexes([record.base], record.pieces)
    return replace(found, required_index=max(ends), unreadable=(*flaws, *found.unreadable))


def _indexes(snapshots: Iterable[ManifestName], pieces: Iterable[PieceName]) -> list[int]:
    return [*(snapshot.upload.index for snapshot in snapshots), *(piece.index for piece in pieces)]
