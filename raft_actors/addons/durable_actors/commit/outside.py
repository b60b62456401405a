"""Lets a deletion, a copy or a clean-up replace a state whose actor may be answering reads under its lease (lease.py).

For example, `kv.delete_durable` removes a state while the actor's process (its *instance*) is running. The instance
must not answer a read from the old state afterwards. But during its *read lease*, a short time after each check of the
store, the instance answers reads from memory. So the process that deletes (the *writer*, an `OutsideWriter`) stops the
instance for a moment, without ending it:

1. The writer adds a mark to the *head*, the key that names the instance (owner.py). The instance can now neither commit
   nor renew its lease. The marked head still names the instance, so the instance does not conclude that a successor has
   replaced it.
2. The writer waits until that lease has ended.
3. The writer commits its change, on the condition that the head still has the mark. Its last commit removes the mark.

A starting actor or another writer that finds a mark waits until the mark is gone (`HeadReader`). The mark's writer may
have died, so a mark that stays unchanged is overwritten after at most `ABANDONED_S`. That is safe even if the first
writer is only slow: its step 3 then fails, and the process that has overwritten the mark waits for the lease too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from raft_actors.addons.durable_actors.commit.lease import timing_of
from raft_actors.addons.durable_actors.head import MARKED, head_from_outside, is_marked
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.store import (
    Client,
    Versioned,
    add_changes,
    add_conditions,
    allow_overdraft,
    read_together,
    time_of_day_ms,
    timeout_of,
    unreserved,
)
from raft_actors.errors import Timeout
from raft_actors.kv.errors import Conflict, VersionMismatch

if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.store import Transaction

ABANDONED_S: Final = 5.0
"""Seconds after which an unchanged mark is taken for that of a dead writer."""
POLL_S: Final = 0.02
INTERFERENCE: Final = (Conflict, VersionMismatch)
"""The errors of an `OutsideWriter` whose commit was not applied, because another process has written first."""


class HeadReader:
    """Reads a state's head and manifest at one moment, for a process that is about to take or to mark the head. The
    *manifest* is the key that says what the stored state is, and where."""

    def __init__(self, store: Client, key: str, abandoned_s: float = ABANDONED_S) -> None:
        self._abandoned_s = abandoned_s
        self._store = store
        self._key = key
        self._keys = ActorKeys(key)
        self._timing = timing_of(store, key)
        self._mark: Versioned[Any] | None = None
        """The last mark that was found."""
        self._abandoned_at_s = 0.0
        """From when that mark counts as abandoned by its writer, unless the mark changes."""

    def read(self, timeout_s: float) -> tuple[Versioned[Any] | None, Versioned[Any] | None]:
        """Returns the head and the manifest; None for a missing key. Waits until the head has no mark, or an abandoned
        one. Raises `Timeout`, and the errors of a read."""
        until_s = self._timing.now_s() + timeout_s
        while True:
            # This opens no pickle, because a state with damaged keys has to be deleted too.
            head, manifest = read_together(self._store, [self._keys.head, self._keys.manifest])
            now_s = self._timing.now_s()
            if not is_marked(head):
                return head, manifest
            if head != self._mark:
                self._mark = head
                self._abandoned_at_s = now_s + self._abandoned_s
            if now_s >= self._abandoned_at_s:
                return head, manifest
            if now_s >= until_s:
                raise Timeout(
                    f"the durable state {self._key!r:.80} is being deleted or replaced by a copy, so the call was not "
                    f"run: call again. If the deletion or the copy was interrupted, it blocks for {ABANDONED_S:g} s",
                    outcome="not_done",
                )
            self._timing.sleep(POLL_S)


class OutsideWriter:
    """One attempt to change a state from outside its actor. Raises one of `INTERFERENCE`, and the store's errors.

    Every commit requires that the keys in `required_versions` are as this writer has last read or written them."""

    def __init__(self, store: Client, key: str, *, waits_for_mark: bool = True) -> None:
        """Changes nothing. `waits_for_mark`: False if this writer may overwrite another writer's mark at once."""
        self.keys: Final = ActorKeys(key)
        self._store = unreserved(store)
        self._timing = timing_of(store, key)
        # Suppose that a dead writer has left a mark, and the client's timeout is below `ABANDONED_S`. Each new attempt
        # watches the mark afresh, so every attempt would time out. So a mark counts as abandoned after at most half of
        # the timeout.
        timeout_s = timeout_of(store)
        abandoned_s = min(ABANDONED_S, timeout_s / 2) if waits_for_mark else 0
        self.head, self.manifest = HeadReader(store, key, abandoned_s).read(timeout_s)
        self.required_versions = {self.keys.manifest: 0 if self.manifest is None else self.manifest.version}
        """The version that each of these keys must have at the next commit; 0: the key must be missing."""
        # A busy instance changes the head with each commit, so the head is not compared. Each start and each mark
        # rewrites the manifest, so while that is unchanged, the head names the same instance. There are two exceptions:
        # - The first start of a state without a manifest writes only the head. So there the head has to be compared.
        # - An entity may take the head without rewriting the manifest. An entity has no lease, so it only matters that
        #   this writer's head differs from all that an instance writes, and not which instance the head names.
        if self.manifest is None:
            self.required_versions[self.keys.head] = 0 if self.head is None else self.head.version
        self.mark_renewal: dict[str, Any] = {}
        """The write of the marked head, once `mark` has made it. A slow writer adds this write to each of its commits.
        That gives the mark a new version, so other processes do not take the mark for abandoned."""
        self._lease_end_s = 0.0
        """When the instance's read lease has certainly ended. 0 before `mark`, so that a commit does not wait."""

    def mark(self) -> None:
        """Step 1. A missing head needs no mark, because the process that removed the head has waited for the last
        lease."""
        if self.head is None:
            return
        mark = {self.keys.head: head_from_outside(self.head, MARKED, time_of_day_ms(self._store) // 1000)}
        with self.transaction() as transaction:
            # The mark may exceed the quota, because a deletion must work in a full store.
            allow_overdraft(transaction)  # a head of release 1.0.0, or a damaged one, is shorter than its mark
            add_changes(transaction, mark)
            if self.manifest is not None:  # a new version makes a concurrent start or writer fail
                add_changes(transaction, {self.keys.manifest: self.manifest.value})
        self.required_versions[self.keys.head] = transaction.versions[self.keys.head]
        self.mark_renewal = mark
        self._lease_end_s = self._timing.now_s() + self._timing.wait_s

    def commit(self, changes: Mapping[str, Any]) -> dict[str, int]:
        """Returns the new versions of the changed keys. After `mark`, this takes steps 2 and 3."""
        with self.transaction() as transaction:
            add_changes(transaction, changes)
        return transaction.versions

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """Like `commit`, for changes that depend on reads."""
        self._timing.sleep_until(self._lease_end_s)
        with self._store.transaction() as transaction:
            add_conditions(transaction, self.required_versions)
            yield transaction
        self.required_versions |= {
            key: version for key, version in transaction.versions.items() if key in self.required_versions
        }
