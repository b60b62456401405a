"""Runs one entity's rows of `Entities.map` as one durable call.

A *row* holds the arguments for one invocation of the mapped method.

Suppose that a host receives 25 rows of `credit` for Ann. The call's body invokes `credit` 25 times, and returns the 25
results or exceptions. So the rows share one dirty check, one commit and one record, and a retry gets all 25 from there.

The body may stop early, as after 10 slow rows, to let other callers in. It then returns 10 results, and the caller
sends the other 15 rows again (entities/caller/map_sender.py).

The host never makes a second call for those rows by itself. Suppose that it did: a withdrawal raises without a change,
and so has no record. A deposit commits in the second call, and the host dies. In Ray's retry, the withdrawal would run
again and succeed, after the deposit.

If the commit is rejected, as for an attribute that cannot be pickled, nothing shows which row is at fault. The host
then tries the call again with only the first row, and the caller sends the next 2 rows, then 4, and so on. Both tries
have the same id, so at most one of them commits.

A *piece* is the Ray call that has brought the rows. Each row still applies at most once, in order:

1. Both tries have the piece's task id. The second takes the head key before it reads, so any earlier commit with this
   id either shows in the records or can never apply. A try that finds the record answers all its rows.
2. Both begin at the first row, and the second follows only a failure. So a piece commits at most once per entity, with
   a prefix of the rows.
3. The tries keep the mutex and count as one open call, so neither a duplicate nor a move comes between them.

If the last try ran and is known not to have committed, its rows are not applied. Otherwise the rows that it was allowed
are unknown. If it never ran or was interrupted, all rows are unknown, because an earlier attempt may have run more.
Later rows still run, since their commit shuts out a delayed one. But the map stops if a whole piece fails, because a
forwarded call may still be running, and in an outage. A timeout stops the sender under a lock, so no row marked as not
applied leaves afterwards.
"""

from __future__ import annotations

import asyncio
import time
import traceback
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, TypeAlias

from raft_actors.addons.durable_actors.calls import nested
from raft_actors.addons.durable_actors.calls.lifecycle import NO_STORE
from raft_actors.addons.durable_actors.calls.progress import ObjectDiscarded
from raft_actors.addons.durable_actors.commit.live import live_object_of
from raft_actors.addons.durable_actors.entities.host.activation import Deactivated
from raft_actors.addons.durable_actors.entities.host.activations import Activations
from raft_actors.addons.durable_actors.entities.host.entity_object import EntityObject
from raft_actors.addons.durable_actors.entities.present_call import EntityCall
from raft_actors.addons.durable_actors.entities.rows import (
    PackedRow,
    RowFailure,
    RowOutcome,
    cannot_travel,
    pack,
    packed_bytes,
    unpack,
)
from raft_actors.addons.durable_actors.errors import StateRejected
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS
from raft_actors.errors import RaftActorsError
from raft_actors.kv.errors import Interrupted

# A call begins no further row once it has reached one of these three limits.
RUN_S_MAX: Final = 0.1
OUTPUT_BYTES_MAX: Final = 32 * 1024
"""For the results, messages and queue items together."""
OUTGOING_MAX: Final = 100
"""For the number of messages and queue items, which all have to fit into one commit."""

_Endings: TypeAlias = list[list[Any]] | bool | int | float | str | bytes | None
"""What the call returns and records: a list of each row's result or exception, and a list of the positions that have
raised. Plain lists, because a class with `allow_pickle=False` can record nothing else.

If only one row has run, and has returned a scalar such as a number, the call returns just that scalar. The lists would
have to be pickled twice, for the answer's copy and for the record."""


async def run_rows(
    activations: Activations, entity_id: str, call: EntityCall, rows: Sequence[PackedRow]
) -> list[RowOutcome]:
    """Returns the outcomes of the first rows, and of at least one. The others have not run. Raises `Deactivated`.

    The host calls this for each envelope of a map. `Deactivated` means that the activation has ended during the call,
    which the host may then try again."""
    group = _RowGroup(rows)
    try:
        endings = await _try_rows(activations, entity_id, call, group)
    except Deactivated:
        raise
    except Exception as error:  # from the load or the commit, because the body returns its rows' exceptions
        text = traceback.format_exc()
        if group.begun_count and isinstance(error, RaftActorsError) and error.outcome == "not_done":
            return [RowFailure.of("not_applied", error, text)] * group.begun_count
        if group.begun_count and not isinstance(error, Interrupted):
            return [RowFailure.of("unknown", error, text)] * len(group.rows)
        # An earlier attempt may have committed, and may have run more rows than this one.
        return [RowFailure.of("unknown", error, text)] * len(rows)
    if not isinstance(endings, list):  # the scalar result of a single row
        return [endings]
    values, raised_positions = endings
    outcomes: list[RowOutcome] = []
    for position, value in enumerate(values):
        if position in raised_positions:
            outcomes.append(RowFailure.of("raised", value, group.tracebacks.get(position, "")))
        else:
            outcomes.append(pack(value))
    return outcomes


async def _try_rows(activations: Activations, entity_id: str, call: EntityCall, group: _RowGroup) -> _Endings:
    """Runs the call. If its commit is rejected, tries it once more, with only its first row."""
    method = group.as_method(activations.method(call.method, is_stream=False))
    # One block for both tries, so that neither a duplicate of the call nor a move comes between them.
    async with activations.using(entity_id, call) as activation:
        while True:
            try:
                # The call has no arguments, because `group` holds the rows.
                endings: _Endings = (await activation.call(call, method, ((), {}))).unwrap()
            except (Deactivated, Interrupted, *NO_STORE):  # no row is at fault
                raise
            except Exception:  # not only the store's errors: `__getstate__` may raise anything
                if not group.begun_count or len(group.rows) == 1:
                    raise
                # Also if only the first row has run: the next load shows whether an earlier attempt has committed.
                group.keep_only_first_row()
            else:
                return endings


def outcomes_of(ending: list[RowOutcome] | BaseException, row_count: int) -> list[RowOutcome]:
    """Returns the outcomes of one entity's rows. `ending`: what `run_rows` has returned, here or in another host, or
    why a host has given the call up.

    Raises an error that concerns more than this entity, such as the end of the hosts. That stops the whole map."""
    if isinstance(ending, list):
        return ending
    error = getattr(ending, "cause", ending)  # Ray wraps the error of a forwarded call
    if isinstance(error, asyncio.CancelledError):  # the method has awaited a cancelled task
        error = Interrupted("the method has raised CancelledError: read the entity's state before you call again")
    if isinstance(error, (Interrupted, StateRejected)):
        return [RowFailure.of("unknown", error)] * row_count
    raise ending


class _RowGroup:
    """The body of the call. It runs again from the first row if another call's failed commit has undone it."""

    _method: Method
    """The user's method, which `as_method` notes before the body runs."""

    def __init__(self, rows: Sequence[PackedRow]) -> None:
        self.rows = rows
        """The rows that the next run of the body may run."""
        self._reset()

    def keep_only_first_row(self) -> None:
        self.rows = self.rows[:1]
        self._reset()

    def _reset(self) -> None:
        self.begun_count = 0
        self.tracebacks: dict[int, str] = {}
        """By the position of each row that has raised."""
        self._values: list[Any] = []
        self._values_bytes = 0

    def as_method(self, method: Method) -> Method:
        """Returns the method that runs in place of the user's.

        With `kv.once`, each row has its own id, which `nested` checks. So the call as a whole is identified by its Ray
        task (`once_by=None`). `is_exclusive` keeps the other effect of `kv.once`: all changes are committed
        together."""
        self._method = method
        body = self._run_first_row if method.is_async else self._run_rows
        return replace(method, function=body, once_by=None, is_exclusive=method.is_all_or_nothing)

    def _run_rows(self, actor: object) -> _Endings:
        """The body for a sync method. `nested` runs each row as a part of this call, like `self.credit(...)`."""
        live = self._begin(actor)
        until_s = time.monotonic() + RUN_S_MAX
        for row in self.rows:
            self.begun_count += 1
            try:
                result = nested.run_sync(live, self._method, tuple(map(unpack, row)), {})
            except Exception as error:
                if _undo_if_needed(live, error):
                    raise
                self._capture_error(error)
            else:
                self._capture(result)
            is_last = self.begun_count == len(self.rows)
            if is_last or time.monotonic() >= until_s or not self._may_add_row(live):
                break
        return self._endings()

    async def _run_first_row(self, actor: object) -> _Endings:
        """Runs only one row, because an async method may commit midway, and the record of such a commit does not say
        how many rows have run."""
        live = self._begin(actor)
        self.begun_count = 1
        try:
            result = await nested.run_async(live, self._method, tuple(map(unpack, self.rows[0])), {})
        except Exception as error:
            if _undo_if_needed(live, error):
                raise
            self._capture_error(error)
        else:
            self._capture(result)
        return self._endings()

    def _endings(self) -> _Endings:
        if len(self._values) == 1 and type(self._values[0]) in SCALARS:
            scalar: _Endings = self._values[0]
            return scalar
        return [self._values, list(self.tracebacks)]

    def _begin(self, actor: object) -> EntityObject:
        """Forgets any earlier run of the body, and returns the entity's `LiveObject`."""
        self._reset()
        live = live_object_of(actor)
        if not isinstance(live, EntityObject):  # the host has dropped the object since the call began
            raise ObjectDiscarded
        return live

    def _may_add_row(self, live: EntityObject) -> bool:
        # A resumable call would begin at its first row again. And a deletion would erase the later rows' changes.
        if self._method.is_resumable or live.is_deletion_pending or live.is_discarded:
            return False
        outgoing = live.unsent.outgoing  # those of the next checkpoint; a write that frees space has a negative size
        output_bytes = self._values_bytes + sum(abs(item.size_bytes) for item in outgoing)
        return len(outgoing) < OUTGOING_MAX and output_bytes < OUTPUT_BYTES_MAX

    def _capture_error(self, error: Exception) -> None:
        self.tracebacks[len(self._values)] = traceback.format_exc()
        self._capture(error)

    def _capture(self, value: object) -> None:
        """Keeps a copy, because the value may be a part of the state, which the next row changes."""
        try:
            packed = pack(value)
            self._values.append(unpack(packed))
        except Exception as cause:  # the value's own methods may raise anything
            self._capture_error(cannot_travel(cause, value))
        else:
            self._values_bytes += packed_bytes(packed)


def _undo_if_needed(live: EntityObject, error: Exception) -> bool:
    """Returns whether the whole call is undone, after a row has raised `error`.

    A row that raises normally keeps its changes. But suppose that a transfer makes its debit, and the `kv.send` of its
    credit raises: an *outgoing error*. The debit must not stay, so `undo` discards the object if the call has changed
    anything. The committer of a discarded object is closed."""
    if live.is_outgoing_error(error):
        live.undo(live.scheduler.call, error)
    return live.committer.is_closed
