"""Cleans the Ray cluster for `assert_survives_crashes`, so that no run is disturbed by an earlier one.

Each run of the user's scenario is a Ray job. After a run, `clear_job` kills the job's detached actors, waits until all
its actors are dead, and removes its placement groups. Before a test, `remove_abandoned_stores` deletes the stores of
earlier tests whose process was killed.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final

import ray

from raft_actors.addons.durable_actors.process import actor_internals, placement_groups
from raft_actors.backends import CRASH_TEST_PREFIX, monitor_name
from raft_actors.errors import ConfigError, RaftActorsError, Timeout
from raft_actors.kv.lifecycle import shutdown
from raft_actors.network import ray_internals
from raft_actors.network.actors import actor_names, head_timeout
from raft_actors.network.head import ask_head
from raft_actors.network.names import keeper_name

CLEAN_UP_S: Final = 60.0


def clear_job(job_id: str) -> None:
    """For a job whose driver has exited. Returns when none of its actors can write to the store any more."""
    deadline_s = time.monotonic() + CLEAN_UP_S
    with head_timeout():
        while living := [x for x, is_detached in actor_internals.actors_of_job(job_id).items() if _end(x, is_detached)]:
            if time.monotonic() > deadline_s:
                raise Timeout(f"Ray has not ended the actors {living} of the crash test: see `ray status`")
            time.sleep(0.02)
        for group_id, row in ask_head(ray.util.placement_group_table).items():
            if group_id.endswith(job_id) and row["state"] != "REMOVED":  # the id ends with the id of the creator's job
                placement_groups.remove(group_id)


def _end(actor_id: str, is_detached: bool) -> bool:
    """Kills the actor if it is detached, because Ray ends only the others. Returns whether the actor was alive."""
    if (row := ray_internals.actor_row(actor_id)) is None or row.state == "DEAD":
        return False
    if is_detached and not row.name:
        raise ConfigError(
            f"the scenario has left the detached actor {actor_id} running, and Ray lets no other job end an actor "
            "without a name: give that actor a name"
        )
    if is_detached:
        with contextlib.suppress(ValueError):  # it has just ended
            ray.kill(ask_head(lambda: ray.get_actor(row.name, row.namespace)))
    return True


def remove_abandoned_stores() -> None:
    """A test's monitor is created before its store, and dies with the test's process. The store does not."""
    with head_timeout():
        names = set(actor_names())
    for store in {part for name in names for part in name.split(":") if part.startswith(CRASH_TEST_PREFIX)}:
        if keeper_name(store) in names and monitor_name(store) not in names:
            with contextlib.suppress(RaftActorsError):  # another test may be removing it
                shutdown(store, delete_data=True)
