"""Tells from reference counts whether code can change a table's entry without going through the table.

For example, a thread runs `job = self.jobs["a"]`, and keeps the variable. That variable is an *outside holder*: the
thread can change the job at any time, and the table would not notice. So entries.py compares the job at every dirty
check, until the job's reference count shows that the variable is gone.

A variable of this file would count as a holder too. So the functions that count references to an entry take its key,
and write `entries[key]` each time.

`cpython.outside_references(mapping, key)` counts the references to `mapping[key]`, other than the mapping's own.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Any

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, TypeKind, is_constant, kind_of
from raft_actors.addons.durable_actors.state.objects.parts import saved_parts
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.state.objects.views import with_whole_base
from raft_actors.addons.durable_actors.table import Table, UnreadEntry


def has_outside_holder(table: Table[Any, Any], key: Any, aliases: Collection[Any], codec: StateCodec) -> bool:
    """Whether something other than the table and the entry's own parts refers to a value that can change.
    `aliases`: the keys of the entries that are pickled with the attributes, and count as held (aliases.py)."""
    entries = table._entries
    cls = type(entries.get(key))  # a variable with the value itself would count as a holder
    # An `UnreadEntry` stands for a value that has not been unpickled yet, so no code can hold that value.
    if cls in SCALARS or cls is UnreadEntry or is_constant(entries.get(key)):
        return False
    try:
        return key in aliases or has_weak_holder(entries[key], codec) or _has_strong_holder(table, key, codec)
    except Exception:  # the value's own methods may raise anything, and a thread may have removed the entry
        return True


def _has_strong_holder(table: Table[Any, Any], key: Any, codec: StateCodec) -> bool:
    """Whether the entry's reference count shows a holder other than the table and the entry's own parts.

    For example, the entry is a job, whose step refers back to the job. Beside the table's reference, the job then
    has three that are no outside holder's: the step's, and those of the variables `parts` and `objects` below. A
    fourth reference would show an outside holder."""
    entries = table._entries
    # A slice of a reshaped array refers to the array's base, and not to the array. So count the base's references
    # too. `bases` is {0: the base} or empty: `outside_references` takes a mapping and a key.
    bases = dict(enumerate(with_whole_base(entries[key])[1:]))
    if bases and cpython.outside_references(bases, 0) > 1:  # one is the entry's, and any other is a slice's
        return True
    if not cpython.outside_references(entries, key):
        return False
    # A part may refer back to its entry. An object that is not saved, such as the entry's task, is no part.
    parts = saved_parts([entries[key]], skipped=[codec.actor, table])
    objects = [part for part in parts.values() if kind_of(part) in (TypeKind.MUTABLE, TypeKind.FROZEN_STRUCT)]
    # An object refers to its attributes through its `__dict__`, if it has one.
    parts |= {id(vars(part)): vars(part) for part in objects if type(part).__dictoffset__}
    explained = sum(referent is entries[key] for referent in cpython.referents(parts, objects, *parts.values()))
    return cpython.outside_references(entries, key) != explained


def has_weak_holder(value: Any, codec: StateCodec) -> bool:
    """Whether other code has a weak reference to the value, through which it could change the value."""
    references = dict(enumerate(weakref.getweakrefs(value)))  # `outside_references` takes a mapping and a key
    if not references:
        return False
    # Count who holds these weak references. One holder is harmless for a pandas frame, which refers to itself, and
    # for a lock or semaphore to which state/objects/primitives.py keeps a weak reference. Any other holder counts.
    kind = kind_of(value)
    has_own = kind is TypeKind.DATA_FRAME or (kind is TypeKind.PRIMITIVE and codec.primitives.follows(value))
    harmless_count = 1 if has_own else 0
    holder_count = sum(cpython.outside_references(references, key) for key in references)
    return holder_count != harmless_count
