"""Finds a run's *gaps*: the times in which clients waited, and the store answered none of them.

For example, a put is answered at 1.0 s, the next put is invoked at 1.2 s, and a new leader answers it at 1.9 s. That
is a gap of 700 ms, because idle time is no outage. A gap's resolution is the interval between attempts.

A gap also ends when its last operation gives up, unless another operation follows soon: within `RETRY_NS`, or within
the gap's length so far. So a client that doubles its pause after each failure shows one outage, and a client that
fails once and then sleeps for a minute shows a short one.

Writes and reads have separate gaps, because one kind may be answered while the other waits. Stale reads are in neither:
any member answers them.

An *outage* is a gap that stands out: it lasts at least `OUTAGE_MS_MIN`, and `OUTAGE_FACTOR` times the usual latency
before it and after it. So a distant client, each of whose puts takes 300 ms, has no outage. Neither is the wait for the
run's first answer one, which includes connecting.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import clock_bound
from raft_actors.analysis.frames import rows_with, time_or_invocation
from raft_actors.analysis.run import Run, cached
from raft_actors.analysis.stats.failures import is_answered
from raft_actors.recording.schema import INT64_MIN, WRITE_OPS

NEVER: Final = 2**62
"""A time after the end of every run, in ns. Adding a duration to it does not overflow an int64."""
OUTAGE_MS_MIN: Final = 250
OUTAGE_FACTOR: Final = 5
NEARBY_ANSWERS: Final = 10
"""The median of this many answers, on one side of a gap, is the usual latency there."""
RETRY_NS: Final = 2_000_000_000
"""An operation that follows a failure within this time continues the failure's gap, however short that gap was."""
GAP: Final = {
    "last_ok_before": "Int64",
    "first_ok_after": "Int64",
    "t_gap_start": "Int64",
    "gap_ms": "float64",
    "write_gap_ms": "float64",
    "read_gap_ms": "float64",
}
"""The columns that describe a gap, with their dtypes."""


class Outage(NamedTuple):
    """Times are ns since the run's start."""

    begin: int
    end: int

    @property
    def ms(self) -> float:
        return (self.end - self.begin) / 1e6


def gaps_of_run(run: Run, writes: frozenset[str] = WRITE_OPS) -> Gaps:
    return _cached_gaps(run, writes)  # `cached` would keep two results for a default that is passed and left out


@cached
def _cached_gaps(run: Run, writes: frozenset[str]) -> Gaps:
    return Gaps(run.ops, writes, run_end(run.ops, run.events, run.meta.get("t_end")), clock_bound(run, "ops"))


def end_of(ops: pd.DataFrame) -> pd.Series[int]:
    """Returns when each operation ended. An operation that never returned (its client died) ends at its invocation."""
    return pd.Series(time_or_invocation(ops, "t_return"), ops.index, dtype="int64", name="t_return", copy=False)


def run_end(ops: pd.DataFrame, events: pd.DataFrame, t_end: int | None) -> int:
    """Returns the run's end in ns since its start: `t_end`, or the last time in ops and events if that is later."""
    known = [int(times.max()) for times in (end_of(ops), events["t_event"]) if len(times)]
    return max(known if t_end is None else [*known, t_end], default=0)


def end_ns(run: Run) -> int:
    """Returns the run's end, or the time of its last row if it was cut off."""
    columns = (run.samples["t_sample"], run.faults["t_start"], run.calls["t_start"])
    others = [times.max() for times in columns if len(times)]
    return int(max(run_end(run.ops, run.events, run.meta.get("t_end")), *others, 1))


def _waiting_since(ops: pd.DataFrame) -> Any:
    """Returns when each operation began to wait for the store. A value that is slow to pickle is no outage."""
    invoked_ns = ops["t_invoke"].to_numpy("int64")
    if not {"queued_us", "batch", "batch_ahead", "attempts"} <= {*ops}:
        return invoked_ns
    # The client's queue is a wait for the store only after a rejection, or behind a batch that is under way.
    has_answer = is_answered(ops).to_numpy()
    is_first_try = has_answer & (ops["attempts"].to_numpy("int64", na_value=0) == 1)
    since_ns = invoked_ns + 1000 * is_first_try * ops["queued_us"].to_numpy("int64", na_value=0)
    if (is_behind := ops["batch_ahead"].notna().to_numpy()).any():
        times = pd.DataFrame({"begin": invoked_ns, "end": np.where(has_answer, end_of(ops), NEVER)}, ops.index)
        batches = times.groupby(ops["batch"]).agg({"begin": "min", "end": "max"})
        begin_ns, end_ns = batches.reindex(ops["batch_ahead"][is_behind], fill_value=0).to_numpy("int64").T
        own_ns, sent_ns = invoked_ns[is_behind], since_ns[is_behind]
        since_ns[is_behind] = np.where(end_ns > own_ns, np.clip(begin_ns, own_ns, sent_ns), sent_ns)
    return since_ns


class Gaps:
    """All gaps of a run, of writes and of reads."""

    def __init__(self, ops: pd.DataFrame, writes: Collection[str], t_end: int, clock_bound_ns: int) -> None:
        is_write = rows_with(ops, "op", *writes)
        is_read = ~is_write & ~rows_with(ops, "consistency", "stale")
        invoked, returned = _waiting_since(ops), ops["t_return"].fillna(NEVER).to_numpy("int64")
        has_answer = is_answered(ops).to_numpy() & (returned != NEVER)
        self._writes, self._reads = (
            _GapsOfKind(invoked[rows], returned[rows], has_answer[rows], t_end) for rows in (is_write, is_read)
        )
        self._invoked, self._returned, self._is_counted = invoked, returned, has_answer & (is_write | is_read)
        self._measurable_ms_min = 2 * clock_bound_ns / 1e6
        """The shortest gap that is reported. A shorter gap may be only the skew between two clients' clocks."""

    def longest(self, start: int, until: int) -> dict[str, Any]:
        """Returns the columns of `GAP`: the period's longest gap, and how long writes and reads each waited then."""
        writes, reads = self._writes.longest(start, until), self._reads.longest(start, until)
        # Keep the longer of the two gaps, and measure the other kind again, during that gap.
        if writes.lasted_ns >= max(1, reads.lasted_ns):
            reads = self._reads.longest(writes.begin + 1, writes.end)
        elif reads.lasted_ns:
            writes = self._writes.longest(reads.begin + 1, reads.end)
        longer = max(writes, reads, key=lambda gap: (gap.ms, gap.last_ok_before or 0))
        lengths = {"gap_ms": longer.ms, "write_gap_ms": writes.ms, "read_gap_ms": reads.ms}
        known = {name: ms if ms > 0 and ms >= self._measurable_ms_min else math.nan for name, ms in lengths.items()}
        return known | {
            "last_ok_before": longer.last_ok_before,
            "first_ok_after": longer.first_ok_after,
            "t_gap_start": longer.begin if longer.ms else None,
        }

    def silent_until(self, at_ns: int) -> int:
        """Returns when the gaps that were open at this time had ended, or `at_ns` if no client waited."""
        return max(self._writes.silent_until(at_ns), self._reads.silent_until(at_ns))

    @cached_property
    def outages(self) -> list[Outage]:
        """The outages, in order. Where those of writes and of reads overlap, the longer one stands for both."""
        least_ns = 1e6 * max(OUTAGE_MS_MIN, self._measurable_ms_min)
        long_gaps = sorted([*self._writes.at_least(least_ns), *self._reads.at_least(least_ns)])
        if not long_gaps:
            return []
        invoked, returned = self._invoked[self._is_counted], self._returned[self._is_counted]
        took_ns, by_invocation, by_return = returned - invoked, np.argsort(invoked), np.argsort(returned)
        invoked, returned = invoked[by_invocation], returned[by_return]
        found: list[Outage] = []
        for gap in long_gaps:
            before = by_return[: np.searchsorted(returned, gap.begin, "right")][-NEARBY_ANSWERS:]
            after = by_invocation[np.searchsorted(invoked, gap.end) :][:NEARBY_ANSWERS]
            usual_ns = [np.median(took_ns[side]) for side in (before, after) if len(side)]
            if not len(before) or gap.end - gap.begin < OUTAGE_FACTOR * max(usual_ns):
                continue
            if not found or found[-1].end <= gap.begin:
                found.append(gap)
            elif gap.ms > found[-1].ms:
                found[-1] = gap
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class _Gap:
    """A gap that was chosen for a period. Times are ns since the run's start."""

    begin: int
    end: int
    lasted_ns: int
    """The gap's length up to the period's end; 0 if no client waited."""
    last_ok_before: int | None
    first_ok_after: int | None

    @property
    def ms(self) -> float:
        return (self.end - self.begin) / 1e6 if self.lasted_ns else 0.0


class _GapsOfKind:
    """The gaps of the writes, or of the reads, in order. Gap n lasts from `_begins[n]` to `_ends[n]`."""

    def __init__(self, invoked: Any, returned: Any, has_answer: Any, t_end: int) -> None:
        """The arrays have an element for each operation. `returned` is `NEVER` if its client has died."""
        self._answered: Any = np.sort(returned[has_answer])
        order = np.argsort(invoked, kind="stable")
        invoked, returned = invoked[order], returned[order]
        # First take one gap before each answer, and one before the run's end.
        ends = np.append(self._answered, t_end)
        # An operation that never returned has not given up either, so it waits for as long as the store is silent.
        ended = np.where(returned == NEVER, ends[np.searchsorted(self._answered, invoked)], returned)
        # A gap begins with the previous answer if an operation was in flight then. Otherwise the clients were idle, and
        # the gap begins with the next invocation.
        previous = np.insert(self._answered, 0, INT64_MIN)
        in_flight = np.searchsorted(invoked, previous, "right") - np.searchsorted(np.sort(ended), previous, "right")
        next_invoked = np.append(invoked, t_end)[np.searchsorted(invoked, previous, "right")]
        idle_until = np.minimum(next_invoked, ends)
        begins = np.where(in_flight > 0, previous, idle_until)
        # Then split a gap wherever its clients gave up, and did not try again soon.
        positions, given_up_begins, given_up_ends = [], [], []
        for gave_up_ns, retried_ns in self._idle_after_failures(invoked, ended):
            position = int(np.searchsorted(self._answered, gave_up_ns))
            if retried_ns - gave_up_ns > max(RETRY_NS, gave_up_ns - begins[position]):
                positions.append(position)
                given_up_begins.append(begins[position])
                given_up_ends.append(gave_up_ns)
                begins[position] = min(retried_ns, t_end)
        self._begins: Any = np.insert(begins, positions, given_up_begins)
        self._ends: Any = np.insert(ends, positions, given_up_ends)

    def _idle_after_failures(self, invoked: Any, ended: Any) -> Iterator[tuple[int, int]]:
        """Yields when the last operation in flight failed, and when the next one was invoked, or `NEVER`."""
        busy_until, next_invoked = np.maximum.accumulate(ended), np.append(invoked, NEVER)[1:]
        rows = np.flatnonzero(busy_until < next_invoked)
        next_answer = np.append(self._answered, NEVER)[np.searchsorted(self._answered, busy_until[rows])]
        rows = rows[next_answer != busy_until[rows]]
        return zip(busy_until[rows].tolist(), next_invoked[rows].tolist(), strict=True)

    def silent_until(self, at_ns: int) -> int:
        """Returns the end of the gap that was open at this time, or `at_ns` if no client waited."""
        position = np.searchsorted(self._ends, at_ns)
        is_open = position < len(self._ends) and self._begins[position] <= at_ns
        return int(self._ends[position]) if is_open else at_ns

    def at_least(self, length_ns: float) -> Iterator[Outage]:
        is_long = self._ends - self._begins >= length_ns
        return map(Outage, self._begins[is_long].tolist(), self._ends[is_long].tolist(), strict=True)

    def longest(self, start: int, until: int) -> _Gap:
        """Returns the gap of this period that was the longest by the period's end.

        What a gap lasted after `until` does not count for the choice: it may be the outage of the next fault."""
        first, last = np.searchsorted(self._ends[:-1], [start, max(start, until)])
        lasted = np.minimum(self._ends[first : last + 1], until) - self._begins[first : last + 1]
        position = first + int(lasted.argmax())
        begin, end = int(self._begins[position]), int(self._ends[position])
        is_last = position == len(self._ends) - 1
        answers_before = len(self._answered) if is_last else np.searchsorted(self._answered, end)
        return _Gap(
            begin=begin,
            end=end,
            lasted_ns=max(0, int(lasted.max())),
            last_ok_before=int(self._answered[answers_before - 1]) if answers_before else None,
            first_ok_after=int(self._answered[answers_before]) if answers_before < len(self._answered) else None,
        )
