"""Builds the error of a dirty check that has met an attribute which cannot be saved.

For example, `__init__` opens both `self.log` and `self.socket`. The pickler stops at the first of them. This file tries
each other attribute on its own, so that one error names both, and advises `transient=("log", "socket")`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raft_actors.addons.durable_actors.state.changes.attributes import WHOLE
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec, any_table_number
from raft_actors.addons.durable_actors.state.objects.resources import holds_only_resources
from raft_actors.addons.durable_actors.state.objects.unsaveable import Unsaveable, cannot_be_saved


def attribute_error(
    class_name: str,
    codec: StateCodec,
    attributes: Mapping[str, Any],
    failed: str,
    failure: Unsaveable,
    *,
    is_from_init: bool,
) -> Exception:
    """Returns one error that names the attribute `failed`, and every other attribute that cannot be saved.
    `is_from_init`: whether this is the first dirty check of a new state.

    The error advises `transient=` only where that loses no data of a call: for a value that `__init__` has just made,
    for a file, socket or subprocess (`OS_OBJECT`), and for resources such as executors."""
    if failed == WHOLE:  # `__getstate__` has returned no dict of attributes, so `transient=` cannot help
        failure.advice = failure.advice or "leave that object out in __getstate__"
        return cannot_be_saved({f"the state of {class_name}": failure})
    failures = {}
    dispensable = {}  # the names for `transient=`, by description
    for name, value in attributes.items():
        found = failure if name == failed else _failure_of(value, codec)
        if found is None:
            continue
        description = f"the attribute {class_name}.{name}"
        failures[description] = found
        if is_from_init or kind_of(value) is TypeKind.OS_OBJECT or holds_only_resources(value):
            dispensable[description] = name
    return cannot_be_saved(failures, dispensable)


def _failure_of(value: Any, codec: StateCodec) -> Unsaveable | None:
    """Pickles the value alone, and checks that the pickle can be loaded. Returns the error, or None. `any_table_number`
    leaves out the entries of each `kv.Table`, which are no part of an attribute's pickle."""
    try:
        codec.require_loadable(codec.dump([value], any_table_number), [value], has_table_entries=False)
    except Unsaveable as failure:
        return failure
    return None
