"""The `write-behind` case of the durable actor campaign: kills a sync, a threaded and an async actor under load.

Each call has a number, and the actor counts how often it has applied each number. The actor also appends a hash of its
whole state to a file after each call, and after each load. `KillReport.faults` has the three checks.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
import random
import signal
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import ray

from raft_actors import kv
from raft_actors.addons.durable_actors.scheduling.scheduler import running_object
from tests.campaigns.addons.durable_actors.subjects import STORE, TIMEOUT_S
from tests.support.cluster.world import kill_process

CALLERS: Final = 3
WRITE_BEHIND_S: Final = 0.02
LONG_RUN_KILLS: Final = 60
"""A run with so many kills is void unless they have met the cases that the checks are for."""


class FatalAnswer:
    """A result that kills the process `victim` while Ray sends it: after the call's commit, and before its answer."""

    def __init__(self, victim: int, made_by: int) -> None:
        self.victim, self.made_by = victim, made_by

    def __reduce__(self) -> tuple[Any, ...]:
        if running_object() is None and os.getpid() == self.victim:
            time.sleep(0.5)  # usually enough for the commit; `replayed` counts how often
            os.kill(self.victim, signal.SIGKILL)
        return FatalAnswer, (self.victim, self.made_by)


class CallTally:
    def __init__(self, journal: str) -> None:
        self.journal = journal
        self.applied = bytearray()
        """By the call's number."""
        self.latest = kv.Table[int, int]()
        self.buffers = deque[bytes](maxlen=8)
        self.total = 0
        if not Path(journal).exists():  # the first start passes this state to `__setstate__`
            self._note("had")

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._note("loaded")

    def begin(self) -> int:
        self._note("had")
        return os.getpid()

    def apply(self, number: int, victim: int | None = None) -> FatalAnswer | None:
        self.applied += bytes(max(0, number + 1 - len(self.applied)))
        self.applied[number] += 1
        time.sleep(0.0005)  # a dirty check that ignored the mutex would see half of the call
        self.latest[number % 8] = number
        self.buffers.append(random.Random(number).randbytes(5000))
        self.total += 1
        self._note("had")
        return None if victim is None else FatalAnswer(victim, os.getpid())

    def counts(self) -> bytes:
        return bytes(self.applied)

    def _note(self, event: str) -> None:
        state_hash = hashlib.sha256(self.applied + repr((list(self.latest.items()), self.total)).encode())
        state_hash.update(b"".join(self.buffers))
        with Path(self.journal).open("a") as journal:
            journal.write(f"{event} {state_hash.hexdigest()[:16]}\n")


class AsyncCallTally(CallTally):
    async def apply_later(self, number: int) -> None:
        await asyncio.sleep(0.002)
        self.apply(number)


@dataclass
class KillReport:
    """What the callers of one actor were told, as the numbers of their calls."""

    confirmed: list[int] = field(default_factory=list)
    """Sent and answered inside a block that has finished."""
    unconfirmed: list[int] = field(default_factory=list)
    """Answered inside a block that has raised `ChangesLost`."""
    replayed: int = 0
    """How many calls with a `FatalAnswer` the next process has answered from their record."""

    def faults(self, applied: bytes, journal: list[str]) -> Iterator[str]:
        if lost := missing(self.confirmed, applied):
            yield f"{len(lost)} calls of finished blocks are lost, such as {lost[:5]}"
        if twice := [number for number, count in enumerate(applied) if count > 1]:
            yield f"{len(twice)} calls were applied more than once, such as {twice[:5]}"
        had = set[str]()
        for event, state_hash in map(str.split, journal):
            if event == "loaded":
                if state_hash not in had:
                    yield f"a process has loaded the state {state_hash}, which its predecessor never had"
                had.clear()
            had.add(state_hash)


def missing(numbers: list[int], applied: bytes) -> list[int]:
    return [number for number in numbers if number >= len(applied) or not applied[number]]


def under_kills(actor: Any, methods: list[Any], kills: int, rng: random.Random) -> KillReport:
    report, numbers, stop, has_confirmed = KillReport(), itertools.count(), threading.Event(), threading.Event()

    def call_in_blocks(rng: random.Random) -> None:
        while not stop.is_set():
            sent: list[int] = []
            try:
                with kv.committed(actor, timeout_s=TIMEOUT_S):
                    for _ in range(rng.randint(1, 6)):
                        sent += (burst := [next(numbers) for _ in range(rng.choice([1, 1, 4, 12]))])
                        ray.get([rng.choice(methods).remote(number) for number in burst], timeout=TIMEOUT_S)
                report.confirmed.extend(sent)
                has_confirmed.set()
            except kv.ChangesLost:
                report.unconfirmed.extend(sent)

    with ThreadPoolExecutor(CALLERS) as pool:
        callers = [pool.submit(call_in_blocks, random.Random(rng.random())) for _ in range(CALLERS)]
        try:
            for kill in range(kills):
                if kill and kill % 10 == 0:
                    print(f"  {kill} of this actor's {kills} kills", flush=True)
                pid = ray.get(actor.begin.remote(), timeout=TIMEOUT_S)
                has_confirmed.clear()
                assert has_confirmed.wait(TIMEOUT_S), "no block has finished"
                if kill % 3 == 1:
                    report.replayed += ray.get(actor.apply.remote(next(numbers), pid), timeout=TIMEOUT_S).made_by == pid
                    continue
                time.sleep(rng.choice([0, rng.uniform(0, 0.3)]))  # 0: directly after a block's end
                kill_process(pid)
        finally:
            stop.set()
            for caller in callers:
                caller.result()
    return report


def run_write_behind(root: Path, kills: int, rng: random.Random) -> Iterator[str]:
    """Yields the violated checks."""
    replay_count = 0
    kinds = [("sync", CallTally, 1), ("threaded", CallTally, 8), ("async", AsyncCallTally, 100)]
    for position, (kind, cls, concurrency) in enumerate(kinds):
        began_s, journal, own_kills = time.monotonic(), root / f"{kind}.journal", len(range(position, kills, 3))
        durable = kv.durable(STORE, write_behind_s=WRITE_BEHIND_S)(type(cls.__name__, (cls,), {}))
        remote: Any = ray.remote(num_cpus=0, max_concurrency=concurrency)
        actor = remote(durable).remote(str(journal))
        methods = [actor.apply, actor.apply_later] if kind == "async" else [actor.apply]
        report = under_kills(actor, methods, own_kills, rng)
        applied, lines = ray.get(actor.counts.remote(), timeout=TIMEOUT_S), journal.read_text().splitlines()
        ray.kill(actor)
        yield from (f"{kind}: {fault}" for fault in report.faults(applied, lines))
        loads, lost = sum(line.startswith("loaded") for line in lines), len(missing(report.unconfirmed, applied))
        assert loads > own_kills, "a kill has missed the actor"
        assert lost or kills < LONG_RUN_KILLS, "no kill has met an unsaved call"
        replay_count += report.replayed
        print(
            f"  {kind}: {own_kills} kills; {len(report.confirmed):,} calls in finished blocks; {lost:,} of the "
            f"{len(report.unconfirmed):,} calls in blocks that raised were lost ({time.monotonic() - began_s:.0f} s)",
            flush=True,
        )
    print(f"  at least {replay_count} retries were answered from a record", flush=True)
    assert replay_count or kills < LONG_RUN_KILLS, "no kill has fallen between a commit and its answer"
