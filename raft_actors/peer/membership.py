"""Two duties of a leader: reporting the group's members with their lag, and inviting newly added members.

`Membership` is the report, from which callers and the keeper (the supervising actor) plan changes. To invite a member,
the leader sends it the *genesis*, the log's first record, which holds the cluster id.

A newly added directory holds nothing, not even the cluster id; its peer is `uninitialised` and obeys no leader. The
leader that added it may crash before inviting it, so *every* leader invites each listed member that does not answer.
The invitation names a directory id; any other directory ignores it, as does a peer already in the group. By accepting,
the directory becomes a member with an empty log, and gets all further data from leaders. Like every member, it counts
only where a configuration says so.

`well_formed` is here too. It validates a question that another process sends to the leader, such as a change of
members.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Protocol

from raft_actors.core.entries import Configuration, Member, Move
from raft_actors.core.events import AddMember, BeginMove, ChangeRequested, Question, RemoveSlot
from raft_actors.core.promotion import is_promotable
from raft_actors.core.state import State
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Term
from raft_actors.errors import ConfigError
from raft_actors.protocol.codec import Codec

DOWN_MS: Final = 2_000
"""Silence towards the leader after which a member counts as down."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """One member, or an empty slot, as the leader sees it."""

    member_id: MemberId
    directory_id: DirectoryId | None
    """None: the slot is empty."""
    voter: bool
    lag: int | None
    """Number of committed entries that the member is not known to hold; None for an empty slot."""
    silent_ms: int | None
    """Time since the member last answered, counted from the leader's election at the earliest; None if empty."""
    has_answered: bool
    """Whether the member has answered this leader since the election."""
    is_promotable: bool = False
    """Whether the member is a learner that the leader would promote now."""

    @property
    def is_down(self) -> bool:
        return self.silent_ms is None or self.silent_ms >= DOWN_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """A leader's view of the members. A majority confirmed the leadership just before, as for a linearizable read."""

    leader: MemberId
    term: Term
    index: LogIndex
    """Index of the configuration in force: a change names it, so that a late duplicate is rejected."""
    committed: bool
    """Whether that configuration is committed; until then the leader accepts no other change."""
    commit_index: LogIndex
    members: tuple[MemberView, ...]
    moves: tuple[Move, ...] = ()
    annotations: bytes = b""
    """`moves` and `annotations` are those of the configuration."""
    in_doubt: bool = False
    """Whether the leader serves no requests, because the members' results differ and no majority agrees."""

    @property
    def size(self) -> int:
        """The number of members that the group should have. The two slots of a move count as one."""
        return len(self.members) - len(self.moves)

    def member(self, member_id: int) -> MemberView | None:
        """Returns the member in this slot, or None."""
        return next((member for member in self.members if member.member_id == member_id), None)


def membership_of(state: State, now_ms: int, *, in_doubt: bool = False) -> Membership | None:
    """Returns this leader's view of the membership; None if this peer does not lead."""
    leading, configurations = state.leading, state.configurations
    if leading is None:
        return None

    def progress_of(directory_id: DirectoryId) -> tuple[int, int, bool]:
        """Returns the member's `lag`, `silent_ms` and `has_answered`."""
        progress = leading.progress.get(directory_id)
        if progress is None:  # ourselves
            return max(0, state.commit_index - state.durable_index), 0, True
        lag = max(0, state.commit_index - progress.match_index)
        return lag, now_ms - progress.last_answer_ms, progress.has_answered

    members = []
    for member in configurations.in_force.members:
        lag, silent_ms, has_answered = (None, None, False) if member.is_empty else progress_of(member.directory_id)
        progress = leading.progress.get(member.directory_id)
        members.append(
            MemberView(
                member_id=member.member_id,
                directory_id=None if member.is_empty else member.directory_id,
                voter=member.voter,
                lag=lag,
                silent_ms=silent_ms,
                has_answered=has_answered,
                is_promotable=not member.voter and progress is not None and is_promotable(state, progress, now_ms),
            )
        )
    return Membership(
        leader=state.member_id,
        term=state.current_term,
        index=configurations.in_force_index,
        committed=configurations.in_force_index <= state.commit_index,
        commit_index=state.commit_index,
        members=tuple(members),
        moves=configurations.in_force.moves,
        annotations=configurations.in_force.annotations,
        in_doubt=in_doubt,
    )


def standing_in(configuration: Configuration, directory_id: DirectoryId) -> str:
    """Returns the directory's status in the configuration: "voter", "learner" or "not listed"."""
    member = configuration.find_directory(directory_id)
    return "not listed" if member is None else "voter" if member.voter else "learner"


def changed_slots(before: Configuration, after: Configuration) -> Iterator[dict[str, object]]:
    """Yields each changed slot, with what it `was` and `is`: "voter", "learner", "empty", or None if unlisted."""
    was, now = (
        {each.member_id: "empty" if each.is_empty else "voter" if each.voter else "learner" for each in listed.members}
        for listed in (before, after)
    )
    for slot in sorted(was.keys() | now.keys()):
        if was.get(slot) != now.get(slot):
            yield {"slot": slot, "was": was.get(slot), "is": now.get(slot)}


MEMBER_ID_MAX = 9999
"""Actor names have four digits for the member id."""


_QUESTION: Final[Codec[Question]] = Codec(Question, version=1)
"""Checks every field of every question by its annotation. These bytes never leave the process."""


def well_formed(question: Question) -> Question:
    """Returns a validated copy made of plain values, because the core trusts its input. Raises `ConfigError`."""
    try:
        copy = _QUESTION.decode(_QUESTION.encode(question))
    except (AttributeError, KeyError, OverflowError, TypeError, ValueError) as rejection:
        raise _no_question(question) from rejection
    match copy:
        case ChangeRequested(
            change=AddMember(member=Member(member_id=member_id))
            | RemoveSlot(member_id=member_id)
            | BeginMove(target=member_id)
        ) if member_id > MEMBER_ID_MAX:
            raise _no_question(question)
    return copy


def _no_question(question: object) -> ConfigError:
    return ConfigError(f"{question!r} is not a membership request: use kv.membership")


SILENT_MS: Final = 300
"""Two lost heartbeats. A member that is silent for longer may be uninitialised, and so unable to answer."""
INTERVAL_MS: Final = 1000
"""Time between two invitations to a member. At most one is in flight, because the member may be down for days."""


class InvitationPorts(Protocol):
    """The ports that invitations need."""

    def invite(self, to: MemberId, directory_id: DirectoryId) -> None:
        """Send the genesis record to member `to`, for this directory; `Invitations.ended(to)` follows once."""


class Invitations:
    """The invitations of a leader. A follower sends none."""

    def __init__(self, state: State, ports: InvitationPorts) -> None:
        self._state = state
        self._ports = ports
        self._under_way: dict[MemberId, DirectoryId] = {}
        """The directory being invited, by slot. A call to a replaced directory may never end if its process is
        stopped; that call does not block inviting the replacement."""
        self._invited_ms: dict[MemberId, int] = {}
        """When each member was last invited."""

    def poll(self, now_ms: int) -> None:
        """Invite the silent members that are due. The engine calls this on every tick."""
        leading = self._state.leading
        if leading is None:
            self._invited_ms.clear()
            return
        for progress in leading.progress.values():
            member_id = progress.member_id
            # A member that has never been invited is due at once.
            due = now_ms - self._invited_ms.get(member_id, now_ms - INTERVAL_MS) >= INTERVAL_MS
            silent = now_ms - progress.last_answer_ms >= SILENT_MS
            if silent and due and self._under_way.get(member_id) != progress.directory_id:
                self._invited_ms[member_id] = now_ms
                self._under_way[member_id] = progress.directory_id
                self._ports.invite(member_id, progress.directory_id)

    def ended(self, member_id: MemberId) -> None:
        """Record that the call ended, whatever its outcome. A member that accepted answers the leader from now on."""
        self._under_way.pop(member_id, None)
