"""`Backoff` and `RetryTimer`: the pause between retries doubles up to a maximum, until it is reset."""

from __future__ import annotations

import random

from raft_actors.common.retry import Backoff, RetryTimer


def test_a_backoff_doubles_up_to_its_longest_pause_until_it_is_reset() -> None:
    backoff = Backoff(0.25, 1.5)
    assert [backoff.next_pause() for _ in range(5)] == [0.25, 0.5, 1.0, 1.5, 1.5]
    backoff.reset()
    assert backoff.pause == backoff.next_pause() == 0.25


class TestRetryTimer:
    def test_the_pause_doubles_up_to_its_maximum_until_reset(self) -> None:
        backoff = RetryTimer(100, 400, random.Random(1))
        pauses = []
        for _ in range(4):
            backoff.grow(0)
            pauses.append(backoff.until_ms)
        assert all(low <= pause <= 2 * low for pause, low in zip(pauses, (50, 100, 200, 200), strict=True)), pauses
        backoff.reset()
        assert backoff.until_ms == 0
        backoff.grow(0)
        assert backoff.until_ms <= 100

    def test_least_ms_lengthens_the_pause(self) -> None:
        backoff = RetryTimer(100, 400, random.Random(1))
        backoff.grow(0, least_ms=1_000)
        assert 500 <= backoff.until_ms <= 1_000

    def test_without_jitter_pauses_are_exact_and_double_even_after_being_shortened(self) -> None:
        timer = RetryTimer(100, 400)
        timer.grow(5)
        assert timer.until_ms == 105
        timer.shorten(0)
        assert timer.until_ms == 0
        timer.grow(5)
        assert timer.until_ms == 205
