"""Ends the threads that the product keeps for as long as its process lives, so that none outlives a test.

An add-on is imported only where it is ended, so that a test of the store does not wait for that import.
"""

from __future__ import annotations

import asyncio
import os
import sys

from raft_actors.network import disconnecting
from tests.support.kv.waiters import until


def end_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Ends a loop that runs forever in another thread, with its tasks and its executor."""

    async def end_the_work() -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await loop.shutdown_default_executor()

    asyncio.run_coroutine_threadsafe(end_the_work(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    until(lambda: not loop.is_running())
    loop.close()


def end_the_loop_of_blocking_calls() -> None:
    from raft_actors.addons.serve import blocking

    if blocking._loop.cache_info().currsize:
        loop = blocking._loop(os.getpid())
        blocking._loop.cache_clear()
        end_loop(loop)


def end_durable_objects() -> None:
    """For objects of a store that is not a test store, and so does not end its objects."""
    from raft_actors.addons.durable_actors.calls import watchdog
    from raft_actors.addons.durable_actors.commit import live

    for each in list(live._BY_ID.values()):
        each.timers.close()
        each.discard()
    watchdog.check_now()


def end_the_routes_to_entities() -> None:
    """A process keeps one client for each collection that it has called."""
    from raft_actors.addons.durable_actors.entities.caller import handles

    while handles._ROUTES:
        _, (_, route) = handles._ROUTES.popitem()
        if "store" in vars(route):  # else the route has never connected
            route.store.close()


def end_the_drivers_threads() -> None:
    """For the end of a file of tests on Ray, which is like the end of a program."""
    if "raft_actors.addons.durable_actors" in sys.modules:
        end_durable_objects()
        end_the_routes_to_entities()
    if "raft_actors.addons.serve" in sys.modules:
        end_the_loop_of_blocking_calls()
    disconnecting.run_hooks()
