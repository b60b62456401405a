"""Encodes the settings that the *keeper*, the actor that supervises a group's members, stores in the Raft log.

Ray restarts a keeper with the arguments of its first start, so a value that changes later must be stored elsewhere. The
values are stored as JSON in the `annotations` field of the membership entry.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from raft_actors.cluster.options import DYNAMIC_SETTINGS
from raft_actors.config import ARCHIVE_ANNOTATION, ArchiveSettings
from raft_actors.core.events import Annotate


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
            )
        return cls()

    def as_change(self) -> Annotate:
        """Returns the membership change that stores these annotations."""
        fields: dict[str, object] = {**self.settings, "target_spread": self.target_spread}
        if self.archive is not None:
            fields[ARCHIVE_ANNOTATION] = self.archive.fields()
        if self.origin is not None:
            fields["origin"] = self.origin
        return Annotate(annotations=b"" if self == Annotations() else json.dumps(fields, sort_keys=True).encode())
