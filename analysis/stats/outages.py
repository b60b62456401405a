"""Measures, from a recorded run, how long the store was unavailable after each injected fault or change of leader.

gaps.py measures all *gaps* once. A fault (`unavailability`), a change of leader (`leader_gaps`) and the whole run
(`longest_gap`) each pick the longest gap of their period, so one outage has one length wherever it is shown.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from operator import attrgetter
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import NANOSECONDS, clock_bound, frame_of, require_run
from raft_actors.analysis.frame_builder import NodeNames
from raft_actors.analysis.frames import detail, events_of, rows_with, typed_table
from raft_actors.analysis.run import Run, cached, trimmed_until_ns, with_cache
from raft_actors.analysis.run_uid import require_one_run
from raft_actors.analysis.stats.disturbances import WARNING, warnings_of_gaps
from raft_actors.analysis.stats.failures import is_answered, is_failure
from raft_actors.analysis.stats.faults import aftermaths, fault_ends, first_starts_from
from raft_actors.analysis.stats.gaps import GAP, NEVER, Gaps, Outage, end_of, gaps_of_run, run_end
from raft_actors.analysis.stats.intervals import in_flight, least_from
from raft_actors.analysis.stats.member_changes import with_changes
from raft_actors.analysis.stats.replication import CANDIDATES
from raft_actors.analysis.stats.summary import quantiles_by
from raft_actors.analysis.wording import duration, fault_name
from raft_actors.common.checks import checked
from raft_actors.errors import RunError
from raft_actors.recording.schema import INT64_MAX, INT64_MIN, WRITE_OPS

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
    "in_force": "bool",
    "overlaps": "string",
}
"""The columns of `unavailability`, before those of `WARNING`."""
OF_CHANGE: Final = {
    "term": "int64",
    "t_leader": "int64",
    "leader_before": "Int64",
    "leader_after": "Int64",
    "reason": "string",
    **GAP,
    "recovered": "bool",
    "n_unknown": "int64",
    "n_not_done": "int64",
}
"""The columns of `leader_gaps`, before those of `WARNING`."""
SETTLED: Final = r"elected|follows member \d+"
"""Matches the `why` of the role events with which a member learns who leads."""
ROUTINE: Final = r"term \d+|a majority would vote for us"
"""Matches the `why` of the role events that every election has, whatever its reason."""
HANDED_OVER: Final = "its leader hands over"
"""The `why` of a candidate whose higher term the former leader has asked for."""
OPS_COLUMNS: Final = ("op", "status", "t_invoke", "t_return", "latency_ms", "term", "consistency")


@checked()
@cached
def unavailability(run: Run, *, writes: Collection[str] = WRITE_OPS) -> pd.DataFrame:
    """Returns the store's unavailability during each fault and each change of members: a row for each, in order.

    A change has an id such as "m1", and counts as a fault below. Its kind is "add" or "replace", which last until the
    member votes; "remove"; or "move_leader", whose target is the successor. The leader's removal or replacement begins
    with a "move_leader", which has the gap.

    Each row covers the fault's *period*, which lasts while the fault is in force, and until the store has recovered:
    a killed member runs again, a killed leader has a successor, and an operation that began after that is answered.
    An idle store cannot show that it answers, so a period without waiting clients also ends with the next fault.
    If the leader steps down within the longest election timeout after the fault, and before another fault, the period
    includes that outage.

    fault_id, kind, target, t_start: as in `run.faults`.

    in_force: whether the fault had not ended when the recording did. overlaps: the ids of the faults whose periods
    overlap this one, as in "f2, f3", or null. Each of these faults shows what happened in the common time.

    gap_ms: the longest time of the period in which a client waited and no write, or no read, was answered; NaN if
    no client waited. Stale reads do not count. A gap that outlasts the period is given in full. write_gap_ms,
    read_gap_ms: how long each kind had no answer at that time. t_gap_start: when the gap began. last_ok_before,
    first_ok_after: the answers around the gap. These three are ns since the run's start, or null.

    detect_ms, elect_ms: from the fault until a member campaigned, and until a member led; NaN if that did not happen
    in the period. first_commit_ms: until a client had the answer to a write that this or a later leader committed.
    longest_ms: the longest latency of the operations in flight in the period, except those that ran mostly after a
    later period began; NaN without any. n_unknown, n_not_done: how many of them failed with that outcome.

    warning: "disturbed" if a member or the driver stalled during the gap, and no fault explains that; else null.
    evidence: those stalls.

    If several machines stamped the rows, values that their clock skew makes uncertain are missing.

    One kill can cause several outages, because each client process notices the dead leader only at its next call. A
    wait for a lock or an item is no gap. If the member that should notify it is killed, the waiter can hear of a
    release about 2 s late, which `explain(run, "spans")` shows as "hand-over".

    Args:
        run: A run, from `load_run`.
        writes: The operations that write; all others read.

    Raises:
        ConfigError: `run` is not a run.
        RunError: A `leader` event has no member or term.
    """
    run = with_changes(with_cache(require_run(run)))
    ops = run.ops
    events_skew_ns, ops_skew_ns = (clock_bound(run, name, "faults") for name in ("events", "ops"))
    gaps, changes = gaps_of_run(run, frozenset(writes)), _leader_changes(ops, run.events)
    roles = events_of(run, "role")
    campaigns = sorted(each.at_ns for each in roles if each.details.get("role") in CANDIDATES)
    elected = sorted(change.t_leader for change in changes)
    periods, is_in_force = _periods(run, gaps, ops_skew_ns), fault_ends(run.faults).to_numpy() == NEVER
    period_starts, period_ends, _ = periods.T
    costs = _costs_of_faults(run, periods, ops_skew_ns)
    first_commits_ms = _first_commits_ms(ops, changes, periods, ops_skew_ns)
    fault_ids, rows = run.faults["fault_id"].to_numpy(), []
    for position, fault in enumerate(run.faults.itertuples()):
        start, period_end, next_start = periods[position].tolist()
        is_overlapping = (period_starts < period_end) & (period_ends > start)
        is_overlapping[position] = False
        # The answer that ends a period follows the election, even if the members' clocks say otherwise.
        search_end = min(next_start, period_end + ops_skew_ns + 2 * events_skew_ns)
        elect_ms = _first_ms(elected, start, search_end, events_skew_ns)
        rows.append(
            {
                "fault_id": fault.fault_id,
                "kind": fault.kind,
                "target": fault.target,
                "t_start": start,
                "in_force": is_in_force[position],
                "overlaps": ", ".join(fault_ids[is_overlapping]) or None,
                "detect_ms": _first_ms(campaigns, start, search_end, events_skew_ns),
                "elect_ms": elect_ms,
                "first_commit_ms": math.nan if math.isnan(elect_ms) else first_commits_ms[position],
                **costs[position],
                **gaps.longest(start + 1, period_end),  # a gap that ended with the fault's start is not its gap
            }
        )
    table = _table(run, [row for row in rows if _has_operations(run, row["t_start"])], OF_FAULT)
    return table.assign(target=NodeNames(table["target"], run.faults["target"].astype("category").cat.categories))


def distributions(costs: pd.DataFrame) -> pd.DataFrame:
    """Summarises rows of `unavailability`: the count and the quantiles of `elect_ms`, and those of `gap_ms`.

    `disturbed` counts the values whose gap has a warning.
    """
    names = ["elect_ms", "gap_ms"]
    values = costs[names].melt()
    shares = {"min": 0, "p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1}
    quantiles = quantiles_by(values["value"], values["variable"].map(names.index).astype("int64"), len(names), shares)
    table = pd.DataFrame({"measure": names, "count": costs[names].count().to_numpy(), **quantiles})
    return table.assign(disturbed=costs.loc[costs["warning"].notna(), names].count().to_numpy())


def _answers(ops: pd.DataFrame, *columns: str, among: Any = True) -> list[Any]:
    """Returns these columns of the answered operations as arrays, with -1 for a null. `among` marks rows."""
    rows = is_answered(ops).to_numpy() & ~ops["t_return"].array.isna() & among
    return [ops[name].array[rows].fillna(-1).to_numpy("int64") for name in columns]


def _periods(run: Run, gaps: Gaps, skew_ns: int) -> Any:
    """Returns a row for each fault: its period's start and end, and when the first fault after it began."""
    # One member alone answers a stale read or a lease read, so neither shows that the store has recovered.
    is_local = rows_with(run.ops, "consistency", "stale", "lease")
    invoked, returned = _answers(run.ops, "t_invoke", "t_return", among=~is_local)
    starts, effect_ends = run.faults["t_start"].to_numpy("int64"), aftermaths(run)["end"].to_numpy("int64")
    outage_ends = np.array([gaps.silent_until(end) for end in effect_ends.tolist()], "int64")
    answered_again = least_from(invoked, returned, effect_ends + skew_ns, NEVER)
    next_starts = first_starts_from(starts, outage_ends)
    recovered = np.minimum(answered_again, next_starts)
    ends = np.maximum(outage_ends, recovered)
    return np.column_stack([starts, ends, next_starts])


def _costs_of_faults(run: Run, periods: Any, skew_ns: int) -> list[dict[str, Any]]:
    """Returns the `_Costs` of the operations that were in flight in each of the `_periods`."""
    ops, t_run_end = run.ops, run_end(run.ops, run.events, run.meta.get("t_end"))
    invoked, ended = ops["t_invoke"].to_numpy("int64"), ops["t_return"].fillna(t_run_end).to_numpy("int64")
    starts, ends, next_starts = periods.T
    costs, halfway = _Costs(ops), (invoked + ended) // 2

    @cache
    def counted_with(margin_ns: int) -> dict[int, dict[str, Any]]:
        # An operation that the next fault held up for most of its time is a cost of that fault.
        return {
            period: costs.of(rows[(invoked[rows] <= starts[period]) | (halfway[rows] <= next_starts[period])])
            for period, rows in in_flight(invoked, ended, starts + margin_ns, ends - margin_ns)
        }

    # The clocks of operations and faults differ by up to `skew_ns`. So count with both extremes, and report a cost
    # only if the two counts agree.
    sure, possible = counted_with(skew_ns), counted_with(-skew_ns)
    return [
        {name: cost if cost == possible[period][name] else None for name, cost in sure[period].items()}
        for period in range(len(periods))
    ]


def _first_commits_ms(ops: pd.DataFrame, changes: Sequence[_LeaderChange], periods: Any, skew_ns: int) -> list[float]:
    """Returns for each of the `_periods` the ms until the first answer from a term that had no leader before it."""
    returned, terms = _answers(ops, "t_return", "term")
    order = np.argsort(returned, kind="stable")
    returned, terms = returned[order], terms[order]
    elected, elected_terms = np.array([(each.t_leader, each.term) for each in changes], "int64").reshape(-1, 2).T
    found_ms = []
    for start, _, next_start in periods.tolist():
        rows = slice(returned.searchsorted(start - skew_ns), returned.searchsorted(next_start, "right"))
        is_of_new_term = terms[rows] > elected_terms[elected < start].max(initial=0)
        found_ms.append(_first_ms(returned[rows][is_of_new_term][:1].tolist(), start, next_start, skew_ns))
    return found_ms


@checked(t_end=NANOSECONDS, clock_bound_ns=NANOSECONDS)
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
    t_gap_start, last_ok_before, first_ok_after, n_unknown, n_not_done: as in `unavailability`, where the last two count
    the operations in flight since `last_ok_before`; recovered: whether this or a later leader acknowledged anything;
    reason: what the former and the new leader have recorded, as in "member 0: only 1 of 3 voters answered lately;
    member 1: election timeout", or null; warning, evidence: as in `unavailability`, but null if `ops` is a frame.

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
    given, run = (ops, events), with_cache(ops) if isinstance(ops, Run) else None
    is_whole_run = events is None and t_end is None and not clock_bound_ns
    if isinstance(ops, Run):
        t_end = ops.meta.get("t_end") if t_end is None else t_end
        events = ops.events if events is None else events
    clock_bound_ns = clock_bound_ns or clock_bound(ops, "ops")
    ops, events = frame_of(ops, "ops", *OPS_COLUMNS), frame_of(events, "events", "t_event", "member", "kind", "details")
    if run is not None and is_whole_run:
        gaps = gaps_of_run(run, frozenset(writes))
    else:
        require_one_run(*given)
        gaps = Gaps(ops, writes, run_end(ops, events, t_end), clock_bound_ns)
    states = events[events["kind"] == "state"].sort_values("t_event", kind="stable")
    roles = events[events["kind"] == "role"].sort_values("t_event", kind="stable")
    roles = roles.assign(term=detail(roles, "term"), why=detail(roles, "why").astype("string")).dropna(subset="why")
    restarts = _EventsByMember(states[detail(states, "state") == "running"])
    explained_roles = _EventsByMember(roles)
    changes = _leader_changes(ops, events)
    longest = [gaps.longest(change.t_begin, change.t_answered) for change in changes]
    rows: list[dict[str, Any]] = []
    before = None
    for change, gap, costs in zip(changes, longest, _costs_of_changes(ops, changes, longest), strict=True):
        who = {
            "term": change.term,
            "t_leader": change.t_leader,
            "leader_before": None if before is None else before.leader,
            "reason": None if before is None else _reason(explained_roles, restarts, before, change),
            "leader_after": change.leader,
        }
        rows.append(who | gap | costs | {"recovered": change.t_answered < INT64_MAX})
        before = change
    return _table(run, [row for row in rows if run is None or _has_operations(run, row["t_leader"])], OF_CHANGE)


def _costs_of_changes(
    ops: pd.DataFrame, changes: Sequence[_LeaderChange], gaps: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Returns the `_Costs` of the failures that were in flight from the answer before each gap to the change's end."""
    failed = ops[is_failure(ops)]
    starts = np.array([INT64_MIN if gap["last_ok_before"] is None else gap["last_ok_before"] for gap in gaps], "int64")
    ends = np.array([change.t_answered for change in changes], "int64")
    met = in_flight(failed["t_invoke"].to_numpy("int64"), end_of(failed).to_numpy(), starts, ends)
    costs = _Costs(failed)
    by_change = {change: costs.of(rows) for change, rows in met}
    return [by_change[change] for change in range(len(changes))]


def longest_gap(run: Run) -> dict[str, Any]:
    """Returns the columns of `GAP` for the whole run: a store may be silent without a fault, too."""
    return gaps_of_run(run).longest(INT64_MIN, INT64_MAX)


def describe_outages(outages: Sequence[Outage], run: Run | None) -> str:
    """Returns a phrase such as "an outage of 685 ms at 6.1 s, after “kill member 0”". Only a run has the faults."""
    longest = max(outages, key=lambda outage: outage.ms)
    which = "an outage" if len(outages) == 1 else f"{len(outages):,} outages, the longest"
    text = f"{which} of {duration(longest.ms)} at {longest.begin / 1e9:,.1f} s"
    if run is None or (faults := faults_with_gap(run, longest.begin)).empty:
        return text
    return f"{text}, after “{fault_name(*faults.iloc[0][['kind', 'target', 'params']])}”"


def faults_with_gap(run: Run, t_gap_start: int) -> pd.DataFrame:
    """Returns the rows of `run.faults` whose longest gap began at this time.

    A fault that has been in force all along shares the gap, so the one that began or ended closest to it comes first.
    """
    costs, run = unavailability(run), with_changes(run)
    faults = run.faults[run.faults["fault_id"].isin(costs.loc[costs["t_gap_start"].isin([t_gap_start]), "fault_id"])]
    distances_ns = np.minimum(abs(faults["t_start"] - t_gap_start), abs(fault_ends(faults) - t_gap_start))
    return faults.take(np.argsort(np.asarray(distances_ns), kind="stable"))


def _has_operations(run: Run, at_ns: int) -> bool:
    """Whether the run's size limit has spared the operations of that time. Without them, no gap can be measured."""
    return (until_ns := trimmed_until_ns(run, "ops")) is None or at_ns > until_ns


def _table(run: Run | None, rows: list[dict[str, Any]], dtypes: dict[str, str]) -> pd.DataFrame:
    """Returns the rows of gaps with their warnings. Without the run's faults, no stall counts as a disturbance."""
    table = typed_table(rows, dtypes | WARNING)
    return table if run is None else table.assign(**dict(warnings_of_gaps(run, table)))


class _Row(NamedTuple):
    """An event of a member. Only that of a role has the last two fields."""

    t_event: int
    member: int
    term: int | None = None
    why: str = ""


class _EventsByMember:
    """Searches a member's events by time. The frame must be in order of time."""

    def __init__(self, events: pd.DataFrame) -> None:
        self._rows: defaultdict[tuple[int, int | None], list[_Row]] = defaultdict(list)
        """By member and term. Under the term None are all of the member's events."""
        known = events.dropna(subset="member")
        for row in map(_Row, *(known[name].tolist() for name in _Row._fields if name in known), strict=True):
            for term in {None, row.term}:
                self._rows[row.member, term].append(row)

    def first_after(self, member: int, at_ns: int, term: int | None = None) -> _Row | None:
        rows = self._rows[member, term]
        position = bisect_right(rows, at_ns, key=attrgetter("t_event"))
        return rows[position] if position < len(rows) else None

    def before(self, member: int, at_ns: int) -> Iterator[_Row]:
        """Yields the earlier events, the latest first."""
        rows = self._rows[member, None]
        return (rows[at] for at in reversed(range(bisect_left(rows, at_ns, key=attrgetter("t_event")))))


def _reason(
    roles: _EventsByMember, restarts: _EventsByMember, before: _LeaderChange, change: _LeaderChange
) -> str | None:
    """Returns what the former leader has recorded when it stepped down, and the new leader before it campaigned."""
    # A leader that is cut off may notice that only after its successor's election.
    stepped_down = roles.first_after(before.leader, before.t_leader, before.term)
    of_winner = roles.before(change.leader, change.t_leader)
    since_settled = list(takewhile(lambda role: not re.fullmatch(SETTLED, role.why), of_winner))[::-1]
    by_member = defaultdict(list)
    is_handed_over = any(role.why == HANDED_OVER for role in since_settled)
    if not is_handed_over and (term := _deposing_term(roles, restarts, before, change)):
        by_member[before.leader].append(f"saw the higher term {term}")
    for member, why in dict.fromkeys((role.member, role.why) for role in [stepped_down, *since_settled] if role):
        if not re.fullmatch(ROUTINE, why):
            by_member[member].append(why)
    return "; ".join(f"member {member}: {', '.join(whys)}" for member, whys in by_member.items()) or None


def _deposing_term(
    roles: _EventsByMember, restarts: _EventsByMember, before: _LeaderChange, change: _LeaderChange
) -> int | None:
    """Returns the higher term that made the former leader step down, unless it was replaced or restarted by then."""
    role, restart = (each.first_after(before.leader, before.t_leader) for each in (roles, restarts))
    if role is None or role.t_event >= min(change.t_leader, restart.t_event if restart else NEVER):
        return None
    return int(found[1]) if (found := re.fullmatch(r"term (\d{1,19})", role.why)) else None


class _Costs:
    """Measures selections of these operations. It keeps arrays, because selecting a frame's rows takes milliseconds."""

    def __init__(self, ops: pd.DataFrame) -> None:
        self._latencies_ms = ops["latency_ms"].to_numpy("float64", na_value=math.nan)
        has_failed = is_failure(ops).to_numpy()
        self._has_failed_as = {
            status: has_failed & rows_with(ops, "status", status) for status in ("unknown", "not_done")
        }

    def of(self, rows: Any) -> dict[str, Any]:
        """Longest latency of the operations at these positions, and how many failed as unknown or not done."""
        counts = {f"n_{status}": np.count_nonzero(is_so[rows]) for status, is_so in self._has_failed_as.items()}
        return {"longest_ms": np.fmax.reduce(self._latencies_ms[rows], initial=math.nan), **counts}


def _first_ms(times: Sequence[int], start: int, until: int, bound_ns: int) -> float:
    """Returns ms from `start` to the first of the sorted times; NaN if that may be before `start` or after `until`."""
    position = bisect_left(times, start - bound_ns)
    first = times[position] if position < len(times) else until + 1
    return (first - start) / 1e6 if start + bound_ns <= first <= until - bound_ns else math.nan


@dataclass(frozen=True, slots=True, kw_only=True)
class _LeaderChange:
    """A term's leader. Times are ns since the run's start."""

    term: int
    leader: int
    t_leader: int
    """When the member became leader, according to its event."""
    t_begin: int
    """The start of the change's period in `leader_gaps`: the earlier of `t_leader` and `t_answered`."""
    t_answered: int
    """The end of that period: the first acknowledgement by this or a later leader; `INT64_MAX` if there is none."""


def _leader_changes(ops: pd.DataFrame, events: pd.DataFrame) -> list[_LeaderChange]:
    leader_events = sorted(events_of(events, "leader"), key=lambda event: event.at_ns)
    first_by_term: dict[int, tuple[int, int]] = {}
    for at_ns, member, details in leader_events:
        if type(term := details.get("term")) is not int or not 0 <= term <= INT64_MAX or member is None:
            raise RunError("an event of kind leader needs its member, and `term` in its details; record both")
        first_by_term.setdefault(term, (member, at_ns))
    invoked, returned, terms = _answers(ops, "t_invoke", "t_return", "term")
    elections = [(term, member, at_ns) for term, (member, at_ns) in sorted(first_by_term.items())]
    new_terms, _, elected = np.array(elections, "int64").reshape(-1, 3).T
    by_term = least_from(terms, returned, new_terms, INT64_MAX)
    # An answer without a term (-1) counts as the new leader's if the operation began after the election.
    by_time = least_from(invoked[terms < 0], returned[terms < 0], elected, INT64_MAX)
    return [
        _LeaderChange(term=term, leader=member, t_leader=at_ns, t_begin=min(at_ns, answered), t_answered=answered)
        for (term, member, at_ns), answered in zip(elections, np.minimum(by_term, by_time).tolist(), strict=True)
    ]
