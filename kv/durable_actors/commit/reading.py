"""Reads a state's keys as they were at one moment, while its actor may be writing.

For example, a new actor reads the keys to try its class on the state, before it replaces the running actor. An operator
reads the keys to look at the state, or to copy it. If the read meets a change that is half written (staging.py), the
reader completes or drops that change in its own copy of the keys.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.commit.staging import StagingArea, apply_changes
from raft_actors.kv.durable_actors.layout import ActorKeys, ActorManifest
from raft_actors.kv.durable_actors.store import read_at_one_moment


class StateAtWrite(NamedTuple):
    """A state's keys, as they were at one moment."""

    manifest: ActorManifest
    stored: dict[str, Any]
    write_number: int
    """The number of the store's last write at that moment."""


def read_generation(
    store: Client, keys: ActorKeys, manifest: ActorManifest, *, with_records: bool = False
) -> StateAtWrite | None:
    """Returns the attributes' generation by path, all from one moment, even while an instance writes. Returns None if
    the manifest has changed meanwhile. `with_records`: returns all generations, by "generation/path"."""
    prefix = keys.data if with_records else keys.prefix(manifest.fields_generation)
    with read_at_one_moment(store, prefix) as read:
        stored, write_number = read.values(), read.write_number
    if read_manifest(store, keys) != manifest:
        return None
    for step in StagingArea(keys, manifest.fields_generation).remaining_steps(stored):
        apply_changes(stored, step)
    by_path = {key.removeprefix(prefix): value for key, value in stored.items() if key.startswith(prefix)}
    return StateAtWrite(manifest, by_path, write_number)


def read_manifest(store: Client, keys: ActorKeys) -> ActorManifest | None:
    found = store.get_versioned(keys.manifest, consistency="linearizable")
    return None if found is None else ActorManifest.decode(found.value)
