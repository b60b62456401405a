"""How views are pickled: as views of the object that they show. Python's own rules would make each an independent copy.

`self.weights = self.parameters[:10]` must still follow `self.parameters` after a load, and `self.names =
self.by_name.keys()` its dict. This file does not import NumPy.
"""

from __future__ import annotations

from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.state.kinds import TypeKind, kind_of

_DICT_VIEWS: Final[dict[type, Any]] = {type(method({})): method for method in (dict.keys, dict.values, dict.items)}


def same_memory(value: Any) -> tuple[Any, ...]:
    """Returns the value, and its base too if the value is an array that shows all of its base.

    An unpickled array is such a view, and NumPy gives its slices that base, not the array itself."""
    is_whole_view = kind_of(value) is TypeKind.ARRAY and _stays_a_view(value) and value.nbytes == value.base.nbytes
    return (value, value.base) if is_whole_view else (value,)


def _stays_a_view(array: Any) -> bool:
    """Whether the array is saved as a view: it is a writable view of a contiguous array (`forc`) of plain data."""
    base = array.base
    if not (type(base) is type(array) and array.size and array.flags.writeable and base.flags.forc):
        return False
    return not (array.dtype.hasobject or base.dtype.hasobject)  # their bytes are addresses


def reduce_view(view: Any) -> Any:
    """Returns a reduction, or `NotImplemented` for an array that has its own data or cannot be written."""
    if (method := _DICT_VIEWS.get(type(view))) is not None:
        return method, tuple(cpython.referents(view))
    if not _stays_a_view(view):
        return NotImplemented
    base = view.base
    is_whole = view.nbytes == base.nbytes and view.flags.forc  # as every loaded array is; `ctypes` is slow
    offset = 0 if is_whole else view.ctypes.data - base.ctypes.data
    return type(view), (view.shape, view.dtype, base, offset, view.strides)
