"""Divides each span's latency into parts that add up, along its *critical path*.

Walk back from the span's end. The operation or inner span that ended last has held the span up, so its parts take that
time, and the walk continues from its beginning. So ten parallel puts count once. Whatever counts only in part gives
each of its parts the same share. Time that nothing covers is the span's `wait`, or else "own code".

    job        |------------------------------------------------------|
    acquire       |--------------------------------|
    operations    |enter|                 |standing|        |put|
    parts      own       lock wait  hand-over        own code     own

Only a hand-over compares the clocks of two clients.

Special cases:

- If a transaction's attempt conflicts, that attempt, the user's function and the pause are "conflict". Lost calls and
  searches for the leader keep their names.
- A "hand-over" begins when the last `release`, `put` or `ack` was answered. There is none after an expiry, for a
  delayed item, or after a transaction.
- The time in which a `release` or an `ack` waits for submitted writes is "client queue".
- An operation that the span submits and does not wait for still takes its time from "own code", unless it outlives the
  span. A call to another store is "own code".
- A span that never ends has null parts and no latency, and its cause is what it was last waiting for.

The report leaves out the spans `run`, `observe` and `next`, because they are long by design.
"""

from __future__ import annotations

import math
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.frames import floats, rows_with

SPAN_CAUSES: Final = {
    "lock wait": "others held the lock, or all permits",
    "barrier wait": "it waited for the other parties",
    "queue wait": "the queue was empty, full or unfinished",
    "rate limit": "it waited for a limiter's tokens",
    "watch wait": "it waited for a change in the store",
    "hand-over": "the lock or item was available, but the waiter had not heard of that yet",
    "conflict": "other writers made a transaction run again",
    "own code": "the program was not waiting for the store",
}
"""The parts that a span has beyond those of an operation, with their meanings in words."""
OUTAGES: Final = ("lost calls", "no leader", "finding leader", "unanswered")
"""These parts keep their names in an attempt that has ended in a conflict."""
_ENABLED_BY: Final = {"enter": "end_lease", "standing": "end_lease", "claim": "enqueue", "await_room": "ack"}
"""For each operation that can get a grant, the operation that makes the grant possible."""


def column_of(cause: str) -> str:
    """Returns the name of a part's column, such as "lock_wait_ms"."""
    return f"{cause.replace(' ', '_').replace('-', '_')}_ms"


def divide_spans(spans: pd.DataFrame, ops: pd.DataFrame, op_parts: pd.DataFrame) -> pd.DataFrame:
    """Returns `cause` and the parts of each span. `op_parts` has a column for each cause of the `ops`, by its name."""
    causes = pd.Index([*op_parts.columns, *SPAN_CAUSES])
    ids, begins, ends = pd.Index(spans["span_id"]), floats(spans["t_invoke"]), floats(spans["t_return"])
    parents, span_of_op = ids.get_indexer(pd.Index(spans["parent_id"])), ids.get_indexer(pd.Index(ops["span_id"]))
    # A clock stands still while it is corrected, so a span may begin together with the span around it.
    ranks = np.lexsort((-np.nan_to_num(ends, nan=math.inf), begins)).argsort()
    parents[ranks[parents] >= ranks] = -1  # so there is no cycle, even in a damaged run
    is_inside = span_of_op >= 0
    path = _critical_paths(spans, parents, ops[is_inside], span_of_op[is_inside])

    def uncovered_ms(since: Any, until: Any) -> Any:
        """Returns how much of this time in each span is not on its path."""
        covered = np.bincount(path["span"], _overlap_ms(path, since, until), len(spans))
        return np.fmax((until - since) / 1e6 - covered, 0)

    # The spans have the first rows of the table, and their operations the others.
    table = np.zeros((len(spans) + is_inside.sum(), len(causes)))
    of_spans, of_ops = table[: len(spans)], table[len(spans) :]
    of_ops[:, : op_parts.shape[1]] = op_parts[is_inside].fillna(0)
    of_ops[:, causes.get_loc("sent late")] = 0  # that time lies before the span, or is another part of it
    of_ops[~of_ops.any(axis=1), causes.get_loc("unexplained")] = 1

    has_failed = rows_with(spans, "error", "Conflict") & ~spans["marked"].to_numpy(bool)
    conflict = (
        np.where(has_failed, begins, floats(spans["t_conflict_start"])),
        np.where(has_failed, ends, np.fmin(floats(spans["t_conflict_end"]), ends)),
    )
    waits = causes.get_indexer(pd.Index(spans["wait"].astype(object).fillna("own code")))
    of_spans[:, causes.get_loc("conflict")] = uncovered_ms(*conflict)
    of_spans[:, causes.get_loc("hand-over")] = uncovered_ms(*_hand_overs(spans, ops, span_of_op))
    of_spans[np.arange(len(spans)), waits] = np.fmax(uncovered_ms(begins, ends) - of_spans.sum(axis=1), 0)

    path["ms"], path["conflict_ms"] = _overlap_ms(path, begins, ends), _overlap_ms(path, *conflict)
    for _, steps in reversed(list(path.groupby(_depths(parents)[path["span"]]))):  # inner spans first
        shares = table[steps["row"]]
        shares /= np.maximum(shares.sum(axis=1, keepdims=True), 1e-12)
        lost_ms = shares * ~causes.isin(OUTAGES) * steps[["conflict_ms"]].to_numpy()
        ms = shares * steps[["ms"]].to_numpy() - lost_ms
        ms[:, causes.get_loc("conflict")] += lost_ms.sum(axis=1)
        np.add.at(of_spans, steps["span"].to_numpy(), ms.clip(min=0))
    of_spans[:, causes.get_loc("sent late")] = np.fmax(begins - floats(spans["t_intended"]), 0) / 1e6

    codes, is_open = of_spans.argmax(axis=1), np.isnan(ends)
    of_spans[is_open], codes[is_open] = math.nan, -1
    for position in np.flatnonzero(is_open & spans["wait"].notna().to_numpy()):  # it holds up the spans around it too
        wait = waits[position]
        while position >= 0 and is_open[position]:
            codes[position], position = wait, parents[position]
    result = pd.DataFrame(of_spans, spans.index, list(map(column_of, causes)))
    result.insert(0, "cause", pd.Series(pd.Categorical.from_codes(codes, causes), spans.index))
    return result


def _depths(parents: Any) -> Any:
    """Returns the number of spans around each span."""
    depths, above = np.zeros(len(parents), "int64"), parents
    while (is_inner := above >= 0).any():
        depths, above = depths + is_inner, np.where(is_inner, parents[above], -1)
    return depths


def _critical_paths(spans: pd.DataFrame, parents: Any, ops: pd.DataFrame, span_of_op: Any) -> pd.DataFrame:
    """Returns a step for each `row` that has held up a `span`, from `begin` to `end`. A span's steps never overlap.

    A `row` is a position among the spans and then the operations.
    """
    begins, ends = (np.append(floats(spans[name]), floats(ops[name])) for name in ("t_invoke", "t_return"))
    steps = pd.DataFrame({"span": np.append(parents, span_of_op), "begin": begins, "end": ends}).reset_index(
        names="row"
    )
    # The caller continues between the pages of a scan, so only the pages hold up the span around the scan.
    is_marked = spans["marked"].to_numpy(bool)
    scans = np.flatnonzero(rows_with(spans, "op", "scan_iter") & ~is_marked)
    pages = steps[steps["span"].isin(scans)]
    steps = pd.concat([steps.drop(scans), pages.assign(span=parents[pages["span"]])], ignore_index=True)
    steps = steps[steps["span"] >= 0]
    # A block that succeeds has not waited for what outlives it.
    may_leave_behind = (is_marked & rows_with(spans, "status", "ok"))[steps["span"]]
    is_inside = steps["end"] <= np.where(may_leave_behind, ends[steps["span"]], math.inf)
    steps = steps[is_inside].sort_values(["end", "begin"], ascending=[False, True])
    reached = steps.groupby("span")["begin"].cummin().groupby(steps["span"]).shift()
    steps["end"] = np.fmin(steps["end"], reached)
    return steps[steps["begin"] < steps["end"]]


def _overlap_ms(path: pd.DataFrame, since: Any, until: Any) -> Any:
    """Returns how long each step is within these times of its span; 0 where they are NaN."""
    span, begin, end = (path[name].to_numpy() for name in ("span", "begin", "end"))
    return np.fmax(np.minimum(end, until[span]) - np.maximum(begin, since[span]), 0) / 1e6


def _hand_overs(spans: pd.DataFrame, ops: pd.DataFrame, span_of_op: Any) -> tuple[Any, Any]:
    """Returns for each span when what it waited for became available, and when it had the grant; NaN if unknown.

    That is the last release, enqueue or acknowledgement before the grant, unless another caller got a grant in between.
    So a lock that its holder has lost, and not released, has no hand-over.
    """
    is_grant = rows_with(ops, "verdict", "granted") & rows_with(ops, "op", *_ENABLED_BY)
    enables = rows_with(ops, "verdict", "released", "added") & rows_with(ops, "op", *_ENABLED_BY.values())
    enables &= ~np.append(rows_with(spans, "verdict", "delayed"), False)[span_of_op]
    rows = np.flatnonzero(is_grant | enables)
    turns = ops[["op", "key"]].take(rows).assign(span=span_of_op[rows], is_grant=is_grant[rows])
    turns["op"] = turns["op"].astype(object).replace(_ENABLED_BY)
    # A release counts from its answer. But that may arrive after the next grant, so its invocation gives the order.
    turns["answered"] = floats(ops["t_return"])[rows]
    turns["at"] = turns["answered"].where(turns["is_grant"], floats(ops["t_invoke"])[rows])
    turns = turns.sort_values("at")
    turns["since"] = turns["answered"].mask(turns["is_grant"]).groupby([turns["op"], turns["key"]]).shift()
    turns = turns[turns["is_grant"] & (turns["span"] >= 0)]
    since, until = np.full((2, len(spans)), math.nan)
    since[turns["span"]], until[turns["span"]] = turns["since"], turns["answered"]
    has_waited = rows_with(spans, "wait", "lock wait", "queue wait") & (since > floats(spans["t_invoke"]))
    return np.where(has_waited, since, math.nan), np.minimum(until, floats(spans["t_return"]))
