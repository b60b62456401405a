"""The logic of `assert_survives_crashes`: which runs of the user's scenario are made, and whether the test passes.

1. Run the plain class, without `@kv.durable`. Its result is the *reference*, which all other runs must return.
2. Run the durable class without a crash. That lists the *crash points*, such as "after commit 3". If the plain class
   could not run, this result is the reference.
3. Run once for each crash point, or for a sample of them.

Before a difference is blamed on the class, the reference runs again, in case the scenario is not deterministic.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import chain, zip_longest
from typing import Final, NamedTuple, Protocol

from raft_actors.addons.durable_actors.survival.driver import ScenarioEnding
from raft_actors.addons.durable_actors.survival.failure import CrashFailureKind, CrashTestFailed
from raft_actors.addons.durable_actors.survival.monitor import CrashPoint, RunNotes, listed
from raft_actors.addons.durable_actors.survival.values import changed_attributes, first_difference
from raft_actors.addons.durable_actors.wrapping.wrappers import SETTINGS

REFERENCE_REPEATS: Final = 2
"""How often the reference runs again before a difference is blamed on the class."""
ATTRIBUTES_SHOWN: Final = 5
REPEATED_CALL_ADVICE: Final = (
    "If a retry has repeated a call to another actor, make that actor an entity, and call it with kv.send. Or mark its "
    "method with @kv.once, and build the id from ray.get_runtime_context().get_task_id() and a number for each call "
    "that the task makes."
)
ORDER_ADVICE: Final = (
    "Ray may retry overlapping calls in another order, so the scenario's result must not depend on their order: sort "
    "what you return, or wait for each call before you send the next."
)


class ScenarioRun(NamedTuple):
    """One run, as the scenario and the monitor have seen it."""

    ending: ScenarioEnding
    notes: RunNotes


class MakeRun(Protocol):
    """Runs the scenario on a new actor with an empty store."""

    def __call__(self, *, is_plain: bool, crash_at: CrashPoint | None) -> ScenarioRun: ...


def sample_points(points: list[CrashPoint], count: int | None, seed: int) -> list[CrashPoint]:
    """Draws from each kind of point in turn, or the reads of a polling loop would crowd out the commits."""
    chance = random.Random(seed)
    kinds = [[x for x in points if x.moment == moment] for moment in sorted({x.moment for x in points})]
    drawn = chain.from_iterable(zip_longest(*(chance.sample(kind, len(kind)) for kind in kinds)))
    chosen = set([point for point in drawn if point is not None][:count])
    return [point for point in points if point in chosen]


class CrashTest:
    """The runs of one call of `assert_survives_crashes`. Its methods raise `CrashTestFailed`."""

    def __init__(self, cls: type, run: MakeRun, on_progress: Callable[[str], object], *, allow_interrupted: bool):
        self._cls, self._make_run, self._on_progress = cls, run, on_progress
        self._allow_interrupted = allow_interrupted
        self._references: list[ScenarioRun] = []
        """The reference, and the runs without a crash that agree with it."""
        self._is_reference_plain = False
        self._warnings: set[str] = set()

    def run_plain(self) -> None:
        """Makes the plain class the reference, if it can run."""
        run = self._run("the plain class", is_plain=True)
        if run.notes.needs_decorator:
            self._say("the class uses kv.atomic, kv.enqueue or kv.send, so the durable class is the reference")
        elif run.ending.kind != "returned" and hasattr(self._cls, "__setstate__"):
            self._say("that run has failed, perhaps for lack of __setstate__, so the durable class is the reference")
        else:
            self._check(run, "without kv.durable, and without a crash")
            self._references, self._is_reference_plain = [run], True

    def run_durable(self) -> list[CrashPoint]:
        """Returns the points at which the actor can crash."""
        run = self._run("the durable class, without a crash")
        self._check(run, "with kv.durable, even without a crash")
        self._references.append(run)
        if run.ending.result is None:
            self._say("the scenario returns None, so only its own assertions can find a wrong answer")
        return run.notes.points

    def run_crashes(self, points: list[CrashPoint]) -> list[str]:
        """Returns the points that the actor has survived."""
        crashes = []
        for number, point in enumerate(points, 1):
            run = self._run(f"crash {number} of {len(points)}: {point}", crash_at=point)
            if (crash := run.notes.crash) is None:
                self._check(run, "with kv.durable, even without a crash")
                self._say("this run has ended before that point, and had no crash")
            elif run.ending.kind == "interrupted" and self._allow_interrupted:
                self._say("the scenario has raised kv.Interrupted, so this run has no result to compare")
            else:
                self._check(run, f"with a crash {crash}")
                crashes.append(str(crash))
        if not crashes:
            raise _failure(
                "error",
                None,
                f"{self._cls.__name__} was not tested, because no run with a crash has returned a result: let the "
                "scenario wait for its calls and catch kv.Interrupted, or raise max_crashes",
            )
        self._say(f"passed; {len(crashes)} of {len(points)} crash points were tested")
        return crashes

    def _say(self, text: str) -> None:
        self._on_progress(f"{self._cls.__name__}: {text}")

    def _run(self, title: str, *, is_plain: bool = False, crash_at: CrashPoint | None = None) -> ScenarioRun:
        self._say(title)
        run = self._make_run(is_plain=is_plain, crash_at=crash_at)
        for warning in run.notes.warnings:
            if warning not in self._warnings:
                self._warnings.add(warning)
                self._say(f"the actor warns: {warning}")
        return run

    # -- failures -----------------------------------------------------------------------------------------------------

    def _check(self, run: ScenarioRun, condition: str) -> None:
        if (problem := self._problem(run)) is None:
            return
        kind, text = problem
        if kind in ("difference", "error") and self._references:
            self._require_deterministic()
        lines = [f"{self._cls.__name__} fails {condition}:", text.rstrip(), *self._explanations(run, kind)]
        raise _failure(kind, run.notes.crash, "\n".join(lines))

    def _problem(self, run: ScenarioRun) -> tuple[CrashFailureKind, str] | None:
        ending, notes = run
        if ending.kind == "hung":
            return "hang", _hang_text(run)
        if ending.kind == "interrupted" or (notes.interrupted and not self._allow_interrupted):
            return "interrupted", (
                f"{listed(notes.interrupted) or 'A call'} raised kv.Interrupted: the call has taken effect at least in "
                "part, or has sent items, and was not run again. If the method may start again, mark it with "
                "@kv.resumable, and repair its counts and flags in __setstate__. A generator may start again only if "
                "it changes nothing, and yields the same items. If callers handle this error, catch it in the "
                f"scenario and pass allow_interrupted=True.\n{ending.trace}"
            )
        if ending.kind == "raised":
            return "error", ending.trace
        difference = first_difference(self._references[0].ending.result, ending.result) if self._references else None
        return None if difference is None else ("difference", difference)

    def _require_deterministic(self) -> None:
        which = "plain" if self._is_reference_plain else "durable"
        for _ in range(REFERENCE_REPEATS):
            run = self._run(f"the {which} class again, to see if its result varies", is_plain=self._is_reference_plain)
            if (problem := self._problem(run)) is not None:
                raise _failure(
                    "nondeterministic",
                    None,
                    f"The scenario cannot test {self._cls.__name__}, because two {which} runs without a crash "
                    f"disagree:\n{problem[1]}\nReturn only what is the same in each run: no times, ids or unseeded "
                    "random numbers, and nothing that depends on the order of a set or of overlapping calls.",
                )
            self._references.append(run)

    def _explanations(self, run: ScenarioRun, kind: CrashFailureKind) -> Iterator[str]:
        yield from (f"At the crash, {loss}" for loss in run.notes.losses)
        outlines = [each.ending.attributes for each in self._references if each.ending.attributes is not None]
        # Only a second outline shows which attributes differ in every run. A scenario that has raised has made fewer
        # calls, so most differences mean nothing.
        if len(outlines) > 1 and run.ending.attributes is not None and run.ending.kind == "returned":
            changed = changed_attributes(outlines, run.ending.attributes)
            yield from (f"After the scenario, {sentence}" for sentence in changed[:ATTRIBUTES_SHOWN])
        yield from (f"The actor has warned: {warning}" for warning in run.notes.warnings)
        if kind not in ("difference", "error"):
            return
        if run.notes.crash is not None:
            if transient := ", ".join(f"self.{name}" for name in sorted(getattr(self._cls, SETTINGS).transient)):
                yield f"A crash resets the transient attributes ({transient}): to keep one, remove it from transient=."
            yield (
                "A crash loses globals, class attributes, global random seeds and whatever a pickle leaves out: keep "
                "such state in the actor's attributes. A crash also skips `finally` blocks, and a retried call repeats "
                "its effects outside the actor."
            )
            yield REPEATED_CALL_ADVICE
            yield ORDER_ADVICE
        elif self._is_reference_plain or not self._references:
            yield "If the class or the scenario is not meant to work without kv.durable, pass compare_with_plain=False."


def _hang_text(run: ScenarioRun) -> str:
    notes = run.notes
    if notes.is_starting:
        text = "The actor has not started within start_timeout_s; `ray status` shows if it lacks a resource."
    else:
        text = "The scenario has not ended within timeout_s."
    text += f" Open calls: {listed(notes.open_calls) or 'none'}."
    if notes.interrupted:
        text += f" Before that, {listed(notes.interrupted)} raised kv.Interrupted."
    return text + (f" The scenario waits here:\n{run.ending.trace}" if run.ending.trace else "")


def _failure(kind: CrashFailureKind, crash: CrashPoint | None, message: str) -> CrashTestFailed:
    failure = CrashTestFailed(message)
    failure.kind, failure.crash_point = kind, None if crash is None else str(crash)
    return failure
