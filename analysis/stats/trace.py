"""Turns operations into a trace for Perfetto (ui.perfetto.dev), in Chrome's JSON trace format.

Each client is a process. Its spans and operations are *slices*, nested as they were called, and the parts of an
operation's latency (parts.py) are nested in the operation. The parts follow each other in a fixed order: their lengths
are measured, but their positions are not.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import pandas as pd

from raft_actors.analysis.run import Run, parsed, with_cache
from raft_actors.analysis.stats.parts import COLUMNS, explain

OPERATIONS_MAX: Final = 10_000
"""The most operations in a trace, which then has about 15 MB; and the most spans."""


def operations_between(run: Run, start_s: float, end_s: float) -> pd.DataFrame:
    """Returns the rows of `ops` that were due or in flight in this window."""
    ops = run.ops
    begin_s = _begin_ns(ops) / 1e9
    return ops[(begin_s <= end_s) & (begin_s + ops["latency_ms"] / 1000 >= start_s)]


def around_the_slowest(ops: pd.DataFrame) -> pd.DataFrame:
    """Returns at most `OPERATIONS_MAX` successive rows, which include the slowest one."""
    first = max(0, min(int(ops["latency_ms"].argmax()) - OPERATIONS_MAX // 2, len(ops) - OPERATIONS_MAX))
    return ops.iloc[first : first + OPERATIONS_MAX]


def _begin_ns(ops: pd.DataFrame) -> pd.Series[int]:
    return ops["t_intended"].fillna(ops["t_invoke"]).astype("int64")


class _Slice(NamedTuple):
    id: str
    parent_id: str
    client: str
    name: str
    begin_us: int
    end_us: int
    args: dict[Any, Any]


def trace_events(run: Run, ops: pd.DataFrame) -> Iterator[dict[str, Any]]:
    """Yields the events for these rows of `run.ops`, and the spans of that time. Times are µs since the run began."""
    run = with_cache(run)
    slices = [*_span_slices(run, ops), *_operation_slices(run, ops)]
    pids = {client: pid for pid, client in enumerate(dict.fromkeys(each.client for each in slices), start=1)}
    for client, pid in pids.items():
        yield {"ph": "M", "pid": pid, "name": "process_name", "args": {"name": client}}
    inner: defaultdict[str, list[_Slice]] = defaultdict(list)
    ids = {each.id for each in slices if each.id}
    for each in sorted(slices, key=lambda each: each.begin_us):
        inner[each.parent_id if each.parent_id in ids else ""].append(each)
    # A client's operations overlap, which only asynchronous events ("b" and "e") may do. Those with one id must nest.
    outermost = inner.pop("", [])

    def events(outer: _Slice, track: dict[str, Any]) -> Iterator[dict[str, Any]]:
        yield track | {"ph": "b", "name": outer.name, "ts": outer.begin_us} | ({"args": outer.args} if outer.id else {})
        free_us = outer.begin_us
        for each in inner.pop(outer.id, ()):
            if free_us <= each.begin_us and each.end_us <= outer.end_us:
                yield from events(each, track)
                free_us = each.end_us
            else:  # it runs beside another slice, or outlives its span
                outermost.append(each)
        yield track | {"ph": "e", "name": outer.name, "ts": outer.end_us}

    for each in outermost:  # which grows meanwhile
        pid = pids[each.client]
        yield from events(each, {"cat": "op", "pid": pid, "tid": pid, "id2": {"local": each.id}})


def _us(ns: pd.DataFrame) -> list[list[int]]:
    """Perfetto drops events before time 0, and an operation may have been due before the run began."""
    rows: list[list[int]] = (ns.astype("float64").round() // 1000).clip(lower=0).to_numpy("int64").tolist()
    return rows


def _operation_slices(run: Run, ops: pd.DataFrame) -> Iterator[_Slice]:
    """Yields each operation and its parts, which have no id."""
    parts, is_in_span = explain(run).loc[ops.index], ops["span_id"].notna()
    rows = ops[["op_id", "client", "op", "key", "status"]].assign(cause=parts["cause"]).astype("string").fillna("")
    parts.loc[is_in_span, COLUMNS["sent late"]] = 0  # that time lies before the span, or is another part of it
    begins_ns = _begin_ns(ops).mask(is_in_span, ops["t_invoke"])
    ends_ns = (1e6 * parts[list(COLUMNS.values())].cumsum(axis="columns")).add(begins_ns, axis="index")
    edges_us = _us(pd.concat([begins_ns, ends_ns], axis="columns"))
    for row, span_id, edges in zip(rows.to_dict("records"), ops["span_id"].fillna(""), edges_us, strict=True):
        yield _Slice(row["op_id"], span_id, row["client"], row["op"], edges[0], edges[-1], row)
        for cause, begin_us, end_us in zip(COLUMNS, edges, edges[1:], strict=False):
            if end_us > begin_us:
                yield _Slice("", row["op_id"], row["client"], cause, begin_us, end_us, {})


def _span_slices(run: Run, ops: pd.DataFrame) -> Iterator[_Slice]:
    """Yields the longest spans between the operations that the trace leaves out. An open one lasts to the run's end."""
    invoked_ns, spans = run.ops["t_invoke"], run.spans
    if spans.empty:
        return
    since_ns = max(invoked_ns[invoked_ns < ops["t_invoke"].min()], default=-math.inf)
    until_ns = min(invoked_ns[invoked_ns > ops["t_invoke"].max()], default=math.inf)
    end_ns = run.meta.get("t_end") or max(invoked_ns.max(), spans["t_invoke"].max())
    times = pd.DataFrame({"begin": _begin_ns(spans), "end": spans["t_return"].fillna(end_ns)})
    times = times[(times["end"] > since_ns) & (times["begin"] < until_ns)]
    times = times.loc[(times["end"] - times["begin"]).nlargest(OPERATIONS_MAX).index]
    spans, parts = spans.loc[times.index], explain(run, "spans").loc[times.index]
    texts = spans[["span_id", "parent_id", "client", "op", "key", "status", "error"]].assign(cause=parts["cause"])
    rows, all_ms = texts.astype("string").fillna("").to_dict("records"), parts.filter(like="_ms").to_dict("records")
    for row, ms, tags, (begin_us, end_us) in zip(rows, all_ms, parsed(spans["tags"]), _us(times), strict=True):
        args = row | {name: round(value, 3) for name, value in ms.items() if value >= 0.001} | {"tags": tags}
        yield _Slice(row["span_id"], row["parent_id"], row["client"], row["op"], begin_us, end_us, args)
