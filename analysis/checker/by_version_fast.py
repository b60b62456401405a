"""A fast NumPy version of the linearizability check in by_version.py, for runs of only puts, gets and deletes.

verdict.py tries `plain_calls` first. It confirms a correct run of a million calls in seconds, and leaves any other run
to the full checkers. The store numbers all writes with one counter, and a key's version is that number. So each call
can be given a *position* in the order of writes, which must agree with real time.

Write v has position v. A call that saw a version comes after that write and before the key's next; a call that found
the key missing goes where the key is missing. No call may be below its floor, the largest position of the calls that
had returned when it began. "Returned before" is transitive, so the floor is the newest version that any of those calls
wrote or saw, or the delete that one of them must follow. Only that delete depends on a floor, so floors are recomputed
until they stop rising, usually once.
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
    asked = ops[ops["op"].isin(KEYED) & (ops["consistency"] != "stale").fillna(True).to_numpy(dtype=bool)]
    others = asked["leased"].notna() | asked["expires"].notna() | asked["error"].isin(COMPUTED)
    if not asked["op"].isin(("put", "get", "delete")).all() or others.any() or asked["key"].isna().any():
        return None
    known = asked[asked["status"] == "ok"]
    is_missing = (known["found"] == False).fillna(False)  # noqa: E712
    if known["t_return"].isna().any() or (known["version"].isna() != is_missing).any():
        return None
    return asked["key"].value_counts() if _Calls(known).are_in_order() else None


class _Calls:
    """The acknowledged calls as NumPy arrays, with an index of the writes by key and write number."""

    def __init__(self, known: pd.DataFrame) -> None:
        self._keys = known["key"].cat.codes.to_numpy().astype("int64")
        self._versions = known["version"].fillna(0).to_numpy(dtype="int64")
        """The version that each call wrote or saw; 0 if the key was missing."""
        self._values = pd.factorize(known["value"])[0]
        self._expected = known["if_version"].fillna(-1).to_numpy(dtype="int64")
        self._invoked = known["t_invoke"].to_numpy()
        self._returned = known["t_return"].to_numpy(dtype="int64")
        is_put, is_delete = ((known["op"] == op).to_numpy() for op in ("put", "delete"))
        self._writes = is_put | (is_delete & (self._versions > 0))
        writes = np.flatnonzero(self._writes)
        self._by_key = writes[np.lexsort((self._versions[writes], self._keys[writes]))]
        self._removes = is_delete[self._by_key]
        self._numbers = np.sort(self._versions[writes])
        # The sorted pairs (key, number), each encoded as one integer that sorts the same way.
        self._marks = self._marks_of(self._keys[self._by_key], self._versions[self._by_key], "left")

    def are_in_order(self) -> bool:
        """Returns True if the calls have an order. False is inconclusive."""
        if len(self._numbers) and (self._numbers[0] < 1 or (np.diff(self._numbers) == 0).any()):
            return False
        return self._fit_the_writes() and self._fit_the_clock()

    def _marks_of(self, keys: np.ndarray, numbers: np.ndarray, side: Literal["left", "right"]) -> np.ndarray:
        return keys * (len(self._numbers) + 1) + np.searchsorted(self._numbers, numbers, side=side)

    def _next_write(self, keys: np.ndarray, numbers: np.ndarray) -> np.ndarray:
        """Returns for each pair the index in `_by_key` of the next write of that key, or where that would be."""
        return np.searchsorted(self._marks, self._marks_of(keys, numbers, "right"))

    def _held(self, keys: np.ndarray, indexes: np.ndarray) -> np.ndarray:
        """Returns each key's version before the write at this index; 0 if the key was missing."""
        if not len(self._by_key):
            return np.zeros(len(keys), dtype="int64")
        before = np.maximum(indexes - 1, 0)
        writer = self._by_key[before]
        is_there = (indexes > 0) & (self._keys[writer] == keys) & ~self._removes[before]
        return np.where(is_there, self._versions[writer], 0)

    def _fit_the_writes(self) -> bool:
        """Whether each read saw a value that a put wrote, each delete found its key, and each condition held."""
        seen = np.flatnonzero(~self._writes & (self._versions > 0))
        indexes = self._next_write(self._keys[seen], self._versions[seen])
        if (self._held(self._keys[seen], indexes) != self._versions[seen]).any():
            return False
        if (self._values[self._by_key[indexes - 1]] != self._values[seen]).any():
            return False
        held = self._held(self._keys[self._by_key], np.arange(len(self._by_key)))
        expected = self._expected[self._by_key]
        if (self._removes & (held == 0)).any() or ((expected >= 0) & (expected != held)).any():
            return False
        return not (self._expected[self._versions == 0] > 0).any()

    def _fit_the_clock(self) -> bool:
        """Whether each call has a position that is not below its floor."""
        ends = np.full(len(self._keys), _NEVER)
        indexes = self._next_write(self._keys, self._versions)
        is_there = indexes < len(self._by_key)
        is_there[is_there] = self._keys[self._by_key[indexes[is_there]]] == self._keys[is_there]
        ends[is_there] = self._versions[self._by_key[indexes[is_there]]]
        by_return = np.argsort(self._returned, kind="stable")
        begun = np.searchsorted(self._returned[by_return], self._invoked, side="left")
        missing = np.flatnonzero(self._versions == 0)
        positions = self._versions.copy()
        for _ in range(_ROUNDS_MAX):
            floors = np.concatenate(([0], np.maximum.accumulate(positions[by_return])))[begun]
            after_removal = self._after_a_removal(self._keys[missing], floors[missing])
            if (after_removal == positions[missing]).all():
                fits_order = np.where(self._writes, self._versions > floors, np.maximum(self._versions, floors) < ends)
                fits_order[missing] = after_removal < _NEVER
                return bool(fits_order.all())
            positions[missing] = after_removal
        return False

    def _after_a_removal(self, keys: np.ndarray, floors: np.ndarray) -> np.ndarray:
        """Returns, for each call that found its key missing, the number of the delete that it must follow: 0 if the
        call may stay at its floor, `_NEVER` if the key existed from then on."""
        indexes = self._next_write(keys, floors)
        removals = np.flatnonzero(self._removes)
        after = np.searchsorted(removals, indexes)
        found = np.full(len(keys), _NEVER)
        is_there = after < len(removals)
        removal = self._by_key[removals[after[is_there]]]
        found[is_there] = np.where(self._keys[removal] == keys[is_there], self._versions[removal], _NEVER)
        return np.where(self._held(keys, indexes) == 0, 0, found)
