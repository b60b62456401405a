"""Runs the `kv.atomic` blocks of a durable actor.

For example, a background thread runs `with kv.atomic(self): self.done += 1`. The thread belongs to no call whose end
would commit that change, so the block takes the actor's mutex, and commits at its own end.

    the block                                          class           the block's end
    `with`, in code without the mutex, like a thread   `AtomicBlock`   commits
    `async with`, in code that does not run alone      `AtomicBlock`   commits
    the outermost `with` of a sync resumable method    `InnerBlock`    commits, and lets other calls run
    any other `with` in code that has the mutex        `InnerBlock`    leaves the commit to the surrounding code
"""

from __future__ import annotations

import asyncio
import contextlib

from raft_actors.kv.durable_actors.calls.nested import begin_hold
from raft_actors.kv.durable_actors.calls.progress import commit_block
from raft_actors.kv.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.monitoring.measuring import COMMIT
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.kv.durable_actors.scheduling.call_errors import undone
from raft_actors.kv.durable_actors.scheduling.endings import REGULAR_EXCEPTIONS
from raft_actors.kv.durable_actors.scheduling.waiting import CallWaiter, Suspending


class InnerBlock:
    """One use of `with kv.atomic` by code that has the mutex already.

    In a sync method with `@kv.resumable`, such as a loop with one block for each file, the end of the outermost block
    commits (progress.py). Any other `InnerBlock` commits nothing: its changes are committed with those of the
    surrounding call or block."""

    def __init__(self, live: LiveObject) -> None:
        self._live = live
        call = live.scheduler.call
        self._call = call
        is_sync_resumable = call.method is not None and call.method.is_resumable and not call.method.is_async
        is_outermost_in_body = call.stage.has_run and not call.open_blocks
        self._commits = is_sync_resumable and is_outermost_in_body and live.scheduler.is_step_thread()
        """Whether this is the outermost block in the body of a sync resumable call, in that body's own thread."""
        if self._commits:
            call.has_entered_atomic = True
        call.open_blocks += 1

    async def end(self, failure: BaseException | None) -> None:
        """Ends the block, and commits if it is the outermost block of a sync resumable call. Raises `ObjectDiscarded`.

        `failure`: the exception with which the block has ended, if any. The block commits after an `Exception` too,
        unless that is an error of `kv.send` or `kv.enqueue`. It does not commit after other exceptions, such as
        Ctrl-C."""
        try:
            may_commit = isinstance(failure, Exception | None) and not self._live.is_outgoing_error(failure)
            if self._commits and self._call.is_open and may_commit:
                await commit_block(self._live, self._call)
        finally:
            self._call.open_blocks -= 1


class AtomicBlock:
    """One use of `kv.atomic` that takes the actor's mutex, keeps the mutex to the block's end, and then commits."""

    _hold: contextlib.ExitStack

    def __init__(self, live: LiveObject, waiter: CallWaiter, name: str) -> None:
        """`name`: the function that contains the block."""
        self._live = live
        self._waiter = waiter
        self._name = name

    async def begin(self) -> None:
        """Takes the mutex. Raises `Conflict` if the object is discarded."""
        self._hold = await begin_hold(self._live, self._waiter, self._name)
        self._live.scheduler.call.has_entered_atomic = True
        if self._live.is_discarded:
            self._hold.close()
            raise undone(is_in_doubt=False)

    async def end(self, failure: BaseException | None) -> None:
        """Ends the hold, and commits the block. `failure`: the exception with which the block has ended, if any.

        - No exception, or an ordinary one: a failed commit raises the store's error, or `Conflict`.
        - A cancellation, Ctrl-C or an exit: the block commits too, but a failed commit does not hide that exception.
        - An error of `kv.send` or `kv.enqueue`: no commit. The changes of background work are undone at once. Those of
          a call are undone at the call's end, unless the call catches the error.
        - Anything else, such as `GeneratorExit`: the block makes no commit."""
        block = ActorCall(self._name)  # stands for the block: a failed commit can leave its error in `block.failure`
        with self._hold:
            if failure is not None and not isinstance(failure, REGULAR_EXCEPTIONS):
                return
            if isinstance(failure, Exception) and self._live.is_outgoing_error(failure):
                call = self._live.scheduler.call
                if call.is_background:
                    self._live.undo(call, failure)
                return
            # To save a lock, a dirty check has to know which tasks are inside an `async with` of that lock
            # (state/objects/primitives.py). Python shows that only for a suspended task. So this task suspends, and a
            # new task runs the dirty check.
            if isinstance(self._waiter, Suspending):
                checkpoint = await asyncio.create_task(self._checkpoint(block))
            else:
                checkpoint = await self._checkpoint(block)
        with block.reading_failure(), self._live.scheduler.call.in_phase(COMMIT):
            is_committed = await self._live.committer.wait(self._waiter, checkpoint)
            if not is_committed and isinstance(failure, Exception | None):
                call = self._live.scheduler.call
                raise block.failure or call.failure or undone(is_in_doubt=call.commit.is_in_doubt)

    async def _checkpoint(self, block: ActorCall) -> StateCheckpoint:
        self._live.find_changes(block)
        # In a resumable call, a block without changes does not ask the store, so an outage cannot end the loop there.
        return self._live.checkpoint(block, skips_owner_check=self._live.scheduler.call.is_resumable)
