"""Lets only one process of a durable actor write the actor's state, even if an old process outlives its restart.

An *instance* is one process of the actor. Two keys are involved (layout.py). The *head* names the current instance, and
is unrelated to Ray's head node. The *manifest* says what the stored state is and where, and is missing until a state is
stored. The store takes each key's version from one counter, which rises with each key written, even within a commit.

Every write of the state goes through `CurrentInstance`, which has two halves.

**Taking the head.** An instance writes its own id to the head before each load of the state (start/loading.py). The
same commit then rewrites the manifest, if there is one. So if the head gets version 10, the manifest gets 11.

**Holding the head.** Each commit requires that the head still has the version of this instance's previous write, and
writes the head again. So a commit of a replaced instance fails, and so does a delayed duplicate of any commit.

For example, instance A stalls, and Ray starts instance B:

    A takes the head                  head: A, began 10     version 10
    A commits, if version is 10       head: A, began 10     version 14
    B takes the head                  head: B, began 20     version 20
    A commits, if version is 14       rejected: `HeadChanged`

A now tries to load the state again, and first reads the head (`require_latest`). `began` is the version of an
instance's first write of the head. The store's versions only grow, so `began` orders the instances without a clock. B
began later than A, so A ends (`yield_to`). If the head were missing, or named A or an earlier instance, the cause would
be a deletion, a copy or a restore. Then A would take the head again (`take`).

So a new instance replaces the running one, but a running instance never replaces a later one.

An entity may read its state first, and take the head with its first commit (`defer_taking`). That commit requires the
version that the read has found, so it applies only if the state is still the one that was read. It leaves the manifest
alone.

Each request that finds the head unchanged gives the instance a short *read lease*, during which the instance answers
reads without asking the store. So after taking the head, an instance changes nothing until the previous holder's lease
has ended (lease.py).

If a commit gets no answer, the head also shows whether that commit was applied (`settle_unknown_commit`).

The calls block, and one thread at a time makes them: the one that loads, and afterwards the one that commits.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NoReturn

from raft_actors.addons.durable_actors.commit.connection import StoreConnection
from raft_actors.addons.durable_actors.commit.lease import timing_of
from raft_actors.addons.durable_actors.commit.outgoing import KeyChange, Outgoing, OutgoingItem
from raft_actors.addons.durable_actors.commit.outside import HeadReader
from raft_actors.addons.durable_actors.errors import KeyChanged
from raft_actors.addons.durable_actors.head import SERIALS, ActorHead, new_instance_id
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.monitoring.measuring import ActorMeter
from raft_actors.addons.durable_actors.process.advice import LOG
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.store import (
    LAST_OP_ID,
    AnswerMalformed,
    Encoded,
    EncodedCommit,
    Versioned,
    add_changes,
    add_conditions,
    allow_overdraft,
    backend_of_client,
    connect_again,
)
from raft_actors.common.retry import Backoff
from raft_actors.errors import ClientClosed, OperationError, ServiceUnavailable, Superseded, UnknownStore
from raft_actors.kv.errors import ActorReplaced, VersionMismatch

OUTAGES: Final = (ServiceUnavailable, ClientClosed, AnswerMalformed)
"""The errors which mean that the store gave no usable answer, and not that it rejected the request. `ClientClosed` and
`AnswerMalformed` go away only with a new client."""
WARN_EVERY_S: Final = 60.0


class HeadChanged(Exception):
    """The head is not what this instance wrote last: it has a successor, or its state was restored or deleted."""

    def __init__(self, *, is_in_doubt: bool = False) -> None:
        self.is_in_doubt = is_in_doubt
        """Whether the failed write may have been applied nevertheless, before the head changed."""


class OutageWait:
    """Pauses between attempts that continue without a time limit, with a warning in the log once a minute."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._backoff = Backoff(0.01, 1.0)
        self._warn_at_s = time.monotonic() + WARN_EVERY_S

    def pause(self, failure: Exception) -> None:
        if time.monotonic() >= self._warn_at_s:
            self._warn_at_s = time.monotonic() + WARN_EVERY_S
            LOG.warning("a durable actor is waiting for the store %r: %s", self._store, failure)
        time.sleep(self._backoff.next_pause())


def _has_no_unsaved_answers() -> bool:
    return False


class CurrentInstance:
    """This process's connection to the store, and what the process has last written to the head.

    The instance's states, with the field that shows each:

        new                  `_last_sent.began` is 0. The instance may replace any other one.
        failed to take       As new, but `_first_attempt_version` is set. It may replace only earlier instances.
        taking is deferred   As new, but `_last_applied` is the head that an entity has read (`defer_taking`).
        has taken the head   `_last_sent.began` is set, and `_last_applied` is the instance's own write.
        replaced             `_replaced_message` is set. Every further load raises `ActorReplaced`.
    """

    def __init__(
        self,
        settings: DurableSettings,
        connection: StoreConnection,
        key: str,
        meter: ActorMeter,
        actor_id: str,
        step_down: Callable[[str, ActorHead], ActorReplaced],
    ) -> None:
        """`actor_id`: the Ray actor that the head names. `step_down(key, head)`: called when the later instance in
        `head` has taken the state. It ends this instance, and returns the error for all further calls."""
        self.key: Final = key
        self.meter: Final = meter
        self.keys: Final = ActorKeys(key)
        self._settings = settings
        self.actor_id: Final = actor_id
        self._step_down = step_down
        self.connection: Final = connection
        self.store: Final = connection.store
        """The client for all reads and writes. It never unpickles a stored value, so that the user's code does not run
        during a read of the store."""
        self.head_reader: Final = HeadReader(self.store, key)
        self._timing = timing_of(self.store, key)
        """The clock, the length of a read lease, and how long a successor waits for one. Entities have no leases."""
        self._lease_s = self._timing.lease_s if settings.consistency == "lease" else 0
        self._lease_end_s = 0.0
        """When this instance's lease ends, by the clock of `_timing`."""
        self._earlier_leases_end_s = 0.0
        """When no earlier holder of the head can have a lease any more."""
        self.instance_id: Final = new_instance_id()
        self.committed_s = self.changed_s = 0
        """The times of the last commit and the last change (`ActorHead`). The next write of the head stores them."""
        self._last_sent = ActorHead(self.instance_id, actor_id, began=0, serial=0)
        """The head that this instance has sent last, applied or not. Its `began` is 0 until `take` first succeeds."""
        self._last_applied = Versioned("", 0)
        """The value and version that the head must still have at this instance's next commit."""
        self.last_op_id: str | None = None
        """In a recorded run, the id of the client's operation that carried the changes of the last `write`."""
        self.has_gone_back = False
        """Whether `require_latest` has found that a restore or a deletion has undone this instance's last applied
        write. Only a warning depends on this (calls/lifecycle.py)."""
        self.has_unsaved_answers: Callable[[], object] = _has_no_unsaved_answers
        """Returns a true value if giving up in an outage would lose calls that have been answered, as with
        write-behind, which replaces this function."""
        self.may_lack_records = False
        """Whether a deletion or a copy may have replaced the state since this actor first loaded it. The records of the
        actor's earlier calls are then gone, so a retry without a record may have run before (calls/instance.py)."""
        self._first_attempt_version = 0
        """Stands in for `began` if this instance has tried to take the head, and failed (`note_attempt`). 0: no such
        failure."""
        self._replaced_message: str | None = None
        """The message of `ActorReplaced`, once this instance has yielded to a later one. None until then."""

    @property
    def has_taken_head(self) -> bool:
        """Whether this instance has ever taken the head."""
        return bool(self._last_sent.began)

    @property
    def head_version(self) -> int:
        """The head's version after this instance's last write that is known to be applied; 0: there is none."""
        return self._last_applied.version

    @property
    def has_lease(self) -> bool:
        """Whether the head was unchanged so recently that no successor can have changed the state. Thread-safe."""
        return self._timing.now_s() < self._lease_end_s

    def encode_item(self, item: Any) -> Encoded:
        """Encodes an item for a queue. Any thread may call this."""
        return self.connection.encoder.encode(item)

    def require_store(self) -> None:
        """Raises `UnknownStore` if the store is not merely down, but gone."""
        try:
            connect_again(self.store).close()
        except OUTAGES:
            return

    # -- taking the head ----------------------------------------------------------------------------------------------

    def require_latest(self, found: Versioned[Any] | None) -> int | None:
        """Checks, before a load, that the head, as just `found`, names no later instance. Otherwise ends this instance,
        and raises `ActorReplaced`.

        Returns the `head_version` to pass to `take`. That is None if this instance has never held the head. Otherwise
        it is the head's present version, or 0 if the head is missing."""
        if self._replaced_message is not None:
            raise ActorReplaced(self._replaced_message)
        own_began = self._last_sent.began or self._first_attempt_version
        if own_began == 0:
            return None  # a new instance counts as the latest, whatever the head says
        head = None if found is None else ActorHead.decode(found)
        if head is not None and head.instance != self._last_sent.instance and head.began >= own_began:
            self.yield_to(head)
        # The head is missing, or names this instance or an earlier one. So this instance may take the head.
        if not self.has_taken_head:
            return None
        if not self._holds_last_write(head):
            self.has_gone_back = True
        return _version(found)

    def _holds_last_write(self, head: ActorHead | None) -> bool:
        """Whether the stored `head` is this instance's last applied write, or a later write of this instance."""
        last = ActorHead.decode(self._last_applied)
        if head is None or head.instance != last.instance:
            return False
        # Serial numbers wrap around, so a head that is behind appears to be ahead by more than half of the range.
        writes_ahead = (head.serial - last.serial) % SERIALS
        return writes_ahead < SERIALS // 2

    def note_attempt(self, version: int) -> None:
        """Notes that this instance has failed to take the head. `require_latest` then uses `version` as its `began`.

        Suppose that actor B should replace A, but B's migration is broken, so B tries again at each call. The user then
        starts C with a corrected class. B has never written the head, so B would still count as new, and could replace
        C. To prevent that, B notes the manifest's version:

            A takes the head          head: A, began 10     manifest: version 11
            B's migration fails       B notes 11
            B tries again             A's 10 is below 11, so B may still replace A
            C takes the head          head: C, began 20     manifest: version 21
            B tries again             C's 20 is not below 11, so B ends

        Only the first failure is noted. A `take` that gets no answer is such a failure too."""
        if self._first_attempt_version == 0:
            self._first_attempt_version = version

    def yield_to(self, successor: ActorHead) -> NoReturn:
        """Ends this instance, because `successor` has taken the state. Raises `ActorReplaced`, if the process lives."""
        error = self._step_down(self.key, successor)
        self._replaced_message = str(error)
        raise error

    def take(self, head_version: int | None, manifest: Versioned[Any] | None, if_empty: Sequence[str] = ()) -> None:
        """Writes this instance's id to the head. Raises `HeadChanged` if a key that the write compares has changed.

        `head_version`: the version that the head must still have, usually the result of `require_latest`. It is None
        only if this instance has never held the head. An entity passes a version even then (start/loading.py).

        `manifest`: the value to write, and the version that the caller has read. None: no state is stored.

        `if_empty`: prefixes under which no key may exist.

        The write always compares the manifest's version, and rewrites a stored manifest. Suppose that B reads the
        manifest at version 11, and B's write is delayed. C takes the head, which moves the manifest to version 21. B's
        write then fails instead of replacing C.

        Whether a durable actor's write also compares the head's version depends on the case:

            held the head before   a state is stored   compares
            yes                    either              yes, or it could replace an instance that has started since
                                                       `require_latest`
            no                     yes                 no: a busy predecessor changes the head with each commit, so
                                                       the write might never succeed
            no                     no                  yes: without a state, no predecessor can be busy with calls
        """
        if manifest is None and head_version is None:
            head_version = _version(self.store.get_versioned(self.keys.head))
        versions = {self.keys.manifest: _version(manifest)}
        if head_version is not None:
            versions[self.keys.head] = head_version
        changes = {} if manifest is None else {self.keys.manifest: manifest.value}
        try:
            # The manifest may list one more replaced actor, and a full store must not keep a state from loading.
            commit = partial(
                self._commit_if,
                versions,
                self._next_head(),
                changes,
                may_overdraw=manifest is not None,
                if_empty=if_empty,
            )
            self.connection.making_space(commit)  # in a full store, a host deletes old results and tries again
        except OperationError as failure:
            if failure.outcome == "unknown":
                # Note the manifest's version, as in the example of `note_attempt`. If there is no manifest and the head
                # had version 10, note 11: the predecessor began at 10 or before, and a successor begins at 11 or after.
                version_after_head = (head_version or 0) + 1
                self.note_attempt(_version(manifest) or version_after_head)
            raise
        if manifest is not None or head_version:  # else no head existed, so all leases have ended (outside.py)
            self._earlier_leases_end_s = self._timing.now_s() + self._timing.wait_s

    def defer_taking(self, head: Versioned[Any]) -> None:
        """Replaces `take` for an entity that has read its state and this `head` at one moment (`Loader.load_at_once`).
        Writes nothing: the next commit requires this head's version, and so takes the head.

        Until then, an earlier instance's delayed commit may still apply. So even a call that only reads has to write
        the head (`compare`). Nothing here waits for an earlier lease, so use this only for a state without leases."""
        self._last_applied = head

    def _note_applied(self, head: Versioned[Any]) -> None:
        """The first write that succeeds sets `began`, and later ones keep it."""
        self._last_applied = head
        if not self._last_sent.began:
            self._last_sent = self._last_sent._replace(began=head.version)

    def outwait_earlier_leases(self) -> None:
        """Returns when no earlier holder of the head can answer a read under its lease. No change of this instance may
        become visible before that."""
        self._timing.sleep_until(self._earlier_leases_end_s)

    def _next_head(self) -> str:
        """Returns the head's value for the next write. Its new serial number tells that write from all others."""
        instance, actor, began, serial, *_ = self._last_sent
        self._last_sent = ActorHead(instance, actor, began, (serial + 1) % SERIALS, self.committed_s, self.changed_s)
        return self._last_sent.encode()

    def _commit_if(
        self,
        versions: Mapping[str, int],
        head: str,
        changes: Mapping[str, Any],
        *,
        may_overdraw: bool = False,
        if_empty: Sequence[str] = (),
    ) -> None:
        """Commits if the keys have these `versions`, and no key is under `if_empty`. Otherwise raises `HeadChanged`.
        `head`: the head's new value. A success renews the read lease, counted from before the request."""
        commit = EncodedCommit.of(self.store, versions, {self.keys.head: head, **changes})
        began_s = self._timing.now_s()
        committed = commit.send(self.store, may_overdraw=may_overdraw, if_empty=if_empty)
        if not committed.held:
            raise HeadChanged
        self._note_applied(Versioned(head, committed.versions[self.keys.head]))
        self._lease_end_s = began_s + self._lease_s

    # -- holding the head ---------------------------------------------------------------------------------------------

    def compare(self) -> None:
        """Reads the head, and raises `HeadChanged` unless it is this instance's last write. Raises the errors of a
        read.

        If the head is not taken yet (`defer_taking`), writes the head instead. That write changes no state, so an
        unknown outcome is raised, and need not be settled."""
        if not self.has_taken_head:
            self._commit_if(self._if_head_unchanged(), self._next_head(), {})
            return
        outage = None
        while True:
            began_s = self._timing.now_s()
            try:
                found = self.store.get_versioned(self.keys.head, consistency="linearizable")
                break
            except OperationError as failure:
                outage = self._pause_or_raise(failure, outage)
        if found != self._last_applied:
            raise HeadChanged
        self._lease_end_s = began_s + self._lease_s

    def _pause_or_raise(self, failure: OperationError, outage: OutageWait | None) -> OutageWait:
        """Raises the failure, unless the store is unavailable and giving up would lose calls that write-behind has
        answered. In that case, pauses before the caller's next attempt, and returns the `outage` to pass next time."""
        if not (isinstance(failure, ServiceUnavailable) and self.has_unsaved_answers()):
            try:
                raise failure
            finally:
                del failure  # its traceback holds this frame, and such a cycle would keep the discarded object
        self.require_store()
        if outage is None:
            outage = OutageWait(self._settings.store)
        outage.pause(failure)
        return outage

    def write(
        self, changes: Mapping[str, Any], outgoing: Sequence[Outgoing] = (), *, may_overdraw: bool = False
    ) -> None:
        """Commits the changes and the `outgoing` ones, provided that the head is still this instance's last write.
        `may_overdraw`: whether the commit may exceed the store's quota by the *overdraft*, a margin for commits that do
        not grow the state.

        Once the commit may have been sent, this method waits through any outage to learn the outcome. Raises
        `HeadChanged`, or an `OperationError` after which the commit is known not to be applied."""
        self.outwait_earlier_leases()
        items = [item for item in outgoing if isinstance(item, OutgoingItem)]
        changes = {**changes, **_last_changes(outgoing)}
        conditions = _conditions(outgoing)
        outage = None
        while True:
            head = self._next_head()
            try:
                if items:
                    commit = partial(self._transact, conditions, head, changes, items)
                else:
                    versions = self._if_head_unchanged() | conditions
                    commit = partial(self._commit_if, versions, head, changes)
                self.connection.making_space(partial(commit, may_overdraw=may_overdraw))
                self.last_op_id = LAST_OP_ID.get()
                return
            except HeadChanged:
                if not conditions:
                    raise
                self.compare()  # raises `HeadChanged` unless the failed condition was another key's
                raise KeyChanged("a key was changed while this call ran, so the call was undone: try again") from None
            except OperationError as failure:
                self.last_op_id = LAST_OP_ID.get()
                if failure.outcome == "not_done":
                    outage = self._pause_or_raise(failure, outage)
                elif self.settle_unknown_commit(head):
                    return
                # The commit was not applied, and never will be. So send it again.

    def prepare(self, changes: Mapping[str, Any], outgoing: Sequence[Outgoing]) -> tuple[str | None, EncodedCommit]:
        """Returns what `write` would send, or without any changes what `compare` would, so that a host can send the
        commits of many entities together. The first element is the head's value in that commit; None: the commit only
        compares. `outgoing` has no queue items."""
        if not (changes or outgoing) and self.has_taken_head:
            return None, EncodedCommit(list(self._if_head_unchanged().items()))
        versions = self._if_head_unchanged() | _conditions(outgoing)
        head = self._next_head()
        changes = {self.keys.head: head, **changes, **_last_changes(outgoing)}
        return head, EncodedCommit.of(self.store, versions, changes)

    def note_committed(self, head: str, versions: Mapping[str, int]) -> None:
        """Notes that the store has applied the result of `prepare`."""
        self._note_applied(Versioned(head, versions[self.keys.head]))
        self.last_op_id = LAST_OP_ID.get()

    def _if_head_unchanged(self) -> dict[str, int]:
        return {self.keys.head: self._last_applied.version}

    def _transact(
        self,
        versions: Mapping[str, int],
        head: str,
        changes: Mapping[str, Any],
        items: Sequence[OutgoingItem],
        *,
        may_overdraw: bool,
    ) -> None:
        """Commits through a transaction, because `store.commit` takes no queue items."""
        began_s = self._timing.now_s()
        try:
            with self.store.transaction() as transaction:
                if may_overdraw:
                    allow_overdraft(transaction)
                add_conditions(transaction, {**self._if_head_unchanged(), **versions})
                add_changes(transaction, {self.keys.head: head, **changes})
                for queue, value, item_key, delay_s in items:
                    handle = self.store.queue(queue) if isinstance(queue, str) else queue
                    transaction.enqueue(handle, value, key=item_key, delay_s=delay_s)
        except VersionMismatch:
            raise HeadChanged from None
        self._note_applied(Versioned(head, transaction.versions[self.keys.head]))
        self._lease_end_s = began_s + self._lease_s

    def settle_unknown_commit(self, sent: str) -> bool:
        """Returns whether a commit that got no answer was applied. `sent`: the head's value in that commit.

        This method sends a *barrier write*: the head alone, under the same condition as the commit. So at most one of
        the two writes applies. If the barrier succeeds, the commit can never apply, and the caller may send it again.
        If the barrier fails, the head shows which write applied: the commit, or an earlier try of the barrier. If the
        head shows neither, the outcome stays unknown, and this method raises `HeadChanged`."""
        barrier = self._next_head()
        outage = OutageWait(self._settings.store)
        while True:
            try:
                try:
                    self._commit_if(self._if_head_unchanged(), barrier, {})
                    return False
                except HeadChanged:
                    found = self.store.get_versioned(self.keys.head)
                    break
            except Superseded:  # this store will never answer, and its successor may have the commit
                raise HeadChanged(is_in_doubt=True) from None
            except (OperationError, UnknownStore) as failure:
                if backend_of_client(self.store).has_ended:  # such a store never comes back
                    raise HeadChanged(is_in_doubt=True) from None
                outage.pause(failure)
        if found is None or found.value not in (sent, barrier):
            raise HeadChanged(is_in_doubt=True)
        self._note_applied(found)
        return bool(found.value == sent)


def _conditions(outgoing: Sequence[Outgoing]) -> dict[str, int]:
    """Returns the versions that keys outside the state must have at the commit."""
    versions = {}
    for change in outgoing:
        if type(change) is KeyChange and change.if_version is not None:
            versions[change.key] = change.if_version
    return versions


def _last_changes(outgoing: Sequence[Outgoing]) -> dict[str, Any]:
    """Returns the last change of each key. The keys are in the order of those changes, because the store assigns
    versions in that order."""
    last: dict[str, Any] = {}
    for change in outgoing:
        if isinstance(change, KeyChange):
            last.pop(change.key, None)
            last[change.key] = change.value
    return last


def _version(found: Versioned[Any] | None) -> int:
    """In the store's conditions, a missing key has version 0."""
    return 0 if found is None else found.version
