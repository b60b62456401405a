"""Fake servers that support watches, for client tests without a network."""

from __future__ import annotations

from collections.abc import Callable

from raft_actors.core.types import MemberId
from raft_actors.kv.config import Limits
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.testing.group import NO_DEADLINE_MS, MemoryServers
from tests.support.client.world import FakeGroup, FakeServers


class WatchedServers(FakeServers):
    """Each member answers watch requests from its own state machine. Requests time out only at `pass_time`."""

    def __init__(self) -> None:
        super().__init__(FakeGroup(machine=lambda: KVMachine(Limits())))
        self.asked: list[int] = []
        """Members that were asked by a watcher."""
        self._silent: set[int] = set()

    def _confirm(self, done: Callable[[bool], None]) -> None:
        done(self.group.leader is not None)

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        with self.lock:
            if method != "watch":
                return super().begin(member_id, method, data, done)
            self.asked.append(member_id)
            return member_id in self._silent or MemoryServers.begin(self, member_id, method, data, done)

    def silence(self, *members: int) -> None:
        """Makes exactly these members ignore watch requests, including pending ones."""
        with self.lock:
            self._silent = set(members)
            for member in members:
                self.watchers[MemberId(member)]._waiting.clear()

    def pass_time(self) -> None:
        """Times out all pending watch requests, which return no events."""
        self.expire(NO_DEADLINE_MS)
