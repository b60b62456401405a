"""Which members have room for an entry (docs/internals/adr/0030).

Room decides only whether a leader appends a proposal, and whether a follower takes new entries. Raft lets both refuse
at any time, so a wrong report costs a refusal or a delay, never an entry. The shell measures this member's room
(raft_actors/peer/capacity.py); followers report theirs in their replies. None stands for more than could be in flight.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft_actors.core.configuration import majority
from raft_actors.core.entries import Entry, Noop
from raft_actors.core.progress import Progress
from raft_actors.core.state import Leading, State
from raft_actors.core.types import LogIndex, Room, WriteClass


def takes(state: State, room: Room | None, entries: Sequence[Entry]) -> bool:
    """Whether a member with this room takes these entries, which follow an entry of our log.

    The empty entry that opens a term always passes: a new leader serves no read until it is committed.
    """
    if room is None or sum(entry.size_bytes for entry in entries) <= room.urgent_bytes:
        return True
    first = entries[0]
    opens_term = isinstance(first.payload, Noop) and state.log.term_at(LogIndex(first.index - 1)) != first.term
    return opens_term and len(entries) == 1


def has_room(state: State, write_class: WriteClass, size_bytes: int) -> bool:
    """Whether this member has room for an entry of this class and size."""
    return state.room is None or size_bytes <= state.room.bytes_for(write_class)


def voters_with_room(
    state: State, leading: Leading, write_class: WriteClass, size_bytes: int, now_ms: int
) -> list[Progress]:
    """Returns the other voters that answered lately and have room for such an entry. A silent one commits nothing."""
    return [
        progress
        for progress in _other_voters(state, leading)
        if now_ms - progress.last_answer_ms <= state.settings.check_quorum_ms
        and _fits(state, progress, write_class, size_bytes)
    ]


def shortage(state: State, leading: Leading, write_class: WriteClass, size_bytes: int, now_ms: int) -> list[Room]:
    """Returns the rooms that are too small for such an entry, if they leave no majority for it; else nothing."""
    if state.room is None and all(progress.room is None for progress in leading.progress.values()):
        return []
    configuration = state.configurations.in_force
    ours_fits = has_room(state, write_class, size_bytes)
    count = len(voters_with_room(state, leading, write_class, size_bytes, now_ms))
    if ours_fits and configuration.is_voter(state.directory_id):
        count += 1
    if count >= majority(len(configuration.voters())):
        return []
    rooms = [each.room for each in _other_voters(state, leading) if not _fits(state, each, write_class, size_bytes)]
    return [room for room in (None if ours_fits else state.room, *rooms) if room is not None]


def is_stopped(state: State, leading: Leading, now_ms: int) -> bool:
    """Whether no majority has room for a delete. Renewals may be refused at any moment then."""
    return bool(shortage(state, leading, WriteClass.EXEMPT, 1, now_ms))


def _other_voters(state: State, leading: Leading) -> list[Progress]:
    is_voter = state.configurations.in_force.is_voter
    return [progress for progress in leading.progress.values() if is_voter(progress.directory_id)]


def _fits(state: State, progress: Progress, write_class: WriteClass, size_bytes: int) -> bool:
    """Whether the member has room for such an entry after all those that it has yet to receive."""
    if progress.room is None:
        return True
    held = progress.next_index - 1 if progress.probing else progress.match_index
    return state.log.size_of_last(state.log.last.index - held) + size_bytes <= progress.room.bytes_for(write_class)
