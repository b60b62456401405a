"""Keeps `Notes("bob")` from loading the state of `Notes("ann")`, which has the same key: the class's name.

An attribute has come from another argument if both its first value and the arguments behind it have changed. The value
alone is no evidence, because `__init__` may draw an id or read the clock.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection
from typing import Any, Final

from raft_actors.common.signatures import signature_of
from raft_actors.kv.durable_actors import cpython
from raft_actors.kv.durable_actors.errors import StateRejected
from raft_actors.kv.durable_actors.layout import ActorManifest
from raft_actors.kv.durable_actors.lists import List
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments
from raft_actors.kv.durable_actors.start.versions import CreatedState
from raft_actors.kv.durable_actors.state.changes.fingerprints import differ, fingerprint
from raft_actors.kv.durable_actors.table import Table

_SELF: Final = object()


class InitArguments:
    """The arguments of an `__init__` that has just run."""

    def __init__(self, init: Any, arguments: Arguments, created: CreatedState, unsaved: Collection[Any]) -> None:
        """`unsaved`: the values of the transient attributes. Such an argument may be a secret."""
        bound = signature_of(init, follow_wrapped=False).bind(_SELF, *arguments[0], **arguments[1])
        bound.apply_defaults()
        self._values = {name: value for name, value in bound.arguments.items() if value is not _SELF}
        self._created = created
        found = cpython.variables_by_attribute(init, list(bound.arguments)) if inspect.isfunction(init) else {}
        suspects = {name for name, value in self._values.items() if id(value) not in map(id, unsaved)}
        known = {attribute: names for attribute, names in found.items() if names <= self._values.keys()}
        self._sources = {attribute: known.get(attribute, suspects) for attribute in created.attributes}
        """The parameters from which each attribute may have come."""
        self.fingerprints = {name: fingerprint(self._values[name]) for name in set().union(*self._sources.values())}
        """By parameter. Also, as ".jobs", the first contents of each table and list, which `initial` leaves out."""
        for name, value in created.attributes.items():
            if type(value) in (Table, List) and self._sources[name]:
                self.fingerprints[f".{name}"] = fingerprint(dict(value) if type(value) is Table else list(value))

    def _has_changed(self, name: str, manifest: ActorManifest) -> bool:
        return differ(self.fingerprints.get(name), manifest.arguments.get(name))

    def require_own_state(self, manifest: ActorManifest, key: str) -> None:
        """Raises `StateRejected`. A state of release 3.2 has no hashes, so there the value must be an argument."""
        tables = [name for name in self._sources if self._has_changed(f".{name}", manifest)]
        for name in self._created.differences(manifest) + tables:
            if any(
                self._has_changed(each, manifest)
                if each in manifest.arguments
                else self._values[each] is self._created.attributes[name]
                for each in self._sources[name]
            ):
                raise StateRejected(
                    f"all {key} objects without key= share one state, whose {name} came from another argument, so this "
                    f"one has not started: pass key={key!r} to @kv.durable to continue from that state, with its saved "
                    f"{name}. For a state of each user, pass a function of the arguments, as in key=lambda user: user",
                    outcome="not_done",
                )
