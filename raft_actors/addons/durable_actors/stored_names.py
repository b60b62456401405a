"""The functions that the stored pickles of durable actors call. Never rename one, or change its parameters.

For example, an attribute that holds a `kv.Table` is pickled as the call `load_table(3)`, and every later release has to
find that function. raft_actors/_stored_names.py lists those that this release writes.

The `load_` functions rebuild what a pickle cannot hold itself: the actor, tables and lists, `ObjectRef`s, the locks and
queues of `__init__`, actor handles, placement groups, and the handles of stores. They learn about the load in progress
from `LOAD_CONTEXT`, which state/objects/pickling.py sets. The last section makes stand-ins for the threads, futures and
tasks of an earlier process.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final

from raft_actors.addons.durable_actors.lists import List
from raft_actors.addons.durable_actors.process import actor_internals, placement_groups, ray_objects, ray_process
from raft_actors.addons.durable_actors.process.ray_objects import DeadHandle
from raft_actors.addons.durable_actors.store import Client, client_like, unpickle_client
from raft_actors.addons.durable_actors.store_handles import CollectionHandle, OwnStore, StoreHandle
from raft_actors.network import ray_internals


@dataclass(slots=True)
class LoadContext:
    """What the functions below need to know about the load that calls them."""

    actor: object
    """The durable object that is being loaded. None if a reader outside the actor loads the state, and a
    placeholder in a trial (state/objects/trials.py)."""
    table_of: Callable[[int], Any]
    """Returns the table with this number."""
    is_trial: bool
    """Whether the load only checks that the pickle loads, and so makes no request to Ray."""
    reference_to: Callable[[bytes, Any], Any]
    """Returns an `ObjectRef`, given the `token` and the pair `(kind, content)` of `load_outcome`."""
    resolve: Callable[[str, Any], Any] | None
    """Takes an attribute's name and the event, lock or queue that was loaded for it. Returns the object to use,
    normally the one that `__init__` has made (state/objects/in_place.py). None unless a start loads the attributes."""
    own_store: OwnStore | None
    """The store from which the pickle is loaded."""
    has_old_handles: bool = False
    """Whether the pickle has a handle of that store that was saved by name, and so should be written again."""


LOAD_CONTEXT: Final[ContextVar[LoadContext]] = ContextVar("durable unpickler")


def load_actor() -> object:
    """Returns the durable object itself, for a value that refers back to `self`."""
    return LOAD_CONTEXT.get().actor


def load_table(number: int) -> Any:
    return LOAD_CONTEXT.get().table_of(number)


def load_list(number: int, maxlen: int | None) -> Any:
    """Returns the `kv.List` whose items are in the table with this number."""
    return List[Any]()._use(load_table(number), maxlen)


def load_reference(value: Any) -> Any:
    """Returns a new `ObjectRef` to the saved value. Only release 1.0.0 wrote this call."""
    return None if LOAD_CONTEXT.get().is_trial else ray_objects.reference_to(("value", value))


def load_outcome(token: bytes, kind: str, content: Any) -> Any:
    """Returns an `ObjectRef` with the saved value or error (state/objects/references.py). `token` identifies the saved
    reference. `kind` says whether `content` is a value, an error, or the reason why the reference was lost."""
    context = LOAD_CONTEXT.get()
    return None if context.is_trial else context.reference_to(token, (kind, content))


def load_in_place(name: str, loaded: Any) -> Any:
    """Returns the event, lock or queue for the attribute `name`. A start keeps the object that `__init__` has made,
    because a thread may already wait on it (state/objects/in_place.py). Any other load gets the copy, `loaded`."""
    context = LOAD_CONTEXT.get(None)
    if context is None or context.resolve is None:
        return loaded
    return context.resolve(name, loaded)


def load_unnamed_handle(cluster: str, actor_id: str, data: bytes) -> object:
    """Returns the handle of an actor without a name. `data`: the handle as Ray has serialized it, which is decoded only
    on the cluster that has saved it. Where no handle results, returns a `DeadHandle`: a stand-in whose calls fail, and
    which is pickled as this same call again."""
    context = LOAD_CONTEXT.get(None)
    if context is not None and context.is_trial:
        return None
    if cluster == ray_objects.cluster_name():
        handle = ray_objects.decode_handle(actor_id, data)
        if handle is not None:
            return handle
    this_call = (load_unnamed_handle, (cluster, actor_id, data))
    return DeadHandle(actor_id, None, this_call)


def load_handle(name: str, namespace: str | None) -> object:
    """Returns the handle of a named actor. Only releases up to 2.0.0 wrote this call, which lacks the actor's id."""
    return load_named_handle(name, namespace, None, None)


def load_named_handle(name: str, namespace: str | None, actor_id: str | None, cluster: str | None) -> object:
    """Returns a handle whose calls reach the actor that has this name now. `actor_id` and `cluster` identify the actor
    whose handle was saved.

    If no actor has the name, or another actor has taken the name on the same cluster, the result is a `DeadHandle`.
    That stand-in passes calls on to the actor with the name, if there is one. For `==` and `ray.kill`, it still means
    the saved actor."""
    context = LOAD_CONTEXT.get(None)
    if context is not None and context.is_trial:
        return None
    found = None
    with contextlib.suppress(ValueError):
        found = ray_process.find_actor(name, namespace)
    if found is not None:
        can_compare_ids = actor_id is not None and cluster == ray_objects.cluster_name()
        if not can_compare_ids or ray_internals.actor_id_of(found) == actor_id:
            return found
        # Another actor has the name. If this is a start and that actor is a child of this one (`is_owned`), then
        # `__init__` has just created the child in place of the saved one. So use the real handle.
        is_start = context is not None and context.resolve is not None
        if is_start and ray_objects.identify(found).is_owned:
            return found
    this_call = (load_named_handle, (name, namespace, actor_id, cluster))
    return DeadHandle(actor_id, (name, namespace), this_call, found)


def load_group(position: int, group_id: str) -> object:
    """Returns the placement group that this process's `__init__` has made in place of the saved group `group_id`.

    `position`: the saved group's index among the groups that the earlier `__init__` made. If this `__init__` has made
    fewer groups, or a reader outside the actor loads the state, the result is the saved group."""
    context = LOAD_CONTEXT.get(None)
    is_in_actor = context is not None and context.actor is not None
    if is_in_actor and position < len(placement_groups.INIT_GROUP_IDS):
        group_id = placement_groups.INIT_GROUP_IDS[position]
    return actor_internals.placement_group_with(group_id)


def load_own_client(options: dict[str, Any]) -> Client:
    """Returns a client of the store from which the state is loaded. `options`: the result of `options_of`."""
    return client_like(_own_client(), options)


def load_other_client(*pickled: Any) -> Client:
    """Returns a client of the store that the pickle names, as a client's own pickle does. The separate function shows
    that the program means that store, so the load does not warn (compare `note_old_handle`)."""
    return unpickle_client(*pickled)


def load_collection(
    cls: type[CollectionHandle], store: str | None, name: str, allow_pickle: bool = True
) -> CollectionHandle:
    """Returns a collection of entities. `store`: None for the store from which the state is loaded."""
    collection = cls(_own_client().group if store is None else store, name)
    if not allow_pickle:
        collection._forbid_pickles()
    return collection


def _own_client() -> Client:
    own_store = LOAD_CONTEXT.get().own_store
    assert own_store is not None
    return own_store.client


def note_old_handle(handle: StoreHandle) -> None:
    """Tells the load in progress, if any, of an *old handle*: a client or collection that was saved with its store's
    name, as releases up to 2.1 saved even the object's own store (store_handles.py)."""
    context = LOAD_CONTEXT.get(None)
    if context is None or context.own_store is None:
        return
    if context.own_store.owns(handle):
        context.has_old_handles = True
    else:
        context.own_store.warn_of(handle)


LIMIT_ATTRIBUTE: Final = "_raft_actors_limit"
"""The attribute in which a pickled semaphore has the number of its permits (state/objects/primitives.py)."""


def new_primitive(cls: Any, base: Any, *arguments: Any) -> Any:
    """Returns a lock, event or queue without waiters. `base`: the standard library's class among the bases of `cls`."""
    primitive = cls.__new__(cls)
    base.__init__(primitive, *arguments)
    if base in (asyncio.Semaphore, threading.Semaphore):
        vars(primitive)[LIMIT_ATTRIBUTE] = None  # stays unknown if release 2.2 has saved the semaphore
    return primitive


# -- threads, futures and tasks of an earlier process (state/objects/ended.py) -----------------------------------------


def ended_thread(cls: Any, name: str, is_daemon: bool) -> Any:
    """Returns a thread of this class that has run nothing, and has ended."""
    thread = threading.Thread(name=name, daemon=is_daemon)
    thread.start()
    thread.join()
    ended = object.__new__(cls)
    vars(ended).update(vars(thread))
    return ended


def cancelled_future() -> concurrent.futures.Future[Any]:
    future = concurrent.futures.Future[Any]()
    future.cancel()
    future.set_running_or_notify_cancel()  # without this, `concurrent.futures.wait` would not count it as done
    return future


def _is_never_debugging() -> bool:
    return False


class EndedTask(asyncio.Future[Any]):
    """Stands for an asyncio task of an earlier process. It is done: it has the task's saved result or exception, or is
    cancelled. A load may run outside the actor's event loop, so this future is bound to no loop, and uses the loop of
    whichever code awaits it."""

    def __init__(self, name: str) -> None:
        # A future's constructor needs a loop, but only calls its `get_debug()`.
        no_loop: Any = SimpleNamespace(get_debug=_is_never_debugging)
        super().__init__(loop=no_loop)
        self._name = name

    def __setstate__(self, ending: tuple[Any, ...]) -> None:
        """`ending`: the result and the exception; empty if none was saved."""
        if not ending:
            self.cancel(f"{self._name} has ended with an earlier process of its durable actor")
            return
        result, exception, *_ = ending
        if exception is None:
            self.set_result(result)
        else:
            self.set_exception(exception)
            self.exception()  # so that asyncio does not log it after every load

    def get_name(self) -> str:
        return self._name

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def add_done_callback(self, callback: Callable[[Any], object], /, *, context: Any = None) -> None:
        self.get_loop().call_soon(callback, self, context=context)
