"""The campaign's verdict finds each way of miscounting."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.campaigns.durable_actors.subjects import Answers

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
