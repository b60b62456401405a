"""A store in this process's memory, which stands in for one on Ray (kv/stand_ins.py)."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, cast

from raft_actors.client.sender import GroupClient
from raft_actors.common.checks import checked, typed
from raft_actors.common.clock import monotonic_ms
from raft_actors.common.process import repeating
from raft_actors.core.entries import Command
from raft_actors.kv import stand_ins
from raft_actors.kv.client import Client
from raft_actors.kv.config import Config, Limits
from raft_actors.kv.protocol.commands import encode_skip
from raft_actors.kv.recipes.lease import unsettled_leases
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.testing.clock import ManualClock
from raft_actors.kv.testing.group import NO_DEADLINE_MS, MemoryGroup, MemoryServers
from raft_actors.kv.testing.limits import AdoptedLimits
from raft_actors.network.names import check_group
from raft_actors.protocol.batches import join_batches, raw_batch

EXPIRE_S: Final = 0.25
"""Real seconds between checks for idle watchers. They need regular answers, or they conclude that the store is silent.
"""


@typed
@checked()
@contextlib.contextmanager
def memory_store(
    name: str = "default", *, config: Config | None = None, clock: ManualClock | None = None, any_name: bool = False
) -> Iterator[Client]:
    """Provides an empty store in this process, without Ray or a disk: `with memory_store("jobs") as store:`.

    During the block, `kv.connect(name)` and `kv.start(name)` return clients of this store in every thread, and
    `kv.shutdown(name)` does nothing. A call that needs members or files, such as `kv.status(name)`, raises
    `ConfigError`. Other processes cannot reach the store. The store's clients and durable objects end with the block:
    their later calls raise, and never reach another store of the same name.

    `kv.start` rejects invalid options, as on Ray. It ignores valid paths, placement, member counts and timeouts, and
    the client's `began` is "running". So nothing is written to a `storage_path`, and `flush()` returns at once. The
    store has one member, which never fails.

    Args:
        name: The store's name.
        config: The store's limits and session settings. Defaults to `Config()`, with the limits that a
            `kv.start` passes, from that call on. A start with other limits than these raises `ConfigError`.
        clock: The store's clock. Defaults to a new `ManualClock`. Several stores may share one clock.
        any_name: Whether clients find this store under any name, except the names of other in-memory stores.

    Raises:
        ConfigError: The name is invalid, another in-memory store has this name, or both stores have `any_name`.
    """
    clock = clock or ManualClock()
    store = _MemoryStore(check_group(name), config or Config(), clock)
    with store.running(), clock._driving(store), stand_ins.installed(store, any_name=any_name), Client(name) as client:
        client.began = "created"
        yield client


class _MemoryStore(MemoryServers):
    """The servers of a store of one member, as a `StandIn`."""

    def __init__(self, name: str, config: Config, clock: ManualClock) -> None:
        self._adopted = adopted = AdoptedLimits(replace(config.raft), config.sessions, config.limits)
        super().__init__(MemoryGroup([KVMachine(config.limits)], config.sessions, make_applier=adopted.make_applier))
        self.name = name
        self.limits = cast("Limits", adopted.limits)
        self.renewer = clock._renewer
        self.alarms = clock._alarms
        self._clock = clock
        # Versions begin as high as a real store's, so that no test comes to rely on 1, 2, 3.
        skip = encode_skip(time.time_ns() // 1000, from_a_state=False)
        self.group.append(Command(data=join_batches([raw_batch([skip])])))

    def time_of_day_ms(self) -> int:
        return self._clock._began_ms + self._clock._now_ms

    def make_client(self) -> GroupClient:
        return GroupClient(self.name, self)

    def adopt(self, config: Config) -> None:
        with self.lock:
            self._adopted.adopt(config.raft, config.sessions, config.limits)

    def applied(self) -> None:
        with self.lock:
            self.group.apply_due()
            super().applied()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Answers idle watchers during the block. Afterwards ends all leases and watches of its clients."""
        name = f"raft-memory-{self.name}"
        try:
            with repeating(lambda: self.expire(monotonic_ms()), every_s=EXPIRE_S, thread_name=name):
                yield
        finally:
            for lease in unsettled_leases():
                if lease.renewer is self.renewer and lease.leases.group == self.name:
                    lease.cut_off()
            self.expire(NO_DEADLINE_MS)  # the watch hub's thread then notices the end at once
