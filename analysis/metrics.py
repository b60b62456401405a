"""Numbers of a run for its users: how long operations took, how they ended, and for how long there was no leader.

Never:  files; whether a history is correct (check.py).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.load import detail
from raft_actors.recording.recorder import RunDamaged
from raft_actors.recording.schema import INT64_MAX, WRITE_OPS

QUANTILES: Final = {"p50_ms": 0.5, "p90_ms": 0.9, "p95_ms": 0.95, "p99_ms": 0.99, "p99.9_ms": 0.999, "max_ms": 1.0}

DTYPES: Final = {
    "term": "int64",
    "t_leader": "int64",
    "leader_before": "string",
    "leader_after": "string",
    "last_ok_before": "Int64",
    "first_ok_after": "Int64",
    "gap_ms": "float64",
    "write_gap_ms": "float64",
    "read_gap_ms": "float64",
    "recovered": "bool",
    "n_unknown": "int64",
    "n_not_done": "int64",
}
"""Columns of `leader_gaps`. `t_leader`, `last_ok_before`, `first_ok_after`: ns since run start."""


def summary(ops: pd.DataFrame, by: str | Sequence[str] = "op", *, include_failed: bool = False) -> pd.DataFrame:
    """One row per value of `by` (columns of `ops`): how many operations, how they ended, how fast, how often.

    `count`, `ok`, `not_done`, `unknown`: operations. `rate`: ok per second between the group's first invocation and its
    last return; NaN if no time passed. `mean_ms`, and the quantiles `p50_ms` ... `max_ms`: each quantile is an observed
    latency (nearest rank), or NaN with too few operations: p99 needs a hundred. Latencies cover only ok operations,
    with the others counted beside them, because a quantile that hides its timeouts means nothing. With `include_failed`
    they cover all operations that ended, timeouts too.

    Raises ValueError for a column that `ops` does not have.
    """
    by = columns_of(ops, by, "ops")
    if not by:
        raise ValueError("summary needs at least one column to group by")
    latencies = ops["latency_ms"] if include_failed else ops["latency_ms"].where(ops["status"] == "ok")
    ended = ops[by].assign(
        t_first=ops["t_invoke"],
        t_last=ops["t_return"].fillna(ops["t_invoke"]),
        took_ms=latencies,
        **{status: ops["status"] == status for status in ("ok", "not_done", "unknown")},
    )
    groups = ended.groupby(by, observed=True, dropna=False, sort=True)
    found = groups.agg(
        count=("t_first", "size"),
        ok=("ok", "sum"),
        not_done=("not_done", "sum"),
        unknown=("unknown", "sum"),
        t_first=("t_first", "min"),
        t_last=("t_last", "max"),
        mean_ms=("took_ms", "mean"),
    ).reset_index()
    span_s = (found.pop("t_last") - found.pop("t_first")).astype("float64") / 1e9
    mean_ms = found.pop("mean_ms")
    found["rate"] = (found["ok"] / span_s).where(span_s > 0)
    quantiles = quantiles_by(latencies, groups.ngroup(), len(found))
    measures = dict.fromkeys(["rate", "mean_ms", *QUANTILES], "float64")
    counts = dict.fromkeys(("count", "ok", "not_done", "unknown"), "int64")
    return found.assign(mean_ms=mean_ms, **quantiles).astype(counts | measures)


def columns_of(frame: pd.DataFrame, by: str | Sequence[str], name: str) -> list[str]:
    """One column or several, as a list. Raises ValueError for one that the frame does not have."""
    columns = [by] if isinstance(by, str) else list(by)
    if missing := [column for column in columns if column not in frame.columns]:
        raise ValueError(f"{name} has no columns {missing}; it has {list(frame.columns)}")
    return columns


def quantiles_by(
    values: pd.Series[float], groups: pd.Series[int], group_count: int, quantiles: Mapping[str, float] = QUANTILES
) -> dict[str, Any]:
    """Maps each quantile's name to the nearest rank of every group, NaN for a group with too few values. Sorts all
    groups at once, because sorting 25,000 groups one by one takes minutes."""
    is_there = values.notna()
    of_group, known = groups[is_there].to_numpy(), values[is_there].to_numpy(dtype="float64")
    ordered = known[np.lexsort((known, of_group))]
    sizes = np.bincount(of_group, minlength=group_count)
    begins = np.cumsum(sizes) - sizes
    found = {}
    for name, share in quantiles.items():
        ranks = np.maximum(np.ceil(np.round(share * sizes, 6)).astype("int64") - 1, 0)
        found[name] = np.full(group_count, math.nan)
        is_known = is_enough(sizes, share)
        found[name][is_known] = ordered[(begins + ranks)[is_known]]
    return found


def is_enough(count: Any, share: float) -> Any:
    """Whether `count` values (a number or an array) are enough for this quantile: p99 needs a hundred, p99.9 a
    thousand, the maximum only one."""
    return (count > 0) & ((share == 1) | (count * (1 - share) >= 1 - 1e-9))


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderChange:
    """The first recorded event of a term's leader."""

    term: int
    leader: str
    before: str | None
    t_leader: int


def leader_gaps(
    ops: pd.DataFrame,
    events: pd.DataFrame,
    *,
    t_end: int | None = None,
    writes: Collection[str] = WRITE_OPS,
    clock_bound_ns: int = 0,
) -> pd.DataFrame:
    """Returns the gap in acknowledgements around each leader change: a row per term that had a leader, in order.

    `t_end`: end of the run, ns since its start; the last time in ops and events is used if that is later or `t_end` is
    None. `writes`: the operations that write; all others read. `clock_bound_ns`: how far clients' clocks may be off,
    `run.meta["clock_bounds_ns"]["ops"]`; a gap shorter than twice this bound is unknown.

    The rules below give writes and reads separate gaps, because one kind may be answered while the other waits. Stale
    reads are in neither: any member answers them, without a leader. An operation is *acknowledged* when the store has
    committed and computed it. That includes a refusal based on the key's contents, whose row also names a term.

    1. The *moment* of the change is when the new leader of the term said so (event `leader`), or the first
       acknowledgement that names this term (`ops.term`), if that came earlier: an event of another host may be late.
    2. The former leader was alive until the last acknowledgement at or before the moment: `last_ok_before`.
    3. The gap begins at `last_ok_before`, or, if none was under way then, when the next one was invoked. So idle
       time is no outage, and an outage at the start of the run begins with the first attempt.
    4. The gap ends with the first acknowledgement after the moment that names this term or a later one, or that names
       no term and was invoked after `last_ok_before`: `first_ok_after`. Any other may be a late answer of the former
       leader.
    5. Without such an acknowledgement the gap is open and is closed by the end of the run.
    6. If nothing was wanted between `last_ok_before` and the end of the gap, there is none (NaN).

    A gap's resolution is the interval between attempts: 10 ms with one client that writes every 10 ms. Two changes
    without an acknowledgement between them share one gap, and both rows show it.

    Columns: term, t_leader, leader_before (null for the first leader), leader_after; write_gap_ms, read_gap_ms (NaN: no
    client waited, or unknown); gap_ms, the longer of the two, with its last_ok_before and first_ok_after (ns since run
    start, null if there is none) and recovered (something was acknowledged afterwards); n_unknown and n_not_done
    (unacknowledged operations in flight during their gap, by outcome).

    Raises `RunDamaged` for a `leader` event without member or term, ValueError for frames of several runs (`concat`).
    """
    refuse_several_runs(ops, events)
    kinds, end = writes_and_reads(ops, writes), run_end(ops, events, t_end)
    rows = []
    for change in _leader_changes(events):
        gaps = [_gap(change, kind, end) for kind in kinds]
        rows.append(longer_gap(*gaps) | {name: sum(gap[name] for gap in gaps) for name in ("n_unknown", "n_not_done")})
    return known_gaps(pd.DataFrame(rows, columns=list(DTYPES)).astype(DTYPES), clock_bound_ns)


def refuse_several_runs(*frames: pd.DataFrame) -> None:
    """Raises ValueError if a frame mixes several runs, whose times cannot be compared."""
    if any("run" in frame and frame["run"].nunique() > 1 for frame in frames):
        raise ValueError("these rows come from several runs, and each run has its own clock: pass the rows of one run")


def writes_and_reads(ops: pd.DataFrame, writes: Collection[str]) -> tuple[pd.DataFrame, pd.DataFrame]:
    """The operations that wait for a leader: those named in `writes`, and all others but stale reads."""
    is_write = ops["op"].isin(list(writes))
    return ops[is_write], ops[~is_write & (ops["consistency"] != "stale")]


def is_acknowledged(ops: pd.DataFrame) -> pd.Series[bool]:
    """Whether the store committed and computed each operation. A computed refusal counts: it names a term too."""
    return (ops["status"] == "ok") | ops["term"].notna()


def longer_gap(of_writes: dict[str, Any], of_reads: dict[str, Any]) -> dict[str, Any]:
    """The row with the longer `gap_ms`, and both lengths in it. If no client waited: the row answered last."""

    def length(gap: dict[str, Any]) -> tuple[float, int]:
        return -1 if math.isnan(gap["gap_ms"]) else gap["gap_ms"], gap["last_ok_before"] or 0

    both = {"write_gap_ms": of_writes["gap_ms"], "read_gap_ms": of_reads["gap_ms"]}
    return max(of_writes, of_reads, key=length) | both


def known_gaps(rows: pd.DataFrame, clock_bound_ns: int) -> pd.DataFrame:
    """Sets gaps to NaN that are shorter than the possible skew between two clients' clocks."""
    gaps = rows[["gap_ms", "write_gap_ms", "read_gap_ms"]]
    return rows.assign(**gaps.where(gaps >= 2 * clock_bound_ns / 1e6))


def run_end(ops: pd.DataFrame, events: pd.DataFrame, t_end: int | None) -> int:
    """Returns the run's end in ns since its start: `t_end`, or the last time in ops and events if that is later."""
    known = [_latest(ops["t_return"].dropna()), _latest(ops["t_invoke"]), _latest(events["t_event"]), t_end]
    return max((t for t in known if t is not None), default=0)


def _leader_changes(events: pd.DataFrame) -> list[LeaderChange]:
    news = events[events["kind"] == "leader"]
    news = news.assign(term=detail(news, "term")).sort_values("t_event", kind="stable")
    if not all(type(term) is int and 0 <= term <= INT64_MAX for term in news["term"]) or news["member"].isna().any():
        raise RunDamaged("an event of kind leader needs its member, and `term` in its details; record both")
    changes: list[LeaderChange] = []
    first_news = news.drop_duplicates("term").sort_values("term", kind="stable")
    for term, member, t_leader in zip(first_news["term"], first_news["member"], first_news["t_event"], strict=True):
        before = changes[-1].leader if changes else None
        changes.append(LeaderChange(term=term, leader=str(member), before=before, t_leader=int(t_leader)))
    return changes


def _gap(change: LeaderChange, ops: pd.DataFrame, t_end: int) -> dict[str, Any]:
    acknowledged = is_acknowledged(ops)
    ok = ops[acknowledged & ops["t_return"].notna()]
    returned = ok["t_return"].astype("int64")
    of_new_term = (ok["term"] >= change.term).fillna(False).astype(bool)
    of_old_term = (ok["term"] < change.term).fillna(False).astype(bool)

    first_of_new_term = _earliest(returned[of_new_term])
    moment = change.t_leader if first_of_new_term is None else min(change.t_leader, first_of_new_term)
    last_ok = _latest(returned[(returned <= moment) & ~of_new_term])
    invoked_later = ok["t_invoke"] > (-math.inf if last_ok is None else last_ok)
    first_ok = _earliest(returned[(returned >= moment) & (of_new_term | (invoked_later & ~of_old_term))])

    begin = _first_waiting(ops, last_ok)
    end = t_end if first_ok is None else first_ok
    gap = {"gap_ms": math.nan, "n_unknown": 0, "n_not_done": 0}
    if begin is not None and begin <= end:
        under_way = ops[(ops["t_invoke"] <= end) & (_ended(ops) >= begin) & ~acknowledged]
        gap = {
            "gap_ms": (end - begin) / 1e6,
            "n_unknown": int((under_way["status"] == "unknown").sum()),
            "n_not_done": int((under_way["status"] == "not_done").sum()),
        }
    return {
        "term": change.term,
        "t_leader": change.t_leader,
        "leader_before": change.before,
        "leader_after": change.leader,
        "last_ok_before": last_ok,
        "first_ok_after": first_ok,
        "recovered": first_ok is not None,
    } | gap


def _first_waiting(ops: pd.DataFrame, last_ok: int | None) -> int | None:
    """When a client first waited for an answer after `last_ok` (rule 3 of `leader_gaps`); None when none did."""
    if last_ok is not None:
        if ((ops["t_invoke"] <= last_ok) & (_ended(ops) > last_ok)).any():
            return last_ok
        ops = ops[ops["t_invoke"] > last_ok]
    return _earliest(ops["t_invoke"])


def _ended(ops: pd.DataFrame) -> pd.Series[int]:
    """Returns when each operation ended. An operation that never returned (its client died) ends at its invocation."""
    return ops["t_return"].fillna(ops["t_invoke"]).astype("int64")


def _earliest(times: pd.Series[int]) -> int | None:
    return None if times.empty else int(times.min())


def _latest(times: pd.Series[int]) -> int | None:
    return None if times.empty else int(times.max())
