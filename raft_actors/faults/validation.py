"""Rejects the faults that cannot be injected as they are given, on Ray and in a simulation.

A `node` names a member (`0`), its server (`"s0"`) or a client. `only` is "peer" or "server" for one of a member's two
processes, and None for both. Each function raises `FaultFailed`.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from raft_actors.checks import number
from raft_actors.client.operation import OperationKind
from raft_actors.errors import FaultFailed
from raft_actors.faults.model.rules import ROLES, Node, Rule, member_of_node
from raft_actors.peer.environment import METHODS as RPCS

METHODS: Final = frozenset(
    {
        *RPCS.values(),
        *("read_snapshot", "hello", "join", "report_hashes", "supersede", "is_restorable", "watch"),
        *(kind.method for kind in OperationKind),
    }
)
"""Methods that members call on each other, and that clients call on servers."""
MILLISECONDS: Final = number("milliseconds, finite and at least 0", lambda ms: 0 <= ms < math.inf)


def check_scope(rule: Rule) -> None:
    """Rejects a rule that no message can meet, whichever members exist."""
    if rule.method is not None and rule.method not in METHODS:
        raise FaultFailed(
            f"unknown method {rule.method!r} in a fault rule: the methods are {', '.join(sorted(METHODS))}"
        )
    if rule.src is not None and rule.dst is not None and member_of_node(rule.src) == member_of_node(rule.dst):
        raise FaultFailed(
            f"{rule.src} and {rule.dst} belong to the same member, so their messages cross no network: name another one"
        )


def is_known(node: Node, members: Collection[int]) -> bool:
    """Whether the node is one of these members, its server, or any client: a client may connect later."""
    number = member_of_node(node)
    return not isinstance(number, int) or number in members


def unknown_node(node: Node, group: str, members: Collection[int]) -> FaultFailed:
    known = f", such as one of {sorted(members)}" if members else ""
    return FaultFailed(
        f"there is no {node!r} in store {group!r}, so no fault was added: pass the number of a member{known}"
    )


def roles_among(nodes: Collection[Node], connected: Collection[Node]) -> set[Node]:
    """Returns the roles among a fault's nodes. Rejects a role that is also the label of a connected client."""
    roles: set[Node] = {node for node in nodes if node in ROLES}
    if labels := roles.intersection(connected):
        raise FaultFailed(
            f"{labels.pop()!r} is both a role and the label of a client, so no fault was injected: give the client "
            "another label, or pass the member's number"
        )
    return roles


def check_kill(node: Node, only: str | None, stay_down: bool) -> None:
    if stay_down and (only is not None or isinstance(node, str)):
        raise FaultFailed(
            f"only whole members can be kept down, not one of their processes: call kill({member_number(node)}, "
            "stay_down=True)"
        )


def process_names(node: Node, only: str | None) -> list[Node]:
    """Returns the names of the target processes, the peer first."""
    member = member_number(node)
    peer, server = member, f"s{member}"
    if only is None:
        return [server] if node == server else [peer, server]
    if only not in ("peer", "server"):
        raise FaultFailed(f"only={only!r} names no process of a member: pass 'peer', 'server', or None for both")
    return [peer] if only == "peer" else [server]


def member_number(node: Node) -> int:
    """The member's number. Rejects a client."""
    number = member_of_node(node)
    if not isinstance(number, int):
        raise FaultFailed(
            f"{node!r} is not a member or a server: process faults cannot target clients, which run in user "
            "processes. Pass a member's number as an int, 'leader', 'follower', or a server as in 's0'"
        )
    return number
