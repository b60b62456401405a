"""The loan with which a blocking caller makes its first attempt itself (docs/internals/adr/0033).

Never:  retries, errors, threads, clocks, locks.

An idle engine lends out its next call. Whatever is not an immediate success goes back to the engine, which can recall
the loan at any moment. A caller may be interrupted at any line, so each change is one compare-and-set
(hazards.md#ctrl-c):

    Free(s) --take--> DirectAttempt(s) --give_back--> Free(s + 1) --take--> ...
       |                    |
       +------recall--------+--> no further state
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle
from typing import Final

from raft_actors.client import outcomes
from raft_actors.client.operation import EndedOperations, Operation, OperationKind, OperationReport, PendingBatch
from raft_actors.core.types import MemberId
from raft_actors.protocol.batches import Batch, ClientId, encode_batch
from raft_actors.protocol.client_messages import Done

REQUEST_BYTES_MAX: Final = 64 * 1024
"""A larger request goes through the sender: it may not fit into a socket's buffer at once."""


class NotSent(Exception):
    """No byte of the call has left this process."""


class LoanState:
    """A state of a loan. Unless it is a `DirectAttempt`, the loan is free."""

    def __init__(self, sequence: int) -> None:
        self.sequence: Final = sequence
        """The session's next sequence. The group has answered all below it."""
        self._successor: dict[None, LoanState] = {}

    def propose(self, successor: LoanState) -> LoanState:
        """Returns the successor of this state: the first one that was proposed. Atomic."""
        return self._successor.setdefault(None, successor)


_RECALLED: Final = LoanState(-1)


class DirectAttempt(LoanState):
    """The first attempt at an operation, which its caller makes."""

    call_number: int | None = None
    """The engine's number of the call, once it has taken the attempt over. Only for the engine's thread."""
    ended: EndedOperations | None = None
    """The result, if the answer was a success."""

    def __init__(self, loan: Loan, sequence: int, operation: Operation, member_id: MemberId, began_ms: int) -> None:
        super().__init__(sequence)
        self.operation: Final = operation
        self.member_id: Final = member_id
        self.began_ms: Final = began_ms
        self._loan = loan
        self._batch = PendingBatch(0, operation.kind, [operation], operation.deadline_ms, attempt_number=1)

    def encode(self, listen_ms: int) -> bytes:
        """Returns the call that the engine would have made. The server may hold it for `listen_ms`."""
        operation = self.operation
        if operation.kind.is_command:
            batch = Batch(self._loan.client_id, self.sequence, self.sequence, None, [operation.request])
            self._batch.data = encode_batch(batch)
        return outcomes.encode_call(operation.kind, self._batch, listen_ms)

    def finish(self, data: bytes | None) -> bool:
        """Gives the loan back if this answer is a success. True: the caller ends the operation, with `ended`. False:
        the engine does, and needs the answer."""
        operation = self.operation
        answer, results = outcomes.decode_answer(operation.kind, self._batch, data)
        if not results:
            return False
        term = answer.term if isinstance(answer, Done) else None
        report = OperationReport(attempts=1, server=self.member_id, leader=self._loan.leader, term=term)
        self.ended = EndedOperations({operation: results[0]}, report)
        return self._loan.advance(self, LoanState(self.sequence + operation.kind.is_command))


class Loan:
    """The right to make the next call of an idle engine. Thread-safe; never blocks."""

    def __init__(
        self,
        leader: MemberId | None,
        readers: Sequence[MemberId],
        client_id: ClientId,
        sequence: int,
        commands_until_ms: int,
        lent_ms: int,
    ) -> None:
        """`readers`: the members that get stale reads, in turn. `commands_until_ms`: the session takes commands until
        then."""
        self.leader: Final = leader
        self.client_id: Final = client_id
        self.lent_ms: Final = lent_ms
        self._readers = cycle(readers)
        self._commands_until_ms = commands_until_ms
        self._state = LoanState(sequence)
        """The last state, or an earlier one if the caller that changed it was interrupted."""

    def take(self, operation: Operation) -> DirectAttempt | None:
        """Returns the attempt that the caller must now make; None if the operation has to go through the engine."""
        free, kind = self._state, operation.kind
        now_ms = operation.deadline_ms - operation.timeout_ms
        member_id = next(self._readers, None) if kind is OperationKind.STALE else self.leader
        if isinstance(free, DirectAttempt) or member_id is None or len(operation.request) > REQUEST_BYTES_MAX:
            return None
        if kind.is_command and now_ms >= self._commands_until_ms:
            return None
        attempt = DirectAttempt(self, free.sequence, operation, member_id, now_ms)
        return attempt if self.advance(free, attempt) else None

    def advance(self, state: LoanState, successor: LoanState) -> bool:
        """Compare-and-set: returns whether `state` was the last state, and `successor` is now."""
        if state.propose(successor) is not successor:
            return False
        self._state = successor
        return True

    def recall(self) -> LoanState:
        """Ends the loan, and returns its last state."""
        state = self._state
        while (successor := state.propose(_RECALLED)) is not _RECALLED:
            state = successor
        return state
