"""Rejects a durable class in the places where Ray, or a library on Ray, would give it the wrong state.

There are two such places:

- Ray Tune, Serve and Data create an ordinary object of the user's class in each of their actors. By default, the state
  of an ordinary object is stored under the name of its class. So Tune's second trial would continue from the state of
  the first trial (`require_driver`).
- A deployment actor is an actor that Ray Serve creates for a deployment. Serve gives it a new name at each update, and
  an actor's state is stored under its name by default. So the new actor would start from an empty state without any
  error, while the old actor still runs (`require_no_deployment_actor`).

`key=` avoids the error in a deployment or a class of `map_batches`, but replicas with the same key replace each other.
`serve.run` hides these errors, so read `serve.status()`.
"""

from __future__ import annotations

from typing import Final

from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.errors import ConfigError
from raft_actors.network import ray_internals
from raft_actors.network.actors import runtime_context

OWN_ACTOR: Final = (
    "move the state into a named actor with @ray.remote and @kv.durable, and call that actor from here (see "
    '"Inside Ray Serve and Ray Data" in the rules of durable actors)'
)


def require_driver(cls: type) -> None:
    """For an object that is no Ray actor, and has no `key=`. Raises `ConfigError` inside a Ray task or actor."""
    if ray_internals.is_worker_process():
        raise ConfigError(
            f"a durable {_name(cls)} inside a Ray task or actor needs a key, because all objects of its class would "
            f"share one state: pass @kv.durable a key= that differs for each object, or {OWN_ACTOR}"
        )


def require_no_deployment_actor(cls: type) -> None:
    """For a Ray actor. Raises `ConfigError` if the actor is a deployment actor of Ray Serve."""
    if actor_internals.is_deployment_actor(runtime_context().get_actor_name()):
        raise ConfigError(
            f"the durable class {_name(cls)} cannot run in a deployment actor of Ray Serve, because an update runs the "
            f"old and the new one at once: {OWN_ACTOR}"
        )


def _name(cls: type) -> str:
    """Returns the name of the user's class, even if `cls` is a subclass that Ray has made."""
    return next(base.__name__ for base in cls.__mro__ if not base.__module__.startswith("ray."))
