"""The accounts of the campaign. No method looks for repeats, so whatever runs twice shows in the ledger."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Iterator
from typing import Any, Final

from raft_actors import kv
from tests.campaigns.addons.entities.verdict import CREDIT, DEBIT, OPENING_BALANCE
from tests.support.cluster.three_nodes import NAME

BANK: Final = "bank"
ROUNDING_S: Final = 0.001


@kv.durable(store=NAME)
class Account:
    def __init__(self, account: str) -> None:
        self.balance = OPENING_BALANCE
        self.ledger: list[tuple[str, int]] = []
        if sum(account.encode()) % 2:  # makes half of the accounts large enough to be stored in bundles
            self.terms = "terms " * 400

    def transfer(self, number: int, amount: int, receiver: str) -> None:
        self._debit(number, amount)
        kv.send(kv.entities(type(self), BANK)[receiver].credit, number, amount)

    def transfer_in_stream(self, *arguments: Any) -> Iterator[str]:
        """Each run has other items, so a stream that is spliced from two runs shows."""
        yield (run := uuid.uuid4().hex)
        Account.transfer(self, *arguments)
        yield run

    def give(self, number: int, receiver: str, own_id: str | None) -> None:
        """For an entity that is deleted all the time, so that only the credit tells how often the call has run."""
        kv.send(kv.entities(type(self), BANK)[receiver].credit, number, 0)
        if own_id is not None:
            self.delete(own_id)

    def delete(self, entity_id: str) -> None:
        kv.entities(type(self), BANK).delete(entity_id)

    def hold(self, number: int, amount: int, delay_s: float) -> None:
        """Takes the amount away until a timer returns it."""
        self._debit(number, amount)
        kv.send(self.release, number, amount, time.time() + delay_s, delay_s=delay_s, timer=str(number))

    def release(self, number: int, amount: int, due_s: float) -> None:
        if time.time() < due_s - ROUNDING_S:
            self.ledger.append(("timer before its time", number))  # the verdict rejects any other kind of entry
        self.credit(number, amount)

    def credit(self, number: int, amount: int) -> None:
        self.balance += amount
        self.ledger.append((CREDIT, number))

    def read(self) -> tuple[int, list[tuple[str, int]]]:
        return self.balance, self.ledger

    def class_name(self) -> str:
        return type(self).__name__

    def _debit(self, number: int, amount: int) -> None:
        self.balance -= amount
        self.ledger.append((DEBIT, number))


@kv.durable(store=NAME, version=2, migrate=lambda saved, _: saved)
class AsyncAccount(Account):
    """The class of the deployment. Its calls overlap, and run on the host's event loop."""

    async def transfer(self, *arguments: Any) -> None:  # type: ignore[override]
        await asyncio.sleep(0)
        super().transfer(*arguments)
