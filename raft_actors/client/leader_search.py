"""Decides which members a client asks for the leader, and when.

A *lookup* is a read that only the leader answers with success. The batcher (batcher.py) sends the lookups as calls of
the kind `CONTACT`, and route.py keeps what their answers have shown.

A group with a short election timeout can replace its leader long before a call times out. So a client *doubts* a leader
that has been silent for an election timeout: it asks the other members, and keeps waiting meanwhile. A leader that is
only slow therefore gets no further call.

A follower answers a lookup without a disk or a quorum. So if one answers promptly, the lookups at other followers get
the two quick repeats.

After a short outage, two lost lookups would hold both slots until they are overdue. So if quick followers name a silent
leader, each timeout may be followed by an *extra lookup*, which needs no slot. An overloaded leader looks the same, so
all its callers together send at most one in 40 ms. Extra lookups lengthen the queue of a leader with under 60 callers
that suddenly needs over 2 s for an answer.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import LossEvidence, OperationKind, ServerCall
from raft_actors.client.pending_operations import PendingOperations
from raft_actors.client.route import REPEAT_MARGIN_MS, Route, ServerPace, SpareRepeats, TimeoutEstimator
from raft_actors.client.timing import Searches
from raft_actors.core.types import MemberId
from raft_actors.recording.schema import INT64_MAX

SEARCHES_MAX: Final = 64
ROUNDS_PER_ELECTION: Final = 4
AGE_SHARE: Final = 8
"""With a short election timeout, lookups follow each other after a quarter of it, or an eighth of the search so far."""


@dataclass(eq=False)
class LeaderSearch:
    """One client's search for the leader. Used by one thread at a time. All arguments are the batcher's."""

    _limits: ClientLimits
    _route: Route
    _timeouts: TimeoutEstimator
    _paces: Mapping[MemberId, ServerPace]
    _contact: PendingOperations
    """The lookups' slots and backoff."""
    _calls: Mapping[int, ServerCall]
    """The open calls."""
    _spares: SpareRepeats
    is_active: bool = False
    """Whether any work was waiting for a leader when the batcher last looked for calls to send."""
    history: Searches = ()
    """The times of the latest searches, for the reports of ended operations."""
    _began_ms: int = 0
    _hurried_ms: int = INT64_MAX
    """When the first lookups since the last success left, and when a short election timeout wants the next."""

    @property
    def doubt_from_ms(self) -> int | None:
        """From when the known leader is in doubt, unless it answers; None: its calls' timeouts decide.

        This follows the median, because the late answers of an earlier pause dominate a mean and a deviation."""
        if not self._timeouts.election_ms:
            return None
        times = (
            call.began_ms + max(self._timeouts.doubt_ms, 2 * self._paces[call.member_id].median_ms(call.kind))
            for call in self._calls.values()
            if call.member_id == self._route.leader
            and call.kind not in (OperationKind.CONTACT, OperationKind.STALE, OperationKind.FLUSH)  # a flush is held
            and call.can_time_out
        )
        return min(times, default=None)

    def is_in_doubt(self, now_ms: int) -> bool:
        return (from_ms := self.doubt_from_ms) is not None and from_ms <= now_ms

    def found(self, member_id: MemberId, now_ms: int) -> None:
        """This member has answered a lookup as the leader. If another is in doubt, its calls time out now."""
        if (old := self._route.leader) is not None and old != member_id and self.is_in_doubt(now_ms):
            self._route.does_not_lead(old)
            for call in self._calls.values():
                if call.member_id == old:
                    call.time_out_by(now_ms)
        self._route.note_leader(member_id)

    def toggle(self, now_ns: int) -> None:
        """Begin a search, or end the active one."""
        if self.is_active:
            self.history = (self.history[0][0], now_ns), *self.history[1:]
        else:
            self.history = (now_ns, INT64_MAX), *self.history[: SEARCHES_MAX - 1]
        self.is_active = not self.is_active

    def members_to_ask(self, now_ms: int, least_ms: int) -> list[MemberId]:
        """Returns the members that get a lookup now, out of those whose answer is not still awaited. The next
        lookups wait for a backoff of at least `least_ms`.

        The group's response time decides how many members are asked:

        - Quick: all members at once, and then the backoff.
        - Slow: one member at a time, to limit the load, and then the backoff.
        - Unknown, because no server has answered yet (`usual_ms` is 0): one member at a time, and this method sets no
          backoff, so the next member can be asked as soon as this one has answered or timed out.
        """
        backoff = self._contact.backoff
        backoff.shorten(self._hurried_ms)  # a failed lookup lengthens the pause
        if not self._route.members or now_ms < backoff.until_ms:
            return []
        if not backoff.until_ms:  # a success has reset it
            self._began_ms = now_ms
        awaited = {
            call.member_id for call in self._calls.values() if call.kind is OperationKind.CONTACT and call.is_awaited
        }
        members = [
            member_id
            for member_id in self._route.round_robin(now_ms)
            if member_id not in awaited and member_id != self._route.leader and self._may_look_up(member_id, now_ms)
        ]
        if not self._timeouts.is_quick:
            members = [] if awaited else members[:1]
        self._hurried_ms = INT64_MAX
        if self._timeouts.is_quick or self._timeouts.usual_ms:
            backoff.grow(now_ms, max(least_ms, self._timeouts.usual_ms))
        if self._timeouts.election_ms:  # a crowd together still asks at most once in a millisecond
            pause_ms = max(self._timeouts.election_ms // ROUNDS_PER_ELECTION, (now_ms - self._began_ms) // AGE_SHARE)
            self._hurried_ms = now_ms + max(1, pause_ms, least_ms, self._spares.caller_count)
            backoff.shorten(self._hurried_ms)
        return members

    def _may_look_up(self, member_id: MemberId, now_ms: int) -> bool:
        """Whether a lookup may go to this member. If quick followers name a silent leader, the link to it may be cut,
        and may be back at any moment. So that leader may be asked again while lost lookups hold its slots."""
        slots = self._contact.slots[member_id]
        if slots.is_free(now_ms):
            return True
        silent = self._route.unreachable_leader((), now_ms)
        if silent is None or silent.leader != member_id or not self._timeouts.is_quick or slots.is_exhausted:
            return False
        asked_ms = max(lookup.began_ms for lookup in slots.calls.values())
        return self._paces[member_id].allows_extra_lookup(now_ms - asked_ms)

    def note_lost_lookups(
        self,
        answered: ServerCall,
        hint: MemberId | None,
        now_ms: int,
        overtake: Callable[[ServerCall, ServerCall, int], None],
    ) -> None:
        """A follower has answered a lookup. If it was prompt, the open lookups at other followers are likely lost.

        The leader that it names needs a quorum to answer, so it may just be slow, unless calls are being lost.
        `overtake` is called with each earlier lookup at the same follower, `answered` and the time.
        """
        pace = self._paces[answered.member_id]
        is_prompt = now_ms < answered.late_from_ms + REPEAT_MARGIN_MS
        for lookup in [call for call in self._calls.values() if call.kind is OperationKind.CONTACT]:
            if lookup.member_id == answered.member_id:
                if lookup.number < answered.number:
                    overtake(lookup, answered, now_ms)
            elif lookup.loss is not LossEvidence.COUNTED:
                its_pace = self._paces[lookup.member_id]
                if is_prompt and (lookup.member_id != hint or pace.is_lossy or its_pace.is_lossy):
                    lookup.loss = LossEvidence.LIKELY
                    # The group as a whole is quick, so only that server's own pace counts.
                    lookup.time_out_by(lookup.began_ms + max(self._limits.attempt_ms, its_pace.patience_ms))
                else:
                    lookup.loss = LossEvidence.NONE
