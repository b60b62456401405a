"""Divides each operation's latency into parts that add up, and names its cause.

Each process measures durations on its own clock, and the durations are nested:

    client      | queue, lost calls, search |            the answered attempt             |
    server                                     |          waiting           | applying |
    leader                                        | delay | deciding call |
    follower                                                  | sync |

What a duration has beyond the ones inside it is a part too: the client's network, the server's queue, and the members'
network. The *deciding call* is the append whose reply let the leader commit the entry. Rows are joined by member, term
and log index. Only elections and stalls are compared with another clock, and no part depends on the injected faults.

Special cases:

- If the leader's own disk completes the majority, all the time from the append to the commit is "disk".
- If the leader was elected after the invocation, "no leader" lasts from the last append that the winner answered as a
  follower until its election.
- Operations that share a batch, as those of all clients of a process can, have the same parts once it is sent.
- An attempt that the server rejects, and the pause after it, are "client queue".
- If a client repeats a write that was only slow, the parts describe the slower attempt, provided that it was applied
  in time. The rest is "lost calls" and "finding leader".
- A stall of the server is "server queue", and so is up to 0.5 s before it. A stall under 0.75 s may go unrecorded, and
  the time in which a message stayed unread then counts as network.
- A read's wait for earlier entries is "applying". Stale reads, and reads under a valid lease, have no "confirming
  leader".
- A failure's last call is "unanswered". Its search for the leader is "no leader" while there is none, which is known to
  about 0.5 s.
- A `flush`, and an operation whose rows of `logs` are missing, are "unexplained".

For the cause, a wait in a queue counts towards the batches or the entry ahead, for at most the time that those took.
Lateness counts towards the calls before (lateness.py).

A wait for a core is in whichever part it interrupts, and no clock tells it from that part. So while a machine is
overloaded (overloads.py), the parts `CPU_BOUND` count towards the cause "overloaded machine", and so does a "client
queue" with no batch ahead. They keep their own causes while a fault is in force that was injected to slow them down.

The server times its wait until it has the committed entry, not only until the proposal, or a stalled peer would count
as a slow state machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import frame_of, require_run, timed_frame
from raft_actors.analysis.frames import detail, events_of, floats
from raft_actors.analysis.overloads import overloads
from raft_actors.analysis.run import Run, cached
from raft_actors.analysis.stats.failures import is_failure
from raft_actors.analysis.stats.faults import AMOUNT, FIXED_PROFILES, NO_FAULT, attached_sets, fault_ends, measured_ops
from raft_actors.analysis.stats.lateness import pass_lateness_on, request_times
from raft_actors.analysis.stats.ranks import rank
from raft_actors.analysis.stats.roles import leaderless_spans
from raft_actors.analysis.stats.spans import SPAN_CAUSES, column_of, divide_spans
from raft_actors.analysis.stats.summary import group_names, grouped_ops
from raft_actors.analysis.wording import as_called, counted, duration, percent
from raft_actors.common.checks import checked
from raft_actors.errors import RunError, WrongArgumentType
from raft_actors.recording.schema import DURABLE_KEYS, PARTS_SINCE_FORMAT, RUN_FORMAT, SETUP_CLIENT, STALL

CAUSES: Final = {
    "sent late": "the program invoked it after its due time",
    "client queue": "it waited in its client to be encoded and sent",
    "lost calls": "a call to the leader got no answer in time, and was repeated",
    "no leader": "it waited for an election",
    "finding leader": "the client was looking for the leader",
    "client network": "the way to the leader and back",
    "server queue": "it waited for the leader's own processes",
    "delayed appends": "the leader repeated or delayed the append to a follower",
    "member network": "the way from the leader to a follower and back",
    "disk": "the log was being synced to disk",
    "confirming leader": "the leader waited for a round of heartbeats",
    "applying": "the state machine was at work",
    "unanswered": "its last call was never answered",
    "unexplained": "the run has no record of this time",
}
"""The name of each part, in the order of an operation's way, and its meaning in words."""
COLUMNS: Final = {cause: column_of(cause) for cause in CAUSES}
OVERLOADED: Final = "overloaded machine"
"""The only cause that is no part."""
MEANINGS: Final = CAUSES | SPAN_CAUSES | {OVERLOADED: "other programs took the CPU, so it may have waited for a core"}
CPU_BOUND: Final = ("client network", "server queue", "member network", "confirming leader")
"""The parts that are only the time between two measurements, in which a process may have waited for a core."""
SLOWING: Final = ("delay", "reorder", "network", *FIXED_PROFILES, "pause", "slow")
"""The kinds of faults that lengthen those parts."""
BANDS: Final = {"median": (0.45, 0.55), "tail": (0.99, 1.0)}
"""The quantiles between which `breakdown` averages the operations."""
MEDIAN_TOLERANCE: Final = 0.1
"""The median's band has only the operations whose latency differs from the p50 by at most this share."""
SLOWEST_COUNT: Final = 10
SLOW_MS: Final = 1000
"""A report calls a wait of this length slow."""
STANDING_BY: Final = ("run", "observe", "next")
"""These spans of an election or a watch last while the program leads, or while nothing changes. That is not slow."""
BATCHES_AHEAD_MAX: Final = 64
"""How many of the batches ahead of an operation may share the blame for its time in the queue."""
WAITS: Final = ("sent late", "client queue", "server queue")
"""The parts that pass the blame on to what the operation has waited for."""
UNSEEN_STALL_NS: Final = 500_000_000
"""An idle server looks at the clock this often, so its stall may have begun this much earlier than the run says."""
_RECORDED: Final = (
    *("batch", "batch_ahead", "log_index"),
    *("queued_us", "seeking_us", "lost_us", "server_wait_us", "apply_us"),
)
_ENTRY: Final = ["member", "term", "log_index"]
_REPLICATION: Final = ["delayed appends", "member network", "disk"]
_WEIGHTS: Final = [*CAUSES, OVERLOADED]
_POSITIONS: Final = {cause: position for position, cause in enumerate(_WEIGHTS)}


@checked()
@cached
def explain(run: Run | pd.DataFrame, frame: str = "ops") -> pd.DataFrame:
    """Returns each operation's or span's latency in parts that add up, and its cause.

    Example:
        parts = analysis.explain(run)
        print(parts.nlargest(5, "latency_ms"))

    The parts are `sent_late_ms`, `client_queue_ms`, `lost_calls_ms`, `no_leader_ms`, `finding_leader_ms`,
    `client_network_ms`, `server_queue_ms`, `delayed_appends_ms`, `member_network_ms`, `disk_ms`,
    `confirming_leader_ms`, `applying_ms`, `unanswered_ms`, and `unexplained_ms` where rows are missing. None is
    negative. An operation without a latency has null parts.

    `cause` names the largest part, as in "lost calls". But the time that an operation has queued behind another batch
    or log entry counts towards the cause of that batch or entry, and so does the lateness after a slow call.

    While other programs overload a machine, a wait for a core would pass for a slow network or a queue. The cause
    is then "overloaded machine", unless an injected fault was slowing the messages or processes.

    A span also has `lock_wait_ms`, `barrier_wait_ms`, `queue_wait_ms`, `rate_limit_ms`, `watch_wait_ms`,
    `hand_over_ms`, `conflict_ms` and `own_code_ms`. Overlapping operations count once. Its `cause` follows the same
    rules, so a request that is late after a leader's death has the cause "no leader".

    Args:
        run: A run, from `load_run`; or the operations or spans of runs from `concat`, which you may filter first.
        frame: Which frame of a run to explain: "ops" or "spans".

    Returns:
        A frame with the index of that frame, and the columns `latency_ms`, `cause` and the parts. For a run's spans, it
        begins with `op`, `key` and `tags`.

    Raises:
        RunError: The run was recorded by release 2.3 or earlier.
        ConfigError: `run` is neither a run nor a frame from `concat`, or lacks a column that is needed. Or `frame`
            has another value.
    """
    if isinstance(run, pd.DataFrame):
        if not {"latency_ms", "cause", *COLUMNS.values()} <= {*run}:
            raise WrongArgumentType(
                'pass the whole run, as in explain(run) or explain(run, "spans"), or a frame from `analysis.concat` of '
                "runs that were recorded after release 2.3: this frame lacks the parts of its latencies"
            )
        return run[["latency_ms", "cause", *columns_in(run).values()]]
    if frame != "ops":
        spans = timed_frame(run, frame)
        op_parts, op_weights = (pd.DataFrame(ms.T, columns=_WEIGHTS[: len(ms)]) for ms in _parts_and_weights(run))
        of_spans = divide_spans(spans, frame_of(run, "ops", "span_id", "key", "verdict"), op_parts, op_weights)
        return spans[["op", "key", "tags", "latency_ms"]].join(of_spans)
    parts, weights = _parts_and_weights(run)
    ops = run.ops
    if weights[_POSITIONS["sent late"]].any():
        pass_lateness_on(ops.assign(t_intended=request_times(ops, run.spans)[0]), weights)
    latency_ms = ops["latency_ms"].to_numpy()
    codes = np.where(np.isnan(latency_ms), -1, weights.argmax(axis=0))
    table = pd.DataFrame(parts.T, index=ops.index, columns=list(COLUMNS.values()), copy=False)
    table.insert(0, "latency_ms", latency_ms)
    table.insert(1, "cause", pd.Series(pd.Categorical.from_codes(codes, pd.Index(_WEIGHTS)), ops.index))
    return table


def columns_in(table: pd.DataFrame) -> dict[str, str]:
    """Returns the columns of a table's parts, by their causes."""
    return {cause: column_of(cause) for cause in MEANINGS if column_of(cause) in table}


def require_parts(run: Run) -> Run:
    """Returns the run. Raises `RunError` if it is too old to have the parts of its latencies, and `logs`."""
    if require_run(run).meta.get("format", RUN_FORMAT) < PARTS_SINCE_FORMAT:
        raise RunError(
            f"{run.path} is a run of release 2.3 or earlier, which recorded neither the members' logs nor the parts of "
            "a latency: record the run again with this release"
        )
    return run


def has_parts(run: Run) -> bool:
    """Whether `explain` has anything to say about the run."""
    return {*_RECORDED} <= {*run.ops} and bool(run.ops["queued_us"].count())


def _parts_and_weights(run: Run) -> tuple[Any, Any]:
    """Returns the results of `_divide` and of `_weights`."""
    ops = frame_of(require_parts(run), "ops", *_RECORDED)
    entries = _entries_of(ops, run.logs)
    parts = _divide(run, entries)
    stalled_ms = _move_stalls(run, parts)
    return parts, _weights(ops, parts, entries, stalled_ms, _is_overloaded(run))


def _divide(run: Run, entries: pd.DataFrame) -> Any:
    """Returns an array of milliseconds, with a row for each of `CAUSES` and a column for each operation."""
    ops = run.ops
    queued, seeking, lost, server_wait, applying = (floats(ops[name]) / 1000 for name in _RECORDED[3:])
    parts, left = np.zeros((len(CAUSES), len(ops))), ops["latency_ms"].clip(lower=0).to_numpy(copy=True)

    def assign(cause: str, ms: Any, where: Any = True) -> None:
        """An unknown duration stays in `left`. No part exceeds what is left, even if a clock was corrected."""
        parts[_POSITIONS[cause]] = taken = np.minimum(np.fmax(ms, 0) * where, left)
        left[:] -= taken

    assign("sent late", floats(ops["t_invoke"] - ops["t_intended"]) / 1e6)
    # Whatever a client tries during an election is in vain, so none of that time is a lost call or a queue.
    before_attempt = queued + seeking + lost
    until_leaderless, until_elected = (np.clip(ms, 0, before_attempt) for ms in _election_ms(run))
    before_election = np.where(until_elected > 0, until_leaderless, before_attempt)
    no_leader = np.fmax(until_elected - before_election, 0)
    queued = np.minimum(queued, before_election)
    lost = np.minimum(lost, before_election - queued)
    # A failure has no answer that names an election.
    if (has_failed := np.isnan(applying) & (seeking > 0)).any():
        searched = np.fmin(_overlap_ms(ops, *leaderless_spans(run)), before_attempt - queued - lost)
        no_leader = np.where(has_failed, np.fmax(no_leader, searched), no_leader)
    assign("no leader", no_leader)
    assign("finding leader", np.round(before_attempt - no_leader - queued - lost, 9))
    assign("client queue", queued)
    assign("lost calls", lost)
    assign("unanswered", left, ~np.isnan(queued) & np.isnan(applying))
    assign("client network", left - server_wait - applying)
    assign("applying", applying)
    assign("confirming leader", left, (server_wait > 0) & ops["log_index"].isna().to_numpy())
    assign("server queue", left - (entries["t_committed"] - entries["t_appended"]).to_numpy() / 1e6)
    for cause in _REPLICATION:
        assign(cause, entries[cause].to_numpy())
    assign("unexplained", left, left > 1e-9)  # less is an error of rounding
    return parts


def _overlap_ms(ops: pd.DataFrame, begins_ns: Any, ends_ns: Any) -> Any:
    """Returns how long each operation was in flight during these spans, which are sorted by their ends."""
    if not len(ends_ns):
        return np.zeros(len(ops))
    begins_ns = np.maximum(begins_ns, np.append(-math.inf, ends_ns[:-1]))  # no time counts twice
    edges_ns = np.column_stack([begins_ns, ends_ns]).ravel()
    totals_ns = np.repeat(np.append(0, np.cumsum(ends_ns - begins_ns)), 2)[1:-1]
    invoked, returned = (np.interp(floats(ops[name]), edges_ns, totals_ns) for name in ("t_invoke", "t_return"))
    return (returned - invoked) / 1e6


def _move_stalls(run: Run, parts: Any) -> Any:
    """Moves the time in which the answering server was stalled to the server's queue, and returns that time.

    A stalled server reads no message, so its own durations miss the wait. The client takes it for a slow network, or
    gives the call up and looks for the leader.
    """
    stalls = [each for each in events_of(run, STALL) if each.details.get("process") == "server"]
    moved_ms = np.zeros(len(run.ops))
    for member in {each.member for each in stalls}:
        ends_ns, ms = np.array([(at_ns, details["ms"]) for at_ns, whose, details in stalls if whose == member]).T
        rows = np.flatnonzero(floats(run.ops["server"]) == member)
        served, begins_ns = run.ops[["t_invoke", "t_return"]].take(rows), ends_ns - 1e6 * ms
        seen_ms = sum(parts[_POSITIONS[cause], rows] for cause in ("server queue", *_REPLICATION, "applying"))
        is_missed = _overlap_ms(served, begins_ns, ends_ns) > seen_ms
        left_ms = np.where(is_missed, _overlap_ms(served, begins_ns - UNSEEN_STALL_NS, ends_ns) - seen_ms, 0)
        for cause in ("confirming leader", "client network", "finding leader", "lost calls"):
            taken_ms = np.minimum(parts[_POSITIONS[cause], rows], left_ms - moved_ms[rows])
            parts[_POSITIONS[cause], rows] -= taken_ms
            moved_ms[rows] += taken_ms
    parts[_POSITIONS["server queue"]] += moved_ms
    return moved_ms


def _election_ms(run: Run) -> tuple[Any, Any]:
    """Returns two times from each invocation: until the member that answered last heard from an earlier leader, and
    until it was elected. The second is NaN if no leader answered."""
    ops, events = run.ops, run.events[run.events["kind"] == "leader"]
    times, winners, terms = floats(events["t_event"]), floats(events["member"]), floats(detail(events, "term"))
    elected_ns = pd.Series(times).groupby(terms).min().reindex(floats(ops["term"])).to_numpy(copy=True)
    # The answer to a read names no term. Its server's last election before the answer stands in.
    servers = np.where(ops["term"].isna() & ~ops["consistency"].isin(["stale"]), floats(ops["server"]), math.nan)
    returned_ns = floats(ops["t_return"])
    answered = run.rpcs["method"].isin(["append_entries"]) & run.rpcs["outcome"].isin(["ok"])
    appends, heard_ns = run.rpcs.loc[answered, ["dst", "t_sent"]], np.full(len(ops), -math.inf)
    for member in np.unique(winners):
        won_ns, is_served = times[winners == member], servers == member
        elected_ns[is_served] = np.append(math.nan, won_ns)[np.searchsorted(won_ns, returned_ns[is_served])]
        sent_ns, has_won = floats(appends["t_sent"])[floats(appends["dst"]) == member], np.isin(elected_ns, won_ns)
        heard_ns[has_won] = np.append(-math.inf, sent_ns)[np.searchsorted(sent_ns, elected_ns[has_won])]
    invoked_ns = floats(ops["t_invoke"])
    return (heard_ns - invoked_ns) / 1e6, (elected_ns - invoked_ns) / 1e6


# -- the log entries ---------------------------------------------------------------------------------------------------


def _entries_of(ops: pd.DataFrame, logs: pd.DataFrame) -> pd.DataFrame:
    """Returns, for each operation, the `_replication` of its log entry; NaN without one.

    `cause_ahead` is the position of the previous entry's largest part, and `behind_ms_max` is the longest that the
    entry can have waited for the previous one.
    """
    named = ops[["server", "term", "log_index", "apply_us"]].rename(columns={"server": "member"})
    groups = pd.DataFrame({name: floats(named[name]) for name in named.columns}).groupby(_ENTRY)
    applying_ms = groups["apply_us"].max() / 1000
    own = applying_ms.index.to_frame(index=False)
    previous = own.assign(log_index=own["log_index"] - 1)
    entries = _replication(own, logs).assign(applying=applying_ms.to_numpy())
    # The entries are sorted, so the previous entry is in the row above, unless no operation names it.
    is_above = (own.shift() == previous).all(axis="columns")
    ahead = pd.concat([entries.shift()[is_above], _replication(previous[~is_above], logs)]).sort_index()
    causes = [*_REPLICATION, "applying"]
    ahead_ms = ahead[causes].fillna(0).to_numpy()
    entries["cause_ahead"] = np.array([_POSITIONS[cause] for cause in causes])[ahead_ms.argmax(axis=1)]
    # Entries that overlap form a backlog. A wait that is longer than its backlog is the leader's own, as in a stall.
    has_backlog = (ahead["t_committed"] > entries["t_appended"]) & ahead["disk"].notna()
    backlogs = (~(has_backlog & is_above)).cumsum()
    backlog_ns = ahead["t_committed"] - ahead["t_appended"].where(has_backlog).groupby(backlogs).transform("min")
    entries["behind_ms_max"] = np.where(has_backlog, backlog_ns / 1e6, ahead_ms.sum(axis=1))
    return entries.reindex(groups.ngroup().fillna(-1).to_numpy("int64"))


def _replication(entries: pd.DataFrame, logs: pd.DataFrame) -> pd.DataFrame:
    """Returns when its leader appended and committed each entry, and the parts `_REPLICATION` between those times."""
    appended, committed = _rows_of(entries, logs, "appended"), _rows_of(entries, logs, "committed")
    whole_ms = (committed["t_change"] - appended["t_change"]) / 1e6
    at_follower = entries.assign(member=committed["decided_by"], log_index=committed["last_index"])
    received, synced = (_rows_of(at_follower, logs, kind)["t_change"] for kind in ("appended", "synced"))
    # Disks work in parallel, so only the one that completed the majority counts. That may be the leader's own.
    is_own_disk = committed["decided_by"] == entries["member"]
    call_ms = np.minimum((committed["call_us"] / 1000).mask(is_own_disk, whole_ms), whole_ms)
    disk_ms = np.minimum(((synced - received) / 1e6).clip(lower=0).mask(is_own_disk, whole_ms), whole_ms)
    call_ms = np.where(disk_ms > call_ms, disk_ms, call_ms)  # a repeated call may have met a sync under way
    parts = {"delayed appends": whole_ms - call_ms, "member network": call_ms - disk_ms, "disk": disk_ms}
    return pd.DataFrame({"t_appended": appended["t_change"], "t_committed": committed["t_change"], **parts})


def _rows_of(entries: pd.DataFrame, logs: pd.DataFrame, kind: str) -> pd.DataFrame:
    """Returns, for each entry, its member's row of this kind whose range holds the entry; NaN if there is none."""
    positions, keys = np.flatnonzero(logs["kind"] == kind), ["member", "term", "first_index"]
    positions = positions[np.isin(floats(logs["member"].take(positions)), entries["member"].unique())]
    columns = [*keys, "last_index", "t_change", "decided_by", "call_us"]
    rows = pd.DataFrame({name: floats(logs[name].take(positions)) for name in columns}).dropna(subset=keys)
    wanted = entries.dropna().astype("int64").sort_values("log_index")
    rows = rows.astype(dict.fromkeys(keys, "int64")).sort_values("first_index", kind="stable")
    found = pd.merge_asof(wanted, rows, left_on="log_index", right_on="first_index", by=["member", "term"])
    found.index = wanted.index
    return found[found["log_index"] <= found["last_index"]].reindex(entries.index)


# -- the cause ---------------------------------------------------------------------------------------------------------


def _is_overloaded(run: Run) -> Any:
    """Marks the operations that were in flight while a machine was overloaded, and met no fault of `SLOWING`."""
    invoked_ns, returned_ns = floats(run.ops["t_invoke"]), floats(run.ops["t_return"])

    def meets(starts_ns: Any, ends_ns: Any) -> Any:
        return np.sort(starts_ns).searchsorted(returned_ns) > np.sort(ends_ns).searchsorted(invoked_ns)

    if not (found := overloads(run.events)):
        return np.zeros(len(run.ops), bool)
    starts_ns, ends_ns, _ = zip(*found, strict=True)
    slowing = run.faults[run.faults["kind"].isin(SLOWING)]
    return meets(starts_ns, ends_ns) & ~meets(slowing["t_start"], fault_ends(slowing))


def _weights(ops: pd.DataFrame, parts: Any, entries: pd.DataFrame, stalled_ms: Any, is_overloaded: Any) -> Any:
    """Returns the parts, but with each wait in a queue moved to the cause of whatever held up that queue. The
    result has a row for each of `_WEIGHTS`."""
    weights = np.nan_to_num(np.pad(parts, ((0, 1), (0, 0))), copy=False)

    def pass_on(queue: str, waiting: Any, causes: Any, ms_max: Any) -> None:
        waited_ms, held_up_ms = weights[_POSITIONS[queue], waiting], np.fmax(ms_max, 0)
        ms = np.minimum(waited_ms, held_up_ms)
        weights[_POSITIONS[queue], waiting] -= ms
        weights[causes, waiting] += ms

    causes_ahead = entries["cause_ahead"].fillna(0).to_numpy("int64")
    behind_ms = np.minimum(entries["behind_ms_max"].to_numpy(), weights[_POSITIONS["server queue"]] - stalled_ms)
    pass_on("server queue", np.arange(len(ops)), causes_ahead, behind_ms)
    for cause in CPU_BOUND:
        pass_on(cause, np.flatnonzero(is_overloaded), _POSITIONS[OVERLOADED], math.inf)

    # A batch holds up later ones only once it has left the queue itself. Its oldest operation stands for it.
    after_queue = _POSITIONS["client queue"] + 1
    causes, in_flight_ms = after_queue + weights[after_queue:].argmax(axis=0), weights[after_queue:].sum(axis=0)
    oldest = pd.Series(np.arange(len(ops))).groupby(floats(ops["batch"])).first()
    ahead_of = oldest.reindex(floats(ops["batch_ahead"])).fillna(-1).to_numpy("int64")
    # An operation and the batches ahead of it share one client's clock, so their times can be compared.
    # Without a batch ahead, `ahead_of` is -1. That index selects the appended NaN, so the comparison is false.
    invoked_ns, returned_ns = floats(ops["t_invoke"]), np.append(floats(ops["t_return"]), math.nan)
    waiting = np.flatnonzero(returned_ns[ahead_of] > invoked_ns)
    ahead = ahead_of[waiting]
    for _ in range(BATCHES_AHEAD_MAX):
        has_more_ahead = returned_ns[ahead_of[ahead]] > invoked_ns[waiting]
        # The oldest batch takes the rest, but not the time before it existed, as while a value was pickled.
        shared_ms = (returned_ns[ahead] - np.maximum(invoked_ns[ahead], invoked_ns[waiting])) / 1e6
        pass_on("client queue", waiting, causes[ahead], np.where(has_more_ahead, in_flight_ms[ahead], shared_ms))
        waiting, ahead = waiting[has_more_ahead], ahead_of[ahead[has_more_ahead]]
    pass_on("client queue", np.flatnonzero(is_overloaded), _POSITIONS[OVERLOADED], math.inf)  # behind no batch
    return weights


# -- tables ------------------------------------------------------------------------------------------------------------


def breakdown(run: Run | pd.DataFrame, by: str | Sequence[str]) -> pd.DataFrame:
    """Returns a row for each `group` of operations and each `band` of `BANDS`, with the `count` of the band's
    operations, their `failed_share`, their mean latency and parts, and their `cause`. A failure ranks as slower than
    every answer, and adds its own latency to the mean. A `baseline` group has met no fault.

    The cause is the largest of the mean parts. If that is one of `WAITS`, it is the cause of most of the band's time.
    So it is if that cause is `OVERLOADED`.
    """
    parts = explain(run)
    ops, by = grouped_ops(run, by, "client", "status")
    parts = parts.loc[ops.index] if isinstance(run, Run) else explain(ops)
    is_shown = (ops["client"] != SETUP_CLIENT).to_numpy() & parts[["cause", "latency_ms"]].notna().all(
        axis=1
    ).to_numpy()
    ops, parts = (each[is_shown].reset_index(drop=True) for each in (ops, parts))
    groups = as_called(ops).groupby(by, dropna=False)
    names, numbers = group_names(groups), groups.ngroup()
    latencies_ms, has_failed = parts["latency_ms"], is_failure(ops)
    is_baseline = _is_baseline(ops).groupby(numbers).all()
    tables = []
    for band in BANDS:
        chosen = numbers[_is_in_band(band, latencies_ms, has_failed, numbers)]
        rows = parts.loc[chosen.index].assign(number=chosen, failed_share=has_failed[chosen.index])
        time_by_cause = rows.groupby(["number", "cause"])["latency_ms"].sum().sort_values()
        causes = time_by_cause.reset_index().groupby("number")["cause"].last()
        means = rows.drop(columns="cause").groupby("number").mean()
        largest = largest_parts(means)
        causes = causes.astype(object).where(largest.isin(WAITS) | (causes == OVERLOADED), largest)
        tables.append(means.assign(group=names, band=band, count=chosen.value_counts(), cause=causes).join(is_baseline))
    table: pd.DataFrame = pd.concat(tables).sort_index(kind="stable", ignore_index=True)
    shown = ["group", "band", "count", "failed_share", "latency_ms", "cause", *columns_in(table).values(), "baseline"]
    return table[shown]


def _is_baseline(ops: pd.DataFrame) -> pd.Series[bool]:
    """Marks the operations that met no fault, or only faults of strength 0."""
    harmless = [NO_FAULT]
    for name, faults in attached_sets(ops).by_name.items() if "fault" in ops else ():
        amounts = [[value for key, value in each.parameters.items() if AMOUNT.fullmatch(key)] for each in faults]
        harmless += [name] if all(each and not any(each) for each in amounts) else []
    return pd.Series(ops["fault"].isin(harmless) if "fault" in ops else True, ops.index, name="baseline")


def _is_in_band(
    band: str, latencies_ms: pd.Series[float], has_failed: pd.Series[bool], groups: pd.Series[int]
) -> pd.Series[bool]:
    """Marks the operations of each group that `breakdown` averages."""
    low, high = BANDS[band]
    order = latencies_ms + has_failed * (latencies_ms.max() + 1)  # the failures come last, by their own times
    ranks, sizes = order.groupby(groups).rank(method="first") - 1, order.groupby(groups).transform("size")
    is_between = (ranks + 1 > low * sizes) & (ranks < high * sizes)
    if band != "median":
        return is_between
    # If half of a group takes 5 ms and the other half a second, the mean from p45 to p55 would describe no operation.
    p50_ms = latencies_ms.where(ranks == rank(sizes, 0.5)).groupby(groups).transform("max")
    is_near: pd.Series[bool] = (latencies_ms - p50_ms).abs() <= MEDIAN_TOLERANCE * p50_ms.abs()
    return is_between & is_near


def largest_parts(table: pd.DataFrame) -> pd.Series[Any]:
    """Returns the name of each row's largest part."""
    columns = columns_in(table)
    return pd.Series(np.array(list(columns))[table[list(columns.values())].to_numpy().argmax(axis=1)], table.index)


def failures_in(row: Mapping[Any, Any]) -> str:
    """Returns ", 50 % failed" for a row of `breakdown`, or nothing. Quick failures can put a tail below the median."""
    return f", {percent(row['failed_share'])} failed" if row["failed_share"] else ""


def breakdown_lines(table: pd.DataFrame) -> Iterator[str]:
    """Yields a `breakdown` as text: a line for each row, and below it the parts of at least 1 %, largest first."""
    for row in table.to_dict("records"):
        mean = f"{duration(row['latency_ms'])}, the mean of {counted(row['count'], 'operation')}{failures_in(row)}"
        yield f"{row['group']}, {row['band']}: {mean}; cause: {row['cause']}"
        parts = sorted(((row[column], cause) for cause, column in COLUMNS.items()), reverse=True)
        yield "    " + ", ".join(f"{cause} {duration(ms)}" for ms, cause in parts if ms > row["latency_ms"] / 100)


def default_grouping(run: Run) -> str:
    """Returns "fault" if the operations have met different faults, and else "op"."""
    return "fault" if "fault" in run.ops and run.ops["fault"].nunique() > 1 else "op"


def slowest_operations(run: Run) -> pd.DataFrame:
    """Returns the slowest operations, each with its `cause`, and that cause in words as `why`."""
    parts = explain(run)
    ops = measured_ops(run)
    slowest = ops.loc[ops["latency_ms"].dropna().nlargest(SLOWEST_COUNT).index]
    causes = parts.loc[slowest.index, "cause"]
    shown = as_called(slowest).filter(["t_invoke", "client", "op", "key", "status", "latency_ms"])
    return shown.assign(cause=causes, why=causes.map(MEANINGS))


def program_spans(run: Run) -> pd.DataFrame:
    """Returns the spans, without those that prepare a fault experiment, keep a durable actor's state, or stand by."""
    stands_by = run.spans["op"].isin(STANDING_BY) & ~run.spans["marked"].astype(bool)
    is_of_actors = run.spans["key"].astype("string").str.startswith(DURABLE_KEYS).fillna(False)
    return run.spans[(run.spans["client"] != SETUP_CLIENT) & ~is_of_actors & ~stands_by]


@cached
def slowest_spans(run: Run) -> pd.DataFrame:
    """Like `slowest_operations`, for marked and outermost spans. Adds the slowest of each other cause, if slow."""
    spans = program_spans(run).dropna(subset="latency_ms")
    shown = spans[["t_invoke", "client", "op", "key", "tags", "status", "latency_ms"]]
    if spans.empty or not has_parts(run):
        return shown.head(0).assign(cause="", why="")
    shown = shown.join(explain(run, "spans")["cause"]).sort_values("latency_ms", ascending=False)
    is_request = spans["marked"].astype(bool) | ~spans["parent_id"].isin(spans["span_id"])
    is_slowest = shown.index.isin(shown.index[is_request[shown.index]][:SLOWEST_COUNT])
    is_other = ~shown["cause"].duplicated() & ~shown["cause"].isin(shown["cause"][is_slowest])
    shown = shown[is_slowest | (is_other & (shown["latency_ms"] >= SLOW_MS))]
    return shown.assign(why=shown["cause"].map(MEANINGS))


def meanings(causes: pd.Series[Any]) -> list[str]:
    """Returns a sentence for each different cause."""
    return [f"{cause}: {MEANINGS[cause]}." for cause in causes.unique()]
