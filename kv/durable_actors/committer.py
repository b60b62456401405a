"""The queue of the calls that have ended, and their commits, one at a time (hazards.md#commits-out-of-order).

See also: the argument (docs/internals/adr/0041, rules 3, 4 and 7).

A call's changes go into memory when it joins the queue, so that the next body need not wait for the commit. If a call
leaves the queue without one, all calls behind it do too, and so does the body that is running.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from typing import Any, Final

from raft_actors.errors import UnknownGroup
from raft_actors.kv.durable_actors.layout import CallsRecord
from raft_actors.kv.durable_actors.loading import StoredState
from raft_actors.kv.durable_actors.owner import OUTAGES, HeadChanged, HeadOwner, OutgoingItem
from raft_actors.kv.durable_actors.records import RememberedCalls
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.waiting import BackgroundThread, CallWaiter, new_future
from raft_actors.kv.durable_actors.workspace import Changes, Memory
from raft_actors.kv.errors import KVError
from raft_actors.kv.protocol.conditions import MISSING
from raft_actors.kv.protocol.encoded import Encoded

CALLS_AT_ONCE: Final = 1000
"""The most calls that share a commit."""
FORGOTTEN_AT_ONCE: Final = 16
"""Records that a commit removes, of those that were loaded and of the later ones. It adds one, so a backlog shrinks."""
LARGE_COMMIT_KEYS: Final = 1000
"""A commit with more keys removes no records, which might take it beyond the store's limit."""


class CallFate(Enum):
    """How a call leaves the queue, unless it fails with an error."""

    COMMITTED = auto()
    UNDONE = auto()
    IN_DOUBT = auto()
    """It is undone in memory, but its commit may have been applied before the head changed."""


@dataclass(slots=True, eq=False)
class EndedCall:
    """A call whose body has ended."""

    changes: Changes = field(default_factory=dict)
    items: Sequence[OutgoingItem] = ()
    record: tuple[str, Encoded] | None = None
    """Its id and its result; None: it is not remembered."""
    undo: Changes = field(default_factory=dict)
    fate: Future[CallFate | Exception] = field(default_factory=new_future)

    @property
    def writes(self) -> bool:
        return bool(self.changes or self.items or self.record)


class Committer:
    """The state of one load, and the calls on top of it. Thread-safe."""

    def __init__(
        self, owner: HeadOwner, settings: DurableSettings, state: StoredState, thread: BackgroundThread
    ) -> None:
        self.owner: Final = owner
        self.memory: Final = Memory(state.values)
        self.is_outdated = False
        """Whether the head has changed, so that the state has to be loaded again."""
        self._fields_prefix = owner.keys.prefix(state.manifest.fields_generation)
        self._records_prefix = owner.keys.prefix(state.manifest.records_generation)
        self._thread = thread
        self._lock = threading.Lock()
        self._remembered = RememberedCalls(settings, state.records, time.monotonic())
        self._queue: deque[EndedCall] = deque()
        """The calls of the commit in flight, and those behind them."""
        self._open: dict[str, EndedCall] = {}
        """The calls in the queue that have a record, by id."""
        self._undone: list[EndedCall] = []
        """The calls that have left the queue since the last body began, and whose changes are still in memory."""
        self._is_committing = False

    # -- for the holder of the turn -----------------------------------------------------------------------------------

    def find(self, call_id: str) -> EndedCall | None:
        """Returns the call with this id, if it is in the queue or is remembered."""
        with self._lock:
            if (result := self._remembered.result_of(call_id)) is None:
                return self._open.get(call_id)
        call = EndedCall(record=(call_id, result))
        call.fate.set_result(CallFate.COMMITTED)
        return call

    def last_call(self) -> EndedCall | None:
        with self._lock:
            return self._queue[-1] if self._queue else None

    def begin_body(self) -> None:
        """Takes undone changes out of memory. That waits until now, so that no body sees memory change."""
        with self._lock:
            while self._undone:
                self.memory.apply(self._undone.pop().undo)

    def end_body(self, call: EndedCall, *, is_stale: bool) -> None:
        """Puts the call into the queue, unless its fate is known already."""
        with self._lock:
            if self._undone or self.is_outdated:
                call.fate.set_result(CallFate.UNDONE)
            elif is_stale and not any(each.changes for each in self._queue):
                call.fate.set_result(CallFate.COMMITTED)
            else:
                call.undo = self.memory.apply(call.changes)
                self._queue.append(call)
                if call.record is not None:
                    self._open[call.record[0]] = call

    # -- committing ---------------------------------------------------------------------------------------------------

    async def wait(self, waiter: CallWaiter, call: EndedCall) -> CallFate | Exception:
        """Returns the call's fate. A thread that finds no commit in flight makes the next one itself."""
        with self._lock:
            is_first = bool(self._queue) and not self._is_committing
            self._is_committing |= is_first
        if is_first and waiter.may_call_store:
            try:
                self._commit_next()
            finally:
                if self._has_more():
                    self._thread.submit(self._commit_all)
        elif is_first:
            self._thread.submit(self._commit_all)
        await waiter.wait(call.fate)
        return call.fate.result()

    def _commit_all(self) -> None:
        while self._has_more():
            self._commit_next()

    def _has_more(self) -> bool:
        with self._lock:
            self._is_committing = bool(self._queue)
            return self._is_committing

    def _commit_next(self) -> None:
        """Decides the fate of at least the first call in the queue."""
        with self._lock:
            calls = list(islice(self._queue, CALLS_AT_ONCE))
        try:
            while (refusal := self._try_commit(calls)) is not None and len(calls) > 1:
                calls = calls[: len(calls) // 2]
            if refusal is not None:
                self._undo_all({calls[0]: refusal})
        except HeadChanged as changed:
            self._give_up(calls, CallFate.IN_DOUBT if changed.is_in_doubt else CallFate.UNDONE)
        except (*OUTAGES, UnknownGroup) as outage:
            self._undo_all({}, otherwise=outage)
        except BaseException as failure:  # Ctrl-C, or a bug of ours: only another load can find out what was applied
            self._give_up(calls, failure if isinstance(failure, Exception) else CallFate.IN_DOUBT)
            if not isinstance(failure, Exception):
                raise

    def _try_commit(self, calls: list[EndedCall]) -> KVError | None:
        """Commits the calls and answers them, or returns the store's refusal of something that they do."""
        record, expired = None, list[CallsRecord]()
        try:
            if any(call.writes for call in calls):
                changes = self._merge(calls)
                if len(changes) <= LARGE_COMMIT_KEYS:
                    expired = self._remembered.expired(time.monotonic(), FORGOTTEN_AT_ONCE)
                    changes.update((self._records_prefix + each.name, MISSING) for each in expired)
                if results := dict(call.record for call in calls if call.record is not None):
                    record = self._remembered.next_record(results, time.monotonic())
                    changes[self._records_prefix + record.name] = record.encode()
                self.owner.write(changes, [item for call in calls for item in call.items])
            else:
                self.owner.compare()
        except OUTAGES as outage:
            outage.outcome = "not_done"  # a comparison does nothing, and `write` raises only what is definite
            self.owner.require_store()
            raise
        except KVError as refusal:
            return refusal
        with self._lock:
            self._remembered.forget(expired)
            if record is not None:
                self._remembered.add(record, time.monotonic())
            for call in calls:
                self._queue.popleft()
                if call.record is not None:
                    del self._open[call.record[0]]
        for call in calls:
            call.fate.set_result(CallFate.COMMITTED)
        return None

    def _merge(self, calls: list[EndedCall]) -> dict[str, Any]:
        """Returns the changes of all these calls, by key."""
        return {
            self._fields_prefix + path: MISSING if value is None else value
            for call in calls
            for path, value in call.changes.items()
        }

    def _give_up(self, sent: list[EndedCall], fate: CallFate | Exception) -> None:
        with self._lock:
            self.is_outdated = True
        self._undo_all(dict.fromkeys(sent, fate))

    def _undo_all(
        self, fates: dict[EndedCall, CallFate | Exception], otherwise: CallFate | Exception = CallFate.UNDONE
    ) -> None:
        with self._lock:
            calls = list(self._queue)
            self._undone += calls
            self._queue.clear()
            self._open.clear()
        for call in calls:
            call.fate.set_result(fates.get(call, otherwise))
