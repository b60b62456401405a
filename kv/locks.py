"""Locks, semaphores, barriers and elections that expire: each place in a line is a lease; the first hold the permits.

Never:  which places hold a permit (lease_table.py), renewing (renewal.py), waiting for a change (watch.py).

Each acquisition has its own place, so many threads and tasks may share one object. An abandoned place is released as
soon as the store answers; a place whose outcome stays unknown is not renewed, and expires (schedule 24). Data under a
lock is safe only if writes carry the lock's fence: a stalled holder may keep writing after another process has acquired
the lock (schedule 28).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, NamedTuple, NoReturn, TypeAlias, TypeVar
from weakref import ReferenceType, ref

from raft_actors.errors import HeadUnreachable, LogFull, NoQuorum, Overloaded, SessionLost, Timeout
from raft_actors.kv.commands import encode_name
from raft_actors.kv.errors import ArgumentInvalid, Cancelled, LeaseEnded, UseAio
from raft_actors.kv.lease_commands import BARRIER
from raft_actors.kv.leases import AsyncLease, Lease, Leases
from raft_actors.kv.renewal import LOOK_S, clock_s
from raft_actors.kv.results import Holder, Place, Standing
from raft_actors.kv.values import plain
from raft_actors.kv.waiting import Answer, Handle, Late, Steps, awaited, blocking, gives_back, pause, run_async
from raft_actors.kv.watch import AsyncWatch, Line, Watch

OUTAGES: Final = (HeadUnreachable, LogFull, NoQuorum, Overloaded, SessionLost, Timeout)
"""Errors after which a caller without a timeout retries."""
PAUSE_S: Final = 1.0
"""Seconds to wait before a retry after such an error."""


class Permit(Lease):
    """A hold on a lock or semaphore. `store.put(key, value, fence=permit)`, also from a task, fails once it has ended.

    This process renews the permit until `release()`, the end of its block, or process exit.
    """

    def release(self) -> None:
        """Releases the permit to the next waiter."""
        self.end()


class AsyncPermit(AsyncLease):
    """A `Permit` for a coroutine. If it is lost, the body of the block is cancelled, which raises `LeaseEnded`."""

    async def release(self) -> None:
        """Releases the permit to the next waiter."""
        await self.end()


T = TypeVar("T")
P = TypeVar("P", Permit, AsyncPermit)
_Permit: TypeAlias = Permit | AsyncPermit


class _Given:
    """The permits that threads or tasks acquired through one object and have not yet released through it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._permits: list[tuple[ReferenceType[Any], _Permit]] = []

    def add(self, who: object, permit: _Permit) -> None:
        self._permits.append((ref(who), permit))

    def take(self, who: object) -> Any:
        """Pops the caller's newest permit. A caller without one (the end of a generator or an `ExitStack`, say) gets
        another's, so that the count stays right. Permits of finished threads and tasks go first: before Python 3.12,
        `asyncio.wait_for(lock.acquire(), 1)` acquires in a task of its own."""
        with self._lock:
            owners = [entered() for entered, _ in self._permits]
            own = [place for place, owner in enumerate(owners) if owner is who]
            left = [place for place, owner in enumerate(owners) if _is_over(owner)]
            return self._permits.pop((own or left or [-1])[-1])[1]

    def forget(self, who: object, count: int) -> None:
        """Drops permits that were released directly or lost by a vanished owner; `who` keeps `count` lost ones.

        Other lost permits stay, or their owner's release would take another's permit. Removes entries one by one: a
        rebuilt list would miss what another thread or a signal handler adds meanwhile.
        """
        over = [given for given in self._permits if not given[1].may_last()]  # `alive` would end it by the clock
        lost = [given for given in over if given[0]() is who and not given[1].is_given_back]
        for given in over:
            if given[1].is_given_back or given[0]() is None or given in lost[:-count]:
                with contextlib.suppress(ValueError):  # another thread removed it first
                    self._permits.remove(given)


def _is_over(who: Any) -> bool:
    """Whether this thread or task has ended. None stands for one that was garbage-collected."""
    return who is None or (who.done() if isinstance(who, asyncio.Task) else not who.is_alive())


class _Attempt:
    """One attempt to acquire a permit. It takes a new place whenever its current place is lost."""

    permit: _Permit


class _Line(Handle):
    """Base class of the blocking and async semaphores and barriers."""

    _watch: type[Watch | AsyncWatch]
    _is_barrier = False

    def __init__(
        self, leases: Leases, name: str, permits: int, ttl_s: float, timeout_s: float | None, resize: bool = False
    ) -> None:
        """`timeout_s`: how long an attempt may take; infinite: until it is cancelled; 0: it does not wait."""
        self._leases = leases
        self._calls = leases.calls
        self._name = name
        self._permits = permits
        self._resize = resize
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._waiting: set[_Attempt] = set()
        """The attempts in progress. Removing an attempt cancels it."""
        self._entered, self._acquired = _Given(), _Given()

    def cancel(self) -> None:
        """Makes every call that waits on this object, in any thread or task, raise `Cancelled`. Holders keep their
        permits, and later attempts are not affected."""
        with contextlib.suppress(KeyError):  # the set is empty
            while True:
                self._waiting.pop().permit.end_here()

    def _seconds(self, timeout_s: float | None) -> float:
        given = self._timeout_s if timeout_s is None else timeout_s
        return 0.0 if given == 0 and not self._is_barrier else self._calls.seconds(given)

    def _line(self, permit: _Permit) -> Line:
        """Returns what to watch to learn when this place gets its turn."""
        name, ask = str(self._name).encode(), self._leases.requests.standing
        if self._is_barrier:
            name, ask = BARRIER + name, self._leases.requests.confirm
        return Line(name, partial(ask, permit.id), lambda standing: standing.is_in, permit)

    @gives_back
    def _getting_in(self, kind: type[P], timeout_s: float | None) -> Steps[tuple[P, Standing]]:
        """Acquires a permit. Returns it with its position in the line."""
        seconds, attempt = self._seconds(timeout_s), _Attempt()
        attempt.permit = kind(self._leases, self._ttl_s)
        try:
            self._waiting.add(attempt)
            return (yield from self._trying(attempt, kind, seconds))
        except BaseException:
            self._waiting.discard(attempt)
            raise

    def _trying(self, attempt: _Attempt, kind: type[P], seconds: float) -> Steps[tuple[P, Standing]]:
        until_s = time.monotonic() + seconds
        answered_s = until_s if seconds else time.monotonic() + self._calls.timeout_s
        while True:
            permit, sent_s = kind(self._leases, self._ttl_s), clock_s()
            permit.ends_when_told = True  # not a holder yet: a local expiry would only cost its turn or meeting
            attempt.permit = permit
            how = {"resize": self._resize, "is_barrier": self._is_barrier}
            request = self._calls.requests.enter(self._name, self._ttl_s, self._permits, self._leases.holder(), **how)
            entering = self._leases.begin(request, answered_s, permit)
            try:
                standing: Standing = yield Answer(entering, answered_s, partial(self._require_waiting, attempt))
                permit.granted(standing.lease_id, sent_s)
                self._require_waiting(attempt)  # the attempt may have been cancelled before it had a place
                if not standing.is_in:
                    watch = self._watch(self._calls, "", None, math.inf, line=self._line(permit))
                    with contextlib.closing(watch):
                        standing = yield partial(watch.run, watch.turn(), until_s)
                yield from self._renewed(permit, until_s)
                permit.ends_when_told = self._is_barrier
                permit.require(permit.group)
                try:
                    self._waiting.remove(attempt)
                except KeyError:
                    raise LeaseEnded.of() from None
                return permit, standing
            except BaseException as failure:
                self._failed(attempt, entering, failure, seconds)
                if isinstance(failure, LeaseEnded):
                    continue
            yield from pause(PAUSE_S)

    def _renewed(self, permit: _Permit, until_s: float) -> Steps[None]:
        """Waits for a renewal if an outage outlasted the place's TTL. The place keeps its turn: the store has not ended
        it, and its renewal is in flight."""
        until_s = min(until_s, time.monotonic() + permit.ttl_s)
        while not self._is_barrier and permit.awaits_renewal() and time.monotonic() < until_s:
            yield from pause(LOOK_S)

    def _require_waiting(self, attempt: _Attempt) -> None:
        """Raises `LeaseEnded` if the attempt was cancelled."""
        if attempt not in self._waiting:
            raise LeaseEnded.of()

    def _failed(self, attempt: _Attempt, entering: Future[Standing], failure: BaseException, seconds: float) -> None:
        """Releases the attempt's place, now or once it is granted. Returns if the caller should retry, else raises."""
        is_cancelled = attempt not in self._waiting
        self._leases.forsake(attempt.permit, entering)  # first: Ctrl-C may come again
        if isinstance(failure, LeaseEnded) or (seconds == math.inf and isinstance(failure, OUTAGES)):
            if is_cancelled:
                raise Cancelled(f"the attempt to get into {self._name!r} was cancelled, and nothing is held") from None
            return
        if isinstance(failure, Late | Timeout):
            raise self._calls.shared.explained(self._late(seconds, entering)) from None
        raise failure

    def _late(self, seconds: float, entering: Future[Standing]) -> Timeout:
        if not entering.done():
            waited_s = seconds or self._calls.timeout_s
            return Timeout(
                f"the store has not answered within {waited_s:g} s, and a place in the line of {self._name!r} is given "
                "back as soon as it does: see `raft-kv status`",
                outcome="unknown",
            )
        if self._is_barrier:
            why = f"fewer than {self._permits} came to the barrier {self._name!r}"
        else:
            why = f"no permit of {self._name!r} was free"
        return Timeout(f"{why} within {seconds:g} s: `raft-kv locks` says who is there", outcome="not_done")

    def _taken_back(self, who: object) -> Any:
        try:
            return self._acquired.take(who)
        except IndexError:
            raise ArgumentInvalid(
                f"{self._name!r} is not held by an acquire() of this object, so nothing was released: a `with` block "
                "releases it by itself"
            ) from None

    def __repr__(self) -> str:
        return f"<kv.{type(self).__name__} {self._name!r} of group {self._leases.group!r}, permits={self._permits}>"


class Semaphore(_Line):
    """`with store.lock("weights") as held:`, `with store.semaphore("gpu", permits=4):`. Serves waiters in order. Not
    reentrant: a holder that acquires a lock again waits for itself."""

    _watch = Watch

    def acquire(self, *, timeout_s: float | None = None) -> Permit:
        """Waits for a permit. Raises `Timeout`; with `timeout_s=0` at once, if none is free. A caller that loses its
        place while waiting rejoins at the end of the line."""
        permit = self._calls.run(self._getting_in(Permit, timeout_s))[0]
        self._acquired.add(threading.current_thread(), permit)
        self._acquired.forget(threading.current_thread(), self._permits)
        return permit

    def release(self) -> None:
        """Releases the permit that `acquire` last returned in this thread."""
        self._taken_back(threading.current_thread()).release()

    def __enter__(self) -> Permit:
        permit = self._calls.run(self._getting_in(Permit, None))[0]
        self._entered.add(threading.current_thread(), permit)
        return permit

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        permit = self._entered.take(threading.current_thread())
        permit.__exit__(kind, failure, traceback)

    async def __aenter__(self) -> NoReturn:
        """Raises `UseAio`. Python's own error would only say that this is not an async context manager."""
        raise UseAio("a coroutine takes the one of store.aio, nothing was sent: `async with store.aio.lock(...)`")

    async def __aexit__(self, *_: object) -> None:
        """Never called."""


class AsyncSemaphore(_Line):
    """`async with store.aio.lock("weights") as held:`, as `Semaphore`. If the lock is lost, the body is cancelled, and
    the block raises `LeaseEnded`. That includes an outage of the store that outlasts `ttl_s` from the last renewal:
    the holder cannot tell it from being cut off while another process takes the lock."""

    _watch = AsyncWatch

    async def acquire(self, *, timeout_s: float | None = None) -> AsyncPermit:
        """Like `Semaphore.acquire`. A cancellation leaves no place in the line."""
        permit = (await run_async(self._getting_in(AsyncPermit, timeout_s)))[0]
        self._acquired.add(asyncio.current_task(), permit)
        self._acquired.forget(asyncio.current_task(), self._permits)
        return permit

    async def release(self) -> None:
        """Like `Semaphore.release`, for what this task acquired."""
        await self._taken_back(asyncio.current_task()).release()

    async def __aenter__(self) -> AsyncPermit:
        permit = (await run_async(self._getting_in(AsyncPermit, None)))[0]
        await permit.__aenter__()
        self._entered.add(asyncio.current_task(), permit)
        return permit

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        permit = self._entered.take(asyncio.current_task())
        await permit.__aexit__(kind, failure, traceback)


class Meeting(NamedTuple):
    """The result of passing a barrier."""

    rank: int
    """The caller's position among the parties, from 0, in order of arrival."""
    number: int
    """Identifies the meeting: equal for all its parties, and higher than for any earlier meeting."""


class Barrier(_Line):
    """`rank, group = store.barrier("trainers", parties=4).wait()`: returns once all parties have arrived.

    When the last party arrives, all confirm their presence. So a process that gives up, crashes or freezes while
    waiting does not count, and a restarted process counts once. The barrier can be reused at once.
    """

    _watch = Watch
    _is_barrier = True

    @blocking
    def wait(self, *, timeout_s: float | None = None) -> Steps[Meeting]:
        """Wait for the others. Raises `Timeout` if they do not come in time."""
        permit, standing = yield from self._getting_in(Permit, timeout_s)
        permit.forsake()
        return Meeting(standing.before_count, standing.cohort)


class AsyncBarrier(_Line):
    """A `Barrier` for coroutines."""

    _watch = AsyncWatch
    _is_barrier = True
    wait = awaited(Barrier.wait)


# -- elections --------------------------------------------------------------------------------------------------------


L = TypeVar("L", bound=_Line)


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election."""

    fence: int
    """Higher for each later leader."""
    holder: Holder
    """Its host, process and label."""


class _Observed:
    """The state of `observe`, which reports each leader once."""

    def __init__(self, line: _Line) -> None:
        self._name = encode_name(plain(line._name))
        self.line = Line(self._name, partial(line._calls.requests.places, line._name, 1), lambda _: True)
        self._told: Leader | None = None
        self._has_told = False

    def news(self, places: list[Place]) -> list[Leader | None]:
        """Returns the current leader in a list, or an empty list if the leader is unchanged."""
        first = next((place for place in places if place.line == self._name and place.is_in), None)
        leader = None if first is None else Leader(first.lease_id, first.held_by)
        if self._has_told and leader == self._told:
            return []
        self._has_told, self._told = True, leader
        return [leader]


class _Election(Handle, Generic[L]):
    """Base class of `Election` and `AsyncElection`."""

    def __init__(self, line: L) -> None:
        self._line = line

    def lead(self) -> L:
        """`with election.lead() as term:` (`async with` in a coroutine) waits without a timeout until this process
        leads, and leads until the block ends. `term` is a lock's permit: `term.alive`, `fence=term`."""
        return self._line

    def cancel(self) -> None:
        """Withdraws the candidacy: waiting `run` calls return None, and waiting `lead()` blocks raise `Cancelled`. A
        leader continues until its function returns. The election can be reused at once."""
        self._line.cancel()


class Election(_Election[Semaphore]):
    """`store.election("scheduler")`: elects one leader at a time. Thread-safe."""

    def run(self, function: Callable[[Permit], T]) -> T | None:
        """Waits until this process leads, calls `function(term)`, then steps down. Returns the function's result, or
        None if `cancel` came first. Raises `LeaseEnded` if leadership was lost meanwhile: check `term.alive`."""
        try:
            term = self._line.acquire()
        except Cancelled:
            return None
        with term:
            return function(term)

    def observe(self) -> Iterator[Leader | None]:
        """Yields the current leader, then each new leader, for ever; None when there is no leader. May skip a leader
        that led only briefly."""
        observed = _Observed(self._line)
        with Watch(self._line._calls, "", None, math.inf, line=observed.line) as watch:
            while True:
                yield from observed.news(watch.run(watch.turn(), math.inf))


class AsyncElection(_Election[AsyncSemaphore]):
    """An `Election` for coroutines. The body of a leader that is replaced is cancelled, which raises `LeaseEnded`."""

    async def run(self, function: Callable[[AsyncPermit], Awaitable[T]]) -> T | None:
        """Like `Election.run`, for a coroutine function."""
        try:
            term = await self._line.acquire()
        except Cancelled:
            return None
        async with term:
            return await function(term)

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Like `Election.observe`."""
        observed = _Observed(self._line)
        async with AsyncWatch(self._line._calls, "", None, math.inf, line=observed.line) as watch:
            while True:
                for leader in observed.news(await watch.run(watch.turn(), math.inf)):
                    yield leader
