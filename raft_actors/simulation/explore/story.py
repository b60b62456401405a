"""The *story* of a failure: the user's calls to the store and the faults between them, in the order of time.

    0.009  task-2  jobs.py:15  queue('todo').get_nowait() -> 2
    0.020  task-2  jobs.py:16  ** is killed
    0.214  task-1  jobs.py:17  put('done/1', True) -> 4

It comes from one more run of the shrunk failure. Its times count from the start of the scenario, like those of a list.

How to read a line:

- `put('a', 1) -> 1800000000155016`: the call returned, here with the key's new version.
- `... begins`: the call is slow, or a fault or a nested call comes before its end. A later line shows its result.
- `... begins, and never returns`, `... raises Timeout (outcome unknown)`: the write may have taken effect, or may still
  do so.
- `enter lock('gpu')`, `exit transaction()`: a `with` block begins or ends.
- `** is killed`: a fault, at the line where the task was waiting.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any, Final, NamedTuple

from raft_actors.faults.fault_lists import NamedEntry
from raft_actors.faults.random_lists import Entry
from raft_actors.recording.schema import SKEW_CLOCK
from raft_actors.simulation.explore.report import effect_of
from raft_actors.simulation.explore.trial import Trial, TrialResult
from raft_actors.simulation.explore.user_calls import Moment, StepLog, StoryStep, Text
from raft_actors.simulation.places import Place
from raft_actors.simulation.simulation import Simulation
from raft_actors.simulation.timeline import SECOND_US

LINES_MAX: Final = 40
LINE_CHARS_MAX: Final = 200
LONG_CALL_S: Final = 0.05
"""A call that takes longer also gets a line for its beginning, as does one with a fault in its middle."""
COLUMNS: Final = ("began_s", "ended_s", "kind", "who", "file", "line", "what", "result", "error")


def run_and_log_calls(trial: Trial, record_dir: str | None) -> tuple[TrialResult, list[StoryStep]]:
    logs: list[StepLog] = []

    def observed(sim: Simulation[Any]) -> object:
        logs.append(log := StepLog(sim))
        _FaultNotes(sim, log).schedule(trial.faults)
        with log.noting_calls():
            return trial.scenario(sim)

    result = replace(trial, scenario=observed).run(record_dir)
    return result._replace(trial=trial), list(logs[0].steps.values())


class _FaultNotes:
    """Adds the faults to a log. Each note is an event just after the injector's own."""

    def __init__(self, sim: Simulation[Any], log: StepLog) -> None:
        self._sim = sim
        self._log = log
        self._started: set[str] = set()
        self._is_healed = False

    def schedule(self, faults: Sequence[Entry]) -> None:
        self._sim._time.on_process_start = self._note_start
        self._sim._ray.on_death = self._note_hit
        for entry in faults:
            self._sim._injector.on_heal = self._note_heal
            self._sim._time.after(round(entry[0] * SECOND_US), self._note_fault, entry)

    def _note(self, what: str, task: str | None = None, place: Place | None = None) -> None:
        self._log.begin(StoryStep(task, place, Text(what, what), is_fault=True))

    def _note_start(self, task: str) -> None:
        if task in self._started:
            self._note("starts again", task)
        self._started.add(task)

    def _note_hit(self, task: str, what: str) -> None:
        """A task or an actor that has left the user's code is shown with the function whose result it still holds."""
        process = self._sim._tasks[task].process
        place = process.waiting_place()
        if place is None and self._sim._ray.unsent_replies[process]:
            calls = (step for step in reversed(self._log.steps.values()) if step.is_remote and step.who == task)
            place = next((step.place for step in calls), None)  # after a failed argument, the function has not run
            what += ", before it has sent the result"
        self._note(what, task, place)

    def _note_heal(self) -> None:
        if not self._is_healed:
            self._is_healed = True
            self._note("heal() ends the faults")

    def _note_fault(self, entry: Entry) -> None:
        """The injector skips a fault after `heal`, and one that has no target."""
        fault, now_us = NamedEntry.of(entry), self._sim._time.now_us
        rows: list[Any] = self._sim._injector.faults()
        begun = [row for row in rows if row["t_start"] // 1000 == now_us and row["kind"] != SKEW_CLOCK]
        task = fault.arguments[0] if fault.method in ("kill", "pause") else None
        if task in self._sim._tasks:
            if not any(row["target"] == task and row["params"]["took_effect"] for row in begun):
                return
            what = "is killed" if fault.method == "kill" else f"is paused for {fault.length_s:g} s"
            self._note_hit(task, what)
            ending = "continues", task
        elif begun:
            self._note(effect_of(entry))
            ending = f"the fault that began at {fault.start_s:.3f} s ends", None
        else:
            return
        if fault.method != "kill":  # a microsecond early, to come before what the end of the fault lets happen
            self._sim._time.after(round(fault.length_s * SECOND_US) - 1, self._note_end, *ending)

    def _note_end(self, what: str, task: str | None) -> None:
        if not self._is_healed:
            self._note(what, task)


def frame_of(steps: Sequence[StoryStep]) -> Any:
    """Returns `Counterexample.story`, or None without pandas."""
    try:
        import pandas as pd  # noqa: PLC0415 - it is an extra
    except ImportError:
        return None
    rows = [
        (
            *(step.began.time_s, step.ended and step.ended.time_s, "fault" if step.is_fault else "call", step.who),
            *(step.place[:2] if step.place else (None, None)),
            *(text and text.full for text in (step.what, step.result, step.error)),
        )
        for step in steps
    ]
    return pd.DataFrame(rows, columns=list(COLUMNS)).astype({"began_s": float, "ended_s": float, "line": "Int64"})


class _Line(NamedTuple):
    moment: Moment
    who: str
    where: str
    what: str
    is_anchor: bool
    """Whether it tells of a fault, or of a call that never returns. A long story keeps the lines around those."""


def text_of(steps: Sequence[StoryStep]) -> str:
    """Returns the story's paragraph of the message."""
    faults = [step.began for step in steps if step.is_fault]
    lines = sorted(line for step in steps for line in _lines_of(step, faults))
    shown = _most_telling(lines)
    who_width = max((len(lines[at].who) for at in shown), default=0)
    where_width = max((len(lines[at].where) for at in shown), default=0)
    texts = []
    for is_shown, positions in groupby(range(len(lines)), shown.__contains__):
        if not is_shown:
            texts.append(f"{'...':>9}  {len(list(positions))} more")
            continue
        for (_, time_s), who, where, what, _ in (lines[at] for at in positions):
            text = f"{time_s:9.3f}  {who:{who_width}}  {where:{where_width}}  {what}"
            texts.append(text if len(text) <= LINE_CHARS_MAX else f"{text[:LINE_CHARS_MAX]}...")
    cut = "" if len(shown) == len(lines) else " (error.story has all of it)"
    return "\n".join([f"What happened{cut}:", *texts]) if lines else ""


def _lines_of(step: StoryStep, faults: Sequence[Moment]) -> Iterator[_Line]:
    """A call stands where it returns, since only then has it taken effect for certain."""
    where = "" if step.place is None else f"{os.path.basename(step.place.file)}:{step.place.line}"
    line, call = _Line(step.began, step.who or "", where, "", is_anchor=False), step.what.short
    if step.is_fault:
        yield line._replace(what=f"** {call}", is_anchor=True)
    elif step.ended is None:
        yield line._replace(what=f"{call} begins, and never returns", is_anchor=True)
    else:
        is_long = step.ended.time_s - step.began.time_s > LONG_CALL_S
        has_steps_inside = step.is_remote and step.ended.number > step.began.number + 1
        if is_long or has_steps_inside or any(step.began < fault < step.ended for fault in faults):
            yield line._replace(what=f"{call} begins")
        outcome = f" raises {step.error.short}" if step.error else f" -> {step.result.short}" if step.result else ""
        yield line._replace(moment=step.ended, what=call + (outcome or " returns" * step.is_remote))


def _most_telling(lines: Sequence[_Line]) -> set[int]:
    """Returns the positions of the lines to show: those near an anchor or the end. With the gaps, they fit."""
    if len(lines) <= LINES_MAX:
        return set(range(len(lines)))
    positions = list(_without_polls(lines))
    anchors = [rank for rank, at in enumerate(positions) if lines[at].is_anchor][:LINES_MAX]
    anchors.append(len(positions) - 1)
    shown = {len(lines) - 1}
    for rank in sorted(range(len(positions)), key=lambda rank: min(abs(rank - anchor) for anchor in anchors)):
        more = shown | {positions[rank]}
        gap_count = sum(at > 0 and at - 1 not in more for at in more)
        if len(more) + gap_count > LINES_MAX:
            break
        shown = more
    return shown | {at - 1 for at in shown if at == 1 or at - 2 in shown}  # a gap of one line would save nothing


def _without_polls(lines: Sequence[_Line]) -> Iterator[int]:
    """Skips each line that its caller has had before, with nothing new since. Polls would push out all other lines."""
    last_at: dict[tuple[str, str, str], int] = {}
    news_at: dict[str, int] = {}
    """By caller: the position of its latest line that was the first of its kind."""
    for at, line in enumerate(lines):
        if line.is_anchor:
            last_at.clear()
        if (key := (line.who, line.where, line.what)) not in last_at:
            news_at[line.who] = at
        if last_at.get(key, -1) < news_at[line.who]:
            yield at
        last_at[key] = at
