"""A client's send queue: the operations that wait to be sent, the batches that need a retry, and the calls in flight.

For example, 100 puts arrive while a call is in flight. They wait here, until the client's engine (engine.py) calls
`cut`, which takes them out as the next *batch*: the operations that travel in one call. The engine keeps one such queue
for writes, one for linearizable reads, and so on.

A write's *class* says how full a disk may be before the write is rejected. A batch holds one class only, so that a
delete is not rejected together with a put.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Container, Iterator
from typing import Final

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation, OperationKind, PendingBatch, ServerCall
from raft_actors.core.types import MemberId
from raft_actors.network.slots import Slots
from raft_actors.retry import RetryTimer

SPREAD_MS: Final = 1_000
SPREAD_SHARE: Final = 10
"""Deadlines in one batch differ by at most a second or a tenth of the shortest timeout, whichever is more. A batch is
retried until its last deadline, and must not apply a write long after its caller gave up."""


class PendingOperations:
    """The send queue for one kind of operation. Used by one thread at a time."""

    def __init__(self, kind: OperationKind, limits: ClientLimits, rng: random.Random) -> None:
        self.kind = kind
        self.backoff = RetryTimer(limits.backoff_ms_min, limits.backoff_ms_max, rng)
        self.slots: defaultdict[MemberId, Slots[ServerCall]] = defaultdict(
            lambda: Slots(
                open_max=limits.calls_in_flight_max, pending_max=limits.calls_overdue_max, probe_ms=limits.probe_ms
            )
        )
        """The open calls to each server."""
        self.waiting: deque[Operation] = deque()
        """Unsent operations, in order of arrival."""
        self.again: list[PendingBatch] = []
        """Batches that need a retry."""
        self._limits = limits
        self.expected_count = 0
        self.expected_until_ms = 0
        """Until this time, the next batch waits for `expected_count` operations: those that were queued at the last
        answer, and a new one from each caller that was answered (`expect`)."""

    def __bool__(self) -> bool:
        return bool(self.waiting or self.again)

    def last_count(self, member_id: MemberId, now_ms: int) -> int:
        """Counts the operations in this server's newest open call; 0 if there is none, or its answer is late."""
        last = next(reversed(self.slots[member_id].calls.values()), None)
        return len(last.batch.operations) if last and last.batch and now_ms < last.late_from_ms else 0

    def openings_ms(self) -> Iterator[int]:
        """Yields the times at which another call may begin even if no answer arrives."""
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
        """Expect more operations from the callers that were just answered. A single caller is not waited for."""
        if answered_count > 1:
            self.expected_count = min(len(self.waiting) + answered_count, self._limits.batch_count_max)
            self.expected_until_ms = until_ms

    def retry(self, batch: PendingBatch) -> None:
        """Queue the batch for a retry, if it needs one."""
        if batch.needs_attempt and batch not in self.again:
            self.again.append(batch)
            self.again.sort(key=lambda each: each.number)  # two writes of one key must keep their order

    def forget(self, batch: PendingBatch) -> None:
        """Remove an ended batch from the retry queue."""
        if batch in self.again:
            self.again.remove(batch)

    def withdraw(self, operations: Container[Operation]) -> None:
        if self.waiting:
            self.waiting = deque([operation for operation in self.waiting if operation not in operations])

    def cut(self, count_max: int) -> list[Operation]:
        """Dequeue the next batch from among the first `count_max` operations. The list is empty if none are waiting.

        These operations are skipped, and keep their position in the queue:

        - An operation of another write class than the first operation, because a full disk rejects a batch by its
          class.
        - A later write to a key of such an operation, which it must not overtake.
        - An operation whose deadline is too far from the deadlines in the batch (`SPREAD_MS`).

        The batch ends before the operation that would exceed `batch_bytes_max` or `batch_keys_max`. An operation that
        exceeds them by itself is sent alone.
        """
        waiting, bytes_left, keys_left = self.waiting, self._limits.batch_bytes_max, self._limits.batch_keys_max
        if not waiting:
            return []
        taken: list[Operation] = []
        skipped: list[Operation] = []
        skipped_keys: set[str] = set()
        is_exempt, shortest_ms = waiting[0].is_exempt, waiting[0].timeout_ms
        earliest_ms = latest_ms = waiting[0].deadline_ms
        for _ in range(min(len(waiting), count_max, self._limits.batch_count_max)):
            operation = waiting.popleft()
            if operation.is_exempt != is_exempt or (skipped_keys and not skipped_keys.isdisjoint(operation.keys)):
                skipped_keys.update(operation.keys)
                skipped.append(operation)
                continue
            # If the operation widens the batch's range of deadlines, or shortens its shortest timeout, check the
            # spread.
            if not earliest_ms <= operation.deadline_ms <= latest_ms or operation.timeout_ms < shortest_ms:
                from_ms, until_ms = min(earliest_ms, operation.deadline_ms), max(latest_ms, operation.deadline_ms)
                timeout_ms = min(shortest_ms, operation.timeout_ms)
                if until_ms - from_ms > max(SPREAD_MS, timeout_ms // SPREAD_SHARE):
                    skipped.append(operation)
                    continue
                earliest_ms, latest_ms, shortest_ms = from_ms, until_ms, timeout_ms
            bytes_left -= len(operation.request)
            keys_left -= operation.count
            if (bytes_left < 0 or keys_left < 0) and taken:
                skipped.append(operation)
                break
            taken.append(operation)
        waiting.extendleft(reversed(skipped))
        return taken
