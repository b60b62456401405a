"""The actor that tells the durable actor under test when to crash, in a run of `assert_survives_crashes`.

The actor under test reports each call and commit (probe.py). `CrashMonitor` counts them, and so knows each *crash
point* that the run passes, such as "after commit 3". At the point that was chosen for the run, the monitor answers
True, and the reporting process kills itself. The monitor is a Ray actor of its own, so its `RunNotes` outlive the
crash.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, TypeAlias

Moment: TypeAlias = Literal["before commit", "after commit", "at the end of read-only call"]

CONSTRUCTOR: Final = "__init__()"
LISTED_MAX: Final = 10
"""The most calls or warnings that a message lists."""


def listed(names: list[str]) -> str:
    return ", ".join(names[:LISTED_MAX]) + (f" and {len(names) - LISTED_MAX} more" if len(names) > LISTED_MAX else "")


@dataclass(frozen=True, slots=True)
class CrashPoint:
    """A moment of a run, such as "after commit 3". A *read-only call* is one during which nothing was committed."""

    moment: Moment
    number: int
    """Commits and read-only calls are counted separately, from 1."""
    during: str = field(default="", compare=False)
    """The calls that were open, as text; empty if there were none."""

    def __str__(self) -> str:
        return f"{self.moment} {self.number}, in {self.during or 'background work'}"


@dataclass(slots=True)
class RunNotes:
    """What has happened in the actor during one run."""

    job_id: str | None = None
    is_starting: bool = True
    """Whether the run waits for its first process, or for the process after the crash."""
    has_ended: bool = False
    """Whether the scenario has returned or raised."""
    points: list[CrashPoint] = field(default_factory=list)
    """The points that the run has passed without a crash."""
    crash: CrashPoint | None = None
    open_calls: list[str] = field(default_factory=list)
    interrupted: list[str] = field(default_factory=list)
    """The calls that have raised `Interrupted`."""
    warnings: list[str] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)
    """What the pickles of the attributes left out at the crash."""
    needs_decorator: bool = False
    """Whether `kv.atomic` or `kv.enqueue` was given an object that is not durable, as in a run of the plain class."""
    configs: list[Any] = field(default_factory=list)
    """Each different `config` that the run has passed to `kv.start`."""


class CrashMonitor:
    """Follows one run at a time. A method that returns True tells the actor's process to crash."""

    def __init__(self) -> None:
        self.begin_run("", None)

    def begin_run(self, namespace: str, crash_at: CrashPoint | None) -> None:
        self._namespace, self._crash_at = namespace, crash_at
        self._notes = RunNotes()
        self._commits = self._reads = 0
        self._open: dict[int, tuple[str, int]] = {}
        """By the number of each open call: its text, and the number of commits before it began."""

    def notes(self, *, with_points: bool = True) -> RunNotes:
        return replace(self._notes, open_calls=self._open_calls(), points=self._notes.points if with_points else [])

    def hear(self, namespace: str, event: str, *details: object) -> bool:
        """Calls the method `_on_<event>`, unless the report comes too late for its run."""
        return namespace == self._namespace and bool(getattr(self, f"_on_{event}")(*details))

    # -- from the run's driver ----------------------------------------------------------------------------------------

    def _on_job(self, job_id: str) -> None:
        self._notes.job_id = job_id

    def _on_scenario_end(self) -> None:
        self._notes.has_ended = True

    # -- from any process of the run ----------------------------------------------------------------------------------

    def _on_start(self, config: object) -> None:
        if config not in self._notes.configs:
            self._notes.configs.append(config)

    # -- from the actor -----------------------------------------------------------------------------------------------

    def _on_call(self, number: int, text: str) -> None:
        if text == CONSTRUCTOR:  # a new process: the calls of the crashed process will never be answered
            self._open.clear()
        self._open[number] = text, self._commits

    def _on_answer(self, number: int, is_interrupted: bool) -> bool:
        text, commits_before = self._open.pop(number, ("", -1))  # with -1, an unknown call never counts as read-only
        if is_interrupted:
            self._notes.interrupted.append(text)
        if text == CONSTRUCTOR:
            self._notes.is_starting = False
        elif commits_before == self._commits:
            self._reads += 1
            return self._reach(CrashPoint("at the end of read-only call", self._reads, text))
        return False

    def _on_before_commit(self) -> bool:
        self._commits += 1
        return self._reach(CrashPoint("before commit", self._commits, listed(self._open_calls())))

    def _on_after_commit(self) -> bool:
        return self._reach(CrashPoint("after commit", self._commits, listed(self._open_calls())))

    def _on_warning(self, text: str) -> None:
        if text not in self._notes.warnings and len(self._notes.warnings) < LISTED_MAX:
            self._notes.warnings.append(text)

    def _on_losses(self, losses: list[str]) -> None:
        self._notes.losses = losses

    def _on_needs_decorator(self) -> None:
        self._notes.needs_decorator = True

    def _open_calls(self) -> list[str]:
        return [text for text, _ in self._open.values()]

    def _reach(self, point: CrashPoint) -> bool:
        """Returns whether the actor has to crash here. Points after the end of the scenario are ignored."""
        if self._notes.has_ended:
            return False
        if point != self._crash_at:
            self._notes.points.append(point)
            return False
        self._crash_at, self._notes.crash, self._notes.is_starting = None, point, True
        return True
