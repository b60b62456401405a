"""The names of a copy's objects, and a listing sorted by kind. The names are for ever (docs/internals/formats.md).

A name says all that planning needs, so one listing is enough to find the points of return, the place where a new
leader goes on, and the garbage.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from random import Random
from typing import Final, TypeAlias

from raft_actors.copy.bucket import Listed
from raft_actors.core.types import EntryId, LogIndex, Term

OWNERS: Final = "owners"
LIVES: Final = "lives"
PROBES: Final = "probes"
"""Short-lived objects that test the path or read its clock. They are no part of the copy."""


def random_id(rng: Random) -> str:
    """Returns an id for a life or an upload: 16 hexadecimal digits."""
    return rng.randbytes(8).hex()


@dataclass(frozen=True, slots=True, order=True)
class Life:
    """An owner number, with the random id of its claim. The id keeps lives apart if the path is emptied and reused."""

    number: int
    id: str

    def __str__(self) -> str:
        return f"{self.number:08d}-{self.id}"


@dataclass(frozen=True, slots=True, order=True)
class ClaimName:
    """The object whose creation makes a start the owner."""

    number: int

    def __str__(self) -> str:
        return f"{OWNERS}/{self.number:08d}"


@dataclass(frozen=True, slots=True, order=True)
class RecordName:
    """A life's record. Its name ties the life to the directories of one cluster."""

    life: Life
    cluster_id: bytes

    def __str__(self) -> str:
        return f"{OWNERS}/{self.life}-{self.cluster_id.hex()}.life"


@dataclass(frozen=True, slots=True, order=True)
class SignName:
    """A life's sign of life."""

    life: Life

    def __str__(self) -> str:
        return f"{OWNERS}/{self.life}.sign"


@dataclass(frozen=True, slots=True, order=True)
class PieceName:
    """The committed entries from `first` to `index`, whose term is `term`."""

    life: Life
    first: LogIndex
    index: LogIndex
    term: Term

    def __str__(self) -> str:
        return f"{LIVES}/{self.life}/log-{self.first:016d}-{self.index:016d}-{self.term}"


@dataclass(frozen=True, slots=True, order=True)
class Upload:
    """One upload of the snapshot at `index`. Two members' snapshots of one index differ, so each upload has an id."""

    life: Life
    index: LogIndex
    term: Term
    id: str

    def __str__(self) -> str:
        return f"{LIVES}/{self.life}/snapshot-{self.index:016d}-{self.term}-{self.id}"


@dataclass(frozen=True, slots=True, order=True)
class PartName:
    """One chunk of a snapshot's state, counted from 1."""

    upload: Upload
    number: int

    def __str__(self) -> str:
        return f"{self.upload}.part-{self.number:06d}"


@dataclass(frozen=True, slots=True, order=True)
class ManifestName:
    """The object that completes a snapshot, and stands for it. Snapshots are ordered by life, then by index."""

    upload: Upload
    part_count: int

    def __str__(self) -> str:
        return f"{self.upload}.manifest-{self.part_count:06d}"

    def parts(self) -> list[PartName]:
        """Returns the names of the parts, in order."""
        return [PartName(self.upload, number) for number in range(1, self.part_count + 1)]


Name: TypeAlias = ClaimName | RecordName | SignName | PieceName | PartName | ManifestName


def end_of(stretch: PieceName | Upload) -> EntryId:
    """Returns the last entry that a piece or a snapshot covers."""
    return EntryId(stretch.term, stretch.index)


_NUMBER: Final = r"(\d{1,19})"
_LIFE: Final = rf"{_NUMBER}-([0-9a-f]{{16}})"
_CLAIM: Final = re.compile(rf"{OWNERS}/{_NUMBER}")
_RECORD_OR_SIGN: Final = re.compile(rf"{OWNERS}/{_LIFE}(?:-([0-9a-f]{{32}})\.life|\.sign)")
_PIECE: Final = re.compile(rf"{LIVES}/{_LIFE}/log-{_NUMBER}-{_NUMBER}-{_NUMBER}")
_SNAPSHOT: Final = re.compile(
    rf"{LIVES}/{_LIFE}/snapshot-{_NUMBER}-{_NUMBER}-([0-9a-f]{{16}})\.(part|manifest)-(\d{{6}})"
)


def parse(text: str) -> Name | None:
    """Returns what a name means, or None if this release writes no such name."""
    name: Name | None = None
    if found := _PIECE.fullmatch(text):
        first, last = LogIndex(int(found[3])), LogIndex(int(found[4]))
        if 0 < first <= last:
            name = PieceName(Life(int(found[1]), found[2]), first, last, Term(int(found[5])))
    elif found := _SNAPSHOT.fullmatch(text):
        upload = Upload(Life(int(found[1]), found[2]), LogIndex(int(found[3])), Term(int(found[4])), found[5])
        name = PartName(upload, int(found[7])) if found[6] == "part" else ManifestName(upload, int(found[7]))
    elif found := _RECORD_OR_SIGN.fullmatch(text):
        life = Life(int(found[1]), found[2])
        name = RecordName(life, bytes.fromhex(found[3])) if found[3] else SignName(life)
    elif found := _CLAIM.fullmatch(text):
        name = ClaimName(int(found[1]))
    return name if str(name) == text else None  # one spelling only


class Listing:
    """The objects of one listing, by kind. Each list is sorted."""

    def __init__(self, listed: Iterable[Listed]) -> None:
        self.objects: Final[dict[Name, Listed]] = {}
        self.unknown: Final[list[str]] = []
        """Names that this release does not write, but for probes and the hidden files that other programs leave."""
        for item in listed:
            if (name := parse(item.name)) is not None:
                self.objects[name] = item
            elif not _is_harmless(item.name):
                self.unknown.append(item.name)
        names = self.objects
        self.claims: Final = sorted(name for name in names if isinstance(name, ClaimName))
        self.records: Final = sorted(name for name in names if isinstance(name, RecordName))
        self.signs: Final = sorted(name for name in names if isinstance(name, SignName))
        self.pieces: Final = sorted(name for name in names if isinstance(name, PieceName))
        self.parts: Final = sorted(name for name in names if isinstance(name, PartName))
        self.manifests: Final = sorted(name for name in names if isinstance(name, ManifestName))

    def __contains__(self, name: Name) -> bool:
        return name in self.objects

    @property
    def highest_owner(self) -> int:
        """The highest number that was claimed, or 0. A record stands in for a claim that is lost."""
        return max([0, *(claim.number for claim in self.claims), *(record.life.number for record in self.records)])

    @property
    def next_number(self) -> int:
        """A number above all in the listing, also those of objects whose claim is lost."""
        return 1 + max([self.highest_owner, *(life.number for life in self.lives())])

    def lives(self) -> list[Life]:
        """Returns each life that has left an object with its id, the highest first.

        A store may write on after its path was emptied. Its life is left out if another one has its number on record.
        """
        lives = {name.life for name in self.objects if isinstance(name, RecordName | SignName | PieceName)}
        lives |= {manifest.upload.life for manifest in self.manifests}
        recorded = {record.life.number: record.life for record in self.records}
        return sorted((life for life in lives if recorded.get(life.number, life) == life), reverse=True)

    def life_of(self, cluster_id: bytes) -> RecordName | None:
        """Returns the record of the highest life of that cluster."""
        return next((record for record in reversed(self.records) if record.cluster_id == cluster_id), None)

    def is_complete(self, snapshot: ManifestName) -> bool:
        """Whether the manifest and all its parts are listed."""
        return snapshot in self and all(part in self for part in snapshot.parts())

    def size_bytes(self, names: Iterable[Name]) -> int:
        """Returns the total size of these objects, which must be listed."""
        return sum(self.objects[name].size_bytes for name in names)


def _is_harmless(name: str) -> bool:
    is_folder_marker = not name or name.endswith("/") or name in (OWNERS, LIVES, PROBES)
    return is_folder_marker or name.startswith(f"{PROBES}/") or any(part.startswith(".") for part in name.split("/"))
