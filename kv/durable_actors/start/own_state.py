"""Keeps `Notes("bob")` from loading the state of `Notes("ann")`, which has the same key: the class's name.

A start compares hashes of each attribute's first value, and of each argument that can reach that attribute. Neither
alone is evidence: `__init__` may draw an id, and an argument may only switch logging on. The start is rejected if one
of the two has changed, unless the other is known to be the same.
"""

from __future__ import annotations

import inspect
from collections.abc import Container
from typing import Any, Final

from raft_actors.common.signatures import signature_of
from raft_actors.kv.durable_actors import cpython
from raft_actors.kv.durable_actors.errors import StateRejected
from raft_actors.kv.durable_actors.layout import ActorManifest
from raft_actors.kv.durable_actors.lists import List
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments
from raft_actors.kv.durable_actors.start.versions import CreatedState
from raft_actors.kv.durable_actors.state.changes.fingerprints import deep_fingerprint, differ
from raft_actors.kv.durable_actors.table import Table

_SELF: Final = object()
_FORMAT_WITH_HASHES: Final = 7
_PLAIN: Final[dict[type, Any]] = {Table: dict, List: list}


class InitArguments:
    """The arguments of one run of `__init__`."""

    def __init__(self, init: Any, arguments: Arguments, transient: frozenset[str]) -> None:
        """Call this before `__init__`, which may consume an argument. One that only transient attributes get is not
        hashed here, because it may be as large as a model."""
        self._init = init
        self._values: dict[str, Any] = {"args": arguments[0], "kwargs": arguments[1]}
        self._passed = self._values
        try:
            bound = signature_of(init, follow_wrapped=False).bind(_SELF, *arguments[0], **arguments[1])
            self._passed = dict(bound.arguments) if any(arguments) else {}
            bound.apply_defaults()
            self._values = {name: value for name, value in bound.arguments.items() if value is not _SELF}
        except TypeError:  # `__init__` will raise Python's own error
            self._init = None
        saved = [names for attribute, names in self._parameters(transient).items() if attribute not in transient]
        self._hashes = {name: deep_fingerprint(self._values[name]) for name in set[str]().union(*saved)}

    def _parameters(self, hidden: Container[str]) -> dict[str, set[str]]:
        """Returns those that can reach each attribute, and under "" those that can reach any."""
        if not inspect.isfunction(self._init):
            return {"": set(self._values)}
        return {name: v & self._values.keys() for name, v in cpython.variables_by_attribute(self._init, hidden).items()}

    def trace(self, created: CreatedState, unsaved: dict[str, Any]) -> None:
        """Call this after `__init__`. `unsaved`: the transient attributes. An argument that is the value of one is
        configuration, or a secret, so a helper is not suspected of saving it."""
        self._created = created
        self._unsaved = {*unsaved, *created.resource_attributes.names}
        hidden = {name: id(value) for name, value in unsaved.items() if id(value) in map(id, self._values.values())}
        found = self._parameters(hidden)
        self._loose = {name for name in found.pop("") if id(self._values[name]) not in hidden.values()}
        by_setter = set[str]().union(*map(found.__getitem__, found.keys() - created.attributes.keys() - self._unsaved))
        self._sources = {name: self._loose | found.get(name, by_setter) for name in created.attributes}
        needed = self._loose.union(*self._sources.values())
        self._hashes = {name: self._hashes.get(name) or deep_fingerprint(self._values[name]) for name in needed}
        self.fingerprints = {name: digits for name, (digits, _) in self._hashes.items()}
        """By parameter. Also, as ".jobs", each first value that `initial` leaves out, such as a table's contents."""
        for name, value in created.attributes.items():
            if self._sources[name] and (type(value) in _PLAIN or not created.fingerprints[name]):
                self.fingerprints[f".{name}"] = self._hash_attribute(name)[0]

    def _hash_attribute(self, name: str) -> tuple[str, bool]:
        value = self._created.attributes[name]
        return deep_fingerprint(_PLAIN[type(value)](value) if type(value) in _PLAIN else value)

    def _has_changed(self, name: str, manifest: ActorManifest) -> bool:
        """Whether the attribute's first value is another one, or cannot be compared at all."""
        if (new := self.fingerprints.get(f".{name}")) is None or self._created.converts(name, manifest):
            new, old = new or self._created.fingerprints[name], manifest.initial[name]
        elif (old := manifest.arguments.get(f".{name}", "")) == "" and type(self._created.attributes[name]) in _PLAIN:
            return bool(self._created.attributes[name])  # release 3.2 has not hashed a table's contents
        return not (new and old) or differ(new, old)

    def require_own_state(self, manifest: ActorManifest, key: str) -> None:
        """Raises `StateRejected`. A state of release 3.2 has no hashes, so no argument is known to be the same."""
        stored = manifest.arguments
        changed = {name for name, (new, _) in self._hashes.items() if differ(new, stored.get(name))}
        same = {name for name, (_, is_opaque) in self._hashes.items() if stored.get(name) and not is_opaque} - changed
        if manifest.format >= _FORMAT_WITH_HASHES:  # a new parameter that the caller leaves out is merely new code
            same |= self._hashes.keys() - stored.keys() - self._passed.keys()
        differences = self._created.differences(manifest)
        for name in sorted(manifest.initial.keys() - self._unsaved):
            if (sources := self._sources.get(name)) is None:  # only the earlier `__init__` has created it
                suspects = self._loose & changed
            elif sources - same and (name in differences or self._has_changed(name, manifest)):
                suspects = sources - same
            else:
                suspects = sources & changed if sources & changed and self._hash_attribute(name)[1] else set()
            if suspects:
                raise StateRejected(
                    f"all {key} objects without key= share one state, whose {name} may have come from another argument "
                    f"for {min(suspects & changed or suspects)}, so this one has not started: pass key={key!r} to "
                    f"@kv.durable to continue from that state, with its saved {name}. For a state of each user, pass a "
                    "function of the arguments, as in key=lambda user: user",
                    outcome="not_done",
                )
