"""Follows the processes of durable actors through a run: when each started, had its state, and was last seen.

An actor's process sends its rows to the recorder in messages, so a killed process loses the rows that it has not sent
yet. The time after its last message is then a *gap*. `Run.gaps`, the linearizability check and stats/actors.py all
learn here which processes have a gap.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pandas as pd


@dataclass(slots=True, kw_only=True)
class ActorProcess:
    """One process of a durable actor. Times are ns since the start of the run."""

    key: str
    class_name: str
    process: str
    is_restart: bool
    t_start: int
    t_last_seen: int
    t_loaded: int | None = None
    load_ms: float | None = None
    has_unsent_rows: bool = False
    """Whether the process's last message announced more rows, or one of its calls has no recorded answer."""
    successor: ActorProcess | None = None
    """The next process with the same key."""

    @property
    def has_gap(self) -> bool:
        """Whether rows may be missing after `t_last_seen`."""
        return self.has_unsent_rows or (self.successor is not None and self.successor.is_restart)


def actor_processes(events: pd.DataFrame, calls: pd.DataFrame, commits: pd.DataFrame) -> list[ActorProcess]:
    """Returns the processes in the order of their starts."""
    if {"actor_start", "actor_restart"}.isdisjoint(events["kind"].unique()):
        return []
    by_process: dict[str, ActorProcess] = {}
    latest_by_key: dict[str, ActorProcess] = {}
    by_sender: dict[str, list[ActorProcess]] = {}  # an "actor_last_seen" event names only the sender of the rows
    with_unfinished_calls = set(calls.loc[calls["outcome"] == "unfinished", "process"])
    actor_events = events[events["kind"].isin(["actor_start", "actor_restart", "actor_loaded", "actor_last_seen"])]
    for at_ns, kind, details in zip(
        actor_events["t_event"], actor_events["kind"], map(json.loads, actor_events["details"]), strict=True
    ):
        if kind == "actor_last_seen":
            for process in by_sender.get(details["sender"], ()):
                process.t_last_seen = at_ns
                process.has_unsent_rows = details["has_unsent_rows"] or process.process in with_unfinished_calls
        elif kind != "actor_loaded":  # a start or a restart
            names = {name: details[name] for name in ("key", "class_name", "process")}
            started = ActorProcess(**names, is_restart=kind == "actor_restart", t_start=at_ns, t_last_seen=at_ns)
            if started.key in latest_by_key:
                latest_by_key[started.key].successor = started
            by_process[started.process] = latest_by_key[started.key] = started
            by_sender.setdefault(details["sender"], []).append(started)
        elif (loaded := by_process.get(details["process"])) is not None:
            loaded.t_loaded, loaded.t_last_seen, loaded.load_ms = at_ns, at_ns, details["load_ms"]
    # A process was also alive at the end of its last call or commit. In a run that is still being recorded, a live
    # process may have no "actor_last_seen" event yet.
    for rows, duration in ((calls, "total_ms"), (commits, "commit_ms")):
        ends = (rows["t_start"] + 1e6 * rows[duration].fillna(0)).groupby(rows["process"]).max()
        for process in by_process.values():
            process.t_last_seen = max(process.t_last_seen, int(ends.get(process.process, process.t_start)))
    for process in by_process.values():
        if process.successor is not None:  # a replaced process may live on, but no longer is the actor
            process.t_last_seen = min(process.t_last_seen, process.successor.t_start)
    return list(by_process.values())
