"""Keeps `Notes("bob")` from loading the state of `Notes("ann")`, which has the same key: the class's name.

A start compares hashes of each attribute's first value, and of each argument that can reach that attribute. Neither
alone is evidence: `__init__` may draw an id, and an argument may only switch logging on. The start is rejected if one
of the two has changed, unless the other is known to be the same. The code of `__init__` and of its helpers shows what
an argument can reach (`cpython.parameters_by_attribute`). In doubt, that is every attribute but an id or time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.errors import StateRejected
from raft_actors.addons.durable_actors.layout import ActorManifest
from raft_actors.addons.durable_actors.lists import List, as_plain
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.start.versions import CreatedState
from raft_actors.addons.durable_actors.state.changes.fingerprints import deep_fingerprint, differ
from raft_actors.addons.durable_actors.state.objects.kinds import is_constant
from raft_actors.addons.durable_actors.table import Table
from raft_actors.common.signatures import signature_of

_CHANGED, _UNKNOWN, _SAME = 1, 0, -1
_SELF: Final = object()
_FORMAT_WITH_HASHES: Final = 7
_PASSWORDS: Final = ("password", "passwd", "passphrase", "secret", "_pwd", "_pw", "_pin")


class InitArguments:
    """The arguments of one run of `__init__`."""

    def __init__(self, cls: type, init: Any, arguments: Arguments, transient: frozenset[str]) -> None:
        """Call this before `__init__`, which may consume an argument. One that only transient attributes get is not
        hashed, because it may be a secret, or as large as a model."""
        self._values: dict[str, Any] = {}
        with contextlib.suppress(TypeError):  # `__init__` will raise Python's own error
            bound = signature_of(init, follow_wrapped=False).bind(_SELF, *arguments[0], **arguments[1])
            self._passed = set(bound.arguments if any(arguments) else ())
            bound.apply_defaults()
            self._values = {name: value for name, value in bound.arguments.items() if value is not _SELF}
        self._found, self._drawn = cpython.parameters_by_attribute(init, cls, set(self._values))
        self._hashes = {name: self._hash(name) for name in self._reaching_any_but(transient)}

    def _hash(self, name: str) -> tuple[str, bool]:
        """A password counts as unknown, also in `**kwargs`, because a reader could guess it from its stored hash."""
        names = [name, *(k for k in value if type(k) is str)] if type(value := self._values[name]) is dict else [name]
        return ("", True) if any(f"_{each}".lower().endswith(_PASSWORDS) for each in names) else deep_fingerprint(value)

    def _reaching_any_but(self, attributes: Collection[str]) -> set[str]:
        return {each for name, parameters in self._found.items() if name not in attributes for each in parameters}

    def trace(self, created: CreatedState, transient: Collection[str]) -> None:
        """Call this after `__init__`, with the transient attributes that the object has."""
        self._created = created
        self._unsaved = {*transient, *created.resource_attributes.names}
        loose = self._reaching_any_but({*created.attributes, *self._unsaved})  # also what a property's setter gets
        others = {k: set() if k in self._drawn and is_constant(v) else loose for k, v in created.attributes.items()}
        self._sources = {name: others[name] | self._found.get(name, set()) for name in created.attributes}
        self._hashes = {p: self._hashes.get(p) or self._hash(p) for p in self._reaching_any_but(self._unsaved)}
        self.fingerprints = {name: digits for name, (digits, _) in self._hashes.items()}
        """By parameter. Also, as ".jobs", each first value that `initial` leaves out, such as a table's contents."""
        for name, value in created.attributes.items():
            if self._sources[name] and (type(value) in (Table, List) or not created.fingerprints[name]):
                self.fingerprints[f".{name}"] = deep_fingerprint(as_plain(value))[0]

    def _compare_attribute(self, name: str, manifest: ActorManifest) -> int:
        """A first value that cannot be hashed at all counts as changed."""
        if name not in self._sources:  # only the earlier `__init__` has created it
            return _UNKNOWN
        value, old = self._created.attributes[name], manifest.initial[name]
        new = self.fingerprints.get(f".{name}", self._created.fingerprints[name])
        if f".{name}" in self.fingerprints and not self._created.converts(name, manifest):
            # Release 3.2 has not hashed a table's contents, so only an empty one counts as the same.
            old = manifest.arguments.get(f".{name}", new if type(value) in (Table, List) and not value else "")
        if not (new and old) or differ(new, old) or name in self._created.differences(manifest):
            return _CHANGED
        return _UNKNOWN if deep_fingerprint(as_plain(value))[1] else _SAME

    def _compare_argument(self, name: str, manifest: ActorManifest) -> int:
        (new, is_opaque), old = self._hashes[name], manifest.arguments.get(name)
        if old is None and manifest.format >= _FORMAT_WITH_HASHES and name not in self._passed:
            return _SAME  # a new parameter that the caller leaves out is merely new code
        return _CHANGED if differ(new, old) else _UNKNOWN if is_opaque or not old else _SAME

    def require_own_state(self, manifest: ActorManifest, key: str) -> None:
        """Raises `StateRejected`. A state of release 3.2 has no hashes, so no argument is known to be the same."""
        for name in sorted(manifest.initial.keys() - self._unsaved):
            compared = [(self._compare_argument(p, manifest), p) for p in self._sources.get(name, self._found[""])]
            evidence, parameter = max(compared, default=(_SAME, ""))
            if evidence != _SAME and evidence + self._compare_attribute(name, manifest) > 0:
                raise StateRejected(
                    f"all {key} objects without key= share one state, whose {name} may have come from another argument "
                    f"for {parameter}, so this one has not started: pass key={key!r} to @kv.durable to continue from "
                    f"that state, with its saved {name}. For a state of each user, pass a function of the arguments, "
                    "as in key=lambda user: user",
                    outcome="not_done",
                )
