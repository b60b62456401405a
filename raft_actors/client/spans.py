"""Logs each *span* as one table row (table `spans` in recording/schema.py), if the group is recorded.

A span is a call that waits or consists of several operations, or a request that the user has marked with `span`. Each
operation and span records the innermost span around it. As with locks, the spans of a thread or task are in a context
variable, and those of a generator are found by its frame. What a block covers:

- The asyncio tasks that it creates and its `asyncio.to_thread` calls, until the block ends. Not a thread pool's work.
- In a generator, the generator's operations, wherever its steps run, but not those of its consumer. An asyncio task
  that either has started belongs to the span only while the generator runs, and not while it is suspended at a `yield`.
- In a `@contextmanager` or a pytest fixture, the code that these enclose.

If threads or tasks share one span object, each block has its own row.

A span gets its row when it ends. One that stays open also gets a row without an end (`record_unfinished`), because its
caller may be killed, or wait forever. On Ray, a kill within 0.5 s of a span's start may still leave no row. Recording
takes no lock, waits for nothing, and draws no random number.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Final, Self, TypeAlias

from raft_actors.common.checks import plain
from raft_actors.common.generators import ByGenerator, Stream, own_frames, running_generators
from raft_actors.errors import OperationError
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import INT64_MAX, INT64_MIN, Row

TAG_CHARACTERS_MAX: Final = 200

Owner: TypeAlias = tuple[int, int]
"""The `id` of a recorder, and a process. Forks and simulated processes inherit a context, but must not join its spans.
"""
Entered: TypeAlias = tuple[Owner, Row, object]
"""A span's owner, its row, and the `due_at` block in which it began, or None."""
_AROUND: Final[ContextVar[tuple[Entered, ...]]] = ContextVar("spans", default=())
"""The spans around this thread or task, innermost last. Some may have ended: a task can outlive its creator's span."""
_streams: Final[dict[int, tuple[Stream, Entered]]] = {}
"""The open spans that began in a generator, by the `id` of the row."""
_IN_GENERATORS: Final = ByGenerator[int]()
"""The keys of `_streams`."""
_unreported: Final[dict[int, tuple[int, Row]]] = {}
"""The open spans whose present tags are in no row yet: by the `id` of the row, that of its recorder and the row."""
os.register_at_fork(after_in_child=_unreported.clear)


class Span:
    """A `with` or `async with` block that a recorded run shows as one row of `run.spans`. `store.span` returns it.

    The block covers its asyncio tasks and `asyncio.to_thread` calls, but not work in an executor or a Ray task. To
    include an executor's work, submit it through `contextvars.copy_context().run`. In a task, open another span with
    the same tag.

    These calls are spans by themselves, with the method's name as `op`:

    - a client's `transact`, `transaction`, `wait_for`, `scan_iter`, `delete_prefix` and `names`;
    - `acquire`, `try_acquire`, `release` and `end` of a lock, semaphore or lease, also in its `with` block;
    - the calls of a queue or a claim, such as `put`, `claim`, `ack` and `join`;
    - a barrier's `wait`, and a rate limiter's `take`;
    - an election's `run`, and `observe` for each leader;
    - `watch` for a watch's first state, and `next` for each wait for changes.

    A span's latency includes unpickling. A span that raises counts as a failure, even for `kv.Empty`.
    """

    __slots__ = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        pass

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        self.__exit__(kind, failure, traceback)

    def tag(self, **tags: object) -> None:
        """Adds tags that were not known at the start, such as the id of a claimed job. Call it inside the block.

        Args:
            **tags: As for `Client.span`.
        """

    def _note(self, **columns: object) -> None:
        """Sets columns of the row."""

    def _note_conflict(self) -> None:
        """Notes that all the time so far was lost to other writers, and the time until `t_conflict_end` is noted."""


NO_SPAN: Final = Span()
"""Stands for every span of a client that is not recorded."""


class RecordedSpan(Span):
    """`begin` returns a row with its first columns."""

    __slots__ = ("_begin", "_entered", "_recorder")

    def __init__(self, recorder: Recorder, begin: Callable[[], Entered]) -> None:
        self._recorder = recorder
        self._begin = begin
        self._entered: dict[int, Entered] = {}
        """The open blocks, by the `id` of the row. Threads and tasks may share this object."""

    def __enter__(self) -> Self:
        _, row, _ = entered = self._begin()
        self._entered[id(row)], _unreported[id(row)] = entered, (id(self._recorder), row)
        if (stream := Stream.innermost()) is not None:
            _streams[id(row)] = stream, entered
            _IN_GENERATORS.attach(id(row), (stream.frame,))
        # The tasks that a consumer starts inherit the context, and are no part of a call such as `scan_iter`.
        if stream is None or row["marked"] or stream.frame is not own_frames()[1]:
            _AROUND.set((*[each for each in _AROUND.get() if "t_return" not in each[1]], entered))
        return self

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        row = self._own_row()
        del self._entered[id(row)]
        if (found := _streams.pop(id(row), None)) is not None:
            _IN_GENERATORS.detach(id(row), (found[0].frame,))
        _unreported.pop(id(row), None)
        row["t_return"] = max(self._recorder.now_ns(), row["t_invoke"])  # the clock may have been corrected
        # A generator that its consumer leaves has succeeded. A coroutine that is destroyed while it waits has not.
        if failure is None or (isinstance(failure, GeneratorExit) and row["wait"] is None):
            row["status"] = "ok"
        elif isinstance(failure, OperationError):
            # In a user's block, the writes before the failed one may have taken effect.
            row["status"], row["error"] = "unknown" if row["marked"] else failure.outcome, failure.code
        else:
            row["error"] = type(failure).__name__  # never the message, which may show a value
        self._recorder.record("spans", row)

    def _own_row(self) -> Row:
        """Returns the row of the caller's innermost block, or else of the newest."""
        for _, row, _ in _around() if len(self._entered) > 1 else ():
            if id(row) in self._entered:
                return row
        return [*self._entered.values()][-1][1]

    def tag(self, **tags: object) -> None:
        if self._entered:
            row = self._own_row()
            row["tags"] = (row["tags"] or {}) | recorded_tags(tags)
            _unreported[id(row)] = id(self._recorder), row

    def _note(self, **columns: object) -> None:
        self._own_row().update(columns)

    def _note_conflict(self) -> None:
        self._note(t_conflict_start=self._own_row()["t_invoke"], t_conflict_end=None)


def _around() -> Iterator[Entered]:
    """Yields the spans around the calling code, innermost first. Some may have ended."""
    for frame in running_generators() if _streams else ():
        yield from (found[1] for key in reversed([*_IN_GENERATORS.get(frame, ())]) if (found := _streams.get(key)))
    for entered in reversed(_AROUND.get()):
        if (found := _streams.get(id(entered[1]))) is None or not found[0].has_yielded:
            yield entered


def enclosing(owner: Owner) -> tuple[str | None, object]:
    """Returns the id and the `due_at` block of the innermost open span of this run and process."""
    for its_owner, row, due_block in _around() if _streams else reversed(_AROUND.get()):
        if its_owner == owner and "t_return" not in row:
            return row["span_id"], due_block
    return None, None


def record_unfinished(recorder: Recorder, open_ns_min: int = 0) -> None:
    """Records a row without an end for each span that has been open this long, once. `load_run` keeps a span's newest
    row."""
    for key, (recorder_id, row) in _unreported.copy().items():
        if recorder_id == id(recorder) and (not open_ns_min or recorder.now_ns() - row["t_invoke"] >= open_ns_min):
            _unreported.pop(key, None)
            recorder.record("spans", row | {"t_return": None, "status": "unknown"})  # it may be ending right now


def recorded_tags(tags: Mapping[str, object]) -> dict[str, object]:
    """Keeps the scalars, and of any other value only the type: its `repr` may show a secret. Never raises."""
    recorded: dict[str, object] = {}
    for name, given in tags.items():
        value = plain(given)
        if isinstance(value, str):
            value = value[:TAG_CHARACTERS_MAX]
        elif isinstance(value, int):
            value = value if INT64_MIN <= value <= 2 * INT64_MAX + 1 else "<int>"
        elif value is not None and not (isinstance(value, float) and math.isfinite(value)):
            value = f"<{type(value).__name__}>"
        recorded[name] = value
    return recorded
