"""Verifies that a given order of calls is a linearization. by_version_fast.py proposes the order, and is not trusted.

By definition, a history is linearizable if its calls can be put into a sequence with these properties:

1. It has each answered call once, and each call of unknown outcome at most once.
2. It has all calls of an operation or none, and no other call between them.
3. No call comes after a call that was invoked only after it had returned.
4. A store that begins empty, and executes the sequence, gives the recorded answers:
   a. Each write takes a higher number than the write before, and an acknowledged write takes its recorded number.
   b. Each call finds the version that it has seen or required, and each delete finds its key.
   c. Each read returns the value that the puts and appends have left.
   d. A condition that has failed is the first call of its operation, and finds another version than it names.

`is_linearization` tests these properties and nothing else. So True proves that the history is linearizable, however
the order was found. False proves nothing, because another order may do. A bug in the proposal can thus cost time, but
cannot hide a violation. The proof rests only on this file and on the conversion of rows to calls (call_table.py).

Values are compared as in the full checkers: an unrecorded value may be any one value, and of an append to a hashed
value only the kind and the size are known.
"""

from __future__ import annotations

from collections.abc import Hashable

import numpy as np
import pandas as pd

from raft_actors.analysis.checker.call_table import (
    ANY_VERSION,
    APPEND,
    DELETE,
    NO_VERSION,
    PUT,
    READ,
    UNRECORDED,
    Array,
    CallTable,
    objects_of,
)
from raft_actors.analysis.checker.deadline import CheckDeadline
from raft_actors.analysis.checker.history import appends_as, fits, joined
from raft_actors.recording.fingerprints import parse_fingerprint


def is_linearization(calls: CallTable, order: Array, numbers: Array, deadline: CheckDeadline) -> bool:
    """`order` has indexes of calls. `numbers` has the write number of each call, also of the open writes in `order`."""
    return (
        _is_complete(calls, order)
        and _is_atomic(calls, order)
        and _keeps_real_time(calls, order)
        and _numbers_rise(calls, order, numbers)
        and _results_follow(calls, order, numbers, deadline)
    )


def _is_complete(calls: CallTable, order: Array) -> bool:
    counts = np.bincount(order, minlength=len(calls.is_open))
    return bool(((counts == 1) | ((counts == 0) & calls.is_open)).all())


def _is_atomic(calls: CallTable, order: Array) -> bool:
    """Whether each run of neighbours from one operation is as long as that operation."""
    operations = calls.operations[order]
    starts = np.flatnonzero(np.diff(operations, prepend=-1))
    return bool((np.diff(starts, append=len(order)) == np.bincount(calls.operations)[operations[starts]]).all())


def _keeps_real_time(calls: CallTable, order: Array) -> bool:
    return bool((np.maximum.accumulate(calls.invoked[order]) <= calls.returned[order]).all())


def _numbers_rise(calls: CallTable, order: Array, numbers: Array) -> bool:
    taken = np.append(0, numbers[order[calls.effects[order] != READ]])
    return bool((taken[1:] > taken[:-1]).all() and (calls.is_open | (numbers == calls.numbers)).all())


def _results_follow(calls: CallTable, order: Array, numbers: Array, deadline: CheckDeadline) -> bool:
    """Executes the calls key by key. Each array has an element for each step of that execution."""
    deadline.check()
    steps = order[np.argsort(calls.keys[order], kind="stable")]
    keys, effects, required, values = (x[steps] for x in (calls.keys, calls.effects, calls.required, calls.values))
    # The step of the latest write before each step, which may be a write of another key; -1 if there is none.
    latest = np.maximum.accumulate(np.append(-1, np.where(effects == READ, -1, np.arange(len(steps)))))[:-1]
    exists = (latest >= 0) & (keys[latest] == keys) & (effects[latest] != DELETE)
    versions = np.where(exists, numbers[steps[latest]], 0)
    if ((required != ANY_VERSION) & (required != versions)).any() or ((effects == DELETE) & ~exists).any():
        return False

    is_first = np.diff(calls.operations[order], prepend=-1) != 0
    if (calls.refuted[steps] == versions).any() or (calls.refuted[order[~is_first]] != NO_VERSION).any():
        return False

    # The value after each write is the one that was put. Otherwise any of its reads tells it, and all must agree.
    reads = np.flatnonzero((effects == READ) & exists & (values != UNRECORDED))
    stored = np.full(len(steps), UNRECORDED)
    stored[latest[reads]] = values[reads]
    stored = np.where((effects == PUT) & (values != UNRECORDED), values, stored)
    if (stored[latest[reads]] != values[reads]).any():
        return False

    appends = np.flatnonzero(effects == APPEND)
    before = latest[appends]
    texts = (_texts(calls, codes) for codes in (stored[before], values[appends], stored[appends]))
    rows = zip(exists[appends].tolist(), (effects[before] == APPEND).tolist(), *texts, strict=True)
    value: Hashable = None  # what the previous append has left
    for has_value, follows_append, old, suffix, seen in deadline.watch(rows):
        if appends_as(given := _parsed(suffix)) is None:
            return False
        value = joined(value if follows_append else _parsed(old), given) if has_value else given
        if value is None or (seen is not None and not fits(value, _parsed(seen))):
            return False
    return True


def _texts(calls: CallTable, codes: Array) -> list[str | None]:
    return objects_of(pd.Series(calls.fingerprints.array.take(codes, allow_fill=True)))


def _parsed(text: str | None) -> Hashable:
    """Returns None, which is neither appendable nor equal to any fingerprint, if the text is no fingerprint."""
    try:
        return parse_fingerprint(text or "")
    except ValueError:
        return None
