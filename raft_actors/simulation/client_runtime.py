"""What the real client gets in a simulation, in place of its process's clock and threads, and of Ray."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import Any, Final, NoReturn, cast

from raft_actors.client.operation import Operation, OperationKind
from raft_actors.client.route import Servers
from raft_actors.client.sender import GroupClient
from raft_actors.common.clock import ClientRuntime, Step, TimedQueue, Worker
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, UnsupportedEnvironment
from raft_actors.kv import cpython
from raft_actors.network.names import not_simulated
from raft_actors.simulation.event_loop import to_us
from raft_actors.simulation.tasks.process import TaskProcess
from raft_actors.simulation.timeline import BEGAN_US, SECOND_US, MemberClock, ProcessTimeline
from raft_actors.simulation.virtual_time import Caller, OwnTime
from raft_actors.simulation.world import World

PAUSE_US_MIN: Final = 100
"""The shortest pause of a worker that is not woken. Without it, one that polls the clock would stop the clock."""
SEND_US: Final = 10
"""How long a task's request takes to leave its process. A kill can then come between a request and the line before."""
INSTANT_CALLS_MAX: Final = 10_000
"""The most calls that a client may begin and end while the clock stands still, as it can with durations of 0."""


class SimulatedRuntime(ClientRuntime):
    """The runtime of one simulated process. Every operation asks for its id first, which rejects other processes."""

    is_simulated = True

    def __init__(self, time: Caller, rng: Random, process_id: int, clock: MemberClock) -> None:
        """Leases are judged and renewed by `clock`. Timeouts and recorded times are true, even if that is skewed."""
        self._time = time
        self._clock = clock
        self._own_time = OwnTime(time, clock)
        self.rng = rng
        self._process_id = process_id
        self.wait_until = time.wait_until
        self.membership = time.membership

    def _now_us(self) -> int:
        self._time.require_thread()
        return self._time.now_us

    def now_s(self) -> float:
        return self._now_us() / SECOND_US

    def now_ms(self) -> int:
        return self._now_us() // 1000

    def now_ns(self) -> int:
        return self._now_us() * 1000

    def from_monotonic_ns(self, reading_ns: int) -> int:
        if not isinstance(self._time, TaskProcess):  # `time.monotonic` is the real one
            return reading_ns
        reading_us, rest_ns = divmod(reading_ns, 1000)
        return 1000 * self._clock.true_us(reading_us) + rest_ns

    def lease_clock_s(self) -> float:
        """Any thread may read `lease.alive`."""
        return self._own_time.now_us / SECOND_US

    def time_of_day_ns(self) -> int:
        return (BEGAN_US + self._now_us()) * 1000

    def process_id(self) -> int:
        self._time.require_caller()  # a recorded operation asks this first, and must not use up a number
        self._time.use_store()
        return self._process_id

    def host_name(self) -> str:
        return "simulated"

    def start(self, name: str, step: Step) -> Worker:
        self._time.require_thread()
        return _SimulatedWorker(self._time, self._time, step)

    def start_polling(self, name: str, step: Step, delay_s: float) -> Worker:
        self._time.require_thread()
        return _SimulatedWorker(self._time, self._own_time, step, delay_s)

    def sleep(self, seconds: float) -> None:
        self.wait_until(None, seconds)

    def acquire(self, lock: threading.Lock, timeout_s: float | None) -> bool:
        self.wait_until(lambda: not lock.locked(), timeout_s)
        return lock.acquire(blocking=False)

    def get[T](self, items: TimedQueue[T], timeout_s: float) -> T:
        self.wait_until(lambda: not items.empty(), timeout_s)
        return items.get(0)

    def result[T](self, future: Future[T], timeout_s: float) -> T:
        self.wait_until(future.done, timeout_s)
        return future.result(0)

    def future_waiters(self) -> list[Any]:
        return FutureWaiters(self._time)

    def must_not_block(self, loop: asyncio.AbstractEventLoop) -> bool:
        """To any other loop, such as a notebook's, the whole simulation is a computation."""
        return loop is self._time.loop

    def require_caller(self) -> None:
        self._time.require_caller()

    def require_own_loop(self) -> None:
        self._time.require_caller()
        if cpython.running_loop() is not self._time.loop:
            raise UnsupportedEnvironment(
                "a simulated client was awaited in an event loop that has no virtual time, as that of asyncio.run, so "
                "the call could never end: run the coroutine with sim.gather(coroutine) or sim.spawn(coroutine)"
            )

    def require_ray(self, what: str) -> NoReturn:
        raise not_simulated(what)


class _SimulatedWorker:
    """Replaces a background thread: each round of its step is an event."""

    def __init__(self, time: Caller, timers: ProcessTimeline, step: Step, delay_s: float = 0.0) -> None:
        self._time = time
        self._timers = timers
        self._step: Step | None = step
        """None once the work has ended."""
        self._round = 0
        """The number of the round that is scheduled. An event with another number is out of date."""
        self._is_woken = not delay_s
        self.is_current = False
        self._schedule(to_us(delay_s))

    def wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            if not self.is_current:
                self._schedule(0)

    def join(self, timeout_s: float) -> None:
        if not self.is_current:
            self._time.wait_until(lambda: self._step is None, timeout_s)

    def _schedule(self, delay_us: int) -> None:
        self._round += 1
        self._timers.after(delay_us, self._run, self._round)

    def _run(self, number: int) -> None:
        if number != self._round or self._step is None:
            return
        self._is_woken, self.is_current = False, True
        wait_s = self._step()
        self.is_current = False
        if wait_s is None:
            self._step = None
        else:
            self._schedule(0 if self._is_woken else max(PAUSE_US_MIN, to_us(wait_s)))


class FutureWaiters(list[Any]):
    """Lets `concurrent.futures.wait` and `as_completed` wait in virtual time. Each adds a waiter to the list of every
    future, and then blocks on the waiter's `event`."""

    def __init__(self, time: Caller) -> None:
        super().__init__()
        self._time = time

    def append(self, waiter: Any) -> None:
        if not isinstance(waiter.event, _SimulatedEvent):
            waiter.event = _SimulatedEvent(self._time)
        super().append(waiter)


class _SimulatedEvent(threading.Event):
    def __init__(self, time: Caller) -> None:
        super().__init__()
        self._time = time

    def wait(self, timeout: float | None = None) -> bool:
        return self._time.wait_until(self.is_set, timeout)


class SimulatedServers(Servers):
    """The `Servers` of client/route.py, for one client of a simulated world.

    The fast path's call is left to `begin`, as on Ray under a fault. That takes no virtual time.
    """

    def __init__(self, world: World, label: str) -> None:
        self._world = world
        self._label = label
        self._instant_us = 0
        self._instant_call_count = 0
        """How many calls have begun and ended at `_instant_us`."""

    def members(self) -> tuple[MemberId, ...]:
        return tuple(sorted(self._world.members))

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        ended = partial(self._ended, self._world.timeline.now_us, done)
        self._world.call(self._label, member_id, method, data, ended, operations=operations)
        return True

    def _ended(self, began_us: int, done: Callable[[bytes | None], None], answer: bytes | None) -> None:
        if began_us == self._world.timeline.now_us:
            self._instant_call_count = self._instant_call_count + 1 if began_us == self._instant_us else 1
            self._instant_us = began_us
            if self._instant_call_count > INSTANT_CALLS_MAX:
                raise ConfigError(
                    f"{self._label} has made {INSTANT_CALLS_MAX} calls that took no virtual time, so the clock may "
                    "never advance: sleep between the calls, or simulate with a client_ms above 0 in Durations"
                )
        done(answer)


class TaskClient(GroupClient):
    """Adds the task to `unwaiting` if it may continue before a write ends. `batch_writes` is that of `simulate`."""

    def __init__(self, unwaiting: set[str], batch_writes: bool, label: str, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._unwaiting, self._batch_writes, self._label, self._is_direct = unwaiting, batch_writes, label, False

    def begin_direct(self, *arguments: Any, **options: Any) -> Any:
        self._is_direct = True
        try:
            return super().begin_direct(*arguments, **options)
        finally:
            self._is_direct = False

    def _enqueue(self, operation: Operation) -> None:
        super()._enqueue(operation)
        if operation.kind is OperationKind.COMMAND and not (self._is_direct or self.is_own_thread):
            if not (isinstance(operation.waiter, asyncio.Future) and cast("Any", operation.waiter.get_loop()).is_alone):
                self._unwaiting.add(self._label)
            if not self._batch_writes:
                self._wake()
                cast("SimulatedRuntime", self.runtime).wait_until(lambda: operation.outcome is not None, None)


class TaskServers(SimulatedServers):
    """The servers as a task's process sees them: once it is killed, it sends nothing and receives nothing."""

    def __init__(self, world: World, process: TaskProcess) -> None:
        super().__init__(world, process.label)
        self._process = process

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        answered = partial(self._answered, done)
        self._process.after(SEND_US, self._send, member_id, method, data, answered, operations)
        return True

    def _send(self, *call: Any) -> None:
        if self._process.is_alive:
            super().begin(*call)

    def _answered(self, done: Callable[[bytes | None], None], answer: bytes | None) -> None:
        if self._process.is_alive:
            self._process.after(0, done, answer)
