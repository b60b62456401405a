"""Adapts a durable actor's saved attributes to a class that has changed since they were saved.

For example, the new `__init__` also sets `self.errors = 0`. `fit` keeps the saved attributes, and adds `errors` with
its initial value. If the class's `version=` has risen, its `migrate=` function converts the attributes first. Before
that, `require_compatible` rejects the state of a newer version or of another class.

The *manifest* is the key that names the state's class and version. Its field `initial` has a hash (*fingerprint*) of
each attribute that an earlier `__init__` created. Suppose that `errors` is not among the saved attributes. If `initial`
lists `errors`, a method has deleted the attribute, and it stays deleted. Otherwise the attribute is new.

The hashes serve a warning. If `__init__` used to set `self.limit = 10` and now sets 20, the saved value still wins, and
the start says so (`CreatedState.differences`).

If `__init__` now creates a `kv.Table` or a `kv.List` where a plain dict or list was saved, `fit` converts the saved
one.

A `kv.Table` or `kv.List` that `__init__` now creates inside another object is not converted. The saved plain container
stays there, with a warning, until `migrate` converts it.

If a class inside the state has changed, the attributes are written again at the start, and a table's entry when a call
reads it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.addons.durable_actors.errors import MigrationFailed, StateRejected
from raft_actors.addons.durable_actors.layout import ActorManifest
from raft_actors.addons.durable_actors.lists import List
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.start.factories import renew_factories
from raft_actors.addons.durable_actors.state.changes.fingerprints import differ, fingerprint
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.parts import saved_among
from raft_actors.addons.durable_actors.state.objects.resources import ResourceAttributes
from raft_actors.addons.durable_actors.state.warnings.places import PLAIN, Places, classes_by_place, warn_of_plain
from raft_actors.addons.durable_actors.store import MISSING, Encoded
from raft_actors.addons.durable_actors.store_handles import OwnStore
from raft_actors.addons.durable_actors.table import Table

A_TABLE: Final = "table"
"""The fingerprint of every `kv.Table`, whatever its contents."""
A_LIST: Final = "list"
"""The first word of a `kv.List`'s fingerprint, such as "list 100". The second word is the list's `maxlen`, so that a
start can log that `__init__` now gives another `maxlen`."""
_IN_USE: Final = "a running actor is using that state, so call that actor, or give the new one another name or key"
_USE_NEWER: Final = (
    "create the actor from the newer class, or first put an older copy of the state back with kv.admin.copy_durable"
)
_TAKE_OVER: Final = (
    "use another name or key, or raise version= and pass migrate= if the class is meant to take the state over"
)


def has_to_migrate(manifest: ActorManifest, settings: DurableSettings) -> bool:
    return settings.migrate is not None and manifest.version < settings.version


def require_compatible(
    manifest: ActorManifest, settings: DurableSettings, class_name: str, key: str, is_in_use: Callable[[], bool]
) -> None:
    """Raises `StateRejected` or `MigrationFailed` if the manifest alone shows that the class cannot use the state.
    `is_in_use`: whether another actor is running with the state. If so, the error must not advise replacing the
    state."""
    if manifest.version > settings.version:
        raise StateRejected(
            f"the state of {key!r} has version {manifest.version}, and {class_name} has {settings.version}, so this "
            f"actor has ended: {_IN_USE if is_in_use() else _USE_NEWER}",
            outcome="not_done",
        )
    if manifest.class_name != class_name and not has_to_migrate(manifest, settings):
        raise MigrationFailed(
            f"the state of {key!r} belongs to the class {manifest.class_name}, not to {class_name}: "
            + (_IN_USE if is_in_use() else _TAKE_OVER)
        )


@dataclass(frozen=True, slots=True)
class CreatedState:
    """The attributes that `__init__` has just created."""

    attributes: dict[str, Any]
    fingerprints: dict[str, str]
    """A hash of each attribute's value, or `A_TABLE` or `A_LIST`."""
    resource_attributes: ResourceAttributes
    """The attributes that are not in `attributes` because they hold only resources, such as threads. They are not
    saved: each `__init__` makes them again."""
    places: Places
    """The class at each place inside the attributes that hold a `Table` or a `List`. A *place* is the way from an
    attribute to a nested object, as in `self.cache.rows`. `fit` warns if the saved state has a plain container where
    `__init__` has put one of those two (state/warnings/places.py)."""

    @staticmethod
    def of(
        attributes: dict[str, Any], resource_attributes: ResourceAttributes, places: Places, own_store: OwnStore | None
    ) -> CreatedState:
        fingerprints = {name: _fingerprint(value, own_store) for name, value in attributes.items()}
        return CreatedState(attributes, fingerprints, resource_attributes, places)

    def differences(self, manifest: ActorManifest) -> list[str]:
        """Returns the attributes to which an earlier `__init__` gave other values."""
        return [
            name
            for name, new_fingerprint in self.fingerprints.items()
            if differ(new_fingerprint, manifest.initial.get(name)) and not self.converts(name, manifest)
        ]

    def converts(self, name: str, manifest: ActorManifest) -> bool:
        """Whether `__init__` now creates a `Table` or a `List` for this attribute, and the earlier `__init__` did
        not."""
        kind, _, _maxlen = self.fingerprints[name].partition(" ")
        return kind in (A_TABLE, A_LIST) and not manifest.initial.get(name, "").startswith(kind)

    def initial(self, manifest: ActorManifest, settings: DurableSettings) -> dict[str, str]:
        """Returns the manifest's `initial` after this start. An attribute keeps the hash of its earliest value, unless
        it is now a table or a list. A migration resets all hashes."""
        if has_to_migrate(manifest, settings):
            return self.fingerprints
        unsaved = settings.transient | self.resource_attributes.names
        initial = {name: old_fingerprint for name, old_fingerprint in manifest.initial.items() if name not in unsaved}
        for name, new_fingerprint in self.fingerprints.items():
            if not initial.get(name) or self.converts(name, manifest):
                initial[name] = new_fingerprint
        return initial


def _fingerprint(value: object, own_store: OwnStore | None) -> str:
    """Returns the value's entry for `initial`. "" stands for an unknown value, which never counts as different.
    `own_store`: the object's own store, whose handles are hashed without the store's name."""
    # Each `__init__` makes a different placement group. With a fingerprint, a start would wrongly warn that it ignores
    # the new value of `__init__`.
    if kind_of(value) is TypeKind.PLACEMENT_GROUP:
        return ""
    if type(value) is List:
        return f"{A_LIST} {value.maxlen}"
    return A_TABLE if type(value) is Table else fingerprint(value, own_store)


def fit(
    saved: dict[str, Any], created: CreatedState, manifest: ActorManifest, settings: DurableSettings, actor: object
) -> dict[str, Any]:
    """Returns the attributes with which the object continues. A saved value takes precedence over the value from
    `__init__`. An attribute of `__init__` that is not saved is new, unless a method has deleted it. Raises
    `MigrationFailed`, and whatever `migrate` raises."""
    saved = {name: value for name, value in saved.items() if name not in settings.transient}
    deleted = manifest.initial.keys() - saved.keys()
    renew_factories(saved, created.attributes, actor)
    if has_to_migrate(manifest, settings):
        saved = migrated(saved, created.attributes.keys(), manifest, settings)
        saved = {name: value for name, value in saved.items() if value is not MISSING}
    # Drop what earlier releases saved, but now counts as a resource that each `__init__` makes again: metrics (release
    # 1.0.0), and an empty pool of child actors (release 1.1.0).
    saved = {name: value for name, value in saved.items() if not created.resource_attributes.is_unsaved(name, value)}
    for name, value in created.attributes.items():
        # `PLAIN`: dict for a `Table`; list and deque for a `List`.
        if created.converts(name, manifest) and isinstance(saved.get(name), PLAIN[type(value)]):
            saved[name] = _converted(name, saved, value, actor)
    # A nested container is not converted, and only causes a warning. Each place begins with its attribute's name.
    places = classes_by_place({name: saved.get(name) for name, *_ in created.places})
    warn_of_plain(type(actor).__name__, created.places, places, "raise version=, and convert it in a migrate= function")
    new = {name: value for name, value in created.attributes.items() if name not in saved and name not in deleted}
    return saved | new


def migrated(
    saved: dict[str, Any], created: Iterable[str], manifest: ActorManifest, settings: DurableSettings
) -> dict[str, Any]:
    """Runs the user's `migrate` function, and checks its result. `created`: the attributes of `__init__`."""
    assert settings.migrate is not None
    # `migrate` must return every saved attribute, except those that `__init__` has stopped creating.
    retired = manifest.initial.keys() - created
    needed = saved.keys() - retired
    # A value whose class no longer exists could not be unpickled, and reaches `migrate` as `Encoded` bytes.
    unreadable = [value for value in saved.values() if type(value) is Encoded]
    result: Any = settings.migrate(saved, manifest.version)
    if not isinstance(result, Mapping) or not all(isinstance(name, str) for name in result):
        raise MigrationFailed(f"migrate has returned a {type(result).__name__}, not a dict of attributes")
    missing = sorted(needed - result.keys())
    if missing:
        raise MigrationFailed(
            f"migrate has left out {', '.join(missing)}, and must return every attribute, with the value kv.MISSING "
            "for one that is to be reset or removed"
        )
    unreadable_ids = set(map(id, unreadable))
    names = [name for name, value in result.items() if id(value) in unreadable_ids]
    if names:
        raise MigrationFailed(
            f"the classes of {', '.join(names)} are gone, and migrate has not replaced the value; "
            "name a class that has moved in types=[kv.TypeRule(cls, old_names=[...])]"
        )
    return {name: value for name, value in result.items() if name not in settings.transient}


def _converted(name: str, saved: dict[str, Any], created: Table[Any, Any] | List[Any], actor: object) -> Any:
    """Converts a saved dict, list or deque, because `__init__` now creates a `Table` or a `List` in its place. Raises
    `MigrationFailed` if another attribute, or one of the container's own values, refers to the saved container. That
    reference would keep the plain container, and miss all later changes."""
    old = saved[name]
    # Search every attribute for `old`. In `old`'s own attribute, search only its values, or `old` would find itself.
    searched = dict(saved)
    searched[name] = list(old.values() if isinstance(old, dict) else old)
    for holder, value in searched.items():
        if saved_among({id(old)}, [value], skipped=[actor], separate_tables=()):
            plain = "dict" if isinstance(old, dict) else type(old).__name__
            new = type(created).__name__
            raise MigrationFailed(
                f"the {plain} {name} cannot become a kv.{new} by itself, because something in {holder} refers to that "
                f"{plain} too; let a migrate= function create the kv.{new}, and replace or remove the other reference"
            )
    if isinstance(created, Table):
        return Table(old)
    maxlen = created.maxlen
    if maxlen is not None and len(old) > maxlen:
        maxlen = len(old)
        message = "the maxlen of %s is %d, to keep all saved items: to drop some, assign kv.List(items, %d) in a method"
        warn_once(message, f"{type(actor).__name__}.{name}", maxlen, created.maxlen)
    return List(old, maxlen)
