"""Reads from a run's events when its machines were *overloaded*: other programs took over a third of their CPU.

The recorder writes an event for each overloaded interval of about two seconds. Up to release 4.0, only `raft-kv bench`
measured this. A simulated run has no machine, and virtual time does not depend on the load.
"""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Final, NamedTuple

import pandas as pd

from raft_actors.analysis.terminal import printable
from raft_actors.analysis.wording import duration, other_programs
from raft_actors.recording.schema import MACHINE, STALL

LOG: Final = logging.getLogger("raft_actors.analysis")
JOINED_NS: Final = 1_000_000_000
"""Intervals that are closer than this are one overload. An event is dated a little later than its sample."""


class Overload(NamedTuple):
    """Times are ns since the run's start. `node` is the machine's address, or None for the recorder's machine."""

    t_start: int
    t_end: int
    node: str | None


def overloads(events: pd.DataFrame) -> list[Overload]:
    """Returns the times in which a machine was overloaded, by their starts."""
    by_node: dict[str | None, list[Overload]] = {}
    is_stall = (events["kind"] == STALL).to_numpy(bool, na_value=False)
    for end_ns, text in zip(*(events[name].array[is_stall].tolist() for name in ("t_event", "details")), strict=True):
        details = json.loads(text) if isinstance(text, str) else {}
        if details.get("process") == MACHINE and isinstance(ms := details.get("ms"), int):
            node = str(details["node"]) if "node" in details else None
            found, start_ns = by_node.setdefault(node, []), max(0, end_ns - ms * 1_000_000)
            if found and start_ns - found[-1].t_end < JOINED_NS:
                start_ns = min(start_ns, found.pop().t_start)
            found.append(Overload(start_ns, end_ns, node))
    return sorted((each for found in by_node.values() for each in found), key=lambda each: each.t_start)


def overload_warning(events: pd.DataFrame) -> str | None:
    """Returns a warning, without a capital and a full stop, that names the worst machine. None without an overload."""
    ms_by_node: dict[str | None, float] = {}
    for start_ns, end_ns, node in (found := overloads(events)):
        ms_by_node[node] = ms_by_node.get(node, 0) + (end_ns - start_ns) / 1e6
    if not found:
        return None
    worst = max(ms_by_node, key=ms_by_node.__getitem__)
    which = "a machine was" if len(ms_by_node) == 1 else f"{len(ms_by_node):,} machines were"
    return (
        f"{which} overloaded, so latencies may be too high: {other_programs(worst)} for "
        f"{duration(ms_by_node[worst])} in all. Stop those programs, and record the run again"
    )


def log_overload(directory: Path, events: pd.DataFrame) -> None:
    """Logs a warning if a machine was overloaded. A user who reads only the dataframes would not notice otherwise."""
    if (warning := overload_warning(events)) is not None:
        LOG.warning("%s", printable(f"run {directory.name}: {warning}"))
