"""The part of a simulated peer that takes membership changes and leadership transfers, and checks their answers.

Each request must be answered exactly once. administrator.py makes the requests.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raft_actors.core.effects import Answer, ChangeRejected, ChangeStarted, TransferEnded
from raft_actors.core.events import Change, ChangeRequested, Promote, TransferRequested
from raft_actors.core.types import DirectoryId, LogIndex
from raft_actors.peer.engine import PeerEngine
from tests.simulation.sim.checks import Violation

if TYPE_CHECKING:
    from tests.simulation.sim.member import Member

RULE = "answered is what was asked"


class Administration:
    """A mixin of `PeerProcess`."""

    member: Member
    engine: PeerEngine

    def __init__(self) -> None:
        self._change: tuple[int, LogIndex, LogIndex, Change] | None = None
        """The change in progress: its id, the index that it is based on, the current index, and the change."""
        self._asked = 0
        self.transfers_open: set[int] = set()
        """The ids of the transfers in progress."""
        self.configured_at = LogIndex(0)
        """The index of the peer's latest configuration."""

    def ask_change(self, made_for: LogIndex, change: Change) -> None:
        """Requests a membership change."""
        self._asked += 1
        self._change = (self._asked, made_for, self.engine.state.configurations.in_force_index, change)
        self.engine.ask(self._asked, partial(ChangeRequested, made_for=made_for, change=change))
        if self._change is not None:
            raise Violation(RULE, f"change {self._asked} was not answered")

    def answered(self, answer: Answer) -> None:
        """Receives the engine's answer to a change or a transfer."""
        if isinstance(answer, TransferEnded):
            self._transfer_ended(answer)
        else:
            self._change_ended(answer)

    def _change_ended(self, answer: ChangeStarted | ChangeRejected) -> None:
        """A change was appended, or rejected."""
        if self._change is None or self._change[0] != answer.question_id:
            raise Violation(RULE, f"change {answer.question_id} was not asked for, or is answered again: {answer}")
        (_, made_for, found, change), self._change = self._change, None
        world, state = self.member.world, self.engine.state
        world.log_event(self.member.name, f"{change} made for {made_for}: {answer}")
        if isinstance(answer, ChangeRejected):
            world.administrator.rejected(answer.reason)
            return
        configurations = state.configurations
        if made_for != found:
            raise Violation(RULE, f"{change} was made for {made_for}, {found} was in force")
        if answer.index != configurations.in_force_index:
            raise Violation(RULE, f"{change} stands at {answer.index}, {configurations.in_force_index} is in force")
        if isinstance(change, Promote):
            lag = world.options.promotion_lag_max
            world.checks.promoted(change.directory_id, state.current_term, state.commit_index - lag)
        world.administrator.started(self.member, change)

    def ask_transfer(self, to: DirectoryId | None) -> int:
        """Requests a leadership transfer. Returns an id, which is in `transfers_open` until the transfer ends."""
        self._asked += 1
        self.transfers_open.add(self._asked)
        self.engine.ask(self._asked, partial(TransferRequested, to=to))
        return self._asked

    def _transfer_ended(self, answer: TransferEnded) -> None:
        """A transfer is over."""
        if answer.question_id not in self.transfers_open:
            raise Violation(RULE, f"transfer {answer.question_id} was not asked for, or ends again: {answer}")
        self.transfers_open.remove(answer.question_id)
        self.member.world.log_event(self.member.name, f"transfer {answer.why.value}")
        self.member.world.administrator.transferred(answer)
