"""Tables on the durable actors of a run: where the time of their calls went, what they wrote, and their crashes."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final

import pandas as pd

from raft_actors.analysis.arguments import columns_of, frame_of, require_run
from raft_actors.analysis.frames import typed_table
from raft_actors.analysis.run import Run, cached, processes_of
from raft_actors.common.checks import checked
from raft_actors.recording.schema import CALL_PHASES, HOST_START, HOST_STOP

RESULTS: Final = "(results)"
OTHERS: Final = "(other attributes)"
"""Labels in place of an attribute's name: for stored results, and for bytes that a commit's row does not itemise."""
_ENTITY_KEY: Final = r"(?s)^(\.entities/[^/]+)/.*"
"""Matches the key of an entity. The first group is the key of its collection."""
P99_CALLS_MIN: Final = 100
SILENT_NS: Final = 5_000_000_000
"""A host without a heartbeat for this long before the end of its run has died."""
_CRASH_TYPES: Final = {
    **dict.fromkeys(["key", "class_name", "process"], "string"),
    **dict.fromkeys(["t_last_seen", "t_next_start"], "Int64"),
    **dict.fromkeys(["down_ms", "load_ms", "gap_ms"], "float64"),
    **dict.fromkeys(["replayed", "interrupted", "unconfirmed"], "int64"),
    "unfinished": "string",
}


@checked()
@cached
def call_times(calls: Run | pd.DataFrame, by: str | Sequence[str] = ("key", "class_name", "method")) -> pd.DataFrame:
    """Says where the time of durable actors' calls went, with the slowest group first.

    The entities of a collection count as one actor, whose `key` is ".entities/" and the collection's name.

    The times are measured inside the actors, so they are not the callers' latencies. A call that ended with an
    exception counts with its own time, and each retry by Ray is a call of its own.

    The largest part says why a call is slow:

    - `run_ms`: the method's own code is slow.
    - `pickle_ms`: the state is large, and each call searches it for changes.
    - `commit_ms`: the call writes much, or another actor keeps the store busy.
    - `wait_ms`: another call of the same actor is slow, or the actor is loading its state again.

    Unfinished calls are left out.

    Args:
        calls: A run, or its `calls`.
        by: The columns of `calls` to group by.

    Returns:
        A row for each group: `count`; `errors`, the calls that ended with an exception; the means of `wait_ms`,
        `run_ms`, `pickle_ms` and `commit_ms`, which add up to `mean_ms`; `p50_ms`, `p99_ms` and `max_ms`.

    Raises:
        ConfigError: The data is neither a run nor a frame of calls. Or it lacks a column of `by`.
    """
    frame = by_collection(frame_of(calls, "calls", "total_ms", "error", *CALL_PHASES).dropna(subset="total_ms"))
    groups = frame.groupby(columns_of(frame, by, "calls"), dropna=False)
    total, count = groups["total_ms"], groups.size()
    table = pd.DataFrame(
        {
            "count": count,
            "errors": groups["error"].count(),
            **{phase: groups[phase].mean() for phase in CALL_PHASES},
            "mean_ms": total.mean(),
            "p50_ms": total.median(),
            "p99_ms": total.quantile(0.99).where(count >= P99_CALLS_MIN),
            "max_ms": total.max(),
        }
    )
    return table.sort_values("mean_ms", ascending=False, kind="stable").reset_index()


@cached
def attribute_writes(commits: Run | pd.DataFrame) -> pd.DataFrame:
    """Says how much each attribute of each durable actor wrote, with the largest first.

    Starts and background work count too. The attribute "(results)" stands for the stored results of calls. The
    entities of a collection count as one actor, as in `call_times`.

    Args:
        commits: A run, or its `commits`.

    Returns:
        A row for each `key`, `class_name` and `attribute`: `bytes` in all, the number of `commits` that changed the
        attribute, `bytes_per_commit`, and the `share` of all bytes.

    Raises:
        ConfigError: The data is neither a run nor a frame of commits.
    """
    needed, by = ["key", "class_name", "bytes", "attributes", "result_bytes"], ["key", "class_name", "attribute"]
    rows = []
    frame = by_collection(frame_of(commits, "commits", *needed)[needed])
    for key, class_name, total, text, results in frame.itertuples(index=False):
        written = json.loads(text)
        written |= {OTHERS: total - sum(written.values()), RESULTS: results}
        rows += [(key, class_name, name, size_bytes) for name, size_bytes in written.items() if size_bytes]
    writes = pd.DataFrame(rows, columns=[*by, "bytes"]).astype({"bytes": "int64"})
    table = writes.groupby(by).agg(bytes=("bytes", "sum"), commits=("bytes", "size"))
    table = table.assign(
        bytes_per_commit=table["bytes"] // table["commits"], share=table["bytes"] / writes["bytes"].sum()
    )
    return table.sort_values("bytes", ascending=False, kind="stable").reset_index()


def by_collection(frame: pd.DataFrame) -> pd.DataFrame:
    """Replaces the key of each entity by that of its collection."""
    if "key" not in frame:
        return frame
    return frame.assign(key=frame["key"].astype("string").str.replace(_ENTITY_KEY, r"\1", regex=True))


def unconfirmed_calls(run: Run) -> pd.Series[int]:
    """Counts, by process, the recorded write-behind calls after the process's last recorded commit."""
    calls = run.calls
    # A process numbers its sets of changes (*checkpoints*). A call is unconfirmed if its checkpoint is higher than the
    # last one that the process is known to have committed.
    last_committed = run.commits.groupby("process")["last_checkpoint"].max().dropna().to_dict()
    write_behind = calls[calls["write_behind"].fillna(False)].astype({"process": object})
    return write_behind.loc[
        write_behind["checkpoint"] > write_behind["process"].map(last_committed).fillna(0), "process"
    ].value_counts()


def host_deaths(run: Run) -> pd.DataFrame:
    """Returns a row for each process that has died while it served as a host of entities, in the order of time.

    Such a process has recorded a start and no stop. Then either the same host has started in another process, or the
    heartbeats have ended before the run did. In the second case `t_next_start` is null, and `down_ms` lasts until the
    run's end."""
    events = run.events[run.events["kind"].isin([HOST_START, HOST_STOP, "actor_last_seen"])]
    seen_ns: dict[str, int] = {}
    serving: dict[tuple[str, str, int, str], str] = {}  # for each host, the name of its process
    dead: list[tuple[tuple[str, str, int, str], str, int | None]] = []
    for at_ns, kind, details in zip(events["t_event"], events["kind"], map(json.loads, events["details"]), strict=True):
        seen_ns[details["sender"]] = at_ns
        if kind != "actor_last_seen":
            host = details["key"], details["class_name"], details["host"], details["generation"]
            earlier = serving.pop(host, None)
            if kind == HOST_START:
                serving[host] = details["sender"]
                dead += [] if earlier is None else [(host, earlier, at_ns)]
    end_ns = run.meta.get("t_end") or 0  # an open run has no end, and lacks the last heartbeats of living hosts
    dead += [(host, sender, None) for host, sender in serving.items() if seen_ns[sender] < end_ns - SILENT_NS]
    rows = [(*host[:3], min(seen_ns[sender], next_ns or end_ns), next_ns) for host, sender, next_ns in dead]
    table = pd.DataFrame(rows, columns=["key", "class_name", "host", "t_last_seen", "t_next_start"])
    table = table.astype({"t_last_seen": "Int64", "t_next_start": "Int64"})
    down_ms = (table["t_next_start"].fillna(end_ns) - table["t_last_seen"]).astype("float64") / 1e6
    return table.assign(down_ms=down_ms).sort_values("t_last_seen", ignore_index=True)


@cached
def actor_crashes(run: Run) -> pd.DataFrame:
    """Says what each crash of a durable actor cost, in the order of time.

    A process counts as crashed if Ray has restarted its actor. `Run.gaps` also names actors that stayed dead.

    A killed process loses the rows of its last quarter of a second. An idle actor reports once a second, so `down_ms`
    may be a second too long. An unfinished call need not have caused the crash, and may have been answered.

    Args:
        run: A run, from `load_run`.

    Returns:
        A row for each such `process`, with its `key` and `class_name`. Rows may be missing from `t_last_seen` to
        `t_next_start`, which is `down_ms`. `gap_ms` lasts until the end of the next load, which took `load_ms`.
        `replayed` and `interrupted` count the next process's calls with these outcomes. `unconfirmed` counts the
        recorded write-behind calls after the last recorded commit. `unfinished` names the methods of the calls without
        a recorded answer.

    Raises:
        ConfigError: `run` is not a run.
    """
    calls = require_run(run).calls
    outcome_counts = calls.groupby(["process", "outcome"]).size().to_dict()
    unconfirmed = unconfirmed_calls(run)
    unfinished = calls[calls["outcome"] == "unfinished"].groupby("process")["method"]
    unfinished_methods = {process: ", ".join(names.unique()) for process, names in unfinished}
    rows = []
    for crashed in processes_of(run):
        if (successor := crashed.successor) is None or not successor.is_restart:
            continue
        row: dict[str, Any] = {
            **{name: getattr(crashed, name) for name in ("key", "class_name", "process", "t_last_seen")},
            "t_next_start": successor.t_start,
            "down_ms": (successor.t_start - crashed.t_last_seen) / 1e6,
            "load_ms": successor.load_ms,
            "gap_ms": ((successor.t_loaded or successor.t_last_seen) - crashed.t_last_seen) / 1e6,
            **{outcome: outcome_counts.get((successor.process, outcome), 0) for outcome in ("replayed", "interrupted")},
            "unconfirmed": unconfirmed.get(crashed.process, 0),
            "unfinished": unfinished_methods.get(crashed.process),
        }
        rows.append(row)
    table = typed_table(rows, _CRASH_TYPES)
    return table.sort_values("t_last_seen", ignore_index=True)
