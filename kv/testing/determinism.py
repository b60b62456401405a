"""`assert_deterministic` tests a user's state machine without Ray.

Each run (machine_runs.py) has a new process, so that no global survives from another run, and a hang can be ended.
Answers are compared with the first run's. The runs add one possible cause at a time, so a difference names its cause.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Final

import cloudpickle

from raft_actors.client.timeouts import limit_s
from raft_actors.common.checks import TIME_LIMIT, checked
from raft_actors.common.clock import TimeLimit
from raft_actors.common.signatures import annotation_advice
from raft_actors.kv.errors import InvalidArgument
from raft_actors.kv.testing.machine_runs import LOADING, Answers, EntryStart, MachineOutcome, MachinePlan
from raft_actors.server.machine import StateMachine

PROGRAM: Final = (
    "import sys; sys.path[:] = sys.argv[3:]; from raft_actors.kv.testing.machine_runs import main; main(*sys.argv[1:3])"
)
NESTED: Final = "RAFT_ACTORS_IN_DETERMINISM_TEST"
"""Set in the other processes, so that importing the class's module cannot start processes without end."""
OTHER_MEMBERS: Final = (1, 2, 3, 4)
"""Several, because a small set often has the same order under two hash seeds."""
CLOCK_STEP_S: Final = 400 * 86_400 + 3_661
"""Changes the year, the month, the day, the hour, the minute and the second."""
CLOCK_STEPS: Final = (0, 1, -1, 65, -25)
"""By member: how far its clock is shifted. A date that the class compares with may be decades before or after today."""
SNAPSHOTS_MAX: Final = 30
"""Each restored instance applies all later commands, so a snapshot at every position would take quadratic time."""
ENTRY_MS: Final = 1000
"""The log time between two commands."""
TIMEOUT_S: Final = 120.0
SHOWN_BYTES: Final = 120

OTHER_PROCESS: Final = (
    "Use only the state and the command: sort a set before you iterate over it, avoid hash(), and let the caller put "
    "times, ids and random numbers into the command."
)
RESTORE: Final = (
    "Make snapshot() copy the whole state before its first yield, and make restore() set all of it, in the same order "
    "and with the same types."
)


class NotLoaded(AssertionError):
    """Another process could not load the class."""


class NotFinished(AssertionError):
    """The time is up, which may be the fault of a busy machine."""


@checked(timeout_s=TIME_LIMIT)
def assert_deterministic(
    state_machine: type[StateMachine],
    commands: Iterable[bytes],
    queries: Iterable[bytes] = (),
    *,
    timeout_s: float | None = TIMEOUT_S,
) -> None:
    """Asserts that a state machine gives the same answers in another process, after a query, and after a restore.

    The commands are applied in order, and all queries are asked before and after each command. This is repeated in
    eight processes, with different hash seeds, process ids, clocks and time zones. Snapshots are taken at up to 30
    positions, and restored in another process. Only answers are compared, never the bytes of snapshots. Ray is not
    needed. In a ninth process all commands share one index, and only have to be applied without an exception.

    The wall clock of `time` and `datetime` is shifted by up to 27 years back and 71 years forward. A class may read it,
    as long as no answer changes. Clocks in native code, such as SQLite's, differ only by about a second.

    Args:
        state_machine: The class, which may be defined in a module, a script, a test file or a function. The other
            processes import its module again, so your patches do not apply there.
        commands: The bytes for `apply`; at least one command.
        queries: The bytes for `query`. Together they should show the whole state. If a query raises, the exception's
            class is its answer.
        timeout_s: Seconds that the whole test may take. None: no limit.

    Raises:
        AssertionError: An answer differs, a method other than `query` raises, a result is not bytes, or the time is up.
            The message names the first such call.
        InvalidArgument: There is no command, or `state_machine` is not a class that can be pickled.
        TypeError: A command or a query is not bytes-like.

    Example:
        testing.assert_deterministic(Tally, commands=[b"5", b"2"], queries=[b""])
    """
    __tracebackhide__ = True
    plan = _plan(state_machine, commands, queries)
    runs = _Runs(state_machine.__name__, timeout_s)
    _compare_runs(runs, plan)
    in_one_entry = [plan.entries[0], *([] for _ in plan.commands[1:])]
    runs.run(replace(plan, entries=in_one_entry, queries_between=False))  # not compared: an answer may hold the index


def check_log(state_machine: type, commands: list[bytes], entries: list[list[EntryStart]]) -> None:
    """Like `assert_deterministic`, for commands in the entries that a group has given them."""
    plan = replace(_plan(state_machine, commands, ()), entries=entries)
    _compare_runs(_Runs(state_machine.__name__, TIMEOUT_S), plan)


def reject_in_other_process(call: str) -> None:
    if NESTED in os.environ:
        raise InvalidArgument(
            f"{call} is called while the class's module is imported: move the call into a test function"
        )


def _compare_runs(runs: _Runs, plan: MachinePlan) -> None:
    __tracebackhide__ = True
    first = runs.run(plan)
    expected, next_second = first.answers[0], TimeLimit(1)

    for member in OTHER_MEMBERS:
        if member == OTHER_MEMBERS[-1]:  # native code ignores the shifted clock, so let a real second pass
            time.sleep(min(next_second, runs.deadline).left_s)
        runs.compare(expected, runs.run(plan, member).answers[0], "in another process", OTHER_PROCESS)

    advice = "Do not change the state in query(), for example by reading a defaultdict."
    runs.compare(expected, first.repeated, "after a query", advice)
    if plan.queries:
        runs.compare(runs.run(replace(plan, queries_between=False)).answers[0], expected, "after a query", advice)

    # A member takes a snapshot only between two entries.
    between = [*(position for position in range(len(plan.commands)) if plan.entries[position]), len(plan.commands)]
    positions = frozenset(between[(len(between) - 1) * step // (SNAPSHOTS_MAX - 1)] for step in range(SNAPSHOTS_MAX))
    saved = runs.run(replace(plan, snapshot_at=positions))
    runs.compare(expected, saved.answers[0], "after a snapshot", "Do not change the state in snapshot().")
    restoring = replace(plan, restore_from=saved.snapshots)
    elsewhere = runs.run(restoring, OTHER_MEMBERS[0]).answers
    if any(answers.items() - expected.items() for answers in elsewhere.values()):
        # If a restore with the same hash seed and clock works, the state holds something of those.
        same = runs.run(replace(restoring, clock_start_s=saved.clock_start_s)).answers
        causes = (same, "", RESTORE), (elsewhere, " in another process", OTHER_PROCESS)
        for restored, where, advice in causes:
            for position, answers in restored.items():
                runs.compare(
                    expected, answers, f"after a restore of the snapshot of {position} commands{where}", advice
                )


def _plan(state_machine: object, commands: Iterable[bytes], queries: Iterable[bytes]) -> MachinePlan:
    reject_in_other_process("assert_deterministic")
    if not isinstance(state_machine, type):
        raise InvalidArgument(f"state_machine={state_machine!r:.80} is not a class: pass the class, not an instance")
    try:
        pickled = cloudpickle.dumps(state_machine)
    except Exception as failure:  # an object's own `__reduce__` may raise anything
        raise InvalidArgument(
            f"{state_machine.__name__} cannot be sent to another process ({failure}): "
            + (annotation_advice(failure) or "create such objects in __init__")
        ) from failure
    modules = {
        name for each in state_machine.__mro__ for name in accumulate(each.__module__.split("."), "{}.{}".format)
    }
    all_commands = _all_bytes("commands", commands)
    plan = MachinePlan(
        pickled_class=pickled,
        module_files={name: getattr(sys.modules.get(name), "__file__", None) for name in modules},
        commands=all_commands,
        entries=[[EntryStart(index, index * ENTRY_MS)] for index in range(1, len(all_commands) + 1)],
        queries=_all_bytes("queries", queries),
    )
    if not plan.commands:
        raise InvalidArgument("commands is empty, so nothing would be tested: pass at least one command")
    return plan


def _all_bytes(name: str, values: Iterable[bytes]) -> list[bytes]:
    if isinstance(values, bytes | str):
        raise TypeError(f"{name} must be a list of bytes, not one value: put the value in a list")
    try:
        return [bytes(memoryview(each)) for each in values]
    except TypeError as failure:
        raise TypeError(f"{name} must be a list of bytes ({failure}): encode each value") from failure


class _Runs:
    """Runs the subprocesses for a call of `assert_deterministic`. All subprocesses share that call's deadline."""

    def __init__(self, name: str, timeout_s: float | None) -> None:
        self._name = name
        self._timeout_s = limit_s(timeout_s)
        self.deadline = TimeLimit(self._timeout_s)

    def run(self, plan: MachinePlan, member: int = 0) -> MachineOutcome:
        """`member` selects the hash seed, the clock and the time zone. The seeds are fixed, so a failure repeats."""
        __tracebackhide__ = True
        # The two time zones are 26 hours apart, and so never have the same date.
        variables = {"PYTHONHASHSEED": str(member + 1), "TZ": "EAST-14" if member % 2 else "WEST+12"}
        with tempfile.TemporaryDirectory(prefix="raft-actors-") as folder:
            plan_file, outcome_file = Path(folder, "plan"), Path(folder, "outcome")
            plan_file.write_bytes(pickle.dumps(replace(plan, clock_offset_s=CLOCK_STEPS[member] * CLOCK_STEP_S)))
            try:
                ended = subprocess.run(
                    [sys.executable, "-u", "-c", PROGRAM, plan_file, outcome_file, *sys.path],
                    env={**os.environ, **variables, NESTED: "1"},
                    stdin=subprocess.DEVNULL,
                    timeout=self.deadline.left_s,
                    check=False,
                )
            except subprocess.TimeoutExpired:
                raise NotFinished(
                    f"the test of {self._name} did not end within {self._timeout_s:g} s: look for a method that hangs, "
                    "or pass a larger timeout_s"
                ) from None
            if ended.returncode or not outcome_file.exists():
                raise AssertionError(
                    f"the process that ran {self._name} exited early, with code {ended.returncode}: see its output"
                )
            outcome: MachineOutcome = pickle.loads(outcome_file.read_bytes())
        if outcome.failure is not None:
            kind = NotLoaded if outcome.failure.startswith(LOADING) else AssertionError
            raise kind(f"{self._name} would stop a member, because {outcome.failure}")
        return outcome

    def compare(self, expected: Answers, found: Answers, when: str, advice: str) -> None:
        """Compares the calls that both runs have made, and shows the first answer that differs."""
        __tracebackhide__ = True
        for step, answer in found.items():
            if expected.get(step, answer) != answer:
                texts = [repr(expected[step]), repr(answer)]
                begin = max(0, len(os.path.commonprefix(texts)) - SHOWN_BYTES // 2)  # noqa: RUF071 - not paths
                one, other = (("..." if begin else "") + text[begin : begin + SHOWN_BYTES] for text in texts)
                raise AssertionError(
                    f"{self._name} answers differently {when}.\n{step}: expected {one}, got {other}\n{advice}"
                )
