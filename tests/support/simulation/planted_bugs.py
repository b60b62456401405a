"""Five programs with a planted bug, each beside its correction, for `explore`.

The odds of faults/random_lists.py were chosen with the first three. Keep the last two out of any such tuning.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from raft_actors import OperationError, Simulation

Sim = Simulation[Any]
CLIENTS: Final = ("ann", "bob")


# -- the guide's log ---------------------------------------------------------------------------------------------------


async def append_until_answered(store: Any, entry: str) -> None:
    while True:
        with contextlib.suppress(OperationError):
            await store.append("log", f"{entry} ")
            return


async def append_until_maybe_done(store: Any, entry: str) -> None:
    while True:
        try:
            await store.append("log", f"{entry} ")
            return
        except OperationError as error:
            if error.outcome != "not_done" or not error.retryable:
                raise


async def put_under_a_lock(store: Any, entry: str, *, is_fenced: bool = False) -> None:
    async with store.lock("log", ttl_s=5) as held:
        log = await store.get("log", "")
        await asyncio.sleep(0.3)
        await store.put("log", f"{log}{entry} ", fence=held if is_fenced else None)


def logging_with(log: Callable[[Any, str], Any]) -> Callable[[Sim], None]:
    async def write_entries(store: Any, name: str) -> list[str]:
        acknowledged = []
        for entry in (f"{name}-{number}" for number in range(4)):
            with contextlib.suppress(OperationError):
                await log(store, entry)
                acknowledged.append(entry)
            await asyncio.sleep(0.2)
        return acknowledged

    def scenario(sim: Sim) -> None:
        ann, bob = sim.gather(*(write_entries(sim.connect(name).aio, name) for name in CLIENTS))
        sim.faults.heal()
        entries = sim.connect().get("log", "").split()
        assert len(entries) == len(set(entries)), "an entry is logged twice"
        assert set(ann + bob) <= set(entries), "an entry is lost"

    return scenario


# -- a bank whose snapshot forgets which transfers are done ------------------------------------------------------------


class Bank:
    def __init__(self) -> None:
        self.balance, self.done = 0, list[str]()

    def apply(self, index: int, command: bytes) -> bytes:
        if command.decode() not in self.done:
            self.done.append(command.decode())
            self.balance += 1
        return self.query(b"")

    def query(self, request: bytes) -> bytes:
        return b"%d" % self.balance

    def snapshot(self) -> Iterator[bytes]:
        yield json.dumps([self.balance, []]).encode()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.balance, self.done = json.loads(b"".join(chunks))


class CorrectBank(Bank):
    def snapshot(self) -> Iterator[bytes]:
        yield json.dumps([self.balance, self.done]).encode()


def transfers(sim: Sim) -> None:
    async def pay(group: Any, name: str) -> None:
        for number in range(20):
            while True:
                with contextlib.suppress(OperationError):
                    await group.submit(f"{name}{number}".encode(), timeout_s=0.5)
                    break
            await asyncio.sleep(0.3)

    sim.gather(*(pay(sim.connect(name).aio, name) for name in CLIENTS))
    sim.faults.heal()
    assert sim.connect().query(b"") == b"40"


# -- a help desk whose restore derives the next number from the open tickets -------------------------------------------


class HelpDesk:
    def __init__(self) -> None:
        self.last, self.open = 0, list[int]()

    def apply(self, index: int, command: bytes) -> bytes:
        if command == b"open":
            self.last += 1
            self.open.append(self.last)
            return b"%d" % self.last
        self.open = [number for number in self.open if number != int(command)]
        return b"closed"

    def query(self, request: bytes) -> bytes:
        return b"%d" % len(self.open)

    def snapshot(self) -> Iterator[bytes]:
        yield json.dumps([self.last, self.open]).encode()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        _, self.open = json.loads(b"".join(chunks))
        self.last = max(self.open, default=0)


class CorrectHelpDesk(HelpDesk):
    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.last, self.open = json.loads(b"".join(chunks))


def tickets(sim: Sim) -> None:
    """One blocking caller without pauses, so it takes a tenth of a second."""
    desk, numbers = sim.connect("ann", timeout_s=None), []
    for turn in range(15):
        numbers.append(desk.submit(b"open"))
        if turn % 3:
            desk.submit(numbers[-1])
    assert len(set(numbers)) == len(numbers), "two tickets have the same number"


# -- workers that charge an order, and then acknowledge it -------------------------------------------------------------


async def charge_then_acknowledge(store: Any, order: Any) -> None:
    async with order:
        await store.put(f"charged/{order.value}", await store.get(f"charged/{order.value}", 0) + 1)


async def charge_and_acknowledge(store: Any, order: Any) -> None:
    async with order, store.transaction() as t:
        t.put(f"charged/{order.value}", await t.get(f"charged/{order.value}", 0) + 1)
        t.ack(order)


def charging_with(charge: Callable[[Any, Any], Any]) -> Callable[[Sim], None]:
    async def work(store: Any) -> None:
        for _ in range(5):
            with contextlib.suppress(OperationError):
                if (order := await store.queue("orders").claim(ttl_s=5, timeout_s=1)) is not None:
                    await charge(store, order)
            await asyncio.sleep(0.1)

    def scenario(sim: Sim) -> None:
        shop = sim.connect("shop", timeout_s=None)
        for number in range(6):
            shop.queue("orders").put(number)
        sim.gather(*(work(sim.connect(name).aio) for name in CLIENTS))
        sim.faults.heal()
        assert all(shop.get(f"charged/{number}", 0) <= 1 for number in range(6)), "an order is charged twice"

    return scenario


class Program(NamedTuple):
    """The arguments of `explore`."""

    scenario: Callable[[Sim], None]
    state_machine: type | None = None


class Bug(NamedTuple):
    wrong: Program
    corrected: Program
    faults_max: int = 2
    """The target for the median of the faults that are left after shrinking."""


BUGS: Final = {
    "retried append": Bug(Program(logging_with(append_until_answered)), Program(logging_with(append_until_maybe_done))),
    "lock without a fence": Bug(
        Program(logging_with(put_under_a_lock)), Program(logging_with(partial(put_under_a_lock, is_fenced=True)))
    ),
    "bank": Bug(Program(transfers, Bank), Program(transfers, CorrectBank), 3),
    "help desk": Bug(Program(tickets, HelpDesk), Program(tickets, CorrectHelpDesk)),
    "late acknowledgement": Bug(
        Program(charging_with(charge_then_acknowledge)), Program(charging_with(charge_and_acknowledge))
    ),
}
