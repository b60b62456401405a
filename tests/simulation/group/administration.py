"""A simulated peer that also takes membership changes, leadership transfers and requests for a snapshot.

Each request must be answered exactly once.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from raft_actors.core.effects import Answer, ChangeRejected, ChangeStarted, TransferEnded
from raft_actors.core.events import Change, ChangeRequested, Promote, TransferRequested
from raft_actors.core.promotion import allowance_bytes
from raft_actors.core.state import State
from raft_actors.core.types import DirectoryId, LogIndex
from raft_actors.peer.snapshots import SaveAnswer
from raft_actors.simulation.member.peer import PeerProcess
from tests.simulation.group.checks import Violation

RULE = "answered is what was asked"


def _needed(state: State, learner: DirectoryId) -> int:
    """Returns the index that this leader's learner must hold to be promoted."""
    assert state.leading is not None, "only a leader promotes"
    index, left_bytes = state.commit_index, allowance_bytes(state, state.leading.progress[learner])
    while index > state.log.base.index and (left_bytes := left_bytes - state.log.entry_at(index).size_bytes) >= 0:
        index = LogIndex(index - 1)
    return index


class AdministeredPeer(PeerProcess):
    """A peer that checks the answers to these requests. Its world has `checks`."""

    def __init__(self, *arguments: Any) -> None:
        self.saves: dict[int, Callable[[SaveAnswer], object]] = {}
        super().__init__(*arguments)

    def ask_change(
        self, made_for: LogIndex, change: Change, known: Callable[[ChangeStarted | ChangeRejected], object]
    ) -> None:
        """Requests a membership change. `known` is called before this returns."""
        state = self.engine.state
        found = state.configurations.in_force_index

        def check(answer: ChangeStarted | ChangeRejected) -> None:
            known(answer)
            if isinstance(answer, ChangeRejected):
                return
            if made_for != found:
                raise Violation(RULE, f"{change} was made for {made_for}, {found} was in force")
            if answer.index != (in_force := state.configurations.in_force_index):
                raise Violation(RULE, f"{change} stands at {answer.index}, {in_force} is in force")
            if isinstance(change, Promote):
                self.world.checks.promoted(change.directory_id, state.current_term, _needed(state, change.directory_id))

        if self.ask(partial(ChangeRequested, made_for=made_for, change=change), check) in self.questions:
            raise Violation(RULE, f"{change} was not answered")

    def ask_transfer(self, to: DirectoryId | None, known: Callable[[TransferEnded], object]) -> None:
        """Requests a leadership transfer."""
        self.ask(partial(TransferRequested, to=to), known)

    def answered(self, answer: Answer) -> None:
        """Receives the engine's answer to a change or a transfer."""
        if answer.question_id not in self.questions:
            raise Violation(RULE, f"question {answer.question_id} was not asked, or is answered again: {answer}")
        super().answered(answer)

    def save_snapshot(self, known: Callable[[SaveAnswer], object] = lambda _: None) -> None:
        """Requests a snapshot."""
        number = self._next_number()
        self.saves[number] = known
        self.engine.save_snapshot(number)

    def save_ended(self, number: int, answer: SaveAnswer) -> None:
        self.saves.pop(number)(answer)
