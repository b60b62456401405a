"""The live object (live.py) of a class with `write_behind_s`, whose calls answer before their commit.

Suppose that 200 calls end within 50 ms. Each adds its *record*, the id and result, to the next checkpoint, and answers.
A timer then takes one *snapshot*, which pickles the state to find what has changed, and commits the checkpoint.

No checkpoint may hold a record without the call's changes, so `checkpoint` takes any snapshot that is still owed.
So a crash loses a call's record and its changes together, and no retry applies a call twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import AsyncIterator
from typing import Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.commit.committer import ANSWER_NOW, StateCheckpoint
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.commit.owner import CurrentInstance
from raft_actors.kv.durable_actors.hosts.ray_objects import ACTOR_EXITS
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall, BodyEnding
from raft_actors.kv.durable_actors.scheduling.call_states import ENDED, HAS_SHARED, MAY_SHARE
from raft_actors.kv.durable_actors.scheduling.waiting import CallWaiter, Timers
from raft_actors.kv.durable_actors.settings import DurableSettings, Method

GRACE_S: Final = 5.0
"""Calls wait once the oldest unsaved answer is older than `write_behind_s` plus this many seconds."""
PACE_FACTOR: Final = 3
PACED_DELAY_S_MAX: Final = 1.0
"""No call runs during a snapshot. So that slow snapshots do not starve the calls, the timer waits at least
`PACE_FACTOR` times as long as its last snapshot took, up to this many seconds."""
RESULT_BYTES_MAX: Final = 16 * 1024
"""A larger result is worth a snapshot that shows whether the call has only read, and so needs no record."""
UNSENT_RESULT_BYTES_MAX: Final = 1024 * 1024
"""With more bytes of results in the next checkpoint, a call waits for its commit."""


class WriteBehindObject(LiveObject):
    """Only the holder of the mutex changes the attributes, except where a method says otherwise."""

    def __init__(
        self, cls: type, settings: DurableSettings, current: CurrentInstance, timers: Timers, *, is_async: bool
    ) -> None:
        super().__init__(cls, settings, current, timers, is_async=is_async)
        assert settings.write_behind_s is not None
        self.id: Final = os.urandom(16).hex()
        """No other object has this id, in any process."""
        self.age_s_max: Final = settings.write_behind_s + GRACE_S
        self.pause_until_s = 0.0
        """Until then, by the monotonic clock, each call waits for its commit. Any thread may set this."""
        self._delay_s = settings.write_behind_s
        self._paced_delay_s = 0.0
        self._answered = (ActorCall(f"the answered calls of {cls.__name__}", stage=ENDED),)
        """Stands for the answered calls as an author, so that no other call gets the error that they have caused."""
        self._possible_read: str | None = None
        """The id of the only call since the last snapshot. Its record is dropped if nothing has changed."""
        self._result_bytes = 0
        """The size of the results in `unsent`."""
        self._needs_commit: dict[str, bool] = {}
        """By name: whether a method is known to use `kv.once` or `kv.enqueue`."""
        self._has_large_results: set[str] = set()
        """The methods that have returned a large result, or one that cannot be stored."""
        self._is_timer_set = False
        self._timer_loop: asyncio.AbstractEventLoop | None = None

    def learn_from(self, discarded: WriteBehindObject) -> None:
        """Takes over what the previous object of this process has found out about the methods."""
        self._needs_commit, self._has_large_results = discarded._needs_commit, discarded._has_large_results

    # -- before a body ------------------------------------------------------------------------------------------------

    def may_share(self, method: Method) -> bool:
        """Whether a call needs no snapshot before its body. One that may stay open does: if it only waits, it must not
        count as an author. Any thread may ask."""
        if method.may_commit_midway or (method.may_suspend and not method.is_exclusive):
            return False
        return not (method.name in self._has_large_results or self._expects_commit(method) or self._is_paused())

    def _is_paused(self) -> bool:
        return bool(self.unsent.items) or self.committer.expects_rejection() or time.monotonic() < self.pause_until_s

    def _expects_commit(self, method: Method) -> bool:
        if (known := self._needs_commit.get(method.name)) is None:
            guess = method.once_by is not None or cpython.uses_name(method.function, "enqueue")
            known = self._needs_commit.setdefault(method.name, guess)
        return known

    def before_step(self, call: ActorCall) -> None:
        unscheduled = self._unscheduled
        has_no_author = self._author is None and (not unscheduled or unscheduled == {self.scheduler.background})
        if call.sharing.is_allowed and has_no_author:
            self._author = self._last_call = call
            call.sharing = HAS_SHARED if self._ended_authors or unscheduled else MAY_SHARE
            self._possible_read = None
            return
        if call.method is not None and self._expects_commit(call.method):
            self.take_shared()  # a full queue then rejects this call alone
        elif self._ended_authors and not unscheduled:  # or else the base class takes this snapshot
            self.snapshot(call)
        super().before_step(call)

    # -- after a body -------------------------------------------------------------------------------------------------

    def end_call(self, call: ActorCall, ending: BodyEnding, *, is_recorded: bool, is_stale: bool) -> StateCheckpoint:
        """Returns `ANSWER_NOW`, or else the checkpoint for which the call has to wait."""
        method = call.method
        assert method is not None
        call.close()
        is_recorded |= call.sharing.has_happened  # even with the same bytes: one call may put what the next one pops
        is_compared = not call.sharing.is_allowed and (method.is_generator or method.name in self._has_large_results)
        if is_compared:
            self.snapshot(call)
        if call.needs_commit:
            self._needs_commit[method.name] = True
        if isinstance(ending.failure, ACTOR_EXITS):
            self.pause_until_s = math.inf
        waits = call.needs_commit or method.once_by is not None or (method.is_generator and call.has_changed)
        if waits or not self._admit_answer():
            return super().end_call(call, ending, is_recorded=is_recorded, is_stale=is_stale)
        is_recorded |= call.has_changed
        if not is_compared:
            self._ended_authors, self._possible_read = self._answered, None if is_recorded else call.id
            self._threads.poll(call)
        if call.id is not None and (is_recorded or not is_compared):
            recorded = self.unsent.endings[call.id] = call.final_record(ending, self.codec)
            recorded.was_raised = ending.failure is not None
            self._result_bytes += len(recorded.data or b"")
            if ending.failure is None and (recorded.data is None or len(recorded.data) > RESULT_BYTES_MAX):
                self._has_large_results.add(method.name)
        call.measured.answers_early()
        return ANSWER_NOW

    def may_send_uncommitted(self, stream: ActorCall) -> bool:
        return not (stream.has_changed or stream.needs_commit) and self._admit_answer()

    def _admit_answer(self) -> bool:
        """Returns whether an answer may leave now, and if so makes sure that a commit follows."""
        if self.is_discarded or self._is_paused() or self._result_bytes > UNSENT_RESULT_BYTES_MAX:
            return False
        if not self._is_timer_set or (self._timer_loop is not None and self._timer_loop.is_closed()):
            self._timer_loop = cpython.running_loop() if self.is_async else None
            try:
                self.timers.run_later(self._timer_loop, max(self._delay_s, self._paced_delay_s), self._commit_on_time)
            except RuntimeError:  # the process can start no thread
                return False
            self._is_timer_set = True
        return self.committer.admit_answer(self.age_s_max)

    # -- committing ---------------------------------------------------------------------------------------------------

    def _after_shared_snapshot(self, authors: set[ActorCall], *, has_changes: bool) -> None:
        if self._possible_read is not None and not has_changes:
            self.unsent.endings.pop(self._possible_read, None)
        self._ended_authors = self._possible_read = None

    def checkpoint(self, waiting: ActorCall, *, is_stale: bool = False) -> StateCheckpoint:
        if self._ended_authors:
            self._author = None  # a call that has run takes a snapshot first, so this is at most a repeat
            self.snapshot(waiting)
        self._result_bytes = 0
        return super().checkpoint(waiting, is_stale=is_stale)

    def take_shared(self) -> None:
        if self.committer.answered_s is not None:
            if self._author is not None or self._unscheduled:  # their records and items must not go without changes
                self.snapshot(self._answered[0])
            self.checkpoint(self._answered[0])
            self.committer.commit_in_background()

    async def _commit_on_time(self, waiter: CallWaiter) -> None:
        """Waits for the commit in flight first, so that checkpoints do not pile up in an outage."""
        await self.committer.drain(waiter)
        async with self._between_steps(waiter):
            self._is_timer_set, began_s = False, time.monotonic()
            self.take_shared()
            self._paced_delay_s = min(PACE_FACTOR * (time.monotonic() - began_s), PACED_DELAY_S_MAX)

    async def commit_answered(self, waiter: CallWaiter, *, compares: bool = False) -> bool:
        """Commits the calls that have been answered, and returns False if any may be lost. Call without the mutex.
        `compares`: whether to check the head even if nothing is unsaved, since a restore may have undone a commit."""
        if compares or self.committer.answered_s is not None:
            async with self._between_steps(waiter):
                if compares:
                    self.committer.admit_answer(math.inf)
                self.take_shared()
        await self.committer.drain(waiter)
        return not (self.committer.is_closed or self.is_discarded)

    @contextlib.asynccontextmanager
    async def _between_steps(self, waiter: CallWaiter) -> AsyncIterator[None]:
        await self.scheduler.mutex.acquire(waiter, "the snapshot for write-behind")
        try:
            with self.scheduler.as_holder():
                yield
        finally:
            self.scheduler.mutex.release()
