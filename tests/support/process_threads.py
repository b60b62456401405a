"""Ends the threads that the product keeps for as long as its process lives, so that none outlives a test."""

from __future__ import annotations

import os

from raft_actors.kv.durable_actors.calls import watchdog
from raft_actors.kv.durable_actors.commit import live
from raft_actors.serve import blocking
from tests.support.kv.waiters import until


def end_the_loop_of_blocking_calls() -> None:
    if blocking._loop.cache_info().currsize:
        loop = blocking._loop(os.getpid())
        blocking.run_blocking(loop.shutdown_default_executor())
        blocking._loop.cache_clear()
        loop.call_soon_threadsafe(loop.stop)
        until(lambda: not loop.is_running())
        loop.close()


def end_durable_objects() -> None:
    """For objects of a store that is not a test store, and so does not end its objects."""
    for each in list(live._BY_ID.values()):
        each.timers.close()
        each.discard()
    watchdog.check_now()
