"""Recognises the global objects of which a pickle holds a copy, although the program needs the original.

Pickle stores a function by its name. But `@tool def refund()` puts another object under that name, so cloudpickle
stores the function's code, with a copy of each global variable that the code uses. Likewise, the copy of a module's
`MISSING = object()` is not `MISSING`. losses.py asks `describe` about each object that it copies.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any, Final

WARNINGS: Final[dict[type, str]] = {
    FunctionType: "%s %s, whose name a decorator has taken. After a restart, the saved function keeps its old code, "
    "and uses a copy of the global variables: let the methods use the module's object, or list the attribute in "
    "transient=",
    object: "%s %s, a bare object() that comes back as another object after a restart: use None or a member of an Enum "
    "as your own marker. For a library's object, save only its data, and build the object in each call",
}
"""By the class of the global object. The arguments are the attribute, and the result of `describe`."""


def describe(obj: Any, actor: object) -> str | None:
    """Returns a text such as "holds the function shop.refund". None: `obj` is no such global object."""
    if type(obj) is FunctionType:
        # A lambda or a nested function has no global name. `functools.wraps` does not change the name of the code.
        if obj.__globals__.get(name := obj.__code__.co_qualname, obj) is not obj:
            return f"holds the function {obj.__module__}.{name}"
    elif type(obj) is object:
        # In a Ray worker, the globals of the user's script are in no module. Only the methods lead to them.
        script = getattr(inspect.unwrap(type(actor).__init__), "__globals__", {})
        if marker := _markers_of_modules(len(sys.modules)).get(obj) or _markers_in(script).get(obj):
            return f"holds the marker {marker}"
    return None


@lru_cache(1)
def _markers_of_modules(_module_count: int) -> dict[object, str]:
    """Searches all modules, which takes milliseconds, so only an import causes a new search. A marker gets its name in
    the module whose import has ended first. `vars` would make a lazy module load itself."""
    modules = [each for each in reversed(sys.modules.copy().values()) if issubclass(type(each), ModuleType)]
    return {x: name for each in modules for x, name in _markers_in(object.__getattribute__(each, "__dict__")).items()}


def _markers_in(variables: Mapping[str, Any]) -> dict[object, str]:
    return {x: f"{variables.get('__name__')}.{name}" for name, x in dict(variables).items() if type(x) is object}
