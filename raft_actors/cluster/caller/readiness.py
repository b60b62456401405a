"""Asks a member's server whether the member is *ready*, which means that it can serve clients.

For example, member 2 has restarted. Its peer votes again within a second, but its server restores a snapshot for a
minute. A caller that restarted the other members meanwhile would leave no server to answer clients.
"""

from __future__ import annotations

from typing import Any, Final

from raft_actors.cluster.members.descriptions import is_ready
from raft_actors.common.clock import TimeLimit
from raft_actors.core.types import MemberId
from raft_actors.network.actors import ask
from raft_actors.network.names import server_name

KEEPS_FAILING: Final = "its server keeps failing"
"""The beginning of a reason for which waiting is of no use."""
ANSWER_S_MIN: Final = 0.3
ANSWER_S_MAX: Final = 2.0
"""The wait for the server's answer ends at the caller's deadline, within these bounds."""


class Readiness:
    """Asks servers whether they are ready. Create one for each wait, because it remembers their first answers."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._first_failure_counts: dict[MemberId, int] = {}

    def why_not(self, member_id: MemberId, commit_index: int, deadline: TimeLimit) -> str | None:
        """Returns why this member's server has not applied the log up to `commit_index`; None if it has."""
        server = self._status(member_id, min(ANSWER_S_MAX, max(ANSWER_S_MIN, deadline.left_s)))
        if server is None:
            return "its server does not answer"
        first_failure_count = self._first_failure_counts.setdefault(member_id, server["failure_count"])
        if is_ready(server["applied_index"] if server["attached"] else None, commit_index):
            return None
        if server["attached"]:
            return f"its server has applied {server['applied_index']} of {commit_index} log entries"
        if not server["failure"]:
            return f"its server is not ready: {server['error'] or 'it is starting'}"
        # The user may have fixed the cause just before this wait, so only a further failure shows that it remains.
        if server["failure_count"] == first_failure_count:
            return f"its server tries again after this error: {server['failure']}"
        return f"{KEEPS_FAILING}: {server['failure']}"

    def _status(self, member_id: MemberId, timeout_s: float) -> Any:
        return ask(server_name(self._group, member_id), "status", timeout_s=timeout_s)
