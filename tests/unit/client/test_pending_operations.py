"""`PendingOperations`, the client's queue: which waiting operations `cut()` puts in one batch, and the order of
retries.
"""

from __future__ import annotations

import random

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation, OperationKind, PendingBatch
from raft_actors.client.pending_operations import PendingOperations


def pending(limits: ClientLimits | None = None) -> PendingOperations:
    return PendingOperations(OperationKind.COMMAND, limits or ClientLimits(), random.Random(1))


def operation(timeout_ms: int = 5_000, *, began_ms: int = 0) -> Operation:
    return Operation(OperationKind.COMMAND, b"", timeout_ms, began_ms + timeout_ms)


def test_operations_with_distant_deadlines_stay_queued_in_order() -> None:
    given = pending()
    short, long, second, last = operation(1_000), operation(60_000), operation(1_500), operation(61_000)
    given.waiting.extend((short, long, second, last))
    assert given.cut(9) == [short, second]
    assert list(given.waiting) == [long, last]


def test_all_deadlines_in_a_batch_are_pairwise_close() -> None:
    given = pending()
    middle, early, late = operation(5_000), operation(4_100), operation(5_900)
    given.waiting.extend((middle, early, late))
    assert given.cut(9) == [middle, early]


def test_batches_are_retried_in_their_original_order() -> None:
    given = pending()
    batches = [PendingBatch(number, OperationKind.COMMAND, [], 0) for number in range(3)]
    for batch in (batches[1], batches[2], batches[0], batches[1]):
        given.retry(batch)
    assert given.again == batches


def test_cut_examines_no_more_operations_than_fit_in_a_batch() -> None:
    """Otherwise, if all timeouts differed, each batch would scan the whole queue."""
    given = pending(ClientLimits(batch_count_max=2))
    far = [operation(1_000 * seconds) for seconds in (100, 200, 300, 400, 100)]
    given.waiting.extend(far)
    assert given.cut(2) == far[:1]
    assert list(given.waiting) == far[1:]


def test_a_batch_has_one_write_class_and_writes_to_a_key_keep_their_order() -> None:
    given = pending()
    delete_a, put_b, delete_b, ack, put_c = operations = [operation() for _ in range(5)]
    delete_a.is_exempt = delete_b.is_exempt = ack.is_exempt = True
    delete_a.keys, put_b.keys, delete_b.keys, put_c.keys = ("a",), ("b",), ("b",), ("c",)
    given.waiting.extend(operations)
    assert [given.cut(9) for _ in range(3)] == [[delete_a, ack], [put_b, put_c], [delete_b]]
