"""Lets a recorded run tell a slow write from a lost one.

Suppose that the disks stall for a second. A blocking caller stops waiting for its first attempt, and repeats it. The
repeat is answered at once, so to the client the first attempt looks lost. The server knows better, and says in its
answer how long that attempt took.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raft_actors.core.types import Term
from raft_actors.protocol.batches import ClientId
from raft_actors.protocol.client_messages import AttemptKey, Done, SlowAttempt

SLOW_US: Final = 100_000
"""Far less than a client waits for an attempt."""
BATCHES_MAX: Final = 1024


class SlowAttempts:
    """The slowest attempt of each recent slow batch."""

    def __init__(self) -> None:
        self._slowest: dict[tuple[ClientId, int, Term], SlowAttempt] = {}

    def note(self, attempt: AttemptKey, done: Done) -> Done:
        """Returns the answer, with the batch's earlier attempt if that was slower."""
        batch, took_us = (*attempt[:2], done.term), done.wait_us + done.apply_us
        earlier = self._slowest.get(batch)
        if earlier is not None and earlier.wait_us + earlier.apply_us > took_us:
            return replace(done, earlier=earlier)
        if took_us >= SLOW_US:
            self._slowest[batch] = SlowAttempt(index=done.index, wait_us=done.wait_us, apply_us=done.apply_us)
            if len(self._slowest) > BATCHES_MAX:
                del self._slowest[next(iter(self._slowest))]
        return done
