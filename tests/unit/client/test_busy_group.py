"""An overloaded group keeps its throughput: the clients' timeouts and retries must not crowd out useful work.

In this simulation one processor serves all calls in order, at a fixed cost. Each client submits one operation after
another.
"""

from __future__ import annotations

import heapq
from collections import deque

import pytest

from raft_actors.client.operation import ServerCall
from tests.support.client.world import FakeGroup, Rig

CALL_MS = 10
"""The cost of every call, so the group serves 100 calls a second."""
OPERATION_MS = 3_000
SETTLED_MS = 30_000
"""The warm-up, in which the clients learn how long an answer takes."""
MEASURED_MS = 10_000


class BusyGroup:
    """The clients and the one processor."""

    def __init__(self, clients: int) -> None:
        group = FakeGroup(5)
        self.now_ms = 0
        self.done = 0
        """The number of successful operations."""
        self._rigs = [
            Rig(group, effect=lambda _: "hold", seed=number, first_id=1 + number * 1_000) for number in range(clients)
        ]
        self._numbers = [0] * clients
        self._calls: deque[tuple[int, ServerCall]] = deque()
        self._free_ms = 0
        """When the processor will have served the first queued call."""
        self._ticks = [(0, number) for number in range(clients)]
        self._next_tick_ms = [0] * clients

    def run(self, until_ms: int) -> None:
        """Runs the simulation up to `until_ms`."""
        while self.now_ms < until_ms:
            if self._calls and self._free_ms <= self._ticks[0][0]:
                self.now_ms, (number, call) = self._free_ms, self._calls.popleft()
                self._free_ms += CALL_MS
                rig = self._rigs[number]
                rig.now_ms = self.now_ms
                rig.carry(call, "deliver")
            else:
                self.now_ms, number = heapq.heappop(self._ticks)
                if self.now_ms != self._next_tick_ms[number]:
                    continue  # the tick has been rescheduled
            self._go_on(number)

    def _go_on(self, number: int) -> None:
        rig = self._rigs[number]
        rig.now_ms = self.now_ms
        rig.pump()
        while self._numbers[number] in (0, *rig.outcomes):
            ended = rig.outcomes.get(self._numbers[number])
            self.done += ended is not None and isinstance(ended[0], bytes)
            self._numbers[number] = rig.submit(timeout_ms=OPERATION_MS)
            rig.pump()
        if not self._calls:
            self._free_ms = self.now_ms + CALL_MS
        self._calls += [(number, call) for call in rig.held]
        rig.held.clear()
        tick_ms = rig.batcher.next_tick_ms(self.now_ms)
        assert tick_ms is not None, "an operation waits, and has a deadline"
        if tick_ms != self._next_tick_ms[number]:
            self._next_tick_ms[number] = tick_ms
            heapq.heappush(self._ticks, (tick_ms, number))


@pytest.mark.slow(except_cases=2)
@pytest.mark.long
@pytest.mark.parametrize("clients", [10, 60, 200])
def test_throughput_stays_near_capacity_with_any_number_of_clients(clients: int) -> None:
    """With 200 clients an answer takes two seconds, five times the initial attempt timeout."""
    busy = BusyGroup(clients)
    busy.run(SETTLED_MS)
    before = busy.done
    busy.run(SETTLED_MS + MEASURED_MS)
    assert busy.done - before >= 0.95 * MEASURED_MS / CALL_MS
