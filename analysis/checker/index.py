"""The first phase of the version-based linearizability checker (by_version.py): finds which call wrote each version.

The store numbers all writes with one counter, and a key's version is that *write number*. A *position* is a place in
that order. For example, `put("a", "x")` times out, and a get then returns "x" with version 9. No client was told that
it wrote 9, so version 9 is *unacknowledged*, and must be matched to that put. A contradiction raises `NoOrder`.

An operation is *open* if its outcome is unknown, like that put. A *part* is an operation's call on one of its keys.
An operation's *floor* is the largest position of the operations that returned before it began. A key is *undecided* if
the write numbers alone cannot show whether its calls have an order.

`judge_by_version` calls these in turn:

1. `AnswersIndex.take` groups the calls by key, operation and write number.
2. `find_unacknowledged` lists each key's unacknowledged versions.
3. `place_groups` finds the open put_manys that must have happened, and gives their parts numbers.
4. `find_missing_intervals` finds the positions at which each key may be missing.
5. `match_puts` matches the remaining unacknowledged versions to open puts, once by_version.py has set the floors.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Hashable
from itertools import accumulate, pairwise
from typing import Final, TypeAlias

from raft_actors.analysis.checker.deadline import CheckDeadline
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
    class_of,
    fits,
    version_seen,
)

NEVER: Final = 1 << 64
"""Greater than every write number."""

Span: TypeAlias = tuple[int, int]
"""A half-open range of positions: [start, end)."""


class NoOrder(Exception):
    """These calls fit no order. `judge_by_version` turns this exception into a verdict."""

    def __init__(self, fault: str, *calls: Call | None) -> None:
        super().__init__(fault)
        self.fault = fault
        self.calls = tuple({id(call): call for call in calls if call is not None}.values())


class OperationAnswers:
    """The calls that share an `op_id`, and so take effect atomically."""

    __slots__ = ("calls", "floor", "invoked", "is_open", "numbers", "position", "returned")

    def __init__(self, call: Call) -> None:
        self.calls = [call]
        self.invoked = call.invoked
        self.is_open = call.outcome is Outcome.UNKNOWN
        assert self.is_open or call.returned is not None, f"a call with an outcome and without a return: {call}"
        self.returned = NEVER if self.is_open or call.returned is None else call.returned
        assert self.invoked <= self.returned, f"a call that returned before it began: {call}"
        self.numbers: list[int] = []
        """Numbers of its writes, as far as they are known."""
        self.position = 0
        self.floor = 0
        """`position` and `floor` are set by the sweep in by_version.py."""

    def add(self, call: Call) -> None:
        first = self.calls[0]
        assert (call.invoked, call.outcome) == (first.invoked, first.outcome), f"parts that differ: {first}, {call}"
        self.calls.append(call)


class KeyAnswers:
    """The answers about one key."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.named: dict[int, Call] = {}
        """Maps each known write number to the call that revealed it."""
        self.numbers: list[int] = []
        """The known numbers, sorted."""
        self.next: dict[int, int] = {}
        """Maps each version to the position by which the next write or a removal had certainly ended it."""
        self.previous: dict[int, int] = {}
        """Maps each write number to the key's previous version; 0 if there was none."""
        self.observers: dict[int, Call] = {}
        """Maps each version to a get that returned its value."""
        self.missing: Call | None = None
        """A call that found the key missing."""
        self.before = 0
        """The version from before the run; 0: none is known."""
        self.seen: dict[int, Call] = {}
        """Maps each version to a call that saw it."""
        self.removed_at: set[int] = set()
        """Numbers of deletes that removed something."""
        self.removals: list[OperationAnswers] = []
        """Deletes that may have removed something, but whose write number is unknown."""
        self.missing_intervals: list[Span] = [(0, NEVER)]
        """The spans in which the key may be missing, in ascending order."""
        self.is_shared = False
        """Whether an unacknowledged version may belong to an open put_many that `place_groups` could not decide."""
        self.open_puts: list[OperationAnswers] = []
        """The puts and put_manys of unknown outcome that write this key."""
        self.open_appends = 0
        """The number of appends of unknown outcome."""
        self.unacknowledged: list[int] = []
        """Numbers of this run's writes that were seen but never acknowledged, in ascending order."""

    def sort(self) -> None:
        """Computes `numbers`, `next` and `previous` from `named`. Call it again after adding numbers."""
        self.numbers = sorted(self.named)
        self.next = dict(pairwise([*self.numbers, NEVER]))
        self.previous = {
            number: 0 if before in self.removed_at else before for before, number in pairwise([0, *self.numbers])
        }

    def observed_value(self, number: int) -> Hashable:
        """Returns the value that a get saw at this version; `UNSEEN` if there is none."""
        call = self.observers.get(number)
        return call.result.value if call is not None and isinstance(call.result, Found) else UNSEEN

    def value_put(self, operation: OperationAnswers) -> Hashable:
        """Returns the value that the operation put at this key."""
        return next(call.value for call in operation.calls if call.key == self.name)


class AnswersIndex:
    """All calls of a history. Raises `NoOrder` for answers that contradict each other directly."""

    def __init__(self, begins_empty: bool, deadline: CheckDeadline) -> None:
        self.begins_empty = begins_empty
        self.deadline = deadline
        self.keys: dict[str, KeyAnswers] = {}
        self.operations: dict[str, OperationAnswers] = {}
        self.writers: dict[int, Call] = {}
        """Acknowledged writes by write number."""
        self.named: dict[int, Call] = {}
        """Maps each known write number to the first call that revealed it."""
        self.claimed: dict[int, Call] = {}
        """Parts of a put_many of unknown outcome that must have happened, by write number."""
        self.undecided: set[str] = set()
        """Keys that the write numbers alone cannot decide."""

    def take(self, call: Call) -> None:
        """Adds a call. Calls may be added in any order."""
        if call.outcome is Outcome.NOT_DONE or (call.outcome is Outcome.UNKNOWN and call.op is Op.GET):
            return
        key = self.keys.get(call.key)
        if key is None:
            key = self.keys[call.key] = KeyAnswers(call.key)
        if call.outcome is Outcome.UNKNOWN and call.op is not Op.PUT:
            if call.op is Op.DELETE:
                key.removals.append(OperationAnswers(call))
            key.open_appends += call.op is Op.APPEND
            return
        operation = self.operations.get(call.op_id)
        if operation is None:
            operation = self.operations[call.op_id] = OperationAnswers(call)
        else:
            operation.add(call)
        if operation.is_open:
            key.open_puts.append(operation)
        else:
            self._take_answer(key, call, operation)

    def _take_answer(self, key: KeyAnswers, call: Call, operation: OperationAnswers) -> None:
        """Indexes the write numbers that a call with a known outcome reveals."""
        match call.op, call.result:
            case (Op.DELETE, Deleted(found=bool(found))) if call.if_version is not None and found != bool(
                call.if_version
            ):
                there = "something" if call.if_version else "nothing"
                raise NoOrder(f"{key.name}: under its condition there is {there} to delete", call)
            case ((Op.PUT | Op.APPEND), Written(version=number)) | (Op.DELETE, Deleted(version=int(number))):
                if number in self.writers:
                    raise NoOrder(f"two writes have the number {number}", self.writers[number], call)
                self.writers[number] = call
                operation.numbers.append(number)
                self._add_number(key, number, call)
                if call.op is Op.DELETE:
                    key.removed_at.add(number)
                if call.if_version is not None:
                    self._see(key, call.if_version, call)
            case Op.GET, Found(version=number, value=value):
                self._see(key, number, call)
                if number and value is not UNSEEN:
                    other = key.observers.setdefault(number, call)
                    if not fits(value, key.observed_value(number)):
                        raise NoOrder(f"{key.name}: version {number} had two values", other, call)
            case Op.DELETE, Deleted(found=False):
                self._see(key, 0, call)
            case Op.DELETE, Deleted():
                key.removals.append(operation)
                self.undecided.add(key.name)
            case ((Op.PUT | Op.APPEND | Op.DELETE), Mismatch(current=None)):
                if call.if_version is not None:  # without a condition, every version differs
                    self.undecided.add(key.name)
            case ((Op.PUT | Op.APPEND | Op.DELETE), Mismatch(current=int(number))):
                if call.if_version in (None, number):
                    raise NoOrder(f"{key.name}: rejected though the condition held", call)
                self._see(key, number, call)
            case ((Op.PUT | Op.APPEND), WrongType()):
                self.undecided.add(key.name)
            case _:
                raise NoOrder(f"{key.name}: an answer that belongs to another operation", call)

    def _see(self, key: KeyAnswers, number: int, call: Call) -> None:
        """Records that the call saw this version of the key; 0 means that the key was missing."""
        if number:
            self._add_number(key, number, call)
            key.seen.setdefault(number, call)
        elif key.missing is None:
            key.missing = call

    def _add_number(self, key: KeyAnswers, number: int, call: Call) -> None:
        """Records that the call revealed this write number of the key. A number can belong to only one key."""
        if number < 1:
            raise NoOrder(f"{key.name}: the first write has number 1, and this is {number}", call)
        key.named.setdefault(number, call)
        other = self.named.setdefault(number, call)
        if other.key != key.name:
            raise NoOrder(f"number {number} is of a write of {key.name} and of one of {other.key}", other, call)

    def call_of(self, number: int) -> Call | None:
        """Returns the call that wrote this number, or else a call that saw it."""
        return self.writers.get(number) or self.claimed.get(number) or self.named.get(number)


def find_missing_intervals(index: AnswersIndex) -> None:
    """Find the spans of positions in which each key may be missing, and end the versions that were removed.

    A key may be missing before its first number, and from a removal to its next number. A delete is told its number,
    unless its outcome is unknown or the history omits the number. The clock bounds the position of such a delete: at
    or above all numbers that had been reached when it began, and below every number of a write that began after it had
    returned. Call it when all numbers are in the index.
    """
    clock = _Clock(index)
    for key in index.deadline.watch(index.keys.values()):
        if key.numbers:
            removed = [(number, key.next[number]) for number in key.removed_at]
            key.missing_intervals = _merged(
                [(0, key.numbers[0]), *removed, *(_missing_span(key, removal, clock) for removal in key.removals)]
            )


def _missing_span(key: KeyAnswers, removal: OperationAnswers, clock: _Clock) -> Span:
    """Returns the span in which the key may be missing because of this delete, whose write number is unknown.

    For example, the key has the numbers 5 and 12. The counter had reached 7 when the delete began (`floor`), and write
    10 began after the delete had returned (`ceiling`). The key may then be missing in [7, 12). If the delete is known
    to have found the key, version 5 was gone before write 10, so `key.next[5]` is lowered to 10.
    """
    floor, ceiling = clock.floor(removal.invoked), clock.ceiling(removal.returned)
    newest = bisect_right(key.numbers, floor) - 1
    if newest >= 0 and removal.calls[0].result == Deleted(found=True):
        key.next[key.numbers[newest]] = min(key.next[key.numbers[newest]], ceiling)
    next_number = bisect_left(key.numbers, ceiling)
    return floor, key.numbers[next_number] if next_number < len(key.numbers) else NEVER


def _merged(spans: list[Span]) -> list[Span]:
    """Merges spans that touch or overlap, and returns them in ascending order."""
    joined: list[Span] = []
    for start, end in sorted(spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((start, end))
    return joined


class _Clock:
    """Uses real time to bound the store's write counter at a given moment."""

    def __init__(self, index: AnswersIndex) -> None:
        operations = index.operations.values()
        # (return time, highest number written or seen), earliest first. `_floors[n]` is the maximum of the first n.
        self._ended = sorted((each.returned, _highest_number(each)) for each in operations if not each.is_open)
        self._floors = list(accumulate((reached for _, reached in self._ended), max, initial=0))
        # (invocation time, lowest number written), latest first. `_ceilings[n]` is the minimum of the first n.
        self._begun = sorted(((each.invoked, min(each.numbers)) for each in operations if each.numbers), reverse=True)
        self._ceilings = list(accumulate((lowest for _, lowest in self._begun), min, initial=NEVER))

    def floor(self, moment: int) -> int:
        """Returns the highest write number seen by a call that had returned by then."""
        return self._floors[bisect_left(self._ended, (moment,))]

    def ceiling(self, moment: int) -> int:
        """Returns the lowest write number of a write that began after that moment."""
        return self._ceilings[bisect_left(self._begun, -moment, key=lambda begun: -begun[0])]


def _highest_number(operation: OperationAnswers) -> int:
    return max(operation.numbers or [version_seen(call.result) or 0 for call in operation.calls])


_UNSEEN_CLASS: Final = class_of(UNSEEN)


def find_unacknowledged(index: AnswersIndex) -> None:
    """Finds the unacknowledged versions. Each belongs to a put of unknown outcome, or is from before the run.

    If the store did not begin empty, a key's first version may be from before the run, provided that it is below every
    number of the run. For example, the run's lowest number is 20, and gets saw a key's versions 8 and 25, which no
    write acknowledged. Version 8 becomes `key.before`, and only 25 stays in `key.unacknowledged`.

    As many versions as possible are assigned to the time before the run, which leaves the fewest for puts to explain.
    """
    ceiling = min(index.writers, default=NEVER)  # becomes the lowest number that must belong to this run
    maybe_before: list[KeyAnswers] = []
    for key in index.deadline.watch(index.keys.values()):
        key.sort()
        key.unacknowledged = [number for number in key.numbers if number not in index.writers]
        if index.begins_empty or not key.unacknowledged:
            continue
        # The key's first version can be from before the run, unless the key was found missing and never deleted.
        if key.unacknowledged[0] == key.numbers[0] and (key.missing is None or key.removals or key.removed_at):
            maybe_before.append(key)
            ceiling = min([ceiling, *key.unacknowledged[1:2]])  # a second version, if any, belongs to this run
        else:
            ceiling = min(ceiling, key.unacknowledged[0])
    for key in maybe_before:
        if key.unacknowledged[0] < ceiling:
            key.before = key.unacknowledged.pop(0)
            if key.missing is not None:
                index.undecided.add(key.name)


def place_groups(index: AnswersIndex) -> None:
    """Decides for each put_many of unknown outcome whether it happened.

    For example, `put_many({"a": "x", "b": "y"})` times out. There are three cases:

    - No unacknowledged version of "a" or "b" can have those values. The put_many is left out.
    - A get saw "x" as version 9 of "a", and no other write can explain that. The whole put_many happened, so the part
      for "b" gets a number too: 8 or 10, if no call saw that part.
    - Several versions fit one part, or another write could explain a version. Both keys are undecided.
    """
    views: dict[str, _UnacknowledgedView] = {}
    happened: list[OperationAnswers] = []
    for operation in index.deadline.watch(index.operations.values()):
        if not operation.is_open or len(operation.calls) == 1:
            continue
        candidates_by_part: list[list[int]] = []
        is_sure = True
        for call in operation.calls:
            key = index.keys[call.key]
            view = views.get(call.key) or views.setdefault(call.key, _UnacknowledgedView(key))
            numbers = view.numbers(call.value)
            candidates_by_part.append(numbers)
            # At most one version may fit this part, and no other write may be able to explain that version.
            is_sure &= len(numbers) < 2 and all(not key.open_appends and view.puts(number) == 1 for number in numbers)
            # A part that no version fits must not fit the version that was assigned to the time before the run.
            is_sure &= bool(numbers) or not (key.before and fits(call.value, key.observed_value(key.before)))
        if not any(candidates_by_part):
            continue
        for call, numbers in zip(operation.calls, candidates_by_part, strict=True):
            if is_sure:
                operation.numbers += numbers
                index.claimed.update((number, call) for number in numbers)
            else:
                index.undecided.add(call.key)
                index.keys[call.key].is_shared |= bool(numbers)
        if is_sure:
            happened.append(operation)
    _number_unseen_parts(index, happened)
    for name in views:
        key = index.keys[name]
        key.unacknowledged = [number for number in key.unacknowledged if number not in index.claimed]
        key.open_puts = [operation for operation in key.open_puts if not operation.numbers]
        key.sort()


def _number_unseen_parts(index: AnswersIndex, happened: list[OperationAnswers]) -> None:
    """Gives unread parts any free adjacent numbers, lower ones first, which leaves the most to the next put_many."""
    known = sorted(index.named)
    for operation in sorted(happened, key=lambda operation: min(operation.numbers)):
        lowest, highest = min(operation.numbers), max(operation.numbers)
        first, beyond = bisect_left(known, lowest), bisect_right(known, highest)
        # Between the parts that were seen, then below them, then above them, each up to the nearest known number.
        free_ranges = (
            range(lowest, highest),
            range(known[first - 1] + 1 if first else 1, lowest),
            range(highest + 1, known[beyond] if beyond < len(known) else NEVER),
        )
        free = (number for numbers in free_ranges for number in numbers if number not in index.named)
        numbered_keys = {index.claimed[number].key for number in operation.numbers}
        for call in operation.calls:
            if call.key in numbered_keys:
                continue
            number = next(free, None)
            if number is None:
                fault = f"{call.key}: a put_many was seen as {lowest}, and beside it no number is left for this part"
                raise NoOrder(fault, index.call_of(lowest), call)
            operation.numbers.append(number)
            index.claimed[number] = index.named[number] = index.keys[call.key].named[number] = call


def match_puts(index: AnswersIndex, key: KeyAnswers) -> None:
    """Finds an open put for each unacknowledged number of the key, from the lowest number to the highest.

    A put fits a number if it wrote the value that was seen, and its floor is below the number. For each number:

    1. Take a fitting put whose `if_version` is the key's previous version. Each put is used only once.
    2. Otherwise take the fitting put without a condition that has the lowest floor.
    3. Otherwise mark the key as undecided if a write that this matching misses could explain the number.
    4. Otherwise raise `NoOrder`.
    """
    puts = [operation for operation in key.open_puts if len(operation.calls) == 1]
    values = [key.observed_value(number) for number in key.unacknowledged]
    any_observed = any(value is not UNSEEN for value in values)
    all_observed = all(value is not UNSEEN for value in values)
    any_put_recorded = any(put.calls[0].value is not UNSEEN for put in puts)
    all_puts_recorded = all(put.calls[0].value is not UNSEEN for put in puts)
    # A value may be unrecorded. If the gets or the puts have recorded none, values are ignored. If values are compared
    # although some are unrecorded, the matching may miss a fitting put, so its failure proves nothing.
    by_value = any_observed and any_put_recorded
    is_exact = (all_observed and all_puts_recorded) or not by_value
    # The puts by value, and by `if_version`. Each list ends with the put that has the lowest floor.
    unconditional: dict[object, list[OperationAnswers]] = defaultdict(list)
    conditional: dict[int, list[OperationAnswers]] = defaultdict(list)
    for put in sorted(puts, key=lambda put: put.floor, reverse=True):
        condition = put.calls[0].if_version
        if condition is None:
            unconditional[class_of(put.calls[0].value) if by_value else None].append(put)
        else:
            conditional[condition].append(put)
    may_have_other_writer = (
        not is_exact
        or key.removals
        or key.is_shared
        or key.open_appends
        or any(condition and condition not in key.named for condition in conditional)
    )
    for number, value in index.deadline.watch(zip(key.unacknowledged, values, strict=True)):
        conditionals = conditional.get(key.previous[number], [])
        if fitting := [put for put in conditionals if put.floor < number and fits(put.calls[0].value, value)]:
            conditionals.remove(fitting[-1])
            # A key can be missing again and again, so a put with `if_version=0` might have fitted a later number too.
            may_have_other_writer = may_have_other_writer or not key.previous[number]
            continue
        candidates = unconditional.get(class_of(value) if by_value else None, [])
        if candidates and candidates[-1].floor < number:
            candidates.pop()
        elif may_have_other_writer:
            index.undecided.add(key.name)
            return
        else:
            late = [put.calls[0] for put in candidates[-1:]]
            raise NoOrder(f"{key.name}: no call can have written version {number}", key.named[number], *late)


class _UnacknowledgedView:
    """Indexes one key's unacknowledged versions and open puts by value, to tell which put may have written which."""

    def __init__(self, key: KeyAnswers) -> None:
        self._key = key
        self._numbers: dict[object, list[int]] = defaultdict(list)
        for number in key.unacknowledged:
            self._numbers[class_of(key.observed_value(number))].append(number)
        self._puts = Counter(class_of(key.value_put(operation)) for operation in key.open_puts)

    def numbers(self, value: Hashable) -> list[int]:
        """Returns numbers that a put of this value may have; only the first two matter."""
        if value is UNSEEN:
            return self._key.unacknowledged[:2]
        return self._numbers.get(class_of(value), [])[:2] + self._numbers.get(_UNSEEN_CLASS, [])[:2]

    def puts(self, number: int) -> int:
        """Returns how many puts may have written this number."""
        value = self._key.observed_value(number)
        return len(self._key.open_puts) if value is UNSEEN else self._puts[class_of(value)] + self._puts[_UNSEEN_CLASS]
