"""Removes a state's keys from any process, without the actor or its class.

For a short time after each commit or check of its head key, a running actor may answer reads from its memory. That time
is its *read lease*. No read may show the state after its deletion, so a deletion takes these steps:

1. Write a mark into the head key, so that the actor can neither commit nor renew its lease, and wait until the lease
   has expired (commit/outside.py). An in-memory store has no leases, and skips this step.
2. In one commit, remove the manifest, the head key, and as many messages and data keys as fit. The state is now
   deleted, and no commit that was built on it can apply. If the state is small, nothing is left, even if the deleting
   process is killed.
3. Remove the remaining keys in further commits.

`delete_actor_state` takes all three steps for a durable actor. For an entity, entities/deletion.py makes the commit of
step 2, and adds the ids of the entity's recent calls to it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final

from raft_actors.addons.durable_actors.commit.lease import timing_of
from raft_actors.addons.durable_actors.commit.outside import INTERFERENCE, OutsideWriter
from raft_actors.addons.durable_actors.commit.staging import in_batches
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, ActorKeys, Changes
from raft_actors.addons.durable_actors.messages.stored import StoredMessage
from raft_actors.addons.durable_actors.process.advice import LOG
from raft_actors.addons.durable_actors.store import MISSING, Client, connect_again, unreserved, version_of
from raft_actors.kv.errors import Conflict

DELETION_ATTEMPTS: Final = 10


class StateRemoval:
    """Finds and removes the keys of one state. Each method waits for the store, and may raise an `OperationError`."""

    def __init__(self, store: Client, key: str, *, keeps_received: bool) -> None:
        """Changes nothing. `store`: a client that opens no pickle. `keeps_received`: whether the messages of other
        senders stay. Those that are committed after this moment always stay, for the next state under this key."""
        self._store = unreserved(store)
        self._key = key
        keys = ActorKeys(key)
        self._keys = keys
        self._received: dict[str, StoredMessage] = {}
        """The messages of other senders that will be removed, by key."""
        if not keeps_received:
            for name, value in store.scan_iter(keys.others_messages, limit=KEYS_AT_ONCE):
                self._received[name] = StoredMessage.summary_of(value)
        first_batch = next(self._removals(self._received), {})
        # Removing the guard key makes an unfinished copy to this state fail, since its keys are deleted too
        # (copying.py).
        self.least_commit: Final[Changes] = {keys.manifest: MISSING, keys.head: MISSING, keys.guard: MISSING}
        """The part of `first_commit` that ends the state. If `keeps_received`, `finish` can remove all the rest."""
        self.first_commit: Final = first_batch | self.least_commit
        """The changes of step 2. The caller commits them, and then calls `finish`."""

    def finish(self, removed: Mapping[str, int]) -> None:
        """Takes step 3. `removed`: the `versions` of step 2's commit, in which a key that did not exist has 0."""
        keys = self._keys
        self._log_lost(removed)
        if_absent = [version_of(keys.head) == 0, version_of(keys.manifest) == 0]
        # The actor may have added keys between the first scan and step 2, so even a small state is scanned again.
        for batch in self._removals(name for name in self._received if name not in self.first_commit):
            removal = self._store.commit(compare=if_absent, then=batch | {keys.guard: MISSING})
            if not removal.held:
                break  # a start or a copy has made a new state here, and removes the old state's keys itself
            self._log_lost(removal.versions)

    def _removals(self, received: Iterable[str]) -> Iterator[Changes]:
        """Yields the removals of the `received` messages of other senders, of the state's messages to itself, and of
        its data, in batches that each fit into one commit.

        The messages come first in case the deletion is interrupted. The delivery of a leftover message can create the
        state again, whereas leftover data only takes space."""
        prefixes = (self._keys.own_messages, self._keys.data)
        scans = (self._store.scan_iter(prefix, limit=KEYS_AT_ONCE) for prefix in prefixes)
        # The keys under `deleted` stay, because they reject the retries of a deleted entity's calls.
        own = (name for name, _ in chain.from_iterable(scans) if not name.startswith(self._keys.deleted))
        return in_batches((name, MISSING) for name in chain(received, own))

    def _log_lost(self, removed: Mapping[str, int]) -> None:
        """Logs the messages of other senders that a commit has removed. Omits the arguments, which may be secret."""
        for name, version in removed.items():
            if not version or name not in self._received:
                continue
            lost = self._received[name]
            what = "a message" if lost.equal_count == 1 else f"{lost.equal_count} equal messages"
            LOG.warning("the deletion of %r has removed %s from %r to %s", self._key, what, lost.sender, lost.method)


def delete_actor_state(store: Client, key: str) -> bool:
    """Does what `kv.delete_durable` describes, for a key that is no entity's."""
    with connect_again(store, allow_pickle=False) as reader:
        removal = StateRemoval(reader, key, keeps_received=False)
        if timing_of(store, key).wait_s:  # whether an actor of this state may hold a lease
            removed = _commit_after_lease(store, key, removal.first_commit)
        else:
            removed = unreserved(store).commit(then=removal.first_commit).versions
        removal.finish(removed)
    return bool(removed[ActorKeys(key).manifest])


def _commit_after_lease(store: Client, key: str, changes: Changes) -> dict[str, int]:
    """Takes steps 1 and 2, and starts over if another writer interferes. Returns the commit's `versions`."""
    for _ in range(DELETION_ATTEMPTS):
        with contextlib.suppress(*INTERFERENCE):
            writer = OutsideWriter(store, key)
            writer.mark()
            return writer.commit(changes)
    raise always_interrupted(key, "ray.kill the actor if it keeps restarting or runs a release 1.x, and delete again")


def always_interrupted(key: str, cure: str) -> Conflict:
    return Conflict(
        f"a start, a copy or another deletion has interrupted the deletion of {key!r:.80} {DELETION_ATTEMPTS} times, "
        f"so nothing was deleted: {cure}",
        outcome="not_done",
    )
