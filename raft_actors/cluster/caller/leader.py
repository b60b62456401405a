"""Reads and changes a group's *configuration*, the log entry that lists its members, through the group's leader.

The caller reads the configuration, and then asks the leader to change exactly that configuration, so that a late
duplicate of the request cannot undo a later change. The change is complete once it is committed. If the leader does not
answer, it may still have appended the change. So the caller reads the configuration again, and retries only if the
change is missing.

`GroupLeader` also has every other step for which `Members` needs Ray or the time. A simulation replaces them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raft_actors.client.timeouts import UseDefault
from raft_actors.cluster.caller.member_work import MemberWork
from raft_actors.cluster.caller.progress import printed_progress
from raft_actors.cluster.caller.readiness import Readiness
from raft_actors.cluster.deadline import Deadline, WaitingClock
from raft_actors.cluster.members.actors import ask_members, ask_membership, members_with_actors, peers_of
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.effects import Answer, ChangeRejected, ChangeRejection, ChangeStarted
from raft_actors.core.events import Change, ChangeRequested, Question
from raft_actors.core.types import MemberId
from raft_actors.errors import MembershipError, NoLeader, StartTimeout, UnknownStore
from raft_actors.network.actors import answer_of, ask, begin, find_actor, head_timeout, unknown_store
from raft_actors.network.head import note_change
from raft_actors.network.names import keeper_name, peer_name, shell_command
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.peer.status import PeerRow
from raft_actors.protocol.application_messages import NotLeader

ASK_TIMEOUT_S: Final = 2.0
POLL_S: Final = 0.1
TRANSFER_TIMEOUT_S: Final = 3.0
NO_KEEPER: Final = "the keeper, which creates members, is not running; call kv.start to restart the keeper"
Progress = Callable[[str], None]
"""Callback that receives a new member's progress: first "starting member N: DETAIL", then "replicating to member N:
DETAIL", and "waiting for member N: DETAIL" while its server loads the state.
"""

PASSING: Final = frozenset(
    {
        ChangeRejection.NOT_LEADER,
        ChangeRejection.TRANSFERRING,
        ChangeRejection.OTHER_CONFIGURATION,
        ChangeRejection.CHANGE_NOT_COMMITTED,
        ChangeRejection.TERM_NOT_COMMITTED,
        ChangeRejection.NOT_HEARD_YET,
    }
)
"""Transient rejections, which are retried."""

_REJECTIONS: Final[Mapping[ChangeRejection, str]] = {
    ChangeRejection.ALREADY_MEMBER: (
        "cannot add the member, because its id is already in use: leave the id out to get a free one, or replace the "
        "existing member"
    ),
    ChangeRejection.NOT_MEMBER: "the member is no longer in the store: see {listing} for the valid ids",
    ChangeRejection.ALREADY_VOTER: "the member votes already, so it does not need to be promoted",
    ChangeRejection.LAGS: (
        "cannot promote the member, because it lags too far behind the leader or has not answered recently: wait, and "
        "the keeper will promote it when it has caught up"
    ),
    ChangeRejection.LAST_VOTER: (
        "cannot remove or replace the member, because it is the last voter: add another member first, or shut the "
        "store down"
    ),
    ChangeRejection.WOULD_STALL: (
        "cannot remove or replace the member, because too few of the remaining voters answer to form a majority: "
        "find the unreachable members with {status}, and bring them back first"
    ),
}


@dataclass(eq=False)
class GroupLeader:
    """Whichever member leads a group at present."""

    group: str
    clock: WaitingClock | None = None

    def listing(self, command: str = "member list") -> str:
        """Says how the user can look at the members, for the advice in an error: with this command of `raft-kv`."""
        return shell_command(self.group, command)

    def view(self, deadline: Deadline) -> Membership:
        """Returns the configuration from a leader that a majority confirms. Raises `NoLeader`, `UnknownStore`."""
        for _ in deadline.polls(POLL_S):
            peers = peers_of(self.group)
            if not members_with_actors(self.group) and find_actor(keeper_name(self.group)) is None:
                raise unknown_store(self.group)
            if (view := ask_membership(peers)) is not None:
                return view
        raise NoLeader(
            f"store {self.group!r} has no leader that a majority confirms, so its members cannot be listed "
            f"or changed: check the members with {shell_command(self.group, 'status')}, and run "
            f"{shell_command(self.group, 'recover')} if a majority is lost permanently"
        )

    def find_member(self, member_id: int, deadline: Deadline) -> MemberView:
        member = self.view(deadline).member(member_id)
        if member is None:
            raise MembershipError(
                f"store {self.group!r} has no member {member_id}: see {self.listing()} for the valid ids"
            )
        return member

    def voting_peers(self, view: Membership) -> Sequence[PeerRow]:
        """Returns the status of each voter that answers."""
        rows = ask_members(self.group, [member.member_id for member in view.members if member.voter], ASK_TIMEOUT_S)
        return [row.peer for row in rows if row.peer is not None]

    def ask(self, view: Membership, question: Callable[..., Question]) -> Answer | NotLeader | None:
        """Returns the leader's answer, or None if the outcome is unknown."""
        note_change()
        answer: Answer | NotLeader | None = ask(
            peer_name(self.group, view.leader),
            "ask",
            question,
            TRANSFER_TIMEOUT_S,
            timeout_s=TRANSFER_TIMEOUT_S + 1.0,
        )
        return answer

    def change(self, change: Callable[[Membership, bool], Change | None], deadline: Deadline) -> None:
        """Requests changes until `change` returns None for a committed configuration.

        Each round reads the configuration, calls `change(view, may_be_done)` for the change that is still needed, and
        sends that change. `may_be_done` says whether an earlier request may have taken effect. The leader may:

        - accept the request: the next rounds wait for its commit, and `change` then returns None;
        - reject it for a transient reason (`PASSING`): the next round asks again;
        - reject it for any other reason: this method raises `MembershipError`;
        - not answer: the next round's configuration shows whether the change was made.
        """
        why = "another change is not committed yet"
        was_unanswered = False
        # For `change`: the latest request was accepted, or any request went unanswered.
        may_be_done = False
        # For an error's outcome: any request was not rejected. This is never reset, because a deposed leader may be
        # elected again, and commit what it appended.
        may_be_logged = False
        while True:
            with outcome_unknown_if(may_be_logged):
                view = self.view(deadline)
                wanted = change(view, may_be_done)
            if view.committed:
                if wanted is None:
                    return
                answer = self.ask(view, partial(ChangeRequested, made_for=view.index, change=wanted))
                if isinstance(answer, NotLeader):  # the leader has just stopped
                    answer = ChangeRejected(question_id=0, reason=ChangeRejection.NOT_LEADER, leader=None)
                may_be_logged = may_be_logged or not isinstance(answer, ChangeRejected)
                if isinstance(answer, ChangeStarted):
                    may_be_done = True
                    continue
                if isinstance(answer, ChangeRejected):
                    if answer.reason not in PASSING:
                        advice = {"listing": self.listing(), "status": self.listing("status")}
                        with outcome_unknown_if(may_be_logged):
                            raise MembershipError(_REJECTIONS[answer.reason].format_map(advice))
                    why, may_be_done = answer.reason.value, was_unanswered
                else:
                    why, may_be_done, was_unanswered = "the leader did not answer", True, True
            if deadline.has_passed:
                outcome = "the change may still take effect" if may_be_logged else "nothing was changed"
                raise MembershipError(
                    f"the members of store {self.group!r} could not be changed in time ({why}), and {outcome}: check "
                    f"{self.listing()}, and try again",
                    outcome="unknown" if may_be_logged else "not_done",
                    retryable=True,
                )
            deadline.clock.sleep(POLL_S)

    def annotate(self, update: Callable[[Annotations], Annotations], deadline: Deadline) -> None:
        """Commits the annotations that `update` returns for the current annotations."""

        def change(view: Membership, _: bool) -> Change | None:
            current = Annotations.decode(view.annotations)
            return None if update(current) == current else update(current).as_change()

        self.change(change, deadline)

    def next_leader(self, before: Membership, deadline: Deadline) -> MemberId:
        """Waits for a leader of a later term than that of `before`, and returns its id."""
        with outcome_unknown_if(True):
            while (view := self.view(deadline)).term <= before.term:
                deadline.clock.sleep(POLL_S)
        return view.leader

    # -- the caller's process, the keeper and the members' actors -----------------------------------------------------

    def deadline(self, timeout_s: float | UseDefault | None, default_s: float | None = None) -> Deadline:
        return Deadline(timeout_s, default_s, self.clock)

    def calling(self, limit_s: float) -> AbstractContextManager[None]:
        """Wraps a public call, which then ends within `limit_s` even if Ray's head node does not answer."""
        return head_timeout(limit_s)

    def progress(self, on_progress: Progress | None, last: str) -> AbstractContextManager[Progress]:
        return printed_progress(self.group, on_progress, "", lambda: last)

    def require_machines(self, what: str) -> None:
        """Raises `UnsupportedEnvironment` in a simulation, which has no machines to choose from."""

    def wake_keeper(self) -> None:
        ask(keeper_name(self.group), "wake", timeout_s=ASK_TIMEOUT_S)

    def request_fill(self, member_id: MemberId, node: str | None) -> str | None:
        """Asks the keeper to fill an empty slot. Returns what prevents that, if anything."""
        if (keeper := find_actor(keeper_name(self.group))) is None:
            return NO_KEEPER
        note_change()
        problem: str | None = answer_of(begin(keeper, "fill", int(member_id), node), ASK_TIMEOUT_S)
        return problem

    def has_actors(self, member_id: MemberId) -> bool:
        return member_id in members_with_actors(self.group)

    def readiness(self) -> Readiness:
        return Readiness(self.group)

    def work(self, member_id: MemberId | None) -> MemberWork:
        return MemberWork(self.group, member_id)


def change_settings(group: str, settings: Mapping[str, float], deadline: Deadline) -> None:
    """Commits these `DYNAMIC_SETTINGS` to the group's log, from where its keeper reads them. Raises
    `StartTimeout`."""
    leader = GroupLeader(group)
    try:
        leader.annotate(lambda current: replace(current, settings={**current.settings, **settings}), deadline)
    except MembershipError as failure:
        raise StartTimeout(
            f"store {group!r} runs, but has not confirmed the new {' and '.join(settings)} in time ({failure})"
        ) from failure
    leader.wake_keeper()


@contextmanager
def outcome_unknown_if(may_be_done: bool) -> Iterator[None]:
    """Gives an error the outcome "unknown" if the leader may already have accepted the change."""
    try:
        yield
    except (MembershipError, UnknownStore) as failure:
        if not may_be_done:
            raise
        kind = NoLeader if isinstance(failure, UnknownStore) else type(failure)
        raise kind(
            f"{failure}; the requested change may already have taken effect", outcome="unknown", **failure.details
        ) from failure
