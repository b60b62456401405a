"""Which node a member belongs on. Without Ray."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raft_actors.cluster.members.placement import (
    copied_directory,
    copies_among,
    directories_by_member,
    find_directory,
    first_pin,
    for_empty_slot,
    is_unschedulable,
    names,
    pin_of,
    pin_to_directory,
    several_directories,
    takes,
)
from raft_actors.cluster.nodes import (
    ActorState,
    FoundDirectory,
    NodeReport,
    RayNode,
    pin_in_words,
    pin_to_address,
    pin_to_labels,
)
from raft_actors.core.types import DirectoryId, MemberId
from tests.support.storage.disks import directory_id

TWO = MemberId(2)
RACKS = tuple({"rack": rack} for rack in "abc")


def node(letter: str, address: str | None = None) -> RayNode:
    return RayNode(node_id=f"id-{letter}", address=address or f"10.0.0.{ord(letter) - 96}", labels={"rack": letter})


def report(of: RayNode, *found: tuple[int, DirectoryId | None]) -> NodeReport:
    found_here = tuple(
        FoundDirectory(member_id=MemberId(number), directory_id=each, path="/data", empty=False)
        for number, each in found
    )
    return NodeReport(node=of, found=found_here, problem=None)


A, B, C = (node(letter) for letter in "abc")
ALL = [report(A), report(B), report(C)]


def test_a_directory_lies_where_exactly_it_is() -> None:
    """A place may have had several; an old one on its old node is not meant."""
    reports = [report(A, (2, directory_id(2))), report(B, (2, directory_id(2, 1))), report(C, (2, None))]
    assert [node for node, _ in find_directory(directory_id(2, 1), TWO, reports)] == [B]
    assert find_directory(directory_id(2, 2), TWO, reports) == []
    assert find_directory(directory_id(2), MemberId(1), reports) == []


def test_a_copy_on_another_machine_is_another_directory_and_another_raylet_is_none() -> None:
    """The nodes of one machine see the same inode."""
    reports = [report(A, (2, directory_id(2))), report(B, (2, directory_id(2))), report(C, (2, directory_id(2)))]
    assert [node for node, _ in find_directory(directory_id(2), TWO, reports)] == [A]
    assert nodes_of(reports) == ({2: A}, {})
    copied = [
        replace(each, found=tuple(replace(found, inode=inode) for found in each.found))
        for each, inode in zip(reports, ("boot-1 7:1", "boot-1 7:1", "boot-2 7:1"), strict=True)
    ]
    assert [node for node, _ in find_directory(directory_id(2), TWO, copied)] == [A, C]
    _, several = directories_by_member(copied)
    assert copies_among(several[TWO]) == several[TWO]
    assert "10.0.0.1:/data and 10.0.0.3:/data" in copied_directory(several[TWO])


def test_directories_of_different_ids_are_no_copies() -> None:
    _, several = directories_by_member([report(A, (2, directory_id(2))), report(B, (2, directory_id(2, 1)))])
    assert copies_among(several[TWO]) == []


@pytest.mark.parametrize(
    ("state", "pin", "in_vain"),
    [
        ("RESTARTING", pin_to_address("10.0.0.9"), True),
        ("PENDING_CREATION", pin_to_address("10.0.0.9"), True),
        ("RESTARTING", pin_to_labels({"rack": "z"}), True),
        ("RESTARTING", pin_to_labels({"rack": "a", "disk": "ssd"}), True),
        ("RESTARTING", pin_to_address("10.0.0.1"), False),
        ("RESTARTING", pin_to_labels({"rack": "a"}), False),
        ("RESTARTING", {}, False),
        ("RESTARTING", pin_to_address("10.0.0.1") | pin_to_labels({"ray.io/node-id": "!id-a"}), True),
        ("RESTARTING", pin_to_address("10.0.0.1") | pin_to_labels({"ray.io/node-id": "!in(id-a,id-b)"}), True),
        ("RESTARTING", pin_to_address("10.0.0.1") | pin_to_labels({"ray.io/node-id": "!in(id-b,id-c)"}), False),
        ("ALIVE", pin_to_address("10.0.0.9"), False),
    ],
)
def test_an_actor_waits_in_vain_for_what_no_live_node_is(state: str, pin: dict[str, Any], in_vain: bool) -> None:
    """One on a live node is only slow, or stands still: it is not moved."""
    assert is_unschedulable(ActorState(state=state, node_id="id-z", pin=pin), (A, B, C)) is in_vain


def nodes_of(reports: list[NodeReport]) -> tuple[dict[int, RayNode], dict[int, list[RayNode]]]:
    one, several = directories_by_member(reports)
    return {m: node for m, (node, _) in one.items()}, {m: [node for node, _ in held] for m, held in several.items()}


def test_no_directory_is_guessed_if_a_slot_has_several() -> None:
    """An old one may lie on its old node still."""
    first, old, new = directory_id(0), directory_id(2), directory_id(2, 1)
    reports = [report(A, (0, first), (2, new)), report(B, (0, first)), report(C, (2, old))]
    assert nodes_of(reports) == ({0: A}, {2: [C, A]})
    _, several = directories_by_member(reports)
    assert "10.0.0.1:/data and 10.0.0.3:/data" in several_directories(TWO, several[TWO])


def test_an_empty_directory_or_one_that_says_nothing_counts_where_there_is_nothing_else() -> None:
    full, bare = report(A, (2, directory_id(2))), report(B, (2, directory_id(2, 1)), (3, None))
    bare = replace(bare, found=tuple(replace(each, empty=each.directory_id is not None) for each in bare.found))
    assert nodes_of([full, bare]) == nodes_of([bare, full]) == ({2: A, 3: B}, {})
    assert nodes_of([bare]) == ({2: B, 3: B}, {})


def test_a_new_group_is_spread_over_the_machines() -> None:
    pins = [first_pin(MemberId(number), None, ALL) for number in range(4)]
    assert pins == [pin_to_address(each.address) for each in (A, B, C, A)]


def test_a_new_group_goes_where_its_labels_say_whether_such_a_node_lives_or_not() -> None:
    assert first_pin(TWO, RACKS, ALL[:1]) == pin_to_labels({"rack": "c"})


def test_a_member_is_pinned_to_one_address_if_its_labels_match_several_nodes() -> None:
    """As in a zone of several machines. Ray would choose one for the peer, and another one for its server."""
    twins = [*ALL, report(node("c", "10.0.0.9"))]
    assert first_pin(TWO, RACKS, twins) == pin_to_address("10.0.0.3")
    assert first_pin(MemberId(1), ({"rack": "c"},) * 3, twins) == pin_to_address("10.0.0.9")


class TestAnEmptySlot:
    def test_goes_where_fewest_are(self) -> None:
        assert for_empty_slot(TWO, None, None, [A, B, C], [A, B], {}) == C
        assert for_empty_slot(TWO, None, None, [A, B], [A, B, B], {}) == A

    def test_counts_the_members_on_all_nodes_of_a_machine(self) -> None:
        assert for_empty_slot(TWO, None, None, [A, replace(A, node_id="id-a2"), B], [A], {}) == B

    def test_goes_last_where_a_member_has_failed_to_start(self) -> None:
        assert for_empty_slot(TWO, None, None, [A, C], [A, B], {C.node_id: 1}) == A

    def test_goes_where_its_labels_are_while_such_a_node_lives(self) -> None:
        assert for_empty_slot(TWO, None, RACKS, [A, B, C], [C, C], {}) == C
        assert for_empty_slot(TWO, None, RACKS, [A, B], [C, C], {}) == A, "a whole node is gone"
        assert for_empty_slot(MemberId(3), None, RACKS, [A, B, C], [C], {}) == A, "a member that was added has none"

    @pytest.mark.parametrize("wish", ["10.0.0.2", "id-b", "rack=b"])
    def test_goes_where_somebody_wants_it(self, wish: str) -> None:
        assert for_empty_slot(TWO, wish, RACKS, [A, B, C], [B, B], {}) == B

    def test_goes_nowhere_else(self) -> None:
        assert for_empty_slot(TWO, "rack=z", RACKS, [A, B, C], [], {}) is None


def test_members_prefer_the_head_then_on_demand_nodes_then_nodes_without_a_gpu() -> None:
    spot = {"ray.io/market-type": "spot"}
    best_first = [
        RayNode(node_id="head", address="10.0.0.9", labels={}, is_head=True, has_gpu=True),
        RayNode(node_id="plain", address="10.0.0.8", labels={"ray.io/market-type": "on-demand"}),
        RayNode(node_id="gpu", address="10.0.0.7", labels={}, has_gpu=True),
        RayNode(node_id="spot", address="10.0.0.6", labels=spot),
        RayNode(node_id="spot-gpu", address="10.0.0.5", labels=spot, has_gpu=True),
    ]
    reports = [report(each) for each in reversed(best_first)]
    for number, wanted in enumerate(best_first):
        assert first_pin(MemberId(number), None, reports) == pin_to_address(wanted.address)
        assert for_empty_slot(TWO, None, None, best_first[::-1], best_first[:number], {}) == wanted


def test_no_member_of_a_new_group_is_pinned_to_a_draining_node() -> None:
    reports = [report(A), report(replace(B, draining=True)), report(C)]
    assert first_pin(MemberId(1), None, reports) == pin_to_address(C.address)


def test_a_new_group_whose_nodes_have_all_left_gets_an_error_that_says_so() -> None:
    with pytest.raises(RuntimeError, match="have left the Ray cluster"):
        first_pin(TWO, None, [])


@pytest.mark.parametrize(
    ("wish", "is_meant"),
    [("10.0.0.1", True), ("id-a", True), ("rack=a", True), ("rack=a,disk=ssd", False), ("", False)],
)
def test_a_node_is_named(wish: str, is_meant: bool) -> None:
    assert names(wish, A) == is_meant


class TestPins:
    """Never a node id: a machine that comes back has a new one."""

    NODES = (A, B, C)

    def test_are_said_in_words(self) -> None:
        assert pin_in_words(pin_to_address("10.0.0.3")) == "node:10.0.0.3"
        assert pin_in_words(pin_to_labels({"rack": "c", "disk": "ssd"})) == "rack=c, disk=ssd"

    def test_by_address_or_by_its_own_labels(self) -> None:
        assert pin_of(TWO, C, None, self.NODES) == pin_to_address("10.0.0.3")
        assert pin_of(TWO, C, RACKS, self.NODES) == pin_to_labels({"rack": "c"})

    def test_a_member_stays_on_the_node_that_has_its_directory(self) -> None:
        assert pin_of(TWO, A, RACKS, self.NODES) == pin_to_labels({"rack": "a"})
        assert pin_of(TWO, node("z"), RACKS, (*self.NODES, node("z"))) == pin_to_address(node("z").address)

    def test_of_one_address_only_the_nodes_that_lack_the_directory_are_excluded(self) -> None:
        same_disk, no_directory, other_directory, silent, later = (node(letter, C.address) for letter in "vwxyz")
        own = 2, directory_id(2)
        reports = [
            report(C, own),
            report(same_disk, own),
            replace(report(silent), problem="did not answer", answered=False),
            report(A),
            report(no_directory, (1, directory_id(1))),
            report(other_directory, (2, directory_id(2, 1))),
        ]
        assert pin_to_directory(TWO, C, None, reports[:4]) == pin_to_address(C.address)
        assert pin_to_directory(TWO, C, RACKS, reports) == pin_to_labels({"rack": "c"})
        pin = pin_to_directory(TWO, C, None, reports)
        nodes = [*(each.node for each in reports), later]
        assert [each for each in nodes if takes(each, pin)] == [C, same_disk, silent, later]
        assert pin_in_words(pin) == "node:10.0.0.3"

    def test_labels_that_several_nodes_have_name_none_of_them(self) -> None:
        """Ray would choose, and open an empty directory on the other one."""
        twin = node("c", "10.0.0.9")
        assert pin_of(TWO, C, RACKS, (*self.NODES, twin)) == pin_to_address("10.0.0.3")
