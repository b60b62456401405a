"""A fast NumPy version of the linearizability check in by_version.py, for runs of only puts, gets and deletes.

verdict.py tries `plain_calls` first. It confirms a correct run of a million calls in seconds, and leaves any other run
to the full checkers. The store numbers all writes with one counter, and a key's version is that number. So each call
can be given a *position* in the order of writes, which must agree with real time.

Write v has position v. A call that saw a version comes after that write and before the key's next; a call that found
the key missing goes where the key is missing. No call may be below its *floor*, the largest position of the calls that
had returned when it began.

All floors are computed at once, from the versions that the calls wrote or saw. A get that saw version 3 and has floor 5
is really at position 5. But it may count as 3, because the call that set its floor also precedes every later call.

The exception is a call that found its key missing. For example, a key is put as 3 and deleted as 8. A get with floor 5
that found the key missing must follow the delete, and so raises the floor of later calls to 8. That may move another
such get. So the floors are recomputed until they stop rising, usually once.
"""

from __future__ import annotations

from typing import Final, Literal

import numpy as np
import pandas as pd

from raft_actors.analysis.checker.history import COMPUTED, KEYED
from raft_actors.recording.schema import INT64_MAX

_NEVER: Final = INT64_MAX
_ROUNDS_MAX: Final = 20
"""Maximum rounds of recomputing the floors. A run that needs more goes to the other checkers."""


def plain_calls(ops: pd.DataFrame) -> pd.Series[int] | None:
    """Returns the number of calls per key, if all calls are puts, gets and deletes that have an order. Returns None if
    the other checkers must decide."""
    keyed = ops[ops["op"].isin(KEYED) & (ops["consistency"] != "stale").fillna(True).to_numpy(dtype=bool)]
    # Leases, expiry and rejections need the full checkers.
    is_special = keyed["leased"].notna() | keyed["expires"].notna() | keyed["error"].isin(COMPUTED)
    if not keyed["op"].isin(("put", "get", "delete")).all() or is_special.any() or keyed["key"].isna().any():
        return None
    acknowledged = keyed[keyed["status"] == "ok"]
    is_missing = (acknowledged["found"] == False).fillna(False)  # noqa: E712
    # Every acknowledged call needs a return time, and a version unless it found its key missing.
    if acknowledged["t_return"].isna().any() or (acknowledged["version"].isna() != is_missing).any():
        return None
    return keyed["key"].value_counts() if _Calls(acknowledged).are_in_order() else None


class _Calls:
    """The acknowledged calls as NumPy arrays, with an index of the writes by key and write number.

    An array has one element for each call, unless its comment says otherwise. Keys and values are replaced by integers.
    """

    def __init__(self, known: pd.DataFrame) -> None:
        self._keys = known["key"].cat.codes.to_numpy().astype("int64")
        self._versions = known["version"].fillna(0).to_numpy(dtype="int64")
        """The version that each call wrote or saw; 0 if the key was missing."""
        self._values = pd.factorize(known["value"])[0]
        self._if_versions = known["if_version"].fillna(-1).to_numpy(dtype="int64")
        """Each call's `if_version`; -1 if it has no condition."""
        self._invoked = known["t_invoke"].to_numpy()
        self._returned = known["t_return"].to_numpy(dtype="int64")
        is_put, is_delete = ((known["op"] == op).to_numpy() for op in ("put", "delete"))
        self._is_write = is_put | (is_delete & (self._versions > 0))
        writes = np.flatnonzero(self._is_write)
        self._sorted_writes = writes[np.lexsort((self._versions[writes], self._keys[writes]))]
        """The indexes of the calls that write, sorted by key and then by write number."""
        self._is_removal = is_delete[self._sorted_writes]
        """For each element of `_sorted_writes`, whether that write is a delete."""
        self._numbers = np.sort(self._versions[writes])
        """All write numbers, in ascending order."""
        self._write_codes = self._codes_of(self._keys[self._sorted_writes], self._versions[self._sorted_writes], "left")
        """For each element of `_sorted_writes`, its key and number as one integer, for binary searches."""

    def are_in_order(self) -> bool:
        """Returns True if the calls have an order. False is inconclusive."""
        if len(self._numbers) and (self._numbers[0] < 1 or (np.diff(self._numbers) == 0).any()):
            return False
        return self._fit_the_writes() and self._fit_the_clock()

    def _codes_of(self, keys: np.ndarray, numbers: np.ndarray, side: Literal["left", "right"]) -> np.ndarray:
        """Encodes each pair (key, number) as one integer that sorts like the pair.

        With `side="right"`, the code is above that of the write with this number, and not above that of the next write.
        """
        return keys * (len(self._numbers) + 1) + np.searchsorted(self._numbers, numbers, side=side)

    def _next_write(self, keys: np.ndarray, numbers: np.ndarray) -> np.ndarray:
        """Returns for each pair the index in `_sorted_writes` of the next write of that key, or where that would be."""
        return np.searchsorted(self._write_codes, self._codes_of(keys, numbers, "right"))

    def _version_before(self, keys: np.ndarray, indexes: np.ndarray) -> np.ndarray:
        """Returns each key's version before the write at this index; 0 if the key was missing."""
        if not len(self._sorted_writes):
            return np.zeros(len(keys), dtype="int64")
        before = np.maximum(indexes - 1, 0)
        writer = self._sorted_writes[before]
        has_value = (indexes > 0) & (self._keys[writer] == keys) & ~self._is_removal[before]
        return np.where(has_value, self._versions[writer], 0)

    def _fit_the_writes(self) -> bool:
        """Whether each read saw a value that a put wrote, each delete found its key, and each condition held."""
        reads = np.flatnonzero(~self._is_write & (self._versions > 0))
        indexes = self._next_write(self._keys[reads], self._versions[reads])
        if (self._version_before(self._keys[reads], indexes) != self._versions[reads]).any():
            return False
        if (self._values[self._sorted_writes[indexes - 1]] != self._values[reads]).any():
            return False
        previous_versions = self._version_before(self._keys[self._sorted_writes], np.arange(len(self._sorted_writes)))
        expected = self._if_versions[self._sorted_writes]
        if (self._is_removal & (previous_versions == 0)).any() or (
            (expected >= 0) & (expected != previous_versions)
        ).any():
            return False
        # A call that found its key missing cannot have required an existing version.
        return not (self._if_versions[self._versions == 0] > 0).any()

    def _fit_the_clock(self) -> bool:
        """Whether each call has a position that is not below its floor."""
        ends = np.full(len(self._keys), _NEVER)  # for each call, the number of its key's next write
        indexes = self._next_write(self._keys, self._versions)
        has_next_write = indexes < len(self._sorted_writes)
        # The next element of `_sorted_writes` may belong to another key.
        has_next_write[has_next_write] = (
            self._keys[self._sorted_writes[indexes[has_next_write]]] == self._keys[has_next_write]
        )
        ends[has_next_write] = self._versions[self._sorted_writes[indexes[has_next_write]]]
        by_return = np.argsort(self._returned, kind="stable")
        # For each call, how many calls had returned when it began.
        returned_counts = np.searchsorted(self._returned[by_return], self._invoked, side="left")
        missing = np.flatnonzero(self._versions == 0)
        positions = self._versions.copy()
        for _ in range(_ROUNDS_MAX):
            floor_after_n_returns = np.concatenate(([0], np.maximum.accumulate(positions[by_return])))
            floors = floor_after_n_returns[returned_counts]
            after_removal = self._after_a_removal(self._keys[missing], floors[missing])
            if (after_removal == positions[missing]).all():
                fits_order = np.where(
                    self._is_write, self._versions > floors, np.maximum(self._versions, floors) < ends
                )
                fits_order[missing] = after_removal < _NEVER
                return bool(fits_order.all())
            positions[missing] = after_removal
        return False

    def _after_a_removal(self, keys: np.ndarray, floors: np.ndarray) -> np.ndarray:
        """Returns, for each call that found its key missing, the number of the delete that it must follow: 0 if the
        call may stay at its floor, `_NEVER` if the key existed from then on."""
        indexes = self._next_write(keys, floors)
        removals = np.flatnonzero(self._is_removal)
        next_removals = np.searchsorted(removals, indexes)
        removal_numbers = np.full(len(keys), _NEVER)
        has_next_removal = next_removals < len(removals)
        removal = self._sorted_writes[removals[next_removals[has_next_removal]]]
        removal_numbers[has_next_removal] = np.where(
            self._keys[removal] == keys[has_next_removal], self._versions[removal], _NEVER
        )
        return np.where(self._version_before(keys, indexes) == 0, 0, removal_numbers)
