"""A group that is slower than a client's patience does as much work as ever: nobody's doubts take it from the others.

One processor serves all calls, each for the same time, in their order. Clients ask for one thing after the other.
"""

from __future__ import annotations

import heapq
from collections import deque

import pytest

from raft_actors.client.operation import ServerCall
from tests.support.client.world import FakeGroup, Rig

CALL_MS = 10
"""What a call takes, whoever is called and whatever the answer: on one processor that is a hundred a second."""
OPERATION_MS = 3_000
SETTLED_MS = 30_000
"""All begin at once, and none knows yet how long an answer takes here."""
MEASURED_MS = 10_000


class BusyGroup:
    """So many clients and one processor."""

    def __init__(self, clients: int) -> None:
        group = FakeGroup(5)
        self.now_ms = 0
        self.done = 0
        """Operations that went well."""
        self._rigs = [
            Rig(group, effect=lambda _: "hold", seed=number, first_id=1 + number * 1_000) for number in range(clients)
        ]
        self._numbers = [0] * clients
        self._calls: deque[tuple[int, ServerCall]] = deque()
        self._free_ms = 0
        """When the processor has served the first of them."""
        self._ticks = [(0, number) for number in range(clients)]
        self._next_tick_ms = [0] * clients

    def run(self, until_ms: int) -> None:
        """Everything that happens until then."""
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
                    continue  # it wanted another time since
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
        tick_ms = rig.engine.next_tick_ms(self.now_ms)
        assert tick_ms is not None, "an operation waits, and has a deadline"
        if tick_ms != self._next_tick_ms[number]:
            self._next_tick_ms[number] = tick_ms
            heapq.heappush(self._ticks, (tick_ms, number))


@pytest.mark.long
@pytest.mark.parametrize("clients", [10, 60, 200])
def test_it_does_what_it_can_however_many_ask(clients: int) -> None:
    """Two hundred wait two seconds for each answer, five times as long as a client's first patience."""
    busy = BusyGroup(clients)
    busy.run(SETTLED_MS)
    before = busy.done
    busy.run(SETTLED_MS + MEASURED_MS)
    assert busy.done - before >= 0.95 * MEASURED_MS / CALL_MS
