"""Finds a read whose size no choice of open appends can explain. The search (search.py) would have to try each choice.

For example, a read returns 100 bytes, an append of 10 bytes succeeds, and the next read returns 150 bytes. Appends of
unknown outcome must have added the 40 *missing* bytes. Each of them needs a version that no other write has.

This file tests what every real order satisfies, so a failure is ILLEGAL:

- No read is smaller than the answered writes have left the value.
- All missing bytes so far are at most the bytes of the open appends that have begun.
- Some number of open appends, each between the smallest and the largest size, can add up to the missing bytes. Each
  needs a version between the two reads that no answered write of the key has.

If a put or a delete without a version may come in between, only the upper limits count, and the largest such put raises
them.

Sizes that fit prove no OK: a write of unknown outcome can make up for the size of a lost append. So if a key has hashed
appends, and a read may have seen such a write, the run is at best UNKNOWN.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from math import ceil, inf

from raft_actors.analysis.checker.history import UNSEEN, Call, Deleted, Found, Op, Outcome, Written, appends_as, size_of


def has_impossible_size(calls: Sequence[Call], *, begins_empty: bool) -> bool:
    """Whether the value sizes alone prove that a key's history is not linearizable.

    `calls` are sorted by invocation time.
    """
    known = sorted((call for call in calls if _version(call)), key=lambda call: (_version(call), call.op is Op.GET))
    others = [call for call in calls if call.op is not Op.GET and not _version(call)]
    appends = [call for call in others if call.op is Op.APPEND and call.outcome is Outcome.UNKNOWN]
    invocations = [call.invoked for call in appends]
    # The first n open appends have `totals[n]` bytes together, and sizes from `smallest[n]` to `largest[n]`.
    sizes = [_written_size(call) for call in appends]
    totals, largest = list(accumulate(sizes, initial=0.0)), list(accumulate(sizes, max, initial=0.0))
    smallest = list(accumulate(sizes, min, initial=inf))
    # A put or delete without a version may come anywhere. It can shrink the value, or explain as many bytes as it has.
    overwrites = [_written_size(call) for call in others if call.op is not Op.APPEND or call.value is UNSEEN]
    overwritten_max = max(overwrites, default=0)

    size = 0 if begins_empty else inf  # infinite while it is not known
    version = free_count = 0
    missing_total: float = 0
    for call in known:
        free_count += _version(call) - version - (call.op is not Op.GET)
        version = _version(call)
        if call.op is Op.APPEND:
            size += _written_size(call)
            continue
        if not isinstance(call.result, Found):
            size, free_count = _written_size(call), 0
            continue
        read_size = inf if appends_as(call.result.value) is None else size_of(call.result.value)
        if max(size, read_size) < inf:
            if read_size < size and not overwrites:
                return True
            if (missing := read_size - size - overwritten_max) > 0:
                missing_total += missing
                assert call.returned is not None, "a read with a result has returned"
                count = bisect_right(invocations, call.returned)
                if missing_total > totals[count]:
                    return True
                needed_count = ceil(missing / largest[count])
                if needed_count > free_count or (needed_count * smallest[count] > missing and not overwrites):
                    return True
        size, free_count = read_size, 0
    return False


def _version(call: Call) -> int:
    """Returns the version that the call has written or read; 0 if it tells none."""
    result = call.result
    is_told = isinstance(result, Found | Written) or (isinstance(result, Deleted) and result.found)
    return (result.version or 0) if is_told else 0  # type: ignore[union-attr]


def _written_size(write: Call) -> float:
    """Returns how many bytes of a value that can be appended to may come from this write."""
    if write.op is Op.DELETE:
        return 0
    return inf if write.value is UNSEEN else 0 if appends_as(write.value) is None else size_of(write.value)
