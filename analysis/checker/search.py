"""A linearizability checker that searches by backtracking, as Porcupine and Knossos do.

For each key it looks for an order in which every call takes effect at one moment between its invocation and its return,
and gets the result that model.py prescribes. If there is none, it reports the smallest *failing prefix* of the history.
verdict.py calls it.

The search: a call may go next if it was invoked before the first return among the calls that have not taken effect. Try
such a call and continue; at a return that cannot be passed, backtrack. A pair (calls that took effect, state) is never
visited twice. The search is iterative, because histories are longer than Python's stack is deep.

For example, `put 1` runs from time 0 to 10, and a get from time 2 to 5 finds the key missing. Both calls may go first.
After the put, the get's result is impossible, so the search backtracks, and finds the order get, put.

Five rules keep the search small:

- A call of unknown outcome is *open* to the end: it may take effect at any time after its invocation, or never.
  It is tried only when nothing else fits, since most such calls widen the search and decide nothing.
- Writes with known versions are tried in version order: a key's versions rise, so a skipped write cannot be placed
  later.
- A key written only by appends only grows. So an append cannot go next while a remaining read saw less than the append
  would leave. This prunes most orders of appends with unknown outcomes.
- A call is *harmless* if its result shows that it changed nothing: a read, a rejection, a delete that found nothing. A
  harmless call that fits without changing the model's state is taken at once, and nothing else is tried in its place:
  in any order that works with the call later, the call can be moved here.
- A delete is *blind* if it has no condition and its result shows nothing, as for a key under `delete_prefix`. All blind
  deletes have the same effect. So of those that may go next, only the first to return is tried: in any order that works
  with another one here, the two can change places.

Scope. A history is linearizable exactly if its projection on each key is (Herlihy & Wing),
as long as each call concerns one key. put_many, get_many and scan concern several: hand in one call per key with the
times of the whole. Each key's projection is then judged; that the parts happened at *one* moment is not, nor is the
order of versions between keys: by_version.py judges these.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from typing import Any, Final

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
    by_key,
    size_of,
)
from raft_actors.analysis.checker.model import BEGINNING, RESUMED, KeyModel, State
from raft_actors.analysis.terminal import printable

ROWS_SHOWN: Final = 20
"""Calls of a failing prefix that a text shows."""
CLOCK_EVERY: Final = 1024
"""Search steps between two checks of the clock."""
STATES_MAX: Final = 1_000_000
"""Maximum visited pairs and values that one key's search may keep, beyond those of a single pass over its history. The
operating system may kill a process that asks for too much before Python can raise MemoryError."""
STATE_BYTES: Final = 400
"""The search needs about this many bytes for each pair or value that it keeps."""
MEMORY_BUDGET_MB: Final = STATES_MAX * STATE_BYTES // 1_000_000


class Judgement(Enum):
    """Whether a history is linearizable. Only OK is true, and so is only a verdict with that judgement."""

    OK = "ok"
    ILLEGAL = "illegal"
    UNKNOWN = "unknown"
    """The check could not decide, for example because its budget ran out. Never treat this as OK."""

    def __bool__(self) -> bool:
        return self is Judgement.OK


class Spent(Enum):
    """The budget that ran out before a search had an answer."""

    TIME = "time"
    STEPS = "steps"
    STATES = "states"
    MEMORY = "memory"
    """The memory of the machine, or the part that this process may take."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of the linearizability search for one key."""

    key: str
    judgement: Judgement
    call_count: int
    steps: int
    """The number of times that the search tried to apply a call."""
    failing: tuple[Call, ...] = ()
    """The failing prefix of an illegal history: the calls up to the first return at which no order exists. Calls that
    return later are open in the prefix, so their results play no part in the failure."""
    is_smallest: bool = True
    """False if the budget ran out before the smallest failing prefix was found. `failing` is still not linearizable."""
    spent: Spent | None = None
    """The budget that ran out, if the judgement is UNKNOWN."""
    seed: int | None = None
    """The run's seed, if the run was simulated."""

    def __bool__(self) -> bool:
        return bool(self.judgement)

    def rows(self) -> list[dict[str, Any]]:
        return [call.row() for call in self.failing]

    def __str__(self) -> str:
        lines = [f"key {printable(self.key)}: {self.judgement.value}, {self.call_count} calls, {self.steps} steps"]
        if self.failing:
            lines.append(f"no order up to the last return here, last {ROWS_SHOWN} of {len(self.failing)} calls:")
            lines += map(str, self.failing[-ROWS_SHOWN:])
        return "\n".join(lines)


def judge(
    calls: Iterable[Call],
    *,
    begins_empty: bool = True,
    time_budget_s: float | None = None,
    steps_max: int | None = None,
) -> list[Verdict]:
    """Returns a verdict per key, sorted by key. The budgets are per key. Steps, unlike seconds, are the same on any
    machine; the search for the smallest failing prefix gets another `steps_max` steps.

    `begins_empty`: every key is missing at first; else nothing is known of what was there before.
    """
    judge_one = partial(judge_key, begins_empty=begins_empty, time_budget_s=time_budget_s, steps_max=steps_max)
    return [judge_one(history) for _, history in sorted(by_key(calls).items())]


def judge_key(
    calls: Sequence[Call],
    *,
    begins_empty: bool = True,
    time_budget_s: float | None = None,
    steps_max: int | None = None,
    states_max: int = STATES_MAX,
) -> Verdict:
    """Checks calls that all concern one key. The search may keep `states_max` states of `STATE_BYTES` bytes each."""
    assert calls, "a history of nothing: the caller should have skipped it"
    assert len({call.key for call in calls}) == 1, "calls of several keys: use judge"
    end_s = None if time_budget_s is None else time.monotonic() + time_budget_s
    states_max += 2 * len(calls)  # a single pass needs one state and at most one value per call
    budget = _Budget(end_s, steps_max, states_max)
    relevant = _relevant(calls)
    beginning = BEGINNING if begins_empty else RESUMED
    answer = _search_within_memory(relevant, beginning, budget)
    judgement = Judgement.UNKNOWN if answer is None else Judgement.OK if answer else Judgement.ILLEGAL
    steps = budget.steps
    failing: tuple[Call, ...] = ()
    is_smallest = True
    if judgement is Judgement.ILLEGAL:
        failing, is_smallest = _smallest_failing(relevant, beginning, _Budget(end_s, steps_max, states_max))
    return Verdict(
        key=calls[0].key,
        judgement=judgement,
        call_count=len(calls),
        steps=steps,
        failing=failing,
        is_smallest=is_smallest,
        spent=budget.spent,
    )


# -- the history ------------------------------------------------------------------------------------------------------


def _relevant(calls: Iterable[Call]) -> list[Call]:
    """Returns the calls sorted by invocation, without calls that did not happen and reads without an answer."""
    return sorted(
        (
            call
            for call in calls
            if call.outcome is Outcome.OK or (call.outcome is Outcome.UNKNOWN and call.op is not Op.GET)
        ),
        key=lambda call: call.invoked,
    )


def _is_open(call: Call) -> bool:
    return call.outcome is Outcome.UNKNOWN


def _smallest_failing(calls: Sequence[Call], beginning: State, budget: _Budget) -> tuple[tuple[Call, ...], bool]:
    """Returns the smallest failing prefix found, and whether the budget sufficed. Bisects, since every prefix of a
    linearizable history is linearizable."""
    returns = sorted(_return_of(call) for call in calls if not _is_open(call))
    low, high = 0, len(returns) - 1  # the prefix up to returns[high] fails
    is_smallest = True
    while low < high:
        middle = (low + high) // 2
        answer = _search_within_memory(_relevant(_prefix(calls, returns[middle])), beginning, budget)
        if answer is None:
            is_smallest = False
            break
        if answer:
            low = middle + 1
        else:
            high = middle
    return tuple(_relevant(_prefix(calls, returns[high]))), is_smallest


def _prefix(calls: Iterable[Call], end: int) -> list[Call]:
    """Returns the history as known at `end`: calls that return later are open, calls invoked later are omitted."""
    return [
        call
        if _is_open(call) or _return_of(call) <= end
        else replace(call, outcome=Outcome.UNKNOWN, returned=None, result=None)
        for call in calls
        if call.invoked <= end
    ]


def _return_of(call: Call) -> int:
    assert call.returned is not None, f"a call with an outcome and without a return: {call}"
    return call.returned


# -- the search -------------------------------------------------------------------------------------------------------


class _Budget:
    """The limits of a search, and which limit was reached."""

    def __init__(self, end_s: float | None, steps_max: int | None, states_max: int) -> None:
        """`end_s` is a deadline by `time.monotonic`."""
        self.steps = 0
        self.spent: Spent | None = None
        self._steps_max = steps_max
        self._states_max = states_max
        self._end_s = end_s

    def is_spent(self, state_count: int) -> bool:
        """Whether a budget is spent. Call it once per step, with the number of states that the search keeps."""
        self.steps += 1
        if self._steps_max is not None and self.steps > self._steps_max:
            self.spent = Spent.STEPS
        elif state_count > self._states_max:
            self.spent = Spent.STATES
        elif self._end_s is not None and self.steps % CLOCK_EVERY == 0 and time.monotonic() > self._end_s:
            self.spent = Spent.TIME
        return self.spent is not None


class _Events:
    """The invocations and returns of the calls with a known outcome, in the order of time, as a doubly linked list.

    A call can be taken out and put back in constant time. A call's *number* is its index in `calls`, and an event's
    *position* is its index in the lists below. Position 0 stands before the first event, and `end` after the last.
    """

    def __init__(self, calls: Sequence[Call], numbers: Sequence[int]) -> None:
        moments = sorted(
            [(calls[number].invoked, 0, number) for number in numbers]
            + [(_return_of(calls[number]), 1, number) for number in numbers]
        )  # an invocation at the moment of a return comes first: they overlap
        self.end = len(moments) + 1
        self.call = [-1] * (self.end + 1)
        """The call invoked at each position; -1 for a return."""
        self.time = [0] * (self.end + 1)
        self.following = list(range(1, self.end + 2))
        """The next position that is still linked, for each position. `_before` has the links in the other direction."""
        self._before = list(range(-1, self.end + 1))
        self._invocation = [0] * len(calls)
        self._return = [0] * len(calls)
        for position, (moment, is_return, number) in enumerate(moments, start=1):
            self.time[position] = moment
            if is_return:
                self._return[number] = position
            else:
                self.call[position] = number
                self._invocation[number] = position

    def take(self, number: int) -> None:
        """Unlinks the events of a call that took effect."""
        following, before = self.following, self._before
        for position in (self._invocation[number], self._return[number]):
            following[before[position]] = following[position]
            before[following[position]] = before[position]

    def put_back(self, number: int) -> int:
        """Undoes the most recent `take`. Returns the position after the call's invocation."""
        following, before = self.following, self._before
        for position in (self._return[number], self._invocation[number]):
            following[before[position]] = position
            before[following[position]] = position
        return following[self._invocation[number]]


def _search_within_memory(calls: Sequence[Call], beginning: State, budget: _Budget) -> bool | None:
    """Runs `_search`, treating MemoryError as a spent budget, so that violations found elsewhere still count."""
    try:
        return _search(calls, beginning, budget)
    except MemoryError:
        pass  # leave the handler first: the traceback keeps the search's memory alive
    budget.spent = Spent.MEMORY
    return None


def _search(calls: Sequence[Call], beginning: State, budget: _Budget) -> bool | None:
    """Returns whether the calls have an order from the state `beginning` on; None if the budget was spent.

    Each round of the loop picks the next candidate, and then *places* it (lets it take effect) if it fits. Without a
    candidate, the round backtracks. The search has succeeded when all calls with a known outcome are placed.
    """
    model = KeyModel()
    open_calls = [number for number, call in enumerate(calls) if _is_open(call)]
    events = _Events(calls, [number for number, call in enumerate(calls) if not _is_open(call)])
    harmless = [_is_harmless(call) for call in calls]
    blind = [_is_blind(call) for call in calls]
    ranks = _ranks(calls)
    ranked_count = 0
    """How many writes with a known version are placed, and so the rank of the next such write."""
    size_by_read = _sizes_seen(calls) if beginning == BEGINNING else {}
    sizes = sorted(size_by_read.values())
    read_count = 0
    """How many reads of `size_by_read` are placed. `sizes[read_count]` is the least that a remaining read saw."""
    visited: set[tuple[int, int, State]] = set()
    state_count = 0
    """Size of `visited`; a state that takes the memory of several counts as several."""
    taken: list[tuple[int, int, State, bool]] = []
    """The stack of placed calls: (number, `next_open` then, state before, whether no other call need be tried)."""
    placed_bits, state = 0, beginning  # bit n is set if call n is placed
    # The next candidate is the call at `position` while `next_open` is -1, and after that `open_calls[next_open]`.
    position, next_open = _first_to_try(events, calls, harmless, model, state), -1
    while events.following[0] != events.end:
        number = -1  # the candidate; -1 for none
        if next_open < 0 and (candidate := events.call[position]) >= 0:
            number, position = candidate, events.following[position]
        else:  # at the return of an unplaced call: try the calls of unknown outcome
            next_open = max(next_open, 0)
            first_return_time = events.time[_first_return(events)]
            while next_open < len(open_calls) and placed_bits >> open_calls[next_open] & 1:
                next_open += 1
            if next_open < len(open_calls) and calls[open_calls[next_open]].invoked <= first_return_time:
                number = open_calls[next_open]
                next_open += 1
        if number < 0:  # backtrack: undo placed calls, up to and including the latest one that was a choice
            while taken:
                number, next_open, state, is_forced = taken.pop()
                placed_bits ^= 1 << number
                ranked_count -= ranks[number] >= 0
                read_count -= number in size_by_read
                position = events.put_back(number) if next_open < 0 else events.following[0]
                if not is_forced:
                    break
            else:
                return False
            continue
        if budget.is_spent(state_count + model.value_count):
            return None
        if ranks[number] not in (-1, ranked_count):  # a write with a lower version has to go first
            continue
        if blind[number] and number != _most_urgent(events, calls, blind):
            continue
        after = model.step(state, calls[number])
        # Skip the call if it does not fit, or if it makes a key that only grows larger than a remaining read saw.
        if after is None or (read_count < len(sizes) and model.size_of(after) > sizes[read_count]):
            continue
        with_call = placed_bits | 1 << number
        is_forced = harmless[number] and after == state
        if not is_forced:
            # To save memory, the low bits that are all set are stored as their count: 0b10111 becomes (3, 0b10).
            lowest_clear_bit = ~with_call & (with_call + 1)
            prefix_count = lowest_clear_bit.bit_length() - 1
            pair = (prefix_count, with_call >> prefix_count, after)
            if pair in visited:
                continue
            visited.add(pair)
            state_count += 1 + pair[1].bit_length() // (8 * STATE_BYTES)
        taken.append((number, next_open, state, is_forced))
        ranked_count += ranks[number] >= 0
        read_count += number in size_by_read
        if next_open < 0:
            events.take(number)
        placed_bits, state = with_call, after
        position, next_open = _first_to_try(events, calls, harmless, model, state), -1
    return True


def _first_to_try(
    events: _Events, calls: Sequence[Call], harmless: Sequence[bool], model: KeyModel, state: State
) -> int:
    """Returns the position of a harmless candidate that fits without changing the state, else of the first one."""
    for position, number in _candidates(events):
        if harmless[number] and model.step(state, calls[number]) == state:
            return position
    return events.following[0]


def _most_urgent(events: _Events, calls: Sequence[Call], blind: Sequence[bool]) -> int:
    """Returns the number of the blind delete that returns first, among the candidates. There must be one."""
    numbers = (number for _, number in _candidates(events) if blind[number])
    return min(numbers, key=lambda number: _return_of(calls[number]))


def _candidates(events: _Events) -> Iterable[tuple[int, int]]:
    """Yields the position and the number of each call that may go next."""
    position = events.following[0]
    while (number := events.call[position]) >= 0:
        yield position, number
        position = events.following[position]


def _is_blind(call: Call) -> bool:
    is_unconditional = call.if_version is None and call.version_max is None
    return call.outcome is Outcome.OK and is_unconditional and call.result == Deleted(found=None)


def _is_harmless(call: Call) -> bool:
    """Whether the call's result shows that it changed nothing. A delete with an unknown `found` does not qualify."""
    return call.outcome is Outcome.OK and (
        isinstance(call.result, Found | Mismatch | WrongType) or call.result == Deleted(found=False)
    )


def _ranks(calls: Sequence[Call]) -> list[int]:
    """Returns each call's rank among the writes with a known version; -1 for other calls."""
    versions = {
        number: call.result.version
        for number, call in enumerate(calls)
        if call.outcome is Outcome.OK and isinstance(call.result, Written | Deleted) and call.result.version is not None
    }
    ranks = [-1] * len(calls)
    for rank, number in enumerate(sorted(versions, key=lambda number: versions[number])):
        ranks[number] = rank
    return ranks


def _sizes_seen(calls: Sequence[Call]) -> dict[int, int]:
    """Maps each read to the size of the value that it saw, if the key only grows. Otherwise returns an empty dict."""
    kinds: set[Hashable] = set()
    seen: dict[int, Hashable] = {}
    for number, call in enumerate(calls):
        match call:
            case Call(op=Op.APPEND, result=Written() | None):
                kinds.add(appends_as(call.value))
            case Call(op=Op.GET, result=Found(version=0)):
                seen[number] = None
            case Call(op=Op.GET, result=Found(value=value)) if value is not UNSEEN:
                kinds.add(appends_as(value))
                seen[number] = value
            case Call(op=Op.GET):
                pass
            case _:
                return {}
    if len(kinds) != 1 or None in kinds:
        return {}
    return {number: 0 if value is None else size_of(value) for number, value in seen.items()}


def _first_return(events: _Events) -> int:
    position = events.following[0]
    while events.call[position] >= 0:
        position = events.following[position]
    return position
