"""Finds a run's changes of members, which the tables and plots show beside its faults.

The members record each committed change of a *slot*, which is a member's number. Several of those make one change:

    add            from a new slot until it has a voter
    replace        from an emptied slot until it has a voter again
    remove         the moment at which a slot is removed
    move_leader    the moment at which the leader begins a requested transfer, as it does before its own removal
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final, NamedTuple

import pandas as pd

from raft_actors.analysis.frames import events_of, typed_table
from raft_actors.analysis.run import Run, cached, with_cache
from raft_actors.recording.schema import MEMBERSHIP, TRANSFER

VACANT: Final = ("empty", None)
"""The standings of a slot without a member. The others are "learner" and "voter"."""
_COLUMNS: Final = {"kind": "string", "target": "object", "t_start": "int64", "t_end": "Int64"}


class SlotChange(NamedTuple):
    at_ns: int
    slot: int
    was: str | None
    now: str | None


@cached
def slot_changes(run: Run) -> list[SlotChange]:
    """Every member reports each change, and a new member also old ones. So only a higher index is news."""
    changes, highest = [], 0
    for at_ns, _, details in events_of(run, MEMBERSHIP):
        if isinstance(index := details.get("index"), int) and index > highest and "slot" in details:
            highest = index
            changes.append(SlotChange(at_ns, details["slot"], details.get("was"), details.get("is")))
    return changes


def removal_after(run: Run, member: object, at_ns: int, default: int) -> int:
    """Returns when the member was next removed or replaced, which ends what a fault has done to it."""
    later = (each for each in slot_changes(run) if each.slot == member and each.at_ns > at_ns)
    return min([default, *(each.at_ns for each in later if each.now in VACANT)])


@cached
def with_changes(run: Run) -> Run:
    """Returns the run with a row of `faults` for each change, whose ids are m1, m2 and so on. Idempotent."""
    rows = [_row("move_leader", each.get("to"), at_ns, at_ns) for at_ns, _, each in events_of(run, TRANSFER)]
    unfinished: dict[int, dict[str, Any]] = {}
    for at_ns, slot, was, now in slot_changes(run):
        if now in ("voter", None):
            unfinished.pop(slot, {})["t_end"] = at_ns
        elif slot not in unfinished:
            rows.append(unfinished.setdefault(slot, _row("replace" if was == "voter" else "add", slot, at_ns, None)))
        if now is None:
            rows.append(_row("remove", slot, at_ns, at_ns))
    if not rows or run.faults["fault_id"].eq("m1").any():
        return run
    changes = typed_table(sorted(rows, key=lambda row: row["t_start"]), _COLUMNS)
    changes = changes.assign(fault_id=[f"m{number + 1}" for number in range(len(rows))], params="{}")
    faults = pd.concat([run.faults.astype(_COLUMNS), changes]).sort_values("t_start", kind="stable", ignore_index=True)
    return with_cache(replace(run, faults=faults))


def _row(kind: str, member: object, start_ns: int, end_ns: int | None) -> dict[str, Any]:
    return {"kind": kind, "target": member, "t_start": start_ns, "t_end": end_ns}
