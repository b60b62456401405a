"""Follows the processes of durable actors through a run: when each started, had its state, and was last seen.

A killed process loses the rows that it has not sent yet. `Run.gaps`, the linearizability check and stats/actors.py all
learn here which processes those are.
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
    """Whether its last message has announced more rows, or a call was unfinished then."""
    successor: ActorProcess | None = None
    """The next process with the same key."""

    @property
    def has_gap(self) -> bool:
        """Whether rows may be missing after `t_last_seen`."""
        return self.has_unsent_rows or (self.successor is not None and self.successor.is_restart)


def actor_processes(events: pd.DataFrame, calls: pd.DataFrame, commits: pd.DataFrame) -> list[ActorProcess]:
    """Returns the processes in the order of their starts."""
    found: dict[str, ActorProcess] = {}
    latest: dict[str, ActorProcess] = {}
    by_sender: dict[str, list[ActorProcess]] = {}
    at_work = set(calls.loc[calls["outcome"] == "unfinished", "process"])
    ours = events[events["kind"].isin(["actor_start", "actor_restart", "actor_loaded", "actor_last_seen"])]
    for at_ns, kind, details in zip(ours["t_event"], ours["kind"], map(json.loads, ours["details"]), strict=True):
        if kind == "actor_last_seen":
            for each in by_sender.get(details["sender"], ()):
                each.t_last_seen, each.has_unsent_rows = at_ns, details["has_unsent_rows"] or each.process in at_work
        elif kind != "actor_loaded":
            names = {name: details[name] for name in ("key", "class_name", "process")}
            new = ActorProcess(**names, is_restart=kind == "actor_restart", t_start=at_ns, t_last_seen=at_ns)
            if new.key in latest:
                latest[new.key].successor = new
            found[new.process] = latest[new.key] = new
            by_sender.setdefault(details["sender"], []).append(new)
        elif (loaded := found.get(details["process"])) is not None:
            loaded.t_loaded, loaded.t_last_seen, loaded.load_ms = at_ns, at_ns, details["load_ms"]
    for rows, duration in ((calls, "total_ms"), (commits, "commit_ms")):  # a run that is still open has only these
        ends = (rows["t_start"] + 1e6 * rows[duration].fillna(0)).groupby(rows["process"], observed=True).max()
        for each in found.values():
            each.t_last_seen = max(each.t_last_seen, int(ends.get(each.process, each.t_start)))
    for each in found.values():
        if each.successor is not None:  # a replaced process may live on, but no longer is the actor
            each.t_last_seen = min(each.t_last_seen, each.successor.t_start)
    return list(found.values())
