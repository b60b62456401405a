"""The fast path: a blocking caller sends the first attempt from its own thread.

Normally the sender thread (sender.py) makes all calls, and batcher.py batches and retries them. The fast path saves the
two thread switches. While the batcher is idle, it opens a `FastPath`, which allows one caller at a time to make a call.
If that call does not succeed at once, the batcher takes the operation over and retries it. The batcher can revoke
the fast path at any moment.

Ctrl-C may interrupt a caller at any line, so each change of state is a single compare-and-set. In this diagram, `s` is
the session's next sequence number:

    Free(s) --take--> DirectAttempt(s) --give_back--> Free(s + 1) --take--> ...
       |                    |
       +------revoke--------+--> no further state

The states form a chain, in which each state's successor can be set only once (`FastPathState.propose`). If a caller and
the batcher race for the same state, the one that sets the successor wins. "Free" is a plain `FastPathState`, and a
query gives the fast path back with the same `s`.

This module has no retries, error handling, threads, clocks or locks.

The caller cannot run the batcher: between any two bytecodes, Python may raise `KeyboardInterrupt`, or run a signal
handler or `__del__` that calls the store. So the caller must hold no lock, and change nothing in two steps.

Why the fast path is safe:

- *One sequence names one batch.* The caller sends only after its attempt is in the chain, and the batcher forms no
  batch before it has revoked and read the last state.
- *An operation has one outcome.* Giving back and revoking compete for the same successor, and the winner ends the
  operation.
- *No `not_done` is false.* An attempt that may have been sent counts as sent.
- *A thread's operations keep their order.* A caller takes the fast path only if nothing is queued, and the sender
  thread revokes before it empties the queue. An interrupted operation is queued ahead of its thread's next.
- *Nobody waits for a stuck caller.* Others queue their operations, which wakes the sender thread. The batcher ends the
  attempt after 400 ms.

The attempt has its own socket, which is reused only after the whole answer was read. The sender thread carries the call
if there is no socket, because Ray's waits defer Ctrl-C, or if an injected fault applies, because its rules need a lock.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count, cycle
from typing import Final, NamedTuple

from raft_actors.client import outcomes
from raft_actors.client.operation import Operation, OperationKind, OperationReport, PendingBatch, Result
from raft_actors.client.timing import Timing
from raft_actors.core.types import MemberId
from raft_actors.protocol.batches import Batch, ClientId, encode_batch
from raft_actors.protocol.client_messages import Done, QueryDone

REQUEST_BYTES_MAX: Final = 64 * 1024
"""A larger request goes through the sender thread, because it may not fit into a socket's buffer in one write."""


class FastPathState:
    """A state of a fast path. Unless it is a `DirectAttempt`, the fast path is free."""

    def __init__(self, sequence: int) -> None:
        self.sequence: Final = sequence
        """The session's next sequence number. The group has answered all batches with lower numbers."""
        self._successor: dict[None, FastPathState] = {}
        """Empty, or the next state under the key None. It is a dict because `setdefault` is an atomic
        compare-and-set."""

    def propose(self, successor: FastPathState) -> FastPathState:
        """Atomically sets the next state, unless one is already set. Returns the state that was proposed first."""
        return self._successor.setdefault(None, successor)


_REVOKED: Final = FastPathState(-1)
"""The successor that ends a chain."""


class DirectSuccess(NamedTuple):
    """Like `EndedOperations`, but it builds the report on demand, because most operations have no observer."""

    results: dict[Operation, Result]
    answer: Done | QueryDone
    server: MemberId
    leader: MemberId | None
    sent_ns: int

    @property
    def report(self) -> OperationReport:
        term = self.answer.term if isinstance(self.answer, Done) else None
        timing = Timing(self.sent_ns, self.sent_ns, self.answer)
        return OperationReport(attempts=1, server=self.server, leader=self.leader, term=term, timing=timing)


class DirectAttempt(FastPathState):
    """The first attempt at an operation, made in the caller's own thread."""

    call_number: int | None = None
    """The call's number in the batcher, once the batcher has taken the attempt over. Only the sender thread uses it."""
    ended: DirectSuccess | None = None
    """The result, once the caller has read a success."""
    sent_ns = 0
    """When the caller began to send, for a recorded run."""

    def __init__(self, sequence: int, operation: Operation, member_id: MemberId, number: int) -> None:
        super().__init__(sequence)
        self.operation: Final = operation
        self.member_id: Final = member_id
        self.began_ms: Final = operation.deadline_ms - operation.timeout_ms
        self.batch: Final = PendingBatch(number, operation.kind, [operation], operation.deadline_ms, attempt_number=1)
        """Only the caller uses this batch. If the batcher takes the attempt over, it builds an equal batch."""
        self._acquisitions = count()

    def try_acquire(self) -> bool:
        """Returns True for the first call only.

        The caller acquires the attempt before it sends, and the batcher when it revokes the fast path. If the batcher
        is first, the caller sends nothing, and the batcher queues the operation ahead of later operations. If the
        caller is first, the batcher treats the attempt as sent.
        """
        return next(self._acquisitions) == 0


class FastPath:
    """Permission for a caller to make the next call on behalf of an idle batcher. Thread-safe; never blocks."""

    def __init__(
        self,
        *,
        leader: MemberId | None,
        readers: Sequence[MemberId],
        client_id: ClientId,
        sequence: int,
        batch_numbers: Iterator[int],
        commands_until_ms: int,
        opened_ms: int,
        cluster_id: bytes | None,
    ) -> None:
        """Stale reads go to `readers` in round-robin order. Commands may use the fast path until `commands_until_ms`,
        after which the session may have expired. The batcher handles answers whose cluster id is not `cluster_id`."""
        self.has_written = False
        """Whether a write was acknowledged on this fast path. The batcher's next flush must cover that write."""
        self.served_ms: int | None = None
        """When the latest attempt began that the leader has served on this fast path."""
        self.caller_count = 0
        """How many callers the leader had then."""
        self._cluster_id = cluster_id
        self.opened_ms: Final = opened_ms
        self._leader = leader
        self._readers = cycle(readers)
        self._client_id = client_id
        self._batch_numbers = batch_numbers
        self._commands_until_ms = commands_until_ms
        self._state = FastPathState(sequence)
        """The current state, or its predecessor if a caller was interrupted between the two steps of `_advance`. Every
        `take` then fails, because the predecessor already has a successor, and `revoke` follows the chain."""

    def take(self, operation: Operation) -> DirectAttempt | None:
        """Returns the attempt that the caller must now make; None if the operation has to go through the batcher."""
        free, kind = self._state, operation.kind
        member_id = next(self._readers, None) if kind is OperationKind.STALE else self._leader
        if isinstance(free, DirectAttempt) or member_id is None or len(operation.request) > REQUEST_BYTES_MAX:
            return None
        if kind is OperationKind.FLUSH:  # only the batcher knows which writes it must cover (generations.py)
            return None
        attempt = DirectAttempt(free.sequence, operation, member_id, next(self._batch_numbers))
        if kind.is_command and attempt.began_ms >= self._commands_until_ms:
            return None
        return attempt if self._advance(free, attempt) else None

    def encode(self, attempt: DirectAttempt, listen_ms: int) -> bytes:
        """Encodes the call exactly as the batcher would. The server may take up to `listen_ms` to answer."""
        batch, sequence = attempt.batch, attempt.sequence
        if batch.kind.is_command:
            # All earlier batches were answered, so `acked_below` is the sequence too. An open session needs no `opens`.
            batch.data = encode_batch(Batch(self._client_id, sequence, sequence, None, [attempt.operation.request]))
        return outcomes.encode_call(batch.kind, batch, listen_ms, self._client_id)

    def give_back(self, attempt: DirectAttempt, data: bytes) -> DirectSuccess | None:
        """If the answer in `data` is a success, frees the fast path and returns the result for the caller to deliver.

        Returns None if the batcher has to finish the operation. The caller must then pass the answer to the batcher.
        """
        kind = attempt.batch.kind
        answer, results = outcomes.decode_answer(kind, attempt.batch, data)
        if not results or not isinstance(answer, (Done, QueryDone)) or answer.cluster_id != self._cluster_id:
            return None
        if (generation := attempt.operation.generation) is not None and not generation.accepts(answer.cluster_id):
            return None
        if kind is OperationKind.COMMAND:
            self.has_written = True
        if kind is not OperationKind.STALE:
            self.caller_count = answer.caller_count
            self.served_ms = attempt.began_ms
        ended = {attempt.operation: results[0]}
        attempt.ended = DirectSuccess(ended, answer, attempt.member_id, self._leader, attempt.sent_ns)
        next_sequence = attempt.sequence + 1 if kind.is_command else attempt.sequence
        return attempt.ended if self._advance(attempt, FastPathState(next_sequence)) else None

    def revoke(self) -> FastPathState:
        """Closes the fast path, and returns its last state."""
        state = self._state
        while (successor := state.propose(_REVOKED)) is not _REVOKED:
            state = successor
        return state

    def _advance(self, state: FastPathState, successor: FastPathState) -> bool:
        """Compare-and-set: if `state` is the current state, replaces it with `successor` and returns True."""
        if state.propose(successor) is not successor:
            return False
        self._state = successor
        return True
