"""Records what happens to a member's log, as rows of the table `logs` (recording/schema.py).

For example, a put becomes entry 7. The leader records "appended 7" and "synced 7", and so does follower 1. When that
follower's reply arrives, the leader records "committed 7", with the follower and the time that its call took. From
these rows, `analysis.explain` divides the put's latency, and `analysis.plot_logs` draws the logs.

Changes alone do not say what a log holds: a recording may begin late or lose its oldest rows, and a crash forgets the
unsynced entries. So a member also *lists* its log, at its start and then periodically.

`analysis.check_raft` must be able to judge each row without its neighbours, which may be lost. So a row names its
cluster, its member's term and whether it leads, and a new leader lists its log.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from raft_actors.core import effects, events
from raft_actors.core.state import State
from raft_actors.core.types import LogIndex, RpcId, Term
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import Row

LIST_INTERVAL_NS: Final = 10_000_000_000
LISTED_TERMS_MAX: Final = 100
"""A listing leaves out the entries of earlier terms."""
CALLS_MAX: Final = 1024
"""The most unanswered calls whose times are kept. A failed call stays, because a late reply can still commit."""


class LogRecords:
    """Encloses each step of the core while a run is recorded. Only the engine thread uses it."""

    def __init__(self, state: State, recorder: Recorder) -> None:
        self._state = state
        self._recorder = recorder
        self._now_ns = self._list_due_ns = 0
        self._sent_ns: OrderedDict[RpcId, int] = OrderedDict()
        self._cluster = state.cluster_id.hex()[:8]
        self._was_leading = False
        self._before = 0, 0, 0, 0
        """The log's base, last index, durable index and commit index before the step."""

    def begin_step(self) -> bool:
        """Returns whether a run is recorded. If so, `end_step` may follow."""
        if not self._recorder.enabled:
            self._list_due_ns = 0
            return False
        state, previous_ns, self._now_ns = self._state, self._now_ns, self._recorder.now_ns()
        if not previous_ns <= self._now_ns < self._list_due_ns:  # the time goes back when another run begins
            self._list_periodically()
        self._was_leading = state.leading is not None
        self._before = state.log.base.index, state.log.last.index, state.durable_index, state.commit_index
        return True

    def end_step(self, event: events.Event, caused: Sequence[effects.Effect]) -> None:
        """Records what the event has changed."""
        state, (base, last, durable, committed) = self._state, self._before
        sent_ns = self._sent_ns.pop(event.rpc_id, None) if isinstance(event, events.ReplyReceived) else None
        for effect in caused:
            if isinstance(effect, effects.SendRequest):
                self._sent_ns[effect.rpc_id] = self._now_ns
                if len(self._sent_ns) > CALLS_MAX:
                    self._sent_ns.popitem(last=False)
            elif isinstance(effect, effects.StateReplaced):
                self._list_periodically()
                return
            elif isinstance(effect, effects.Persist) and isinstance(cut := effect.records[0], effects.Truncate):
                self._record("truncated", cut.from_index, last)
                last = cut.from_index - 1
        if state.log.last.index > last:
            self._record_by_term("appended", last, state.log.last.index)
        if state.durable_index > durable:
            self._record_by_term("synced", durable, state.durable_index)
        if state.commit_index > committed:
            self._record_by_term("committed", committed, state.commit_index, **self._decision(event, sent_ns))
        if state.log.base.index > base:
            self._record("compacted", base + 1, state.log.base.index)
        if state.leading is not None and not self._was_leading:
            self._list()

    def _decision(self, event: events.Event, sent_ns: int | None) -> Row:
        """Returns the columns that say whose disk has completed the majority."""
        if isinstance(event, events.ReplyReceived) and sent_ns is not None:
            return {"decided_by": event.envelope.sender, "call_us": (self._now_ns - sent_ns) // 1000}
        return {"decided_by": self._state.member_id} if isinstance(event, events.Durable) else {}

    def _list_periodically(self) -> None:
        """Lists the log, and begins the interval until the next listing."""
        self._list_due_ns = self._now_ns + LIST_INTERVAL_NS
        self._list()

    def _list(self) -> None:
        state, log = self._state, self._state.log
        indexes = {"synced_index": state.durable_index, "commit_index": state.commit_index}
        self._record("listed", log.base.index + 1, log.last.index, **indexes)
        left_out = log.last_at_or_before(log.last.index, Term(log.last.term - LISTED_TERMS_MAX))
        self._record_by_term("held", left_out.index, log.last.index)

    def _record_by_term(self, kind: str, after: int, last: LogIndex, **columns: int) -> None:
        """Records the entries after `after` and up to `last`, in a row for each term."""
        log = self._state.log
        after = max(after, log.base.index)
        while after < last:
            term = log.entry_at(LogIndex(after + 1)).term
            until = last if log.term_at(last) == term else log.last_at_or_before(last, term).index
            self._record(kind, after + 1, until, term=term, **columns)
            after = until

    def _record(self, kind: str, first: int, last: int, **columns: int) -> None:
        state = self._state
        row = {
            "time": self._now_ns,
            "member": state.member_id,
            "kind": kind,
            "first_index": first,
            "last_index": last,
            "current_term": state.current_term,
            "is_leader": state.leading is not None,
            "cluster": self._cluster,
            **columns,
        }
        self._recorder.record("logs", row)
