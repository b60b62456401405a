"""`kv.delete_durable`: deletes the state of a durable actor (admin/removal.py) or an entity (entities/deletion.py)."""

from __future__ import annotations

from raft_actors.addons.durable_actors.admin.inspection import checked_key
from raft_actors.addons.durable_actors.admin.removal import delete_actor_state
from raft_actors.addons.durable_actors.entities.caller.handles import delete_entity
from raft_actors.addons.durable_actors.layout import ENTITIES
from raft_actors.addons.durable_actors.store import Client
from raft_actors.common.checks import checked


@checked()
def delete_durable(store: Client, key: str) -> bool:
    """Deletes an actor's attributes, its stored call results and its timers. All readers see the deletion at once.

    If the actor is still running, it continues with the initial values of its attributes. Messages of other senders
    that wait for the actor are deleted too, and logged. If this call is interrupted, call it again to free the
    remaining space. A deletion takes at least 0.15 s, after which a running actor no longer answers reads from its old
    state.

    For the key of an entity, this function does what `Entities.delete` does.

    Args:
        store: A client of the store.
        key: The actor's key, as `list_durable` shows it.

    Returns:
        Whether the store had a state with this key.

    Raises:
        Conflict: Starts of the actor, copies or other deletions have interrupted every attempt.
    """
    if checked_key(key).startswith(ENTITIES):
        name, _, entity_id = key.removeprefix(ENTITIES).partition("/")
        return delete_entity(store, name, entity_id, unchanged_s=None)
    return delete_actor_state(store, key)
