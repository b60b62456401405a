"""`kv.list_durable` and `raft-kv actors`: list a store's durable actors without calling one or downloading its state.

`listed_actors` scans three small keys of each actor (layout.py). The *manifest* names the state's class and key
prefixes. The *head* names the state's Ray actor, and has the time of the last commit. The *notes* hold that actor's
warnings. `describe_actors` then asks the store for the sizes, and Ray's head for each actor's status and restarts.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, Literal, NamedTuple

from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.errors import HeadUnreachable, UnsupportedEnvironment
from raft_actors.kv import stand_ins
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.inspection import checked_key
from raft_actors.kv.durable_actors.layout import INDEX, MANIFESTS, ActorHead, ActorKeys, ActorManifest, ActorNotes
from raft_actors.kv.durable_actors.state.snapshots import read_index
from raft_actors.kv.protocol.encoded import Versioned
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, head_timeout

ACTORS_AT_ONCE: Final = 100
HEAD_SILENCE_S: Final = 3.0
"""Seconds without an answer from Ray's head node, after which the listing continues without the actors' status."""


@dataclass(frozen=True, slots=True)
class DurableState:
    """Describes one durable actor and its stored state. `read_durable` returns the values of its attributes.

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
    """What Ray says of the actor that most recently started with this state. "unknown": Ray's head does not answer, or
    the state may belong to an object outside Ray."""
    restarts: int | None = field(default=None, compare=False)
    """How often Ray has restarted that actor. None: Ray does not know the actor, as on a new cluster."""
    size_bytes: int = field(default=0, compare=False)
    """The stored size of the attributes."""
    quota_bytes: int = field(default=0, compare=False)
    """How much of the store's quota the actor uses: for its attributes, its remembered calls, and their keys."""
    last_commit: datetime | None = field(default=None, compare=False)
    """When the state was created or last changed, to the second, by the actor's clock. None: by release 1.0.0."""


class ListedActor(NamedTuple):
    """The small keys of one actor."""

    key: str
    stored_manifest: Any
    head: ActorHead | None
    notes: ActorNotes


def list_durable(store: Client, prefix: str = "") -> list[DurableState]:
    """Lists the durable actors that have a state in the store, running or not, sorted by key.

    The function calls no actor and downloads no state, so a busy actor or a large attribute does not delay it.

    Args:
        store: A client of the store.
        prefix: Lists only the actors whose key begins with this prefix.
    """
    return describe_actors(store, list(listed_actors(store, prefix)))


def listed_actors(store: Client, prefix: str = "", until_s: float | None = None) -> Iterator[ListedActor]:
    """Yields the actors in the order of their keys. `until_s`: a deadline by `time.monotonic`, for all pages."""

    def left_s() -> float | UseDefault:
        return USE_DEFAULT if until_s is None else max(until_s - time.monotonic(), 1e-6)

    prefix, after = MANIFESTS + checked_key(prefix), None
    while manifests := store.scan(prefix, start_after=after, limit=ACTORS_AT_ONCE, timeout_s=left_s()):
        *_, after = manifests  # the next page begins after this page's last key
        page = {name.removeprefix(MANIFESTS): value for name, value in manifests.items()}
        names = [name for keys in map(ActorKeys, page) for name in (keys.head, keys.notes)]
        found = store.get_many(names, timeout_s=left_s())
        for key, manifest in page.items():
            keys = ActorKeys(key)
            head = ActorHead.decode(Versioned(found[keys.head], 0)) if keys.head in found else None
            yield ListedActor(key, manifest, head, ActorNotes.of_actor(head and head.actor, found.get(keys.notes)))


def describe_actors(store: Client, actors: list[ListedActor]) -> list[DurableState]:
    """Adds the sizes, and what Ray knows."""
    is_on_ray = stand_ins.find(store.group) is None and connection() is not None
    rows = _ask_ray(each.head.actor for each in actors if each.head is not None) if is_on_ray else {}
    return [_describe(store, each, rows) for each in actors]


def _ask_ray(actor_ids: Iterable[str]) -> dict[str, ray_internals.ActorTableRow | None]:
    """Returns the answers that Ray's head has given. The store works without that head, and so must the listing."""
    rows = {}
    with contextlib.suppress(HeadUnreachable, UnsupportedEnvironment), head_timeout(silence_s=HEAD_SILENCE_S):
        for actor_id in actor_ids:
            rows[actor_id] = ray_internals.actor_row(actor_id)
    return rows


def _describe(
    store: Client, actor: ListedActor, rows: Mapping[str, ray_internals.ActorTableRow | None]
) -> DurableState:
    keys, manifest, head = ActorKeys(actor.key), ActorManifest.decode(actor.stored_manifest), actor.head
    prefix = keys.prefix(manifest.fields_generation)
    index = store.get(prefix + INDEX, None)
    row = None if head is None else rows.get(head.actor)
    status: Literal["running", "restarting", "dead", "unknown"] = "unknown"
    if row is not None:
        status = "dead" if row.state == "DEAD" else "restarting" if row.state == "RESTARTING" else "running"
    elif head is not None and head.actor in rows and manifest.cluster is not None:
        status = "dead"  # the actor was on an earlier cluster, or Ray has forgotten it
    return DurableState(
        actor.key,
        manifest.class_name,
        manifest.version,
        tuple(sorted(read_index(index)[0] if isinstance(index, bytes) else manifest.initial)),
        status=status,
        restarts=None if row is None else row.restarts,
        size_bytes=_measure(store, prefix)[0],
        quota_bytes=_measure(store, keys.data)[1],
        last_commit=datetime.fromtimestamp(head.committed_s, UTC) if head is not None and head.committed_s else None,
    )


def _measure(store: Client, prefix: str) -> tuple[int, int]:
    """Returns the bytes of the values under the prefix, and what the quota counts for them."""
    pages = [store._calls.wait(store._requests.measure_page(prefix, None))]
    while pages[-1].last is not None:
        pages.append(store._calls.wait(store._requests.measure_page(prefix, pages[-1].last.decode())))
    return sum(page.value_bytes for page in pages), sum(page.quota_bytes for page in pages)
