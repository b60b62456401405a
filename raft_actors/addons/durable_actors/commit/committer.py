"""Commits a durable actor's changes to the store, in order, and many calls at a time.

A call that ends adds a *checkpoint* to the `Committer`'s queue: the changes, call records and queue items that must be
committed before the call may answer. Suppose that calls B and C end while A's commit is in flight. The next commit then
carries both their checkpoints. If the store rejects that commit, the first half is tried again, and so on, until one
checkpoint is left. Each call whose changes that checkpoint holds (each *author*) gets the error.

A commit carries a prefix of the queue, so the store always holds a state that the object has really had. The next call
does not wait for a commit, so each checkpoint builds on those before it. If a checkpoint with changes leaves the queue
without a commit, all later ones do too, and the committer is closed. The actor then loads its state from the store
again.

One commit is in flight at a time, because only the thread that has the *duty* may commit:

    the object               who has the duty                                    where
    has a single caller      the caller's own thread, if that thread may block   `wait`
    has concurrent callers   a background thread, until the queue is empty       `_commit_all`, with gathering.py
    is an entity             one thread for all the host's entities              entities/host/group_commit.py

Each commit checks the *head*, the key that names the one process which may write the state (owner.py). If no checkpoint
of a commit writes anything, that check is the whole commit. For a short time after a successful check, the *read
lease*, a read needs no further check (lease.py).

A call's *ending* is its result or exception, which its record stores. *Outgoing* writes go outside the state: the items
of `kv.enqueue`, and the messages of `kv.send`. A *read* is a checkpoint that writes nothing, and whose calls have not
been answered (`is_awaited_read`), so dropping a read loses nothing.

With write-behind, a call may be answered before its commit. The committer then tracks the time of the oldest such
answer (`answered_s`), and reports if such calls are lost (`on_loss`).

A call that frees space must succeed, but its commit needs space too. So a rejected commit is sent again without
results. If its pickles, queue items and messages have not grown in sum, it may use the overdraft. The first commit was
not applied, and both compare the head key, so a change still applies once. Only the actor knows the pickles' sizes, so
the command itself asks for the overdraft. Old log entries do not ask, and keep their results.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final

from raft_actors.addons.durable_actors.commit.bundles import AttributesUpdate, Bundles
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.gathering import Gathering
from raft_actors.addons.durable_actors.commit.outgoing import KeyChange, Outgoing
from raft_actors.addons.durable_actors.commit.outgoing_growth import outgoing_growth_bytes
from raft_actors.addons.durable_actors.commit.owner import OUTAGES, CurrentInstance, HeadChanged
from raft_actors.addons.durable_actors.commit.remembered_calls import RecordsUpdate, RememberedCalls
from raft_actors.addons.durable_actors.commit.staging import StagingArea, write_atomically
from raft_actors.addons.durable_actors.layout import ActorManifest, Changes
from raft_actors.addons.durable_actors.monitoring.measuring import CommitMeasurement, stored_bytes
from raft_actors.addons.durable_actors.records import RecordedEnding
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.addons.durable_actors.scheduling.waiting import BackgroundThread, CallWaiter, Latch, open_all
from raft_actors.addons.durable_actors.store import EncodedCommit, time_of_day_ms
from raft_actors.errors import OperationError, UnknownStore
from raft_actors.kv.errors import StoreFull

CALLS_AT_ONCE: Final = 1000
"""The most checkpoints that share a commit."""
SMALL_BYTES_MAX: Final = 64 * 1024
SMALL_KEYS_MAX: Final = 1000
SMALL_BUNDLES_MAX: Final = 8
"""The limits of a *small* commit. A host's `CommitGroup` (the *group*) sends the small commits of many entities
together. An entity makes a larger commit alone, in its own background thread."""


@dataclass(slots=True)
class SmallCommit:
    """The front of a queue, ready for a `CommitGroup` to send."""

    checkpoints: list[StateCheckpoint]
    attributes: AttributesUpdate
    records: RecordsUpdate
    head: str | None
    """The head's value in the commit. None: the commit only compares."""
    encoded: EncodedCommit
    began_s: float = field(default_factory=time.monotonic)
    failure: BaseException | None = None
    """Set if the group has met an outage, or has got no answer."""


def _is_small(checkpoints: Sequence[StateCheckpoint]) -> bool:
    """Whether a `CommitGroup` may send these checkpoints. A group sends no deletion and no queue item."""
    size_bytes = 0
    key_count = 0
    for checkpoint in checkpoints:
        if checkpoint.delete_state or any(type(item) is not KeyChange for item in checkpoint.outgoing):
            return False
        key_count += len(checkpoint.changes) + len(checkpoint.outgoing)
        size_bytes += stored_bytes(checkpoint.changes.values())
        size_bytes += sum(abs(item.size_bytes) for item in checkpoint.outgoing)
        size_bytes += sum(len(ending.data or b"") for ending in checkpoint.endings.values())
    return size_bytes <= SMALL_BYTES_MAX and key_count <= SMALL_KEYS_MAX


def _are_reads(checkpoints: Iterable[StateCheckpoint]) -> bool:
    return all(checkpoint.is_awaited_read for checkpoint in checkpoints)


def _wake(checkpoints: Collection[StateCheckpoint]) -> None:
    """Wakes the calls that wait for these checkpoints. Call it without the committer's lock, which those calls need."""
    open_all(checkpoint.decided for checkpoint in checkpoints)


class Committer:
    """Commits the checkpoints of one object. Thread-safe.

    A closed committer never opens again. What a failure does:

                                                    the queued checkpoints    is_closed    has_head_changed
        an outage, with only reads in the queue     are dropped               no           no
        a dirty check fails (live.py)               are still committed       yes          no
        a rejection, or any other outage            are dropped               yes          no
        another process has written the head        are dropped               yes          yes
    """

    def __init__(
        self,
        current: CurrentInstance,
        manifest: ActorManifest,
        bundles: Bundles,
        remembered: RememberedCalls,
        thread: BackgroundThread,
        on_close: Callable[[], None],
    ) -> None:
        """Starts with an empty queue.

        Args:
            current: This process's connection to the store. Its `write` commits if the head is unchanged, and its
                `compare` only checks the head. Both raise `HeadChanged` otherwise.
            manifest: Says under which prefixes the attributes and the records are stored.
            bundles: Turns changed attributes into writes. An entity's attributes share compressed keys, the *bundles*.
            remembered: The committed records. Like `bundles`, it computes an update in `prepare`, and adopts that
                update in `apply`, once the commit has succeeded.
            thread: The object's background thread.
            on_close: Called once, in any thread, when the object's memory no longer matches the store.
        """
        self.current: Final = current
        self.is_closed = False
        """Whether the object's memory no longer matches the store, so that no further checkpoint is accepted."""
        self.has_head_changed = False
        """Whether the committer was closed because the head had changed. calls/lifecycle.py then warns that the state
        was replaced."""
        self.on_loss: Callable[[Exception | None], None] = lambda _: None
        """Called with the cause, before `on_close`, if calls that were answered cannot be committed."""
        self.answered_s: float | None = None
        """With write-behind, a call may be answered before its checkpoint is queued. This is the time of the oldest
        such answer, by the monotonic clock. None: there is no such call."""
        self._is_store_full = False
        """Whether the store had no space for the last records, so that the calls' results were not kept
        (remembered_calls.py)."""
        self._manifest = manifest
        self._bundles = bundles
        self.records_prefix = current.keys.prefix(manifest.records_subtree)
        self._area = StagingArea(current.keys, manifest.attributes_subtree)
        """Where a commit that is too large for one transaction first puts (*stages*) its values."""
        self._thread = thread
        self._group = current.connection.group
        """The host's `CommitGroup`. None: the object is no entity."""
        self._on_close: Callable[[], None] | None = on_close
        """None once closed, because the function refers to the object that holds this committer."""
        self._lock = threading.Lock()
        self._remembered = remembered
        self._queue: deque[StateCheckpoint] = deque()
        """The checkpoints of the commit in flight, and those after them."""
        self._queued_endings: dict[str, RecordedEnding] = {}
        """The latest ending in the queue, by id."""
        self._is_duty_taken = False
        """Whether a thread has the duty to commit the queue. The thread that sets this must call `_hand_over`."""
        self._gathering = Gathering(self._queue, self._lock)
        """Delays a commit briefly, until the queue has `expected_count` checkpoints or callers stop arriving."""

    @property
    def is_busy(self) -> bool:
        return bool(self._queue)

    @property
    def has_queued_changes(self) -> bool:
        """Whether a checkpoint in the queue changes an attribute."""
        if not self._queue:
            return False
        return any(checkpoint.changes for checkpoint in self._queue.copy())

    def expects_rejection(self) -> bool:
        """Whether a commit is at risk of being rejected, which would also undo the calls that end now. If so,
        write-behind answers no call early.

        The risk exists if the store was full at the last commit of records, or if a waiting checkpoint has outgoing
        writes: the queue that `kv.enqueue` adds to may be full."""
        if self._is_store_full:
            return True
        if not self._queue:
            return False
        return any(checkpoint.outgoing for checkpoint in self._queue.copy())

    def unsaved_age_s(self) -> float:
        """Returns the seconds since the oldest answer that awaits its commit; 0 if there is none."""
        with self._lock:
            since_s = self._oldest_answer_s()
        return 0.0 if since_s is None else time.monotonic() - since_s

    def _oldest_answer_s(self) -> float | None:
        for checkpoint in self._queue:
            if checkpoint.answered_s is not None:
                return checkpoint.answered_s
        return self.answered_s

    # -- for the holder of the actor's mutex (scheduling/mutex.py) ----------------------------------------------------

    def find(self, call_id: str) -> tuple[RecordedEnding | None, bool]:
        """Returns the latest ending with this id, or None, and whether it is committed."""
        with self._lock:
            queued = self._queued_endings.get(call_id)
            if queued is not None:
                return queued, False
            found = self._remembered.find(call_id)
            return found, found is not None

    def may_have_forgotten(self, task_id: str, sent_s: float) -> bool:
        """Whether a call may have taken effect although `find` has not found it. `sent_s`: when the caller sent the
        call, in seconds since 1970."""
        with self._lock:
            return self._remembered.may_have_forgotten(task_id, sent_s)

    def changes_key(self, key: str) -> bool:
        """Whether a checkpoint in the queue writes or removes this key outside the state."""
        with self._lock:
            return any(checkpoint.changes_key(key) for checkpoint in self._queue)

    def admit_answer(self, age_s_max: float) -> bool:
        """For write-behind: returns whether a call may answer before its commit, and if so counts the call as part of
        the next checkpoint. A call may not if an earlier answer has waited for its commit for more than `age_s_max`."""
        now_s = time.monotonic()
        with self._lock:
            if self.is_closed:
                return False
            oldest_answer_s = self._oldest_answer_s()
            if oldest_answer_s and now_s - oldest_answer_s > age_s_max:
                return False
            if self.answered_s is None:
                self.answered_s = now_s
            return True

    def add(self, checkpoint: StateCheckpoint, *, skips_owner_check: bool = False) -> None:
        """Puts the checkpoint into the queue, unless its outcome is known already.

        A closed committer drops the checkpoint. A read counts as committed at once if only reads are queued before it,
        and the head needs no check: under the read lease, or with `skips_owner_check`, as for `kv.stale`.

        `skips_owner_check` is ignored until this process has written (*taken*) the head. Otherwise this could happen
        to an entity:

        1. Its previous host sends the commit of `count = 8`, which is delayed.
        2. This host loads `count = 7`, without writing the head, and answers from that state.
        3. The delayed commit applies, because the head is unchanged. The loaded state is now outdated."""
        if skips_owner_check and not self.current.has_taken_head:
            # A message's delivery may still skip the check, because no caller gets its answer.
            skips_owner_check = checkpoint.call is not None and checkpoint.call.is_delivery
        with self._lock:
            # The calls that `admit_answer` has counted are part of this checkpoint.
            checkpoint.answered_s, self.answered_s = self.answered_s, None
            if self.is_closed:
                checkpoint.is_committed = False
            elif (
                checkpoint.is_awaited_read and (skips_owner_check or self.current.has_lease) and _are_reads(self._queue)
            ):
                checkpoint.is_committed = True
            else:
                self._queue.append(checkpoint)
                self._queued_endings.update(checkpoint.endings)
                self._gathering.note_arrival()

    def close(self, cause: Exception | None = None, *, drops_queue: bool = False) -> None:
        """Accepts no further checkpoint, and reports the loss of any calls that were answered before their commit.

        The queued checkpoints are still committed, unless `drops_queue` says that the caller is about to drop them.
        `cause`: None if a method or a commit was abandoned half-way, as at Ctrl-C."""
        with self._lock:
            self.is_closed = True
            on_close, self._on_close = self._on_close, None
            # Answered calls are lost if a queue with changes is dropped, or if their checkpoint is not queued yet. A
            # dropped queue without changes loses nothing.
            drops_changes = drops_queue and self.has_queued_changes and self._oldest_answer_s() is not None
            has_loss = drops_changes or self.answered_s is not None
            self.answered_s = None
        if has_loss:
            self.on_loss(cause)
        if on_close is not None:
            on_close()

    # -- waiting ------------------------------------------------------------------------------------------------------

    async def drain(self, waiter: CallWaiter) -> None:
        """Returns when the checkpoints that are in the queue now have left it."""
        with self._lock:
            last = self._queue[-1] if self._queue else None
        if last is not None:
            await self.wait(waiter, last)

    def drained(self) -> Latch | None:
        """Returns a latch that opens when the present checkpoints have left the queue; None if there are none."""
        with self._lock:
            return self._queue[-1].decided if self._queue else None

    async def wait(self, waiter: CallWaiter, checkpoint: StateCheckpoint) -> bool:
        """Returns whether the checkpoint is committed. A lone caller's thread makes the commit itself."""
        with self._lock:
            must_start_commit = bool(self._queue) and not self._is_duty_taken
            if must_start_commit:
                self._is_duty_taken = True
        is_lone_caller = self._gathering.expected_count == 1 and self._group is None
        if must_start_commit and is_lone_caller and waiter.may_call_store:  # not on an event loop
            try:
                self._commit_next()
            finally:
                self._hand_over()
        elif must_start_commit:
            self._hand_over()
        with self._lock:
            if checkpoint.is_committed is not None:
                return checkpoint.is_committed
        if self._group is not None:
            self._group.note_call()  # the group counts the waiting calls, to gather them in one commit
        await waiter.wait(checkpoint.decided)
        return bool(checkpoint.is_committed)

    # -- committing ---------------------------------------------------------------------------------------------------

    def commit_in_background(self) -> None:
        """Has the queue committed although no call is in `wait`."""
        with self._lock:
            was_duty_taken = self._is_duty_taken
            self._is_duty_taken = True
        if not was_duty_taken:
            self._hand_over()
        if self._group is not None:
            self._group.note_call()  # the group counts the waiting calls, to gather them in one commit

    def _hand_over(self) -> None:
        """Passes the duty to the background thread or the group, or gives the duty up if the queue is empty."""
        while self._keep_duty_if_needed():
            try:
                if self._group is None:
                    self._thread.submit(self._commit_all)
                else:
                    self._group.submit(self)
                return
            except RuntimeError as failure:  # the process can start no thread, and the calls would wait for ever
                self._fail_all(failure)

    def _commit_all(self) -> None:
        while self._keep_duty_if_needed():
            with self._lock:
                self._gathering.wait()
            self._commit_next()

    def _keep_duty_if_needed(self) -> bool:
        """Returns whether the queue has a checkpoint. If not, gives up the duty to commit, under the same lock."""
        with self._lock:
            self._is_duty_taken = bool(self._queue)
            return self._is_duty_taken

    def _commit_next(self, group_try: SmallCommit | None = None) -> None:
        """Commits the front of the queue, and decides the outcome of at least the first checkpoint. The possible cases:

        - The commit succeeds, perhaps after halving. Its calls answer, and the other checkpoints stay in the queue.
        - The store rejects even the first checkpoint alone. Its authors get the error, and the queue is dropped.
        - The head has changed. The queue is dropped, and no call is blamed.
        - The store is down or gone. Every call in the queue gets the error (`_fail_all`).
        - Anything else interrupts the commit, which may have been applied. The queue is dropped.

        A call whose checkpoint was dropped without an error runs again on a new object, if it can
        (calls/instance.py). `group_try`: the first try, if a `CommitGroup` has made it without success."""
        checkpoints = self._front() if group_try is None else group_try.checkpoints
        began_s = time.monotonic()
        try:
            rejection = self._try_commit(checkpoints, group_try)
            while rejection is not None and len(checkpoints) > 1:
                checkpoints = checkpoints[: len(checkpoints) // 2]
                group_try = None
                rejection = self._try_commit(checkpoints, group_try)
            if rejection is not None:
                checkpoints[0].blame(rejection)
                self._drop_queue(rejection)
                del rejection  # its traceback holds this frame, and such a cycle would keep the discarded object
            self._gathering.note_duration(time.monotonic() - began_s)
        except HeadChanged as changed:
            self.has_head_changed = True
            self._drop_queue(changed, in_doubt=checkpoints if changed.is_in_doubt else ())
        except (*OUTAGES, UnknownStore) as outage:
            self._fail_all(outage)
        except Exception as failure:  # a bug here: only another load can find out what was applied
            for checkpoint in checkpoints:
                checkpoint.blame(failure)
            self._drop_queue(failure, in_doubt=checkpoints)
        except BaseException:  # Ctrl-C, which leaves the same doubt
            self._drop_queue(None, in_doubt=checkpoints)
            raise

    def _front(self) -> list[StateCheckpoint]:
        with self._lock:
            return list(islice(self._queue, CALLS_AT_ONCE))

    def _try_commit(self, checkpoints: list[StateCheckpoint], group_try: SmallCommit | None) -> OperationError | None:
        """Commits the checkpoints and wakes their calls, or returns the store's rejection of something in them."""
        records = RecordsUpdate()
        try:
            if group_try is not None and self._settle_group_try(group_try):
                self._bundles.apply(group_try.attributes)
                records = group_try.records
            elif any(checkpoint.writes for checkpoint in checkpoints):
                records = self._write(checkpoints)
            else:
                self.current.compare()
        except OUTAGES as outage:
            # No change was applied: `compare` makes none, and `write` waits out an outage once its commit may be sent.
            outage.outcome = "not_done"
            self.current.require_store()  # raises `UnknownStore` instead if the store is gone
            raise
        except OperationError as rejection:
            return rejection
        open_all(self._note_committed(checkpoints, records))
        return None

    def _note_committed(self, checkpoints: list[StateCheckpoint], records: RecordsUpdate) -> list[Latch]:
        """Takes the checkpoints out of the queue. Returns the latches for which their calls wait."""
        with self._lock:
            self._remembered.apply(records)
            if records.endings:
                self._is_store_full = records.is_for_full_store
            # The callers of this commit will probably call again, so the next commit waits for them too.
            self._gathering.expected_count = min(len(self._queue), CALLS_AT_ONCE)
            if self.current.has_lease:  # the reads that have waited only for this commit need no check of their own
                later = islice(self._queue, len(checkpoints), None)
                reads = takewhile(lambda checkpoint: checkpoint.is_awaited_read, later)
                checkpoints = [*checkpoints, *reads]
            for checkpoint in checkpoints:
                self._queue.popleft().is_committed = True
                for author in checkpoint.authors:
                    author.note_committed()
                for call_id, ending in checkpoint.endings.items():
                    if self._queued_endings.get(call_id) is ending:  # or else a later checkpoint has a newer ending
                        del self._queued_endings[call_id]
        for checkpoint in checkpoints:
            for author in checkpoint.authors:
                if author.on_progress is not None and author.is_open:
                    author.on_progress(author)
        return [checkpoint.decided for checkpoint in checkpoints]

    def _write(self, checkpoints: Sequence[StateCheckpoint]) -> RecordsUpdate:
        """Writes the checkpoints' changes, outgoing writes and records atomically. Returns what that has done to the
        records."""
        changes, outgoing, endings = self._begin_commit(checkpoints)
        delete_state = checkpoints[-1].delete_state
        if delete_state is not None:  # the object deletes itself, and this function replaces the usual write
            delete_state(outgoing, endings)
            return RecordsUpdate()
        attributes = self._bundles.prepare(changes)

        def write_with(records: RecordsUpdate, *, may_overdraw: bool = False) -> RecordsUpdate:
            began_s = time.monotonic()
            writes = self._writes_by_key(attributes, records)
            write_atomically(self.current, self._area, writes, outgoing, may_overdraw=may_overdraw)
            self._bundles.apply(attributes)
            self._measure(checkpoints, records, began_s)
            return records

        try:
            return write_with(self._remembered.prepare(endings, time.monotonic()))
        # Calls that do not grow the state must succeed in a full store, although their commit may take space: for the
        # ids, a diff or staged values. So try again without the results, and let such a commit use the overdraft, which
        # is some space beyond the quota.
        except StoreFull:
            pickles_growth_bytes = sum(checkpoint.growth_bytes for checkpoint in checkpoints)
            growth_bytes = self._bundles.growth_bytes(attributes, pickles_growth_bytes)
            growth_bytes += outgoing_growth_bytes(self.current.store, outgoing)
            if growth_bytes > 0 and not endings:  # no result to leave out and no overdraft, so a retry would fail too
                raise
            records = self._remembered.prepare_for_full_store(endings, time.monotonic())
            return write_with(records, may_overdraw=growth_bytes <= 0)

    def _begin_commit(
        self, checkpoints: Sequence[StateCheckpoint]
    ) -> tuple[Changes, list[Outgoing], dict[str, RecordedEnding]]:
        """Returns the merged changes, outgoing writes and endings of a commit that begins now. The changes are by
        *path*: the key without its prefix. Also sets the times that the commit writes into the head (../head.py)."""
        self.current.committed_s = time_of_day_ms(self.current.store) // 1000
        if any(checkpoint.counts_as_change for checkpoint in checkpoints):
            self.current.changed_s = self.current.committed_s
        changes: Changes = {}
        outgoing: list[Outgoing] = []
        endings: dict[str, RecordedEnding] = {}
        for checkpoint in checkpoints:
            changes.update(checkpoint.changes)
            outgoing.extend(checkpoint.outgoing)
            endings.update(checkpoint.endings)
        return changes, outgoing, endings

    def _writes_by_key(self, attributes: AttributesUpdate, records: RecordsUpdate) -> Changes:
        writes = attributes.writes(self.current.keys, self._manifest)
        return writes | {self.records_prefix + path: value for path, value in records.changes.items()}

    def _measure(self, checkpoints: Sequence[StateCheckpoint], records: RecordsUpdate, began_s: float) -> None:
        """Reports a successful commit to the metrics and to the recording of a run, if either is on."""
        if not self.current.meter.observers:
            return
        changes: Changes = {}
        for checkpoint in checkpoints:
            changes.update(checkpoint.changes)
        measurement = CommitMeasurement(
            took_s=time.monotonic() - began_s,
            state_bytes=stored_bytes(changes.values()),
            result_bytes=stored_bytes([ending.data for ending in records.endings.values()]),
            checkpoints=(checkpoints[0].number, checkpoints[-1].number),
            costs=[checkpoint.cost for checkpoint in checkpoints if checkpoint.cost is not None],
            op_id=self.current.last_op_id,
        )
        self.current.meter.committed(measurement)

    # -- for a `CommitGroup` that has the duty to commit --------------------------------------------------------------
    # After `_hand_over`, the group's thread calls `prepare_small`, and sends the result. If the store has applied that
    # commit, the thread calls `finish_small`. In every other case, the thread calls `commit_alone`.

    def prepare_small(self) -> SmallCommit | None:
        """Returns the next commit for the group to send, or None if that commit has to be made alone. The checkpoints
        stay in the queue, so `commit_alone` can still commit them."""
        with contextlib.suppress(Exception):  # a commit that is made alone meets the same error, and handles it
            checkpoints = self._front()
            if not _is_small(checkpoints):
                return None
            if not any(checkpoint.writes for checkpoint in checkpoints):
                head, encoded = self.current.prepare({}, ())
                return SmallCommit(checkpoints, AttributesUpdate({}, {}), RecordsUpdate(), head, encoded)
            changes, outgoing, endings = self._begin_commit(checkpoints)
            if self._bundles.count_touched(changes) > SMALL_BUNDLES_MAX:  # the other objects would wait for zlib
                return None
            attributes = self._bundles.prepare(changes)
            records = self._remembered.prepare(endings, time.monotonic())
            head, encoded = self.current.prepare(self._writes_by_key(attributes, records), outgoing)
            return SmallCommit(checkpoints, attributes, records, head, encoded)
        return None

    def finish_small(self, small: SmallCommit, versions: Mapping[str, int]) -> list[Latch]:
        """Notes that the store has applied the commit. Returns the latches that the group has to open."""
        try:
            if small.head is not None:
                self.current.note_committed(small.head, versions)
                self._bundles.apply(small.attributes)
            if not _are_reads(small.checkpoints):
                self._measure(small.checkpoints, small.records, small.began_s)
            latches = self._note_committed(small.checkpoints, small.records)
        except Exception as failure:  # a bug here must not end the thread that commits for all objects
            small.failure = failure
            self.commit_alone(small)
            return []
        self._hand_over()
        return latches

    def commit_alone(self, group_try: SmallCommit | None = None) -> None:
        """Makes the next commit in this object's background thread. `group_try`: a try that has a `failure`."""

        def commit() -> None:
            try:
                self._commit_next(group_try)
            finally:
                self._hand_over()

        try:
            self._thread.submit(commit)
        except RuntimeError as failure:  # the process can start no thread. The next load finds out what was applied
            self._drop_queue(failure, in_doubt=() if group_try is None else group_try.checkpoints)
            self._hand_over()

    def _settle_group_try(self, group_try: SmallCommit) -> bool:
        """Handles the `failure` of a commit that the group has sent. If the commit has written something and its
        outcome is unknown, asks the store, and returns whether the commit was applied. Otherwise raises the failure, as
        `CurrentInstance.write` or `compare` would."""
        # A `BodyEnding` raises the failure without a reference cycle, which would keep the discarded object.
        ending = BodyEnding(failure=group_try.failure)
        group_try.failure = None
        is_unknown = isinstance(ending.failure, OperationError) and ending.failure.outcome == "unknown"
        if group_try.head is None or not is_unknown or _are_reads(group_try.checkpoints):
            ending.unwrap()  # raises
        is_applied = self.current.settle_unknown_commit(str(group_try.head))
        if is_applied:
            self._measure(group_try.checkpoints, group_try.records, group_try.began_s)
        return is_applied

    # -- failures -----------------------------------------------------------------------------------------------------

    def _fail_all(self, failure: Exception) -> None:
        """Fails every checkpoint in the queue, for a reason that none of them has caused."""
        with self._lock:
            checkpoints = list(self._queue)
            only_reads = _are_reads(checkpoints)
            for checkpoint in checkpoints:
                assert checkpoint.call is not None
                checkpoint.call.failure = failure
            if only_reads:  # memory still matches the store, so the committer stays open
                for _ in checkpoints:
                    self._queue.popleft().is_committed = False
        if only_reads:
            _wake(checkpoints)
        else:
            self._drop_queue(failure)

    def _drop_queue(self, cause: Exception | None, in_doubt: Collection[StateCheckpoint] = ()) -> None:
        """Closes the committer, and drops all queued checkpoints. `in_doubt`: those that may have been committed."""
        for checkpoint in in_doubt:
            for author in checkpoint.authors:
                author.note_in_doubt()
        self.close(cause, drops_queue=True)
        with self._lock:
            checkpoints = list(self._queue)
            self._queue.clear()
            self._queued_endings.clear()
            for checkpoint in checkpoints:
                checkpoint.is_committed = False
        _wake(checkpoints)
