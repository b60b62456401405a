"""Keeps a stopped group attached to its archive: a start or a recovery must name the archive of the last start.

Otherwise the uploads would end in silence, and a later restore would lack every write since. Continuing the archive
unasked is no alternative: a directory does not record the bucket's endpoint, and a clone of production's disks would
reach production's archive.

The keeper compares the start with the `COPY` file of the directory with the newest log. A majority always includes a
directory of the last start that elected a leader. So the keeper repeats this check before it opens any directory, until
a majority has run.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.common.checks import expanded_path
from raft_actors.core.types import GENESIS_ID, EntryId
from raft_actors.errors import ConfigError


def would_detach(options: GroupOptions, archive: str | None) -> bool:
    """Whether a start with these options would leave `archive`, although its caller has not asked for that."""
    if archive is None or options.detach:
        return False
    return options.archive is None or _normalized(options.archive.uri(options.group)) != _normalized(archive)


def require_same_archive(options: GroupOptions, directories: Iterable[tuple[EntryId | None, str | None]]) -> None:
    """Raises `ConfigError` if the start would leave the group's archive.

    `directories` has each directory's last log entry, or None if it is unreadable, and the archive of its last start.
    The newest log decides, because a member that was away or was removed has missed the later starts. Among equal logs,
    any archive counts.
    """
    ranked = [
        (last or GENESIS_ID, archive if archive and would_detach(options, archive) else "")
        for last, archive in directories
    ]
    _, archive = max(ranked, default=(GENESIS_ID, ""))
    if archive:
        path = archive.removesuffix(f"/{options.group}")
        other = "without an archive" if options.archive is None else f"with one in {options.archive.storage_path}"
        raise ConfigError(
            f"store {options.group!r} has an archive at {archive}, which would get no more writes, so nothing was "
            f"changed: give storage_path={path!r} (--storage-path), or to continue {other}, add "
            "archive=kv.ArchiveConfig(detach=True) (--detach-archive) this once",
            storage_path=path,
        )


def _normalized(path: str) -> str:
    return os.path.normpath(expanded_path(path))
