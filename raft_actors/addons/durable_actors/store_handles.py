"""Saves the handles of a durable object's own store without that store's name, so that they move with the state.

For example, an entity of the store "prod" has `self.jobs = store.queue("jobs")`. A backup of "prod" is restored as
"staging", and the entity is loaded there. Its `self.jobs` must now be the queue of "staging".

Only two kinds of handles hold a store's name: a client, and a collection of entities. All others are pickled with one
of these two inside, as a queue is with its client, and an entity with its collection. A saved lease keeps its store's
name, because the lease's id means nothing in another store.

Releases up to 2.1 saved every handle with its store's name. If such an *old handle* names another store, no load can
tell whether the state has moved, or the program means that store. So the handle keeps its store, and loads warn of it.

Handles of other stores and of Ray actors, and store names in the user's code, keep their targets.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import TypeAlias

from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.store import Client, is_same_store


@dataclass(frozen=True)
class CollectionHandle:
    """The base class of `Entities`, which belongs to a higher layer than the code that pickles a state."""

    store: str
    """The name of the store."""
    name: str
    """The name of the collection."""
    _allow_pickle = True
    """The setting of the collection's class, if `kv.entities` has made this handle. It is no field, so it does not
    count in comparisons. It is never read from the store, where the writer of a pickle could change it too."""

    def _forbid_pickles(self) -> None:
        vars(self)["_allow_pickle"] = False


StoreHandle: TypeAlias = Client | CollectionHandle


def store_name_of(handle: StoreHandle) -> str:
    return handle.group if isinstance(handle, Client) else handle.store


class OwnStore:
    """The store that holds one object's state. state/objects/reductions.py saves a handle without its store's name if
    this store `owns` the handle, and stored_names.py loads such a handle through `client`."""

    __slots__ = ("_holder", "_old_handles", "client")

    def __init__(self, client: Client, holder: str) -> None:
        """`holder`: what the warning names as having the handle, such as the object's class."""
        self.client = client
        self._holder = holder
        self._old_handles: weakref.WeakValueDictionary[int, StoreHandle] | None = None
        """The loaded old handles of other stores, by id. None until the first, since a host has many objects."""

    def owns(self, handle: StoreHandle) -> bool:
        return is_same_store(store_name_of(handle), self.client.group)

    def warn_of(self, handle: StoreHandle) -> None:
        """Warns of an old handle of another store, which has just been loaded."""
        if self._old_handles is None:
            self._old_handles = weakref.WeakValueDictionary()
        self._old_handles[id(handle)] = handle
        warn_once(
            "%s, and calls through that handle go there. It was saved by name, as releases up to 2.1 did. If the state "
            "was restored or copied from that store, replace the handle: list its attribute in transient=, or assign "
            "a new handle in a method or a migrate= function. A new handle of either store ends this warning",
            f"{self._holder} in the store {self.client.group!r} has a saved handle of another store, "
            f"{store_name_of(handle)!r}",
        )

    def has_warned_of(self, handle: StoreHandle) -> bool:
        """Whether this is a loaded old handle of another store. Such a handle is saved in the old form again, so that
        the next process warns too."""
        return self._old_handles is not None and id(handle) in self._old_handles
