"""Keeps objects with a `__del__` out of a trial load.

Before a value of a new class is committed, its pickle is loaded once, to prove that a restart could load it. That trial
makes a copy, whose `__del__` could delete the original's temporary file. So a placeholder takes such an object's place.
"""

from __future__ import annotations

import copyreg
import io
import pickle
from typing import Any

from raft_actors.kv.pickling.pickles import reduce_by_rule


def has_finalizer(kind: type) -> bool:
    return hasattr(kind, "__del__") and kind not in (io.StringIO, io.BytesIO)  # these own nothing but memory


def reduce_to_placeholder(obj: Any, *, is_state: bool) -> Any:
    """Returns a reduction (as `__reduce__` does) that loads as a `TrialPlaceholder`. The object's contents become the
    placeholder's state, so the trial still loads those. `is_state`: False if the object is in a call's result."""
    if (reduction := reduce_by_rule(obj, is_state=is_state)) is NotImplemented:
        reducer = copyreg.dispatch_table.get(type(obj))
        reduction = reducer(obj) if reducer else obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if isinstance(reduction, str):  # the name of a global variable, which a load does not copy
        return reduction
    # Elements 1 to 4 of a reduction: the constructor's arguments, the state, a list's items, and a dict's items.
    return TrialPlaceholder, (), [*reduction[1:3], *(list(items or ()) for items in reduction[3:5])]


def is_due_to_placeholder(failure: BaseException | None) -> bool:
    """Whether a load has failed because some `__setstate__` or constructor needed the real object."""
    return failure is not None and (
        TrialPlaceholder.__name__ in str(failure) or is_due_to_placeholder(failure.__context__)
    )


class TrialPlaceholder:
    """Takes an object's place in a trial load, and ignores its state. Any other use raises an error that names this
    class, which is how `is_due_to_placeholder` recognises the error. Even `isinstance` can raise that error, because it
    reads `__class__`."""

    def __getattribute__(self, name: str) -> Any:
        if name != "__setstate__":
            raise TypeError(f"a {type(self).__name__} has no {name}")
        return lambda _: None
