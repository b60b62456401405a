"""Recognises the global objects of which a pickle holds a copy, although the program needs the original.

There are two kinds:

- **A decorated function.** Pickle stores a function by its name. But `@tool def refund()` puts another object under
  that name, so cloudpickle stores the function's code, with a copy of each global variable that the code uses.
- **A marker**, such as a module's `MISSING = object()`. After a restart, `self.value is MISSING` is false.

losses.py asks `describe` about each object of the state, and logs the matching text of `WARNINGS`.

A saved function of a script also keeps its old code and copies of its globals, without a warning.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Final

WARNINGS: Final[dict[type, str]] = {
    FunctionType: "%s %s, whose name a decorator has taken. After a restart, the saved function keeps its old code, "
    "and uses a copy of the global variables: let the methods use the module's object, or list the attribute in "
    "transient=",
    object: "%s %s, a bare object() that comes back as another object after a restart: use None or a member of an Enum "
    "as your own marker. For a library's object, save only its data, and build the object in each call",
}
"""By the class of the global object. The arguments are the attribute, and the result of `describe`."""


def describe(obj: object, actor: object) -> str | None:
    """Returns a text such as "holds the function shop.refund", or None if a copy of `obj` does no harm.

    `actor`: the user's durable object, whose state holds `obj`."""
    if type(obj) is FunctionType:
        return _describe_function(obj)
    if type(obj) is object:
        return _describe_marker(obj, type(actor))
    return None


def _describe_function(function: FunctionType) -> str | None:
    # This is the name after `def`. Unlike `__qualname__`, it is not changed by `functools.wraps`.
    name = function.__code__.co_qualname
    if name not in function.__globals__:  # a lambda, a method or a nested function
        return None
    if function.__globals__[name] is function:
        return None
    return f"holds the function {function.__module__}.{name}"


def _describe_marker(marker: object, actor_class: type[object]) -> str | None:
    name = _markers_of_modules(len(sys.modules)).get(marker)
    if name is None:
        # In a Ray worker, the globals of the user's script are in no module. Only the class's methods lead to them.
        init = inspect.unwrap(actor_class.__init__)
        script_globals = getattr(init, "__globals__", {})
        name = _markers_in(script_globals).get(marker)
    if name is None:
        return None
    return f"holds the marker {name}"


@lru_cache(1)
def _markers_of_modules(_module_count: int) -> dict[object, str]:
    """Returns the name of each marker in any imported module.

    The search takes milliseconds, so its result is cached. `_module_count` is only the cache's key: an import changes
    that number, and so causes a new search."""
    names: dict[object, str] = {}
    for module in sys.modules.copy().values():
        if not issubclass(type(module), ModuleType):
            continue
        variables = object.__getattribute__(module, "__dict__")  # `vars` would make a lazy module load itself
        for marker, name in _markers_in(variables).items():
            # The module that defines a marker comes before the modules that import the marker.
            names.setdefault(marker, name)
    return names


def _markers_in(variables: Mapping[str, object]) -> dict[object, str]:
    """Returns the name, such as "shop.MISSING", of each marker among one module's global variables."""
    module_name = variables.get("__name__")
    copy = dict(variables)  # another thread may add a variable
    return {value: f"{module_name}.{name}" for name, value in copy.items() if type(value) is object}
