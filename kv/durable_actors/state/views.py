"""How views are pickled: as views of the object that they show. Python's own rules would make each an independent copy.

`self.weights = self.parameters[:10]` must still follow `self.parameters` after a load, and `self.names =
self.by_name.keys()` its dict. This file does not import NumPy.
"""

from __future__ import annotations

import gc
from typing import Any, Final

_DICT_VIEWS: Final[dict[type, Any]] = {type(method({})): method for method in (dict.keys, dict.values, dict.items)}


def is_array(kind: type) -> bool:
    return kind.__name__ == "ndarray" and kind.__module__ == "numpy"


def is_view(kind: type) -> bool:
    """Whether objects of this class can be views."""
    return kind in _DICT_VIEWS or is_array(kind)


def reduce_view(view: Any) -> Any:
    """Returns a reduction, or `NotImplemented` for an array that has its own data or cannot be written."""
    if (method := _DICT_VIEWS.get(type(view))) is not None:
        return method, tuple(gc.get_referents(view))
    base = view.base
    if not (is_array(type(base)) and view.size and view.flags.writeable and base.flags.forc):
        return NotImplemented
    if view.dtype.hasobject or base.dtype.hasobject:  # its bytes are addresses
        return NotImplemented
    return type(view), (view.shape, view.dtype, base, view.ctypes.data - base.ctypes.data, view.strides)
