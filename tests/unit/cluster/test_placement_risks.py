"""The warnings of `start` about failures that the placement of a new group would not survive."""

from __future__ import annotations

from raft_actors.cluster.members.placement import placement_risks
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.core.types import MemberId

ZONE = "ray.io/availability-zone"


def node(
    name: str, *, zone: str | None = None, ephemeral_scope: str | None = None, address: str | None = None
) -> NodeReport:
    labels = {} if zone is None else {ZONE: zone}
    at = RayNode(node_id=name, address=address or f"address-{name}", labels=labels)
    return NodeReport(node=at, found=(), problem=None, group_path="/data/g", ephemeral_scope=ephemeral_scope)


def told(reports: list[NodeReport], members_on: str) -> list[str]:
    """Of members 0, 1, ... on the nodes with these letters."""
    return placement_risks({MemberId(number): {"node_id": name} for number, name in enumerate(members_on)}, reports)


def test_a_machine_and_a_volume_for_each_are_fine() -> None:
    assert told([node("a"), node("b"), node("c")], "abc") == []
    assert told([node("a", zone="1"), node("b", zone="2"), node("c", zone="3")], "abc") == []
    assert told([node("a")], "a") == []


def test_a_cluster_of_one_machine_gets_no_warning_about_sharing_it() -> None:
    assert told([node("a")], "aaa") == told([node("a"), node("b", address="address-a")], "aba") == []


def test_members_that_share_a_machine() -> None:
    (line,) = told([node("a"), node("b")], "aba")
    assert line.startswith("members 0 and 2 share the machine address-a: the store does not survive its loss;")
    (line,) = told([node("a"), node("b", address="address-a"), node("c")], "aba")
    assert line.startswith("members 0, 1 and 2 share the machine address-a"), "two nodes of Ray may be one machine"
    assert [line.rpartition(": ")[2] for line in told([node("a"), node("b"), node("c")], "aabbc")] == [
        "its loss would stop 2 of 5 members; for fault tolerance, run each member on its own machine",
        "its loss would stop 2 of 5 members; for fault tolerance, run each member on its own machine",
    ]


def test_members_in_a_zone_that_nobody_knows_or_all_in_one() -> None:
    a, b, c, d = node("a", zone="1"), node("b"), node("c", zone="2"), node("d", zone="1")
    (line,) = told([a, b, c], "abc")
    assert line.startswith(f"the zone of member 1 is not known (no label {ZONE}), and other nodes have one")
    (line,) = told([a, c, d, node("e", zone="1")], "ade")
    assert line.startswith("members 0, 1 and 2 are in the zone 1, so the store does not survive the loss of that zone")
    assert told([a, d, node("e", zone="1")], "ade") == [], "there is no other zone to go to"


def test_data_without_a_volume() -> None:
    lines = told(
        [
            node("a", ephemeral_scope="container"),
            node("b", ephemeral_scope="pod"),
            node("c", ephemeral_scope="container"),
        ],
        "abc",
    )
    assert [line.partition(": ")[0] for line in lines] == [
        "the data of members 0 and 2 is lost when its container stops (address-a:/data/g, address-c:/data/g)",
        "the data of member 1 is lost when its pod stops (address-b:/data/g)",
    ]


def test_a_group_with_an_archive_needs_no_volume() -> None:
    assert placement_risks({MemberId(0): {"node_id": "a"}}, [node("a", ephemeral_scope="pod")], has_archive=True) == []


def test_a_member_on_an_unknown_node_is_ignored() -> None:
    assert placement_risks({MemberId(0): None, MemberId(1): {"node_id": "z"}, MemberId(2): {}}, [node("a")]) == []
