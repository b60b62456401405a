"""Rejects the faults that cannot be injected as they are given, on Ray and in a simulation.

A `node` names a member (`0`), its server (`"s0"`) or a client. `only` is "peer" or "server" for one of a member's two
processes, and None for both. Each function raises `FaultFailed`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raft_actors.client.operation import OperationKind
from raft_actors.common.checks import DAY_S, number
from raft_actors.errors import FaultFailed
from raft_actors.faults.model.rules import ROLES, Node, Part, Rule, member_of_node
from raft_actors.peer.environment import METHODS as RPCS

CLIENT_METHODS: Final = frozenset({"watch", *(kind.method for kind in OperationKind)})
METHODS: Final = frozenset(
    {
        *RPCS.values(),
        *("read_snapshot", "hello", "join", "report_hashes", "request_entry", "supersede", "is_restorable"),
        *CLIENT_METHODS,
    }
)
"""Methods that members call on each other, and that clients call on servers."""
CLOCK_RATE: Final = number("a number from 0.001 to 1000, where 1 is the true rate", lambda rate: 0.001 <= rate <= 1000)
CLOCK_JUMP: Final = number("seconds from 0 to a year (a clock never goes back)", lambda s: 0 <= s <= 366 * DAY_S)
REAL_CLOCK: Final = "the clock of a real machine cannot be skewed: run this in raft_actors.simulate"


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
    if _is_client(rule.src) and _is_client(rule.dst):
        raise FaultFailed(
            f"{rule.src!r} and {rule.dst!r} are clients, which never call each other: leave one out, or name a member"
        )
    if rule.chance and rule.part == Part.REPLY and _is_client(rule.src):
        raise FaultFailed(
            f"src={rule.src!r} selects no reply, because a client only sends requests: select the replies to that "
            f"client with dst={rule.src!r}, in a call of their own"
        )
    if rule.chance and rule.part == Part.REQUEST and _is_client(rule.dst):
        raise FaultFailed(
            f"dst={rule.dst!r} selects no request, because a client only receives replies: select that client's "
            f"requests with src={rule.dst!r}, in a call of their own"
        )
    if (_is_client(rule.src) or _is_client(rule.dst)) and rule.method not in (None, *CLIENT_METHODS):
        raise FaultFailed(
            f"a client never calls {rule.method!r}: name a member instead of the client, or one of the methods "
            f"{', '.join(sorted(CLIENT_METHODS))}"
        )


def _is_client(node: Node | None) -> bool:
    return node is not None and node not in ROLES and isinstance(member_of_node(node), str)


def is_known(node: Node, members: Collection[int]) -> bool:
    """Whether the node is one of these members, its server, or any client: a client may connect later."""
    member = member_of_node(node)
    return not isinstance(member, int) or member in members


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
    if stay_down and (only is not None or member_of_node(node) != node):
        raise FaultFailed(
            f"only whole members can be kept down, not one of their processes: call kill({member_number(node)}, "
            "stay_down=True)"
        )


def process_names(node: Node, only: str | None, *, has_tasks: bool = False) -> list[Node]:
    """Returns the names of the target processes, the peer first. `has_tasks`: a label may name a simulated task."""
    if has_tasks and _is_client(node):
        if only is not None:
            raise FaultFailed(f"a task has one process, so only={only!r} selects nothing of {node!r}: leave it out")
        return [node]
    member = member_number(node)
    peer, server = member, f"s{member}"
    if only is None:
        return [server] if node == server else [peer, server]
    if only not in ("peer", "server"):
        raise FaultFailed(f"only={only!r} names no process of a member: pass 'peer', 'server', or None for both")
    return [peer] if only == "peer" else [server]


def member_number(node: Node) -> int:
    """The member's number. Rejects a client."""
    member = member_of_node(node)
    if not isinstance(member, int):
        raise FaultFailed(
            f"{node!r} is not a member or a server: process faults cannot target clients, which run in user "
            "processes. Pass a member's number as an int, 'leader', 'follower', or a server as in 's0'. Only a "
            "simulation can hit a worker, by the label that sim.task gave it"
        )
    return member
