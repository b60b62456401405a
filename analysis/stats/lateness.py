"""Finds out why a request began after its due time.

A *request* is what has the due time: an outermost span of a `due_at` block, or an operation outside of such a span.
A driver that waits for each answer is late after a slow call. That lateness is the cost of the slow call, and not the
driver's fault. Operations and spans share this rule, so that a report gives a request only one cause.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.frames import floats

SLOW_FACTOR: Final = 5
"""A call that takes this many times its client's usual latency can be the cause of later calls' lateness."""
SCHEDULE_CALLS: Final = 50
"""A schedule's pace at a call is the mean over this many calls on each side."""
USUAL_COUNT_MIN: Final = 10
"""A kind of call that a client has made this often has a usual latency of its own."""
CALL_COLUMNS: Final = ["client", "op", "t_intended", "t_invoke", "t_return"]


def due_spans_around(ops: pd.DataFrame, spans: pd.DataFrame) -> Any:
    """Returns for each operation the position of the innermost span around it that has a due time; else -1."""
    has_due = spans["t_intended"].notna().to_numpy()
    if "span_id" not in ops or not has_due.any():
        return np.full(len(ops), -1)
    ids = pd.Index(spans["span_id"])
    # The appended element stands for "no span", so that the position -1 leads to itself.
    above = np.append(np.where(has_due, np.arange(len(spans)), ids.get_indexer(pd.Index(spans["parent_id"]))), -1)
    for _ in range(len(spans).bit_length()):  # each round doubles the reach, and a damaged run's cycle cannot hang it
        above = above[above]
    return above[ids.get_indexer(pd.Index(ops["span_id"]))]


def request_times(ops: pd.DataFrame, spans: pd.DataFrame) -> tuple[Any, Any]:
    """Returns when each operation's request was due, or NaN, and when it began. Both are ns since the run's start."""
    around = np.where(ops["t_intended"].isna(), due_spans_around(ops, spans), -1)
    due_ns, began_ns = (
        np.where(around < 0, floats(ops[name]), np.append(floats(spans[name]), np.nan)[around])
        for name in ("t_intended", "t_invoke")
    )
    return due_ns, began_ns


def pass_lateness_on(calls: pd.DataFrame, weights: Any) -> None:
    """Moves each call's lateness to the causes of the calls that have made it late.

    The slow calls that have ended since a client was last on time share its lateness, but each takes no more than it
    has lasted. With a slow disk, no call is slower than usual. So a usual call takes a share too: the time by which it
    has overrun the schedule.

    Args:
        calls: Operations or spans, with the `CALL_COLUMNS`.
        weights: Milliseconds, with a column for each call and a row for each cause. The first row is the lateness.
    """
    late_ms, others = weights[0], weights[1:]
    took_ms, causes = pd.Series(others.sum(axis=0), calls.index), others.argmax(axis=0)
    of_client = took_ms.groupby(calls["client"])
    of_kind = took_ms.groupby([calls["client"], calls["op"]])
    is_common = of_kind.transform("size") >= USUAL_COUNT_MIN
    usual_ms = of_kind.transform("median").where(is_common, of_client.transform("median"))
    slow_ms = np.where(took_ms > SLOW_FACTOR * usual_ms, took_ms, 0)
    due_ns, invoked_ns, returned_ns = (floats(calls[name]) for name in ("t_intended", "t_invoke", "t_return"))
    for rows in map(np.asarray, of_client.indices.values()):
        due = rows[~np.isnan(due_ns[rows])]
        due = due[np.argsort(invoked_ns[due], kind="stable")]
        if len(due) > 1:
            overrun_ms = _overrun_ms(due_ns[due], invoked_ns[due], returned_ns[due])
            slow_ms[due] = np.fmax(slow_ms[due], overrun_ms)
        if not slow_ms[rows].any():
            continue
        # These positions in `by_return` count the calls that had ended at each due time, and at each invocation.
        by_return = rows[np.argsort(returned_ns[rows])]
        at_due, at_invocation = (returned_ns[by_return].searchsorted(ns[due], "right") for ns in (due_ns, invoked_ns))
        when_on_time = np.maximum.accumulate(np.where(at_due < at_invocation, 0, at_invocation))
        when_on_time = np.maximum(when_on_time, at_due[:1])  # what ended before the schedule began has delayed nothing
        blamed = np.unique(causes[rows][slow_ms[rows] > 0])
        totals_ms = np.pad(np.cumsum(slow_ms[by_return] * (causes[by_return] == blamed[:, None]), 1), ((0, 0), (1, 0)))
        ahead_ms = totals_ms[:, at_invocation] - totals_ms[:, np.minimum(when_on_time, at_invocation)]
        passed_ms = ahead_ms * np.minimum(1, late_ms[due] / np.maximum(ahead_ms.sum(axis=0), 1e-9))
        others[np.ix_(blamed, due)] += passed_ms
        late_ms[due] -= passed_ms.sum(axis=0)


def _overrun_ms(due_ns: Any, invoked_ns: Any, returned_ns: Any) -> Any:
    """Returns by how much each of a client's calls delays its schedule. The driver's threads, which are as many as it
    has had calls in flight, share a call's time, and the schedule allows the time between two due times."""
    starts, ends, schedule = np.sort(invoked_ns), np.sort(returned_ns), np.sort(due_ns)
    in_flight_max = (np.arange(1, len(starts) + 1) - ends.searchsorted(starts, "right")).max(initial=1)
    positions, reach = schedule.searchsorted(due_ns), max(SCHEDULE_CALLS, in_flight_max)
    first, last = np.maximum(positions - reach, 0), np.minimum(positions + reach, len(schedule) - 1)
    allowed_ns = (schedule[last] - schedule[first]) / (last - first)
    return ((returned_ns - invoked_ns) / in_flight_max - allowed_ns) / 1e6
