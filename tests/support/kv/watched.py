"""A group without a network whose servers can be watched.

Here:   `WatchedServers`.
Never:  assertions.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

from raft_actors.clock import monotonic_ms
from raft_actors.core.types import MemberId
from raft_actors.kv.config import Limits
from raft_actors.kv.server.change_log import Watched, Watchers
from raft_actors.kv.server.machine import KVMachine
from tests.support.client.world import FakeGroup, FakeServers


class WatchedServers(FakeServers):
    """Each member answers watchers from its own machine. The time for which they wait passes with `pass_time`."""

    def __init__(self) -> None:
        super().__init__(FakeGroup(machine=lambda: KVMachine(Limits())))
        self._turn = threading.RLock()
        self.watchers = {
            member: Watchers(partial(self._state, member), self._confirm, 4) for member in self.group.members
        }
        self.asked: list[int] = []
        """Members that were asked by a watcher."""
        self._silent: set[int] = set()

    def _state(self, member: MemberId) -> Watched:
        machine = self.group.machines[member]
        assert isinstance(machine, KVMachine)
        return machine.watched()

    def _confirm(self, done: Callable[[bool], None]) -> None:
        done(self.group.leader is not None)

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        if method == "watch":
            with self._turn:
                self.asked.append(member_id)
                if member_id not in self._silent:
                    self.watchers[member_id].watch(data, monotonic_ms(), done)
            return True
        with self._turn:  # as in a server, which does one thing at a time
            began = super().begin(member_id, method, data, done)
            self.tell()
        return began

    def silence(self, *members: int) -> None:
        """These answer no watcher from now on, also none who waits; all others do."""
        with self._turn:
            self._silent = set(members)
            for member in members:
                self.watchers[MemberId(member)]._waiting.clear()

    def tell(self) -> None:
        """Entries may have been applied."""
        with self._turn:
            for watchers in self.watchers.values():
                watchers.applied()

    def pass_time(self) -> None:
        """Those who wait hear that nothing happened."""
        with self._turn:
            for watchers in self.watchers.values():
                watchers.expire(1 << 60)
