"""Flow control for full disks: checks whether members have the space to store an entry.

replication.py asks before a leader appends a proposal, and following.py before a follower accepts entries. Raft lets
both reject at any time, so a wrong report costs a rejection or a delay, never an entry. Each member measures its own
free space (raft_actors/peer/disk/capacity.py), and followers report theirs in their replies; None means plenty. The
limit depends on the entry's `WriteClass`: deletes and lease renewals may fill a disk further than ordinary writes.
docs/internals/safety.md#full-disks shows why deletes can always free a full disk.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft_actors.core.entries import Entry, Noop
from raft_actors.core.progress import Progress
from raft_actors.core.state import Leading, State
from raft_actors.core.types import FreeSpace, LogIndex, WriteClass


def has_space_for(state: State, free_space: FreeSpace | None, entries: Sequence[Entry]) -> bool:
    """Whether a member with this much free space takes these entries, which follow an entry of our log.

    The empty entry that opens a term always passes: a new leader serves no read until it is committed.
    """
    if free_space is None or sum(entry.size_bytes for entry in entries) <= free_space.urgent_bytes:
        return True
    first = entries[0]
    opens_term = isinstance(first.payload, Noop) and state.log.term_at(LogIndex(first.index - 1)) != first.term
    return opens_term and len(entries) == 1


def has_space(state: State, write_class: WriteClass, size_bytes: int) -> bool:
    """Whether this member has free space for an entry of this class and size."""
    return state.free_space is None or size_bytes <= state.free_space.bytes_for(write_class)


def voters_with_space(
    state: State, leading: Leading, write_class: WriteClass, size_bytes: int, now_ms: int
) -> list[Progress]:
    """Returns the other voters that answered lately and have space for such an entry. A silent voter commits
    nothing."""
    return [
        progress
        for progress in _other_voters(state, leading)
        if now_ms - progress.last_answer_ms <= state.settings.check_quorum_ms
        and _fits(state, progress, write_class, size_bytes)
    ]


def shortage(state: State, leading: Leading, write_class: WriteClass, size_bytes: int, now_ms: int) -> list[FreeSpace]:
    """If no commit quorum has space for such an entry, returns the free space of each member that lacks it; else []."""
    if state.free_space is None and all(progress.free_space is None for progress in leading.progress.values()):
        return []
    configuration = state.configurations.in_force
    ours_fits = has_space(state, write_class, size_bytes)
    count = len(voters_with_space(state, leading, write_class, size_bytes, now_ms))
    if ours_fits and configuration.is_voter(state.directory_id):
        count += 1
    if count >= state.rules.commit_quorum(len(configuration.voters())):
        return []
    reports = [
        each.free_space for each in _other_voters(state, leading) if not _fits(state, each, write_class, size_bytes)
    ]
    return [free_space for free_space in (None if ours_fits else state.free_space, *reports) if free_space is not None]


def is_out_of_space(state: State, leading: Leading, now_ms: int) -> bool:
    """Whether no majority has free space even for a delete. Lease renewals may then be rejected at any moment."""
    return bool(shortage(state, leading, WriteClass.EXEMPT, 1, now_ms))


def _other_voters(state: State, leading: Leading) -> list[Progress]:
    is_voter = state.configurations.in_force.is_voter
    return [progress for progress in leading.progress.values() if is_voter(progress.directory_id)]


def _fits(state: State, progress: Progress, write_class: WriteClass, size_bytes: int) -> bool:
    """Whether the member has free space for such an entry after all those that it has yet to receive."""
    if progress.free_space is None:
        return True
    # How far the member's log reaches: the leader's guess while it probes, and otherwise the confirmed index.
    held = progress.next_index - 1 if progress.probing else progress.match_index
    return state.log.size_of_last(state.log.last.index - held) + size_bytes <= progress.free_space.bytes_for(
        write_class
    )
