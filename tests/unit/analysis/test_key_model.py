"""The linearizability checker (`judge`) is compared with a brute-force oracle on small random histories of one key.

Each history is a legal run with up to two random changes, so it may or may not be legal. The last test plants bugs in
the checker, to show that the comparison finds them.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.analysis.checker import search
from raft_actors.analysis.checker.history import Found, Op, Written, WrongType
from raft_actors.analysis.checker.model import BEGINNING, UNHEARD, KeyModel
from raft_actors.analysis.checker.search import Judgement
from tests.support.analysis.calls import (
    History,
    any_history,
    as_recorded,
    history,
    history_with_blind_deletes,
    history_with_open_writes,
    is_linearizable,
    judgement,
)

pytestmark = pytest.mark.cpu_only

_ranks, _relevant, _number_of = search._ranks, search._relevant, KeyModel._number_of


RANDOM_COUNT: Final = 10_000
"""The number of histories for the correct checker. A planted bug needs fewer."""
FAULTY_COUNT: Final = 1_500
OPEN_COUNT: Final = int(os.environ.get("HISTORIES", "1000"))
"""The number of histories with many open writes. After a change of the search, run it once with HISTORIES=40000."""


def takes_effect_against_invocation(calls: History) -> bool:
    """Two writes whose versions are known, and the one invoked later was first."""
    writes = [(call.invoked, call.result.version) for call in calls if isinstance(call.result, Written)]
    return any(one[0] < other[0] and one[1] > other[1] for one in writes for other in writes)


def judge_and_oracle_differ(calls: History, *, begins_empty: bool = True) -> bool:
    found = judgement(calls, begins_empty=begins_empty)
    assert found is not Judgement.UNKNOWN
    return (found is Judgement.OK) != is_linearizable(calls, begins_empty=begins_empty)


def agreed_legality(calls: History, *, begins_empty: bool = True) -> bool:
    """Whether the history is legal. Fails unless the checker and the oracle agree."""
    is_legal = is_linearizable(calls, begins_empty=begins_empty)
    expected = Judgement.OK if is_legal else Judgement.ILLEGAL
    assert judgement(calls, begins_empty=begins_empty) is expected, "\n".join(map(str, calls))
    return is_legal


FAULTS: Final[dict[str, tuple[str, Callable[..., object]]]] = {
    "writes are tried against their versions": ("_ranks", lambda calls: _ranks(calls)[::-1]),
    "what is unknown never happened": ("_relevant", lambda calls: [c for c in _relevant(calls) if c.result]),
    "a call ends before one that begins at that moment": (
        "_return_of",
        lambda call: call.returned - 1 if call.returned > call.invoked else call.returned,
    ),
    "any version will do": ("KeyModel._at_version", lambda model, state, version: state),
    "a version that nobody heard is never heard": (
        "KeyModel._at_version",
        lambda model, state, version: state if UNHEARD in state or version == state[1] else None,
    ),
    "conditions are not looked at": ("KeyModel._condition", lambda model, state, if_version: state),
    "all values are one": ("KeyModel._number_of", lambda model, value: _number_of(model, "any")),
    "rejected for another version, whatever there is": (
        "KeyModel._mismatch",
        lambda model, state, call, result: state,
    ),
    "rejected for another type, whatever there is": ("KeyModel._wrong_type", lambda model, state, call: state),
}


def judgements_with_open_writes(seed: int) -> Iterator[tuple[str, bool, Judgement]]:
    """Yields who has judged one random history, the oracle's answer, and the judgement. A pass is asked alone too,
    because in so small a history the first pass with a verdict hides the others."""
    rng = random.Random(seed)
    plain = history_with_open_writes(rng)
    form = rng.choice(("plain", "values", "values", "hashes", "hashes"))
    calls = plain if form == "plain" else as_recorded(plain, rng, reveals_values=form == "values")
    is_legal = is_linearizable(plain, by_size=form == "hashes")
    yield "all", is_legal, judgement(calls)
    if search.has_impossible_size(_relevant(calls), begins_empty=True):
        yield "sizes", is_legal, Judgement.ILLEGAL
    hints = search._Hints(search.bodies_read(calls), rng.sample(range(1, 12), 2).__contains__)
    known = search._History(_relevant(calls), BEGINNING, hints)
    guesses = (search._guess_timely, search._guess_late) if known.open_calls else ()
    for each in (*guesses, search._refine, search._exact):
        *_, found = each(known)
        assert isinstance(found, Judgement)
        yield each.__name__, is_legal, found


def is_wrong(who: str, is_legal: bool, found: Judgement) -> bool:
    is_exempt = who.startswith("_guess") and found is Judgement.UNKNOWN
    return not is_exempt and found is not (Judgement.OK if is_legal else Judgement.ILLEGAL)


PASS_FAULTS: Final[dict[str, tuple[str, Callable[..., object]]]] = {
    "an order may use a write twice": ("search._Walk.overused", lambda walk: set()),
    "an append hides the write before it": ("search._hides_earlier_write", lambda call: True),
    "all open writes have one effect": ("search.class_of", lambda value: None),
    "no bytes are visible": ("lookahead.Goal.has_at", lambda goal, offset, piece: False),
    "a put keeps the value before it": ("lookahead._overwrites", lambda write: not isinstance(write.value, str)),
    "a write of unknown outcome has no bytes": ("sizes.bisect_right", lambda invocations, returned: 0),
    "bytes need no confirmation": (
        "search.bodies_read",
        lambda calls: {c.result.value: c.result.new_bytes for c in calls if isinstance(c.result, Found)},
    ),
}


class TestOpenWrites:
    @pytest.mark.long
    @pytest.mark.timeout(0 if "HISTORIES" in os.environ else None)
    def test_each_pass_agrees_with_the_oracle(self) -> None:
        told: Counter[tuple[str, bool, Judgement]] = Counter()
        for seed in range(OPEN_COUNT):
            for answer in judgements_with_open_writes(seed):
                assert not is_wrong(*answer), seed
                told[answer] += 1
        assert min(told["all", True, Judgement.OK], told["all", False, Judgement.ILLEGAL]) > OPEN_COUNT // 5
        assert told["sizes", False, Judgement.ILLEGAL] > OPEN_COUNT // 50
        assert told["_guess_timely", True, Judgement.UNKNOWN] > OPEN_COUNT // 50, "late writes need another pass"

    @pytest.mark.long
    @pytest.mark.parametrize("why", PASS_FAULTS)
    def test_a_pass_with_a_planted_bug_differs_from_the_oracle(self, monkeypatch: pytest.MonkeyPatch, why: str) -> None:
        place, fault = PASS_FAULTS[why]
        monkeypatch.setattr(f"raft_actors.analysis.checker.{place}", fault)
        assert any(is_wrong(*answer) for seed in range(FAULTY_COUNT) for answer in judgements_with_open_writes(seed))


class TestAgainstTheOracle:
    @pytest.mark.long
    @settings(max_examples=300)
    @given(st.randoms(use_true_random=False))
    def test_judge_and_oracle_agree(self, rng: random.Random) -> None:
        assert not judge_and_oracle_differ(any_history(rng))

    @pytest.mark.slow
    def test_judge_and_oracle_agree_on_many_seeds(self) -> None:
        legal, illegal, reordered = 0, 0, 0
        for seed in range(RANDOM_COUNT):
            calls = any_history(random.Random(seed))
            is_legal = agreed_legality(calls)
            legal, illegal = legal + is_legal, illegal + (not is_legal)
            reordered += is_legal and takes_effect_against_invocation(calls)
        assert min(legal, illegal) > RANDOM_COUNT // 5
        assert reordered > RANDOM_COUNT // 30, "the order of versions decides, not that of invocations"

    @pytest.mark.slow
    def test_judge_and_oracle_agree_on_keys_that_only_grow(self) -> None:
        """For such keys the search prunes values that are longer than a later read."""
        told = {True: 0, False: 0}
        for seed in range(2 * FAULTY_COUNT):
            calls = any_history(random.Random(seed), ops=(Op.APPEND, Op.APPEND, Op.GET))
            told[agreed_legality(calls)] += 1
        assert min(told.values()) > FAULTY_COUNT // 5

    @pytest.mark.slow
    def test_judge_and_oracle_agree_on_blind_deletes(self) -> None:
        """Of several such deletes the search tries only one."""
        told = {True: 0, False: 0}
        for seed in range(FAULTY_COUNT):
            told[agreed_legality(history_with_blind_deletes(random.Random(seed)))] += 1
        assert min(told.values()) > FAULTY_COUNT // 5

    def test_a_judge_that_tries_the_wrong_blind_delete_differs_from_the_oracle(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def invoked_first(events: search._Events, calls: History, blind: list[bool]) -> int:
            return most_urgent(events, [replace(call, returned=call.invoked) for call in calls], blind)

        most_urgent = search._most_urgent
        monkeypatch.setattr(search, "_most_urgent", invoked_first)
        histories = (history_with_blind_deletes(random.Random(seed)) for seed in range(FAULTY_COUNT))
        assert any(map(judge_and_oracle_differ, histories))

    @pytest.mark.long
    def test_judge_and_oracle_agree_if_the_store_did_not_begin_empty(self) -> None:
        """The first calls are cut from the history. Appends rejected for the type of an earlier value are left out."""
        told = {True: 0, False: 0}
        for seed in range(FAULTY_COUNT):
            rng = random.Random(seed)
            calls = sorted(any_history(rng), key=lambda call: call.invoked)[rng.randrange(3) :]
            calls = history(*(c for c in calls if not isinstance(c.result, WrongType)))
            if calls:
                told[agreed_legality(calls, begins_empty=False)] += 1
        assert min(told.values()) > FAULTY_COUNT // 10

    @pytest.mark.parametrize("why", FAULTS)
    def test_a_judge_with_a_planted_bug_differs_from_the_oracle(
        self, monkeypatch: pytest.MonkeyPatch, why: str
    ) -> None:
        place, fault = FAULTS[why]
        monkeypatch.setattr(f"raft_actors.analysis.checker.search.{place}", fault)
        assert any(judge_and_oracle_differ(any_history(random.Random(seed))) for seed in range(FAULTY_COUNT))
