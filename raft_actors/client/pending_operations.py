"""Operations of one kind that are to be sent, and the calls in flight that carry others of that kind.

Never:  which server the batches go to, what an answer means (engine.py).
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Container, Iterator
from typing import Final

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation, OperationKind, PendingBatch, ServerCall
from raft_actors.client.route import Backoff
from raft_actors.core.types import MemberId
from raft_actors.slots import Slots

SPREAD_MS: Final = 1_000
SPREAD_SHARE: Final = 10
"""Deadlines in one batch differ by a second at most, or by a tenth of the shortest time-out (schedule 15)."""


class PendingOperations:
    """Used by one thread at a time."""

    def __init__(self, kind: OperationKind, limits: ClientLimits, rng: random.Random) -> None:
        self.kind = kind
        self.backoff = Backoff(limits, rng)
        self.slots: defaultdict[MemberId, Slots[ServerCall]] = defaultdict(
            lambda: Slots(
                open_max=limits.calls_in_flight_max, pending_max=limits.calls_overdue_max, probe_ms=limits.probe_ms
            )
        )
        self.waiting: deque[Operation] = deque()
        """Never sent. In the order of arrival."""
        self.again: list[PendingBatch] = []
        """Each needs another attempt."""
        self._limits = limits
        self.expected_count = 0
        self.expected_until_ms = 0
        """Until then so many may soon wait: those that do, and as many as were answered together."""

    def __bool__(self) -> bool:
        return bool(self.waiting or self.again)

    def last_count(self, member_id: MemberId, now_ms: int) -> int:
        """Operations in the call that began last at this server; 0 when none is open, or its answer is late."""
        last = next(reversed(self.slots[member_id].calls.values()), None)
        return len(last.batch.operations) if last and last.batch and now_ms < last.late_from_ms else 0

    def openings_ms(self) -> Iterator[int]:
        """When another call may begin by time alone."""
        yield self.backoff.until_ms
        yield self.expected_until_ms
        for slots in self.slots.values():
            if not slots.calls:
                continue
            if not slots.is_full:
                yield next(reversed(slots.calls.values())).late_from_ms
            elif (probe_ms := slots.next_probe_ms) is not None:
                yield probe_ms

    def expect(self, answered_count: int, until_ms: int) -> None:
        """So many callers have their answers, and may come back with more operations. One alone is not waited for."""
        if answered_count > 1:
            self.expected_count = min(len(self.waiting) + answered_count, self._limits.batch_count_max)
            self.expected_until_ms = until_ms

    def retry(self, batch: PendingBatch) -> None:
        """Send it again, where that is of use."""
        if batch.needs_attempt and batch not in self.again:
            self.again.append(batch)
            self.again.sort(key=lambda each: each.number)  # two writes of one key must not change their places

    def forget(self, batch: PendingBatch) -> None:
        """It ended: send it no more."""
        if batch in self.again:
            self.again.remove(batch)

    def withdraw(self, operations: Container[Operation]) -> None:
        if self.waiting:
            self.waiting = deque([operation for operation in self.waiting if operation not in operations])

    def cut(self, count_max: int) -> list[Operation]:
        """The operations of the next batch, at most `count_max`; they wait no more. Empty: none wait.

        Those whose deadline lies too far from the others' keep their places. A single operation above `batch_bytes_max`
        goes alone.
        """
        waiting, bytes_left = self.waiting, self._limits.batch_bytes_max
        taken: list[Operation] = []
        left: list[Operation] = []
        count_max = min(count_max, self._limits.batch_count_max)
        earliest_ms = latest_ms = waiting[0].deadline_ms if waiting else 0
        shortest_ms = waiting[0].timeout_ms if waiting else 0
        while waiting and len(taken) < count_max and len(left) < self._limits.batch_count_max:
            operation = waiting[0]
            deadline_ms, timeout_ms = operation.deadline_ms, operation.timeout_ms
            if not latest_ms - SPREAD_MS <= deadline_ms <= earliest_ms + SPREAD_MS:
                spread_ms = max(SPREAD_MS, min(shortest_ms, timeout_ms) // SPREAD_SHARE)
                if not latest_ms - spread_ms <= deadline_ms <= earliest_ms + spread_ms:
                    left.append(waiting.popleft())
                    continue
            bytes_left -= len(operation.request)
            if bytes_left < 0 and taken:
                break
            taken.append(waiting.popleft())
            if deadline_ms < earliest_ms:
                earliest_ms = deadline_ms
            elif deadline_ms > latest_ms:
                latest_ms = deadline_ms
            if timeout_ms < shortest_ms:
                shortest_ms = timeout_ms
        waiting.extendleft(reversed(left))
        return taken
