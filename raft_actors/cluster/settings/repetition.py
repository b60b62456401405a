"""The warnings and errors for a start that asks for a restore, although the group already exists. No I/O.

For example, a job creates a store from Tuesday's state of another store. A retry of that job keeps the store's data,
and gets a warning. A start that asks for Monday gets an error, because the store's *origin* is Tuesday. So does a start
that names any source for a store that was created empty, which has no origin.

The origin is a text such as "s3://bucket/stores at newest": the `restore_from` and the `restore_point` that created the
group. The group keeps the text in its log (annotations.py).
"""

from __future__ import annotations

import json
from hashlib import blake2b
from typing import Final

from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.cluster.settings.options import NEWEST, GroupOptions
from raft_actors.core.entries import Configuration
from raft_actors.errors import ConfigError
from raft_actors.network.names import shell_command

ORIGIN_BYTES_MAX: Final = 400
"""The share of a configuration's annotations that the origin may take, as JSON."""


def requested_origin(options: GroupOptions) -> str | None:
    """Returns the origin of a group that this start creates. The text is stored, so its form must not change."""
    if options.restore_from is None:
        return None
    path = options.restore_from.storage_path.removesuffix(f"/{options.group}")  # both forms name one archive
    origin = f"{path} at {options.restore_point or NEWEST}"
    if len(escaped := json.dumps(origin)) <= ORIGIN_BYTES_MAX:
        return origin
    # Too long: keep the end of the text, and a hash that tells different origins apart.
    return f"...{escaped[-150:-1]} ({blake2b(escaped.encode(), digest_size=8).hexdigest()})"


def origin_in(configuration: Configuration | None) -> str | None:
    return None if configuration is None else Annotations.decode(configuration.annotations).origin


def require_same_origin(options: GroupOptions, origin: str | None) -> None:
    """Raises `ConfigError` if the start names a source, unless the group was created from that source and point."""
    wanted = requested_origin(options)
    if wanted not in (None, origin):
        created = "exists already with other data" if origin is None else f"was created from {origin}"
        raise ConfigError(
            f"store {options.group!r} {created}, and RestoreConfig.source never replaces data, so {wanted} was not "
            f"restored: to use the store as it is, leave the RestoreConfig (--restore-from) out; otherwise "
            f"{_how_to_restore(options)}",
            differences=[f"RestoreConfig.source: given {wanted}, stored {origin}"],
        )


def unread_source(options: GroupOptions) -> str:
    """Returns the warning that an earlier start has applied `restore_from`. A drill on old data proves nothing."""
    return (
        f"the store exists already and keeps its data, so RestoreConfig.source ({requested_origin(options)}) was not "
        f"read: {_how_to_restore(options)}"
    )


def _how_to_restore(options: GroupOptions) -> str:
    archive = "" if options.archive is None else ", delete its own archive with kv.admin.delete_archive"
    return (
        "restore under another name; or, to discard this store, start it without a RestoreConfig, call "
        f"kv.shutdown({options.group!r}, delete_data=True){archive}, and repeat this start"
    )


def repeated_point(options: GroupOptions) -> str:
    """Returns the warning that `restore_point` had no effect."""
    return (
        f"the store has already gone back to the restore point {options.own_point!r}, so it continues from its "
        f"newest state: to go back once more, {_how_to_go_back(options)}"
    )


def runs_already(options: GroupOptions) -> ConfigError:
    """Returns the error for a start that would take a running group back."""
    return ConfigError(
        f"store {options.group!r} is running, and a running store never goes back to a restore point: leave "
        f"RestoreConfig.point out to attach to the store; to go back to {options.own_point}, "
        f"{_how_to_go_back(options)}",
        differences=[f"RestoreConfig.point: given {options.own_point!r}"],
    )


def _how_to_go_back(options: GroupOptions) -> str:
    """Names only the command: `RestoreConfig.again` in a job's code would discard the job's writes at each retry."""
    shutdown = shell_command(options.group, "shutdown")
    start = shell_command(options.group, "start --restore-point", options.own_point, "--again")
    return f"run {shutdown}, and then {start} with the store's --storage-path and other options"
