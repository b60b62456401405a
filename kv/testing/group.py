"""An in-process replacement for a Raft group, on which `testing.memory_store` is built.

`MemoryGroup` runs the real state machine and client sessions (`Applier`), but commits each entry at once,
without Raft, Ray or a disk. `MemoryServers` lets the real client call it.

For example, a `put` arrives at `MemoryServers.begin`, in the client's sender thread. `MemoryGroup.submit` gives the
batch to the member's applier, wraps the applier's proposal in a log entry, and applies that entry on every applier. The
applier's answer reaches the client before `begin` returns.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raft_actors.client.route import Servers
from raft_actors.common.clock import monotonic_ms
from raft_actors.core.entries import Command, Entry, Noop, Payload
from raft_actors.core.types import EntryId, LogIndex, MemberId, Term
from raft_actors.kv.server.change_log import Watched, Watchers
from raft_actors.kv.server.machine import KVMachine
from raft_actors.protocol.application_messages import Apply, Epoch
from raft_actors.protocol.client_messages import (
    ANSWER,
    QUERY_ANSWER,
    QueryDone,
    decode_query,
    decode_submit,
    from_cluster,
)
from raft_actors.protocol.codec import join_fragments
from raft_actors.server.applier import Applier
from raft_actors.server.machine import StateMachine
from raft_actors.server.proposals import Proposal
from raft_actors.server.settings import HostLimits, SessionLimits, Ticket

EPOCH: Final = Epoch(bytes(16))
"""Identifies an applier's attachment to its peer. These appliers attach only once, so one value serves them all."""
NO_DEADLINE_MS: Final = 2**62
"""An applier answers before its call returns, so no caller needs a deadline."""
WATCHERS_MAX: Final = 4
"""A process has one call of its watches in flight."""


class MemoryGroup:
    """A group with one member per state machine. Any member can append, and all apply at once. Not thread-safe."""

    def __init__(
        self,
        machines: Sequence[StateMachine],
        sessions: SessionLimits,
        limits: HostLimits | None = None,
        make_applier: Callable[..., Applier] = Applier,
    ) -> None:
        self.members = tuple(map(MemberId, range(len(machines))))
        self.machines = list(machines)
        self.appliers = [make_applier(machine, sessions, limits) for machine in machines]
        for applier in self.appliers:
            applier.attach(EPOCH)
        self.cluster_id = os.urandom(16)
        self.term = Term(1)
        self.stamp_ms = 0
        """Log time: the stamp of the next entry."""
        self._tickets = map(Ticket, itertools.count(1))
        """A *ticket* is the number by which an applier matches an answer to its call."""

    @property
    def index(self) -> LogIndex:
        """The index of the last entry."""
        return self.appliers[0].applied_index

    def serve(self, member_id: MemberId, method: str, data: bytes) -> bytes:
        """Answers a client's call of "submit" or "query"."""
        return self.submit(member_id, data) if method == "submit" else self.query(member_id, data)

    def submit(self, member_id: MemberId, data: bytes) -> bytes:
        applier = self.appliers[member_id]
        applier.submit(next(self._tickets), decode_submit(data)[0], NO_DEADLINE_MS)
        while (proposal := applier.next_proposal()) is not None:
            self.propose(applier, proposal)
        [(_, answer)] = applier.take_answers()[0]  # the answers to writes, each with its ticket
        return ANSWER.encode(from_cluster(self.cluster_id, answer))

    def query(self, member_id: MemberId, data: bytes) -> bytes:
        applier, query = self.appliers[member_id], decode_query(data)
        if query.flush_index is not None:  # `store.flush()` succeeds at once, because there is no archive
            results = join_fragments([b""] * len(query.requests))
            flushed = QueryDone(results=results, failed=(), applied_index=self.index, cluster_id=self.cluster_id)
            return QUERY_ANSWER.encode(flushed)
        applier.read(next(self._tickets), query.requests, self.index, NO_DEADLINE_MS)
        [(_, answer)] = applier.take_answers()[1]  # the answers to reads
        return QUERY_ANSWER.encode(from_cluster(self.cluster_id, answer))

    def propose(self, applier: Applier, proposal: Proposal) -> None:
        self.append(Command(data=proposal.data), {applier: proposal.number})

    def append(self, payload: Payload, proposed_by: dict[Applier, int] | None = None) -> None:
        """Commits one entry. `proposed_by`: the applier that waits for it, with the number of its proposal."""
        index = LogIndex(self.index + 1)
        entry = Entry(id=EntryId(self.term, index), payload=payload, stamp_ms=self.stamp_ms)
        for applier in self.appliers:
            proposals = {index: proposed_by[applier]} if proposed_by and applier in proposed_by else {}
            applier.apply(Apply(epoch=EPOCH, first_index=index, entries=(entry,), proposals=proposals))

    def apply_due(self) -> None:
        """Appends empty entries while the machine has work that is due, as a leader does."""
        while (due_ms := self.appliers[0].next_due_ms()) is not None and due_ms <= self.stamp_ms:
            self.append(Noop())


class MemoryServers(Servers):
    """The `Servers` of a `MemoryGroup`, which answer in the calling thread. Thread-safe."""

    def __init__(self, group: MemoryGroup) -> None:
        self.group = group
        self.lock = threading.RLock()
        """Guards the group and the watchers: a server does one thing at a time."""
        self.watchers = {
            member_id: Watchers(partial(self._watched, member_id), self._confirm, WATCHERS_MAX)
            for member_id in group.members
        }

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        """Serves a client's call, and passes the answer to `done`: at once, or for a watch when there is news."""
        with self.lock:
            if method == "watch":
                self.watchers[member_id].watch(data, monotonic_ms(), done)
                return True
            answer = self.group.serve(member_id, method, data)
            self.applied()
        done(answer)
        return True

    def applied(self) -> None:
        """Answers the watchers that the last entries concern."""
        with self.lock:
            for watchers in self.watchers.values():
                watchers.applied()

    def expire(self, now_ms: int) -> None:
        """Answers the watchers that have waited for `HOLD_MS` on the monotonic clock."""
        with self.lock:
            for watchers in self.watchers.values():
                watchers.expire(now_ms)

    def _watched(self, member_id: MemberId) -> Watched:
        machine = self.group.machines[member_id]
        assert isinstance(machine, KVMachine), "only a store is watched"
        return machine.watched()

    def _confirm(self, done: Callable[[bool], None]) -> None:
        """Confirms leadership for a watch, which always succeeds here."""
        done(True)

    def members(self) -> tuple[MemberId, ...]:
        return self.group.members
