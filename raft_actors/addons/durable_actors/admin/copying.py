"""`kv.admin.copy_durable`: replaces one durable actor's stored state by the bytes of another.

For example, an operator copies "jobs/counter" from a restored backup over the state of the running actor. That actor
must see either its old state or the whole copy, although a large copy takes many commits.

A state is stored under two key prefixes, one for its attributes and one for the records of its calls. Each prefix is
called a subtree, and the state's manifest names both (layout.py). A copy reads the source as it was at one moment,
and then takes these steps on the target:

1. Write the guard key, which says that a copy is under way, and remove what an earlier copy has left.
2. Write the source's keys under two new subtrees, in several commits. The target's actor keeps running on the old
   subtrees.
3. Write a mark into the head key, which stops the actor's commits. Wait for the end of the actor's lease, the short
   time in which the actor may answer reads without asking the store (commit/outside.py). Then make the
   switch: one commit writes a manifest that names the new subtrees, rewrites the head key as released, and replaces
   the messages that the target has sent to itself by the source's. The copy has now taken effect. A running actor's
   next comparison of the head key fails, and so the actor loads the copy.
4. Remove the old subtrees, and the guard key.

A start or a deletion of the target removes all keys that the manifest does not name, including those of an unfinished
copy. But it then removes the guard key too. Every commit of the copy after the first compares the guard key and the
manifest, and from the mark on also the head key. So an incomplete copy never takes effect, and the copy starts over.

A copy moves attributes and records together, as bytes: the attributes share one pickle memo, and newer records would
answer a repeat whose effect is gone.

*The copier removes nothing in use*, only prefixes that the compared manifest does not name. Only a first start and
another copier write those. The copier's first commit ends an earlier first start's chain, and a later start or copier
fails the comparison. After its first commit, a deletion removes keys only while there is neither a manifest nor a head
key, so it stops at the switch. A clean-up compares the head key, which the switch rewrites.

*No commit of the old state follows the switch*, because the head key has a new version. It still names the same
instance, since a start would have rewritten the manifest, so that instance reloads. The value has an extra word, or an
instance settling an unknown commit could find its own value and continue on the old state.

The target keeps its job and its list of replaced actors, so none returns. A running actor would at once migrate a copy
of a lower version, so the copier asks Ray first, and the manifest's comparison excludes a later start.

A copy reads the source's own messages at the same write as its state, through a watch: two scans would miss a timer
that comes and goes. The switch requires that the target's messages are unchanged. Another sender's message belongs to
two states, so the copy raises while one is stored.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from raft_actors.addons.durable_actors.admin.inspection import checked_key, is_collection, read_state
from raft_actors.addons.durable_actors.commit.outside import INTERFERENCE, OutsideWriter
from raft_actors.addons.durable_actors.commit.reading import read_manifest
from raft_actors.addons.durable_actors.commit.staging import in_batches
from raft_actors.addons.durable_actors.head import RELEASED, ActorHead, head_from_outside, is_marked
from raft_actors.addons.durable_actors.layout import (
    KEYS_AT_ONCE,
    LARGE_CALLS,
    ONCE_HASHES,
    RESULTS,
    UNNAMED,
    ActorKeys,
    ActorManifest,
    Changes,
    random_name,
)
from raft_actors.addons.durable_actors.process import ray_process
from raft_actors.addons.durable_actors.store import (
    MISSING,
    Client,
    Expiring,
    add_changes,
    read_at_one_moment,
    read_expiries_ms,
    time_of_day_ms,
)
from raft_actors.common.checks import checked
from raft_actors.errors import NotFound, OperationError
from raft_actors.kv.errors import (
    Conflict,
    DurableActorError,
    HistoryGone,
    InvalidArgument,
    SizeLimitExceeded,
    StoreFull,
)
from raft_actors.network.names import shell_command

ATTEMPTS: Final = 5
"""How often the whole copy is tried. If two copies follow each other, an actor that is still loading the first can
interrupt two attempts of the second."""
SWITCH_ATTEMPTS: Final = 10
"""How often the commit of step 3 is tried while the target's messages keep changing."""
_FINAL_REJECTIONS: Final = (StoreFull, NotFound, DurableActorError, SizeLimitExceeded, InvalidArgument)
"""The errors after which the copy has not taken effect, and no attempt follows. The last two mean that the messages do
not fit into one commit."""


@checked()
def copy_durable(store: Client, source: str, target: str, *, from_store: Client | None = None) -> None:
    """Copies a durable actor's saved state, with its remembered calls, to another key or from another store.

    The source's actor may be running: the copy is its state at one commit. The copy replaces the target's state, all or
    nothing, and an actor that is running there loads the copy at its next call. No pickle is opened, so the actor's
    classes need not be importable. This process holds the whole state in memory, and the clients' timeouts apply to
    each request. An interrupted copy takes up space until the target's next start, copy or deletion.

    The messages that the source has sent to itself, such as its timers, replace those of the target. A running actor
    that has never had such a message finds them at its next call. A copy undoes no message that was already delivered.

    The source's own messages must fit in one commit.

    To take one actor back in time, restore a second store with `raft-kv --name before start --restore-from URI
    --restore-point TIME`, and copy from there with `raft-kv copy-actor KEY KEY --from-store before`. After a restore,
    or `raft-kv load` of a dump, each state comes from a single commit. But `load` is not atomic, so do not call an
    actor until the command has finished.

    Args:
        store: A client of the store that gets the copy.
        source: The key of the state to copy, as `list_durable` shows it.
        target: The key that gets the copy. It need not exist.
        from_store: A client of the store that has the source. The default is `store`.

    Raises:
        NotFound: There is no state with the key `source`, or that state was deleted or replaced during the copy.
        InvalidArgument: The source is the target, or a key names a whole collection of entities.
        DurableActorError: The source has a lower version than the target, and the target's actor is running. Or a
            message of another sender waits for the source or the target.
        StoreFull: The store has no space for the copy beside the target's present state.
        Conflict: Starts of the target's actor, deletions or other copies have interrupted every attempt.
    """
    origin = store if from_store is None else from_store
    if (origin.group, checked_key(source)) == (store.group, checked_key(target)):
        raise InvalidArgument(f"the state {source!r:.80} cannot replace itself: give another target, or another store")
    if is_collection(source) or is_collection(target):
        raise InvalidArgument("a whole collection cannot be copied: give the key of one entity, .entities/NAME/ID")
    state = _read_source(origin, source)
    for _ in range(ATTEMPTS):
        with contextlib.suppress(*INTERFERENCE):
            copy = _Copy(store, target, state.manifest)
            # Begin before `_with_expiries` asks how long the records have left. A store's clock advances only with its
            # writes, so an idle store would otherwise answer by an outdated time.
            copy.begin()
            try:
                copy.complete(_with_expiries(origin, source, state.manifest, state.stored), state.messages)
            except _FINAL_REJECTIONS:
                copy.clean_up()
                raise
            copy.clean_up()
            return
    raise Conflict(
        f"a start, a deletion, a timer or another copy has interrupted the copy to {target!r:.80} {ATTEMPTS} times, so "
        "nothing was replaced: ray.kill the target's actor if it keeps restarting or setting timers, and copy again",
        outcome="not_done",
    )


class _SourceState(NamedTuple):
    manifest: ActorManifest
    stored: Changes
    """The stored values, by "subtree/path"."""
    messages: Changes
    """The source's messages to itself, by path and in the order of their commits."""


def _read_source(store: Client, key: str) -> _SourceState:
    """Reads the source's state and its messages, as they were at one write of the store.

    Suppose instead that a timer fired between two reads. The copy could then have both the timer and its effect, or
    neither."""
    keys = ActorKeys(key)
    attempts_left = ATTEMPTS
    while True:
        try:
            with read_at_one_moment(store, keys.messages) as messages_read:
                manifest, stored, write_number = read_state(store, key, with_records=True)
                messages = messages_read.encoded_after(write_number)
        except HistoryGone:  # the store no longer has all changes of the messages since the read began
            attempts_left -= 1
            if not attempts_left:
                raise
        else:
            _require_only_own(store.group, key, messages)
            messages_by_path = {name.removeprefix(keys.own_messages): value for name, value in messages.items()}
            return _SourceState(manifest, stored, messages_by_path)


def _require_only_own(group: str, key: str, messages: Iterable[str]) -> None:
    """Raises if one of these messages comes from another sender. Such a message was committed with a change of its
    sender, which is not copied. For example, Ann has paid 10, and the message credits Bob. Copying the message would
    credit twice, and replacing it would lose the credit."""
    others_messages = ActorKeys(key).others_messages
    if any(name.startswith(others_messages) for name in messages):
        raise DurableActorError(
            f"a message of another sender waits for {key!r:.80}, so nothing was replaced: let the collection's hosts "
            f"deliver it, or if it has failed, repeat or remove it with "
            f"{shell_command(group, 'messages', key)}. Then copy "
            "again",
            outcome="not_done",
        )


def _with_expiries(store: Client, source: str, manifest: ActorManifest, stored: Changes) -> Changes:
    """Returns `stored`, in which each expiring record and result has the time to live that it has left in the source.

    A key may have vanished from the source since `stored` was read. A vanished result or page of hashes is left out. A
    vanished record is kept, because the copied attributes contain the effect of its calls, which must not run again.

    Raises `NotFound` if the source was deleted or replaced meanwhile, because the copy would then lack results that had
    not expired."""
    keys = ActorKeys(source)
    records = f"{manifest.records_subtree}/"
    record_keys = [keys.data + path for path in stored if path.startswith(records)]
    left_ms = _expiries_ms(store, keys.data + records, record_keys)
    if _is_deleted_or_replaced(store, source, manifest):
        raise NotFound(
            f"the state {source!r:.80} is being deleted or replaced, so nothing was copied: copy from a backup"
        )
    kept: Changes = {}
    for path, value in stored.items():
        # `LARGE_CALLS` is a prefix inside `RESULTS`, but holds hashes of call ids (commit/large_calls.py).
        is_result = path.startswith(records + RESULTS) and not path.startswith(records + LARGE_CALLS)
        ttl_ms = left_ms.get(keys.data + path)
        if ttl_ms is None and (is_result or path.startswith(records + ONCE_HASHES)):  # the key has vanished
            continue
        kept[path] = Expiring(value, ttl_ms / 1000) if ttl_ms else value
    return kept


def _is_deleted_or_replaced(store: Client, key: str, manifest: ActorManifest) -> bool:
    """Whether the state that had this manifest is gone, or is being removed."""
    keys = ActorKeys(key)
    # A deletion first removes the manifest, so a missing manifest reveals it. But the automatic clean-up of an unnamed
    # actor's state first marks or removes the head key, so check that key too.
    if key.startswith(UNNAMED):
        head = store.get_versioned(keys.head, consistency="linearizable")
        if head is None or is_marked(head):
            return True
    present = read_manifest(store, keys)
    return present is None or present.records_subtree != manifest.records_subtree


def _expiries_ms(store: Client, prefix: str, keys: list[str]) -> dict[str, int]:
    """Returns the milliseconds until each of the keys expires, if it exists; 0: never.

    Each page begins just before the next wanted key (`key[:-1]`), and the reading ends at the last wanted key. A plain
    scan of the prefix might never end, because a busy actor keeps adding records."""
    left_ms: dict[str, int] = {}
    last = ""
    for key in sorted(keys):
        while last < key:
            page = read_expiries_ms(store, prefix, max(last, key[:-1]))
            if not page:
                return left_ms
            left_ms |= page
            last = next(reversed(page))
    return left_ms


class _Copy(OutsideWriter):
    """One attempt to write a copy. Each `commit` of the base class compares the keys in `required_versions`, and raises
    one of `INTERFERENCE` if another writer has changed them.

    The base class reads the target's `head` and `manifest` once, at its creation; None for a missing key. Its `mark`
    writes the mark of step 3, and keeps that write in `mark_renewal`. The next commit then first waits for the
    lease."""

    def __init__(self, store: Client, key: str, source: ActorManifest) -> None:
        """Checks that the target may be replaced, and changes nothing."""
        _require_only_own(
            store.group, key, store.scan(ActorKeys(key).others_messages, limit=1, consistency="linearizable")
        )
        super().__init__(store, key)
        self._key = key
        self._source_manifest = source
        target = None if self.manifest is None else ActorManifest.decode(self.manifest.value)
        self._target_manifest = target
        """None: the target has no state. After the switch, this is the copy's manifest."""
        holder = None if self.head is None else ActorHead.decode(self.head)
        if target and source.version < target.version and holder and ray_process.is_running(holder.actor):
            raise DurableActorError(
                f"the copy has version {source.version}, and the running actor of {key!r} would migrate it to version "
                f"{target.version} again, so nothing was replaced: ray.kill that actor, copy again, and create "
                "the actor from the older class",
                outcome="not_done",
            )

    def begin(self) -> None:
        """Step 1. If the target has no manifest, its actor's first start may be writing subtrees that no manifest
        names yet, which `_remove_unused` would remove. So this commit then also rewrites the head key, which makes the
        later commits of that start fail."""
        changes: Changes = {self.keys.guard: True}
        if self._target_manifest is None:
            changes |= self._released_head()
        written = self.commit(changes)
        self.required_versions[self.keys.guard] = written[self.keys.guard]
        self._remove_unused()

    def complete(self, stored: Changes, messages: Changes) -> None:
        """Steps 2 and 3, with the results of `_read_source`."""
        new = replace(
            self._source_manifest, attributes_subtree=random_name(), records_subtree=random_name(), replaced=()
        )
        old = self._target_manifest
        if old is not None:
            # The target keeps its list of replaced actors, its cluster and its job, which say who may load it.
            new = replace(new, replaced=old.replaced, cluster=old.cluster, job=old.job)
        for batch in in_batches(self._under_new_keys(stored, new)):
            self.commit(batch)
        if self._timing.wait_s:  # entities and in-memory stores have no leases to wait for
            self.mark()
        self._switch(new, messages)
        self._target_manifest = new

    def _under_new_keys(self, stored: Changes, new: ActorManifest) -> Iterator[tuple[str, object]]:
        """Yields each of the source's values, with the key that it gets in the target."""
        new_subtrees = {
            self._source_manifest.attributes_subtree: new.attributes_subtree,
            self._source_manifest.records_subtree: new.records_subtree,
        }
        for name, value in stored.items():
            subtree, _, path = name.partition("/")
            if subtree in new_subtrees:
                yield self.keys.prefix(new_subtrees[subtree]) + path, value

    def clean_up(self) -> None:
        """Step 4. After a failure of step 2 or 3, it removes the unfinished copy instead."""
        with contextlib.suppress(OperationError):  # the target's next start, copy or deletion removes the rest
            if self.mark_renewal:  # the head key still has this copy's mark, for which the target's actor waits
                self.commit(self._released_head())
            self._remove_unused()
            self.commit({self.keys.guard: MISSING})

    def _switch(self, manifest: ActorManifest, messages: Changes) -> None:
        """Makes the commit of step 3. The transaction fails if the target's messages change between its scan and its
        commit, and is then repeated."""
        keys = self.keys
        # A target without a head key gets none. Otherwise the released head takes the place of `MISSING`.
        changes = {keys.manifest: manifest.encode(), keys.head: MISSING} | self._released_head()
        changes |= {keys.own_messages + path: value for path, value in messages.items()}
        for attempts_left in reversed(range(SWITCH_ATTEMPTS)):
            try:
                with self.transaction() as transaction:
                    old_messages = transaction.scan(keys.messages)
                    _require_only_own(self._store.group, self._key, old_messages)
                    removals = {name: MISSING for name in old_messages if name not in changes}
                    add_changes(transaction, changes | removals)
                break
            except Conflict:
                if not attempts_left:
                    raise
        self.mark_renewal = {}  # tells `clean_up` that the mark is gone

    def _released_head(self) -> Changes:
        """Returns the write that *releases* the head key, if that key exists. The write removes any mark, and fails the
        next commit of the actor's *instance*: the process that has loaded the state.

        The new value still names the actor's instance, so the instance loads again, and does not conclude that another
        instance has replaced it. But the value also has the word `RELEASED`, which no instance writes. Otherwise an
        instance whose commit got no answer could mistake this write for that commit, and continue on the old state."""
        if self.head is None:
            return {}
        return {self.keys.head: head_from_outside(self.head, RELEASED, time_of_day_ms(self._store) // 1000)}

    def _remove_unused(self) -> None:
        """Removes the subtrees that the manifest does not name."""
        keys = self.keys
        manifest = self._target_manifest
        # Beside the subtrees, `keys.data` holds the guard key, the actor's warnings (`notes`), and the ids of a deleted
        # entity's calls (`deleted`).
        kept: tuple[str, ...] = (keys.guard, keys.notes, keys.deleted)
        if manifest is not None:
            kept += (keys.prefix(manifest.attributes_subtree), keys.prefix(manifest.records_subtree))
        stored = self._store.scan_iter(keys.data, limit=KEYS_AT_ONCE)
        removals = ((key, MISSING) for key, _ in stored if not key.startswith(kept))
        for batch in in_batches(removals):
            self.commit(batch)
