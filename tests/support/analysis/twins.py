"""Test cases for the linearizability checker: pairs of histories ("twins") that differ in one call.

The first history of each pair is linearizable, and the second is not. calls.py explains the notation.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Final

from raft_actors.analysis.checker.history import UNSEEN, Call, Deleted, Mismatch, WrongType
from tests.support.analysis.calls import NOT_DONE, History, append, delete, get, history, put

A1: Final = put(0, 1, "a", 1)
"""The first call of most histories."""


def twins(*before: Call, legal: Call, illegal: Call, after: tuple[Call, ...] = ()) -> tuple[History, History]:
    """Two histories that differ in one call."""
    return history(*before, legal, *after), history(*before, illegal, *after)


TWINS: Final = {
    # reads
    "a stale read": twins(A1, put(2, 3, "b", 2), legal=get(4, 5, "b", 2), illegal=get(4, 5, "a", 1)),
    "a read of the old value after the write returned": twins(
        A1, put(2, 5, "b", 2), legal=get(5, 6, "a", 1), illegal=get(6, 7, "a", 1)
    ),
    "an acknowledged write that is not seen": twins(A1, legal=get(2, 3, "a", 1), illegal=get(2, 3)),
    "a value that was never written": twins(A1, legal=get(2, 3, "a", 1), illegal=get(2, 3, "z", 1)),
    "a version that was never written": twins(A1, legal=get(2, 3, "a", 1), illegal=get(2, 3, "a", 7)),
    "a version of another value": twins(A1, put(2, 3, "b", 2), legal=get(4, 5, "b", 2), illegal=get(4, 5, "b", 1)),
    "something in a store where nothing was written": twins(legal=get(0, 1), illegal=get(0, 1, "a", 1)),
    "a read before the write began": twins(A1, get(4, 5, "b", 2), legal=put(5, 9, "b", 2), illegal=put(6, 9, "b", 2)),
    "two reads that see a write come and go": twins(
        A1, put(2, 9, "b", 2), get(3, 4, "b", 2), legal=get(5, 6, "b", 2), illegal=get(5, 6, "a", 1)
    ),
    "a value of another type": twins(put(0, 1, 1, 1), legal=get(2, 3, 1, 1), illegal=get(2, 3, True, 1)),
    # writes that overlap
    "the version says which of two writes was last": twins(
        put(0, 9, "a", 2), put(0, 9, "b", 1), legal=get(10, 11, "a", 2), illegal=get(10, 11, "b", 1)
    ),
    "and it may be either one": twins(
        put(0, 9, "a", 1), put(0, 9, "b", 2), legal=get(10, 11, "b", 2), illegal=get(10, 11, "a", 1)
    ),
    "versions against the order of time": twins(put(2, 3, "a", 2), legal=put(0, 2, "b", 3), illegal=put(0, 1, "b", 3)),
    # appends
    "a lost update": twins(
        append(0, 1, "x", 1), append(2, 3, "y", 2), legal=get(4, 5, "xy", 2), illegal=get(4, 5, "y", 2)
    ),
    "appends in the other order": twins(
        append(0, 9, "x", 1), append(0, 9, "y", 2), legal=get(10, 11, "xy", 2), illegal=get(10, 11, "yx", 2)
    ),
    "an append that is there twice": twins(
        append(0, 1, "x", 1), append(2, 3, "y"), legal=get(4, 5, "xy", 2), illegal=get(4, 5, "xyy", 2)
    ),
    "appends of unknown outcome have one order": twins(
        append(0, 9, "x"),
        append(0, 9, "y"),
        get(10, 11, "yx", 2),
        legal=get(12, 13, "yx", 2),
        illegal=get(12, 13, "xy", 2),
    ),
    "bytes behind text": twins(A1, legal=append(2, 3, b"x", result=WrongType()), illegal=append(2, 3, b"x", 2)),
    "text behind text, rejected": twins(A1, legal=append(2, 3, "x", 2), illegal=append(2, 3, "x", result=WrongType())),
    "a number cannot be appended": twins(legal=append(0, 1, 1, result=WrongType()), illegal=append(0, 1, 1, 1)),
    "lists are appended": twins(
        append(0, 1, ("x",), 1), append(2, 3, ("y",), 2), legal=get(4, 5, ("x", "y"), 2), illegal=get(4, 5, ("y",), 2)
    ),
    # deletes
    "a delete": twins(A1, delete(2, 3, True), legal=get(4, 5), illegal=get(4, 5, "a", 1)),
    "a delete that found something found it": twins(legal=delete(0, 1, False), illegal=delete(0, 1, True)),
    "a delete that found nothing": twins(A1, legal=delete(2, 3, True), illegal=delete(2, 3, False)),
    "of two deletes one finds the value": twins(
        A1, delete(2, 9, True), legal=delete(2, 9, False), illegal=delete(2, 9, True)
    ),
    "a delete takes a version": twins(A1, delete(2, 3, True), legal=put(4, 5, "b", 3), illegal=put(4, 5, "b", 2)),
    # versions
    "versions that fall": twins(put(0, 1, "a", 5), legal=put(2, 3, "b", 6), illegal=put(2, 3, "b", 4)),
    "a version that is used twice": twins(put(0, 1, "a", 5), legal=put(2, 3, "b", 6), illegal=put(2, 3, "b", 5)),
    "no version is left for a write that was seen": twins(
        A1, put(2, 3, "b"), get(4, 5, "b", 2), legal=put(6, 7, "c", 3), illegal=put(6, 7, "c", 2)
    ),
    "a write of unknown outcome has a version of its own": twins(
        A1, put(2, 3, "b"), legal=get(4, 5, "b", 2), illegal=get(4, 5, "b", 1)
    ),
    "two of them have two": twins(
        *(append(0, 1, "x", 1), append(0, 9, "y"), append(0, 9, "z")),
        legal=get(10, 11, "xyz", 3),
        illegal=get(10, 11, "xyz", 2),
    ),
    "a write of unknown outcome has one version": twins(
        put(0, 1, "a"), get(2, 3, "a", 4), legal=get(4, 5, "a", 4), illegal=get(4, 5, "a", 5)
    ),
    "a lost update in spite of a condition": twins(
        A1,
        put(2, 3, "b", 2, if_version=1),
        legal=put(4, 5, "c", 3, if_version=2),
        illegal=put(4, 5, "c", 3, if_version=1),
    ),
    "a version mismatch names the other version": twins(
        A1,
        legal=put(2, 3, "b", if_version=4, result=Mismatch(current=1)),
        illegal=put(2, 3, "b", if_version=4, result=Mismatch(current=2)),
    ),
    "a version mismatch where versions match": twins(
        A1,
        legal=put(2, 3, "b", if_version=0, result=Mismatch(current=1)),
        illegal=put(2, 3, "b", if_version=1, result=Mismatch(current=1)),
    ),
    "a version mismatch that names nothing, where versions match": twins(
        A1,
        legal=put(2, 3, "b", if_version=0, result=Mismatch(current=None)),
        illegal=put(2, 3, "b", if_version=1, result=Mismatch(current=None)),
    ),
    "a version mismatch without a condition": twins(
        A1,
        legal=delete(2, 3, if_version=2, result=Mismatch(current=1)),
        illegal=delete(2, 3, result=Mismatch(current=1)),
    ),
    "a delete under a condition": twins(
        A1, legal=delete(2, 3, True, if_version=1), illegal=delete(2, 3, True, if_version=2)
    ),
    "a put where nothing may be": twins(legal=put(0, 1, "a", 1, if_version=0), illegal=put(0, 1, "a", 1, if_version=1)),
    # unknown outcomes
    "an unknown outcome takes effect late, and once": twins(
        A1, put(2, 3, "b"), get(4, 5, "a", 1), get(6, 7, "b", 2), legal=get(8, 9, "b", 2), illegal=get(8, 9, "a", 1)
    ),
    "an unknown outcome never takes effect": twins(
        A1, legal=put(2, 3, "b"), illegal=put(2, 3, "b", 2), after=(get(4, 5, "a", 1), get(6, 7, "a", 1))
    ),
    "an unknown outcome does not take effect before its beginning": twins(
        A1, get(4, 5, "b", 2), legal=put(5, None, "b"), illegal=put(6, None, "b")
    ),
    "an unknown outcome takes effect under its condition": twins(
        A1, legal=put(2, 3, "b", if_version=1), illegal=put(2, 3, "b", if_version=0), after=(get(4, 5, "b", 2),)
    ),
    "a delete of unknown outcome": twins(A1, legal=delete(2, 3), illegal=delete(6, 7), after=(get(4, 5),)),
    "what was not done is not seen": twins(
        A1, legal=put(2, 3, "b"), illegal=put(2, 3, "b", outcome=NOT_DONE), after=(get(4, 5, "b", 2),)
    ),
    "what was not done does not hide what was": twins(
        A1, legal=put(2, 3, "b", outcome=NOT_DONE), illegal=put(2, 3, "b", 2), after=(get(4, 5, "a", 1),)
    ),
    "a read that tells a version may still be of a later write": twins(
        *(put(0, None, "a"), put(0, None, "a"), get(9, 30, "a", 5), delete(10, 20, True)),
        legal=get(31, 32, "a", 5),
        illegal=get(31, 32, "a", 6),
    ),
    # values that were not recorded
    "an unseen value of another version": twins(
        put(0, 9, UNSEEN, 1), put(0, 9, UNSEEN, 2), legal=get(10, 11, UNSEEN, 2), illegal=get(10, 11, UNSEEN, 1)
    ),
    "an unseen value behind an unseen one": twins(
        append(0, 1, UNSEEN, 1), append(2, 3, UNSEEN, 2), legal=get(4, 5, "?", 2), illegal=get(4, 5, "?", 1)
    ),
    "a delete that does not say what it found": twins(
        A1, delete(2, 3, result=Deleted(found=None)), legal=get(4, 5), illegal=get(4, 5, "a", 1)
    ),
}


def many(count: int, seed: int, *, unknown: int = 0) -> History:
    """`count` calls of five clients that overlap; one in `unknown` writes has an unknown outcome."""
    rng = random.Random(seed)
    calls: History = []
    value, version, now, free = "", 0, 0, dict.fromkeys("ABCDE", 0)
    for number in range(count):
        client = rng.choice([client for client in free if free[client] <= now] or [min(free, key=lambda c: free[c])])
        now = max(now + rng.randrange(10), free[client] + 1)
        invoked, returned = max(free[client], now - rng.randrange(100)), now + rng.randrange(100)
        free[client] = returned + 1
        made = get(invoked, returned, value, version)
        if rng.randrange(3) == 0:
            value, version = value + f"{number} ", version + rng.randint(1, 3)
            is_unknown = unknown and rng.randrange(unknown) == 0
            made = append(invoked, returned, f"{number} ", None if is_unknown else version)
        calls.append(replace(made, client=client))
    return history(*calls)
