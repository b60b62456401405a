"""Wraps a simulated application's state machine, to report each applied command and expired lease to the checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from raft_actors.core.types import LogIndex
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.server.store_server import StoreServer
from raft_actors.protocol.application_messages import AskReadLease, ReadAnswer, ReadAt, ReadRequest
from raft_actors.protocol.client_messages import ANSWER, QUERY_ANSWER, decode_submit
from raft_actors.server.machine import BatchMachine, create_machine
from raft_actors.server.ports import LinkToPeer
from raft_actors.server.reads import Known
from raft_actors.simulation.member.server import Fail, Reply, ServerProcess

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember


class WatchedMachine:
    """The wrapper. It also records the index at which each command was first applied."""

    def __init__(self, settings: bytes, member: FaultyMember) -> None:
        self.machine = create_machine(member.world.make_machine, settings)
        self.ran_at: dict[bytes, int] = {}
        self.query = self.machine.query
        self._batched = BatchMachine(self.machine)
        self._index = 0
        self._member_id = member.member_id
        self._checks = member.world.checks
        self._has_model = member.world.options.contended
        self._is_judged = False
        """Whether this machine is the first to apply the present entry. The others must agree with it."""

    @property
    def next_due_ms(self) -> object:
        return getattr(self.machine, "next_due_ms", None)

    @property
    def write_count(self) -> int:
        """Only a store has 0, which asks its server for a preface."""
        return self.machine.write_count if isinstance(self.machine, KVMachine) else 1

    @property
    def size_bytes(self) -> object:
        return getattr(self.machine, "size_bytes", None)

    def begin_entry(self, index: int, stamp_ms: int) -> None:
        self._index = index
        before = self._lease_ids()
        self._batched.begin_entry(index, stamp_ms)
        self._is_judged = self._has_model and self._checks.primitives.begin_entry(index, stamp_ms, self.query)
        if before:
            self._checks.leases.timed_out(before - self._lease_ids(), self._member_id)

    def _lease_ids(self) -> set[int]:
        return {row.lease_id for row in self.machine._leases.rows()} if isinstance(self.machine, KVMachine) else set()

    def apply_batch(self, commands: Sequence[bytes]) -> list[bytes]:
        results = self._batched.apply_batch(commands)
        for command, result in zip(commands, results, strict=True):
            self.ran_at.setdefault(command, self._index)
            self._checks.ran(self._member_id, self, self._index, command, result)
        if self._is_judged:
            self._checks.primitives.ran(commands, results, self.query)
        return results

    def apply(self, index: int, command: bytes) -> bytes:
        raise AssertionError("the applier has a machine that takes batches")

    def snapshot(self) -> Iterator[bytes]:
        return self.machine.snapshot()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        self.machine.restore(chunks)


class CountingServer(StoreServer):
    """The real server, which also counts the rare ways in which it answers a read."""

    _ports: WatchedServer

    def _leased_index(self) -> LogIndex | None:
        if (index := super()._leased_index()) is not None:
            self._ports.member.world.count("read answered under a read lease")
        return index

    def _ask_read_index(self, on_read_index: Known) -> None:
        def answered(answer: ReadAnswer | None) -> None:
            if len(self._reads._under_way) > 1 and isinstance(answer, ReadAt):
                self._ports.member.world.count("read shared a round")
            on_read_index(answer)

        super()._ask_read_index(answered)


class WatchedServer(ServerProcess):
    """A server process with a wrapped state machine, whose answers and read leases go to the checks."""

    member: FaultyMember

    def __init__(self, member: FaultyMember) -> None:
        super().__init__(member, partial(WatchedMachine, member=member), member.world.options.applier, CountingServer)

    def receive(self, method: str, data: bytes, reply: Reply, fail: Fail) -> None:
        batch, codec = (decode_submit(data)[0].batch, ANSWER) if method == "submit" else (None, QUERY_ANSWER)

        def check_and_reply(answer: bytes) -> None:
            self._world.observer.client_answered(self.member.member_id, batch, codec.decode(answer))
            reply(answer)

        super().receive(method, data, check_and_reply, fail)

    async def connect(self) -> LinkToPeer:
        link = await super().connect()
        link.read = partial(self._read, link.read)
        return link

    def _read(self, send: Callable[[ReadRequest, Known], None], request: ReadRequest, ended: Known) -> None:
        applier, lease = self.applier, self.applier.read_lease

        def answered(answer: ReadAnswer | None) -> None:
            ended(answer)
            self._world.observer.read_lease_answered(self.member.member_id, applier, lease)

        send(request, answered if isinstance(request, AskReadLease) else ended)
