"""Turns operations into a trace for Perfetto (ui.perfetto.dev), in Chrome's JSON trace format.

Each client is a process, each operation a span, and the parts of its latency (parts.py) are spans nested in it. The
parts follow each other in a fixed order: their lengths are measured, but their positions are not.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import pandas as pd

from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.parts import COLUMNS, explain

OPERATIONS_MAX: Final = 10_000
"""The most operations in a trace, which then has about 15 MB."""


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


def trace_events(run: Run, ops: pd.DataFrame) -> Iterator[dict[str, Any]]:
    """Yields the events for these rows of `run.ops`. Times are microseconds since the run began."""
    parts = explain(run).loc[ops.index]
    pids = {client: pid for pid, client in enumerate(ops["client"].unique(), start=1)}
    for client, pid in pids.items():
        yield {"ph": "M", "pid": pid, "name": "process_name", "args": {"name": client}}
    rows = ops[["op_id", "client", "op", "key", "status"]].assign(cause=parts["cause"]).astype("string").fillna("")
    # Perfetto drops events before time 0, and an operation may have been due before the run began.
    begins_us = _begin_ns(ops) / 1000
    ends_us = (1000 * parts[list(COLUMNS.values())].cumsum(axis="columns")).add(begins_us, axis="index")
    edges_us = pd.concat([begins_us, ends_us], axis="columns").clip(lower=0).round().astype("int64")
    for row, edges in zip(rows.to_dict("records"), edges_us.to_numpy().tolist(), strict=True):
        # A client's operations overlap, which only asynchronous events ("b" and "e") may do.
        track = {"cat": "op", "pid": pids[row["client"]], "tid": pids[row["client"]], "id2": {"local": row["op_id"]}}
        yield track | {"ph": "b", "name": row["op"], "ts": edges[0], "args": row}
        for cause, begin_us, end_us in zip(COLUMNS, edges, edges[1:], strict=False):
            if end_us > begin_us:
                yield track | {"ph": "b", "name": cause, "ts": begin_us}
                yield track | {"ph": "e", "name": cause, "ts": end_us}
        yield track | {"ph": "e", "name": row["op"], "ts": edges[-1]}
