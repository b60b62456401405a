"""Processes whose blocking code runs in virtual time.

The keeper and the restorer sleep, wait for events and start threads. Here each of their threads is a greenlet. To wait,
the greenlet hands an awaitable to a task of the world's event loop, so the seed decides every interleaving.
"""

from __future__ import annotations

import asyncio
import fcntl
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from greenlet import GreenletExit, getcurrent, greenlet
from ray.exceptions import RayActorError, RayTaskError

from raft_actors.errors import RaftActorsError

if TYPE_CHECKING:
    from tests.simulation.cluster.ray import Machine, SimulatedRay


class _Greenlet(greenlet):
    process: Process


class Process:
    """A process of a Ray cluster. It dies with its machine and with its `owner`."""

    def __init__(self, ray: SimulatedRay, machine: Machine | None = None, owner: Process | None = None) -> None:
        """`machine` is None for a process whose node never fails."""
        self.ray, self.machine, self.owner = ray, machine, owner
        self.is_dead = False
        self.locked_files: set[int] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._calls: list[asyncio.Future[Any]] = []
        ray.processes[self] = None

    def start_thread(self, function: Callable[[], object]) -> asyncio.Task[None]:
        """An exception of `function` fails the world."""
        self._tasks = [*(task for task in self._tasks if not task.done()), self.ray.world.spawn(self._drive(function))]
        return self._tasks[-1]

    async def _drive(self, function: Callable[[], object]) -> None:
        thread = _Greenlet(function)
        thread.process = self
        try:
            awaitable = thread.switch()
            while not thread.dead:
                try:
                    result = await awaitable
                except Exception as failure:
                    awaitable = thread.throw(failure)
                else:
                    awaitable = thread.switch(result)
        except asyncio.CancelledError:
            # A killed process runs no `finally` block, so the thread is unwound only when the world is over.
            self.is_dead = True
            self.ray.world.at_end.callback(thread.throw)
            raise

    def call(self, function: Callable[[], object]) -> asyncio.Future[Any]:
        """Calls `function` in a new thread. Returns a future of its result, or of the `RayError` to raise."""
        reference = self.ray.world.loop.create_future()

        def run() -> None:
            try:
                reference.set_result(function())
            except (RaftActorsError, OSError) as failure:  # any other exception is a bug
                reference.set_result(RayTaskError("call", repr(failure), failure, "worker", 1, "node"))

        if self.is_dead:
            reference.set_result(RayActorError())
        else:
            self._calls = [*(call for call in self._calls if not call.done()), reference]
            self.start_thread(run)
        return reference

    def kill(self) -> None:
        """Stops all threads where they are, as SIGKILL does."""
        self.is_dead = True
        self.ray.processes.pop(self, None)
        for task in self._tasks:
            task.cancel()
        for call in self._calls:
            if not call.done():
                call.set_result(RayActorError())
        while self.locked_files:
            fcntl.flock(self.locked_files.pop(), fcntl.LOCK_UN)
        self.kill_owned()

    def kill_owned(self) -> None:
        for process in [each for each in self.ray.processes if each.owner is self]:
            process.kill()


def current_process() -> Process:
    thread = getcurrent()
    assert isinstance(thread, _Greenlet), "blocking code runs outside a simulated process"
    return thread.process


def is_in_a_process() -> bool:
    return isinstance(getcurrent(), _Greenlet)


def exit_if_killed() -> None:
    if current_process().is_dead:
        raise GreenletExit


def block_on[T](function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Suspends the current thread until the awaitable that `function` returns is done."""
    exit_if_killed()
    loop_thread = getcurrent().parent
    assert loop_thread is not None
    result: T = loop_thread.switch(function(*arguments))
    return result


def sleep(seconds: float) -> None:
    block_on(asyncio.sleep, seconds)


class Condition:
    """Lets threads wait until a predicate holds. The predicates are evaluated at each `notify`."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], Callable[[], object]] = {}

    def wait_for(self, predicate: Callable[[], object], timeout_s: float) -> bool:
        """Returns whether the predicate holds."""
        exit_if_killed()
        if predicate():
            return True
        loop = asyncio.get_running_loop()
        self._waiters[waiter := loop.create_future()] = predicate
        timer = loop.call_later(max(timeout_s, 0.001), self._wake, waiter)
        block_on(lambda: waiter)
        timer.cancel()
        return bool(predicate())

    def notify(self) -> None:
        for waiter, predicate in list(self._waiters.items()):
            if waiter.cancelled() or predicate():
                self._wake(waiter)

    def _wake(self, waiter: asyncio.Future[None]) -> None:
        self._waiters.pop(waiter, None)
        if not waiter.done():
            waiter.set_result(None)


class Event:
    """`threading.Event` in virtual time."""

    def __init__(self) -> None:
        self._is_set, self._condition = False, Condition()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._condition.notify()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float) -> bool:
        return self._condition.wait_for(self.is_set, timeout_s)


class Lock:
    """`threading.Lock` in virtual time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    def __enter__(self) -> None:
        block_on(self._lock.acquire)

    def __exit__(self, *_: object) -> None:
        self._lock.release()


class VirtualClock:
    """The product's `BlockingClock` in virtual time."""

    event, lock, sleep = Event, Lock, staticmethod(sleep)

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.now_s = self.wall_s = loop.time

    def start_thread(self, name: str, function: Callable[[], object]) -> None:
        current_process().start_thread(function)
