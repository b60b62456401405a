"""Deletes an entity's state, so that no retry of an earlier call takes effect a second time.

Suppose that `pay(10)` commits with its message, the entity is deleted, and the host dies before it answers. Ray retries
the call, whose record is gone. So the commit that removes the head key and the manifest (admin/removal.py) also keeps
the hashes of the recorded task ids, for as long as a record would have stayed. entities/host/expiring_calls.py rejects
their retries.

The ids are complete only if no call commits between their reading and that commit. There are three ways to ensure that:

    the deletion                    what stops other commits meanwhile
    from outside                    a mark in the head key, which fails the entity's commits (commit/outside.py)
    from outside, if unchanged      nothing: the commit compares the head key, and a changed entity is kept
    by the entity itself            the deletion is the object's own last commit

The first row is `sessions.delete("ann")`, which must succeed however busy Ann is. The second row is `prune`, or a
`delete` with `unchanged_s`. Both are `delete_from_outside`. In the third row, Ann's own method calls `delete`
(`delete_from_within`). No row waits for a read lease, because entities have none.

A *tombstone* is one key with up to `IDS_AT_ONCE` hashes. For example, a state with 9,000 recorded ids is deleted so:

1. Two commits write one full tombstone each. That is harmless if the deletion then fails, because a retry looks for its
   record first, and at the tombstones only if there is none.
2. The *deleting commit* writes a tombstone with the last 1,000 hashes. It removes the head key, the manifest, and as
   many other keys as fit (`StateRemoval.first_commit`).
3. Further commits remove any remaining keys (`StateRemoval.finish`).

A deletion from outside never loads the entity, so it also works if the entity cannot load, or kills its host.

A deletion removes other senders' messages, then the state's own, then its data; the first 2,000 keys go in one commit
with the head key. A start or dispatcher that finds no manifest removes leftover own messages, so no old timer fires on
a fresh state.

*Nothing stale creates the entity.* An *activation*, an entity in memory, ends if its state has vanished. A new one that
finds no state takes the head key, and then checks its call against the hashes, or that its message is still stored. A
deletion after that check fails the creating commit. So telling the host only speeds things up.

*A self-deletion replaces the write of its call's last checkpoint.* It compares the head key and carries the call's
messages, and the committer accepts nothing after it. If its answer is lost, the random name of its key of hashes shows
whether it applied.

*`prune` deletes no recent change.* It reads the time of the last change from the head key, and deletes conditional on
that key's version. A sender's commit does not write its target's head key, so the deletion also requires that the
entity has no message of another sender. An earlier message keeps the entity, and a later one creates it anew.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, islice
from typing import Any, Final

from raft_actors.addons.durable_actors.admin.removal import DELETION_ATTEMPTS, StateRemoval, always_interrupted
from raft_actors.addons.durable_actors.commit.outgoing import KeyChange, Outgoing
from raft_actors.addons.durable_actors.commit.outside import INTERFERENCE, OutsideWriter
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance, HeadChanged
from raft_actors.addons.durable_actors.commit.staging import StagingArea, write_if_it_fits
from raft_actors.addons.durable_actors.entities.task_ids import RECORD_TTL_S, task_hash
from raft_actors.addons.durable_actors.head import ActorHead
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, ActorKeys, Changes, random_name
from raft_actors.addons.durable_actors.records import CallsRecord, RecordedEnding
from raft_actors.addons.durable_actors.store import (
    MISSING,
    Client,
    EncodedCommit,
    Expiring,
    Versioned,
    connect_again,
    time_of_day_ms,
)
from raft_actors.errors import RaftActorsError
from raft_actors.kv.errors import Conflict, ValueUnreadable

IDS_AT_ONCE: Final = 4000
"""The most ids in one key."""


def delete_from_outside(store: Client, key: str, *, unchanged_s: float | None) -> int:
    """Does to the store what `Entities.delete` describes. Returns the store's version at the deletion, or 0 if there
    was no state, or the state was kept.

        `unchanged_s`    the entity is kept
        None             never
        0                if it has a message of another sender, or another process writes its head key meanwhile
        60               in those cases, and if it has changed within the last 60 s

    Each attempt has an `OutsideWriter`, which reads the head key and the manifest. Its `required_versions` are the
    conditions of the attempt's commits; 0: the key must be missing. A failed condition raises one of `INTERFERENCE`.
    """
    keys = ActorKeys(key)
    if_unused = unchanged_s is not None
    checked_head = None
    if unchanged_s is not None:
        checked_head = _read_head(store, keys)
        if not _is_old(store, checked_head, unchanged_s):
            return 0
    with connect_again(store, allow_pickle=False) as reader:  # so the scans unpickle no user's class
        removal = StateRemoval(reader, key, keeps_received=if_unused)
        for _ in range(DELETION_ATTEMPTS):
            with contextlib.suppress(*INTERFERENCE):
                writer = OutsideWriter(reader, key)
                if unchanged_s is None:
                    writer.mark()
                elif unchanged_s:  # the commit requires the very head key whose age was checked. 0 checks no age
                    writer.required_versions[keys.head] = 0 if checked_head is None else checked_head.version
                removed = _commit(reader, writer, removal, if_unused=if_unused)
                removal.finish(removed)
                return removed[keys.manifest]
            if if_unused:  # another writer has interfered, so the entity is in use
                return 0
    raise always_interrupted(key, "delete again")


def _commit(store: Client, writer: OutsideWriter, removal: StateRemoval, *, if_unused: bool) -> dict[str, int]:
    """Writes the tombstones, and then the commit that deletes the state. Returns that commit's version for each key,
    which is 0 for a key that did not exist. Raises `Conflict`. `if_unused`: whether a message of another sender
    makes the commits fail."""

    def send(changes: Changes) -> dict[str, int]:
        # A sender does not write its target's head key, so the commit itself has to look for messages.
        if_empty = [writer.keys.others_messages] if if_unused else []
        commit = EncodedCommit.of(store, writer.required_versions, changes)
        committed = commit.send(store, may_overdraw=True, if_empty=if_empty)
        if not committed.held:
            raise Conflict("the entity has changed during its deletion: delete again", outcome="not_done")
        # A renewal of the mark gives the head key a new version, which the next commit must require.
        writer.required_versions |= {
            key: version for key, version in committed.versions.items() if key in writer.required_versions
        }
        return committed.versions

    # Without a mark or a checked age, require the head key as the writer has read it, before the ids are read.
    writer.required_versions.setdefault(writer.keys.head, 0 if writer.head is None else writer.head.version)
    manifest = None if writer.manifest is None else writer.manifest.value
    ids = _recorded_ids(store, writer.keys, manifest)
    # Each tombstone's commit renews the mark. An activation overwrites a mark that stays unchanged, assuming that its
    # writer has died.
    remaining_ids = _write_tombstones(ids, writer.keys, lambda tombstone: send(tombstone | writer.mark_renewal))
    last_tombstone = _tombstone_of(remaining_ids, writer.keys) if remaining_ids else {}
    return send(removal.first_commit | last_tombstone)


def delete_from_within(
    current: CurrentInstance, outgoing: list[Outgoing], endings: Mapping[str, RecordedEnding]
) -> None:
    """Writes the last commit of an entity that deletes itself. The committer runs this in place of its usual write
    (entities/host/entity_object.py).

    `current`: the entity's access to its state, whose `write` raises `HeadChanged` if it has lost the head key.
    `outgoing`: the commit's messages and queue items. The entity's messages to itself are dropped, and the rest is
    sent. `endings`: by call id, the results or exceptions that the commit would have recorded."""
    store = current.store
    keys = current.keys
    removal = StateRemoval(store, current.key, keeps_received=True)
    manifest = store.get(keys.manifest, consistency="linearizable")
    ids = chain(_recorded_ids(store, keys, manifest), _task_ids(endings))
    remaining_ids = _write_tombstones(ids, keys, lambda tombstone: current.write(tombstone, may_overdraw=True))
    last_tombstone = _tombstone_of(remaining_ids, keys)  # even without ids: its key identifies the commit, see below
    to_send: list[Outgoing] = []
    for item in outgoing:
        if isinstance(item, KeyChange) and item.key.startswith(keys.own_messages):
            to_send.append(item._replace(value=MISSING))
        else:
            to_send.append(item)
    try:
        if not write_if_it_fits(current, removal.first_commit | last_tombstone, to_send, may_overdraw=True):
            current.write(removal.least_commit | last_tombstone, to_send, may_overdraw=True)
    except HeadChanged as changed:
        # If the commit's answer is lost, the missing head key does not tell who has removed it. The tombstone's key
        # does, because that key is random.
        (tombstone_key,) = last_tombstone
        has_applied = changed.is_in_doubt and _is_known_to_exist(store, tombstone_key)
        if not has_applied:
            raise
    with contextlib.suppress(RaftActorsError):  # the deletion has taken effect, so its call must not fail
        removal.finish(removed={})  # `removed` only serves to log other senders' lost messages, and those stay here


def is_unused(store: Client, keys: ActorKeys, unchanged_s: float) -> bool:
    """Whether `Entities.prune` would delete the entity now."""
    has_received = store.scan(keys.others_messages, limit=1, consistency="linearizable")
    return not has_received and _is_old(store, _read_head(store, keys), unchanged_s)


def _is_old(store: Client, head: Versioned[Any] | None, unchanged_s: float) -> bool:
    """Whether the state with this head key has not changed for `unchanged_s`."""
    now_s = time_of_day_ms(store) / 1000
    if not unchanged_s:
        return True
    if head is None:  # a copy has just created the state, so its age is unknown
        return False
    changed_by_s = ActorHead.decode(head).changed_s + 1  # the head key has whole seconds, rounded down
    return now_s >= changed_by_s + unchanged_s


def _read_head(store: Client, keys: ActorKeys) -> Versioned[Any] | None:
    return store.get_versioned(keys.head, consistency="linearizable")


def _is_known_to_exist(store: Client, key: str) -> bool:
    with contextlib.suppress(RaftActorsError):
        return store.contains(key, consistency="linearizable")
    return False


def _recorded_ids(store: Client, keys: ActorKeys, manifest: Any) -> Iterator[str]:
    """Yields the task ids in the state's records, also in those of a large change that is in the staging area
    (commit/staging.py). Skips what is damaged."""
    match manifest:  # as stored: these two fields name the subtrees of the attributes and of the records
        case {"fields_generation": str(fields), "records_generation": str(records)}:
            prefix = keys.prefix(records) + "0"  # a record's name is its number, in 16 digits
            yield from _ids_under(store, prefix)
            yield from _ids_under(store, StagingArea(keys, fields).staged(prefix))
        case _:
            return


def _ids_under(store: Client, records_prefix: str) -> Iterator[str]:
    for _, value in store.scan_iter(records_prefix, limit=KEYS_AT_ONCE):
        with contextlib.suppress(ValueUnreadable):
            record = CallsRecord.decode("0", {"0": value})  # the record's number does not matter here
            yield from _task_ids(record.endings)


def _task_ids(endings: Mapping[str, RecordedEnding]) -> Iterator[str]:
    """Yields the id of each call's Ray task. A `kv.once` call is recorded under the user's id instead."""
    for call_id, ending in endings.items():
        is_once_call = ending.once_fingerprint is not None
        task_id = ending.task_id if is_once_call else call_id
        if task_id:
            yield task_id


def _write_tombstones(ids: Iterator[str], keys: ActorKeys, write: Callable[[Changes], object]) -> list[str]:
    """Writes each full tombstone, and returns the remaining ids."""
    while True:
        tombstone_ids = list(islice(ids, IDS_AT_ONCE))
        if len(tombstone_ids) < IDS_AT_ONCE:
            return tombstone_ids
        write(_tombstone_of(tombstone_ids, keys))


def _tombstone_of(ids: list[str], keys: ActorKeys) -> Changes:
    """Returns the write of one tombstone, under a new random key."""
    hashes = b"".join(map(task_hash, ids))
    return {keys.deleted + random_name(): Expiring(hashes, RECORD_TTL_S)}
