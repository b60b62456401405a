"""Linearizable reads: requests for a read index, and the queries that wait until it is applied.

See also: which index that is (the peer's read index, dissertation §6.4), how a query is answered (passed in as `run`).
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from raft_actors.application.settings import HostLimits, Ticket
from raft_actors.core.types import LogIndex
from raft_actors.protocol.application_messages import Overloaded, ReadAnswer
from raft_actors.protocol.client_messages import QueryAnswer, Unknown

READ_DEADLINE: Final = Unknown(why="this member did not apply the entries that the query must see in time")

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
    """The waiting query calls of one application. Answers collect until `take_answers`."""

    # `run` is passed with each call, because storing it would form a reference cycle with the host. That would keep a
    # replaced host's whole state in memory until a full collection, and none runs (process.py).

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


# -- questions to the peer --------------------------------------------------------------------------------------------


Known: TypeAlias = Callable[[ReadAnswer | None], None]
"""Takes the peer's answer to a request for the read index; None if there is none in time."""


class ReadRounds:
    """Shares read index requests among reads. A read may only use a request that was sent after the read arrived
    (dissertation §6.4)."""

    def __init__(self, request: Callable[[Known], None]) -> None:
        self._request = request
        self._under_way: list[tuple[int, Known]] | None = None
        """The deadline and the callback of each read that the request in flight serves; None without a request."""
        self._next: list[tuple[int, Known]] = []

    def __len__(self) -> int:
        return len(self._under_way or ()) + len(self._next)

    def ask(self, known: Known, deadline_ms: int) -> None:
        """Calls `known` once, with the answer to a request that is sent now or later."""
        self._next.append((deadline_ms, known))
        if self._under_way is None:
            self._begin()

    def expire(self, now_ms: int) -> None:
        late: list[Known] = []
        for reads in (self._under_way or [], self._next):
            late += [known for deadline_ms, known in reads if deadline_ms <= now_ms]
            reads[:] = [(deadline_ms, known) for deadline_ms, known in reads if deadline_ms > now_ms]
        for known in late:
            known(None)

    def _begin(self) -> None:
        self._under_way, self._next = self._next, []
        self._request(self._ended)

    def _ended(self, answer: ReadAnswer | None) -> None:
        """Send the next request first, if reads arrived meanwhile: the peer works on it while these are served."""
        served, self._under_way = self._under_way or [], None
        if self._next:
            self._begin()
        for _, known in served:
            known(answer)


def settle(future: asyncio.Future[Any], answer: Any) -> None:
    """Set a result, unless the future has one."""
    if not future.done():
        future.set_result(answer)
