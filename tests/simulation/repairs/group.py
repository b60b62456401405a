"""A model of a Raft group whose log holds only configurations: elections, replication, catching up and commitment.

The core's `after_change` computes each configuration. The rules for accepting a change restate core/membership.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from raft_actors.core.effects import ChangeRejected, ChangeRejection, ChangeStarted, TransferEnd, TransferEnded
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.events import Change, Promote, RemoveMember
from raft_actors.core.membership import after_change
from raft_actors.core.types import DirectoryId, LogIndex, Term
from raft_actors.peer.membership import MemberLine, Membership
from raft_actors.protocol.entries import cluster_id_of, encode_genesis
from tests.simulation.repairs.cluster import Cluster, Directory, Log

SILENT_S = 0.6
"""The shortest election timeout."""
FAR_BEHIND = 1_000_000
"""The lag of a member that has not caught up."""


class Group:
    def __init__(self, cluster: Cluster, directories: list[Directory]) -> None:
        self._cluster, self._random = cluster, cluster.random
        lines = tuple(Member(member_id=d.member_id, directory_id=d.directory_id, voter=True) for d in directories)
        configuration = Configuration(members=lines)
        cluster_id = cluster_id_of("g", lines, b"")
        genesis = Genesis(cluster_id=cluster_id, group="g", configuration=configuration, settings=b"")
        self.record = encode_genesis(genesis)
        self._first = self.committed = Log(0, 0, configuration)
        for directory in directories:
            directory.log, directory.has_caught_up = self._first, True
        self.directories = {each.directory_id: each for each in directories}
        """Every directory that a member has ever opened."""
        self.running = dict(self.directories)
        """The directories of the members that run and have accepted an invitation."""
        self.leader: Directory | None = None
        self.catch_up_s = self._random.choice((0.1, 1.0, 5.0))
        self.slow_commits = 0.0
        """The probability that replication takes seconds."""
        self._term = self._last_index = 0
        self._listed_s: dict[DirectoryId, float] = {}
        """Since when the leader has been sending to each member."""
        self._heard: set[DirectoryId] = set()
        self._due: set[object] = set()
        cluster.watchers.append(self._update)
        self._lead(self._random.choice(directories))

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
            commit_index=LogIndex(FAR_BEHIND),
            lines=tuple(map(self._line, log.configuration.members)),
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
        now_s, served = self._cluster.now_s, following.served()
        self._listed_s = {line.directory_id: self._listed_s.get(line.directory_id, now_s) for line in served}
        self._heard &= self._listed_s.keys()
        slots = " ".join(f"{e.member_id}{'v' if e.voter else '_' if e.is_empty else 'l'}" for e in following.members)
        moves = [tuple(move) for move in following.moves]
        self._cluster.log(f"  {type(change).__name__} is appended: {slots} {moves} {following.annotations.decode()}")
        self._cluster.settle()
        return ChangeStarted(question_id=0, index=LogIndex(self._last_index), term=Term(self._term))

    def transfer(self, asked: Directory | None, to: DirectoryId | None) -> TransferEnded:
        target = self.running.get(to) if to and self.in_force.configuration.is_voter(to) else None
        if asked is None or asked is not self.leader or target is None:
            return TransferEnded(question_id=0, done=False, why=TransferEnd.NOT_LEADER)
        target.log = asked.log
        self._lead(target)
        self._cluster.settle()
        return TransferEnded(question_id=0, done=True, why=TransferEnd.MOVED)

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
            since_s = (
                self._cluster.now_s if directory_id in self.running else self.directories[directory_id].outage_s[0]
            )
        return self._cluster.now_s - since_s

    def _line(self, line: Member) -> MemberLine:
        directory = None if line.is_empty else self.directories[line.directory_id]
        has_answered = line.directory_id in self._heard
        return MemberLine(
            member_id=line.member_id,
            directory_id=None if directory is None else directory.directory_id,
            voter=line.voter,
            lag=None if directory is None else 0 if has_answered and directory.has_caught_up else FAR_BEHIND,
            silent_ms=None if directory is None else int(1000 * self._silent_s(line.directory_id)),
            has_answered=has_answered,
        )

    # -- what the members do by themselves ----------------------------------------------------------------------------

    def _update(self) -> None:
        now_s = self._cluster.now_s
        opened = {
            a.directory.directory_id: a.directory for a in self._cluster.actors.values() if a.directory and a.answers
        }
        self.directories |= opened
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
                self._once(self._random.uniform(SILENT_S, 2 * SILENT_S), self._elect)
            return
        for directory in filter(None, map(opened.get, self._listed_s)):
            if directory.log is None:
                self._once(0.3, self._invite, directory)
            elif not directory.has_caught_up:
                self._once(self.catch_up_s, self._catch_up, directory)
            is_behind = directory.has_caught_up and (directory.log is not log or log is not self.committed)
            if is_behind or (directory.log is not None and directory.directory_id not in self._heard):
                self._once(
                    self._random.uniform(0.5, 3) if self._random.random() < self.slow_commits else 0.005, self._send
                )

    def _once(self, delay_s: float, event: Callable[..., None], *arguments: Directory) -> None:
        """Schedules the event unless it is scheduled already."""

        def happen() -> None:
            self._due.remove((event, arguments))
            event(*arguments)

        if (event, arguments) not in self._due:
            self._due.add((event, arguments))
            self._cluster.after(delay_s, happen)

    def _can_win(self, candidate: Directory) -> bool:
        log = candidate.log
        assert log is not None
        is_removal_open = log.at > self.committed.at and self.committed.configuration.is_voter(candidate.directory_id)
        votes = (key for key, each in self.running.items() if each.log is not None and each.log[:2] <= log[:2])
        may_campaign = log.configuration.is_voter(candidate.directory_id) or is_removal_open
        return may_campaign and _is_majority(log.configuration, votes)

    def _elect(self) -> None:
        if self.leader is None and (winners := list(filter(self._can_win, self.running.values()))):
            self._lead(self._random.choice(winners))

    def _lead(self, leader: Directory) -> None:
        assert leader.log is not None
        assert leader.log.at >= self.committed.at, "the model has elected a member that lacks a committed entry"
        self._term += 1
        self.leader, leader.log = leader, leader.log._replace(term=self._term)
        self._listed_s = {line.directory_id: self._cluster.now_s for line in leader.log.configuration.served()}
        self._heard = {leader.directory_id} & self._listed_s.keys()
        self._cluster.log(f"  member {leader.member_id} leads")

    def _invite(self, directory: Directory) -> None:
        if any(actor.directory is directory and actor.answers for actor in self._cluster.actors.values()):
            directory.log = self._first

    def _catch_up(self, directory: Directory) -> None:
        directory.has_caught_up = directory.directory_id in self.running and directory.directory_id in self._listed_s

    def _send(self) -> None:
        if self.leader is None:
            return
        log, reached = self.in_force, self.running.keys() & self._listed_s.keys()
        self._heard |= reached
        holders = [key for key in reached if self.running[key].has_caught_up]
        for key in holders:
            self.running[key].log = log
        if _is_majority(log.configuration, holders):
            self.committed = log


def _is_majority(configuration: Configuration, directories: Iterable[DirectoryId]) -> bool:
    return 2 * sum(map(configuration.is_voter, directories)) > len(configuration.voters())
