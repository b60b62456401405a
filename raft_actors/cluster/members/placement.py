"""Chooses each member's node, and warns of the failures that a new group's placement would not survive.

The keeper (the actor that supervises the members) calls these pure functions with the `NodeReport`s of nodes.py, which
list the data directories on each node. A member with data must run where its data is; new members are spread over the
machines and zones. A *pin* is the Ray actor options that tie a member to its node.

Members are pinned by address or by label, never by node id, because a machine gets a new node id when it restarts.
Among the Ray nodes that match a pin, a member only prefers one (`node_within`).

Ray nodes that share an address count as one machine. For a new member, the keeper prefers, in this order:

- The zone with the fewest members, by the Ray label `ray.io/availability-zone` or `topology.kubernetes.io/zone`.
- The head, which is never scaled down.
- On-demand nodes. If your spot nodes lack the label `ray.io/market-type=spot`, start them with
  `RAY_NODE_MARKET_TYPE=spot`.
- Nodes without GPUs, because a member keeps its node from being scaled down.

With a user's `placement`:

- Ray's operators, as in `in(a,b)` or `!a`, raise `ConfigError`, because a member needs one place to come back to.
- If several machines have a member's labels, it gets the one with the fewest members, and stays with its disk there,
  even if the machine returns with a new address. Members share a machine only if no free one matches.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeAlias

from raft_actors.cluster.members.descriptions import ALIVE, Descriptions
from raft_actors.cluster.nodes import (
    ActorState,
    FoundDirectory,
    NodeReport,
    RayNode,
    excluding,
    pin_to_address,
    pin_to_labels,
    selector_of,
)
from raft_actors.core.configuration import majority
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.storage.summary import size_in_words

Placement: TypeAlias = tuple[Mapping[str, str], ...] | None
"""One label selector for each of the first members (GroupOptions.placement)."""


Held: TypeAlias = tuple[RayNode, FoundDirectory]
"""A data directory, with the node that holds it. Variables named `held` contain such pairs."""

ZONE_LABELS: Final = ("ray.io/availability-zone", "topology.kubernetes.io/zone")
"""The labels that name a node's zone: one is set by Ray's autoscalers, and the other by Kubernetes."""
LISTED_MAX: Final = 5
"""How many of a node's quarantined directories a message names."""
Placed: TypeAlias = Mapping[MemberId, NodeReport]
"""The nodes that the members are on."""


def directories_with_data(reports: Sequence[NodeReport]) -> list[Held]:
    """Returns each non-empty data directory once, although all Ray nodes on one machine report the same directories."""
    held = ((report.node, found) for report in reports for found in report.found if not found.empty)
    return list({(found.inode or found.path, found.directory_id): (node, found) for node, found in held}.values())


def without(reports: Sequence[NodeReport], held: Sequence[Held]) -> list[NodeReport]:
    """Returns the reports as they would be if these directories did not exist."""
    gone = {found for _, found in held}
    return [replace(report, found=tuple(each for each in report.found if each not in gone)) for report in reports]


def find_directory(directory_id: DirectoryId, member_id: MemberId, reports: Sequence[NodeReport]) -> list[Held]:
    """Returns the directory with this id once per machine that has it. If there are several, all but one are copies.

    All Ray nodes of one machine see the same directory, so only the first of those nodes is returned.
    """
    held: dict[str, Held] = {}
    for report in reports:
        for found in report.found:
            if (found.member_id, found.directory_id) == (member_id, directory_id):
                held.setdefault(found.inode, (report.node, found))
    return list(held.values())


def directories_by_member(reports: Sequence[NodeReport]) -> tuple[dict[MemberId, Held], dict[MemberId, list[Held]]]:
    """Returns two mappings: the members with exactly one directory, and the members with several directories.

    Of several directories, at most one is valid. An empty directory is ignored if the member also has a directory with
    data. A directory that several Ray nodes of one machine see is included only once.
    """
    found: dict[MemberId, dict[tuple[DirectoryId | None, str], Held]] = {}
    # Each member's directories, by id and inode. In reverse, so that the first node that reports a directory wins.
    for report in reversed(reports):
        for each in report.found:
            found.setdefault(each.member_id, {})[each.directory_id, each.inode] = report.node, each
    one: dict[MemberId, Held] = {}
    several: dict[MemberId, list[Held]] = {}
    for member_id, held in found.items():
        with_data = [(node, each) for node, each in held.values() if each.directory_id is not None and not each.empty]
        if len(with_data) > 1:
            several[member_id] = with_data
        else:
            one[member_id] = (with_data or list(held.values()))[0]
    return one, several


def copies_among(held: Sequence[Held]) -> list[Held]:
    """Returns the directories in `held` that share their id with another directory in `held`."""
    ids = Counter(found.directory_id for _, found in held)
    return [each for each in held if ids[each[1].directory_id] > 1]


def copied_directory(held: Sequence[Held]) -> str:
    """Returns the message for a member whose directory exists on several machines.

    The older copy has the same id, but lacks votes and entries that other members rely on.
    """
    return (
        f"the member's data directory exists on several machines ({_in_words(held)}), and the keeper cannot tell which "
        "is the original: move the outdated copy away"
    )


def old_directory(held: Held, last: int, acknowledged: int) -> str:
    """Returns the message for a member of whose directory only an outdated copy was found."""
    return (
        f"the member's current data directory is on no live node, and {_in_words([held])} is an old copy (its log ends "
        f"at entry {last}, but the member had acknowledged entry {acknowledged}): bring the original disk back"
    )


def several_directories(member_id: MemberId, held: Sequence[Held]) -> str:
    """Returns the message for a member with several directories, if the keeper cannot tell which one is valid."""
    return (
        f"member {member_id} has several directories ({_in_words(held)}), which are unreadable or belong to different "
        "stores, so the keeper cannot choose one: move the directories that are no longer in use away"
    )


def directory_in_words(held: Held) -> str:
    """Describes a directory for a person who has to decide whether it is needed."""
    node, found = held
    return f"{node.address}:{found.path} ({found.totals})"


def quarantines_in_words(report: NodeReport) -> str | None:
    """Describes the group's quarantined directories on the node, if any. They stay while the group exists."""
    if not report.quarantined:
        return None
    total = size_in_words(sum(each.totals.size_bytes for each in report.quarantined))
    listed = [f"{each.path} ({each.totals})" for each in sorted(report.quarantined, key=lambda each: each.totals)]
    more = f" and {len(listed) - LISTED_MAX} smaller ones" if len(listed) > LISTED_MAX else ""
    return (
        f"quarantined directories take {total} on node {report.node.address}: delete those that you do not need, of "
        f"{', '.join(listed[-LISTED_MAX:])}{more}"
    )


def _in_words(held: Sequence[Held]) -> str:
    return " and ".join(sorted(f"{node.address}:{found.path}" for node, found in held))


def preference(node: RayNode) -> tuple[bool, bool, bool, str, str]:
    """The sort key that puts the best nodes for a member first.

    The head is never scaled down. A spot node may be reclaimed at any time. And a member keeps its node from being
    scaled down, which costs most on a node with a GPU.
    """
    return not node.is_head, node.is_spot, node.has_gpu, node.address, node.node_id


def best_node(nodes: Iterable[RayNode], occupied: Sequence[RayNode]) -> RayNode | None:
    """Chooses the node of every new member: on the machine with the fewest members, then in the zone with the fewest
    members, then by `preference`. `occupied` holds the node of each other member."""
    by_machine, by_node = Counter(node.address for node in occupied), Counter(node.node_id for node in occupied)
    by_zone = Counter(map(zone_of, occupied))

    def cost(node: RayNode) -> tuple[object, ...]:
        return by_machine[node.address], by_zone[zone_of(node)], by_node[node.node_id], preference(node)

    return min(nodes, key=cost, default=None)


def first_pin(member_id: MemberId, placement: Placement, reports: Sequence[NodeReport]) -> dict[str, Any]:
    """Returns the actor options for a member of a new group: its labels from `placement`, or else an address, chosen so
    that the members are spread (`best_node`).

    If several machines match the labels, the member is pinned to one address. Otherwise Ray might put the member's peer
    and server on different machines.
    """
    occupied: list[RayNode] = []
    for number in range(member_id + 1):  # each member's node depends on the nodes of the members before it
        wanted = {} if placement is None else placement[number % len(placement)]  # a moved member keeps its labels
        nodes = sorted((each.node for each in reports if _matches(wanted, each.node)), key=preference, reverse=True)
        candidates = [each for each in nodes if not each.draining] or nodes
        machines = {node.address: node for node in candidates}  # keeps each machine's last node, which is its best
        if (node := best_node(machines.values(), occupied)) is not None:
            occupied.append(node)
    # `wanted`, `machines` and `node` are now those of the loop's last member, which is `member_id`.
    if placement is not None and len(machines) < 2:
        return pin_to_labels(wanted)
    if node is None:
        raise RuntimeError("all nodes that were checked for the new store have left the Ray cluster")
    return pin_to_address(node.address)


def for_empty_slot(
    member_id: MemberId,
    selector: str | None,
    placement: Placement,
    nodes: Sequence[RayNode],
    occupied: Sequence[RayNode],
    failures: Mapping[str, int],
) -> RayNode | None:
    """Chooses a new member's node: the requested node, else a node with the member's labels, else the `best_node`.

    `occupied` holds the node of each other member. `failures` says, by node id, how many new members have failed to
    start there; such a node is tried last. Returns None if none of `nodes` is the requested node.
    """
    if selector is not None:
        nodes = [node for node in nodes if names(selector, node)]
    else:
        nodes = [node for node in nodes if allows(placement, member_id, node)] or nodes
    fewest = min((failures.get(node.node_id, 0) for node in nodes), default=0)
    return best_node((node for node in nodes if failures.get(node.node_id, 0) == fewest), occupied)


def allows(placement: Placement, member_id: MemberId, node: RayNode) -> bool:
    """Whether the node has the labels that `placement` gives for this member, if it gives any."""
    return placement is None or member_id >= len(placement) or _matches(placement[member_id], node)


def names(selector: str, node: RayNode) -> bool:
    """Whether `selector` names this node: by its address, its id, or LABEL=VALUE[,LABEL=VALUE...]."""
    if "=" in selector:
        return _matches(dict(pair.split("=", 1) for pair in selector.split(",") if "=" in pair), node)
    return selector in (node.address, node.node_id)


def pin_of(member_id: MemberId, node: RayNode, placement: Placement, nodes: Sequence[RayNode]) -> dict[str, Any]:
    """Returns actor options that keep a member on this node: labels that match no other node, or else its address.

    The labels are the member's own from `placement`. They are another member's labels if this member lost its node and
    moved to the other member's node.
    """
    if placement is not None:
        own = [placement[member_id]] if member_id < len(placement) else []
        for labels in (*own, *placement):
            if [each for each in nodes if _matches(labels, each) and not each.draining] == [node]:
                return pin_to_labels(labels)
    return pin_to_address(node.address)


def pin_to_directory(
    member_id: MemberId, node: RayNode, placement: Placement, reports: Sequence[NodeReport]
) -> dict[str, Any]:
    """Like `pin_of`, for a member whose directory is on `node`. The pin also excludes the matching nodes that do not
    see that directory, because nodes with one address may have different disks.

    A pin to the id of `node` would not do: Ray ends such an actor with its node, instead of waiting for the node.
    """
    pin = pin_of(member_id, node, placement, [report.node for report in reports])
    seen = {
        report.node.node_id: [found.directory_id for found in report.found if found.member_id == member_id]
        for report in reports
        if report.problem is None and takes(report.node, pin)
    }
    if "label_selector" in pin or node.node_id not in seen:  # labels from `pin_of` match no other node
        return pin
    return pin | excluding([node_id for node_id in seen if seen[node_id] != seen[node.node_id]])


def node_within(pin: Mapping[str, Any], nodes: Sequence[RayNode], occupied: Sequence[RayNode]) -> RayNode | None:
    """Returns the node to prefer if several match the pin, as the Ray nodes of one machine do. Otherwise Ray would
    put every member on the same one. `occupied` holds the node of each other member."""
    matching = [node for node in nodes if takes(node, pin) and not node.draining]
    return best_node(matching, occupied) if len(matching) > 1 else None


def is_draining(address: str | None, nodes: Sequence[RayNode]) -> bool:
    """Whether the machine with this address has live nodes, and Ray is draining all of them."""
    return {node.draining for node in nodes if node.address == address} == {True}


def is_unschedulable(actor: ActorState, nodes: Sequence[RayNode]) -> bool:
    """Whether this actor waits to be started but its pin matches no live node, for example because its machine came
    back under another address."""
    return actor.state != ALIVE and not any(takes(node, actor.pin) for node in nodes)


def takes(node: RayNode, pin: Mapping[str, Any]) -> bool:
    """Whether an actor with these options may run on this node."""
    here = pin_to_address(node.address)["resources"]
    labels, excluded = selector_of(pin)
    return pin.get("resources", {}).keys() <= here.keys() and _matches(labels, node) and node.node_id not in excluded


def _matches(labels: Mapping[str, str], node: RayNode) -> bool:
    return all(node.labels.get(label) == wanted for label, wanted in labels.items())


def placement_risks(
    descriptions: Descriptions, reports: Sequence[NodeReport], *, has_archive: bool = False
) -> list[str]:
    """Returns a warning for each failure that the placement would not survive.

    Members on nodes that are not in `reports` are ignored. A group with an archive gets no warning about missing
    volumes, and a Ray cluster of one machine, such as a laptop, gets none about sharing that machine.
    """
    nodes = {report.node.node_id: report for report in reports}
    placed = {
        member_id: nodes[description["node_id"]]
        for member_id, description in sorted(descriptions.items())
        if description is not None and description.get("node_id") in nodes
    }
    return [
        *(_on_few_machines(placed) if len({report.node.address for report in reports}) > 1 else ()),
        *_in_few_zones(placed, reports),
        *(() if has_archive else _without_a_volume(placed)),
    ]


def _on_few_machines(placed: Placed) -> Iterator[str]:
    for risk in shared_machines({member_id: each.node.address for member_id, each in placed.items()}, len(placed)):
        yield f"{risk}; for fault tolerance, run each member on its own machine"


def shared_machines(addresses: Mapping[MemberId, str], size: int) -> Iterator[str]:
    """Describes each machine that has several of these members. The group has `size` voters."""
    for address, members in _grouped(addresses):
        if len(members) > 1:
            yield f"{members_named(members)} share the machine {address}: {_what_its_loss_means(members, size)}"


def _in_few_zones(placed: Placed, reports: Sequence[NodeReport]) -> Iterator[str]:
    zones = zones_of(report.node for report in reports)
    nodes = {member_id: each.node for member_id, each in placed.items()}
    unknown = [member_id for member_id, node in nodes.items() if zone_of(node) is None]
    if zones and unknown:
        yield (
            f"the zone of {members_named(unknown)} is not known (no label {ZONE_LABELS[0]}), and other nodes have one, "
            "so the store may not survive the loss of a zone: set that label on every node"
        )
    if len(zones) > 1 and (risk := zone_with_majority(nodes, len(placed))):
        yield f"{risk}: for fault tolerance, run the members in at least three zones"


def zone_with_majority(nodes: Mapping[MemberId, RayNode], size: int) -> str | None:
    """Describes the zone that holds a majority of a group's `size` voters, if there is such a zone."""
    for zone, members in _grouped({member_id: zone for member_id, node in nodes.items() if (zone := zone_of(node))}):
        if len(members) >= majority(size) > 1:
            return (
                f"{members_named(members)} are in the zone {zone}, so the store does not survive the loss of that zone"
            )
    return None


def _without_a_volume(placed: Placed) -> Iterator[str]:
    for scope, members in _grouped(
        {member_id: each.ephemeral_scope for member_id, each in placed.items() if each.ephemeral_scope}
    ):
        paths = ", ".join(
            sorted({f"{placed[member_id].node.address}:{placed[member_id].group_path}" for member_id in members})
        )
        yield (
            f"the data of {members_named(members)} is lost when its {scope} stops ({paths}): mount a volume that "
            f"outlives the {scope} and set data_dir to it, or set storage_path"
        )


def _what_its_loss_means(members: Sequence[MemberId], size: int) -> str:
    if size - len(members) < majority(size):
        return "the store does not survive its loss"
    return f"its loss would stop {len(members)} of {size} members"


def _grouped(keys: Mapping[MemberId, str]) -> list[tuple[str, list[MemberId]]]:
    """Groups members by their value: {0: "b", 1: "a", 2: "b"} gives [("a", [1]), ("b", [0, 2])]."""
    return [(key, [member_id for member_id, each in keys.items() if each == key]) for key in sorted({*keys.values()})]


def zones_of(nodes: Iterable[RayNode]) -> set[str]:
    return set(filter(None, map(zone_of, nodes)))


def zone_of(node: RayNode) -> str | None:
    return next((node.labels[label] for label in ZONE_LABELS if node.labels.get(label)), None)


def members_named(members: Sequence[MemberId]) -> str:
    """Formats member ids for messages: "member 1", "members 0, 1 and 2"."""
    *others, last = map(str, members)
    return f"members {', '.join(others)} and {last}" if others else f"member {last}"
