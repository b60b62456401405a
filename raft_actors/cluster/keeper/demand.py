"""Asks Ray's autoscaler for a machine while a repair needs one (docs/internals/adr/0060).

For example, Ray drains one of a cluster's two workers, and no machine is free. repairs.py reports a `Shortage`, and the
keeper submits an empty task that fits on no member's node. That pending task is the *demand*: the autoscaler launches a
machine for the task, and the keeper then starts a member there.

A *check* is one pass of the keeper's loop (machine.py). The demand ends with the first check that does not renew it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence, Set
from typing import Final

from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.repairs import EPHEMERAL, RepairPlan, Shortage
from raft_actors.cluster.nodes import RayNode
from raft_actors.core.types import DirectoryId

LOG: Final = logging.getLogger("raft_actors.keeper")

USELESS_MAX: Final = 3
"""The keeper stops asking after this many new machines that cannot take a member, because each machine costs money."""
PATIENCE_S: Final = 600.0
"""Seconds that such a machine gets before the keeper asks for another. Ray may install packages for this long."""


class Demand:
    """One group's demand for a machine. Only `status` may be read by other threads than the keeper's loop."""

    def __init__(self, group: str, ports: KeeperPorts) -> None:
        self._group, self._nodes, self._now_s = group, ports.nodes, ports.clock.now_s
        self.status: str | None = None
        """Says that a machine is missing, and what the keeper does about that. None if no machine is missing."""
        self._task: object | None = None
        self._is_renewed = False
        self._voters: Set[DirectoryId | None] = frozenset()
        self._known: Set[str] | None = None
        """The ids of the live nodes when the keeper last asked; None while it expects no machine."""
        self._useless: list[str] = []
        """For each new machine that could not take a member: the reason."""
        self._awaited: tuple[str, float] = "", 0.0
        """The id of the last such node, and until when the node may still become usable."""

    def renew(self, plan: RepairPlan, nodes: Sequence[RayNode]) -> None:
        """Makes the demand match the plan. Call this before starting members: a task that is still pending when a
        member takes the new machine would bring a second machine."""
        self._is_renewed = True
        if plan.remaining_voters != self._voters:
            self._voters, self._known, self._useless, self._awaited = plan.remaining_voters, None, [], ("", 0.0)
        if (shortage := plan.shortage) is None:
            self.withdraw()
            return
        self._note_useless_machine(shortage)
        awaited, until_s = self._awaited
        if len(self._useless) >= USELESS_MAX or EPHEMERAL in self._useless:
            self._cancel()
            action = f"has stopped asking, because the last new machine was unfit ({self._useless[-1]}): add a node"
        elif awaited in shortage.unfit and self._now_s() < until_s:
            self._cancel()
            action = f"gives a new machine {PATIENCE_S:.0f} s to become fit before it asks for another"
        else:
            if self._task is None or not self._nodes.is_pending(self._task):
                self._task = self._nodes.request_machine(sorted(shortage.unfit))
            self._known = {node.node_id for node in nodes}
            action = "has asked Ray's autoscaler for one: if none joins, raise max_workers or add a node"
        status = f"the group needs another machine for its members, and the keeper {action}"
        if unfit := next((node for node in nodes if node.node_id in shortage.unfit), None):
            status += f"; the free node {unfit.address} cannot take a member ({shortage.unfit[unfit.node_id]})"
        if status != self.status:
            LOG.warning("group=%s %s", self._group, status)
        self.status = status

    def end_check(self) -> None:
        """Withdraws the demand unless this check has renewed it, which takes a leader with a majority."""
        if not self._is_renewed:
            self.withdraw()
        self._is_renewed = False

    def withdraw(self) -> None:
        self._cancel()
        self.status = None

    def _cancel(self) -> None:
        if self._task is not None:
            self._nodes.cancel(self._task)
            self._task = None

    def _note_useless_machine(self, shortage: Shortage) -> None:
        if self._known is not None and (new := shortage.unfit.keys() - self._known):
            self._known = None  # until the keeper asks again, new nodes have come for someone else
            self._useless.append(shortage.unfit[min(new)])
            self._awaited = min(new), self._now_s() + PATIENCE_S
