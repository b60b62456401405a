"""`TimeoutEstimator` derives a client's attempt timeout from the response times that it has seen."""

from __future__ import annotations

from raft_actors.client.limits import ClientLimits
from raft_actors.client.route import TimeoutEstimator

LIMITS = ClientLimits(attempt_ms=400, call_ms=2_000)


def after_answers(*took_ms: int) -> TimeoutEstimator:
    """Returns an estimator that has seen these response times, all within the timeout."""
    estimator = TimeoutEstimator(LIMITS)
    for each_ms in took_ms:
        estimator.answered(each_ms, in_time=True)
    return estimator


def test_a_quick_group_gets_the_configured_timeout() -> None:
    assert TimeoutEstimator(LIMITS).ms == after_answers(*[20] * 50).ms == 400


def test_a_slow_group_gets_a_timeout_above_its_response_time() -> None:
    slow = after_answers(*[1_000] * 50)
    assert slow.ms == 2_000
    assert slow.usual_ms == 1_000
    assert after_answers(*[500, 1_500] * 50).ms > 2_500, "they differ"


def test_the_timeout_shrinks_when_the_group_is_quick_again() -> None:
    estimator = after_answers(*[1_000] * 50)
    for _ in range(30):
        estimator.answered(20, in_time=True)
    assert estimator.ms == 400


def test_one_extremely_late_answer_has_a_bounded_effect() -> None:
    """For example from a paused server. The timeout is at most twice as long as a server may hold a call."""
    estimator = after_answers(*[20] * 50)
    estimator.answered(3_600_000, in_time=False)
    assert estimator.ms == 4_000
    for _ in range(20):
        estimator.answered(20, in_time=True)
    assert estimator.ms == 400


def test_the_timeout_doubles_while_no_answer_comes_in_time() -> None:
    estimator = after_answers(20)
    waits = []
    for _ in range(4):
        waits.append(estimator.ms)
        estimator.ran_out()
    estimator.answered(3_000, in_time=False)
    assert estimator.ms == 4_000, "it still is not in time"
    assert waits == [400, 800, 1_600, 1_600]


def test_is_quick_only_after_quick_answers() -> None:
    assert after_answers(20).is_quick
    assert not after_answers(*[500] * 50).is_quick
    assert not TimeoutEstimator(LIMITS).is_quick, "no server has answered yet: it may be slow"
