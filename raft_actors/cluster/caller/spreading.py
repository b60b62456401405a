"""Warns, for `status` and `doctor`, of voters that share a machine or a zone, and names the command that spreads them.

A command is named only where it can work: every change of the members needs a majority, and `member rebalance` rejects
a group with a `placement`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from raft_actors.cluster.caller.status import MemberStatus, voters_of
from raft_actors.cluster.members.placement import best_node, shared_machines, zone_of, zone_with_majority
from raft_actors.cluster.nodes import RayNode
from raft_actors.core.configuration import majority
from raft_actors.core.types import MemberId
from raft_actors.network.names import shell_command


def shared_machine(
    group: str, rows: Sequence[MemberStatus], nodes: Sequence[RayNode], *, has_placement: bool = False
) -> str | None:
    """Returns a warning if running voters share a machine in a Ray cluster of several machines; otherwise None."""
    machines, size = _machines(rows), len(voters_of(rows))
    addresses = {node.address for node in nodes if not node.draining}
    risk = next(shared_machines(machines, size), None) if len(addresses) > 1 else None
    if risk is None or len(machines) < size:  # the missing members come first
        return risk
    free = addresses - {*machines.values()}
    # The member to move: the highest id on the machine with the most members.
    member_id = max(machines, key=lambda each: ([*machines.values()].count(machines[each]), each))
    words = ("replace", member_id, "--node", min(free, default="NODE")) if has_placement else ("rebalance",)
    command = shell_command(group, "member", *words)
    return f"{risk}; {'' if free else 'add a machine, and then '}spread the members with {command}"


def shared_zone(group: str, rows: Sequence[MemberStatus], nodes: Sequence[RayNode]) -> str | None:
    """Returns a warning if one zone holds a majority of the voters, on several machines; otherwise None."""
    by_address, size = {node.address: node for node in nodes}, len(voters_of(rows))
    homes = {member_id: by_address[address] for member_id, address in _machines(rows).items() if address in by_address}
    taken = {node.address for node in homes.values()}
    risk = zone_with_majority(homes, size) if len(taken) > 1 else None
    if risk is None or len(homes) < size:
        return risk
    counts = Counter(map(zone_of, homes.values()))
    # The member to move: the highest id in the zone with the most members.
    member_id = max(homes, key=lambda each: (counts[zone_of(homes[each])], each))
    free = (node for node in nodes if not node.draining and node.address not in taken and zone_of(node))
    # Its new node must be in a zone that still has no majority with one more member.
    node = best_node((each for each in free if counts[zone_of(each)] + 1 < majority(size)), [*homes.values()])
    command = shell_command(group, "member replace", member_id, "--node", node.address if node else "NODE")
    return f"{risk}; {'' if node else 'add a node in a zone without a member, and then '}run {command}"


def _machines(rows: Sequence[MemberStatus]) -> dict[MemberId, str]:
    """Returns the address of each running voter."""
    voters = voters_of(rows)
    return {MemberId(row.id): row.node for row in rows if row.id in voters and row.state == "running" and row.node}
