"""The `Recorder` interface, through which clients and members log rows for later analysis, and its building blocks.

A *run* is one recording of a group that was started with `record_dir`, and a *frame* is one of its tables (schema.py).
`RunClock` gives all processes a common time base. `RowBuffer` holds rows until they are written or sent; when it is
full it drops rows, so that recording never blocks the work that it measures.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from typing import Final, Protocol

from raft_actors.common.system import boot_id
from raft_actors.recording.columns import Lines, lines_of
from raft_actors.recording.schema import Row

# -- clock and recorder -----------------------------------------------------------------------------------------------


@cache
def _wall_ahead_ns() -> int:
    """Returns the wall clock's lead over the monotonic clock. Cached, so that setting the wall clock shifts no row."""
    return time.time_ns() - time.monotonic_ns()


@dataclass(frozen=True, slots=True, kw_only=True)
class RunClock:
    """Where a run's time begins, on both clocks of the recording host. `meta.json` holds the same three fields."""

    utc_start_ns: int
    """UTC at the start of the run, ns since 1970: the anchor that turns `t_*` into `time`."""
    monotonic_start_ns: int
    """The monotonic clock at the same moment, ns; only differences to it mean anything."""
    boot_id: str
    """Names the boot of the machine that this monotonic clock belongs to."""

    @classmethod
    def start(cls) -> RunClock:
        return cls(utc_start_ns=time.time_ns(), monotonic_start_ns=time.monotonic_ns(), boot_id=boot_id())

    def now_ns(self) -> int:
        """Nanoseconds since the start of the run.

        All processes of a machine share one monotonic clock, so all rows of the recording host are in order.
        Another host uses UTC, after its offset is corrected (`compare`). The order of two rows means nothing if they
        are closer than the remaining error, which `clock_bounds_ns` in `meta.json` records.
        """
        if self.boot_id == boot_id():
            return time.monotonic_ns() - self.monotonic_start_ns
        return time.monotonic_ns() + _wall_ahead_ns() - self.utc_start_ns

    def shifted(self, ahead_ns: int) -> RunClock:
        """Returns a copy that reads `ahead_ns` later on other hosts."""
        return replace(self, utc_start_ns=self.utc_start_ns - ahead_ns)

    def is_of(self, other: RunClock | None) -> bool:
        """Whether both clocks belong to the same run."""
        # `shifted` changes only `utc_start_ns`, so that field is left out of the comparison.
        return other is not None and self == replace(other, utc_start_ns=self.utc_start_ns)


COMPARISONS: Final = 8


def compare(ours: Callable[[], int], theirs: Callable[[], int]) -> tuple[int, int]:
    """Returns how far `theirs` is ahead of `ours`, and the error bound, both in ns. `theirs` calls another machine.

    The fastest of several round trips gives the tightest bound: the remote clock was read between the request and the
    reply (Cristian 1989).
    """
    found = []  # for each round trip: (its duration, how far `theirs` was ahead of its midpoint)
    for _ in range(COMPARISONS):
        asked, answer, arrived = ours(), theirs(), ours()
        found.append((arrived - asked, answer - (asked + arrived) // 2))
    took, ahead = min(found)
    return ahead, took // 2 + 1


class Recorder(Protocol):
    """Takes rows of a run. Neither blocks nor raises: what it cannot take, it drops and counts."""

    @property
    def enabled(self) -> bool:
        """Whether rows are kept. If False, the caller can skip building them."""

    def now_ns(self) -> int:
        """Nanoseconds since the start of the run, for the `t_*` and `time` of rows."""

    def record(self, frame: str, row: Row) -> None:
        """Take one row of `frame` (schema.FRAMES). The row belongs to the recorder from now on, which replaces its
        `RawValue`s (fingerprints.py)."""

    def flush(self) -> None:
        """Ensures that no recorded row is lost if this process exits now."""


class NullRecorder:
    """A `Recorder` that discards all rows: the default, since recording is off unless requested."""

    enabled: Final = False

    def now_ns(self) -> int:
        """Always 0: no run, no start."""
        return 0

    def record(self, frame: str, row: Row) -> None:
        """Forget the row."""

    def flush(self) -> None:
        """Does nothing."""


# -- rows on their way ------------------------------------------------------------------------------------------------


FETCHED_ROWS_MAX: Final = 50_000
"""The size of a `FetchedRecorder`'s buffer, in rows."""
SILENT_S: Final = 10.0
"""Seconds without a fetch after which a `FetchedRecorder` is disabled."""


class RowBuffer:
    """Buffers up to `rows_max` rows; each key in a row's `parts` counts as a further row. Thread-safe without a
    lock: a user's thread records its own operations, and may be interrupted at any line."""

    def __init__(self, rows_max: int) -> None:
        assert rows_max > 0, f"a buffer of {rows_max} rows holds nothing"
        self._rows_max = rows_max
        self._waiting: deque[tuple[str, Row | Lines, int]] = deque()
        """The buffered rows, as (frame, rows, weight). The weight is how much the entry counts towards `rows_max`."""
        self._count = 0
        """The sum of the weights. The interpreter switches no thread within a `+=` on an integer."""
        self._shut = False
        self._dropped: defaultdict[str, int] = defaultdict(int)

    @property
    def row_count(self) -> int:
        """How much of `rows_max` is in use."""
        return self._count

    def offer(self, frame: str, row: Row) -> None:
        """Keep the row if the buffer is not full."""
        parts = row.get("parts")
        self._offer(frame, row, 1, 1 + len(parts) if parts else 1)

    def offer_lines(self, frame: str, lines: Lines) -> None:
        """Keep rows that were encoded elsewhere, if the buffer is not full."""
        self._offer(frame, lines, lines.row_count, lines.row_count)

    def _offer(self, frame: str, rows: Row | Lines, row_count: int, weight: int) -> None:
        if self._shut or self._count + weight > self._rows_max:
            self.count_dropped(frame, row_count)
        else:
            self._waiting.append((frame, rows, weight))
            self._count += weight

    def count_dropped(self, frame: str, row_count: int) -> None:
        """Counts rows that were dropped before they reached this buffer."""
        if row_count:
            self._dropped[frame] += row_count

    def take(self) -> list[tuple[str, Lines]]:
        """Empties the buffer and returns its rows, encoded as lines."""
        rows: dict[str, list[Row]] = {}
        written: list[tuple[str, Lines]] = []
        with contextlib.suppress(IndexError):  # another thread may take some of them
            for _ in range(len(self._waiting)):
                frame, each, weight = self._waiting.popleft()
                self._count -= weight
                if isinstance(each, Lines):
                    written.append((frame, each))
                else:
                    rows.setdefault(frame, []).append(each)
        return [*written, *((frame, lines_of(frame, some)) for frame, some in rows.items())]

    def shut(self) -> None:
        """Closes the buffer: later rows are dropped and counted. `take` still returns the buffered rows."""
        self._shut = True

    def dropped(self) -> dict[str, int]:
        """Rows dropped so far, by frame; frames without a loss are not listed."""
        return dict(self._dropped)


class FetchedRecorder:
    """A `Recorder` whose rows the run's recorder fetches. Members use it, as they do not know where to send rows.

    It is disabled before the first fetch, and after `SILENT_S` without a fetch, which means that the run is over.
    """

    def __init__(self) -> None:
        self._clock: RunClock | None = None
        self._rows = RowBuffer(FETCHED_ROWS_MAX)
        self._last: tuple[int, list[tuple[str, Lines]]] = 0, []
        """The last batch returned and its number, kept in case the answer was lost."""
        self._fetched_at_s = -SILENT_S

    @property
    def enabled(self) -> bool:
        return self._clock is not None and time.monotonic() - self._fetched_at_s < SILENT_S

    def now_ns(self) -> int:
        return 0 if self._clock is None else self._clock.now_ns()

    def record(self, frame: str, row: Row) -> None:
        self._rows.offer(frame, row)

    def flush(self) -> None:
        """Does nothing: rows leave only when the run's recorder fetches them."""

    def fetch(self, clock: RunClock, after: int) -> tuple[int, list[tuple[str, Lines]], dict[str, int]]:
        """Returns the batch that follows number `after`: its number, its rows, and the drop counts so far by frame.
        `clock` is the run's clock; the clock of a different run resets the buffer."""
        if not clock.is_of(self._clock):
            self._last = 0, []
            self._rows = RowBuffer(FETCHED_ROWS_MAX)
        self._clock = clock  # its offset may have been corrected
        self._fetched_at_s = time.monotonic()
        if self._last[0] <= after:  # the caller has the last batch; otherwise that batch is sent again
            self._last = after + 1, self._rows.take()
        return *self._last, self._rows.dropped()
