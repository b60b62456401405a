"""How long a client waits for an answer before it doubts."""

from __future__ import annotations

from raft_actors.client.limits import ClientLimits
from raft_actors.client.route import TimeoutEstimator

LIMITS = ClientLimits(attempt_ms=400, call_ms=2_000)


def after(*took_ms: int) -> TimeoutEstimator:
    """These answers came, all in time."""
    patience = TimeoutEstimator(LIMITS)
    for each_ms in took_ms:
        patience.answered(each_ms, in_time=True)
    return patience


def test_of_a_quick_group_is_what_the_limits_say() -> None:
    assert TimeoutEstimator(LIMITS).ms == after(*[20] * 50).ms == 400


def test_of_a_slow_group_is_longer_than_its_answers_take() -> None:
    slow = after(*[1_000] * 50)
    assert slow.ms == 2_000
    assert slow.usual_ms == 1_000
    assert after(*[500, 1_500] * 50).ms > 2_500, "they differ"


def test_comes_back_when_the_group_is_quick_again() -> None:
    patience = after(*[1_000] * 50)
    for _ in range(30):
        patience.answered(20, in_time=True)
    assert patience.ms == 400


def test_one_answer_that_came_for_ages_counts_for_little() -> None:
    """Its server had been stopped. Twice as long as a server may hold a call is the most."""
    patience = after(*[20] * 50)
    patience.answered(3_600_000, in_time=False)
    assert patience.ms == 4_000
    for _ in range(20):
        patience.answered(20, in_time=True)
    assert patience.ms == 400


def test_doubles_while_no_answer_comes_in_time() -> None:
    patience = after(20)
    waits = []
    for _ in range(4):
        waits.append(patience.ms)
        patience.ran_out()
    patience.answered(3_000, in_time=False)
    assert patience.ms == 4_000, "it still is not in time"
    assert waits == [400, 800, 1_600, 1_600]


def test_all_may_be_asked_at_once_in_a_quick_group_alone() -> None:
    assert after(20).is_quick
    assert not after(*[500] * 50).is_quick
    assert not TimeoutEstimator(LIMITS).is_quick, "no server has answered yet: it may be slow"
