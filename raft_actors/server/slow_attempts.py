"""Keeps the answers to slow writes, for their repeats.

Suppose that a command takes a second to apply. A blocking caller stops waiting for its first attempt, and repeats it.
The server reads that repeat only after it has answered the first attempt, so the repeat cannot join that attempt
(proposals.py). It gets the kept answer instead of a log entry. That is safe, because a network may deliver the first
answer just as late.

The repeat is answered at once, so to the client the first attempt looks lost. The server knows better, and says in its
answer how long that attempt took. A recorded run can thus tell a slow write from a lost one.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raft_actors.protocol.batches import NO_SESSION, ClientId
from raft_actors.protocol.client_messages import Attempt, Done, SlowAttempt

SLOW_US: Final = 100_000
"""Far less than a client waits for an attempt."""
BATCHES_MAX: Final = 1024
RESULT_BYTES_MAX: Final = 16 * 1024 * 1024
"""For all kept answers together."""


class _Kept(NamedTuple):
    checksum: int
    """Of the batch. Other commands under the same sequence must not get these results."""
    done: Done


class SlowAttempts:
    """The answer to the first slow attempt of each recent batch."""

    def __init__(self) -> None:
        self._kept: dict[tuple[ClientId, int], _Kept] = {}
        """By client id and sequence, oldest first."""
        self._result_bytes = 0
        self._latest: tuple[tuple[ClientId, int], Done] | None = None
        """The latest answer, however quick. The repeats that have joined its attempt are answered next."""

    def get(self, attempt: Attempt, cluster_id: bytes | None) -> Done | None:
        """Returns the kept answer to this attempt's batch, unless it is from before a restore."""
        kept = self._kept.get(attempt.key[:2])
        if kept is None or kept.done.cluster_id != cluster_id or kept.checksum != xxh3_64_intdigest(attempt.batch):
            return None
        return kept.done

    def note(self, attempt: Attempt, done: Done) -> Done:
        """Returns the answer, with the batch's earlier attempt if that was slower."""
        batch, took_us = attempt.key[:2], done.wait_us + done.apply_us
        if self._latest is not None and self._latest[0] == batch and self._latest[1].index == done.index:
            earlier: Done | None = self._latest[1]
        else:
            earlier = self.get(attempt, done.cluster_id)
        if earlier is not None and earlier.wait_us + earlier.apply_us > took_us:
            slow = SlowAttempt(index=earlier.index, wait_us=earlier.wait_us, apply_us=earlier.apply_us)
            return replace(done, earlier=slow)
        self._latest = batch, done
        # Batches without a session all have one id, so an equal one is a new write, such as that of the next start.
        if took_us >= SLOW_US and batch not in self._kept and batch[0] != NO_SESSION:
            self._kept[batch] = _Kept(xxh3_64_intdigest(attempt.batch), done)
            self._result_bytes += len(done.results)
            while len(self._kept) > BATCHES_MAX or self._result_bytes > RESULT_BYTES_MAX:
                self._result_bytes -= len(self._kept.pop(next(iter(self._kept))).done.results)
        return done
