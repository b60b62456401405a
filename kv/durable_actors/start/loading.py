"""Makes a starting durable actor the only writer of its stored state, and reads that state.

Two keys decide this (layout.py). The *manifest* names the state's class, version and key prefixes, or *generations*.
The *head* names the one process which may write the state. `Loader.load` takes these steps:

1. Wait while a deletion or a copy holds the head (commit/outside.py). Check that this actor may have the state: its
   class and its job fit, and no later actor has replaced it (`admit`).
2. If the state belongs to another Ray actor or class version, try whether it loads (a *trial*), and drop the result.
   So a broken class replaces no running actor.
3. Write this process's id to the head. From now on, every commit of the previous process fails (`_take`).
4. Read all keys, and complete or remove what an interrupted commit has left (`_read`).

Each step is safe to repeat, and every write compares the head. So after any failure the whole load begins again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from raft_actors.errors import GenerationChanged, IncompatibleVersion
from raft_actors.kv.durable_actors.commit.owner import CurrentInstance, HeadChanged
from raft_actors.kv.durable_actors.commit.staging import StagingArea, apply_changes, in_steps
from raft_actors.kv.durable_actors.errors import DurableActorError, MigrationFailed
from raft_actors.kv.durable_actors.hosts.host import Host
from raft_actors.kv.durable_actors.inspection import read_generation
from raft_actors.kv.durable_actors.layout import (
    DELETE_IF_UNUSED,
    KEYS_AT_ONCE,
    REPLACED_MAX,
    ActorHead,
    ActorKeys,
    ActorManifest,
    ActorNotes,
    is_from_outside,
    new_generation,
)
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.start.inheritance import question
from raft_actors.kv.durable_actors.start.versions import require_compatible
from raft_actors.kv.durable_actors.time_of_day import time_of_day_s
from raft_actors.kv.protocol.conditions import MISSING
from raft_actors.kv.protocol.encoded import Versioned


@dataclass(frozen=True, slots=True)
class StoredState:
    """What the store holds of an actor."""

    manifest: ActorManifest
    exists: bool
    """False: the manifest is a new one, which is not stored yet."""
    is_inherited: bool
    """Whether the state comes from another Ray actor."""
    attributes: dict[str, Any]
    """The keys of the attributes' generation, by path."""
    records: dict[str, Any]
    """The keys of the records' generation, by path."""
    is_replaced: bool
    """Whether the state is missing, or a deletion or a copy was the last to write its head."""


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
    """The head's time of the last commit, which a start keeps."""
    is_replaced: bool
    """As in `StoredState`."""


@dataclass(frozen=True, slots=True)
class Loader:
    """Loads the state for one class. Its calls block."""

    current: CurrentInstance
    settings: DurableSettings
    host: Host
    class_name: str
    asks: bool
    """Whether a state that another job has left ends this actor (inheritance.py)."""

    def admit(self) -> _Admission:
        """Checks that this actor may take the state, and changes nothing. Raises `ActorReplaced`, `DurableActorError`,
        and the store's errors."""
        head, found = self.current.head_reader.read(self.settings.timeout_s)
        head_version = self.current.require_latest(head)
        manifest = None if found is None else ActorManifest.decode(found.value)
        if head_version is None and self.current.is_entity:
            # An entity's horizon relies on `committed_s`, so no commit may get between this read and `take`.
            head_version = 0 if head is None else head.version
        owner = None if head is None else ActorHead.decode(head)
        committed_s = time_of_day_s(self.current.store) if owner is None or manifest is None else owner.committed_s
        is_own = self.current.has_begun or (owner is not None and owner.actor == self.host.actor_id)
        if owner is not None and owner.actor == self.host.actor_id:
            owner = None  # a process of this same Ray actor is no predecessor

        def is_in_use() -> bool:
            return owner is not None and self.host.is_running(owner.actor)

        if self.asks and not is_own and manifest is not None and manifest.job != self.host.job():
            raise question(self.class_name, self.current.key, is_in_use=is_in_use())
        if owner is not None and not self.current.has_begun:
            self._require_successor(owner, manifest)
        is_replaced = manifest is None or (head is not None and is_from_outside(head))
        admission = _Admission(found, manifest, head_version, owner and owner.actor, committed_s, is_replaced)
        if manifest is not None:
            self._check_and_record_attempt(
                admission,
                lambda: require_compatible(manifest, self.settings, self.class_name, self.current.key, is_in_use),
            )
        elif self.host.former_key is not None:
            self._require_no_former_state(self.host.former_key)
        return admission

    def _require_no_former_state(self, key: str) -> None:
        """In format 1, the actors of one name in all UUID namespaces shared a key. Only the user knows whose state that
        is, and starting empty beside it would look like a loss."""
        found = self.current.store.get(ActorKeys(key).manifest)
        if isinstance(found, dict) and found.get("format") == 1:
            raise IncompatibleVersion(
                f"a version from before raft-actors 1.0.0 has saved a durable state as {key!r}, and this actor's key "
                f"is {self.current.key!r}: pass key={key!r} to kv.durable and start the actor once with 1.0.0, or "
                + DELETE_IF_UNUSED
            )

    def _require_successor(self, owner: ActorHead, manifest: ActorManifest | None) -> None:
        """Checks that this actor may take the state from `owner`, which is another Ray actor.

        A start normally replaces the owner. But Ray also restarts an idle actor that was replaced long ago, and that
        actor must end instead of taking the state back. So the manifest lists the last `REPLACED_MAX` replaced actors,
        and an actor that finds itself there ends."""
        if manifest is not None:
            # Once the list is full, this actor may have been pushed out of it. A restarted actor then ends too, unless
            # the owner is dead.
            may_be_unlisted = len(manifest.replaced) >= REPLACED_MAX and self.host.is_restarted()
            if self.host.actor_id in manifest.replaced or (may_be_unlisted and not self.host.is_dead(owner.actor)):
                self.current.yield_to(owner)
        if self.host.is_other_tenant(owner.actor):
            raise DurableActorError(
                f"an actor in another namespace is using the durable state {self.current.key!r}, because a namespace "
                "that looks like an anonymous one is not part of the key: give each of them its own key= in kv.durable"
            )

    def _check_and_record_attempt(self, admission: _Admission, check: Callable[[], object]) -> None:
        """Runs `check`. If the class cannot use the state, notes the attempt, so that this process's later attempts do
        not replace an actor that starts in between."""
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
                state = self._read(self._take(trial))
                self.current.compare()  # the pages were of one state only if no successor wrote between them
                return state
            except (HeadChanged, GenerationChanged):
                continue

    def _take(self, trial: Callable[[ActorManifest, dict[str, Any]], object]) -> StoredState:
        """Steps 1 to 3. Returns the state without its keys, which `_read` fills in."""
        admission = self.admit()
        found, old = admission.found, admission.manifest
        if old is not None and (admission.predecessor is not None or old.version != self.settings.version):
            if (state := read_generation(self.current.store, self.current.keys, old)) is None:
                raise HeadChanged
            # The running instance may still change these attributes, so `_read` reads them again.
            self._check_and_record_attempt(admission, lambda: trial(old, state.stored))
        manifest = old or ActorManifest(
            class_name=self.class_name,
            version=self.settings.version,
            fields_generation=new_generation(),
            records_generation=new_generation(),
            cluster=self.host.cluster,
        )
        # Put the predecessor at the front of the replaced actors, and take this actor out.
        replaced = [x for x in (admission.predecessor, *manifest.replaced) if x and x != self.host.actor_id]
        manifest = replace(manifest, replaced=tuple(replaced[:REPLACED_MAX]), job=self.host.job())
        if found is not None and manifest != old:
            found = replace(found, value=found.value | {"replaced": manifest.replaced, "job": manifest.job})
        self.current.committed_s = admission.committed_s
        self.current.take(admission.head_version, found)
        return StoredState(manifest, old is not None, admission.predecessor is not None, {}, {}, admission.is_replaced)

    def _read(self, state: StoredState) -> StoredState:
        """Reads the current generations. Completes a staged change, and removes what an interrupted one has left."""
        keys, manifest = self.current.keys, state.manifest
        stored = dict(self.current.store.scan_iter(keys.data, limit=KEYS_AT_ONCE))
        for step in StagingArea(keys, manifest.fields_generation).remaining_steps(stored):
            self.current.write(step)
            apply_changes(stored, step)
        leftovers = []
        for key, value in stored.items():
            generation, _, path = key.removeprefix(keys.data).partition("/")
            if generation == manifest.fields_generation:
                state.attributes[path] = value
            elif generation == manifest.records_generation:
                state.records[path] = value
            # Any other key is removed, except for notes that this Ray actor has written and that are not empty.
            elif key != keys.notes or not any(ActorNotes.of_actor(self.host.actor_id, value)):
                leftovers.append((key, MISSING))
        if not state.exists:  # a deletion was interrupted, and no timer of the old state may fire on the new one
            leftovers += [(key, MISSING) for key, _ in self.current.store.scan_iter(keys.own_mail, limit=KEYS_AT_ONCE)]
        elif not self.current.is_entity:  # a host watches the messages of all its entities anyway
            self.current.has_own_mail |= bool(self.current.store.count(keys.own_mail, consistency="linearizable"))
        for step in in_steps(leftovers):  # they may be an unfinished copy, which must then fail (copying.py)
            self.current.write(step | {keys.guard: MISSING})
        return state
