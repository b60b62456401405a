"""Leader elections. Candidates wait for a lock without a timeout, and the lock's holder is the leader.

This is `store.election(name)`, for users' own processes. It is unrelated to Raft's elections.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any

from raft_actors.client.spans import Span
from raft_actors.common.checks import checked
from raft_actors.kv.calls import NEVER, discard_coroutine
from raft_actors.kv.errors import Cancelled, UseAio
from raft_actors.kv.protocol.commands import encode_name
from raft_actors.kv.protocol.results import Holder
from raft_actors.kv.recipes.lock import AsyncLock, AsyncPermit, Lock, Permit
from raft_actors.kv.recipes.subscription import Notifications


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election."""

    fence: int
    """The leader's fencing token. Each later leader has a higher one."""
    holder: Holder
    """The leader's host, process and label."""


class _Election[L: Lock | AsyncLock]:
    """Base class of `Election` and `AsyncElection`."""

    def __init__(self, lock: L) -> None:
        self._lock: L = lock
        lock._log_level = logging.INFO  # a candidate that waits is no cause for concern

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._lock,)

    def lead(self) -> L:
        """Returns a context manager that waits, without a timeout, until this process is the leader.

        Use it as `with election.lead() as term:`, or with `async with` in a coroutine. The process leads until the
        block ends. Its writes carry the fence of `term`, a lock's permit. Threads and Ray tasks pass `fence=term`.
        """
        return self._lock

    def cancel(self) -> None:
        """Withdraws the candidacy: waiting `run` calls return None, and waiting `lead()` blocks raise `Cancelled`.

        A current leader continues until its function returns. The election can be used again immediately.
        """
        self._lock.cancel()

    def _span(self, op: str, wait: str | None = None) -> Span:
        return self._lock._calls.records.span(op, self._lock._name, wait)


class Election(_Election[Lock]):
    """An election, from `store.election(name)`. It has one leader at a time. Thread-safe.

    Example:
        def schedule(term):
            store.put("plan", "v1")  # rejected once another process leads

        store.election("scheduler").run(schedule)
    """

    @checked()
    def run[T](self, function: Callable[[Permit], T]) -> T | None:
        """Waits until this process leads, calls `function(term)`, then steps down.

        Args:
            function: The leader's work. It receives a `Permit`, whose fence its writes carry, as in a lock's block.

        Returns:
            The function's result, or None if `cancel` was called before this process became the leader.

        Raises:
            LeaseEnded: Leadership was lost while the function ran.
            UseAio: `function` is a coroutine function.
        """
        # Unlike `acquire`, a block does not wait for a former leader that still runs.
        term = None
        with self._span("run"):
            try:
                with self._lock as term:
                    if not discard_coroutine(result := function(term)):  # it would run after stepping down
                        return result
            except Cancelled:
                if term is None:
                    return None
                raise
            raise UseAio(
                "Election.run takes a plain function but was given a coroutine function, which has not run: use "
                "`await store.aio.election(...).run(...)`"
            )

    def observe(self) -> Iterator[Leader | None]:
        """Yields the current leader and then each new leader, endlessly. Yields None while there is no leader.

        A leader that led only briefly may be skipped.
        """
        with _Observer(self._lock) as observer:
            while True:
                with self._span("observe", "watch wait"):
                    leader = self._lock._calls.run(observer.next_leader())
                yield leader


class AsyncElection(_Election[AsyncLock]):
    """An `Election` for coroutines. If leadership is lost, the leader's work is cancelled and raises `LeaseEnded`."""

    @checked()
    async def run[T](self, function: Callable[[AsyncPermit], Awaitable[T]]) -> T | None:
        """Like `Election.run`, for a coroutine function."""
        term = None
        with self._span("run"):
            try:
                async with self._lock as term:
                    return await function(term)
            except Cancelled:
                if term is None:
                    return None
                raise

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Like `Election.observe`."""
        with _Observer(self._lock) as observer:
            while True:
                with self._span("observe", "watch wait"):
                    leader = await observer.next_leader()
                yield leader


class _Observer(Notifications):
    """Follows the holder of a lock."""

    def __init__(self, lock: Lock | AsyncLock) -> None:
        super().__init__(lock._waiter, encode_name(lock._name), NEVER)
        self._request = lock._state_request
        self._reported: Leader | None = None
        """The last result of `next_leader`. None means "no leader" only once `_has_reported` is set."""
        self._has_reported = False

    async def next_leader(self) -> Leader | None:
        """Returns the current leader: immediately on the first call, and on later calls once the leader has changed."""
        while True:
            state = await self.wait_and_call(self._request)
            first = next((each for each in state.first if each.holds), None)
            leader = None if first is None else Leader(first.lease_id, first.held_by)
            if not self._has_reported or leader != self._reported:
                self._has_reported, self._reported = True, leader
                return leader
