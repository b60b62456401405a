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

from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.monitoring.measuring import COMMIT, WAIT
from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.kv.durable_actors.scheduling.waiting import Blocking, CallWaiter


class ObjectDiscarded(BaseException):
    """Ends a sync body whose changes can no longer be saved. A loop's `except Exception` must not catch this."""


async def commit_block(live: LiveObject, call: ActorCall) -> None:
    """Commits what a sync resumable call has changed so far. Raises `ObjectDiscarded`."""
    # The block waits as a call of its own. An outage then fails only the block, and the real call can resume later.
    block, waiter = ActorCall(call.name), Blocking()
    live.find_changes(block)
    checkpoint = live.checkpoint(block, is_stale=True)  # stale: with nothing to save, the store is not asked
    # A sync method on the actor's event loop keeps the mutex: no other call could run while it blocks that loop.
    blocks_the_loop = live.is_async and not waiter.may_call_store
    async with contextlib.nullcontext() if blocks_the_loop else letting_others_run(live, waiter, call):
        with call.in_phase(COMMIT):
            await live.committer.wait(waiter, checkpoint)
    if live.is_discarded or live.committer.is_closed:
        raise ObjectDiscarded


@contextlib.asynccontextmanager
async def letting_others_run(live: LiveObject, waiter: CallWaiter, call: ActorCall) -> AsyncIterator[None]:
    """Releases the actor's mutex during the `with` block. Call this directly after a dirty check.

    Sync code keeps the mutex if one of the actor's `threading` locks is held. Otherwise another call could take the
    mutex, wait for that lock, and never give the mutex back."""
    scheduler = live.scheduler
    if scheduler.is_alone() and live.has_held_lock():
        if scheduler.mutex.is_contended_for_long():
            warn_once(
                "%s cannot let the waiting calls run, because a lock of the actor is held: release the lock before "
                "each `yield`, and take it inside `with kv.atomic(self):` instead of around that block",
                call.name,
            )
        try:
            yield
        finally:
            scheduler.begin_step()  # another thread may have asked for a stream's next item
        return
    hold = scheduler.pause()
    try:
        yield
    finally:
        try:
            with call.in_phase(WAIT):
                await scheduler.resume(waiter, hold)
        finally:
            if not scheduler.holds_mutex():  # the rest of the body would run beside another call
                live.committer.close()
