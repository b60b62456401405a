"""The store of the caller simulation: one in-memory member whose results are checked against the reference model.

Each client process reaches the store through a `Link`, which can be slow, lose messages or be cut.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Final

from raft_actors.core.types import MemberId
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.commands import encode_skip
from raft_actors.kv.server.change_log import Watched, Watchers
from raft_actors.kv.server.machine import KVMachine
from tests.simulation.callers.stepped import VirtualLoop
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.model.store import Disagreement, Model

TICK_MS: Final = 100
"""How often an idle store writes an entry while a deadline is due."""


class ModelledMachine(KVMachine):
    def __init__(self, store: Store) -> None:
        super().__init__(Limits())
        self._store = store

    def begin_entry(self, index: int, stamp_ms: int) -> None:
        super().begin_entry(index, stamp_ms)
        self._store.model.begin_entry(stamp_ms)

    def apply_batch(self, batch: Sequence[bytes]) -> list[bytes]:
        results = super().apply_batch(batch)
        try:
            for command, result in zip(batch, results, strict=True):
                self._store.model.judge(command, result)
            self._store.model.compare(self.query)
        except Disagreement as disagreement:  # the applier would take it for a fault of the machine
            self._store.fail(disagreement)
        return results


class Store:
    def __init__(self, loop: VirtualLoop, fail: Callable[[BaseException], None]) -> None:
        self.loop = loop
        self.fail = fail
        self.model = Model()
        self.group = FakeGroup(1, machine=lambda: ModelledMachine(self))
        self.watchers = Watchers(self._watched, lambda done: done(self.is_up), 100)
        self._lost_ms = loop.now_ms()
        """The total length of the outages, which log time does not count."""
        self._tick()

    @property
    def machine(self) -> KVMachine:
        [machine] = self.group.machines
        assert isinstance(machine, KVMachine)
        return machine

    def _watched(self) -> Watched:
        return self.machine.watched()

    @property
    def is_up(self) -> bool:
        return self.group.leader is not None

    @property
    def now_ms(self) -> int:
        """Log time. It stands still in an outage."""
        if self.is_up:
            self.group.stamp_ms = self.loop.now_ms() - self._lost_ms
        return self.group.stamp_ms

    def set_up(self, *, is_up: bool) -> None:
        self._lost_ms = self.loop.now_ms() - self.now_ms
        self.group.elect(0 if is_up else None)

    def restart(self) -> None:
        """Continues from a snapshot, without the history that watchers ask for."""
        if self.group.index:
            self.group.restore_from(self.group.save())

    def recover(self) -> None:
        """Begins another generation: all leases end, and nothing is granted for 15 s."""
        self.restart()
        self.machine.begin_entry(self.group.index, self.now_ms)
        self.machine.apply(self.group.index, encode_skip(1, from_a_state=True))

    def _tick(self) -> None:
        self.loop.call_later(TICK_MS / 1000, self._tick)
        if self.is_up and (due_ms := self.machine.next_due_ms) is not None and due_ms <= self.now_ms:
            self.machine.begin_entry(self.group.index, self.now_ms)
        self.watchers.applied()
        self.watchers.expire(self.loop.now_ms())

    def serve(self, method: str, data: bytes, reply: Callable[[bytes], None]) -> None:
        if method == "watch":
            self.watchers.watch(data, self.loop.now_ms(), reply)
        else:
            self.group.stamp_ms = self.now_ms
            reply(self.group.serve(0, method, data))
            self.watchers.applied()


class Link(FakeServers):
    """The simulated connection between one process and the store."""

    def __init__(self, store: Store, rng: random.Random, delays_ms: Sequence[int]) -> None:
        super().__init__(store.group)
        self._store, self._rng, self._delays_ms = store, rng, delays_ms
        self.request_loss = self.answer_loss = 0.0

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        def carry(loss: float, arrive: Callable[[], None]) -> None:
            if self._rng.random() >= loss:
                self._store.loop.call_later(self._rng.choice(self._delays_ms) / 1000, arrive)
            elif self._rng.random() < 0.7:  # else Ray reports nothing
                self._store.loop.call_later(self._rng.choice((0.01, 1)), done, None)

        def reply(answer: bytes) -> None:
            carry(self.answer_loss, lambda: done(answer))

        carry(self.request_loss, lambda: self._store.serve(method, data, reply))
        return True
