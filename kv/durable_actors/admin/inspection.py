"""`kv.read_durable` and `kv.delete_durable`: read or delete a durable actor's stored state from any process.

Both work on the store's keys (layout.py), and need neither the actor nor its class. The *manifest* is the key that
names the prefix, or *generation*, under which the attributes are stored. A read fetches all keys of that prefix at one
moment, and starts over if the manifest has changed meanwhile. A deletion waits for the lease of a running actor
(commit/outside.py). One commit then removes the manifest, the *head* (the key without which no running actor can
commit), and as many messages and data keys as fit. So a killed deletion of a small state leaves nothing. Further
commits remove the rest.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final

from raft_actors.errors import NotFound
from raft_actors.kv import discovery
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.commit.lease import timing_of
from raft_actors.kv.durable_actors.commit.outside import INTERFERENCE, OutsideWriter
from raft_actors.kv.durable_actors.commit.reading import StateAtWrite, read_generation, read_manifest
from raft_actors.kv.durable_actors.commit.staging import in_steps
from raft_actors.kv.durable_actors.layout import KEYS_AT_ONCE, ActorHead, ActorKeys, Changes
from raft_actors.kv.durable_actors.lists import inner_table
from raft_actors.kv.durable_actors.messages.stored import StoredMessage
from raft_actors.kv.durable_actors.state.changes.tracker import ChangeTracker
from raft_actors.kv.durable_actors.state.objects.pickling import StateCodec
from raft_actors.kv.durable_actors.state.objects.unpickling import readable_attributes
from raft_actors.kv.durable_actors.store import allows_pickle, has_no_keys, time_of_day_ms
from raft_actors.kv.errors import Conflict, InvalidArgument
from raft_actors.kv.protocol.conditions import MISSING, version_of

LOG: Final = logging.getLogger("raft_actors.kv")

DELETION_ATTEMPTS: Final = 10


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
    attributes, tracker, _ = _read(store, key)
    tables = {id(entries.table): entries.readable() for entries in tracker.tables()}
    return {name: tables.get(id(inner_table(value)), value) for name, value in attributes.items()}


def read_with_sizes(store: Client, key: str) -> tuple[dict[str, Any], dict[str, int]]:
    """Like `read_durable`, but leaves tables and lists unread, and also returns each attribute's stored bytes."""
    values, tracker, stored = _read(store, key)
    return values, tracker.bytes_by_attribute(stored)


def _read(store: Client, key: str) -> tuple[dict[str, Any], ChangeTracker, dict[str, Any]]:
    """Returns the attributes, the `ChangeTracker` that has loaded them, and the stored keys by path."""
    (manifest, stored, _), allow_pickle = read_state(store, key), allows_pickle(store)
    tracker = ChangeTracker(manifest.class_name, StateCodec(None, allow_pickle=allow_pickle, timeout_s=0), stored)
    return readable_attributes(tracker, allow_pickle=allow_pickle), tracker, stored


def read_state(store: Client, key: str, *, with_records: bool = False) -> StateAtWrite:
    """Repeats `read_generation` until its result belongs to the manifest. Raises `NotFound`."""
    keys = ActorKeys(checked_key(key))
    while (manifest := read_manifest(store, keys)) is not None:
        if (state := read_generation(store, keys, manifest, with_records=with_records)) is not None:
            return state
    raise NotFound(f"the store has no durable actor {key!r:.80}: `raft-kv actors` and kv.list_durable show the keys")


def delete_durable(store: Client, key: str) -> bool:
    """Deletes an actor's attributes, its stored call results and its timers. All readers see the deletion at once.

    If the actor is still running, it continues with the initial values of its attributes. Messages of other senders
    that wait for the actor are deleted too, and logged. If this call is interrupted, call it again to free the
    remaining space. A deletion takes at least 0.15 s, in which the actor's lease ends.

    Args:
        store: A client of the store.
        key: The actor's key, as `list_durable` shows it.

    Returns:
        Whether the store had a state with this key.

    Raises:
        Conflict: Starts of the actor, copies or other deletions have interrupted every attempt.
    """
    return delete_state(store, key)


def delete_state(store: Client, key: str, *, unchanged_s: float | None = None) -> bool:
    """Does what `delete_durable` describes. `unchanged_s` is for entities: a state is kept, with the result False,
    if it may have had a commit within so many seconds, or if another sender's message to it is stored."""
    keys, is_unchanged = ActorKeys(checked_key(key)), []
    is_unused = [version_of(keys.head) == 0, version_of(keys.manifest) == 0]
    if unchanged_s:
        head = store.get_versioned(keys.head, consistency="linearizable")
        # The head has the time in whole seconds, rounded down.
        if head is not None and time_of_day_ms(store) / 1000 < ActorHead.decode(head).committed_s + 1 + unchanged_s:
            return False
        # A new copy has a manifest and no head, so its age is unknown.
        is_unchanged = is_unused if head is None else [version_of(keys.head) == head.version]
    if unchanged_s is not None:  # a sender does not write its target's head, so the commit itself has to look
        is_unchanged = [*is_unchanged, has_no_keys(keys.others_messages)]
    with discovery.connect_again(store, allow_pickle=False) as reader:  # the values' classes need not be here
        # A message that another sender commits after this scan is for the next state, and stays.
        others = reader.scan_iter(keys.others_messages, limit=KEYS_AT_ONCE) if unchanged_s is None else ()
        received = {name: StoredMessage.summary_of(x) for name, x in others}
        first = next(_removals(reader, keys, received), {})
        first |= dict.fromkeys([keys.manifest, keys.head, keys.guard], MISSING)
        if timing_of(store, key).wait_s:
            removed = _commit_after_lease(store, key, first)
        elif (deletion := store.commit(compare=is_unchanged, then=first)).held:
            removed = deletion.versions
        else:
            return False
        _log_lost(key, received, removed)
        # The actor may have written further keys since the first scan, so even a small state is scanned again.
        for step in _removals(reader, keys, (name for name in received if name not in first)):
            if not (removal := store.commit(compare=is_unused, then=step | {keys.guard: MISSING})).held:
                break  # an instance has started or a copy has taken effect, and removes the state's own keys itself
            _log_lost(key, received, removal.versions)
    return bool(removed[keys.manifest])


def _removals(reader: Client, keys: ActorKeys, received: Iterable[str]) -> Iterator[Changes]:
    """Yields the steps that remove the `received` messages and the state's own keys. The messages come first, because a
    leftover message can create the state again, and leftover data only takes space."""
    own = (name for each in (keys.own_messages, keys.data) for name, _ in reader.scan_iter(each, limit=KEYS_AT_ONCE))
    return in_steps((name, MISSING) for name in chain(received, own))


def _commit_after_lease(store: Client, key: str, changes: dict[str, Any]) -> dict[str, int]:
    """Marks the head, waits, and commits a deletion's first changes. Returns their versions."""
    for _ in range(DELETION_ATTEMPTS):
        with contextlib.suppress(*INTERFERENCE):
            writer = OutsideWriter(store, key)
            writer.mark()
            return writer.commit(changes)
    raise Conflict(
        f"a start, a copy or another deletion has interrupted the deletion of {key!r:.80} {DELETION_ATTEMPTS} times, "
        "so nothing was deleted: ray.kill the actor if it keeps restarting or runs a release 1.x, and delete again",
        outcome="not_done",
    )


def _log_lost(key: str, received: dict[str, StoredMessage], removed: dict[str, int]) -> None:
    """Logs the messages of other senders that a commit has removed. Their arguments may be secret, and are left out."""
    for message in (received[name] for name, number in removed.items() if number and name in received):
        what = "a message" if message.equal_count == 1 else f"{message.equal_count} equal messages"
        LOG.warning("the deletion of %r has removed %s from %r to %s", key, what, message.sender, message.method)


def checked_key(key: str) -> str:
    if not isinstance(key, str):
        raise InvalidArgument(f"the key of a durable actor is a str, not {type(key).__name__}: see kv.list_durable")
    return key
