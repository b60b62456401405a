"""Describes a failure that `explore` has found: what failed, the faults in words, and the code that repeats it."""

from __future__ import annotations

import dataclasses
import linecache
import os
import textwrap
from collections.abc import Mapping
from typing import Any, Final

from raft_actors.core.rules import Rules
from raft_actors.errors import OperationError, PeerFailed, SafetyViolation, TimeLimitReached
from raft_actors.faults.fault_lists import NamedEntry
from raft_actors.faults.model.rules import ROLES
from raft_actors.faults.random_lists import Entry
from raft_actors.kv.errors import LeaseEnded, NotHeld
from raft_actors.simulation.explore.trial import AFTERMATH_S, Trial, TrialResult, origin
from raft_actors.simulation.own_rules import TO_WATCH
from raft_actors.simulation.tasks.retries import USED_UP

FAULTS_SHOWN_MAX: Final = 4
ERROR_LINES_MAX: Final = 2
WAITS_SHOWN_MAX: Final = 6
LINE_CHARS_MAX: Final = 400
CALLS_MAY_FAIL: Final = (
    "Calls may fail under faults. To allow for that, catch raft_actors.OperationError: a write whose `outcome` is "
    '"unknown" may still take effect. Or let the calls wait: use kv.connect(name, timeout_s=None) in a task, and '
    "sim.connect(timeout_s=None) in the scenario. Call sim.faults.heal() before the final checks."
)
LEASES_MAY_END: Final = (
    "A pause or a cut can outlast a lease, even with timeout_s=None. Catch raft_actors.OperationError around the "
    "block that holds the lease, and do the work again."
)
MAY_NEED_MORE_TIME: Final = (
    "If the scenario is only long, pass a larger time_limit_s to explore. It then limits every run, so leave time for "
    "the faults too, as in time_limit_s=3600."
)
IN_THE_STORY: Final = (
    "The violation is at {:,.3f} s after the scenario's start, from which the faults and calls above count. Its own "
    "message and error.run count from the members' start."
)
ONLY_SIMULATED: Final = "This can happen on Ray too, but only a simulation can aim a kill or a pause at a task."
MAY_NEED_A_PATCH: Final = (
    "The other processes import the class's module again. If the class needs a patch of your test, pass "
    "check_determinism=False."
)
NO_STORY: Final = (
    "The calls are not listed, because the run went differently while they were noted. Noting takes the repr of each "
    "argument and result, and wraps the clients' methods."
)
DOES_NOT_REPEAT: Final = (
    "The scenario does not repeat itself: a second run with the same seed and faults went differently, so nothing was "
    "shrunk. Use no real clock, no unseeded random numbers, and no state that outlives a run."
)


def format_report(result: TrialResult, run_number: int, fault_count: int, story: str, *, repeats: bool) -> str:
    """`run_number` is the number of the run that failed first, and `fault_count` the number of its faults."""
    faults = result.trial.faults
    if not repeats:
        headline = f"run {run_number} failed, but not in the same way again"
    elif faults:
        headline = f"run {run_number} failed, and still does with {len(faults)} of its {fault_count} faults"
    else:
        headline = "the scenario fails without any fault"
    paragraphs = [headline, _what_failed(result)]
    if faults:
        lines = [f"  {_as_it_went(each, result)}" for each in faults[:FAULTS_SHOWN_MAX]]
        if len(faults) > FAULTS_SHOWN_MAX:
            lines.append(f"  and {len(faults) - FAULTS_SHOWN_MAX} more")
        if any(map(_hits_task, faults)):
            lines.append(ONLY_SIMULATED)
        paragraphs.append("\n".join(["The faults:", *lines]))
    paragraphs += [story] if story else []
    paragraphs += _advice(result) if repeats else [DOES_NOT_REPEAT]
    paragraphs.append(f"{'To repeat it' if repeats else 'That run'}:\n{code_of(result).rstrip()}")
    return "\n\n".join(paragraphs)


def message_of_flaw(flaw: AssertionError, code: str) -> str:
    """`flaw` is the failure of the checks in machine_check.py."""
    headline = "the first run's commands fail when each member has its own process, as on Ray"
    return "\n\n".join([headline, str(flaw).rstrip(), MAY_NEED_A_PATCH, f"To repeat it:\n{code.rstrip()}"])


def _what_failed(result: TrialResult) -> str:
    """A stopped member comes first, because it may be the reason for the scenario's error."""
    assert result.error is not None, "only a failure is reported"
    (error, place), lines = origin(result.error), []
    if (stopped := result.member_failure) is not None:
        lines += _error_lines(stopped)
        if stopped.__cause__ is not None:
            lines += _error_lines(stopped.__cause__)
    is_only_the_member = isinstance(error, PeerFailed) and stopped is not None
    if not is_only_the_member:
        lines += _error_lines(error)
    for note in getattr(error, "__notes__", [])[:1]:  # on Ray's error, it says which process has died, and why
        lines += [note] if type(error).__module__ == "ray.exceptions" or note.endswith(USED_UP) else []
    if place is not None:
        source = linecache.getline(place.file, place.line).strip()
        where = f"  in {place.function} ({os.path.basename(place.file)}:{place.line})"
        lines.append(f"{where}: {source}" if source else where)
    return "\n".join(lines)


def _error_lines(error: BaseException) -> list[str]:
    text = f"{type(error).__name__}: {error}".removesuffix(": ")
    lines = text.splitlines()[:ERROR_LINES_MAX]
    return [line if len(line) <= LINE_CHARS_MAX else f"{line[:LINE_CHARS_MAX]}..." for line in lines]


def _advice(result: TrialResult) -> list[str]:
    error = None if result.error is None or result.member_failure is not None else origin(result.error)[0]
    if isinstance(error, OperationError) and result.trial.faults:
        return [LEASES_MAY_END if isinstance(error, LeaseEnded | NotHeld) else CALLS_MAY_FAIL]
    if isinstance(error, SafetyViolation):
        return [IN_THE_STORY.format(error.at_s - result.began_s), TO_WATCH.format(error.at_s)]
    if isinstance(error, TimeLimitReached):  # its notes say where the tasks and the coroutines wait
        return ["\n".join([*getattr(error, "__notes__", [])[:WAITS_SHOWN_MAX], MAY_NEED_MORE_TIME])]
    return []


def _hits_task(entry: Entry) -> bool:
    """The lists name the members by their roles, and a plain client has no process to hit."""
    call = NamedEntry.of(entry)
    return call.method in ("kill", "pause") and call.arguments[0] not in ROLES


def _as_it_went(entry: Entry, result: TrialResult) -> str:
    """A task or an actor without retries does not restart."""
    task = result.sim._tasks.get(NamedEntry.of(entry).arguments[0]) if _hits_task(entry) else None
    has_stayed_dead = task is not None and task.cause_of_death.endswith(USED_UP)
    return _in_words(entry).replace("and restarts", "and runs out of retries") if has_stayed_dead else _in_words(entry)


def _in_words(entry: Entry) -> str:
    call = NamedEntry.of(entry)
    is_instant = call.method == "kill" and not call.keywords
    return f"at {call.start_s:.10g} s{'' if is_instant else f', for {call.length_s:g} s'}: {effect_of(entry)}"


def effect_of(entry: Entry) -> str:
    """Describes one of the faults that a search draws."""
    call = NamedEntry.of(entry)
    node = call.arguments[0] if call.arguments else None
    who = f"the {node}" if node in ROLES else f"{'task' if _hits_task(entry) else 'client'} {node!r}"
    match call.method:
        case "kill" if call.keywords:
            what = f"{who} is killed, and stays down"
        case "kill":
            what = f"{who} is killed, and restarts"
        case "isolate":
            what = f"{who} is cut off, and the messages {'arrive afterwards' if call.keywords['held'] else 'are lost'}"
        case "drop" if "dst" in call.keywords:
            what = f"the replies to client {call.keywords['dst']!r} are lost"
        case "drop":
            what = f"{100 * call.keywords['request']:g} % of all messages are lost"
        case "pause":
            what = f"{who} is paused"
        case "slow_disk":
            what = f"{who}'s disk takes {call.arguments[1]} ms for each sync"
        case "partition":
            what = f"the members {node} are cut off from {call.arguments[1]}, but not from the clients"
        case _:
            effect = "arrive twice" if call.method == "duplicate" else "are overtaken"
            what = f"{100 * call.arguments[0]:g} % of all messages {effect}"
    return what


def code_of(result: TrialResult) -> str:
    """Returns source that does what `Trial.run` has done, in the module of the scenario."""
    trial = result.trial
    seeding = f"import random\nrandom.seed({trial.seed})\n" if result.has_drawn else ""
    body = [f"{_name_of(trial)}(sim)", *([f"sim.sleep({AFTERMATH_S:g})"] if trial.has_aftermath else [])]
    if 1 < len(trial.faults) <= FAULTS_SHOWN_MAX:
        body[:0] = ["sim.faults.play([", *(f"    {each!r}," for each in trial.faults), "])"]
    elif trial.faults:
        body.insert(0, f"sim.faults.play({list(trial.faults)!r})")
    block = textwrap.indent("\n".join(body), "    ")
    return f"import raft_actors\n{seeding}with raft_actors.simulate({_keywords(trial.arguments)}) as sim:\n{block}\n"


def code_of_search(calm: Trial, seed: int) -> str:
    """Returns source that repeats the first run of a search with this seed, and the checks that follow it."""
    arguments = _keywords({"runs": 1, "seed": seed, **calm.options})
    return f"import raft_actors\nraft_actors.explore({_name_of(calm)}, {arguments})\n"


def _name_of(trial: Trial) -> str:
    name: str = getattr(trial.scenario, "__qualname__", "")
    return name if name.isidentifier() else "scenario"


def _keywords(arguments: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={_source_of(value)}" for name, value in arguments.items())


def _source_of(value: Any) -> str:
    """Writes an argument of `simulate`. A class of settings gets only the fields that differ from their defaults."""
    if isinstance(value, type):
        return value.__qualname__.rpartition("<locals>.")[2]
    if isinstance(value, Rules):  # the repr of a dataclass begins with the function that has defined it
        source = repr(value).replace(type(value).__qualname__, type(value).__name__, 1)
        return f"raft_actors.{source}" if type(value) is Rules else source
    if not dataclasses.is_dataclass(value):
        return "float('inf')" if value == float("inf") else repr(value)
    kind: Any = type(value)
    default, names = kind(), [field.name for field in dataclasses.fields(kind) if field.init]
    changed = {name: getattr(value, name) for name in names if getattr(value, name) != getattr(default, name)}
    package = "raft_actors.kv" if kind.__module__.startswith("raft_actors.kv.") else "raft_actors"
    return f"{package}.{kind.__name__}({', '.join(f'{name}={_source_of(each)}' for name, each in changed.items())})"
