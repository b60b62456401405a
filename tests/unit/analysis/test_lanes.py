"""`lanes` assigns each of a client's calls to a row (a lane) of a timeline, so that calls in one lane never overlap.

`put(0, 5, "a", 1)` is a put of "a" from time 0 to 5 that returned version 1. Without a version or a result, the put's
outcome is unknown.
"""

from __future__ import annotations

from itertools import combinations
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft_actors.analysis.checker.history import Call, lanes, occupied_until
from tests.support.analysis.any_calls import any_call
from tests.support.analysis.calls import put

FOR_EVER: Final = 10**9


class TestLanes:
    def test_calls_one_after_another_share_a_lane(self) -> None:
        assert lanes([put(0, 1, "a", 1), put(2, 3, "b", 2), put(4, 9, "c", 3)]) == [0, 0, 0]

    def test_overlapping_calls_get_different_lanes(self) -> None:
        assert lanes([put(0, 5, "a", 1), put(2, 9, "b", 2), put(6, 7, "c", 3)]) == [0, 1, 0]

    def test_a_call_at_the_moment_of_a_return_overlaps(self) -> None:
        assert lanes([put(0, 2, "a", 1), put(2, 3, "b", 2), put(3, 4, "c", 3)]) == [0, 1, 0]

    def test_each_client_has_its_own_lanes(self) -> None:
        assert lanes([put(0, 5, "a", 1), put(2, 9, "b", 2, client="other")]) == [0, 0]

    def test_a_call_that_never_ends_keeps_its_lane(self) -> None:
        assert lanes([put(0, None, "a"), put(5, 6, "b", 2), put(7, 8, "c", 3)]) == [0, 1, 1]

    def test_a_call_with_an_unknown_outcome_keeps_its_lane(self) -> None:
        gave_up = put(0, 2, "a")
        assert occupied_until(gave_up) is None
        assert lanes([gave_up, put(5, 6, "b", 2)]) == [0, 1]

    def test_lanes_are_assigned_by_invocation_time_and_returned_in_input_order(self) -> None:
        assert lanes([put(2, 9, "b", 2), put(0, 5, "a", 1)]) == [1, 0]

    def test_no_calls_give_no_lanes(self) -> None:
        assert lanes([]) == []


def overlap(one: Call, other: Call) -> bool:
    first, second = sorted((one, other), key=lambda call: call.invoked)
    end = occupied_until(first)
    return second.invoked <= (FOR_EVER if end is None else end)


@pytest.mark.long
@given(st.lists(any_call(), max_size=12))
def test_calls_that_overlap_never_share_a_lane_and_there_are_no_more_lanes_than_needed(calls: list[Call]) -> None:
    given_lanes = lanes(calls)
    for (one, lane), (other, other_lane) in combinations(zip(calls, given_lanes, strict=True), 2):
        if one.client == other.client and overlap(one, other):
            assert lane != other_lane
    for client in "AB":
        mine = [(call, lane) for call, lane in zip(calls, given_lanes, strict=True) if call.client == client]
        at_once = [sum(overlap(call, other) for other, _ in mine if other.invoked <= call.invoked) for call, _ in mine]
        assert len({lane for _, lane in mine}) == max(at_once, default=0)
