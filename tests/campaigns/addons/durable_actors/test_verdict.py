"""Tests that the durable actor campaign's check (`Answers.faults`) detects lost calls, repeated
calls and stale reads.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.campaigns.addons.durable_actors.subjects import Answers, TimedCall
from tests.campaigns.addons.durable_actors.write_behind import KillReport

RIGHT: dict[str, Any] = {"count": 2, "ledger": (1, {"a": -5, "b": 5}), "jobs": [1]}


@pytest.mark.parametrize(
    "wrong",
    [
        {"count": 3},
        {"count": 1},
        {"ledger": (2, {"a": -5, "b": 5})},
        {"ledger": (1, {"a": -10, "b": 10})},
        {"jobs": [1, 1]},
    ],
)
def test_a_state_that_differs_from_the_answers_is_a_fault(wrong: dict[str, Any]) -> None:
    answers = Answers([2, 1], [1], Counter(a=-5, b=5))
    assert not list(answers.faults(**RIGHT))
    assert len(list(answers.faults(**RIGHT | wrong))) == 1


def test_a_result_that_is_given_twice_is_a_fault() -> None:
    assert list(Answers([1, 1], [1], Counter(a=-5, b=5)).faults(**RIGHT))


@pytest.mark.parametrize(("sent_s", "count", "faults"), [(3, 1, 1), (3, 2, 0), (1, 1, 0)])
def test_a_read_below_an_earlier_answer_is_a_fault(sent_s: float, count: int, faults: int) -> None:
    calls = [TimedCall("counter", False, 0, 2, 2), TimedCall("counter", True, sent_s, 4, count)]
    assert len(list(Answers([2, 1], [1], Counter(a=-5, b=5), calls).faults(**RIGHT))) == faults


@pytest.mark.parametrize(("state", "faults"), [(1, 0), (2, 1)])
def test_an_overlapping_counter_that_miscounts_is_a_fault(state: int, faults: int) -> None:
    answers = Answers([2, 1], [1], Counter(a=-5, b=5), [TimedCall("threaded counter", False, 0, 1, 1)])
    assert len(list(answers.faults(**RIGHT, counts=[state]))) == faults


@pytest.mark.parametrize(
    ("applied", "loaded", "fault"),
    [([1, 0], "a", None), ([0, 1], "a", "are lost"), ([1, 2], "a", "more than once"), ([1, 1], "b", "never had")],
)
def test_write_behind_may_lose_only_unconfirmed_calls(applied: list[int], loaded: str, fault: str | None) -> None:
    journal = ["had a", "had b", "loaded a", f"loaded {loaded}"]
    faults = KillReport(confirmed=[0], unconfirmed=[1]).faults(bytes(applied), journal)
    assert [str(fault) in each for each in faults] == ([] if fault is None else [True])
