"""One run of a user's state machine, in a process that `assert_deterministic` (determinism.py) has started."""

from __future__ import annotations

import importlib.util
import os
import pickle
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors.kv.testing.shifted_clock import shift_clock
from raft_actors.server.machine import BatchMachine, create_machine

Answers: TypeAlias = dict[str, bytes | str]
"""By the description of a call: its result, or the class of the exception that a query raised."""

LOADING: Final = "loading the class"


class EntryStart(NamedTuple):
    """The arguments of a state machine's `begin_entry`."""

    log_index: int
    stamp_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePlan:
    """What one process does. A *position* is a number of commands that have been applied."""

    pickled_class: bytes
    module_files: dict[str, str | None]
    commands: list[bytes]
    entries: list[list[EntryStart]]
    """By position: the log entries that begin before the next command. None does if it shares the entry before."""
    queries: list[bytes]
    queries_between: bool = True
    """Whether the queries are asked at every position, or only at the end."""
    snapshot_at: frozenset[int] = frozenset()
    restore_from: dict[int, bytes] = field(default_factory=dict)
    """By position: a snapshot from which a new instance continues. If empty, one instance applies all commands."""
    clock_offset_s: int = 0
    clock_start_s: float | None = None
    """What the clock shows once the class is loaded, however long its imports take."""


@dataclass(slots=True)
class MachineOutcome:
    """What one process has seen."""

    answers: dict[int, Answers] = field(default_factory=dict)
    """By the position at which the instance began."""
    repeated: Answers = field(default_factory=dict)
    """The answers to the queries when they were asked a second time."""
    snapshots: dict[int, bytes] = field(default_factory=dict)
    failure: str | None = None
    clock_start_s: float = 0.0


class _Run:
    def __init__(self, plan: MachinePlan) -> None:
        self._plan = plan
        self._other_thread = ThreadPoolExecutor(1)
        self.outcome = MachineOutcome()
        self.step = LOADING

    def execute(self, set_clock: Callable[[float], None]) -> None:
        source = pickle.loads(self._plan.pickled_class)
        if self._plan.clock_start_s is not None:
            set_clock(self._plan.clock_start_s)
        self.outcome.clock_start_s = time.time()
        # The fullest snapshot comes first. Otherwise earlier instances could refill a global that the snapshot lacks.
        for position in sorted(self._plan.restore_from, reverse=True) or [0]:
            # As in a member, the instance is created and restored in one thread, and used in another.
            self.step = "the constructor"
            machine = create_machine(source, b"")
            if (snapshot := self._plan.restore_from.get(position)) is not None:
                self.step = f"restore() after {position} commands"
                machine.restore(_split(snapshot))
            self._other_thread.submit(self._continue, machine, position).result()

    def _continue(self, machine: Any, first: int) -> None:
        plan = self._plan
        answers = self.outcome.answers[first] = {}
        batches = BatchMachine(machine)
        for position in range(first, len(plan.commands) + 1):
            is_end = position == len(plan.commands)
            if plan.queries_between or is_end:
                answers |= self._ask(machine, position)
                self.outcome.repeated |= self._ask(machine, position)
            # As in a member, a command is applied between a snapshot's first fragment and the others.
            fragments = _fragments(machine) if position in plan.snapshot_at else iter(())
            snapshot_step = f"snapshot() after {position} commands"
            head = self._call(snapshot_step, b"".join, islice(fragments, 1))
            if not is_end:
                step = f"commands[{position}] = {plan.commands[position]!r:.80}"
                if not plan.entries[position]:
                    step += " (commands can share an index, as here: for a unique id, keep a counter in the state)"
                for entry in plan.entries[position]:
                    self._call(step, batches.begin_entry, *entry)
                answers[step] = self._call(step, _apply, batches, plan.commands[position])
            if position in plan.snapshot_at:
                self.outcome.snapshots[position] = head + self._call(snapshot_step, b"".join, fragments)

    def _ask(self, machine: Any, position: int) -> Answers:
        answers: Answers = {}
        for number, query in enumerate(self._plan.queries):
            step = f"queries[{number}] = {query!r:.80} after {position} commands"
            answers[step] = self._call(step, _query, machine, query)
        return answers

    def _call[T](self, step: str, function: Callable[..., T], *arguments: Any) -> T:
        """Notes the step, for the report of an exception."""
        self.step = step
        return function(*arguments)


def _apply(batches: BatchMachine, command: bytes) -> bytes:
    [result] = batches.apply_batch([command])
    return _bytes(result)


def _query(machine: Any, query: bytes) -> bytes | str:
    try:
        answer = machine.query(query)
    except Exception as failure:  # this fails only the query, so it is an answer like any other
        return f"raised {type(failure).__name__}"
    return _bytes(answer)


def _fragments(machine: Any) -> Iterator[bytes]:
    yield from map(_bytes, machine.snapshot())


def _bytes(result: object) -> bytes:
    if type(result) is not bytes:
        raise TypeError(f"a state machine must return bytes, not {type(result).__name__}: encode the result")
    return result


def _split(snapshot: bytes) -> Iterator[memoryview]:
    """Yields chunks of 1, 2, 4, ... bytes, because a member does not keep the fragments' boundaries."""
    for power in range(len(snapshot).bit_length()):
        yield memoryview(snapshot)[2**power - 1 : 2 ** (power + 1) - 1]


@dataclass(frozen=True, slots=True)
class _ModuleFinder:
    """Finds the caller's modules that are not on the import path, such as a test file that pytest has loaded."""

    files: dict[str, str | None]

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if file := self.files.get(name):
            return importlib.util.spec_from_file_location(name, file)
        return ModuleSpec(name, None, is_package=True) if name in self.files else None


def main(plan_file: str, outcome_file: str) -> None:
    """Runs a pickled `MachinePlan`, writes the pickled `MachineOutcome`, and ends the process."""
    plan: MachinePlan = pickle.loads(Path(plan_file).read_bytes())
    sys.meta_path.append(_ModuleFinder(plan.module_files))
    set_clock = shift_clock(plan.clock_offset_s)
    run = _Run(plan)
    try:
        run.execute(set_clock)
    except BaseException:
        run.outcome.failure = f"{run.step} raised an exception:\n{traceback.format_exc()}"
    Path(outcome_file).write_bytes(pickle.dumps(run.outcome))
    os._exit(0)  # does not wait for threads that the class has started
