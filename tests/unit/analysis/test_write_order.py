"""`judge_by_version` checks a history of many keys without a search, by ordering writes by their version numbers.

It may answer UNKNOWN, but never wrongly. `TWINS` holds pairs of a legal and a similar illegal history. `put(0, 5, "a",
1)` is a put of "a" from time 0 to 5 that returned version 1.
"""

from __future__ import annotations

import random
import time
from dataclasses import replace
from itertools import pairwise
from typing import Final

import pytest

from raft_actors.analysis.checker.by_version import OrderVerdict, judge_by_version
from raft_actors.analysis.checker.history import UNSEEN, Call, Deleted, Found, Mismatch, Op, Written, WrongType
from raft_actors.analysis.checker.search import Judgement
from tests.support.analysis.calls import UNKNOWN, History, append, delete, get, put
from tests.support.analysis.twins import TWINS as SEARCHED_TWINS
from tests.support.analysis.versions import A1, ABSENCES, BEFORE, TWINS, by_version, numbered, on, together

# -- twins -------------------------------------------------------------------------------------------------------------


LEFT_OPEN: Final = {
    "an append that is there twice",
    "appends of unknown outcome have one order",
    "bytes behind text",
    "text behind text, rejected",
    "a number cannot be appended",
    "a delete",
    "a delete that found something found it",
    "a delete that found nothing",
    "of two deletes one finds the value",
    "a delete takes a version",
    "two of them have two",
    "a version mismatch that names nothing, where versions match",
    "a delete under a condition",
    "a delete of unknown outcome",
    "a read that tells a version may still be of a later write",
    "an unseen value behind an unseen one",
    "a delete that does not say what it found",
}
"""The twins of the searching checker that version numbers alone cannot decide."""


class TestTwins:
    @pytest.mark.parametrize("name", TWINS)
    def test_each_legal_history_is_told_from_its_illegal_twin(self, name: str) -> None:
        legal, illegal = TWINS[name]
        assert by_version(legal) is Judgement.OK
        assert by_version(illegal) is Judgement.ILLEGAL

    @pytest.mark.parametrize("name", SEARCHED_TWINS)
    def test_the_searching_checkers_twins_are_decided_or_left_open(self, name: str) -> None:
        legal, illegal = map(by_version, SEARCHED_TWINS[name])
        if name in LEFT_OPEN:
            assert legal is not Judgement.ILLEGAL
            assert illegal is not Judgement.OK
            assert Judgement.UNKNOWN in (legal, illegal)
        else:
            assert (legal, illegal) == (Judgement.OK, Judgement.ILLEGAL)

    @pytest.mark.parametrize("name", BEFORE)
    def test_twins_are_decided_if_the_store_did_not_begin_empty(self, name: str) -> None:
        legal, illegal = BEFORE[name]
        assert by_version(legal, begins_empty=False) is Judgement.OK
        assert by_version(illegal, begins_empty=False) is Judgement.ILLEGAL


# -- what it leaves open -----------------------------------------------------------------------------------------------

UNDECIDED: Final = {
    "a removal": (A1, delete(2, 3, True), get(4, 5)),
    "a delete that does not say what it found": (A1, delete(2, 3, result=Deleted(found=None)), get(4, 5, "a", 1)),
    "a delete of unknown outcome that may have been seen": (A1, delete(2, 3), get(4, 5)),
    "an append of unknown outcome that was seen": (A1, append(2, 3, "b"), get(4, 5, "ab", 2)),
    "a put of unknown outcome under an append": (A1, put(2, 3, "b"), append(4, 5, "c", 3), get(6, 7, "bc", 3)),
    "an append to a value that was not recorded": (put(0, 1, UNSEEN, 1), append(2, 3, "b", 2), get(4, 5, "ab", 2)),
    "a rejection that names no version": (A1, put(2, 3, "b", if_version=4, result=Mismatch(current=None))),
    "a rejection for a type": (A1, append(2, 3, 1, result=WrongType())),
    "which part of two put_many was seen": (
        together(on("j", put(0, None, "a")), put(0, None, "a")),
        together(on("j", put(0, None, "a")), put(0, None, "a")),
        get(2, 3, "a", 2),
    ),
}


class TestRemovals:
    @pytest.mark.parametrize("name", ABSENCES)
    def test_a_delete_does_not_explain_every_absence(self, name: str) -> None:
        legal, illegal = map(by_version, ABSENCES[name])
        assert (legal, illegal) == (Judgement.UNKNOWN, Judgement.ILLEGAL)

    @pytest.mark.slow
    @pytest.mark.parametrize("is_told", [True, False])
    def test_wrong_absences_are_found_in_a_run_full_of_them(self, is_told: bool) -> None:
        """All are found if deletes record their versions and all outcomes are known. Otherwise most are."""
        calls = long_run(3_000, seed=4, key_count=8, deletes=True, unknown=0 if is_told else 50)
        if not is_told:
            calls = [
                replace(one, result=replace(one.result, version=None)) if isinstance(one.result, Deleted) else one
                for one in calls
            ]
        assert by_version(calls) is (Judgement.OK if is_told else Judgement.UNKNOWN)
        reads = [p for p, one in enumerate(calls) if isinstance(one.result, Found) and one.result.version][::100]
        missed = [replace(calls[place], result=Found(value=UNSEEN, version=0)) for place in reads]
        found = [
            by_version([*calls[:place], wrong, *calls[place + 1 :]]) is Judgement.ILLEGAL
            for place, wrong in zip(reads, missed, strict=True)
        ]
        assert len(found) > 12
        assert sum(found) == len(found) if is_told else sum(found) > 0.8 * len(found)


class TestWhatIsNotDecided:
    @pytest.mark.parametrize("why", UNDECIDED)
    def test_an_undecided_key_makes_the_verdict_unknown(self, why: str) -> None:
        verdict = judge_by_version(numbered(*UNDECIDED[why]))
        assert (verdict.judgement, verdict.fault, verdict.calls) == (Judgement.UNKNOWN, "", ())
        assert "k" in verdict.undecided_keys
        assert str(verdict).startswith("unknown, ")

    def test_the_versions_of_an_undecided_key_still_constrain_other_keys(self) -> None:
        calls = numbered(A1, delete(2, 3, True), put(4, 5, "b", 7), on("j", put(6, 7, "c", 6)))
        verdict = judge_by_version(calls)
        assert (verdict.judgement, verdict.undecided_keys) == (Judgement.ILLEGAL, ("k",))

    @pytest.mark.parametrize(
        "unknown", [put(2, 3, "b"), append(2, 3, "b"), delete(2, 3), put(2, 3, "b", if_version=9), get(2, 3)]
    )
    def test_an_unknown_write_that_no_read_saw_is_ignored(self, unknown: Call) -> None:
        calls = numbered(A1, replace(unknown, outcome=UNKNOWN, result=None), get(4, 5, "a", 1), append(6, 7, "c", 5))
        assert by_version(calls) is Judgement.OK

    def test_an_empty_history_is_ok(self) -> None:
        assert judge_by_version([]) == OrderVerdict(
            judgement=Judgement.OK, fault="", calls=(), call_count=0, undecided_keys=()
        )


# -- whole runs --------------------------------------------------------------------------------------------------------


def long_run(count: int, seed: int, *, key_count: int = 50, deletes: bool = False, unknown: int = 50) -> History:
    """Returns a legal history with about five concurrent operations. One write in `unknown` has an unknown outcome."""
    rng = random.Random(seed)
    keys = [f"k{number}" for number in range(key_count)]
    store: dict[str, tuple[str | None, int]] = dict.fromkeys(keys, (None, 0))
    newest, calls = 0, []
    for number in range(count):
        invoked, returned = 10 * number - rng.randrange(25), 10 * number + rng.randrange(25)
        is_write, is_unknown = rng.randrange(2), unknown > 0 and rng.randrange(unknown) == 0
        if deletes and rng.randrange(10) == 0:
            key = rng.choice(keys)
            there = store[key][1] > 0
            newest, store[key] = newest + there, (None, 0)
            made = delete(invoked, returned, None if is_unknown else there, newest if there else None)
            calls.append(replace(made, key=key, op_id=str(number)))
            continue
        for key in rng.sample(keys, rng.choice((1, 1, 1, 1, 3))):
            if is_write:
                newest += 1
                store[key] = f"v{number}", newest
                made = put(invoked, returned, f"v{number}", None if is_unknown else newest)
            else:
                made = get(invoked, returned, *store[key])
            calls.append(replace(made, key=key, op_id=str(number)))
    return calls


def seconds(calls: History) -> float:
    begun = time.process_time()
    assert by_version(calls) is Judgement.OK
    return time.process_time() - begun


class TestWholeRuns:
    @pytest.mark.slow
    def test_four_times_the_calls_take_about_four_times_as_long(self) -> None:
        small, large = long_run(18_000, seed=1), long_run(72_000, seed=1)
        assert len(large) > 100_000
        assert seconds(large) < 10 * max(seconds(small), 0.05)

    @pytest.mark.long
    def test_one_wrong_read_is_found_and_shown(self) -> None:
        calls = long_run(5_000, seed=2)
        assert by_version(calls) is Judgement.OK
        reads = [place for place, one in enumerate(calls) if one.op is Op.GET and place > len(calls) // 2]
        for place in reads[:: len(reads) // 8]:
            read = calls[place]
            old = next(one for one in calls if one.key == read.key and isinstance(one.result, Written))
            assert isinstance(old.result, Written)
            for found in (Found(value=old.value, version=old.result.version), Found(value=UNSEEN, version=0)):
                verdict = judge_by_version([*calls[:place], replace(read, result=found), *calls[place + 1 :]])
                assert verdict.judgement is Judgement.ILLEGAL
                assert read.op_id in {one.op_id for one in verdict.calls}
                assert len(verdict.calls) <= 7
                assert by_version(list(verdict.calls)) is Judgement.ILLEGAL, "the shown calls alone are illegal"

    def test_swapped_versions_of_two_keys_are_found_and_shown(self) -> None:
        calls = long_run(5_000, seed=3)
        written = [p for p, one in enumerate(calls) if isinstance(one.result, Written) and one.key in ("k1", "k2")]
        one, other = next(
            (p, q)
            for p, q in pairwise(written)
            if calls[p].key != calls[q].key and calls[q].invoked > (calls[p].returned or 0)
        )
        swapped = list(calls)
        swapped[one] = replace(calls[one], result=calls[other].result)
        swapped[other] = replace(calls[other], result=calls[one].result)
        writes_only = [call for call in swapped if call.op is Op.PUT]
        verdict = judge_by_version(writes_only)
        assert verdict.judgement is Judgement.ILLEGAL
        assert {calls[one].op_id, calls[other].op_id} & {call.op_id for call in verdict.calls}
        assert by_version(list(verdict.calls)) is Judgement.ILLEGAL
