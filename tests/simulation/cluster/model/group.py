"""A model of a Raft group whose log holds only configurations: elections, replication, catching up and commitment.

The core's `after_change` computes each configuration. The rules for accepting a change restate core/membership.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.effects import ChangeRejected, ChangeRejection, ChangeStarted, TransferEnd, TransferEnded
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.events import Change, Promote, RemoveMember
from raft_actors.core.membership import after_change
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Term
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.protocol.entries import encode_genesis
from tests.simulation.cluster.ray import Machine, SimulatedRay

SILENT_S = 0.6
"""The shortest election timeout."""
COMMIT_INDEX = 1_000_000
"""The commit index before the first empty entry, and the lag of a member that has not caught up."""


class Log(NamedTuple):
    """The end of a log: the term of its last entry, and its last configuration with that configuration's index."""

    term: int
    at: int
    configuration: Configuration


@dataclass(eq=False)
class Directory:
    member_id: MemberId
    directory_id: DirectoryId
    machine: Machine
    group: Group | None = None
    log: Log | None = None
    """`group` and `log` are None while the directory is empty."""
    has_caught_up: bool = False
    caught_up_s: float = -math.inf
    """When the directory got the leader's snapshot, which its server then restores."""
    extra_entries: int = 0
    """Makes the log look longer or shorter than that of the member's other directory."""
    outage_s: tuple[float, float] = (-math.inf, -math.inf)
    """When its member last stopped running, and when the member ran again."""
    doomed_until_s: float = -math.inf
    """The last time at which the directory was on a draining node, or on no node that Ray lists."""
    entries: int = 0
    """How many of the group's empty entries the directory holds."""
    wrote_s: float = -math.inf
    """When the directory last stored such an entry."""
    snapshot: tuple[int, float] = (0, -math.inf)
    """The index of the last snapshot that was written and read back, and when that happened."""
    failure: str | None = None
    """Why its member has failed permanently: "damaged", or a cause that is no fault of the disk."""
    failed_s: float = math.inf
    is_retired: bool = False
    """Whether the keeper has removed the directory because of its disk."""

    @property
    def exists(self) -> bool:
        return self.machine.disk.get(self.member_id) is self


class Group:
    def __init__(self, ray: SimulatedRay, genesis: Genesis, directories: Mapping[DirectoryId, Directory]) -> None:
        """`directories` holds all directories of the world."""
        self._ray, self._world, self._random, self.directories = ray, ray.world, ray.world.rng, directories
        self.genesis, self.cluster_id, self.record = genesis, genesis.cluster_id, encode_genesis(genesis)
        self._first = self.committed = Log(0, 0, genesis.configuration)
        self.running: dict[DirectoryId, Directory] = {}
        """The directories of this group whose members run."""
        self.leader: Directory | None = None
        self.catch_up_s = self._random.choice((0.1, 1.0, 5.0))
        self._term = self._last_index = 0
        self._entries = self._committed_entries = 0
        """How many empty entries leaders have appended for a snapshot, and how many of those are committed."""
        self._listed_s: dict[DirectoryId, float] = {}
        """Since when the leader has been sending to each member."""
        self._heard: set[DirectoryId] = set()
        self._due: set[object] = set()
        ray.watchers.insert(0, self._update)  # the other watchers read the group

    def bootstrap(self, directory: Directory) -> None:
        directory.group, directory.log, directory.has_caught_up = self, self._first, True

    def annotate(self, annotations: Annotations) -> None:
        """Commits these annotations at once, to set up a world."""
        configuration = replace(self.in_force.configuration, annotations=annotations.as_change().annotations)
        self._last_index += 1
        self.committed = Log(self._term, self._last_index, configuration)
        for member in configuration.served():
            if (directory := self.directories[member.directory_id]).group is self:
                directory.log = self.committed

    @property
    def in_force(self) -> Log:
        """The leader's log; without a leader, the committed log."""
        return self.committed if self.leader is None or self.leader.log is None else self.leader.log

    @property
    def has_quorum(self) -> bool:
        """Whether there is a leader, or the running members can elect one."""
        return self.leader is not None or any(map(self._can_win, self.running.values()))

    @property
    def is_confirmed(self) -> bool:
        """Whether there is a leader that has committed an entry of its term, and so can answer a read."""
        return self.leader is not None and self.committed.term == self._term

    # -- what a leader answers ----------------------------------------------------------------------------------------

    def view(self) -> Membership:
        assert self.leader is not None
        log = self.in_force
        return Membership(
            leader=self.leader.member_id,
            term=Term(self._term),
            index=LogIndex(log.at),
            committed=log.at == self.committed.at,
            commit_index=LogIndex(COMMIT_INDEX + self._committed_entries),
            members=tuple(map(self._progress, log.configuration.members)),
            moves=log.configuration.moves,
            annotations=log.configuration.annotations,
        )

    def change(self, asked: Directory | None, made_for: int, change: Change) -> ChangeStarted | ChangeRejected:
        following = self._judge(asked, made_for, change)
        if isinstance(following, ChangeRejection):
            return ChangeRejected(question_id=0, reason=following, leader=None)
        assert asked is not None
        self._last_index += 1
        asked.log = Log(self._term, self._last_index, following)
        now_s, served = self._world.now_s, following.served()
        self._listed_s = {member.directory_id: self._listed_s.get(member.directory_id, now_s) for member in served}
        self._heard &= self._listed_s.keys()
        slots = " ".join(f"{e.member_id}{'v' if e.voter else '_' if e.is_empty else 'l'}" for e in following.members)
        moves = [tuple(move) for move in following.moves]
        self._world.trace(f"  {type(change).__name__} is appended: {slots} {moves} {following.annotations.decode()}")
        self._ray.changed()
        return ChangeStarted(question_id=0, index=LogIndex(self._last_index), term=Term(self._term))

    def transfer(self, asked: Directory | None, to: DirectoryId | None) -> TransferEnded:
        target = self.running.get(to) if to and self.in_force.configuration.is_voter(to) else None
        if asked is None or asked is not self.leader or target is None:
            return TransferEnded(question_id=0, done=False, why=TransferEnd.NOT_LEADER)
        target.log = asked.log
        self._lead(target)
        self._ray.changed()
        return TransferEnded(question_id=0, done=True, why=TransferEnd.MOVED)

    def renew_snapshot(self, asked: Directory, after: int) -> bool:
        if asked is self.leader and asked.snapshot[0] <= after:
            self._entries = max(self._entries, after - COMMIT_INDEX + 1)
            self._once(self.catch_up_s, self._write_snapshot, asked)
            self._ray.changed()
        return asked.snapshot[0] > after

    def _write_snapshot(self, directory: Directory) -> None:
        if directory.directory_id in self.running:
            directory.snapshot = COMMIT_INDEX + min(directory.entries, self._committed_entries), self._world.now_s

    def _judge(self, asked: Directory | None, made_for: int, change: Change) -> Configuration | ChangeRejection:
        if asked is None or asked is not self.leader:
            return ChangeRejection.NOT_LEADER
        if made_for != self.in_force.at:
            return ChangeRejection.OTHER_CONFIGURATION
        if self.in_force is not self.committed:
            return ChangeRejection.CHANGE_NOT_COMMITTED
        following = after_change(self.in_force.configuration, change)
        if isinstance(following, ChangeRejection):
            return following
        if isinstance(change, Promote):
            is_ready = self._answers(change.directory_id) and self.directories[change.directory_id].has_caught_up
            return following if is_ready else ChangeRejection.LAGS
        if isinstance(change, RemoveMember) and not _is_majority(following, filter(self._answers, self._heard)):
            return ChangeRejection.WOULD_STALL
        return following

    def _answers(self, directory_id: DirectoryId) -> bool:
        return directory_id in self._heard and self._silent_s(directory_id) < SILENT_S

    def _silent_s(self, directory_id: DirectoryId) -> float:
        since_s = self._listed_s[directory_id]
        if directory_id in self._heard:
            since_s = self._world.now_s if directory_id in self.running else self.directories[directory_id].outage_s[0]
        return self._world.now_s - since_s

    def _progress(self, member: Member) -> MemberView:
        directory = None if member.is_empty else self.directories[member.directory_id]
        has_answered = member.directory_id in self._heard
        is_known = directory is not None and has_answered and directory.has_caught_up
        lag = max(0, self._committed_entries - directory.entries) if directory and is_known else COMMIT_INDEX
        return MemberView(
            member_id=member.member_id,
            directory_id=None if directory is None else directory.directory_id,
            voter=member.voter,
            lag=None if directory is None else lag,
            silent_ms=None if directory is None else int(1000 * self._silent_s(member.directory_id)),
            has_answered=has_answered,
            is_promotable=not member.voter and is_known and self._answers(member.directory_id),
        )

    # -- what the members do by themselves ----------------------------------------------------------------------------

    def _update(self) -> None:
        now_s = self._world.now_s
        peers = (actor.peer for actor in self._ray.actors.values() if actor.peer and actor.answers)
        answering = (peer.directory for peer in peers if peer.takes_part)
        opened = {each.directory_id: each for each in answering if each.group in (None, self)}
        before, self.running = self.running, {key: each for key, each in opened.items() if each.log is not None}
        for key in before.keys() ^ self.running.keys():
            directory = self.directories[key]
            directory.outage_s = (directory.outage_s[0], now_s) if key in self.running else (now_s, math.inf)
        leader, log = self.leader, self.in_force
        if leader is not None:
            is_removed = log is self.committed and not log.configuration.is_voter(leader.directory_id)
            if (
                is_removed
                or leader.directory_id not in self.running
                or not _is_majority(log.configuration, self.running)
            ):
                self.leader = None
        if self.leader is None:
            if self.has_quorum:
                self._once(self._random.uniform(SILENT_S, 2 * SILENT_S), self.elect)
            return
        for directory in filter(None, map(opened.get, self._listed_s)):
            if directory.log is None:
                self._once(0.3, self._invite, directory)
            elif not directory.has_caught_up:
                self._once(self.catch_up_s, self._catch_up, directory)
            lacks_entry = min(directory.entries, self._committed_entries) < self._entries
            is_behind = directory.has_caught_up and (
                directory.log is not log or log is not self.committed or lacks_entry
            )
            if is_behind or (directory.log is not None and directory.directory_id not in self._heard):
                self._once(self._random.uniform(0.5, 3) if self._ray.is_call_late() else 0.005, self._send)

    def _once(self, delay_s: float, event: Callable[..., None], *arguments: Directory) -> None:
        """Schedules the event unless it is scheduled already."""

        def happen() -> None:
            self._due.remove((event, arguments))
            event(*arguments)

        if (event, arguments) not in self._due:
            self._due.add((event, arguments))
            self._ray.after(delay_s, happen)

    def _can_win(self, candidate: Directory) -> bool:
        log = candidate.log
        assert log is not None
        is_removal_open = log.at > self.committed.at and self.committed.configuration.is_voter(candidate.directory_id)
        votes = (key for key, each in self.running.items() if each.log is not None and each.log[:2] <= log[:2])
        may_campaign = log.configuration.is_voter(candidate.directory_id) or is_removal_open
        return may_campaign and _is_majority(log.configuration, votes)

    def elect(self) -> None:
        if self.leader is None and (winners := list(filter(self._can_win, self.running.values()))):
            self._lead(self._random.choice(winners))

    def _lead(self, leader: Directory) -> None:
        assert leader.log is not None
        assert leader.log.at >= self.committed.at, "the model has elected a member that lacks a committed entry"
        self._term += 1
        self.leader, leader.log = leader, leader.log._replace(term=self._term)
        self._listed_s = {member.directory_id: self._world.now_s for member in leader.log.configuration.served()}
        self._heard = {leader.directory_id} & self._listed_s.keys()
        self._world.trace(f"  member {leader.member_id} leads")

    def _invite(self, directory: Directory) -> None:
        actor = self._ray.actors.get(directory.member_id)
        peer = actor.peer if actor and actor.answers else None
        if directory.group is None and peer and peer.directory is directory and peer.takes_part:
            directory.group, directory.log = self, self._first

    def _catch_up(self, directory: Directory) -> None:
        directory.has_caught_up = directory.directory_id in self.running and directory.directory_id in self._listed_s
        directory.caught_up_s = self._world.now_s

    def _send(self) -> None:
        if self.leader is None:
            return
        log, reached = self.in_force, self.running.keys() & self._listed_s.keys()
        self._heard |= reached
        holders = [key for key in reached if self.running[key].has_caught_up]
        for key in holders:
            holder = self.running[key]
            holder.log = log
            if holder.entries < self._entries:
                holder.entries, holder.wrote_s = self._entries, self._world.now_s
        if _is_majority(log.configuration, holders):
            self.committed, self._committed_entries = log, self._entries


def _is_majority(configuration: Configuration, directories: Iterable[DirectoryId]) -> bool:
    return 2 * sum(map(configuration.is_voter, directories)) > len(configuration.voters())
