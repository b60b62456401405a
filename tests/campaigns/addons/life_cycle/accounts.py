"""The entities' classes, sync and async. An account keeps a ledger, and does what its errands say (history.py).

A deletion takes a ledger away, and the model still has to know what was committed. So with each entry, an account sends
a *receipt*: a message that is never due, and so stays in the store.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any, ClassVar

from raft_actors import kv
from raft_actors.addons.durable_actors.commit.live import live_object_of
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Suspending
from raft_actors.kv import calls
from raft_actors.kv.testing import ManualClock
from tests.campaigns.addons.life_cycle.history import (
    CHANGING,
    BuiltObject,
    Declined,
    LedgerEffect,
    MethodRun,
    WorldHistory,
    labelled,
)

COLLECTION = "accounts"
AUDITOR = "auditor"
NEVER_S = 10**9
HOOK_S = 0.002


class LedgerAccount:
    history: ClassVar[WorldHistory]
    clock: ClassVar[ManualClock]

    def __init__(self, entity: str) -> None:
        self.entity, self.ledger = entity, list[str]()
        live = live_object_of(self)
        assert live is not None
        self.built = BuiltObject(entity, live.current.store, self.history.tick())
        self.history.objects.append(self.built)

    def _begin(self, label: str) -> MethodRun:
        errand, tick = self.history.errands[label.strip("<>")], self.history.tick()
        errand.runs.append(run := MethodRun(tick, errand, tick, self.built))
        return run

    def _step(self, run: MethodRun, index: int) -> None:
        errand, accounts = run.errand, kv.entities(type(self), COLLECTION)
        verb = errand.verbs[index]
        if verb in ("raise", "raise at first" if run is errand.runs[0] else "raise at a repeat"):
            raise Declined(*self._result(run))
        if verb == "spoil":  # a generator cannot be saved, so the commit is rejected
            self.spoilt = (each for each in self.ledger)
        if verb not in CHANGING:
            return
        made = self.history.tick()
        effect = LedgerEffect(f"{errand.name}.{index}", verb, run, tuple(self.ledger), self.clock.now_s, made)
        self.history.effects[number := str(made)] = effect
        run.effects.append(effect)
        self.ledger.append(effect.name)
        kv.send(accounts[AUDITOR].work, labelled(number), delay_s=NEVER_S)
        if verb == "leave":
            accounts.delete(self.entity)
        if verb == "send" and (message := errand.message) is not None:
            target: Any = self if message.entity == self.entity else accounts[message.entity]
            kv.send(target.work, labelled(message.name), delay_s=message.delay_s, timer=message.timer)

    def _result(self, run: MethodRun) -> tuple[int, tuple[str, ...]]:
        run.ended = self.history.tick()
        return run.number, tuple(self.ledger)


@kv.durable(transient=["built"])
class SyncLedgerAccount(LedgerAccount):
    def work(self, label: str) -> tuple[int, tuple[str, ...]]:
        for _ in self._steps(run := self._begin(label)):
            pass
        return self._result(run)

    def stream(self, label: str) -> Iterator[int]:
        yield from self._steps(self._begin(label))

    def _steps(self, run: MethodRun) -> Iterator[int]:
        for index, verb in enumerate(run.errand.verbs):
            if verb == "pause":
                calls.run(Blocking().wait(run.errand.gate))
            self._step(run, index)
            yield index

    def __ray_shutdown__(self) -> None:
        time.sleep(HOOK_S)
        self.built.hooks.append(self.history.tick())


@kv.durable(transient=["built"])
class AsyncLedgerAccount(LedgerAccount):
    async def work(self, label: str) -> tuple[int, tuple[str, ...]]:
        run = self._begin(label)
        for index in range(len(run.errand.verbs)):
            await self._pause_and_step(run, index)
        return self._result(run)

    async def stream(self, label: str) -> AsyncIterator[int]:
        run = self._begin(label)
        for index in range(len(run.errand.verbs)):
            await self._pause_and_step(run, index)
            yield index

    async def _pause_and_step(self, run: MethodRun, index: int) -> None:
        if run.errand.verbs[index] == "pause":
            await Suspending().wait(run.errand.gate)
        self._step(run, index)

    async def __ray_shutdown__(self) -> None:
        await asyncio.sleep(HOOK_S)
        self.built.hooks.append(self.history.tick())
