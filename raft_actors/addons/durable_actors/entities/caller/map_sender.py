"""Sends the rows of one `Entities.map` to the hosts, and notes what becomes of each row.

A *row* is one invocation of the method: an entity's id and its arguments. In this file, a *piece* is one Ray call,
which is *open* until its answer arrives. A piece has an envelope for each of several entities, with the next rows of
that entity. The host runs each envelope as one durable call, and may stop after its first rows
(entities/host/row_group.py).

One rule keeps the order: an entity is in at most one open piece. Suppose that Ann has the rows 0, 4 and 7, and the host
answers 0 and 4. Only that answer makes row 7 *ready* for a later piece.

A row's status is "not_applied" until the row is sent, and "unknown" while its piece is open. The host then reports
"answered" or "raised" for the method's result or exception, or one of the first two statuses if the load or the commit
has failed.
"""

from __future__ import annotations

import queue
import threading
from array import array
from collections import Counter, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from inspect import Parameter, Signature
from itertools import chain
from typing import Any, Final, cast

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, StoredParameter
from raft_actors.addons.durable_actors.commit.owner import OUTAGES
from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope, HostHandle
from raft_actors.addons.durable_actors.entities.order import CallReference
from raft_actors.addons.durable_actors.entities.present_call import present_callers
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute, calling_entity
from raft_actors.addons.durable_actors.entities.rows import (
    PackedRow,
    RowFailure,
    RowOutcome,
    RowStatus,
    cannot_travel,
    pack,
    packed_bytes,
    unpack,
)
from raft_actors.addons.durable_actors.store import time_of_day_ms
from raft_actors.common.signatures import annotation_advice
from raft_actors.errors import IncompatibleVersion
from raft_actors.kv.errors import DurableActorError, InvalidArgument

OPEN_PIECES_MAX: Final = 4
"""For each host. With `PIECE_ENTITIES_MAX`, this bounds the work that other callers find ahead of them."""
PIECE_ENTITIES_MAX: Final = 64
PIECE_ROWS_MAX: Final = 2048
PIECE_BYTES_MAX: Final = 1024 * 1024
"""A piece takes no further row once its arguments have this size."""
ENTITY_ROWS_MAX: Final = 256
"""The most rows of one entity in a piece."""
_NO_ROW: Final = -1


@dataclass(eq=False)
class _Piece:
    host_index: int
    rows: dict[str, dict[int, PackedRow]] = field(default_factory=dict)
    """By the entity's id, and then by the row's position in the map."""
    row_count: int = 0
    size_bytes: int = 0
    reference: CallReference | None = None
    """The `ObjectRef` of the Ray call."""

    @property
    def is_full(self) -> bool:
        return self.row_count >= PIECE_ROWS_MAX or self.size_bytes >= PIECE_BYTES_MAX


def _signature(stored: Sequence[StoredParameter]) -> Signature:
    parameters = []
    for name, kind, has_default in stored:
        default = None if has_default else Parameter.empty
        parameters.append(Parameter(name, cast(Any, kind), default=default))
    return Signature(parameters)


class MapSender:
    """The map's caller creates this object, and may `stop` it. Another thread calls `run`, so that Ctrl-C never
    interrupts the bookkeeping, and a slow look-up of a host blocks no event loop."""

    _plan: CollectionPlan
    """The plan by which `_ready` is divided."""

    def __init__(self, route: CollectionRoute, method: str, ids: Sequence[str], columns: Sequence[list[Any]]) -> None:
        """`ids`: each row's entity. `columns`: one list for each argument of the method, with each row's value."""
        self.statuses: Final[list[RowStatus]] = ["not_applied"] * len(ids)
        self.results: Final[list[Any]] = [None] * len(ids)
        self.ended_count = 0
        """The number of rows that have their result or error."""
        self.failure: Exception | None = None
        """Why a whole piece has failed, or could not be sent. No further piece is sent then, because a call that a dead
        host had forwarded may still run, and could be overtaken. An outage of the store stops the sending too:
        each further piece would wait for the class's `timeout_s`, only to make its rows unknown."""
        self._route = route
        self._method = method
        self._ids = ids
        self._columns = columns
        self._callers = present_callers()
        """The ids of the entities' calls that have led to this map, for the envelopes (entities/present_call.py)."""
        self._calling_entity = calling_entity()
        """The key of the entity that has called `map`, if any. The route keeps each caller's calls in order."""
        self._next_row = array("q", [_NO_ROW]) * len(ids)
        """For each row, the position of the same entity's next row."""
        self._ready: list[deque[int]] = []
        """For each host, the position of the next row of each entity that is in no open piece."""
        self._rows_max: dict[str, int] = {}
        """By id: the most rows of the entity's next envelope. If the host has run only 3 of 256 slow rows, the next
        envelope gets twice that, 6. More would travel in vain, and a timeout or a deletion would make them all
        unknown."""
        self._open: dict[Future[Any], _Piece] = {}
        self._ended = queue.SimpleQueue[Future[Any] | None]()
        """The keys of `_open` that are done. None stands for a `stop`."""
        self._lock = threading.Lock()
        """Held to send a piece and to note outcomes, so that neither happens after `stop`."""
        self._is_stopped = False

    def run(self) -> None:
        """Returns when all rows have ended, at a `stop`, or when no piece is open after a `failure`. Raises only
        before anything is sent."""
        self._with_plan(self._require_fitting_method)
        self._link_rows()
        while True:
            try:
                if self.failure is None and any(self._ready):
                    self._with_plan(self._send_ready_rows)
            except Exception as failure:
                self.failure = failure
            if not self._open:
                return
            answer = self._ended.get()
            with self._lock:
                if answer is None or self._is_stopped:
                    return
                self._receive(answer)

    def stop(self) -> None:
        """Makes `statuses` and `results` final. The open pieces run on, ahead of this caller's later calls."""
        with self._lock:
            self._is_stopped = True
            self._ended.put(None)
            for piece in self._open.values():
                self._route.note_open_piece(self._calling_entity, piece.rows, piece.reference)

    def _link_rows(self) -> None:
        """Fills `_next_row`, and makes each entity's first row ready."""
        first_rows = deque[int]()
        last_rows: dict[str, int] = {}
        for position, entity_id in enumerate(self._ids):
            if entity_id in last_rows:
                self._next_row[last_rows[entity_id]] = position
            else:
                first_rows.append(position)
            last_rows[entity_id] = position
        self._ready = [first_rows]  # as if for one host, until `_divide_ready_rows`

    # -- sending ------------------------------------------------------------------------------------------------------

    def _with_plan(self, step: Callable[[CollectionPlan], None]) -> None:
        """Tries the cached plan first. If its hosts are gone or its method does not fit, there may be a newer one."""
        try:
            step(self._route.plan_for_call(self._method, is_fresh=False))
        except DurableActorError, IncompatibleVersion, InvalidArgument:
            step(self._route.plan_for_call(self._method, is_fresh=True))

    def _require_fitting_method(self, plan: CollectionPlan) -> None:
        if plan.methods[self._method] == "stream":
            raise InvalidArgument(
                f"{self._method} is a generator, and a map has one result for each row, so nothing was done: call it "
                "with .remote(), or map a method that returns a list"
            )
        if self._method in plan.parameters:
            try:  # here, because a host creates the entity before it invokes the method
                _signature(plan.parameters[self._method]).bind("self", *self._columns)
            except TypeError as mismatch:
                raise InvalidArgument(
                    f"the columns of this map do not fit {plan.class_name}.{self._method} ({mismatch}), so nothing was "
                    "done: after the ids, pass one column for each positional argument"
                ) from None

    def _send_ready_rows(self, plan: CollectionPlan) -> None:
        """Sends each host pieces, until the host has no ready row, or `OPEN_PIECES_MAX` open pieces."""
        self._plan = plan
        if len(self._ready) != plan.hosts:
            self._divide_ready_rows(plan)
        open_counts = Counter(piece.host_index for piece in self._open.values())
        for host_index, ready in enumerate(self._ready):
            while ready and open_counts[host_index] < OPEN_PIECES_MAX and not self._is_stopped:
                host = self._route.host_of(plan, self._ids[ready[0]])  # first, so that its error loses no row
                piece = _Piece(host_index)
                while ready and len(piece.rows) < PIECE_ENTITIES_MAX and not piece.is_full:
                    self._add_rows(piece, ready.popleft())
                if piece.rows:  # empty if none of its rows could be pickled
                    self._send(piece, host)
                    open_counts[host_index] += 1

    def _divide_ready_rows(self, plan: CollectionPlan) -> None:
        """Assigns the ready rows to the hosts: at the start, and after a deployment with another number of hosts."""
        positions = chain(*self._ready)
        self._ready = [deque() for _ in range(plan.hosts)]
        for position in positions:
            self._ready[plan.host_of(self._ids[position])].append(position)

    def _add_rows(self, piece: _Piece, position: int) -> None:
        """Adds one entity's rows from this position on, as far as they fit."""
        entity_id = self._ids[position]
        # Only an ordinary method (kind "call") of a sync class gets several rows in one envelope, and so in one commit.
        shares_commits = not self._plan.is_async and self._plan.methods[self._method] == "call"
        rows_max = self._rows_max.pop(entity_id, ENTITY_ROWS_MAX)
        if not shares_commits:
            rows_max = 1
        rows: dict[int, PackedRow] = {}
        while position != _NO_ROW and len(rows) < rows_max and not piece.is_full:
            try:
                rows[position] = [pack(column[position]) for column in self._columns]
            except Exception as cause:  # the value's own methods may raise anything
                # Reject a row only when it is the entity's first. Suppose that row 7 were rejected now, and the host
                # ran only the first of the rows 0 and 4. The next piece would begin at 4, and reject 7 again.
                if rows:
                    break
                self._reject_row(position, cause)
            else:
                piece.row_count += 1
                piece.size_bytes += sum(map(packed_bytes, rows[position]))
            position = self._next_row[position]
        if rows:
            piece.rows[entity_id] = rows

    def _reject_row(self, position: int, cause: Exception) -> None:
        error = InvalidArgument(
            f"an argument of row {position} cannot be pickled ({type(cause).__name__}), so the row was not sent: "
            + (annotation_advice(cause) or "pass another value")
        )
        error.__cause__ = cause
        with self._lock:
            if not self._is_stopped:
                self.results[position] = error
                self.ended_count += 1

    def _send(self, piece: _Piece, host: HostHandle) -> None:
        sent_s = time_of_day_ms(self._route.store) / 1000
        envelopes = []
        for entity_id, rows in piece.rows.items():
            # This caller's unfinished calls of the entity, for which the host waits before it runs the rows.
            earlier = self._route.admit_call(self._plan, host, self._calling_entity, entity_id)
            envelopes.append(
                CallEnvelope(entity_id, self._method, sent_s, earlier, callers=self._callers, rows=list(rows.values()))
            )
        with self._lock:
            if self._is_stopped:
                return
            piece.reference = host.map.remote(envelopes)
            for position in chain(*piece.rows.values()):
                self.statuses[position] = "unknown"
            answer = piece.reference.future()
            self._open[answer] = piece
        answer.add_done_callback(self._ended.put)

    # -- receiving ----------------------------------------------------------------------------------------------------

    def _receive(self, answer: Future[list[list[RowOutcome]]]) -> None:
        """Notes the outcomes of a piece that has ended, and makes its entities' next rows ready. The host answers at
        least one row of each entity. If the whole Ray call has failed, its rows stay unknown."""
        piece = self._open.pop(answer)
        try:
            outcomes_by_entity = answer.result()
        except Exception as failure:
            if not self.failure:
                self.failure = failure
            return
        for (entity_id, rows), outcomes in zip(piece.rows.items(), outcomes_by_entity, strict=True):
            # The host may have run only the entity's first rows. The others are sent again.
            positions = list(rows)
            for position, outcome in zip(positions, outcomes, strict=False):
                self._note_outcome(position, outcome)
            for position in positions[len(outcomes) :]:
                self.statuses[position] = "not_applied"
            self.ended_count += len(outcomes)
            last_ended_row = positions[len(outcomes) - 1]
            next_row = self._next_row[last_ended_row]
            if next_row != _NO_ROW:  # at the front, so that the entity is still in its host's memory
                self._ready[self._plan.host_of(entity_id)].appendleft(next_row)
                self._rows_max[entity_id] = min(2 * len(outcomes), ENTITY_ROWS_MAX)

    def _note_outcome(self, position: int, outcome: RowOutcome) -> None:
        """Sets a row's status and result. `outcome`: the packed result, or a `RowFailure` with the packed exception."""
        status: RowStatus = "answered"
        traceback = ""
        if isinstance(outcome, RowFailure):
            status, outcome, traceback = outcome
        try:
            value = unpack(outcome)
        except Exception as cause:  # as for a class that only the hosts can import
            value = cannot_travel(cause)  # an error in place of the value
            if status == "answered":
                status = "raised"
        if traceback:
            value.add_note(traceback)
        if status in ("not_applied", "unknown") and isinstance(value, OUTAGES):
            self.failure = self.failure or value
        self.statuses[position] = status
        self.results[position] = value
