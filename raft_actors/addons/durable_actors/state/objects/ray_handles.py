"""Saves actor handles and placement groups, and replaces dead ones after a load.

    a named actor                    is saved as its name, and loads as the actor that has this name then
    a child actor (resources.py)     is rejected, except in a call's result
    any other actor                  is saved as its id
    a placement group of `__init__`  loads as the corresponding group of the next `__init__`

reductions.py calls the `reduce_` functions, which return what a `__reduce__` method would.

If another actor has taken a saved name, the load gives a stand-in, for which `==` and `ray.kill` still mean the saved
actor (`load_named_handle` in stored_names.py). It gives the new actor's own handle in three cases: on another cluster,
if release 2.0.0 has saved the handle, and if `__init__` has just created that actor again.

A call through a dead actor's handle raises `RayActorError`, and `ray.kill` of it does nothing. An unnamed actor counts
as dead on another cluster. A new actor, but not a restarted one, replaces a dead handle or placement group by the live
one that `__init__` has put in the same attribute, index or key.
"""

from __future__ import annotations

from typing import Any, Final

from raft_actors.addons.durable_actors.process import placement_groups, ray_objects
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.store import Rejected
from raft_actors.addons.durable_actors.stored_names import load_group, load_named_handle, load_unnamed_handle
from raft_actors.network import ray_internals

_SAVE_AN_INDEX: Final = (
    "let __init__ create the children in an attribute that holds only children, such as a list, and save a child's "
    "index instead of its handle (for an object that wraps children, such as an ActorPool, use transient=)"
)


def reduce_handle(handle: Any, *, is_state: bool) -> tuple[Any, ...]:
    """Saves an actor's handle by the actor's name, or else by its id. Raises `Rejected` for a child in the state.
    `is_state`: False for a call's result, which may be a child."""
    if type(handle) is ray_objects.DeadHandle:  # a load has found the actor dead: keep the form that was saved
        return handle.__reduce__()
    actor = ray_objects.identify(handle)
    if actor.name is not None:
        return load_named_handle, (*actor.name, ray_internals.actor_id_of(handle), ray_objects.cluster_name())
    if actor.is_owned and is_state:  # a child: this process has created the actor without a name, and owns it
        raise Rejected("it holds a child actor, which ends with this actor's process", _SAVE_AN_INDEX)
    return load_unnamed_handle, ray_objects.encode_handle(handle)


def reduce_group(group: Any) -> Any:
    """Saves a placement group that `__init__` has made by its position among the groups of `__init__`, so that it
    loads as the next `__init__`'s group (process/placement_groups.py). Any other group follows the ordinary rules."""
    group_id = group.id.hex()
    if group_id not in placement_groups.INIT_GROUP_IDS:
        return NotImplemented
    return load_group, (placement_groups.INIT_GROUP_IDS.index(group_id), group_id)


def replace_dead(saved: Any, created: Any) -> Any:
    """Returns an attribute's saved value, with the live handle or placement group of `__init__` in place of a dead one.
    `created` is the attribute's value after `__init__`. In a list, tuple or dict, the replacement is the item of
    `created` with the same index or key. Raises `HeadUnreachable`.

    Only a new actor's first load does this, and no restart (start/installing.py). For example, a second job continues
    from the first job's state, whose `self.worker` has died, and passes a new worker to `__init__`."""

    def choose(old: Any, new: Any) -> Any:
        return new if _is_alive(new) and _is_dead(old) else old

    if type(saved) is not type(created) or type(saved) not in (list, tuple, dict):
        return choose(saved, created)
    keys = saved.keys() & created.keys() if type(saved) is dict else range(min(len(saved), len(created)))
    changes = {}
    for key in keys:
        chosen = choose(saved[key], created[key])
        if chosen is not saved[key]:
            changes[key] = chosen
    if type(saved) is tuple and changes:
        return tuple(changes.get(index, member) for index, member in enumerate(saved))
    for key, new in changes.items():
        saved[key] = new  # in place, because another attribute may share the container
    return saved


def _is_alive(value: object) -> bool:
    """Whether the value is the handle of a live actor, or a live placement group."""
    if kind_of(value) is TypeKind.HANDLE:
        return ray_objects.is_alive(value)
    return kind_of(value) is TypeKind.PLACEMENT_GROUP and placement_groups.is_alive(value)


def _is_dead(value: object) -> bool:
    return kind_of(value) in (TypeKind.HANDLE, TypeKind.PLACEMENT_GROUP) and not _is_alive(value)
