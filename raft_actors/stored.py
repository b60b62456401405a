"""The names under which the store's pickles hold our classes and functions. These names never change.

A pickle normally names the module that defines a class, so moving the class would break the pickle. The store writes
the call `find("kv.types:Lock")` instead, with the public package that exports the class. _stored_names.py lists the
private functions and classes that pickles need.

Setting the classes' `__module__` would give a user's own pickler the public names too, but breaks `inspect.getsource`
and the evaluation of a dataclass's annotations. So a user's own pickle names the defining module, which must stay
importable: a module that moves gets a row in `raft_actors/_renamed.py`, and a module that loses a class still imports
it.
"""

from functools import cache
from importlib import import_module
from operator import attrgetter
from typing import Any, Final

from raft_actors._exports import exports_of

_PACKAGES: Final = ("kv", "kv.types", "kv.admin", "kv.testing", "faults", "analysis", "serve", "optuna")
_LISTS: Final = {"_": "raft_actors._stored_names", "": "raft_actors"} | {x: f"raft_actors.{x}" for x in _PACKAGES}
"""The module that lists the names, by their prefix."""
_FIXED: Final = (__name__, "raft_actors.errors", "raft_actors.kv.errors")  # public, so pickles name them as usual


def find(name: str) -> Any:
    """Returns the class or function that has this stored name. Raises `AttributeError` if there is none."""
    module, qualname = definition_of(name)
    return attrgetter(qualname)(import_module(module))


def definition_of(name: str) -> tuple[str, str]:
    """Returns the module that defines a stored name, and the name within that module, without importing the module.

    An unknown name is placed in this module, so that it fails to load as any missing class does."""
    prefix, _, qualname = name.partition(":")
    module = exports_of(_LISTS[prefix]).get(qualname.partition(".")[0]) if prefix in _LISTS else None
    return (module, qualname) if module else (__name__, name)


def reduce_by_name(obj: Any) -> Any:
    """Returns the reduction of a class or function that has a stored name, or else `NotImplemented`."""
    may_move = str(obj.__module__).startswith("raft_actors.") and obj.__module__ not in _FIXED
    name, found = _look_up(obj.__module__, obj.__qualname__) if may_move and "<" not in obj.__qualname__ else ("", None)
    return (find, (name,)) if found is obj else NotImplemented  # a wrapper may have the name of what it wraps


@cache
def _look_up(module: str, qualname: str) -> tuple[str, Any]:
    names = (f"{prefix}:{qualname}" for prefix in _LISTS)
    return next(((name, find(name)) for name in names if definition_of(name) == (module, qualname)), ("", None))
