"""Membership of the group, changed one member at a time (dissertation §4.1 to §4.3; Raft §6 in its simpler form).

step.py calls this file to compute the next configuration, to decide whether the leader may append it, and to make a
removed leader step down. A configuration gives each slot the id of a data directory (entries.py).

The argument. A configuration entry is in force in each log that holds it, from its append on, until it is truncated
(configuration.py). So members may disagree about it, and two leaders could be elected, or one elected that lacks what
another committed, if two configurations that are in force anywhere *and can still win* had majorities without a common
member. Three rules keep that from happening; each alone is not enough.

1. One voter more or one less (§4.1). Let C and D be the voters of a configuration and of the next. If they differ by
   one voter, any majority of C and any majority of D share a voter: with |D| = |C| + 1, `|C| // 2 + 1 + |D| // 2 + 1`
   exceeds |D|, the number of all voters. A change adds a learner (no voter changes), promotes a learner, or removes
   a member; it cannot name two members. So adjacent configurations are safe, whichever a peer uses.

2. One change at a time. A leader appends a change only when the configuration in force is committed. A majority of that
   configuration then holds it durably, and the winner of a later election has it or a newer one (Leader Completeness,
   §5.4.1: voters reject a candidate whose log ends before theirs). Older configurations can no longer win an election;
   only this configuration and its successors can.

3. An entry of the new term first (Ongaro, raft-dev, 10 July 2015). Rules 1 and 2 do not cover two changes that
   follow the same configuration C. Leader S1 appends D (C plus member 5) in term 1, and no majority gets it. S2, which
   never saw D, is elected in term 2 by C, and appends E (C without member 1).

   D and E are two voters apart: a majority of D and one of E need not meet, and S1, elected once more in term 3 by a
   majority of D, would overwrite what a majority of E committed. So before a leader appends E it must have committed an
   entry of its own term 2. A majority of C then holds that entry, whose term is above D's; every majority of D meets
   that majority (rule 1) in a voter whose log is newer than S1's, and S1 wins nothing with D.

   The no-op of a new term is written when something may be uncommitted, so a quiet leader may have no entry of its term
   yet: it writes one as soon as a change waits, and rejects until it is committed.

By induction over the committed configurations, no schedule has two configurations that can win and do not share a
voter between their majorities. That suffices, because a peer counts everything (votes, replicas, rounds of a read,
check quorum) among the voters of its own configuration in force, by directory.

Stale changes. A change names the index of the configuration it was made for, and is rejected under any other. Ray runs
held calls after a partition heals, so a duplicate of "remove directory D, add D'" could otherwise undo later changes.
The index also rejects a change made for a truncated configuration, unless the replacement has the same index. Then the
directories decide, since a change names directories, never slots alone.

A member that returns with another disk is another voter: the smaller group first removes the old directory, then adds
the new directory. Both at once would change two voters. In between the slot is empty: a member without a directory,
vote or address. An empty slot changes no majority. It records in the log that the slot needs a directory, even if the
process that requested the replacement has since ended. A move in progress and the keeper's annotations are recorded in
the same way, and change no majority either.

Progress. The leader keeps progress for exactly the members of the configuration in force, by directory. At the append
it forgets a removed member and starts a new member from scratch, whatever that slot held before.

Removal. The remaining voters must commit a removal. If too few of them answer, the removal stays in
force but never commits, and the group stalls although the previous configuration could have continued. So the leader
removes a voter only if a majority of the remaining voters (itself included, if it stays) has answered recently. A new
leader has heard from no voter yet, and rejects until enough have answered. That case arises when a leader is replaced
while another voter is dead: leadership moves first, and the successor is asked at once.

Promotion. A voter that lacks half the log stops the group the moment another one is lost: the majority then needs it,
and it cannot follow. So the leader promotes a member only once it has caught up (promotion.py).

The leader's own removal (§4.2.2). The leader stays until the entry is committed, because the others may need it to
replicate the entry. It does not count itself, as the new configuration excludes it. It then broadcasts the commit index
and steps down. It will not campaign: it knows that its removal is committed. If it steps down before the entry is
committed, it may campaign, since it may hold the only log that can win.

A removed follower is not notified: the leader forgets it at the append. It keeps asking for pre-votes and gets none,
because the others hear their leader or have newer logs (§4.2.3).
"""

from __future__ import annotations

from dataclasses import replace
from typing import assert_never

from raft_actors.core.effects import ChangeRejected, ChangeRejection, ChangeStarted, Effect
from raft_actors.core.entries import Configuration, Member, Move, Noop
from raft_actors.core.events import (
    AddMember,
    Annotate,
    BeginMove,
    Change,
    ChangeRequested,
    Promote,
    RemoveMember,
    RemoveSlot,
)
from raft_actors.core.progress import Progress
from raft_actors.core.promotion import is_promotable
from raft_actors.core.replication import append_as_leader, broadcast, send_appends_to_all
from raft_actors.core.roles import become_follower
from raft_actors.core.state import Leading, State
from raft_actors.core.types import EMPTY_SLOT, MemberId

# -- what a change makes of a configuration --------------------------------------------------------------------------


def after_change(configuration: Configuration, change: Change) -> Configuration | ChangeRejection:
    """Returns the next configuration, which differs by at most one member, or the reason to reject the change."""
    match change:
        case AddMember(member=member):  # a slot is taken by one directory at a time
            listed = configuration.find(member.member_id)
            if configuration.find_directory(member.directory_id) is not None:
                return ChangeRejection.ALREADY_MEMBER
            if listed is not None and (not listed.is_empty or member.is_empty):
                return ChangeRejection.ALREADY_MEMBER
            return _with_member(configuration, member, instead_of=listed)
        case Promote(directory_id=directory_id):
            listed = configuration.find_directory(directory_id)
            if listed is None:
                return ChangeRejection.NOT_MEMBER
            if listed.voter:
                return ChangeRejection.ALREADY_VOTER
            return _with_member(configuration, replace(listed, voter=True), instead_of=listed)
        case RemoveMember(directory_id=directory_id, keep_slot=keep_slot):
            listed = configuration.find_directory(directory_id)
            if listed is None:
                return ChangeRejection.NOT_MEMBER
            if configuration.voters() == (listed,):  # without a voter, nothing could be committed again
                return ChangeRejection.LAST_VOTER
            return _with_member(configuration, _empty_slot(listed.member_id) if keep_slot else None, instead_of=listed)
        case RemoveSlot(member_id=member_id):
            listed = configuration.find(member_id)
            if listed is None:
                return ChangeRejection.NOT_MEMBER
            if not listed.is_empty:  # the slot was filled meanwhile: the caller must remove its directory
                return ChangeRejection.ALREADY_MEMBER
            return _with_member(configuration, None, instead_of=listed)
        case BeginMove(source=source, target=target):
            if configuration.find(source) is None:
                return ChangeRejection.NOT_MEMBER
            if configuration.find(target) is not None or any(source in move for move in configuration.moves):
                return ChangeRejection.ALREADY_MEMBER
            larger = _with_member(configuration, _empty_slot(target), instead_of=None)
            return replace(larger, moves=tuple(sorted((*configuration.moves, Move(source, target)))))
        case Annotate(annotations=annotations):
            return replace(configuration, annotations=annotations)
        case _:
            assert_never(change)


def _with_member(configuration: Configuration, new: Member | None, *, instead_of: Member | None) -> Configuration:
    """Add, remove or replace a single member; no change does more (rule 1)."""
    members = [member for member in configuration.members if member != instead_of]
    if new is not None:
        members.append(new)
    ids = {member.member_id for member in members}
    return Configuration(
        members=tuple(sorted(members, key=lambda member: member.member_id)),
        moves=tuple(move for move in configuration.moves if ids.issuperset(move)),
        annotations=configuration.annotations,
    )


def _empty_slot(member_id: MemberId) -> Member:
    return Member(member_id=member_id, directory_id=EMPTY_SLOT, voter=False)


# -- the leader appends a change -------------------------------------------------------------------------------------


def change_membership(state: State, request: ChangeRequested, out: list[Effect]) -> None:
    """Append the configuration that follows, in force from here on (dissertation §4.1), or say why not."""
    leading, question_id = state.leading, request.question_id
    if leading is None:
        out.append(ChangeRejected(question_id=question_id, reason=ChangeRejection.NOT_LEADER, leader=state.leader_hint))
        return
    following = _validate_change(state, leading, request)
    if isinstance(following, ChangeRejection):
        if following is ChangeRejection.TERM_NOT_COMMITTED and state.log.last.term != state.current_term:
            append_as_leader(state, leading, Noop(), request.now_ms, out)  # the entry that rule 3 waits for
            send_appends_to_all(state, leading, out)
        out.append(ChangeRejected(question_id=question_id, reason=following, leader=state.leader_hint))
        return
    entry_id = append_as_leader(state, leading, following, request.now_ms, out)
    _keep_progress(state, leading, request.now_ms)
    send_appends_to_all(state, leading, out)
    out.append(ChangeStarted(question_id=question_id, index=entry_id.index, term=entry_id.term))


def _validate_change(state: State, leading: Leading, request: ChangeRequested) -> Configuration | ChangeRejection:
    """Check the rules in the module docstring, in the order in which a caller can act on them."""
    if leading.transfer is not None:
        return ChangeRejection.TRANSFERRING
    in_force_index = state.configurations.in_force_index
    if request.made_for != in_force_index:  # the request is stale, or a late duplicate
        return ChangeRejection.OTHER_CONFIGURATION
    if in_force_index > state.commit_index:  # rule 2: one change at a time
        return ChangeRejection.CHANGE_NOT_COMMITTED
    if state.log.term_at(state.commit_index) != state.current_term:  # rule 3: the new term first
        return ChangeRejection.TERM_NOT_COMMITTED
    following = after_change(state.configurations.in_force, request.change)
    if isinstance(following, ChangeRejection):
        return following
    match request.change:  # the configuration is committed, so the leader is a voter and never promotes itself
        case Promote(directory_id=learner) if not is_promotable(state, leading.progress[learner], request.now_ms):
            return ChangeRejection.LAGS
        case RemoveMember():
            return _why_it_stalls(state, leading, following, request.now_ms) or following
        case _:
            return following


def _why_it_stalls(state: State, leading: Leading, following: Configuration, now_ms: int) -> ChangeRejection | None:
    """Returns a rejection if too few of the remaining voters answer to commit the removal, else None."""
    voters = following.voters()
    others = [leading.progress[voter.directory_id] for voter in voters if voter.directory_id != state.directory_id]
    needed = state.rules.commit_quorum(len(voters)) - (len(voters) - len(others))
    present = [progress for progress in others if not progress.is_silent(state.settings, now_ms)]
    if sum(progress.has_answered for progress in present) >= needed:
        return None
    return ChangeRejection.NOT_HEARD_YET if len(present) >= needed else ChangeRejection.WOULD_STALL


def _keep_progress(state: State, leading: Leading, now_ms: int) -> None:
    """Track the members in force, by directory. A new member is probed first with the entry that adds it."""
    first = state.configurations.in_force_index
    leading.progress = {
        member.directory_id: leading.progress.get(member.directory_id) or Progress.begin(member, first, now_ms)
        for member in state.configurations.others(state.member_id)
    }


# -- a leader that is no voter any more ------------------------------------------------------------------------------


def leave_when_removed(state: State, leading: Leading, now_ms: int, out: list[Effect]) -> None:
    """ "The leader steps down once the configuration entry is committed" (§4.2.2). Its last broadcast announces that
    commit, unless a read lease holds it back; the next leader then commits the entry again."""
    configurations = state.configurations
    if configurations.in_force.is_voter(state.directory_id) or configurations.in_force_index > state.commit_index:
        return
    broadcast(state, leading, now_ms, out)
    become_follower(state, out, why="its removal is committed")
