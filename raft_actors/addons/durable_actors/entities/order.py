"""Keeps the order of one caller's calls of one entity, although Ray keeps no order for an async actor.

The caller sends each call with the `ObjectRef`s of all its unfinished calls of that entity, and the host waits for
them, however they end. Suppose that call 2 is cancelled. Call 3 still waits for call 1, because call 3 names both.

To bound that list, the caller replaces `FOLD_AT` references by that of a *fold*: an empty task of the host, which waits
for those references, and for the previous fold. A fold that fails says nothing about its calls, so the calls that wait
for it raise without running. For example, while no call finishes:

    call    waits for          the line after the call:  fold    folded     recent
    4       1, 2, 3                                      None               1 to 4
    5       F, the fold of 1 to 4                        F       1 to 4     5
    6       F and 5                                      F       1 to 4     5, 6

A *line* (`_Line`) is the list of one caller's calls of one entity.

A fold serves every later call of the process, so no task may own it. `ray.cancel` also cancels what the cancelled task
has submitted, as when a client of Ray Serve hangs up. So a thread that runs no task submits the folds.

The same references count a caller's unfinished calls for `max_pending_calls`, also for an async class.

The caller's route (routes.py) keeps its lines in an `OpenCalls`. Only `EarlierCalls.wait` runs in the host.

The caller enforces `max_pending_calls`. A host would leave gaps in the order, and reject the retry of a committed call.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple, TypeAlias

from ray.exceptions import OwnerDiedError, PendingCallsLimitExceeded, RayError, RayTaskError

from raft_actors.addons.durable_actors.scheduling.pool import WorkerPool
from raft_actors.kv.errors import DurableActorError

FOLD_AT: Final = 4
SUBMIT_S: Final = 1.0
"""The longest wait for the thread that submits a fold, which may need a lock that the caller holds. After this time,
the call is sent with its references unfolded."""
SWEEP_S: Final = 10.0
"""Seconds after which the next call *sweeps*: it forgets each line whose calls have all ended. Otherwise the references
of an entity that is never called again would keep their results in memory."""
SWEEP_LINES: Final = 64
"""A call also sweeps once there are twice as many lines as after the last sweep, plus this many."""

CallReference: TypeAlias = Any
"""The `ObjectRef` of a host's call, or with a store in memory its `LocalAnswer`."""
_Unfinished: TypeAlias = Callable[[Collection[CallReference]], set[CallReference]]
"""Returns those of the references that are not ready, without waiting."""


class EarlierCalls(NamedTuple):
    """What a call waits for. `any(earlier)` tells whether there is anything."""

    fold: CallReference | None = None
    references: Sequence[CallReference] = ()

    async def wait(self) -> None:
        """Waits in the host until these calls have ended. Raises `DurableActorError` if the order cannot be kept."""
        if self.fold is not None:
            try:
                await self.fold
            except RayError as failure:
                raise _out_of_order() from failure
        if not self.references:
            return
        for ending in await asyncio.gather(*self.references, return_exceptions=True):
            # The death of the caller fails all its references at once, which would release its calls in any order.
            # An error that is also a `RayTaskError` was only raised inside the earlier call, which has thus ended.
            if isinstance(ending, OwnerDiedError) and not isinstance(ending, RayTaskError):
                raise _out_of_order() from ending


def _out_of_order() -> DurableActorError:
    return DurableActorError(
        "this call was not run, because it could have overtaken an earlier call of the same entity: its caller has "
        "died, or the task that kept the order has failed. Make the call again",
        outcome="not_done",
    )


@dataclass(slots=True)
class _Line:
    """The calls of one caller and one entity that may be unfinished, oldest first."""

    fold: CallReference | None = None
    folded: deque[CallReference] = field(default_factory=deque)
    """The calls for which `fold` stands. If the fold fails, the next one is made from them."""
    recent: list[CallReference] = field(default_factory=list)
    """The calls that are in no fold."""
    count_at: int = 0
    """The number of references at which `OpenCalls.require_below` next looks for the finished calls."""

    def prune(self, unfinished_of: _Unfinished) -> None:
        """Forgets the finished calls among the recent and the oldest ones, and the fold if it has ended."""
        oldest = list(islice(self.folded, FOLD_AT))  # a few are enough, because each call adds only one
        examined = oldest + self.recent
        if self.fold is not None:
            examined.append(self.fold)
        unfinished = unfinished_of(examined)
        self.recent = [call for call in self.recent if call in unfinished]
        for _ in oldest:
            self.folded.popleft()
        self.folded.extendleft(call for call in reversed(oldest) if call in unfinished)
        if self.fold is not None and self.fold not in unfinished:
            left_over = unfinished_of(self.folded)  # none, unless the fold has failed
            self.recent = [*left_over, *self.recent]
            self.fold = None
            self.folded = deque()


class OpenCalls:
    """The unfinished calls that one process has made of one collection. Not thread-safe."""

    def __init__(self, unfinished: _Unfinished) -> None:
        self._unfinished = unfinished
        self._lines: dict[Hashable, _Line] = {}
        self._pool = WorkerPool()
        self._sweep_at_count = 0
        self._sweep_at_s = 0.0

    def earlier(self, line_key: Hashable, start_fold: Callable[[EarlierCalls], CallReference]) -> EarlierCalls:
        """Returns what the next call has to wait for. `line_key` names the caller and the entity. `start_fold` returns
        the reference of a new fold."""
        line = self._lines.get(line_key)
        if line is None:
            return EarlierCalls()
        line.prune(self._unfinished)
        if len(line.recent) >= FOLD_AT:
            submitted = self._pool.submit(partial(start_fold, EarlierCalls(line.fold, tuple(line.recent))))
            with contextlib.suppress(TimeoutError):
                line.fold = submitted.result(SUBMIT_S)
                line.folded += line.recent
                line.recent = []
        return EarlierCalls(line.fold, tuple(line.recent))

    def require_below(self, line_key: Hashable, limit: int, entity_name: str) -> None:
        """Raises `PendingCallsLimitExceeded` if the caller has at least `limit` unfinished calls of the entity. The
        caller checks this, because a host cannot tell a new call from the retry of one that has taken effect.

        The line may still hold finished calls, so only a fresh count rejects. Below the limit, the calls are counted
        whenever the line has doubled. That frees their results, at a constant cost for each call."""
        line = self._lines.get(line_key)
        if line is None or len(line.folded) + len(line.recent) < min(limit, line.count_at):
            return
        unfinished = self._unfinished([*line.folded, *line.recent])
        line.folded = deque(call for call in line.folded if call in unfinished)
        line.recent = [call for call in line.recent if call in unfinished]
        line.count_at = 2 * len(unfinished)
        if len(unfinished) >= limit:
            raise PendingCallsLimitExceeded(
                f"this caller has reached max_pending_calls={limit} for the entity {entity_name}, so nothing was sent: "
                "wait for an earlier call, and call again"
            )

    def add(self, line_key: Hashable, reference: CallReference) -> None:
        """Notes a call that has just been sent, so that the line's later calls can wait for it."""
        if len(self._lines) >= self._sweep_at_count or time.monotonic() >= self._sweep_at_s:
            self._sweep()
        self._lines.setdefault(line_key, _Line()).recent.append(reference)

    def stop_lingering(self) -> None:
        """Lets the thread that submits the folds end."""
        self._pool.stop_lingering()

    def _sweep(self) -> None:
        """Forgets the lines whose calls have all ended."""
        calls = {key: [*line.folded, *line.recent] for key, line in self._lines.items()}
        # A set, because `ray.wait` rejects a repeated reference, and one Ray call of a map is in several lines.
        unfinished = self._unfinished(set(chain.from_iterable(calls.values())))
        self._lines = {key: line for key, line in self._lines.items() if not unfinished.isdisjoint(calls[key])}
        self._sweep_at_count = 2 * len(self._lines) + SWEEP_LINES
        self._sweep_at_s = time.monotonic() + SWEEP_S
