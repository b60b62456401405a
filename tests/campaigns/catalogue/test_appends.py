"""Tests that `append_faults` accepts correct lists, and reports lost, repeated, reordered and foreign appends."""

from __future__ import annotations

import pytest

from tests.support.catalogue.appends import Write, WriteOutcome, append_faults


def write(token: str, outcome: WriteOutcome = "ok", *, key: str = "k", client: int = 0) -> Write:
    return Write(client=client, key=key, token=token, outcome=outcome)


APPENDS = [write("a1"), write("a2"), write("b1", client=1), write("a3", "unknown"), write("a4", "not_done")]


class TestAppends:
    @pytest.mark.parametrize(
        "tokens",
        [
            ["a1", "a2", "b1"],
            ["b1", "a1", "a2"],  # clients may overtake each other
            ["a1", "a3", "a2", "b1"],  # an unknown one may be there, anywhere
        ],
    )
    def test_acknowledged_appends_once_and_in_client_order_pass(self, tokens: list[str]) -> None:
        assert append_faults(APPENDS, {"k": tokens}) == []

    @pytest.mark.parametrize(
        ("tokens", "fault"),
        [
            (["a1", "b1"], "a2 is lost"),
            (["a1", "a2", "b1", "a2"], "a2 is there 2 times"),
            (["a1", "a2", "b1", "a3", "a3"], "a3 is there 2 times"),
            (["a1", "a2", "b1", "a4"], "a4 ended as not done and is there"),
            (["a2", "a1", "b1"], "a2 was appended after a1 was acknowledged and stands before it"),
            (["a1", "a2", "b1", "x"], "nobody appended x"),
        ],
    )
    def test_each_fault_is_named(self, tokens: list[str], fault: str) -> None:
        (found,) = append_faults(APPENDS, {"k": tokens})
        assert found.startswith("k: ")
        assert fault in found

    def test_a_key_that_is_missing_as_a_whole_has_lost_its_acknowledged_appends(self) -> None:
        assert len(append_faults(APPENDS, {})) == 3

    def test_a_token_under_the_wrong_key_is_reported_as_lost_and_as_foreign(self) -> None:
        faults = append_faults([write("a1", key="k1")], {"k2": ["a1"]})
        assert faults == ["k1: the acknowledged append a1 is lost", "k2: nobody appended a1"]
