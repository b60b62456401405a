"""Commits a durable actor's changes while a long method is still running, and lets other calls run meanwhile.

For example, a sync `@kv.resumable` method loops over 1,000 files, with a `kv.atomic` block for each. `commit_block`
commits at the end of each block, so a crash loses only the current file's work. A generator method commits before each
item in a similar way (streams.py).

The method waits for such a commit without the actor's mutex (`letting_others_run`), so a `stop()` call can reach a
loop.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.monitoring.measuring import COMMIT, WAIT
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter


class ObjectDiscarded(BaseException):
    """Stops a sync method whose object was discarded, so that its changes can no longer be saved.

    This is no `Exception`, because an `except Exception` in the user's loop must not catch it."""


async def commit_block(live: LiveObject, call: ActorCall) -> None:
    """Commits what a sync resumable call has changed so far. atomic_blocks.py calls this at the end of an outermost
    `kv.atomic` block. Raises `ObjectDiscarded` if the object can commit nothing more."""
    # If the store is down, its error is put into `failure` of the `ActorCall` that waits for the checkpoint. The
    # resumable call should not fail, but run again once the store is back. So a pseudo-call, `block`, waits instead.
    block = ActorCall(call.name)
    waiter = Blocking()
    live.find_changes(block)  # the dirty check, which discards the object if a value cannot be saved
    checkpoint = live.checkpoint(block, skips_owner_check=True)  # without changes, do not contact the store
    # A sync method on the actor's event loop keeps the mutex: no other call could run while it blocks that loop.
    blocks_the_loop = live.is_async and not waiter.may_call_store
    async with contextlib.nullcontext() if blocks_the_loop else letting_others_run(live, waiter, call):
        # `in_phase` only measures the time. `reading_failure` resets `block.failure` afterwards, so that the error does
        # not keep a discarded object in memory.
        with call.in_phase(COMMIT), block.reading_failure():
            await live.committer.wait(waiter, checkpoint)
    if live.is_discarded or live.committer.is_closed:
        raise ObjectDiscarded


@contextlib.asynccontextmanager
async def letting_others_run(live: LiveObject, waiter: CallWaiter, call: ActorCall) -> AsyncIterator[None]:
    """Releases the actor's mutex during the `with` block. Call this directly after a dirty check.

    There is one exception. Suppose that a sync method holds one of the actor's `threading` locks. Another call could
    take the mutex, block on that lock, and never give the mutex back. So a method that runs alone keeps the mutex while
    such a lock is held."""
    scheduler = live.scheduler
    if scheduler.is_in_hold() and live.has_held_lock():  # the method runs alone, and a lock is held
        if scheduler.mutex.is_contended_for_long():
            warn_once(
                "%s cannot let the waiting calls run, because a lock of the actor is held: release the lock before "
                "each `yield`, and take it inside `with kv.atomic(self):` instead of around that block",
                call.name,
            )
        try:
            yield
        finally:
            # A stream continues in the thread that has asked for its next item. Tell the scheduler which thread that
            # is.
            scheduler.begin_step()
        return
    hold = scheduler.pause()  # releases the mutex; with `hold`, a method that ran alone does so again after `resume`
    try:
        yield
    finally:
        try:
            with call.in_phase(WAIT):
                await scheduler.resume(waiter, hold)
        finally:
            # If the mutex could not be acquired again, the rest of the method runs beside another call. Closing the
            # committer discards the object, so that none of those changes is saved.
            if not scheduler.holds_mutex():
                live.committer.close()
