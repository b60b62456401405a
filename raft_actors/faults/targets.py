"""Decides which member a fault means by "leader" or "follower".

A member's own word is not enough. After `isolate(0)`, member 0 calls itself the leader for a while, and the others
agree until their election. So the leader is the member that a majority of the voters follows, in the same term and over
links that no rule cuts. The follower is the first of those other voters in `succession_order`. The leader prefers that
one for its majority, so the fault hits a member that writes wait for, and not a standby (core/standby.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from typing import Any

from raft_actors.common.clock import TimeLimit
from raft_actors.core.configuration import majority
from raft_actors.core.incarnations import succession_order
from raft_actors.core.types import MemberId
from raft_actors.faults.model.rules import Cut, Message, Node, Part, Rule, picked
from raft_actors.peer.status import PeerRow


async def find_roles(
    questions: Mapping[int, Coroutine[Any, Any, PeerRow | None]],
    rules: Sequence[Rule],
    wanted: Collection[Node],
    excluded: Collection[Node],
    timeout_s: float,
) -> dict[Node, int]:
    """Returns members by role, as soon as the answers decide the `wanted` roles. A vacant role is left out.

    Each of the `questions` asks its member for its status. The follower is none of the `excluded` members.
    """
    limit = TimeLimit(timeout_s)
    tasks = {asyncio.create_task(question): member for member, question in questions.items()}
    pending = set(tasks)
    found: dict[Node, int] = {}
    try:
        while pending and not limit.has_passed:
            _, pending = await asyncio.wait(pending, timeout=limit.left_s, return_when=asyncio.FIRST_COMPLETED)
            found = roles_in([row for task in tasks if task.done() and (row := task.result())], rules, excluded)
            if _is_decided(found, wanted, {tasks[task] for task in pending}.difference(excluded)):
                break
        return found
    finally:
        for task in tasks:
            task.cancel()


def _is_decided(found: Mapping[Node, int], wanted: Collection[Node], silent: Collection[int]) -> bool:
    """Whether the `wanted` roles are found, and no answer of a `silent` member could change the follower."""
    if not found.keys() >= set(wanted):
        return False
    return "follower" not in wanted or _first_after(found["leader"], [found["follower"], *silent]) == found["follower"]


def roles_in(
    rows: Sequence[Mapping[str, Any]],
    rules: Sequence[Rule],
    excluded: Collection[Node],
    commit_quorum: Callable[[int], int] = majority,
) -> dict[Node, int]:
    """Returns members by role, given the status of each peer that answers.

    A simulation's quorum may be so small that two leaders have one. The leader of the later term then counts.
    """
    for claimant in sorted((row for row in rows if row.get("role") == "leader"), key=lambda row: -row["term"]):
        leader = claimant["member_id"]
        supporters = {
            row["member_id"]
            for row in rows
            if row.get("voter")
            and row["member_id"] in claimant["voters"]
            and (row is claimant or (row["leader"], row["term"]) == (leader, claimant["term"]))
            and not _is_cut(leader, row["member_id"], rules)
        }
        if len(supporters) >= commit_quorum(len(claimant["voters"])):
            followers = supporters.difference([leader], excluded)
            found = {"leader": leader, "follower": _first_after(leader, followers)} if followers else {"leader": leader}
            return {role: picked(role, member) for role, member in found.items()}
    return {}


def _first_after(leader: int, members: Iterable[int]) -> int:
    return min(members, key=lambda member: succession_order(MemberId(leader), MemberId(member)))


def _is_cut(leader: int, follower: int, rules: Sequence[Rule]) -> bool:
    request = Message(leader, follower, "append_entries", Part.REQUEST)
    reply = Message(follower, leader, "append_entries", Part.REPLY)
    return any(isinstance(rule, Cut) and (rule.matches(request) or rule.matches(reply)) for rule in rules)
