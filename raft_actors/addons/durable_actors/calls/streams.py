"""Runs a generator method of a durable actor (a *stream*), and commits before each item leaves.

For example, a method runs `self.position += 1` and then `yield row`. `StreamBody` runs the generator up to the `yield`,
commits the new position, and only then hands `row` to the consumer, which is usually Ray (generators.py). Other calls
may run between two items. Apart from this loop, a stream takes the path of every call (instance.py).

Suppose that a method yields a model's tokens, and its process dies after three of them. If Ray's retry ran the method,
the caller would get the rest of another answer. So the first item waits for the commit of a *partial* record, which
says that the call has begun and not ended. That holds even if the stream has changed nothing. A retry that finds a
record raises `Interrupted`.

Further rules of a stream:

- No other call runs at a `yield` while a sync generator holds a lock.
- A generator that another method iterates over is part of that method's call. A method that returns a generator,
  instead of yielding, raises `InvalidArgument`.
- A stream without changes commits before its first item and at its end. After a crash, Ray may drop unfetched items.
- If a full store rejects the stream's change, it raises `StoreFull`, or `Interrupted` if an earlier change was
  committed.
- With `kv.resumable` or `kv.stale`, a stream that has changed nothing takes no commit, runs again after a crash, and
  raises `Conflict` if the actor reloads its state.
- The caller can get items of two runs in three cases: the second run of such a stream differs from the first,
  `retry_exceptions` retries the stream, or a crash follows a deletion or a copy in mid-stream. In the last case, a sync
  actor whose new process is the first to load the replaced state raises `Interrupted` instead.

Ray drops a repeat's ordinary error like an item, which would look like a normal end. So unless a run is certainly the
first to send items, its error fails the whole Ray task. A host treats every error of a stream that way.

To find changes, each `yield` pickles the attributes, and every table entry or list item that an open call has read. So
a chat that reads its history and yields 100 tokens pickles that history 100 times. Store such entries as `bytes`, which
are not pickled again.

A cancelled stream runs its `finally` blocks, and commits their changes. A `yield` inside `kv.atomic` raises
`DurableActorError`.
"""

from __future__ import annotations

import time
from typing import Any, Final

from raft_actors.addons.durable_actors.calls.generators import emit
from raft_actors.addons.durable_actors.calls.progress import letting_others_run
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.monitoring.measuring import COMMIT, WAIT
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.endings import REGULAR_EXCEPTIONS, BodyEnding
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter
from raft_actors.kv.errors import DurableActorError

OWNER_CHECK_EVERY_S: Final = 1.0
"""Seconds after which a stream that changes nothing checks again that no later actor has taken the state."""


class StreamBody:
    """Runs the user's generator, sync or async. The call holds the actor's mutex when `run` begins and when `run` ends.

    A `BodyEnding` holds a value or an exception: the generator's result, or the consumer's *reply* to an item. Its
    `pass_to` sends the value into the generator, or throws the exception in. A plain `next` replies None."""

    def __init__(self, live: LiveObject, waiter: CallWaiter, call: ActorCall, generator: Any) -> None:
        assert call.method is not None
        assert call.stream is not None
        self._live = live
        self._waiter = waiter
        self._call = call
        self._generator = generator
        self._method = call.method
        self._progress = call.stream
        """Whether the call has sent an item, and whether it has a partial record, which its end has to replace."""
        self._next_owner_check_s = 0.0
        """From this time on, by the monotonic clock, the next item checks that this process still owns the state."""

    async def run(self) -> BodyEnding:
        """Delivers all items, and returns the generator's result. If the consumer closes the stream early, the returned
        ending holds the `GeneratorExit`. An exception of the generator is raised."""
        # Registers the open stream. For example, a dirty check looks in the generator for the locks that it holds.
        self._live.scheduler.generators[self._call] = self._generator
        self._progress.has_partial_record = False  # if an earlier run was undone, so was its partial record
        try:
            reply = BodyEnding()
            while not isinstance(reply.failure, GeneratorExit):
                try:
                    if self._method.is_async:
                        step = reply.pass_to(self._generator.asend, self._generator.athrow)
                        # `run_body` releases the mutex at the method's awaits, and returns with the mutex.
                        item = await self._live.scheduler.run_body(step)
                    else:
                        item = reply.pass_to(self._generator.send, self._generator.throw)
                except (StopIteration, StopAsyncIteration) as end:
                    return BodyEnding(getattr(end, "value", None))  # an async generator returns no value
                try:
                    reply = await self._commit_and_emit(item)
                except REGULAR_EXCEPTIONS:  # any `Exception`, a cancellation, Ctrl-C or `SystemExit`
                    await self._close()
                    raise
            await self._close()
            return reply
        finally:
            del self._live.scheduler.generators[self._call]

    async def _commit_and_emit(self, item: Any) -> BodyEnding:
        """Commits the state that the item shows, hands the item over, and returns the consumer's reply: the value that
        the consumer sends into the generator, or the exception that it throws in."""
        live = self._live
        call = self._call
        if call.open_blocks:
            raise DurableActorError(
                f"{call.name} yields inside a kv.atomic block, so the item would show changes that are not committed: "
                "move the `yield` after the block"
            )
        objection = live.objection_to_answer(call)  # such as that another call is deleting the entity
        if objection is not None:
            try:
                raise objection
            finally:
                del objection  # its traceback holds this frame, and such a cycle would keep the discarded object
        # The item may refer to the actor's state, which other calls can change before the item leaves.
        item = BodyEnding(item).copy().result
        checkpoint = self._checkpoint_for_item()
        reply = None  # stays None if the commit fails, so that the item does not leave
        # Other calls may have the mutex during both waits. `in_phase` only measures the time, for monitoring.
        async with letting_others_run(live, self._waiter, call):
            with call.in_phase(COMMIT):
                may_send = checkpoint is None or await live.committer.wait(self._waiter, checkpoint)
            if may_send:
                self._progress.has_sent_item = True
                with call.in_phase(WAIT):
                    reply = await emit(item)
        # `call.error()` is usually `Interrupted` if a part of the call is committed, and otherwise the commit's error.
        if reply is None:
            raise call.error()
        # Another call's commit may have failed while the consumer had the item. The generator's `self` is then a
        # discarded object, so the stream cannot continue. A consumer that closes the stream needs no further item.
        is_closed_by_consumer = isinstance(reply.failure, GeneratorExit)
        if live.is_discarded and not is_closed_by_consumer:
            raise call.error()
        return reply

    def _checkpoint_for_item(self) -> StateCheckpoint | None:
        """Runs a dirty check, and returns the checkpoint that has to be committed before the next item may leave.
        Returns None if the item may leave at once, which only write-behind allows."""
        live = self._live
        call = self._call
        # Only the first item needs the partial record. A call without an id is never repeated, and a `kv.resumable` or
        # `kv.stale` generator promises that a second run yields the same items.
        needs_record = (
            call.id is not None and not self._progress.has_sent_item and not self._method.may_run_again_after_items
        )
        if needs_record:
            self._progress.has_partial_record = True
            live.add_partial_record(call)
        live.find_changes(call)
        if needs_record and not call.has_changed:
            # If a full store rejects the next commit, the state is still untouched. This flag then lets the call raise
            # `StoreFull` instead of `Interrupted`.
            call.begins_with_record_only = True

        # From time to time, even an item without changes compares the head key, to see if this process owns the state.
        # A `kv.stale` method may answer from old state, and so needs no such check.
        skips_owner_check = self._method.is_stale or time.monotonic() < self._next_owner_check_s
        if not skips_owner_check:
            self._next_owner_check_s = time.monotonic() + OWNER_CHECK_EVERY_S

        if not needs_record and live.may_send_uncommitted(call, skips_owner_check=skips_owner_check):
            return None
        return live.checkpoint(call, skips_owner_check=skips_owner_check)

    async def _close(self) -> None:
        """Runs the generator's `finally` blocks as part of the call."""
        if self._method.is_async:
            await self._live.scheduler.run_body(self._generator.aclose())
        else:
            self._generator.close()
