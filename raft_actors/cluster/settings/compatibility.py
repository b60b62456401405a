"""Checks that a start's version and options fit the settings in a data directory or an archive. Does no I/O.

A start runs these checks before it resumes or restores stored data. The *settings* are the state machine's limits and
version, which are fixed when the group is created.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raft_actors.cluster.settings.options import GroupOptions, differences
from raft_actors.core.entries import Configuration
from raft_actors.errors import ConfigError, IncompatibleVersion
from raft_actors.server.settings import is_of_own_class

RECOVER_CALL: Final = (
    "kv.admin.recover(kv.admin.plan_recovery(name, member), force_new_cluster=True, state_machine=YourClass)"
)


def other_machine(options: GroupOptions, has_own_class: bool | None, call: str) -> str | None:
    """Returns why the key-value store cannot continue the data of a user's class, or the reverse. Otherwise None.

    `has_own_class` describes the data, and is None if unknown. `call` is the Python call that takes the class. A
    restore adds commands of the store to the log, and a user's class would later apply them as its own.
    """
    if has_own_class is None or has_own_class == options.application.hosts_own_class():
        return None
    if has_own_class:
        return (
            f"store {options.group!r} has a state machine of your own, and needs its class, so nothing was changed: in "
            f"Python, call {call}"
        )
    return (
        f"store {options.group!r} is a key-value store, whose data your class cannot continue, so nothing was changed: "
        "start it with kv.start, and recover it without state_machine"
    )


def judge_version(options: GroupOptions, stored: Sequence[bytes]) -> IncompatibleVersion | ConfigError | None:
    """Returns an error if an incompatible version or another kind of machine wrote the stopped group's data, else None.

    `stored` holds the settings from each data directory. If this version can read any one of them, the start is
    accepted, because the other directories may be left over from an earlier group.
    """
    rejection: IncompatibleVersion | ConfigError | None = None
    for settings in stored:
        try:
            options.application.check_settings(settings)
        except IncompatibleVersion as other:
            rejection = IncompatibleVersion(f"store {options.group!r} was not started: {other}", **other.details)
        else:
            why = other_machine(options, is_of_own_class(settings), "raft_actors.start(name, YourClass, ...)")
            if why is None:
                return None
            rejection = ConfigError(why)
    return rejection


def judge_archive(options: GroupOptions, settings: bytes, configuration: Configuration) -> int:
    """Checks the options against an archive's `settings`, and returns the number of members for the restored group.

    The number is that of the archived `configuration`, unless the caller passed `members` or `placement`. Raises
    `IncompatibleVersion`, or `ConfigError` if the caller passed settings that differ from the archive's.
    """
    if rejection := judge_version(options, [settings]):
        raise rejection
    named = {name: value for name, value in options.expected.items() if name != "members"}
    if lines := differences(named, {"settings": settings.hex()}, options.application, "stored"):
        raise ConfigError(
            f"store {options.group!r} was not started: its archive has other options ({'; '.join(lines)}); leave them "
            "out to restore the archive, or give another name or storage_path to create a new store",
            differences=lines,
        )
    is_named = "members" in options.expected or options.placement is not None
    return options.members if is_named else len(configuration.slots())
