"""Runs the real client without threads or real time, so that a seed decides every interleaving.

The client has three background threads: the sender, the watch hub and the lease renewer. Each repeats a step function.
In this simulation, a runtime lets one event loop with a virtual clock call those functions instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final
from unittest import mock

from raft_actors.client.operation import Operation
from raft_actors.client.route import Servers
from raft_actors.client.sender import GroupClient, _HandedOver
from raft_actors.common.clock import ClientRuntime, Step
from raft_actors.kv.recipes import lease, queue_calls

CALL: Final[ContextVar[bytes]] = ContextVar("call", default=b"")
"""Describes the holder of each lease that the present call asks for, so that the model can name the call."""
PROCESS: Final[ContextVar[int]] = ContextVar("process", default=0)
TURNS_MAX: Final = 5_000
"""The most iterations of the event loop within one virtual millisecond."""


class VirtualLoop(asyncio.BaseEventLoop):
    """Jumps to its next timer when nothing is ready. Times are whole milliseconds, so many things coincide."""

    def __init__(self) -> None:
        super().__init__()
        self._now_ms = 1_000_000
        self._turns = 0
        self._selector = self
        self._clock_resolution = 0.0005

    def now_ms(self) -> int:
        return self._now_ms

    def time(self) -> float:
        return self._now_ms / 1000

    def call_at(self, when: float, *args: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        at_ms = max(round(when * 1000), self._now_ms + (when > self.time()))
        return super().call_at(at_ms / 1000, *args, **options)

    def select(self, timeout_s: float) -> None:
        self._now_ms += round(timeout_s * 1000)
        self._turns = 0 if timeout_s else self._turns + 1
        assert self._turns < TURNS_MAX, "a coroutine spins without waiting"

    def _process_events(self, _: None) -> None:
        """There are no sockets."""

    def _write_to_self(self) -> None:
        """There is no other thread."""


class _LoopWorker:
    """Replaces a thread: runs `step` soon after each wake-up, and when the wait that it asked for ends."""

    def __init__(self, loop: VirtualLoop, step: Step, delay_s: float = 0.0) -> None:
        self._loop = loop
        self._step: Step | None = step
        self._timer: asyncio.Handle = loop.call_later(delay_s, self._run) if delay_s else loop.call_soon(self._run)
        self._is_woken = not delay_s
        self.is_current = False

    def wake(self) -> None:
        if not self._is_woken and not self._loop.is_closed():
            self._is_woken = True
            self._timer.cancel()
            self._timer = self._loop.call_soon(self._run)

    def join(self, timeout_s: float) -> None:
        """Only the loop runs the steps, so a closing client cannot wait for them."""

    def _run(self) -> None:
        if self._step is None:
            return
        self._is_woken, self.is_current = False, True
        wait_s = self._step()
        self.is_current = False
        if wait_s is None:
            self._step = None
        elif not self._is_woken:
            self._timer = self._loop.call_later(max(0.001, wait_s), self._run)


class LoopRuntime(ClientRuntime):
    """The runtime of one process whose callers are all coroutines."""

    def __init__(self, loop: VirtualLoop, rng: random.Random) -> None:
        self._loop, self.rng = loop, rng
        self._slept_s = 0.0

    def now_s(self) -> float:
        return self._loop.time() + self._slept_s

    def now_ms(self) -> int:
        return self._loop.now_ms()

    def lease_clock_s(self) -> float:
        return self._loop.time()

    def start(self, name: str, step: Step) -> _LoopWorker:
        return _LoopWorker(self._loop, step)

    def start_polling(self, name: str, step: Step, delay_s: float) -> _LoopWorker:
        return _LoopWorker(self._loop, step, delay_s)

    def sleep(self, seconds: float) -> None:
        """Only a closing client sleeps, when the loop has stopped."""
        self._slept_s += seconds


class SteppedClient(GroupClient):
    def __init__(self, group: str, servers: Servers, runtime: LoopRuntime, loop: VirtualLoop) -> None:
        super().__init__(group, servers, runtime=runtime)
        self._loop, self._rng = loop, runtime.rng

    def _enqueue(self, operation: Operation) -> None:
        """Half of the operations that find a fast path make their first attempt as a blocking caller does."""
        fast_path = self._fast_path
        if (
            fast_path is None
            or self._inbox
            or self._rng.random() < 0.5
            or (attempt := fast_path.take(operation)) is None
        ):
            super()._enqueue(operation)
            return

        def finish(answer: bytes | None) -> None:
            if timer.cancelled():
                return
            timer.cancel()
            if answer is not None and (ended := fast_path.give_back(attempt, answer)) is not None:
                self._deliver(ended.results, ended.report)
                self._deliveries.hand_over()
            else:
                self._put(_HandedOver(attempt, answer))

        operation.try_acquire()
        attempt.try_acquire()
        timer = self._loop.call_later(min(operation.timeout_ms, self._batcher.direct_timeout_ms) / 1000, finish, None)
        data = fast_path.encode(attempt, min(operation.timeout_ms, self._limits.call_ms))
        self.servers.begin(attempt.member_id, operation.kind.method, data, finish)


@contextlib.contextmanager
def tagged_calls() -> Iterator[None]:
    """Makes each lease name the call that asks for it, and each waiter its process, so that the model knows them."""
    with contextlib.ExitStack() as stack:
        for target, name, value in (
            (lease.Leases, "holder", lambda _: CALL.get()),
            (queue_calls, "_process_id", lambda _: PROCESS.get().to_bytes(8)),
        ):
            stack.enter_context(mock.patch.object(target, name, value))
        yield
