"""Load shedding: which waiting operations a client fails early, so that an overloaded group answers the others in time.

A send queue is first in, first out. Suppose that a put takes 0.3 s, and that the queue has grown longer than the puts'
timeout of 5 s. Each put then leaves just before its deadline. The group works all the time, and every answer is late.

So the client learns from such an answer. If a put left with 0.25 s to go, and its answer came too late, the next puts
need a *reserve* of 0.5 s. Until the queue is empty, the client *sheds* those that have less time left: they fail
unsent, and younger puts take their place. If 0.5 s is too short as well, the next late answer doubles the reserve.
Quick successes shrink it again, because a busy process's queue may never be empty.

Shedding begins when a call has spent over half of its timeout in the queue, and is then answered after its deadline. It
ends when the queue is empty or answers are quick again. An outage alone does not cause it, but after a brief slowdown
it may fail calls that would have succeeded.

Renewals, releases, acks, commits with an ack, the commands of locks, and `flush` are never shed.

Shedding does not help if one answer takes over half of the timeout, or if many processes make one call each. Then raise
`timeout_s`, or send less.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation

RESERVE_FACTOR: Final = 2
"""A larger reserve would shed operations that a quick group can still answer, as when an outage has just ended."""
SHRINK_SHARE: Final = 8
"""One success removes an eighth of a reserve's excess, so that a single small batch does not undo what was learned."""


class Shedding:
    """What one send queue has learned from late answers since it was last empty."""

    def __init__(self, limits: ClientLimits) -> None:
        self._limits = limits
        self.reserve_ms = 0
        """How long before its deadline an operation has to leave. 0: nothing is shed."""

    def answered(self, operations: Iterable[Operation], sent_ms: int, now_ms: int) -> None:
        """Learn from the answer to a call with these operations, if it is too late for one of them.

        A call without an answer shows an outage, not a long queue. So does an operation that left in the first half of
        its time.
        """
        for operation in operations:
            if operation.deadline_ms <= now_ms:
                left_ms, half_ms = operation.deadline_ms - sent_ms, operation.timeout_ms // 2
                if left_ms < half_ms:
                    self.reserve_ms = max(self.reserve_ms, min(RESERVE_FACTOR * left_ms, half_ms))

    def succeeded(self, took_ms: int) -> None:
        """Shrink a reserve that is more than this call would have needed."""
        excess_ms = max(0, self.reserve_ms - RESERVE_FACTOR * took_ms)
        self.reserve_ms -= excess_ms // SHRINK_SHARE

    def choose(self, waiting: Iterable[Operation], count_max: int, now_ms: int) -> list[Operation]:
        """Returns the operations to shed: the late ones, if the others fill a batch of at most `count_max` operations.
        Otherwise the late ones take no other operation's place, and may still succeed."""
        if not self.reserve_ms:
            return []
        late: list[Operation] = []
        others: list[Operation] = []
        for operation in waiting:
            (late if self._is_late(operation, now_ms) else others).append(operation)
        fills_batch = (
            len(others) >= count_max
            or sum(len(operation.request) for operation in others) >= self._limits.batch_bytes_max
            or sum(operation.count for operation in others) >= self._limits.batch_keys_max
        )
        return late if fills_batch else []

    def _is_late(self, operation: Operation, now_ms: int) -> bool:
        needed_ms = min(self.reserve_ms, operation.timeout_ms // 2)
        return operation.is_sheddable and operation.deadline_ms - now_ms < needed_ms
