"""Checks that a store restored from its archive holds a prefix of the acknowledged writes,
including all flushed ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(slots=True)
class History:
    """The writes of one generation. No key is written twice, and versions give the order of the writes."""

    inherited: Mapping[str, int]
    """The version of each key that the generation began with."""
    version_before: int
    """The highest version that an earlier generation gave out."""
    acknowledged: dict[str, int] = field(default_factory=dict)
    flushed_version: int = 0
    """The highest version that was acknowledged before a flush that returned."""
    _flushing_version: int = 0

    @property
    def version_max(self) -> int:
        return max(self.version_before, *self.inherited.values(), *self.acknowledged.values(), 0)

    def add(self, event: Mapping[str, Any]) -> None:
        match event:
            case {"key": key, "version": version}:
                self.acknowledged[key] = version
            case {"flush": "begins"}:
                self._flushing_version = max(self.acknowledged.values(), default=0)
            case {"flush": "returned"}:
                self.flushed_version = self._flushing_version

    def faults(self, found: Mapping[str, int]) -> Iterator[str]:
        """Names what keeps `found` from being a prefix of the history that holds all that was flushed."""
        newest = max(found.values(), default=0)
        for key, version in {**self.inherited, **self.acknowledged}.items():
            if key in found:
                if found[key] != version:
                    yield f"{key} was written as version {version}, and came back as {found[key]}"
            elif key in self.inherited or version <= self.flushed_version:
                yield f"{key} was in the archive, and is lost"
            elif version < newest:
                yield f"{key} is a hole: later writes came back"
        for key, version in {**found, **self.acknowledged}.items():
            if key not in self.inherited and version <= self.version_before:
                yield f"{key} has version {version}, which is not above those of the earlier generations"
