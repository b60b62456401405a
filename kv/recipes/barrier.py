"""Distributed barriers, like `threading.Barrier`: callers (*parties*) wait until a given number of them has arrived.

This is the client's side. Each party is a lease in the barrier's wait queue in the store; wait_queue.py does the
waiting.

A barrier opens in two steps. First all parties arrive, and the wait queue is *complete*. The store then notifies the
parties, and each *confirms* that it is still present: at a barrier, asking for one's position is that confirmation. The
last confirmation opens the barrier. `_Barrier` overrides the steps of `WaitQueue` that differ from a lock's.

A lock that is granted after its caller gave up can be released again, but the opening of a barrier cannot be undone. So
a party that cannot find out whether it was counted raises an error with the outcome "unknown", and never joins the next
round automatically.
"""

from __future__ import annotations

import asyncio
import math
import threading
from typing import Any, Final, Self

from raft_actors.client.timeouts import USE_DEFAULT, UseDefault
from raft_actors.common.checks import WAIT, checked
from raft_actors.errors import OperationError, Timeout
from raft_actors.kv.calls import LoopWaiter, TimedRequest, awaited, blocking
from raft_actors.kv.errors import LeaseEnded
from raft_actors.kv.protocol import lease_requests, name_requests
from raft_actors.kv.protocol.commands import encode_name
from raft_actors.kv.protocol.leases import BARRIER, PARTY_SILENCE_MS_MAX, ContenderRole
from raft_actors.kv.protocol.names import NameKind
from raft_actors.kv.protocol.requests import Fence, StoreRequest
from raft_actors.kv.protocol.results import WaitPosition
from raft_actors.kv.recipes.handle import AsyncWithSettings, WithSettings, spanned
from raft_actors.kv.recipes.lease import HeldLease
from raft_actors.kv.recipes.wait_queue import Acquisition, WaitQueue, one_timeout

CONFIRM_S: Final = 2.0
"""Seconds that the last party gives the others to confirm their presence, however short its own wait is."""
HEARTBEAT_S: Final = PARTY_SILENCE_MS_MAX / 1000 / 4
"""Seconds between a party's renewals once all have arrived. The renewal thread sends them, so a party whose event loop
is busy stays counted. Otherwise two such parties might never confirm close enough together."""
MAY_HAVE_OPENED: Final = "the barrier may have opened with this party counted, and if so the other parties have passed"


class BarrierTimeout(Timeout, threading.BrokenBarrierError, asyncio.BrokenBarrierError):
    """A `Timeout` that is also the `BrokenBarrierError` of `threading` and `asyncio`. Other parties keep waiting."""


class BarrierResult(int):
    """The result of passing a barrier: an int, the party's rank.

    As with `threading.Barrier`, `barrier.wait() == 0` is true for exactly one party in each round.
    """

    number: int
    """Identifies the round: equal for all its parties, and different for every other round."""

    def __new__(cls, rank: int, number: int) -> Self:
        result = super().__new__(cls, rank)
        result.number = number
        return result

    @property
    def rank(self) -> int:
        """The caller's position among the parties, from 0, in order of arrival."""
        return int(self)

    def __repr__(self) -> str:
        return f"BarrierResult(rank={self.rank}, number={self.number})"

    __str__ = int.__repr__

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.rank, self.number)


class _Barrier(WaitQueue):
    """Base class of `Barrier` and `AsyncBarrier`."""

    _kind, _role = NameKind.BARRIER, ContenderRole.PARTY
    _timeout_class = BarrierTimeout

    async def _enter(self, attempt: Acquisition, *, waits: bool) -> WaitPosition | None:
        if (position := await super()._enter(attempt, waits=waits)) is not None:
            # Remember the number of parties: unless it was configured, the store forgets it between two rounds.
            self._adopted = {"parties": position.permits}
            if position.is_complete:
                attempt.deadline = max(attempt.deadline, self._calls.deadline(CONFIRM_S))
        return position

    async def _ask_position(self, attempt: Acquisition) -> WaitPosition:
        position = await super()._ask_position(attempt)
        attempt.lease.renew_at_least_every(HEARTBEAT_S if position.is_complete else math.inf)
        return position

    async def _begin_holding(self, attempt: Acquisition) -> None:
        """A party holds nothing: one that learns of the opening late, or was cancelled meanwhile, has still passed."""

    def _start_over(self, attempt: Acquisition) -> None:
        super()._start_over(attempt)
        if attempt.may_be_granted and not self._leases.is_ending:  # a closing client raises its own error
            raise LeaseEnded(
                f"this party was cut off from the barrier {self._name!r} and lost its lease while the barrier may "
                "have been opening: check whether the other parties have passed before you wait again"
            )

    def _describe(self, attempt: Acquisition, failure: BaseException) -> None:
        if not attempt.may_be_granted:
            super()._describe(attempt, failure)
        elif isinstance(failure, OperationError):
            failure.outcome = "unknown"
            failure.add_note(MAY_HAVE_OPENED)
        elif isinstance(failure, asyncio.CancelledError | KeyboardInterrupt):
            failure.__notes__ = [MAY_HAVE_OPENED]

    def _position_request(self, lease_id: int) -> StoreRequest[WaitPosition]:
        return lease_requests.confirm(lease_id, self._name)

    def _notified_name(self, lease_id: int) -> bytes:
        return BARRIER + encode_name(self._name)

    def _obstacle(self) -> str:
        parties = {**self._settings, **self._adopted}.get("parties", "all parties")
        return f"fewer than {parties} arrived at the barrier {self._name!r}"


def _leave(lease: HeldLease, position: WaitPosition) -> BarrierResult:
    """Releases the lease of a party that has passed, and returns the result of its `wait`."""
    lease.abandon()
    return BarrierResult(position.before_count, position.cohort)


class Barrier(_Barrier, WithSettings):
    """A barrier, from `store.barrier(name)`. Callers (parties) wait at it until all of them have arrived.

    When the last party arrives, every party confirms that it is still present. So a party that has given up is not
    counted, and a restarted process is counted once. The barrier never counts a party that has been dead, frozen or cut
    off from the store for more than 2 s. It can be reused immediately after it opens.

    After a stall of `ttl_s`, the same `wait` rejoins as the latest arrival. But if the party had seen all parties
    arrive, or its last request went unanswered, the others may have passed, so its `wait` raises `LeaseEnded` with the
    outcome `"unknown"`.

    Example:
        rank = store.barrier("trainers", parties=4).wait(timeout_s=600)
    """

    @blocking
    @checked(timeout=WAIT, timeout_s=WAIT)
    @spanned("barrier wait")
    async def wait(
        self, timeout: float | UseDefault | None = USE_DEFAULT, *, timeout_s: float | UseDefault | None = USE_DEFAULT
    ) -> BarrierResult:
        """Waits until all parties have arrived.

        Args:
            timeout: The same as `timeout_s`, under the name that `threading.Barrier` uses.
            timeout_s: Seconds to wait for the other parties, or None for no limit. With 0, the call passes only if all
                others are already waiting. Defaults to the barrier's timeout. However short the timeout is, the last
                party gives the others 2 s to confirm, and the store has the client's timeout to answer.

        Returns:
            This party's rank, an int from 0 in order of arrival. Its `number` identifies the round.

        Raises:
            Timeout: The other parties did not arrive in time, and this party was not counted. The error is also a
                `threading.BrokenBarrierError`. If its outcome is "unknown", the store did not answer.
            LeaseEnded: This party lost its lease while the barrier may have been opening. The outcome is "unknown".
            InvalidArgument: This object's `parties` differs from the stored number, or neither of them is set.
        """
        return await self._acquire(one_timeout(timeout, timeout_s), _leave)

    @blocking
    @checked()
    async def configure(
        self, *, parties: int, fence: Fence = USE_DEFAULT, timeout_s: float | UseDefault | None = USE_DEFAULT
    ) -> None:
        """Changes the number of parties for all callers, including those that wait now. It is stored until `delete`.

        Args:
            parties: The number of callers that must arrive from now on.
            fence: A further lock, permit or claim that must still be held, or None for no fence. See `Client.put`.
            timeout_s: Timeout in seconds, or None for no limit. Defaults to the client's timeout.
        """
        await self._configure(fence, timeout_s, parties=parties)

    @blocking
    @checked()
    def delete(
        self, *, fence: Fence = USE_DEFAULT, timeout_s: float | UseDefault | None = USE_DEFAULT
    ) -> TimedRequest[bool]:
        """Deletes the stored number of parties. The next caller that passes `parties` sets it. Waiting parties remain.

        Args:
            fence: A further lock, permit or claim that must still be held, or None for no fence. See `Client.put`.
            timeout_s: Timeout in seconds, or None for no limit. Defaults to the client's timeout.

        Returns:
            Whether the store had a number of parties for this barrier.
        """
        return name_requests.forget(self._kind, self._name).fenced(fence), timeout_s


class AsyncBarrier(_Barrier, AsyncWithSettings):
    """A `Barrier` for coroutines."""

    _waiter_class = LoopWaiter
    wait = awaited(Barrier.wait)
    configure = awaited(Barrier.configure)
    delete = awaited(Barrier.delete)
