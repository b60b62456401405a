"""The cost of each fault: how long nothing was acknowledged, and how soon a new leader took over.

Never:  changes of leader without a fault (metrics.leader_gaps).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.load import Run, detail
from raft_actors.analysis.metrics import is_acknowledged, known_gaps, longer_gap, run_end, writes_and_reads
from raft_actors.recording.schema import INT64_MAX, WRITE_OPS

DTYPES: Final = {
    "fault_id": "string",
    "kind": "string",
    "target": "string",
    "t_start": "int64",
    "last_ok_before": "Int64",
    "first_ok_after": "Int64",
    "gap_ms": "float64",
    "write_gap_ms": "float64",
    "read_gap_ms": "float64",
    "detect_ms": "float64",
    "elect_ms": "float64",
    "first_commit_ms": "float64",
    "longest_ms": "float64",
    "n_unknown": "Int64",
    "n_not_done": "Int64",
}
CANDIDATES: Final = ("pre_candidate", "candidate")


def unavailability(run: Run, *, writes: Collection[str] = WRITE_OPS) -> pd.DataFrame:
    """Returns one row per fault, in order. A fault's period lasts from its start until the next later fault starts or
    the run ends.

    write_gap_ms: the longest time without an acknowledged write that overlaps the period, counted from when a client
    first waited and cut off at the next fault; NaN if no client waited. read_gap_ms: likewise for reads, except stale
    reads, which need no leader. `writes`: the operations that write; all others read. gap_ms: the longer of the two.
    last_ok_before, first_ok_after: the acknowledgements around that gap, ns since run start, or null. A gap's
    resolution is the interval between attempts. detect_ms, elect_ms: from the fault until a member campaigned, and
    until a member led. first_commit_ms: until a client had the answer to a write that this or a later leader committed.
    These three are NaN if that did not happen. longest_ms: the longest latency of the operations in flight in the
    period, NaN without any. n_unknown, n_not_done: how many of them had that outcome.

    If several machines stamped the rows, values that their clock skew makes uncertain are missing.
    """
    ops, end = run.ops, run_end(run.ops, run.events, run.meta.get("t_end"))
    starts = run.faults["t_start"]
    ended = ops["t_return"].fillna(end)
    bounds = {name: run.meta.get("clock_bounds_ns", {}).get(name, 0) for name in ("ops", "events", "faults")}
    events_ns, ops_ns = (bounds[name] + bounds["faults"] for name in ("events", "ops"))
    kinds = [_Times(kind) for kind in writes_and_reads(ops, writes)]
    roles = run.events[run.events["kind"] == "role"]
    campaigns = roles.loc[detail(roles, "role").isin(CANDIDATES), "t_event"]
    leaders = run.events[run.events["kind"] == "leader"]
    terms = detail(leaders, "term").astype("Int64")
    committed = ops.loc[is_acknowledged(ops), ["t_return", "term"]].dropna().astype("int64")
    rows = []
    for start, fault in zip(starts.tolist(), run.faults.itertuples(), strict=True):
        next_start: float = min(starts[starts > start], default=math.inf)
        until = max(start, end) if next_start == math.inf else int(next_start)
        elect_ms = _first_ms(leaders["t_event"], start, until, events_ns)
        term_before = max(terms[leaders["t_event"] < start].dropna(), default=0)
        of_new_term = committed.loc[committed["term"] > term_before, "t_return"]
        surely, perhaps = (
            _costs(ops[(ops["t_invoke"] <= next_start - bound_ns) & (ended >= start + bound_ns)])
            for bound_ns in (ops_ns, -ops_ns)
        )
        rows.append(
            {
                "fault_id": fault.fault_id,
                "kind": fault.kind,
                "target": fault.target,
                "t_start": start,
                "detect_ms": _first_ms(campaigns, start, until, events_ns),
                "elect_ms": elect_ms,
                "first_commit_ms": math.nan if math.isnan(elect_ms) else _first_ms(of_new_term, start, until, ops_ns),
                **{name: cost if cost == perhaps[name] else None for name, cost in surely.items()},
                **longer_gap(*(times.silence(start, until) for times in kinds)),
            }
        )
    return known_gaps(pd.DataFrame(rows, columns=list(DTYPES)).astype(DTYPES), bounds["ops"])


def _costs(under_way: pd.DataFrame) -> dict[str, Any]:
    """Longest latency of the operations that were under way, and how many ended as unknown or not done."""
    statuses = under_way["status"]
    return {
        "longest_ms": under_way["latency_ms"].max(),
        "n_unknown": (statuses == "unknown").sum(),
        "n_not_done": (statuses == "not_done").sum(),
    }


def _first_ms(times: pd.Series[int], start: int, until: int, bound_ns: int) -> float:
    """Returns ms from `start` to the first of the times; NaN if that may lie before `start` or after `until`."""
    later = times[times >= start - bound_ns]
    first = until + 1 if later.empty else int(later.min())
    return (first - start) / 1e6 if start + bound_ns <= first <= until - bound_ns else math.nan


class _Times:
    """When operations were invoked, ended and were acknowledged, each in ascending order."""

    def __init__(self, ops: pd.DataFrame) -> None:
        ended = ops["t_return"].fillna(ops["t_invoke"])  # a client that died before its answer waited for no time
        self._invoked: Any = np.sort(ops["t_invoke"].to_numpy(dtype="int64"))
        self._ended: Any = np.sort(ended.to_numpy(dtype="int64"))
        answered = ops.loc[is_acknowledged(ops), "t_return"].dropna()
        self._answered: Any = np.sort(answered.to_numpy(dtype="int64"))

    def silence(self, start: int, until: int) -> dict[str, Any]:
        """Returns the longest gap that overlaps this period: a client waited and nothing was acknowledged."""
        first, behind = np.searchsorted(self._answered, [start, until], side="right")
        within = self._answered[first:behind]
        last_before = int(self._answered[first - 1]) if first else None
        begins = np.insert(within, 0, start if last_before is None else last_before)
        ends = np.append(within, until)
        under_way = np.searchsorted(self._invoked, begins, "right") - np.searchsorted(self._ended, begins, "right")
        next_invoked = np.append(self._invoked, INT64_MAX)[np.searchsorted(self._invoked, begins)]
        lengths = ends - np.where(under_way > 0, begins, next_invoked)
        longest = int(lengths.argmax())
        after = first + longest
        return {
            "last_ok_before": int(begins[longest]) if longest else last_before,
            "first_ok_after": int(self._answered[after]) if after < len(self._answered) else None,
            "gap_ms": lengths[longest] / 1e6 if lengths[longest] > 0 else math.nan,
        }
