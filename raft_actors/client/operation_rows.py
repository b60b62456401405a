"""Logs each client operation as one table row, if the group was started with `record_dir`.

A row says what was requested, when, and with which result (table `ops` in recording/schema.py). `raft_actors.analysis`
later checks these rows for linearizability and computes latencies from them.
"""

from __future__ import annotations

import math
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Final, TypeAlias

from raft_actors.client.operation import OperationReport, Result
from raft_actors.client.spans import NO_SPAN, Entered, RecordedSpan, Span, enclosing, recorded_tags
from raft_actors.common.checks import checked, number, plain
from raft_actors.common.clock import REAL, ClientRuntime
from raft_actors.errors import ConfigError, OperationError
from raft_actors.recording.recorder import NullRecorder, Recorder
from raft_actors.recording.schema import SETUP_CLIENT, STEP_END, STEP_START, Row

Measure: TypeAlias = Callable[[bytes], Row]
"""Turns a result into columns of the row. Raises the rejection that the result holds, if any."""
_DUE: Final[ContextVar[tuple[int, bool] | None]] = ContextVar("due time", default=None)
"""The time of the enclosing `due_at` block in nanoseconds, and whether it is of `time.monotonic` and not of a runtime's
clock. Each block has its own tuple. A new task inherits it; a new thread does not."""
EARLY_S_MAX: Final = 0.1
"""Seconds by which a due time may be ahead, because an event loop's timer can fire early."""
LATE_S_MAX: Final = 3600.0
"""A due time that is older than this many seconds is taken for a time of another clock."""
LAST_OP_ID: Final[ContextVar[str | None]] = ContextVar("LAST_OP_ID", default=None)
"""The `op_id` of the latest recorded operation of this thread or task."""


@checked(time_s=number("seconds from time.monotonic()", lambda s: 0 <= s < math.inf))
@contextmanager
def due_at(time_s: float | None) -> Iterator[None]:
    """Says when the requests of a `with` block were due, so that a recorded run counts their latency from then.

    A driver that falls behind its schedule invokes its operations late. Without a due time, that wait is in no latency.
    The time applies to every operation that the block invokes, and to those of the asyncio tasks that the block
    creates. It becomes `t_intended` in `run.ops`. The block does not wait, and changes no timeout.

    A request is late only once. If a span begins in the block, such as `store.span` or `transact`, the span has the due
    time, in `run.spans`. The operations and spans inside it count from their own start.

    The due time also applies to the block's `asyncio.to_thread` calls, but not to work in an executor.

    Example:
        due_s = time.monotonic() + 0.02
        time.sleep(max(0, due_s - time.monotonic()))
        with kv.due_at(due_s):
            store.put("a", 1)

    Args:
        time_s: Seconds on this machine's `time.monotonic()`. None: the operations have no due time.

    Raises:
        ConfigError: The time is more than 0.1 s ahead, as `time.time()` is. Or the time is too old to be of this clock:
            by more than an hour, or, outside a simulation, by more than half of the clock's reading.
    """
    now_s = time.monotonic()
    # The clock starts at the boot. On a new machine, seconds since the driver's start are less than an hour behind.
    # A simulated task's clock starts with the simulation, so there one outage can fill most of the clock's reading.
    late_s_max = LATE_S_MAX if getattr(time.monotonic, "is_simulated", False) else min(LATE_S_MAX, now_s / 2)
    if time_s is not None and not now_s - late_s_max <= time_s <= now_s + EARLY_S_MAX:
        raise ConfigError(
            f"the due time {time_s:.3f} is {'in the future' if time_s > now_s else 'too far in the past'}, since "
            f"time.monotonic() is {now_s:.3f}: compute the due time from time.monotonic() on this machine, and sleep "
            "until then before you enter due_at. In a simulation, use sim.due_at"
        )
    with unchecked_due_at(time_s, is_monotonic=True):
        yield


@contextmanager
def unchecked_due_at(time_s: float | None, *, is_monotonic: bool = False) -> Iterator[None]:
    """Like `due_at`, for a time on the clock of any runtime."""
    with _DUE.set(None if time_s is None else (round(time_s * 1e9), is_monotonic)):
        yield


def _overdue_ns(due_ns: int, now_ns: int) -> int:
    """Raises `ConfigError` for a time in the client's future, which `due_at` has checked by another clock."""
    overdue_ns = now_ns - due_ns
    if overdue_ns < -EARLY_S_MAX * 1e9:
        raise ConfigError(
            "the due time is not of this client's clock, so the operation was not sent: for a simulated client, "
            "use sim.due_at with a time from sim.now_s"
        )
    return max(0, overdue_ns)


def _step_value(name: str, value: object) -> object:
    """Returns a parameter of a step as JSON holds it."""
    value = plain(value)
    if isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value)):
        return value
    raise ConfigError(f"the step's parameter {name} cannot be recorded: pass a finite number, a bool or a str")


def _name(text: str) -> str:
    """Returns a plain str that a frame can hold."""
    return text.encode(errors="replace").decode()


def client_name() -> str:
    """Returns the name that identifies an unlabelled client in records and to a fault injector."""
    return f"client-{os.getpid()}"


class Records:
    """Records each operation of one client. Does nothing if the client has no recorder."""

    def __init__(self, recorder: Recorder | None, label: str | None, runtime: ClientRuntime = REAL) -> None:
        self.recorder: Final = recorder or NullRecorder()
        self.label = label
        self._runtime = runtime
        self._prefix = self._runtime.rng.randbytes(6).hex()
        self._numbers: defaultdict[int, count[int]] = defaultdict(partial(count, 1))
        """Operation counters by pid, so that a fork counts separately. A gap in the numbers reveals missing rows."""
        self._span_numbers = count(1)

    def span(self, op: str, key: object = None, wait: str | None = None) -> Span:
        """Returns the span of a call. `wait`: what the call waits for between its operations, one of `SPAN_WAITS`."""
        if not self.recorder.enabled:
            return NO_SPAN
        return RecordedSpan(self.recorder, partial(self._begin_span, op, key, wait, None))

    def marked_span(self, name: object, tags: Mapping[str, object]) -> Span:
        """Returns the span of a user's own request. Raises `ConfigError` for a wrong name, recorded or not."""
        if not (isinstance(name, str) and name):
            raise ConfigError(f'a span cannot be named {name!r:.80}: pass a str for the kind of request, such as "job"')
        if not self.recorder.enabled:
            return NO_SPAN
        return RecordedSpan(self.recorder, partial(self._begin_span, _name(name), None, None, tags))

    def _due_ns(self, span_due_block: object) -> int | None:
        """Returns the due time on the runtime's clock. None if the enclosing span, which began in the given `due_at`
        block, has that time already: a request is late only once."""
        if (due := _DUE.get()) is None or due is span_due_block:
            return None
        time_ns, is_monotonic = due
        return self._runtime.from_monotonic_ns(time_ns) if is_monotonic else time_ns

    def _begin_span(self, op: str, key: object, wait: str | None, tags: Mapping[str, object] | None) -> Entered:
        process = self._runtime.process_id()
        parent_id, due_block = enclosing(owner := (id(self.recorder), process))
        due_ns = self._due_ns(due_block)
        overdue_ns = None if due_ns is None else _overdue_ns(due_ns, self._runtime.now_ns())
        t_invoke = self.recorder.now_ns()
        row = {
            "span_id": f"{self._prefix}-{process}-s{next(self._span_numbers)}",
            "parent_id": parent_id,
            "client": self.label or f"client-{process}",
            "op": op,
            "key": _name(key) if isinstance(key, str) else None,  # the call has yet to check its arguments
            "marked": tags is not None,
            "tags": recorded_tags(tags) if tags else None,
            "wait": wait,
            "status": "unknown",
            "t_intended": None if overdue_ns is None else t_invoke - overdue_ns,
            "t_invoke": t_invoke,
        }
        return owner, row, _DUE.get()

    def mark_step(self, parameters: Mapping[str, object]) -> AbstractContextManager[None]:
        """Returns a block that records when it begins and ends. Raises `ConfigError` at once for wrong parameters."""
        if not parameters:
            raise ConfigError("a step needs at least one parameter: name what it varies, as in mark_step(rate=200)")
        return self._step({name: _step_value(name, value) for name, value in parameters.items()})

    @contextmanager
    def _step(self, parameters: Mapping[str, object]) -> Iterator[None]:
        step = self._runtime.rng.randbytes(6).hex()
        self.record_event(STEP_START, step=step, parameters=parameters)
        try:
            yield
        finally:
            self.record_event(STEP_END, step=step)

    @contextmanager
    def as_setup(self) -> Iterator[None]:
        """Records the operations that begin during the block as `SETUP_CLIENT`'s, so that they are in no step."""
        label, self.label = self.label, SETUP_CLIENT
        try:
            yield
        finally:
            self.label = label

    def record_event(self, kind: str, **details: object) -> None:
        if self.recorder.enabled:
            self.recorder.record("events", {"time": self.recorder.now_ns(), "kind": kind, "details": details})

    def begin(
        self, op: str, asked: Callable[[], Row], measure: Measure, called_ns: int | None = None
    ) -> Callable[[Result, OperationReport], None] | None:
        """Begin the record of an operation that was invoked at `called_ns` on the runtime's clock, or else now. Returns
        the callback that writes the row when the operation ends. If recording is off, returns None without calling
        `asked`."""
        if not self.recorder.enabled:
            return None
        process = self._runtime.process_id()
        span_id, due_block = enclosing((id(self.recorder), process))
        # The recorder's clock is read second, so no time is too early. An early `t_invoke` would weaken the checker,
        # and an early `t_intended` could precede the operation's step.
        now_ns, due_ns = self._runtime.now_ns(), self._due_ns(due_block)
        encoding_ns = 0 if called_ns is None else now_ns - called_ns
        t_invoke = self.recorder.now_ns() - encoding_ns
        LAST_OP_ID.set(op_id := f"{self._prefix}-{process}-{next(self._numbers[process])}")
        row = {
            "op_id": op_id,
            "client": self.label or f"client-{process}",
            "op": op,
            "t_intended": None if due_ns is None else t_invoke - _overdue_ns(due_ns + encoding_ns, now_ns),
            "t_invoke": t_invoke,
            **asked(),
        }
        if span_id is not None:
            row["span_id"] = span_id
        return partial(self._ended, row, measure, now_ns, encoding_ns)

    def _ended(
        self, row: Row, measure: Measure, encoded_ns: int, encoding_ns: int, result: Result, report: OperationReport
    ) -> None:
        t_return = self.recorder.now_ns()  # first, so that the cost of recording does not count as latency
        status, error = "ok", None
        try:
            if isinstance(result, OperationError):
                raise result
            columns = measure(result)
        except OperationError as failure:
            status, error, columns = failure.outcome, failure.code, failure.columns
        row |= {
            "status": status,
            "t_return": max(t_return, row["t_invoke"]),  # another thread may have just set the clock back
            "attempts": report.attempts,
            "server": report.server,
            "leader": report.leader,
            "term": report.term,
            "error": error,
            **columns,
        }
        if report.timing is not None:
            row |= report.timing.columns(encoded_ns)
            row["queued_us"] += encoding_ns // 1000
        self.recorder.record("ops", row)
