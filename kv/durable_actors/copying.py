"""`kv.admin.copy_durable`: replaces one durable actor's stored state by the bytes of another.

The *manifest* is the key that names a state's two key prefixes, or *generations*. The *head* is the key without which
no process of the actor can commit (layout.py). A copy reads the source at one moment, and then takes these steps:

1. Write the target's *guard* key, and remove what an earlier copy has left.
2. Write the source's keys under two new generations, in steps. The target's actor keeps running on the old ones.
3. In one commit, write a manifest that names the new generations, and mark the head. The copy has now taken effect, and
   a running actor loads it, because the actor's next comparison of the head fails.
4. Remove the old generations, and the guard.

Every commit compares the guard and writes it again, and the commits of steps 1, 3 and 4 compare the manifest too.
A start or a deletion that removes keys of the target removes the guard too. docs/internals/design/durable-actors.md has
the safety argument.
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import replace
from typing import Final

from raft_actors.errors import NotFound, OperationError
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.commit.owner import Expiring, add_changes
from raft_actors.kv.durable_actors.commit.staging import in_steps
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.hosts import ray_host
from raft_actors.kv.durable_actors.inspection import checked_key, read_manifest, read_state
from raft_actors.kv.durable_actors.layout import (
    FROM_OUTSIDE,
    KEYS_AT_ONCE,
    LARGE_CALLS,
    RESULTS,
    UNNAMED,
    ActorHead,
    ActorKeys,
    ActorManifest,
    Changes,
    new_generation,
)
from raft_actors.kv.errors import Conflict, InvalidArgument, StoreFull, VersionMismatch
from raft_actors.kv.protocol.conditions import MISSING, version_of

ATTEMPTS: Final = 3


def copy_durable(store: Client, source: str, target: str, *, from_store: Client | None = None) -> None:
    """Copies a durable actor's saved state, with its remembered calls, to another key or from another store.

    The source's actor may be running: the copy is its state at one commit. The copy replaces the target's state, all or
    nothing, and an actor that is running there loads the copy at its next call. No pickle is opened, so the actor's
    classes need not be importable. This process holds the whole state in memory, and the clients' timeouts apply to
    each request. An interrupted copy takes up space until the target's next start, copy or deletion.

    Args:
        store: A client of the store that gets the copy.
        source: The key of the state to copy, as `list_durable` shows it.
        target: The key that gets the copy. It need not exist.
        from_store: A client of the store that has the source. The default is `store`.

    Raises:
        NotFound: There is no state with the key `source`, or that state was deleted or replaced during the copy.
        InvalidArgument: The source is the target.
        DurableActorError: The source has a lower version than the target, and the target's actor is running.
        StoreFull: The store has no space for the copy beside the target's present state.
        Conflict: Starts of the target's actor, deletions or other copies have interrupted every attempt.
    """
    origin = store if from_store is None else from_store
    if (origin.group, checked_key(source)) == (store.group, checked_key(target)):
        raise InvalidArgument(f"the state {source!r:.80} cannot replace itself: give another target, or another store")
    manifest, stored = read_state(origin, source, with_records=True)
    for _ in range(ATTEMPTS):
        with contextlib.suppress(Conflict, VersionMismatch):
            copy = _Copy(store, target, manifest)
            copy.begin()  # a store's clock advances only with its writes, so this write precedes the expiries
            try:
                copy.complete(_with_expiries(origin, source, manifest, stored))
            except (StoreFull, NotFound):
                copy.clean_up()
                raise
            return copy.clean_up()
    raise Conflict(
        f"a start, a deletion or another copy has interrupted the copy to {target!r:.80} {ATTEMPTS} times, so nothing "
        "was replaced: ray.kill the target's actor if it keeps restarting, and copy again",
        outcome="not_done",
    )


def _with_expiries(store: Client, source: str, manifest: ActorManifest, stored: Changes) -> Changes:
    """Gives the results in `stored` their remaining time, and leaves out those that the source has dropped since.

    Raises `NotFound` if the whole source has gone meanwhile, because the copy would lack the removed keys."""
    keys, results = ActorKeys(source), f"{manifest.records_generation}/{RESULTS}"
    left_ms: dict[str, int] = {}
    while page := store._calls.wait(store._requests.expiries_page(keys.data + results, next(reversed(left_ms), None))):
        left_ms |= page
    # The deletion of an unnamed actor's state begins with the head, and any other deletion with the manifest.
    has_lost_head = source.startswith(UNNAMED) and store.get(keys.head, None, consistency="linearizable") is None
    present = None if has_lost_head else read_manifest(store, keys)
    if present is None or present.records_generation != manifest.records_generation:
        raise NotFound(
            f"the state {source!r:.80} is being deleted or replaced, so nothing was copied: copy from a backup"
        )
    kept: Changes = {}
    for path, value in stored.items():
        is_result = path.startswith(results) and not path.startswith(f"{manifest.records_generation}/{LARGE_CALLS}")
        if (ttl_ms := left_ms.get(keys.data + path) if is_result else 0) is not None:
            kept[path] = Expiring(value, ttl_ms / 1000) if ttl_ms else value
    return kept


class _Copy:
    """One attempt to write a copy. Raises `Conflict` or `VersionMismatch` if something has interfered."""

    def __init__(self, store: Client, key: str, source: ActorManifest) -> None:
        """Checks that the target may be replaced, and changes nothing."""
        self._store, self._keys, self._source = store, ActorKeys(key), source
        # The manifest comes first. Each start rewrites it, so while it is unchanged, the head names the same instance.
        manifest = store.get_versioned(self._keys.manifest, consistency="linearizable")
        head = store.get_versioned(self._keys.head, consistency="linearizable")
        self._stored = None if manifest is None else ActorManifest.decode(manifest.value)
        """The manifest that the target has now."""
        self._head = None if head is None else ActorHead.decode(head)
        self._versions = {self._keys.manifest: 0 if manifest is None else manifest.version}
        """The versions that the next commit requires, by key."""
        if self._stored is None:  # the first start of a state writes only the head
            self._versions[self._keys.head] = 0 if head is None else head.version
        elif source.version < self._stored.version and self._head and ray_host.is_running(self._head.actor):
            raise DurableActorError(
                f"the copy has version {source.version}, and the running actor of {key!r} would migrate it to version "
                f"{self._stored.version} again, so nothing was replaced: ray.kill that actor, copy again, and create "
                "the actor from the older class",
                outcome="not_done",
            )

    def begin(self) -> None:
        """Step 1. A first start may be writing generations that no manifest names yet, so the mark stops that start."""
        self._commit(self._marked_head() if self._stored is None else {})
        self._remove_unused()

    def complete(self, stored: Changes) -> None:
        """Steps 2 and 3. `stored`: the source's keys, each as "generation/path"."""
        source, fields, records = self._source, new_generation(), new_generation()
        prefixes = {source.fields_generation: fields, source.records_generation: records}
        parts = ((*name.partition("/"), value) for name, value in stored.items())
        values = ((self._keys.prefix(prefixes[old]) + path, x) for old, _, path, x in parts if old in prefixes)
        new = replace(source, fields_generation=fields, records_generation=records, replaced=())
        if (old := self._stored) is not None:
            new = replace(new, replaced=old.replaced, cluster=old.cluster, job=old.job)
        for step in in_steps(values):
            self._add(step)
        self._commit({self._keys.manifest: new.encode(), **self._marked_head()})
        self._stored = new

    def clean_up(self) -> None:
        """Step 4. After a failure of step 2 or 3, it removes the unfinished copy instead."""
        with contextlib.suppress(OperationError):  # the target's next start, copy or deletion removes the rest
            self._remove_unused()
            self._commit({self._keys.guard: MISSING})

    def _marked_head(self) -> Changes:
        """The head still names the actor's instance, which has not lost. But the value is one that no instance writes,
        so an instance that looks for the outcome of its own commit cannot take this write for that commit."""
        if self._head is None:
            return {}
        return {self._keys.head: f"{self._head._replace(committed_s=int(time.time())).encode()} {FROM_OUTSIDE}"}

    def _remove_unused(self) -> None:
        """Removes the generations that the manifest does not name."""
        keys, manifest = self._keys, self._stored
        used = () if manifest is None else (manifest.fields_generation, manifest.records_generation)
        kept = (keys.guard, keys.notes, *map(keys.prefix, used))
        every = self._store.scan_iter(keys.data, limit=KEYS_AT_ONCE)
        for step in in_steps((key, MISSING) for key, _ in every if not key.startswith(kept)):
            self._commit(step)

    def _add(self, step: Changes) -> None:
        """Writes keys of the new generations, through a transaction because each result has its own expiry."""
        guard = self._keys.guard
        with self._store.transaction() as transaction:
            transaction.put(guard, True, if_version=self._versions[guard])
            add_changes(transaction, step)
        self._versions[guard] = transaction.versions[guard]

    def _commit(self, changes: Changes) -> None:
        conditions = [version_of(key) == version for key, version in self._versions.items()]
        if not (committed := self._store.commit(compare=conditions, then={self._keys.guard: True, **changes})).held:
            raise Conflict("the target has changed during the copy: copy again")
        self._versions |= {
            key: x for key, x in committed.versions.items() if key in (*self._versions, self._keys.guard)
        }
