"""The whole of `check_run`, from rows to verdict, is compared with a brute-force oracle that shares no code with it.

A model store with planted bugs makes the histories. ILLEGAL must mean that no order exists. OK must mean that one
exists, once the oracle ignores exactly what `verdict.limits` names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from io import BytesIO
from itertools import permutations
from random import Random
from typing import Any, Final, TypeAlias

import pandas as pd
import pytest

from raft_actors import analysis
from raft_actors.analysis import Judgement, RunVerdict
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.schema import UNKNOWN_VALUE, RawValue, Row
from tests.support.analysis.runs import run_of

pytestmark = pytest.mark.cpu_only

Pairs: TypeAlias = tuple[tuple[str, Any], ...]
Stored: TypeAlias = dict[str, tuple[Any, int]]
"""Each key's value and version."""
MISSING: Final = (None, 0)
ANY_SUM: Final = object()
HISTORIES: Final = 250
BUGS: Final = ("loses a write", "applies twice", "ignores a condition", "reads the past", "adds wrongly", "is early")


@dataclass(frozen=True)
class Asked:
    """An operation as a commit: it reads `reads`, and writes `then` if `conditions` hold. A value of None deletes."""

    op: str
    conditions: Pairs = ()
    then: Pairs = ()
    otherwise: Pairs = ()
    reads: tuple[str, ...] = ()
    invoked: int = 0
    returned: int = 0
    is_answered: bool = False
    failed: Pairs = ()
    """The first condition that did not hold."""
    saw: Pairs = ()
    """The value and the version of each key of `reads`, before the writes."""
    wrote: Pairs = ()
    """The value and the number of each write. The number is 0 if there was nothing to delete."""


def execute(asked: Asked, stored: Stored, last_number: int, *, is_held: bool | None = None) -> tuple[Asked, Stored]:
    """Returns the operation with its results, and the store after it."""
    failed = tuple(each for each in asked.conditions if stored.get(each[0], MISSING)[1] != each[1])[:1]
    if is_held is not None:
        failed = () if is_held else asked.conditions[:1]
    after, wrote = dict(stored), []
    for key, given in asked.otherwise if failed else asked.then:
        old, version = after.pop(key, MISSING)
        value = old + given if version and asked.op in ("append", "add") else given
        is_write = bool(version) or value is not None
        last_number += is_write
        if value is not None:
            after[key] = value, last_number
        wrote.append((key, (value, last_number if is_write else 0)))
    saw = tuple((key, stored.get(key, MISSING)) for key in asked.reads)
    return replace(asked, failed=failed, saw=saw, wrote=tuple(wrote)), after


def numbers_of(asked: Asked) -> list[int]:
    return [number for _, (_, number) in asked.wrote if number]


# -- the oracle -------------------------------------------------------------------------------------------------------


def has_an_order(history: list[Asked]) -> bool:
    """Tries every order that respects real time, and every number for each write of unknown outcome."""
    told = [version for each in history for _, (_, version) in each.saw + each.wrote]
    top = max([0, *told, *(version for each in history for _, version in each.conditions)]) + 2 * len(history)
    sums = {value for each in history if each.op != "add" for _, (value, _) in each.saw if value is not None} | {-1}

    def outcomes(asked: Asked, stored: Stored, last_number: int) -> Iterator[tuple[Asked, Stored]]:
        if asked.is_answered:
            before = min(numbers_of(asked), default=last_number + 1) - 1
            done, after = execute(asked, stored, before)
            if before >= last_number and results_of(done) == results_of(asked):
                yield done, after
            return
        for then in permutations(asked.then):
            for each in [((then[0][0], n),) for n in sums] if then and then[0][1] is ANY_SUM else [then]:
                for otherwise in permutations(asked.otherwise):
                    for before in range(last_number, top):
                        yield execute(replace(asked, then=each, otherwise=otherwise), stored, before)

    @cache
    def fits(left: frozenset[int], stored: Pairs, last_number: int) -> bool:
        due = [history[at].returned for at in left if history[at].is_answered]
        return not due or any(
            fits(left - {at}, tuple(sorted(after.items())), max([last_number, *numbers_of(done)]))
            for at in left
            if history[at].invoked <= min(due)
            for done, after in outcomes(history[at], dict(stored), last_number)
        )

    return fits(frozenset(range(len(history))), (), 0)


def results_of(asked: Asked) -> object:
    """What the client has learned. An append does not return the whole value, and only a get returns the value read."""
    saw = asked.saw if asked.op in ("get", "get_many") else [version for _, (_, version) in asked.saw]
    if asked.op in ("put", "delete") and not asked.failed:
        saw = []
    return asked.failed, saw, numbers_of(asked) if asked.op == "append" else asked.wrote


def within_limits(history: list[Asked], verdict: RunVerdict) -> Iterator[list[Asked]]:
    """Yields the histories that must have an order if this verdict is OK."""
    limits = " ".join(verdict.limits)
    if "of unknown outcome" in limits:
        history = [part for each in history for part in _key_by_key(each)]
    if "sums" in limits:
        history = [_as_put(each) if each.op == "add" else each for each in history]
    if verdict.appends_by_size and any(each.op == "append" for each in history):
        history = [_by_size(each) for each in history]
    if not verdict.judged_alone:
        yield history
    for key in "jk":
        yield [part for each in history if (part := _on(key, each)) is not None]


def _key_by_key(asked: Asked) -> list[Asked]:
    if asked.op != "commit" or asked.is_answered:
        return [asked]
    alone = replace(asked, conditions=(), otherwise=())
    return [replace(alone, then=(each,)) for each in asked.otherwise] + [
        replace(alone, then=(each,), conditions=_of(each[0], asked.conditions)) for each in asked.then
    ]


def _as_put(add: Asked) -> Asked:
    (key,) = add.reads
    if not add.is_answered:
        return replace(add, op="put", then=((key, ANY_SUM),))
    return replace(add, op="put", conditions=((key, add.saw[0][1][1]),), then=((key, add.wrote[0][1][0]),))


def _by_size(asked: Asked) -> Asked:
    def blank(value: str | None) -> str | None:
        return value and "x" * len(value)

    writes = {name: tuple((key, blank(value)) for key, value in getattr(asked, name)) for name in ("then", "otherwise")}
    results = {
        name: tuple((key, (blank(value), version)) for key, (value, version) in getattr(asked, name))
        for name in ("saw", "wrote")
    }
    return replace(asked, **writes, **results)  # type: ignore[arg-type]


def _of(key: str, pairs: Pairs) -> Pairs:
    return tuple(each for each in pairs if each[0] == key)


def _on(key: str, asked: Asked) -> Asked | None:
    """Returns the part of an operation that concerns this key."""
    if asked.failed and not _of(key, asked.failed):
        asked = replace(asked, then=asked.otherwise)
    names = ("conditions", "then", "otherwise", "failed", "saw", "wrote")
    own: dict[str, Any] = {name: _of(key, getattr(asked, name)) for name in names}
    part = replace(asked, **own, reads=tuple(each for each in asked.reads if each == key))
    return part if part.conditions or part.then or part.reads else None


# -- random histories -------------------------------------------------------------------------------------------------


def any_request(random: Random, op: str, keys: str, values: list[Any], stored: Stored, last_number: int) -> Asked:
    def conditions(of: str) -> Pairs:
        return tuple((key, random.choice((stored.get(key, MISSING)[1], 0, last_number + 1))) for key in of)

    def some_keys() -> str:
        return "".join(random.sample(keys, random.randint(1, len(keys))))

    def changes(of: str) -> Pairs:
        return tuple((key, random.choice([*values, None])) for key in of)

    key = random.choice(keys)
    match op:
        case "get" | "get_many":
            return Asked(op, reads=(key,) if op == "get" else tuple(keys))
        case "put_many":
            return Asked(op, then=tuple((each, random.choice(values)) for each in some_keys()))
        case "compare":
            return Asked(op, conditions(key))
        case "commit":
            return Asked(op, conditions(some_keys()), changes(some_keys()), changes(random.choice(("", key))))
    condition = conditions(key) if op in ("put", "delete") and random.random() < 0.5 else ()
    reads = () if op == "append" else (key,)  # a rejection and an add tell the version
    return Asked(op, condition, ((key, None if op == "delete" else random.choice(values)),), reads=reads)


def any_history(random: Random) -> list[Asked]:
    """A write that times out takes effect at any later step, or never."""
    keys, bug, spread = random.choice(("k", "k", "jk")), random.choice(BUGS), random.choice((3, 3, 25))
    values, update = random.choice((([1, 2], "add"), (["a", "b"], "append")))
    ops = ["get", *random.choices(("put", "put", "delete", "commit", "commit", "compare", update, update), k=3)]
    ops += ["get_many", "put_many"] if len(keys) > 1 else ["get"]
    history, pending, past, last_number = list[Asked](), list[Asked](), [Stored()], 0

    def apply(asked: Asked) -> Asked:
        nonlocal last_number
        does = random.choice((bug, bug, None, None, random.choice(BUGS)))
        stored = random.choice(past) if does == "reads the past" and "get" in asked.op else past[-1]
        is_held = random.random() < 0.5 if does == "ignores a condition" and asked.op in ("commit", "compare") else None
        wrong = replace(asked, then=((asked.then[0][0], 5),)) if does == "adds wrongly" and asked.op == "add" else asked
        done, after = execute(wrong, stored, last_number + (random.random() < 0.15), is_held=is_held)
        last_number = max([last_number, *numbers_of(done)])
        if done.wrote and does != "loses a write":
            past.append(after)
        return replace(done, then=asked.then, conditions=done.failed or asked.conditions)  # all that a row holds

    for step, op in enumerate([*random.choices(ops, k=random.randint(3, 7)), "get"]):
        asked = any_request(random, op, keys, values, past[-1], last_number)
        moment = 100 + 10 * step - (25 if bug == "is early" and random.random() < 0.3 else 0)
        asked = replace(asked, invoked=moment - random.randrange(spread), returned=moment + random.randrange(spread))
        if asked.then and len(pending) < 2 and random.random() < 0.35:
            pending.append(asked)
            history.append(asked)
        else:
            history.append(replace(apply(asked), is_answered=True))
        for each in [each for each in pending if random.random() < 0.5]:
            apply(each)
            if bug != "applies twice":
                pending.remove(each)
    return history


def row_of(asked: Asked) -> Row:
    """Returns the columns that a client records of this operation."""

    def raw(value: Any) -> RawValue | None:
        return None if value is None else RawValue("str" if isinstance(value, str) else "int", str(value).encode())

    row: Row = {"op": asked.op, "status": "ok" if asked.is_answered else "unknown"}
    if asked.op == "get_many":
        return row | {"parts": {key: [version, raw(value)] for key, (value, version) in asked.saw}}
    if asked.op == "get":
        ((key, (value, version)),) = asked.saw
        return row | {"key": key, "value": raw(value), "version": version or None, "found": bool(version)}
    if asked.op in ("commit", "compare", "put_many"):
        row |= {"conditions": dict(asked.conditions), "lifetimes_ms": {}} if asked.conditions else {}
        if asked.is_answered:
            parts = {key: [number, raw(value)] for key, (value, number) in asked.wrote}
            return row | {"parts": parts, "found": not asked.failed if asked.conditions else None}
        then, otherwise = ({key: [None, raw(value)] for key, value in each} for each in (asked.then, asked.otherwise))
        return row | {"parts": then, "otherwise": otherwise or None}
    ((key, given),) = asked.then
    row |= {
        "key": key,
        "if_version": dict(asked.conditions).get(key),
        "value": None if asked.op == "add" else raw(given),
    }
    if asked.failed:
        return row | {"status": "not_done", "error": "VersionMismatch", "version": asked.saw[0][1][1]}
    if not asked.is_answered:
        return row
    ((_, (value, number)),) = asked.wrote
    row |= {"if_version": asked.saw[0][1][1], "value": raw(value)} if asked.op == "add" else {}
    return row | {"version": number or None, "found": bool(number) if asked.op == "delete" else None}


@cache
def empty_run() -> analysis.Run:
    return run_of([])


def verdict_of(history: list[Asked], *, reveals_values: bool = True, **columns: Any) -> RunVerdict:
    fingerprinter = Fingerprinter(reveals_values=reveals_values)
    rows = [
        fingerprinter.apply("ops", row_of(each))
        | {"op_id": f"op{at}", "client": "c", "t_invoke": each.invoked, "t_return": each.returned, **columns}
        for at, each in enumerate(history)
    ]
    meta = {**empty_run().meta, "began": "created", "rows": empty_run().meta["rows"] | {"ops": len(rows)}}
    return analysis.check_run(replace(empty_run(), ops=analysis.frame_from_rows("ops", rows), meta=meta))


def checked_judgement(history: list[Asked], *, reveals_values: bool = True) -> Judgement:
    """Returns the judgement of `check_run`, and fails if the oracle contradicts it."""
    verdict = verdict_of(history, reveals_values=reveals_values)
    shown = "\n".join(map(str, (*history, verdict, verdict.limits)))
    if verdict.judgement is Judgement.ILLEGAL:
        assert not has_an_order(history), shown
    elif verdict:
        assert has_an_order(history) or all(map(has_an_order, within_limits(history, verdict))), shown
    else:
        assert not reveals_values, shown
    return verdict.judgement


@pytest.mark.long
def test_no_verdict_on_a_random_history_is_false() -> None:
    found = Counter(
        checked_judgement(any_history(Random(seed)), reveals_values=seed % 4 > 0) for seed in range(HISTORIES)
    )
    assert min(found[Judgement.OK], found[Judgement.ILLEGAL]) > HISTORIES / 10


# -- histories that are rare among the random ones --------------------------------------------------------------------


def in_turn(*history: Asked) -> list[Asked]:
    return [replace(each, invoked=10 * at, returned=10 * at + 5) for at, each in enumerate(history)]


def write(op: str, value: Any, number: int | None = None, if_version: int | None = None) -> Asked:
    """Without a `number`, the write has timed out."""
    asked = Asked(op, () if if_version is None else (("k", if_version),), (("k", value),))
    return asked if number is None else replace(asked, is_answered=True, wrote=(("k", (value, number)),))


def get(value: Any, version: int) -> Asked:
    return Asked("get", reads=("k",), is_answered=True, saw=(("k", (value, version)),))


def failed(version: int, key: str | None = None, number: int = 0) -> Asked:
    """A commit that has found that "k" lacks this version, and has written `key` instead."""
    condition = (("k", version),)
    asked = Asked("commit", condition, is_answered=True, failed=condition)
    return asked if key is None else replace(asked, otherwise=((key, "o"),), wrote=((key, ("o", number)),))


CREATE: Final = write("put", "a", if_version=0)
LATE: Final = write("put", "b")
TWINS: Final = {
    "a create takes effect once": (
        [CREATE, CREATE, get("a", 1), write("delete", None, 2), get("a", 3)],
        [CREATE, get("a", 1), write("delete", None, 2), get("a", 3)],
    ),
    "a condition fails in the step that writes its key": (
        [LATE, write("put", "a", 1), failed(1, "k", 3)],
        [LATE, write("put", "a", 1), failed(1, "k", 2)],
    ),
    "a condition fails in the step that writes another key": (
        [LATE, write("put", "a", 1), failed(1, "j", 3)],
        [LATE, write("put", "a", 1), failed(1, "j", 2)],
    ),
    "a put that begins later explains no failed condition": (
        [write("put", "a", 1), LATE, failed(1, "k", 3)],
        [write("put", "a", 1), failed(1, "k", 3), LATE],
    ),
    "a failed condition rules out a version that is read later": (
        [LATE, failed(0), failed(1), get("b", 2)],
        [LATE, failed(0), failed(1), get("b", 1)],
    ),
}


@pytest.mark.parametrize("name", TWINS)
def test_only_the_legal_twin_is_ok(name: str) -> None:
    assert [checked_judgement(in_turn(*each)) for each in TWINS[name]] == [Judgement.OK, Judgement.ILLEGAL]


@pytest.mark.parametrize("hiding", [[write("append", "b"), write("append", "c")], [write("put", "bc")]])
def test_an_ok_that_rests_on_sizes_alone_is_unknown_and_names_the_cure(hiding: list[Asked]) -> None:
    lost = in_turn(write("append", "a", 1), *hiding, write("append", "d", 4), get("cbd" if hiding[1:] else "bc", 4))
    verdict = verdict_of(lost, reveals_values=False)
    assert (verdict.judgement, "record_values=True" in verdict.reasons[0]) == (Judgement.UNKNOWN, True)
    assert checked_judgement(lost) is Judgement.ILLEGAL
    assert verdict_of(in_turn(write("append", "a", 1), get("a", 1), *hiding), reveals_values=False), "none was read"


@pytest.mark.parametrize(
    ("history", "columns"),
    [
        ([write("put", "a", 1), get("a", 1)], {}),
        ([get("a", 1), get("b", 1)], {}),
        ([get("a", 1)], {"found": None}),
        ([Asked("get_many", is_answered=True)], {"parts": {"k": [None, None]}}),
        ([failed(1, "k", 1)], {"parts": {"k": [None, UNKNOWN_VALUE]}}),
    ],
)
def test_answers_without_versions_are_unknown_and_the_column_is_named(history: list[Asked], columns: Row) -> None:
    verdict = verdict_of(in_turn(*history), version=None, **columns)
    assert (verdict.judgement, "the column version" in verdict.reasons[0]) == (Judgement.UNKNOWN, True)


def test_the_failing_rows_survive_to_parquet() -> None:
    rows = verdict_of(in_turn(write("put", "a", 1), get("b", 1))).failing_rows()
    assert pd.read_parquet(BytesIO(rows.to_parquet()))["value"].count() == 1


def test_the_limits_say_that_sums_are_not_checked() -> None:
    add = replace(write("add", 7, 1), reads=("k",), saw=(("k", MISSING),))
    in_a_commit = verdict_of(in_turn(failed(1, "k", 1)), lifetimes_ms={"k": None})
    assert ["sums" in " ".join(each.limits) for each in (verdict_of([add]), in_a_commit)] == [True, True]
