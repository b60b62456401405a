"""From an operation to its outcome: batches, attempts, who leads, sessions. All decisions of a client.

Never:  threads, clocks, Ray, futures. `now_ms` is one monotonic clock of the caller; randomness is passed in.

How it asks. Operations are cut into batches only while a server is known to lead; without one all members are asked at
once by a read, which also tells the index that a session opens with. What waits meanwhile was never sent. A batch that
was refused, failed or is silent for too long goes again, as it is, to the server that leads then. A late answer is
still taken, whichever attempt it answers.

How it ends. Done as soon as any attempt is. A batch is given up when its last deadline has passed: the outcome is
unknown if any attempt has no definite answer, and it did not happen if all have one; application/client_protocol.py
says which answers are definite. A command whose deadline passes earlier is unknown, for its batch goes on.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Final, assert_never

from raft_actors.application.batches import (
    ClientId,
    Fenced,
    SequenceTaken,
    SessionExpired,
    Unreadable,
    WindowExceeded,
    encode_batch,
)
from raft_actors.application.client_protocol import (
    Answer,
    Done,
    QueryAnswer,
    QueryDone,
    TooLarge,
    Unknown,
)
from raft_actors.application.peer_protocol import LogFull, NotLeader, Overloaded
from raft_actors.client import outcomes
from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import (
    Ended,
    Operation,
    OperationKind,
    OperationReport,
    PendingBatch,
    Result,
    ServerCall,
    Session,
)
from raft_actors.client.pending_operations import PendingOperations
from raft_actors.client.route import Route, TimeoutEstimator
from raft_actors.core.types import MemberId, Term

URGENT_SHARE: Final = 16
"""A sixteenth of the window is kept for urgent commands."""
STALE_DEADLINES_MAX: Final = 50
"""Deadlines of ended operations that may stay in the heap, beside as many as there are operations."""
RETURN_SHARE: Final = 2
"""Those who were answered together have half an answer's usual time to come back, before others leave without them."""
NUMBER_BITS: Final = 48
"""Bits of an operation's number, below its deadline in one int: the heap of deadlines holds no objects that Python's
garbage collector has to look at."""


class ClientEngine:
    """The operations of one client. Used by one thread at a time."""

    def __init__(self, limits: ClientLimits, rng: random.Random, draw_client_id: Callable[[], ClientId]) -> None:
        """`draw_client_id` gives an id that no client ever had, for each new session."""
        self._limits = limits
        self._draw_client_id = draw_client_id
        self._session = Session(draw_client_id())
        self._session_used_ms: int | None = None
        self._fence: PendingBatch | None = None
        """An empty batch under way, which only tells the group what was given up."""
        self._fence_from_ms = 0
        """When one is sent, if no other batch has told the group before."""
        self._fence_until_ms = 0
        """How long it is tried."""
        self._route = Route(limits, rng)
        self._timeouts = TimeoutEstimator(limits)
        self._pending = {kind: PendingOperations(kind, limits, rng) for kind in OperationKind}
        self._operations: dict[int, Operation] = {}
        self._deadlines: list[int] = []
        self._calls: dict[int, ServerCall] = {}
        self._numbers = count(1)
        self._ended: list[Ended] = []
        self._looked_ms = -1
        """When `next_calls` was asked last."""
        self._seeks_leader = False
        """Whether something waited for a leader then."""

    # -- the caller -----------------------------------------------------------------------------------------------

    def begin(self, operations: Iterable[Operation]) -> None:
        """More operations, in this order. Each ends once, at its deadline at the latest."""
        for operation in operations:
            operation.number = number = next(self._numbers)
            self._operations[number] = operation
            heapq.heappush(self._deadlines, operation.deadline_ms << NUMBER_BITS | number)
            self._pending[operation.kind].waiting.append(operation)

    def withdraw(self, operations: Iterable[Operation]) -> None:
        """End those of them that have not ended. Their callers have claimed them, so no batch holds them."""
        withdrawn = dict.fromkeys(operations)
        for pending in self._pending.values():
            pending.withdraw(withdrawn)
        for operation in withdrawn:
            self._end([(operation, outcomes.withdrawn())], None)

    def know(self, members: Sequence[MemberId]) -> bool:
        """These servers can be asked. True: one that is not among them was said to lead."""
        return self._route.know(members)

    def take_ended(self) -> list[Ended]:
        """What ended since the last call, each operation once."""
        ended, self._ended = self._ended, []
        return ended

    def close(self) -> None:
        """End everything that has not ended."""
        for operation in self.unfinished():
            self._end([(operation, outcomes.closed(operation))], operation.batch)

    def unfinished(self) -> list[Operation]:
        return list(self._operations.values())

    def tick(self, now_ms: int) -> None:
        """Time has passed: end what is too late, and doubt the servers of calls that are silent."""
        while self._deadlines and self._deadlines[0] >> NUMBER_BITS <= now_ms:
            number = heapq.heappop(self._deadlines) & ((1 << NUMBER_BITS) - 1)
            if (late := self._operations.get(number)) is not None:
                self._deadline_passed(late, now_ms)
        if len(self._deadlines) > 2 * len(self._operations) + STALE_DEADLINES_MAX:
            # Most have ended long before their deadline.
            self._deadlines = sorted(
                [operation.deadline_ms << NUMBER_BITS | number for number, operation in self._operations.items()]
            )
        if self._fence is not None and now_ms >= self._fence.last_deadline_ms:
            self._finish(self._fence)
        for call in self._calls.values():
            if not call.silent and now_ms >= call.patient_until_ms:
                call.silent = True
                self._timeouts.ran_out()
                self._route.silent(call.member_id, now_ms)
                if call.batch is not None:
                    self._pending[call.kind].retry(call.batch)

    def next_tick_ms(self, now_ms: int) -> int | None:
        """When to come back if nothing else happens; None: no need.

        What waits goes out after an answer, or by time alone: when a pause ends or a probe may go to a server whose
        calls are all overdue. A time that `next_calls` has seen already changes nothing any more.
        """
        times = [call.patient_until_ms for call in self._calls.values() if not call.silent]
        if self._deadlines:
            times.append(self._deadlines[0] >> NUMBER_BITS)
        if self._fence is not None:
            times.append(self._fence.last_deadline_ms)
        elif self._looked_ms < self._fence_from_ms and self._session.owes_fence:
            times.append(self._fence_from_ms)
        for pending in self._pending.values():
            if pending or (pending.kind is OperationKind.CONTACT and self._seeks_leader):
                times += [at_ms for at_ms in pending.openings_ms() if at_ms > self._looked_ms]
        return min(times, default=None)

    def _deadline_passed(self, operation: Operation, now_ms: int) -> None:
        batch = operation.batch
        if batch is None:
            self._pending[operation.kind].waiting.remove(operation)
            late = [operation]
        elif now_ms < batch.last_deadline_ms:
            late = [operation]  # its batch goes on for the others
        else:
            late = [each for each in batch.operations if each.number in self._operations]
        knows_leader = self._route.leader is not None
        self._end(
            [(each, outcomes.deadline_passed(each, now_ms=now_ms, leader_known=knows_leader)) for each in late], batch
        )
        if batch is not None and now_ms >= batch.last_deadline_ms:
            self._give_up(batch, now_ms)

    # -- calls ----------------------------------------------------------------------------------------------------

    def next_calls(self, now_ms: int) -> list[ServerCall]:
        """What to send now. Each call is to be `answered` or `not_sent`, once; if neither comes, it counts as open."""
        self._looked_ms = now_ms
        begun: list[ServerCall] = []
        needs_session = self._has_commands or self._owes_fence(now_ms)
        if needs_session and not self._session_is_ready(now_ms):
            self._route.leader = None  # one read tells both
        self._seeks_leader = self._route.leader is None and bool(needs_session or self._pending[OperationKind.READ])
        if self._seeks_leader:
            begun += self._ask_who_leads(now_ms, least_ms=0 if self._operations else self._limits.probe_ms)
        for kind in (OperationKind.URGENT, OperationKind.COMMAND, OperationKind.READ, OperationKind.STALE):
            while (call := self._next_call(self._pending[kind], now_ms)) is not None:
                begun.append(call)
        return begun

    @property
    def _has_commands(self) -> bool:
        return bool(self._pending[OperationKind.COMMAND] or self._pending[OperationKind.URGENT])

    def _session_is_ready(self, now_ms: int) -> bool:
        """Whether batches of commands can be cut. A session needs an applied index first, which costs one read.

        The read is answered by the leader, so the index is fresh, and the first batch need not look for the leader:
        were it refused and sent again, an expired session could not be told from a lost answer. So no read of a user
        will do: it may have been long ago, at a member that was behind, or at another leader.
        """
        idle = self._session_used_ms is not None and now_ms - self._session_used_ms >= self._trusted_ms
        if idle and self._session.unfinished_count == 0:
            self._session.begin_anew()
            self._session_used_ms = None
        return self._session.opens is not None

    @property
    def _trusted_ms(self) -> int:
        """How long the group is sure to know the session without hearing of it."""
        return self._limits.session_idle_ms if self._session.is_open else self._limits.session_doubt_ms

    def _owes_fence(self, now_ms: int) -> bool:
        return self._fence_from_ms <= now_ms < self._fence_until_ms and self._session.owes_fence

    def _ask_who_leads(self, now_ms: int, least_ms: int) -> list[ServerCall]:
        """Ask all members at once, but for those that may still answer; then pause, for `least_ms` at least.

        A slow group has enough to do, and one that has not answered yet may be slow: its members are asked in turn.
        """
        contact = self._pending[OperationKind.CONTACT]
        if not self._route.members or now_ms < contact.backoff.until_ms:
            return []
        awaited = {
            call.member_id for call in self._calls.values() if call.kind is OperationKind.CONTACT and not call.silent
        }
        members = [
            member_id
            for member_id in self._route.in_turn(now_ms)
            if member_id not in awaited and contact.slots[member_id].is_free(now_ms)
        ]
        if not self._timeouts.is_quick:
            members = [] if awaited else members[:1]
        if self._timeouts.is_quick or self._timeouts.usual_ms:  # else the next one is asked as soon as this one answers
            contact.backoff.grow(now_ms, max(least_ms, self._timeouts.usual_ms))
        return [self._call(OperationKind.CONTACT, member_id, None, now_ms) for member_id in members]

    def _next_call(self, pending: PendingOperations, now_ms: int) -> ServerCall | None:
        """A call with one batch of what is to be sent; None: nothing can be sent now."""
        is_idle = not pending and (pending.kind is not OperationKind.COMMAND or not self._owes_fence(now_ms))
        if is_idle or now_ms < pending.backoff.until_ms:
            return None
        if pending.kind is OperationKind.STALE:
            members = self._route.in_turn(now_ms)
        else:
            members = [] if self._route.leader is None else [self._route.leader]
        for member_id in members:
            if pending.slots[member_id].is_free(now_ms):
                batch = self._next_batch(pending, member_id, now_ms)
                if batch is not None:
                    return self._call(pending.kind, member_id, batch, now_ms)
        return None

    def _next_batch(self, pending: PendingOperations, member_id: MemberId, now_ms: int) -> PendingBatch | None:
        """What this server gets next: the oldest batch that goes again, or a new one. None: nothing, or not now.

        A call costs the members the same whatever it carries. So while the answer to one may come any moment, another
        one begins only with as many operations; and behind an answer to several, those whom it let go on are waited for
        a little: a busy client gathers more of them instead.
        """
        room = self._limits.batch_count_max
        if pending.kind.is_command:
            room = self._limits.window_commands_max - self._session.unacknowledged_count
        if pending.kind is OperationKind.COMMAND:
            room -= self._limits.window_commands_max // URGENT_SHARE
            if self._fence is None and self._owes_fence(now_ms) and (pending.again or not pending.waiting):
                self._fence = PendingBatch(next(self._numbers), OperationKind.COMMAND, [], self._fence_until_ms)
                return self._fence
        for batch in pending.again:
            if not pending.kind.is_command or batch.session is not None or len(batch.operations) <= room:
                pending.again.remove(batch)
                return batch
        expected_count = pending.expected_count if now_ms < pending.expected_until_ms else 0
        if len(pending.waiting) < max(expected_count, pending.last_count(member_id, now_ms)):
            return None
        while operations := pending.cut(room):
            leaving = [operation for operation in operations if operation.claim()]
            if len(leaving) < len(operations):
                self.withdraw(set(operations).difference(leaving))
            if leaving:
                return self._new_batch(pending.kind, leaving)
        return None

    def _new_batch(self, kind: OperationKind, operations: list[Operation]) -> PendingBatch:
        last_deadline_ms = max([operation.deadline_ms for operation in operations])
        batch = PendingBatch(next(self._numbers), kind, operations, last_deadline_ms)
        for operation in operations:
            operation.batch = batch
        return batch

    def _call(self, kind: OperationKind, member_id: MemberId, batch: PendingBatch | None, now_ms: int) -> ServerCall:
        listen_ms = self._limits.call_ms
        if batch is not None:
            listen_ms = max(1, min(listen_ms, batch.last_deadline_ms - now_ms))
            if kind.is_command:
                self._number(batch, now_ms)
        call = ServerCall(
            number=next(self._numbers),
            kind=kind,
            member_id=member_id,
            batch=batch,
            data=outcomes.encode_call(kind, batch, listen_ms),
            began_ms=now_ms,
            late_from_ms=now_ms + self._timeouts.expected_ms + 1,
            patient_until_ms=now_ms + self._timeouts.ms,
            overdue_at_ms=now_ms + listen_ms + self._limits.attempt_ms,
        )
        if batch is not None:
            batch.attempts += 1
            batch.attempts_in_session += 1
            batch.tried.add(member_id)
            batch.open[call.number] = call
        self._calls[call.number] = call
        self._pending[kind].slots[member_id].take(call.number, call, now_ms)
        self._route.was_asked(member_id)
        return call

    def _number(self, batch: PendingBatch, now_ms: int) -> None:
        """The next attempt at a batch of commands, which gets its place in the session with the first one."""
        if batch.session is None:
            cut = self._session.cut([operation.request for operation in batch.operations])
            batch.session, batch.sequence, batch.acked_below = self._session, cut.sequence, cut.acked_below
            batch.data = encode_batch(cut)
        if batch.operations:  # a fence alone keeps no session in use
            self._session_used_ms = now_ms
        batch.attempt_number += 1

    # -- answers --------------------------------------------------------------------------------------------------

    def not_sent(self, call_number: int, now_ms: int) -> None:
        """The call could not begin: its attempt never left."""
        call = self._over(call_number)
        if call is not None:
            self._route.silent(call.member_id, now_ms)
            self._pending[call.kind].backoff.grow(now_ms, self._timeouts.usual_ms)
            if call.batch is not None:
                call.batch.attempts -= 1
                call.batch.attempts_in_session -= 1
                self._go_on(call.batch, now_ms)

    def answered(self, call_number: int, data: bytes | None, now_ms: int) -> None:
        """What the server said; None: the call failed, and the server may have obeyed or may yet.

        Bytes that make no sense are no answer. A second answer to one call is ignored.
        """
        call = self._over(call_number)
        if call is None:
            return
        batch = call.batch
        answer, results = outcomes.decode_answer(call, data)
        if (answer is None or isinstance(answer, Unknown)) and call.kind in (
            OperationKind.CONTACT,
            OperationKind.STALE,
        ):
            self._pending[call.kind].backoff.grow(now_ms, self._timeouts.usual_ms)
        if answer is None:
            self._route.silent(call.member_id, now_ms)
        else:
            self._route.spoke(call.member_id)
            if not isinstance(answer, Unknown):
                self._timeouts.answered(now_ms - call.began_ms, in_time=not call.silent)
        if batch is None:
            self._take_contact(call, answer, now_ms)
        elif isinstance(answer, Done | QueryDone):
            self._succeeded(call, batch, answer, results, now_ms)
        else:
            self._refused(call, batch, answer, now_ms)
            self._go_on(batch, now_ms)

    def _take_contact(self, call: ServerCall, answer: Answer | QueryAnswer | None, now_ms: int) -> None:
        match answer:
            case QueryDone(applied_index=applied_index):
                self._route.leads(call.member_id)
                if self._has_commands or self._session.owes_fence:  # a batch follows at once
                    self._session.learn(applied_index)
            case NotLeader(leader=hint):
                self._route.does_not_lead(call.member_id, hint)
                if self._operations and not self._timeouts.is_quick:  # pause as long as answers take now
                    pause_ms = max(self._limits.backoff_ms_min, now_ms - call.began_ms)
                    self._pending[OperationKind.CONTACT].backoff.shorten(now_ms + pause_ms)
            case _:
                pass  # it cannot say who leads

    def _succeeded(
        self, call: ServerCall, batch: PendingBatch, answer: Done | QueryDone, results: Sequence[Result], now_ms: int
    ) -> None:
        self._pending[call.kind].backoff.reset()
        self._pending[call.kind].expect(len(results), now_ms + self._timeouts.usual_ms // RETURN_SHARE)
        if call.kind is not OperationKind.STALE:
            self._route.leads(call.member_id)
            self._pending[OperationKind.CONTACT].backoff.reset()
        if batch.session is not None:
            batch.session.told(batch.acked_below)
        if batch.ended:
            return  # perhaps long ago: the group may have dropped the session since
        if batch.session is not None:
            batch.session.answered()
        rest = batch.operations[len(results) :]
        ended = zip(batch.operations, results, strict=False)
        self._end(ended, batch, server=call.member_id, term=answer.term if isinstance(answer, Done) else None)
        self._finish(batch)
        if rest := [operation for operation in rest if operation.number in self._operations]:
            self._pending[call.kind].retry(self._new_batch(call.kind, rest))

    def _refused(self, call: ServerCall, batch: PendingBatch, answer: Answer | QueryAnswer | None, now_ms: int) -> None:
        """What is known of the batch, its session and the leader after an attempt without success."""
        batch.overloaded = isinstance(answer, Overloaded | WindowExceeded)
        match answer:
            case NotLeader(leader=hint):
                self._route.does_not_lead(call.member_id, hint)
            case None | Unknown() | Fenced():
                batch.unknown = True
                self._route.does_not_lead(call.member_id)
            case Overloaded():
                self._pending[call.kind].backoff.grow(now_ms, self._timeouts.usual_ms)
            case WindowExceeded():
                # The group has taken what this batch acknowledges, and needs more. An empty batch brings it.
                if batch.session is self._session:
                    self._session.told(batch.acked_below)
                    self._session.acknowledge()
                    self._fence_from_ms = now_ms
                    self._fence_until_ms = max(self._fence_until_ms, batch.last_deadline_ms)
                if not self._owes_fence(now_ms):
                    self._pending[call.kind].backoff.grow(now_ms, self._timeouts.usual_ms)
            case SessionExpired(applied_index=applied_index):
                self._expired(batch, applied_index)
            case LogFull():
                batch.final = batch.final or outcomes.log_full
            case TooLarge(bytes_max=bytes_max):
                batch.final = batch.final or partial(outcomes.too_large, bytes_max=bytes_max)
            case Unreadable() | SequenceTaken():
                batch.final = batch.final or outcomes.unreadable
            case Done() | QueryDone():
                raise AssertionError("a success is no refusal")
            case _:
                assert_never(answer)

    def _expired(self, batch: PendingBatch, applied_index: int) -> None:
        """The group does not know the session any more; its id is never used again.

        With exactly one attempt under the lost session, the batch was not applied and never will be: what opened the
        session cannot open it again. It moves as a whole into the next one. With two, one may have been applied before
        the session was dropped.
        """
        if batch.session is self._session:
            self._session = Session(self._draw_client_id(), opens=applied_index)
        if batch.ended or batch.session is None:
            return
        if batch.attempts_in_session == 1:
            batch.session.end(batch.sequence)
            batch.session, batch.attempts_in_session = None, 0
        else:
            batch.final = batch.final or outcomes.session_lost

    def _go_on(self, batch: PendingBatch, now_ms: int) -> None:
        """An attempt ended without success: make another one, unless there is no use."""
        if batch is self._fence and (batch.final is not None or batch.session is None):
            self._fence_until_ms = now_ms  # the group takes none, or has dropped what it would fence
            self._finish(batch)
        elif batch.final is None:
            self._pending[batch.kind].retry(batch)
        elif not batch.open and not batch.ended:
            self._end(((operation, batch.final(operation)) for operation in batch.operations), batch)
            self._give_up(batch, now_ms)

    def _over(self, call_number: int) -> ServerCall | None:
        call = self._calls.pop(call_number, None)
        if call is not None:
            self._pending[call.kind].slots[call.member_id].free(call_number)
            if call.batch is not None:
                del call.batch.open[call_number]
        return call

    # -- outcomes -------------------------------------------------------------------------------------------------

    def _end(
        self,
        results: Iterable[tuple[Operation, Result]],
        batch: PendingBatch | None,
        *,
        server: MemberId | None = None,
        term: Term | None = None,
    ) -> None:
        """These operations of one batch have their outcomes, except those that had one before."""
        ended = {each: result for each, result in results if self._operations.pop(each.number, None) is not None}
        if ended:
            attempts = 0 if batch is None else batch.attempts
            report = OperationReport(attempts=attempts, server=server, leader=self._route.leader, term=term)
            self._ended.append(Ended(ended, report))

    def _give_up(self, batch: PendingBatch, now_ms: int) -> None:
        """No further attempt is made. Late copies of what may still happen are to be fenced (schedule 15)."""
        if batch.session is self._session and batch.can_still_happen:
            if not self._session.owes_fence:
                self._fence_from_ms = now_ms + self._limits.attempt_ms
            self._fence_until_ms = (self._session_used_ms or now_ms) + self._trusted_ms
        self._finish(batch, needs_fence=batch.can_still_happen)

    def _finish(self, batch: PendingBatch, *, needs_fence: bool = False) -> None:
        batch.ended = True
        self._pending[batch.kind].forget(batch)
        if batch.session is not None:
            batch.session.end(batch.sequence, needs_fence=needs_fence)
        if batch is self._fence:
            self._fence = None
