"""The private names of Ray Serve that task consumers need. They are here, because `raft-kv doctor` checks them, and
may not import raft_actors/serve.

ray_internals.py explains a `PrivateAPI`.
"""

from __future__ import annotations

from typing import Final

from raft_actors.network.ray_internals import PrivateAPI

TASK_CONSUMERS: Final = PrivateAPI(
    "ray/serve/task_consumer.py:initialize_callable",
    loss="a consumer of Serve tasks may start before its replica is configured, and get no health checks",
)


def is_task_consumer(instance: object) -> bool:
    """Whether the instance's class has Serve's `@task_consumer` decorator."""
    TASK_CONSUMERS.find()  # only to warn if Ray has dropped a name that is used below
    return hasattr(instance, "initialize_callable")
