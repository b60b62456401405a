"""The result of one call of `machine.step` while it is being built, with the operations that several stages share.

For example, `step.end([2])` adds the action that kills member 2, and removes member 2 from the state's list of actors.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, TypeVar

from raft_actors.cluster import placement
from raft_actors.cluster.descriptions import SILENT
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.state import Check, KeeperState, Notes, Stage
from raft_actors.cluster.nodes import RayNode, pin_in_words
from raft_actors.core.types import MemberId
from raft_actors.errors import ArchiveInUse, RaftActorsError

N = TypeVar("N", bound=Notes)


class Step:
    """Collects the next state and the actions. Every step ends with exactly one call of `enter`."""

    def __init__(self, state: KeeperState, now_s: float) -> None:
        self.state = state
        self.actions: list[do.Action] = []
        self.options = state.options
        self.now_s = now_s

    @property
    def check(self) -> Check:
        return self.state.check

    @check.setter
    def check(self, check: Check) -> None:
        self.state = replace(self.state, check=check)

    def enter(self, stage: Stage, *actions: do.Action, notes: Notes | None = None) -> None:
        """Ends the step. The next step is in `stage`, and gets the result of the last action and these `notes`."""
        check = Check() if stage is Stage.IDLE else replace(self.check, notes=notes)
        self.state = replace(self.state, stage=stage, check=check)
        self.actions += actions

    def notes(self, kind: type[N]) -> N:
        """Returns the notes that the previous step has passed to `enter`."""
        notes = self.check.notes
        assert isinstance(notes, kind), f"stage {self.state.stage.name} was entered without {kind.__name__}"
        return notes

    def unexpected(self, observation: seen.Observation) -> AssertionError:
        stage = self.state.stage
        return AssertionError(f"the keeper does not expect {type(observation).__name__} in stage {stage.name}")

    def wait_for(self, member_id: MemberId, why: str | None) -> None:
        """Sets the reason that `status` shows for a member that is not running. None removes the reason."""
        waiting_for = self.state.waiting_for
        if why is None:
            self.state = replace(
                self.state, waiting_for={each: reason for each, reason in waiting_for.items() if each != member_id}
            )
        elif why not in (SILENT, plan.NOT_CREATED) or waiting_for.get(member_id) in (None, plan.NOT_CREATED):
            self.state = replace(
                self.state, waiting_for={**waiting_for, member_id: why}
            )  # otherwise the existing reason is more specific

    def expire_survey(self) -> None:
        """Lets the next check survey the nodes, however recent the last survey is."""
        self.state = replace(self.state, surveys=self.state.surveys.expired())

    def create_at(self, member_id: MemberId, home: RayNode | str) -> None:
        """Creates the member on the node that has its directory, or waits if `home` is a reason to."""
        if isinstance(home, RayNode):
            nodes = [report.node for report in self.state.check.reports]
            self.create(member_id, placement.pin_of(member_id, home, self.options.placement, nodes))
        else:
            self.wait_for(member_id, home)

    def create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        self.check = replace(self.check, created={**self.state.check.created, member_id: pin})
        before = self.state.actors
        self.state = replace(self.state, actors=before.after_creating(member_id, pin))
        self.actions.append(do.CreateMember(member_id, pin))
        if self.state.actors != before:  # otherwise the actors exist, and still wait for their node
            surveys = self.state.surveys.without_misses()  # the member may create a directory
            self.state = replace(self.state, surveys=surveys)
            if before.is_start_recorded:
                reason = f"member={member_id} is created again ({pin_in_words(pin)}), because its actors were gone"
                self.actions.append(do.ReportRestart(reason))

    def end(self, members: Iterable[MemberId]) -> None:
        for member_id in members:
            self.state = replace(self.state, actors=self.state.actors.after_ending(member_id))
            self.actions.append(do.EndMember(member_id))

    def begin_again(self, members: Iterable[MemberId]) -> None:
        """Kills the members of a group whose start has not completed, so that the next check starts from the beginning.

        The keeper consults the archive only in a check that finds no members.
        """
        self.state = replace(self.state, configuration=None, configuration_id=("", 0))
        self.state = replace(self.state, settings=None, has_run=False, created_empty=frozenset())
        self.expire_survey()
        self.end(members)
        self.enter(Stage.FINISHING, do.AwaitNoMembers())

    def reject(self, error: RaftActorsError) -> None:
        """Rejects the start. The state shows the rejection only after the earlier actions have been executed, because a
        caller that sees the rejection kills the keeper."""
        if not self.may_reject(error):
            raise error
        self.check = replace(self.check, rejection=error)
        self.enter(Stage.REJECTING)

    def may_reject(self, error: RaftActorsError) -> bool:
        """A recovery keeps trying, because it may have no caller, unless another cluster has taken the archive."""
        return self.state.recovery is None or isinstance(error, ArchiveInUse)
