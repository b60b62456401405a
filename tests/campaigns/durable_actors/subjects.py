"""The actors of the campaign, their callers, and the verdict on what the callers got."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import threading
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any, Final

import ray

from raft_actors import kv

STORE: Final = "durable"
ACCOUNTS: Final = "abcdefgh"
WINDOW: Final = 8
"""The calls that one caller has open."""
TIMEOUT_S: Final = 300.0
PROGRESS_S: Final = 60.0


class LineKiller:
    """Kills its process at the first line of `kv/durable_actors` after a method's end that the file does not list, and
    lists it. So repeated calls die at each line once."""

    def __init__(self, path: str, every: int) -> None:
        """`every`: it kills at only one of so many lines."""
        self._path, self._every = Path(path), every
        self._done = set(self._path.read_text().split())
        self.is_armed = False

    def trace(self, frame: FrameType, event: str, _: object) -> Any:
        if "/kv/durable_actors/" not in frame.f_code.co_filename:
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


def classes(queue: str, settings: dict[str, Any] | None) -> tuple[type, type]:
    """Returns the counter and the ledger. `settings`: those of `kv.durable`; None: the same actors without it."""
    if settings is None:
        jobs = kv.connect(STORE, timeout_s=TIMEOUT_S).aio.queue(queue)

        class PlainLedger(LedgerMethods):
            def _hand_out(self, job: int) -> None:
                self._putting = asyncio.create_task(jobs.put(job))

        return CounterMethods, PlainLedger

    @kv.durable(STORE, transient=("killer",), **settings)
    class DurableCounter(CounterMethods):
        pass

    @kv.durable(STORE, transient=("killer",), **settings)
    class DurableLedger(LedgerMethods):
        def _hand_out(self, job: int) -> None:
            kv.enqueue(self, queue, job)

    return DurableCounter, DurableLedger


@dataclass(slots=True)
class Answers:
    """What callers were answered."""

    counts: list[int] = field(default_factory=list)
    transfers: list[int] = field(default_factory=list)
    balances: Counter[str] = field(default_factory=Counter)
    """The sum of the transfers that were answered."""

    def add(self, other: Answers) -> None:
        self.counts += other.counts
        self.transfers += other.transfers
        self.balances.update(other.balances)

    def faults(self, count: int, ledger: tuple[int, dict[str, int]], jobs: list[int]) -> Iterator[str]:
        """Compares the answers with the actors' states, and with the ledger's queue."""
        for what, numbers, total in (
            ("the counter's results", self.counts, count),
            ("the ledger's results", self.transfers, ledger[0]),
            ("the ledger's jobs", jobs, len(self.transfers)),
        ):
            if sorted(numbers) != list(range(1, total + 1)):
                yield f"{what} are {len(numbers):,} numbers, {len(set(numbers)):,} different, and not 1 to {total:,}"
        if ledger[1] != dict(self.balances):
            yield f"the balances are {ledger[1]}, and the transfers make {dict(self.balances)}"


def make_calls(
    counter: Any, ledger: Any, count: int, seed: int, has_advanced: Callable[[], bool] = lambda: False
) -> Answers:
    """Calls both actors in turn. Any error of a call is raised: no fault of the campaign may cause one.

    `has_advanced`: asked when a call has waited for long. If it is true, the call gets its full time again.
    """
    rng, answers = random.Random(seed), Answers()
    open_calls: deque[tuple[list[int], Any]] = deque()
    for number in range(count):
        if number % 2:
            source, target, amount = *rng.sample(ACCOUNTS, 2), rng.randrange(1, 1000)
            answers.balances.update({source: -amount, target: amount})
            open_calls.append((answers.transfers, ledger.transfer.remote(source, target, amount)))
        else:
            open_calls.append((answers.counts, counter.add.remote()))
        while len(open_calls) >= (WINDOW if number < count - 1 else 1):
            results, call = open_calls.popleft()
            while not ray.wait([call], timeout=PROGRESS_S)[0] and has_advanced():
                pass
            results.append(ray.get(call, timeout=TIMEOUT_S))
    return answers


class Caller:
    """A process that calls."""

    def make_calls(self, counter: Any, ledger: Any, count: int, seed: int) -> Answers:
        return make_calls(counter, ledger, count, seed)
