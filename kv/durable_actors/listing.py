"""`kv.list_durable` and `raft-kv actors`: list a store's durable actors without calling one or downloading its state.

`listed_actors` scans three small keys of each actor (layout.py). The *manifest* names the state's class and key
prefixes. The *head* names the state's Ray actor, and has the time of the last commit. The *notes* hold that actor's
warnings. `describe_actors` then asks the store for the sizes, and Ray's head for each actor's status and restarts.
Both work in pages of `ACTORS_AT_ONCE` actors.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping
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
from raft_actors.network.actors import connection, head_timeout
from raft_actors.network.ray_internals import ActorTableRow, actor_rows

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
    runs_other_release: bool = field(default=False, compare=False)
    """Whether the actor is still running with another release of raft-actors, because it has outlived an upgrade."""


class ListedActor(NamedTuple):
    """The small keys of one actor."""

    key: str
    keys: ActorKeys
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
        page = {key: ActorKeys(key) for key in (name.removeprefix(MANIFESTS) for name in manifests)}
        found = store.get_many([name for keys in page.values() for name in (keys.head, keys.notes)], timeout_s=left_s())
        for key, keys in page.items():
            head = ActorHead.decode(Versioned(found[keys.head], 0)) if keys.head in found else None
            notes = ActorNotes.of_actor(head and head.actor, found.get(keys.notes))
            yield ListedActor(key, keys, manifests[keys.manifest], head, notes)


def describe_actors(store: Client, actors: list[ListedActor]) -> list[DurableState]:
    """Adds the sizes, and what Ray knows."""
    rows = _ask_ray(store.group, actors)
    pages = (actors[at : at + ACTORS_AT_ONCE] for at in range(0, len(actors), ACTORS_AT_ONCE))
    return [state for page in pages for state in _describe(store, page, rows)]


def running_other_releases(group: str, actors: list[ListedActor]) -> list[str]:
    """Returns the keys of those actors that have outlived an upgrade. Asks Ray only about the states that another
    release has written last."""
    suspects = [each for each in actors if each.head is not None and not each.head.is_of_this_release]
    rows = _ask_ray(group, suspects)
    return [each.key for each in suspects if each.head and _runs_other_release(each.head, rows.get(each.head.actor))]


def _runs_other_release(head: ActorHead, row: ActorTableRow | None) -> bool:
    return not head.is_of_this_release and row is not None and row.state != "DEAD"


def _ask_ray(group: str, actors: list[ListedActor]) -> dict[str, ActorTableRow | None]:
    """Returns nothing if Ray's head does not answer. The store works without that head, and so must the listing."""
    if stand_ins.find(group) is None and connection() is not None:
        with contextlib.suppress(HeadUnreachable, UnsupportedEnvironment), head_timeout(silence_s=HEAD_SILENCE_S):
            return actor_rows({each.head.actor for each in actors if each.head is not None})
    return {}


def _describe(
    store: Client, actors: list[ListedActor], rows: Mapping[str, ActorTableRow | None]
) -> Iterator[DurableState]:
    """Describes one page of actors with two calls of the store, and one more for each 10,000 of their keys."""
    manifests = [ActorManifest.decode(each.stored_manifest) for each in actors]
    prefixes = [each.keys.prefix(manifest.fields_generation) for each, manifest in zip(actors, manifests, strict=True)]
    indexes = store.get_many([prefix + INDEX for prefix in prefixes])
    value_bytes, quota_bytes = _measure(store, [*prefixes, *(each.keys.data for each in actors)])
    for actor, manifest, prefix in zip(actors, manifests, prefixes, strict=True):
        head, index = actor.head, indexes.get(prefix + INDEX)
        row = None if head is None else rows.get(head.actor)
        status: Literal["running", "restarting", "dead", "unknown"] = "unknown"
        if row is not None:
            status = "dead" if row.state == "DEAD" else "restarting" if row.state == "RESTARTING" else "running"
        elif head is not None and head.actor in rows and manifest.cluster is not None:
            status = "dead"  # the actor was on an earlier cluster, or Ray has forgotten it
        yield DurableState(
            actor.key,
            manifest.class_name,
            manifest.version,
            tuple(sorted(read_index(index)[0] if isinstance(index, bytes) else manifest.initial)),
            status=status,
            restarts=None if row is None else row.restarts,
            size_bytes=value_bytes[prefix],
            quota_bytes=quota_bytes[actor.keys.data],
            last_commit=datetime.fromtimestamp(head.committed_s, UTC) if head and head.committed_s else None,
            runs_other_release=head is not None and _runs_other_release(head, row),
        )


def _measure(store: Client, prefixes: list[str]) -> tuple[dict[str, int], dict[str, int]]:
    """Returns, by prefix, the bytes of the values, and what the quota counts for them."""
    value_bytes, quota_bytes, after = dict.fromkeys(prefixes, 0), dict.fromkeys(prefixes, 0), None
    while True:
        page = store._calls.wait(store._requests.measure_page(prefixes, after))
        for prefix, (of_values, of_quota) in zip(prefixes, page.sizes, strict=False):
            value_bytes[prefix] += of_values
            quota_bytes[prefix] += of_quota
        if page.last is None:
            return value_bytes, quota_bytes
        prefixes, after = prefixes[len(page.sizes) - 1 :], page.last.decode()
