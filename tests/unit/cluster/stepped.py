"""A keeper without a thread, which runs one check of its real state machine when a test asks for one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper.actor import Keeper
from raft_actors.cluster.keeper.observations import Observation, Reconciled


class SteppedKeeper(Keeper):
    """Changes no membership, and has no recorder."""

    def _run(self) -> None:
        """No checks of its own."""

    def _watch_other_actors(self) -> None:
        """There are none."""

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
