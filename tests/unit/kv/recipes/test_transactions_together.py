"""Concurrent clients run random transactions over a lossy fake network, and the history checkers judge the record.

The client, the state machine and the checkers are real. Ray, the Raft log and the disks are left out.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.analysis.checker.by_version import judge_by_version
from raft_actors.analysis.checker.history import calls_of
from raft_actors.analysis.checker.search import Judgement, judge
from raft_actors.client.sender import GroupClient
from raft_actors.core.types import MemberId
from raft_actors.kv.server.machine import KVMachine
from raft_actors.recording.fingerprints import Fingerprinter
from tests.support.client.world import FakeGroup, FakeServers

KEYS = ["a", "b", "c/1", "c/2", "c/3"]
CLIENTS = 4
OPERATIONS = 25


class LossyServers(FakeServers):
    """One client's connection to the group. Some calls fail before they are served, and some after."""

    def __init__(self, group: FakeGroup, lock: threading.RLock, rng: random.Random) -> None:
        super().__init__(group)
        self.lock = lock
        self._rng = rng

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        effect = self._rng.random()
        if effect < 0.05:
            done(None)
            return True
        return super().begin(member_id, method, data, (lambda _: done(None)) if effect < 0.15 else done)


class Rows:
    """A recorder that keeps the operations."""

    enabled = True

    def __init__(self) -> None:
        self.rows: list[dict[str, Any]] = []

    def now_ns(self) -> int:
        return time.monotonic_ns()

    def flush(self) -> None: ...

    def record(self, frame: str, row: dict[str, Any]) -> None:
        if frame == "ops":
            self.rows.append({"key": None, **Fingerprinter(reveals_values=True).apply(frame, row)})


def change(store: kv.Client, t: kv.Transaction, rng: random.Random, value: str) -> None:
    """Makes random reads and writes."""
    for _ in range(rng.randint(1, 4)):
        match rng.randrange(9):
            case 0:
                t.get(rng.choice(KEYS))
            case 1:
                t.get_many(rng.sample(KEYS, 2))
            case 2:
                t.scan(rng.choice(["", "c/"]), start_after=rng.choice([None, "b", "c/1"]), limit=rng.randint(1, 3))
            case 3:
                t.delete(rng.choice(KEYS))
            case 4:
                t.add(store.counter(rng.choice(["m", "n"])), rng.randint(1, 3))
            case 5:
                t.get("n")
            case 6:
                t.enqueue(store.queue("jobs"), value)
            case _:
                t.put(rng.choice(KEYS), value)


def work(store: kv.Client, rng: random.Random) -> None:
    for number in range(OPERATIONS):
        value = f"{rng.random()} {number}"
        try:
            if rng.random() < 0.7:
                store.transact(lambda t, value=value: change(store, t, rng, value))  # type: ignore[misc]
            elif rng.random() < 0.5:
                store.scan()
            else:
                store.put(rng.choice(KEYS), value)
        except kv.OperationError:
            pass  # the outcome is in the recorded rows


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_the_recorded_history_is_legal(seed: int) -> None:
    group, lock, rows = FakeGroup(machine=lambda: KVMachine(kv.Limits())), threading.RLock(), Rows()

    def client(number: int) -> None:
        rng = random.Random(f"{seed} {number}")
        servers = LossyServers(group, lock, rng)
        with kv.Client(
            "test", timeout_s=2.0, label=f"c{number}", record=rows, make_client=lambda: GroupClient("test", servers)
        ) as store:
            work(store, rng)

    threads = [threading.Thread(target=client, args=(number,)) for number in range(CLIENTS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert {"commit", "scan", "get_many"} <= {row["op"] for row in rows.rows if row["status"] == "ok"}
    assert not any(row.get("leased") for row in rows.rows), "leased keys would weaken the check"
    calls = calls_of(rows.rows)
    order = judge_by_version(calls)
    assert order.judgement is not Judgement.ILLEGAL, str(order)
    for verdict in judge(calls, steps_max=100_000):
        assert verdict.judgement is not Judgement.ILLEGAL, str(verdict)
