"""A linearizability checker that needs no search, because it uses the version numbers in the store's answers.

For example, if a put returned version 7, and a get that began afterwards saw version 5 of that key, the history is
illegal. This scales to millions of calls. verdict.py calls `judge_by_version` first, and runs the general search
(search.py) on the keys that stay undecided. A *call* is one operation on one key (history.py).

The store numbers its writes with one counter over all keys, and a version is that number. So the order of the writes is
known without a search; it remains to check that reads, values and the clock agree with it. Numbers may be missing: they
belong to writes that are not in the history. The checker knows the numbers of acknowledged writes, and those that a
call saw or named in a condition that held.

Positions. A call at *position* p takes effect after the write numbered p and before the next write; the write numbered
v is at v itself. A call that saw version v of a key has a position in [v, next known number of this key). For example,
if a key was written as 5 and as 9, a get that saw version 5 is at 5, 6, 7 or 8. A call that found the key missing is
below the key's first number, or where a removal explains it (index.py).

Operations on several keys. The *parts* of an operation (calls with one `op_id`) take effect atomically: a read's
interval is the intersection of its parts' intervals. A put_many or a commit takes consecutive numbers, and no other
call takes effect between them. A commit's conditions must hold right before its first number.

The clock. The checker visits the calls once, in the order of their invocations. A call's *floor* is the largest
position of the calls that returned before it began. A write needs a number above its floor; a read takes the smallest
position in its interval that is not below its floor. So the get above takes position 7 if its floor is 7, and has no
position if its floor is 9. This greedy choice is exact: a call's upper bound is fixed, its lower bound depends only on
calls that returned earlier, and smaller positions constrain later calls less. If every call has a position, sorting by
position (the write first, then its reads by invocation) gives an order; otherwise no order exists.

Unknown outcomes. A write that timed out need not have happened. So such appends and deletes are left out, and so is
such a put that no read saw. But a number that was seen and never acknowledged needs a put that wrote the value seen,
and whose floor is below the number. For example, two puts of "x" time out, with the floors 3 and 8, and gets see "x" as
versions 6 and 10. The lowest number goes to the put with the lowest floor: 6 to the first put, and 10 to the second. No
other matching can do better, because a floor that is below one number is below all higher numbers too. A conditional
put goes first, because it fits only one number, unless its condition is that the key is missing.

Undecided keys. A key is undecided if something left out or not recorded could explain a call that otherwise fits no
order: a removal with an unknown number, a type rejection, an unrecorded value that matters, or a put_many of unknown
outcome that several numbers could belong to. The key's numbers and the calls that saw them still constrain all other
keys, because they hold in any order. So ILLEGAL always means that no order exists, and OK always means that an order
exists.

A scan is checked for omitted keys if there is a call for each key that it might have found (history.py).

`judge_by_version` lists the steps. index.py finds which call wrote each number, and `_Order` below checks the values,
the conditions and the clock.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from raft_actors.analysis.checker.deadline import NO_DEADLINE, CheckDeadline
from raft_actors.analysis.checker.history import (
    UNSEEN,
    Call,
    Mismatch,
    Op,
    Written,
    appends_as,
    fits,
    joined,
    version_seen,
)
from raft_actors.analysis.checker.index import (
    NEVER,
    AnswersIndex,
    KeyAnswers,
    NoOrder,
    OperationAnswers,
    Span,
    find_missing_intervals,
    find_unacknowledged,
    match_puts,
    place_groups,
)
from raft_actors.analysis.checker.search import Judgement
from raft_actors.analysis.terminal import printable
from raft_actors.analysis.wording import counted

_MISSING: Final = object()


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderVerdict:
    """The result of checking the order of write numbers, across all keys of a history."""

    judgement: Judgement
    """UNKNOWN means that this checker found no violation, but could not decide `undecided_keys`."""
    fault: str
    """The sentence that says why a history is illegal; else empty."""
    calls: tuple[Call, ...]
    """The few calls that show the violation."""
    call_count: int
    undecided_keys: tuple[str, ...]
    """The undecided keys, sorted. For an illegal history, only those found before the violation."""
    seed: int | None = None
    """The run's seed, if the run was simulated."""

    def __bool__(self) -> bool:
        return bool(self.judgement)

    def __str__(self) -> str:
        calls, keys = counted(self.call_count, "call"), counted(len(self.undecided_keys), "key")
        lines = [f"{self.judgement.value}, {calls}, {keys} undecided"]
        return "\n".join([*lines, *([printable(self.fault)] if self.fault else []), *map(str, self.calls)])


def judge_by_version(
    calls: Iterable[Call], *, begins_empty: bool = True, deadline: CheckDeadline = NO_DEADLINE
) -> OrderVerdict:
    """Returns the verdict on all calls of a run. Without `begins_empty`, keys may hold values from before the run.

    Raises `OutOfTime` after the deadline."""
    index = AnswersIndex(begins_empty, deadline)
    fault, count = "", 0
    shown: tuple[Call, ...] = ()
    try:
        for call in deadline.watch(calls):
            count += 1
            index.take(call)
        find_unacknowledged(index)
        place_groups(index)
        find_missing_intervals(index)
        _Order(index).check()
        for key in deadline.watch(index.keys.values()):
            match_puts(index, key)
    except NoOrder as no_order:
        fault, shown = no_order.fault, no_order.calls
    undecided = tuple(sorted(index.undecided))
    judgement = Judgement.ILLEGAL if fault else Judgement.UNKNOWN if undecided else Judgement.OK
    return OrderVerdict(judgement=judgement, fault=fault, calls=shown, call_count=count, undecided_keys=undecided)


class _Order:
    """Assigns each operation a position in the order of writes, once all write numbers are known."""

    def __init__(self, index: AnswersIndex) -> None:
        self._index = index
        self._watch = index.deadline.watch
        self._ranges: list[tuple[int, int]] = []
        """Lowest and highest number of each put_many, sorted; they do not overlap."""

    def check(self) -> None:
        self._check_ranges()
        for key in self._index.keys.values():
            self._check_values(key)
        self._check_conditions()
        self._sweep()

    def _check_ranges(self) -> None:
        """No other write has a number between those of a put_many."""
        numbers = sorted(self._index.named)
        for operation in self._watch(self._index.operations.values()):
            if len(operation.numbers) < 2:
                continue
            own_numbers = sorted(operation.numbers)
            first = bisect_left(numbers, own_numbers[0])
            for number, actual in zip(own_numbers, numbers[first : first + len(own_numbers)], strict=True):
                if number != actual:
                    shown = (
                        self._index.call_of(own_numbers[0]),
                        self._index.call_of(actual),
                        self._index.call_of(number),
                    )
                    raise NoOrder(
                        f"version {actual} lies between the versions {own_numbers[0]} and {number} of one put_many",
                        *shown,
                    )
            self._ranges.append((own_numbers[0], own_numbers[-1]))
        self._ranges.sort()

    # -- values and conditions ----------------------------------------------------------------------------------------

    def _check_values(self, key: KeyAnswers) -> None:
        """Replays the key's writes, and compares each value with the value that reads returned."""
        value: Hashable = _MISSING  # what the key holds at this point of the replay
        for number in self._watch(key.numbers):
            writer, read_value = self._index.writers.get(number), key.observed_value(number)
            if writer is not None and number in key.removed_at:
                self._check_removal(key, number, writer, is_there=value is not _MISSING)
                value = _MISSING
                continue
            is_append = writer is not None and writer.op is Op.APPEND
            if writer is None:  # the number was never acknowledged
                written_value = self._index.claimed[number].value if number in self._index.claimed else UNSEEN
            else:
                written_value = self._value_after_append(key, value, writer) if is_append else writer.value
            if not fits(written_value, read_value):
                fault = f"{key.name}: version {number} was {written_value!r:.80} and was read as {read_value!r:.80}"
                self._fail_or_leave_undecided(
                    is_append, key, fault, self._index.call_of(key.previous[number]), writer, key.observers[number]
                )
            elif is_append and written_value is UNSEEN and read_value is not UNSEEN:
                self._index.undecided.add(key.name)
            value = written_value if read_value is UNSEEN else read_value

    def _check_removal(self, key: KeyAnswers, number: int, delete: Call, *, is_there: bool) -> None:
        if number in key.seen:
            raise NoOrder(
                f"{key.name}: number {number} removed it, and was seen as its version", delete, key.seen[number]
            )
        if not is_there:
            fault = f"{key.name}: number {number} removed what was not there"
            self._fail_or_leave_undecided(True, key, fault, self._index.call_of(_number_before(key, number)), delete)

    def _value_after_append(self, key: KeyAnswers, before: Hashable, append: Call) -> Hashable:
        """Returns the value after an append; UNSEEN if it is unknown."""
        given = append.value
        if given is not UNSEEN and appends_as(given) is None:
            raise NoOrder(f"{key.name}: {given!r:.80} cannot be appended", append)
        if before is _MISSING:
            return given
        if before is UNSEEN and given is UNSEEN:
            # The earlier value may be that of a put of unknown outcome, and then have a type that forbids the append.
            if any(key.value_put(operation) is not UNSEEN for operation in key.open_puts):
                self._index.undecided.add(key.name)
        elif before is UNSEEN or given is UNSEEN:
            self._index.undecided.add(key.name)
        elif (whole := joined(before, given)) is not None:
            return whole
        else:
            self._fail_or_leave_undecided(
                True, key, f"{key.name}: {given!r:.80} cannot be appended to {before!r:.80}", append
            )
        return UNSEEN

    def _fail_or_leave_undecided(
        self, depends_on_earlier_value: bool, key: KeyAnswers, fault: str, *shown: Call | None
    ) -> None:
        """Raises `NoOrder`, or marks the key as undecided if a write that the replay lacks could explain the mismatch.

        Such a write can explain only a result that depends on the key's earlier value: that of an append or a delete.
        """
        first_write = self._index.writers.get(key.numbers[0])
        may_predate_run = (
            not self._index.begins_empty
            and (key.missing is None or key.removed_at)
            and first_write is not None
            and first_write.op in (Op.APPEND, Op.DELETE)
        )
        if not (depends_on_earlier_value and (_may_lack_a_write(key) or may_predate_run)):
            raise NoOrder(fault, *shown)
        self._index.undecided.add(key.name)

    def _check_conditions(self) -> None:
        """Checks that each write with `if_version` directly follows that version."""
        for number, call in self._index.writers.items():
            if call.if_version is None:
                continue
            key = self._index.keys[call.key]
            before = key.previous[number]
            if before == call.if_version:
                continue
            # A delete without a known number can explain only the condition that the key is missing (version 0).
            if call.if_version or not key.removals:
                fault = f"{key.name}: number {number} was written on version {call.if_version} and follows {before}"
                raise NoOrder(fault, self._index.call_of(before), call)
            self._index.undecided.add(key.name)
        for number, call in self._index.claimed.items():
            if call.if_version not in (None, self._index.keys[call.key].previous[number]):
                self._index.undecided.add(call.key)  # it may follow a write that no call saw

    # -- the clock ----------------------------------------------------------------------------------------------------

    def _sweep(self) -> None:
        """Gives each operation the smallest position that it can have (see "The clock" at the top of the file)."""
        by_invocation = sorted(self._index.operations.values(), key=lambda operation: operation.invoked)
        by_return = sorted(by_invocation, key=lambda operation: operation.returned)
        returned_count, floor = 0, 0
        floor_setter: OperationAnswers | None = None  # the returned operation whose position is the floor
        for operation in self._watch(by_invocation):
            while by_return[returned_count].returned < operation.invoked:
                if by_return[returned_count].position > floor:
                    floor_setter = by_return[returned_count]
                    floor = floor_setter.position
                returned_count += 1
            operation.floor = floor
            if operation.numbers:
                operation.position = max(operation.numbers)
                if (lowest := min(operation.numbers)) <= floor:
                    raise NoOrder(
                        f"number {lowest} was given to a write that began when {floor} had been reached",
                        *self._calls_behind_floor(floor_setter, floor),
                        self._index.call_of(lowest),
                    )
                self._check_commit_reads(operation, lowest)
            elif not operation.is_open:
                self._place(operation, floor, floor_setter)

    def _check_commit_reads(self, operation: OperationAnswers, lowest: int) -> None:
        """Checks that a commit's conditions held right before its first number."""
        for call in operation.calls:
            start, end = self._span(call, lowest - 1)
            if not start <= lowest - 1 < end:
                fault = f"{call.key}: what number {lowest} depended on was not so then"
                raise NoOrder(
                    fault, call, self._index.call_of(lowest), self._index.call_of(start), self._index.call_of(end)
                )
            if isinstance(call.result, Mismatch):
                self._check_failed_condition(call, lowest)
        self._leave_undecided_if_missing(operation, lowest - 1)

    def _check_failed_condition(self, call: Call, lowest: int) -> None:
        """Checks that the key did not have the required version, for a commit that took `otherwise` as `lowest`."""
        key = self._index.keys[call.key]
        before = _number_before(key, lowest)
        version = 0 if before in key.removed_at else before
        if version != call.if_version or not (before or self._index.begins_empty) or key.removals:
            return
        # A put or an append of unknown outcome may have changed the version, but it needs a number of its own.
        if not _may_lack_a_write(key) or all(number in self._index.writers for number in range(before + 1, lowest)):
            fault = f"{key.name}: number {lowest} was written because a condition failed, which held then"
            raise NoOrder(fault, self._index.call_of(before), call, self._index.call_of(lowest))

    def _place(self, operation: OperationAnswers, floor: int, floor_setter: OperationAnswers | None) -> None:
        """Gives an operation without a write number the lowest position, from `floor` on, that fits all its calls.

        For example, a get_many saw one key as it was in the span [5, 9), and another as it was in [7, 12). With floor
        4, its position is 7. With floor 9, no position fits, and the method raises `NoOrder`.
        """
        position, tries_again = floor, True
        while tries_again:
            spans = [self._span(call, position) for call in operation.calls]
            start, end = max(start for start, _ in spans), min(end for _, end in spans)
            tried, position = position, self._after_put_many(max(start, position))
            # The position has moved past these spans. But a key that was missing may be missing again in a later span.
            tries_again = tried < position and position >= end
        operation.position = position
        if position >= end:
            late = next(call for call, span in zip(operation.calls, spans, strict=True) if span[1] == end)
            early = next(call for call, span in zip(operation.calls, spans, strict=True) if span[0] == start)
            raise NoOrder(
                f"a call saw the key {late.key!r:.80} as it was before write number {end}, although the store had "
                f"already reached write number {position}",
                *self._calls_behind_floor(floor_setter, floor),
                *(self._index.call_of(number) for number in (start, position, end)),
                early,
                late,
            )
        self._leave_undecided_if_missing(operation, position)

    def _leave_undecided_if_missing(self, operation: OperationAnswers, position: int) -> None:
        """Marks a key as undecided if the operation found it missing and no known removal explains that."""
        for call in operation.calls:
            key = self._index.keys[call.key]
            newest = _number_before(key, position + 1)
            if version_seen(call.result) == 0 and newest and newest not in key.removed_at:
                self._index.undecided.add(key.name)  # a removal of unknown number explains it

    def _after_put_many(self, position: int) -> int:
        """Returns the position; if it falls within a put_many's numbers, returns that put_many's last number."""
        at = bisect_right(self._ranges, (position, NEVER)) - 1
        return max(position, self._ranges[at][1]) if at >= 0 else position

    def _span(self, call: Call, position: int) -> Span:
        """Returns a span in which the key had the version seen: the first that ends above `position`, else the last."""
        seen, key = version_seen(call.result), self._index.keys[call.key]
        if seen is None:
            return 0, NEVER
        if seen:
            return seen, key.next[seen]
        at = bisect_right(key.missing_intervals, position, key=itemgetter(1))
        return key.missing_intervals[min(at, len(key.missing_intervals) - 1)]

    def _calls_behind_floor(self, floor_setter: OperationAnswers | None, floor: int) -> list[Call | None]:
        """The calls that explain a floor: one that returned at this position, and the write with that number."""
        if floor_setter is None:
            return []
        seen = max(
            floor_setter.calls, key=lambda call: (version_seen(call.result) or 0, call.result == Written(version=floor))
        )
        return [self._index.call_of(floor), seen]


def _may_lack_a_write(key: KeyAnswers) -> bool:
    """Whether a write without a known number may have changed the key: a delete, an append, or a put that none saw."""
    return bool(key.removals or key.open_appends or len(key.open_puts) > len(key.unacknowledged))


def _number_before(key: KeyAnswers, number: int) -> int:
    """Returns the key's highest write number below `number`; 0 if there is none."""
    at = bisect_left(key.numbers, number)
    return key.numbers[at - 1] if at else 0
