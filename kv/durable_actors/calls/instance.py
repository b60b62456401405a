"""The path of a durable actor's call: run the method, queue its changes as a *checkpoint*, and answer after the commit.

An *instance* is one durable actor in one process. The *body* is the user's method, and a call's *ending* is its result
or exception. methods.py sends each call here, where it passes through these methods:

1. `_admit` gives the call its id. A repeat of a call that is still open waits for that call.
2. `_attempt` acquires the actor's mutex. If the id has a *record*, the stored ending of an earlier run, the call gets
   that ending. Otherwise the body runs, and a *snapshot* pickles the state to find the changes. Either way, a
   checkpoint is queued, and the mutex is released.
3. `_commit` waits until the checkpoint is committed, and then the ending leaves.

If a checkpoint cannot be committed, the instance discards the user's object, and builds a new one from the store
(lifecycle.py). `_call` then repeats steps 2 and 3 for each call that was not at fault. An async call may have a *part*
of its changes in an earlier commit, with a *partial* record, and then runs again only if it is `kv.resumable`.

The safety argument is in docs/internals/design/durable-actors.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

from raft_actors.kv.calls import discard_coroutine
from raft_actors.kv.durable_actors.calls.delivery import MessageDelivery
from raft_actors.kv.durable_actors.calls.hints import ConcurrencyHint, warn_of_loop_timers
from raft_actors.kv.durable_actors.calls.lifecycle import NO_STORE, ObjectLifecycle
from raft_actors.kv.durable_actors.calls.own_mail import OwnMail
from raft_actors.kv.durable_actors.calls.progress import ObjectDiscarded
from raft_actors.kv.durable_actors.calls.streams import StreamBody
from raft_actors.kv.durable_actors.commit.committer import ANSWER_NOW, StateCheckpoint
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.commit.shared import SharingObject
from raft_actors.kv.durable_actors.errors import Interrupted
from raft_actors.kv.durable_actors.hosts.host import Host
from raft_actors.kv.durable_actors.layout import RecordedEnding
from raft_actors.kv.durable_actors.mail.schedule import DueMessage
from raft_actors.kv.durable_actors.monitoring.measuring import CallEvents
from raft_actors.kv.durable_actors.scheduling.actor_call import (
    ActorCall,
    BodyEnding,
    StreamItems,
    interrupted_stream,
    is_a_crash,
    replay,
)
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments, copy_arguments, identify
from raft_actors.kv.durable_actors.scheduling.call_states import MAY_SHARE
from raft_actors.kv.durable_actors.scheduling.scheduler import Scope
from raft_actors.kv.durable_actors.scheduling.sharing import SharingPolicy
from raft_actors.kv.durable_actors.scheduling.waiting import CallWaiter, Latch
from raft_actors.kv.durable_actors.settings import DurableSettings, Method
from raft_actors.kv.durable_actors.start.starting import Construction
from raft_actors.kv.durable_actors.state.kinds import SCALARS
from raft_actors.kv.errors import InvalidArgument


class DurableInstance(ObjectLifecycle):
    """What makes one object durable. Thread-safe."""

    def __init__(
        self, construction: Construction, settings: DurableSettings, host: Host, on_built: Callable[[Any], None]
    ) -> None:
        super().__init__(construction, settings, host, on_built)
        self._concurrency_hint = ConcurrencyHint(self._class_name)
        warn_of_loop_timers(construction.cls)
        self._sharing = SharingPolicy()
        self.has_own_process: Final = host.has_own_process
        self._own_mail = OwnMail(self.deliver, is_on_ray=host.has_own_process)
        self._open_calls: dict[str, Latch] = {}
        """By id, the open calls that may release the mutex before their end. Each latch opens when its call has
        ended."""

    # -- calls --------------------------------------------------------------------------------------------------------

    async def call(
        self,
        waiter: CallWaiter,
        method: Method,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        items: StreamItems | None = None,
    ) -> BodyEnding:
        """Runs a method as one call, and returns its ending once that may leave the actor."""
        measured = self._builder.meter.call_arrived(method.name, is_starting=self.live is None)
        try:
            self._own_mail.resume()
            ending = await self._admit(waiter, method, (args, kwargs), items, measured)
        except BaseException as failure:
            measured.failed(failure)
            raise
        measured.answered(ending.failure)
        return ending

    async def _admit(
        self,
        waiter: CallWaiter,
        method: Method,
        arguments: Arguments,
        items: StreamItems | None,
        measured: CallEvents,
    ) -> BodyEnding:
        """Gives the call its id, and runs it once no other call with that id is open."""
        name = f"{self._class_name}.{method.name}"
        if method.once_by is not None:
            call = ActorCall(name, *identify(method, *arguments), method, None, measured)
            measured.identified(call.id, is_once=True)
            return await self._call(waiter, method, call, arguments)
        call_id = None if method.is_delivery else self._host.call_id(method.name)
        call = ActorCall(name, call_id, None, method, items, measured)
        measured.identified(call.id, is_once=False)
        # A call without an id has no repeats. If a call keeps the mutex to its end, the mutex makes a repeat wait.
        if call.id is None or (method.runs_alone and not method.may_commit_midway):
            return await self._call(waiter, method, call, arguments)
        ended = Latch()
        while (first := self._open_calls.setdefault(call.id, ended)) is not ended:
            call.is_duplicate = True
            await waiter.wait(first)
        try:
            return await self._call(waiter, method, call, arguments)
        finally:
            self._open_calls.pop(call.id).open()

    async def stream(
        self, waiter: CallWaiter, method: Method, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> BodyEnding:
        """Runs a generator method as one call, and hands each item to `emit` (generators.py). Returns the ending."""
        items = StreamItems()
        try:
            ending = await self.call(waiter, method, args, kwargs, items)
        except Exception as failure:
            ending = BodyEnding(failure=failure)
        # Suppose that the caller got five items before a crash. Ray then drops the first five results of the retry,
        # even an error, and the caller would see a normal end. So the error has to fail the whole Ray task.
        may_follow_items = not items.is_first_run and self._host.call_id(method.name) is not None
        if may_follow_items and isinstance(ending.failure, Exception):
            return BodyEnding(failure=self._host.failed_stream(ending.failure))
        return ending

    async def deliver(self, waiter: CallWaiter, message: DueMessage, has_queue: Callable[[], bool] = bool) -> bool:
        """Applies a message, unless it is no longer waiting (delivery.py). Returns False if the message has met a lock,
        and has to keep its place. Raises what any call can raise, unless the message itself is at fault.

        `has_queue`: returns whether calls wait for this instance outside of it, as in an entity's host."""
        if self._host.takes_one_call_at_a_time():  # Ray keeps the waiting calls, and does not show them
            has_queue = lambda: True  # noqa: E731
        delivery = MessageDelivery(message, has_queue, is_async=self._is_async, has_own_process=self.has_own_process)
        return await delivery.run(waiter, lambda: self.call(waiter, delivery.method, (), {}))

    def _adopt(self, live: LiveObject) -> None:
        super()._adopt(live)
        if not self._is_entity:  # an entity's host delivers its messages
            self._own_mail.follow(live)

    @contextlib.contextmanager
    def counting_deaths(self, name: str, *, is_stream: bool) -> Iterator[None]:
        """Applies the limit on deaths to a block that Ray has invoked and that is no call, such as a static method."""
        call = ActorCall(f"{self._class_name}.{name}")
        if self._crashes.is_restarted and (deadly := self._crashes.before_body(call, name, has_progress=False)):
            raise self._host.failed_stream(deadly) if is_stream else deadly
        try:
            yield
        finally:
            call.close()

    async def _call(self, waiter: CallWaiter, method: Method, call: ActorCall, arguments: Arguments) -> BodyEnding:
        """Runs the call until it is committed, or fails. A pass whose checkpoint is not committed ends in the first of
        these ways that applies:

        1. The caller has cancelled the call, or the actor exits: that exception is the ending.
        2. The call is a repeat of a committed call, and only this pass has failed: the recorded ending leaves.
        3. The call was given the commit's error, or is a generator that has sent an item: the call raises. But a
           resumable call with a committed part outlasts a store that is down or gone, and continues with 4.
        4. The call was undone through no fault of its own: the next pass runs it on a new object."""
        next_arguments: Arguments | None = arguments
        """The arguments for the next run of the body; None: there can be none."""
        while True:
            live = await (self.ready_to_resume if method.is_resumable else self.ready)(waiter, call)
            given = next_arguments
            next_arguments = self._prepare(live, method, call, given)
            ending, checkpoint = await self._attempt(waiter, live, method, call, given)
            if checkpoint is ANSWER_NOW or await self._commit(waiter, live, call, checkpoint):
                _note_raised(live, call, ending)
                self._crashes.note_answer(call)
                return ending
            # The checkpoint was not committed. `call.failure` is set if this call has to report the cause.
            if isinstance(ending.failure, _STOPS) and not live.scheduler.has_cancelled(call):
                return ending  # the call was stopped from outside, and not because its object was discarded
            if call.failure is not None and call.commit.has_part and not call.stage.has_run:
                return ending  # a repeat of a committed call, which must not fail as not done
            if live.is_send_error(call.failure) and not call.has_committed_part:
                return ending  # it has that error, with the method's traceback
            resumes = method.is_resumable and call.commit.has_part and isinstance(call.failure, NO_STORE)
            if (call.failure is not None and not resumes) or call.has_sent_items:
                raise _final_error(call)
            # If the body has not run, the arguments of this pass are still untouched.
            next_arguments = next_arguments if call.stage.has_run else given
            call = call.next_run()

    def _prepare(self, live: LiveObject, method: Method, call: ActorCall, given: Arguments | None) -> Arguments | None:
        """Decides whether the call may share a snapshot. Returns the arguments for another run, if there can be one."""
        next_arguments = given and copy_arguments(given, may_pickle=method.is_resumable)
        is_candidate = live.is_costly_to_pickle and not call.earlier_runs.exist
        if is_candidate and next_arguments is not None and self._sharing.allows(method, next_arguments):
            call.sharing = MAY_SHARE
        return next_arguments

    async def _commit(self, waiter: CallWaiter, live: LiveObject, call: ActorCall, checkpoint: StateCheckpoint) -> bool:
        """Returns whether the call's last checkpoint is committed. Either way, `call.commit` is then final."""
        call.measured.awaits_commit()
        if await self._wait_for_commit(waiter, live, checkpoint):
            return True
        await live.committer.drain(waiter)  # an earlier checkpoint may still commit a part of this call
        if not call.has_committed_part:
            call.measured.undone()
        return False

    async def _wait_for_commit(self, waiter: CallWaiter, live: LiveObject, checkpoint: StateCheckpoint) -> bool:
        began_s = time.monotonic()
        try:
            if checkpoint.shared is not None:
                assert isinstance(live, SharingObject)
                await live.queue_shared(waiter, checkpoint.shared)
        except _STOPS:  # the call's changes are committed all the same
            live.timers.run_later(live.scheduler.loop, 0, lambda other: self._wait_for_commit(other, live, checkpoint))
            raise
        is_committed = await live.committer.wait(waiter, checkpoint)
        if self._host.takes_one_call_at_a_time():
            self._concurrency_hint.note_wait(began_s, time.monotonic())
        return is_committed

    async def _attempt(
        self, waiter: CallWaiter, live: LiveObject, method: Method, call: ActorCall, arguments: Arguments | None
    ) -> tuple[BodyEnding, StateCheckpoint]:
        """Runs the body on this object, unless the call is remembered. Returns the ending, and the checkpoint that has
        to be committed before the ending may leave.

            the call's record                                   what happens
            none                                                the body runs
            partial, and the method is resumable                the body runs again, on the saved part
            an exception that Ray retries (`_may_run_again`)    the body runs again
            any other                                           `replay` answers from the record
        """
        scheduler = live.scheduler
        with scheduler.scoped(Scope(call, None, frozenset() if call.arguments is None else frozenset({str(call.id)}))):
            await scheduler.mutex.acquire(waiter, call.name, call)
            try:
                # A call that runs again waits for an empty queue, so no other call's rejection can undo it twice.
                if call.earlier_runs.exist:
                    with scheduler.as_holder():
                        live.take_shared()
                    await live.committer.drain(waiter)
            except BaseException:
                scheduler.mutex.release()
                raise
            scheduler.begin_step()
            try:
                recorded, is_committed = (None, False) if call.id is None else live.find(call.id)
                if live.is_discarded:
                    return BodyEnding(), live.checkpoint(call)  # fails, so this empty ending never leaves
                if recorded is None and self._is_too_late(live, call):
                    return BodyEnding(failure=_too_late(call.name)), live.checkpoint(call)
                if recorded is None and self._may_have_sent_items(live, method):
                    return BodyEnding(failure=interrupted_stream(call.name)), live.checkpoint(call)
                resumes = recorded is not None and recorded.kind == "partial" and method.is_resumable
                if recorded is not None and (resumes or not _may_run_again(call, recorded)):
                    if is_committed:
                        call.note_committed()
                    if not resumes:
                        # A repeat gets the recorded ending. Its checkpoint still checks that this process owns the
                        # state, because a restore may have undone the record.
                        call.measured.replayed()
                        ending = replay(recorded, live.codec, call.name, call.arguments, is_stream=method.is_generator)
                        return ending, live.checkpoint(call)
                # If write-behind has lost answered calls, the next new call raises `ChangesLost`. No caller would get
                # that error from a delivery, or from our own commit after `__ray_call__`, whose method has no name.
                if self._crashes.loss is not None and recorded is None and method.name and not method.is_delivery:
                    self._crashes.raise_loss(f"this call of {call.name}", is_in_doubt=call.earlier_runs.may_have_part)
                _require_runnable(call, arguments)
                assert arguments is not None
                if self._crashes.is_restarted and (
                    deadly := self._crashes.before_body(call, method.name, has_progress=recorded is not None)
                ):
                    return BodyEnding(failure=deadly), live.checkpoint(call)
                if call.items is not None:
                    call.items.is_first_run = recorded is None and not method.may_run_again_after_items
                began_s = time.monotonic()
                ending = await self._run_body(waiter, live, method, call, arguments)
                took_s = time.monotonic() - began_s
                # Even a call without changes needs a record, if it replaces an earlier one or is a `once` call.
                is_recorded = recorded is not None or (method.once_by is not None and ending.failure is None)
                is_recorded |= call.items is not None and call.items.is_recorded
                # A generator that has sent an item has checked, for that item, that this process owns the state.
                is_stale = (method.is_stale and not call.needs_commit) or call.has_sent_items
                checkpoint = live.end_call(call, ending, is_recorded=is_recorded, is_stale=is_stale)
                if live.is_costly_to_pickle:
                    self._sharing.note_call(method, took_s, ending, writes=call.has_changed or bool(checkpoint.shared))
                return ending, checkpoint
            finally:
                live.close_call(call)
                scheduler.leave()

    def _may_have_sent_items(self, live: LiveObject, method: Method) -> bool:
        """Whether this is the retry of a stream whose record a deletion or a copy may have removed."""
        needs_record = method.is_generator and not method.may_run_again_after_items
        return needs_record and live.current.may_lack_records and self._host.is_retry()

    def _is_too_late(self, live: LiveObject, call: ActorCall) -> bool:
        """Whether this call of an entity may be a retry whose record has expired (commit/expiring_calls.py)."""
        has_task_id = call.id is not None and call.arguments is None
        return has_task_id and (sent_s := self._host.sent_s()) is not None and live.committer.may_have_forgotten(sent_s)

    async def _run_body(
        self, waiter: CallWaiter, live: LiveObject, method: Method, call: ActorCall, arguments: Arguments
    ) -> BodyEnding:
        """Runs the user's method, and returns a copy of its ending, which later calls cannot change."""
        call.begin_body()
        live.running.add(call)
        try:
            with live.scheduler.hold() if method.runs_alone else contextlib.nullcontext():
                result = method.function(live.actor, *arguments[0], **arguments[1])
                if method.is_generator:
                    return (await StreamBody(live, waiter, call, result).run()).copy()
                if method.is_async:
                    result = await live.scheduler.run_body(result)
            if type(result) in SCALARS:
                return BodyEnding(result)
            if discard_coroutine(result):  # it would run after the commit, and beside other calls
                raise InvalidArgument(
                    f"{call.name} has returned a coroutine, which has not run: give its decorator an `async def` "
                    "wrapper that awaits the method"
                )
            if type(result) in (GeneratorType, AsyncGeneratorType):
                raise InvalidArgument(
                    f"{call.name} has returned a generator, which would run after the call's commit: let the method, "
                    "and the wrapper of each decorator on it, `yield` the items instead"
                )
        except ObjectDiscarded:
            return BodyEnding(failure=call.error())
        except BaseException as failure:
            if isinstance(failure, Exception) and live.is_send_error(failure):
                live.undo(call, failure)
            if not is_a_crash(failure):
                return BodyEnding(failure=failure).copy()
            live.committer.close()
            raise
        finally:
            call.measured.body_ended()
        return BodyEnding(result).copy()

    # -- for write-behind (answering_early.py). Without it, every answered call is committed already -------------------

    async def confirm(self, waiter: CallWaiter, object_id: str | None) -> str | None:
        """Serves `kv.committed`. The entry passes None, and gets the id of the object. The exit passes that id. Raises
        `ChangesLost`."""
        return None

    async def commit_answered(self, waiter: CallWaiter) -> None:
        """Returns when no answered call awaits its snapshot or its commit."""

    def before_exit(self) -> None:
        """Commits the answered calls, within `timeout_s`. Later calls wait for their commit."""


_STOPS: Final = (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit)
"""A call that ends with one of these never runs again."""


def _may_run_again(call: ActorCall, recorded: RecordedEnding) -> bool:
    """Whether a call runs although it has a record, because Ray's `retry_exceptions` repeats it under its old id.

    Only the process that has raised the exception knows that this is such a retry, and not a repeat after a lost
    answer."""
    return recorded.was_raised and call.arguments is None and not call.is_duplicate


def _note_raised(live: LiveObject, call: ActorCall, ending: BodyEnding) -> None:
    """Marks the call's committed record if this process is about to raise its exception, for `_may_run_again`."""
    # A call of an entity never has `retry_exceptions`. Its repeat comes from a host that has forwarded it, and died.
    if ending.failure is not None and call.id is not None and not live.current.is_entity:
        recorded, is_committed = live.committer.find(call.id)
        if recorded is None or not is_committed:
            return
        if recorded.kind == "raised" and (call.stage.has_run or recorded.data):
            recorded.was_raised = True


def _require_runnable(call: ActorCall, arguments: Arguments | None) -> None:
    """Raises if an undone call cannot run again: it has no copy of its arguments, or a part of it may be committed and
    it has no id, so no record could tell."""
    if arguments is None or (call.id is None and call.earlier_runs.may_have_part):
        raise _final_error(call)


def _too_late(name: str) -> Interrupted:
    return Interrupted(
        f"this call of {name} was sent so long ago that the record of an earlier attempt may have expired, so it was "
        "not run: read the entity's state before you call again. If the call is new, check that the clocks of the "
        "cluster's nodes agree"
    )


def _final_error(call: ActorCall) -> Exception:
    error = call.error()
    call.log_final_error(error)
    return error
