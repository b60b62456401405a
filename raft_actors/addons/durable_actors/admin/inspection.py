"""`kv.read_durable`: reads a durable actor's stored state from any process.

The read works on the store's keys (layout.py), and needs neither the actor nor its class.

A state's attributes are stored under a key prefix, which is called a subtree. The state's manifest names that
prefix. A read fetches all keys of the prefix as they were at one moment, and starts over if the manifest has changed
meanwhile.

The stored bytes are then unpickled by the code with which an actor loads its state. Other administrative
calls share these steps, and the two checks of a key at the end of the file.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from raft_actors.addons.durable_actors.commit.bundles import open_bundles
from raft_actors.addons.durable_actors.commit.reading import StateAtWrite, read_manifest, read_subtree
from raft_actors.addons.durable_actors.layout import ENTITIES, ActorKeys, ActorManifest
from raft_actors.addons.durable_actors.lists import inner_table
from raft_actors.addons.durable_actors.state.changes.tracker import ChangeTracker
from raft_actors.addons.durable_actors.state.objects.missing_classes import readable_attributes
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.store import Client, allows_pickle
from raft_actors.addons.durable_actors.store_handles import OwnStore
from raft_actors.common.checks import checked
from raft_actors.errors import NotFound
from raft_actors.kv.errors import InvalidArgument
from raft_actors.network.names import shell_command


@checked()
def read_durable(store: Client, key: str) -> dict[str, Any]:
    """Returns an actor's saved attributes by name, as of its last commit.

    An attribute that holds a `Table` is returned as a dict, and one that holds a `List` as a list. Attributes of
    built-in data are readable without the actor's classes, and with `allow_pickle=False`. Any other attribute, entry or
    item that this process cannot unpickle, or may not, is returned as a `kv.types.Encoded`.

    Args:
        store: A client of the store.
        key: The actor's key, as `list_durable` shows it.

    Raises:
        NotFound: The store has no state with this key.
    """
    manifest, stored, _ = read_state(store, key)
    return plain_attributes(store, manifest, stored, allow_pickle=allows_pickle(store))


def plain_attributes(
    store: Client,
    manifest: ActorManifest,
    stored: dict[str, Any],
    *,
    allow_pickle: bool,
    names: Container[str] | None = None,
) -> dict[str, Any]:
    """Decodes the stored keys, by path, to what `read_durable` returns. `names`: returns only these attributes."""
    # An entity may store several values in one compressed key, a *bundle*.
    loaded, tracker = load_attributes(store, manifest, open_bundles(stored), allow_pickle)
    attributes = {name: value for name, value in loaded.items() if names is None or name in names}
    # Replace each `Table` and `List` by its plain contents. The tracker knows only tables, so `inner_table` returns the
    # table in which a `List` keeps its items, and any other value as it is.
    wanted_ids = {id(inner_table(value)) for value in attributes.values()}
    contents_by_id = {}
    for entries in tracker.tables():
        if id(entries.table) in wanted_ids:
            contents_by_id[id(entries.table)] = entries.readable()  # unpickles all entries, into a dict or list
    return {name: contents_by_id.get(id(inner_table(value)), value) for name, value in attributes.items()}


def read_with_sizes(store: Client, key: str) -> tuple[dict[str, Any], dict[str, int]]:
    """Like `read_durable`, but leaves tables and lists unread, and also returns each attribute's uncompressed size in
    bytes, for the command line."""
    manifest, stored, _ = read_state(store, key)
    stored = open_bundles(stored)
    values, tracker = load_attributes(store, manifest, stored, allows_pickle(store))
    return values, tracker.bytes_by_attribute(stored)


def load_attributes(
    store: Client, manifest: ActorManifest, stored: dict[str, Any], allow_pickle: bool
) -> tuple[dict[str, Any], ChangeTracker]:
    """Returns the attributes, with an `Encoded` for each that cannot be unpickled here. Also returns the
    `ChangeTracker` that has loaded them, which holds the tables' entries, still pickled."""
    # There is no user's object here. The timeout limits only the saving of an `ObjectRef`, and nothing is saved.
    # `own_store`: a saved handle, such as a queue's, is loaded as a handle in `store`.
    codec = StateCodec(
        actor=None, allow_pickle=allow_pickle, timeout_s=0, own_store=OwnStore(store, manifest.class_name)
    )
    tracker = ChangeTracker(manifest.class_name, codec, stored)
    return readable_attributes(tracker, allow_pickle=allow_pickle), tracker


def read_state(store: Client, key: str, *, with_records: bool = False) -> StateAtWrite:
    """Returns the state's manifest and stored keys as they were at one write of the store, and that write's number.
    `with_records`: whether to include the records of its calls. Starts over if the manifest changes during the read.
    Raises `NotFound`."""
    keys = ActorKeys(checked_key(key))
    while (manifest := read_manifest(store, keys)) is not None:
        state = read_subtree(store, keys, manifest, with_records=with_records)
        if state is not None:  # None: the manifest has changed
            return state
    raise NotFound(
        f"the store has no durable actor {key!r:.80}: {shell_command(store.group, 'actors')} and kv.list_durable show "
        "the keys"
    )


def is_collection(key: str) -> bool:
    """Whether the key names a whole collection, like ".entities/wallets", and not one of its entities."""
    if not checked_key(key).startswith(ENTITIES):
        return False
    _, _, entity_id = key.removeprefix(ENTITIES).partition("/")
    return not entity_id


def checked_key(key: str) -> str:
    if not isinstance(key, str):
        raise InvalidArgument(f"the key of a durable actor is a str, not {type(key).__name__}: see kv.list_durable")
    return key
