"""What `status` and `doctor` advise for voters that share a machine or a zone."""

from __future__ import annotations

import pytest

from raft_actors.cluster.caller.spreading import shared_machine, shared_zone
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.cluster.members.placement import ZONE_LABELS
from raft_actors.cluster.nodes import RayNode


def cluster(used: str, free: str = "") -> tuple[str, list[MemberStatus], list[RayNode]]:
    """A group of three voters. A machine is named like "a1", where the letter is its zone."""
    rows = [MemberStatus(id=at, node=name, state="running", voters=[0, 1, 2]) for at, name in enumerate(used.split())]
    names = sorted({*used.split(), *free.split()})
    return "g", rows, [RayNode(node_id=name, address=name, labels={ZONE_LABELS[0]: name[0]}) for name in names]


@pytest.mark.parametrize(
    ("used", "free", "end"),
    [
        ("a1 a2 b1", "a3 b2 c1", "zone; run `raft-kv --name g member replace 1 --node c1`"),
        ("a1 a2 b1", "b2", "without a member, and then run `raft-kv --name g member replace 1 --node NODE`"),
        ("a1 a2", "c1", "members 0 and 1 are in the zone a, so the store does not survive the loss of that zone"),
    ],
)
def test_a_zone_with_a_majority_is_shown_with_a_command_that_helps(used: str, free: str, end: str) -> None:
    assert str(shared_zone(*cluster(used, free))).endswith(end)


@pytest.mark.parametrize("used", ["a1 b1 c1", "a1 a1 a1"])
def test_three_zones_or_a_single_machine_get_no_warning_about_zones(used: str) -> None:
    assert shared_zone(*cluster(used)) is None


def test_a_rebalance_is_advised_only_where_it_works() -> None:
    assert "member rebalance`" in str(shared_machine(*cluster("a1 a1 b1", "c1")))
    assert "member replace 1 --node c1`" in str(shared_machine(*cluster("a1 a1 b1", "c1"), has_placement=True))
    assert str(shared_machine(*cluster("a1 a1", "c1"))).endswith("does not survive its loss")
