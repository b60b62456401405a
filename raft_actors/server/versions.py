"""The `version` and `replays` of a user's state machine class, which decide whose data the class may use.

For example, version 1 takes a fee of 1 from each deposit, and version 2 a fee of 5. If version 2 applied the deposits
that version 1 has answered, it would change their results. So each log entry names the version that accepted its
commands (`version_tag` in protocol/batches.py), and applier.py stops before an entry that the class does not allow.

Likewise, version 1 would drop a field that version 2 has added to the state. So each snapshot names the version that
wrote it, and a lower version refuses it.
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
            f"the entry's commands were accepted by version {logged}, {OTHER_VERSION} {self.own}. Shut the store down "
            f"with flush=False. Then start it and shut it down with the class of version {logged}, before you start it "
            f"with this class. Or give this class {self._replays_with(logged)}, if those commands have the same effect "
            f"in it{self._if_older(logged)}. If a majority still runs, just replace this member"
        )

    def snapshot_refusal(self, written: int | None, cure: str) -> str | None:
        """Returns why the class must not restore a snapshot of the version `written`, or None if it may.

        `written` is None for a snapshot of an earlier release. `cure` says how to continue with the right class.
        """
        if written is None or written <= self.own or written in self.replays:
            return None
        return (
            f"the snapshot was written by version {written}, {OTHER_VERSION} {self.own}. {cure} with the class of "
            f"version {written}. To roll back instead, give this class {self._replays_with(written)}, which "
            "permanently discards whatever its `restore` ignores"
        )

    def _replays_with(self, version: int) -> str:
        return f"`replays = {tuple(sorted({*self.replays, version}))}`"

    def _if_older(self, logged: int) -> str:
        """Without this, each of the two classes could advise starting the other."""
        return f", or if version {logged} refuses this class's snapshot" if logged < self.own else ""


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
