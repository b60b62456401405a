"""Runs the `kv.atomic` blocks of a durable actor.

For example, a background thread runs `with kv.atomic(self): self.done += 1`. The thread belongs to no call whose end
would commit that change, so the block takes the actor's mutex, and commits at its own end.

`kv.atomic` (decorator.py) chooses the class when the block is entered:

    the block                                          class           the block's end
    the outermost `with` of a sync resumable method    `InnerBlock`    commits, and lets other calls run
    any other `with` in code that has the mutex        `InnerBlock`    leaves the commit to the surrounding code
    `with`, in code without the mutex, like a thread   `AtomicBlock`   commits
    `async with`, in an ordinary async method or task  `AtomicBlock`   commits
    `async with`, inside a hold                        none            leaves the commit to the surrounding code

A *hold* keeps the mutex across awaits, as an outer `kv.atomic` block or a `@kv.exclusive` method does.
"""

from __future__ import annotations

import asyncio
import contextlib

from raft_actors.addons.durable_actors.calls.nested import begin_hold
from raft_actors.addons.durable_actors.calls.progress import commit_block
from raft_actors.addons.durable_actors.commit.checkpoint import StateCheckpoint
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.monitoring.measuring import COMMIT
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.call_errors import undone
from raft_actors.addons.durable_actors.scheduling.endings import REGULAR_EXCEPTIONS
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter, Suspending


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
        is_outermost_in_body = call.stage.has_run and not call.open_blocks  # `has_run`: the user's method has begun
        # A thread that has inherited the method's context also counts as having the mutex, but is no *step thread*.
        self._commits = is_sync_resumable and is_outermost_in_body and live.scheduler.is_step_thread()
        """Whether this is the outermost block in the body of a sync resumable call, in that body's own thread."""
        if self._commits:
            call.has_entered_atomic = True  # spares a long call the advice to commit more often
        call.open_blocks += 1

    async def end(self, failure: BaseException | None) -> None:
        """Ends the block, and commits if it is the outermost block of a sync resumable call. Raises `ObjectDiscarded`.

        `failure`: the exception with which the block has ended, if any. The block commits after an `Exception` too,
        unless that is an error of `kv.send` or `kv.enqueue`. It does not commit after other exceptions, such as
        Ctrl-C. Without a commit, the changes stay in memory, and are committed or undone with the rest of the call."""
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
        self._live.scheduler.call.has_entered_atomic = True  # only for warnings, as in `InnerBlock`
        if self._live.is_discarded:
            self._hold.close()
            raise undone(is_in_doubt=False)

    async def end(self, failure: BaseException | None) -> None:
        """Ends the hold, and commits the block. `failure`: the exception with which the block has ended, if any.

        - No exception, or an ordinary one: a failed commit raises the store's error, or `Conflict`.
        - A cancellation, Ctrl-C or an exit (the other `REGULAR_EXCEPTIONS`): the block commits too, as a method would.
          Unlike an `InnerBlock`, it may have no call around it that commits. A failed commit does not hide `failure`.
        - An error of `kv.send` or `kv.enqueue`: no commit. The changes of *background work*, which belongs to no open
          call, are undone at once. Those of a call are undone at the call's end, unless the call catches the error.
        - Anything else, such as `GeneratorExit`: no commit. The changes stay in memory, for the next dirty check."""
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
            if isinstance(self._waiter, Suspending):  # `async with`
                checkpoint = await asyncio.create_task(self._checkpoint(block))
            else:
                checkpoint = await self._checkpoint(block)
        # `reading_failure` resets `block.failure` afterwards, because its traceback would keep the discarded object
        # alive. `in_phase` only serves the metrics.
        with block.reading_failure(), self._live.scheduler.call.in_phase(COMMIT):
            is_committed = await self._live.committer.wait(self._waiter, checkpoint)
            if not is_committed and isinstance(failure, Exception | None):
                call = self._live.scheduler.call
                # A rejected commit gives its error to the calls that made the changes, or to `block` if no call did. If
                # neither has an error, the block was undone through no fault of its own, and raises `Conflict`.
                raise block.failure or call.failure or undone(is_in_doubt=call.commit.is_in_doubt)

    async def _checkpoint(self, block: ActorCall) -> StateCheckpoint:
        """Runs a dirty check, and queues the changes as a checkpoint for which `block` will wait."""
        self._live.find_changes(block)
        # A checkpoint without changes normally still checks that this process owns the state. A resumable call skips
        # that request, so that an outage of the store cannot end the call's loop there.
        return self._live.checkpoint(block, skips_owner_check=self._live.scheduler.call.is_resumable)
