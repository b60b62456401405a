"""Lets calls with write-behind answer at once, and later runs one dirty check and one commit for many of them.

Suppose that 200 calls end within 50 ms. Each call adds its record (its id and result) to the next checkpoint, and
answers. A timer then runs one dirty check, which pickles the state to find the changes of all 200 calls, and commits
the checkpoint. These calls *share* the dirty check, and until the timer runs, that dirty check is *owed*.

No checkpoint may hold a call's record without the call's changes, so `checkpoint` first runs any dirty check that is
owed. A crash therefore loses a call's record and its changes together, and no retry applies a call twice.

When its method has ended, a call takes one of three paths (`end_call`):

1. *Wait for the commit*, as without write-behind. A call does so if it uses `kv.once`, `kv.enqueue` or `kv.send`, if it
   is a generator that has changed something, or if answering early is too risky at present (`_try_answer_early`).
2. *Answer, and check later.* This is the usual path: the call leaves its changes to the timer's dirty check. It is not
   yet known whether the call has changed anything, so even a read gets a record.
3. *Check, and answer.* A generator, or a method with large results, runs a dirty check of its own. If the call has only
   read, it then needs no record, and its result is not stored.

Suppose that an operator replaces an idle actor's state by a copy, and the actor then gets only reads. The actor would
notice the copy at its next commit, but it has nothing to commit. So the actor trusts its memory only during its
*lease*, a short time after each commit or comparison of the head key (commit/lease.py). After that, a call runs a dirty
check of its own. If that check finds no change, the call compares the head key before it answers (`must_check_owner`).

Each call has a field `sharing` (scheduling/call_states.py). If a shared dirty check fails, that field shows that the
running call may not be at fault, so the call runs again instead of getting the error:

    call.sharing    is_allowed    has_happened    set by
    the default     no            no
    ALLOWED         yes           no              answering_early.py, if `may_share_dirty_check`
    SHARED          yes           yes             `before_step`, if other code may have left unchecked changes

`WriteBehindObject` extends `LiveObject` (commit/live.py), and uses these of its members:

    unsent          the next checkpoint, which is still being filled; `unsent.outgoing` are its queue items and messages
    _author         the call whose code has run under the mutex since the last dirty check. The base class resets
                    it to None when it closes that call, after `end_call`
    _unscheduled    the calls for which code has run without the mutex since then, as in a thread
    _last_call      the call whose step has begun last, by which a warning guesses who has started a thread
    current         this instance's access to the stored state, with the lease
    find_changes    runs a dirty check (`try_find_changes`), and discards the object if a value cannot be saved. The
                    authors then get the error, or else the call that is passed in
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import AsyncIterator, Collection
from functools import partial
from typing import Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance
from raft_actors.addons.durable_actors.process.ray_objects import ACTOR_EXITS
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.call_states import CallStage, Sharing
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter, Latch, Timers
from raft_actors.addons.durable_actors.settings import DurableSettings, Method

ANSWER_NOW: Final = StateCheckpoint()
"""A sentinel that `end_call` returns in place of a checkpoint: the call answers without waiting for a commit."""
GRACE_S: Final = 5.0
"""Calls wait once the oldest unsaved answer is older than `write_behind_s` plus this many seconds."""
PACE_FACTOR: Final = 3
PACED_DELAY_S_MAX: Final = 1.0
"""No call runs during a dirty check. So that slow dirty checks do not starve the calls, the timer waits at least
`PACE_FACTOR` times as long as its last dirty check took, up to this many seconds."""
RESULT_BYTES_MAX: Final = 16 * 1024
"""Once a method has returned a larger result, each of its calls runs a dirty check of its own. If the call has only
read, it needs no record, which saves storing the result."""
UNSENT_RESULT_BYTES_MAX: Final = 1024 * 1024
"""With more bytes of results in the next checkpoint, a call waits for its commit."""


def _paced_delay_s(began_s: float) -> float:
    """Returns the least time until the timer's next dirty check, after a dirty check that has lasted from `began_s`
    until now."""
    return min(PACE_FACTOR * (time.monotonic() - began_s), PACED_DELAY_S_MAX)


class WriteBehindObject(LiveObject):
    """A live object with write-behind. Only the holder of the actor's mutex changes the attributes below, except where
    a docstring says otherwise."""

    def __init__(
        self, cls: type, settings: DurableSettings, current: CurrentInstance, timers: Timers, *, is_async: bool
    ) -> None:
        super().__init__(cls, settings, current, timers, is_async=is_async)
        assert settings.write_behind_s is not None
        self.id: Final = os.urandom(16).hex()
        """Identifies this object to a `kv.committed` block. No other object has this id, in any process."""
        self.age_s_max: Final = settings.write_behind_s + GRACE_S
        """Calls wait once the oldest unsaved answer is older than this."""
        self.calls_wait_until_s = 0.0
        """Until then, by the monotonic clock, each call waits for its commit. Any thread may set this.
        answering_early.py does so after a failed commit, and before the process exits."""

        # The calls that have answered, and are not yet in a queued checkpoint.
        self._answered_calls = ActorCall(f"the answered calls of {cls.__name__}", stage=CallStage.ENDED)
        """One placeholder call, which is the author of the changes of all answered calls. If those changes cannot be
        saved, the placeholder gets the error, and not a call that happens to be running."""
        self._owes_dirty_check = False
        """Whether calls have been answered since the last dirty check."""
        self._possible_read_id: str | None = None
        """The id of the only call since the last dirty check. If the owed dirty check finds no change, that call has
        only read, and its record is dropped. None: there is no such call, or there are several."""
        self._unsent_result_bytes = 0
        """The size of the results in `unsent`."""

        # What is known about the methods.
        self._method_needs_commit: dict[str, bool] = {}
        """By name: whether a method is known to use `kv.once`, `kv.enqueue` or `kv.send`."""
        self._methods_with_large_results: set[str] = set()
        """The methods that have returned a large result, or one that cannot be stored."""

        # The timer that commits the answered calls.
        self._write_behind_s = settings.write_behind_s
        self._timer_delay_s_min = 0.0
        """The timer's least delay, from the duration of its last dirty check (`PACE_FACTOR`)."""
        self._timer_not_before_s = 0.0
        """The timer's dirty check does not begin before this time of the monotonic clock. A call sets it after running
        a dirty check because of `must_check_owner`, so that the two checks do not follow each other at once."""
        self._is_timer_set = False
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        """The event loop on which the timer is set. None: the timer is a thread."""

    def learn_from(self, discarded: WriteBehindObject) -> None:
        """Takes over what the previous object of this process has found out about the methods."""
        self._method_needs_commit = discarded._method_needs_commit
        self._methods_with_large_results = discarded._methods_with_large_results

    # -- before a call's method runs -----------------------------------------------------------------------------------

    def may_share_dirty_check(self, method: Method) -> bool:
        """Whether a call of this method may share a dirty check with the answered calls before it. Any thread may ask.

        A method that lets other calls run before it ends, as at an `await`, may not share. Otherwise:

        1. Call A changes an attribute, and answers.
        2. Call B begins without a dirty check, changes nothing, and awaits.
        3. The timer's dirty check finds A's change, and counts B as an author too. B gets a *partial* record, which
           says that an unfinished call has changed the state.
        4. The process crashes. B's retry finds that record, and raises `Interrupted` needlessly."""
        # Generators and `kv.resumable` methods commit midway. A `kv.exclusive` method keeps the mutex at an `await`.
        if method.may_commit_midway or (method.may_suspend and not method.is_exclusive):
            return False
        if method.name in self._methods_with_large_results:
            return False
        return not self._expects_commit(method) and not self._must_calls_wait()

    def must_check_owner(self) -> bool:
        """Whether a call has to find out that this instance still holds the head key. That is so if the lease has
        expired, and no known change awaits a commit, which would compare the head key anyway. Any thread may ask.

        An owed dirty check does not count as a known change. Otherwise an actor that gets a steady stream of reads
        would never compare the head key."""
        return not (self.current.has_lease or self.unsent.changes or self.committer.has_queued_changes)

    def _must_calls_wait(self) -> bool:
        """Whether all calls wait for their commit at present. They do if the next commit may be rejected, for example
        by a full queue for one of its items, and until `calls_wait_until_s`."""
        return (
            bool(self.unsent.outgoing)
            or self.committer.expects_rejection()
            or time.monotonic() < self.calls_wait_until_s
        )

    def _expects_commit(self, method: Method) -> bool:
        """Whether the method's calls will probably wait for their commit. The first guess looks for the names
        `enqueue`, or `kv` and `send`, in the method's code. `end_call` corrects the guess if a call does need its
        commit."""
        known = self._method_needs_commit.get(method.name)
        if known is None:
            uses = partial(cpython.uses_name, method.function)
            guess = method.is_delivery or method.once_by is not None or uses("enqueue") or (uses("kv") and uses("send"))
            known = self._method_needs_commit.setdefault(method.name, guess)
        return known

    def before_step(self, call: ActorCall) -> None:
        """Called under the mutex before each step of a call. Runs the dirty check that is owed, unless the call may
        share that check with the answered calls."""
        unscheduled = self._unscheduled
        # True if the only code that has run since the last dirty check belongs to answered calls, or is background work
        # without the mutex. No unfinished call then has changes that must be told apart from this call's.
        has_no_author = self._author is None and (not unscheduled or unscheduled == {self.scheduler.background})
        if call.sharing.is_allowed and has_no_author:
            self._author = self._last_call = call
            call.sharing = Sharing.SHARED if self._owes_dirty_check or unscheduled else Sharing.ALLOWED
            self._possible_read_id = None
            self._class_containers.begin_step(self)
            return
        if call.method is not None and self._expects_commit(call.method):
            # This call may use `kv.enqueue`, and a full queue would reject its checkpoint. Give the answered calls a
            # checkpoint of their own first, so that such a rejection undoes only this call.
            self.queue_deferred()
        elif self._owes_dirty_check and not unscheduled:  # with `unscheduled`, the base class runs the dirty check
            self.find_changes(call)
        super().before_step(call)

    # -- after a call's method has run ---------------------------------------------------------------------------------

    def end_call(
        self, call: ActorCall, ending: BodyEnding, *, must_record: bool, skips_owner_check: bool
    ) -> StateCheckpoint:
        """Takes one of the three paths at the top of this file. Returns `ANSWER_NOW`, or else the checkpoint for which
        the call has to wait. For example:

            the call                                 own dirty check    path
            uses `kv.send`                           yes                1
            only reads, after the lease's end        yes                1, to compare the head key
            reads or writes, during the lease        no                 2
            writes, after the lease's end            yes                3: the timer's commit compares the head key
            only reads, and has large results        yes                3, without a record

        `must_record`: whether the call needs a record even without a change. `skips_owner_check`: whether the call may
        skip the comparison of the head key, as with `kv.stale`."""
        method = call.method
        assert method is not None
        call.close()
        # A call that has shared a dirty check needs a record even if the bytes stay the same. Suppose that A adds an
        # item, and B removes it. The check finds no change, but a retry of either call must not run again.
        if call.sharing.has_happened:
            must_record = True

        # Some calls need to know at once whether they have changed anything.
        checks_owner = not skips_owner_check and self.must_check_owner()
        has_own_dirty_check = False
        if checks_owner:
            has_own_dirty_check = True
            began_s = time.monotonic()
            self.find_changes(call)
            self._timer_not_before_s = _paced_delay_s(began_s) + time.monotonic()
        elif not call.sharing.is_allowed and (method.is_generator or method.name in self._methods_with_large_results):
            has_own_dirty_check = True
            self.find_changes(call)

        if call.needs_commit:  # it has used `kv.send`, `kv.enqueue` or a nested `kv.once` method, or delivers a message
            self._method_needs_commit[method.name] = True
        if isinstance(ending.failure, ACTOR_EXITS):
            self.calls_wait_until_s = math.inf  # the process is about to exit, so this call and all later ones wait

        # Path 1: wait for the commit, or for a comparison of the head key.
        must_commit = call.needs_commit or method.once_by is not None or (method.is_generator and call.has_changed)
        must_compare = checks_owner and not self.unsent.changes
        if must_commit or must_compare or self._class_containers.changed() or not self._try_answer_early():
            if not has_own_dirty_check:
                self.find_changes(call)
            return self._queue_ending(call, ending, must_record=must_record, skips_owner_check=skips_owner_check)

        needs_record = must_record or call.has_changed
        if not has_own_dirty_check:
            # Path 2: answer, and check later. That check may drop the record again (`_possible_read_id`).
            self._owes_dirty_check = True
            self._possible_read_id = None if needs_record else call.id
            self._threads.poll(call)  # notes this call as the starter of any new thread
            self._record_answer(call, method, ending)
        elif needs_record:  # path 3: the call was checked above
            self._record_answer(call, method, ending)
        call.measured.answers_early()
        return ANSWER_NOW

    def _record_answer(self, call: ActorCall, method: Method, ending: BodyEnding) -> None:
        """Adds the record of a call that answers now to the next checkpoint, and notes the size of its result."""
        if call.id is None:
            return
        recorded = call.final_record(ending, self.codec)
        self.unsent.endings[call.id] = recorded
        recorded.was_raised = ending.failure is not None  # so a retry by Ray's `retry_exceptions` may run again
        self._unsent_result_bytes += len(recorded.data or b"")
        may_be_large = recorded.data is None or len(recorded.data) > RESULT_BYTES_MAX
        if may_be_large and ending.failure is None:
            self._methods_with_large_results.add(method.name)

    def may_send_uncommitted(self, stream: ActorCall, *, skips_owner_check: bool) -> bool:
        """Whether a generator's next item may go to the caller without waiting for a commit."""
        if stream.has_changed or stream.needs_commit:
            return False
        if not skips_owner_check and self.must_check_owner():
            return False
        return self._try_answer_early()

    def _try_answer_early(self) -> bool:
        """Returns whether a call may answer before its commit. If so, makes sure that the timer is set for that
        commit."""
        if self.is_discarded or self._must_calls_wait() or self._unsent_result_bytes > UNSENT_RESULT_BYTES_MAX:
            return False
        is_timer_lost = self._timer_loop is not None and self._timer_loop.is_closed()
        if not self._is_timer_set or is_timer_lost:
            self._timer_loop = cpython.running_loop() if self.is_async else None
            try:
                self.timers.run_later(
                    self._timer_loop, max(self._write_behind_s, self._timer_delay_s_min), self._commit_on_time
                )
            except RuntimeError:  # the process can start no thread
                return False
            self._is_timer_set = True
        # False if an earlier answer has been unsaved for too long. Otherwise this also registers the answer, in
        # `committer.answered_s`, by which `queue_deferred` knows that there is something to commit.
        return self.committer.admit_answer(self.age_s_max)

    # -- committing ---------------------------------------------------------------------------------------------------

    def _has_call_run(self) -> bool:
        """Counts the answered calls too, or the base class would warn that a thread has made their changes."""
        return self._owes_dirty_check or super()._has_call_run()

    def _authors(self, earlier: Collection[ActorCall] = ()) -> set[ActorCall]:
        """Returns the calls that may have made the next dirty check's changes, including the answered calls."""
        authors = super()._authors(earlier)
        if self._owes_dirty_check:
            authors.add(self._answered_calls)
        return authors

    def try_find_changes(self) -> bool:
        """Runs a dirty check, after which none is owed. Drops the record of a lone call that has only read."""
        has_changes = super().try_find_changes()
        if self._possible_read_id is not None and not has_changes:
            self.unsent.endings.pop(self._possible_read_id, None)
        self._owes_dirty_check = False
        self._possible_read_id = None
        return has_changes

    def checkpoint(self, waiting: ActorCall, *, skips_owner_check: bool = False) -> StateCheckpoint:
        """Queues `unsent`, after the owed dirty check, so that no record is committed without its call's changes."""
        if self._owes_dirty_check:
            # A call whose method has run always has a dirty check before its checkpoint. So if `_author` is still set
            # here, that call is a retry that was answered from its record. It has changed nothing, and must not count
            # as an author.
            self._author = None
            self.find_changes(waiting)
        self._unsent_result_bytes = 0
        return super().checkpoint(waiting, skips_owner_check=skips_owner_check)

    def queue_deferred(self) -> None:
        """Queues a checkpoint for the answered calls, if there are any, and starts its commit."""
        if self.committer.answered_s is not None:  # some answered call is not yet in a queued checkpoint
            # An unfinished call or background work may have added records or queue items to this checkpoint. The
            # changes of that code must then be in the same checkpoint.
            if self._author is not None or self._unscheduled:
                self.find_changes(self._answered_calls)
            self.checkpoint(self._answered_calls)
            self.committer.commit_in_background()

    async def _commit_on_time(self, waiter: CallWaiter) -> None:
        """The timer's job. It first waits for the commit in flight, so that checkpoints do not pile up in an outage."""
        left_s = self._timer_not_before_s - time.monotonic()
        if left_s > 0:
            await waiter.wait(Latch(), left_s)  # a sleep: nothing opens this latch
        await self.committer.drain(waiter)
        async with self._between_steps(waiter):
            began_s = time.monotonic()
            self._is_timer_set = False
            self.queue_deferred()
            self._timer_delay_s_min = _paced_delay_s(began_s)

    async def commit_answered(self, waiter: CallWaiter, *, checks_owner: bool = False) -> bool:
        """Commits the calls that have been answered, and returns False if any may be lost. Call without the mutex.
        answering_early.py calls this at the end of a `kv.committed` block, and before the process exits.

        `checks_owner`: whether to compare the head key even if nothing is unsaved, since a restore may have undone a
        commit."""
        if checks_owner or self.committer.answered_s is not None:
            async with self._between_steps(waiter):
                if checks_owner:
                    # Count this request as an answered call, however old the unsaved answers are, so that
                    # `queue_deferred` queues a checkpoint.
                    self.committer.admit_answer(math.inf)
                self.queue_deferred()
        await self.committer.drain(waiter)
        return not (self.committer.is_closed or self.is_discarded)

    @contextlib.asynccontextmanager
    async def _between_steps(self, waiter: CallWaiter) -> AsyncIterator[None]:
        """Holds the actor's mutex, so that no call's code runs during the block."""
        await self.scheduler.mutex.acquire(waiter, "the dirty check for write-behind")
        try:
            with self.scheduler.as_holder():
                yield
        finally:
            self.scheduler.mutex.release()
