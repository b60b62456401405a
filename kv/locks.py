"""Locks, semaphores, barriers and elections that let go: a place in a line is a lease, and the first ones in it are in.

Never:  who is in (lease_table.py), renewing (leases.py), waiting for a change (watch.py).

Each acquisition is a place of its own, so one object may be used by many threads and tasks. One that was given up is
given back as soon as its answer is there; one whose outcome stays unknown is not renewed, and ends with its time
(schedule 24). What a lock protects is safe where writes carry its fence: a holder that stood still may go on writing
after somebody else has got in (schedule 28).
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

from raft_actors.errors import LogFull, NoQuorum, Overloaded, SessionLost, Timeout
from raft_actors.kv.commands import encode_name
from raft_actors.kv.errors import ArgumentInvalid, Cancelled, LeaseEnded, UseAio
from raft_actors.kv.lease_commands import BARRIER
from raft_actors.kv.leases import LOOK_S, AsyncLease, Lease, Leases, clock_s
from raft_actors.kv.results import Holder, Place, Standing
from raft_actors.kv.values import plain
from raft_actors.kv.waiting import Answer, Handle, Late, Steps, awaited, blocking, gives_back, pause, run_async
from raft_actors.kv.watch import AsyncWatch, Line, Watch

OUTAGES: Final = (LogFull, NoQuorum, Overloaded, SessionLost, Timeout)
"""Errors that a caller without a time limit waits out, too."""
PAUSE_S: Final = 1.0
"""Before the next attempt then."""


class Permit(Lease):
    """What a holder has. `store.put(key, value, fence=permit)` is refused once it is over; tasks may write so, too.

    This process renews it until `release()`, the end of its block, or its own end.
    """

    def release(self) -> None:
        """Let the next one in."""
        self.end()


class AsyncPermit(AsyncLease):
    """A `Permit` for a coroutine. If it is lost, the body of the block is cancelled, which raises `LeaseEnded`."""

    async def release(self) -> None:
        """Let the next one in."""
        await self.end()


T = TypeVar("T")
P = TypeVar("P", Permit, AsyncPermit)
_Permit: TypeAlias = Permit | AsyncPermit


class _Given:
    """The permits that one object gave to threads or tasks, and that they have not given back through it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._permits: list[tuple[ReferenceType[Any], _Permit]] = []

    def add(self, who: object, permit: _Permit) -> None:
        self._permits.append((ref(who), permit))

    def take(self, who: object) -> Any:
        """It gives its newest one back. Who has got none gives one back for somebody else, as the end of a generator or
        of an `ExitStack` may do: so as many stay as are in. One of those that ended comes first. Until Python 3.12
        `asyncio.wait_for(lock.acquire(), 1)` acquires in a task of its own."""
        with self._lock:
            owners = [entered() for entered, _ in self._permits]
            own = [place for place, owner in enumerate(owners) if owner is who]
            left = [place for place, owner in enumerate(owners) if _is_over(owner)]
            return self._permits.pop((own or left or [-1])[-1])[1]

    def forget(self, who: object, count: int) -> None:
        """All that were released by themselves, or lost by somebody who is gone, or by this one before so many others.

        The rest of those that were lost stays: without it, who gives it back would take somebody else's. One by one: a
        list made anew would lack what another thread, or a signal handler, adds meanwhile.
        """
        over = [given for given in self._permits if not given[1].may_last()]  # `alive` would end it by the clock
        lost = [given for given in over if given[0]() is who and not given[1].is_given_back]
        for given in over:
            if given[1].is_given_back or given[0]() is None or given in lost[:-count]:
                with contextlib.suppress(ValueError):  # another thread forgets it, too
                    self._permits.remove(given)


def _is_over(who: Any) -> bool:
    """Whether this thread or task has ended; None: it is even forgotten."""
    return who is None or (who.done() if isinstance(who, asyncio.Task) else not who.is_alive())


class _Attempt:
    """To get in, by one place after the other if they are lost."""

    permit: _Permit


class _Line(Handle):
    """What a thread's and a coroutine's have in common."""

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
        """Those that are under way. One that is taken out is cancelled."""
        self._entered, self._acquired = _Given(), _Given()

    def cancel(self) -> None:
        """All who wait for a permit of this object, in any thread or task, stop, and raise `Cancelled`. Those who
        have one keep it, and later attempts are not concerned."""
        with contextlib.suppress(KeyError):  # the set is empty
            while True:
                self._waiting.pop().permit.end_here()

    def _seconds(self, timeout_s: float | None) -> float:
        given = self._timeout_s if timeout_s is None else timeout_s
        return 0.0 if given == 0 and not self._is_barrier else self._calls.seconds(given)

    def _line(self, permit: _Permit) -> Line:
        """News that tell when this place is in."""
        name, ask = str(self._name).encode(), self._leases.requests.standing
        if self._is_barrier:
            name, ask = BARRIER + name, self._leases.requests.confirm
        return Line(name, partial(ask, permit.id), lambda standing: standing.is_in, permit)

    @gives_back
    def _getting_in(self, kind: type[P], timeout_s: float | None) -> Steps[tuple[P, Standing]]:
        """A permit, and where it stands."""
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
            permit.ends_when_told = True  # it keeps nobody out yet, and would lose its turn, or miss its meeting
            attempt.permit = permit
            how = {"resize": self._resize, "is_barrier": self._is_barrier}
            request = self._calls.requests.enter(self._name, self._ttl_s, self._permits, self._leases.holder(), **how)
            entering = self._leases.begin(request, answered_s, permit.ttl_s)
            try:
                standing: Standing = yield Answer(entering, answered_s, partial(self._require_waiting, attempt))
                permit.granted(standing.lease_id, sent_s)
                self._require_waiting(attempt)  # it may have been cancelled while it had no place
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
        """An outage may have been longer than the place lasts. No turn in the line is lost: the store has not ended it,
        and its renewal is under way."""
        until_s = min(until_s, time.monotonic() + permit.ttl_s)
        while not self._is_barrier and permit.awaits_renewal() and time.monotonic() < until_s:
            yield from pause(LOOK_S)

    def _require_waiting(self, attempt: _Attempt) -> None:
        """Raises `LeaseEnded` if it was cancelled."""
        if attempt not in self._waiting:
            raise LeaseEnded.of()

    def _failed(self, attempt: _Attempt, entering: Future[Standing], failure: BaseException, seconds: float) -> None:
        """It has ended so: its place goes, or will as soon as it is known. Returns if another one follows."""
        is_cancelled = attempt not in self._waiting
        self._leases.forsake(attempt.permit, entering)  # first: Ctrl-C may come again
        if isinstance(failure, LeaseEnded) or (seconds == math.inf and isinstance(failure, OUTAGES)):
            if is_cancelled:
                raise Cancelled(f"the attempt to get into {self._name!r} was cancelled, and nothing is held") from None
            return
        if isinstance(failure, Late | Timeout):
            raise self._late(seconds, entering) from None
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
                f"nobody holds {self._name!r} by an acquire() of this object, and nothing was released: the end of a "
                "`with` block does that by itself"
            ) from None

    def __repr__(self) -> str:
        return f"<kv.{type(self).__name__} {self._name!r} of group {self._leases.group!r}, permits={self._permits}>"


class Semaphore(_Line):
    """`with store.lock("weights") as held:`, `with store.semaphore("gpu", permits=4):`. Serves in order. Not reentrant:
    who acquires it again waits for himself."""

    _watch = Watch

    def acquire(self, *, timeout_s: float | None = None) -> Permit:
        """Wait for a permit. Raises `Timeout`; with `timeout_s=0` at once, if none is free. A place that is lost
        meanwhile is taken anew, at the end of the line."""
        permit = self._calls.run(self._getting_in(Permit, timeout_s))[0]
        self._acquired.add(threading.current_thread(), permit)
        self._acquired.forget(threading.current_thread(), self._permits)
        return permit

    def release(self) -> None:
        """Let the next one in: the same as `release()` of what `acquire` returned last in this thread."""
        self._taken_back(threading.current_thread()).release()

    def __enter__(self) -> Permit:
        permit = self._calls.run(self._getting_in(Permit, None))[0]
        self._entered.add(threading.current_thread(), permit)
        return permit

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        permit = self._entered.take(threading.current_thread())
        permit.__exit__(kind, failure, traceback)

    async def __aenter__(self) -> NoReturn:
        """Python would only say that this is no asynchronous context manager."""
        raise UseAio("a coroutine takes the one of store.aio, nothing was sent: `async with store.aio.lock(...)`")

    async def __aexit__(self, *_: object) -> None:
        """Never called."""


class AsyncSemaphore(_Line):
    """`async with store.aio.lock("weights") as held:`, as `Semaphore`. If the lock is lost, the body is cancelled, and
    the block raises `LeaseEnded`."""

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
    """A meeting of those who passed a barrier together."""

    rank: int
    """The place of this one among them, from 0, in the order in which they came."""
    number: int
    """All of them have the same one. It is higher than that of any earlier meeting."""


class Barrier(_Line):
    """`rank, group = store.barrier("trainers", parties=4).wait()`: goes on when so many have come.

    When the last one comes, all confirm that they are there. So who gives up, dies or freezes while it waits does not
    count, and who comes again counts once. The barrier can be used again at once.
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
    """What `observe` tells: each leader once."""

    def __init__(self, line: _Line) -> None:
        self._name = encode_name(plain(line._name))
        self.line = Line(self._name, partial(line._calls.requests.places, line._name), lambda _: True)
        self._told: Leader | None = None
        self._has_told = False

    def news(self, places: list[Place]) -> list[Leader | None]:
        """The leader now, if that was not told last."""
        first = next((place for place in places if place.line == self._name and place.is_in), None)
        leader = None if first is None else Leader(first.lease_id, first.held_by)
        if self._has_told and leader == self._told:
            return []
        self._has_told, self._told = True, leader
        return [leader]


class _Election(Handle, Generic[L]):
    """What a thread's and a coroutine's have in common."""

    def __init__(self, line: L) -> None:
        self._line = line

    def lead(self) -> L:
        """`with election.lead() as term:`, in a coroutine `async with`, waits until this process leads, as long as it
        takes, and leads until the end of the block. `term` is as of a lock: `term.alive`, `fence=term`."""
        return self._line

    def cancel(self) -> None:
        """Stand for election no more: calls that wait in `run` return, and in `lead()` raise `Cancelled`. A leader goes
        on until its function returns. The election can be used again at once."""
        self._line.cancel()


class Election(_Election[Semaphore]):
    """`store.election("scheduler")`. For any number of threads."""

    def run(self, function: Callable[[Permit], T]) -> T | None:
        """Wait until this process leads, call `function(term)`, and give way when it returns. Returns what it returned;
        None if `cancel` came first. Raises `LeaseEnded` if another one took over meanwhile: look at `term.alive`."""
        try:
            term = self._line.acquire()
        except Cancelled:
            return None
        with term:
            return function(term)

    def observe(self) -> Iterator[Leader | None]:
        """The leader, first now and then after each change, without an end; None: there is none. One that led for a
        moment only may be left out."""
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
