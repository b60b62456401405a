"""How one key behaves when calls run one at a time. search.py checks a history against this model.

Like a Porcupine model, `KeyModel.step` takes a state and a recorded call, and returns the next state, or None if the
call's result is impossible in that state. The model shares no code with the store.

A version is the store's write number: unique, rising with every write of any key. Other keys' writes are not seen
here, so of a key's version only this is known: what an answer said, and that later writes have higher ones. A write
of unknown outcome has an unknown version; the first get that sees the write tells it.

A state is (value number, version, lowest). A *value number* stands for a value, and has nothing to do with write
numbers. *lowest* is the lowest write number that the key's newest write can have had. For example:

    at first                              (MISSING, 0, 0)
    put "a" returns version 5             (number of "a", 5, 5)
    put "b" times out, but takes effect   (number of "b", UNHEARD, 6)
    get returns "b" with version 9        (number of "b", 9, 9)

A commit that takes `otherwise` tells only a version that its key did not have. If the key's version is still unknown
there, the model remembers that version as ruled out, and no later answer may show it. If `otherwise` writes the same
key, the condition and the write are one step, so no open write can come between them.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final, TypeAlias

from raft_actors.analysis.checker.history import (
    UNSEEN,
    Call,
    Deleted,
    Found,
    Mismatch,
    Op,
    Outcome,
    Written,
    WrongType,
    appends_as,
    class_of,
    fits,
    joined,
    may_end_in,
    size_of,
)

State: TypeAlias = tuple[int, int, int]
"""(value number, version, lowest), as described above."""

MISSING: Final = 0
"""The value number of a missing key, whose version is 0."""
ANYTHING: Final = 1
"""The value number of a key about which nothing is known yet; the key may also be missing."""
UNHEARD: Final = -1
"""In place of a version that no answer has revealed yet. Each lower number stands for such a version too, and for
a set of versions that failed conditions have ruled out."""
BEGINNING: Final[State] = (MISSING, 0, 0)
"""The initial state of a key if the store was empty when the history began."""
RESUMED: Final[State] = (ANYTHING, UNHEARD, 0)
"""The initial state of a key if the store may have had data before the history."""


@dataclass(frozen=True, slots=True)
class Ending:
    """A value of which only a suffix is known: the part appended to an unknown value."""

    end: Hashable


class KeyModel:
    """One key. Values are numbered, so that states are small and a long value is joined once."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}
        """Maps each value, as `class_of` gives it, to its value number."""
        self._values: list[Hashable] = [None, UNSEEN]
        """The values by number. The first two are placeholders for `MISSING` and `ANYTHING`."""
        self._joined: dict[tuple[int, str], int] = {}
        """Caches appends: maps (value number before, the append's `op_id`) to the value number after."""
        self._unheard: dict[frozenset[int], int] = {frozenset(): UNHEARD}
        self._ruled_out: dict[int, frozenset[int]] = {UNHEARD: frozenset()}
        """Map the versions that are ruled out to the number that stands for them in a state, and back."""

    @property
    def value_count(self) -> int:
        """Number of values kept, including each value that an append may have produced."""
        return len(self._values) + len(self._unheard) - 1

    def step(self, state: State, call: Call) -> State | None:
        """Returns the state after `call` takes effect; None if it cannot happen here or has no visible effect.

        The latter is for calls whose outcome is unknown: they need not happen at all.
        """
        if call.outcome is Outcome.OK and call.unless_version is not None:
            if (narrowed := self._without_version(state, call.unless_version)) is None:
                return None
            state = narrowed
        match call.op:
            case Op.GET:
                return self._get(state, call.result) if isinstance(call.result, Found) else None
            case Op.DELETE:
                return self._delete(state, call)
            case _:
                return self._write(state, call)

    def size_of(self, state: State) -> int | None:
        """Size of the value there; 0 for a missing key. None if it is not known, or nothing can be appended to it."""
        if state[0] == MISSING:
            return 0
        value = self._values[state[0]]
        return None if appends_as(value) is None else size_of(value)

    def kind_of(self, state: State) -> Hashable:
        """The kind of what can be appended to the value there, as `appends_as` gives it."""
        value = self._values[state[0]]
        return appends_as(value.end if isinstance(value, Ending) else value)

    # -- by operation -------------------------------------------------------------------------------------------------

    def _get(self, state: State, found: Found) -> State | None:
        number = state[0]
        if number == MISSING or found.version == 0:
            return self._at_version(state, 0) if found.version == 0 else None
        if found.value is not UNSEEN:
            stored, seen = self._values[number], self._number_of(found.value)
            if not (may_end_in(found.value, stored.end) if isinstance(stored, Ending) else fits(stored, found.value)):
                return None
            state = (seen, *state[1:])  # an unknown value is known from now on
        return self._at_version(state, found.version)

    def _write(self, state: State, call: Call) -> State | None:
        result = call.result
        if isinstance(result, Mismatch):
            return self._mismatch(state, call, result)
        if isinstance(result, WrongType):
            return self._wrong_type(state, call)
        if call.op is Op.APPEND:
            number = self._append(state[0], call)
        else:
            narrowed = self._condition(state, call.if_version)
            if narrowed is None:
                return None
            state = narrowed
            number = self._number_of(call.value)
        lowest = self._lowest(state)
        if number is None:
            return None
        if not isinstance(result, Written):  # the outcome is unknown, and so is the new version
            return number, UNHEARD, lowest + 1
        return (number, result.version, result.version) if result.version > lowest else None

    def _append(self, before: int, call: Call) -> int | None:
        """Returns the value number after the append; None if the types are incompatible."""
        if call.value is not UNSEEN and appends_as(call.value) is None:
            return None
        if before == MISSING:
            return self._number_of(call.value)
        number = self._joined.get((before, call.op_id))
        if number is None:
            value = _appended(self._values[before], call.value)
            if value is None:
                return None
            number = self._joined[before, call.op_id] = self._number_of(value)
        return number

    def _delete(self, state: State, call: Call) -> State | None:
        result = call.result
        if isinstance(result, Mismatch):
            return self._mismatch(state, call, result)
        narrowed = self._condition(state, call.if_version)
        if narrowed is None:
            return None
        found, version = (result.found, result.version) if isinstance(result, Deleted) else (None, None)
        # `found` and `version` are None if the delete's outcome is unknown, or if they were not recorded.
        number, known, lowest = *narrowed[:2], self._lowest(narrowed)
        if call.version_max is not None:
            if call.outcome is Outcome.OK and not 0 < known <= call.version_max:
                return narrowed  # history.py adds a delete of unknown outcome, for a version that is UNHEARD
            if lowest > call.version_max:
                return None
        if number == MISSING:  # an answered delete must not have found the key; an unanswered one changes nothing
            return narrowed if call.outcome is Outcome.OK and not found else None
        if number == ANYTHING and not found:  # the key was missing, or the result is unknown
            return (MISSING, 0, lowest) if found is None else self._at_version(narrowed, 0)
        if found is False:
            return None
        if number == ANYTHING:  # it was there, so it was written
            lowest = max(lowest, 1)
        if version is None:
            return MISSING, 0, lowest + 1
        return (MISSING, 0, version) if version > lowest else None

    # -- versions and types -------------------------------------------------------------------------------------------

    def _at_version(self, state: State, version: int) -> State | None:
        """Returns the state after an answer has shown this version (0: missing), or None if that is impossible.

        For example, (number of "b", UNHEARD, 6) becomes (number of "b", 9, 9) with version 9, and None with version 5.
        """
        number, known, lowest = state
        if known == version:
            return state
        if known > UNHEARD or version in self._ruled_out[known]:
            return None
        if version == 0:
            return BEGINNING if number == ANYTHING else None
        return (number, version, version) if version >= lowest else None

    def _without_version(self, state: State, version: int) -> State | None:
        """Returns the state after a failed condition has ruled this version out, or None if the key has it."""
        number, known, lowest = state
        if known > UNHEARD:
            return None if known == version else state
        if self._at_version(state, version) is None:
            return state
        ruled_out = self._ruled_out[known] | {version}
        known = self._unheard.setdefault(ruled_out, UNHEARD - len(self._unheard))
        self._ruled_out[known] = ruled_out
        return number, known, lowest

    def _lowest(self, state: State) -> int:
        """Returns the lowest write number that the key's newest write can have had, and that is not ruled out."""
        _, known, lowest = state
        while lowest in self._ruled_out.get(known, ()):
            lowest += 1
        return lowest

    def _condition(self, state: State, if_version: int | None) -> State | None:
        return state if if_version is None else self._at_version(state, if_version)

    def _mismatch(self, state: State, call: Call, result: Mismatch) -> State | None:
        """Applies a rejection for a wrong `if_version`. That of a commit does not name the current version."""
        if result.current is not None:
            # A rejection is right only if the call had a condition, and the condition named another version.
            rejects = call.if_version not in (None, result.current)
            return self._at_version(state, result.current) if rejects else None
        return state if call.if_version is None else self._without_version(state, call.if_version)

    def _wrong_type(self, state: State, call: Call) -> State | None:
        """Applies a rejection for incompatible types, which is impossible only if the append must have succeeded."""
        stored = self._values[state[0]]
        if call.value is UNSEEN or stored is UNSEEN:
            return state
        kind = appends_as(call.value)
        return None if kind is not None and (state[0] == MISSING or self.kind_of(state) == kind) else state

    # -- values -------------------------------------------------------------------------------------------------------

    def _number_of(self, value: Hashable) -> int:
        """Returns the value's number. `UNSEEN` gets one of its own, because `ANYTHING` also allows a missing key."""
        named = class_of(value)
        number = self._numbers.get(named)
        if number is None:
            number = self._numbers[named] = len(self._values)
            self._values.append(value)
        return number


def _appended(stored: Hashable, value: Hashable) -> Hashable | None:
    """Returns the result of an append in which either value may be unknown; None if the types are incompatible."""
    if value is UNSEEN:
        return UNSEEN
    if stored is UNSEEN:
        return Ending(value)
    if isinstance(stored, Ending):
        end = joined(stored.end, value)
        return None if end is None else Ending(end)
    return joined(stored, value)
