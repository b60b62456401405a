"""Measures the calls, commits and loads of a durable actor, for a recorded run and for metrics.

For example, a call waits 2 ms for the mutex, runs for 5 ms, and then waits for its commit. The call path only reports
events, such as `body_ended` (`CallEvents`). `CallMeasurement` turns the events into times and an outcome, which
`ActorMeter` hands to each `ActorObserver` (metrics.py, recording.py). Without an observer nothing is measured. No
commit and no answer depends on a measurement.

A *recorded run* is the set of tables that a store writes for later analysis, if it was started with `record_dir`.
A *dirty check* pickles the actor's state to find the changes. A *checkpoint* holds such changes until their commit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from time import perf_counter
from typing import Final, Literal, Protocol, TypeAlias

from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.kv.errors import Interrupted

# The phases of a call, as positions in `CallMeasurement.seconds`.
WAIT: Final = 0
RUN: Final = 1
PICKLE: Final = 2
COMMIT: Final = 3

CallOutcome: TypeAlias = Literal["returned", "raised", "replayed", "interrupted", "cancelled", "failed"]
"""The column `outcome` in raft_actors/recording/schema.py explains each value."""


class CallEvents:
    """The events that the code in calls/ reports about one call, in their usual order. This base class ignores them
    all.

    The body is the user's method, and a call's ending is its result or exception."""

    def identified(self, call_id: str | None, *, is_once: bool) -> None:
        """The call's id is known. `is_once`: the id is the user's, for a `kv.once` method. May block for a bounded
        time."""

    def replayed(self) -> None:
        """The call is a repeat, and gets the ending of its first run."""

    def enter(self, phase: int) -> None:
        """The call enters a phase, such as `RUN` when the body begins, `WAIT` when the body has to wait, or `COMMIT`
        when the call waits for its last checkpoint."""

    def body_ended(self) -> None:
        """The body has returned or raised, and the dirty check follows."""

    def note_dirty_check(self, took_s: float, written: Mapping[str, int], author_count: int) -> None:
        """A dirty check has looked for the changes of `author_count` calls, including this one. `written`: the bytes of
        the changes, by attribute. Called in the dirty check's thread."""

    def answers_early(self) -> None:
        """With write-behind: the call does not wait for its commit."""

    def undone(self) -> None:
        """The commit has failed, and the store is not known to hold any part of the call."""

    def runs_again(self) -> None:
        """The user's object was rebuilt after a failed commit, and the call starts over on the new object."""

    def answered(self, failure: BaseException | None) -> None:
        """The call's ending leaves the actor. `failure`: the exception, if the ending is one."""

    def failed(self, failure: BaseException) -> None:
        """The call raises instead of returning an ending, for example because its commit was rejected."""


UNMEASURED: Final = CallEvents()


class CallMeasurement(CallEvents):
    """One call, from its arrival in the actor's process to its answer. It is in exactly one phase at a time."""

    outcome: CallOutcome = "failed"
    """Provisional until `answered`. For example, `body_ended` sets "returned" even if the body has raised."""
    error: str | None = None
    """The class name of the call's exception."""
    call_id: str | None = None
    """Ray's task id, or the id that the user has given to a `once` call."""
    is_once = False
    number: int | None = None
    """The call's serial number in this process, which recording.py sets."""
    is_write_behind = False
    """Whether the call was answered before its commit."""
    checkpoint: int | None = None
    """The number of the last checkpoint that may hold a change of the call."""
    written: dict[str, int] | None = None
    """Bytes by attribute. None: no dirty check has covered the call, or `ActorMeter.is_recording` is false."""

    def __init__(self, method: str, meter: ActorMeter) -> None:
        self.method = method
        self._meter = meter
        self.seconds = [0.0, 0.0, 0.0, 0.0]
        """The time spent in each phase: `WAIT`, `RUN`, `PICKLE` and `COMMIT`."""
        self._phase = WAIT
        self._since_s = perf_counter()

    def identified(self, call_id: str | None, *, is_once: bool) -> None:
        self.call_id = call_id
        self.is_once = is_once
        self._meter.call_began(self)

    def replayed(self) -> None:
        self.outcome = "replayed"

    def enter(self, phase: int) -> None:
        now_s = perf_counter()
        if now_s > self._since_s:  # `note_dirty_check`, in another thread, may have counted this time already
            self.seconds[self._phase] += now_s - self._since_s
            self._since_s = now_s
        self._phase = phase

    def body_ended(self) -> None:
        self.enter(PICKLE)
        self.outcome = "returned"
        self.checkpoint = self._meter.next_checkpoint

    def note_dirty_check(self, took_s: float, written: Mapping[str, int], author_count: int) -> None:
        """Moves the dirty check's time out of the present phase, and adds this call's share of the bytes."""
        self.seconds[PICKLE] += took_s
        self._since_s += took_s
        own = dict(self.written or {})  # a copy, because the call may be ending in another thread
        for name, size_bytes in written.items():
            own[name] = own.get(name, 0) + size_bytes // author_count
        self.written = own

    def answers_early(self) -> None:
        self.is_write_behind = True

    def undone(self) -> None:
        self.written = None

    def runs_again(self) -> None:
        self.enter(WAIT)
        self.outcome = "failed"
        self.checkpoint = None

    def answered(self, failure: BaseException | None) -> None:
        self.enter(WAIT)  # only to add the time of the last phase
        if failure is not None:
            self.error = type(failure).__name__
            if isinstance(failure, asyncio.CancelledError | KeyboardInterrupt | GeneratorExit):
                self.outcome = "cancelled"
            elif self.outcome == "returned":
                self.outcome = "raised"
            elif isinstance(failure, Interrupted):
                self.outcome = "interrupted"
        self._meter.call_ended(self)

    def failed(self, failure: BaseException) -> None:
        self.outcome = "failed"
        self.answered(failure)


@dataclass(slots=True)
class DirtyCheckCost:
    """What the dirty checks of one checkpoint have cost."""

    took_s: float
    written: dict[str, int]
    """Bytes by attribute."""

    def add(self, other: DirtyCheckCost) -> None:
        self.took_s += other.took_s
        for name, size_bytes in other.written.items():
            self.written[name] = self.written.get(name, 0) + size_bytes


@dataclass(slots=True)
class CommitMeasurement:
    """One commit that has written something."""

    took_s: float
    state_bytes: int
    result_bytes: int
    """The results and exceptions that are stored for repeats of their calls."""
    checkpoints: tuple[int, int] | None
    """The numbers of its first and last checkpoint. None: the commit of a start."""
    costs: Collection[DirtyCheckCost]
    """Empty unless `ActorMeter.is_recording`."""
    op_id: str | None = None
    """The id of the commit's row in a recorded run's table `ops`, which lists the operations of the store's clients."""


def stored_bytes(values: Iterable[object]) -> int:
    """Returns the total length of the bytes and strings in the values that a commit writes, also inside lists and
    dicts. Anything else, such as the removal of a key, counts as 0."""
    size_bytes = 0
    for value in values:
        if type(value) is bytes or type(value) is str:
            size_bytes += len(value)
        elif type(value) is list:
            size_bytes += stored_bytes(value)
        elif type(value) is dict:
            size_bytes += stored_bytes(value.values())
    return size_bytes


class ActorObserver(Protocol):
    """Receives the measurements of one actor's process, in any thread."""

    def call_ended(self, call: CallMeasurement) -> None:
        """Called just before the answer leaves. Must not block."""

    def committed(self, commit: CommitMeasurement) -> None:
        """Called before the commit's calls are answered. Must not block."""

    def loaded(self, took_s: float, is_first: bool) -> None:
        """The object has its state. `is_first`: false if it replaces a discarded object of the same process."""


class RecordingObserver(ActorObserver, Protocol):
    """The observer that records a run."""

    def call_began(self, call: CallMeasurement) -> None:
        """Called before the body runs. May block for a bounded time."""

    def flush(self) -> None:
        """Sends the rows so far. May block for a bounded time."""


class ActorMeter:
    """Hands the measurements of one instance to its observers, and keeps their errors away from the calls."""

    def __init__(self) -> None:
        self.observers: Final[list[ActorObserver]] = []
        self.is_recording = False
        """Whether dirty checks are measured too. Otherwise only the dirty check at a call's end counts as pickling."""
        self.next_checkpoint = 1
        """The number that the next checkpoint gets. The numbers link a recorded call to its commit."""
        self._recording: RecordingObserver | None = None

    def record_with(self, recording: RecordingObserver) -> None:
        self._recording = recording
        self.is_recording = True
        self.observers.append(recording)

    def flush(self) -> None:
        """Sends the recorded rows now. An actor calls this when it ends in an orderly way, because an `atexit` handler
        would send its last rows too late."""
        if self._recording is not None:
            _observe(self._recording.flush)

    def call_arrived(self, method: str, *, is_starting: bool) -> CallEvents:
        """Returns the object to which a new call reports its events. `is_starting`: the user's object has not been
        built yet. Building it may add observers, so such a call is measured even though there is no observer so far."""
        if self.observers or is_starting:
            return CallMeasurement(method or "<function>", self)
        return UNMEASURED

    def call_began(self, call: CallMeasurement) -> None:
        if self._recording is not None:
            _observe(self._recording.call_began, call)

    def call_ended(self, call: CallMeasurement) -> None:
        for observer in self.observers:
            _observe(observer.call_ended, call)

    def committed(self, commit: CommitMeasurement) -> None:
        for observer in self.observers:
            _observe(observer.committed, commit)

    def loaded(self, took_s: float, is_first: bool) -> None:
        # Skip a number. Suppose that a call has noted checkpoint 7, and its object is discarded before that checkpoint
        # is made. If the new object used 7, the call would seem to belong to the new object's commit.
        self.next_checkpoint += 1
        for observer in self.observers:
            _observe(observer.loaded, took_s, is_first)


def _observe(method: Callable[..., object], *arguments: object) -> None:
    """Calls an observer's method. A failing observer must not fail the actor's call or commit."""
    try:
        method(*arguments)
    except Exception as error:
        warn_of_lost_measurement(error)


def warn_of_lost_measurement(error: Exception) -> None:
    warn_once(
        "a measurement of a durable actor was lost (%s), so its metrics or its recorded run are incomplete. Its calls "
        "and its state are not affected: please report this as a bug",
        type(error).__name__,
    )
