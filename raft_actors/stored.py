"""The names under which the store's pickles hold our classes and functions. These names never change.

A pickle normally names the module that defines a class, so moving the class would break the pickle. The store writes
the call `find("kv.types:Lock")` instead, with the public package that exports the class. _stored_names.py lists the
private functions and classes that pickles need. Stored pickles name `find` itself: never rename or move it.
"""

import pkgutil
from functools import cache
from typing import Any, Final

from raft_actors._exports import exports_of

_PACKAGES: Final = ("kv", "kv.types", "kv.admin", "kv.testing", "faults", "analysis", "serve", "optuna")
_LISTS: Final = {"_": "raft_actors._stored_names", "": "raft_actors"} | {x: f"raft_actors.{x}" for x in _PACKAGES}
"""The module that lists the names, by their prefix."""


def find(name: str) -> Any:
    """Returns the class or function that has this stored name."""
    return pkgutil.resolve_name(":".join(definition_of(name)))


def definition_of(name: str) -> tuple[str, str]:
    """Returns the module that defines a stored name, and the name within that module, without importing the module.

    An unknown name is placed in this module, so that it fails to load as any missing class does."""
    prefix, _, qualname = name.partition(":")
    module = exports_of(_LISTS[prefix]).get(qualname.partition(".")[0]) if prefix in _LISTS else None
    return (module, qualname) if module else (__name__, name)


def reduce_by_name(obj: Any) -> Any:
    """Returns the reduction of a class or function that has a stored name, or else `NotImplemented`."""
    is_ours = str(obj.__module__).startswith("raft_actors.") and "<" not in obj.__qualname__
    name, found = _look_up(obj.__module__, obj.__qualname__) if is_ours else (None, None)
    return (find, (name,)) if found is obj else NotImplemented  # a wrapper may have the name of what it wraps


@cache
def _look_up(module: str, qualname: str) -> tuple[str | None, Any]:
    names = (f"{prefix}:{qualname}" for prefix in _LISTS)
    return next(((name, find(name)) for name in names if definition_of(name) == (module, qualname)), (None, None))
