"""Keeps a release or an acknowledgement behind its holder's writes, and reports those that have failed unread.

A release is urgent, so it would overtake unfinished writes, and the store would then reject them. It therefore follows
the calls that depend on the lease, and the writes that the holder has submitted since the grant.

A write's failure is recorded before the write counts as finished (client/submitted.py). So an acknowledgement that has
waited for a write also finds its failure.
"""

from __future__ import annotations

import contextlib
import math
from concurrent.futures import Future
from functools import partial

from raft_actors.client.futures import this_thread
from raft_actors.client.sender import GroupClient
from raft_actors.client.submitted import LEAVING_S, POLL_S, Work, report, take_error
from raft_actors.client.timeouts import UseDefault
from raft_actors.common.clock import TimeLimit
from raft_actors.common.generators import current_caller
from raft_actors.kv.calls import NEVER, Calls, Late, LoopWaiter, ThreadWaiter, Waiter, run
from raft_actors.network.disconnecting import postpone_abort


class HolderWrites(Work):
    """The writes in flight that depend on one lease.

    It also serves as a block around work that other code acknowledges, such as a Serve task's handler. Like that of a
    claim's block, its end waits for its submitted writes, unless it is cancelled, and raises an unread failure.
    """

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls.submitted.store)
        self._calls = calls

    def __enter__(self) -> None:
        self.begin_block()

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        run(self._end_block(ThreadWaiter(self._calls), failure))

    async def __aenter__(self) -> None:
        self.begin_block()

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        await self._end_block(LoopWaiter(self._calls), failure)

    async def _end_block(self, waiter: Waiter, failure: BaseException | None) -> None:
        self.is_in_block = False
        if isinstance(failure, Exception | None):
            await self.wait(waiter, NEVER, math.inf)
        if failure is not None:
            self.report(failure, is_redone=True)
        elif (unread := await self.take_failure(waiter, None)) is not None:
            raise unread

    def report(self, error: BaseException | None, *, is_redone: bool) -> None:
        """Raises this work's first unread failure, or notes it on `error`. See `submitted.report`."""
        if failed := self.failures():
            report(failed, current_caller(), error, is_redone=is_redone)

    def finished(self, client: GroupClient) -> Future[bytes]:
        """Returns a future that ends once the writes that are unfinished now have ended, with whatever outcome."""
        future = client.new_future()
        self.then(partial(future.deliver, b""))
        return future

    async def wait(self, waiter: Waiter, deadline: TimeLimit, silence_s: float) -> bool:
        """Waits for the writes that are unfinished now. Returns False at the deadline, or if no write has ended for
        `silence_s`: a write may have no timeout."""
        for submitted in filter(None, dict.fromkeys((self.store.writes, self.of_holder))):  # also the holder's
            self.follow(submitted, self._granted)  # even without a fence, they are a part of the holder's work
        if not self:
            return True
        postpone_abort()
        future, progress = self.finished(self._calls.shared.get()), None
        while progress != (progress := self.progress):
            with contextlib.suppress(Late):
                await waiter.result(future, min(deadline, self._calls.deadline(silence_s)))
            if future.done() or deadline.has_passed:
                break
        return future.done()

    async def take_failure(self, waiter: Waiter, timeout_s: float | UseDefault | None) -> Exception | None:
        """Returns the error that refuses this work's acknowledgement: that of its first write that has failed unread.

        A callback reads its future, so this first waits for those of the failed writes, for at most `LEAVING_S`. A
        callback cannot wait for those that are queued behind it, and leaves their writes to them.
        """
        own = getattr(this_thread.future, "write", None) if this_thread.is_in_callback else None
        if not (failed := self.failures(own)):
            return None
        if this_thread.is_in_callback:
            failed = [write for write in failed if write is own or not write.has_callback]
        deadline = waiter.calls.deadline(min(LEAVING_S, waiter.calls.resolve_s(timeout_s)))
        while any(write.has_callback for write in failed) and not (deadline.has_passed or this_thread.is_in_callback):
            await waiter.sleep(POLL_S)
            failed = self.failures()
        if (first := take_error(failed, current_caller())) is not None:
            first.add_note("Because of it, nothing was acknowledged.")
        return first
