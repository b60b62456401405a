"""`kv.read_durable` and `kv.delete_durable`: read or delete a durable actor's stored state from any process.

Both work on the store's keys (layout.py), and need neither the actor nor its class.

A state's attributes are stored under a key prefix, which is called a generation. The state's manifest names that
prefix. A read fetches all keys of the prefix as they were at one moment, and starts over if the manifest has changed
meanwhile.

A running actor may answer reads from its memory for as long as its lease lasts. So a deletion takes these steps:

1. Write a mark into the head key, and wait until the actor's lease has expired (commit/outside.py). Entities and
   in-memory stores have no leases, and skip this step.
2. In one commit, remove the manifest, the head key, and as many messages and data keys as fit. The state is now
   deleted, and no commit that was built on it can apply. If the state is small, nothing is left, even if the deleting
   process is killed.
3. Remove the remaining keys in further commits.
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
    # Replace each `Table` and `List` by its plain contents. A `List` keeps its items in an inner table.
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
    """Returns the state's manifest and stored keys as they were at one write of the store, and that write's number.
    `with_records`: whether to include the records of its calls. Starts over if the manifest changes during the read.
    Raises `NotFound`."""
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
    # `if_unchanged` has the conditions of step 2: no commit since the check of the state's age. Only entities have any,
    # and they hold no lease. `if_absent` has the conditions of step 3: no new state under the same key.
    keys, if_unchanged = ActorKeys(checked_key(key)), []
    if_absent = [version_of(keys.head) == 0, version_of(keys.manifest) == 0]
    if unchanged_s:
        head = store.get_versioned(keys.head, consistency="linearizable")
        # The head key has the time of the last commit in whole seconds, rounded down. Hence the added second.
        if head is not None and time_of_day_ms(store) / 1000 < ActorHead.decode(head).committed_s + 1 + unchanged_s:
            return False
        # A state that `copy_durable` has just created has a manifest but no head key, so its age is unknown.
        # `if_absent` then fails, and the state is kept.
        if_unchanged = if_absent if head is None else [version_of(keys.head) == head.version]
    if unchanged_s is not None:  # a sender does not write its target's head, so the commit itself has to look
        if_unchanged = [*if_unchanged, has_no_keys(keys.others_messages)]
    with discovery.connect_again(store, allow_pickle=False) as reader:  # so the scans unpickle no user's class
        # A message that another sender commits after this scan stays, and goes to the next state under this key.
        others = reader.scan_iter(keys.others_messages, limit=KEYS_AT_ONCE) if unchanged_s is None else ()
        received = {name: StoredMessage.summary_of(x) for name, x in others}
        first = next(_removals(reader, keys, received), {})
        # Removing the guard key makes an unfinished copy to this state fail, since its keys are deleted too
        # (copying.py).
        first |= dict.fromkeys([keys.manifest, keys.head, keys.guard], MISSING)
        if timing_of(store, key).wait_s:  # whether an actor of this state may hold a lease
            removed = _commit_after_lease(store, key, first)
        elif (deletion := store.commit(compare=if_unchanged, then=first)).held:
            removed = deletion.versions
        else:
            return False
        _log_lost(key, received, removed)
        # Step 3. The actor may have added keys between the first scan and step 2, so even a small state is scanned
        # again.
        for step in _removals(reader, keys, (name for name in received if name not in first)):
            if not (removal := store.commit(compare=if_absent, then=step | {keys.guard: MISSING})).held:
                break  # a start or a copy has made a new state here, and removes the old state's keys itself
            _log_lost(key, received, removal.versions)
    return bool(removed[keys.manifest])


def _removals(reader: Client, keys: ActorKeys, received: Iterable[str]) -> Iterator[Changes]:
    """Yields the removals of the `received` messages of other senders, of the state's messages to itself, and of its
    data, in batches that each fit into one commit.

    The messages come first in case the deletion is interrupted. The delivery of a leftover message can create the state
    again, whereas leftover data only takes space."""
    own = (name for each in (keys.own_messages, keys.data) for name, _ in reader.scan_iter(each, limit=KEYS_AT_ONCE))
    return in_steps((name, MISSING) for name in chain(received, own))


def _commit_after_lease(store: Client, key: str, changes: dict[str, Any]) -> dict[str, int]:
    """Takes steps 1 and 2 of a deletion, and starts over if another writer interferes. Returns the commit's `versions`,
    in which a removed key has 0 if it did not exist."""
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
