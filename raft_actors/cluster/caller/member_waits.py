"""Waits until a change of a group's members has been carried out, for the calls in membership.py.

The keeper creates and kills the actors on the nodes. The calls in this module wait for the keeper and report progress.

A member votes as soon as its peer has the log, but its server may need minutes more to load the snapshot. A leader
without a server answers no client. So every call here that waits for a member waits until the member is *ready*
(readiness.py).
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from raft_actors.cluster.caller.leader import NO_KEEPER, POLL_S, GroupLeader, Progress, outcome_unknown_if
from raft_actors.cluster.caller.member_work import MemberWork
from raft_actors.cluster.caller.readiness import KEEPS_FAILING
from raft_actors.cluster.deadline import Deadline
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.errors import MembershipError, TransferFailed
from raft_actors.network.actors import find_actor
from raft_actors.network.names import keeper_name
from raft_actors.peer.membership import Membership, MemberView

_FIX_SERVER: Final = "waiting is of no use until you have fixed the cause of that error"
FILL_POLL_S: Final = 0.3
_without_repeats: Final = lru_cache(maxsize=1)
"""Wraps a `Progress`, so that it does not receive the same line twice in a row."""


def wait_for_voter(
    leader: GroupLeader, member_id: MemberId, node: str | None, deadline: Deadline, report: Progress
) -> None:
    """Waits until the slot has a voter. Repeats the request for `node`, because the keeper may forget the
    request."""
    report = _without_repeats(report)
    work = leader.work(member_id)
    while True:
        with outcome_unknown_if(True):
            member = leader.find_member(member_id, deadline)
        if member.voter:
            return
        problem = leader.request_fill(member_id, node) if member.directory_id is None else None
        sentence = _note_progress(member, work, deadline, problem)
        report(sentence)
        deadline.clock.sleep(FILL_POLL_S)
        if deadline.has_passed:
            raise MembershipError(
                f"member {member_id} of store {leader.group!r} is not a voter yet, and the timeout has passed "
                f"({sentence}): the store continues to add it; follow the progress with {leader.listing()}",
                outcome="unknown",
                retryable=True,
            )


def wait_for_servers(leader: GroupLeader, deadline: Deadline, report: Progress, new: MemberId | None = None) -> None:
    """Waits until each voter that is not down is ready. With `new`: until that voter is, even if it is down."""
    report = _without_repeats(report)
    work = leader.work(new)
    readiness = leader.readiness()
    with outcome_unknown_if(True):
        commit_index = leader.view(deadline).commit_index
    ready: set[DirectoryId | None] = set()
    while True:
        with outcome_unknown_if(True):
            if new is None:
                voters = [each for each in leader.view(deadline).members if each.voter and not each.is_down]
            else:
                voters = [leader.find_member(new, deadline)]
        if (member := next((each for each in voters if each.directory_id not in ready), None)) is None:
            return
        if (why := readiness.why_not(member.member_id, commit_index, deadline)) is None:
            ready.add(member.directory_id)
            continue
        report(f"waiting for member {member.member_id}: {work.poll(deadline) or why}")
        if (is_failing := why.startswith(KEEPS_FAILING)) or deadline.has_passed:
            advice = _FIX_SERVER if is_failing else "to keep waiting, call `wait_for_all`, not `add` or `replace`"
            raise MembershipError(
                f"member {member.member_id} of store {leader.group!r} votes, but cannot serve clients yet ({why}): "
                + advice,
                outcome="unknown",
                retryable=new is None and not is_failing,
            )
        deadline.clock.sleep(POLL_S)


def wait_for_spread(leader: GroupLeader, spread: int, deadline: Deadline, report: Progress) -> None:
    """Waits until the voters are on `spread` machines, and no member is moving."""
    report = _without_repeats(report)
    work: dict[MemberId, MemberWork] = {}
    readiness = leader.readiness()
    while True:
        with outcome_unknown_if(True):
            view = leader.view(deadline)
        if not view.moves and len({peer["node"] for peer in leader.voting_peers(view)}) >= spread:
            return
        joining = next((member for member in view.members if not member.voter), None)
        sentence = "waiting for the keeper"
        if joining is not None:
            keeper = find_actor(keeper_name(leader.group))
            its_work = work.setdefault(joining.member_id, leader.work(joining.member_id))
            sentence = _note_progress(joining, its_work, deadline, NO_KEEPER if keeper is None else None)
            # The keeper promotes the member only once it is ready.
            if joining.lag is not None and (why := readiness.why_not(joining.member_id, 0, deadline)):
                sentence += f"; {why}"
        report(sentence)
        deadline.clock.sleep(FILL_POLL_S)
        if (is_failing := KEEPS_FAILING in sentence) or deadline.has_passed:
            advice = _FIX_SERVER if is_failing else f"the store continues to move them; see {leader.listing()}"
            raise MembershipError(
                f"the members of store {leader.group!r} are not on {spread} machines yet ({sentence}): {advice}",
                outcome="unknown",
                retryable=not is_failing,
            )


def wait_for_successor(leader: GroupLeader, view: Membership, to: int | None, deadline: Deadline) -> DirectoryId | None:
    """Returns the directory of the voter `to`, or else of the best voter but the leader, once that voter is ready.

    Returns None if there is no such voter. Raises `TransferFailed` at the deadline, and at once if all candidates are
    down.
    """
    leader_id, commit_index = view.leader, view.commit_index
    readiness = leader.readiness()
    while True:
        voters = [each for each in view.members if each.voter and each.member_id != leader_id]
        voters = [each for each in voters if to in (None, each.member_id)]
        if not voters:
            return None
        voters.sort(key=lambda each: (each.lag, each.silent_ms))
        reasons = []
        for voter in (each for each in voters if not each.is_down):
            if (why := readiness.why_not(voter.member_id, commit_index, deadline)) is None:
                return voter.directory_id
            reasons.append(f"member {voter.member_id}: {why}")
        if not reasons:
            down = " and ".join(f"member {voter.member_id} is down" for voter in voters)
            raise TransferFailed(
                f"member {leader_id} still leads store {leader.group!r}, because {down}: bring the member back, or "
                f"choose a voter that answers from {leader.listing()}",
                outcome="not_done",
            )
        if deadline.has_passed:
            raise TransferFailed(
                f"member {leader_id} still leads store {leader.group!r}, because no successor could serve clients yet "
                f"({'; '.join(reasons)}): fix a server that fails, or wait for a slow one with a larger timeout_s",
                outcome="not_done",
            )
        deadline.clock.sleep(POLL_S)
        view = leader.view(deadline)


def _note_progress(member: MemberView, work: MemberWork, deadline: Deadline, problem: str | None) -> str:
    """Notes a joining member's progress in `deadline`, and describes it. `problem` says why its slot is still empty."""
    if member.directory_id is None:
        return f"starting member {member.member_id}: {problem or 'creating an empty data directory'}"
    detail = "no reply to the leader yet"
    if member.lag is not None:
        # Only a smaller lag is progress: a member that receives entries more slowly than clients write never votes.
        deadline.note((member.member_id, "lag"), -member.lag)
        detail = f"{member.lag} entries behind"
    if line := work.poll(deadline):
        detail += f"; {line}"
    return f"replicating to member {member.member_id}: {detail}"
