"""The `version` and `replays` of a user's state machine class, which decide whose commands the class may apply.

For example, version 1 takes a fee of 1 from each deposit, and version 2 a fee of 5. If version 2 applied the deposits
that version 1 has answered, it would change their results. So each log entry names the version that accepted its
commands (`version_tag` in protocol/batches.py), and host.py stops before an entry that the class does not allow.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from raft_actors.errors import ConfigError
from raft_actors.protocol.application_messages import OTHER_VERSION

VERSION_MAX: Final = 2**62


@dataclass(frozen=True, slots=True)
class Versions:
    """What a class declares."""

    own: int
    replays: frozenset[int]

    def refusal(self, logged: int | None) -> str | None:
        """Returns why the class must not apply commands of the version `logged`, or None if it may.

        `logged` is None for an entry of an earlier release, which recorded no version.
        """
        if logged is None or logged == self.own or logged in self.replays:
            return None
        return (
            f"{OTHER_VERSION} {logged}, and this class has version {self.own}. Shut the store down with flush=False. "
            f"Then start it and shut it down with the class of version {logged}, before you start it with this class. "
            f"Or, if those commands have the same effect in this class, give it `replays = "
            f"{tuple(sorted({*self.replays, logged}))}`. If a majority still runs, just replace this member"
        )


def versions_of(machine: object) -> Versions | None:
    """Returns what a user's class declares; None for the store, which has a factory. Raises `ConfigError`."""
    if not isinstance(machine, type):
        return None
    own, replays = _constant(machine, "version", 1), _constant(machine, "replays", ())
    if not _is_version(own):
        raise ConfigError(
            f"{machine.__name__}.version is {own!r}, but must be a whole number from 0 to 2**62 that identifies the "
            "code of apply: correct it, or rename the attribute if it means something else"
        )
    if not isinstance(replays, tuple | list | set | frozenset) or not all(map(_is_version, replays)):
        raise ConfigError(
            f"{machine.__name__}.replays is {replays!r}, but must be a tuple of versions, such as (1,): correct it, or "
            "rename the attribute if it means something else"
        )
    return Versions(own, frozenset(replays))


def _constant(machine: type, name: str, default: object) -> Any:
    """Returns a class attribute. A method, a property or a slot of that name belongs to the state, and is ignored."""
    value = getattr(machine, name, default)
    return default if callable(value) or hasattr(value, "__get__") else value


def _is_version(value: object) -> bool:
    return type(value) is int and 0 <= value <= VERSION_MAX
