"""Tests that `History.faults`, the check of the lost-clusters campaign, detects each kind of lost write."""

from __future__ import annotations

import pytest

from tests.campaigns.lost_clusters.history import History

WHOLE = {"old": 1, "flushed": 11, "during": 12, "last": 13}


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({}, None),
        ({"during": None, "last": None}, None),
        ({"never acknowledged": 14}, None),
        ({"old": None}, "old was in the archive"),
        ({"flushed": None, "during": None, "last": None}, "flushed was in the archive"),
        ({"during": None}, "during is a hole"),
        ({"last": 14}, "came back as 14"),
        ({"lost by an earlier generation": 9}, "not above those of the earlier generations"),
    ],
)
def test_only_a_prefix_with_all_that_was_flushed_passes(changes: dict[str, int | None], fault: str | None) -> None:
    history = History({"old": 1}, version_before=10)
    history.add({"key": "flushed", "version": 11})
    history.add({"flush": "begins"})
    history.add({"key": "during", "version": 12})
    history.add({"flush": "returned"})
    history.add({"key": "last", "version": 13})
    history.add({"flush": "begins"})
    faults = list(history.faults({key: version for key, version in (WHOLE | changes).items() if version}))
    assert [fault in each for each in faults] == [True] if fault else not faults
