"""Decides whether the plain class could have produced a history. It uses neither the product nor pickle.

A history is a list of epochs, each the life of one durable object. It is accepted if each epoch has a *cut*, a moment
between two callbacks of the event loop, such that:

1. The plain object, given the epoch's calls and ticks in the same order, gives every answer of the epoch: the same
   types, order and aliases, or the same exception. Whenever the store has answered all requests, exactly those calls
   are answered that have ended in the plain object. So a call that hangs, or waits longer than it would, is an error.
2. The next epoch continues with the plain object as it was at the cut. Its open calls vanish without running their
   `finally` blocks, their locks are free, and nothing else about it changes.
3. Every answered call has ended before the cut, and no exclusive call is open at the cut.
4. A repeated call that had changed the state before the cut does not run again. It gives its first answer if it had
   ended, and raises `kv.Interrupted` if it was open. Child tasks are part of their call.
5. A repeated call that had not changed the state runs again, or gives its first answer. It does not raise
   `kv.Interrupted`. A `kv.once` call that had returned never runs again.
6. A call fails with another error of the library only after the store has rejected a commit, and then it had not
   changed the state before the cut.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import copy
import inspect
import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeAlias

from tests.support.addons.differential.fingerprint import fingerprint, handed_over, state_of
from tests.support.addons.differential.loop import SteppedLoop
from tests.support.addons.differential.subjects import Subject

INTERRUPTED: Final = ("interrupted",)
NOT_DONE: Final = ("not done",)
Answer: TypeAlias = tuple[Any, ...]

_call: contextvars.ContextVar[Run | None] = contextvars.ContextVar("plain call", default=None)


def returned(result: object) -> Answer:
    return "returned", result if type(result) is str else fingerprint(result)


def raised(error: BaseException) -> Answer:
    return "raised", fingerprint(error)


class Call(NamedTuple):
    """A call arrives. A repeat has the same number."""

    number: int
    method: str
    arguments: tuple[Any, ...]


@dataclass(frozen=True)
class Tick:
    """One second passes."""


class Idle(NamedTuple):
    """Nothing is left to do, and these calls of the epoch are answered."""

    answered: frozenset[int]


class Carried(NamedTuple):
    """The object was built again after a rejected commit. These calls were open, and may run in any order."""

    calls: tuple[Call, ...]


@dataclass
class Epoch:
    events: list[Call | Tick | Idle | Carried] = field(default_factory=list)
    answers: dict[int, Answer] = field(default_factory=dict)


class Mismatch(Exception):
    pass


@dataclass(eq=False)
class Run:
    """One execution of a method's body."""

    is_exclusive: bool
    answer: Answer | None = None
    changes: list[list[Any]] = field(default_factory=list)
    """[before, after] for each stretch in which nothing else changed the state."""

    @property
    def has_changed(self) -> bool:
        return any(before != after for before, after in self.changes)


class Choices:
    """One path through the decisions that the rules leave open."""

    def __init__(self, path: Sequence[int] = ()) -> None:
        self._given = deque(path)
        self.made: list[tuple[int, int]] = []

    def pick(self, options: Sequence[Any]) -> Any:
        self.made.append((self._given.popleft() if self._given else 0, len(options)))
        return options[self.made[-1][0]]

    def path(self) -> list[int]:
        return [chosen for chosen, _ in self.made]

    def following(self) -> Choices | None:
        for at, (chosen, count) in reversed(list(enumerate(self.made))):
            if chosen + 1 < count:
                return Choices([*self.path()[:at], chosen + 1])
        return None


class PlainWorld:
    """The plain object, through all epochs."""

    def __init__(self, subject: Subject) -> None:
        self._subject = subject
        self._loops = [SteppedLoop()]
        with self._loops[-1].running():
            self._actor = subject.plain(*subject.constructor_arguments(is_durable=False))
        self._state = self._look()
        self._runs: dict[Any, Run] = {}
        """The last run of each call, by its number or its `kv.once` id."""
        self._last_writer: Run | None = None
        self._held: list[asyncio.Handle] = []
        """The steps that wait for the end of an exclusive call."""

    def dispose(self) -> None:
        self._loops[-1]._ready += self._held
        for loop in self._loops:
            loop.dispose()

    def _look(self) -> Any:
        return state_of(self._actor, self._subject.transient + self._subject.ignored)

    def play(self, epoch: Epoch, choices: Choices) -> Iterator[bool]:
        """Yields at each moment whether the cut may be there. Raises `Mismatch`."""
        self._epoch, self._choices = epoch, choices
        self._present: dict[int, Run] = {}
        self._exclusive: Run | None = None
        self._is_news = True
        yield self._may_cut()
        yield from self._settle()
        for event in epoch.events:
            match event:
                case Call():
                    self._arrive(event)
                case Tick():
                    self._loops[-1].tick()
                case Carried(calls):
                    is_one_by_one = choices.pick((False, True))
                    for call in choices.pick(list(itertools.permutations(calls))):
                        self._arrive(call)
                        if is_one_by_one:
                            yield from self._settle()
                case Idle(answered):
                    ended = {number for number, run in self._present.items() if run.answer is not None}
                    if answered - ended or (ended - answered and self._exclusive is None):
                        raise Mismatch(f"answered are {sorted(answered)}, and in the plain class {sorted(ended)}")
            self._is_news |= isinstance(event, Call | Carried)
            yield self._may_cut()
            yield from self._settle()
        for number, answer in epoch.answers.items():
            expected = self._present[number].answer if number in self._present else None
            if answer not in (expected, NOT_DONE):
                raise Mismatch(f"call {number} gave\n    {answer}\nand in the plain class\n    {expected}")

    def _may_cut(self) -> bool:
        if self._exclusive is not None or not self._is_news:
            return False
        self._is_news = False  # a later moment at which all is the same would be the same cut
        for number, answer in self._epoch.answers.items():
            run = self._present.get(number)
            if answer == NOT_DONE:
                if run is not None and run.has_changed:
                    return False
            elif run is None or run.answer is None:
                return False
        return True

    def _arrive(self, call: Call) -> None:
        is_once = call.method in self._subject.once
        identity = (call.method, call.arguments) if is_once else call.number
        run = earlier = self._runs.get(identity)
        if run is None or not self._is_remembered(run, is_once):
            run = self._runs[identity] = Run(call.method in self._subject.exclusive)
            context = contextvars.copy_context()
            context.run(_call.set, run)
            self._loops[-1].create_task(self._body(run, call), context=context)
        run.answer = INTERRUPTED if run.answer is None and run is earlier else run.answer
        self._present[call.number] = run

    def _is_remembered(self, run: Run, is_once: bool) -> bool:
        if run.has_changed or run.answer == INTERRUPTED:
            return True
        if run.answer is None:  # a change that the call itself has reverted may have been committed
            return bool(run.changes) and self._choices.pick((False, True))
        return (is_once and run.answer[0] == "returned") or self._choices.pick((False, True))

    async def _body(self, run: Run, call: Call) -> None:
        if run.is_exclusive:
            self._exclusive = run
        try:
            result = getattr(self._actor, call.method)(*copy.deepcopy(call.arguments))
            answer = returned(await result if inspect.isawaitable(result) else result)
        except Exception as error:
            answer = raised(error)
        run.answer, self._is_news = answer, True
        if run.is_exclusive:
            self._exclusive = None

    def _settle(self) -> Iterator[bool]:
        loop = self._loops[-1]
        while loop._ready or (self._held and self._exclusive is None):
            if self._held and self._exclusive is None:  # the order of the calls that have waited is not promised
                self._held.remove(handle := self._choices.pick(self._held))
            else:
                handle = loop._ready.popleft()
            run = handle._context.get(_call)
            is_task_step = isinstance(getattr(handle._callback, "__self__", None), asyncio.Task)
            if self._exclusive not in (None, run) and is_task_step:
                self._held.append(handle)
                continue
            loop.run_one(handle)
            if (state := self._look()) != self._state:
                if run is not None and run is self._last_writer:
                    run.changes[-1][1] = state
                elif run is not None:
                    run.changes.append([self._state, state])
                self._state, self._last_writer, self._is_news = state, run, True
            yield self._may_cut()

    def crash(self) -> None:
        self._loops[-1]._ready += self._held
        self._held = []
        self._loops.append(SteppedLoop())
        self._last_writer = None
        for each in getattr(self._actor, "__dict__", {}).values():
            for primitive in each.values() if isinstance(each, dict) else [each]:
                _remove_waiters(primitive)
        if hasattr(self._actor, "_after_crash"):
            with self._loops[-1].running():
                self._actor._after_crash()
        assert self._look() == self._state


def _remove_waiters(primitive: Any) -> None:
    if isinstance(primitive, asyncio.Queue):
        primitive._getters, primitive._putters, primitive._loop = deque(), deque(), None
        _remove_waiters(primitive._finished)
    elif isinstance(primitive, asyncio.Lock | asyncio.Condition | asyncio.Event | asyncio.Semaphore):
        if isinstance(primitive, asyncio.Semaphore):
            primitive._value += handed_over(primitive)
        if isinstance(primitive, asyncio.Lock):
            primitive._locked = False
        primitive._waiters, primitive._loop = deque(), None


def check(subject: Subject, history: Sequence[Epoch]) -> None:
    """Raises `AssertionError` with the history, and the mismatch of the explanation that came furthest."""
    mismatches: dict[int, str] = {}
    if not _explain(subject, history, [], mismatches):
        furthest = max(mismatches)
        lines = [f"{subject} differs from the plain class in epoch {furthest}: {mismatches[furthest]}"]
        for number, epoch in enumerate(history[: furthest + 1]):
            lines.append(f"epoch {number}")
            for event in epoch.events:
                calls = [event] if isinstance(event, Call) else event.calls if isinstance(event, Carried) else []
                lines.append(f"  {event} {' '.join(f'-> {epoch.answers.get(each.number)}' for each in calls):.300}")
        raise AssertionError("\n".join(lines))


def _explain(
    subject: Subject, history: Sequence[Epoch], past: list[tuple[list[int], int]], mismatches: dict[int, str]
) -> bool:
    """Searches depth first. `past`: the choices and the cut of each earlier epoch, which are played again."""
    choices: Choices | None = Choices()
    while choices is not None:
        cuts: list[int] = []
        with _world_after(subject, history, past) as world:
            try:
                cuts = [at for at, may_cut in enumerate(world.play(history[len(past)], choices)) if may_cut]
                if len(past) + 1 == len(history):
                    return True
                if not cuts:
                    raise Mismatch("no moment has the changes of all answered calls, and none of a call that failed")
            except Mismatch as mismatch:
                mismatches.setdefault(len(past), str(mismatch))
        if any(_explain(subject, history, [*past, (choices.path(), cut)], mismatches) for cut in cuts):
            return True
        choices = choices.following()
    return False


@contextlib.contextmanager
def _world_after(subject: Subject, history: Sequence[Epoch], past: list[tuple[list[int], int]]) -> Iterator[PlainWorld]:
    world = PlainWorld(subject)
    try:
        for epoch, (path, cut) in zip(history, past, strict=False):
            next(itertools.islice(world.play(epoch, Choices(path)), cut, None))
            world.crash()
        yield world
    finally:
        world.dispose()
