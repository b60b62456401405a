"""The simulator's operator and keeper: requests random membership changes and leadership transfers.

A request may arrive seconds late, twice, at a former leader, or based on an old configuration. But no change is made
after which a majority of the voters would lack their disks, because no Raft group could recover from that.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raft_actors.cluster.keeper.plan import End, Fill, LivenessTracker, Seen, lost_learners, lost_voters, next_steps
from raft_actors.core.effects import ChangeRejected, ChangeStarted, TransferEnded
from raft_actors.core.entries import Configuration
from raft_actors.core.entries import Member as ConfiguredMember
from raft_actors.core.events import AddMember, Annotate, BeginMove, Change, Promote, RemoveMember, RemoveSlot
from raft_actors.core.membership import after_change
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, LogIndex, MemberId, Role
from raft_actors.peer.membership import membership_of
from raft_actors.peer.status import PeerState
from raft_actors.simulation.timeline import SECOND_US
from tests.simulation.group.checks import Violation
from tests.simulation.sim.trigger import Trigger

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember
    from tests.simulation.sim.peer import WatchedPeer
    from tests.simulation.sim.world import Simulation

TRANSFER: Final = 0.15
"""The share of actions that are transfers. Those that are neither transfers nor the keeper's are arbitrary changes."""
OTHERS_ASKED: Final = 0.15
"""The share of requests that go to a random member instead of a leader."""
OLD: Final = 0.1
"""The share of changes that are based on an old or nonexistent configuration."""
TWICE: Final = 0.15
DELAY_US: Final = (100, 100, 20_000, 300_000, 5_000_000)
"""A request's delay is at most one of these, chosen at random."""
REPLACE_AFTER_S: Final = 2.0
"""Silence of a voter after which the keeper takes it out of the log."""
ZOMBIE: Final = 0.5
"""The share of quarantined directories whose process keeps running."""


class Administrator:
    """Makes the administrative requests of one simulation."""

    def __init__(self, world: Simulation) -> None:
        self._world = world
        self._rng = world.rng
        self._options = world.options
        self._seen: dict[MemberId, Seen] = {}
        """The members' states at the keeper's last poll."""
        self._since: dict[MemberId, tuple[tuple[PeerState | None, DirectoryId | None] | None, int]] = {}
        """Each member's last reported state, and since when it has had that state."""
        self._liveness = LivenessTracker()
        self._lost_before: frozenset[DirectoryId] = frozenset()
        if self._options.administered:
            self._later()

    def _later(self) -> None:
        if self._world.resting:
            return
        trigger = Trigger(self._act, ())
        self._world.nemesis.at_time(int(self._rng.expovariate(1 / self._options.admin_every_us)), trigger)
        self._world.nemesis.at_event(int(self._rng.expovariate(1 / self._options.admin_every_events)), trigger)

    def _act(self) -> None:
        if self._world.resting:
            return
        member, draw = self._choose_member(), self._rng.random()
        if member is None or member.engine is None:
            pass
        elif draw < self._options.keeper_share:
            self._ask(member, self.next_keeper_change(member))
        elif draw < self._options.keeper_share + TRANSFER:
            state = member.engine.state
            to = self._rng.choice([None, *(slot.directory_id for slot in state.configurations.in_force.served())])
            self._call(member, self.transfer, to)
        else:
            self._ask(member, self._any_change(member.engine.state.configurations.in_force))
        self._later()

    def _choose_member(self) -> FaultyMember | None:
        running = [member for member in self._world.members.values() if member.engine is not None]
        leaders = [member for member in running if member.engine and member.engine.state.role is Role.LEADER]
        asked = running if not leaders or self._rng.random() < OTHERS_ASKED else leaders
        return self._rng.choice(asked) if asked else None

    # -- what is wanted -----------------------------------------------------------------------------------------------

    def next_keeper_change(self, leader: FaultyMember) -> Change | None:
        """Returns the next change that the real keeper's planner wants, given the previous poll and the leader's view.

        The leader's view is used only if no newer configuration is committed, which a linearizable read would ensure.
        """
        assert leader.engine is not None, "who is down knows nothing"
        seen, self._seen = self._seen, self._poll()
        view = membership_of(leader.engine.state, leader.clock.now_ms())
        if view is None or leader.engine.state.configurations.in_force != self._world.checks.newest_configuration:
            return None
        view = self._liveness.across_leaders(view, self._world.timeline.now_us // 1000)
        steps = next_steps(view, seen, lost_before=self._lost_before)
        silent = [
            member.directory_id for member in lost_voters(view, REPLACE_AFTER_S) if member.directory_id is not None
        ]
        if view.committed and all(isinstance(step, End | Fill) for step in steps):  # every machine is free here
            steps += [RemoveMember(directory_id=each, keep_slot=True) for each in silent if each in self._lost_before][
                :1
            ]
        self._lost_before = frozenset((*silent, *lost_learners(view)))
        for step in steps:
            if isinstance(step, End):
                self._end(step.member_id, seen[step.member_id])
        changes: list[Change] = [step for step in steps if not isinstance(step, End | Fill)]
        if not steps and not self._world.resting:
            listed = {member.member_id for member in view.members}
            changes = [_add_slot(number) for number in self._world.members if number not in listed]  # more members
        return self._rng.choice(changes) if changes else None

    def _poll(self) -> dict[MemberId, Seen]:
        """Returns the state that each member reports."""
        now_us = self._world.timeline.now_us
        seen = {}
        for number, member in self._world.members.items():
            state = self._state_of(member)
            directory_id = None if state is None else member.directory_id
            before, since_us = self._since.get(number, (None, now_us))
            if before != (state, directory_id):
                since_us = now_us
            self._since[number] = ((state, directory_id), since_us)
            for_s = (now_us - since_us) / SECOND_US
            seen[number] = Seen(
                state=state, directory_id=directory_id, for_s=for_s, is_past_startup=True, in_the_way=False
            )
        return seen

    def _state_of(self, member: FaultyMember) -> PeerState | None:
        if member.failed:
            return PeerState.FAILED
        if member.empty is not None or (self._options.strangers and member.peer is not None and member.never_listed):
            return PeerState.UNINITIALISED
        if member.peer is None or member.peer.paused:
            return None
        return PeerState.RUNNING if member.is_listed else PeerState.RECOVERING

    def _end(self, number: MemberId, seen: Seen) -> None:
        """Quarantines the slot's directory if it is still the one seen, and starts an empty one. A deposed leader may
        have added it where that is not committed: as a learner, which will never answer.
        """
        member = self._world.members[number]
        if seen.state in (None, PeerState.UNINITIALISED) or member.directory_id != seen.directory_id:
            return
        if member.directory_id is None or any(
            each.is_voter(member.directory_id) for each in self._world.checks.possible_configurations()
        ):
            raise Violation("what is quarantined counts nowhere", f"member {member.name} votes, or could yet")
        self._world.watch.count("directory set aside")
        if member.peer is not None and self._rng.random() < ZOMBIE:
            self._world.nemesis.replace(member)
        else:
            member.wipe()
            member.start_peer()

    def possible_changes(self, configuration: Configuration) -> list[Change]:
        """Returns the valid changes of this configuration after which a majority still has disks."""
        wanted = self._wanted(configuration)
        possible = {change for change in set(wanted) if self._is_possible(configuration, change)}
        return [change for change in wanted if change in possible]

    def _is_possible(self, configuration: Configuration, change: Change) -> bool:
        following = after_change(configuration, change)
        return isinstance(following, Configuration) and self._world.has_disks(following)

    def _any_change(self, configuration: Configuration) -> Change | None:
        """Returns a random change, which is sometimes invalid."""
        is_careless = self._rng.random() < self._options.careless_share
        changes = self._wanted(configuration) if is_careless else self.possible_changes(configuration)
        return self._rng.choice(changes) if changes else None

    def _wanted(self, configuration: Configuration) -> list[Change]:
        wanted: list[Change] = [
            RemoveMember(directory_id=slot.directory_id, keep_slot=keep)
            for slot in configuration.served()
            for keep in (False, True)
        ]
        for member in self._world.everybody():
            source = configuration.members[member.number % len(configuration.members)].member_id
            wanted += [_add_slot(member.number), BeginMove(source=source, target=member.number)]
            wanted += [RemoveSlot(member_id=member.number)]
            if member.directory_id is not None:
                wanted += _add_learner(member) * 3
                wanted += [Promote(directory_id=member.directory_id)] * 3
        return [*wanted, Annotate(annotations=b"" if configuration.annotations else b"notes")]

    # -- how it is asked for ------------------------------------------------------------------------------------------

    def _ask(self, member: FaultyMember, change: Change | None) -> None:
        if change is None or member.engine is None:
            return
        made_for = member.engine.state.configurations.in_force_index
        if self._rng.random() < OLD:
            made_for = LogIndex(self._rng.randint(0, member.engine.state.log.last.index))
        for _ in range(2 if self._rng.random() < TWICE else 1):
            self._call(member, self.change, made_for, change)

    def _call(self, member: FaultyMember, act: Any, *arguments: Any) -> None:
        delay_us = self._rng.randint(0, self._rng.choice(DELAY_US))
        self._world.timeline.after(delay_us, None, self._arrives, member.number, act, arguments)

    def _arrives(self, number: MemberId, act: Any, arguments: tuple[Any, ...]) -> None:
        peer = self._world.members[number].peer
        if peer is None:
            return
        if peer.paused:
            peer.backlog.append((act, (peer, *arguments)))
        else:
            act(peer, *arguments)

    def change(self, peer: WatchedPeer, made_for: LogIndex, change: Change) -> bool:
        """Delivers the request. Returns False, and does nothing, if the change would leave too few disks."""
        following = after_change(peer.engine.state.configurations.in_force, change)
        if isinstance(following, Configuration) and not self._world.has_disks(following):
            return False
        peer.ask_change(made_for, change, partial(self._change_ended, peer.member, made_for, change))
        return True

    def transfer(self, peer: WatchedPeer, to: DirectoryId | None) -> None:
        """Delivers a request for a leadership transfer."""
        peer.ask_transfer(to, partial(self._transfer_ended, peer.member))

    # -- what came of it ----------------------------------------------------------------------------------------------

    def _change_ended(
        self, member: FaultyMember, made_for: LogIndex, change: Change, answer: ChangeStarted | ChangeRejected
    ) -> None:
        self._world.log_event(member.name, f"{change} made for {made_for}: {answer}")
        count = self._world.count
        if isinstance(answer, ChangeRejected):
            count(f"change rejected: {answer.reason.value}")
            return
        match change:
            case AddMember(member=added):
                count("place added" if added.is_empty else "directory added")
            case Promote():
                count("member promoted")
            case RemoveMember(directory_id=directory_id, keep_slot=keep_slot):
                count("leader removed itself" if directory_id == member.directory_id else "member removed")
                if keep_slot:
                    count("place kept empty")
            case RemoveSlot():
                count("place removed")
            case BeginMove():
                count("move begun")
            case Annotate():
                count("annotations changed")

    def _transfer_ended(self, member: FaultyMember, answer: TransferEnded) -> None:
        self._world.log_event(member.name, f"transfer {answer.why.value}")
        self._world.watch.count(f"transfer {answer.why.value}")

    def configured(self, process: WatchedPeer, details: dict[str, object]) -> None:
        """Another configuration is in force at this peer."""
        index = details["index"]
        assert isinstance(index, int), f"{index!r} is no index"
        if index < process.configured_at:
            self._world.watch.count("change rolled back")
        process.configured_at = LogIndex(index)


def _add_slot(number: MemberId) -> Change:
    return AddMember(member=ConfiguredMember(member_id=number, directory_id=EMPTY_SLOT, voter=False))


def _add_learner(member: FaultyMember) -> list[Change]:
    if member.directory_id is None:
        return []
    return [AddMember(member=ConfiguredMember(member_id=member.number, directory_id=member.directory_id, voter=False))]
