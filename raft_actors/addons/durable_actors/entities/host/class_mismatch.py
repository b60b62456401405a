"""Notices that a host has imported another class than the deployed one.

For example, the user deploys `Session` with `version=1`, and then edits its module to `version=2`. Ray restarts a host,
which imports the edited module. That host then rejects all calls (activations.py).
"""

from __future__ import annotations

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan
from raft_actors.addons.durable_actors.store import is_same_store
from raft_actors.addons.durable_actors.wrapping.wrappers import SETTINGS


def find_class_mismatch(cls: type, store: str, plan: CollectionPlan) -> str | None:
    """Returns how the class differs from the deployed one, as the rest of a sentence about the host, or None.

    Each new process imports the class's module again, which may have been edited since the deployment. Such a draft
    must not migrate states, or answer from another store."""
    settings = getattr(cls, SETTINGS)
    if settings.version != plan.version:
        difference = f"version {settings.version}, but was deployed with version {plan.version}"
    elif not is_same_store(settings.store, store):
        difference = f"the store {settings.store!r}, but was deployed with the store {store!r}"
    else:
        return None
    return (
        f"loads no entity, because it has imported {cls.__name__} with {difference}: give every node the module "
        f"{cls.__module__} that should run, and deploy its class with kv.entities(..., replace=True)"
    )
