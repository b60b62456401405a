"""`kv.list_durable` and `raft-kv actors`: list a store's durable actors without calling one or downloading its state.

`listed_actors` reads three small keys of each actor (layout.py):

- The manifest names the state's class and key prefixes.
- The head key names the state's Ray actor, and has the time of the last commit. In the code, `head` always means this
  key, which is unrelated to Ray's head node.
- The notes hold that actor's warnings.

`describe_actors` then asks the store for the sizes, and Ray for each actor's status and restarts. Both functions work
in pages of `ACTORS_AT_ONCE` actors. `running_other_releases` finds the actors that still run another release.

`kv.entities(Session, "chat")` creates the collection "chat". The collection's entities run in a few Ray actors, its
hosts. The listing has one row for each collection, however many entities the collection has.

`listed_collections` reads the collection's plan, which is the key that names its hosts, and the status that each host
has written (collection_keys.py).

A collection's row has the status of its worst host. Listed singly, an entity is "unknown" if its host is silent for 3
s. A new actor with the same key counts its restarts from 0. The time of the last commit ignores restarts and reads, but
a stream or write-behind can commit without a change.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import batched, islice
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raft_actors.addons.durable_actors.admin.inspection import checked_key
from raft_actors.addons.durable_actors.collection_keys import (
    PLANS,
    CollectionPlan,
    HostStatus,
    state_prefix,
    status_prefix,
)
from raft_actors.addons.durable_actors.commit.bundles import ATTRIBUTES_BUNDLE, open_bundles
from raft_actors.addons.durable_actors.head import ActorHead
from raft_actors.addons.durable_actors.layout import (
    ENTITIES,
    INDEX,
    KEYS_AT_ONCE,
    MANIFESTS,
    ActorKeys,
    ActorManifest,
    ActorNotes,
    data_prefix,
    messages_prefix,
)
from raft_actors.addons.durable_actors.messages.schedule import OVERDUE_MS
from raft_actors.addons.durable_actors.messages.stored import StoredMessage, is_failed_message, target_of_message
from raft_actors.addons.durable_actors.process.actor_internals import actor_rows
from raft_actors.addons.durable_actors.state.changes.tracker import read_index
from raft_actors.addons.durable_actors.store import Client, Versioned, backend_named, measure, time_of_day_ms
from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.common.checks import checked
from raft_actors.common.clock import TimeLimit
from raft_actors.errors import HeadUnreachable, UnsupportedEnvironment
from raft_actors.network.actors import connection, head_timeout
from raft_actors.network.ray_internals import ActorTableRow

ACTORS_AT_ONCE: Final = 100
HEAD_SILENCE_S: Final = 3.0
"""Seconds without an answer from Ray's head node, after which the listing continues without the actors' status."""
_AFTER_ENTITIES: Final = MANIFESTS + ENTITIES + chr(0x10FFFF)
"""A scan that starts after this key has passed the manifests of all entities."""
_INDEX_KEYS: Final = (INDEX, ATTRIBUTES_BUNDLE)
"""The keys that may have a state's index, which lists the names of its attributes. The index has its own key, or shares
a compressed key with small attributes (commit/bundles.py)."""

_Status: TypeAlias = Literal["running", "restarting", "dead", "unknown"]


@dataclass(frozen=True, slots=True)
class DurableState:
    """Describes one durable actor and its stored state. `read_durable` returns the values of its attributes.

    A collection of entities is described as a whole. Its key is ".entities/" and its name, its `status` and `restarts`
    are those of its hosts, its `size_bytes` includes the remembered calls, and it has no `fields` or `last_commit`.

    `==` compares the first four fields. The others are measurements, which change while the actor runs.
    """

    key: str
    """The actor's "namespace/name", its name, the `key` that was passed to `durable`, or ".unnamed/" and its id."""
    class_name: str
    """The name of the class that most recently started with this state."""
    version: int
    """The version of that class."""
    fields: tuple[str, ...]
    """The names of the saved attributes."""
    status: Literal["running", "restarting", "dead", "unknown"] = field(default="unknown", compare=False)
    """What Ray says of the actor that most recently started with this state. "unknown": Ray's head node does not
    answer, the state may belong to an object outside Ray, or it is one entity's."""
    restarts: int | None = field(default=None, compare=False)
    """How often Ray has restarted that actor. None: Ray does not know the actor, as on a new cluster."""
    size_bytes: int = field(default=0, compare=False)
    """The stored size of the attributes. For an entity, that is their size after compression."""
    quota_bytes: int = field(default=0, compare=False)
    """How much of the store's quota the actor uses: for its attributes, its remembered calls, its waiting messages,
    and their keys."""
    last_commit: datetime | None = field(default=None, compare=False)
    """When the state was created or last changed, to the second, by the actor's clock. None: release 1.0.0 has written
    the state, and stored no time."""
    runs_other_release: bool = field(default=False, compare=False)
    """Whether the actor is still running with another release of raft-actors, because it has outlived an upgrade."""
    live: int | None = field(default=None, compare=False)
    """How many entities of a collection are in their hosts' memory. This and the next three are None for an actor, and
    may be a few seconds old."""
    sleeping: int | None = field(default=None, compare=False)
    """How many entities are only in the store."""
    overdue: int | None = field(default=None, compare=False)
    """How many messages have been due for over a minute. For hosts that are not running, at most 2,000 are counted."""
    failing: int | None = field(default=None, compare=False)
    """How many messages have raised and will run again, or wait for an entity that cannot take a call."""


class ListedActor(NamedTuple):
    """The small keys of one actor."""

    key: str
    keys: ActorKeys
    stored_manifest: Any
    head: ActorHead | None
    notes: ActorNotes


class ListedCollection(NamedTuple):
    """A collection of entities, as its hosts and Ray report it."""

    name: str
    plan: CollectionPlan
    status: _Status
    restarts: int | None
    hosts: list[HostStatus]
    """The statuses of the present hosts, except those that are dead."""
    dead: list[int]
    """The indexes of the plan's hosts that are dead."""
    overdue: int
    """How many messages of `kv.send` have been due for over a minute."""

    @property
    def key(self) -> str:
        return ENTITIES + self.name

    @property
    def failing(self) -> int:
        return sum(host.failing for host in self.hosts)


@checked()
def list_durable(store: Client, prefix: str = "") -> list[DurableState]:
    """Lists the durable actors that have a state in the store, running or not, sorted by key.

    The function calls no actor and downloads no state, so a busy actor or a large attribute does not delay it.

    Args:
        store: A client of the store.
        prefix: Lists only the actors whose key begins with this prefix. A collection of entities is one item, unless
            the prefix asks for its entities, as ".entities/chat/" does.
    """
    collections = [_describe_collection(store, collection) for collection in listed_collections(store, prefix)]
    actors = describe_actors(store, list(listed_actors(store, prefix)))
    return sorted([*collections, *actors], key=lambda state: state.key)


def listed_actors(store: Client, prefix: str = "", until: TimeLimit | None = None) -> Iterator[ListedActor]:
    """Yields the actors in the order of their keys, and entities only if the prefix names their collection. `until`:
    the deadline for all pages."""
    has_entities = checked_key(prefix).startswith(ENTITIES) and "/" in prefix.removeprefix(ENTITIES)
    prefix = MANIFESTS + prefix
    after = None
    while manifests := store.scan(prefix, start_after=after, limit=ACTORS_AT_ONCE, timeout_s=_timeout_s(until)):
        *_, after = manifests  # the next page begins after this page's last key
        # A store may have millions of entities. If the page ends among them, jump past them all.
        if not has_entities and after.startswith(MANIFESTS + ENTITIES):
            after = max(after, _AFTER_ENTITIES)
        state_keys = [name.removeprefix(MANIFESTS) for name in manifests]
        if not has_entities:
            state_keys = [key for key in state_keys if not key.startswith(ENTITIES)]
        if state_keys:
            yield from _read_small_keys(store, state_keys, manifests, until)


def _read_small_keys(
    store: Client, state_keys: list[str], manifests: Mapping[str, object], until: TimeLimit | None
) -> Iterator[ListedActor]:
    """Reads the head keys and the notes of one page of actors, with one call of the store."""
    page = {key: ActorKeys(key) for key in state_keys}
    names = []
    for keys in page.values():
        names += [keys.head, keys.notes]
    found = store.get_many(names, timeout_s=_timeout_s(until))
    for key, keys in page.items():
        # `get_many` returns no versions, and the listing needs none.
        head = ActorHead.decode(Versioned(found[keys.head], version=0)) if keys.head in found else None
        actor_id = None if head is None else head.actor
        notes = ActorNotes.of_actor(actor_id, found.get(keys.notes))
        yield ListedActor(key, keys, manifests[keys.manifest], head, notes)


def _timeout_s(until: TimeLimit | None) -> float | UseDefault:
    return USE_DEFAULT if until is None else until.next_timeout_s


def describe_actors(store: Client, actors: list[ListedActor]) -> list[DurableState]:
    """Describes the actors of `listed_actors`, with their sizes from the store and their status from Ray."""
    rows = _ask_ray(store.group, (listed.head.actor for listed in actors if listed.head))
    batches = batched(actors, ACTORS_AT_ONCE, strict=False)
    return [state for batch in batches for state in _describe(store, list(batch), rows)]


def running_other_releases(group: str, actors: list[ListedActor]) -> list[str]:
    """Returns the keys of the actors that still run another release of raft-actors, as after an upgrade. Asks Ray only
    about the actors whose head key was last written by another release."""
    heads = {actor.key: actor.head for actor in actors if actor.head and not actor.head.is_of_this_release}
    rows = _ask_ray(group, (head.actor for head in heads.values()))
    return [key for key, head in heads.items() if _runs_other_release(head, rows.get(head.actor))]


def _runs_other_release(head: ActorHead, row: ActorTableRow | None) -> bool:
    return not head.is_of_this_release and row is not None and row.state != "DEAD"


def _ask_ray(group: str, actor_ids: Iterable[str]) -> dict[str, ActorTableRow | None]:
    """Returns the row of Ray's actor table for each id, or None for an actor that Ray does not know.

    The result is empty if the store needs no Ray, without a connection to Ray, and if Ray's head node does not answer.
    The store works without the head node, and so must the listing."""
    if backend_named(group).needs_ray and connection() is not None:
        with contextlib.suppress(HeadUnreachable, UnsupportedEnvironment), head_timeout(silence_s=HEAD_SILENCE_S):
            return actor_rows(set(actor_ids))
    return {}


def _status_of(actor_id: str, rows: Mapping[str, ActorTableRow | None]) -> _Status:
    """`rows`: the result of `_ask_ray`. An actor that Ray does not know is dead: it ran on an earlier cluster, or ended
    so long ago that Ray has forgotten it."""
    if actor_id not in rows:
        return "unknown"
    row = rows[actor_id]
    if row is None or row.state == "DEAD":
        return "dead"
    return "restarting" if row.state == "RESTARTING" else "running"


def _describe(
    store: Client, actors: list[ListedActor], rows: Mapping[str, ActorTableRow | None]
) -> Iterator[DurableState]:
    """Describes one page of actors with two calls of the store, and one more for each 10,000 of their keys."""
    manifests = [ActorManifest.decode(actor.stored_manifest) for actor in actors]
    prefixes = []  # of each actor's attributes
    index_keys = []
    quota_prefixes = []
    for actor, manifest in zip(actors, manifests, strict=True):
        prefix = actor.keys.prefix(manifest.attributes_subtree)
        prefixes.append(prefix)
        index_keys += [prefix + name for name in _INDEX_KEYS]
        quota_prefixes += [actor.keys.data, actor.keys.messages]
    found = store.get_many(index_keys)
    value_bytes, quota_bytes = measure(store, prefixes + quota_prefixes)
    for actor, manifest, prefix in zip(actors, manifests, prefixes, strict=True):
        head = actor.head
        row = None if head is None else rows.get(head.actor)
        # A manifest without a cluster may belong to a durable object outside Ray. Ray has no row for such an object
        # even while it runs, so the missing row does not mean "dead".
        may_be_object = row is None and manifest.cluster is None
        yield DurableState(
            actor.key,
            manifest.class_name,
            manifest.version,
            tuple(sorted(_attribute_names(manifest, prefix, found))),
            status="unknown" if head is None or may_be_object else _status_of(head.actor, rows),
            restarts=None if row is None else row.restarts,
            size_bytes=value_bytes[prefix],
            quota_bytes=quota_bytes[actor.keys.data] + quota_bytes[actor.keys.messages],
            last_commit=datetime.fromtimestamp(head.committed_s, UTC) if head and head.committed_s else None,
            runs_other_release=head is not None and _runs_other_release(head, row),
        )


def _attribute_names(manifest: ActorManifest, prefix: str, found: Mapping[str, object]) -> Iterable[str]:
    """Returns the names in the state's index. Without an index, returns the attributes that `__init__` has created,
    which the manifest lists. `found`: the values of `_INDEX_KEYS`."""
    stored = {name: found[prefix + name] for name in _INDEX_KEYS if prefix + name in found}
    index = open_bundles(stored).get(INDEX)
    if not isinstance(index, bytes):
        return manifest.initial
    names, _, _ = read_index(index)
    return names


# -- collections of entities ------------------------------------------------------------------------------------------


def listed_collections(store: Client, prefix: str = "", until: TimeLimit | None = None) -> Iterator[ListedCollection]:
    """Yields the collections whose keys begin with the prefix. `until`: as for `listed_actors`."""
    # A prefix such as "" or ".ent" matches all collections, and ".entities/ch" those whose names begin with "ch".
    if ENTITIES.startswith(checked_key(prefix)) or prefix.startswith(ENTITIES):
        for key, plan in store.scan(PLANS + prefix[len(ENTITIES) :], timeout_s=_timeout_s(until)).items():
            yield _read_collection(store, key.removeprefix(PLANS), CollectionPlan.decode(plan), until)


def _read_host_statuses(
    store: Client, name: str, plan: CollectionPlan, until: TimeLimit | None
) -> dict[int, HostStatus]:
    """Returns what the plan's hosts have reported, by each host's index."""
    stored = store.scan(status_prefix(name), timeout_s=_timeout_s(until))
    statuses = {}
    for index in range(plan.hosts):
        status = HostStatus.decode(stored.get(f"{status_prefix(name)}{index}"))
        # A status of another generation was written by a host that a deployment has replaced.
        if status is not None and status.generation == plan.generation:
            statuses[index] = status
    return statuses


def _read_collection(store: Client, name: str, plan: CollectionPlan, until: TimeLimit | None) -> ListedCollection:
    """Combines what the hosts have written to the store with what Ray says of their actors."""
    hosts = _read_host_statuses(store, name, plan, until)
    rows = _ask_ray(store.group, (host.actor for host in hosts.values()))
    statuses = {index: _status_of(host.actor, rows) for index, host in hosts.items()}
    reporting = {index: host for index, host in hosts.items() if statuses[index] != "dead"}
    dead = sorted(hosts.keys() - reporting.keys())
    overdue = sum(host.overdue for host in reporting.values())
    # A running host reports its own overdue messages. Those of dead hosts, or of a stopped collection, which has no
    # hosts, are counted here from the stored messages.
    if dead or not plan.hosts:
        for entity_id in _overdue_targets(store, name, until):
            if not plan.hosts or plan.host_of(entity_id) not in reporting:
                overdue += 1
    # The collection has the status of its worst host. A host that has just started has no status yet.
    worst_first: tuple[_Status, ...] = ("dead", "restarting", "unknown", "running")
    status = min(statuses.values(), key=worst_first.index, default="unknown" if plan.hosts else "dead")
    restarts = [row.restarts for row in rows.values() if row is not None]
    return ListedCollection(
        name, plan, status, sum(restarts) if restarts else None, list(reporting.values()), dead, overdue
    )


def _overdue_targets(store: Client, name: str, until: TimeLimit | None) -> Iterator[str]:
    """Yields the target entity's id for each overdue message. Reads only the collection's first `KEYS_AT_ONCE`
    messages, so that a large backlog does not delay the listing."""
    prefix = state_prefix(name)
    overdue_ms = time_of_day_ms(store) - OVERDUE_MS
    messages = store.scan_iter(messages_prefix(prefix), limit=KEYS_AT_ONCE, timeout_s=_timeout_s(until))
    for key, value in islice(messages, KEYS_AT_ONCE):
        message = StoredMessage.summary_of(value)
        # A message without a delay has `due_ms` 0. A failed message waits for an operator, and so is never due.
        if (message.due_ms or message.sent_ms) < overdue_ms and not is_failed_message(key):
            yield target_of_message(key).removeprefix(prefix)


def _describe_collection(store: Client, collection: ListedCollection) -> DurableState:
    prefix = state_prefix(collection.name)
    live = sum(host.live for host in collection.hosts)
    value_bytes, quota_bytes = measure(store, [data_prefix(prefix), messages_prefix(prefix)])
    return DurableState(
        collection.key,
        collection.plan.class_name,
        collection.plan.version,
        fields=(),
        status=collection.status,
        restarts=collection.restarts,
        size_bytes=value_bytes[data_prefix(prefix)],
        quota_bytes=sum(quota_bytes.values()),
        live=live,
        sleeping=max(store.count(MANIFESTS + prefix) - live, 0),
        overdue=collection.overdue,
        failing=collection.failing,
    )
