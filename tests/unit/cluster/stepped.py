"""A keeper without a thread, which runs one check of its real state machine when a test asks for one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper.observations import Observation, Reconciled
from raft_actors.cluster.keeper.ports import ray_ports
from raft_actors.cluster.keeper.supervisor import Supervisor
from raft_actors.cluster.options import GroupOptions


class SteppedKeeper(Supervisor):
    """Changes no membership. A test replaces those methods of the ports that its checks reach."""

    def __init__(self, options: GroupOptions) -> None:
        self.ports = ray_ports(options)
        if self.ports.restorers is not None:
            self.ports.restorers.about_this_cluster = dict
        self.ports.records.has_start = lambda: False
        self.ports.nodes.read_settings = lambda held: []
        super().__init__(options, self.ports)

    def _execute(self, action: do.Action) -> Observation | None:
        if isinstance(action, do.FinishCheck):
            self._failure = action.failure
        if isinstance(action, do.RecordStart):
            return None
        return Reconciled(frozenset()) if isinstance(action, do.Reconcile) else super()._execute(action)

    def check(self) -> None:
        """Raises the failure or the rejection that has ended the check."""
        self._failure = None
        self._check()
        if error := self._failure or self._state.rejection:
            raise error

    def assume(self, **changes: Any) -> None:
        """Replaces fields of the state."""
        self._state = replace(self._state, **changes)
