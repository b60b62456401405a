"""Rate limiters. One command takes the tokens and says how long to wait for them."""

from __future__ import annotations

from typing import Any

from raft_actors.client.sender import TIMEOUT_S_MAX
from raft_actors.kv.calls import LoopWaiter, awaited, blocking
from raft_actors.kv.recipes.handle import Handle, Store


class _RateLimiter(Handle):
    """Base class of `RateLimiter` and `AsyncRateLimiter`."""

    def __init__(self, store: Store, name: str, per_s: float, burst: int | None) -> None:
        super().__init__(store)
        self._name = name
        self._per_s = per_s
        self._burst = burst

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._store, self._name, self._per_s, self._burst)


class RateLimiter(_RateLimiter):
    """Limits the rate of calls across all processes. Callers are served in order.


    Example:
        store.rate_limiter("llm", per_s=10).take()  # returns when the call may be made
    """

    @blocking
    async def take(self, count: int = 1, *, timeout_s: float | None = None) -> None:
        """Takes tokens, and waits until they are available. A caller that stops waiting has still spent its tokens.

        Args:
            count: Number of tokens.
            timeout_s: Longest acceptable wait in seconds; by default the client's.

        Raises:
            RateExceeded: The wait would exceed `timeout_s`. Raised at once, and no token is taken.
        """
        wait_s = 0.0 if timeout_s == 0 else min(self._calls.seconds(timeout_s), TIMEOUT_S_MAX)
        request = self._requests.take(self._name, count, self._per_s, self._burst, wait_s)
        if wait_ms := await self._waiter.call(request):
            await self._waiter.sleep(wait_ms / 1000)


class AsyncRateLimiter(_RateLimiter):
    """A `RateLimiter` for coroutines."""

    _waiter_class = LoopWaiter
    take = awaited(RateLimiter.take)
