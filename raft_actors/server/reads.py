"""The server's side of linearizable reads (dissertation §6.4).

Before it answers a read, the server asks its peer for the *read index*: the log index that the state must have reached.
`ReadRounds` lets concurrent reads share that request. `Reads` holds each query until its index is applied. `ReadLease`
lets reads with `consistency="lease"` skip the request for half a second. `SlowAnswers` keeps a slow query from running
again for each of its repeats.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raft_actors.core.entries import READ_LEASE_MS
from raft_actors.core.types import LogIndex
from raft_actors.protocol.application_messages import NotLeader, Overloaded, ReadAnswer, ReadAt
from raft_actors.protocol.client_messages import Query, QueryAnswer, QueryDone, Unknown
from raft_actors.server.settings import HostLimits, Ticket

READ_DEADLINE: Final = Unknown(why="this member did not apply the entries that the query must see in time")
SLOW_QUERY_S: Final = 0.01
SLOW_ANSWERS_MAX: Final = 16
SLOW_ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024
"""For all kept answers together. The newest is kept whatever its size."""

Run: TypeAlias = Callable[[Sequence[bytes]], QueryAnswer]
"""Answers the requests of one call from the state as it is now."""


@dataclass(frozen=True, slots=True, order=True)
class _Read:
    """Queries of one call that wait for their index to be applied."""

    index: LogIndex
    ticket: Ticket
    requests: Sequence[bytes] = field(compare=False)
    deadline_ms: int = field(compare=False)


class Reads:
    """The waiting query calls of one server. Answers collect until `take_answers`."""

    # `run` is passed with each call, because storing it would form a reference cycle with the applier. That would keep
    # a replaced applier's whole state in memory until a full collection, and none runs (process.py).

    def __init__(self, limits: HostLimits) -> None:
        self._waiting_max = limits.reads_waiting_max
        self._heap: list[_Read] = []
        self._answers: list[tuple[Ticket, QueryAnswer]] = []

    @property
    def waiting_count(self) -> int:
        """Calls without an answer."""
        return len(self._heap)

    def take_answers(self) -> list[tuple[Ticket, QueryAnswer]]:
        """Returns the answers collected since the last call, one per ticket."""
        answers, self._answers = self._answers, []
        return answers

    def read(
        self,
        ticket: Ticket,
        requests: Sequence[bytes],
        index: LogIndex,
        applied_index: LogIndex,
        deadline_ms: int,
        run: Run,
    ) -> None:
        """Answer `requests` from a state that has applied `index`: now, or when it has."""
        if index <= applied_index:
            self._answers.append((ticket, run(requests)))
        elif len(self._heap) >= self._waiting_max:
            self._answers.append((ticket, Overloaded()))
        else:
            heapq.heappush(self._heap, _Read(index, ticket, requests, deadline_ms))

    def applied(self, applied_index: LogIndex, run: Run, is_time_up: Callable[[], bool]) -> bool:
        """Answer the calls that waited for this index. Returns False if it stopped because the time was up."""
        while self._heap and self._heap[0].index <= applied_index:
            read = heapq.heappop(self._heap)
            self._answers.append((read.ticket, run(read.requests)))
            if is_time_up():
                return False
        return True

    def expire(self, now_ms: int) -> None:
        self._end(lambda read: read.deadline_ms <= now_ms, READ_DEADLINE)

    def end_all(self, answer: QueryAnswer) -> None:
        self._end(lambda read: True, answer)

    def _end(self, ends: Callable[[_Read], bool], answer: QueryAnswer) -> None:
        self._answers.extend((read.ticket, answer) for read in self._heap if ends(read))
        self._heap = [read for read in self._heap if not ends(read)]
        heapq.heapify(self._heap)


class SlowAnswers:
    """The latest answers that took long, for the repeats of their queries.

    A client cannot tell a slow query from a lost one, and repeats it. Each repeat would block the server as long again.
    The kept answer is right for a repeat too, because it was read after all operations of the batch had begun.
    """

    def __init__(self) -> None:
        self._answers: dict[tuple[bytes, int], QueryDone] = {}
        """By client id and batch number, oldest first."""

    def get(self, query: Query) -> QueryDone | None:
        return self._answers.get((query.client_id, query.batch_number))

    def note(self, query: Query, answer: QueryAnswer, took_s: float) -> None:
        if took_s < SLOW_QUERY_S or not query.batch_number or not isinstance(answer, QueryDone):
            return
        answers = self._answers
        answers[query.client_id, query.batch_number] = answer
        while len(answers) > SLOW_ANSWERS_MAX or (len(answers) > 1 and self._size_bytes > SLOW_ANSWER_BYTES_MAX):
            del answers[next(iter(answers))]

    @property
    def _size_bytes(self) -> int:
        return sum(len(answer.results) for answer in self._answers.values())


# -- questions to the peer --------------------------------------------------------------------------------------------


Known: TypeAlias = Callable[[ReadAnswer | None], None]
"""A callback for the peer's answer to a read index request. It gets None after a timeout."""


class ReadRounds:
    """Shares read index requests among reads, with one request in flight at a time.

    A read may only use a request that was sent after the read arrived (dissertation §6.4). For example, read A arrives,
    and a request is sent. Reads B and C arrive before its answer, so they wait, and share the next request.
    """

    def __init__(self, request: Callable[[Known], None], on_end: Callable[[], None]) -> None:
        """`on_end` is called once a request's reads are served, when the next request can `begin`."""
        self._request = request
        self._on_end = on_end
        self._under_way: list[tuple[int, Known]] | None = None
        """The deadline and the callback of each read that the request in flight serves; None without a request."""
        self._next: list[tuple[int, Known]] = []
        """The deadline and the callback of each read that waits for the next request."""

    def __len__(self) -> int:
        return len(self._under_way or ()) + len(self._next)

    @property
    def has_queued(self) -> bool:
        """Whether a read waits for the next request."""
        return bool(self._next)

    def ask(self, known: Known, deadline_ms: int) -> None:
        """Calls `known` once, with the answer to the request of a later `begin`."""
        self._next.append((deadline_ms, known))

    def begin(self) -> None:
        """Sends a request for the queued reads, unless one is in flight."""
        if self._next and self._under_way is None:
            self._under_way, self._next = self._next, []
            self._request(self._ended)

    def expire(self, now_ms: int) -> None:
        late: list[Known] = []
        for reads in (self._under_way or [], self._next):
            late += [known for deadline_ms, known in reads if deadline_ms <= now_ms]
            reads[:] = [(deadline_ms, known) for deadline_ms, known in reads if deadline_ms > now_ms]
        for known in late:
            known(None)

    def _ended(self, answer: ReadAnswer | None) -> None:
        served, self._under_way = self._under_way or [], None
        for _, known in served:
            known(answer)
        self._on_end()


RENEWAL_MS: Final = READ_LEASE_MS // 2
"""Least time between two requests for a read lease."""
WANTED_MS: Final = 5_000
"""How long after the last lease read the lease is still renewed."""


class ReadLease:
    """The server's read lease, which is valid for one connection to its peer.

    While the lease lasts, no other leader can acknowledge a write, so a read needs no request to the peer. The lease is
    renewed only while lease reads keep arriving.

    `now_ms` is read for each call, from a clock that runs while the machine sleeps.
    """

    def __init__(self) -> None:
        self._index: LogIndex | None = None
        """The index that reads under the lease must see. It is valid until `_ends_ms`."""
        self._ends_ms = 0
        self._wanted_until_ms = 0
        self._asked_ms = -RENEWAL_MS
        """When the latest request for a lease was sent. The initial value allows a request at once."""
        self._is_asking = False

    def index_at(self, now_ms: int) -> LogIndex | None:
        """Returns the read index for a read that arrived before `now_ms`; None without a valid lease."""
        return self._index if now_ms < self._ends_ms else None

    def want(self, now_ms: int) -> None:
        """Record that a lease read has arrived."""
        self._wanted_until_ms = now_ms + WANTED_MS

    def is_wanted(self, now_ms: int) -> bool:
        """Whether lease reads have come lately."""
        return now_ms < self._wanted_until_ms

    def begin_renewal(self, now_ms: int) -> bool:
        """Returns whether to send the peer a request now. Its answer goes to `end_renewal`."""
        if self._is_asking or not self.is_wanted(now_ms) or now_ms < self._asked_ms + RENEWAL_MS:
            return False
        self._asked_ms, self._is_asking = now_ms, True
        return True

    def end_renewal(self, answer: ReadAnswer | None) -> None:
        """Handle the peer's answer. The lease is timed from before its request, so it ends here no later than at the
        other members, which time it from the arrival of its log entry."""
        self._is_asking = False
        if isinstance(answer, ReadAt):
            self._index, self._ends_ms = answer.index, self._asked_ms + READ_LEASE_MS
        elif isinstance(answer, NotLeader):
            self._wanted_until_ms = 0
