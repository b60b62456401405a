"""Copies a value, such as a call's result or its arguments, so that later changes of the original do not show in it.

For example, `pickled_copy({"jobs": [1, 2], "ref": ref})` returns a new dict with a new list, but with the same
`ObjectRef`. The copy *shares* such an object with the original. It also shares actor handles, objects with a finalizer,
and classes and functions that cannot be imported.
"""

from __future__ import annotations

import io
import pickle
from contextvars import ContextVar
from types import FunctionType
from typing import Any, Final

from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.trials import has_finalizer
from raft_actors.addons.durable_actors.store import is_importable, new_pickler, reducers_of, unpickle

_SHARED: Final[ContextVar[tuple[list[Any], set[type]]]] = ContextVar("durable copy")
"""During a `pickled_copy`: the objects that the copy shares with the original, and the classes whose objects were found
to need no sharing."""


def pickled_copy(value: Any, new_file: type[io.BytesIO] = io.BytesIO) -> Any:
    """Copies by pickling, which is several times as fast as `copy.deepcopy`. A value that cannot be pickled is returned
    as it is: Ray may have a serializer for it.

    `new_file`: the class of the buffer, which may limit the pickle's size (arguments.py)."""
    # The pickler asks the reducer how to pickle an object. `NotImplemented` leaves the object to the ordinary rules.
    for reducer in (_reduce_shared, _reduce_without_rules):
        try:
            with _SHARED.set(([], set())), new_file() as file:
                new_pickler(file, reducer).dump(value)
                return unpickle(file.getvalue())
        except Exception:  # the value's own methods may raise anything
            continue
    return value


def _reduce_without_rules(obj: Any) -> Any:
    """The reducer for the second try: like `_reduce_shared`, but bypasses the rules of kv/pickling/type_rules.py.

    Those rules reject some objects that could not be saved whole. Ray can still send such an object as a result, so it
    needs a copy too."""
    reduction = _reduce_shared(obj)
    if reduction is NotImplemented and reducers_of(type(obj)):
        return obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return reduction


def _reduce_shared(obj: Any) -> Any:
    """Pickles an object that must not be copied, such as an `ObjectRef` or a local class, as its position in `_SHARED`.
    Unpickling then returns the very same object. Returns `NotImplemented` for any other object."""
    shared, copied_classes = _SHARED.get()
    cls = type(obj)
    if cls in copied_classes or obj is _shared:  # the pickle names the function `_shared` itself
        return NotImplemented
    is_definition = cls is FunctionType or issubclass(cls, type)
    if is_definition and is_importable(obj):
        return NotImplemented
    if is_definition or has_finalizer(cls) or kind_of(obj) in (TypeKind.REFERENCE, TypeKind.HANDLE):
        shared.append(obj)
        return _shared, (len(shared) - 1,)
    copied_classes.add(cls)
    return NotImplemented


def _shared(position: int) -> Any:
    """Unpickles an object that `_reduce_shared` has replaced by its position."""
    shared, _ = _SHARED.get()
    return shared[position]
