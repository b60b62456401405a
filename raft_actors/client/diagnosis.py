"""Explains why an operation's deadline has passed, from what the servers have answered lately.

The diagnosis chooses only the words of an error (outcomes.py). No decision of the batcher depends on it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from raft_actors.client import outcomes
from raft_actors.client.operation import Operation, OperationKind, ServerCall
from raft_actors.client.route import Route, ServerPace
from raft_actors.core.types import MemberId
from raft_actors.errors import OperationError
from raft_actors.protocol.client_messages import Answer, Done, QueryAnswer, QueryDone, Uploading
from raft_actors.protocol.rejections import (
    HUNG_CALL_ADVICE,
    AwaitingFirstSnapshot,
    InDoubt,
    MachineStopped,
    NotCaughtUp,
)


class Diagnosis:
    """What one client knows of its group's problems. Used by one thread at a time."""

    def __init__(self, group: str | None, route: Route, paces: Mapping[MemberId, ServerPace]) -> None:
        """`group` is the name for error messages. `route` and `paces` are the batcher's."""
        self._group, self._route, self._paces = group, route, paces
        self._uploading: Uploading | None = None
        """The latest answer to a flush, if it was `Uploading`. If a flush times out, even an unsent one, its error
        names the cause from this answer."""
        self._awaiting_first_snapshot: dict[MemberId, str] = {}
        """For each server whose latest answer was `AwaitingFirstSnapshot`, the reason that it gave."""
        self._leader_in_doubt: MemberId | None = None
        """The server whose latest answer was `InDoubt`, unless another leader has served this client since."""
        self._machine_stopped: str | None = None
        """Why a member's state machine has stopped, if a server has said so since the last successful call."""
        self._is_catching_up = False
        """Whether a server has answered `NotCaughtUp` since the last successful call."""
        self._is_unreadable = False
        """Whether the latest answer could not be decoded."""
        self.hung_call: str | None = None
        """Which method of a user's class hangs, for the errors of passed deadlines. The batcher's caller sets it."""
        self.ray_failure: str | None = None
        """Likewise: why Ray has just failed a call to a running server."""

    def note(self, call: ServerCall, answer: Answer | QueryAnswer | None, data: bytes | None) -> None:
        """Learn from the answer to a call, decoded from `data`. None: the call failed."""
        if data is not None:
            self._is_unreadable = answer is None
        if isinstance(answer, Done | QueryDone):
            self._machine_stopped, self._is_catching_up = None, False
        elif isinstance(answer, NotCaughtUp):
            self._is_catching_up = True
        elif isinstance(answer, MachineStopped):
            self._machine_stopped = answer.why
        if self._awaiting_first_snapshot or isinstance(answer, AwaitingFirstSnapshot):
            self._note_awaiting_first_snapshot(call.member_id, answer)
        if self._leader_in_doubt is not None or isinstance(answer, InDoubt):
            self._note_doubt(call, answer)
        if answer is not None and call.kind is OperationKind.FLUSH:
            self._uploading = answer if isinstance(answer, Uploading) else None

    def _note_awaiting_first_snapshot(self, member_id: MemberId, answer: Answer | QueryAnswer | None) -> None:
        if isinstance(answer, AwaitingFirstSnapshot):
            self._awaiting_first_snapshot[member_id] = answer.why
        elif isinstance(answer, Done | QueryDone):  # the others will serve soon, and may not be asked again
            self._awaiting_first_snapshot.clear()
        else:
            self._awaiting_first_snapshot.pop(member_id, None)

    def _note_doubt(self, call: ServerCall, answer: Answer | QueryAnswer | None) -> None:
        if call.kind is OperationKind.STALE:
            return  # even a leader in doubt serves stale reads
        if isinstance(answer, InDoubt):
            self._leader_in_doubt = call.member_id
        elif call.member_id == self._leader_in_doubt or isinstance(answer, Done | QueryDone):
            self._leader_in_doubt = None

    def deadline_error(
        self, kind: OperationKind, open_calls: Iterable[ServerCall], now_ms: int
    ) -> Callable[[Operation], OperationError]:
        """Returns the function that makes the error for an operation of this kind whose deadline has passed."""
        knows_leader = self._route.leader is not None
        # The longest reason is the leader's, which includes the error from the archive's bucket.
        reason = max(self._awaiting_first_snapshot.values(), key=len, default=None)
        late = {call.member_id for call in open_calls if now_ms >= call.late_from_ms}
        unreachable = self._route.unreachable_leader(late, now_ms)
        recent = self._route.recent_leader(self._paces, now_ms)
        if unreachable and recent and recent.has_just_answered and recent.leader == unreachable.leader:
            unreachable = None
        cause = self._cause_of_silence()
        if cause is None and kind is OperationKind.STALE and self._is_catching_up:
            cause = "A member has not caught up with a leader since its start, and gives no stale read until it has"
        error_of = partial(
            outcomes.deadline_passed,
            now_ms=now_ms,
            leader_known=knows_leader,
            pending=reason,
            in_doubt=self._leader_in_doubt is not None,
            unreachable=unreachable,
            recent=None if cause else recent,
            group=self._group,
        )
        if kind is OperationKind.FLUSH and knows_leader and self._uploading is not None:
            error_of = partial(outcomes.not_flushed, cause=self._uploading.cause)
        return error_of if cause is None else lambda operation: outcomes.with_sentence(error_of(operation), cause)

    def _cause_of_silence(self) -> str | None:
        """Returns a sentence on a stopped state machine, another version, a method that hangs, or a failure of Ray."""
        if self._machine_stopped is not None:
            return (
                f"A member reports that {self._machine_stopped}. See that member's log, correct the class, shut the "
                "store down with flush=False, and start it again"
            )
        if self._is_unreadable:
            return "The store's answers cannot be decoded: check that both sides run the same version of raft-actors"
        if self.hung_call is not None:
            return f"Also, {self.hung_call}; {HUNG_CALL_ADVICE}"
        return self.ray_failure
