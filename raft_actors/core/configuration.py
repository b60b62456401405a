"""The history of the group's membership, as one peer's log records it; and the size of a majority.

Configuration entries list the members. The newest in the log is in force, committed or not (dissertation §4.1).
persistence.py updates the history as the log changes; elections and replication read it to find the voters. A voter is
identified by the id of its data directory.
"""

from __future__ import annotations

from collections.abc import Iterable

from raft_actors.core.entries import Configuration, Entry, Member
from raft_actors.core.types import DirectoryId, LogIndex, MemberId


class Configurations:
    """Every configuration of the log, oldest first; the first is the genesis (index 0) or a snapshot's.

    "A server always uses the latest configuration in its log, regardless of whether the entry is committed"
    (dissertation §4.1). So an append puts one in force and a truncation takes it back.
    """

    __slots__ = ("_history",)

    def __init__(self, base_index: LogIndex, base: Configuration) -> None:
        self._history: list[tuple[LogIndex, Configuration]] = [(base_index, base)]

    @property
    def in_force(self) -> Configuration:
        """The newest configuration."""
        return self._history[-1][1]

    @property
    def in_force_index(self) -> LogIndex:
        """Index of the entry that carries the configuration in force."""
        return self._history[-1][0]

    def uncommitted(self, commit_index: LogIndex) -> int:
        """Returns the number of configurations above the commit index."""
        return sum(index > commit_index for index, _ in self._history)

    @property
    def before(self) -> Configuration | None:
        """The previous configuration, or None."""
        return self._history[-2][1] if len(self._history) > 1 else None

    def at(self, index: LogIndex) -> tuple[LogIndex, Configuration]:
        """Returns the configuration in force at `index` (not below the log's base), with its own index."""
        return next(each for each in reversed(self._history) if each[0] <= index)

    def appended(self, entries: Iterable[Entry]) -> bool:
        """Take note of appended entries. True when another configuration is in force now."""
        changed = False
        for entry in entries:
            if isinstance(entry.payload, Configuration):
                assert entry.index > self.in_force_index, f"configuration at {entry.index} is not the newest"
                self._history.append((entry.index, entry.payload))
                changed = True
        return changed

    def truncated(self, from_index: LogIndex) -> bool:
        """Take note that entries from `from_index` on are gone. True when another configuration is in force now."""
        changed = False
        while self._history[-1][0] >= from_index:
            self._history.pop()
            assert self._history, "the base configuration was truncated: committed entries were lost"
            changed = True
        return changed

    def compacted(self, to: LogIndex) -> None:
        """Forget the configurations older than the one in force at `to`, the log's new, committed base."""
        while len(self._history) > 1 and self._history[1][0] <= to:
            del self._history[0]

    def reset(self, base_index: LogIndex, base: Configuration) -> bool:
        """Replace the history with a snapshot's configuration. True if the configuration in force changes."""
        changed = base != self.in_force
        self._history = [(base_index, base)]
        return changed

    def may_campaign(self, directory_id: DirectoryId, commit_index: LogIndex) -> bool:
        """Whether the peer on this directory may ask for votes.

        A voter in force may. So may a voter that the newest configuration removed, until the removal is known to be
        committed (dissertation §4.2.2): with two members, it may hold the only replica of the entry that removes it,
        and no other peer could ever be elected. It then does not count its own vote. A peer that never was a voter
        under its present directory never campaigns, which is why requests from any sender may be obeyed.
        """
        if self.in_force.is_voter(directory_id):
            return True
        before = self.before
        return before is not None and before.is_voter(directory_id) and self.in_force_index > commit_index

    def others(self, member_id: MemberId) -> tuple[Member, ...]:
        """Returns the members in force, except `member_id` and empty slots."""
        return tuple(member for member in self.in_force.served() if member.member_id != member_id)


def majority(voter_count: int) -> int:
    """How many of `voter_count` voters make a majority: more than half (Raft §5.2).

    Two majorities of one set share a member, for even sizes too. Two halves would not.
    """
    assert voter_count > 0, "no majority: the configuration in force has no voter"
    return voter_count // 2 + 1
