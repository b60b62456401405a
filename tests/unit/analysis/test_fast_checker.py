"""The fast checker proposes an order of a run's calls, and confirms the run if the verifier accepts that order.

It must never confirm what a full checker rejects. And it should confirm the usual correct runs, or they would be slow.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, replace
from functools import partial
from random import Random
from typing import Any, Final, TypeAlias

import numpy as np
import pandas as pd
import pytest

from raft_actors.analysis import check_run, frame_from_rows
from raft_actors.analysis.checker import verdict
from raft_actors.analysis.checker.by_version import judge_by_version
from raft_actors.analysis.checker.by_version_fast import confirm
from raft_actors.analysis.checker.call_table import CallTable, call_table
from raft_actors.analysis.checker.deadline import NO_DEADLINE
from raft_actors.analysis.checker.history import calls_of
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.analysis.checker.verifier import is_linearization
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.schema import RawValue, Row
from tests.support.analysis.runs import run_of

pytestmark = pytest.mark.cpu_only

Form: TypeAlias = Callable[[str, bytes], str]
"""Returns what a run records of a key's value."""


def fingerprint(fingerprinter: Fingerprinter, key: str, body: bytes, kind: str = "str") -> Any:
    return fingerprinter.apply("ops", {"key": key, "value": RawValue(kind, body)})["value"]


FORMS: Final = {
    "hashed": partial(fingerprint, Fingerprinter()),
    "revealed": partial(fingerprint, Fingerprinter(reveals_values=True)),
}


def is_confirmed(ops: pd.DataFrame) -> bool:
    return confirm(call_table(ops, NO_DEADLINE), NO_DEADLINE)


# -- random histories -------------------------------------------------------------------------------------------------

KEYS: Final = ("a", "ab", "b")
BODIES: Final = (b"x", b"y", b"zz")
KINDS: Final = ("put", "append", "delete", "put_many", "commit", "get", "get", "get_many", "scan", "compare")
HISTORIES: Final = 400


class Store:
    """Executes random operations one at a time, and returns their rows."""

    def __init__(self, random: Random, form: Form, prefix: str) -> None:
        self._random, self._form = random, form
        self._keys = [prefix + key for key in KEYS]
        self._count = 0
        self.stored: dict[str, tuple[int, bytes]] = {}

    def execute(self, op: str) -> Row:
        random = self._random
        key, keys, body = random.choice(self._keys), random.sample(self._keys, 2), random.choice(BODIES)
        version, old = self.stored.get(key, (0, b""))
        self._count += random.choice((0, 0, 0, 1))  # queues take write numbers too
        condition = random.choice((None, None, version, version + 1)) if op in ("put", "delete") else None
        row: Row = {"key": key, "if_version": condition}
        if condition not in (None, version):
            return row | {"status": "not_done", "error": "VersionMismatch", "version": version}
        match op:
            case "put" | "append":
                number, _ = self._write(key, old + body if op == "append" else body)
                expires = random.random() < 0.1 or None
                return row | {"version": number, "value": self._form(key, body), "expires": expires}
            case "delete":
                return row | {"version": self._write(key, None)[0] or None, "found": version > 0}
            case "get":
                return row | {"version": version or None, "value": self._read(key)[1], "found": version > 0}
            case "put_many":
                return {"parts": {each: self._write(each, body) for each in keys}}
            case "commit":
                changes = {each: self._write(each, random.choice((body, body, None))) for each in keys}
                is_held = random.random() < 0.7
                refuted = random.choice([each for each in range(self._count + 2) if each != version])
                return {"found": is_held, "conditions": {key: version if is_held else refuted}, "parts": changes}
            case "compare":
                return {"found": not version, "conditions": {key: 0}, "parts": {}}
            case "get_many":
                return {"parts": {each: self._read(each) for each in keys}}
        found = {each: self._read(each) for each in sorted(self.stored) if each.startswith(self._keys[0])}
        return {"parts": found, "scanned": {"prefix": self._keys[0], "start_after": None, "more": False}}

    def _write(self, key: str, body: bytes | None) -> list[Any]:
        if self.stored.pop(key, None) is None and body is None:
            return [0, None]
        self._count += 1
        if body is None:
            return [self._count, None]
        self.stored[key] = self._count, body
        return self._read(key)

    def _read(self, key: str) -> list[Any]:
        version, body = self.stored.get(key, (0, b""))
        return [version, self._form(key, body) if version else None]


def history(random: Random, form: Form, prefix: str, timeout_share: float) -> Iterator[Row]:
    """Yields the rows of a legal history. An operation that times out takes effect or not."""
    store, kinds, spread = Store(random, form, prefix), random.sample(KINDS, 6), random.choice((5, 30, 60))
    for number in range(random.randrange(2, 16)):
        op, moment, before = random.choice(kinds), 10 * number + 100, dict(store.stored)
        row = {"op_id": f"{prefix}{number}", "client": "c", "op": op, "key": None, "status": "ok", **store.execute(op)}
        row |= {"t_invoke": moment - random.randrange(spread), "t_return": moment + random.randrange(spread)}
        if op in KINDS[:5] and row["status"] == "ok" and random.random() < timeout_share:
            parts = {key: [None, value] for key, (_, value) in row.get("parts", {}).items()}
            column = "otherwise" if op == "commit" and not row["found"] else "parts"
            row |= {"status": "unknown", "t_return": row["t_invoke"], "version": None, "found": None}
            row |= {"parts": {}, column: parts or None}
            store.stored = random.choice((before, store.stored, store.stored))
        yield row


def falsify(random: Random, rows: list[Row], form: Form) -> None:
    """Changes one thing at random. The history may still be legal."""
    row, other = random.choice(rows), random.choice(rows)
    key, part = random.choice([*(row.get("parts") or {}).items()] or [("", None)])
    shift = random.choice((-2, -1, 1))
    match random.randrange(7):
        case 0 | 1 if row.get("version"):
            row["version"] = row["version"] + shift
        case 0 | 1 if part and part[0]:
            part[0] = max(0, part[0] + shift)
        case 2 if row.get("value"):
            row["value"] = form(row["key"], random.choice(BODIES) + random.choice((b"", b"x")))
        case 2 if part and part[1]:
            part[1] = form(key, random.choice(BODIES))
        case 3 if row.get("conditions"):
            row["conditions"] = {key: max(0, version + shift) for key, version in row["conditions"].items()}
        case 3 if part:
            del row["parts"][key]
        case 4 if row["status"] == "ok":
            row["status"] = "not_done"
        case _:
            row["t_invoke"] = row["t_return"] = other["t_invoke"]


def is_illegal(rows: list[Row]) -> bool:
    calls = calls_of(rows)
    judgements = {judge_by_version(calls).judgement, *(each.judgement for each in judge(calls))}
    return Judgement.ILLEGAL in judgements


def tables_of(histories: Mapping[str, list[Row]]) -> Iterator[CallTable]:
    """Yields a table for each history, whose keys begin with its name. One conversion serves all: pandas is slow."""
    table = call_table(frame_from_rows("ops", [row for rows in histories.values() for row in rows]), NO_DEADLINE)
    arrays = {each.name: array for each in fields(table) if isinstance(array := getattr(table, each.name), np.ndarray)}
    owners = np.array([key.partition("/")[0] for key in table.key_names])[table.keys]
    for name in histories:
        own = np.flatnonzero(owners == name)
        yield replace(table, **{column: array[own] for column, array in arrays.items()})


def compare(form: Form, seeds: range) -> Counter[str]:
    """Asserts that the checkers agree on these seeds' histories, and counts the outcomes."""
    histories = {}
    for seed in seeds:
        random = Random(seed)
        histories[str(seed)] = rows = list(history(random, form, f"{seed}/", timeout_share=0.3 * (seed % 2)))
        for _ in range(seed % 3):
            falsify(random, rows, form)
    outcomes = Counter[str]()
    for seed, rows, table in zip(seeds, histories.values(), tables_of(histories), strict=True):
        assert Counter(table.key_names[table.keys]) == Counter(call.key for call in calls_of(rows)), rows
        if confirm(table, NO_DEADLINE):
            assert not is_illegal(rows), rows
            outcomes["confirmed"] += 1
        else:
            assert seed % 6, f"a legal history without timeouts was not confirmed: {rows}"
            outcomes["illegal" if is_illegal(rows) else "left to the full checkers"] += 1
    return outcomes


@pytest.mark.slow(except_cases=1)
@pytest.mark.long
@pytest.mark.parametrize(("form", "first_seed"), [("hashed", 0), ("revealed", HISTORIES)])
def test_random_histories_are_confirmed_only_if_the_full_checkers_agree(form: str, first_seed: int) -> None:
    outcomes = compare(FORMS[form], range(first_seed, first_seed + HISTORIES))
    assert outcomes["confirmed"] > HISTORIES // 2
    assert outcomes["illegal"] > HISTORIES // 8


# -- pairs of histories that differ in one row ------------------------------------------------------------------------


def op(name: str, key: str | None = "k", **columns: Any) -> Row:
    return {"op": name, "key": key, "status": "ok", **columns}


def put(body: bytes, version: int | None, key: str = "k", name: str = "put", **columns: Any) -> Row:
    """Without a version, the put has timed out."""
    return op(name, key, value=body, version=version, status="ok" if version else "unknown", **columns)


def get(body: bytes | None, version: int | None, key: str = "k", **columns: Any) -> Row:
    return op("get", key, value=body, version=version, found=bool(version), **columns)


append = partial(put, name="append")
delete = partial(op, "delete", found=True)
rejected = partial(op, "put", status="not_done", error="VersionMismatch")
scan = partial(op, "scan", None, scanned={"prefix": "", "start_after": None, "more": False})
A1: Final = put(b"a", 1)
BATCH: Final = op("put_many", None, parts={"j": [2, b"b"], "k": [3, b"b"]}, t_return=99)
TIMED_OUT_BATCH: Final = op("put_many", None, parts={"j": [None, b"b"], "k": [None, b"b"]}, status="unknown")

TWINS: Final[dict[str, tuple[list[Row], Row, Row]]] = {
    "a stale read": ([A1, put(b"b", 2)], get(b"b", 2), get(b"a", 1)),
    "a wrong value": ([A1], get(b"a", 1), get(b"b", 1)),
    "a version of another key": ([A1], get(None, None, "l"), get(b"a", 1, "l")),
    "a number that is used twice": ([A1 | {"t_return": 99}], put(b"b", 2, "j"), put(b"b", 1, "j")),
    "a number that is too early": ([put(b"a", 2)], put(b"b", 3, "j"), put(b"b", 1, "j")),
    "a read of a deleted key": ([A1, delete(version=2)], get(None, None), get(None, 2)),
    "a delete of nothing": ([A1], delete(version=2), delete("j", version=2)),
    "a condition": ([A1], put(b"b", 2, if_version=1), put(b"b", 2, if_version=0)),
    "a rejection": ([A1], rejected(version=1, if_version=2), rejected(version=1, if_version=1)),
    "a lost append": ([A1, append(b"b", 2), append(b"c", 3)], get(b"abc", 3), get(b"ac", 3)),
    "an append after a delete": ([A1, delete(version=2), append(b"b", 3)], get(b"b", 3), get(b"ab", 3)),
    "two values of one append": ([A1, append(b"b", 2), get(b"ab", 2)], get(b"ab", 2), get(b"ba", 2)),
    "an append of a number": ([], append(b"1", 1), append(b"1", 1, kind="int")),
    "an append of another kind": ([A1], append(b"b", 2), append(b"b", 2, kind="bytes")),
    "a timed-out put": ([A1, put(b"b", None), put(b"c", None)], get(b"b", 2), get(b"d", 2)),
    "a timed-out put happens once": ([put(b"b", None), get(b"b", 1)], get(b"b", 1), get(b"b", 2)),
    "a timed-out put begins late": ([put(b"a", 2, "j"), put(b"b", None)], get(b"b", 3), get(b"b", 1)),
    "a timed-out put's condition": (
        [A1, get(b"b", 2, t_return=99)],
        put(b"b", None, if_version=1),
        put(b"b", None, if_version=0),
    ),
    "a condition on a timed-out put": ([A1, put(b"b", None)], put(b"c", 3, if_version=2), put(b"c", 3, if_version=4)),
    "a negative version": ([], get(None, None), get(None, -1)),
    "a timed-out append": ([A1, append(b"b", None)], get(b"ab", 2), get(b"b", 2)),
    "a put that was not done": ([put(b"a", None) | {"status": "not_done"}], get(None, None), get(b"a", 1)),
    "half a batch": ([A1, BATCH, get(b"b", 2, "j")], get(b"b", 3), get(b"a", 1)),
    "half a timed-out batch": ([A1, TIMED_OUT_BATCH, get(b"b", 2, "j")], get(b"b", 3), get(b"a", 1)),
    "a write within a batch": (
        [op("put_many", None, parts={"j": [1, b"b"], "k": [3, b"b"]}, t_return=99)],
        put(b"c", 4, "l"),
        put(b"c", 2, "l"),
    ),
    "a commit's condition": (
        [A1, put(b"b", 2)],
        op("commit", None, conditions={"k": 2}, parts={"j": [3, b"c"]}),
        op("commit", None, conditions={"k": 1}, parts={"j": [3, b"c"]}),
    ),
    "write skew": (
        [A1, put(b"a", 2, "j"), op("commit", None, conditions={"j": 2, "k": 1}, parts={"k": [3, b"b"]}, t_return=99)],
        op("commit", None, conditions={"j": 2, "k": 3}, parts={"j": [4, b"b"]}),
        op("commit", None, conditions={"j": 2, "k": 1}, parts={"j": [4, b"b"]}),
    ),
    "a read of two moments": (
        [A1, put(b"b", 2), put(b"c", 3, "j")],
        op("get_many", None, parts={"k": [2, b"b"], "j": [3, b"c"]}, t_invoke=0),
        op("get_many", None, parts={"k": [1, b"a"], "j": [3, b"c"]}, t_invoke=0),
    ),
    "two keys that are never missing together": (
        [A1, put(b"b", 2, "j"), delete(version=3)],
        scan(parts={"j": [2, b"b"]}, t_invoke=6),
        scan(parts={}, t_invoke=6),
    ),
    "a scan that omits a key": ([A1], scan(parts={"k": [1, b"a"]}), scan(parts={})),
    "a scan after a delete and a put": (
        [A1, delete(version=2), put(b"b", 3)],
        scan(parts={"k": [3, b"b"]}),
        scan(parts={}),
    ),
}
"""The first rows of a history, then a last row that is legal, and one that is not."""


def recorded(rows: list[Row], form: str = "revealed") -> list[Row]:
    """Replaces values by fingerprints. Each row begins after the one before has returned, unless it has times."""
    made = []
    for at, given in enumerate(rows):
        row = {"op_id": str(at), "client": "c", "t_invoke": 10 * at, "t_return": 10 * at + 5} | given
        kind = row.pop("kind", "str")
        if row.get("value"):
            row["value"] = FORMS[form](row["key"], row["value"], kind)
        if parts := row.get("parts"):
            row["parts"] = {key: [number, FORMS[form](key, body)] for key, (number, body) in parts.items()}
        made.append(row)
    return made


@pytest.mark.parametrize("name", TWINS)
def test_only_the_legal_twin_is_confirmed(name: str) -> None:
    first, legal, illegal = TWINS[name]
    forms = FORMS if "append" in name else ["hashed"]  # the forms differ only in appends
    twins = {f"{form} {last is legal}": recorded([*first, last], form) for form in forms for last in (legal, illegal)}
    ops = frame_from_rows("ops", [row | {"client": which} for which, rows in twins.items() for row in rows])
    for which, rows in twins.items():
        is_legal = which.endswith("True")
        assert is_confirmed(ops[ops["client"] == which]) is is_legal, which
        assert is_illegal(rows) is not is_legal, which


@pytest.mark.parametrize("form", FORMS)
def test_appends_timeouts_and_batches_need_no_full_checker(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [A1, BATCH, append(b"c", 4), put(b"d", None, "j"), scan(parts={"j": [5, b"d"], "k": [4, b"bc"]})]
    run = run_of(recorded(rows, form))
    with monkeypatch.context() as patches:
        patches.setattr(verdict, "confirm", lambda *_: False)
        full = check_run(run)
    monkeypatch.setattr(verdict, "judge_by_version", None)
    assert check_run(run) == full
    assert (full.judgement, full.appends_by_size) == (Judgement.OK, form == "hashed")


@pytest.mark.parametrize(
    ("rows", "cut_ns", "judgement"),
    [
        pytest.param([append(b"a", None), get(b"a", 1, consistency="stale")], None, Judgement.UNKNOWN, id="stale"),
        pytest.param([op("put_many", None), put(b"a", 9, t_invoke=100, t_return=105)], 50, Judgement.OK, id="unnamed"),
        pytest.param([A1], 50, Judgement.UNKNOWN, id="all before the cut"),
    ],
)
def test_stale_reads_and_rows_before_a_cut_decide_no_verdict(
    rows: list[Row], cut_ns: int | None, judgement: Judgement
) -> None:
    run = run_of(recorded(rows))
    if cut_ns is not None:
        run = replace(run, meta={**run.meta, "trimmed": {"ops": {"rows": 1, "until_ns": cut_ns}}})
    assert check_run(run).judgement is judgement


def test_wrong_bytes_of_an_append_are_not_confirmed_if_the_run_reveals_them() -> None:
    rows = [A1, append(b"b", 2), get(b"ax", 2)]
    assert not is_confirmed(frame_from_rows("ops", recorded(rows, "revealed")))
    assert is_confirmed(frame_from_rows("ops", recorded(rows, "hashed")))


def test_a_stale_read_promises_nothing() -> None:
    assert not is_confirmed(frame_from_rows("ops", recorded([get(b"a", 7)])))
    assert is_confirmed(frame_from_rows("ops", recorded([get(b"a", 7, consistency="stale")])))


# -- orders that the fast checker would not propose -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("order", "numbers", "is_valid"),
    [
        pytest.param([0, 1], [1, 0, 0, 0], True, id="without the batch"),
        pytest.param([0, 1, 2, 3], [1, 0, 2, 3], True, id="with the batch"),
        pytest.param([0], [1, 0, 0, 0], False, id="an answered call is left out"),
        pytest.param([0, 1, 1], [1, 0, 0, 0], False, id="a call happens twice"),
        pytest.param([0, 1, 2], [1, 0, 2, 3], False, id="half an operation"),
        pytest.param([0, 2, 1, 3], [1, 0, 2, 3], False, id="a call within an operation"),
        pytest.param([0, 1], [2, 0, 0, 0], False, id="another number than the recorded one"),
        pytest.param([0, 1, 2, 3], [1, 0, 3, 2], False, id="falling numbers"),
        pytest.param([1, 0], [1, 0, 0, 0], False, id="against real time"),
    ],
)
def test_the_verifier_rejects_a_forged_order(order: list[int], numbers: list[int], is_valid: bool) -> None:
    rows = recorded([put(b"a", 1, "h"), get(None, None, "i", t_return=99), TIMED_OUT_BATCH])
    calls = call_table(frame_from_rows("ops", rows), NO_DEADLINE)
    assert is_linearization(calls, np.array(order), np.array(numbers), NO_DEADLINE) is is_valid
