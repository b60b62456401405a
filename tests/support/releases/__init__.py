"""The data that each release has left: a copy, a backup and a crashed directory of one store.

`make release-data` writes this release's. An archive is never written again once its release is out. The data of a
development version stays too, because users may have installed that version from the main branch.
"""

from __future__ import annotations

import json
import os
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from packaging.version import Version

FOLDER = Path(__file__).parent
NAME = "prod"
"""The store's name."""
RELEASES = sorted((path.name.removesuffix(".tar.xz") for path in FOLDER.glob("*.tar.xz")), key=Version)
"""Oldest first."""


@dataclass(frozen=True, slots=True)
class ReleaseData:
    """One release's data in a folder."""

    root: Path

    @classmethod
    def unpack(cls, release: str, folder: Path) -> ReleaseData:
        """The archive keeps what a checkout would lose: the modes of the files, and their times."""
        with tarfile.open(FOLDER / f"{release}.tar.xz") as archive:
            for member in archive:  # root would otherwise give the files to their first owner
                member.uid, member.gid, member.uname, member.gname = os.geteuid(), os.getegid(), "", ""
            archive.extractall(folder / release, filter="fully_trusted")
        return cls(folder / release)

    @property
    def data_dir(self) -> Path:
        return self.root / "data"

    @property
    def storage_path(self) -> Path:
        return self.root / "copy"

    @property
    def backup(self) -> Path:
        return self.root / f"{NAME}.backup"

    @property
    def facts_path(self) -> Path:
        return self.root / "facts.json"

    @property
    def facts(self) -> dict[str, Any]:
        """What the release itself computed from this data, and the numbers of its formats."""
        return dict(json.loads(self.facts_path.read_text()))
