"""Deletes the stored states of unnamed durable actors and objects that have ended, so that they do not fill the store.

An actor without a name or `key=` is stored under its Ray actor id. Once the actor is dead, nothing can load that state
again. So an unnamed actor that starts asks Ray about the others, and deletes the states of the dead ones
(`delete_abandoned`).

A durable class can also be instantiated as an ordinary object, outside Ray. If such an object has no key, its state is
deleted when the object is garbage collected, or when the program ends (`delete_with`).

Such an object may be one of `Actor.__ray_metadata__.modified_class`, as in some unit tests, and then needs a store too.
The state of an unnamed actor of another cluster is deleted like that of a dead one.
"""

from __future__ import annotations

import atexit
import contextlib
import re
import threading
import weakref
from collections.abc import Callable
from itertools import chain, islice
from typing import Final

from raft_actors.addons.durable_actors.commit.outside import OutsideWriter
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, MANIFESTS, UNNAMED, ActorManifest
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.store import MISSING, Client
from raft_actors.common.process import start_daemon
from raft_actors.errors import RaftActorsError

ASKED_MAX: Final = 32
"""The most actors about which one pass of `delete_abandoned` asks Ray."""
_to_delete_at_exit: Final[dict[str, Client]] = {}
"""The stores of the unnamed objects outside Ray, by key. The thread that pops a key deletes its state."""
_deleting_threads: Final[set[threading.Thread]] = set()
"""The threads that delete the state of such an object now."""


def in_background(job: Callable[[], None]) -> None:
    start_daemon("kv-durable-clean-up", job)


def delete_abandoned(store: Client, process: Process) -> None:
    """Deletes the states of unnamed actors that are dead, or were on an earlier Ray cluster.

    If 1,000 actors start together, each should not ask Ray about all the others. So one pass asks only about the
    `ASKED_MAX` actors whose ids follow this actor's id. Ids are random, so different actors ask about different ones.
    Another pass follows only if this pass has deleted a state."""
    has_deleted = True
    with contextlib.suppress(RaftActorsError):  # the next unnamed actor tries again
        while has_deleted:
            abandoned = {}
            for actor_id, manifest in _manifests_after(store, process.actor_id).items():
                is_of_other_cluster = ActorManifest.decode(manifest).cluster != process.cluster
                if process.is_dead(actor_id) or (is_of_other_cluster and process.is_unknown(actor_id)):
                    abandoned[UNNAMED + actor_id] = store
            has_deleted = _delete_all(abandoned)


def _manifests_after(store: Client, own_id: str) -> dict[str, object]:
    """Returns the stored manifests of up to `ASKED_MAX` unnamed actors whose ids follow `own_id`, by actor id."""
    prefix = MANIFESTS + UNNAMED
    following = store.scan_iter(prefix, start_after=prefix + own_id, limit=ASKED_MAX)
    wrapped_around = store.scan_iter(prefix, limit=ASKED_MAX)
    found = []
    for key, manifest in chain(following, wrapped_around):
        actor_id = key.removeprefix(prefix)
        # The key of an unnamed object outside Ray has the same prefix, but is no actor id.
        if re.fullmatch("[0-9a-f]{32}", actor_id):
            found.append((actor_id, manifest))
        if len(found) == ASKED_MAX:
            break
    return dict(found)


def delete_with(owner: object, store: Client, key: str) -> None:
    """Deletes the state when `owner` is garbage, or when the program ends."""

    def delete() -> None:
        _deleting_threads.add(threading.current_thread())
        try:
            _delete_objects([key])
        finally:
            _deleting_threads.remove(threading.current_thread())

    _to_delete_at_exit[key] = store
    # Exit handlers run newest first, and this one needs Ray, so it must be newer than the handler that shuts Ray down.
    # Unregistering first keeps it from being registered once for each object.
    atexit.unregister(_delete_at_exit)
    atexit.register(_delete_at_exit)
    # Delete in a new thread: the garbage collector may run in the very thread that has to deliver the store's answer.
    # `atexit = False`, because `_delete_at_exit` deals with the objects that are still alive at the exit.
    weakref.finalize(owner, in_background, delete).atexit = False


def _delete_at_exit() -> None:
    _delete_objects(list(_to_delete_at_exit))
    for thread in _deleting_threads.copy():  # daemon threads, which the exit would stop before they have deleted
        thread.join()


def _delete_objects(keys: list[str]) -> None:
    stores = {}
    for key in keys:
        store = _to_delete_at_exit.pop(key, None)
        if store is not None:  # otherwise another thread deletes this state
            stores[key] = store
    _delete_all(stores)


def _delete_all(stores: dict[str, Client]) -> bool:
    """Deletes the states with these keys, and returns whether any is gone.

    Before deleting a state, a process has to write a mark into the state's head key, and wait until the actor's read
    lease has ended (commit/outside.py). All heads are marked first, so that these waits overlap.

    A state is skipped if another process takes its head, or if its store fails: a test's store may end before the
    test's objects do."""
    marked = []
    for key, store in stores.items():
        with contextlib.suppress(RaftActorsError):
            # A clean-up runs inside an actor, which may end at any time, and so leave its marks behind. If the next
            # clean-up waited seconds for each such mark, its actor might end first too. So it overwrites them at once.
            writer = OutsideWriter(store, key, waits_for_mark=False)
            if writer.manifest is not None:
                writer.mark()
                marked.append((store, writer))
    has_deleted = False
    for store, writer in marked:
        with contextlib.suppress(RaftActorsError):
            _delete(store, writer)
            has_deleted = True
    return has_deleted


def _delete(store: Client, writer: OutsideWriter) -> None:
    """Deletes one state whose head is marked. Unlike `kv.delete_durable`, this removes the manifest last: clean-ups
    find states by their manifests, so a later clean-up can finish an interrupted deletion. The mark stays until then,
    so that an actor which was only thought dead does not load half a state."""
    keys = writer.keys
    for prefix in (keys.own_messages, keys.data):
        while page := _first_keys(store, prefix):
            # The page may hold keys that `copy_durable` is writing into this state. Each commit of that copy compares
            # the guard key, so removing the guard key keeps the copy from completing with keys missing.
            # `mark_renewal` writes the mark again, so that other processes do not take the mark for abandoned.
            writer.commit(dict.fromkeys([*page, keys.guard], MISSING) | writer.mark_renewal)
    writer.commit({keys.head: MISSING, keys.manifest: MISSING})


def _first_keys(store: Client, prefix: str) -> list[str]:
    scan = store.scan_iter(prefix, limit=KEYS_AT_ONCE)
    return [key for key, _ in islice(scan, KEYS_AT_ONCE)]
