"""Deletes the stored results of calls that a host has answered, so that results do not fill the store.

A result above 256 bytes has keys of its own, which expire after ten minutes (expiring_calls.py). Only a retry reads
them. Suppose that a host has answered a call with 40 kB. Ray sends such a result directly to the caller, so a minute
later no retry will come. Ray keeps a result of 1 MB on the host's node, and repeats the call if that node is lost.

    an answered result      is deleted
    up to 50 KiB            a minute after its answer
    of any size             when a commit of this host finds the store full, the oldest first

No state depends on a result. The call's record stays, so a retry without the result raises `Interrupted`, and never
runs. So deleting a result needs neither the entity nor its head key. The keys are named after the call's task id. So
even a delayed deletion, or one after a restore, cannot remove the result of another call, or of a `kv.once` id.

The list of answered results is only in the host's memory. A result that the list lacks or loses just expires.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raft_actors.addons.durable_actors.commit.committer import Committer
from raft_actors.addons.durable_actors.commit.remembered_calls import inline_result_bytes
from raft_actors.addons.durable_actors.commit.staging import in_batches
from raft_actors.addons.durable_actors.entities.host.expiring_calls import result_stem
from raft_actors.addons.durable_actors.entities.present_call import SeparateResult
from raft_actors.addons.durable_actors.entities.task_ids import RECORD_TTL_S
from raft_actors.addons.durable_actors.scheduling.pool import WorkerPool
from raft_actors.addons.durable_actors.store import MISSING, Client, EncodedCommit, timeout_of
from raft_actors.client.timeouts import finite_s
from raft_actors.errors import RaftActorsError
from raft_actors.kv.errors import StoreFull

ANSWERED_S: Final = 60.0
"""Seconds after its answer at which a small result is deleted."""
RESULTS_MAX: Final = 100_000
"""The most small results, and the most large ones, that a host lists."""
FREED_BYTES: Final = tuple(64 * 1024 * 2**n for n in range(16))
"""How much is deleted before each further try of a commit that finds the store full. The amount doubles, because a
listed result may be gone already, and other commits take space too."""


class _Answered(NamedTuple):
    answered_s: float
    result: SeparateResult


def find_separate_result(committer: Committer, task_id: str) -> SeparateResult | None:
    """Returns where the call's result is stored, if that result has keys of its own. Never finds the result of a
    `kv.once` call, which is recorded under another id. call_hooks.py asks when a call has its answer."""
    ending, _ = committer.find(task_id)
    if ending is None or not ending.paths:
        return None
    stem = committer.records_prefix + result_stem(task_id)
    return SeparateResult(stem, len(ending.paths), len(ending.data or b""))


class AnsweredResults:
    """The results that one host may delete. Thread-safe."""

    def __init__(self, store: Callable[[], Client], pool: WorkerPool, clock: Callable[[], float]) -> None:
        """`clock`: a monotonic clock, in seconds."""
        self._store = store
        self._pool = pool
        self._clock = clock
        self._inline_bytes = inline_result_bytes()
        # In both lists, the oldest answer is first.
        self._small: deque[_Answered] = deque()
        self._large: deque[_Answered] = deque()
        self._deleting = threading.Lock()
        """Only its holder takes results from the lists."""
        self._deletion_count = 0
        """Counts the commits that have deleted results, so that `making_space` sees whether another try may help."""

    def add(self, result: SeparateResult) -> None:
        """Call this as the last step before the answer leaves the host."""
        results = self._small if result.size_bytes <= self._inline_bytes else self._large
        if len(results) < RESULTS_MAX:
            results.append(_Answered(self._clock(), result))

    async def delete_due(self) -> None:
        """Deletes the small results that were answered a minute ago, and forgets the large ones that have expired. The
        host calls this every second."""
        # Even with empty lists, wait for a deletion that another thread has begun.
        if self._small or self._large or self._deleting.locked():
            await asyncio.wrap_future(self._pool.submit(self._delete_due))

    def _delete_due(self) -> None:
        with self._deleting:
            now_s = self._clock()
            for _ in _take_until(self._large, now_s - RECORD_TTL_S):
                pass  # the store has removed this result by itself
            self._delete(_take_until(self._small, now_s - ANSWERED_S))

    def making_space[T](self, commit: Callable[[], T]) -> T:
        """Calls `commit`. While that raises `StoreFull`, deletes the oldest results, and calls it again. The commits of
        the host's entities go through this method (shared_services.py)."""
        for size_bytes in FREED_BYTES:
            count_before = self._deletion_count
            try:
                return commit()
            except StoreFull:
                if self._deleting.acquire(timeout=finite_s(timeout_of(self._store()))):
                    try:
                        self._delete(self._take_oldest(size_bytes))
                    finally:
                        self._deleting.release()
                # Give up if no thread has deleted a result since this try began.
                if self._deletion_count == count_before:
                    raise
        return commit()

    def _take_oldest(self, size_bytes: int) -> Iterator[SeparateResult]:
        """Takes the oldest results from both lists, until their sizes add up to `size_bytes`."""
        while size_bytes > 0:
            lists = [results for results in (self._small, self._large) if results]
            if not lists:
                return
            list_with_oldest = min(lists, key=lambda results: results[0].answered_s)
            result = list_with_oldest.popleft().result
            size_bytes -= result.size_bytes
            yield result

    def _delete(self, results: Iterator[SeparateResult]) -> None:
        """Stops at the first commit that fails, whose results are left to expire."""
        with contextlib.suppress(RaftActorsError):
            for batch in in_batches((key, MISSING) for key in _keys_of(results)):
                store = self._store()
                EncodedCommit.of(store, {}, batch).send(store)
                self._deletion_count += 1


def _keys_of(results: Iterator[SeparateResult]) -> Iterator[str]:
    for result in results:
        for number in range(result.chunk_count):
            yield f"{result.stem}{number}"


def _take_until(results: deque[_Answered], answered_s: float) -> Iterator[SeparateResult]:
    """Removes and yields the results that were answered up to that time."""
    while results and results[0].answered_s <= answered_s:
        yield results.popleft().result
