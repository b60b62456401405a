"""Test cases for `judge_by_version`, the checker that orders writes by their version numbers.

Each case is a pair of histories ("twins") that differ in one call: the first is legal, and the second is not. calls.py
explains the notation.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final, TypeAlias

from raft_actors.analysis.checker.by_version import judge_by_version
from raft_actors.analysis.checker.history import UNSEEN, Call, Mismatch, Written
from raft_actors.analysis.checker.search import Judgement
from tests.support.analysis.calls import NOT_DONE, History, append, delete, get, put

A1: Final = put(0, 1, "a", 1)


def on(key: str, call: Call) -> Call:
    return replace(call, key=key)


def together(*parts: Call) -> tuple[Call, ...]:
    """Marks calls on different keys as the parts of one atomic operation."""
    return tuple(replace(part, client="together") for part in parts)


def numbered(*calls: Call | tuple[Call, ...]) -> History:
    """Gives each call a unique `op_id`. The parts of one operation share an id."""
    return [
        replace(part, op_id=str(number))
        for number, call in enumerate(calls)
        for part in (call if isinstance(call, tuple) else (call,))
    ]


def by_version(calls: History, **options: Any) -> Judgement:
    return judge_by_version(calls, **options).judgement


Calls: TypeAlias = Call | tuple[Call, ...]


def twins(*before: Calls, legal: Calls, illegal: Calls, after: tuple[Calls, ...] = ()) -> tuple[History, History]:
    return numbered(*before, legal, *after), numbered(*before, illegal, *after)


AB: Final = together(on("j", put(2, 3, "b", 2)), on("k", put(2, 3, "b", 3)))
"""A put_many after A1."""
TWINS: Final = {
    # one key
    "a number that is used twice": twins(put(0, 9, "a", 5), legal=put(0, 9, "b", 6), illegal=put(0, 9, "b", 5)),
    "numbers begin with 1": twins(legal=put(0, 1, "a", 1), illegal=put(0, 1, "a", 0)),
    "a key is missing before its first write": twins(A1, legal=get(1, 2), illegal=get(2, 3)),
    "nothing to delete before the first write": twins(A1, legal=delete(1, 2, False), illegal=delete(2, 3, False)),
    "nothing to delete on a version": twins(
        legal=delete(1, 2, False, if_version=0), illegal=delete(1, 2, False, if_version=3)
    ),
    "a version has one value": twins(
        put(0, 1, UNSEEN, 1), get(2, 3, "a", 1), legal=get(4, 5, "a", 1), illegal=get(4, 5, "b", 1)
    ),
    "an unseen value": twins(
        put(0, 9, UNSEEN, 1), put(0, 9, UNSEEN, 2), legal=get(10, 11, "x", 2), illegal=get(10, 11, "x", 1)
    ),
    "bytes behind text": twins(A1, legal=append(2, 3, "x", 2), illegal=append(2, 3, b"x", 2)),
    "a number behind nothing": twins(legal=append(0, 1, "x", 1), illegal=append(0, 1, 1, 1)),
    "a lost update in spite of a condition": twins(
        *(A1, put(2, 3, "b", 2)),
        legal=put(4, 5, "c", 3, if_version=2),
        illegal=put(4, 5, "c", 3, if_version=1),
    ),
    "a put where nothing may be": twins(
        A1, legal=put(2, 3, "b", 2, if_version=1), illegal=put(2, 3, "b", 2, if_version=0)
    ),
    "a condition on what nobody wrote": twins(
        A1, legal=put(2, 3, "c", 9, if_version=1), illegal=put(2, 3, "c", 9, if_version=5)
    ),
    "a rejection names the version": twins(
        *(A1, put(2, 3, "b", 2)),
        legal=put(4, 5, "c", if_version=7, result=Mismatch(current=2)),
        illegal=put(4, 5, "c", if_version=7, result=Mismatch(current=1)),
    ),
    "a rejection without a condition": twins(
        A1,
        legal=put(2, 3, "b", if_version=3, result=Mismatch(current=1)),
        illegal=put(2, 3, "b", result=Mismatch(current=1)),
    ),
    "a rejection since the key is missing": twins(
        legal=put(0, 3, "b", if_version=3, result=Mismatch(current=0)),
        illegal=put(2, 3, "b", if_version=3, result=Mismatch(current=0)),
        after=(A1,),
    ),
    "an answer of another operation": twins(
        A1, legal=get(2, 3, "a", 1), illegal=replace(get(2, 3), result=Written(version=2))
    ),
    # deletes that report their version
    "a delete has a number of its own": twins(A1, legal=delete(2, 3, True, 2), illegal=delete(2, 3, True, 1)),
    "a key is missing from its removal on": twins(
        A1,
        delete(2, 9, True, 2),
        on("j", put(2, 9, "b", 3)),
        on("j", get(3, 4, "b", 3)),
        legal=get(5, 6),
        illegal=get(5, 6, "a", 1),
    ),
    "until it is written again": twins(
        A1, delete(2, 3, True, 2), put(4, 9, "b", 3), get(5, 6, "b", 3), legal=get(5, 7), illegal=get(7, 8)
    ),
    "nothing there to remove": twins(
        A1, delete(2, 3, True, 2), legal=delete(4, 5, False), illegal=delete(4, 5, True, 3)
    ),
    "a removal is no version": twins(
        A1, delete(2, 3, True, 2), legal=put(4, 5, "b", 3, if_version=0), illegal=put(4, 5, "b", 3, if_version=2)
    ),
    "nor is it read": twins(A1, delete(2, 9, True, 2), legal=get(4, 5, "a", 1), illegal=get(4, 5, UNSEEN, 2)),
    "a delete on a version": twins(
        *(A1, put(2, 3, "b", 2)), legal=delete(4, 5, True, 3, if_version=2), illegal=delete(4, 5, True, 3, if_version=1)
    ),
    "an append to what was removed": twins(
        *(A1, delete(2, 3, True, 2), append(4, 5, "b", 3)), legal=get(6, 7, "b", 3), illegal=get(6, 7, "ab", 3)
    ),
    "an unknown put where something was removed": twins(
        *(A1, delete(2, 3, True, 2), get(6, 7, "b", 3)),
        legal=put(4, 5, "b", if_version=0),
        illegal=put(4, 5, "b", if_version=1),
    ),
    "two reads that see a removal before a write, and behind it": twins(
        *(
            A1,
            on("j", put(2, 3, "b", 2)),
            delete(4, 9, True, 3),
            on("j", put(4, 9, "c", 4)),
            together(get(5, 8, "a", 1), on("j", get(5, 8, "b", 2))),
        ),
        legal=together(get(5, 8), on("j", get(5, 8, "b", 2))),
        illegal=together(get(5, 8, "a", 1), on("j", get(5, 8, "c", 4))),
    ),
    # unknown outcomes
    "an unknown put is seen": twins(A1, get(4, 5, "b", 2), legal=put(2, 3, "b"), illegal=put(2, 3, "c")),
    "two unknown puts, the later one first": twins(
        *(put(0, None, "a"), get(2, 3, "a", 4), get(4, 5, "a", 6)), legal=put(3, None, "a"), illegal=put(6, None, "a")
    ),
    "an unknown put under its condition": twins(
        *(A1, get(4, 5, "b", 2)), legal=put(2, 3, "b", if_version=1), illegal=put(2, 3, "b", if_version=0)
    ),
    "a put on the version of an unknown one": twins(
        *(A1, put(2, 3, "c", 3, if_version=2)), legal=put(2, 3, "b"), illegal=put(4, 5, "b")
    ),
    "unknown puts without values": twins(
        *(put(0, 1, UNSEEN), get(2, 3, UNSEEN, 1)), legal=get(4, 5, UNSEEN, 1), illegal=get(4, 5, UNSEEN, 2)
    ),
    "an unknown put that nobody saw": twins(
        A1, legal=put(2, 3, "b"), illegal=put(2, 3, "b", 2), after=(get(4, 5, "a", 1),)
    ),
    # several keys
    "two keys against the order of time": twins(
        A1, on("j", put(2, 3, "b", 5)), legal=put(3, 5, "c", 4), illegal=put(4, 5, "c", 4)
    ),
    "two reads of two keys against the order of writes": twins(
        *(A1, on("j", put(2, 9, "b", 2)), put(2, 9, "c", 3), get(3, 4, "c", 3)),
        legal=on("j", get(5, 6, "b", 2)),
        illegal=on("j", get(5, 6)),
    ),
    "a read lifts the floor of another key": twins(
        *(put(0, 20, "a", 7), get(1, 2, "a", 7)),
        legal=on("j", put(2, 5, "b", 6)),
        illegal=on("j", put(3, 5, "b", 6)),
    ),
    "one number, two keys": twins(
        *(A1, on("j", put(2, 9, "b"))), legal=on("j", get(4, 5, "b", 2)), illegal=on("j", get(4, 5, "b", 1))
    ),
    "a put_many seen whole": twins(
        *(A1, AB),
        legal=together(on("j", get(2, 4, "b", 2)), get(2, 4, "b", 3)),
        illegal=together(on("j", get(2, 4, "b", 2)), get(2, 4, "a", 1)),
    ),
    "a put_many seen torn by two reads": twins(
        *(A1, AB, on("j", get(2, 2, "b", 2))), legal=get(3, 4, "b", 3), illegal=get(3, 4, "a", 1)
    ),
    "a get_many of two moments": twins(
        *(A1, on("j", put(2, 3, "b", 2)), put(4, 5, "c", 3), on("j", put(6, 7, "d", 4))),
        legal=together(get(0, 9, "c", 3), on("j", get(0, 9, "b", 2))),
        illegal=together(get(0, 9, "a", 1), on("j", get(0, 9, "d", 4))),
    ),
    "a number inside a put_many": twins(
        together(on("j", put(0, 9, "b", 2)), put(0, 9, "b", 4)),
        legal=on("i", put(0, 9, "c", 5)),
        illegal=on("i", put(0, 9, "c", 3)),
    ),
    "a commit depends on what is there then": twins(
        *(A1, put(2, 3, "b", 2)),
        legal=together(get(2, 9, UNSEEN, 2), on("j", put(2, 9, "x", 3))),
        illegal=together(get(2, 9, UNSEEN, 1), on("j", put(2, 9, "x", 3))),
    ),
    "a commit depends on a missing key": twins(
        put(0, 9, "a", 2),
        legal=together(get(0, 9), on("j", put(0, 9, "x", 1))),
        illegal=together(get(0, 9), on("j", put(0, 9, "x", 3))),
    ),
    "two commits, each on what the other one changes": twins(
        *(A1, on("j", put(2, 3, "b", 2))),
        together(get(4, 9, UNSEEN, 1), on("j", put(4, 9, "x", 4, if_version=2))),
        legal=together(on("j", get(4, 9, UNSEEN, 4)), put(4, 9, "y", 5, if_version=1)),
        illegal=together(on("j", get(4, 9, UNSEEN, 2)), put(4, 9, "y", 5, if_version=1)),
    ),
    "a commit removes what it depends on": twins(
        *(A1, on("j", put(2, 3, "b", 2))),
        legal=together(delete(4, 9, True, 3, if_version=1), on("j", put(4, 9, "x", 4, if_version=2))),
        illegal=together(delete(4, 9, True, 3, if_version=1), on("j", put(4, 9, "x", 6, if_version=2))),
        after=(on("i", put(4, 9, "c", 5)),),
    ),
    "a commit removes nothing where nothing is": twins(
        put(0, 9, "a", 2),
        legal=together(delete(0, 9, False), on("j", put(0, 9, "x", 1))),
        illegal=together(delete(0, 9, False), on("j", put(0, 9, "x", 3))),
    ),
    "an unknown put_many happens at one moment": twins(
        *(A1, together(on("j", put(2, None, "x")), put(2, None, "y")), on("j", get(3, 4, "x", 2))),
        legal=get(3, 4, "a", 1),
        illegal=get(5, 6, "a", 1),
        after=(get(7, 8, "y", 3),),
    ),
    "an unknown put_many that was seen in part happened": twins(
        *(A1, together(on("j", put(2, None, "x")), put(2, None, "y")), on("j", get(3, 4, "x", 2))),
        legal=get(4, 6, "a", 1),
        illegal=get(5, 6, "a", 1),
    ),
    "and overwrote what was there": twins(
        *(A1, together(on("j", put(2, None, "x")), put(2, None, "y")), on("j", get(3, 4, "x", 3))),
        legal=put(5, 6, "b", 5),
        illegal=put(5, 6, "b", 5, if_version=1),
    ),
    "its parts need numbers": twins(
        *(A1, together(on("j", put(0, None, "x")), put(0, None, "y")), on("j", get(3, 4, "x", 2))),
        legal=on("i", put(5, 6, "b", 4)),
        illegal=on("i", put(5, 6, "b", 3)),
    ),
    "an unknown put_many has a beginning": twins(
        *(A1, on("j", get(3, 4, "x", 2)), get(3, 4, "y", 3)),
        legal=together(on("j", put(4, None, "x")), put(4, None, "y")),
        illegal=together(on("j", put(5, None, "x")), put(5, None, "y")),
    ),
}
BEFORE: Final = {
    "one version from before": twins(legal=get(0, 1, "a", 5), illegal=get(0, 1), after=(get(2, 3, "a", 5),)),
    "it lies below all that was written": twins(
        on("j", put(0, 1, "b", 7)), legal=get(0, 3, "a", 5), illegal=get(0, 3, "a", 8)
    ),
    "there is only one": twins(
        get(0, 1, "a", 5), legal=get(2, 3, "a", 5), illegal=get(2, 3, "b", 6), after=(on("j", put(4, 5, "c", 7)),)
    ),
    "a second one was written, and all from before lie below it": twins(
        *(put(0, None, "b"), get(0, 1, "a", 2), get(2, 3, "b", 4)),
        legal=on("j", get(2, 3, "c", 3)),
        illegal=on("j", get(2, 3, "c", 5)),
    ),
    "it ends with the first write": twins(
        get(0, 1, "a", 5), put(2, 3, "b", 7), legal=get(3, 4, "a", 5), illegal=get(4, 5, "a", 5)
    ),
    "a missing key has none": twins(
        *(get(0, 1), get(4, 5, "a", 5)), legal=put(2, 3, "a"), illegal=put(2, 3, "a", outcome=NOT_DONE)
    ),
    "a condition names it": twins(
        legal=put(0, 1, "a", 7, if_version=5), illegal=put(0, 1, "a", 7, if_version=8)
    ),
}  # fmt: skip
REMOVED: Final = (put(0, 1, "a", 1), delete(2, 3, True))
"""The start of a history: a key is written and then deleted."""
ABSENCES: Final = {
    "a put_many seen in halves by one read": twins(
        *(*REMOVED, together(on("j", put(4, 5, "b", 3)), put(4, 5, "b", 4))),
        legal=together(on("j", get(5, 7, "b", 3)), get(5, 7, "b", 4)),
        illegal=together(on("j", get(5, 7, "b", 3)), get(5, 7)),
    ),
    "a put_many seen in halves by two": twins(
        *(*REMOVED, together(on("j", put(4, 9, "b", 3)), put(4, 9, "b", 4)), on("j", get(5, 6, "b", 3))),
        legal=get(6, 8),
        illegal=get(7, 8),
    ),
    "a removal that had returned before": twins(
        put(0, 1, "a", 1), put(4, 5, "b", 3), legal=delete(2, 4, True), illegal=delete(2, 3, True), after=(get(6, 7),)
    ),
    "one that had not begun": twins(
        *(put(0, 1, "a", 1), get(2, 3), on("j", put(4, 5, "b", 3))),
        legal=delete(3, 7, True),
        illegal=delete(6, 7, True),
    ),
    "one of unknown outcome that had not begun": twins(
        *(put(0, 1, "a", 1), get(2, 3), on("j", put(4, 5, "b", 3))), legal=delete(3, 7), illegal=delete(6, 7)
    ),
    "what was removed is not there beside what came later": twins(
        *(*REMOVED, put(4, 5, "b", 3), delete(6, 7, True), on("j", put(8, 9, "c", 5))),
        legal=together(get(2, 11), on("j", get(2, 11, "c", 5))),
        illegal=together(get(2, 11, "b", 3), on("j", get(2, 11, "c", 5))),
    ),
}  # fmt: skip
"""Pairs with deletes of unknown version. The checker cannot decide the first history, and rejects the second."""
