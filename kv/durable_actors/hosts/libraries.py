"""Rejects a durable object in a process that Ray Serve or Ray Data creates and replaces.

A state has one owner. These libraries run several copies of a class at once, Serve during every update even if it has
one replica, and give each copy a new name. Copies with one key would end each other, and copies with keys of their own
would start from an empty state without any error.
"""

from __future__ import annotations

from typing import Final

import ray

from raft_actors.errors import ConfigError
from raft_actors.network.actors import runtime_context
from raft_actors.network.ray_internals import library_role

PLACES: Final = {
    "serve replica": "a replica of Ray Serve, because replicas run side by side and each update replaces them",
    "serve deployment actor": "a deployment actor of Ray Serve, because an update runs the old and the new one at once",
    "data worker": "a worker of Ray Data, because workers run side by side and may process a batch twice",
}
"""By the result of `library_role`."""


def require_own_process(cls: type) -> None:
    """Raises `ConfigError` if this process belongs to Ray Serve or Ray Data."""
    if (place := _library_process()) is not None:
        name = next(base.__name__ for base in cls.__mro__ if not base.__module__.startswith("ray."))
        raise ConfigError(
            f"the durable class {name} cannot run in {place}: move the state into a named actor with @ray.remote and "
            '@kv.durable, and call that actor from here (see "Ray Serve and Ray Data" in the guide to durable actors)'
        )


def _library_process() -> str | None:
    if not ray.is_initialized() or runtime_context().get_actor_id() is None:
        return None
    role = library_role(runtime_context().get_actor_name())
    return None if role is None else PLACES[role]
