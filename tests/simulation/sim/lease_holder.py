"""A simulator workload: a client acquires, renews and writes with leases. The checks judge the results."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from raft_actors.client.operation import Operation, OperationKind, Result
from raft_actors.errors import OperationError
from raft_actors.kv.config import Limits
from raft_actors.kv.errors import LeaseEnded, NotHeld
from raft_actors.kv.protocol.commands import Opcode, encode_put
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.leases import encode_enter, encode_fenced, encode_for_lease, encode_grant, encode_renew
from raft_actors.kv.protocol.requests import RENEWED_PER_TTL
from raft_actors.kv.protocol.results import decode_ended, decode_position, decode_version
from tests.simulation.group.checks import Violation
from tests.support.kv.waiters import entry

if TYPE_CHECKING:
    from tests.simulation.sim.client import ClientProcess

LIMITS: Final = Limits(lease_ttl_ms_min=1_000)
TTL_MS: Final = 1_000
"""The shortest TTL allowed here, since a simulation covers only about ten seconds."""
PAUSE_US: Final = (100_000, 1_000_000)
"""Before a client takes another lease."""
VALUE: Final = Encoded(b"\x01x")
CONTENDS: Final = 0.7
"""The share of leases that contend for the semaphore."""
GIVES_BACK: Final = 0.1
"""The probability that the holder ends its lease at a step."""


class LeaseHolder:
    """Holds one lease after another, most of them as a contender of the simulation's one semaphore."""

    def __init__(self, client: ClientProcess) -> None:
        self._client = client
        self._world = client.world
        self._lease_id = 0
        self._until_ms = 0
        self.is_in = False
        """Whether the holder was told that it has a permit."""
        self._later(*PAUSE_US)

    @property
    def is_sure(self) -> bool:
        """Whether the process is alive, and the lease is still valid by its own clock."""
        return self._client.alive and self._lease_id != 0 and self._client.clock.now_ms() < self._until_ms

    def _later(self, least_us: int, most_us: int) -> None:
        self._world.timeline.after(self._world.rng.randint(least_us, most_us), self._client, self._poll)

    def _poll(self) -> None:
        """Acquires, renews or ends a lease, and writes with it."""
        if self._client.resting:
            return  # as if it had died
        sent_ms = self._client.clock.now_ms()
        if not self._lease_id:
            if self._world.rng.random() < CONTENDS:
                permits = self._world.options.leased
                enter = encode_enter(entry("line", TTL_MS, permits=permits), limits=LIMITS)
                self._ask(OperationKind.URGENT, enter, partial(self._granted, sent_ms, True))
            else:
                grant = encode_grant(TTL_MS, b"", limits=LIMITS)
                self._ask(OperationKind.URGENT, grant, partial(self._granted, sent_ms, False))
            return
        if not self.is_sure:
            self._world.watch.count("lease lost by its holder's clock")
            self._give_up()
            return
        if self._world.rng.random() < GIVES_BACK:
            self._ask(OperationKind.URGENT, encode_for_lease(Opcode.END_LEASE, self._lease_id), lambda _: None)
            self._give_up()
            return
        self._ask(OperationKind.URGENT, encode_renew([self._lease_id]), partial(self._renewed, sent_ms, self._lease_id))
        key = f"held/{self._client.name}/{self._world.rng.randrange(3)}"
        put = encode_put(key, VALUE, lease_id=self._lease_id, limits=LIMITS)
        self._ask(OperationKind.COMMAND, put, partial(self._written, self._lease_id))
        if self.is_in:
            fenced = encode_fenced(self._lease_id, encode_put("fenced", VALUE, limits=LIMITS))
            self._ask(OperationKind.COMMAND, fenced, partial(self._written, self._lease_id))
        else:
            query = encode_for_lease(Opcode.STANDING, self._lease_id)
            self._ask(OperationKind.READ, query, partial(self._stands, self._lease_id))
        renewal_us = TTL_MS * 1000 // RENEWED_PER_TTL
        self._later(renewal_us // 2, renewal_us)

    def _ask(self, kind: OperationKind, command: bytes, on_result: partial[None]) -> None:
        """Sends the command, and calls `on_result` with its outcome."""
        deadline_ms = self._client.clock.now_ms() + TTL_MS
        self._client.begin_operation(Operation(kind, command, TTL_MS, deadline_ms, waiter=on_result))

    def _give_up(self) -> None:
        self._lease_id, self.is_in = 0, False
        self._later(*PAUSE_US)

    # -- answers ------------------------------------------------------------------------------------------------------

    def _granted(self, sent_ms: int, stands: bool, answer: Result) -> None:
        if isinstance(answer, OperationError):
            self._later(*PAUSE_US)
            return
        self._lease_id = decode_position(answer).lease_id if stands else decode_version(answer)
        self._until_ms = sent_ms + TTL_MS
        self._world.checks.leases.held(self._lease_id, self)
        if stands:
            self._stands(self._lease_id, answer)
        self._later(0, 0)

    def _stands(self, lease_id: int, answer: Result) -> None:
        """Handles the answer to a query for the holder's position in the semaphore's queue."""
        if isinstance(answer, OperationError) or lease_id != self._lease_id:
            return
        try:
            self.is_in = decode_position(answer).holds
        except LeaseEnded:
            return
        if self.is_in and self.is_sure:
            self._world.watch.count("permit of a line")
            self._world.checks.leases.entered(self._world.options.leased)

    def _renewed(self, sent_ms: int, lease_id: int, answer: Result) -> None:
        if isinstance(answer, OperationError) or lease_id != self._lease_id:
            return
        if decode_ended(answer):
            if self.is_sure:
                raise Violation("a holder knows first", f"{self._client.name} could not renew lease {lease_id}")
        elif self.is_sure:
            self._world.watch.count("lease renewed")
            self._until_ms = max(self._until_ms, sent_ms + TTL_MS)

    def _written(self, lease_id: int, answer: Result) -> None:
        """Checks that a write is rejected only if the holder knows that its lease is over."""
        if isinstance(answer, OperationError):
            return
        try:
            decode_version(answer)
        except LeaseEnded, NotHeld:
            if lease_id == self._lease_id and self.is_sure:
                raise Violation(
                    "a holder knows first", f"{self._client.name} could not write with lease {lease_id}"
                ) from None
