"""Encodes the settings that the *keeper*, the actor that supervises a group's members, stores in the Raft log.

Ray restarts a keeper with the arguments of its first start, so a value that changes later must be stored elsewhere. The
values are stored as JSON in the `annotations` field of the membership entry.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from raft_actors.cluster.settings.options import DYNAMIC_SETTINGS
from raft_actors.config import ARCHIVE_ANNOTATION, ArchiveSettings
from raft_actors.core.events import Annotate
from raft_actors.core.types import DirectoryId, MemberId

DISK_REPAIRS_MAX: Final = 3
DISK_REPAIRS_WITHIN_S: Final = 86_400
REPAIRS_STOPPED: Final = (
    f"the keeper has stopped replacing members with bad disks, after {DISK_REPAIRS_MAX} such repairs in 24 hours: find "
    "out why the disks fail, and then let the keeper continue by running"
)
"""The command `member replace` follows."""


class BadDisk(NamedTuple):
    """The member that a disk repair replaces."""

    member_id: MemberId
    directory_id: DirectoryId
    address: str
    """The address of its machine."""
    is_usable: bool
    """Whether only the data is damaged, so that the disk may take a new directory."""
    is_persistent: bool
    """Whether the disk outlives its container. A restarted keeper cannot ask a member that has been killed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskRepairs:
    """What the log records about the replacements of members with bad disks (keeper/bad_disks.py)."""

    times_s: tuple[int, ...] = ()
    """When the last repair and those of the 24 hours before it began, in seconds since 1970."""
    current: BadDisk | None = None
    """The repair in progress."""

    @property
    def are_used_up(self) -> bool:
        """Whether the keeper begins no further repair. That lasts until `member replace` clears `times_s`."""
        return len(self.times_s) >= DISK_REPAIRS_MAX

    def with_repair(self, disk: BadDisk, now_s: float) -> DiskRepairs:
        recent = (at_s for at_s in self.times_s if now_s - at_s < DISK_REPAIRS_WITHIN_S)
        return replace(self, times_s=(*recent, int(now_s)), current=disk)

    @classmethod
    def of_fields(cls, times_s: list[int], current: list[Any] | None, _: object) -> DiskRepairs:
        disk = None
        if current is not None:
            member_id, directory_id, *others = current
            disk = BadDisk(MemberId(int(member_id)), DirectoryId(bytes.fromhex(directory_id)), *others)
        return cls(times_s=tuple(map(int, times_s)), current=disk)

    def fields(self) -> list[object]:
        disk = self.current
        current = None if disk is None else [disk.member_id, disk.directory_id.hex(), *disk[2:]]
        return [self.times_s, current, []]  # releases before 4.1 use the third field


@dataclass(frozen=True, slots=True, kw_only=True)
class Annotations:
    """The decoded annotations of a configuration."""

    settings: Mapping[str, float] = field(default_factory=dict)
    """The options that a later start can change (`DYNAMIC_SETTINGS`), if any start has given them."""
    target_spread: int = 0
    """The number of machines that the keeper is to spread the members over; 0 once it has done so."""
    archive: ArchiveSettings | None = None
    """The latest change of the archive's settings. It is read by the leader, not by the keeper."""
    origin: str | None = None
    """The source and point of the `restore_from` that created the group (repetition.py)."""
    disk_repairs: DiskRepairs = DiskRepairs()

    @classmethod
    def decode(cls, data: bytes) -> Annotations:
        """Returns no annotations for bytes that are empty or malformed, so that such bytes cannot stop the keeper."""
        with suppress(ValueError, TypeError, KeyError, OverflowError):
            fields = json.loads(data)
            settings = {name: float(fields[name]) for name in DYNAMIC_SETTINGS if name in fields}
            archive = ArchiveSettings.from_annotations(data)
            return cls(
                settings=settings,
                target_spread=int(fields["target_spread"]),
                archive=archive,
                origin=fields.get("origin"),
                disk_repairs=DiskRepairs.of_fields(*fields.get("disk_repairs", ([], None, []))),
            )
        return cls()

    def as_change(self) -> Annotate:
        """Returns the membership change that stores these annotations."""
        fields: dict[str, object] = {**self.settings, "target_spread": self.target_spread}
        if self.archive is not None:
            fields[ARCHIVE_ANNOTATION] = self.archive.fields()
        if self.origin is not None:
            fields["origin"] = self.origin
        if self.disk_repairs != DiskRepairs():
            fields["disk_repairs"] = self.disk_repairs.fields()
        return Annotate(annotations=b"" if self == Annotations() else json.dumps(fields, sort_keys=True).encode())
