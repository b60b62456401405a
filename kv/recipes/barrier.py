"""Barriers: wait queues that let `parties` contenders pass together.

See also: entering a wait queue and waiting in it (lock.py), and when a barrier opens (kv/server/leases.py).
"""

from __future__ import annotations

from typing import NamedTuple

from raft_actors.kv.calls import LoopWaiter, awaited, blocking
from raft_actors.kv.protocol.leases import BARRIER
from raft_actors.kv.protocol.requests import StoreRequest
from raft_actors.kv.protocol.results import WaitPosition
from raft_actors.kv.recipes.lease import HeldLease
from raft_actors.kv.recipes.lock import WaitQueue


class BarrierResult(NamedTuple):
    """The result of passing a barrier."""

    rank: int
    """The caller's position among the parties, from 0, in order of arrival."""
    number: int
    """Identifies the round: equal for all its parties, and higher than for any earlier round."""


class _Barrier(WaitQueue):
    """Base class of `Barrier` and `AsyncBarrier`."""

    def _seconds(self, timeout_s: float | None) -> float:
        return self._calls.seconds(self._timeout_s if timeout_s is None else timeout_s)

    def _enter_request(self) -> StoreRequest[WaitPosition]:
        return self._requests.enter(self._name, self._ttl_s, self._permits, self._leases.holder(), is_barrier=True)

    def _position_request(self, lease_id: int) -> StoreRequest[WaitPosition]:
        return self._requests.confirm(lease_id)

    def _stored_name(self) -> bytes:
        return BARRIER + super()._stored_name()

    def _obstacle(self) -> str:
        return f"fewer than {self._permits} came to the barrier {self._name!r}"

    async def _begin_holding(self, lease: HeldLease, until_s: float) -> None:
        """A party holds nothing, so the local clock does not count: one that learns of it late has still passed."""
        lease.require_alive()


def _leave(lease: HeldLease, position: WaitPosition) -> BarrierResult:
    lease.abandon()
    return BarrierResult(position.before_count, position.cohort)


class Barrier(_Barrier):
    """Holds its parties until all of them have arrived.

    When the last party arrives, all confirm their presence. So a process that gives up, crashes or freezes while
    waiting does not count, and a restarted process counts once. The barrier can be reused at once.

    Example:
        rank, number = store.barrier("trainers", parties=4).wait(timeout_s=600)
    """

    @blocking
    async def wait(self, *, timeout_s: float | None = None) -> BarrierResult:
        """Waits for the other parties.

        Args:
            timeout_s: Seconds to wait; by default the barrier's.

        Returns:
            This party's `rank`, from 0 in order of arrival, and the `number` of the round.

        Raises:
            Timeout: The others did not come in time.
        """
        return await self._acquire(timeout_s, _leave)


class AsyncBarrier(_Barrier):
    """A `Barrier` for coroutines."""

    _waiter_class = LoopWaiter
    wait = awaited(Barrier.wait)
