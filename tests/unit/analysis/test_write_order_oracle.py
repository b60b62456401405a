"""`judge_by_version` is compared on random histories with a brute-force oracle, and with the searching checker.

It may answer UNKNOWN, but any other verdict must agree. The last test plants bugs in it, to show that the comparison
finds them.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from dataclasses import replace
from functools import cache, partial
from itertools import permutations
from typing import Final, TypeAlias

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.analysis.checker import by_version as write_order
from raft_actors.analysis.checker import index
from raft_actors.analysis.checker.history import Call, Deleted, Found, Mismatch, Op, Written
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.recording.fingerprints import Fingerprinter, parse_fingerprint
from raft_actors.recording.schema import RawValue
from tests.support.analysis.calls import (
    NOT_DONE,
    OK,
    UNKNOWN,
    History,
    agrees,
    any_history,
    effects,
    get,
    judgement,
    with_times,
)
from tests.support.analysis.versions import ABSENCES, BEFORE, TWINS, by_version, numbered

pytestmark = pytest.mark.cpu_only

# -- the oracle --------------------------------------------------------------------------------------------------------

Stores: TypeAlias = tuple[tuple[str, Hashable, int], ...]
"""A state of the store: each key with its value and version."""


def has_an_order(calls: History, *, begins_empty: bool = True) -> bool:
    """The oracle: tries every order that respects real time, every unreported version, and every initial state."""
    by_id: dict[str, list[Call]] = {}
    for call in calls:
        if call.outcome is not NOT_DONE:
            by_id.setdefault(call.op_id, []).append(call)
    operations = list(by_id.values())
    heard = [number for call in calls for number in (version_told(call), call.if_version) if number]
    top = max(heard, default=0) + len(calls)

    @cache
    def fits(left: frozenset[int], stores: Stores, newest: int) -> bool:
        due = [operations[number] for number in left if operations[number][0].outcome is OK]
        if not due:
            return True
        return any(
            fits(left - {number}, after, newer)
            for number in left
            if all(operations[number][0].invoked <= (parts[0].returned or 0) for parts in due)
            for after, newer in moments(operations[number], stores, newest, top)
        )

    everything = frozenset(range(len(operations)))
    return any(
        fits(everything, stores, max((version for _, _, version in stores), default=0))
        for stores in beginnings(calls, set(heard), begins_empty)
    )


def version_told(call: Call) -> int | None:
    return getattr(call.result, "version", None) or getattr(call.result, "current", None)


def moments(parts: list[Call], stores: Stores, newest: int, top: int) -> Iterator[tuple[Stores, int]]:
    """Yields the states that can follow one operation, whose parts may apply in any order."""
    for order in permutations(parts) if any(part.op is not Op.GET for part in parts) else [tuple(parts)]:
        reached = {(stores, newest)}
        for call in order:
            reached = {
                (
                    tuple(
                        (key, *((after[0], after[1]) if key == call.key else (value, version)))
                        for key, value, version in now
                    ),
                    after[2],
                )
                for now, number in reached
                for one in [next((value, version) for key, value, version in now if key == call.key)]
                for result, after in effects((*one, number), call, top)
                if call.outcome is UNKNOWN or agrees(call.result, result)
            }
        yield from reached


def beginnings(calls: History, heard: set[int], begins_empty: bool) -> Iterator[Stores]:
    keys = sorted({call.key for call in calls})
    values: set[Hashable] = set(VALUES)
    for call in calls:
        if isinstance(call.result, Found):
            values.add(call.result.value)
        if isinstance(call.result, Found) and isinstance(call.result.value, str):
            values |= {call.result.value[:end] for end in range(len(call.result.value) + 1)}
    versions = [] if begins_empty else sorted(heard | {1})
    each = [(None, 0), *((value, version) for version in versions for value in sorted(values, key=repr))]

    def some(rest: list[str], used: frozenset[int]) -> Iterator[Stores]:
        if not rest:
            yield ()
            return
        for value, version in each:
            if version == 0 or version not in used:
                for more in some(rest[1:], used | {version}):
                    yield ((rest[0], value, version), *more)

    return some(keys, frozenset())


# -- random histories --------------------------------------------------------------------------------------------------

VALUES: Final = ("a", "b", "c", 1)
RANDOM_COUNT: Final = 600


def any_run(rng: random.Random, *, begins_empty: bool = True) -> History:
    """A run of a store of two keys, in which one thing or two may then be changed."""
    keys = ("j", "k")
    stores: dict[str, tuple[Hashable, int]] = {
        key: (None, 0) if begins_empty or rng.randrange(2) else (rng.choice(VALUES), 1 + place)
        for place, key in enumerate(keys)
    }
    newest = max(version for _, version in stores.values())
    operations: list[list[Call]] = []
    widest = rng.choice((5, 10, 30, 60))
    all_several = rng.randrange(4) == 0
    ops = rng.choice(((Op.PUT, Op.GET), (Op.PUT, Op.GET, Op.GET), (Op.PUT, Op.APPEND, Op.GET, Op.GET, Op.DELETE)))
    for number in range(rng.randint(3, 5)):
        op, outcome = rng.choice(ops), rng.choice((OK, OK, OK, OK, UNKNOWN))
        several = op in (Op.PUT, Op.GET) and (all_several or rng.randrange(3) == 0)
        parts = []
        happened = outcome is OK or rng.randrange(2) == 0
        newest += rng.choice((0, 0, 0, 1)) if happened else 0
        is_commit = several and op is Op.PUT and outcome is OK and rng.randrange(2) == 0
        for key in rng.sample(keys, 2) if several and (op is Op.PUT or not all_several) else [rng.choice(keys)]:
            part_op = Op.GET if is_commit and not parts else op
            made = replace(get(0, 0), key=key, op=part_op, outcome=outcome, result=None)
            if part_op in (Op.PUT, Op.APPEND):
                made = replace(made, value=rng.choice(VALUES))
            if op in (Op.PUT, Op.DELETE) and not several and rng.randrange(4) == 0:
                made = replace(made, if_version=rng.choice((stores[key][1], 0, newest)))
            if happened:
                result, (value, version, newest) = next(effects((*stores[key], newest), made, newest + 1))
                stores[key] = value, version
                if isinstance(result, Deleted) and rng.randrange(3) == 0:
                    result = replace(result, version=None)  # a history may omit a delete's number
                made = replace(made, result=result if outcome is OK else None)
            parts.append(made)
        timed = with_times(parts[0], 10 * number, widest, rng)
        operations.append([replace(part, invoked=timed.invoked, returned=timed.returned) for part in parts])
    for _ in range(rng.choice((0, 1, 1, 2))):
        change(operations, rng)
    calls = numbered(*map(tuple, operations))
    rng.shuffle(calls)
    return calls


def change(operations: list[list[Call]], rng: random.Random) -> None:
    """Changes the times of one operation, or the result of one of its parts."""
    parts = rng.choice(operations)
    place = rng.randrange(len(parts))
    match parts[place].result:
        case Found(version=version) as found if rng.randrange(3):
            other = rng.choice([call.result for each in operations for call in each if isinstance(call.result, Found)])
            near = replace(found, version=max(0, version + rng.choice((-2, -1, 1))))
            parts[place] = replace(
                parts[place], result=rng.choice((other, near, replace(found, value=rng.choice(VALUES))))
            )
        case Written(version=int(version)) | Deleted(version=int(version)) as written if rng.randrange(3):
            near = replace(written, version=max(0, version + rng.choice((-2, -1, 1))))
            parts[place] = replace(parts[place], result=near)
        case Mismatch() if rng.randrange(3):
            parts[place] = replace(parts[place], result=Mismatch(current=rng.randrange(4)))
        case _:
            timed = with_times(parts[0], rng.randrange(0, 60, 5), 10, rng)
            parts[:] = [replace(part, invoked=timed.invoked, returned=timed.returned) for part in parts]


@cache
def run_of(seed: int, begins_empty: bool) -> tuple[History, Callable[[], bool]]:
    """A random run, and a function for the oracle's verdict. The planted bugs share both, which no bug can affect."""
    calls = any_run(random.Random(seed), begins_empty=begins_empty)
    return calls, cache(partial(has_an_order, calls, begins_empty=begins_empty))


def is_wrong(found: Judgement, is_legal: Callable[[], bool]) -> bool:
    """Whether a verdict of `judge_by_version` is definite and wrong."""
    return found is not Judgement.UNKNOWN and (found is Judgement.OK) != is_legal()


def is_legal_by_search(calls: History) -> bool:
    return judgement(calls) is Judgement.OK


def text(calls: History) -> str:
    return "\n".join(f"{call.op_id}: {call}" for call in sorted(calls, key=lambda call: call.invoked))


def judgements(calls: list[Call], begins_empty: bool) -> tuple[Judgement, bool]:
    """Returns the judgement by write numbers, and whether the search finds an order of each key."""
    searched = judge(calls, begins_empty=begins_empty)
    by_numbers = write_order.judge_by_version(calls, begins_empty=begins_empty).judgement
    return by_numbers, all(each.judgement is Judgement.OK for each in searched)


@pytest.mark.slow
def test_hashes_raise_no_false_alarm_and_hide_only_the_bytes_of_appends() -> None:
    fingerprinter, outcomes = Fingerprinter(), Counter[Judgement]()

    def hashed(key: str, value: Hashable) -> Hashable:
        if type(value) not in (str, int):
            return value
        raw = RawValue("str" if type(value) is str else "other", str(value).encode())
        return parse_fingerprint(fingerprinter.apply("ops", {"key": key, "value": raw})["value"])

    def with_hashes(call: Call) -> Call:
        result = call.result
        if isinstance(result, Found):
            result = replace(result, value=hashed(call.key, result.value))
        return replace(call, value=hashed(call.key, call.value), result=result)

    for seed in range(1000):
        begins_empty = seed % 3 > 0
        calls = list(any_run(random.Random(seed), begins_empty=begins_empty))
        exact, by_hashes = (judgements(each, begins_empty) for each in (calls, [*map(with_hashes, calls)]))
        outcomes[by_hashes[0]] += 1
        if by_hashes != exact:
            assert any(call.op is Op.APPEND for call in calls), seed
            assert by_hashes[0] is not Judgement.ILLEGAL or exact[0] is Judgement.ILLEGAL, seed
            assert by_hashes[1] >= exact[1], seed
    assert min(outcomes[Judgement.OK], outcomes[Judgement.ILLEGAL]) > 100


_take, _place = index.AnswersIndex.take, write_order._Order._place


def _ends_early(facts: index.AnswersIndex, call: Call) -> None:
    returned = call.returned
    _take(facts, call if returned is None or returned == call.invoked else replace(call, returned=returned - 1))


def _never_hidden(order: object, is_append: bool, key: index.KeyAnswers, fault: str, *shown: Call | None) -> None:
    raise index.NoOrder(fault, *shown)


def _only_before_the_first(facts: index.AnswersIndex) -> None:
    for key in facts.keys.values():
        key.missing_intervals = [(0, key.numbers[0] if key.numbers else index.NEVER)]


FAULTS: Final[dict[str, tuple[str, Callable[..., object]]]] = {
    "reads have no floor": (
        "by_version._Order._place",
        lambda order, operation, floor, holder: _place(order, operation, 0, holder),
    ),
    "a call ends before one that begins at that moment": ("index.AnswersIndex.take", _ends_early),
    "removals explain nothing": ("by_version.find_missing_intervals", _only_before_the_first),
    "numbers inside a put_many": ("by_version._Order._check_ranges", lambda order: None),
    "a commit depends on nothing": ("by_version._Order._check_commit_reads", lambda order, operation, lowest: None),
    "values are not looked at": ("by_version._Order._check_values", lambda order, key: None),
    "an append replaces": ("by_version._Order._value_after_append", lambda order, key, before, append: append.value),
    "nothing is hidden behind an append": ("by_version._Order._fail_or_leave_undecided", _never_hidden),
    "conditions are not looked at": ("by_version._Order._check_conditions", lambda order: None),
    "anybody may have written it": ("by_version.match_puts", lambda facts, key: None),
    "parts that nobody saw did not happen": (
        "index._number_unseen_parts",
        lambda facts, happened: None,
    ),
    "all values are one": ("by_version.fits", lambda one, other: True),
    "puts of unknown outcome write any value": ("index.class_of", lambda value: None),
}


NOT_FOR_THE_ORACLE: Final = frozenset(
    (
        "lists are appended",
        "bytes behind text",
        "an unseen value",
        "a version has one value",
        "a lost update in spite of a condition",
    )
)
"""The oracle handles only text values, and treats an unrecorded value as matching anything."""


class TestAgainstTheSearch:
    @pytest.mark.long
    @settings(max_examples=300)
    @given(st.randoms(use_true_random=False))
    def test_definite_verdicts_agree_with_the_search(self, rng: random.Random) -> None:
        calls = any_history(rng)
        assert not is_wrong(by_version(calls), partial(is_legal_by_search, calls)), text(calls)

    @pytest.mark.slow
    def test_definite_verdicts_agree_on_many_seeds(self) -> None:
        found: Counter[Judgement] = Counter()
        for seed in range(10_000):
            calls = any_history(random.Random(seed))
            verdict = by_version(calls)
            found[verdict] += 1
            assert not is_wrong(verdict, partial(is_legal_by_search, calls)), text(calls)
        assert found[Judgement.OK] > 4_000
        assert found[Judgement.ILLEGAL] > 1_500


class TestAgainstTheOracle:
    @pytest.mark.long
    @pytest.mark.parametrize("begins_empty", [True, False])
    def test_definite_verdicts_agree_with_the_oracle(self, begins_empty: bool) -> None:
        found: Counter[Judgement] = Counter()
        for seed in range(RANDOM_COUNT):
            calls, is_legal = run_of(seed, begins_empty)
            verdict = by_version(calls, begins_empty=begins_empty)
            found[verdict] += 1
            assert not is_wrong(verdict, is_legal), text(calls)
        assert min(found[Judgement.OK], found[Judgement.ILLEGAL]) > RANDOM_COUNT // 5
        assert found[Judgement.UNKNOWN] < RANDOM_COUNT // 5

    @pytest.mark.parametrize("name", [name for name in TWINS | ABSENCES if name not in NOT_FOR_THE_ORACLE])
    def test_the_oracle_tells_the_twins_apart(self, name: str) -> None:
        legal, illegal = (TWINS | ABSENCES)[name]
        assert has_an_order(legal)
        assert not has_an_order(illegal)

    @pytest.mark.parametrize("name", BEFORE)
    def test_the_oracle_tells_the_twins_apart_if_the_store_did_not_begin_empty(self, name: str) -> None:
        legal, illegal = BEFORE[name]
        assert has_an_order(legal, begins_empty=False)
        assert not has_an_order(illegal, begins_empty=False)

    @pytest.mark.slow(except_cases=4)
    @pytest.mark.long
    @pytest.mark.parametrize("why", FAULTS)
    def test_a_judge_with_a_planted_bug_differs_from_the_oracle(
        self, monkeypatch: pytest.MonkeyPatch, why: str
    ) -> None:
        place, fault = FAULTS[why]
        monkeypatch.setattr(f"raft_actors.analysis.checker.{place}", fault)
        runs = (run_of(seed, True) for seed in range(20 * RANDOM_COUNT))
        assert any(is_wrong(by_version(calls), is_legal) for calls, is_legal in runs)
