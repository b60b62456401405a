"""A simulator workload: a client puts, claims and acknowledges queue items. The checks judge the results."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from raft_actors.client.operation import Operation, OperationKind, Result
from raft_actors.errors import OperationError
from raft_actors.kv.errors import ClaimLost
from raft_actors.kv.protocol.commands import Opcode
from raft_actors.kv.protocol.leases import encode_for_lease
from raft_actors.kv.protocol.names import Declared
from raft_actors.kv.protocol.queues import (
    TRIES_MAX,
    ClaimItems,
    Enqueue,
    NewItem,
    decode_granted,
    encode_claim,
    encode_enqueue,
)
from raft_actors.kv.protocol.results import decode_number, decode_version
from tests.simulation.sim.lease_holder import LIMITS, TTL_MS

if TYPE_CHECKING:
    from tests.simulation.sim.client import ClientProcess


NAME: Final = b"queue"
DECLARED: Final = Declared({"tries": TRIES_MAX}, is_first_use=True)
PAUSE_US: Final = (20_000, 400_000)
"""The pause between two actions."""
PUTS: Final = 0.4
"""The share of actions that are puts."""
FORGETS: Final = 0.2
"""The share of claims that the consumer abandons."""


class Consumer:
    """A producer and consumer that holds at most one claim."""

    def __init__(self, client: ClientProcess) -> None:
        self._client = client
        self._world = client.world
        self._queues = client.world.checks.queues
        self._put_count = 0
        self._lease_id = 0
        self._until_ms = 0
        self._waits = False
        self.item: bytes | None = None
        """The claimed item."""
        self._later()

    @property
    def is_sure(self) -> bool:
        """Whether the claim is still valid by the client's own clock."""
        return self._client.alive and self.item is not None and self._client.clock.now_ms() < self._until_ms

    def _later(self) -> None:
        self._world.timeline.after(self._world.rng.randint(*PAUSE_US), self._client, self._act)

    def _act(self) -> None:
        if self._client.resting:
            return  # as if it had died
        self._later()
        rng = self._world.rng
        if rng.random() < PUTS:
            self._put_count += 1
            item = b"\x01%s %d" % (self._client.name.encode(), self._put_count)
            self._queues.putting(item)
            self._ask(
                encode_enqueue(Enqueue(NAME, DECLARED, [NewItem(item)]), limits=LIMITS), partial(self._was_put, item)
            )
        elif self.item is not None and rng.random() < FORGETS:
            self.item = None
        elif not self._waits:
            self._finish_and_claim()

    def _finish_and_claim(self) -> None:
        done, lease_id, self.item = self.item, self._lease_id, None
        self._waits = True
        if done is not None:
            self._queues.finishing(done)
        if done is not None and self._world.rng.random() < 0.5:
            self._ask(encode_for_lease(Opcode.ACKNOWLEDGE, lease_id), partial(self._acknowledged, done))
            return
        sent_ms, seen = self._client.clock.now_ms(), self._queues.done_count
        claim = encode_claim(ClaimItems(NAME, DECLARED, TTL_MS, ack=lease_id if done else 0), limits=LIMITS)
        self._ask(claim, partial(self._claimed, done, sent_ms, seen))

    def _ask(self, command: bytes, on_result: partial[None]) -> None:
        """Sends the command, and calls `on_result` with its outcome."""
        deadline_ms = self._client.clock.now_ms() + TTL_MS
        self._client.begin_operation(Operation(OperationKind.COMMAND, command, TTL_MS, deadline_ms, waiter=on_result))

    # -- answers ------------------------------------------------------------------------------------------------------

    def _was_put(self, item: bytes, answer: Result) -> None:
        if not isinstance(answer, OperationError):
            decode_version(answer)
            self._queues.was_put(item)

    def _acknowledged(self, done: bytes, answer: Result) -> None:
        self._waits = False
        self._hear(done, answer, decode_number)

    def _hear[T](self, done: bytes | None, answer: Result, decode: Callable[[bytes], T]) -> T | None:
        """Decodes the answer, if there is one, and reports whether the item `done` was acknowledged."""
        if isinstance(answer, OperationError):
            if done is not None and answer.outcome == "not_done":
                self._queues.not_done(done)
            return None
        try:
            found = decode(answer)
        except ClaimLost:
            self._world.watch.count("item lost by its holder")
            if done is not None:
                self._queues.not_done(done)
            return None
        if done is not None:
            self._queues.done(done)
            self._world.watch.count("item done")
        return found

    def _claimed(self, done: bytes | None, sent_ms: int, seen: int, answer: Result) -> None:
        self._waits = False
        if (claimed := self._hear(done, answer, decode_granted)) is None:
            return
        assert claimed.items, "the items of this world are small"
        self._lease_id, self._until_ms, self.item = claimed.lease_id, sent_ms + TTL_MS, claimed.items[0].value
        if self.is_sure:
            self._queues.claimed(self, seen)
