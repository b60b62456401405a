"""Finds out whether Ray's memory monitor is killing an actor of ours (docs/internals/adr/0052).

Never:  a task or a call to an actor. Only Ray's head is asked, because any process on the node may be the next victim.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.network.actors import find_actor
from raft_actors.network.head import ask_head

RECENT_S: Final = 60.0
"""Seconds for which a kill is still reported after the actor has restarted."""
PROCESSES_MAX: Final = 3
"""How many of an actor's last processes are examined."""
CURE: Final = (
    "reduce the memory of the other tasks and actors on that node (declare their memory=, so that Ray runs fewer of "
    "them there), or use placement to run the members on nodes without such work"
)


def memory_kill(name: str) -> str | None:
    """Returns a phrase such as "was killed by ..." if the memory monitor has recently killed the actor with this name.

    Returns None otherwise, and if this version of Ray does not report why a process ended.
    """
    with suppress(RayError, AttributeError):
        if (actor := find_actor(name)) is not None and (address := ask_head(lambda: _killed_on(actor))):
            return (
                f"was killed by Ray's memory monitor, which kills restartable actors first, however small, because "
                f"node {address} is short of memory: {CURE}"
            )
    return None


def _killed_on(actor: Any) -> str | None:
    """Returns the address of the node on which the monitor killed one of the actor's last processes."""
    rows = ray._private.state
    tables = rows.state._connect_and_get_accessor()
    if (data := tables.get_actor_info(actor._actor_id)) is None:
        return None
    row = rows.gcs_pb2.ActorTableData.FromString(data)
    is_alive = row.state == rows.gcs_pb2.ActorTableData.ALIVE
    processes = [*getattr(row, "previous_incarnations", ()), *(() if is_alive else (row.address,))]
    worker_ids = list(dict.fromkeys(process.worker_id for process in processes if process.worker_id))
    for age, worker_id in enumerate(reversed(worker_ids[-PROCESSES_MAX:])):
        if (data := tables.get_worker_info(ray.WorkerID(worker_id))) is None:
            continue
        worker = rows.gcs_pb2.WorkerTableData.FromString(data)
        is_recent = time.time() - worker.end_time_ms / 1000 <= RECENT_S or (age == 0 and not is_alive)
        if is_recent and worker.exit_type == rows.common_pb2.NODE_OUT_OF_MEMORY:
            return str(worker.worker_address.ip_address)
    return None
