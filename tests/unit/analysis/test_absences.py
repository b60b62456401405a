"""A scan or a `delete_prefix` gets no call for a key that other calls show to be missing. No verdict changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from random import Random
from typing import Any, Final
from unittest.mock import patch

import pytest

from raft_actors.analysis import check_run, frame_from_rows
from raft_actors.analysis.checker import history
from raft_actors.analysis.checker.by_version import judge_by_version
from raft_actors.analysis.checker.call_table import call_table
from raft_actors.analysis.checker.deadline import NO_DEADLINE, CheckDeadline, OutOfTime
from raft_actors.analysis.checker.history import Call, calls_of, iter_calls
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.recording.schema import Row
from tests.support.analysis.runs import run_of

pytestmark = pytest.mark.cpu_only

KEYS: Final = ("a", "b1", "b2", "b3")
KINDS: Final = ("put", "put", "put_many", "delete", "commit", "delete_prefix", "get", "scan", "scan", "scan", "scan")
HISTORIES: Final = 1_000
ALL: Final = {"prefix": "", "start_after": None}


def every_key(
    keys: Sequence[str], _: object, shown: Iterable[tuple[int, int, range, Container[str]]]
) -> Iterator[list[str]]:
    """Like `needed_keys`, but drops nothing."""
    return ([keys[at] for at in covered if keys[at] not in found] for _, _, covered, found in shown)


def all_calls(rows: list[Row]) -> list[Call]:
    with patch.object(history, "needed_keys", every_key):
        return calls_of(rows)


def execute(random: Random, op: str, stored: dict[str, int], number: int) -> Row:
    """Changes the versions in `stored`, and returns the operation's columns. It may use two write numbers."""
    key, other = random.sample(KEYS, 2)
    prefix = random.choice(("", "b", key))
    covered = [each for each in sorted(stored) if each.startswith(prefix)]
    match op:
        case "put":
            stored[key] = number
            return {"key": key, "version": number, "leased": random.random() < 0.1 or None}
        case "put_many":
            stored |= {key: number, other: number + 1}
            return {"parts": {key: [number, "?"], other: [number + 1, "?"]}}
        case "delete":
            return {"key": key, "found": key in stored, "version": stored.pop(key, None) and number}
        case "commit":
            version = stored.pop(key, 0)
            return {"found": True, "conditions": {key: version}, "parts": {key: [version and number, None]}}
        case "delete_prefix":
            for each in covered:
                del stored[each]
            return {"scanned": {"prefix": prefix, "start_after": None, "until": None}}
        case "get":
            return {"key": key, "found": key in stored, "version": stored.get(key)}
    after, limit = random.choice((None, None, other)), random.choice((1, 9, 9))
    covered = [each for each in covered if after is None or each > after]
    scanned = {"prefix": prefix, "start_after": after, "more": len(covered) > limit}
    return {"parts": {each: [stored[each], None] for each in covered[:limit]}, "scanned": scanned}


def random_history(random: Random, *, begins_empty: bool, bug_share: float) -> Iterator[Row]:
    """Yields the rows of a store that, with a bug, loses a key or returns to an earlier state, perhaps only briefly."""
    stored = {} if begins_empty else {key: 1 + KEYS.index(key) for key in random.sample(KEYS, 2)}
    states, spread, timeout_share = [dict(stored)], random.choice((1, 8, 30)), random.choice((0, 0, 0.2))
    for step in range(random.randrange(4, 16)):
        op, moment, state = random.choice(KINDS), 100 + 10 * step, stored
        if random.random() < bug_share:
            lost = random.choice(KEYS)
            state = random.choice((dict(random.choice(states)), {x: stored[x] for x in stored if x != lost}))
            stored = random.choice((stored, state))
        row = {"op_id": str(step), "client": "c", "op": op, "key": None, "status": "ok"}
        row |= execute(random, op, state, 10 + 2 * step)
        row |= {"t_invoke": moment - random.randrange(spread), "t_return": moment + random.randrange(spread)}
        if op in ("put", "delete", "delete_prefix") and random.random() < timeout_share:
            row |= {"status": "unknown", "t_return": row["t_invoke"], "version": None, "found": None}
            stored = random.choice((stored, dict(states[-1])))
        states.append(dict(stored))
        yield row


def is_illegal(calls: list[Call], *, begins_empty: bool) -> bool:
    verdicts = [judge_by_version(calls, begins_empty=begins_empty), *judge(calls, begins_empty=begins_empty)]
    return any(verdict.judgement is Judgement.ILLEGAL for verdict in verdicts)


def compare(seeds: range) -> Counter[tuple[bool, bool]]:
    """Asserts that no verdict changes. Counts the histories by whether they are illegal, and have lost calls."""
    outcomes = Counter[tuple[bool, bool]]()
    for seed in seeds:
        begins_empty, bug_share = seed % 2 == 0, 0.15 * (seed % 3)
        rows = list(random_history(Random(seed), begins_empty=begins_empty, bug_share=bug_share))
        Random(seed).shuffle(rows)
        few, many = calls_of(rows), all_calls(rows)
        expected = is_illegal(many, begins_empty=begins_empty)
        assert bug_share or not expected, seed
        assert is_illegal(few, begins_empty=begins_empty) == expected, seed
        outcomes[expected, len(few) < len(many)] += 1
    return outcomes


@pytest.mark.slow
def test_random_histories_have_the_same_verdict_with_all_calls() -> None:
    outcomes = compare(range(HISTORIES))
    assert outcomes[False, True] > HISTORIES // 3
    assert outcomes[True, True] > HISTORIES // 20


def row_of(op: str, invoked: int, returned: int, key: str | None = None, **more: Any) -> Row:
    times = {"t_invoke": invoked, "t_return": returned}
    return {"op_id": f"{op} {invoked}", "client": "c", "op": op, "key": key, "status": "ok", **times, **more}


def scan(invoked: int, returned: int, **versions: int) -> Row:
    parts = {key: [version, None] for key, version in versions.items()}
    return row_of("scan", invoked, returned, parts=parts, scanned=ALL | {"more": False})


def test_a_scan_loses_its_call_only_after_an_earlier_one_has_returned_and_before_a_write_begins() -> None:
    rows = [scan(0, 3), scan(3, 5), scan(4, 9), scan(5, 10), row_of("put", 10, 11, "k", version=1)]
    assert [call.op_id for call in calls_of(rows)] == ["scan 0", "scan 3", "scan 5", "put 10"]


def test_a_scan_beside_the_last_write_does_not_stand_for_later_ones() -> None:
    rows = [row_of("put", 0, 5, "k", version=1), scan(5, 6), scan(7, 8)]
    assert is_illegal(calls_of(rows), begins_empty=True)


def test_the_fast_checker_knows_the_first_of_many_puts() -> None:
    puts = [row_of("put", 10 * version, 10 * version + 1, "k", version=version) for version in (1, 2, 3)]
    assert check_run(run_of([scan(0, 1), scan(15, 16, k=1), *puts])).judgement is Judgement.OK
    assert check_run(run_of([scan(0, 1), scan(15, 16), *puts])).judgement is Judgement.ILLEGAL


def test_a_delete_that_names_no_key_shows_nothing() -> None:
    rows = [row_of("put", 0, 1, "k", version=1), row_of("delete", 2, 3), scan(4, 5)]
    assert check_run(run_of(rows)).judgement is Judgement.ILLEGAL


def jobs(count: int, removal: str, overlap: int) -> Iterator[Row]:
    for job in range(count):
        at, key, version = 100 + 10 * job, f"job {job:04}", 2 * job + 1
        yield row_of("put", at, at + 1, key, version=version)
        yield scan(at + 2 - overlap, at + 3 + overlap, **{key: version})
        columns: dict[str, Row] = {
            "delete": {"key": key, "found": True, "version": version + 1},
            "commit": {"found": True, "conditions": {key: version}, "parts": {key: [version + 1, None]}},
            "delete_prefix": {"scanned": ALL | {"until": None}},
        }
        yield row_of(removal, at + 4, at + 5, **columns[removal])


@pytest.mark.parametrize("overlap", [0, 25])
@pytest.mark.parametrize("removal", ["delete", "commit", "delete_prefix"])
def test_the_calls_are_linear_in_the_jobs(removal: str, overlap: int) -> None:
    few, many = (list(jobs(count, removal, overlap)) for count in (50, 100))
    assert len(calls_of(many)) < 2.2 * len(calls_of(few))
    assert len(call_table(frame_from_rows("ops", many), NO_DEADLINE).keys) == len(calls_of(many))


def test_the_choice_of_calls_ends_at_the_deadline() -> None:
    with pytest.raises(OutOfTime):
        next(iter_calls([scan(0, 1)], deadline=CheckDeadline(0)))
