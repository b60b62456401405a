"""Builds and parses the Ray names of a group's actors, by which every process finds them.

Each member has a *peer* (Raft) and a *server* (the state machine). Each group has a *keeper*, which supervises the
members, and optionally a recorder and a fault injector.
"""

from __future__ import annotations

import re
from typing import Final

from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, UnsupportedEnvironment

NAMESPACE: Final = "raft_actors"
"""Ray namespace of all our actors. It keeps names apart; it is no security boundary (docs/operations/security.md)."""
SIMULATED: Final = "<simulated>"
"""The name of every simulated group. No real group can have it, so no call with this name reaches one."""

_GROUP: Final = re.compile(r"(?!\.)[A-Za-z0-9_.-]{1,64}")
_ACTOR: Final = re.compile(r"raft:(?P<group>[A-Za-z0-9_.-]{1,64}):(?P<part>peer|server):(?P<member>[0-9]{1,4})")


def check_group(name: object) -> str:
    """Returns `name` if it is a valid group name, safe in paths and actor names. Raises `ConfigError` otherwise."""
    if not isinstance(name, str) or _GROUP.fullmatch(name) is None:
        if isinstance(name, str) and name == SIMULATED:
            raise not_simulated("what finds a store by its name: durable actors, the keeper, membership or archives")
        raise ConfigError(f"{name!r} cannot name a store: use 1 to 64 of A-Z a-z 0-9 _ . - and do not begin with a dot")
    return name


def not_simulated(what: str) -> UnsupportedEnvironment:
    """Returns the error for a call in a simulation that needs `what`, which exists only on Ray."""
    return UnsupportedEnvironment(
        f"a simulation does not have {what}, so nothing happened: run this part of the program on Ray, with "
        "ray.init() and kv.start or raft_actors.start"
    )


def shell_command(group: str, words: str) -> str:
    """Returns a `raft-kv` command for exactly this group, which users can copy from a message."""
    return f"`raft-kv --name {group} {words}`"


def peer_name(group: str, member_id: MemberId) -> str:
    return f"raft:{group}:peer:{member_id}"


def server_name(group: str, member_id: MemberId) -> str:
    """Actor name of the server beside a peer; for the key-value store, its server."""
    return f"raft:{group}:server:{member_id}"


def keeper_name(group: str) -> str:
    return f"raft:{group}:keeper"


def recorder_name(group: str) -> str:
    """Actor name of the recorder of the group's run, if it has one."""
    return f"raft:{group}:recorder"


def faults_name(group: str) -> str:
    """Actor name of the group's fault injector, if it was started with faults and `faults.connect` has made one."""
    return f"raft:{group}:faults"


def member_of(actor_name: str, group: str, part: str) -> MemberId | None:
    """Returns the member id if `actor_name` names a `part` ("peer" or "server") of `group`, else None."""
    match = _ACTOR.fullmatch(actor_name)
    if match is None or match["group"] != group or match["part"] != part:
        return None
    return MemberId(int(match["member"]))
