"""Keeps `Notes("bob")` from loading the state of `Notes("ann")`, which has the same key: the class's name.

A start compares hashes of each attribute's first value, and of each argument that can reach that attribute. Neither
alone is evidence: `__init__` may draw an id, and an argument may only switch logging on. The start is rejected if one
of the two has changed, unless the other is known to be the same.
"""

from __future__ import annotations

import inspect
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
_PLAIN: Final[dict[type, Any]] = {Table: dict, List: list}


class InitArguments:
    """The arguments of an `__init__`, hashed before it runs, because it may consume them."""

    def __init__(self, init: Any, arguments: Arguments) -> None:
        self._init = init
        self._bound = signature_of(init, follow_wrapped=False).bind(_SELF, *arguments[0], **arguments[1])
        self._passed = set(self._bound.arguments)
        self._bound.apply_defaults()
        self._hashes = {name: deep_fingerprint(v) for name, v in self._bound.arguments.items() if v is not _SELF}

    def trace(self, created: CreatedState, unsaved: dict[str, Any]) -> None:
        """Call this after `__init__`. `unsaved`: the transient attributes. An argument that is the value of one is
        configuration, or a secret, so a helper is not suspected of saving it."""
        self._created = created
        self._unsaved = {*unsaved, *created.resource_attributes.names}
        values = self._bound.arguments
        hidden = {name: id(value) for name, value in unsaved.items() if id(value) in map(id, values.values())}
        is_python = inspect.isfunction(self._init)
        found = cpython.variables_by_attribute(self._init, hidden) if is_python else {"": set(values)}
        secrets = {name for name, value in values.items() if id(value) in hidden.values()}
        self._loose = (found.pop("") & self._hashes.keys()) - secrets
        """The parameters that can reach any attribute."""
        by_setter = set[str]().union(*map(found.__getitem__, found.keys() - created.attributes.keys() - self._unsaved))
        self._sources = {
            name: self._loose | (found.get(name, by_setter) & self._hashes.keys()) for name in created.attributes
        }
        self.fingerprints = {name: self._hashes[name][0] for name in self._loose.union(*self._sources.values())}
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
        if stored:  # a new parameter that the caller leaves out is new code, and no other argument
            same |= self._hashes.keys() - stored.keys() - self._passed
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
