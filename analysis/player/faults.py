"""Describes a run's faults for the replay: when each was in force, and which links between members it cut."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import permutations
from typing import Any, NamedTuple

from raft_actors.analysis.run import Run, parsed
from raft_actors.analysis.stats.faults import fault_ends
from raft_actors.analysis.stats.member_changes import with_changes
from raft_actors.analysis.wording import fault_name


class CutLink(NamedTuple):
    """One direction of a link."""

    src: int
    dst: int
    is_total: bool
    """False if only one method's messages are cut, or only requests or replies."""


class ShownFault(NamedTuple):
    """A fault, or a change of members. Times are ns since the run's start."""

    start: int
    end: int
    name: str
    cuts: list[CutLink]


def faults_between(run: Run, members: Sequence[int], start_ns: int, end_ns: int) -> Iterator[ShownFault]:
    """Yields the faults that reach into the window, in order. A fault that was rejected never was in force."""
    faults = with_changes(run).faults
    faults = faults.assign(t_end=fault_ends(faults))
    faults = faults[(faults["t_start"] <= end_ns) & (faults["t_end"] >= start_ns)]
    for fault, params in zip(faults.to_dict("records"), parsed(faults["params"]), strict=True):
        if params.get("refused") is not None:
            continue
        rules = params.get("rules", ())
        # "kill leader" would mislead once another member leads, so the name has the member's number.
        name = fault_name(fault["kind"], fault["target"], json.dumps(params | {"roles": {}}))
        name = name.replace("->", " → ").replace("|", " | ")
        remarks = dict.fromkeys(remark for rule in rules for remark in _remarks(rule))
        cuts = [link for rule in rules for link in cut_links(rule, members)]
        yield ShownFault(fault["t_start"], fault["t_end"], f"{name} ({', '.join(remarks)})" if remarks else name, cuts)


def _remarks(rule: Mapping[str, Any]) -> Iterator[str]:
    """Yields what `fault_name` leaves out, and a viewer needs to understand the messages."""
    if "method" in rule:
        yield f"only {rule['method']}"
    if rule.get("held"):
        yield "held, not lost"


def cut_links(rule: Mapping[str, Any], members: Sequence[int]) -> list[CutLink]:
    """Returns the links that a rule in a fault's `params` cuts. raft_actors/faults/model/rules.py defines the rules."""
    is_total = "method" not in rule and "part" not in rule
    return [CutLink(src, dst, is_total) for src, dst in permutations(members, 2) if _cuts(rule, src, dst)]


def _cuts(rule: Mapping[str, Any], src: int, dst: int) -> bool:
    match rule["kind"]:
        case "cut":
            return (rule.get("src", src), rule.get("dst", dst)) == (src, dst)
        case "isolate":
            return rule["node"] in (src, dst)
        case "partition":
            sides = [side for side in rule["sides"] if src in side or dst in side]
            return len(sides) == 2
        case "topology":
            return {src, dst} not in map(set, rule["links"])
        case _:
            return False
