"""Tests the counters that one segment of the chaos campaign reports."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.campaigns.chaos import segment
from tests.campaigns.chaos.segment import run_segment


def test_a_segment_reports_its_measured_duration_and_not_the_planned_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment, "_play", lambda *_: ([], {"seconds": 70, "answered": 3500}, Counter()))
    assert run_segment(0, minutes=1, seed=1).counters == {"seconds": 70, "answered": 3500}
