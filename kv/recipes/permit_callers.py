"""Decides which permit a `lock.release()`, or the end of a `with lock:` block, means.

Neither names a permit, and many threads or tasks may share one lock object. Suppose that A loses its permit, B acquires
the lock, and A then calls `release()`. If that call ended B's permit, a third caller would enter beside B.

So the object remembers who has asked for each permit, and a caller releases its own. But a caller may also release for
another, and a pool's thread works for many. Such a release takes a lost permit if there is one. If that was the wrong
choice, the living permit lasts until the next release: the lock is held for longer, but never by two callers.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import threading
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Any, Final, TypeVar
from weakref import ReferenceType, ref

from raft_actors.kv.recipes.lease import BaseLease, current_task

log = logging.getLogger(__name__)

P = TypeVar("P", bound=BaseLease)

LOST_MAX: Final = 1_000
"""How many lost permits an object remembers, beyond the number that can be held at once."""


class PermitCaller:
    """The task or thread that is calling now. A thread creates it in the method that the user has called."""

    def __init__(self) -> None:
        task = current_task()
        self.is_thread = task is None
        self._runner: ReferenceType[Any] = ref(task or threading.current_thread())
        self._stack: list[tuple[CodeType, int]] = []
        """A thread's functions, outermost first, each with the instruction that it is executing."""
        self._frames: list[FrameType] = []
        """The frames of `_stack`, until `forget_frames`. They tell two calls of one function apart."""
        frame = inspect.currentframe() if self.is_thread else None
        for _ in range(2):  # this frame and the method's refer to this object: keeping them would make a cycle
            frame = frame and frame.f_back
        while frame is not None:
            self._stack.append((frame.f_code, frame.f_lasti))
            self._frames.append(frame)
            frame = frame.f_back
        self._stack.reverse()
        self._frames.reverse()

    def forget_frames(self) -> None:
        """A frame keeps its local variables alive after its function has returned, and has no weak reference."""
        self._frames = []

    @property
    def has_finished(self) -> bool:
        runner = self._runner()
        return runner is None or (runner.done() if isinstance(runner, asyncio.Task) else not runner.is_alive())

    def shares_runner(self, other: PermitCaller) -> bool:
        """Whether both calls were made in the same task or thread."""
        return self._runner() is other._runner() is not None

    def continues(self, earlier: PermitCaller) -> bool:
        """Whether both calls belong to the same piece of work.

        In a task they do. In a thread, one call of a function must have led to both, from two different places. A pool
        or a Ray actor starts all its jobs from one place, so two of its jobs do not pass for one. If `earlier` has
        forgotten its frames, any call of that function counts.
        """
        if not self.shares_runner(earlier):
            return False
        frames = earlier._frames
        for depth, ((code, place), (old_code, old_place)) in enumerate(zip(self._stack, earlier._stack, strict=False)):
            if code is not old_code:
                return False
            if place != old_place:
                return not frames or frames[depth] is self._frames[depth]
        return not self.is_thread


@dataclass(frozen=True, slots=True, eq=False)
class _Entry:
    caller: PermitCaller
    receiver: PermitCaller | None
    """The task in which the permit was granted, if any."""
    permit: BaseLease

    def belongs_to(self, caller: PermitCaller) -> bool:
        """A task may also await an `acquire()` that another has called, and then the permit belongs to both."""
        return caller.continues(self.caller) or (self.receiver is not None and caller.continues(self.receiver))

    @property
    def is_lost(self) -> bool:
        """Does not read `alive`, which would end a permit that is only overdue by the local clock."""
        return not self.permit._held.should_renew() or self.permit._held.is_overdue()


class PermitsByCaller:
    """The permits that threads or tasks acquired through one object and have not yet released through it."""

    def __init__(self, name: str, *, is_for_blocks: bool = False) -> None:
        self._name = name
        self._is_for_blocks = is_for_blocks
        self._lock = threading.RLock()
        self._entries: list[_Entry] = []
        """Oldest first. Entries are removed one by one, because a rebuilt list would miss what another thread or a
        signal handler adds meanwhile."""
        self._holders_max = 1
        """How many permits could be held at once when the newest was granted."""

    def add(self, caller: PermitCaller, permit: P, holders_max: int) -> P:
        """Records a permit. Its caller keeps its frames only if a late release is to be expected."""
        self._holders_max = holders_max
        self._entries.append(_Entry(caller, PermitCaller() if current_task() else None, permit))
        if not caller.is_thread and len(self._entries) <= holders_max:
            return permit  # thousands of tasks may hold a semaphore, so avoid a pass over them
        outstanding = self._outstanding()
        lost = self._lost_among(outstanding)
        if not lost:
            caller.forget_frames()
        for entry in lost:
            entry.caller.forget_frames()
        if len(outstanding) - sum(each.is_lost for each in lost) > holders_max:
            permit._held.renewer.renew_soon()  # the store has revoked one of them, and the renewal finds out which
        return permit

    def take(self, caller: PermitCaller) -> Any:
        """Removes and returns the permit that the caller's release means. Raises `IndexError` if there is none."""
        with self._lock:
            own = [each for each in self._entries.copy() if each.belongs_to(caller)]
            entry = own[-1] if own else self._choose_for(caller)
            self._entries.remove(entry)
            return entry.permit

    def _choose_for(self, caller: PermitCaller) -> _Entry:
        """Chooses for a caller that has no permit that is certainly its own."""
        outstanding = self._outstanding()
        lost = self._lost_among(outstanding)
        if 0 < len(lost) < len(outstanding):
            log.warning(
                "a release of %r may mean a permit that was lost, so the permit that is still held stays held until "
                "the next release(): to name the permit, call release() on the result of acquire()",
                self._name,
            )
        candidates = lost or outstanding or self._entries
        same_runner = [each for each in candidates if caller.shares_runner(each.caller)]
        return (same_runner or [each for each in candidates if each.caller.has_finished] or candidates)[-1]

    def _lost_among(self, outstanding: list[_Entry]) -> list[_Entry]:
        # If there are more permits than can be held, the store has revoked some, and this process has yet to learn it.
        return [each for each in outstanding if each.is_lost] or outstanding[: -self._holders_max]

    def _outstanding(self) -> list[_Entry]:
        """Returns the entries that still await a release. A permit that was released through the permit itself, in time
        or late, awaits none, unless its block has yet to end."""
        return [each for each in self._entries.copy() if self._is_for_blocks or not each.permit._held.is_given_up]

    def prune(self) -> None:
        """Forgets the permits that were released through the permit itself, and the oldest of too many lost ones.

        A lost permit stays even if its task or thread has ended, because another may still release for it.
        """
        with self._lock:
            ended = [each for each in self._entries.copy() if not each.permit._held.should_renew()]
            released = [each for each in ended if each.permit._held.is_released]
            lost = [each for each in ended if not each.permit._held.is_released]
            for entry in released + lost[: -(LOST_MAX + self._holders_max)]:
                with contextlib.suppress(ValueError):  # a signal handler removed it first
                    self._entries.remove(entry)
