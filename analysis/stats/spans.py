"""Divides each span's latency into parts that add up, along its *critical path*.

Walk back from the span's end. The operation or inner span that ended last has held the span up, so its parts take that
time, and the walk continues from its beginning. So ten parallel puts count once. Whatever counts only in part gives
each of its parts the same share. Time that nothing covers is the span's `wait`, or else "own code".

    job        |------------------------------------------------------|
    acquire       |--------------------------------|
    operations    |enter|                 |standing|        |put|
    parts      own       lock wait  hand-over        own code     own

Only a hand-over compares the clocks of two clients.

The cause is found as an operation's is. The same walk adds up the operations' *weights*, in which a wait in a queue
counts towards whatever held up the queue. Then the span's lateness counts towards the calls before it (lateness.py).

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
from raft_actors.analysis.stats.lateness import CALL_COLUMNS, due_spans_around, pass_lateness_on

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


def divide_spans(
    spans: pd.DataFrame, ops: pd.DataFrame, op_parts: pd.DataFrame, op_weights: pd.DataFrame
) -> pd.DataFrame:
    """Returns `cause` and the parts of each span. `op_parts` and `op_weights` have a row for each of the `ops`, and a
    column for each of their causes, by its name."""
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

    has_failed = rows_with(spans, "error", "Conflict") & ~spans["marked"].to_numpy(bool)
    conflict = (
        np.where(has_failed, begins, floats(spans["t_conflict_start"])),
        np.where(has_failed, ends, np.fmin(floats(spans["t_conflict_end"]), ends)),
    )
    names = pd.Index(list(SPAN_CAUSES)).union(op_parts.columns, sort=False)
    waits = spans["wait"].astype(object).fillna("own code").to_numpy()
    own = np.zeros((len(spans), len(names)))
    own[:, names.get_loc("conflict")] = uncovered_ms(*conflict)
    own[:, names.get_loc("hand-over")] = uncovered_ms(*_hand_overs(spans, ops, span_of_op))
    rest_ms = np.fmax(uncovered_ms(begins, ends) - own.sum(axis=1), 0)
    own[np.arange(len(spans)), names.get_indexer(pd.Index(waits))] = rest_ms
    own[:, names.get_loc("sent late")] = np.fmax(begins - floats(spans["t_intended"]), 0) / 1e6

    path["ms"], path["conflict_ms"] = _overlap_ms(path, begins, ends), _overlap_ms(path, *conflict)
    path["depth"] = _depths(parents)[path["span"]]
    of_spans = pd.DataFrame(own, spans.index, names)
    parts, weights = (_add_up(of_spans, of_ops[is_inside], path) for of_ops in (op_parts, op_weights))

    codes, is_open = _causes(spans, weights, ops, op_weights), np.isnan(ends)
    parts.loc[is_open], codes[is_open] = math.nan, -1
    for position in np.flatnonzero(is_open & spans["wait"].notna().to_numpy()):  # it holds up the spans around it too
        wait = weights.columns.get_loc(waits[position])
        while position >= 0 and is_open[position]:
            codes[position], position = wait, parents[position]
    result = parts.rename(columns=column_of)
    result.insert(0, "cause", pd.Series(pd.Categorical.from_codes(codes, weights.columns), spans.index))
    return result


def _add_up(own: pd.DataFrame, of_ops: pd.DataFrame, path: pd.DataFrame) -> pd.DataFrame:
    """Returns the milliseconds of each span by cause: its `own`, and those of the steps on its path."""
    causes = pd.Index([*of_ops.columns, *SPAN_CAUSES])
    # The spans have the first rows of the table, and their operations the others.
    table = np.vstack([each.reindex(columns=causes).fillna(0) for each in (own, of_ops)])
    of_spans, inside = table[: len(own)], table[len(own) :]
    table[:, causes.get_loc("sent late")] = 0  # a step's lateness lies before the span, or is another part of it
    inside[~inside.any(axis=1), causes.get_loc("unexplained")] = 1
    for _, steps in reversed(list(path.groupby("depth"))):  # inner spans first
        shares = table[steps["row"]]
        shares /= np.maximum(shares.sum(axis=1, keepdims=True), 1e-12)
        lost_ms = shares * ~causes.isin(OUTAGES) * steps[["conflict_ms"]].to_numpy()
        ms = shares * steps[["ms"]].to_numpy() - lost_ms
        ms[:, causes.get_loc("conflict")] += lost_ms.sum(axis=1)
        np.add.at(of_spans, steps["span"].to_numpy(), ms.clip(min=0))
    of_spans[:, causes.get_loc("sent late")] = own["sent late"]
    return pd.DataFrame(of_spans, own.index, causes)


def _causes(spans: pd.DataFrame, weights: pd.DataFrame, ops: pd.DataFrame, op_weights: pd.DataFrame) -> Any:
    """Returns the position of each span's cause among the columns of `weights`."""
    codes = weights.to_numpy().argmax(axis=1)
    if weights["sent late"].any():
        # A client's calls are its spans with a due time, and its operations outside of those.
        is_due, is_outside = spans["t_intended"].notna().to_numpy(), due_spans_around(ops, spans) < 0
        calls = pd.concat([spans.loc[is_due, CALL_COLUMNS], ops.loc[is_outside, CALL_COLUMNS]], ignore_index=True)
        of_calls = np.vstack([weights[is_due], op_weights[is_outside].reindex(columns=weights.columns, fill_value=0)])
        pass_lateness_on(calls, of_calls.T)
        codes[is_due] = of_calls[: is_due.sum()].argmax(axis=1)
    return codes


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
    latest_ends = np.where(may_leave_behind, ends[steps["span"]], math.inf)
    is_inside = steps["end"] <= latest_ends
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
