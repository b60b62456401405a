"""The fast checker: proposes an order of a run's calls with NumPy, and has verifier.py verify it.

verdict.py tries `confirm` first. It confirms a correct run of a million calls in seconds. It never reports a violation:
if its order is not verified, the full checkers decide. So everything in this file is only a guess.

The guess follows by_version.py. The store numbers all writes with one counter, and a key's version is that number. So
each call gets a *position* in the order of writes. Write v has position v. A read takes the lowest position that is not
below the versions that it saw, nor below its *floor*: the largest position of the calls that returned before it began.

All floors are computed at once. A get that saw version 3 and has floor 5 is at position 5. But it may count as 3 for
the floors of others, because the call that set its floor also precedes every later call.

The exception is a call that found its key missing. For example, a key is put as 3 and deleted as 8. A get with floor 5
that found the key missing must follow the delete, and so raises the floor of later calls to 8. That may move another
such get. So the floors are recomputed until they stop rising, usually once. A failed condition moves in the same
way: past the key's next write, if the key has the refuted version at the call's floor.

A write of unknown outcome is taken to have happened only if a call saw a version that it can explain. So a run needs
the full checkers if an expiry or `delete_prefix` has removed a key, or if a timed-out write shows only in the result of
a later append. So does a run with a write that was rejected for its type, or with a value from before the run, or in
which a timed-out delete has removed a key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from typing import Final

import numpy as np

from raft_actors.analysis.checker.call_table import APPEND, DELETE, NO_VERSION, PUT, READ, UNRECORDED, Array, CallTable
from raft_actors.analysis.checker.deadline import CheckDeadline
from raft_actors.analysis.checker.verifier import is_linearization

_ROUNDS_MAX: Final = 20
"""Maximum rounds of recomputing the floors."""


def confirm(calls: CallTable, deadline: CheckDeadline) -> bool:
    """Returns True if the calls are linearizable. False is inconclusive."""
    return is_linearization(calls, *propose_order(calls, deadline), deadline)


def propose_order(calls: CallTable, deadline: CheckDeadline) -> tuple[Array, Array]:
    """Returns the indexes of the calls that have happened, in order, and the write number of each call."""
    clock = _Clock(calls)
    numbers = _with_seen_writes(calls, clock, deadline)
    last_numbers = _largest_of_operation(calls, numbers)
    only_reads = last_numbers == 0
    writes = _Writes(calls, numbers, last_numbers)
    missing = np.flatnonzero(only_reads & ~calls.is_open & (calls.required == 0))
    is_refuting = calls.refuted != NO_VERSION
    failed = np.flatnonzero(only_reads & is_refuting)
    positions = np.maximum(numbers, calls.required)
    for _ in deadline.watch(range(_ROUNDS_MAX)):
        positions = writes.end_of_operation(_largest_of_operation(calls, positions))
        positions = np.maximum(positions, clock.floors(positions))
        absences = writes.next_absence(calls.keys[missing], positions[missing])
        changes = writes.next_other_version(calls.keys[failed], positions[failed], calls.refuted[failed])
        if (absences == positions[missing]).all() and (changes == positions[failed]).all():
            break
        positions[missing], positions[failed] = absences, changes
    deadline.check()
    # At each position the write comes first, with its operation's conditions. The reads follow, by invocation.
    ranks = np.where(numbers > 0, 2 * numbers, 2 * positions + only_reads)
    write_counts = np.bincount(calls.operations, numbers > 0).astype("int64")[calls.operations]
    ranks = np.where(is_refuting & ~only_reads, 2 * (last_numbers - write_counts + 1), ranks)  # before its own writes
    happened = np.flatnonzero(~calls.is_open | (numbers > 0))
    by_invocation = happened[np.argsort(calls.invoked[happened], kind="stable")]
    return by_invocation[np.argsort(ranks[by_invocation], kind="stable")], numbers


def _largest_of_operation(calls: CallTable, values: Array) -> Array:
    """Returns for each call the largest value among the calls of its operation."""
    largest = np.zeros(calls.operations.max(initial=0) + 1, dtype="int64")
    np.maximum.at(largest, calls.operations, values)
    return largest[calls.operations]


class _Clock:
    """Knows which calls had returned when each call began."""

    def __init__(self, calls: CallTable) -> None:
        self._by_return = np.argsort(calls.returned, kind="stable")
        self._returned_counts = np.searchsorted(calls.returned[self._by_return], calls.invoked, side="left")

    def floors(self, positions: Array) -> Array:
        floor_after_n_returns = np.maximum.accumulate(np.append(0, positions[self._by_return]))
        return floor_after_n_returns[self._returned_counts]


def _with_seen_writes(calls: CallTable, clock: _Clock, deadline: CheckDeadline) -> Array:
    """Returns the calls' write numbers, with a guess for each open write that explains an unacknowledged version.

    The version goes to the latest open write of its key that began early enough. That is a put of the value that was
    seen, if there is one. The other writes of its operation get the neighbouring numbers, as the store gives them.
    """
    numbers = calls.numbers.copy()
    open_writes = np.flatnonzero(calls.is_open & (calls.effects != READ))
    if not len(open_writes):
        return numbers
    floors = clock.floors(np.maximum(numbers, calls.required))
    parts: dict[int, list[int]] = defaultdict(list)
    for call in deadline.watch(open_writes.tolist()):
        parts[calls.operations[call]].append(call)
    # By key and by the value that they leave; under None, all of the key. Each list is sorted by floor.
    candidates: dict[tuple[int, int | None], list[int]] = defaultdict(list)
    for call in deadline.watch(open_writes[np.argsort(floors[open_writes], kind="stable")]):
        if calls.effects[call] in (PUT, APPEND):
            candidates[calls.keys[call], calls.values[call] if calls.effects[call] == PUT else UNRECORDED].append(call)
            candidates[calls.keys[call], None].append(call)

    explained: set[int] = set()
    for witness in deadline.watch(_witnesses(calls)):
        key, version = calls.keys[witness], calls.required[witness]
        if version in explained:
            continue
        is_value_seen = calls.effects[witness] == READ and calls.values[witness] != UNRECORDED
        for value in (calls.values[witness], UNRECORDED) if is_value_seen else (None,):
            if (writer := _pop_latest(candidates[key, value], version, floors, numbers)) is not None:
                own = parts[calls.operations[writer]]
                numbers[own] = version - own.index(writer) + np.arange(len(own))
                explained.update(numbers[own])
                break
    return numbers


def _witnesses(calls: CallTable) -> Array:
    """Returns a call for each version that was seen and never acknowledged. Reads that show the value come first."""
    seen = np.flatnonzero(~calls.is_open & (calls.required > 0))
    seen = seen[~np.isin(calls.required[seen], calls.numbers)]
    lacks_value = (calls.effects[seen] != READ) | (calls.values[seen] == UNRECORDED)
    seen = seen[np.lexsort((calls.required[seen], lacks_value))]
    return seen[np.sort(np.unique(calls.required[seen], return_index=True)[1])]


def _pop_latest(candidates: list[int], version: int, floors: Array, numbers: Array) -> int | None:
    """Removes and returns the last candidate that has no number yet, and whose floor is below the version."""
    for at in reversed(range(bisect_left(candidates, version, key=floors.__getitem__))):
        if not numbers[call := candidates.pop(at)]:
            return call
    return None


class _Writes:
    """An index of the writes that have a number. Each array begins with a placeholder that precedes all writes."""

    def __init__(self, calls: CallTable, numbers: Array, last_numbers: Array) -> None:
        writes = np.flatnonzero(numbers > 0)
        writes = writes[np.argsort(numbers[writes], kind="stable")]
        self._numbers, self._last_numbers = np.append(0, numbers[writes]), np.append(0, last_numbers[writes])

        by_key = np.argsort(calls.keys[writes], kind="stable")
        writes = writes[by_key]
        self._codes = np.append(-1, self._code(calls.keys[writes], by_key + 1))
        self._keys = np.append(-1, calls.keys[writes].astype("int64"))
        self._key_numbers = np.append(0, numbers[writes])
        self._versions = np.append(0, np.where(calls.effects[writes] == DELETE, 0, numbers[writes]))
        # For each write in the order of `_codes`: the number of its key's first delete from there on, or 0.
        deletes = np.where(calls.effects[writes] == DELETE, np.arange(len(writes)), len(writes) - 1)
        next_deletes = writes[np.minimum.accumulate(deletes[::-1])[::-1]]
        is_own = (calls.effects[next_deletes] == DELETE) & (calls.keys[next_deletes] == calls.keys[writes])
        self._removals = np.append(0, np.where(is_own, numbers[next_deletes], 0))

    def end_of_operation(self, positions: Array) -> Array:
        """Rounds each position up to the end of an atomic operation, so that no read sees only some of its writes."""
        return np.maximum(positions, self._last_numbers[self._latest(positions)])

    def next_absence(self, keys: Array, positions: Array) -> Array:
        """Returns the first position, from each given one on, at which the key is missing; without any, the given."""
        latest = self._latest_of_key(keys, positions)
        removals = np.where(self._keys[latest] == keys, self._removals[latest], 0)
        return np.maximum(positions, removals)

    def next_other_version(self, keys: Array, positions: Array, versions: Array) -> Array:
        """Like `next_absence`, for the first position at which the key does not have the given version."""
        latest = self._latest_of_key(keys, positions)
        following = np.minimum(latest + 1, len(self._keys) - 1)
        has_version = np.where(self._keys[latest] == keys, self._versions[latest], 0) == versions
        moves = has_version & (self._keys[following] == keys)
        next_writes = np.where(moves, self._key_numbers[following], 0)
        return np.maximum(positions, next_writes)

    def _latest_of_key(self, keys: Array, positions: Array) -> Array:
        """Returns the index in `_codes` of each key's latest write by that position; without one, of another key's."""
        return np.searchsorted(self._codes, self._code(keys, self._latest(positions)), side="right") - 1

    def _latest(self, positions: Array) -> Array:
        """Returns the index in `_numbers` of the latest write at or before each position."""
        return np.searchsorted(self._numbers, positions, side="right") - 1

    def _code(self, keys: Array, indexes: Array) -> Array:
        """Encodes each key and index in `_numbers` as one integer that sorts like the pair."""
        return keys.astype("int64") * len(self._numbers) + indexes
