"""Helpers for tests of blocking calls such as locks: add and count contenders, restore the store, poll a condition."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from raft_actors import kv
from raft_actors.core.entries import Command
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol import lease_requests
from raft_actors.kv.protocol.commands import PAUSE_MS, encode_skip
from raft_actors.kv.protocol.leases import ContenderRole, Enter
from raft_actors.kv.protocol.names import Declared
from raft_actors.kv.protocol.results import WaitPosition
from raft_actors.kv.server.machine import KVMachine
from raft_actors.protocol.batches import join_batches, raw_batch
from tests.support.client.world import FakeGroup
from tests.support.kv.watched import WatchedServers

LONG_S = 10.0


def contender_count(store: kv.Client) -> int:
    """Returns the number of holders and waiters under all names."""
    return len(store._calls.wait(store._requests.contenders("", None)))


def entry(name: str, ttl_ms: int = 15_000, holder: bytes = b"", *, waits: bool = True, **settings: int) -> Enter:
    """Builds the `Enter` command for a lock; with `permits` for a semaphore, with `parties` for a barrier."""
    role = ContenderRole.PARTY if "parties" in settings else ContenderRole.PERMIT if settings else ContenderRole.LOCK
    return Enter(role, name.encode(), Declared(settings, is_first_use=bool(settings)), ttl_ms, waits, holder)


def enter(store: kv.Client, name: str, ttl_ms: int = 15_000, **settings: int) -> WaitPosition:
    """Adds a contender that no thread waits for or renews, like that of a process that has died."""
    position = store._calls.wait(
        lease_requests.enter(store._requests.limits, entry(name, ttl_ms, b"", waits=True, **settings))
    )
    assert position is not None
    return position


def restore(servers: WatchedServers, saved: bytes, pause_ms: int = PAUSE_MS) -> None:
    """The store continues from this state, as after a restore of a backup."""
    with servers.lock:
        servers.group.restore_from(saved)
        for machine in servers.group.machines:
            machine.begin_entry(servers.group.index, servers.group.stamp_ms)
            machine.apply(servers.group.index, encode_skip(10**15, from_a_state=True, pause_ms=pause_ms))


def recreate(servers: WatchedServers) -> None:
    """The store is deleted, and an empty one is started under its name."""
    with servers.lock:
        group = FakeGroup(machine=lambda: KVMachine(Limits()))
        group.append(Command(data=join_batches([raw_batch([encode_skip(2 * 10**15, from_a_state=False)])])))
        servers.group.restore_from(group.save())


def until(holds: Callable[[], bool], within_s: float = LONG_S, poll_s: float = 0.001) -> None:
    deadline_s = time.monotonic() + within_s
    while not holds():
        assert time.monotonic() < deadline_s
        time.sleep(poll_s)


@contextmanager
def meanwhile(after_s: float, action: Callable[..., object], *arguments: object) -> Iterator[None]:
    """Another thread runs the action `after_s` into the block, whose end waits for it.

    A watcher may see a write before its writer has the answer. A test that has seen it must not yet close the client.
    """

    def run() -> None:
        time.sleep(after_s)
        action(*arguments)

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(run)
        yield
        done.result()
