"""What the real `Members` gets in a simulation, in place of Ray's actors and the machine's clock."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NoReturn

from raft_actors.cluster.caller.leader import ASK_TIMEOUT_S, POLL_S, TRANSFER_TIMEOUT_S, GroupLeader, Progress
from raft_actors.cluster.caller.member_work import MemberWork
from raft_actors.cluster.caller.readiness import Readiness
from raft_actors.cluster.deadline import Deadline
from raft_actors.core.effects import Answer
from raft_actors.core.events import Question
from raft_actors.core.types import MemberId
from raft_actors.errors import NoLeader
from raft_actors.network.names import SIMULATED, not_simulated
from raft_actors.peer.membership import Membership, well_formed
from raft_actors.peer.status import status_of_engine
from raft_actors.simulation.durations import draw_us
from raft_actors.simulation.keeper import SimulatedKeeper, ask_for_view
from raft_actors.simulation.threads import this_thread
from raft_actors.simulation.timeline import SECOND_US
from raft_actors.simulation.virtual_time import Caller, VirtualTime
from raft_actors.simulation.world import World


class SimulatedLeader(GroupLeader):
    """The leader of a world, for any of the simulation's callers. It is also the `WaitingClock` of their calls."""

    def __init__(self, world: World, time: VirtualTime, keeper: SimulatedKeeper) -> None:
        super().__init__(SIMULATED, self)
        self._world, self._time, self._keeper = world, time, keeper

    def __reduce__(self) -> tuple[Any, ...]:
        if this_thread.task is None:
            raise not_simulated("copies of its membership, for other processes")
        return _leader_of_this_task, ()

    @property
    def _caller(self) -> Caller:
        return self._time.calling_task or self._time

    def monotonic(self) -> float:
        return self._time.now_us / SECOND_US

    def sleep(self, seconds: float) -> None:
        self._caller.wait_until(None, seconds)

    def _answer(self, begin: Callable[[Callable[[Any], object]], object], timeout_s: float) -> Any:
        """Passes a callback to `begin`, and returns what that gets; None after the timeout."""
        answers: list[Any] = []
        round_trip_us = 2 * draw_us(self._world.rng, self._world.durations.client_ms)
        begin(partial(self._caller.after, max(1, round_trip_us), answers.append))
        return answers[0] if self._caller.wait_until(answers.__len__, timeout_s) else None

    def view(self, deadline: Deadline) -> Membership:
        for _ in deadline.polls(POLL_S):
            if any(peer.engine.state.leading for peer in self._world.running_peers().values()):
                view: Membership | None = self._answer(partial(ask_for_view, self._world), ASK_TIMEOUT_S)
                if view is not None:
                    return view
        raise NoLeader(
            "the simulated store has no leader that a majority confirms, so its members cannot be listed or changed: "
            "end the faults, or pass a larger timeout_s"
        )

    def ask(self, view: Membership, question: Callable[..., Question]) -> Answer | None:
        well_formed(question(question_id=0, now_ms=0))
        if (peer := self._world.callee(None, view.leader).peer) is None:
            return None
        self._keeper.wake(POLL_S)  # now, because the caller may be killed while it waits
        answer: Answer | None = self._answer(
            partial(self._world.timeline.after, 0, peer, peer.ask, question), TRANSFER_TIMEOUT_S
        )
        return answer

    def listing(self, command: str = "member list") -> str:
        return "`membership.list()`"  # no shell command reaches a simulation

    def calling(self, limit_s: float) -> AbstractContextManager[None]:
        self._time.require_usable()
        self._caller.use_store()
        return nullcontext()

    def progress(self, on_progress: Progress | None, last: str) -> AbstractContextManager[Progress]:
        return nullcontext(on_progress or (lambda _: None))

    def require_machines(self, what: str) -> NoReturn:
        raise not_simulated(f"Ray's nodes, which {what} needs")

    def wake_keeper(self) -> None:
        self._keeper.wake()

    def request_fill(self, member_id: MemberId, node: str | None) -> None:
        self._keeper.wake()

    def has_actors(self, member_id: MemberId) -> bool:
        return member_id in self._world.members

    def readiness(self) -> Readiness:
        return _SimulatedReadiness(self._world)

    def work(self, member_id: MemberId | None) -> MemberWork:
        return _SimulatedWork(self._world, member_id)


def _leader_of_this_task() -> GroupLeader:
    return this_thread.task.membership._leader  # type: ignore[no-any-return]


class _SimulatedReadiness(Readiness):
    def __init__(self, world: World) -> None:
        super().__init__(SIMULATED)
        self._world = world

    def _status(self, member_id: MemberId, timeout_s: float) -> Any:
        process = self._world.callee(None, member_id).application
        if process is None or process.paused:
            return None
        if (applier := process.applier) is None or applier.epoch is None:
            return {"attached": False, "error": process.server.error, "failure": None, "failure_count": 0}
        return {"attached": True, "applied_index": applier.applied_index, "failure_count": 0}


class _SimulatedWork(MemberWork):
    def __init__(self, world: World, only: MemberId | None) -> None:
        super().__init__(SIMULATED, only)
        self._world = world

    def poll(self, deadline: Deadline) -> str:
        peers = [(each, peer) for each, peer in self._world.running_peers().items() if self._only in (None, each)]
        return "; ".join(
            line for each, peer in peers for line in self._note(each, status_of_engine(peer.engine), deadline)
        )
