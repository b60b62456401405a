"""Delivers a message of `kv.send`: applies the message to its target, as one call that runs alone.

Suppose that the dispatcher asks twice for the message `credit(10)` to Bob, who must be credited once. Bob is the
message's target. A delivery has no call id by which Bob could recognise the repeat. Instead, a message runs only while
its key is stored. The delivery takes these steps while it holds the target's mutex:

1. If an uncommitted checkpoint changes the key, do nothing now, and try once more after that checkpoint's commit.
   The checkpoint may be the one that creates the message, and then the second try runs the message. Any later
   checkpoint has applied, replaced or cancelled the message, and then the second try stops at step 2.
2. Read the key. If it is missing or has another version, do nothing.
3. Run the method, and delete the key in the same checkpoint as the method's changes. Their commit requires that the key
   still has that version, because an operator may remove the message meanwhile.

Step 1 has to precede step 2. In the opposite order, Bob could be credited twice:

- The first delivery has run the method, and its checkpoint, which deletes the key, is not yet committed.
- The second delivery reads the key, and still finds it.
- The checkpoint is committed.
- The second delivery finds no uncommitted checkpoint, and runs the method.

A message has no caller who would get the method's exception. So the outcome is stored with the message:

    the method                                   its changes    the message
    returns, or ends its Ray actor               stay           is deleted
    raises after a change                        stay           is kept as failed, in the same commit
    raises without a change                      -              gets one more attempt, and runs again after a pause
    repeats a `kv.once` id that has no result    stay           is kept as failed, or it would outlast the id
    has changes that cannot be committed         are undone     gets one more attempt, and runs again after a pause
    is cancelled at a lock, without a change     -              stays first in line, and runs again (lock_waits.py)

The last row avoids a deadlock. Suppose that a suspended call holds `self.lock`, and the message's method waits for that
lock. The delivery keeps the mutex, so that call could never release the lock. So `LockWaits` cancels the method.

A failed message runs again only if an operator repeats it. "One more attempt" increments the stored `attempts`.

`deliver` is the entry point. `_Delivery` makes the call on the target, and `_Run` takes the three steps inside that
call. docs/internals/safety.md#a-message-is-applied-once has the safety argument.

`SystemExit(1)` and the like count as changes that cannot be committed. Whatever a thread changes during the method
counts as the method's change. A failed message that has repeated a `kv.once` id should be removed, because its call has
taken effect. After a crash, the method may run again under another task id.

If the method raises after a change, the commit that deletes the key also writes a *failed* message. That commit
compares the failed message's key too, because an operator may lower its count. A method that the event loop's end
cancels after a change is undone as in a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Literal, TypeAlias

from raft_actors.addons.durable_actors.calls import nested
from raft_actors.addons.durable_actors.calls.hooks import ACTOR_HOOKS, CallHooks
from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.calls.lifecycle import NO_STORE
from raft_actors.addons.durable_actors.commit.live import LiveObject, live_object_of
from raft_actors.addons.durable_actors.commit.outgoing import KeyChange
from raft_actors.addons.durable_actors.errors import KeyChanged
from raft_actors.addons.durable_actors.messages.blocked_calls import BlockedCalls
from raft_actors.addons.durable_actors.messages.error_text import error_text
from raft_actors.addons.durable_actors.messages.lock_waits import LockWaits
from raft_actors.addons.durable_actors.messages.schedule import OVERDUE_MS, DeliveryOutcome, DueMessage
from raft_actors.addons.durable_actors.messages.stored import StoredMessage, failed_message_key, timer_of_message
from raft_actors.addons.durable_actors.process.advice import log_error, warn_once
from raft_actors.addons.durable_actors.process.ray_objects import ACTOR_EXITS
from raft_actors.addons.durable_actors.scheduling.endings import is_a_crash
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter, Latch, Suspending, submit_once
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.store import MISSING, EncodedCommit, discard_coroutine, run, time_of_day_ms
from raft_actors.errors import RaftActorsError
from raft_actors.kv.errors import InvalidArgument, StoreFull
from raft_actors.network.names import shell_command

ERROR_BYTES_MAX: Final = 250
"""The most bytes of the error in a stored message."""

_Stage: TypeAlias = Literal["not invoked", "key is changing", "invoked", "kept as failed", "postponed"]
"""How far a `_Run` has come.

- "not invoked": the run has not passed step 2.
- "key is changing": the run has stopped at step 1, and needs the second try.
- "invoked": the run has reached step 3. If the method raises, one of the next two stages may follow.
- "kept as failed": the method has raised after a change, or has repeated a `kv.once` id that has no result.
- "postponed": the method was cancelled at a lock, without a change."""


async def deliver(
    instance: DurableInstance,
    waiter: CallWaiter,
    message: DueMessage,
    has_queue: Callable[[], bool] = lambda: False,
    hooks: CallHooks = ACTOR_HOOKS,
) -> DeliveryOutcome:
    """Applies a message, unless it is no longer waiting. Returns "postponed" if the message stays first in line, and
    "handled" if the target's next message may run, even after a failed attempt.

    Raises the errors that any call of the target can raise, such as an outage of the store. An error that the message
    itself has caused is stored with the message instead.

    `has_queue`: returns whether calls wait for this instance in a queue other than its mutex, as they do in an entity's
    host. Only a warning depends on it."""
    # Ray queues the calls of such an actor, and does not say whether there are any. So assume that there are.
    if instance.process.takes_one_call_at_a_time():
        has_queue = lambda: True  # noqa: E731
    with contextlib.closing(_Delivery(instance, message, has_queue)) as delivery:
        return await delivery.run(instance, waiter, hooks)


class _Delivery:
    """One delivery: a call of the internal `method` on the target.

    If another call's commit is rejected, the target discards its object, and runs `method` again on a new object. So
    one delivery can have several `_Run`s."""

    def __init__(self, instance: DurableInstance, due: DueMessage, has_queue: Callable[[], bool]) -> None:
        """Takes the arguments of `deliver`, and does not keep the instance."""
        self._due = due
        self._has_queue = has_queue
        self._has_own_process = instance.process.has_own_process
        """Whether the target is a Ray actor, which its method may end. False for an entity, and outside Ray."""
        self._last_run: _Run | None = None
        """The last run, which `_run_async` sets during `instance.call`. None: the call has not reached an object."""
        # `is_stale` lets a delivery that does nothing skip the comparison of the head key. After a deletion of the
        # state, that comparison would fail, and the target would load again and so create the state anew.
        self.method = Method(
            name=f"{due.method} (message)",
            function=self._run_async if instance.is_async else self._run_sync,
            is_async=instance.is_async,
            may_suspend=instance.is_async,
            is_stale=True,
            is_exclusive=True,  # keeps the mutex across awaits
            is_delivery=True,
        )

    async def run(self, instance: DurableInstance, waiter: CallWaiter, hooks: CallHooks) -> DeliveryOutcome:
        """Makes the call, and stores a failed attempt.

        An ordinary exception of the message's method does not fail the call: `_Run` keeps it in `failure`, and it is
        reported at the end. If the call itself raises, an attempt is stored only if the message is at fault, as when
        its changes cannot be saved. Any other error goes to the caller of `deliver`."""
        try:
            ending = await instance.call(waiter, self.method, (), {}, hooks=hooks)
            # The second try of step 1. Suppose that an object sends a message to itself, and the dispatcher sees the
            # key before the object gets its commit's answer. The call above then does nothing but wait for that answer.
            # Without a second call, the target's next message would overtake this message.
            if self._last_run is not None and self._last_run.stage == "key is changing":
                ending = await instance.call(waiter, self.method, (), {}, hooks=hooks)
            ending.unwrap()  # raises the call's exception, if any
        except KeyChanged:  # the message was removed or rewritten during the run, so the run was undone
            return "handled"
        except BaseException as failure:
            if self._last_run is None:
                raise
            cause = self._last_run.fault_of_message(failure)
            if cause is None:
                raise
            exits_the_process = self._has_own_process and isinstance(failure, SystemExit)
            if not exits_the_process:
                await self._last_run.store_attempt(waiter, cause)
                return "handled"
            with contextlib.suppress(RaftActorsError):  # the process has to exit in any case
                await self._last_run.store_attempt(waiter, cause)
            raise
        finally:
            cause = None  # its traceback may hold this frame
        last_run = self._last_run
        if last_run is None:
            return "handled"
        if last_run.failure is not None:
            await last_run.report(waiter, last_run.failure)
        return "postponed" if last_run.stage == "postponed" else "handled"

    def close(self) -> None:
        """Ends the reference cycles through `method` and through tracebacks, which would keep the target's object."""
        if self._last_run is not None:
            self._last_run.forget_errors()
        del self._last_run, self.method

    def _run_sync(self, actor: object) -> None:
        """The body of `method` for a sync class, in which `_run_async` never suspends, and so needs no event loop."""
        run(self._run_async(actor))

    async def _run_async(self, actor: object) -> None:
        """The body of `method`, which the instance runs under the mutex like a method of the user."""
        live = live_object_of(actor)
        assert live is not None
        # calls/watchdog.py calls this regularly, to warn if the message keeps other calls waiting.
        live.scheduler.call.warn_if_slow = BlockedCalls(live, self._has_queue).check
        self._last_run = _Run(live, self._due, has_own_process=self._has_own_process)
        await self._last_run.apply()


class _Run:
    """Takes the three steps of a delivery on one object of the target, and remembers the outcome."""

    _message: StoredMessage
    """Set in step 2."""

    def __init__(self, live: LiveObject, due: DueMessage, *, has_own_process: bool) -> None:
        self._live = live
        self._due = due
        self._has_own_process = has_own_process
        self._call = live.scheduler.call
        self._store = live.current.store
        self.stage: _Stage = "not invoked"
        self._has_met_lock = False
        """Whether `LockWaits` has cancelled the method."""
        self.failure: BaseException | None = None
        """What the method has raised, if that is the message's own fault."""

    # -- under the mutex ----------------------------------------------------------------------------------------------

    async def apply(self) -> None:
        """Takes steps 1 to 3 at the top of this file."""
        if self._live.is_changing_key(self._due.key):
            self.stage = "key is changing"
            return

        found = await self._read(self._due.key)
        if found is None or found.version != self._due.version:
            return

        self._message = StoredMessage.decode_leniently(found.value)  # `_invoke` reports a damaged message
        self.stage = "invoked"
        # An object's own timer that changes no attribute does not count as a use of the state (commit/committer.py).
        is_delayed = bool(self._message.due_ms or timer_of_message(self._due.key))
        self._call.is_timer = is_delayed and self._message.sender is None
        # From here on the call compares the head key, even if the method raises without a change. The method may raise
        # only because the object is out of date, for example after an operator has replaced the state.
        self._live.require_commit()
        failure = await self._invoke(found.value)
        if failure is None:
            self._delete_key()
            return
        try:
            await self._handle_exception(failure)
        finally:
            del failure  # its traceback may hold this frame

    async def _read(self, key: str) -> Any:
        if self._live.is_async:
            return await self._store.aio.get_versioned(key, consistency="linearizable")
        return self._store.get_versioned(key, consistency="linearizable")

    async def _invoke(self, stored: object) -> BaseException | None:
        """Runs the message's method. Returns what the method has raised, or None. Also returns the error if the message
        cannot be decoded, or if a new version of the class lacks the method."""
        try:
            message = StoredMessage.decode(stored)
            method = getattr(self._live.actor, message.method)
            args, kwargs = self._live.codec.decode(message.data)
            result = method(*args, **kwargs)
            has_to_await = inspect.iscoroutine(result) and self._live.is_async
            if not has_to_await:
                _require_finished(result, message.method)
                return None
        except BaseException as failure:
            return failure
        # The method gets a task of its own, which `LockWaits` may cancel. So if the present task is cancelled, that
        # cancellation has come from outside the delivery (`_is_cancelled_from_outside`).
        lock_waits = LockWaits(self._live)
        try:
            return await lock_waits.watch(asyncio.create_task(_failure_of(result)))
        except asyncio.CancelledError as cancelled:  # the method's task was cancelled before it began, or as it ended
            result.close()
            return cancelled
        finally:
            self._has_met_lock = lock_waits.has_cancelled

    async def _handle_exception(self, failure: BaseException) -> None:
        """Handles an exception of the message's method, by the table at the top of this file. An exception that is
        raised from here gets the same treatment as the exception of any durable method."""
        live = self._live
        # The method was abandoned half-way, as at a SIGTERM, or its `kv.send` or `kv.enqueue` has raised (an outgoing
        # error). Both undo the call's changes.
        if is_a_crash(failure) or live.is_outgoing_error(failure):
            self.failure = failure
            del failure  # its traceback will hold this frame
            raise self.failure
        if self._has_own_process and isinstance(failure, ACTOR_EXITS):
            self._delete_key()  # otherwise the message would also end the next actor that loads this state
            raise failure
        # Run a dirty check now. The call's own flag covers earlier checks, and the messages that the method has sent.
        has_changed = nested.has_changed(live) or self._call.has_changed
        if isinstance(failure, asyncio.CancelledError) and _is_cancelled_from_outside(live):
            if has_changed:  # the event loop ends: as in a crash, half of the method must not take effect
                live.committer.close()  # accepts no further checkpoint of this object
            raise failure
        if has_changed or getattr(failure, "_is_once_repeat", False):
            await self._keep_as_failed(failure)
        elif self._has_met_lock:
            self.stage = "postponed"
            self._warn_if_starved()
            return
        self.failure = failure

    def _delete_key(self) -> None:
        """Adds the removal of the message's key to the next checkpoint, on the condition of the key's version."""
        # `size_bytes` is the store's growth, which is negative for a removal.
        removal = KeyChange(self._due.key, MISSING, size_bytes=-self._message_bytes(), if_version=self._due.version)
        self._live.enqueue(removal)
        items = self._live.unsent.outgoing  # the writes for the next checkpoint, of which `removal` is now the last
        # Move the removal before the method's own messages. A timer's method may have set the same timer again, and
        # only the last change of a key takes effect.
        if len(items) > 1:
            items[:] = [removal, *items[:-1]]

    def _message_bytes(self) -> int:
        """Returns the size of the waiting message in the store."""
        return len(self._store.encode(self._message.encode()).data)

    async def _keep_as_failed(self, failure: BaseException) -> None:
        """Replaces the waiting message by a failed message, in the checkpoint that has the method's changes.

        Equal failed messages share one key with a count. An operator may lower that count before the commit, so the
        commit also requires the version of that key."""
        live = self._live
        message = self._with_attempt(failure)
        message = message._replace(timer=message.timer or timer_of_message(self._due.key))
        key = failed_message_key(live.current.key, message)
        try:
            # A queued checkpoint may change the count too, so wait for its commit before reading the count.
            await live.committer.drain(Suspending() if live.is_async else Blocking())
            found = await self._read(key)
            count = 1
            if found is not None:
                count += StoredMessage.summary_of(found.value).equal_count
            value = self._store.encode(message._replace(equal_count=count).encode())
        except BaseException as cause:  # the changes must not be committed while the message still waits
            self._call.failure = cause if isinstance(cause, Exception) else None
            live.committer.close(self._call.failure)
            raise
        self._delete_key()
        required_version = 0 if found is None else found.version  # 0: the key must be missing
        # Declare the size of the waiting message, without the added error. The removal and this write then add up to
        # no growth, so the commit may use the overdraft of a full store: a margin beyond the quota.
        live.enqueue(KeyChange(key, value, self._message_bytes(), required_version))
        self.stage = "kept as failed"

    def _warn_if_starved(self) -> None:
        """Warns if a message that was cancelled at a lock is already overdue."""
        due_ms = self._message.due_ms or self._message.sent_ms
        if due_ms and time_of_day_ms(self._store) > due_ms + OVERDUE_MS:
            warn_once(
                "%s of %r is over a minute late, and still meets an asyncio.Lock that other calls or tasks hold. The "
                "later messages wait too: hold the lock for shorter times, or let the method do without it",
                self._call.name,
                self._live.current.key,
            )

    # -- after the call -----------------------------------------------------------------------------------------------

    def fault_of_message(self, raised: BaseException) -> BaseException | None:
        """Decides who has caused the exception that the delivery's call has raised. Returns the cause if it is the
        message: its method, or changes that could not be saved. Returns None if it is the target or the store, as in an
        outage or a full store. No attempt is counted then."""
        rejection = self._call.failure
        if rejection is not None:  # the call's changes could not be committed
            is_of_the_store = isinstance(rejection, (*NO_STORE, StoreFull))
            was_invoked = self.stage not in ("not invoked", "key is changing")
            if was_invoked and not is_of_the_store:
                return rejection
            return None
        # The call raises a copy of an error of `kv.send` or `kv.enqueue`, so `is` would not recognise that error.
        is_outgoing_error = isinstance(raised, Exception) and self._live.is_outgoing_error(self.failure)
        if raised is self.failure or is_outgoing_error:
            return self.failure
        return None

    def forget_errors(self) -> None:
        self.failure = None
        self._call.failure = None

    async def report(self, waiter: CallWaiter, failure: BaseException) -> None:
        """Logs the method's exception after the call's commit. Counts an attempt, unless the message is kept as
        failed."""
        if self.stage != "kept as failed":
            await self.store_attempt(waiter, failure)
            return
        self._log(
            "the message to %s of %r has raised after a change, by this run or by an earlier call with its @kv.once "
            "id. The change stays, and the message is kept as failed: repeat or remove it with "
            f"{shell_command(self._store.group, 'messages')}. So that a periodic timer outlasts an error, let its "
            "method take its lock, if any, and then call kv.send before its other work. The error: %s",
            failure,
        )

    async def store_attempt(self, waiter: CallWaiter, failure: BaseException) -> None:
        """Counts the attempt in the message's key, unless the key has changed. The dispatcher sees that write, and
        lets the message pause. The write is a store commit of its own, and changes no attribute. So it is safe even if
        the target's object was discarded."""
        self._log("the message to %s of %r has failed without an effect, and will run again: %s", failure)
        key = self._due.key
        value = self._with_attempt(failure).encode()
        commit = EncodedCommit.of(self._store, {key: self._due.version}, {key: value})
        await _run_blocking(waiter, partial(commit.send, self._store, may_overdraw=True))

    def _with_attempt(self, failure: BaseException) -> StoredMessage:
        """Returns the message with one more attempt, which has just ended with `failure`."""
        message = self._message
        now_ms = time_of_day_ms(self._store)
        return message._replace(
            sent_ms=message.sent_ms or now_ms,
            attempts=message.attempts + 1,
            attempt_ms=now_ms,
            error=self._error(failure),
        )

    def _error(self, failure: BaseException) -> str:
        """Returns the text for `StoredMessage.error`."""
        text = error_text(failure)
        if self._has_met_lock:
            text += ": at an asyncio.Lock that another call or task holds"
        return text.encode(errors="replace")[:ERROR_BYTES_MAX].decode(errors="ignore")

    def _log(self, text: str, failure: BaseException) -> None:
        """No caller gets the exception, so the log needs its traceback."""
        log_error(text, self._due.method, self._live.current.key, self._error(failure), exc_info=failure)


def _require_finished(result: object, method: str) -> None:
    """Raises `InvalidArgument` if the method's result is work that no caller would run."""
    if discard_coroutine(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise InvalidArgument(
            f"{method} has returned a coroutine or a generator, which has not run: let it do the work"
        )


async def _failure_of(method: Awaitable[object]) -> BaseException | None:
    """Awaits the method, and returns its exception or None. If a task raised `SystemExit` or `KeyboardInterrupt`
    instead, that would end the event loop."""
    try:
        await method
    except BaseException as failure:
        return failure
    return None


def _is_cancelled_from_outside(live: LiveObject) -> bool:
    """Whether the delivery's own task is being cancelled. `LockWaits` cancels only the method's task."""
    if not live.is_async:
        return False
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def _run_blocking(waiter: CallWaiter, job: Callable[[], object]) -> None:
    """Runs a job that blocks. If this thread must not block, as on an event loop, another thread runs the job."""
    if waiter.may_call_store:
        job()
        return
    future = submit_once(job)
    ended = Latch()
    future.add_done_callback(lambda _: ended.open())
    await waiter.wait(ended)
    future.result()
