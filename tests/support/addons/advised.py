"""Classes that get a durable actor's early warnings, each with a subclass that follows the advice to the letter.

None is decorated, so a test can compare the plain class with `durable(cls)`. The methods wait until a file, the
*gate*, exists. So a test decides where a crash finds them, in any process.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from pathlib import Path
from typing import Any

from raft_actors import kv
from raft_actors.addons.durable_actors.process import advice


def durable(*bases: type, **settings: Any) -> Any:
    return kv.durable(**settings)(type("Subject", bases, {}))


def block_until(gate: Path) -> None:
    gate.with_suffix(".reached").touch()
    deadline_s = time.monotonic() + 200
    while not gate.exists() and time.monotonic() < deadline_s:
        time.sleep(0.005)


def is_reached(gate: Path) -> bool:
    return gate.with_suffix(".reached").exists()


def warnings() -> set[tuple[str, str]]:
    """Returns the method and the kind of each early warning that this process has logged."""
    kinds = ("half", "without a commit", "nothing would restart", "one at a time")
    return {(name.split(".")[-1], kind) for text, name in advice.WARNED.copy() for kind in kinds if kind in text}


class Observed:
    def get(self, name: str) -> Any:
        return getattr(self, name)

    def pid(self) -> int:
        return os.getpid()

    def warnings(self) -> set[tuple[str, str]]:
        return warnings()


class Crawler(Observed):
    """Has a slot that `finally` gives back, a loop, and a background task."""

    def __init__(self) -> None:
        self.free = 1
        self.pages: list[int] = []
        self.polls = 0

    async def download(self, gate: Path) -> int:
        self.free -= 1
        try:
            await asyncio.to_thread(block_until, gate)
            return self.free
        finally:
            self.free += 1

    async def crawl(self, gate: Path) -> list[int]:
        for page in range(4):
            if page == 2:
                await asyncio.to_thread(block_until, gate)
            self.pages.append(page)
        return self.pages

    def start(self, gate: Path) -> None:
        self.task = asyncio.create_task(self._poll(gate))

    async def _poll(self, gate: Path) -> None:
        await asyncio.to_thread(block_until, gate)
        self.polls += 1
        self.polling: Path | None = None


class CuredCrawler(Crawler):
    def __init__(self) -> None:
        super().__init__()
        self.polling = None

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self.free = 1
        if self.polling:
            self.start(self.polling)

    @kv.resumable
    async def download(self, gate: Path) -> int:
        return await super().download(gate)

    @kv.resumable
    async def crawl(self, gate: Path) -> list[int]:
        for page in range(len(self.pages), 4):
            if page == 2:
                await asyncio.to_thread(block_until, gate)
            async with kv.atomic(self):
                self.pages.append(page)
        return self.pages

    def start(self, gate: Path) -> None:
        self.polling = gate
        super().start(gate)


class Trainer(Observed):
    """Has a sync loop, with a flag that keeps a second loop from starting."""

    def __init__(self) -> None:
        self.is_running = self.is_stopped = False
        self.epochs: list[int] = []

    def train(self, gate: Path, count: int = 4) -> list[int] | None:
        if self.is_running:
            return None
        self.is_running = True
        for epoch in range(count):
            if epoch == 2:
                block_until(gate)
            if self.is_stopped:
                break
            self.epochs.append(epoch)
        self.is_running = False
        return self.epochs

    def stop(self) -> int:
        self.is_stopped = True
        return len(self.epochs)


class CuredTrainer(Trainer):
    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self.is_running = False

    @kv.resumable
    def train(self, gate: Path, count: int = 4) -> list[int] | None:
        if self.is_running:
            return None
        self.is_running = True
        for epoch in range(len(self.epochs), count):
            if epoch == 2:
                block_until(gate)
            if self.is_stopped:
                break
            with kv.atomic(self):
                self.epochs.append(epoch)
        self.is_running = False
        return self.epochs


class Signal:
    """Has a sync method that works slowly, and then waits for another call."""

    def __init__(self) -> None:
        self.event: Any = threading.Event()

    def wait(self, gate: Path) -> Any:
        block_until(gate)
        return self.event.wait()

    def send(self) -> None:
        self.event.set()


class CuredSignal(Signal):
    def __init__(self) -> None:
        self.event = asyncio.Event()

    async def wait(self, gate: Path) -> Any:
        await asyncio.to_thread(block_until, gate)
        return await self.event.wait()
