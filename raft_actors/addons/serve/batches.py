"""Finishes Serve tasks one by one, although their queue items were claimed together.

A *claim* is a consumer's exclusive, expiring hold on queue items. A commit that is *fenced* by the claim fails once the
claim has ended. consumer.py wraps each claim in a `TaskBatch`; tasks that end at the same time share a commit.

One claim holds the items of several tasks. A task that ends removes its own item by key, in a commit that is fenced by
the claim. The commit that ends the last tasks acknowledges the claim instead. Any item that is still in the claim when
its last task is over returns to the queue, so no failure of a commit can lose an item.

For example, one claim holds the tasks a, b and c. Task a succeeds, and its commit removes item a. Task b is released,
so its item stays in the claim. Task c succeeds, and its commit removes item c. The claim is then released, and item b
returns to the queue. Had b succeeded too, the commit of c would have acknowledged the claim.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors.errors import OperationError, ServiceUnavailable
from raft_actors.kv.client import AsyncClient
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.requests import LeaseToken
from raft_actors.kv.protocol.values import decode
from raft_actors.kv.recipes.claim import AsyncBatchClaim
from raft_actors.kv.recipes.queue import AsyncQueue
from raft_actors.kv.recipes.transaction import AsyncTransaction

COMMIT_S: Final = 3600.0
"""Seconds that a commit waits during an outage. If the commit times out, the claim is lost and the task runs again."""
GATHER_STEPS: Final = 4
GATHER_STEP_S: Final = 0.001
"""A commit waits at most `GATHER_STEPS` steps of this many seconds, while further tasks of its claim keep ending."""

Writes: TypeAlias = Callable[[AsyncTransaction], None]
"""Adds a task's writes to a transaction. May be called more than once."""


class _Removal(NamedTuple):
    item: ClaimedItem
    writes: Writes
    committed: asyncio.Future[None]


class _Release(NamedTuple):
    count_try: bool
    delay_s: float | None
    error: str | None


class ClaimedItem:
    """The queue item of one task, as a part of its batch."""

    def __init__(self, batch: TaskBatch, position: int, key: str | None, tries: int) -> None:
        self.key: Final = key
        self.tries: Final = tries
        """How often the item has been claimed, including this claim."""
        self.fence: Final = batch.fence
        self._batch = batch
        self._position = position
        self._was_read = False

    @property
    def value(self) -> Any:
        """Decodes the item's value. Raises `ValueUnreadable`."""
        self._was_read = True
        return decode(self._batch.encoded[self._position], self._batch.allow_pickle)

    @property
    def is_shared(self) -> bool:
        """Whether the claim still holds the item of another task. Once false, this stays false."""
        return self._batch.has_others(self)

    async def remove(self, writes: Writes = lambda _: None) -> None:
        """Removes the item from the queue, in one commit with `writes`. Raises the errors of that commit."""
        await self._batch.remove(self, writes)

    async def release(self, *, delay_s: float | None = None, error: str | None = None) -> None:
        """Returns the item to the queue once the batch's other tasks are over. Does nothing more the second time, or
        after `remove`. Uses up a try if the value was read, or if there is an `error`."""
        await self._batch.release(self, _Release(self._was_read or error is not None, delay_s, error))

    async def requeue(self, writes: Writes, *, delay_s: float, error: str | None = None) -> None:
        """Like `release`, but does not wait for the batch's other tasks: if there are any, the item is replaced by a
        new one, in one commit with `writes`. Raises the errors of that commit."""

        def replace_item(t: AsyncTransaction) -> None:
            writes(t)
            t.enqueue(self._batch.queue, self._batch.encoded[self._position], key=self.key, delay_s=delay_s)

        if self.is_shared:
            await self.remove(replace_item)
        await self.release(delay_s=delay_s, error=error)


def may_be_shared(claim: AsyncBatchClaim) -> bool:
    """Whether these items may stay in one claim: there is only one, or each has a key and is on its first try.

    A shared claim removes an item by its key. And it requeues an item by enqueuing a new one, which would lose the
    count of earlier tries.
    """
    return len(claim) == 1 or (None not in claim.keys and max(claim.tries) == 1)


class TaskBatch:
    """The items of one claim. Only the consumer's event loop uses it. See `may_be_shared`."""

    def __init__(self, store: AsyncClient, queue: AsyncQueue, claim: AsyncBatchClaim, *, allow_pickle: bool) -> None:
        self.queue: Final = queue
        self.claim: Final = claim
        self.fence: Final = LeaseToken(claim.group, claim.id)
        """The claim's id as a fence, which only the store judges. With the claim object itself as the fence, the local
        clock would end the claim during an outage."""
        self.allow_pickle: Final = allow_pickle
        self._store = store
        keys_and_tries = enumerate(zip(claim.keys, claim.tries, strict=True))
        self.items: Final = [ClaimedItem(self, position, key, tries) for position, (key, tries) in keys_and_tries]
        self._open = set(self.items)
        """The items whose tasks are not over."""
        self._releases: list[_Release] = []
        """One for each item whose task is over, and that is still in the claim."""
        self._waiting: list[_Removal] = []
        """The removals for the next commit."""
        self._committing: asyncio.Task[None] | None = None

    @cached_property
    def encoded(self) -> list[Encoded]:
        return self.claim.encoded

    def has_others(self, item: ClaimedItem) -> bool:
        return bool(self._releases or self._open - {item})

    async def release(self, item: ClaimedItem, release: _Release) -> None:
        if item in self._open:
            self._open.remove(item)
            self._releases.append(release)
        if self._releases and not self._open:
            releases, self._releases = self._releases, []
            await self.claim.release(
                count_try=any(each.count_try for each in releases),
                delay_s=max((each.delay_s for each in releases if each.delay_s is not None), default=None),
                error=next((each.error for each in releases if each.error is not None), None),
            )

    async def remove(self, item: ClaimedItem, writes: Writes) -> None:
        self._waiting.append(removal := _Removal(item, writes, asyncio.get_running_loop().create_future()))
        if self._committing is None or self._committing.done():
            self._committing = asyncio.create_task(self._commit_all())
        await removal.committed

    async def _commit_all(self) -> None:
        """Makes one commit at a time, so that each knows whether it ends the claim."""
        while self._waiting:
            count_before = 0
            for _ in range(GATHER_STEPS):
                # Stop gathering if the last step brought no further removal, or if all open items are waiting.
                if len(self._waiting) in (count_before, len(self._open)):
                    break
                count_before = len(self._waiting)
                await asyncio.sleep(GATHER_STEP_S)
            removals, self._waiting = self._waiting, []
            await self._commit_or_split(removals)

    async def _commit_or_split(self, removals: Sequence[_Removal]) -> None:
        """If the store rejects the commit, finds out by halving which tasks have caused that."""
        try:
            await self._commit(removals)
        except Exception as failure:
            is_rejection = isinstance(failure, OperationError) and failure.outcome == "not_done"
            if len(removals) > 1 and is_rejection and not isinstance(failure, ServiceUnavailable):
                await self._commit_or_split(removals[: len(removals) // 2])
                await self._commit_or_split(removals[len(removals) // 2 :])
                return
            for removal in removals:
                removal.committed.set_exception(failure)
        else:
            for removal in removals:
                self._open.remove(removal.item)
                removal.committed.set_result(None)

    async def _commit(self, removals: Sequence[_Removal]) -> None:
        is_last = len(removals) == len(self._open) and not self._releases
        async with self._store.transaction(timeout_s=COMMIT_S, fence=None if is_last else self.fence) as t:
            if is_last:
                t.ack(self.claim)
            for item, writes, _ in removals:
                if not is_last:
                    assert item.key is not None, "an item without a key is claimed alone"
                    t.dequeue(self.queue, key=item.key)
                writes(t)
