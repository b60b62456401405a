"""The linearizability checker (`judge`) on hand-written histories: verdicts, search effort, budgets, counterexamples.

`TWINS` holds pairs of a legal and an illegal history that differ in one call. `put(0, 5, "a", 1)` is a put of "a" from
time 0 to 5 that returned version 1. Without a version or a result, the put's outcome is unknown.
"""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Hashable
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.analysis.checker.history import Call, Deleted, Mismatch, Op
from raft_actors.analysis.checker.search import Judgement, judge
from tests.support.analysis.calls import (
    NOT_DONE,
    OK,
    UNKNOWN,
    History,
    any_history,
    append,
    delete,
    get,
    history,
    is_linearizable,
    judgement,
    put,
)
from tests.support.analysis.twins import A1, TWINS, many, twins


class TestTwins:
    @pytest.mark.parametrize("name", TWINS)
    def test_the_judge_tells_each_legal_history_from_its_illegal_twin(self, name: str) -> None:
        legal, illegal = TWINS[name]
        assert sum(str(one) != str(other) for one, other in zip(legal, illegal, strict=True)) == 1
        assert judgement(legal) is Judgement.OK
        assert judgement(illegal) is Judgement.ILLEGAL

    @pytest.mark.parametrize(
        "name", [name for name in TWINS if name not in ("bytes behind text", "lists are appended")]
    )
    def test_the_brute_force_oracle_agrees(self, name: str) -> None:
        legal, illegal = TWINS[name]
        assert is_linearizable(legal)
        assert not is_linearizable(illegal)

    def test_a_preexisting_value_is_known_once_it_is_read(self) -> None:
        """The store did not begin empty."""
        legal, illegal = twins(
            append(0, 1, "b", 12),
            get(2, 3, "ab", 12),
            append(4, 5, "c", 13),
            legal=get(6, 7, "abc", 13),
            illegal=get(6, 7, "ac", 13),
        )
        assert judgement(legal, begins_empty=False) is Judgement.OK
        assert judgement(illegal, begins_empty=False) is Judgement.ILLEGAL

    @pytest.mark.parametrize("lost", ["y", "ay", "yx", b"xy", 1])
    def test_an_append_to_a_preexisting_value_must_be_visible(self, lost: Hashable) -> None:
        appended = append(0, 1, "x", 12), append(2, 3, "y", 13)
        for value in ("xy", "what was there, xy"):
            assert judgement(history(*appended, get(4, 5, value, 13)), begins_empty=False) is Judgement.OK
        assert judgement(history(*appended, get(4, 5, lost, 13)), begins_empty=False) is Judgement.ILLEGAL

    @pytest.mark.slow
    def test_memory_grows_with_the_calls_of_a_key_and_not_with_their_square(self) -> None:
        calls = history(*(put(2 * number, 2 * number + 1, "a", number + 1) for number in range(10_000)))
        tracemalloc.start()
        try:
            assert judgement(calls) is Judgement.OK
            assert tracemalloc.get_traced_memory()[1] < 900 * len(calls)
        finally:
            tracemalloc.stop()

    def test_a_read_without_an_answer_says_nothing(self) -> None:
        assert judgement(history(A1, replace(get(2, 3, "z", 9), outcome=UNKNOWN, result=None))) is Judgement.OK

    def test_calls_that_were_not_done_are_ignored(self) -> None:
        assert judgement(history(put(0, 1, "a", outcome=NOT_DONE))) is Judgement.OK


class TestKeys:
    def test_each_key_is_judged_by_itself(self) -> None:
        calls = history(A1, replace(get(2, 3, "a", 1), key="j"), get(2, 3, "a", 1))
        assert [(verdict.key, verdict.judgement) for verdict in judge(calls)] == [
            ("j", Judgement.ILLEGAL),
            ("k", Judgement.OK),
        ]

    def test_a_keys_versions_may_have_gaps(self) -> None:
        assert judgement(history(A1, put(2, 3, "b", 100), get(4, 5, "b", 100))) is Judgement.OK


class TestSearchEffort:
    @pytest.mark.parametrize("unknown", [0, 20, 5])
    def test_hundreds_of_calls_take_a_few_steps_each(self, unknown: int) -> None:
        for seed in range(3):
            calls = many(400, seed, unknown=unknown)
            (verdict,) = judge(calls)
            assert verdict.judgement is Judgement.OK
            assert verdict.steps < 30 * len(calls)

    def test_a_fault_among_hundreds_is_found_where_it_is(self) -> None:
        calls = many(400, seed=1, unknown=20)
        last = max(call.returned or 0 for call in calls)
        stale = get(last + 1, last + 2, "1 ", 1)
        (verdict,) = judge([*calls, replace(stale, op_id="stale"), replace(stale, op_id="later", returned=last + 3)])
        assert verdict.judgement is Judgement.ILLEGAL
        assert verdict.steps < 100 * len(calls)
        assert [call.op_id for call in verdict.failing][-1] == "stale"

    def test_writes_with_versions_are_tried_in_the_order_of_their_versions_only(self) -> None:
        count = 40
        writes = [append(0, 100, f"{number} ", count - number) for number in range(count)]
        (verdict,) = judge(history(*writes, get(101, 102, "", count)))
        assert verdict.judgement is Judgement.ILLEGAL
        assert verdict.steps <= count * count + 2, "two to the power of forty otherwise"

    @pytest.mark.long
    def test_unknown_appends_are_pruned_by_what_a_read_saw(self) -> None:
        """A group stood still, and a dozen calls were given up; then somebody read that two of them had happened."""
        unknown = [append(number, None, f"{number:02}") for number in range(12)]
        for seen, expected in (("0703", Judgement.OK), ("0707", Judgement.ILLEGAL)):
            (verdict,) = judge(history(*unknown, append(20, 21, "..", 9), get(22, 23, f"{seen}..", 9)))
            assert verdict.judgement is expected
            assert verdict.steps < 20_000, "12! steps without pruning"

    def test_rejections_and_empty_deletes_do_not_widen_the_search(self) -> None:
        count = 40
        rejected = [put(0, 100, f"{number}", if_version=7, result=Mismatch(current=0)) for number in range(count)]
        nothing = [delete(0, 100, result=Deleted(found=False)) for _ in range(count)]
        (verdict,) = judge(history(*rejected, *nothing, get(101, 102, "", 1)))
        assert verdict.judgement is Judgement.ILLEGAL
        assert verdict.steps <= 20 * count, "two to the power of eighty otherwise"

    @pytest.mark.long
    def test_a_search_does_not_recurse(self) -> None:
        puts = [put(2 * number, 2 * number + 1, "a", number + 1) for number in range(3_000)]
        assert judgement(history(*puts)) is Judgement.OK


class TestBudgets:
    @pytest.mark.parametrize("name", TWINS)
    def test_a_spent_budget_is_unknown_and_never_ok(self, name: str) -> None:
        for calls in TWINS[name]:
            (verdict,) = judge(calls)
            for steps_max in range(verdict.steps):
                assert judgement(calls, steps_max=steps_max) is Judgement.UNKNOWN
            assert judgement(calls, steps_max=verdict.steps) is verdict.judgement

    def test_seconds_are_a_budget_too(self) -> None:
        puts = [put(2 * number, 2 * number + 1, "a", number + 1) for number in range(1_100)]
        assert judgement(history(*puts), time_budget_s=0.0) is Judgement.UNKNOWN
        assert judgement(history(*puts), time_budget_s=60.0) is Judgement.OK

    def test_each_key_has_its_own_budget(self) -> None:
        other = [replace(call, key="j") for call in (A1, get(2, 3, "a", 1))]
        verdicts = judge(history(A1, get(2, 3, "a", 1), *other), steps_max=2)
        assert [verdict.judgement for verdict in verdicts] == [Judgement.OK, Judgement.OK]

    def test_a_budget_that_ends_before_the_smallest_prefix_is_found_leaves_one_that_fails(self) -> None:
        puts = [put(2 * number, 2 * number + 1, "a", number + 1) for number in range(20)]
        calls = history(*puts, get(40, 41, "b", 20), *(get(50, 51 + more, "a", 20) for more in range(8)))
        (verdict,) = judge(calls)
        (hasty,) = judge(calls, steps_max=verdict.steps)
        assert (verdict.is_smallest, len(verdict.failing)) == (True, 21)
        assert (hasty.judgement, hasty.is_smallest) == (Judgement.ILLEGAL, False)
        assert judgement(list(hasty.failing)) is Judgement.ILLEGAL


# -- the smallest failing prefix --------------------------------------------------------------------------------------


class TestFailing:
    def test_the_prefix_ends_with_the_first_unexplained_return(self) -> None:
        slow = put(2, 30, "z", 9)
        (verdict,) = judge(history(A1, slow, get(4, 5), get(6, 7, "a", 1), put(20, 21, "b", 2)))
        first, still_open, stale = verdict.failing
        assert first == replace(A1, op_id="0")
        assert still_open == replace(slow, op_id="1", outcome=UNKNOWN, returned=None, result=None)
        assert (stale.op_id, verdict.is_smallest) == ("2", True)
        assert [row["op_id"] for row in verdict.rows()] == ["0", "1", "2"]
        assert "key k: illegal, 5 calls" in str(verdict)

    def test_a_legal_history_has_no_failing_prefix(self) -> None:
        (verdict,) = judge(history(A1))
        assert (verdict.failing, verdict.rows()) == ((), [])

    @pytest.mark.long
    @settings(max_examples=120)
    @given(st.randoms(use_true_random=False))
    def test_the_failing_prefix_is_the_smallest(self, rng: random.Random) -> None:
        calls = any_history(rng)
        (verdict,) = judge(calls)
        if verdict.judgement is Judgement.ILLEGAL:
            ends = sorted(call.returned or 0 for call in calls if call.outcome is OK)
            first = next(end for end in ends if not is_linearizable(known_at(calls, end)))
            assert sorted(verdict.failing, key=by_number) == known_at(calls, first)
            assert verdict.is_smallest


def by_number(call: Call) -> str:
    return call.op_id


def known_at(calls: History, end: int) -> History:
    """Returns the history as known at that time: calls that had not yet returned have an unknown outcome."""
    known = [
        replace(call, outcome=UNKNOWN, returned=None, result=None)
        if call.outcome is OK and (call.returned or 0) > end
        else call
        for call in calls
        if call.outcome is not NOT_DONE and call.invoked <= end
    ]
    return sorted((call for call in known if call.outcome is OK or call.op is not Op.GET), key=by_number)
