"""Makes a starting durable actor the only writer of its stored state, and reads that state.

For example, Ray restarts an actor whose old process is cut off, but still runs. The new process must stop the old one
from committing before it reads the state, or it could miss a commit.

Two keys decide this (layout.py). The *manifest* names the state's class, version and subtrees (key prefixes).
The *head* names the one process which may write the state. `Loader.load` takes these steps:

1. Wait while a deletion or a copy of the state has marked the head (commit/outside.py). Then check that this actor may
   have the state (`admit`): the class can use it, no other job has left it, and no later actor has replaced this one.
2. If the state belongs to another Ray actor or class version, try whether it loads (a *trial*), and drop the result.
   So a broken class replaces no running actor.
3. Write this process's id to the head. From now on, every commit of the previous process fails (`_take`).
4. Read all keys, and complete or remove what an interrupted commit has left (`_read`).

Each step is safe to repeat, and every write compares the head. So after any failure the whole load begins again.
start/starting.py calls the `Loader` after `__init__`, and unpickles the result.

An entity is loaded far more often, so its first load begins by reading all its keys at one moment, and then tries a
shorter way. If that fails, the entity takes the four steps.

    the read finds    the shorter way           further requests to the store
    a state           `Loader.load_at_once`     none: the entity's first commit takes the head
    no key at all     `Loader.take_if_empty`    one, which takes the head

Why the shorter ways are safe. An activation reads the head key, manifest and data at one moment. Its first commit takes
the head key, conditional on the version read. Every commit, deletion and copy changes that version, so it applies only
to the state that was read.

*That commit precedes every answer and item*, even of a read or replay. If a retry that raises without a change only
compared, a dead host's delayed commit could apply after the caller got the error. For the same reason, an error before
the head key is taken has an unknown outcome.

This leaves the manifest alone, so a mark or a copy may name an earlier instance. Without leases that is harmless: the
version still changes, and every instance reloads. Unusual states, and every further load, take the head key before
reading, so a busy rival makes a call run at most twice.

For a new entity, the host takes the head key on the condition that the entity has no keys, then commits the state and
messages of `__init__`, and then the call. *The first two must be separate writes.* A single delayed write would find
its condition true again after another host had created the entity and the user had deleted it (the ABA problem).
Separately, a delayed first write leaves only a head key, and a delayed second fails, because versions are never reused.

A start waits through any outage, because its first calls may be repeats that must not be reported as not done.

A state of another job is rejected. A wrong inheritance can be cured and a wrong deletion cannot, so it asks the user. A
restart does not ask: the head key or the crash history shows an earlier load.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from raft_actors.addons.durable_actors.commit.bundles import open_bundles
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance, HeadChanged
from raft_actors.addons.durable_actors.commit.reading import read_subtree
from raft_actors.addons.durable_actors.commit.staging import StagingArea, apply_changes, in_batches, is_staged
from raft_actors.addons.durable_actors.errors import MigrationFailed
from raft_actors.addons.durable_actors.head import ActorHead, is_from_outside
from raft_actors.addons.durable_actors.layout import DELETED, KEYS_AT_ONCE, ActorManifest, ActorNotes, random_name
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.start.succession import StateSuccession
from raft_actors.addons.durable_actors.start.versions import require_compatible
from raft_actors.addons.durable_actors.store import (
    MISSING,
    Encoded,
    Versioned,
    decode_listed,
    key_bytes_max,
    time_of_day_ms,
)
from raft_actors.errors import GenerationChanged


@dataclass(frozen=True, slots=True)
class StoredState:
    """What the store holds of an actor."""

    manifest: ActorManifest
    exists: bool
    """False: the manifest is a new one, which is not stored yet."""
    is_inherited: bool
    """Whether the state comes from another Ray actor."""
    attributes: dict[str, Any]
    """The stored values of the attributes, by path: the key without its subtree, such as "a/count". The
    `Loader` leaves bundles unopened (commit/bundles.py)."""
    records: dict[str, Any]
    """The stored records of past calls, by path. The paths under `DELETED` hold the ids of an entity's calls from
    before its deletion (entities/deletion.py)."""
    is_replaced: bool
    """Whether the state is missing, or a deletion or a copy was the last to write its head. The records of this actor's
    earlier calls may then be gone (`CurrentInstance.may_lack_records`)."""
    may_have_own_messages: bool = True
    """False if the load has proved that the store holds no message of this actor to itself."""


@dataclass(frozen=True, slots=True)
class _Admission:
    """What a start has read before it takes the head."""

    found: Versioned[Any] | None
    """The manifest key as it is stored; None: there is no state."""
    manifest: ActorManifest | None
    """The decoded value of `found`."""
    head_version: int | None
    """The version that the head must still have when it is taken; None: any version."""
    predecessor: str | None
    """The id of the Ray actor that the head names; None: there is no head, or it names this actor."""
    committed_s: int
    changed_s: int
    """The times of the state's last commit and last change (`ActorHead`). The start writes the same times back into the
    head."""
    is_replaced: bool
    """The value for `StoredState.is_replaced`."""


@dataclass(frozen=True, slots=True)
class Loader:
    """Loads the state for one class. Its calls block."""

    current: CurrentInstance
    """Makes every write of this process, each with a condition on the head (commit/owner.py)."""
    settings: DurableSettings
    succession: StateSuccession
    """The rules for who may take a state over, which differ between Ray actors and entities (succession.py)."""
    class_name: str

    def admit(self) -> _Admission:
        """Step 1. Checks that this actor may take the state, and changes nothing. Raises `ActorReplaced`,
        `DurableActorError`, and the store's errors."""
        head, found = self.current.head_reader.read(self.settings.timeout_s)
        return self._admit(head, found)

    def _admit(self, head: Versioned[Any] | None, found: Versioned[Any] | None) -> _Admission:
        """`head` and `found`: the head key and the manifest key, as read at one moment; None: the key is missing."""
        # Raises if a later instance has replaced this one. Returns None if this instance has never held the head.
        head_version = self.current.require_latest(head)
        manifest = None if found is None else ActorManifest.decode(found.value)
        if head_version is None and not self.succession.belongs_to_an_actor:
            # This is an entity. Its records expire, and the time of its last commit shows which may be gone
            # (entities/host/expiring_calls.py). That time is read here, so `take` must fail if another commit follows.
            head_version = 0 if head is None else head.version
        owner = None if head is None else ActorHead.decode(head)
        if owner is None or manifest is None:  # no earlier times to keep
            committed_s = changed_s = time_of_day_ms(self.current.store) // 1000
        else:
            committed_s = owner.committed_s
            changed_s = owner.changed_s
        # Raises if, for example, the state is another job's, or the manifest lists this Ray actor as replaced.
        predecessor = self.succession.admit(self.current, owner, manifest)
        is_replaced = manifest is None or (head is not None and is_from_outside(head))
        admission = _Admission(found, manifest, head_version, predecessor, committed_s, changed_s, is_replaced)
        if manifest is not None:
            # Check the class's name and version. `is_in_use` only chooses the advice in the error.
            is_in_use = partial(self.succession.is_running, predecessor)
            self._check_and_record_attempt(
                admission,
                lambda: require_compatible(manifest, self.settings, self.class_name, self.current.key, is_in_use),
            )
        return admission

    def _check_and_record_attempt(self, admission: _Admission, check: Callable[[], object]) -> None:
        """Runs `check`. If it raises `MigrationFailed`, notes the failed attempt.

        This process tries again at its next call. Meanwhile the user may have started another actor with a corrected
        class, which the retry must not replace. `CurrentInstance.note_attempt` explains how the note prevents that."""
        try:
            check()
        except MigrationFailed:
            assert admission.found is not None
            self.current.note_attempt(admission.found.version)
            raise

    def load(self, trial: Callable[[ActorManifest, dict[str, Any]], object]) -> StoredState:
        """Takes the head, and returns the stored state.

        `trial` gets the manifest and the stored keys of the attributes, and raises `MigrationFailed` if the class
        cannot use them. Raises that error, and what `admit` raises."""
        while True:
            try:
                admission = self.admit()
                self._try_state(admission, trial)
                state = self._read(self._take(admission))
                self.current.compare()  # `_read` scans page by page, so a successor's write could have mixed two states
                return state
            except HeadChanged, GenerationChanged:  # another writer came between, or a restore interrupted a scan
                continue

    def take_if_empty(self) -> StoredState | None:
        """Takes the head of a new entity, on the condition that the entity has no key. The condition replaces every
        read of `load`. Returns the empty state, or None if a key exists and `load` is needed.

        This write must not create the state too. Suppose that the write is delayed, and its host dies. Another host
        creates the entity, and the user deletes the entity. The condition is now true again, so the write applies.
        If the write held the state, it would bring the deleted entity back."""
        keys = self.current.keys
        admission = self._admit(head=None, found=None)
        try:
            state = self._take(admission, if_empty=(keys.data, keys.own_messages))
        except HeadChanged:
            return None
        return replace(state, may_have_own_messages=False)

    def load_at_once(self, found: dict[str, Versioned[Encoded]]) -> StoredState | None:
        """Returns the state without taking the head, which the first commit then does. Raises what `admit` does.
        `found`: the head key, the manifest and the data, as read at one moment.

        Returns None if `load` is needed: the state is missing, has another class or version, has just been deleted or
        copied, or has keys to clean up."""
        keys = self.current.keys
        if keys.head not in found or keys.manifest not in found:
            return None
        stored = {key: decode_listed(encoded.value, allow_pickle=False) for key, encoded in found.items()}
        head = Versioned(stored.pop(keys.head), found[keys.head].version)
        manifest = ActorManifest.decode(stored.pop(keys.manifest))
        owner = ActorHead.decode(head)
        if is_from_outside(head):  # a deletion or a copy was the last to write
            return None
        state = StoredState(manifest, exists=True, is_inherited=False, attributes={}, records={}, is_replaced=False)
        leftovers = self._fill(state, stored)
        if leftovers or any(map(is_staged, state.attributes)):  # `_read` has to remove or complete something
            return None
        if manifest.class_name != self.class_name or manifest.version != self.settings.version:
            return None
        require_compatible(manifest, self.settings, self.class_name, self.current.key, is_in_use=lambda: False)
        self.current.committed_s = owner.committed_s
        self.current.changed_s = owner.changed_s
        self.current.defer_taking(head)
        return state

    def _try_state(self, admission: _Admission, trial: Callable[[ActorManifest, dict[str, Any]], object]) -> None:
        """Step 2. Runs `trial` on the stored attributes, if another Ray actor or class version has written them."""
        old = admission.manifest
        if old is not None and (admission.predecessor is not None or old.version != self.settings.version):
            state = read_subtree(self.current.store, self.current.keys, old)
            if state is None:
                raise HeadChanged  # the manifest has changed during the read, so `load` begins again
            # The running instance may still change these attributes, so `_read` reads them again.
            self._check_and_record_attempt(admission, lambda: trial(old, open_bundles(state.stored)))

    def _take(self, admission: _Admission, if_empty: Sequence[str] = ()) -> StoredState:
        """Step 3. Returns the state without its keys, which `_read` fills in."""
        found = admission.found
        old = admission.manifest
        manifest = old or ActorManifest(
            class_name=self.class_name,
            version=self.settings.version,
            attributes_subtree=random_name(),
            records_subtree=random_name(),
            cluster=self.succession.cluster,
            deployment=self.succession.deployment,
        )
        # A Ray actor adds its predecessor to the field `replaced`, and sets `job`. An entity changes nothing.
        manifest = self.succession.taken_over(manifest, admission.predecessor)
        # Change only these two fields of the stored manifest. Its version and format stay until the start has
        # succeeded, so that the earlier class can still load the state if the start fails.
        if found is not None and manifest != old:
            found = replace(found, value=found.value | {"replaced": manifest.replaced, "job": manifest.job})
        self.current.committed_s = admission.committed_s
        self.current.changed_s = admission.changed_s
        self.current.take(admission.head_version, found, if_empty)
        return StoredState(
            manifest,
            exists=old is not None,
            is_inherited=admission.predecessor is not None,
            attributes={},
            records={},
            is_replaced=admission.is_replaced,
        )

    def _read(self, state: StoredState) -> StoredState:
        """Step 4. Reads the subtrees. Completes a staged change, and removes what an interrupted one has left."""
        keys = self.current.keys
        stored = dict(self.current.store.scan_iter(keys.data, limit=KEYS_AT_ONCE))
        area = StagingArea(keys, state.manifest.attributes_subtree)
        for step in area.remaining_batches(stored, key_bytes_max(self.current.store)):
            self.current.write(step)
            apply_changes(stored, step)
        leftovers = self._fill(state, stored)
        # The leftovers may belong to a copy that is still being written. Each commit of that copy compares the guard
        # key. So removing the guard key too makes the copy fail, instead of completing with keys missing
        # (admin/copying.py).
        for step in in_batches((key, MISSING) for key in leftovers):
            self.current.write(step | {keys.guard: MISSING})
        return state

    def _fill(self, state: StoredState, stored: dict[str, Any]) -> list[str]:
        """Puts the `stored` keys into the state's attributes and records. Returns the leftover keys, to be removed."""
        keys = self.current.keys
        manifest = state.manifest
        leftovers = []
        for key, value in stored.items():
            subtree, _, path = key.removeprefix(keys.data).partition("/")
            if subtree == manifest.attributes_subtree:
                state.attributes[path] = value
            elif subtree == manifest.records_subtree:
                state.records[path] = value
            elif key.startswith(keys.deleted):
                state.records[DELETED + path] = value
            elif key == keys.notes:
                notes = ActorNotes.of_actor(self.current.actor_id, value)  # empty if another Ray actor has written them
                if not notes.unsaved and not notes.warnings:
                    leftovers.append(key)
            else:  # such as a subtree of a deleted state, or of an unfinished copy
                leftovers.append(key)
        return leftovers
