"""`Wakeup` and `TimedQueue` let a thread wait for another, at most for a given time. `TimeLimit` is a deadline."""

from __future__ import annotations

import queue
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors.common.clock import TimedQueue, TimeLimit, Wakeup

LONG_S = 20.0


def test_early_wake_ups_end_one_wait() -> None:
    wakeup = Wakeup()
    wakeup.wake()
    wakeup.wake()
    assert [wakeup.wait(None), wakeup.wait(0)] == [True, False]


@pytest.mark.parametrize("timeout_s", [-1, 0, 0.01])
def test_a_wait_ends_at_its_timeout_also_if_that_has_passed(timeout_s: float) -> None:
    began_s = time.monotonic()
    assert not Wakeup().wait(timeout_s)
    with pytest.raises(queue.Empty):
        TimedQueue[int]().get(timeout_s)
    assert time.monotonic() - began_s >= 2 * timeout_s


def test_items_come_in_order_and_once() -> None:
    items = TimedQueue[int | None]()
    for item in (1, None, 3):
        items.put(item)
    assert [items.get(0) for _ in range(3)] == [1, None, 3]
    assert items.empty()
    with pytest.raises(queue.Empty):
        items.get(0)


def test_no_reader_keeps_waiting_while_there_is_an_item() -> None:
    items = TimedQueue[int]()
    with ThreadPoolExecutor(4) as pool:
        for _ in range(50):
            readers = [pool.submit(items.get, 2 * LONG_S) for _ in range(4)]
            for item in range(4):
                items.put(item)
            assert sorted(reader.result(LONG_S) for reader in readers) == [0, 1, 2, 3]


@pytest.mark.parametrize(("at_s", "expected"), [(11, (2, 2, False)), (13, (0, 0.001, True)), (20, (0, 0.001, True))])
def test_a_time_limit_follows_its_clock(at_s: float, expected: tuple[float, float, bool]) -> None:
    now_s = 10.0
    limit = TimeLimit(3, lambda: now_s)
    now_s = at_s
    assert (limit.left_s, limit.next_timeout_s, limit.has_passed) == expected
