"""The actors and callers of the durable actor campaign, and the check that their answers match the final state."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any, Final

import ray

from raft_actors import kv

STORE: Final = "durable"
ACCOUNTS: Final = "abcdefgh"
WINDOW: Final = 8
"""A caller of two actors keeps this many calls open at once. A caller of four keeps twice as many."""
TIMEOUT_S: Final = 300.0
PROGRESS_S: Final = 60.0
ACTORS: Final = ("counter", "ledger", "threaded counter", "async counter")
"""In the order of their handles. Only the case `leases` has the last two."""


class LineKiller:
    """Kills its process at the first line of `raft_actors/addons/durable_actors` after a method's end that the file
    does not list, and lists it. So repeated calls die at each line once."""

    def __init__(self, path: str, every: int) -> None:
        """`every`: it kills at only one of so many lines."""
        self._path, self._every = Path(path), every
        self._done = set(self._path.read_text().split())
        self.is_armed = False

    def trace(self, frame: FrameType, event: str, _: object) -> Any:
        if "/raft_actors/addons/durable_actors/" not in frame.f_code.co_filename:
            return None
        line = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
        is_chosen = line not in self._done and zlib.crc32(line.encode()) % self._every == 0
        if self.is_armed and event == "line" and is_chosen:
            with self._path.open("a") as file:
                file.write(line + "\n")
            os.kill(os.getpid(), signal.SIGKILL)
        return self.trace


class Subject:
    lines: tuple[str, int] | None = None
    """The arguments of a `LineKiller`."""
    killer: LineKiller | None = None
    count: int

    def __new__(cls) -> Any:
        self = super().__new__(cls)
        if cls.lines is not None:
            self.killer = LineKiller(*cls.lines)
            threading.settrace(self.killer.trace)  # before the first load starts a thread
        return self

    def __init__(self) -> None:
        if self.killer is not None:
            sys.settrace(self.killer.trace)  # in the thread of the calls

    def pid(self) -> int:
        return os.getpid()

    def read(self) -> int:
        return self.count

    def _end(self, result: int) -> int:
        if self.killer is not None:
            self.killer.is_armed = True
        return result


class CounterMethods(Subject):
    """A synchronous actor."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self._end(self.count)

    def state(self) -> int:
        return self.count


class LedgerMethods(Subject):
    """An async actor whose entries change in place, across an await, and which hands out a job for each transfer."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        self.accounts = kv.Table[str, dict[str, int]]()

    @kv.exclusive
    async def transfer(self, source: str, target: str, amount: int) -> int:
        self.accounts.setdefault(source, {"balance": 0})["balance"] -= amount
        await asyncio.sleep(0)
        self.accounts.setdefault(target, {"balance": 0})["balance"] += amount
        self.count += 1
        self._hand_out(self.count)
        return self._end(self.count)

    def _hand_out(self, job: int) -> None:
        raise NotImplementedError

    def state(self) -> tuple[int, dict[str, int]]:
        return self.count, {name: account["balance"] for name, account in self.accounts.items()}


class OverlappingMethods(Subject):
    """A counter whose calls overlap, and so share their commits."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    def _add(self) -> int:
        self.count += 1
        return self.count

    def state(self) -> int:
        return self.count


def overlapping_classes(settings: dict[str, Any]) -> tuple[type, type]:
    @kv.durable(STORE, across_jobs=True, **settings)
    class ThreadedCounter(OverlappingMethods):
        def add(self) -> int:
            return self._add()

    @kv.durable(STORE, across_jobs=True, **settings)
    class AsyncCounter(OverlappingMethods):
        async def add(self) -> int:
            return self._add()

    return ThreadedCounter, AsyncCounter


def classes(queue: str, settings: dict[str, Any] | None) -> tuple[type, type]:
    """Returns the counter and the ledger. `settings`: those of `kv.durable`; None: the same actors without it."""
    if settings is None:
        jobs = kv.connect(STORE, timeout_s=TIMEOUT_S).aio.queue(queue)

        class PlainLedger(LedgerMethods):
            def _hand_out(self, job: int) -> None:
                self._putting = asyncio.create_task(jobs.put(job))

        return CounterMethods, PlainLedger

    @kv.durable(STORE, across_jobs=True, transient=("killer",), **settings)
    class DurableCounter(CounterMethods):
        pass

    @kv.durable(STORE, across_jobs=True, transient=("killer",), **settings)
    class DurableLedger(LedgerMethods):
        def _hand_out(self, job: int) -> None:
            kv.enqueue(self, queue, job)

    return DurableCounter, DurableLedger


@dataclass(frozen=True, slots=True)
class TimedCall:
    """All callers are on one machine, and so have one monotonic clock."""

    actor: str
    is_read: bool
    sent_s: float
    answered_s: float
    count: int


@dataclass(slots=True)
class Answers:
    """What callers were answered."""

    counts: list[int] = field(default_factory=list)
    transfers: list[int] = field(default_factory=list)
    balances: Counter[str] = field(default_factory=Counter)
    """The sum of the transfers that were answered."""
    calls: list[TimedCall] = field(default_factory=list)

    def add(self, other: Answers) -> None:
        self.calls += other.calls
        self.counts += other.counts
        self.transfers += other.transfers
        self.balances.update(other.balances)

    def faults(
        self, count: int, ledger: tuple[int, dict[str, int]], jobs: list[int], counts: Sequence[int] = ()
    ) -> Iterator[str]:
        """Compares the answers with the actors' states, and with the ledger's queue."""
        states = dict(zip(ACTORS[2:], counts, strict=False))
        for what, numbers, total in (
            ("the counter's results", self.counts, count),
            ("the ledger's results", self.transfers, ledger[0]),
            ("the ledger's jobs", jobs, len(self.transfers)),
            *((f"the {name}'s results", self.results(name), each) for name, each in states.items()),
        ):
            if sorted(numbers) != list(range(1, total + 1)):
                yield f"{what} are {len(numbers):,} numbers, {len(set(numbers)):,} different, and not 1 to {total:,}"
        if ledger[1] != dict(self.balances):
            yield f"the balances are {ledger[1]}, and the transfers make {dict(self.balances)}"
        for actor in ACTORS:
            yield from self._wrong_reads(actor)

    def results(self, actor: str) -> list[int]:
        return [call.count for call in self.calls if call.actor == actor and not call.is_read]

    def _wrong_reads(self, actor: str) -> Iterator[str]:
        """A read sees at least the highest count that any caller had got before the read was sent."""
        calls = [call for call in self.calls if call.actor == actor]
        answered, highest = deque(sorted(calls, key=lambda call: call.answered_s)), 0
        for call in sorted(calls, key=lambda call: call.sent_s):
            while answered and answered[0].answered_s < call.sent_s:
                highest = max(highest, answered.popleft().count)
            if call.is_read and call.count < highest:
                yield f"a read of the {actor} has returned {call.count:,} after {highest:,} was acknowledged"


def make_calls(
    actors: list[Any], count: int, seed: int, has_advanced: Callable[[], bool] = lambda: False, *, reads: bool = False
) -> Answers:
    """Makes `count` changing calls, to the actors in turn. Any error of a call is raised: no fault of the campaign may
    cause one.

    `has_advanced`: asked when a call has waited for long. If it is true, the call gets its full time again.
    `reads`: whether to add about half as many reading calls.
    """
    rng, answers = random.Random(seed), Answers()
    open_calls: deque[tuple[str, bool, float, Any]] = deque()
    for number in range(count):
        name, actor = ACTORS[number % len(actors)], actors[number % len(actors)]
        if reads and rng.random() < 0.5:
            open_calls.append((name, True, time.monotonic(), actor.read.remote()))
        if name == "ledger":
            source, target, amount = *rng.sample(ACCOUNTS, 2), rng.randrange(1, 1000)
            answers.balances.update({source: -amount, target: amount})
            open_calls.append((name, False, time.monotonic(), actor.transfer.remote(source, target, amount)))
        else:
            open_calls.append((name, False, time.monotonic(), actor.add.remote()))
        while len(open_calls) >= (WINDOW * len(actors) // 2 if number < count - 1 else 1):
            name, is_read, sent_s, call = open_calls.popleft()
            while not ray.wait([call], timeout=PROGRESS_S)[0] and has_advanced():
                pass
            result = ray.get(call, timeout=TIMEOUT_S)
            answers.calls.append(TimedCall(name, is_read, sent_s, time.monotonic(), result))
    answers.counts, answers.transfers = answers.results("counter"), answers.results("ledger")
    return answers


class Caller:
    """A process that calls."""

    def make_calls(self, actors: list[Any], count: int, seed: int, *, reads: bool = False) -> Answers:
        return make_calls(actors, count, seed, reads=reads)
