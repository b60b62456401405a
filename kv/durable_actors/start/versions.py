"""Adapts a durable actor's saved attributes to a class that has changed since they were saved.

For example, the new `__init__` also sets `self.errors = 0`. `fit` keeps the saved attributes, and adds `errors` with
its initial value. If the class's `version=` has risen, its `migrate=` function converts the attributes first. Before
that, `require_compatible` rejects the state of a newer version or of another class.

The *manifest* is the key that names the state's class and version. Its field `initial` has a hash of each attribute
that `__init__` created earlier. That tells a new attribute from one that a method has deleted.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.kv.durable_actors.errors import MigrationFailed, StateRejected
from raft_actors.kv.durable_actors.layout import ActorManifest
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.state.fingerprints import differ, fingerprint
from raft_actors.kv.durable_actors.state.kinds import TypeKind, kind_of
from raft_actors.kv.durable_actors.state.parts import saved_among
from raft_actors.kv.durable_actors.state.resources import ResourceAttributes
from raft_actors.kv.durable_actors.table import Table
from raft_actors.kv.protocol.conditions import MISSING
from raft_actors.kv.protocol.encoded import Encoded

A_TABLE: Final = "table"
"""Takes the place of the fingerprint if `__init__` creates a table."""


def has_to_migrate(manifest: ActorManifest, settings: DurableSettings) -> bool:
    return settings.migrate is not None and manifest.version < settings.version


def require_compatible(manifest: ActorManifest, settings: DurableSettings, class_name: str, key: str) -> None:
    """Raises `StateRejected` or `MigrationFailed` if the manifest alone shows that the class cannot use the state."""
    if manifest.version > settings.version:
        raise StateRejected(
            f"the state of {key!r} has version {manifest.version}, and {class_name} has {settings.version}, so this "
            "actor has ended: create the actor from the newer class, or first put an older copy of the state back "
            "with kv.admin.copy_durable",
            outcome="not_done",
        )
    if manifest.class_name != class_name and not has_to_migrate(manifest, settings):
        raise MigrationFailed(
            f"the state of {key!r} belongs to the class {manifest.class_name}, not to {class_name}: use another name "
            "or key, or raise version= and pass migrate= if the class is meant to take the state over"
        )


@dataclass(frozen=True, slots=True)
class CreatedState:
    """The attributes that `__init__` has just created."""

    attributes: dict[str, Any]
    fingerprints: dict[str, str]
    """A hash of each attribute's value, or `A_TABLE`."""
    made_again: ResourceAttributes
    """The further attributes, which hold only resources and are not saved."""

    @staticmethod
    def of(attributes: dict[str, Any], made_again: ResourceAttributes) -> CreatedState:
        return CreatedState(attributes, {name: _fingerprint(value) for name, value in attributes.items()}, made_again)

    def differences(self, manifest: ActorManifest) -> list[str]:
        """Returns the attributes to which an earlier `__init__` gave other values."""
        earlier = manifest.initial
        return [name for name, each in self.fingerprints.items() if each != A_TABLE and differ(each, earlier.get(name))]

    def initial(self, manifest: ActorManifest, settings: DurableSettings) -> dict[str, str]:
        """Returns the manifest's `initial` after this start. An attribute keeps the hash of its earliest value, unless
        it is now a table. A migration resets all hashes."""
        if has_to_migrate(manifest, settings):
            return self.fingerprints
        unsaved = settings.transient | self.made_again.names
        earlier = {name: each for name, each in manifest.initial.items() if name not in unsaved}
        return earlier | {name: x for name, x in self.fingerprints.items() if x == A_TABLE or not earlier.get(name)}


def _fingerprint(value: Any) -> str:
    if kind_of(value) is TypeKind.PLACEMENT_GROUP:  # each `__init__` makes another one, and no load ignores that one
        return ""
    return A_TABLE if type(value) is Table else fingerprint(value)


def fit(
    saved: dict[str, Any], created: CreatedState, manifest: ActorManifest, settings: DurableSettings, actor: object
) -> dict[str, Any]:
    """Returns the attributes with which the object continues. The saved ones win. An attribute of `__init__` that is
    not saved is new, unless a method has deleted it. Raises `MigrationFailed`, and whatever `migrate` raises."""
    saved = {name: value for name, value in saved.items() if name not in settings.transient}
    deleted = manifest.initial.keys() - saved.keys()
    if has_to_migrate(manifest, settings):
        saved = _migrated(saved, created, manifest, settings)
    # Release 1.0.0 saved metrics, and release 1.1.0 an empty pool of children.
    saved = {name: value for name, value in saved.items() if not created.made_again.is_unsaved(name, value)}
    for name, value in created.attributes.items():
        if type(value) is Table and isinstance(saved.get(name), dict) and manifest.initial.get(name) != A_TABLE:
            saved[name] = _as_table(name, saved, actor)
    return saved | {name: x for name, x in created.attributes.items() if name not in saved and name not in deleted}


def _migrated(
    saved: dict[str, Any], created: CreatedState, manifest: ActorManifest, settings: DurableSettings
) -> dict[str, Any]:
    assert settings.migrate is not None
    # `migrate` must return every saved attribute, except those that `__init__` has stopped creating.
    retired = manifest.initial.keys() - created.attributes.keys()
    needed = saved.keys() - retired
    unreadable = [value for value in saved.values() if type(value) is Encoded]
    migrated: Any = settings.migrate(saved, manifest.version)
    if not isinstance(migrated, Mapping) or not all(isinstance(name, str) for name in migrated):
        raise MigrationFailed(f"migrate has returned a {type(migrated).__name__}, not a dict of attributes")
    if missing := sorted(needed - migrated.keys()):
        raise MigrationFailed(
            f"migrate has left out {', '.join(missing)}, and must return every attribute, with the value kv.MISSING "
            "for one that is to be reset or removed"
        )
    if names := [name for name, value in migrated.items() if any(value is each for each in unreadable)]:
        raise MigrationFailed(
            f"the classes of {', '.join(names)} are gone, and migrate has not replaced the value; "
            "name a class that has moved in types=[kv.TypeRule(cls, old_names=[...])]"
        )
    return {name: value for name, value in migrated.items() if value is not MISSING and name not in settings.transient}


def _as_table(name: str, saved: dict[str, Any], actor: object) -> Table[Any, Any]:
    """Converts a saved dict, because `__init__` has begun to create a table. Raises `MigrationFailed` if anything else
    holds the dict, even one of its own values: that holder would keep the dict, and the two would diverge."""
    for holder, value in (saved | {name: list(saved[name].values())}).items():
        if saved_among({id(saved[name])}, [value], skipped=[actor], separate_tables=()):
            raise MigrationFailed(
                f"the dict {name} cannot become a kv.Table by itself, because something in {holder} refers to that "
                "dict too; let a migrate= function create the table, and replace or remove the other reference"
            )
    return Table(saved[name])
