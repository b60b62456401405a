"""The specification of `repairs.decide`, as a table: the nodes, the members, and what the keeper does.

A node is a letter followed by its traits; H is the head. `stops=30` marks a drain, and `container` a disk that is lost
with its container. A member is the letter of its machine followed by its traits; ids count from 0, and member 0 leads.
A member whose letter is no node is on a dead node. `empty` is an empty slot, whose new member starts on the machine,
if one is named. `for=1` marks the target of a move whose source is member 1.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster.keeper.repairs import RepairPlan, Site, Situation, decide, needs_survey
from raft_actors.cluster.nodes import MARKET_TYPE_LABEL, NodeReport, RayNode
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.config import ArchiveOptions
from raft_actors.core.entries import Move
from raft_actors.core.events import Annotate, BeginMove, RemoveMember, RemoveSlot
from raft_actors.core.types import LogIndex, MemberId, Term
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.options import options_of
from tests.support.storage.disks import directory_id

ARCHIVE = {"archive": ArchiveOptions(storage_path="/archive"), "open_storage": FileStorage.open}
PLACEMENT = {"placement": ({"slot": "0"}, {"slot": "1"}, {"slot": "2"})}

# The annotations hold a target spread of 3 unless a row gives `spread`.
TABLE: dict[str, tuple[str, str, str] | tuple[str, str, str, dict[str, Any]]] = {
    "a whole group needs nothing": ("H, A, B, C", "H, A, B", "", {"spread": 0}),
    "the spread is recorded before the first repair": ("H, A, B stops=30, C", "H, A, B", "record 3", {"spread": 0}),
    "the record is removed once the group is whole": ("H, A, B", "H, A, B", "record 0"),
    # -- a drain
    "a member moves off a draining node": ("H, A, B stops=30, C", "H, A, B", "move 2 to 3"),
    "a drain without a deadline is a drain": ("H, A, B stops=inf, C", "H, A, B", "move 2 to 3"),
    "the target goes to a free machine": ("H, A, B stops=30, C", "H, A, B, empty for=2", "3 on C"),
    "not to a spot node or a GPU": ("H, A, B stops=30, C spot, D gpu, E", "H, A, B, empty for=2", "3 on E"),
    "the source stays while the target catches up": ("H, A, B stops=30, C", "H, A, B, C learner for=2", ""),
    "also if only the leader misses it": ("H, A, B stops=30, C", "H, A, B silent=2 runs, C learner for=2", ""),
    "the source goes when the target votes": ("H, A, B stops=30, C", "H, A, B, C for=2", "finish_move 2"),
    "or when the source has stopped": ("H, A, C", "H, A, B silent=2, C learner for=2", "finish_move 2"),
    "the source leaves just before the deadline": ("H, A, B stops=3, C", "H, A, B, C learner for=2", "2 leaves"),
    "with no free machine, a minority leaves": ("H, A, B stops=30", "H, A, B", "2 leaves"),
    "no member moves to a draining node": ("H, A, B stops=30, C stops=60", "H, A, B", "2 leaves"),
    "a draining leader hands over": ("H, A, B stops=30, C", "B, A, H, C learner for=0", "1 leads"),
    "but not to a dead member": ("H, A, B stops=30, C", "B, A unheard, H, C learner for=0", "2 leads"),
    "a move ends if the drain does": ("H, A, B, C", "H, A, B, C learner for=2", "cancel_move 3"),
    "a draining target is replaced": (
        "H, A, B stops=30, C stops=30, D",
        "H, A, B, C learner for=2",
        "empty 3",
    ),
    "a healthy source outlasts a draining target": ("H, A, C stops=30", "H, A, H, C for=2", "cancel_move 3; 3 leaves"),
    "with a placement, a drain moves nobody": ("H, A, B stops=30, C", "H, A, B", "2 leaves", PLACEMENT),
    "not even a learner": ("H, A, B stops=30, C", "H, A, B learner", "", PLACEMENT),
    # -- a drain of the majority
    "members share a machine to keep the majority": ("H, A stops=30, B stops=30", "H, A, B, empty for=1", "3 on H"),
    "but no more of them than needed": ("H, A stops=30, B stops=30, C", "H, A, B, empty for=1", "3 on C"),
    "a group of one moves": ("H, A stops=30", "A", "move 0 to 1", {"spread": 1}),
    "a group of two shares": ("H, A stops=30", "H, A, empty for=1", "2 on H", {"spread": 2}),
    "near the deadline, the group shrinks": ("H, A stops=9, B stops=9", "H, A, B", "shrink 1"),
    "the nearest deadline first": ("H, A stops=60, B stops=9", "H, A, B", "shrink 2"),
    "down to one voter": ("H, A stops=9, B stops=9", "H, empty, B, H learner", "shrink 2"),
    "a dead voter first": ("H, A stops=9", "H, A, B silent=5", "shrink 2"),
    "not if a majority stays": ("H, A, B stops=9, C", "H, A, B", "move 2 to 3"),
    "not with a placement": ("H, A stops=9, B stops=9", "H, A, B", "1 leaves; 2 leaves", PLACEMENT),
    "with no voter to remain, all leave": ("H, A stops=3", "A, A, A", "move 0 to 3; 0 leaves; 1 leaves; 2 leaves"),
    # -- disks
    "no move to a container's disk": ("H, A, B stops=30, C container", "H, A, B", "2 leaves"),
    "unless there is an archive": ("H, A, B stops=30, C container", "H, A, B", "move 2 to 3", ARCHIVE),
    "or the disk is no better now": ("H, A, B stops=30 container, C container", "H, A, B", "move 2 to 3"),
    "no shrinking to a container's disk": ("H container, A stops=9, B stops=9", "H, A, B", "1 leaves; 2 leaves"),
    "no shrinking that saves nothing": ("H container, A stops=9", "H, A, B silent=5 container", "1 leaves"),
    "an unknown disk is like the workers'": ("H, A container, C container", "H, A, B silent=30 unknown", "empty 2"),
    "also if theirs are persistent": ("H container, A, C container", "H, A, B silent=30 unknown", ""),
    # -- a dead node
    "its member gets a grace time": ("H, A, C", "H, A, B silent=29", ""),
    "and is then replaced": ("H, A, C", "H, A, B silent=30", "empty 2"),
    "also in a group of two, whose move cannot finish without it": (
        "H, A stops=inf, C",
        "H for=1, A, B silent=30",
        "empty 2",
        {"spread": 2},
    ),
    "or in a group of four that has lost two": (
        "H, A stops=inf, D, E, F",
        "H, A, B silent=30, C silent=30, D for=1",
        "empty 2",
        {"spread": 4},
    ),
    "but never on another member's machine": ("H, A", "H, A, B silent=30", ""),
    "nor is its empty slot filled there": ("H, A", "H, A, empty", ""),
    "unless the members shared before": ("H, A", "H, A, empty", "2 on H", {"spread": 2}),
    "a silent member on a live node stays": ("H, A, B, C", "H, A, B silent=999", ""),
    "unless replace_after_s is given": ("H, A, B", "H, A, B silent=5", "empty 2", {"replace_after_s": 5.0}),
    "which can be infinite": ("H, A, C", "H, A, B silent=999", "", {"replace_after_s": math.inf}),
    "with a placement, a member waits for its disk": ("H, A, C", "H, A, B silent=999", "", PLACEMENT),
    # -- spreading
    "members spread again": ("H, A, C", "H, A, H", "spread 2 to 3"),
    "but not unasked": ("H, A, B", "H, H, H", "", {"spread": 0}),
    "nor while a member is silent": ("H, A, C", "H, A silent=2, H", ""),
    "nor to a node on which members fail": ("H, A, C failures=3", "H, A, H", ""),
}


def parse(text: str) -> list[tuple[str, dict[str, str]]]:
    """Returns the letter, if any, and the traits of each item."""
    items = [item.split() for item in text.split(",")]
    return [(words[0] if words[0].isupper() else "", dict(w.partition("=")[::2] for w in words)) for words in items]


def situation(nodes: str, members: str, others: dict[str, Any] | None = None) -> Situation:
    options = dict(others or {})
    settings = {name: options[name] for name in options.keys() & {"replace_after_s"}}
    annotations = Annotations(target_spread=options.pop("spread", 3), settings=settings)
    machines = dict(parse(nodes))
    live = {
        letter: RayNode(
            node_id=letter,
            address=letter,
            labels={MARKET_TYPE_LABEL: "spot"} if "spot" in traits else {},
            draining="stops" in traits,
            stops_in_s=float(traits.get("stops", "inf")),
            is_head=letter == "H",
            has_gpu="gpu" in traits,
        )
        for letter, traits in machines.items()
    }
    listed_members, sites, moves = [], {}, []
    for number, (letter, traits) in enumerate(parse(members)):
        member_id, node, is_empty = MemberId(number), live.get(letter), "empty" in traits
        listed_members.append(
            MemberView(
                member_id=member_id,
                directory_id=None if is_empty else directory_id(number),
                voter=not is_empty and "learner" not in traits,
                lag=None if is_empty else 0,
                silent_ms=None if is_empty else 1000 * int(traits.get("silent", 0)),
                has_answered=not is_empty and "unheard" not in traits,
            )
        )
        sites[member_id] = Site(
            address=letter or None,
            node=node,
            is_running="runs" in traits or not traits.keys() & {"empty", "silent", "unheard"},
            is_draining=node is not None and node.draining,
            is_gone=node is None and not is_empty,
            is_persistent=None if is_empty or "unknown" in traits else "container" not in machines.get(letter, traits),
        )
        moves += [Move(MemberId(int(traits["for"])), member_id)] if "for" in traits else []
    view = Membership(
        leader=MemberId(0),
        term=Term(1),
        index=LogIndex(1),
        committed=True,
        commit_index=LogIndex(1),
        members=tuple(listed_members),
        moves=tuple(moves),
        annotations=annotations.as_change().annotations,
    )
    result = Situation(
        options=options_of(3, **options),
        view=view,
        sites=sites,
        nodes=list(live.values()),
        failures={letter: int(traits.get("failures", 0)) for letter, traits in machines.items()},
        lost_before=[member.directory_id for member in listed_members if member.directory_id],
    )
    reports = [
        NodeReport(
            node=node, found=(), problem=None, ephemeral_scope="container" if "container" in machines[each] else None
        )
        for each, node in live.items()
        if not node.draining
    ]
    return replace(result, reports=reports) if needs_survey(result) else result


def in_words(decision: RepairPlan) -> str:
    words = []
    if (repair := decision.repair) is not None:
        match repair.change:
            case BeginMove(source=source, target=target):
                words.append(f"{repair.kind} {source} to {target}")
            case RemoveMember(directory_id=removed, keep_slot=keep_slot):
                member_id = next(number for number in range(9) if directory_id(number) == removed)
                words.append(f"{'empty' if repair.kind == 'replace' and keep_slot else repair.kind} {member_id}")
            case RemoveSlot(member_id=member_id):
                words.append(f"{repair.kind} {member_id}")
            case Annotate(annotations=annotations):
                words.append(f"record {Annotations.decode(annotations).target_spread}")
            case other:
                words.append(repr(other))
    words += [f"{decision.next_leader.member_id} leads"] if decision.next_leader else []
    words += [f"{member_id} on {node.address}" for member_id, node in decision.homes.items()]
    return "; ".join(words + [f"{member_id} leaves" for member_id in sorted(decision.leaving)])


@pytest.mark.parametrize("name", TABLE, ids=lambda name: name.replace(" ", "_"))
def test_decide(name: str) -> None:
    row = TABLE[name]
    assert in_words(decide(situation(row[0], row[1], *row[3:]))) == row[2]


@pytest.mark.parametrize(
    ("members", "wanted"), [("H, empty, H", "1 on H"), ("H, H, H", "record 3")], ids=["joining", "whole"]
)
def test_a_recovered_group_becomes_whole_on_one_machine_and_then_wants_its_spread(members: str, wanted: str) -> None:
    assert in_words(decide(replace(situation("H", members, {"spread": 0}), spread_before_recovery=3))) == wanted


def test_no_repair_is_made_while_a_change_is_uncommitted() -> None:
    due = situation("H, A, B stops=30, C", "H, A, B")
    assert decide(replace(due, view=replace(due.view, committed=False))).repair is None


def test_a_member_is_replaced_only_if_two_checks_find_it_lost() -> None:
    first = decide(replace(situation("H, A, C", "H, A, B silent=30"), lost_before=()))
    assert (first.repair, first.lost) == (None, {directory_id(2)})


@pytest.mark.parametrize(
    ("nodes", "members"),
    [
        pytest.param("H, A, B, C", "H, A, B", id="a whole group"),
        pytest.param("H, A", "H, A, H", id="no machine to spread to"),
        pytest.param("H, A stops=9, B stops=9, C", "H, A, B", id="no time for a survey"),
    ],
)
def test_no_survey_is_needed(nodes: str, members: str) -> None:
    assert not needs_survey(situation(nodes, members))
