"""Reads a state's keys as they were at one moment, while its actor may be writing.

For example, a new actor reads the keys to try its class on the state, before it replaces the running actor. An operator
reads the keys to look at the state, or to copy it.

A change that is too large for one commit is written in several (staging.py), so a reader may find such a change half
written. If the change has taken effect, the reader completes it, and otherwise drops it. The reader does so only in its
own memory, and writes nothing.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raft_actors.addons.durable_actors.commit.staging import StagingArea, apply_changes
from raft_actors.addons.durable_actors.layout import ActorKeys, ActorManifest
from raft_actors.addons.durable_actors.store import Client, key_bytes_max, read_at_one_moment


class StateAtWrite(NamedTuple):
    """A state's keys, as they were at one moment."""

    manifest: ActorManifest
    stored: dict[str, Any]
    """The values, by key without the prefix that was read."""
    write_number: int
    """The number of the store's last write at that moment."""


def read_subtree(
    store: Client, keys: ActorKeys, manifest: ActorManifest, *, with_records: bool = False
) -> StateAtWrite | None:
    """Returns the keys of the attributes, all from one moment, even while the actor writes. Returns None if the stored
    manifest no longer equals `manifest`, because the prefix that was read may then be the wrong one.

    The attributes and the call records each have a key prefix with a random name, a *subtree* (layout.py). The
    returned keys lack the prefix, as in "a/count". `with_records`: returns all subtrees instead, and each key begins
    with its subtree, as in "5f0c1d2e3a4b/a/count"."""
    prefix = keys.data if with_records else keys.prefix(manifest.attributes_subtree)
    with read_at_one_moment(store, prefix) as read:
        stored = read.values()
        write_number = read.write_number
    if read_manifest(store, keys) != manifest:
        return None
    return StateAtWrite(manifest, committed_paths(store, keys, manifest, stored, prefix), write_number)


def committed_paths(
    store: Client, keys: ActorKeys, manifest: ActorManifest, stored: dict[str, Any], prefix: str
) -> dict[str, Any]:
    """Completes or drops a half-written change in `stored`, and returns the keys under the prefix, without it."""
    for batch in StagingArea(keys, manifest.attributes_subtree).remaining_batches(stored, key_bytes_max(store)):
        apply_changes(stored, batch)
    return {key.removeprefix(prefix): value for key, value in stored.items() if key.startswith(prefix)}


def read_manifest(store: Client, keys: ActorKeys) -> ActorManifest | None:
    found = store.get_versioned(keys.manifest, consistency="linearizable")
    return None if found is None else ActorManifest.decode(found.value)
