"""Builders of call histories for the tests of the linearizability checker, and a brute-force checker to compare with.

`put(0, 1, "a", 1)` is a put of "a" that was invoked at time 0, and returned version 1 at time 1.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, Final, TypeAlias

from raft_actors.analysis.checker.history import (
    UNSEEN,
    Call,
    Deleted,
    Found,
    Mismatch,
    Op,
    Outcome,
    Result,
    Written,
    WrongType,
)
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.recording.fingerprints import Fingerprinter, parse_fingerprint
from raft_actors.recording.schema import RawValue, Row

History: TypeAlias = list[Call]
OK, UNKNOWN, NOT_DONE = Outcome.OK, Outcome.UNKNOWN, Outcome.NOT_DONE


def call(op: Op, invoked: int, returned: int | None, result: Result | None, **more: Any) -> Call:
    outcome = UNKNOWN if result is None else OK
    named = {"op_id": "", "client": "c", "key": "k", "outcome": outcome, **more}
    return Call(op=op, invoked=invoked, returned=returned, result=result, **named)


def put(invoked: int, returned: int | None, value: Hashable, version: int | None = None, **more: Any) -> Call:
    """Builds a put. Without `version`, its outcome is unknown."""
    result = None if version is None else Written(version=version)
    return call(Op.PUT, invoked, returned, more.pop("result", result), value=value, **more)


def append(invoked: int, returned: int | None, value: Hashable, version: int | None = None, **more: Any) -> Call:
    return replace(put(invoked, returned, value, version, **more), op=Op.APPEND)


def get(invoked: int, returned: int, value: Hashable = UNSEEN, version: int = 0) -> Call:
    """Builds a get. Without `version`, the key was missing."""
    return call(Op.GET, invoked, returned, Found(value=value, version=version))


def delete(invoked: int, returned: int, found: bool | None = None, version: int | None = None, **more: Any) -> Call:
    """Builds a delete. Without `found`, its outcome is unknown."""
    result = None if found is None else Deleted(found=found, version=version)
    return call(Op.DELETE, invoked, returned, more.pop("result", result), **more)


def history(*calls: Call) -> History:
    return [replace(call, op_id=str(number)) for number, call in enumerate(calls)]


def judgement(calls: History, **options: Any) -> Judgement:
    (verdict,) = judge(calls, **options)
    return verdict.judgement


Store: TypeAlias = tuple[Hashable, int, int]
"""The state of one key: its value, its version (0 if missing), and the number of its newest write."""


def is_linearizable(calls: History, *, begins_empty: bool = True, by_size: bool = False) -> bool:
    """Decides by brute force: tries every real-time order, every unreported version, and omitting uncertain calls.

    `by_size`: as with hashes, only the size of an append's result is known. Question marks then stand for its text.
    """
    counted = [call for call in calls if call.outcome is not NOT_DONE]
    named = [getattr(call.result, "version", None) or getattr(call.result, "current", None) or 0 for call in counted]
    top = max(named + [call.if_version or 0 for call in counted], default=0) + len(counted) + (not begins_empty)

    @cache
    def fits(left: frozenset[int], store: Store) -> bool:
        due = [counted[number] for number in left if counted[number].outcome is OK]
        if not due:
            return True
        return any(
            fits(left - {number}, after)
            for number in left
            if all(counted[number].invoked <= (call.returned or 0) for call in due)
            for result, after in effects(store, counted[number], top, by_size)
            if counted[number].outcome is UNKNOWN or agrees(counted[number].result, result)
        )

    seen = {call.result.value for call in counted if isinstance(call.result, Found)} - {UNSEEN}
    before: list[Store] = [(None, 0, 0)]
    if not begins_empty:
        seen |= {value[:size] for value in seen if isinstance(value, str) for size in range(len(value))}
        before += [(value, number, number) for value in (*seen, "other") for number in range(1, top + 1)]
    return any(fits(frozenset(range(len(counted))), store) for store in before)


def effects(store: Store, call: Call, top: int, by_size: bool = False) -> Iterator[tuple[Result, Store]]:
    """Yields each possible result of the call, with the next state. Writes of other keys make versions skip."""
    value, version, newest = store
    numbers = range(newest + 1, top + 1)
    if call.op is Op.GET:
        seen = getattr(call.result, "value", None)
        if isinstance(seen, str) and value == "?" * len(seen):  # the first read tells what the text is
            value = seen
        yield Found(value=value, version=version), (value, version, newest)
    elif call.if_version is not None and call.if_version != version:
        yield Mismatch(current=version), store
    elif call.op is Op.PUT:
        yield from ((Written(version=number), (call.value, number, number)) for number in numbers)
    elif call.op is Op.DELETE and version == 0:
        yield Deleted(found=False), store
    elif call.op is Op.DELETE:
        yield from ((Deleted(found=True, version=number), (None, 0, number)) for number in numbers)
    elif not isinstance(call.value, str) and call.value is not UNSEEN:
        yield WrongType(), store
    elif version == 0:
        yield from ((Written(version=number), (call.value, number, number)) for number in numbers)
    elif value is UNSEEN or call.value is UNSEEN:
        yield from ((Written(version=number), (UNSEEN, number, number)) for number in numbers)
    elif not isinstance(value, str):
        yield WrongType(), store
    else:
        whole = "?" * len(value + str(call.value)) if by_size else value + str(call.value)
        yield from ((Written(version=number), (whole, number, number)) for number in numbers)


def agrees(told: Result | None, computed: Result) -> bool:
    """Whether the recorded result matches the computed one. Fields that were not recorded match anything."""
    match told, computed:
        case Found(version=0), Found(version=0):
            return True
        case Found(value=value, version=version), Found(value=other):
            same = value == other and type(value) is type(other)
            return version == computed.version and (same or UNSEEN in (value, other))
        case Deleted(found=found, version=None), Deleted():
            return found in (None, computed.found)
        case Mismatch(current=None), Mismatch():
            return True
        case _:
            return told == computed


VALUES: Final = ("a", "b", "a", "b", 1)
OPS: Final = (Op.PUT, Op.PUT, Op.APPEND, Op.APPEND, Op.GET, Op.GET, Op.DELETE)


def any_history(rng: random.Random, ops: Sequence[Op] = OPS) -> History:
    """Returns a random history of overlapping calls. Some histories are corrupted, and some have no values."""
    store: Store = (None, 0, 0)
    calls: History = []
    widest = rng.choice((10, 60))
    for number in range(rng.randint(2, 6)):
        op = rng.choice(ops)
        value = rng.choice(VALUES) if op in (Op.PUT, Op.APPEND) else UNSEEN
        made = call(op, 0, 0, None, value=value, outcome=rng.choice((OK, OK, OK, OK, UNKNOWN, NOT_DONE)))
        if op in (Op.PUT, Op.DELETE) and rng.randrange(4) == 0:
            made = replace(made, if_version=rng.choice((store[1], 0, store[2])))
        happened = made.outcome is OK or (made.outcome is UNKNOWN and rng.randrange(2) == 0)
        if happened:
            store = (*store[:2], store[2] + rng.choice((0, 0, 1)))  # a write of another key
            result, store = next(effects(store, made, store[2] + 1))
            if isinstance(result, Deleted) and rng.randrange(3) == 0:
                result = replace(result, version=None)  # a history may omit a delete's number
            made = replace(made, result=result if made.outcome is OK else None)
        calls.append(with_times(made, 10 * number, widest, rng))
    for _ in range(rng.choice((0, 1, 2))):
        change_one(calls, rng)
    rng.shuffle(calls)
    calls = history(*calls)
    return calls if rng.randrange(4) else [without_values(call) for call in calls]


def history_with_blind_deletes(rng: random.Random) -> History:
    """Returns a random history in which long deletes overlap short writes and reads. As with `delete_prefix`, no
    delete tells what it has found. Some histories are corrupted."""
    store: Store = (None, 0, 0)
    calls: History = []
    ops = [op for _ in range(3) for op in (rng.choice((Op.PUT, Op.APPEND)), Op.DELETE, Op.GET) if rng.randrange(6)]
    for number, op in enumerate(ops or [Op.GET]):
        made = call(op, 0, 0, None, value="a" if op in (Op.PUT, Op.APPEND) else UNSEEN, outcome=OK)
        result, store = next(effects(store, made, store[2] + 1))
        widest = rng.choice((10, 80)) if op is Op.DELETE else 10
        calls.append(with_times(replace(made, result=result), 10 * number, widest, rng))
    for _ in range(rng.choice((0, 1, 2))):
        change_one(calls, rng)
    return history(*(replace(each, result=Deleted(found=None)) if each.op is Op.DELETE else each for each in calls))


def history_with_open_writes(rng: random.Random) -> History:
    """Returns a random history in which half of the writes time out. Some take effect long after their timeout, some
    have a condition, and some append nothing. Some histories are corrupted."""
    store: Store = (None, 0, 0)
    calls: History = []
    writes = rng.choice(((Op.APPEND,), (Op.PUT, Op.DELETE), (Op.APPEND, Op.APPEND, Op.PUT, Op.DELETE)))
    count = rng.randint(3, 8)
    for number in range(count):
        op = Op.GET if number == count - 1 or rng.randrange(4) == 0 else rng.choice(writes)
        value = rng.choice(("a", "a", "b", "b", "ab", "ba", "", "", 1)) if op in (Op.PUT, Op.APPEND) else UNSEEN
        made = call(op, 0, 0, None, value=value, outcome=OK if op is Op.GET else rng.choice((OK, UNKNOWN)))
        if op in (Op.PUT, Op.DELETE) and rng.randrange(4) == 0:
            made = replace(made, if_version=rng.choice((store[1], store[1], 0)))
        # A faulty store may apply a write twice, or not at all.
        for _ in range(rng.choice((0, 1, 1, 1, 1, 2)) if made.outcome is UNKNOWN else 1):
            store = (*store[:2], store[2] + rng.choice((0, 0, 1)))  # a write of another key
            result, store = next(effects(store, made, store[2] + 1))
            made = replace(made, result=result if made.outcome is OK else None)
        delay = rng.choice((0, 0, 20, 60)) if made.outcome is UNKNOWN else 0
        calls.append(with_times(made, 10 * number - delay, rng.choice((10, 30)), rng))
    for _ in range(rng.choice((0, 0, 1, 2))):
        change_one(calls, rng)
    return history(*calls)


def as_recorded(calls: History, rng: random.Random, *, reveals_values: bool) -> History:
    """Replaces the values with fingerprints. Some are too long for a fingerprint to show them, and the bytes of some
    reads are missing or wrong."""
    fingerprinter, width = Fingerprinter(reveals_values=reveals_values), rng.choice((1, 6, 16))

    def row_of(op: Op, value: Hashable) -> Row:
        body = b"".join(letter.encode() * width for letter in str(value))
        raw = RawValue("str" if isinstance(value, str) else "int", body)
        return fingerprinter.apply("ops", {"op": op.value, "key": "k", "value": raw})

    def recorded(one: Call) -> Call:
        if isinstance(one.result, Found) and one.result.value not in (UNSEEN, None):
            row = row_of(one.op, one.result.value)
            new = bytes.fromhex(row.get("new_bytes", {}).get("k", ""))
            new = rng.choice((new, new, new, new, b"", new[::-1], b"a" * width))
            return replace(one, result=replace(one.result, value=parse_fingerprint(row["value"]), new_bytes=new))
        return one if one.value is UNSEEN else replace(one, value=parse_fingerprint(row_of(one.op, one.value)["value"]))

    return [recorded(one) for one in calls]


def with_times(call: Call, at: int, widest: int, rng: random.Random) -> Call:
    invoked, returned = at - rng.randrange(0, widest, 5), at + rng.randrange(0, widest, 5)
    return replace(call, invoked=invoked, returned=None if call.outcome is UNKNOWN and at % 20 else returned)


def change_one(calls: History, rng: random.Random) -> None:
    """Corrupts the history: changes one result or one call's times, or swaps two results."""
    number, other = rng.randrange(len(calls)), rng.randrange(len(calls))
    one, result = calls[number], calls[number].result
    if rng.randrange(4) == 0 or result is None:
        calls[number] = with_times(one, rng.randrange(0, 60, 5), 10, rng)
    elif calls[other].op is one.op and calls[other].outcome is OK and other != number:
        calls[number], calls[other] = replace(one, result=calls[other].result), replace(calls[other], result=result)
    elif isinstance(result, Found) and rng.randrange(2) == 0:
        calls[number] = replace(one, result=replace(result, value=rng.choice(("a", "b", "ab", "ba", 1))))
    elif isinstance(result, Deleted) and (result.version is None or rng.randrange(2) == 0):
        calls[number] = replace(one, result=Deleted(found=not result.found))
    elif one.op is Op.APPEND and rng.randrange(3) == 0:
        calls[number] = replace(one, result=WrongType())
    elif isinstance(result, Written | Found | Deleted):
        version = max(0, (result.version or 0) + rng.choice((-2, -1, 1)))
        calls[number] = replace(one, result=replace(result, version=version))
    elif one.if_version is not None:
        calls[number] = replace(one, result=Mismatch(current=rng.randrange(4)))


def without_values(call: Call) -> Call:
    """Returns the call as a recorded run has it: with versions, but without values or failed conditions."""
    match call.result:
        case WrongType():
            return replace(call, value=UNSEEN, outcome=NOT_DONE, result=None)
        case Mismatch():
            return replace(call, value=UNSEEN, if_version=None, outcome=NOT_DONE, result=None)
        case Found() as found:
            return replace(call, result=replace(found, value=UNSEEN))
        case Deleted():
            return replace(call, result=Deleted(found=None))
        case _:
            return replace(call, value=UNSEEN)
