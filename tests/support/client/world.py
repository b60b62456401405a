"""A fake Raft group for tests of the client, without network, disk or real time.

`FakeGroup` has real appliers, which share one log that commits at once. `Rig` drives a `Batcher` against
the group with a manual clock. `FakeServers` connects a real, threaded client to the group.
"""

from __future__ import annotations

import os
import queue
import random
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, cast

from raft_actors.client.batcher import Batcher
from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import Operation, OperationKind, OperationReport, Result, ServerCall
from raft_actors.core.types import DirectoryId, MemberId, Term, WriteClass
from raft_actors.kv.testing.group import EPOCH, MemoryGroup, MemoryServers
from raft_actors.protocol.application_messages import LogFull, NotLeader, Overloaded, Provenance
from raft_actors.protocol.batches import Batch, ClientId, decode_batch
from raft_actors.protocol.client_messages import ANSWER, QUERY_ANSWER, decode_query, decode_submit, from_cluster
from raft_actors.protocol.codec import Codec
from raft_actors.server.applier import Applier
from raft_actors.server.machine import StateMachine
from raft_actors.server.proposals import Proposal
from raft_actors.server.settings import SessionLimits
from tests.support.server.builders import Journal


class FakeGroup(MemoryGroup):
    """A group with members 0, 1, ... Only the `leader` accepts writes."""

    def __init__(
        self,
        size: int = 3,
        *,
        machine: Callable[[], StateMachine] = Journal,
        sessions: SessionLimits | None = None,
    ) -> None:
        self._machine, self._sessions = machine, sessions or SessionLimits()
        super().__init__([machine() for _ in range(size)], self._sessions)
        self.leader: MemberId | None = MemberId(0)
        self.hints: dict[int, int | None] = {}
        """By member: a wrong leader hint that the member gives."""
        self.rejection: LogFull | Overloaded | None = None
        """If set, the leader's peer rejects proposals with this."""
        self.rejected_classes = set(WriteClass)
        self.caller_count = 0
        """What each success reports. 0 allows no spare repeats."""
        self.election_ms = 0
        self.batches: list[tuple[int, int]] = []
        """(member, number of commands or queries) of every call that was served."""

    def elect(self, leader: int | None) -> None:
        self.leader = None if leader is None else MemberId(leader)
        self.term = Term(self.term + 1)

    def save(self) -> bytes:
        """Returns a snapshot of the state machine and the sessions."""
        return b"".join(self.appliers[0].snapshot(Provenance(computed_by=DirectoryId(bytes(16)), agreed=None)))

    def restore_from(self, saved: bytes) -> None:
        """Starts a new generation from the saved snapshot, as a restore does."""
        self.cluster_id = os.urandom(16)
        self.machines = [self._machine() for _ in self.members]
        self.appliers = [Applier(made, self._sessions) for made in self.machines]
        for applier in self.appliers:
            applier.restore([memoryview(saved)])
            applier.attach(EPOCH)

    def serve(self, member_id: MemberId, method: str, data: bytes) -> bytes:
        served = super().serve(member_id, method, data)
        if not (self.caller_count or self.election_ms):
            return served
        codec: Codec[Any] = ANSWER if method == "submit" else QUERY_ANSWER
        return codec.encode(
            from_cluster(self.cluster_id, codec.decode(served), 0, 0, self.caller_count, self.election_ms)
        )

    def submit(self, member_id: MemberId, data: bytes) -> bytes:
        self.batches.append((member_id, decode_submit(data)[0].command_count))
        if member_id != self.leader:
            return ANSWER.encode(self._not_leader(member_id))
        return super().submit(member_id, data)

    def propose(self, applier: Applier, proposal: Proposal) -> None:
        if self.rejection is not None and proposal.write_class in self.rejected_classes:
            applier.proposal_rejected(proposal.number, self.rejection)
        else:
            super().propose(applier, proposal)

    def query(self, member_id: MemberId, data: bytes) -> bytes:
        request = decode_query(data)
        if request.consistency != "stale" and member_id != self.leader:
            answer = QUERY_ANSWER.encode(self._not_leader(member_id))
        else:
            answer = super().query(member_id, data)
        # recorded last, because a test that waits for this record writes next
        self.batches.append((member_id, len(request.requests)))
        return answer

    def _not_leader(self, member_id: int) -> NotLeader:
        named = self.hints.get(member_id, self.leader)
        return NotLeader(leader=None if named is None else MemberId(named))


@dataclass
class Rig:
    """A `Batcher` connected to a `FakeGroup`. `effect(call)` decides what happens to each call:

    - "deliver": delivered and answered.
    - "lose": not delivered, never answered.
    - "mute": delivered, never answered.
    - "fail": not delivered, and the call fails.
    - "break": delivered, but the call fails.
    - "reject": the call cannot be sent.
    - "hold": kept in `held` until `deliver_held`.
    """

    group: FakeGroup = field(default_factory=FakeGroup)
    limits: ClientLimits = field(default_factory=ClientLimits)
    effect: Callable[[ServerCall], str] = lambda call: "deliver"
    seed: int = 1
    now_ms: int = 0
    first_id: int = 1
    """Client ids count up from this number."""

    def __post_init__(self) -> None:
        self._ids = count(self.first_id)
        self.batcher = Batcher(self.limits, random.Random(self.seed), self._draw)
        self.batcher.set_members(self.group.members)
        self.calls: list[ServerCall] = []
        self.held: list[ServerCall] = []
        self.outcomes: dict[int, tuple[Result, OperationReport]] = {}
        self.direct_count = 0
        self._numbers = 0

    def _draw(self) -> ClientId:
        return ClientId(next(self._ids).to_bytes(16, "big"))

    def submit(
        self, command: bytes = b"x", timeout_ms: int = 5_000, keys: Collection[str] = (), *, is_exempt: bool = False
    ) -> int:
        return self._begin(OperationKind.COMMAND, command, timeout_ms, keys=keys, is_exempt=is_exempt)

    def submit_directly(self, command: bytes, timeout_ms: int, *, is_revoked: bool, keys: Collection[str] = ()) -> int:
        """Submits on the fast path. With `is_revoked`, the batcher takes the attempt over before it is answered."""
        self._numbers += 1
        operation = Operation(OperationKind.COMMAND, command, timeout_ms, self.now_ms + timeout_ms, self._numbers)
        operation.keys = keys
        fast_path = self.batcher.open_fast_path(self.now_ms)
        if fast_path is None or (attempt := fast_path.take(operation)) is None:
            self.batcher.begin([operation])
            return self._numbers
        attempt.try_acquire()
        self.direct_count += 1
        data = fast_path.encode(attempt, min(timeout_ms, self.limits.call_ms))
        answer = None if is_revoked else self.group.submit(attempt.member_id, data)
        ended = answer and fast_path.give_back(attempt, answer)
        self.batcher.revoke(fast_path)
        if ended:
            self.outcomes[self._numbers] = ended.results[operation], ended.report
            return self._numbers
        call = self.batcher._calls[attempt.call_number or 0]
        assert call.data == data, "the batcher takes over another call than the caller has made"
        if is_revoked:
            self.carry(call, self.effect(call))
        else:
            self.batcher.answered(call.number, answer, self.now_ms)
        return self._numbers

    def read(self, request: bytes = b"?", timeout_ms: int = 5_000) -> int:
        return self._begin(OperationKind.READ, request, timeout_ms)

    def stale(self, request: bytes = b"?", timeout_ms: int = 5_000) -> int:
        return self._begin(OperationKind.STALE, request, timeout_ms)

    def _begin(self, kind: OperationKind, request: bytes, timeout_ms: int, **fields: Any) -> int:
        self._numbers += 1
        self.batcher.begin([Operation(kind, request, timeout_ms, self.now_ms + timeout_ms, self._numbers, **fields)])
        return self._numbers

    def pump(self) -> None:
        """Processes calls until the batcher has no more, without advancing the clock."""
        self.batcher.tick(self.now_ms)
        while calls := self.batcher.next_calls(self.now_ms):
            for call in calls:
                self.calls.append(call)
                self.carry(call, self.effect(call))
            self.batcher.tick(self.now_ms)  # as the sender thread does after every answer
        for ended in self.batcher.take_ended():
            for operation, result in ended.results.items():
                number = operation.waiter
                assert number not in self.outcomes, f"operation {number} ended twice"
                self.outcomes[number] = result, ended.report

    def carry(self, call: ServerCall, effect: str) -> None:
        match effect:
            case "deliver":
                self.batcher.answered(call.number, self._serve(call), self.now_ms)
            case "mute":
                self._serve(call)
            case "break":
                self._serve(call)
                self.batcher.answered(call.number, None, self.now_ms)
            case "fail":
                self.batcher.answered(call.number, None, self.now_ms)
            case "reject":
                self.batcher.not_sent(call.number, self.now_ms)
            case "hold":
                self.held.append(call)
            case _:
                assert effect == "lose", effect

    def _serve(self, call: ServerCall) -> bytes:
        return self.group.serve(call.member_id, call.kind.method, call.data)

    def deliver_held(self) -> None:
        """Delivers and answers the held calls."""
        held, self.held = self.held, []
        for call in held:
            self.carry(call, "deliver")
        self.pump()

    def pass_time(self, ms: int) -> None:
        """Advances the clock, and stops at each tick that the batcher asks for."""
        until_ms = self.now_ms + ms
        self.pump()
        while self.now_ms < until_ms:
            tick_ms = self.batcher.next_tick_ms(self.now_ms)
            assert tick_ms is None or tick_ms > self.now_ms, "the batcher asks to be called again and again"
            self.now_ms = until_ms if tick_ms is None else min(until_ms, tick_ms)
            self.pump()

    def result(self, number: int) -> Any:
        return self.outcomes[number][0]

    def report(self, number: int) -> OperationReport:
        return self.outcomes[number][1]

    def connected(self) -> Rig:
        """Opens the session and finds the leader with a first write. Returns this rig."""
        number = self.submit(b"first")
        self.pass_time(1_000)
        assert isinstance(self.result(number), bytes)
        self.calls.clear()
        self.group.batches.clear()
        return self


class FakeServers(MemoryServers):
    """`Servers` for a `FakeGroup`.

    Calls are answered at once, or at `release` if `holding`, or never if not `answering`.
    """

    group: FakeGroup

    def __init__(self, group: FakeGroup | None = None) -> None:
        super().__init__(group or FakeGroup())
        self.answering = True
        self.holding = False
        self.closed = False
        self.refresh_requested = threading.Event()
        self._held: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()

    def on_change(self, changed: Callable[[], None]) -> None:
        self.changed = changed

    def request_refresh(self) -> None:
        self.refresh_requested.set()

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        serve = partial(super().begin, member_id, method, data, done)
        if self.holding:
            self._held.put(serve)
        elif self.answering:
            serve()
        return True

    def release(self) -> None:
        """Waits for a held call, and answers it."""
        self._held.get(timeout=30.0)()

    def wait_for_held(self) -> None:
        deadline_s = time.monotonic() + 30.0
        while self._held.empty():
            assert time.monotonic() < deadline_s, "no call came"
            time.sleep(0.001)

    def release_all(self) -> None:
        """Stops holding, and answers all held calls, including any retries."""
        self.holding = False
        while not self._held.empty():
            self.release()

    def handles(self, timeout_s: float) -> list[Any]:
        return [f"handle {member_id}" for member_id in self.group.members]

    def close(self) -> None:
        self.closed = True


def applied(rig: Rig) -> list[bytes]:
    """Returns the applied commands, and asserts that all members agree."""
    journals = cast(list[Journal], rig.group.machines)
    assert all(journal.commands == journals[0].commands for journal in journals)
    return journals[0].commands


def attempt_at(call: ServerCall) -> tuple[int, Batch]:
    """The attempt's number, and the batch that it carries."""
    attempt, _ = decode_submit(call.data)
    return attempt.key[2], decode_batch(attempt.batch)


def submits(rig: Rig) -> list[ServerCall]:
    return [call for call in rig.calls if call.kind is OperationKind.COMMAND]
