"""`kv.admin.copy_durable`: replaces one durable actor's stored state by the bytes of another.

The *manifest* is the key that names a state's two key prefixes, or *generations*. The *head* is the key without which
no process of the actor can commit (layout.py). A copy reads the source at one moment, and then takes these steps:

1. Write the target's *guard* key, and remove what an earlier copy has left.
2. Write the source's keys under two new generations, in steps. The target's actor keeps running on the old ones.
3. In one commit, the *switch*, write a manifest that names the new generations, mark the head, and replace the messages
   that the target has sent to itself by the source's. The copy has now taken effect, and a running actor loads it,
   because the actor's next comparison of the head fails.
4. Remove the old generations, and the guard.

Every commit compares the guard and writes it again, and the commits of steps 1, 3 and 4 compare the manifest too.
A start or a deletion that removes keys of the target removes the guard too. docs/internals/design/durable-actors.md has
the safety argument.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from raft_actors.errors import NotFound, OperationError
from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.commit.owner import add_changes
from raft_actors.kv.durable_actors.commit.rounds import Expiring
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
from raft_actors.kv.errors import Conflict, HistoryGone, InvalidArgument, SizeLimitExceeded, StoreFull, VersionMismatch
from raft_actors.kv.protocol.conditions import MISSING, version_of

ATTEMPTS: Final = 3
SWITCH_ATTEMPTS: Final = 10
"""How often the switch is tried while the target's messages keep changing."""
_FINAL_REJECTIONS: Final = (StoreFull, NotFound, DurableActorError, SizeLimitExceeded, InvalidArgument)
"""The errors after which the switch has not happened, and no attempt follows. The last two mean that the messages do
not fit into one commit."""


def copy_durable(store: Client, source: str, target: str, *, from_store: Client | None = None) -> None:
    """Copies a durable actor's saved state, with its remembered calls, to another key or from another store.

    The source's actor may be running: the copy is its state at one commit. The copy replaces the target's state, all or
    nothing, and an actor that is running there loads the copy at its next call. No pickle is opened, so the actor's
    classes need not be importable. This process holds the whole state in memory, and the clients' timeouts apply to
    each request. An interrupted copy takes up space until the target's next start, copy or deletion.

    The messages that the source has sent to itself, such as its timers, replace those of the target. A running actor
    that has never had such a message finds them at its next call. A copy undoes no message that was already delivered.

    Args:
        store: A client of the store that gets the copy.
        source: The key of the state to copy, as `list_durable` shows it.
        target: The key that gets the copy. It need not exist.
        from_store: A client of the store that has the source. The default is `store`.

    Raises:
        NotFound: There is no state with the key `source`, or that state was deleted or replaced during the copy.
        InvalidArgument: The source is the target.
        DurableActorError: The source has a lower version than the target, and the target's actor is running. Or a
            message of another sender waits for the source or the target.
        StoreFull: The store has no space for the copy beside the target's present state.
        Conflict: Starts of the target's actor, deletions or other copies have interrupted every attempt.
    """
    origin = store if from_store is None else from_store
    if (origin.group, checked_key(source)) == (store.group, checked_key(target)):
        raise InvalidArgument(f"the state {source!r:.80} cannot replace itself: give another target, or another store")
    manifest, stored, messages = _read_source(origin, source)
    for _ in range(ATTEMPTS):
        with contextlib.suppress(Conflict, VersionMismatch):
            copy = _Copy(store, target, manifest)
            copy.begin()  # a store's clock advances only with its writes, so this write precedes the expiries
            try:
                copy.complete(_with_expiries(origin, source, manifest, stored), messages)
            except _FINAL_REJECTIONS:
                copy.clean_up()
                raise
            return copy.clean_up()
    raise Conflict(
        f"a start, a deletion, a timer or another copy has interrupted the copy to {target!r:.80} {ATTEMPTS} times, so "
        "nothing was replaced: ray.kill the target's actor if it keeps restarting or setting timers, and copy again",
        outcome="not_done",
    )


def _read_source(store: Client, key: str) -> tuple[ActorManifest, Changes, Changes]:
    """Returns the manifest, the keys as "generation/path", and the own messages by path, in commit order.

    All are read at one write. Otherwise a timer's effect could be copied with the timer, or neither of the two."""
    keys, attempts_left = ActorKeys(key), ATTEMPTS
    while True:
        try:
            with store.watch(keys.mail) as watch:
                manifest, stored, write_number = read_state(store, key, with_records=True)
                mail = watch._state_at(write_number)
        except HistoryGone:
            if not (attempts_left := attempts_left - 1):
                raise
        else:
            _require_only_own(key, mail)
            return manifest, stored, {name.removeprefix(keys.own_mail): value for name, value in mail.items()}


def _require_only_own(key: str, mail: Iterable[str]) -> None:
    """Another sender's message belongs to two states. A copy would repeat it or lose it."""
    others_mail = ActorKeys(key).others_mail
    if any(name.startswith(others_mail) for name in mail):
        raise DurableActorError(
            f"a message of another sender waits for {key!r:.80}, so nothing was replaced: let the collection's hosts "
            "deliver it, and copy again",
            outcome="not_done",
        )


def _with_expiries(store: Client, source: str, manifest: ActorManifest, stored: Changes) -> Changes:
    """Gives the records and results in `stored` their remaining time, and leaves out the results that the source has
    dropped since. A record that has gone since is kept, because the copy's attributes hold the effect of its calls.

    Raises `NotFound` if the whole source has gone meanwhile, because the copy would lack the removed keys."""
    keys, records = ActorKeys(source), f"{manifest.records_generation}/"
    left_ms = _expiries_ms(store, keys.data + records, [keys.data + x for x in stored if x.startswith(records)])
    # The deletion of an unnamed actor's state begins with the head, and any other deletion with the manifest.
    has_lost_head = source.startswith(UNNAMED) and store.get(keys.head, None, consistency="linearizable") is None
    present = None if has_lost_head else read_manifest(store, keys)
    if present is None or present.records_generation != manifest.records_generation:
        raise NotFound(
            f"the state {source!r:.80} is being deleted or replaced, so nothing was copied: copy from a backup"
        )
    kept: Changes = {}
    for path, value in stored.items():
        is_result = path.startswith(records + RESULTS) and not path.startswith(records + LARGE_CALLS)
        if (ttl_ms := left_ms.get(keys.data + path, None if is_result else 0)) is not None:
            kept[path] = Expiring(value, ttl_ms / 1000) if ttl_ms else value
    return kept


def _expiries_ms(store: Client, prefix: str, keys: list[str]) -> dict[str, int]:
    """Returns the milliseconds until each of the keys expires, if it exists; 0: never. Each page begins just before a
    wanted key, so the reading does not chase the new records of a busy actor."""
    left_ms: dict[str, int] = {}
    last = ""
    for key in sorted(keys):
        while last < key:
            if not (page := store._calls.wait(store._requests.expiries_page(prefix, max(last, key[:-1])))):
                return left_ms
            left_ms |= page
            last = next(reversed(page))
    return left_ms


class _Copy:
    """One attempt to write a copy. Raises `Conflict` or `VersionMismatch` if something has interfered."""

    def __init__(self, store: Client, key: str, source: ActorManifest) -> None:
        """Checks that the target may be replaced, and changes nothing."""
        self._store, self._key, self._keys, self._source = store, key, ActorKeys(key), source
        _require_only_own(key, store.scan(self._keys.others_mail, limit=1, consistency="linearizable"))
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

    def complete(self, stored: Changes, messages: Changes) -> None:
        """Steps 2 and 3, with the results of `_read_source`."""
        source, fields, records = self._source, new_generation(), new_generation()
        prefixes = {source.fields_generation: fields, source.records_generation: records}
        parts = ((*name.partition("/"), value) for name, value in stored.items())
        values = ((self._keys.prefix(prefixes[old]) + path, x) for old, _, path, x in parts if old in prefixes)
        new = replace(source, fields_generation=fields, records_generation=records, replaced=())
        if (old := self._stored) is not None:
            new = replace(new, replaced=old.replaced, cluster=old.cluster, job=old.job)
        for step in in_steps(values):
            self._add(step)
        self._switch(new, messages)
        self._stored = new

    def clean_up(self) -> None:
        """Step 4. After a failure of step 2 or 3, it removes the unfinished copy instead."""
        with contextlib.suppress(OperationError):  # the target's next start, copy or deletion removes the rest
            self._remove_unused()
            self._commit({self._keys.guard: MISSING})

    def _switch(self, manifest: ActorManifest, messages: Changes) -> None:
        """Step 3. The target's actor may be setting timers, so the commit requires that its messages are unchanged."""
        keys = self._keys
        changes = {keys.guard: True, keys.manifest: manifest.encode(), keys.head: MISSING} | self._marked_head()
        changes |= {keys.own_mail + path: value for path, value in messages.items()}
        for attempts_left in reversed(range(SWITCH_ATTEMPTS)):
            try:
                with self._store.transaction() as transaction:
                    _require_only_own(self._key, present := transaction.scan(keys.mail))
                    removals = {name: MISSING for name in present if name not in changes}
                    add_changes(transaction, changes | removals, if_versions=self._versions)
                break
            except Conflict:
                if not attempts_left:
                    raise
        self._note_versions(transaction.versions)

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
        self._note_versions(committed.versions)

    def _note_versions(self, written: Mapping[str, int]) -> None:
        self._versions |= {key: x for key, x in written.items() if key in (*self._versions, self._keys.guard)}
