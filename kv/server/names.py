"""Stores the settings of named objects in the state machine, such as a semaphore's permits or a queue's `maxsize`.

A queue's settings, and any that `configure` has set, are *lasting*: `NameTable` keeps them under an internal key until
the object is deleted. Other settings exist only while the object is in use. Each command also carries the settings of
the client's object (its *handle*), which `merged` checks against the stored ones.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from itertools import islice
from typing import Protocol

from raft_actors.kv.errors import COMMAND_MALFORMED, SETTING_MISSING, SETTINGS_DIFFER
from raft_actors.kv.protocol.encoded import OVERFLOW, SETTINGS, ValueKind
from raft_actors.kv.protocol.names import Declared, NameKind, Settings, decode_name, decode_settings, encode_settings
from raft_actors.kv.server.keyspace import Keyspace


def merged(stored: Settings, declared: Declared, *, required: str | None = None) -> Settings:
    """Returns the settings in force for a command: the stored ones, and those that only its handle names.

    Raises `InvalidArgument` if neither has the setting `required`, or if the two differ at a handle's first use. For
    example, the store has `permits=4` and a handle says `permits=8`. The handle's first command is rejected. But a
    handle that was accepted before `configure` stored the 4 keeps working, and the 4 is in force.
    """
    if declared.is_first_use:
        for setting, given in sorted(declared.settings.items()):
            if stored.get(setting, given) != given:
                raise SETTINGS_DIFFER.of(setting=setting, stored=repr(stored[setting]), given=repr(given))
    settings = {**declared.settings, **stored}
    if required is not None and required not in settings:
        raise SETTING_MISSING.of(setting=required)
    return settings


class NamedTable(Protocol):
    """The interface that the tables of semaphores, barriers, queues and rate limiters share."""

    def names_in_use(self) -> Iterable[bytes]:
        """The names that are in use now, in any order. Such a name need not have lasting settings, and so a key."""

    def settings(self, name: bytes) -> Settings:
        """All stored settings of the name, lasting or not."""

    def configure(self, name: bytes, changes: Settings, now_ms: int) -> None:
        """Stores the changes as lasting settings, and puts them into effect at once."""

    def forget(self, name: bytes, now_ms: int) -> bool:
        """Removes the name's settings. Returns whether it had any."""


class NameTable:
    """The lasting settings of one kind of named things. Used by one thread at a time."""

    def __init__(self, keys: Keyspace, kind: NameKind) -> None:
        self._keys = keys
        self._kind = kind
        self._prefix = SETTINGS + bytes((kind,))

    def get(self, name: bytes) -> Settings | None:
        """Returns the lasting settings, which may be empty; None: the name has no key."""
        stored = self._keys.get(self._prefix + name)
        return None if stored is None else decode_settings(self._kind, stored.parts[0][1:])

    def update(self, name: bytes, changes: Settings) -> None:
        """Sets these settings and keeps the others. Writes nothing if nothing changes."""
        before = self.get(name)
        if (settings := {**(before or {}), **changes}) != before:
            self._keys.write(self._prefix + name, _value(settings))

    def growth_bytes(self, name: bytes, changes: Settings) -> int:
        """Returns by how much `update` would grow the state."""
        return self._keys.growth_bytes(self._prefix + name, _value({**(self.get(name) or {}), **changes}))

    def require_capacity(self, name: bytes, changes: Settings) -> None:
        """Raises `StoreFull` if `update` would grow the state beyond its quota."""
        self._keys.require_capacity(self.growth_bytes(name, changes))

    def remove(self, name: bytes) -> bool:
        return self._keys.remove(self._prefix + name) > 0

    def page(self, in_use: Iterable[bytes], prefix: bytes, start_after: bytes, limit: int) -> list[bytes]:
        """Returns the first names with this prefix that have a key or are `in_use`, ascending."""
        names: set[bytes] = set()
        for head in (self._prefix, OVERFLOW + bytes((self._kind,))):  # lasting settings, and overflowed rate limiters
            keys = islice(self._keys.walk(head + prefix, head + start_after), limit)
            names.update(key.removeprefix(head) for key in keys)
        names.update(name for name in in_use if name > start_after and name.startswith(prefix))
        return heapq.nsmallest(limit, names)


def _value(settings: Settings) -> bytes:
    return bytes((ValueKind.OTHER,)) + encode_settings(settings)


def parse_settings(key: bytes, value: bytes) -> tuple[NameKind, bytes, Settings]:
    """Returns what a key under `SETTINGS` and its value stand for. Raises `ValueError`."""
    if len(key) < 2:
        raise COMMAND_MALFORMED.of()
    kind = NameKind(key[1])
    return kind, decode_name(key[2:]), decode_settings(kind, value[1:])
