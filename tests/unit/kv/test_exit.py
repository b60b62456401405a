"""When a client closes or its process exits, waiting calls raise `ClientClosed`, and unused leases are released.

The tests run this same file as a child process (`main`, `exit_with_a_lease`), and check what it prints.
"""

from __future__ import annotations

import asyncio
import atexit
import inspect
import math
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

WAITS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("held", timeout_s=math.inf).acquire(),
    "barrier": lambda store: store.barrier("alone", parties=9).wait(timeout_s=math.inf),
    "election": lambda store: store.election("held").run(print),
    "claim": lambda store: store.queue("empty").claim(timeout_s=math.inf),
    "get": lambda store: store.queue("empty").get(),
    "put": lambda store: store.queue("full", 1).put(2),
    "wait_for": lambda store: store.wait_for("never", timeout_s=math.inf),
    "observe": lambda store: after_the_first(store.election("empty").observe()),
}


def after_the_first(leaders: Any) -> Any:
    async def awaited() -> None:
        await anext(leaders)
        await anext(leaders)

    return awaited() if inspect.isasyncgen(leaders) else (next(leaders), next(leaders))


@pytest.mark.long
@pytest.mark.parametrize("end", ["exit", "close"])
def test_each_waiter_gets_client_closed(end: str) -> None:
    command = [sys.executable, "-m", "tests.unit.kv.test_exit", end]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=True)
    expected = [f"{api} {wait}: ClientClosed" for api in ("aio", "blocking") for wait in WAITS]
    assert sorted(done.stdout.splitlines()) == sorted(expected)


@pytest.mark.long
def test_an_exit_releases_leases_whichever_name_was_imported_first() -> None:
    command = [sys.executable, "-m", "tests.unit.kv.test_exit", "lease"]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["1", "0"]


def exit_with_a_lease() -> None:
    """Prints the number of the store's leases, before and after our exit hooks."""

    def print_count() -> None:
        machine = servers.group.machines[MemberId(0)]
        assert isinstance(machine, KVMachine)
        print(machine.gauges()["leases"])

    atexit.register(print_count)

    from raft_actors import kv

    assert kv.types.Lease, "this loads the leases before the client"
    from raft_actors.client.sender import GroupClient
    from raft_actors.core.types import MemberId
    from raft_actors.kv.server.machine import KVMachine
    from tests.support.kv.watched import WatchedServers

    servers = WatchedServers()
    caller = GroupClient("test", servers)  # a worker that exits has left Ray, and cannot make a second one
    lease = kv.Client("test", make_client=lambda: caller).lease(ttl_s=600)
    atexit.register(id, lease)  # keeps it from the garbage collector
    print_count()


def main(end: str) -> None:
    threads: list[threading.Thread] = []
    atexit.register(lambda: [thread.join(20) for thread in threads])  # registered first, so it runs after our hooks

    from raft_actors import kv
    from raft_actors.client.sender import GroupClient
    from raft_actors.kv.recipes.watch_hub import hub_of
    from tests.support.kv.waiters import LONG_S, enter, until
    from tests.support.kv.watched import WatchedServers

    servers = WatchedServers()
    store = kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers))
    holder = kv.Client("holder", make_client=lambda: GroupClient("holder", servers))
    enter(holder, "held", 600_000)  # no exit hook releases this one
    store.queue("full", 1).put(1)

    async def awaited(wait: str) -> None:
        await WAITS[wait](store.aio)

    def run(api: str, wait: str) -> None:
        try:
            asyncio.run(awaited(wait)) if api == "aio" else WAITS[wait](store)
        except BaseException as failure:
            sys.stdout.write(f"{api} {wait}: {type(failure).__name__}\n")

    for api in ("aio", "blocking"):
        threads += [threading.Thread(target=run, args=(api, wait), daemon=True) for wait in WAITS]
    for thread in threads:
        thread.start()
    until(lambda: len(hub_of(store._calls.shared.get())._inboxes) == len(threads))
    if end == "close":
        store.close()
        for thread in threads:
            thread.join(20)


if __name__ == "__main__":
    exit_with_a_lease() if sys.argv[1] == "lease" else main(sys.argv[1])
