"""Asks Ray's autoscaler for a machine while a repair needs one.

For example, Ray drains one of a cluster's two workers, and no machine is free. repairs.py reports the shortage, and the
keeper submits an empty task that fits on no member's node. That pending task is the *demand*: the autoscaler launches a
machine for the task, and the keeper then starts a member there.

A *check* is one pass of the keeper's loop (check.py). The demand ends with the first check that does not renew it.

The new machine may be *useless*: it cannot take a member, for example because `data_dir` is not writable there. The
next machine would probably be the same. So the keeper pauses the demand for 10 minutes, then for 20, and so on.

The keeper does not ask at a first start, without a majority, with a `placement`, or with `replace_after_s=math.inf`.
Ray chooses the node type, which may have a GPU. Version 1 of the autoscaler launches nothing while there is a worker
node without a member, even if that node cannot take one. `status`, `doctor` and `kv.status().demand` show the request.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence, Set
from typing import Final

from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.repairs import EPHEMERAL, MachineShortage, RepairPlan
from raft_actors.cluster.nodes import RayNode
from raft_actors.core.types import DirectoryId

LOG: Final = logging.getLogger("raft_actors.keeper")

USELESS_MAX: Final = 3
"""The keeper asks for no machine while this many useless machines are alive."""
PAUSE_S: Final = 600.0
"""Seconds from the first useless machine to the next demand. Ray may still be installing packages for this long."""
PAUSE_S_MAX: Final = 86_400.0
"""The pause doubles up to this. A machine with the wrong kind of disk brings this pause at once."""


class MachineDemand:
    """One group's demand for a machine. Only `status` may be read by other threads than the keeper's loop."""

    def __init__(self, group: str, ports: KeeperPorts) -> None:
        self._group, self._nodes, self._now_s = group, ports.nodes, ports.clock.now_s
        self.status: str | None = None
        """What the repairs wait for: a machine, and the plan's `delays`. None if they wait for nothing."""
        self._task: object | None = None
        """The task that is the demand; None while the keeper asks for no machine."""
        self._is_renewed = False
        """Whether the running check has called `renew`."""
        self._voters: Set[DirectoryId | None] = frozenset()
        """The plan's `remaining_voters`. When they change, the shortage is a new one, and the pauses begin anew."""
        self._known: Set[str] | None = None
        """The ids of the live nodes when the keeper last asked; None while it expects no machine."""
        self._useless: set[str] = set()
        """The ids of the useless machines that are alive."""
        self._pause_s = self._paused_at_s = 0.0
        """The length of the latest pause (0 before the first useless machine), and when that pause began."""

    def renew(self, plan: RepairPlan, nodes: Sequence[RayNode]) -> None:
        """Makes the demand match the plan. Call this before starting members: a task that is still pending when a
        member takes the new machine would bring a second machine."""
        self._is_renewed = True
        if plan.remaining_voters != self._voters:
            self._voters, self._known, self._useless, self._pause_s = plan.remaining_voters, None, set(), 0.0
        sentences = list(plan.delays)
        if plan.shortage is None:
            self._cancel()
        else:
            sentences.append(self._request(plan.shortage, nodes))
        status = "; ".join(sentences) or None
        if status not in (None, self.status):
            LOG.warning("store=%s %s", self._group, status)
        self.status = status

    def _request(self, shortage: MachineShortage, nodes: Sequence[RayNode]) -> str:
        """Asks for a machine unless the demand is paused. Returns a sentence that says which."""
        self._note_useless_machine(shortage)
        if self._is_paused():
            self._cancel()
            action = "waits before it asks again, because the last new machine could not take a member: add a node"
        else:
            if self._task is None or not self._nodes.is_pending(self._task):
                self._task = self._nodes.request_machine(sorted(shortage.unfit))
            self._known = {node.node_id for node in nodes}
            action = "has asked Ray's autoscaler for one: if none joins, raise max_workers or add a node"
        status = f"the store needs another machine for its members, and the keeper {action}"
        if unfit := next((node for node in nodes if node.node_id in shortage.unfit), None):
            status += f"; the free node {unfit.address} cannot take a member ({shortage.unfit[unfit.node_id]})"
        return status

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

    def _note_useless_machine(self, shortage: MachineShortage) -> None:
        """Begins a pause if a node has joined since the keeper asked, and that node cannot take a member."""
        self._useless &= shortage.unfit.keys()
        if self._known is not None and (new := min(shortage.unfit.keys() - self._known, default=None)):
            self._known = None  # until the keeper asks again, new nodes have come for someone else
            self._useless.add(new)
            doubled_s = min(2 * self._pause_s or PAUSE_S, PAUSE_S_MAX)  # the first pause, after 0, is `PAUSE_S`
            self._pause_s = PAUSE_S_MAX if shortage.unfit[new] == EPHEMERAL else doubled_s
            self._paused_at_s = self._now_s()

    def _is_paused(self) -> bool:
        # The first pause ends early if its machine is gone, because that machine may only have been preempted.
        if self._pause_s <= PAUSE_S and not self._useless:
            return False
        return len(self._useless) >= USELESS_MAX or self._now_s() < self._paused_at_s + self._pause_s
