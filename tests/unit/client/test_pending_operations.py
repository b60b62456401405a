"""`PendingOperations`, the client's queue: which waiting operations `take_batch()` puts in one batch, and the order of
retries.
"""

from __future__ import annotations

import random

import pytest

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation, OperationKind, PendingBatch
from raft_actors.client.pending_operations import PendingOperations


def new_queue(limits: ClientLimits | None = None) -> PendingOperations:
    return PendingOperations(OperationKind.COMMAND, limits or ClientLimits(), random.Random(1))


def operation(timeout_ms: int = 5_000, *, began_ms: int = 0) -> Operation:
    return Operation(OperationKind.COMMAND, b"", timeout_ms, began_ms + timeout_ms)


def test_operations_with_distant_deadlines_stay_queued_in_order() -> None:
    queue = new_queue()
    short, long, second, last = operation(1_000), operation(60_000), operation(1_500), operation(61_000)
    queue.waiting.extend((short, long, second, last))
    assert queue.take_batch(9) == [short, second]
    assert list(queue.waiting) == [long, last]


@pytest.mark.parametrize("kind", [kind for kind in OperationKind if kind is not OperationKind.CONTACT])
def test_only_writes_are_split_by_their_deadlines(kind: OperationKind) -> None:
    queue = PendingOperations(kind, ClientLimits(), random.Random(1))
    queue.waiting.extend(Operation(kind, b"", timeout_ms, timeout_ms) for timeout_ms in (30_000, 2_000, 60_000))
    assert len(queue.take_batch(9)) == (1 if kind.is_command else 3)


def test_all_deadlines_in_a_batch_are_pairwise_close() -> None:
    queue = new_queue()
    middle, early, late = operation(5_000), operation(4_100), operation(5_900)
    queue.waiting.extend((middle, early, late))
    assert queue.take_batch(9) == [middle, early]


def test_batches_are_retried_in_their_original_order() -> None:
    queue = new_queue()
    batches = [PendingBatch(number, OperationKind.COMMAND, [], 0) for number in range(3)]
    for batch in (batches[1], batches[2], batches[0], batches[1]):
        queue.retry(batch)
    assert queue.again == batches


def test_take_batch_examines_no_more_operations_than_fit_in_a_batch() -> None:
    """Otherwise, if all timeouts differed, each batch would scan the whole queue."""
    queue = new_queue(ClientLimits(batch_count_max=2))
    far = [operation(1_000 * seconds) for seconds in (100, 200, 300, 400, 100)]
    queue.waiting.extend(far)
    assert queue.take_batch(2) == far[:1]
    assert list(queue.waiting) == far[1:]


def test_only_a_delete_that_has_waited_for_its_key_shares_a_batch_with_puts() -> None:
    queue = new_queue()
    delete_a, put_b, delete_b, ack, put_c = operations = [operation() for _ in range(5)]
    delete_a.is_exempt = delete_b.is_exempt = ack.is_exempt = True
    delete_a.keys, put_b.keys, delete_b.keys, put_c.keys = ("a",), ("b",), ("b",), ("c",)
    queue.waiting.extend(operations)
    assert [queue.take_batch(9) for _ in range(2)] == [[delete_a, ack], [put_b, delete_b, put_c]]


def queue_of(*keys: str) -> tuple[PendingOperations, list[Operation]]:
    """Returns a queue with one write for each argument, whose letters are the write's keys."""
    queue, writes = new_queue(), [operation() for _ in keys]
    for number, write in enumerate(writes):
        write.number, write.keys = number, tuple(keys[number])
    queue.waiting.extend(writes)
    return queue, writes


def sent(queue: PendingOperations, count: int = 9) -> PendingBatch:
    batch = PendingBatch(0, OperationKind.COMMAND, queue.take_batch(count), 0)
    queue.track(batch)
    return batch


def test_a_write_does_not_overtake_one_that_is_skipped_for_its_deadline() -> None:
    queue, (other, early, late) = queue_of("x", "a", "a")
    early.timeout_ms = early.deadline_ms = 60_000
    assert [queue.take_batch(9) for _ in range(3)] == [[other], [early], [late]]


def test_held_writes_hold_back_their_other_keys_and_then_share_a_batch() -> None:
    queue, (_, both, only_b, other, only_a) = queue_of("a", "ab", "b", "x", "a")
    first = sent(queue, 1)
    second = sent(queue)
    assert second.operations == [other]
    queue.forget(second)
    assert queue.take_batch(9) == []
    queue.forget(first)
    assert queue.take_batch(9) == [both, only_b, only_a]


def test_removing_a_held_write_releases_those_that_waited_only_for_it() -> None:
    queue, (_, both, only_b, _) = queue_of("a", "ab", "b", "a")
    sent(queue, 1)
    assert queue.take_batch(9) == []
    queue.remove(both)
    assert queue.take_batch(9) == [only_b]


def test_a_skipped_write_is_not_held_back_by_a_later_one() -> None:
    queue, (_, put, delete_b, _) = queue_of("a", "x", "b", "ab")
    delete_b.is_exempt = True
    sent(queue, 1)
    assert [queue.take_batch(9) for _ in range(3)] == [[put], [delete_b], []]
