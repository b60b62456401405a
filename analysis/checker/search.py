"""A linearizability checker that searches by backtracking, as Porcupine and Knossos do.

For each key it looks for an order in which every call takes effect at one moment between its invocation and its return,
and gets the result that model.py prescribes. If there is none, it reports the smallest *failing prefix* of the history.
verdict.py calls it.

The search: a call may go next if it was invoked before the first return among the calls that have not taken effect. Try
such a call and continue; at a return that cannot be passed, backtrack. A *node* (calls that took effect, state) is
never visited twice. The search is iterative, because histories are longer than Python's stack is deep.

For example, `put 1` runs from time 0 to 10, and a get from time 2 to 5 finds the key missing. Both calls may go first.
After the put, the get's result is impossible, so the search backtracks, and finds the order get, put.

A call of unknown outcome is *open* to the end: it may take effect at any time after its invocation, or never. A search
that remembers which open calls it has used is exponential in their number. So four *passes* take turns, three of which
remember less.

Three more rules keep the search small:

- Writes with known versions are tried in version order: a key's versions rise, so a skipped write cannot be placed
  later.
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

Why each pass is sound. Each pass takes only steps that the model of a key (`model.py`) and the calls' times allow. The
passes differ in which open writes a node remembers as used.

    pass           an open write takes effect              a node remembers     the pass can prove
    timely guess   at most once, and before its timeout    no open write        OK
                   has passed a second time
    late guess     at most once                            no open write        OK
    refine         any number of times, unless *tracked*   the tracked writes   ILLEGAL; OK if none took effect twice
    exact          at most once                            all open writes      both

- *An OK is a real order.* The pass holds a sequence of steps in which each answered call has its result, and no open
  write occurs twice. It does not matter what the pass skipped on its way there.
- *An ILLEGAL has ruled out every real order.* The refining pass allows all real orders, and more. What can follow a
  node depends only on what the node remembers, so a second visit could find nothing new. The exact pass is the same
  search with all writes tracked.
- *Refining ends.* It begins with no tracked write. If its order uses a write twice, it tracks that write, and begins
  again.
- *A failed guess proves nothing*, so that pass just ends. Its nodes forget which writes were used, so it may miss an
  order. It also avoids the write numbers of other keys, which only restricts it further.

All passes skip steps by these rules. Each rule keeps an order if there is one.

- *Values that the next read cannot see count as one value of their kind.* Such a value must be overwritten before that
  read. Until then, calls depend only on its kind. If nothing can overwrite it, the node is a dead end.
- *Of two nodes that differ only in the least possible version, the lower one suffices.* Whatever can follow the higher
  version can follow the lower one.
- *Of the open writes with the same effect, the earliest unused one goes first.* Once they have begun, they can change
  places.
- *An open write is not directly followed by an open write that hides it.* The order without the first write gives the
  same results.
- *No step passes the version of a remaining write or read.* A key's versions only rise.

The passes take turns, because a hopeless pass would otherwise delay the verdict by its whole share of the time. Two
cases stay exponential:

- A key with many open appends, whose reads have fingerprints but no bytes. That is so in a run without the column
  `new_bytes`, and beyond a process's limit of bytes. The timely guess may still decide such a key if its writes took
  effect soon.
- With hashes, a key with hundreds of open appends of different sizes, if the guesses fail and the counts of bytes fit.
  To share them out among the reads is a knapsack problem.

The members could record where each write was applied, and the checker verify that order. That can prove only OK, so a
lost write would still need the search. It also adds work to every write of a recorded store.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Container, Generator, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from itertools import accumulate, cycle, islice
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias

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
    class_of,
)
from raft_actors.analysis.checker.lookahead import Bodies, Goal, Lookahead, bodies_read
from raft_actors.analysis.checker.model import BEGINNING, MISSING, RESUMED, KeyModel, State
from raft_actors.analysis.checker.sizes import has_impossible_size
from raft_actors.analysis.terminal import printable
from raft_actors.common.clock import TimeLimit
from raft_actors.recording.fingerprints import ValueHash

ROWS_SHOWN: Final = 20
"""Calls of a failing prefix that a text shows."""
CLOCK_EVERY: Final = 1024
"""Search steps between two checks of the clock."""
TURN_STEPS_PER_CALL: Final = 10
"""A pass's turn has this many steps for each call. Most keys are decided in the first turn, and so by one pass."""
STATES_MAX: Final = 1_000_000
"""The most nodes and values that the search stores for one key, beyond those of its first pass through the calls.
Without a limit, the operating system could kill the process before Python raises MemoryError."""
STATE_BYTES: Final = 400
"""The search needs about this many bytes for each node or value that it keeps."""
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
    acknowledged: Container[int] = (),
) -> Verdict:
    """Checks calls that all concern one key. The search may keep `states_max` states of `STATE_BYTES` bytes each.

    `acknowledged` has the numbers of the answered writes of all keys. It only helps to find an order sooner.
    """
    assert calls, "a history of nothing: the caller should have skipped it"
    assert len({call.key for call in calls}) == 1, "calls of several keys: use judge"
    limit = TimeLimit(inf if time_budget_s is None else time_budget_s)
    states_max += 2 * len(calls)  # a single walk needs one state and at most one value per call
    budget = _Budget(limit, steps_max, states_max)
    relevant = _relevant(calls)
    beginning = BEGINNING if begins_empty else RESUMED
    bodies = bodies_read(relevant) if any(call.op is Op.APPEND for call in relevant) else {}
    hints = _Hints(bodies, acknowledged.__contains__)
    answer = _search_within_memory(relevant, beginning, hints, budget)
    judgement = Judgement.UNKNOWN if answer is None else Judgement.OK if answer else Judgement.ILLEGAL
    failing: tuple[Call, ...] = ()
    is_smallest = True
    if judgement is Judgement.ILLEGAL:
        # In a prefix, a write that returns later is open. Its own number must then be free for it.
        own = {call.result.version for call in relevant if isinstance(call.result, Written)}
        hints = _Hints(bodies, lambda number: number in acknowledged and number not in own)
        failing, is_smallest = _smallest_failing(relevant, beginning, hints, _Budget(limit, steps_max, states_max))
    return Verdict(
        key=calls[0].key,
        judgement=judgement,
        call_count=len(calls),
        steps=budget.steps,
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


def _smallest_failing(
    calls: Sequence[Call], beginning: State, hints: _Hints, budget: _Budget
) -> tuple[tuple[Call, ...], bool]:
    """Returns the smallest failing prefix found, and whether the budget sufficed. Bisects, since every prefix of a
    linearizable history is linearizable."""
    returns = sorted(_return_of(call) for call in calls if not _is_open(call))
    low, high = 0, len(returns) - 1  # the prefix up to returns[high] fails
    is_smallest = True
    while low < high:
        middle = (low + high) // 2
        answer = _search_within_memory(_relevant(_prefix(calls, returns[middle])), beginning, hints, budget)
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


class _Hints(NamedTuple):
    """What speeds up a search, and cannot change its answer."""

    bodies: Bodies
    is_taken: Callable[[int], bool]
    """Whether an answered write has this number, so that no open write can have it."""


@dataclass(slots=True)
class _Budget:
    """The limits of a search, and which limit was reached."""

    limit: TimeLimit
    steps_max: int | None
    states_max: int
    steps: int = 0
    spent: Spent | None = None

    def is_spent(self) -> bool:
        """Whether the steps or the time are spent. Call it once per step."""
        self.steps += 1
        if self.steps_max is not None and self.steps > self.steps_max:
            self.spent = Spent.STEPS
        elif self.steps % CLOCK_EVERY == 0 and self.limit.has_passed:
            self.spent = Spent.TIME
        return self.spent is not None


class _Events:
    """The invocations and returns of the calls with a known outcome, in the order of time, as a doubly linked list.

    A call can be taken out and put back in constant time. A call's *number* is its index in `calls`, and an event's
    *position* is its index in the lists below. Position 0 stands before the first event, and `end` after the last.
    """

    def __init__(self, calls: Sequence[Call]) -> None:
        moments = sorted(
            [(call.invoked, 0, number) for number, call in enumerate(calls)]
            + [(_return_of(call), 1, number) for number, call in enumerate(calls)]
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

    def horizon(self) -> int:
        """Returns the time by which a call must have been invoked to go next: that of the first return."""
        position = self.following[0]
        while self.call[position] >= 0:
            position = self.following[position]
        return self.time[position]

    def take(self, number: int) -> None:
        """Unlinks the events of a call that took effect."""
        following, before = self.following, self._before
        for position in (self._invocation[number], self._return[number]):
            following[before[position]] = following[position]
            before[following[position]] = before[position]

    def put_back(self, number: int) -> None:
        """Undoes the most recent `take`."""
        following, before = self.following, self._before
        for position in (self._return[number], self._invocation[number]):
            following[before[position]] = position
            before[following[position]] = position


def _search_within_memory(calls: Sequence[Call], beginning: State, hints: _Hints, budget: _Budget) -> bool | None:
    """Runs `_search`, treating MemoryError as a spent budget, so that violations found elsewhere still count."""
    try:
        return _search(calls, beginning, hints, budget)
    except MemoryError:
        pass  # leave the handler first: the traceback keeps the search's memory alive
    budget.spent = Spent.MEMORY
    return None


def _search(calls: Sequence[Call], beginning: State, hints: _Hints, budget: _Budget) -> bool | None:
    """Returns whether the calls have an order from the state `beginning` on; None if the budget was spent.

    The passes take turns, and share the memory. If they need too much, the first is given up, and the exact one last.
    """
    history = _History(calls, beginning, hints)
    has_open_appends = any(call.op is Op.APPEND for call in history.open_calls)
    if has_open_appends and has_impossible_size(calls, begins_empty=beginning == BEGINNING):
        return False
    kinds = (_guess_timely, _guess_late, _refine, _exact) if history.open_calls else (_exact,)
    state_counts = {kind(history): 0 for kind in kinds}
    turns, turn_steps = cycle([*state_counts]), max(CLOCK_EVERY, TURN_STEPS_PER_CALL * len(calls))
    while state_counts:
        current = next(turns)
        for progress in islice(current, turn_steps):
            if isinstance(progress, Judgement):
                if progress is not Judgement.UNKNOWN:
                    return progress is Judgement.OK
                given_up = current
            elif budget.is_spent():
                return None
            else:
                state_counts[current] = progress
                if sum(state_counts.values()) <= budget.states_max:
                    continue
                given_up = next(iter(state_counts))
            given_up.close()  # frees its memory, and makes its later turns empty
            del state_counts[given_up]
    budget.spent = Spent.STATES
    return None


# -- the passes -------------------------------------------------------------------------------------------------------

_Pass: TypeAlias = Generator[int | Judgement]
"""Yields before each step how many states it keeps, and at last its judgement."""


def _guess_timely(history: _History) -> _Pass:
    """Most writes that time out take effect before their timeout has passed a second time, or never."""
    return _guess(history, [inf if c.returned is None else 2 * c.returned - c.invoked for c in history.open_calls])


def _guess_late(history: _History) -> _Pass:
    return _guess(history, [inf] * len(history.open_calls))


def _guess(history: _History, ends: list[float]) -> _Pass:
    """Forgets which open calls a node has used. It may thus miss an order, so its failure proves nothing."""
    has_order = yield from _Walk(history, [[call] for call in history.open_calls], guessed_ends=ends).run()
    yield Judgement.OK if has_order else Judgement.UNKNOWN


def _refine(history: _History) -> _Pass:
    """Lets open calls take effect again and again, except those that an earlier try has overused."""
    groups, tracked = history.groups(), set[int]()
    while (yield from (walk := _Walk(history, groups, tracked)).run()):
        if not (overused := walk.overused()):
            yield Judgement.OK
            return
        tracked |= overused
    yield Judgement.ILLEGAL


def _exact(history: _History) -> _Pass:
    groups = history.groups()
    has_order = yield from _Walk(history, groups, range(len(groups))).run()
    yield Judgement.OK if has_order else Judgement.ILLEGAL


class _History:
    """What all passes know of a key's calls. The lists have an entry for each call, in the order of invocation."""

    def __init__(self, calls: Sequence[Call], beginning: State, hints: _Hints) -> None:
        self.beginning, self.hints = beginning, hints
        self.open_calls = [call for call in calls if _is_open(call)]
        self.answered = [call for call in calls if not _is_open(call)]
        self.harmless = [_is_harmless(call) for call in self.answered]
        self.blind = [_is_blind(call) for call in self.answered]
        self.ranks = _ranks(self.answered)
        self.ahead = Lookahead(self.answered + self.open_calls, self.ranks + [-1] * len(self.open_calls), hints.bodies)

    def groups(self) -> list[list[Call]]:
        """Groups the open calls by their effect. Hashes that no read has returned differ only in kind and size."""
        values_read = {call.result.value for call in self.answered if isinstance(call.result, Found)}
        groups: dict[Hashable, list[Call]] = {}
        for call in self.open_calls:
            value = call.value
            if isinstance(value, ValueHash) and value.digest is not None and value not in values_read:
                value = replace(value, digest="")
            groups.setdefault((call.op, class_of(value), call.if_version, call.version_max), []).append(call)
        return list(groups.values())


class _Node(NamedTuple):
    """A point of a walk: which calls are *placed* (have taken effect), and the key's state after them."""

    state: State
    is_visible: bool = True
    """Whether the next read may see this value, or what appends make of it (lookahead.py)."""
    placed_count: int = 0
    placed_bits: int = 0
    """The first `placed_count` answered calls are placed. Bit n says whether the nth call after those is."""
    tracked_bits: int = 0
    """Has a bit set for each placed open call that the walk tracks."""
    read_count: int = 0
    write_count: int = 0
    """The arguments of `Lookahead.goal`."""
    now: float = -inf
    """The latest invocation of a placed answered call."""
    number: int = -1
    group: int = -1
    """The last step has placed the answered call with this number, or an open call of this group."""


class _Walk:
    """One depth-first search for an order. It has succeeded when all answered calls are placed.

    The open calls come in groups of equal effect, each sorted by invocation. A call of a tracked group takes effect at
    most once, and the nodes remember that. Any other takes effect any number of times, but in a guess at most once.
    """

    def __init__(
        self,
        history: _History,
        groups: list[list[Call]],
        tracked: Collection[int] = (),
        guessed_ends: Sequence[float] = (),
    ) -> None:
        """`guessed_ends` makes the walk a guess. It has for each group the time by which it takes effect, or never."""
        self._history, self._groups, self._tracked, self._is_guess = history, groups, tracked, bool(guessed_ends)
        self._model = KeyModel()
        self._events = _Events(history.answered)
        self._invocations = [group[0].invoked for group in groups]
        self._first_bits = list(accumulate(map(len, groups), initial=0))
        self._ends = guessed_ends or [inf] * len(groups)
        self._latest_ends = list(accumulate(self._ends, max))
        self._use_counts = [0] * len(groups)
        self._uses: list[tuple[int, bool]] = []
        """The group of each placed open call, and whether the group had an unused call then."""

    def overused(self) -> set[int]:
        """Returns the groups that the order uses more often than their calls allow."""
        return {group for group, was_unused in self._uses if not was_unused}

    def run(self) -> Generator[int, None, bool]:
        """Yields before each step how many states the walk keeps. Returns whether it has found an order."""
        events, model = self._events, self._model
        lowest_by_node: dict[Hashable, int] = {}
        """The visited nodes, each with the lowest version with which it was visited."""
        state_count = 0
        path = [_Node(self._history.beginning)]
        steps = [self._steps(path[0])]
        while events.following[0] != events.end:
            for node in steps[-1]:
                yield state_count + model.value_count
                if node is None:
                    continue
                number, version, lowest = node.state
                value = number if node.is_visible else (model.kind_of(node.state),)
                name = (node.placed_count, node.placed_bits, node.tracked_bits, node.group < 0, value, version)
                if lowest < lowest_by_node.get(name, inf):
                    lowest_by_node[name] = lowest
                    bit_count = node.placed_bits.bit_length() + node.tracked_bits.bit_length()
                    state_count += 1 + bit_count // (8 * STATE_BYTES)
                    self._place(node)
                    path.append(node)
                    steps.append(self._steps(node))
                    break
            else:
                steps.pop()
                if not steps:
                    return False
                self._undo(path.pop())
        return True

    def _place(self, node: _Node) -> None:
        if node.group < 0:
            self._events.take(node.number)
        else:
            self._uses.append((node.group, self._has_unused(node.group, self._events.horizon())))
            self._use_counts[node.group] += 1

    def _undo(self, node: _Node) -> None:
        if node.group < 0:
            self._events.put_back(node.number)
        else:
            self._uses.pop()
            self._use_counts[node.group] -= 1

    def _has_unused(self, group: int, horizon: int) -> bool:
        calls, use_count = self._groups[group], self._use_counts[group]
        return use_count < len(calls) and calls[use_count].invoked <= horizon

    def _steps(self, node: _Node) -> Iterator[_Node | None]:
        """Returns the nodes that may follow, the most promising first, and None for a call that does not fit."""
        history, numbers = self._history, [*_candidates(self._events)]
        for number in numbers:
            if history.harmless[number] and self._model.step(node.state, history.answered[number]) == node.state:
                return iter((self._placed(node, number, node.state),))
        if len(numbers) == 1 and not self._groups:  # the path keeps each iterator, and a generator is large
            return iter((self._after_answered(node, numbers[0]),))
        return self._choices(node, numbers)

    def _choices(self, node: _Node, numbers: list[int]) -> Iterator[_Node | None]:
        """Open calls go last, since most of them decide nothing. But a guess makes up for missing bytes at once."""
        is_eager = self._is_guess and self._history.ahead.has_appends and self._lacks_bytes(node)
        if is_eager:
            yield from self._open_steps(node)
        for number in numbers:
            yield self._after_answered(node, number)
        if self._groups and not is_eager:
            yield from self._open_steps(node)

    def _lacks_bytes(self, node: _Node) -> bool:
        """Whether the answered appends leave the value smaller than the next read has seen it."""
        size = self._model.size_of(node.state) if node.is_visible else None
        return size is not None and size < self._history.ahead.goal(node.read_count, node.write_count).size_max < inf

    def _after_answered(self, node: _Node, number: int) -> _Node | None:
        history = self._history
        call = history.answered[number]
        if history.ranks[number] not in (-1, node.write_count):  # a write with a lower version has to go first
            return None
        if history.blind[number] and number != _most_urgent(self._events, history.answered, history.blind):
            return None
        state = self._model.step(node.state, call)
        return None if state is None else self._placed(node, number, state)

    def _placed(self, node: _Node, number: int, state: State) -> _Node | None:
        """Returns the node after an answered call that fits and leaves `state`; None if that is a dead end."""
        history = self._history
        call = history.answered[number]
        is_goal = history.ahead.is_goal(call)
        read_count, write_count = node.read_count + is_goal, node.write_count + (history.ranks[number] >= 0)
        is_visible = node.is_visible or state[0] == MISSING
        if self._groups and state[0] != MISSING:  # without open calls, the values are few anyway
            goal = history.ahead.goal(read_count, write_count)
            if isinstance(call.result, Written):
                is_visible = self._leaves_visible(node, call, goal)
            elif is_goal and isinstance(call.result, Found):
                is_visible = goal.has_at(0, call.result.value)
            if goal.is_binding and not is_visible:
                return None
        # To save memory, the low bits that are all set are stored as their count: 0b10111 becomes (3, 0b10).
        bits = node.placed_bits | 1 << number - node.placed_count
        shift = (~bits & (bits + 1)).bit_length() - 1
        placed = node.placed_count + shift, bits >> shift, node.tracked_bits
        return _Node(state, is_visible, *placed, read_count, write_count, max(node.now, call.invoked), number)

    def _leaves_visible(self, node: _Node, write: Call, goal: Goal) -> bool:
        """Whether the value after this put or append may be visible."""
        if write.value is UNSEEN:
            return True
        if write.op is Op.PUT:
            return goal.has_at(0, write.value)
        if not node.is_visible:
            return False
        size = self._model.size_of(node.state)
        return goal.value is not UNSEEN if size is None else goal.has_at(size, write.value)

    def _open_steps(self, node: _Node) -> Iterator[_Node | None]:
        """Tries the open calls that leave a visible value, the latest first, and then those that do not."""
        goal, horizon = self._history.ahead.goal(node.read_count, node.write_count), self._events.horizon()
        free = node.state[2] + 1
        # An order need only fit this key's calls. But the other keys' numbers make a guess more likely to be right.
        while self._is_guess and free <= goal.version_max < inf and self._history.hints.is_taken(free):
            free += 1
        if free > goal.version_max:
            return
        invisible: dict[Hashable, list[int]] = {}
        for group in reversed(range(bisect_right(self._invocations, horizon))):
            if self._latest_ends[group] < node.now:
                break
            call = self._groups[group][0]
            is_limited = self._is_guess or group in self._tracked
            if self._ends[group] < node.now or (is_limited and not self._has_unused(group, horizon)):
                continue
            if node.group >= 0 and _hides_earlier_write(call):
                yield None
            elif call.op is Op.DELETE or self._leaves_visible(node, call, goal):
                yield self._after_open(node, group, goal, free, is_visible=True)
            else:
                yield None
                if not goal.is_binding:
                    invisible.setdefault((call.op, appends_as(call.value), call.if_version), []).append(group)
        # Within one list, every untracked call leads to the same search node, so trying one call is enough.
        # Try the oldest call, so that the newer calls remain to explain later reads.
        for groups in invisible.values():
            groups.reverse()
            if untracked := [group for group in groups if group not in self._tracked]:
                groups = [next((group for group in untracked if self._has_unused(group, horizon)), untracked[0])]
            for group in groups:
                yield self._after_open(node, group, goal, free, is_visible=False)

    def _after_open(self, node: _Node, group: int, goal: Goal, free: int, *, is_visible: bool) -> _Node | None:
        state = self._model.step(node.state, self._groups[group][0])
        if state is None or state[2] > goal.version_max:
            return None
        if self._is_guess:
            state = (*state[:2], max(state[2], free))
        bit = 1 << self._first_bits[group] + self._use_counts[group] if group in self._tracked else 0
        placed = node.placed_count, node.placed_bits, node.tracked_bits | bit
        return _Node(state, is_visible, *placed, node.read_count, node.write_count, node.now, group=group)


def _hides_earlier_write(call: Call) -> bool:
    return call.op is not Op.APPEND and call.if_version is None and call.version_max is None


def _most_urgent(events: _Events, calls: Sequence[Call], blind: Sequence[bool]) -> int:
    """Returns the number of the blind delete that returns first, among the candidates. There must be one."""
    numbers = (number for number in _candidates(events) if blind[number])
    return min(numbers, key=lambda number: _return_of(calls[number]))


def _candidates(events: _Events) -> Iterator[int]:
    """Yields the number of each call that may go next."""
    position = events.following[0]
    while (number := events.call[position]) >= 0:
        yield number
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
