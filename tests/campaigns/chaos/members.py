"""Chooses the target of the next chaos fault from the current status of a group's members."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.errors import RaftActorsError
from tests.support.cluster.three_nodes import RACKS

LAG_MAX: Final = 50
"""The lag in entries that counts as up to date. Under load, a follower is always slightly behind."""


class NotNow(Exception):
    """The fault has no suitable target now, and should be tried later."""


class Members:
    """The members of one group, as targets of faults."""

    def __init__(self, group: str, size: int, rng: Random) -> None:
        self.group = group
        self.members = range(size)
        self.rng = rng
        self.hit: set[int] = set()
        """Members that a lasting fault of processes or disks has hit."""

    def shuffled[T](self, things: Sequence[T]) -> list[T]:
        """Returns the items in random order."""
        return self.rng.sample(list(things), len(things))

    # -- whom ---------------------------------------------------------------------------------------------------------

    def leader(self, *, unharmed: bool = False) -> int:
        """Returns the leader with the highest term. Raises `NotNow`."""
        leads = [row for row in self._unharmed() if row.role == "leader"] if unharmed else self._leaders()
        if not leads:
            raise NotNow("nobody leads who may be hit")
        return max(leads, key=lambda row: row.term).id

    def follower(self, *, unharmed: bool = False) -> int:
        """Returns a random follower. Raises `NotNow`."""
        leads = self.leader()
        rows = self._unharmed() if unharmed else self._running()
        return self._any([row for row in rows if row.id != leads])

    def target(self) -> int:
        """Returns a random member whose peer and server run. Raises `NotNow`."""
        return self._any(self._unharmed())

    def all_unharmed(self) -> list[int]:
        """Returns all members whose peer and server run. Raises `NotNow` unless they are a quorum."""
        found = [row.id for row in self._unharmed()]
        if len(found) <= len(self.members) // 2:
            raise NotNow("too few are there")
        return found

    def is_whole(self) -> bool:
        """Whether all members are up-to-date voters, and none is under a fault."""
        try:
            return bool(self._whole())
        except NotNow, RaftActorsError:
            return False

    # -- inside -------------------------------------------------------------------------------------------------------

    def _statuses(self) -> tuple[MemberStatus, ...]:
        return kv.status(self.group).members

    def _running(self) -> list[MemberStatus]:
        return [row for row in self._statuses() if row.state == "running"]

    def _leaders(self) -> list[MemberStatus]:
        return [row for row in self._running() if row.role == "leader"]

    def _unharmed(self) -> list[MemberStatus]:
        return [row for row in self._running() if row.server_pid is not None and row.id not in self.hit]

    def _any(self, rows: Sequence[MemberStatus]) -> int:
        if not rows:
            raise NotNow("nobody is there to be hit")
        return self.rng.choice(rows).id

    def _whole(self) -> list[MemberStatus]:
        rows = self._unharmed()
        ends = [row.last_applied or 0 for row in rows]
        if len(rows) < len(self.members) or max(ends) - min(ends) > LAG_MAX or not all(row.voter for row in rows):
            raise NotNow("a member is away, or behind")
        return rows


def rack_of(member: int) -> str:
    """Returns the label of the member's node."""
    return RACKS[member % len(RACKS)]
