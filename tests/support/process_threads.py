"""Ends the threads that the product keeps for as long as its process lives, so that none outlives a test."""

from __future__ import annotations

import os

from raft_actors.client import remote_recorder
from raft_actors.kv.durable_actors.calls import watchdog
from raft_actors.kv.durable_actors.commit import live
from raft_actors.kv.durable_actors.hosts import kept_arguments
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


def end_recorders() -> None:
    for recorder in list(remote_recorder._RECORDERS):
        if not recorder.closed:
            recorder.close()


def end_durable_objects() -> None:
    """For objects of a store that is not a test store, and so does not end its objects."""
    for each in list(live._BY_ID.values()):
        each.timers.close()
        each.discard()
    watchdog.check_now()


def release_kept_arguments() -> None:
    """The thread otherwise runs until the garbage collector has freed the actors' handles, which may take long."""
    with kept_arguments._LOCK:
        for actor_id, kept in kept_arguments._KEPT.items():
            kept_arguments._KEPT[actor_id] = kept._replace(connection="a connection that has ended")
