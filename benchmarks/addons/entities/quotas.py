"""Counts the quota that the remembered calls of entities take, in a store in memory with a simulated clock.

The side of the base commit runs these functions too, so they use only public names.
"""

from __future__ import annotations

from typing import Final

from raft_actors import kv
from raft_actors.kv.testing import ManualClock, memory_store

STORE: Final = "quotas"
CALL_COUNT: Final = 100
RESULT_BYTES: Final = 40_000
RESULT_ENTITIES: Final = 100
CALLS_A_SECOND: Final = 20
SECONDS: Final = 600
ANSWER_S: Final = 60.0


@kv.durable(store=STORE)
class QuotaCounter:
    def __init__(self, _: str) -> None:
        self.count = 0

    def read(self) -> int:
        return self.count

    def add(self) -> int:
        self.count += 1
        return self.count

    def fetch(self) -> bytes:
        return self.add().to_bytes(RESULT_BYTES)


def calls_quota_bytes() -> int:
    """Returns by how much 100 calls of one existing entity, one at a time, grow the store."""
    with memory_store(STORE, clock=ManualClock()) as store:
        counter = kv.entities(QuotaCounter, "counters")["user-0"]
        counter.read.remote().result(ANSWER_S)
        before = store.quota().state_bytes
        for _ in range(CALL_COUNT):
            counter.add.remote().result(ANSWER_S)
        return store.quota().state_bytes - before


def results_quota_bytes() -> int:
    """Returns by how much ten minutes of 20 calls a second, with results of 40 kB, grow a store of 100 entities."""
    with memory_store(STORE, clock=(clock := ManualClock())) as store:
        collection = kv.entities(QuotaCounter, "counters")
        counters = [collection[f"user-{n}"] for n in range(RESULT_ENTITIES)]
        for counter in counters:
            counter.read.remote().result(ANSWER_S)
        before = store.quota().state_bytes
        for second in range(SECONDS):
            clock.advance(1)
            for number in range(second * CALLS_A_SECOND, (second + 1) * CALLS_A_SECOND):
                counters[number % RESULT_ENTITIES].fetch.remote().result(ANSWER_S)
        return store.quota().state_bytes - before
