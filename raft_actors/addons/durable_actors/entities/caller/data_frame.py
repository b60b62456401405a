"""`Entities.to_frame`: reads the stored states of a collection into pandas, without calling a host.

A scan of the manifests gives each entity's subtree, the key prefix of its attributes (layout.py). One query then
reads many entities at one moment: each one's subtree, with its head key and, once more, its manifest. If that
manifest still names the subtree, the keys are one committed state. Otherwise a deletion or a copy has replaced the
state since the scan. Such an entity is read alone, as `kv.read_durable` does, and so is one that is too large for the
query.

Only `to_frame` imports this module, because pandas is optional.

`to_frame` takes `allow_pickle` from the handle, because whoever can plant a pickle can change the plan too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.admin.inspection import load_attributes, plain_attributes, read_state
from raft_actors.addons.durable_actors.collection_keys import PLANS, CollectionPlan, state_prefix
from raft_actors.addons.durable_actors.commit.bundles import open_bundles
from raft_actors.addons.durable_actors.commit.reading import committed_paths
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute
from raft_actors.addons.durable_actors.errors import MigrationFailed
from raft_actors.addons.durable_actors.head import ActorHead
from raft_actors.addons.durable_actors.layout import MANIFESTS, ActorKeys, ActorManifest
from raft_actors.addons.durable_actors.lists import as_plain
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.start.versions import migrated
from raft_actors.addons.durable_actors.state.changes.chunks import sizes_by_path
from raft_actors.addons.durable_actors.store import (
    MISSING,
    Client,
    Encoded,
    Versioned,
    decode_listed,
    read_at_one_moment,
    read_ranges,
    register_types,
)
from raft_actors.addons.durable_actors.wrapping.wrappers import SETTINGS
from raft_actors.cluster.caller.progress import printed_progress
from raft_actors.common.failures import describe
from raft_actors.errors import NotFound, RaftActorsError
from raft_actors.kv.errors import HistoryGone, InvalidArgument, ValueUnreadable

try:
    import pandas as pd
except ModuleNotFoundError as missing:
    raise ImportError("to_frame needs pandas: pip install pandas", name=missing.name) from missing

ENTITIES_AT_ONCE: Final = 250
ATTEMPTS: Final = 3
_DAMAGE: Final = (AttributeError, LookupError, TypeError, ValueError)
"""What decoding raises if something else has written to an entity's keys."""
_ADDED_COLUMNS: Final = ("size_bytes", "last_change", "version")
"""The columns that follow the attributes."""
_READ_RAW: Final = "pass migrate=False to read each row as it is stored, with its version in the column `version`"


class _State(NamedTuple):
    """An entity at one moment."""

    manifest: ActorManifest
    stored: dict[str, Any]
    """The values of the entity's subtree, by path."""
    head: object
    """The head key's value. None: a copy has just created the state, which has no head key yet."""


class _Scanned(NamedTuple):
    """An entity as the scan of the manifests has found it."""

    key: str
    keys: ActorKeys
    subtree: str


def read_frame(
    route: CollectionRoute,
    attributes: Sequence[str],
    on_progress: Callable[[str], None] | None,
    *,
    allow_pickle: bool,
    migrate: bool,
) -> pd.DataFrame:
    """Does what `Entities.to_frame` describes."""
    store, name = route.store, route.name
    deployed, deployment = _deployed(store, name) if migrate and attributes else (0, None)
    cls = route.classes.get(deployment) or route.classes.get(deployed)
    settings: DurableSettings | None = getattr(cls, SETTINGS, None)
    lacking: dict[str, str] = {}  # by attribute: a row of earlier code that has never had it
    facts: set[tuple[str, bool, bool]] = set()  # of each attribute and row: is the row new, has `__init__` set it?
    versions: set[int] = set()  # those of the rows' values
    prefix = state_prefix(name)
    phase = f"reading the entities {name!r}"
    rows: dict[str, list[Any]] = {}
    saved_names: set[str] = set()
    with printed_progress(store.group, on_progress, phase, lambda: f"{phase}: done") as report:
        total = store.count(MANIFESTS + prefix)
        for key, read in _states(store, prefix, lambda: report(f"{phase}: {len(rows):,} of {total:,}")):
            entity_id = key.removeprefix(prefix)
            try:
                state = read()
                if state.manifest.version < deployed:
                    values = _migrated_values(store, key, state, settings, attributes, allow_pickle)
                else:
                    values = plain_attributes(
                        store, state.manifest, state.stored, allow_pickle=allow_pickle, names=attributes
                    )
                initial, is_new = state.manifest.initial, state.manifest.deployment == deployment
                lacking |= dict.fromkeys(() if is_new else set(attributes) - values.keys() - initial.keys(), key)
                facts.update((each, is_new, each in initial) for each in attributes)
                versions.add(max(deployed, state.manifest.version))
                rows[entity_id] = [*map(values.get, attributes), *_added_values(state)]
                saved_names.update(values, initial)
            except NotFound:  # deleted since the scan
                continue
            except _DAMAGE as failure:
                if isinstance(failure, RaftActorsError) and not isinstance(failure, ValueUnreadable):
                    raise  # some errors of the store are a `ValueError` too
                raise ValueUnreadable(
                    f"the entity {entity_id!r} of {name!r} is damaged ({describe(failure)}): remove it with "
                    f".delete({entity_id!r}). Then copy it back from a restored store with kv.admin.copy_durable"
                ) from failure
    if migrate and attributes and len(versions) > 1:
        raise MigrationFailed(
            f"{name!r} has rows of the versions {sorted(versions)}, and the highest was not deployed when the read "
            f"began: read again after its deployment, or {_READ_RAW}"
        )
    for each in sorted(lacking if deployment else ()):
        # Without the class, only the rows show a new attribute: all new rows began with it, and no old one did.
        is_set = {fact[1:] for fact in facts if fact[0] == each} == {(True, True), (False, False)}
        if (cpython.always_assigns(cls, each, {}) and each not in settings.transient) if cls and settings else is_set:
            raise MigrationFailed(
                f"{lacking[each]!r} has not saved {each}, whose value only the deployed __init__ knows: call each "
                f"entity once, or set {each} in a migrate= function, or {_READ_RAW}"
            )
    for each in attributes if rows else ():
        if each not in saved_names and not any(_may_save(known, each) for known in list(route.classes.values())):
            raise InvalidArgument(
                f"no entity of {name!r} has saved the attribute {each!r}: check the name against the result of "
                f"kv.read_durable(store, {prefix + min(rows)!r}). If the attribute is optional, first pass kv.entities "
                "the class, with a default for the attribute in its body"
            )
    index = pd.Index(list(rows), dtype=str, name=_unused_name("id", attributes))
    size_column, time_column, version_column = (_unused_name(column, attributes) for column in _ADDED_COLUMNS)
    frame = pd.DataFrame(list(rows.values()), index, [*attributes, size_column, time_column, version_column])
    frame = frame.astype({size_column: "Int64", time_column: "datetime64[s, UTC]", version_column: "Int64"})
    return frame.sort_index()


def _may_save(cls: type, attribute: str) -> bool:
    """Whether the attribute is not transient, and a method assigns it or the class's body has its default."""
    members = [vars(base)[attribute] for base in cls.__mro__ if attribute in vars(base)]
    has_default = any(not hasattr(member, "__get__") for member in members)  # a method or a property is never saved
    return attribute not in getattr(cls, SETTINGS).transient and (has_default or cpython.may_assign(cls, attribute))


def _deployed(store: Client, name: str) -> tuple[int, str | None]:
    """Returns the deployed class's version, and the name of its deployment."""
    try:
        plan = CollectionPlan.decode(store.get(PLANS + name, None))
    except ValueUnreadable:  # entities that were copied into a store have no plan there
        return 0, None
    return plan.version, plan.deployment


def _migrated_values(
    store: Client, key: str, state: _State, settings: DurableSettings | None, names: Sequence[str], allow_pickle: bool
) -> dict[str, Any]:
    """Returns these attributes of an old state, as the deployed class, which has the `settings`, would load them."""
    try:
        if settings is None:
            raise MigrationFailed("this process has not passed the deployed class to kv.entities")
        register_types(*settings.types)
        values, _ = load_attributes(store, state.manifest, open_bundles(state.stored), allow_pickle)
        values = {name: value for name, value in values.items() if name not in settings.transient}
        if settings.migrate is not None:
            if not allow_pickle and Encoded in map(type, values.values()):
                raise MigrationFailed("migrate needs values that allow_pickle=False leaves unread")
            values = migrated(values, (), state.manifest, settings)
        if reset := [name for name in names if values.get(name) is MISSING]:
            raise MigrationFailed(f"migrate resets {reset[0]} to a value that only __init__ knows")
        return {name: as_plain(value) for name, value in values.items() if name in names}
    except Exception as failure:  # `migrate` may raise anything
        raise MigrationFailed(
            f"to_frame cannot migrate {key!r} from version {state.manifest.version} ({describe(failure)}): {_READ_RAW}"
        ) from failure


def _unused_name(name: str, attributes: Sequence[str]) -> str:
    while name in attributes:
        name += "_"
    return name


def _added_values(state: _State) -> list[Any]:
    """Returns the values of `_ADDED_COLUMNS`."""
    manifest, stored, head = state
    last_change = None
    if head is not None:
        last_change = datetime.fromtimestamp(ActorHead.decode(Versioned(head, version=0)).changed_s, UTC)
    size_bytes = sum(sizes_by_path(stored).values())
    return [size_bytes, last_change, manifest.version]


def _states(store: Client, prefix: str, on_query: Callable[[], None]) -> Iterator[tuple[str, Callable[[], _State]]]:
    """Yields each entity's key, with a function that returns its state. That function may raise `NotFound` or
    `_DAMAGE`, which must not end this generator."""
    scanned = _scan_manifests(store, prefix)
    asked = list(islice(scanned, ENTITIES_AT_ONCE))
    while asked:
        ranges = [(keys.prefix(subtree), keys.head, keys.manifest) for _, keys, subtree in asked]
        unanswered = []
        for entity, found in zip(asked, read_ranges(store, ranges), strict=True):
            # An entity without an answer is too large, or those before it have filled the query. So it is asked for
            # again. If it gets no answer even as the query's first entity, it is too large, and is read alone.
            if found is None and entity is not asked[0]:
                unanswered.append(entity)
            else:
                yield entity.key, partial(_state_of, store, entity, found or {})
        on_query()
        asked = unanswered + list(islice(scanned, ENTITIES_AT_ONCE - len(unanswered)))


def _scan_manifests(store: Client, prefix: str) -> Iterator[_Scanned]:
    """Accepts a damaged manifest too, which `_state_of` rejects later."""
    for manifest_key, manifest in store.scan_iter(MANIFESTS + prefix, limit=ENTITIES_AT_ONCE):
        key = manifest_key.removeprefix(MANIFESTS)
        # "fields_generation" is the stored name of `ActorManifest.attributes_subtree`.
        subtree = manifest.get("fields_generation") if isinstance(manifest, dict) else None
        yield _Scanned(key, ActorKeys(key), str(subtree))


def _state_of(store: Client, entity: _Scanned, found: dict[str, Versioned[Encoded]]) -> _State:
    """Returns the state that the query has `found`, or else reads the entity alone."""
    key, keys, subtree = entity
    stored = {name: decode_listed(versioned.value, allow_pickle=False) for name, versioned in found.items()}
    if keys.manifest in stored:
        manifest = ActorManifest.decode(stored[keys.manifest])
        if manifest.attributes_subtree == subtree:
            by_path = committed_paths(store, keys, manifest, stored, keys.prefix(subtree))  # resolves a staged change
            return _State(manifest, by_path, stored.get(keys.head))
    for _ in range(ATTEMPTS - 1):
        with contextlib.suppress(HistoryGone):  # the watch of the head key has missed a write
            return _read_alone(store, key)
    return _read_alone(store, key)


def _read_alone(store: Client, key: str) -> _State:
    """Follows the head key during the read, to know its value at the very write at which the attributes were read."""
    head_key = ActorKeys(key).head
    with read_at_one_moment(store, head_key) as heads:
        manifest, stored, write_number = read_state(store, key)
        head = heads.encoded_after(write_number).get(head_key)
    return _State(manifest, stored, None if head is None else decode_listed(head, allow_pickle=False))
