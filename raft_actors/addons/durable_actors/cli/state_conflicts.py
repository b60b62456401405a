"""Keeps `raft-kv load` from mixing two moments of one durable state.

A state has many keys, and a load removes none. Suppose that Monday's dump is loaded on Tuesday. An entity would get
Monday's total, and keep the entries that its table has gained since.

So each key that the store has of one of the file's states must be in the file, with the same value. The load then only
adds the missing keys. A load that has failed halfway meets this condition, and can be repeated.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from raft_actors.addons.durable_actors.collection_keys import PLANS
from raft_actors.addons.durable_actors.layout import DURABLE, KEYS_AT_ONCE, ActorKeys, state_of_key
from raft_actors.addons.durable_actors.store import Client
from raft_actors.kv.cli.input_files import InputItem
from raft_actors.kv.cli.render import json_text, to_json_types
from raft_actors.kv.errors import Conflict


def check_dump(store: Client, items: Iterable[InputItem], timeout_s: float) -> set[str]:
    """Returns the keys that the load must leave out. Raises `Conflict` if it would mix two moments of a state."""
    _require_no_other_state(store, items, timeout_s)
    # A collection's plan names its hosts. With the file's plan, the running hosts would end.
    return {key for key, _ in store.scan_iter(PLANS, timeout_s=timeout_s)}


def _require_no_other_state(store: Client, items: Iterable[InputItem], timeout_s: float) -> None:
    """Raises `Conflict` unless the condition above holds. `store` must not unpickle. `timeout_s`: for each page."""
    states: set[str] = set()
    digests: dict[str, bytes] = {}
    for item in items:
        state = state_of_key(item.key)
        if state is not None:
            states.add(state)
            digests[item.key] = _digest(item.value)
    if not states:
        return
    for key, value in store.scan_iter(DURABLE, limit=KEYS_AT_ONCE, timeout_s=timeout_s):
        state = state_of_key(key)
        if state is None or state not in states:
            continue
        if key.startswith(ActorKeys(state).deleted):  # the call ids that a deletion leaves are no part of a state
            continue
        if digests.get(key) != _digest(value):
            raise Conflict(
                f"the store has another state of {state!r} than the file (at the key {key!r}), and a load would mix "
                "the two, so nothing was written: load the file into a new store. To put one state back from there, "
                f"call kv.admin.copy_durable(store, {state!r}, {state!r}, from_store=new_store)",
                outcome="not_done",
            )


def _digest(value: object) -> bytes:
    """Only hashes are kept, because the file may be larger than this process's memory."""
    return hashlib.sha256(json_text(to_json_types(value)).encode()).digest()
