"""Chooses the keys for which a scan or a `delete_prefix` needs a call, so that a history is linear in its scans.

Such a *listing* covers every key of the history in its range, including keys that are long gone or not yet written.
If each job of a queue is put, listed and deleted, a call for each of those keys would be quadratic in the jobs.

The rule. A call *shows* a key missing if the key is missing right after it: an acknowledged delete, or a listing that
did not find the key. A listing L needs no call for a key that it did not find if:

1. another call W, which stays in the history, shows the key missing and returned before L began, and
2. L returned before the key's first write began, or W began after all writes of the key had returned.

The argument. Without the call, the history demands less, so no violation is invented. Conversely, take a valid order of
the shorter history. By 1, W precedes L. By 2, no write of the key lies between them, and only a write can create a key.
So the key is missing at L, where the dropped call finds nothing and changes nothing. The order is thus valid with that
call too, and no violation is lost. This holds whatever the key held before the run, and whenever it expires.

The rule never applies to a key with a write of unknown outcome. That write has no return, and the checkers may leave
its order relative to other keys undecided, which only the dropped calls would then constrain.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Sequence
from heapq import heappop, heappush


def needed_keys(
    keys: Sequence[str], periods: Sequence[tuple[float, float]], shown: Iterable[tuple[int, int, range, Container[str]]]
) -> Iterator[list[str]]:
    """Yields for each item of `shown` the missing keys that need a call.

    Args:
        keys: All keys of the history.
        periods: For each key, from the invocation of its first write to the return of its last. That is (inf, -inf)
            without a write, and (-inf, inf) with one of unknown outcome.
        shown: The listings and deletes, in the order of invocation. Each has its invocation, its return, its range as
            indexes of `keys`, and the keys that it found.
    """
    is_missing = bytearray(len(keys))  # whether the rule applies to a listing that begins and returns now
    creations = sorted((first, at) for at, (first, _) in enumerate(periods))
    changes = [(first, at, False) for first, at in creations]  # a heap of the later changes of `is_missing`
    for invoked, returned, covered, found in shown:
        while changes and changes[0][0] < invoked:
            _, at, is_missing[at] = heappop(changes)
        meanwhile = creations[bisect_left(creations, (invoked,)) : bisect_left(creations, (returned + 1,))]
        in_doubt, at = {at for _, at in meanwhile if at in covered}, covered.start - 1
        while (at := is_missing.find(False, at + 1, covered.stop)) >= 0:
            in_doubt.add(at)
        needed = [at for at in sorted(in_doubt) if keys[at] not in found]
        for at in needed:
            if returned < periods[at][0] or periods[at][1] < invoked:
                heappush(changes, (returned, at, True))
        yield [keys[at] for at in needed]
