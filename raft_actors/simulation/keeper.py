"""The part of the keeper that fills empty slots, promotes learners and retires removed members.

The real keeper's `next_steps` decides. This file only observes the members, and carries the steps out. It repairs no
voter. It begins with the first request to the leader, so a run without one has no trace of it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.reconciler import BUSY_S, CATCHING_UP_S
from raft_actors.core.events import ChangeRequested
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.membership import Membership, membership_of
from raft_actors.peer.status import PeerState
from raft_actors.protocol.application_messages import Read, ReadAt
from raft_actors.simulation.injector import SimulatedInjector
from raft_actors.simulation.member.member import SimulatedMember
from raft_actors.simulation.member.timed_peer import TimedPeer
from raft_actors.simulation.timeline import SECOND_US, MemberClock, SimulatedProcess, TimelineAlarm
from raft_actors.simulation.world import World


def ask_for_view(world: World, known: Callable[[Membership], object]) -> None:
    """Calls `known` for each leader that a majority confirms. As on Ray, no fault rule applies to the question."""

    def confirmed(peer: TimedPeer, answer: object) -> None:
        if isinstance(answer, ReadAt) and (view := membership_of(peer.engine.state, peer.engine.now_ms())):
            world.timeline.after(0, None, known, view)

    for peer in world.running_peers().values():
        if peer.engine.state.leading is not None:
            world.timeline.after(0, peer, peer.server_reads, Read(), partial(confirmed, peer))


class SimulatedKeeper:
    """Makes the world's machines match the committed configuration."""

    def __init__(self, world: World, injector: SimulatedInjector) -> None:
        self._world = world
        self._injector = injector
        self._alarm = TimelineAlarm(MemberClock(world.timeline), SimulatedProcess("keeper"), self._check)
        self._check_count = 0
        self._acted_check = 0
        """The checks below this number have observed the machines before the latest steps."""
        self._last_index_and_steps: object = None
        self._liveness = plan.LivenessTracker()
        self._lost: list[DirectoryId] = []
        self._states: dict[SimulatedMember, tuple[PeerState | None, int]] = {}
        """Each machine's state at the last check, and since when it has had that state."""

    def wake(self, within_s: float = 0.0) -> None:
        self._alarm.ring_within(round(within_s * SECOND_US))

    def _check(self) -> None:
        """The machines are observed before the leader is asked, as `plan` requires."""
        self.wake(CATCHING_UP_S)
        self._check_count += 1
        seen = {member_id: self._seen(machine) for member_id, machine in self._world.members.items()}
        ask_for_view(self._world, partial(self._act, self._check_count, seen))

    def _act(self, check: int, seen: dict[MemberId, plan.Seen], view: Membership) -> None:
        if check < self._acted_check:
            return
        world, self._acted_check = self._world, self._check_count + 1
        view = self._liveness.across_leaders(view, world.timeline.now_us // 1000)
        steps = plan.next_steps(view, seen, lost_before=self._lost)
        self._lost = plan.lost_learners(view)
        for step in steps:
            if isinstance(step, plan.Fill):
                self._injector.add_machine(step.member_id)
            elif isinstance(step, plan.End):
                self._injector.retire(step.member_id)
            elif (peer := world.running_peers().get(view.leader)) is not None:
                peer.ask(partial(ChangeRequested, made_for=view.index, change=step), lambda _: None)
        if (view.index, steps) != self._last_index_and_steps or any(each.state is None for each in seen.values()):
            self.wake(BUSY_S)
        self._last_index_and_steps = view.index, steps

    def _seen(self, machine: SimulatedMember) -> plan.Seen:
        now_us, state = self._world.timeline.now_us, None
        if machine.empty is not None and not machine.is_empty_paused:
            state = PeerState.UNINITIALISED
        elif machine.disk.groups or machine.disk.compacted.genesis:  # it has data, whether it answers or not
            state = PeerState.RUNNING
        if machine not in self._states or self._states[machine][0] is not state:
            self._states[machine] = state, now_us
        return plan.Seen(
            state=state,
            directory_id=machine.disk.directory_id,
            for_s=(now_us - self._states[machine][1]) / SECOND_US,
            is_past_startup=machine.directory_id is not None,
            in_the_way=False,
        )
