"""Runs the real client without threads or real time, so that a seed decides every interleaving.

The client has three background threads: the sender, the watch hub and the lease renewer. Each repeats a step function.
In this simulation, one event loop with a virtual clock calls those functions instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import random
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

from raft_actors.client.operation import Operation
from raft_actors.client.sender import GroupClient, Servers, _HandedOver
from raft_actors.kv import recipes
from raft_actors.kv.recipes import lease, queue_calls, renewal, watch_hub
from tests.support.kv.clocks import ManualRenewer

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


class _Stepper:
    """Replaces a thread and its queue: runs `step` soon after each `put`, and when the wait in its `get` ends."""

    def __init__(self, loop: VirtualLoop, step: Callable[[], None]) -> None:
        self._loop, self._step = loop, step
        self._items: deque[Any] = deque()
        self._timer: asyncio.Handle | None = None

    def run_after(self, wait_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(wait_s, self._step) if wait_s else self._loop.call_soon(self._step)

    def put(self, item: Any) -> None:
        self._items.append(item)
        if not self._loop.is_closed():
            self.run_after(0)

    def get(self, timeout: float = 0) -> Any:
        self.run_after(0 if self._items else max(0.001, timeout))
        if not self._items:
            raise queue.Empty
        return self._items.popleft()

    def empty(self) -> bool:
        return not self._items

    def qsize(self) -> int:
        return len(self._items)


class SteppedClient(GroupClient):
    def __init__(self, group: str, servers: Servers, loop: VirtualLoop, rng: random.Random) -> None:
        super().__init__(group, servers, rng=rng, clock=loop)
        self._loop, self._rng = loop, rng
        stepper = _Stepper(loop, self._step)
        self._wakeup = stepper  # type: ignore[assignment]
        self._callbacks = SimpleNamespace(  # type: ignore[assignment]
            call=loop.call_soon, expect_one=lambda: None, join=lambda _: None, is_of_the_parent=False
        )
        hub: Any = watch_hub.hub_of(self)
        hub._thread, hub._messages = self._thread, _Stepper(loop, hub._step)

    def _run(self) -> None:
        """The event loop runs the steps."""

    def _step(self) -> None:
        """The sender sleeps between two steps."""
        self._recall()
        super()._step()
        self._fast_path = self._engine.open_fast_path(self._loop.now_ms())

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
        timer = self._loop.call_later(min(operation.timeout_ms, self._limits.attempt_ms) / 1000, finish, None)
        data = fast_path.encode(attempt, min(operation.timeout_ms, self._limits.call_ms))
        self.servers.begin(attempt.member_id, operation.kind.method, data, finish)


@contextlib.contextmanager
def virtual_time(loop: VirtualLoop) -> Iterator[None]:
    """Puts the store's client on the loop's clock, and lets the loop renew leases."""
    clock = SimpleNamespace(**vars(time) | {"monotonic": loop.time, "clock_gettime": lambda _: loop.time()})
    for name in recipes.__all__:  # a recipe that is imported later would keep the real clock
        getattr(recipes, name)
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("raft_actors.kv.")]
    with contextlib.ExitStack() as stack:
        for target, name, value in (
            *((module, "time", clock) for module in modules if vars(module).get("time") is time),
            (renewal, "_renewer", renewer := ManualRenewer()),
            (lease, "_unsettled", set()),
            (lease.Leases, "holder", lambda _: CALL.get()),
            (queue_calls, "_process_id", lambda _: PROCESS.get().to_bytes(8)),
        ):
            stack.enter_context(mock.patch.object(target, name, value))

        def renew() -> None:
            loop.call_later(renewal.POLL_S, renew)
            renewer._poll()

        renew()
        yield
