"""Finds out whether Ray's memory monitor is killing an actor of ours.

`status` uses this to explain why a member keeps restarting. Only Ray's head is asked, because a task or an actor on the
affected node may be the monitor's next victim.

The recorder and the fault injector do not restart. If the first is killed, the recording ends early, but still loads.
If the second is killed, injected network faults end.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any, Final

from ray.exceptions import RayError

from raft_actors.network import ray_internals
from raft_actors.network.actors import find_actor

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
    with suppress(RayError):
        if (actor := find_actor(name)) is not None and (address := _killed_on(actor)):
            return (
                f"was killed by Ray's memory monitor, which kills restartable actors first, however small, because "
                f"node {address} is short of memory: {CURE}"
            )
    return None


def _killed_on(actor: Any) -> str | None:
    """Returns the address of the node on which the monitor killed one of the actor's last processes."""
    if (row := ray_internals.find_actor_row(actor)) is None:
        return None
    for age, worker_id in enumerate(reversed(row.ended_worker_ids[-PROCESSES_MAX:])):
        if (kill := ray_internals.out_of_memory_kill(worker_id)) is not None:
            address, killed_s = kill
            is_down_since_the_kill = age == 0 and row.state != "ALIVE"  # age 0 is the process that ended last
            if time.time() - killed_s <= RECENT_S or is_down_since_the_kill:
                return address
    return None
