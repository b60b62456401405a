"""Runs `Entities.map` for its caller: checks the columns, waits for the rows, and returns or raises.

For example, `accounts.map("credit", ["ann", "bob"], [5, 7])` has one *column* of arguments, and two *rows*:
`credit(5)` of Ann, and `credit(7)` of Bob.

A `MapSender` (map_sender.py) sends the rows, in another thread, and fills two lists with an item for each row.
`results` has the row's result or exception, and `statuses` has "answered", "raised", "not_applied" or "unknown". If
`MapCall.run` raises, the exception carries both lists, so that the user can tell which rows to repeat.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Protocol, TypeAlias

from raft_actors.addons.durable_actors.collection_keys import state_prefix
from raft_actors.addons.durable_actors.commit.live import live_object_of
from raft_actors.addons.durable_actors.entities.caller.entity_ids import checked_ids
from raft_actors.addons.durable_actors.entities.caller.in_memory import LocalAnswer
from raft_actors.addons.durable_actors.entities.caller.map_sender import MapSender
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute
from raft_actors.addons.durable_actors.errors import MapFailed
from raft_actors.addons.durable_actors.scheduling.scheduler import running_object
from raft_actors.addons.durable_actors.scheduling.waiting import submit_once
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.store import Late, Waiter, is_same_store
from raft_actors.cluster.caller.progress import printed_progress
from raft_actors.errors import RaftActorsError, Timeout
from raft_actors.kv.errors import InvalidArgument


class _Array(Protocol):
    def __array__(self) -> Any: ...


Column: TypeAlias = Sequence[Any] | _Array


class MapCall:
    """One call of `map`. `Entities.map` describes the arguments and the errors."""

    def __init__(self, route: CollectionRoute, method: object, ids: Column, columns: Sequence[Column]) -> None:
        if not isinstance(method, str) or method.startswith("_"):
            raise InvalidArgument(f'{method!r:.80} must be the name of a public method, as in map("credit", ids)')
        self._route = route
        self._method = method
        self._ids = _as_list(ids)
        self._columns = [_as_list(column) for column in columns]
        for column in self._columns:
            if len(column) != len(self._ids):
                raise InvalidArgument(
                    f"map has got {len(self._ids):,} ids and a column of {len(column):,} values, so nothing was done: "
                    "give each column one value for each id"
                )
        self._blocked_id = _blocked_id(route)
        self._sender = MapSender(route, method, self._ids, self._columns)
        self._name = f"the map of {method} over the entities {route.name!r}"

    async def run(
        self,
        waiter: Waiter,
        timeout_s: float | None,
        on_progress: Callable[[str], None] | None,
        *,
        return_exceptions: bool,
    ) -> list[Any]:
        """Starts the sender's thread, reports progress until that thread ends, and returns the rows' results. `waiter`:
        blocks for a caller in a thread, and awaits for a coroutine."""
        sender = self._sender
        deadline = waiter.calls.deadline(timeout_s)
        try:
            with printed_progress(self._route.store.group, on_progress, self._progress(), self._progress) as report:
                sending: Future[None] = submit_once(self._check_and_send)
                await waiter.result(sending, deadline, check=lambda: report(self._progress()))
                report(self._progress())
        except Late:  # `deadline` has passed
            sender.stop()  # makes `statuses` and `results` final; rows that were sent still run
            raise self._error(Timeout, f"has not ended within {timeout_s:g} s") from None
        except BaseException as interruption:  # such as Ctrl-C, or a cancellation
            sender.stop()
            # Give the exception `statuses` and `results`. In our own errors, only `details` survives pickling.
            attributes = interruption.details if isinstance(interruption, RaftActorsError) else vars(interruption)
            attributes.update(statuses=sender.statuses, results=sender.results)
            if self._may_have_effect():
                interruption.add_note(f"{self._name} has stopped. {self._summary()}")
            raise
        if sender.failure is not None:  # the sending has stopped early, as when a whole Ray call has failed
            why = sender.failure if isinstance(sender.failure, RaftActorsError) else type(sender.failure).__name__
            raise self._error(MapFailed, f"has stopped at an error ({why})") from sender.failure
        if not return_exceptions:
            self._raise_first_error()
        return sender.results

    def _check_and_send(self) -> None:
        """Runs in the sender's thread, because checking a million rows would stall an event loop."""
        # In place, because the sender has the same list.
        self._ids[:] = checked_ids(self._ids)
        if self._blocked_id is not None and self._blocked_id in self._ids:
            raise InvalidArgument(
                "a sync entity runs one call at a time, and would wait forever for its own row, so nothing was done: "
                f"leave its own id out of the ids, and call self.{self._method} directly"
            )
        for column in self._columns:
            _reject_references(column)
        self._sender.run()

    def _progress(self) -> str:
        return f"{self._name}: {self._sender.ended_count:,} of {len(self._ids):,} rows"

    def _raise_first_error(self) -> None:
        for position, status in enumerate(self._sender.statuses):
            if status != "answered":
                cause = self._sender.results[position]
                # Messages end up in logs, so this one has neither the row's id nor the text of the method's exception.
                what = f"has its first error at row {position} ({type(cause).__name__})"
                raise self._error(MapFailed, what) from cause

    def _error(self, cls: type[Timeout | MapFailed], what: str) -> Exception:
        return cls(
            f"{self._name} {what}. {self._summary()}",
            outcome="unknown" if self._may_have_effect() else "not_done",
            statuses=self._sender.statuses,
            results=self._sender.results,
        )

    def _may_have_effect(self) -> bool:
        return self._sender.statuses.count("not_applied") < len(self._ids)

    def _summary(self) -> str:
        counts = ", ".join(f"{count:,} {status}" for status, count in Counter(self._sender.statuses).items())
        return (
            f"Rows: {counts or 'none'}. This exception's `statuses` and `results` have each row: first read the "
            "entities' states to see which unknown rows are missing, and then map those and the not_applied rows "
            "again, in their order. An async entity may still be running its unknown row: only @kv.once makes that "
            "repeat safe"
        )


def _blocked_id(route: CollectionRoute) -> str | None:
    """Returns the id of the sync entity whose method makes this map, if the entity belongs to the mapped collection.
    That entity holds its mutex until the map ends, so a row for it could never run."""
    caller = live_object_of(running_object())
    if caller is None or caller.is_async or not caller.scheduler.holds_mutex():
        return None
    prefix = state_prefix(route.name)
    # `current.key` is the key of the caller's state. Two different names may mean one store, as in tests.
    if caller.current.key.startswith(prefix) and is_same_store(caller.current.store.group, route.store_name):
        return caller.current.key.removeprefix(prefix)
    return None


def _as_list(column: Any) -> list[Any]:
    """Returns a column's values by position. An array's numbers become Python's, so that no `numpy.int8` gets into an
    entity's balance, and overflows there."""
    is_sequence = isinstance(column, Sequence) and not isinstance(column, (str, bytes, bytearray))
    is_array = hasattr(column, "__array__") and getattr(column, "ndim", 1) > 0
    is_table = hasattr(type(column), "columns")  # such as a pandas frame
    if is_table or not (is_sequence or is_array):
        raise InvalidArgument(
            f"a {type(column).__name__} is no column of a map, so nothing was done: pass a list, an array or a pandas "
            "column, such as [value] * len(ids)"
        )
    if hasattr(type(column), "to_pylist"):  # Arrow
        return list(column.to_pylist())
    if hasattr(getattr(column, "dtype", None), "fill_value"):  # a sparse pandas column lists NumPy's numbers
        column = column.to_numpy()
    # `tolist` would turn NumPy's times into ints, its records into tuples, and a matrix's rows into lists.
    dtype = getattr(column, "dtype", None)
    has_plain_values = getattr(dtype, "kind", None) not in ("M", "m", "V")  # datetime, timedelta, record
    if has_plain_values and getattr(column, "ndim", None) == 1 and hasattr(column, "tolist"):
        return list(column.tolist())
    return list(column)


def _reject_references(column: list[Any]) -> None:
    """`.remote()` gives the method the value of an `ObjectRef`, so a map must not silently pass the reference."""
    one_of_each_type = {type(value): value for value in column}
    for value in one_of_each_type.values():
        # A `LocalAnswer` takes the place of an `ObjectRef` for entities that run without Ray (in_memory.py).
        if isinstance(value, LocalAnswer) or kind_of(value) is TypeKind.REFERENCE:
            raise InvalidArgument("a column of this map has an ObjectRef, so nothing was done: pass ray.get(column)")
