"""What a segment adds to its run."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.campaigns.chaos import segment
from tests.campaigns.chaos.segment import run_segment


def test_operations_a_second_are_those_of_the_seconds_that_were_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment, "_play", lambda *_: ([], {"seconds": 70, "answered": 3500}, Counter()))
    assert run_segment(0, minutes=1, seed=1).counters == {"seconds": 70, "answered": 3500}
