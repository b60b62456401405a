"""Warns of a saved dict, set or table whose keys are the `id()` of saved objects.

For example, a method counts `self.tries[id(job)] += 1`. A restart loads the job at another address, so `id(job)` finds
no entry, and the count begins again. The check compares the keys with the present ids of the objects in the state.

`Retry` of transitions 0.9.3 has such keys. The fix is to use the job's name, or in a dict or set the job itself.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from raft_actors.addons.durable_actors.process.advice import WARNED, warn_once
from raft_actors.addons.durable_actors.state.objects.parts import reachable, saved_parts
from raft_actors.addons.durable_actors.table import Table

OBJECTS_MAX: Final = 1000
"""The most objects that a check visits in one attribute, and the most keys that it reads of one container."""
_WARNING: Final = (
    "%s has the id() of a saved object as a key. A restart gives that object another id, so the entry is "
    "no longer found: use a name that the object holds as the key, or in a dict or set the object itself. "
    "If a library has chosen the key, keep that data in an attribute of your own. For a cache, use "
    "transient= or __getstate__"
)


class IdKeyCheck:
    """Checks the state of one durable object after changes 1, 2, 4, 8 and so on, so the check's cost fades."""

    def __init__(self) -> None:
        self._change_count = 0

    def note_change(self, actor: object, attributes: Mapping[str, object]) -> None:
        """commit/live.py calls this after a dirty check that has found a change.

        `actor`: the user's object. `attributes`: its saved attributes."""
        self._change_count += 1
        is_power_of_two = self._change_count.bit_count() == 1
        if is_power_of_two:
            # The call's changes must be committed even if a thread resizes a container or a `__getstate__` raises.
            with contextlib.suppress(Exception):
                _warn_of_id_keys(actor, attributes)


def _warn_of_id_keys(actor: object, attributes: Mapping[str, object]) -> None:
    objects_by_attribute = {name: list(reachable([value], actor, OBJECTS_MAX)) for name, value in attributes.items()}
    ids = {id(actor)}
    for objects in objects_by_attribute.values():
        ids.update(map(id, objects))

    for name, objects in objects_by_attribute.items():
        subject = f"{type(actor).__name__}.{name}"
        if (_WARNING, subject) in WARNED or not _has_key_among(objects, ids):
            continue
        # A cache that `__getstate__` leaves out does no harm. Only this slower search follows that method.
        if _has_key_among(saved_parts([attributes[name]], skipped=[actor]).values(), ids):
            warn_once(_WARNING, subject)


def _has_key_among(objects: Iterable[object], ids: set[int]) -> bool:
    """Whether one of the objects is a container that has one of the `ids` as a key."""
    for obj in objects:
        for key in islice(_keys_of(obj), OBJECTS_MAX):
            if type(key) is int and key in ids:
                return True
    return False


def _keys_of(obj: object) -> Iterable[object]:
    """Runs no method of a subclass, which might change the object, as a cache that expires its entries does."""
    for base in (dict, set, frozenset, Table):
        if base in type(obj).__mro__:
            return base.__iter__(obj)  # type: ignore[arg-type]
    return ()
