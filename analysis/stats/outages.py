"""Measures, from a recorded run, how long the store was unavailable after each injected fault or change of leader.

A *gap* is the time between two successive acknowledgements, counted from when a client first waited: idle time is no
outage. The last gap ends with the run. An operation is *acknowledged* when the store has committed and computed it;
that includes a rejection based on the key's contents, whose row names a term too. Writes and reads have separate gaps,
because one kind may be answered while the other waits. Stale reads are in neither: any member answers them. A gap's
resolution is the interval between attempts.

`_Gaps` measures them all, once. A fault, a change of leader and the whole run each pick the longest gap of their
period, so one outage has one length wherever it is shown.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import clock_bound, frame_of, reject_several_runs, require_run
from raft_actors.analysis.frames import detail
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.replication import CANDIDATES
from raft_actors.analysis.stats.summary import end_of, run_end
from raft_actors.errors import RunError
from raft_actors.recording.schema import INT64_MAX, INT64_MIN, WRITE_OPS

GAP: Final = {
    "last_ok_before": "Int64",
    "first_ok_after": "Int64",
    "gap_ms": "float64",
    "write_gap_ms": "float64",
    "read_gap_ms": "float64",
}
OF_FAULT: Final = {
    "fault_id": "string",
    "kind": "string",
    "target": "object",
    "t_start": "int64",
    **GAP,
    "detect_ms": "float64",
    "elect_ms": "float64",
    "first_commit_ms": "float64",
    "longest_ms": "float64",
    "n_unknown": "Int64",
    "n_not_done": "Int64",
}
OF_CHANGE: Final = {
    "term": "int64",
    "t_leader": "int64",
    "leader_before": "Int64",
    "leader_after": "Int64",
    **GAP,
    "recovered": "bool",
    "n_unknown": "int64",
    "n_not_done": "int64",
}
OPS_COLUMNS: Final = ("op", "status", "t_invoke", "t_return", "latency_ms", "term", "consistency")


def unavailability(run: Run, *, writes: Collection[str] = WRITE_OPS) -> pd.DataFrame:
    """Returns how long the store was unavailable during each fault: one row per fault, in order.

    Each row covers a period that starts with the fault. The period ends when the fault is over and a leader elected
    since then has answered. At the latest, and if there is no new leader, it ends when the next fault starts or the run
    ends.

    gap_ms: the longest time of the period in which a client waited and no write, or no read, was acknowledged; NaN if
    no client waited. Stale reads do not count. A gap that outlasts the period is given in full. write_gap_ms,
    read_gap_ms: how long each kind had no answer at that time.
    last_ok_before, first_ok_after: the acknowledgements around the gap, ns since run start, or null.

    detect_ms, elect_ms: from the fault until a member campaigned, and until a member led. first_commit_ms: until a
    client had the answer to a write that this or a later leader committed. These three are NaN if that did not happen
    before the next fault. longest_ms: the longest latency of the operations in flight in the period, except those that
    ran mostly after the next fault began; NaN without any. n_unknown, n_not_done: how many of them had that outcome.

    If several machines stamped the rows, values that their clock skew makes uncertain are missing.

    Args:
        run: A run, from `load_run`.
        writes: The operations that write; all others read.

    Raises:
        ConfigError: `run` is not a run.
        RunError: A `leader` event has no member or term.
    """
    ops, end = require_run(run).ops, run_end(run.ops, run.events, run.meta.get("t_end"))
    starts, ends = run.faults["t_start"], run.faults["t_end"].fillna(run.faults["t_start"])
    ended = ops["t_return"].fillna(end)
    events_ns, ops_ns = (clock_bound(run, name, "faults") for name in ("events", "ops"))
    gaps, changes = _Gaps(ops, writes, end, clock_bound(run, "ops")), _leader_changes(ops, run.events)
    roles = run.events[run.events["kind"] == "role"]
    campaigns = roles.loc[detail(roles, "role").isin(CANDIDATES), "t_event"]
    elected = pd.Series([change.t_leader for change in changes], dtype="int64")
    committed = ops.loc[_is_acknowledged(ops), ["t_return", "term"]].dropna().astype("int64")
    rows = []
    for start, over, fault in zip(starts.tolist(), ends.tolist(), run.faults.itertuples(), strict=True):
        next_start: int = min(starts[starts > start], default=INT64_MAX)
        limit = max(start, end) if next_start == INT64_MAX else next_start
        answered = [change.t_answered for change in changes if start <= change.t_leader < limit]
        until = min(next_start, max([over, *answered])) if answered else next_start
        elect_ms = _first_ms(elected, start, limit, events_ns)
        term_before = max((change.term for change in changes if change.t_leader < start), default=0)
        of_new_term = committed.loc[committed["term"] > term_before, "t_return"]
        # An operation that the next fault held up for most of its time is a cost of that fault.
        is_own = (ops["t_invoke"] <= start) | ((ops["t_invoke"] + ended) // 2 <= next_start)
        # The clocks of operations and faults differ by up to `ops_ns`, so count with both extremes.
        surely, perhaps = (
            _costs(ops[is_own & (ops["t_invoke"] + bound_ns <= until) & (ended >= start + bound_ns)])
            for bound_ns in (ops_ns, -ops_ns)
        )
        rows.append(
            {
                "fault_id": fault.fault_id,
                "kind": fault.kind,
                "target": fault.target,
                "t_start": start,
                "detect_ms": _first_ms(campaigns, start, limit, events_ns),
                "elect_ms": elect_ms,
                "first_commit_ms": math.nan if math.isnan(elect_ms) else _first_ms(of_new_term, start, limit, ops_ns),
                **{name: cost if cost == perhaps[name] else None for name, cost in surely.items()},
                **gaps.longest(start + 1, until),  # a gap that ended with the fault's start is not its gap
            }
        )
    return _table(rows, OF_FAULT)


def leader_gaps(
    ops: Run | pd.DataFrame,
    events: pd.DataFrame | None = None,
    *,
    t_end: int | None = None,
    writes: Collection[str] = WRITE_OPS,
    clock_bound_ns: int = 0,
) -> pd.DataFrame:
    """Returns the gap in acknowledgements around each change of leader: a row per term that had a leader, in order.

    A change's period begins when the member became leader, or with the first acknowledgement that names its term if
    that came earlier: an event of another host may be late. It ends with the first acknowledgement that is surely not a
    late answer of the former leader. Two changes without an acknowledgement between them share one gap.

    Columns: term, t_leader, leader_before (null for the first leader), leader_after; write_gap_ms, read_gap_ms, gap_ms,
    last_ok_before, first_ok_after, n_unknown, n_not_done: as in `unavailability`, where the last two count the
    operations in flight since the gap began; recovered: whether this or a later leader acknowledged anything.

    Args:
        ops: A run, or its `ops`.
        events: The run's `events`, if `ops` is a frame.
        t_end: The run's end in ns since its start. Not needed if `ops` is a run.
        writes: The operations that write; all others read.
        clock_bound_ns: Nanoseconds that clients' clocks may be off. Not needed if `ops` is a run. A gap shorter than
            twice this bound is unknown.

    Raises:
        ConfigError: The data is neither a run nor two frames. Or the frames are the wrong ones, or come from several
            runs (`concat`).
        RunError: A `leader` event has no member or term.
    """
    if isinstance(ops, Run):
        t_end = ops.meta.get("t_end") if t_end is None else t_end
        events = ops.events if events is None else events
    clock_bound_ns = clock_bound_ns or clock_bound(ops, "ops")
    ops, events = frame_of(ops, "ops", *OPS_COLUMNS), frame_of(events, "events", "t_event", "member", "kind", "details")
    reject_several_runs(ops, events)
    gaps, failed = _Gaps(ops, writes, run_end(ops, events, t_end), clock_bound_ns), ops[~_is_acknowledged(ops)]
    rows, before = [], None
    for change in _leader_changes(ops, events):
        gap = gaps.longest(change.t_begin, change.t_answered)
        began = INT64_MIN if gap["last_ok_before"] is None else gap["last_ok_before"]
        costs = _costs(failed[(failed["t_invoke"] <= change.t_answered) & (end_of(failed) >= began)])
        who = {"term": change.term, "t_leader": change.t_leader, "leader_before": before, "leader_after": change.leader}
        rows.append(who | gap | costs | {"recovered": change.t_answered < INT64_MAX})
        before = change.leader
    return _table(rows, OF_CHANGE)


def longest_gap(run: Run) -> dict[str, Any]:
    """Returns the columns of `GAP` for the whole run: a store may be silent without a fault, too."""
    end = run_end(run.ops, run.events, run.meta.get("t_end"))
    return _Gaps(run.ops, WRITE_OPS, end, clock_bound(run, "ops")).longest(INT64_MIN, INT64_MAX)


def _table(rows: list[dict[str, Any]], dtypes: dict[str, str]) -> pd.DataFrame:
    return pd.DataFrame(rows, columns=list(dtypes), dtype=object).astype(dtypes)


def _is_acknowledged(ops: pd.DataFrame) -> pd.Series[bool]:
    return (ops["status"] == "ok") | ops["term"].notna()


def _costs(under_way: pd.DataFrame) -> dict[str, Any]:
    """Longest latency of the operations that were under way, and how many ended as unknown or not done."""
    statuses = under_way["status"]
    return {
        "longest_ms": under_way["latency_ms"].max(),
        "n_unknown": (statuses == "unknown").sum(),
        "n_not_done": (statuses == "not_done").sum(),
    }


def _first_ms(times: pd.Series[int], start: int, until: int, bound_ns: int) -> float:
    """Returns ms from `start` to the first of the times; NaN if that may be before `start` or after `until`."""
    later = times[times >= start - bound_ns]
    first = until + 1 if later.empty else int(later.min())
    return (first - start) / 1e6 if start + bound_ns <= first <= until - bound_ns else math.nan


@dataclass(frozen=True, slots=True, kw_only=True)
class _LeaderChange:
    """A term's leader. Times are ns since the run's start."""

    term: int
    leader: int
    t_leader: int
    t_begin: int
    t_answered: int
    """The period of `leader_gaps` lasts from `t_begin` until then; `INT64_MAX` if nothing was acknowledged."""


def _leader_changes(ops: pd.DataFrame, events: pd.DataFrame) -> list[_LeaderChange]:
    news = events[events["kind"] == "leader"]
    news = news.assign(term=detail(news, "term")).sort_values("t_event", kind="stable")
    if not all(type(term) is int and 0 <= term <= INT64_MAX for term in news["term"]) or news["member"].isna().any():
        raise RunError("an event of kind leader needs its member, and `term` in its details; record both")
    ok = ops.loc[_is_acknowledged(ops) & ops["t_return"].notna(), ["t_invoke", "t_return", "term"]]
    invoked, returned, terms = ok.fillna({"term": -1}).to_numpy(dtype="int64").T
    changes = []
    first_news = news.drop_duplicates("term").sort_values("term", kind="stable")
    for term, member, t_leader in zip(first_news["term"], first_news["member"], first_news["t_event"], strict=True):
        is_new = (terms >= term) | ((terms < 0) & (invoked >= t_leader))
        answered = int(returned[is_new].min(initial=INT64_MAX))
        begin = min(t_leader, answered)
        changes.append(_LeaderChange(term=term, leader=member, t_leader=t_leader, t_begin=begin, t_answered=answered))
    return changes


class _Gaps:
    """All gaps of a run, of writes and of reads."""

    def __init__(self, ops: pd.DataFrame, writes: Collection[str], t_end: int, clock_bound_ns: int) -> None:
        is_write = ops["op"].isin(list(writes))
        is_read = ~is_write & (ops["consistency"] != "stale")
        self._writes, self._reads = (_GapsOfKind(ops[is_kind], t_end) for is_kind in (is_write, is_read))
        self._known_ms = 2 * clock_bound_ns / 1e6
        """A shorter gap may be the skew between two clients' clocks."""

    def longest(self, start: int, until: int) -> dict[str, Any]:
        """Returns the columns of `GAP`: the period's longest gap, and how long writes and reads each waited then."""
        writes, reads = self._writes.longest(start, until), self._reads.longest(start, until)
        if writes.lasted_ns >= max(1, reads.lasted_ns):
            reads = self._reads.longest(writes.begin + 1, writes.end)
        elif reads.lasted_ns:
            writes = self._writes.longest(reads.begin + 1, reads.end)
        longer = max(writes, reads, key=lambda gap: (gap.ms, gap.last_ok_before or 0))
        lengths = {"gap_ms": longer.ms, "write_gap_ms": writes.ms, "read_gap_ms": reads.ms}
        known = {name: ms if ms > 0 and ms >= self._known_ms else math.nan for name, ms in lengths.items()}
        return known | {"last_ok_before": longer.last_ok_before, "first_ok_after": longer.first_ok_after}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Gap:
    """A gap that was chosen for a period. Times are ns since the run's start."""

    begin: int
    end: int
    lasted_ns: int
    """Its length by the period's end; 0 if no client waited."""
    last_ok_before: int | None
    first_ok_after: int | None

    @property
    def ms(self) -> float:
        return (self.end - self.begin) / 1e6 if self.lasted_ns else 0.0


class _GapsOfKind:
    """The gaps of some operations, in order: gap n ends with acknowledgement n, and one more with the run."""

    def __init__(self, ops: pd.DataFrame, t_end: int) -> None:
        invoked, ended = np.sort(ops["t_invoke"].to_numpy(dtype="int64")), np.sort(end_of(ops).to_numpy())
        self._answered: Any = np.sort(ops.loc[_is_acknowledged(ops), "t_return"].dropna().to_numpy(dtype="int64"))
        previous = np.insert(self._answered, 0, INT64_MIN)
        in_flight = np.searchsorted(invoked, previous, "right") - np.searchsorted(ended, previous, "right")
        next_invoked = np.append(invoked, t_end)[np.searchsorted(invoked, previous)]
        self._begins: Any = np.where(in_flight > 0, previous, next_invoked)
        self._ends: Any = np.append(self._answered, t_end)

    def longest(self, start: int, until: int) -> _Gap:
        """Returns the gap of this period that was the longest by the period's end.

        What a gap lasted after `until` does not count for the choice: it may be the outage of the next fault."""
        first, last = np.searchsorted(self._answered, [start, max(start, until)])
        lasted = np.minimum(self._ends[first : last + 1], until) - self._begins[first : last + 1]
        at = first + int(lasted.argmax())
        return _Gap(
            begin=int(self._begins[at]),
            end=int(self._ends[at]),
            lasted_ns=max(0, int(lasted.max())),
            last_ok_before=int(self._answered[at - 1]) if at else None,
            first_ok_after=int(self._answered[at]) if at < len(self._answered) else None,
        )
