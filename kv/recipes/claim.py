"""A claimed item of a queue: a lease that ends by an acknowledgement, or gives its item back.

See also: claiming (queue.py), the life cycle of a lease (lease.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

from raft_actors.errors import Overloaded, TooManyCallbacks
from raft_actors.kv.calls import LoopWaiter, ThreadWaiter, Waiter
from raft_actors.kv.errors import ClaimLost, KVError
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.leases import encode_for_lease
from raft_actors.kv.recipes.lease import AsyncLease, BaseLease, HeldLease, Lease, Leases


class BaseClaim(BaseLease):
    """What `Claim` and `AsyncClaim` have in common."""

    _held: HeldClaim
    _is_fence = True

    @property
    def value(self) -> Any:
        """The item's value. Every access decodes it again, a pickle too."""
        return self._held.decode()

    @property
    def tries(self) -> int:
        """How often the item was claimed, this time included."""
        return self._held.tries


class Claim(BaseClaim, Lease):
    """An item of a queue that this process works on. `Queue.claim` returns it, and `value` is the item.

    No other consumer gets the item while the claim lasts. If this process dies, the claim expires and the next consumer
    gets the item. Pass the claim as `fence=` to a write, and the write fails if the claim has ended.

    This process renews the claim until `ack()`, `release()`, the end of its `with` block, or the garbage collection of
    this object. A block that ends without an exception acknowledges the item; any other gives it back.

    Example:
        while job := store.queue("jobs").claim(timeout_s=60):
            with job:
                store.put(f"results/{job.value}", work(job.value), fence=job)
    """

    def ack(self, *, timeout_s: float | None = None) -> None:
        """Removes the item as done.

        Args:
            timeout_s: Seconds to wait for the store; by default the client's.

        Raises:
            ClaimLost: It is too late, and another consumer may process the item, too.
        """
        calls = self._held.leases.calls
        calls.run(self._held.ack(ThreadWaiter(calls), timeout_s))

    def release(self) -> None:
        """Gives the item back, for the next consumer. The try counts."""
        self.end()

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        """Acknowledges the item, or gives it back after an exception. Raises `ClaimLost` if the claim was lost."""
        try:
            if failure is None and self._held.should_renew():
                self.ack()
        finally:
            super().__exit__(kind, failure, traceback)


class AsyncClaim(BaseClaim, AsyncLease):
    """A `Claim` for a coroutine. If it is lost, the body of its block is cancelled, which raises `ClaimLost`."""

    async def ack(self, *, timeout_s: float | None = None) -> None:
        """Like `Claim.ack`."""
        await self._held.ack(LoopWaiter(self._held.leases.calls), timeout_s)

    async def release(self) -> None:
        """Like `Claim.release`."""
        await self.end()

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        try:
            if failure is None and self._held.should_renew():
                await self.ack()
        finally:
            await super().__aexit__(kind, failure, traceback)


class HeldClaim(HeldLease):
    """The lease of a claim, with its item."""

    loss_class = ClaimLost
    is_kept = False  # a consumer that raises outside a `with` block must not keep the item from others

    def __init__(self, leases: Leases, ttl_s: float, queue: str) -> None:
        super().__init__(leases, ttl_s)
        self.value: Encoded | None = None
        self.tries = 0
        self.is_unreadable = False
        """Whether decoding the value failed."""
        self._queue = queue
        self._ack: Future[int] | None = None

    def decode(self) -> Any:
        assert self.value is not None, "a claim without its item"
        return self.leases.requests.decode(self.value)

    def unused_command(self, lease_id: int) -> bytes:
        """Returns the command that ends an unused claim. The try counts only if the item is unreadable."""
        return super().unused_command(lease_id) if self.is_unreadable else encode_for_lease(Opcode.UNCLAIM, lease_id)

    async def ack(self, waiter: Waiter, timeout_s: float | None) -> None:
        """Acknowledges the item. The store decides if it is too late: a claim may outlive its TTL in an outage."""
        if not self.should_renew():
            raise self.ended_error()
        request = self.leases.requests.acknowledge(self.id)
        with self.acknowledging():
            try:
                self._ack = self.leases.calls.submit(request, timeout_s)
                await waiter.result(self._ack)
            except Overloaded:  # other callers' load must not cause a second delivery (hazards.md#starved-renewal)
                request.is_urgent = True
                self._ack = self.leases.calls.submit(request, timeout_s)
                await waiter.result(self._ack)

    def put_again(self) -> None:
        """Enqueues the item again if its acknowledgement succeeds, because no consumer received it. Does not wait."""

        def enqueue(acknowledged: Future[int]) -> None:
            if acknowledged.exception() is None and self.value is not None:
                self.leases.calls.submit(self.leases.requests.enqueue(self._queue, [self.value], 0), None)

        if self._ack is not None:
            with contextlib.suppress(TooManyCallbacks):
                self._ack.add_done_callback(enqueue)

    @contextlib.contextmanager
    def acknowledging(self) -> Iterator[None]:
        """Wraps an acknowledgement. A renewal may report the claim as ended before the answer arrives, which is not a
        loss. Renewal stops after an unknown outcome: the item is either done or goes to another consumer."""
        self.mark_released()
        try:
            yield
        except KVError as failure:
            if failure.outcome == "unknown" or isinstance(failure, ClaimLost):
                self.mark_ended()
            else:
                self.mark_release_refused()
            raise
        except BaseException:
            self.mark_ended()
            raise
        self.mark_ended()
        self.mark_settled()
